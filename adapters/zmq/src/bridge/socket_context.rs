//! The state that all tasks of one ZeroMQ listener or broker share: its connected peers, their
//! permissions, and the connection state that is reported to its routes.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_engine::access::auth::{Identity, LimitReached};
use weida_engine::adapter::clients::{Activity, ClientRegistration, SentCounter};
use weida_engine::adapter::status::{BrokerState, ConnectionStatus};
use weida_engine::adapter::{ComponentContext, IdConflicts, Incident};
use weida_engine::config::Secret;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{
    Completer, ConnectionState, Delivery, DropCause, Outcome, Reason, Rejection, SessionRef,
    SourceHandle, Untrusted,
};

use super::config::settings::{Side, SinkRoute, SocketSettings};
use super::framing::routing_id::{RoutingId, RoutingIdOwners};
use super::handshake_errors::{self, CHECK_HANDSHAKE, remedy_for};
use super::listener::acl::Permissions;
use super::listener::client::{PeerClient, PeerSession};
use super::listener::gate::{PeerLogin, SocketGate};
use super::metrics::{DisconnectReason, RejectReason, SocketMetrics};
use super::output::{AddedOutputs, RouteOutput, RouteOutputs};
use super::{BATCH_MESSAGES, SocketPattern};
use crate::core::{PeerKey, Received, SocketCore};
use crate::engine::EndpointState;
use crate::engine::context::{Context, ContextOptions};
use crate::engine::handshake::NOTHING_SENT;
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::monitor::{EventKind, MonitorEvent, MonitorStream};
use crate::socket::handle::{SocketHandle, into_message};
use crate::zmtp::SocketType;

/// Interval at which permanently failed endpoints are checked.
const RETRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before reconnecting to an endpoint that refused the socket, so that the gateway recovers
/// without an operator.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Interval at which the transfer of a large message is reported to the routes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Interval at which a sink that waits for its peers checks the memory of their logins.
const ROOM_INTERVAL: Duration = Duration::from_millis(100);

/// A batch that is read from the socket ends after this many bytes.
const BATCH_BYTES: usize = 256 * 1024;

/// A socket with its settings, metrics, routes and connected peers.
pub(crate) struct SocketContext {
    pub(super) config: Arc<SocketSettings>,
    pub(super) socket: SocketHandle,
    pub(super) metrics: Arc<SocketMetrics>,
    /// The gateway's context for the active configuration. A reload replaces it.
    pub(super) component_context: Arc<Mutex<ComponentContext>>,
    pub(super) gate: Arc<SocketGate>,
    /// The socket's routes, and the state that was last reported to them.
    pub(super) routes: Mutex<(RouteHandles, Option<ConnectionState>)>,
    pub(super) added_outputs: Arc<Mutex<AddedOutputs>>,
    /// The routes that write to the socket after the last reload, until a PUB socket takes them.
    pub(super) next_sinks: Mutex<Option<Vec<SinkRoute>>>,
    /// Notified when a reload has been committed.
    pub(super) reloaded: Notify,
    /// The ZeroMQ context, which owns the socket's connection tasks.
    pub(super) zmq_context: Context,
    pub(super) peers: Mutex<HashMap<u64, PeerEntry>>,
    id_conflicts: IdConflicts,
    /// Locked before the socket's state.
    pub(super) routing_ids: Mutex<RoutingIdOwners>,
    /// A monitor that is created before the socket binds or connects, so that
    /// `handle_monitor_events` counts the first connection.
    pub(super) early_events: Mutex<Option<MonitorStream>>,
}

/// The handles through which a socket reports its state to its routes.
#[derive(Default)]
pub(crate) struct RouteHandles {
    pub(super) sources: Vec<SourceHandle>,
    pub(super) sinks: Vec<Completer>,
}

impl RouteHandles {
    fn set_state(&self, state: &ConnectionState) {
        for source in &self.sources {
            source.set_state(state.clone());
        }
        for sink in &self.sinks {
            sink.set_state(state.clone());
        }
    }
}

/// A connected peer and, for a listener, its entry in the client registry.
type PeerEntry = (Arc<PeerSession>, Option<ClientRegistration>);

