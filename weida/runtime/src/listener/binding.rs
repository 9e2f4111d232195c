//! One concrete transport of a listener, here QUIC.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use quinn::{Connecting, ConnectionError, Endpoint, Incoming};
use tokio_util::sync::CancellationToken;
use weida_core::{Error, Fingerprint, PeerIdentity, Result, codes};

use super::places::{Handshaking, Place, Places};
use super::table::Table;
use super::{Bound, Idle};
use crate::connection::{Connection, ConnectionId, Link, Proved, WeakConnection, halves, hello};
use crate::drain::COMING_IN;
use crate::network::NetworkSocket;
use crate::shared::{Life, Shared};
use crate::tls::{self, ServerTls};
use crate::totals::{BindingStats, DoorCounts};
use crate::transport::{self, Role};

/// One concrete transport binding of a [`Listener`](crate::Listener).
///
/// It serves until [`Binding::close`] or the end of its runtime; dropping this
/// handle changes nothing, as in the published crate.
pub struct Binding {
    inner: Arc<BindingInner>,
    life: Arc<Life>,
}

impl Binding {
    /// Starts serving `table` on `socket`, which may have been another
    /// process's until now.
    pub(super) fn serve(
        life: &Arc<Life>,
        table: &Arc<Table>,
        socket: NetworkSocket,
        tls: &ServerTls,
        origin: Origin,
    ) -> Result<Self> {
        let shared = &life.shared;
        shared.config.check_guarantees()?;
        if shared.is_draining() {
            return Err(Error::ConnectionLost(weida_core::LossCause::LocallyClosed));
        }
        let mut config = quinn::ServerConfig::with_crypto(tls::server_crypto(tls)?);
        config.transport_config(transport::config(&shared.config, Role::Binding));
        let local_addr = socket.local_addr()?;
        let reset = tls.identity.material()?.reset_key(local_addr);
        let hush = reset.hush();
        let taken_over = CancellationToken::new();
        if origin == Origin::Given {
            hush.set(true);
            let (hush, exec) = (Arc::clone(&hush), shared.exec.clone());
            let taken = taken_over.clone();
            shared.tasks.spawn(async move {
                if exec.timeout(HUSH, taken.cancelled()).await.is_some() {
                    exec.sleep(HUSH_AFTER_CLOSES).await;
                }
                hush.set(false);
            });
        }
        let endpoint = Endpoint::new_with_abstract_socket(
            socket.endpoint_config(Some(reset)),
            Some(config),
            socket.quinn(),
            shared.exec.quinn(),
        )?;
        let inner = Arc::new(BindingInner {
            endpoint,
            socket,
            local_addr,
            taken_over,
            stop: shared.stop.child_token(),
            places: Arc::default(),
            asks_for_a_key: tls.client_trust.is_some(),
            counts: DoorCounts::default(),
            shared: Arc::clone(shared),
            table: Arc::clone(table),
            live: Mutex::default(),
        });
        let bound: Weak<BindingInner> = Arc::downgrade(&inner);
        shared.track_binding(bound);
        shared.tasks.spawn(accept(Arc::clone(&inner)));
        Ok(Self {
            inner,
            life: Arc::clone(life),
        })
    }

    /// The address bound, with the port the system picked.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr
    }

    /// Stops accepting, closes this binding's connections with SHUTDOWN, and
    /// waits for the socket to go idle for at most
    /// [`RuntimeConfig::shutdown_timeout`](crate::RuntimeConfig::shutdown_timeout).
    ///
    /// When it returns, the port is free again even if handles survive.
    /// `[weida DR-7]`
    ///
    /// # Cancel safety
    ///
    /// Accepting stops at the first poll. Closing the connections and freeing
    /// the port, if a dropped future had not come to that, is left to the next
    /// call or the end of the runtime.
    pub async fn close(&self) {
        let shared = &self.life.shared;
        let limit = shared.config.shutdown_timeout;
        self.inner.stop_accepting();
        let coming = self.inner.came_in();
        shared.exec.timeout(COMING_IN.min(limit), coming).await;
        self.inner.close_now();
        shared.exec.timeout(limit, self.inner.wait_idle()).await;
        self.inner.free();
    }

    pub(super) fn inner(&self) -> &Arc<BindingInner> {
        &self.inner
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.life.shared
    }

    /// Connections of this binding that are open now, those of anonymous
    /// clients included.
    pub fn connection_count(&self) -> usize {
        let connections = self.inner.connections();
        connections.iter().filter(|it| it.is_live()).count()
    }

    /// Arrivals, refusals, ends and handshake times of this binding since it was
    /// bound. `[weida OBS-1]`
    pub fn stats(&self) -> BindingStats {
        self.inner.counts.snapshot()
    }

    /// Closes every live connection of `peer` on this binding with REJECTED and
    /// returns how many there were.
    ///
    /// Not a ban: the dialler sees a deliberate close and redials by its own
    /// policy. An anonymous client cannot be named. `[weida ID-11]`
    pub fn disconnect(&self, peer: Fingerprint) -> usize {
        let mut closed = 0;
        for connection in self.inner.connections() {
            let proved = connection.peer().as_ref().and_then(PeerIdentity::key);
            // Also one whose HELLO is still on its way: it would stay.
            if proved == Some(peer) && !connection.is_gone() {
                connection.close(codes::REJECTED, "disconnected by the application");
                closed += 1;
            }
        }
        closed
    }
}

