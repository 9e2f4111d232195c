//! What every socket of the bridge has, whatever its pattern: who is connected, what they may do, and how the other side is.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_bridge::adapter::ComponentContext;
use weida_bridge::metrics::{RefusedCause, RefusedOp};
use weida_bridge::roster::{Activity, Listed};
use weida_bridge::status::{BrokerState, ConnectionStatus};
use weida_bridge::{
    Claim, Completer, ConnectionState, Delivery, DropCause, Outcome, Principal, RouteId,
    SessionRef, SourceHandle, TurnedAway,
};

use super::auth::Authenticator;
use super::claim::RoutingId;
use super::metrics::{Ended, Reason, SocketMetrics};
use super::seen::Seen;
use super::settings::{Side, SocketSettings};
use super::sink::{NextSinks, Sinks};
use super::{BATCH_MESSAGES, SocketPattern, acl};
use crate::context::{Context, lock};
use crate::core::{Core, PeerKey, Received};
use crate::engine::EndpointState;
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::monitor::{EventKind, MonitorEvent, MonitorStream};
use crate::socket::handle::{Handle, message};
use crate::zmtp::{ProtocolCode, SocketType};

/// How often endpoints are looked at that the library has given up.
const LOOK: Duration = Duration::from_secs(1);
/// After this an endpoint that refused us is tried again: no fault there may need somebody here. [gateway.md rule 7]
const TRY_AGAIN: Duration = Duration::from_secs(30);

/// A batch that is read from the socket ends after this many bytes.
const BATCH_BYTES: usize = 256 * 1024;

/// One socket with everything around it.
pub(super) struct Station {
    pub(super) config: Arc<SocketSettings>,
    pub(super) socket: Handle,
    pub(super) metrics: Arc<SocketMetrics>,
    /// The context of the active configuration.
    pub(super) gateway: Mutex<ComponentContext>,
    /// The socket's routes, and the state that was last reported to them.
    pub(super) routes: Mutex<(RouteEnds, Option<ConnectionState>)>,
    pub(super) next_sinks: NextSinks,
    /// Owns the tasks of the socket.
    pub(super) context: Context,
    pub(super) known: Mutex<HashMap<u64, Entry>>,
    /// Subscribed before the socket binds or connects, so that `watch` counts the first connection.
    pub(super) early_events: Mutex<Option<MonitorStream>>,
}

/// The handles through which a socket reports its state to its routes.
#[derive(Default)]
pub(super) struct RouteEnds {
    pub(super) sources: Vec<SourceHandle>,
    pub(super) sinks: HashMap<RouteId, Completer>,
}

impl RouteEnds {
    fn set_state(&self, state: &ConnectionState) {
        for source in &self.sources {
            source.set_state(state.clone());
        }
        for sink in self.sinks.values() {
            sink.set_state(state.clone());
        }
    }
}

/// A connection, with its line in the roster where it is a listener's.
type Entry = (Arc<Known>, Option<Listed>);

/// One connection, as far as routes need to know it.
#[derive(Debug)]
pub(super) struct Known {
    /// What is shown of it.
    pub(super) session: Arc<SessionRef>,
    /// What it calls itself.
    pub(super) claimed: Option<RoutingId>,
    /// Cancelled when the connection ends.
    pub(super) gone: CancellationToken,
    pub(super) activity: Activity,
    rights: Rights,
}

#[derive(Debug)]
enum Rights {
    /// The peer of a broker, which the operator chose.
    All,
    /// The ACL rule with this index applies.
    Rule(Arc<SocketSettings>, usize),
    /// No ACL rule matches.
    None,
}

impl Known {
    pub(super) fn may_publish(&self, topic: &[u8]) -> bool {
        match &self.rights {
            Rights::All => true,
            Rights::Rule(socket, index) => acl::may_publish(&socket.acl[*index], topic),
            Rights::None => false,
        }
    }

    pub(super) fn may_subscribe(&self, prefix: &[u8]) -> bool {
        match &self.rights {
            Rights::All => true,
            Rights::Rule(socket, index) => acl::may_subscribe(&socket.acl[*index], prefix),
            Rights::None => false,
        }
    }
}