impl SocketContext {
    /// Creates the socket, neither bound nor connected.
    pub(super) fn new(config: Arc<SocketSettings>, cx: ComponentContext) -> Result<Self, Error> {
        let metrics = Arc::new(SocketMetrics::new(&config, &cx));
        // The gateway's drain decides how long the socket lingers.
        let context = Context::with_options(ContextOptions::new().linger_on_exit(false));
        let kind = config.pattern.socket_type();
        let socket = SocketHandle::new(&context, kind, config.effective_options())?;
        let mut core = socket.core();
        // `retry_failed_endpoints` retries refused endpoints, so a refusal must not end the
        // socket's task.
        core.reconnects_externally = true;
        // Subscribers and PULL peers send no messages that a route could dead-letter.
        core.truncate_oversized = !matches!(kind, SocketType::XPub | SocketType::Push);
        core.burst.max_bytes = config.burst_bytes;
        drop(core);
        let cx = Arc::new(Mutex::new(cx));
        let gate = SocketGate::new(&config, &cx, &metrics, &socket.shared);
        socket
            .shared
            .gate
            .get_or_init(|| Arc::<SocketGate>::clone(&gate));
        Ok(Self {
            config,
            early_events: Mutex::new(Some(socket.monitor(EventKind::all()))),
            socket,
            metrics,
            component_context: cx,
            gate,
            routes: Mutex::default(),
            added_outputs: Arc::default(),
            next_sinks: Mutex::default(),
            reloaded: Notify::new(),
            zmq_context: context,
            peers: Mutex::default(),
            id_conflicts: IdConflicts::default(),
            routing_ids: Mutex::default(),
        })
    }