impl fmt::Debug for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Binding")
            .field("local_addr", &self.inner.local_addr)
            .finish_non_exhaustive()
    }
}

/// Where the socket of a binding comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// This process bound it.
    Bound,
    /// It was bound already, perhaps by a predecessor with living clients.
    Given,
}

/// How long a binding on a given socket waits for the word of a predecessor
/// before it ends connections that it does not know. Below every idle timeout
/// in use, so that the clients of a predecessor that crashed are not forgotten.
const HUSH: Duration = Duration::from_secs(5);

/// How long after the closes of a predecessor it still does not: a client that
/// reads its close and a reset at once takes the reset for the cause, and waits
/// before it redials.
const HUSH_AFTER_CLOSES: Duration = Duration::from_secs(1);

pub(crate) struct BindingInner {
    endpoint: Endpoint,
    socket: NetworkSocket,
    local_addr: SocketAddr,
    /// Cancelled when a predecessor's closes are sent.
    taken_over: CancellationToken,
    stop: CancellationToken,
    places: Arc<Places>,
    /// Whether every peer must prove one.
    asks_for_a_key: bool,
    counts: DoorCounts,
    shared: Arc<Shared>,
    table: Arc<Table>,
    /// Bounded by `max_connections`: an entry goes with its place.
    live: Mutex<HashMap<ConnectionId, WeakConnection>>,
}

impl BindingInner {
    fn live(&self) -> MutexGuard<'_, HashMap<ConnectionId, WeakConnection>> {
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn connections(&self) -> Vec<Connection> {
        self.live()
            .values()
            .filter_map(WeakConnection::upgrade)
            .collect()
    }

    pub(super) fn socket(&self) -> &NetworkSocket {
        &self.socket
    }

    /// Lets nobody in any more; what is in stays.
    pub(super) fn stop_accepting(&self) {
        self.stop.cancel();
    }

    /// Closes every connection, those in their handshake included.
    pub(super) fn close_with(&self, code: quinn::VarInt, reason: &[u8]) {
        self.endpoint.close(code, reason);
    }

    /// The closes of a predecessor are sent: a connection that is not known
    /// here a moment later is one whose close was lost.
    pub(super) fn took_over(&self) {
        self.taken_over.cancel();
    }
}

impl Bound for BindingInner {
    fn close_now(&self) {
        self.stop.cancel();
        self.endpoint
            .close(halves::varint(codes::SHUTDOWN), b"binding closed");
    }

    fn came_in(&self) -> Idle<'_> {
        Box::pin(self.places.handshakes_done())
    }

    fn wait_idle(&self) -> Idle<'_> {
        Box::pin(self.endpoint.wait_idle())
    }

    fn free(&self) {
        self.socket.close();
    }
}

