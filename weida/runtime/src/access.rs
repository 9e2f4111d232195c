//! Access control for the QUIC connections of a listener.
//!
//! With an [`AccessPolicy`], every connection starts *restricted*: it has small flow-control
//! windows, few streams and few subscriptions, and does not count against `max_connections`. The
//! policy lifts these limits for the peers that have a permission. The peer sees only ordinary QUIC
//! flow control.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use weida_core::{Limits, PeerIdentity, codes};

use crate::credit::{Credit, MIN_WINDOW_BYTES, Meter};
use crate::link::varint;
use crate::peer_memory::PeerMemory;
use crate::quic_config;
use crate::socket::canonical;

/// Maximum number of subscriptions of a restricted connection.
const RESTRICTED_SUBSCRIPTIONS: usize = 16;

pub(crate) const LISTENER_FULL: &str = "the listener has too many connections or handshakes";

/// The application's rules for the QUIC peers of a [`Listener`](crate::Listener). No method may
/// block.
pub trait AccessPolicy: Send + Sync + 'static {
    /// Accepts a connection after its handshake, before any of its streams is read.
    ///
    /// The connection is restricted until [`AcceptedConnection::set_permitted`] is called. To
    /// refuse it, call [`AcceptedConnection::close`]. The returned future runs until the connection
    /// ends, and is then dropped.
    fn accept(&self, connection: AcceptedConnection) -> BoxFuture<'static, ()>;

    /// Returns whether `peer` may learn what is at `path`. Otherwise its transfers and flows are
    /// rejected with UNKNOWN_ENDPOINT, without a lookup of the path.
    ///
    /// Subscriptions get no response, so they are still recorded. Decline them with
    /// [`Publisher::set_admission`](crate::Publisher::set_admission).
    fn is_visible(&self, peer: Option<&PeerIdentity>, path: &str) -> bool;

    /// Reports an operation at a path that is not visible, if no endpoint gets to see it.
    fn on_denied(&self, denied: &DeniedAccess<'_>);

    /// Reports a message or request at a visible path where no endpoint of its pattern takes it.
    fn on_unserved(&self, _connection: &AcceptedConnection, _path: &str) {}

    /// Reports that a queue consumer reads a visible path with a publisher, which keeps nothing for it.
    /// This is called once for a connection.
    fn on_consumer_at_publisher(&self, _connection: &AcceptedConnection, _path: &str) {}

    /// Reports that a peer was refused or disconnected at a limit, with a description for operators.
    fn on_limit(&self, _description: &'static str) {}
}

/// An operation at a path that is hidden from the peer.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct DeniedAccess<'a> {
    /// The authenticated peer, or `None` if it is anonymous.
    pub peer: Option<&'a PeerIdentity>,
    /// The peer's current address.
    pub address: SocketAddr,
    /// The path, which the peer chose.
    pub path: &'a str,
    /// Whether the operation is a subscription, as opposed to a transfer or flow.
    pub is_subscription: bool,
}

/// A connection that an [`AccessPolicy`] controls. Clones refer to the same connection.
#[derive(Clone)]
pub struct AcceptedConnection(Arc<Inner>);

/// The state that the connections of one binding share.
pub(crate) struct BindingAccess {
    pub(crate) policy: Arc<dyn AccessPolicy>,
    pub(crate) limits: Limits,
    pub(crate) max_permitted: usize,
    pub(crate) permitted: AtomicUsize,
    pub(crate) is_tunnel: bool,
}

impl BindingAccess {
    /// Returns whether no further connection can be permitted.
    pub(crate) fn is_full(&self) -> bool {
        self.permitted.load(Ordering::Acquire) >= self.max_permitted
    }
}

type SubscriptionCount = Box<dyn Fn() -> usize + Send + Sync>;
type SubscriptionList = Box<dyn Fn() -> Vec<(String, String)> + Send + Sync>;

struct Inner {
    quic: quinn::Connection,
    peer: Option<PeerIdentity>,
    binding: Arc<BindingAccess>,
    state: Mutex<State>,
    subscriptions: OnceLock<(SubscriptionCount, SubscriptionList)>,
    memory: OnceLock<Arc<dyn PeerMemory>>,
    meter: Meter,
}

#[derive(Default)]
struct State {
    is_permitted: bool,
    /// Whether the peer has opened enough streams to get the full stream limits.
    is_busy: bool,
    has_ended: bool,
    has_reported_consumer: bool,
    /// Replaces the configured limits, if the connection has an account.
    credit: Option<Credit>,
}

