//! The addresses that an endpoint has dialed. Each has a *slot*, which outlives individual
//! connections.
//!
//! ```text
//!            connect                 lost, reconnect allowed
//! (no slot) ─────────▶ Live ──────────────────────────────▶ Reconnecting
//!                        ▲            reconnected                │
//!                        └───────────────────────────────────────┤
//!                                     GaveUp ◀───────────────────┘
//! ```
//!
//! `connect_lazy` starts in `Reconnecting`.
//!
//! A reconnect restores the transport and locally owned state such as filters. The key of the first
//! connection is pinned for all later ones.

use std::collections::HashSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weida_core::{Address, CloseReason, Error, Fingerprint, LossCause, PeerIdentity, Result};

use crate::connection::{Connection, EncodedHead};
use crate::cursor::RequestedReport;
use crate::dial::DialTarget;
use crate::dispatch::ServedConnection;
use crate::pool::{ConnectionPool, Lane, Lease};
use crate::radio::TopicTable;
use crate::reconnect::{GiveUp, PeerEvent, PeerEventSender, PeerEvents};
use crate::shared::RuntimeShared;
use crate::stats::ConnectionStats;
use crate::tls::ClientTls;
use crate::transfer::TransferMeta;

mod methods;
mod reconnect;
mod selector;
mod watcher;

pub(crate) use methods::impl_client_methods;
pub(crate) use selector::PeerSelector;
pub(crate) use watcher::SlotWatcher;

/// The future returned by [`ConnectionHook::install`].
pub(crate) type InstallFuture<'a> = Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>>;

/// Per-connection setup of a dialing endpoint, such as registering a subscriber's path and sending
/// its filters.
pub(crate) trait ConnectionHook: Send + Sync + 'static {
    /// Sets up a new connection before its slot becomes live. `path` is the dialed path. An error
    /// fails `connect`, or ends the reconnect attempts.
    fn install<'a>(&'a self, connection: &'a ServedConnection, path: &'a str) -> InstallFuture<'a>;

    /// Tears down a connection that the slot no longer uses. If `live` is true, the connection is
    /// still open and the setup must be undone on it.
    fn uninstall(&self, connection: &Connection, path: &str, live: bool);

    /// Returns whether the setup sends filters, which could be the cause of a LIMIT_EXCEEDED close.
    fn sends_filters(&self) -> bool;

    /// Returns whether the peer opens streams to this endpoint. On a Unix socket, this requires
    /// spare ("parked") connections to the server.
    fn receives_streams(&self) -> bool {
        true
    }

    /// Returns whether the endpoint opens a connection of its own if another one already receives
    /// at the address.
    fn needs_lane(&self) -> bool {
        false
    }
}

/// The dialed addresses of one endpoint, with round-robin selection. Dropping it removes them all.
pub(crate) struct Dialer(Arc<SlotSet>);

struct SlotSet {
    shared: Arc<RuntimeShared>,
    pool: Arc<ConnectionPool>,
    tls: ClientTls,
    slots: RwLock<Vec<Arc<AddressSlot>>>,
    /// Round-robin position.
    next_index: AtomicUsize,
    /// Incremented on every slot state change.
    changes: watch::Sender<u64>,
    events: PeerEventSender,
    hook: Option<Arc<dyn ConnectionHook>>,
    /// Cancelled when the endpoint is dropped. A runtime shutdown ends the slots by closing their
    /// connections instead.
    stop: CancellationToken,
}

/// One dialed address.
pub(crate) struct AddressSlot {
    url: Arc<str>,
    target: DialTarget,
    /// Released when the slot no longer receives on a connection.
    lane: Mutex<Option<Lane>>,
    /// Pre-encoded preamble and header for transfers without metadata.
    plain_head: EncodedHead,
    state: Mutex<SlotState>,
    redials: AtomicU64,
    stop: CancellationToken,
}