    /// Locks the socket's state.
    pub(super) fn core(&self) -> MutexGuard<'_, SocketCore> {
        self.socket.core()
    }

    /// Receives the next message from any peer. Returns `None` if the socket is closed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(super) async fn recv(&self) -> Option<Message> {
        self.socket.recv().await.ok().map(into_message)
    }

    /// Returns the next message if one is already queued.
    pub(super) fn try_recv(&self) -> Option<Message> {
        self.socket.try_recv().ok().map(into_message)
    }

    /// Calls `handle` for `first` and for a bounded number of messages that are already queued.
    /// Returns the number of messages.
    pub(super) fn read_batch(
        &self,
        first: Message,
        mut handle: impl FnMut(&PeerSession, &[Bytes], Instant),
    ) -> usize {
        let now = Instant::now();
        let mut count = 0;
        let mut bytes = 0;
        let mut sender: Option<(u64, Arc<PeerSession>)> = None;
        for message in std::iter::once(first).chain(std::iter::from_fn(|| self.try_recv())) {
            if let Some(peer) = &message.peer {
                sender.take_if(|(connection, _)| *connection != peer.connection);
                let (_, session) =
                    sender.get_or_insert_with(|| (peer.connection, self.peer_session(peer)));
                session.sent.record(message.frames.bytes());
                handle(session, message.frames(), now);
            }
            count += 1;
            bytes += message.frames.bytes();
            if count >= BATCH_MESSAGES || bytes >= BATCH_BYTES {
                break;
            }
        }
        count
    }

    /// Waits until `ready` returns `true`. It is called whenever a peer or a send queue changes.
    pub(super) async fn wait_until(&self, ready: impl Fn(&SocketCore) -> bool) {
        loop {
            let changed = self.socket.shared.writable.notified();
            if ready(&self.core()) {
                return;
            }
            changed.await;
        }
    }

    /// Like [`wait_until`](Self::wait_until), for a condition that a peer's account can delay.
    /// Nothing reports that memory has become free, so this also polls while there are peers.
    pub(super) async fn wait_for_room(&self, ready: impl Fn(&SocketCore) -> bool + Sync) {
        loop {
            self.wait_until(|core| core.connected() > 0 || ready(core))
                .await;
            let room = self.wait_until(&ready);
            if tokio::time::timeout(ROOM_INTERVAL, room).await.is_ok() {
                return;
            }
        }
    }

    /// Like [`RouteOutputs::recv_many`], but receives deliveries only while a peer is below its
    /// high-water mark.
    pub(super) async fn recv_deliveries(
        &self,
        sinks: &mut RouteOutputs,
        out: &mut Vec<Delivery>,
        max: usize,
    ) -> usize {
        loop {
            self.wait_for_room(SocketCore::has_send_capacity).await;
            tokio::select! {
                biased;
                () = self.wait_until(|core| !core.has_send_capacity()) => {}
                route = sinks.recv_many(out, max) => return route,
            }
        }
    }

    /// Receives the next subscription event or message. Returns `None` if the socket is closed.
    pub(super) async fn recv_event(&self) -> Option<Received> {
        self.socket.recv().await.ok()
    }

    /// Stops accepting connections. Existing connections stay open.
    pub(super) fn unbind(&self) {
        for endpoint in self.socket.endpoints().iter().filter(|status| status.bound) {
            // Fails only if the endpoint is already unbound.
            drop(self.socket.unbind(&endpoint.endpoint));
        }
    }

    /// Returns the session of `peer` and records activity on it. If the connection has closed, the
    /// session's `disconnected` token is already cancelled.
    pub(super) fn peer_session(&self, peer: &Arc<PeerInfo>) -> Arc<PeerSession> {
        let session = self.register_peer(peer);
        session.activity.touch(Instant::now());
        session
    }

    fn register_peer(&self, peer: &PeerInfo) -> Arc<PeerSession> {
        let mut peers = self.peers.lock();
        if let Some((session, _)) = peers.get(&peer.connection) {
            return Arc::clone(session);
        }
        let session = Arc::new(self.new_session(peer));
        peers.insert(peer.connection, (Arc::clone(&session), None));
        drop(peers);
        // If the disconnect event was already handled, nothing else would remove the entry.
        let Some(key) = self.core().find_connection(peer.connection) else {
            self.unregister_peer(peer.connection);
            return session;
        };
        if matches!(self.config.side, Side::Listener(_))
            && let Some((session, registration)) = self.peers.lock().get_mut(&peer.connection)
        {
            let session = Arc::clone(session);
            let socket = Arc::clone(&self.socket.shared);
            let registry = self.component_context.lock().client_registry();
            *registration = Some(registry.register(Arc::new(PeerClient {
                peer: session,
                socket,
                key,
            })));
        }
        session
    }

    /// Registers all connected peers, in case the monitor dropped their events.
    fn register_all_peers(&self) {
        for peer in self.socket.peers() {
            self.register_peer(&peer.info);
        }
    }

    fn new_session(&self, peer: &PeerInfo) -> PeerSession {
        let routing_id = RoutingId::from_peer(peer);
        let unknown = || PeerLogin::new(None, Permissions::default(), Arc::default());
        let login = PeerLogin::of(peer).unwrap_or_else(unknown);
        let principal = login.identity.as_ref().map(Identity::principal).cloned();
        let client_id = routing_id
            .as_ref()
            .map_or_else(String::new, RoutingId::to_hex);
        PeerSession {
            session: Arc::new(SessionRef {
                adapter: "zmq",
                listener: Arc::clone(&self.config.name),
                principal,
                claims: login.identity.as_ref().map(Identity::shared_claims),
                client_id: client_id.into(),
                address: peer.remote_address.map(|address| address.to_string()),
            }),
            routing_id,
            activity: Activity::new(Instant::now()),
            sent: SentCounter::default(),
            disconnected: CancellationToken::new(),
            login,
            was_denied: AtomicBool::new(false),
        }
    }

    fn unregister_peer(&self, connection: u64) {
        let entry = self.peers.lock().remove(&connection);
        if let Some((session, _)) = entry {
            session.disconnected.cancel();
        }
    }

    /// Removes peers whose disconnect events were dropped because the monitor queue overflowed.
    fn unregister_closed_peers(&self) {
        // Take this snapshot first, so that a peer that connects in between is not removed.
        let registered: Vec<u64> = self.peers.lock().keys().copied().collect();
        let connected = self.core().connections();
        for connection in registered.iter().filter(|id| !connected.contains(id)) {
            self.unregister_peer(*connection);
        }
    }

    /// Rejects a subscription: sends ERROR with the reason and closes the connection.
    pub(super) fn refuse(
        &self,
        key: PeerKey,
        peer: &Arc<PeerInfo>,
        prefix: &[u8],
        reason: RejectReason,
    ) {
        self.record_rejection(peer, prefix, RefusedOp::Subscribe, reason);
        // Fails only if the peer has already disconnected.
        let mut core = self.core();
        let _: Result<bool, _> = core.refuse_with_backoff(key, reason.as_str(), Instant::now());
    }

    pub(super) fn incidents(&self) -> Vec<Incident> {
        let socket: Arc<str> = (*self.config.name).into();
        let mut incidents = vec![self.id_conflicts.incident(Arc::clone(&socket))];
        let missed = self.core().counters.dropped_hwm;
        if missed > 0
            && matches!(
                self.config.pattern,
                SocketPattern::Pub | SocketPattern::XPub
            )
        {
            let peers = self.core().peers().into_iter();
            let slow = peers.filter(|peer| peer.traffic.dropped_hwm > 0);
            let slowest = slow.max_by_key(|peer| (peer.send_queue, peer.traffic.dropped_hwm));
            let name = slowest.and_then(|peer| Some(peer.info.remote_address?.to_string()));
            incidents.push(Incident::slow_subscriber(socket, name.as_deref(), missed));
        }
        incidents
    }

    /// Counts a message that the ACL denies, and records a peer's first one for the admin API.
    pub(super) fn record_denied_message(&self, peer: &PeerSession, topic: &[u8]) {
        /// The first frame can be a whole message.
        const MAX_BYTES: usize = 256;

        let op = RefusedOp::Publish;
        let cause = RefusedCause::NotAuthorized;
        self.metrics.refused(op, cause).inc();
        if peer.was_denied.swap(true, Ordering::Relaxed) {
            return;
        }
        let has_topic = self.config.pattern.has_topics();
        let topic = &topic[..topic.len().min(MAX_BYTES)];
        self.component_context.lock().record_rejection(&Rejection {
            principal: peer.session.principal.as_ref().map(ToString::to_string),
            client_id: peer.routing_id.as_ref().map(RoutingId::to_hex),
            address: peer.session.address.clone(),
            name: has_topic.then(|| topic.escape_ascii().to_string()),
            ..Rejection::new(&self.config.name, op, cause.as_str())
        });
    }

    /// Counts and logs a rejection, and records it for the admin API.
    pub(super) fn record_rejection(
        &self,
        peer: &Arc<PeerInfo>,
        topic: &[u8],
        op: RefusedOp,
        reason: RejectReason,
    ) {
        let cause = match reason {
            RejectReason::NotAllowed => RefusedCause::NotAuthorized,
            RejectReason::BadPrefix => RefusedCause::BadName,
            RejectReason::Limit | RejectReason::UpstreamRefused => RefusedCause::Limit,
            RejectReason::OneAtATime => RefusedCause::Malformed,
        };
        if matches!(reason, RejectReason::Limit) {
            self.gate.admission.record_refusal(LimitReached::Filters);
        }
        self.metrics.refused_peers(reason).inc();
        self.metrics.refused(op, cause).inc();
        let peer_session = self.peer_session(peer);
        let session = &peer_session.session;
        self.component_context.lock().record_rejection(&Rejection {
            principal: session.principal.as_ref().map(ToString::to_string),
            client_id: peer_session.routing_id.as_ref().map(RoutingId::to_hex),
            address: session.address.clone(),
            name: Some(topic.escape_ascii().to_string()),
            response: Some(reason.as_str().to_owned()),
            ..Rejection::new(&self.config.name, op, cause.as_str())
        });
        info!(
            socket = &*self.config.name,
            op = op.as_str(),
            reason = reason.as_str(),
            wanted = ?Untrusted(&topic.escape_ascii().to_string()),
            principal = peer_session.session.principal.as_ref().map(tracing::field::display),
            claimed_id = ?peer_session.routing_id,
            addr = peer_session.session.address.as_deref(),
            "peer refused"
        );
    }

    /// Handles monitor events until the socket is closed.
    pub(super) async fn handle_monitor_events(&self) {
        let early = self.early_events.lock().take();
        let mut events = early.unwrap_or_else(|| self.socket.monitor(EventKind::all()));
        let mut retry_checks = tokio::time::interval(RETRY_CHECK_INTERVAL);
        retry_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut progress_checks = tokio::time::interval(PROGRESS_INTERVAL);
        progress_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut failed: HashMap<String, Instant> = HashMap::new();
        let connects = !self.config.connect.is_empty();
        let mut dropped_events = 0;
        let mut last_error = None;
        let status = self.component_context.lock().status.connection();
        self.register_all_peers();
        self.report_state(&status, None);
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some(event) => {
                        self.handle_event(&event, &status);
                        if connects {
                            update_last_error(&mut last_error, &event);
                        }
                    }
                    None => return,
                },
                _ = progress_checks.tick() => self.report_progress(),
                now = retry_checks.tick(), if connects => {
                    self.retry_failed_endpoints(&mut failed, now);
                }
                () = status.reconnect_requested(), if connects => {
                    status.clear_reconnect_request();
                    failed.clear();
                    for endpoint in &self.config.connect {
                        self.reconnect(endpoint);
                    }
                }
            }
            if events.dropped() > dropped_events {
                dropped_events = events.dropped();
                self.unregister_closed_peers();
                self.register_all_peers();
            }
            self.report_state(&status, last_error.as_ref());
        }
    }

    /// Keeps the routes from showing as idle while a large message arrives or leaves.
    fn report_progress(&self) {
        let is_downloading = &self.socket.shared.is_downloading;
        if is_downloading.swap(false, Ordering::Relaxed) {
            for source in &self.routes.lock().0.sources {
                source.report_progress();
            }
        }
        let is_uploading = &self.socket.shared.is_uploading;
        if is_uploading.swap(false, Ordering::Relaxed) {
            for sink in &self.routes.lock().0.sinks {
                sink.report_progress();
            }
        }
    }

    /// Reports the connection state to the routes and the admin API if it has changed.
    fn report_state(&self, status: &ConnectionStatus, last_error: Option<&Reason>) {
        let connected = self.core().connected();
        self.metrics.set_peers(connected);
        let accepts = !self.config.bind.is_empty();
        // These sockets cannot send without a peer. Any other bound socket counts as connected.
        let needs_peers = matches!(
            self.config.pattern,
            SocketPattern::Push | SocketPattern::Dealer | SocketPattern::Req | SocketPattern::Pair
        );
        let (broker_state, state) = if connected > 0 || (accepts && !needs_peers) {
            (BrokerState::Running, ConnectionState::Connected)
        } else if let Some(reason) = self.refusal_reason() {
            let remedy = last_error
                .and_then(Reason::remedy)
                .unwrap_or(CHECK_HANDSHAKE);
            (
                BrokerState::Broken,
                ConnectionState::Failed(Reason::from(reason).with_remedy(remedy.to_owned())),
            )
        } else {
            let name = &self.config.name;
            let reason = match last_error {
                Some(error) => error
                    .map_text(|text| format!("no peer is connected to socket {name:?}: {text}")),
                None => Reason::from(format!("no peer is connected to socket {name:?}"))
                    .with_remedy("Start the peer, and check the address at both ends."),
            };
            (
                BrokerState::Connecting,
                ConnectionState::Reconnecting(reason),
            )
        };
        let reason = match &state {
            ConnectionState::Connected => None,
            ConnectionState::Reconnecting(reason) | ConnectionState::Failed(reason) => Some(reason),
        };
        if !self.config.connect.is_empty() {
            let mut endpoints = self.socket.endpoints();
            endpoints.retain(|entry| matches!(entry.state, EndpointState::Active));
            let addresses = Vec::from_iter(endpoints.iter().map(|entry| &*entry.endpoint));
            status.set_address(addresses.join(", "));
        }
        status.set(broker_state, reason.cloned());
        let (ends, reported) = &mut *self.routes.lock();
        if reported.as_ref() == Some(&state) {
            return;
        }
        if matches!(self.config.side, Side::Broker) {
            match reason.map(|reason| &**reason) {
                None => info!(broker = &*self.config.name, "connected"),
                Some(reason) => warn!(broker = &*self.config.name, reason, "no connection"),
            }
        }
        ends.set_state(reported.insert(state));
    }

    /// Reports the socket's state, now and when it changes, to `sources` in place of the earlier
    /// ones, and to `sinks` in addition to the earlier ones that are still open.
    pub(super) fn attach_routes(&self, sources: Vec<SourceHandle>, sinks: &[RouteOutput]) {
        let (ends, reported) = &mut *self.routes.lock();
        ends.sources = sources;
        ends.sinks.retain(|sink| !sink.is_closed());
        let completers = sinks.iter().map(|sink| sink.handle.completer());
        ends.sinks.extend(completers);
        if let Some(state) = reported {
            ends.set_state(state);
        }
    }

    /// If every endpoint has refused the connection, returns the reason given by one of them.
    fn refusal_reason(&self) -> Option<String> {
        let reasons = self.socket.endpoints().into_iter().map(|entry| {
            let EndpointState::Failed { reason } = &entry.state else {
                return None;
            };
            Some(format!(
                "{} refused the connection: {:?}",
                entry.endpoint,
                Untrusted(&Secret::redact_all(reason))
            ))
        });
        reasons.collect::<Option<Vec<_>>>()?.pop()
    }

    /// Reconnects to endpoints that refused the socket after `RETRY_DELAY`. The library itself does
    /// not retry them.
    fn retry_failed_endpoints(&self, failed: &mut HashMap<String, Instant>, now: Instant) {
        for entry in self.socket.endpoints() {
            let EndpointState::Failed { reason } = &entry.state else {
                failed.remove(&entry.endpoint);
                continue;
            };
            let since = *failed.entry(entry.endpoint.clone()).or_insert_with(|| {
                warn!(
                    socket = &*self.config.name,
                    endpoint = entry.endpoint,
                    reason = ?Untrusted(&Secret::redact_all(reason)),
                    "connection refused by the peer, retrying in 30 s"
                );
                now
            });
            if now >= since + RETRY_DELAY {
                failed.remove(&entry.endpoint);
                self.reconnect(&entry.endpoint);
            }
        }
    }

    fn reconnect(&self, endpoint: &str) {
        // Both calls fail only if the socket is closing.
        let _: Result<(), _> = self.socket.disconnect(endpoint);
        let _: Result<(), _> = self.socket.connect(endpoint, None);
    }

    fn handle_event(&self, event: &MonitorEvent, status: &ConnectionStatus) {
        let metrics = &self.metrics;
        let record_refusal = |cause| {
            metrics.refused(RefusedOp::Connect, cause).inc();
            info!(
                socket = &*self.config.name,
                cause = RefusedCause::as_str(cause),
                detail = ?Untrusted(&Secret::redact_all(&event.detail)),
                "connect refused"
            );
        };
        match event.kind {
            EventKind::HANDSHAKE_SUCCEEDED => {
                metrics.accepted.inc();
                status.set_connected(None);
                if let Some(peer) = &event.peer {
                    self.register_peer(peer);
                }
                debug!(socket = &*self.config.name, "peer connected");
            }
            EventKind::DISCONNECTED => {
                if let Some(peer) = &event.peer {
                    metrics.disconnects(disconnect_reason(&event.detail)).inc();
                    self.unregister_peer(peer.connection);
                    if event.detail.contains("message too large") {
                        warn!(
                            socket = &*self.config.name,
                            error = event.detail,
                            "peer disconnected"
                        );
                        // The topic of a CURVE frame that was too large to read is unknown.
                        for source in &self.routes.lock().0.sources {
                            source.discard(b"", 0, &Outcome::Dropped(DropCause::TooLarge));
                        }
                    }
                }
            }
            // The library enforces its own subscription limit.
            EventKind::PEER_REFUSED if event.detail == "subscription limit" => {
                let limit = LimitReached::Fixed("a peer has too many or too long subscriptions");
                self.gate.admission.record_refusal(limit);
                metrics.refused_peers(RejectReason::Limit).inc();
                metrics
                    .refused(RefusedOp::Subscribe, RefusedCause::Limit)
                    .inc();
            }
            EventKind::ACCEPT_FAILED => record_refusal(RefusedCause::Limit),
            EventKind::HANDSHAKE_FAILED_PROTOCOL if event.detail.starts_with("duplicate") => {
                metrics.duplicate_ids.inc();
                metrics.takeovers.inc();
                if let Some((_, id)) = event.detail.split_once(": ") {
                    self.id_conflicts.record(id, || event.detail.clone());
                }
                record_refusal(RefusedCause::ClientIdInUse);
            }
            EventKind::HANDSHAKE_FAILED_NO_DETAIL if event.detail == NOTHING_SENT => {}
            EventKind::HANDSHAKE_FAILED_PROTOCOL | EventKind::HANDSHAKE_FAILED_NO_DETAIL => {
                let (cause, reason) = handshake_errors::at_listener(event);
                record_refusal(cause);
                if matches!(self.config.side, Side::Listener(_)) {
                    self.component_context.lock().record_rejection(&Rejection {
                        reason: Some(reason),
                        ..Rejection::new(&self.config.name, RefusedOp::Connect, cause.as_str())
                    });
                }
            }
            _ => {}
        }
    }
}

