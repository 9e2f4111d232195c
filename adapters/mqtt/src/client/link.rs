//! One connection to a broker, and its successors.
//!
//! [`keep_connected`] runs the reconnect loop. This module adds what is specific to MQTT: the
//! protocol version, redirects, takeovers, and the session that outlasts each connection.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_bridge::ConnectionState;
use weida_net::{
    BrokerUrl, Connector, Disconnect, DisconnectKind, Retry, ServerPool, keep_connected,
};

use super::config::URLS;
use super::dial::Dial;
use super::driver::{Driver, Opened};
use super::end::End;
use super::greet::{connect, greet, version_name};
use super::memory::Memory;
use super::reload::Updates;
use crate::codec::{ClientId, ReasonCode, Utf8Bytes, Version};
use crate::config::VersionChoice;
use crate::io::close;
use crate::store::BrokerRows;

/// How long MQTT 3.1.1 is tried first at a broker that does not support MQTT 5.
const REMEMBER_VERSION: Duration = Duration::from_secs(600);
/// The longest delay after a connection that a message may have ended. The route needs several
/// connections to identify a poison message, and the other messages wait for that.
const INTERRUPTED_MAX: Duration = Duration::from_secs(2);
/// This many takeovers within [`TAKEOVER_WINDOW`] mean that another process has our client ID.
const TAKEOVERS: usize = 3;
const TAKEOVER_WINDOW: Duration = Duration::from_secs(60);
/// The delay that stops the two processes from disconnecting each other in turn.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(300);

const RELOADED: &str = "the configuration has changed";

/// One of a broker's connections, with its share of the routes.
pub(super) struct Link<D> {
    pub(super) dial: D,
    pub(super) pool: ServerPool,
    pub(super) memory: Memory,
    pub(super) client_id: ClientId,
    /// Whether a route needs more than QoS 0, so that unfinished exchanges outlast a connection.
    pub(super) keeps: bool,
    /// Whether the connection started without a route.
    pub(super) is_unused: bool,
    /// Where the session is stored once a reload adds a route that needs one.
    pub(super) spare_rows: Option<BrokerRows>,
    /// The largest payload that a route accepts from the broker.
    pub(super) max_message_bytes: usize,
    pub(super) drain: Duration,
    pub(super) history: History,
    pub(super) updates: Arc<Updates>,
}

/// What earlier connections have shown about the broker.
#[derive(Debug, Default)]
pub(super) struct History {
    /// A redirect that the pool has yet to follow, and whether it is permanent.
    redirect: Option<(BrokerUrl, bool)>,
    /// Whether the next attempt uses MQTT 3.1.1, because MQTT 5 was not understood.
    try_v311: bool,
    /// Whether the last connection used MQTT 5.
    spoke_v5: bool,
    /// MQTT 5 attempts that were closed without a CONNACK since the last connection.
    closes: u32,
    /// Until when MQTT 3.1.1 is tried first.
    v311_until: Option<Instant>,
    /// Whether the broker had our session at the last disconnect.
    has_session: bool,
    takeovers: VecDeque<Instant>,
}

impl History {
    /// Records a takeover, and returns the delay before the next attempt.
    fn taken_over(&mut self, now: Instant) -> Retry {
        self.takeovers
            .retain(|time| now.duration_since(*time) < TAKEOVER_WINDOW);
        self.takeovers.push_back(now);
        if self.takeovers.len() < TAKEOVERS {
            return Retry::Backoff;
        }
        self.takeovers.clear();
        Retry::After(TAKEOVER_PAUSE)
    }
}

impl<D: Dial> Link<D> {
    /// Stays connected until `shutdown`, and then gives messages in flight `drain` to finish.
    pub(super) async fn run(mut self, shutdown: CancellationToken) {
        let (pool, status) = (self.pool.clone(), self.memory.metrics.status.connection());
        keep_connected(&mut self, &pool, status, &shutdown).await;
        let state = ConnectionState::Reconnecting(Disconnect::SHUTDOWN.reason.into());
        self.memory.ends.closed(&state);
    }