/// Admits dials until the binding stops.
async fn accept(binding: Arc<BindingInner>) {
    let mut dials = binding.shared.exec.scope();
    loop {
        let incoming = tokio::select! {
            biased;
            () = binding.stop.cancelled() => break,
            incoming = binding.endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else {
            break;
        };
        if let Some((admitted, place, shaking)) = binding.admit(incoming) {
            dials.spawn(serve(Arc::clone(&binding), admitted, place, shaking));
        }
    }
    // The endpoint closed every connection; what is left ends by itself within
    // the time a lost connection is given.
    dials
        .wait_within(binding.shared.config.shutdown_timeout)
        .await;
}

impl BindingInner {
    /// Decides about a dial before any state exists for it. `[weida CN-8, CN-10]`
    fn admit(&self, incoming: Incoming) -> Option<(Incoming, Place, Handshaking)> {
        let config = &self.shared.config;
        if self.shared.is_draining() {
            incoming.refuse();
            return None;
        }
        if !incoming.remote_address_validated()
            && self.places.handshakes() >= config.retry_above_handshakes
        {
            // Only an unvalidated source can be asked again, which is what was
            // just checked.
            drop(incoming.retry());
            return None;
        }
        let place = self.places.enter(config.max_connections);
        let admitted = place.and_then(|place| {
            let now = self.shared.exec.now();
            let shaking = self.places.shake(config.max_handshakes, now)?;
            Some((place, shaking))
        });
        let Some((place, shaking)) = admitted else {
            tracing::debug!(binding = %self.local_addr, "connection refused: connection or handshake limit reached");
            self.counts.refused();
            incoming.refuse();
            return None;
        };
        Some((incoming, place, shaking))
    }
}

impl BindingInner {
    /// Completes a handshake. Where nobody has to prove a key HELLO is begun
    /// meanwhile: the dialler gets it with the end of its handshake, and not a
    /// round trip later. Where somebody has, it says that the key was accepted,
    /// and waits for that. `[wire 5.1]`
    async fn shake_hands(
        &self,
        connecting: Connecting,
    ) -> std::result::Result<(quinn::Connection, Option<hello::Begun>), ConnectionError> {
        if self.asks_for_a_key {
            return Ok((connecting.await?, None));
        }
        // Always so on the answering side, whose keys are there first.
        let (quic, complete) = match connecting.into_0rtt() {
            Ok(early) => early,
            Err(connecting) => return Ok((connecting.await?, None)),
        };
        let begun = hello::begin(&self.shared.config, &Link::Quic(quic.clone()));
        // Whether early data was accepted, of which there is none.
        let _: bool = complete.await;
        match quic.close_reason() {
            // A peer that came, sent and left before this task got its turn: what
            // arrived is still delivered. Only a complete handshake has a secret.
            Some(error) if quic.export_keying_material(&mut [0], b"", b"").is_err() => Err(error),
            Some(_) | None => Ok((quic, begun)),
        }
    }
}

/// One dial, from its first packet to the end of its connection.
async fn serve(binding: Arc<BindingInner>, incoming: Incoming, place: Place, shaking: Handshaking) {
    let since = binding.shared.exec.now();
    let shaken = match incoming.accept() {
        Ok(connecting) => {
            // The transport's own timer begins anew with every packet, so that a dialler who never ends its handshake would hold a place
            // among them for ever.
            let limit = binding.shared.config.limits.hello_timeout();
            let shaken = binding.shake_hands(connecting);
            let shaken = binding.shared.exec.timeout(limit, shaken);
            tokio::select! {
                biased;
                shaken = shaken => shaken.unwrap_or(Err(ConnectionError::TimedOut)),
                () = shaking.taken_away() => Err(ConnectionError::TimedOut),
            }
        }
        Err(error) => Err(error),
    };
    drop(shaking);
    let (quic, hello) = match shaken {
        Ok(shaken) => shaken,
        Err(error) => {
            binding.counts.failed();
            tracing::debug!(binding = %binding.local_addr, %error, "handshake failed");
            return;
        }
    };
    let (peer, chain) = tls::proved_peer(&quic);
    let shared = &binding.shared;
    // Anonymous clients are each their own peer. [weida S8-11]
    let peer_place = match peer.as_ref().and_then(PeerIdentity::key) {
        None => None,
        Some(key) => {
            let max = shared.config.max_connections_per_peer;
            let Some(held) = binding.places.admit_peer(key, max) else {
                binding.counts.refused();
                let reason = format!("more than {max} connections from one peer");
                quic.close(halves::varint(codes::LIMIT_EXCEEDED), reason.as_bytes());
                return;
            };
            Some(held)
        }
    };
    let table = Arc::clone(&binding.table);
    let (link, proved) = (Link::Quic(quic), Proved { peer, chain });
    let connection = Connection::start_greeting(shared, link, proved, table, hello);
    binding
        .live()
        .insert(connection.id(), connection.downgrade());
    binding.counts.accepted();
    if connection.ready().await.is_ok() {
        binding
            .counts
            .shook_hands(binding.shared.exec.now() - since);
    }
    let cause = connection.closed().await;
    binding.counts.closed(&cause);
    binding.live().remove(&connection.id());
    // What it sent may still wait for a reader.
    connection.served().await;
    drop((place, peer_place));
}