enum SlotState {
    Live(Lease),
    /// Reconnecting after a loss with this cause, or connecting for the first time.
    Reconnecting(Option<LossCause>),
    GaveUp(SlotFailure),
}

/// The reason why a slot gave up, which later operations report.
#[derive(Clone, Debug)]
enum SlotFailure {
    /// The policy allows no further attempt. There is no cause if none has ever succeeded.
    Lost(Option<LossCause>),
    Limit(CloseReason),
    PeerChanged(Option<Fingerprint>),
    /// An attempt has failed with this error, which a retry would repeat.
    Permanent(Arc<Error>),
}

impl SlotFailure {
    fn error(&self) -> Error {
        match self {
            Self::Lost(cause) => disconnected_error(cause.clone()),
            Self::Limit(reason) => Error::LimitExceeded(Some(reason.clone())),
            Self::PeerChanged(Some(presented)) => Error::Untrusted(*presented),
            Self::PeerChanged(None) => Error::Tls("the peer presented no key".into()),
            Self::Permanent(error) => match &**error {
                Error::Runtime(text) => Error::Runtime(text.clone()),
                Error::Tls(text) => Error::Tls(text.clone()),
                Error::Negotiation(text) => Error::Negotiation(text.clone()),
                Error::Protocol(text) => Error::Protocol(text.clone()),
                Error::Rejected => Error::Rejected,
                Error::UnknownEndpoint => Error::UnknownEndpoint,
                Error::Unsupported => Error::Unsupported,
                other => Error::Transport(format!("cannot connect: {other}")),
            },
        }
    }
}

/// Returns the error for an address that has lost its connection, or has never had one.
fn disconnected_error(cause: Option<LossCause>) -> Error {
    cause.map_or(Error::Unreachable, Error::ConnectionLost)
}

/// Result of selecting a connection.
pub(crate) enum Selection {
    /// An open connection and its slot.
    Live(Connection, Arc<AddressSlot>),
    /// No slot is connected, but at least one is reconnecting.
    Reconnecting,
    /// All slots have given up.
    GaveUp(Error),
    /// There are no slots.
    Empty,
}

impl Dialer {
    pub(crate) fn new(
        pool: &Arc<ConnectionPool>,
        tls: ClientTls,
        hook: Option<Arc<dyn ConnectionHook>>,
    ) -> Self {
        Self(Arc::new(SlotSet {
            shared: Arc::clone(pool.connector.shared()),
            pool: Arc::clone(pool),
            tls,
            slots: RwLock::default(),
            next_index: AtomicUsize::new(0),
            changes: watch::Sender::new(0),
            events: PeerEventSender::new(),
            hook,
            stop: CancellationToken::new(),
        }))
    }

    /// Connects to `url` and adds a slot for it.
    ///
    /// # Errors
    ///
    /// Returns the dial error. No slot is added in that case.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the connection attempt.
    pub(crate) async fn connect(&self, url: &str) -> Result<()> {
        let set = &self.0;
        let slot = self.new_slot(url)?;
        let lease = set.pool.lease(&slot.target, None).await?;
        set.install(&lease).await?;
        let pinned_key = peer_key(&lease);
        // Connecting to the same address again adds a second slot, which doubles its round-robin
        // share.
        set.slots.write().push(Arc::clone(&slot));
        if set.set_live(&slot, lease) {
            let task = reconnect::run(Arc::clone(set), slot, pinned_key);
            set.shared.tasks.spawn(task);
        }
        Ok(())
    }

    /// Adds a slot for `url`, which connects in the background.
    pub(crate) fn connect_lazy(&self, url: &str) -> Result<()> {
        let set = &self.0;
        set.shared.check_open()?;
        let slot = self.new_slot(url)?;
        set.slots.write().push(Arc::clone(&slot));
        set.notify_changed();
        let task = reconnect::connect_and_run(Arc::clone(set), slot);
        set.shared.tasks.spawn(task);
        Ok(())
    }