impl AcceptedConnection {
    pub(crate) fn new(
        quic: quinn::Connection,
        peer: Option<PeerIdentity>,
        binding: Arc<BindingAccess>,
    ) -> Self {
        Self(Arc::new(Inner {
            quic,
            peer,
            binding,
            state: Mutex::default(),
            subscriptions: OnceLock::new(),
            memory: OnceLock::new(),
            meter: Meter::default(),
        }))
    }

    /// Returns the authenticated peer, or `None` if it is anonymous.
    pub fn peer(&self) -> Option<&PeerIdentity> {
        self.0.peer.as_ref()
    }

    /// Returns the peer's current address.
    pub fn remote_address(&self) -> SocketAddr {
        canonical(self.0.quic.remote_address())
    }

    /// Returns whether the connection arrived through
    /// [`Binding::serve_tunnel`](crate::Binding::serve_tunnel).
    #[doc(hidden)]
    pub fn is_tunneled(&self) -> bool {
        self.0.binding.is_tunnel
    }

    /// Returns the number of the connection's subscriptions.
    pub fn subscription_count(&self) -> usize {
        self.0.subscriptions.get().map_or(0, |(count, _)| count())
    }

    /// Returns the path and the filter of each of the connection's subscriptions.
    pub fn subscriptions(&self) -> Vec<(String, String)> {
        let readers = self.0.subscriptions.get();
        readers.map_or_else(Vec::new, |(_, list)| list())
    }

    /// Returns the number of UDP datagrams received on the connection.
    pub fn datagrams_received(&self) -> u64 {
        self.0.quic.stats().udp_rx.datagrams
    }

    /// Returns the number of messages and requests received on the connection, including refused ones.
    pub fn messages_received(&self) -> u64 {
        self.0.meter.messages()
    }

    /// Returns the bytes of headers and payloads that have been read from the connection.
    pub fn bytes_received(&self) -> u64 {
        self.0.meter.read_bytes()
    }

    /// Gives the connection the configured [`Limits`], or restricts it again. QUIC cannot take
    /// credit back, so a restriction takes effect as the peer uses up its credit.
    ///
    /// If `max_connections` are permitted already, the connection is closed with LIMIT_EXCEEDED.
    pub fn set_permitted(&self, is_permitted: bool) {
        let Inner { quic, binding, .. } = &*self.0;
        let mut state = self.0.state.lock();
        if state.has_ended || state.is_permitted == is_permitted {
            return;
        }
        if !is_permitted {
            binding.permitted.fetch_sub(1, Ordering::AcqRel);
            quic_config::restrict(quic, &binding.limits);
        } else if try_increment(&binding.permitted, binding.max_permitted) {
            match state.credit {
                Some(credit) => credit.apply(quic, &binding.limits),
                None => quic_config::unrestrict(quic, &binding.limits, state.is_busy),
            }
        } else {
            drop(state);
            self.report_limit(LISTENER_FULL);
            return self.close(codes::LIMIT_EXCEEDED, "too many connections");
        }
        state.is_permitted = is_permitted;
    }

    /// Charges the connection's memory to an account. Its flow-control limits then start small, and
    /// grow with its traffic while the account has room.
    ///
    /// Call this before the connection is first permitted. Later calls have no effect.
    #[doc(hidden)]
    pub fn set_memory(&self, memory: Arc<dyn PeerMemory>) {
        self.0.memory.get_or_init(|| {
            let credit = Credit::initial(memory.credit_room() as u64);
            memory.set_credit(credit.extra_bytes() as usize);
            self.0.state.lock().credit = Some(credit);
            memory
        });
    }

    pub(crate) fn memory(&self) -> Option<&Arc<dyn PeerMemory>> {
        self.0.memory.get()
    }

    pub(crate) fn meter(&self) -> &Meter {
        &self.0.meter
    }

    pub(crate) fn stats(&self) -> quinn::ConnectionStats {
        self.0.quic.stats()
    }

    pub(crate) fn receive_window(&self) -> u64 {
        let max = self.0.binding.limits.connection_receive_window;
        let credit = self.0.state.lock().credit;
        credit.map_or(max, |credit| credit.receive.min(max))
    }

    /// Raises the credit toward `wanted`, and returns it.
    pub(crate) fn grow_credit(&self, wanted: Credit) -> Credit {
        let limits = &self.0.binding.limits;
        self.change_credit(|credit, memory| {
            credit.grown(wanted, limits, memory.credit_room() as u64)
        })
    }