    /// Returns whether the broker should keep the session between connections.
    fn is_persistent(&self) -> bool {
        self.keeps && !self.memory.broker.options.mqtt.clean_start
    }

    fn next_version(&self) -> Version {
        let is_known = self
            .history
            .v311_until
            .is_some_and(|until| Instant::now() < until);
        match self.memory.broker.options.mqtt.version {
            VersionChoice::V311 => Version::V311,
            VersionChoice::Auto if self.history.try_v311 || is_known => Version::V311,
            VersionChoice::V5 | VersionChoice::Auto => Version::V5,
        }
    }

    /// Returns whether a failed handshake suggests that the broker only supports MQTT 3.1.1.
    fn falls_back(&mut self, end: &End, version: Version) -> bool {
        let history = &mut self.history;
        // Some 3.1.1 brokers just close the connection, but so does a proxy during an outage.
        let is_closed = end.kind == DisconnectKind::Handshake && version == Version::V5;
        history.closes = history.closes.saturating_add(is_closed.into());
        let closes_needed = if history.spoke_v5 { 16 } else { 2 };
        let is_unsupported = end.code == Some(ReasonCode::UnsupportedProtocolVersion)
            || (is_closed && history.closes >= closes_needed);
        let is_auto = self.memory.broker.options.mqtt.version == VersionChoice::Auto;
        is_unsupported && is_auto && version == Version::V5
    }

    /// Describes the end of a connection or handshake, and chooses the delay after it.
    fn disconnect(&mut self, end: &End, url: &BrokerUrl, is_interrupted: bool) -> Disconnect {
        let retry = match end.kind {
            DisconnectKind::Redirected => self.redirected(end, url),
            DisconnectKind::TakenOver => self.history.taken_over(Instant::now()),
            DisconnectKind::Requested => Retry::Now,
            _ if is_interrupted => Retry::AtMost(INTERRUPTED_MAX),
            _ if end.is_login_rejected() => Retry::Slow,
            _ => Retry::Backoff,
        };
        end.disconnect().with_retry(retry)
    }

    fn redirected(&mut self, end: &End, from: &BrokerUrl) -> Retry {
        let reference = end.reference.as_ref().map_or("", Utf8Bytes::as_str);
        let mut servers = reference.split(' ');
        let server = servers.find_map(|text| URLS.parse_authority(text, from.tls).ok());
        let Some(url) = server.filter(|_| self.memory.broker.options.mqtt.follow_redirect) else {
            return Retry::Slow;
        };
        info!(addr = %url, "following broker redirect");
        self.history.redirect = Some((url, end.code == Some(ReasonCode::ServerMoved)));
        Retry::Backoff
    }

    /// Records what a CONNACK shows, and warns if messages are at risk.
    fn connected(&mut self, opened: &Opened<D::Stream>) {
        let (granted, is_persistent) = (&opened.granted, self.is_persistent());
        let history = &mut self.history;
        (history.spoke_v5, history.closes) = (granted.version == Version::V5, 0);
        if granted.version == Version::V311 {
            history.v311_until = Some(Instant::now() + REMEMBER_VERSION);
        }
        debug!(
            session_present = granted.session_present,
            "broker accepted the connection"
        );
        if history.has_session && !granted.session_present {
            self.memory.metrics.session_lost.add(1);
            warn!("broker lost the session, messages may be missing");
        }
        history.has_session = is_persistent;
        if is_persistent && granted.session_expiry_secs == 0 {
            warn!(
                "broker does not persist the session, messages published while disconnected will be lost"
            );
        }
    }
}