    fn new_slot(&self, url: &str) -> Result<Arc<AddressSlot>> {
        let set = &self.0;
        let addr = Address::parse(url)?;
        let allows_spare_connections = set.shared.config.limits.max_parked_reverse > 0;
        let needs_spare_connections = set
            .hook
            .as_ref()
            .is_some_and(|hook| hook.receives_streams());
        if needs_spare_connections && !allows_spare_connections && matches!(addr, Address::Unix(_))
        {
            // Without spare connections, the Unix socket server could never send to this endpoint.
            return Err(Error::Unsupported);
        }
        let plain_head = TransferMeta::default().frame(addr.path(), &RequestedReport::None)?;
        let mut target = DialTarget {
            addr,
            tls: set.tls.clone(),
            lane: 0,
        };
        let mut lane = None;
        if set.hook.as_ref().is_some_and(|hook| hook.needs_lane()) {
            let is_receiving = |slot: &Arc<AddressSlot>| {
                slot.target.addr == target.addr && slot.lane.lock().is_some()
            };
            if set.slots.read().iter().any(is_receiving) {
                // A subscriber would get every message twice.
                return Err(Error::AlreadyRegistered);
            }
            lane = Some(set.pool.reserve_lane(&mut target));
        }
        Ok(Arc::new(AddressSlot {
            url: url.into(),
            target,
            lane: Mutex::new(lane),
            plain_head,
            state: Mutex::new(SlotState::Reconnecting(None)),
            redials: AtomicU64::new(0),
            stop: set.stop.child_token(),
        }))
    }

    /// Removes all slots for `url` and returns whether there were any.
    pub(crate) fn disconnect(&self, url: &str) -> bool {
        let set = &self.0;
        let matches = |slot: &mut Arc<AddressSlot>| *slot.url == *url;
        let removed: Vec<_> = set.slots.write().extract_if(.., matches).collect();
        for slot in &removed {
            set.retire(slot);
        }
        set.notify_changed();
        !removed.is_empty()
    }

    /// Returns whether any address is a Unix socket.
    pub(crate) fn has_unix_address(&self) -> bool {
        let slots = self.0.slots.read();
        let mut addresses = slots.iter().map(|slot| &slot.target.addr);
        addresses.any(|addr| matches!(addr, Address::Unix(_)))
    }

    /// Returns the number of slots with an open connection.
    pub(crate) fn peer_count(&self) -> usize {
        self.live().len()
    }

    /// Returns all open connections with their dialed paths.
    pub(crate) fn live(&self) -> Vec<(Connection, Arc<str>)> {
        let slots = self.0.slots.read();
        slots
            .iter()
            .filter_map(|slot| {
                let connection = slot.live()?;
                connection
                    .is_live()
                    .then(|| (connection, slot.path().into()))
            })
            .collect()
    }

    /// Like [`Dialer::live`], without duplicate pairs of connection and path.
    pub(crate) fn distinct_live(&self) -> Vec<(Connection, Arc<str>)> {
        let mut live = self.live();
        let mut known = HashSet::with_capacity(live.len());
        live.retain(|(connection, path)| known.insert((connection.id(), Arc::clone(path))));
        live
    }

    pub(crate) fn stats(&self) -> Vec<ConnectionStats> {
        let slots = self.0.slots.read();
        let now = self.0.shared.exec.now();
        slots
            .iter()
            .filter_map(|slot| {
                let connection = slot.live()?;
                connection.is_live().then(|| ConnectionStats {
                    url: Arc::clone(&slot.url),
                    age: now - connection.established(),
                    redials: slot.redials.load(Ordering::Relaxed),
                    transport: connection.link().stats(),
                    remote: connection.remote_stats(),
                })
            })
            .collect()
    }

    pub(crate) fn events(&self) -> PeerEvents {
        self.0.events.subscribe()
    }