impl Station {
    /// Creates the socket, neither bound nor connected.
    pub(super) fn new(config: Arc<SocketSettings>, cx: ComponentContext) -> Result<Self, Error> {
        let metrics = Arc::new(SocketMetrics::new(&config, &cx));
        let (context, kind) = (Context::new(), config.pattern.socket_type());
        let socket = Handle::new(&context, kind, config.effective_options())?;
        let mut core = lock(&socket.shared.core);
        // `dial_again` retries refused endpoints, so a refusal must not end the socket's task.
        core.owner_reconnects = true;
        // Subscribers and PULL peers send no messages that a route could dead-letter.
        core.truncates = !matches!(kind, SocketType::XPub | SocketType::Push);
        drop(core);
        if matches!(config.side, Side::Listener(_)) {
            context.set_zap_handler(Authenticator {
                settings: Arc::clone(&config),
                logins: Arc::clone(&cx.logins),
                pressure: cx.pressure(),
                metrics: Arc::clone(&metrics),
                socket: Arc::downgrade(&socket.shared),
                last_warning: Mutex::default(),
            });
        }
        Ok(Self {
            config,
            early_events: Mutex::new(Some(socket.monitor(u32::MAX))),
            socket,
            metrics,
            gateway: Mutex::new(cx),
            routes: Mutex::default(),
            next_sinks: Arc::default(),
            context,
            known: Mutex::default(),
        })
    }

    /// The next message of any peer; `None` when the socket is closed.
    ///
    /// # Cancel safety
    /// Nothing is lost when dropped.
    pub(super) async fn recv(&self) -> Option<Message> {
        self.socket.recv().await.ok().map(message)
    }

    /// The next message that has arrived already.
    pub(super) fn try_recv(&self) -> Option<Message> {
        self.socket.try_recv().ok().map(message)
    }

    /// Calls `each` for `first` and for a bounded number of messages that have already arrived.
    /// Returns the number of messages.
    pub(super) fn read_batch(
        &self,
        first: Message,
        mut each: impl FnMut(&Known, &[Bytes], Instant),
    ) -> usize {
        let now = Instant::now();
        let (mut count, mut bytes) = (0, 0);
        let mut sender: Option<(u64, Arc<Known>)> = None;
        for message in std::iter::once(first).chain(std::iter::from_fn(|| self.try_recv())) {
            if let Some(peer) = &message.peer {
                sender.take_if(|(connection, _)| *connection != peer.connection);
                let (_, known) = sender.get_or_insert_with(|| (peer.connection, self.known(peer)));
                each(known, message.frames(), now);
            }
            count += 1;
            bytes += message.frames.bytes();
            if count >= BATCH_MESSAGES || bytes >= BATCH_BYTES {
                break;
            }
        }
        count
    }

    /// Waits until `ready` holds. It is checked whenever a peer or a send queue changes.
    pub(super) async fn when(&self, ready: impl Fn(&Core) -> bool) {
        loop {
            let changed = self.socket.shared.writable.notified();
            if ready(&lock(&self.socket.shared.core)) {
                return;
            }
            changed.await;
        }
    }

    /// Like [`Sinks::recv_many`], but takes deliveries only while a peer has room for a message.
    pub(super) async fn recv_deliveries(
        &self,
        sinks: &mut Sinks,
        out: &mut Vec<Delivery>,
        max: usize,
    ) -> usize {
        loop {
            self.when(Core::has_room).await;
            tokio::select! {
                biased;
                () = self.when(|core| !core.has_room()) => {}
                route = sinks.recv_many(out, max) => return route,
            }
        }
    }

    /// The next thing that subscribers say; `None` when the socket is closed.
    pub(super) async fn recv_event(&self) -> Option<Received> {
        self.socket.recv().await.ok()
    }

    /// Accepts nobody any more; who is there stays.
    pub(super) fn unbind(&self) {
        for endpoint in self.socket.endpoints().iter().filter(|it| it.bound) {
            // One that is not bound any more needs no unbinding.
            let _: Result<(), _> = self.socket.unbind(&endpoint.endpoint);
        }
    }

    /// What is known of a connection that has said something. One that has ended is known too, as gone.
    pub(super) fn known(&self, peer: &Arc<PeerInfo>) -> Arc<Known> {
        let known = self.meet(peer);
        known.activity.heard(Instant::now());
        known
    }

    fn meet(&self, peer: &PeerInfo) -> Arc<Known> {
        let mut all = lock(&self.known);
        if let Some((known, _)) = all.get(&peer.connection) {
            return Arc::clone(known);
        }
        let known = Arc::new(self.describe(peer));
        all.insert(peer.connection, (Arc::clone(&known), None));
        drop(all);
        // Its end may have been told just before: then nobody else would take it out again.
        let Some(key) = lock(&self.socket.shared.core).standing(peer.connection) else {
            self.forget(peer.connection);
            return known;
        };
        if matches!(self.config.side, Side::Listener(_))
            && let Some((known, listed)) = lock(&self.known).get_mut(&peer.connection)
        {
            let (known, socket) = (Arc::clone(known), Arc::clone(&self.socket.shared));
            let roster = lock(&self.gateway).roster();
            *listed = Some(roster.enter(Arc::new(Seen { known, socket, key })));
        }
        known
    }