impl fmt::Debug for SocketContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SocketContext")
            .field("name", &self.config.name)
            .field("pattern", &self.config.pattern)
            .finish_non_exhaustive()
    }
}

/// Records why the last connection attempt failed. A successful handshake clears the error.
fn update_last_error(last_error: &mut Option<Reason>, event: &MonitorEvent) {
    match event.kind {
        EventKind::HANDSHAKE_SUCCEEDED => *last_error = None,
        // With several endpoints down, keeping the first error keeps the state from flapping.
        EventKind::CLOSED
        | EventKind::HANDSHAKE_FAILED_AUTH
        | EventKind::HANDSHAKE_FAILED_PROTOCOL
        | EventKind::HANDSHAKE_FAILED_NO_DETAIL
            if !event.detail.is_empty()
                && last_error
                    .as_ref()
                    .is_none_or(|last| last.starts_with(&event.endpoint)) =>
        {
            let reason = format!(
                "{}: {:?}",
                event.endpoint,
                Untrusted(&Secret::redact_all(&event.detail))
            );
            *last_error = Some(Reason::from(reason).with_remedy(remedy_for(event)));
        }
        _ => {}
    }
}

/// Maps the detail of a disconnect event to a metric label.
fn disconnect_reason(detail: &str) -> DisconnectReason {
    match detail {
        "" => DisconnectReason::Shutdown,
        "closed by the peer" => DisconnectReason::Client,
        "connection lost" => DisconnectReason::Lost,
        "heartbeat timeout" | "heartbeat TTL expired" => DisconnectReason::HeartbeatTimeout,
        detail if detail.starts_with("refused: ") => DisconnectReason::Refused,
        detail if detail.starts_with("peer error") => DisconnectReason::RefusedByPeer,
        _ => DisconnectReason::ProtocolError,
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryRouteTable;
    use weida_engine::config::Limits;

    use super::*;
    use crate::core::NewPeer;
    use crate::options::SocketOptions;

    #[tokio::test]
    async fn disconnected_peer_is_removed_after_monitor_overflow() {
        let settings = SocketSettings {
            name: "socket".into(),
            pattern: SocketPattern::Pull,
            side: Side::Broker,
            bind: Vec::new(),
            connect: Vec::new(),
            options: SocketOptions::default(),
            max_message_bytes: 1024,
            burst_bytes: 0,
            acl: Vec::new(),
            limits: Limits::default(),
            drain_timeout: Duration::ZERO,
        };
        let socket_context =
            SocketContext::new(Arc::new(settings), MemoryRouteTable::new().context()).unwrap();
        let shared = Arc::clone(&socket_context.socket.shared);
        let (key, peer) = shared.core.lock().attach(NewPeer::anonymous(None)).unwrap();
        let session = socket_context.peer_session(&peer);
        let watching = async { socket_context.handle_monitor_events().await };
        let disconnecting = async {
            // Overflow the monitor queue before it is polled, so that the disconnect event is
            // dropped.
            shared.core.lock().detach(key, 0);
            shared.emit_peer(EventKind::DISCONNECTED, "", 0, "", Some(peer));
            for _ in 0..2000 {
                shared.emit(EventKind::ACCEPTED, "", 0, "");
            }
            session.disconnected.cancelled().await;
        };
        tokio::select! {
            biased;
            () = watching => panic!("`handle_monitor_events` returned although the socket is open"),
            () = disconnecting => {}
            () = tokio::time::sleep(Duration::from_secs(10)) => panic!("the peer was not removed"),
        }
        assert!(socket_context.peers.lock().is_empty());
    }
}