impl<D: Dial> Connector for Link<D> {
    type Connection = Opened<D::Stream>;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Self::Connection, Disconnect> {
        let version = self.next_version();
        self.history.try_v311 = false;
        let (broker, dial) = (&*self.memory.broker, &self.dial);
        let request = connect(broker, &self.client_id, version, self.is_persistent());
        let max_message_bytes = self.max_message_bytes;
        let attempt = async move {
            let stream = dial.dial(broker, url).await?;
            Ok(greet(stream, broker, request, max_message_bytes).await)
        };
        let greeted: Result<_, Disconnect> = tokio::select! {
            biased;
            () = self.updates.available() => Err(Disconnect::new(DisconnectKind::Requested, RELOADED)),
            greeted = attempt => greeted,
        };
        greeted?.map_err(|end| {
            self.history.try_v311 = self.falls_back(&end, version);
            match self.history.try_v311 {
                true => Disconnect::new(end.kind, end.why).with_retry(Retry::Now),
                false => self.disconnect(&end, url, false),
            }
        })
    }

    async fn serve(&mut self, opened: Self::Connection, link: weida_net::Link<'_>) -> Disconnect {
        self.connected(&opened);
        let (updates, drain) = (Arc::clone(&self.updates), self.drain);
        let mut driver = Driver::new(&mut self.memory, opened, link);
        let drained = async {
            link.shutdown.cancelled().await;
            sleep(drain).await;
        };
        let end = tokio::select! {
            biased;
            end = driver.serve() => end,
            () = drained => End::planned(&Disconnect::SHUTDOWN),
            () = link.status.reconnect_requested() => End::planned(&Disconnect::REQUESTED),
            () = updates.available() => {
                driver.close_soon(End::new(DisconnectKind::Requested, RELOADED));
                driver.serve().await
            }
        };
        let made_progress = driver.was_useful();
        let (stream, write) = driver.farewell(&end);
        let is_interrupted = self.memory.outbox.on_wire() > 0 && end.may_be_caused_by_message();
        let disconnect = self.disconnect(&end, link.url, is_interrupted);
        let reason = format!("{disconnect} ({})", link.url).into();
        self.memory
            .disconnected(&end, &reason, made_progress, updates.is_abandoned());
        if end.say.is_some() {
            close(stream, write).await;
        }
        // A takeover must back off however well the connection worked.
        disconnect.with_progress(made_progress && end.kind != DisconnectKind::TakenOver)
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        // The pool would have taken an earlier redirect for the attempt that has just failed.
        if let Some((url, is_permanent)) = self.history.redirect.take() {
            self.pool.redirect(url, is_permanent);
        }
        self.memory.ends.closed(&disconnect.route_state(url));
    }

    fn version(&self, opened: &Self::Connection) -> Option<String> {
        Some(version_name(opened.granted.version).to_owned())
    }

    async fn idle(&mut self) {
        self.updates.available().await;
        while let Some(update) = self.updates.take() {
            self.keeps |= update.keeps;
            if let Some(rows) = self.spare_rows.take_if(|_| self.keeps) {
                rows.lives(&self.memory.broker.name, self.client_id.as_str());
                self.memory.restore(rows, None);
            }
            let (broker, previous) = (update.broker, &self.memory.broker);
            self.pool.clear_redirect();
            // With the same addresses, the pool stays with the server that works.
            if broker.urls != previous.urls || broker.reconnect != previous.reconnect {
                self.pool.reconfigure(broker.urls.clone(), broker.reconnect);
            }
            self.max_message_bytes = update.max_message_bytes;
            self.memory.broker = broker;
            self.memory.subscriptions = Arc::new(update.subscriptions);
            self.memory.ends.renew(update.ends);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn third_takeover_within_a_minute_pauses_reconnecting() {
        let (mut history, start) = (History::default(), Instant::now());
        let mut taken_over = |secs| history.taken_over(start + Duration::from_secs(secs));
        assert_eq!([0, 30, 70].map(&mut taken_over), [Retry::Backoff; 3]);
        assert_eq!(taken_over(80), Retry::After(TAKEOVER_PAUSE));
        assert_eq!(taken_over(400), Retry::Backoff);
    }
}