    /// Refunds the send window of a connection that has nothing to send.
    pub(crate) fn shrink_send_window(&self) {
        self.change_credit(|credit, _| Credit {
            send: MIN_WINDOW_BYTES,
            ..credit
        });
    }

    fn change_credit(&self, change: impl FnOnce(Credit, &dyn PeerMemory) -> Credit) -> Credit {
        let mut state = self.0.state.lock();
        let (Some(old), Some(memory)) = (state.credit, self.memory()) else {
            return Credit::default();
        };
        let new = change(old, &**memory);
        if !state.is_permitted || new == old {
            return old;
        }
        memory.set_credit(new.extra_bytes() as usize);
        new.apply(&self.0.quic, &self.0.binding.limits);
        state.credit = Some(new);
        new
    }

    /// Asks for a larger window, because a reader gets no data while other streams may be filling it.
    pub(crate) fn report_starvation(&self) {
        /// Each step costs the reader a wait, so there must be few.
        const GROWTH: u64 = 8;

        let window = self.receive_window();
        let traffic = self.0.meter.traffic(&self.stats());
        if traffic.received_bytes.saturating_sub(traffic.read_bytes) >= window / 2 {
            self.0.meter.request_window(window.saturating_mul(GROWTH));
        }
    }

    /// Closes the connection with one of the [`codes`] and a reason phrase.
    pub fn close(&self, code: u64, reason: &str) {
        self.0.quic.close(varint(code), reason.as_bytes());
    }

    pub(crate) fn report_limit(&self, description: &'static str) {
        self.0.binding.policy.on_limit(description);
    }

    /// Reports that no endpoint takes a transfer at `path`, unless the path is hidden.
    pub(crate) fn report_unserved(&self, path: &str) {
        let policy = &self.0.binding.policy;
        if policy.is_visible(self.peer(), path) {
            policy.on_unserved(self, path);
        }
    }

    /// Reports that the peer grants credit to a publisher at `path`, unless the path is hidden.
    pub(crate) fn report_consumer_at_publisher(&self, path: &str) {
        let policy = &self.0.binding.policy;
        if policy.is_visible(self.peer(), path)
            && !std::mem::replace(&mut self.0.state.lock().has_reported_consumer, true)
        {
            policy.on_consumer_at_publisher(self, path);
        }
    }

    pub(crate) fn is_closed_locally(&self) -> bool {
        self.0.quic.close_reason() == Some(quinn::ConnectionError::LocallyClosed)
    }

    pub(crate) fn read_subscriptions_with(&self, count: SubscriptionCount, list: SubscriptionList) {
        self.0.subscriptions.get_or_init(|| (count, list));
    }

    /// Releases the connection's slot for good.
    pub(crate) fn end(&self) {
        self.set_permitted(false);
        self.0.state.lock().has_ended = true;
    }

    /// Grants the full stream limits, now or once the connection is permitted.
    pub(crate) fn grant_all_streams(&self) {
        let mut state = self.0.state.lock();
        state.is_busy = true;
        if state.is_permitted && state.credit.is_none() {
            quic_config::grant_all_streams(&self.0.quic, &self.0.binding.limits);
        }
    }

    pub(crate) fn max_subscriptions(&self) -> usize {
        let max = self.0.binding.limits.max_subscriptions;
        if self.0.state.lock().is_permitted {
            max
        } else {
            max.min(RESTRICTED_SUBSCRIPTIONS)
        }
    }

    /// Returns whether `path` is hidden from the peer, and if so reports that to the policy.
    pub(crate) fn denies(&self, path: &str, is_subscription: bool) -> bool {
        let policy = &self.0.binding.policy;
        if policy.is_visible(self.peer(), path) {
            return false;
        }
        policy.on_denied(&DeniedAccess {
            peer: self.peer(),
            address: self.remote_address(),
            path,
            is_subscription,
        });
        true
    }
}

impl fmt::Debug for AcceptedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcceptedConnection")
            .field("peer", &self.0.peer)
            .finish_non_exhaustive()
    }
}

/// Increments `count` unless it has reached `max`, and returns whether it did.
pub(crate) fn try_increment(count: &AtomicUsize, max: usize) -> bool {
    count
        .fetch_update(Ordering::AcqRel, Ordering::Acquire, |current| {
            (current < max).then_some(current + 1)
        })
        .is_ok()
}