    /// Meets who came while the monitor told nothing.
    fn meet_all(&self) {
        for peer in self.socket.peers() {
            self.meet(&peer.info);
        }
    }

    fn describe(&self, peer: &PeerInfo) -> Known {
        let claimed = RoutingId::of(peer);
        let principal = match self.config.side {
            Side::Listener(_) => Some(principal(peer)),
            Side::Broker => None,
        };
        let rights = principal.as_ref().map_or(Rights::All, |principal| {
            let rule = acl::find_rule(&self.config.acl, principal);
            rule.map_or(Rights::None, |index| {
                Rights::Rule(Arc::clone(&self.config), index)
            })
        });
        let foreign = claimed.as_ref().map_or_else(String::new, RoutingId::to_hex);
        Known {
            session: Arc::new(SessionRef {
                adapter: "zmq",
                listener: Arc::clone(&self.config.name),
                principal,
                foreign: foreign.into(),
                address: peer.remote_address.map(|address| address.to_string()),
            }),
            claimed,
            activity: Activity::new(Instant::now()),
            gone: CancellationToken::new(),
            rights,
        }
    }

    fn forget(&self, connection: u64) {
        let known = lock(&self.known).remove(&connection);
        if let Some((known, _)) = known {
            known.gone.cancel();
        }
    }

    /// Forgets who left without a word: more happened at once than the monitor keeps.
    fn forget_departed(&self) {
        // Taken first: who comes in between is connected and not among them.
        let known: Vec<u64> = lock(&self.known).keys().copied().collect();
        let connected = lock(&self.socket.shared.core).connections();
        for connection in known.iter().filter(|it| !connected.contains(it)) {
            self.forget(*connection);
        }
    }

    /// Says no to a subscriber: it hears the reason, and its connection ends. [zmq 14]
    pub(super) fn refuse(&self, key: PeerKey, peer: &Arc<PeerInfo>, prefix: &[u8], reason: Reason) {
        self.note_refusal(peer, prefix, RefusedOp::Subscribe, reason);
        // One that has gone meanwhile needs no answer.
        let mut core = lock(&self.socket.shared.core);
        let _: Result<bool, _> = core.refuse_slower(key, reason.as_str(), Instant::now());
    }

    /// Counts a refusal and says so, with what the peer claims as a claim.
    pub(super) fn note_refusal(
        &self,
        peer: &Arc<PeerInfo>,
        wanted: &[u8],
        op: RefusedOp,
        reason: Reason,
    ) {
        let cause = match reason {
            Reason::NotAllowed => RefusedCause::NotAuthorized,
            Reason::BadPrefix => RefusedCause::BadName,
            Reason::Limit | Reason::UpstreamRefused => RefusedCause::Limit,
            Reason::OneAtATime | Reason::BadEnvelope => RefusedCause::Malformed,
        };
        self.metrics.refused_peers(reason).inc();
        self.metrics.refused(op, cause).inc();
        let known = self.known(peer);
        let shown = &known.session;
        lock(&self.gateway).turned_away(&TurnedAway {
            principal: shown.principal.as_ref().map(ToString::to_string),
            foreign_id: known.claimed.as_ref().map(RoutingId::to_hex),
            address: shown.address.clone(),
            name: Some(wanted.escape_ascii().to_string()),
            answer: Some(reason.as_str().to_owned()),
            ..TurnedAway::new(&self.config.name, op, cause.as_str())
        });
        info!(
            socket = &*self.config.name,
            op = op.as_str(),
            reason = reason.as_str(),
            wanted = ?Claim(&wanted.escape_ascii().to_string()),
            principal = known.session.principal.as_ref().map(tracing::field::display),
            claimed_id = ?known.claimed,
            addr = known.session.address.as_deref(),
            "peer refused"
        );
    }