    pub(crate) fn shared(&self) -> &Arc<RuntimeShared> {
        &self.0.shared
    }

    /// Selects the next connection without waiting.
    pub(crate) fn pick(&self) -> Selection {
        self.0.pick()
    }

    /// Returns a selector for one operation. Its `send_timeout` covers all waits of that operation.
    pub(crate) fn selector(&self) -> PeerSelector {
        PeerSelector::new(Arc::clone(&self.0), self.0.shared.config.send_timeout)
    }

    /// Returns a selector without a timeout.
    pub(crate) fn selector_without_timeout(&self) -> PeerSelector {
        PeerSelector::new(Arc::clone(&self.0), None)
    }

    /// Returns a watcher for the future connections of `slot`.
    pub(crate) fn watch(&self, slot: &Arc<AddressSlot>) -> SlotWatcher {
        SlotWatcher::new(&self.0, slot)
    }

    /// Returns the last slot's error if all slots have given up.
    pub(crate) fn terminal_error(&self) -> Option<Error> {
        match self.0.state_without_connection() {
            Selection::GaveUp(error) => Some(error),
            Selection::Live(..) | Selection::Reconnecting | Selection::Empty => None,
        }
    }

    /// Subscribes to slot state changes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Receives with `try_next` and `next`, until the runtime shuts down or all slots have given up.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe if `next` is.
    pub(crate) async fn recv<T, F: Future<Output = Option<T>>>(
        &self,
        try_next: impl Fn() -> Option<T>,
        next: impl Fn() -> F,
    ) -> Result<T> {
        if let Some(item) = try_next() {
            return Ok(item);
        }
        let mut changes = self.changes();
        loop {
            changes.borrow_and_update();
            if let Some(error) = self.terminal_error() {
                // Deliver messages that arrived before the close.
                return try_next().ok_or(error);
            }
            if self.0.stop.is_cancelled() {
                return Err(Error::NotConnected);
            }
            tokio::select! {
                biased;
                item = next() => return item.ok_or(Error::NotConnected),
                () = self.shared().stop.cancelled() => {
                    return Err(Error::ConnectionLost(LossCause::LocallyClosed));
                }
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// Removes all slots for good.
    pub(crate) fn close(&self) {
        self.0.stop.cancel();
        let slots = std::mem::take(&mut *self.0.slots.write());
        for slot in slots {
            self.0.retire(&slot);
        }
        self.0.notify_changed();
    }
}

impl Drop for Dialer {
    fn drop(&mut self) {
        self.close();
    }
}

impl SlotSet {
    fn pick(&self) -> Selection {
        let slots = self.slots.read();
        let count = slots.len();
        if count == 0 {
            return Selection::Empty;
        }
        let start = if count == 1 {
            0
        } else {
            self.next_index.fetch_add(1, Ordering::Relaxed)
        };
        for step in 0..count {
            let slot = &slots[start.wrapping_add(step) % count];
            if let Some(connection) = slot.live() {
                return Selection::Live(connection, Arc::clone(slot));
            }
        }
        drop(slots);
        self.state_without_connection()
    }

    /// Returns the outcome of a selection that finds no open connection.
    fn state_without_connection(&self) -> Selection {
        let slots = self.slots.read();
        let mut last = Selection::Empty;
        for slot in slots.iter() {
            match &*slot.state.lock() {
                SlotState::Live(_) | SlotState::Reconnecting(_) => return Selection::Reconnecting,
                SlotState::GaveUp(failure) => last = Selection::GaveUp(failure.error()),
            }
        }
        last
    }

    /// Returns the error for an operation that has waited in vain for a connection.
    fn timeout_error(&self) -> Error {
        let slots = self.slots.read();
        let cause = slots.iter().find_map(|slot| match &*slot.state.lock() {
            SlotState::Reconnecting(cause) => Some(cause.clone()),
            SlotState::Live(_) | SlotState::GaveUp(_) => None,
        });
        cause.map_or(
            Error::ConnectionLost(LossCause::IdleTimeout),
            disconnected_error,
        )
    }

    async fn install(&self, lease: &Lease) -> Result<()> {
        match &self.hook {
            None => Ok(()),
            Some(hook) => {
                let path = lease.target().addr.path();
                hook.install(lease.connection(), path).await
            }
        }
    }

    fn uninstall(&self, connection: &Connection, path: &str, live: bool) {
        if let Some(hook) = &self.hook {
            hook.uninstall(connection, path, live);
        }
    }

    /// Marks `slot` as live. If it was removed during the dial, undoes the setup and returns
    /// `false`.
    fn set_live(&self, slot: &AddressSlot, lease: Lease) -> bool {
        let peer = lease.connection().peer();
        {
            let mut state = slot.state.lock();
            // `retire` cancels before it locks the state, so either it sees the lease or this sees
            // the cancellation.
            if slot.stop.is_cancelled() {
                drop(state);
                self.uninstall(lease.connection(), slot.path(), true);
                return false;
            }
            *state = SlotState::Live(lease);
        }
        self.notify_changed();
        self.events.emit(PeerEvent::Connected {
            url: Arc::clone(&slot.url),
            peer,
        });
        true
    }

    fn give_up(&self, slot: &AddressSlot, failure: SlotFailure, reason: GiveUp) {
        tracing::info!(url = %slot.url, reason = ?reason, "stopped reconnecting");
        *slot.lane.lock() = None;
        // With the lock held, the event and the error of later operations appear together.
        let mut state = slot.state.lock();
        *state = SlotState::GaveUp(failure);
        self.events.emit(PeerEvent::GaveUp {
            url: Arc::clone(&slot.url),
            why: reason,
        });
        drop(state);
        self.notify_changed();
    }

    /// Stops a slot that was removed.
    fn retire(&self, slot: &AddressSlot) {
        slot.stop.cancel();
        let before = std::mem::replace(
            &mut *slot.state.lock(),
            SlotState::Reconnecting(Some(LossCause::LocallyClosed)),
        );
        if let SlotState::Live(lease) = before {
            self.uninstall(lease.connection(), slot.path(), true);
            // A slot that is still connecting keeps its lane until its task has ended.
            *slot.lane.lock() = None;
        }
    }

    fn notify_changed(&self) {
        self.changes
            .send_modify(|count| *count = count.wrapping_add(1));
    }
}

impl AddressSlot {
    fn live(&self) -> Option<Connection> {
        match &*self.state.lock() {
            SlotState::Live(lease) => Some(Connection::clone(lease.connection())),
            SlotState::Reconnecting(_) | SlotState::GaveUp(_) => None,
        }
    }

    /// Returns the table of radio segment numbers for `connection`, if this slot still uses it.
    pub(crate) fn segment_topics(&self, connection: &Connection) -> Option<Arc<Mutex<TopicTable>>> {
        match &*self.state.lock() {
            SlotState::Live(lease) if lease.connection().is_same(connection) => {
                Some(Arc::clone(lease.segment_topics()))
            }
            SlotState::Live(_) | SlotState::Reconnecting(_) | SlotState::GaveUp(_) => None,
        }
    }

    pub(crate) fn path(&self) -> &str {
        self.target.addr.path()
    }

    /// Encodes the frame head for a transfer to this slot's path.
    pub(crate) fn head(
        &self,
        meta: &TransferMeta,
        report: &RequestedReport,
    ) -> Result<EncodedHead> {
        if meta.is_plain() {
            Ok(self.plain_head.clone())
        } else {
            meta.frame(self.path(), report)
        }
    }
}

fn peer_key(lease: &Lease) -> Option<Fingerprint> {
    lease
        .connection()
        .peer()
        .as_ref()
        .and_then(PeerIdentity::key)
}

#[cfg(test)]
mod tests;