    /// Follows the connections until the socket is closed.
    pub(super) async fn watch(&self) {
        let early = lock(&self.early_events).take();
        let mut events = early.unwrap_or_else(|| self.socket.monitor(u32::MAX));
        let mut looks = tokio::time::interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut failed: HashMap<String, Instant> = HashMap::new();
        let dials = !self.config.connect.is_empty();
        let (mut missed, mut last_error) = (0, None);
        let status = lock(&self.gateway).status.connection();
        self.meet_all();
        self.report_state(&status, None);
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some(event) => {
                        self.happened(&event, &status);
                        if dials {
                            update_last_error(&mut last_error, &event);
                        }
                    }
                    None => return,
                },
                now = looks.tick(), if dials => self.dial_again(&mut failed, now),
                () = status.reconnect_requested(), if dials => {
                    status.clear_reconnect_request();
                    failed.clear();
                    for endpoint in &self.config.connect {
                        self.reconnect(endpoint);
                    }
                }
            }
            if events.dropped() > missed {
                missed = events.dropped();
                self.forget_departed();
                self.meet_all();
            }
            self.report_state(&status, last_error.as_deref());
        }
    }

    /// Reports the connection state to the routes and the admin API if it has changed.
    fn report_state(&self, status: &ConnectionStatus, last_error: Option<&str>) {
        let connected = lock(&self.socket.shared.core).connected();
        self.metrics.set_peers(connected);
        let accepts = !self.config.bind.is_empty();
        // Who hands work out has to wait for somebody who takes it; whoever is bound otherwise is there for whoever comes.
        let needs_peers = matches!(
            self.config.pattern,
            SocketPattern::Push | SocketPattern::Dealer | SocketPattern::Req
        );
        let (broker_state, state) = if connected > 0 || (accepts && !needs_peers) {
            (BrokerState::Running, ConnectionState::Connected)
        } else if let Some(reason) = self.refusal() {
            (BrokerState::Broken, ConnectionState::Failed(reason.into()))
        } else {
            let name = &self.config.name;
            let reason = match last_error {
                Some(error) => format!("no peer is connected to socket {name:?}: {error}"),
                None => format!("no peer is connected to socket {name:?}"),
            };
            (
                BrokerState::Connecting,
                ConnectionState::Reconnecting(reason.into()),
            )
        };
        let reason = match &state {
            ConnectionState::Connected => None,
            ConnectionState::Reconnecting(why) | ConnectionState::Failed(why) => Some(why),
        };
        status.set(broker_state, reason.cloned());
        let (ends, reported) = &mut *lock(&self.routes);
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

    /// Changes the routes, and reports the current state to them.
    pub(super) fn update_routes(&self, update: impl FnOnce(&mut RouteEnds)) {
        let (ends, reported) = &mut *lock(&self.routes);
        update(ends);
        if let Some(state) = reported {
            ends.set_state(state);
        }
    }

    /// Returns an endpoint's reason if every endpoint has refused the socket.
    fn refusal(&self) -> Option<String> {
        let reasons = self.socket.endpoints().into_iter().map(|entry| {
            let EndpointState::Failed { reason } = &entry.state else {
                return None;
            };
            Some(format!(
                "{} refused the connection: {:?}; check the credentials, keys and socket type",
                entry.endpoint,
                Claim(reason)
            ))
        });
        reasons.collect::<Option<Vec<_>>>()?.pop()
    }

    /// The library dials no more where it was refused; the gateway does, from time to time.
    fn dial_again(&self, failed: &mut HashMap<String, Instant>, now: Instant) {
        for entry in self.socket.endpoints() {
            let EndpointState::Failed { reason } = &entry.state else {
                failed.remove(&entry.endpoint);
                continue;
            };
            let since = *failed.entry(entry.endpoint.clone()).or_insert_with(|| {
                warn!(
                    socket = &*self.config.name,
                    endpoint = entry.endpoint,
                    reason = ?Claim(reason),
                    "connection refused by the peer, retrying in 30 s"
                );
                now
            });
            if now >= since + TRY_AGAIN {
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

    fn happened(&self, event: &MonitorEvent, status: &ConnectionStatus) {
        let metrics = &self.metrics;
        let refused = |cause| {
            metrics.refused(RefusedOp::Connect, cause).inc();
            info!(
                socket = &*self.config.name,
                cause = RefusedCause::as_str(cause),
                detail = ?Claim(&event.detail),
                "connect refused"
            );
        };
        match event.kind {
            EventKind::HandshakeSucceeded => {
                metrics.accepted.inc();
                status.set_connected(None);
                if let Some(peer) = &event.peer {
                    self.meet(peer);
                }
                debug!(socket = &*self.config.name, "peer connected");
            }
            EventKind::Disconnected => {
                if let Some(peer) = &event.peer {
                    metrics.ended(ended(&event.detail)).inc();
                    self.forget(peer.connection);
                    if event.detail.contains("message too large") {
                        warn!(
                            socket = &*self.config.name,
                            error = event.detail,
                            "peer disconnected"
                        );
                        // The topic of a CURVE frame that was too large to read is unknown.
                        for source in &lock(&self.routes).0.sources {
                            source.discard(0, &Outcome::Dropped(DropCause::TooLarge));
                        }
                    }
                }
            }
            // Too many subscriptions at once are refused by the library itself.
            EventKind::PeerRefused if event.detail == "subscription limit" => {
                metrics.refused_peers(Reason::Limit).inc();
                metrics
                    .refused(RefusedOp::Subscribe, RefusedCause::Limit)
                    .inc();
            }
            EventKind::AcceptFailed => refused(RefusedCause::Limit),
            EventKind::HandshakeFailedProtocol if event.detail.starts_with("duplicate") => {
                metrics.duplicate_ids.inc();
                metrics.takeovers.inc();
                refused(RefusedCause::LabelInUse);
            }
            EventKind::HandshakeFailedProtocol
                if event.value == ProtocolCode::MECHANISM_MISMATCH.value()
                    || event.value == ProtocolCode::CRYPTOGRAPHIC.value() =>
            {
                refused(RefusedCause::NotAuthenticated);
            }
            EventKind::HandshakeFailedProtocol | EventKind::HandshakeFailedNoDetail => {
                refused(RefusedCause::Malformed);
            }
            _ => {}
        }
    }
}

impl fmt::Debug for Station {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SocketContext")
            .field("name", &self.config.name)
            .field("pattern", &self.config.pattern)
            .finish_non_exhaustive()
    }
}

/// Remembers why the last connection attempt failed, until one succeeds.
fn update_last_error(last_error: &mut Option<String>, event: &MonitorEvent) {
    match event.kind {
        EventKind::HandshakeSucceeded => *last_error = None,
        // With several endpoints down, keeping the first error keeps the state from flapping.
        EventKind::Closed
        | EventKind::HandshakeFailedAuth
        | EventKind::HandshakeFailedProtocol
        | EventKind::HandshakeFailedNoDetail
            if !event.detail.is_empty()
                && last_error
                    .as_ref()
                    .is_none_or(|last| last.starts_with(&event.endpoint)) =>
        {
            *last_error = Some(format!("{}: {:?}", event.endpoint, Claim(&event.detail)));
        }
        _ => {}
    }
}

/// Who a listener's own authentication accepted: its word is the user id, in the spelling of grants.
fn principal(peer: &PeerInfo) -> Principal {
    let accepted = peer.user_id.as_deref().and_then(|id| id.split_once(':'));
    match accepted {
        Some(("user", name)) => Principal::user(name),
        Some((_, key)) => Principal::key(CURVE_KEY, key),
        None => Principal::anonymous(),
    }
}

/// What grants call a CURVE key.
pub(super) const CURVE_KEY: &str = "curve-key";

/// What the library says of an end, as a label.
fn ended(detail: &str) -> Ended {
    match detail {
        "" => Ended::Shutdown,
        "closed by the peer" => Ended::Client,
        "connection lost" => Ended::Lost,
        "heartbeat timeout" | "heartbeat TTL expired" => Ended::Silent,
        detail if detail.starts_with("refused: ") => Ended::Refused,
        detail if detail.starts_with("peer error") => Ended::Declined,
        _ => Ended::ProtocolError,
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::MemoryFabric;
    use weida_bridge::config::Limits;

    use super::*;
    use crate::core::NewPeer;
    use crate::options::SocketOptions;

    #[tokio::test]
    async fn who_left_is_forgotten_however_much_happens_at_once() {
        let settings = SocketSettings {
            name: "socket".into(),
            pattern: SocketPattern::Pull,
            side: Side::Broker,
            bind: Vec::new(),
            connect: Vec::new(),
            options: SocketOptions::default(),
            max_message_bytes: 1024,
            acl: Vec::new(),
            limits: Limits::default(),
            drain_timeout: Duration::ZERO,
        };
        let station = Station::new(Arc::new(settings), MemoryFabric::new().context()).unwrap();
        let shared = Arc::clone(&station.socket.shared);
        let (key, peer) = lock(&shared.core).attach(NewPeer::anybody(None)).unwrap();
        let known = station.known(&peer);
        let watching = async { station.watch().await };
        let leaving = async {
            // All of it before anybody looks: the first event, which tells of the end, is thrown away.
            lock(&shared.core).detach(key, 0);
            shared.emit_peer(EventKind::Disconnected, "", 0, "", Some(peer));
            for _ in 0..2000 {
                shared.emit(EventKind::Accepted, "", 0, "");
            }
            known.gone.cancelled().await;
        };
        tokio::select! {
            biased;
            () = watching => panic!("`watch` returned although the socket is open"),
            () = leaving => {}
            () = tokio::time::sleep(Duration::from_secs(10)) => panic!("the peer was not removed"),
        }
        assert!(lock(&station.known).is_empty());
    }
}
