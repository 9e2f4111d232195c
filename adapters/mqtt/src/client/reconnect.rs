//! Keeps one logical connection to a broker alive across reconnects.
//!
//! [`keep_connected`] runs the reconnect loop. This module adds the MQTT-specific parts: protocol
//! version fallback, redirects, session takeovers and the session state that outlasts each
//! connection.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_engine::adapter::source_state::SourceStates;
use weida_engine::{ConnectionState, Reason};
use weida_net::{
    BrokerUrl, Connector, Disconnect, DisconnectKind, ExpectedServer, Retry, ServerPool,
    keep_connected, when_woken,
};

use super::close_reason::{CloseReason, Denial};
use super::connection::BrokerDriver;
use super::dial::Dial;
use super::dialect::{Dialect, Negotiation};
use super::handshake::{AcceptedConnection, connect_packet, handshake};
use super::quick_reconnects::QuickReconnects;
use super::reload::{ClientSessions, ConnectionSetup, Update, Updates};
use super::retirement::SessionRetirement;
use super::session::ClientSession;
use super::trial::{FirstSession, Trial, TrialResult, TrialState};
use crate::broker::io::close;
use crate::broker::store::{BrokerRows, StoredSession};
use crate::codec::{ClientId, ReasonCode, Utf8Bytes};
use crate::config::client::URLS;
use crate::routes::client::DENIAL_CLOSE_TIME;

/// Maximum reconnect delay after a disconnect that a message may have caused. The route needs
/// several connections to identify a poison message, and its other messages wait meanwhile.
const MAX_DELAY_AFTER_INTERRUPT: Duration = Duration::from_secs(2);
/// This many takeovers within [`TAKEOVER_WINDOW`] mean that another process has our client ID.
const TAKEOVER_THRESHOLD: usize = 3;
const TAKEOVER_WINDOW: Duration = Duration::from_secs(60);
/// The reconnect delay after repeated takeovers, which stops the two processes from continually
/// disconnecting each other.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(300);

/// A session with this Session Expiry Interval does not expire. [MQTT5 3.1.2.11.2]
const NO_EXPIRY_SECS: u32 = u32::MAX;

const RELOAD_REASON: &str = "the configuration has changed";

/// One of a broker's connections, with its share of the routes.
pub(super) struct BrokerConnection<D> {
    pub(super) dial: D,
    pub(super) pool: ServerPool,
    pub(super) session: ClientSession,
    pub(super) client_id: ClientId,
    /// Whether a route needs more than QoS 0, so that unfinished exchanges outlast a connection.
    pub(super) has_persistent_routes: bool,
    /// See [`Update::default_expiry`].
    default_expiry: Option<Duration>,
    /// The rows of the session, if there is a store.
    rows: Option<BrokerRows>,
    /// The content of these rows, until the session becomes persistent.
    pub(super) stored: Option<StoredSession>,
    /// Whether the session was neither stored nor has been served, so that it has no backlog.
    is_new: bool,
    pub(super) drain: Duration,
    pub(super) history: ConnectionHistory,
    pub(super) updates: Arc<Updates>,
    sessions: Arc<Mutex<ClientSessions>>,
}

/// State collected from earlier connection attempts.
#[derive(Debug, Default)]
pub(super) struct ConnectionHistory {
    /// A redirect that the pool has yet to follow, and whether it is permanent.
    redirect: Option<(BrokerUrl, bool)>,
    negotiation: Negotiation,
    /// Whether the broker had our session at the last disconnect.
    has_session: Option<bool>,
    /// Whether a connection that was not served found no session. It created one, which hides the
    /// loss from the next connection.
    found_no_session: bool,
    /// The server of the last connection.
    server: Option<BrokerUrl>,
    /// The session expiry of the last connection.
    expiry_secs: u32,
    takeovers: VecDeque<Instant>,
    quick_reconnects: QuickReconnects,
    trial: TrialState,
}

impl ConnectionHistory {
    /// Records a takeover, and returns the delay before the next attempt.
    fn taken_over(&mut self, now: Instant) -> Retry {
        self.takeovers
            .retain(|time| now.duration_since(*time) < TAKEOVER_WINDOW);
        self.takeovers.push_back(now);
        if self.takeovers.len() < TAKEOVER_THRESHOLD {
            return Retry::Backoff;
        }
        self.takeovers.clear();
        Retry::After(TAKEOVER_PAUSE)
    }
}

impl<D: Dial> BrokerConnection<D> {
    /// Creates a connection that continues the `stored` session.
    pub(super) fn new(dial: D, setup: ConnectionSetup, stored: Option<StoredSession>) -> Self {
        let update = setup.update;
        let pool = ServerPool::new(update.broker.urls.clone(), update.broker.reconnect);
        let subscriptions = Arc::new(update.subscriptions);
        let retirement = setup.sessions.lock().cx.shared();
        let retirement = SessionRetirement::new(&retirement, &update.broker.name, &setup.client_id);
        let mut session = ClientSession::new(
            update.broker,
            setup.metrics,
            subscriptions,
            update.endpoints,
            retirement,
        );
        session.handover = update.handover;
        let has_backlog = stored.is_some() && update.may_have_backlog;
        let mut connection = Self {
            dial,
            pool,
            session,
            client_id: setup.client_id,
            has_persistent_routes: false,
            default_expiry: update.default_expiry,
            rows: setup.rows,
            is_new: stored.is_none(),
            stored,
            drain: setup.drain,
            history: ConnectionHistory::default(),
            updates: setup.updates,
            sessions: setup.sessions,
        };
        if update.has_persistent_routes || has_backlog {
            connection.persist();
        }
        connection
    }

    /// Makes the session persistent, if it is not already.
    fn persist(&mut self) {
        if !std::mem::replace(&mut self.has_persistent_routes, true)
            && let Some(rows) = &self.rows
        {
            self.session.restore(rows.clone(), self.stored.take());
        }
    }

    /// Forgets an added session that is drained, and waits until a reload gives it a route again.
    async fn close_spare_session(&mut self) {
        info!(
            client_id = self.client_id.as_str(),
            "closed a session that no route uses"
        );
        if std::mem::take(&mut self.has_persistent_routes)
            && let Some(rows) = &self.rows
        {
            rows.delete_session();
        }
        self.history = ConnectionHistory::default();
        self.session.retirement.drained();
        while self.session.handover.is_spare {
            self.idle().await;
        }
        self.session.retirement.disconnected();
    }

    /// Stays connected until `shutdown`, and then waits up to `drain` for the messages in flight.
    pub(super) async fn run(mut self, shutdown: CancellationToken) {
        while !shutdown.is_cancelled() {
            let pool = self.pool.clone();
            let status = self.session.metrics.status.connection();
            keep_connected(&mut self, &pool, status, &shutdown).await;
            if !shutdown.is_cancelled() {
                shutdown
                    .run_until_cancelled(self.close_spare_session())
                    .await;
            }
        }
        for filter in self.updates.filters_to_leave.lock().iter() {
            warn!(
                filter = filter.as_str(),
                client_id = self.client_id.as_str(),
                "failed to leave a shared subscription; delete the session at the broker"
            );
        }
        let state = ConnectionState::Reconnecting(Disconnect::SHUTDOWN.reason.into());
        self.session.endpoints.on_disconnected(&state);
        if let Some(row) = self.session.held_row.take() {
            let held = std::mem::take(&mut self.session.endpoints.sinks.held);
            row.save(held).await;
        }
    }

    /// Returns whether the broker should keep the session between connections.
    fn is_persistent(&self) -> bool {
        self.has_persistent_routes && !self.session.broker.mqtt().clean_start
    }

    /// Returns how long the broker should keep a persistent session.
    fn expiry_secs(&self) -> u32 {
        let configured = self.session.broker.mqtt().session_expiry;
        let Some(expiry) = configured.map(|time| time.get()).or(self.default_expiry) else {
            return NO_EXPIRY_SECS;
        };
        u32::try_from(expiry.as_secs()).unwrap_or(u32::MAX)
    }

    /// Returns whether this is a new added session whose client ID the broker may derive from the
    /// login.
    fn needs_trial(&self) -> bool {
        let session = &self.session;
        let common = &self.session.broker.common;
        let has_certificate = common.tls.iter().any(|tls| tls.cert_file.is_some());
        (common.username.is_some() || has_certificate)
            && session.handover.is_added
            && match self.history.trial {
                TrialState::Untried => session.filters.is_empty(),
                TrialState::Due | TrialState::Suspected => true,
                TrialState::Passed(_) => false,
            }
    }

    /// Fails unless the connection of the trial can be used.
    async fn conclude(
        &mut self,
        trial: Trial,
        accepted: &mut AcceptedConnection<D::Stream>,
    ) -> Result<(), Disconnect> {
        match trial.finish().await {
            TrialResult::Coexists => {
                self.history.trial = TrialState::Passed(Instant::now());
                if self.is_persistent() {
                    return Ok(());
                }
            }
            TrialResult::Unknown => {}
            // A takeover ends one connection, and an outage both.
            TrialResult::TookOver if accepted.is_closed() => {}
            TrialResult::TookOver if self.history.trial != TrialState::Suspected => {
                self.history.trial = TrialState::Suspected;
            }
            TrialResult::TookOver => {
                info!("broker allows one session per login, so all routes share it");
                let metrics = &self.session.metrics;
                let moved = self.sessions.lock().give_up(&self.client_id, metrics);
                match moved {
                    Ok(()) => self.idle().await,
                    Err(error) => warn!(%error, "failed to move routes to another session"),
                }
                if self.session.handover.is_spare {
                    return Err(Disconnect::SHUTDOWN);
                }
            }
        }
        let reason = "checked whether the broker allows another session";
        Err(Disconnect::new(DisconnectKind::Requested, reason).with_retry(Retry::Now))
    }

    /// Handles a connection with a version before MQTT 5. Fails if it should not be served.
    fn lose_loop_markers(&self) -> Result<(), Disconnect> {
        let metrics = &self.session.metrics;
        let moved = self.sessions.lock().lose_loop_markers(metrics);
        if let Err(error) = moved {
            warn!(%error, "failed to move routes to another session");
        }
        // If this session subscribed before its routes move, they would get some messages twice.
        if self.is_new && self.session.handover.is_added && !self.updates.is_empty() {
            let disconnect = Disconnect::new(DisconnectKind::Requested, RELOAD_REASON);
            return Err(disconnect.with_retry(Retry::Now));
        }
        Ok(())
    }

    fn report_if_first(&self, change: impl FnOnce(&mut FirstSession)) {
        if !self.session.handover.is_added {
            self.sessions.lock().first.send_modify(change);
        }
    }

    /// Describes the end of a connection or handshake, and chooses the delay after it.
    fn disconnect(
        &mut self,
        close_reason: &CloseReason,
        url: &BrokerUrl,
        is_interrupted: bool,
    ) -> Disconnect {
        let now = Instant::now();
        let quick = &mut self.history.quick_reconnects;
        let is_quick = match close_reason.denial {
            Some(Denial::Named | Denial::AfterQos0) => quick.after_message(now),
            // Without a message to explain it, this could repeat at every connection.
            Some(Denial::Unnamed) => !is_interrupted && quick.within_limit(now),
            None => false,
        };
        let retry = match close_reason.kind {
            DisconnectKind::Redirected => self.redirected(close_reason, url),
            DisconnectKind::TakenOver => self.history.taken_over(now),
            DisconnectKind::Requested => Retry::Now,
            _ if is_interrupted => Retry::AtMost(MAX_DELAY_AFTER_INTERRUPT),
            _ if is_quick => Retry::Now,
            _ if close_reason.is_login_rejected() => Retry::Slow,
            _ => Retry::Backoff,
        };
        close_reason.disconnect().with_retry(retry)
    }

    /// Attributes a close to the message that the broker has just denied, if there is one.
    fn detect_denial(&mut self, close_reason: &mut CloseReason) {
        let now = Instant::now();
        let denied_at = self.session.denied_at.take();
        let has_sent_qos0 = std::mem::take(&mut self.session.has_sent_qos0);
        let is_recent = denied_at.is_some_and(|at| now < at + DENIAL_CLOSE_TIME);
        let may_be_reaction =
            close_reason.denial.is_some() || close_reason.kind == DisconnectKind::Lost;
        if is_recent && may_be_reaction {
            close_reason.denial = Some(Denial::Named);
            self.session.endpoints.sinks.remember_denial(now);
        } else if close_reason.denial.is_some() {
            self.session.metrics.unnamed_denials.fetch_add(1, Relaxed);
            if has_sent_qos0 {
                close_reason.denial = Some(Denial::AfterQos0);
            }
        }
    }

    /// Records a close without a reason, which is all that MQTT 3.1.1 shows of a takeover.
    fn suspect_takeover(&self) {
        let id = self.client_id.as_str();
        self.session.metrics.id_conflicts.record(id, || {
            let reason = format!(
                "the broker keeps closing the connection without a reason: another client has the \
                 client ID {id:?}, a proxy ends idle connections, or the broker denies a topic"
            );
            Reason::from(reason).with_remedy(
                "Give each client its own ID (`mqtt.client_id`), lower `mqtt.keep_alive` below the \
                 proxy's idle limit, or allow the topic. The broker's log shows which applies.",
            )
        });
    }

    fn rule_out_takeover(&self) {
        let id = self.client_id.as_str();
        self.session.metrics.id_conflicts.forget(id);
    }

    fn redirected(&mut self, close_reason: &CloseReason, from: &BrokerUrl) -> Retry {
        if !self.session.broker.mqtt().follow_redirect {
            return Retry::Slow;
        }
        let reference = close_reason
            .server_reference
            .as_ref()
            .map_or("", Utf8Bytes::as_str);
        let mut servers = reference.split(' ');
        let server = servers.find_map(|text| URLS.parse_authority(text, from.tls).ok());
        let Some(url) = server else {
            return Retry::Slow;
        };
        info!(addr = %url, "following broker redirect");
        self.history.redirect = Some((url, close_reason.code == Some(ReasonCode::ServerMoved)));
        Retry::Backoff
    }

    /// Updates the history from a CONNACK, and warns if messages are at risk.
    fn connected(&mut self, accepted: &AcceptedConnection<D::Stream>) {
        let granted = &accepted.granted;
        let is_persistent = self.is_persistent();
        let wanted_secs = self.expiry_secs();
        let history = &mut self.history;
        history.quick_reconnects.connected();
        history
            .negotiation
            .connected(accepted.dialect, Instant::now());
        debug!(
            session_present = granted.session_present,
            "broker accepted the connection"
        );
        // After a restart, only the stored filters show that there was a session.
        let has_stored_filters = is_persistent && !self.session.filters.is_empty();
        let had_session = history.has_session.unwrap_or(has_stored_filters);
        if had_session && !granted.session_present && !accepted.dialect.is_legacy() {
            self.session.metrics.session_lost.add(1);
            warn!("broker lost the session, messages may be missing");
            self.session.endpoints.sources.report_lost_session();
        }
        history.has_session = Some(is_persistent);
        let granted_secs = granted.session_expiry_secs;
        let previous_secs = std::mem::replace(&mut history.expiry_secs, granted_secs);
        if is_persistent && granted_secs == 0 {
            warn!(
                "broker does not persist the session, messages published while disconnected will \
                 be lost"
            );
        } else if is_persistent && granted_secs < wanted_secs && granted_secs != previous_secs {
            warn!(
                granted_secs,
                wanted_secs, "broker limits the session expiry, a longer outage will lose messages"
            );
        }
        if is_persistent && granted_secs > 0 {
            self.record_session(granted_secs);
        }
    }

    /// Records what stays at the broker after a shutdown, and how to end it.
    fn record_session(&self, expiry_secs: u32) {
        let broker = &self.session.broker;
        let Some(url) = broker.urls.first() else {
            return;
        };
        let id = self.client_id.as_str();
        let period = match expiry_secs {
            NO_EXPIRY_SECS => "without a time limit".to_owned(),
            secs @ 172_800.. => format!("for {} days", secs / 86_400),
            secs => format!("for {} minutes", secs.div_ceil(60)),
        };
        let effect = if self.session.subscriptions.filters().next().is_some() {
            ", and queues new messages for it"
        } else {
            ""
        };
        let has_login = url.tls || broker.common.username.is_some();
        let login = if has_login {
            " # add your login and TLS options"
        } else {
            ""
        };
        let text = format!("{url} keeps the session {id} {period}{effect}");
        // Any connection with Clean Start ends the session [MQTT-3.1.2-4].
        let remedy = format!(
            "mosquitto_sub -h {} -p {} -i {id} -t none -E{login}",
            url.host, url.port
        );
        let states = self.sessions.lock().cx.shared::<SourceStates>();
        states.record_session(&broker.name, id, Reason::from(text).with_remedy(remedy));
    }
}

impl<D: Dial> Connector for BrokerConnection<D> {
    type Connection = AcceptedConnection<D::Stream>;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Self::Connection, Disconnect> {
        if self.is_new && self.session.handover.is_spare {
            return Err(Disconnect::SHUTDOWN);
        }
        let broker = &*self.session.broker;
        let dial = &self.dial;
        let first = (self.needs_trial()).then(|| self.sessions.lock().first.subscribe());
        // A clean start in a trial could delete the first session.
        let is_persistent = self.is_persistent() || first.is_some();
        let expiry_secs = if is_persistent { self.expiry_secs() } else { 0 };
        let candidates = Dialect::candidates(broker, expiry_secs);
        if self.history.server.as_ref() != Some(url) {
            self.history.negotiation.forget_fallback(&candidates);
        }
        let attempt = self.history.negotiation.next(&candidates, Instant::now());
        let dialect = attempt.dialect;
        let request = connect_packet(broker, &self.client_id, dialect, is_persistent);
        let max_read_bytes = self.session.endpoints.sources.max_read_bytes();
        let connecting = async move {
            OptionFuture::from(attempt.delay().map(sleep)).await;
            let trial = OptionFuture::from(first.map(Trial::start)).await;
            let stream = dial.dial(broker, url).await?;
            let accepted = handshake(stream, broker, (request, dialect), max_read_bytes).await;
            Ok((accepted, trial))
        };
        let result: Result<_, Disconnect> = tokio::select! {
            biased;
            () = self.updates.available() => {
                Err(Disconnect::new(DisconnectKind::Requested, RELOAD_REASON))
            }
            result = connecting => result,
        };
        let (accepted, trial) = result?;
        let mut accepted = accepted.map_err(|close_reason| {
            let negotiation = &mut self.history.negotiation;
            if negotiation.failed(&candidates, attempt, &close_reason) {
                Disconnect::new(close_reason.kind, close_reason.description).with_retry(Retry::Now)
            } else {
                self.history
                    .quick_reconnects
                    .handshake_failed(&close_reason);
                self.disconnect(&close_reason, url, false)
            }
        })?;
        if !self.history.negotiation.accepted(&candidates, attempt) {
            if !accepted.granted.session_present && !dialect.is_legacy() {
                self.history.found_no_session = true;
            }
            accepted.disconnect().await;
            // This connection may have taken the first session over, like any other.
            if let Some(trial) = trial
                && trial.finish().await == TrialResult::TookOver
            {
                self.history.trial = TrialState::Suspected;
            }
            let reason = "the broker is reachable, trying the preferred settings again";
            return Err(Disconnect::new(DisconnectKind::Requested, reason).with_retry(Retry::Now));
        }
        if !dialect.version().is_v5() {
            self.lose_loop_markers()?;
        }
        if let Some(trial) = trial {
            self.conclude(trial, &mut accepted).await?;
        }
        if std::mem::take(&mut self.history.found_no_session) {
            accepted.granted.session_present = false;
        }
        self.history.server = Some(url.clone());
        Ok(accepted)
    }

    async fn serve(
        &mut self,
        accepted: Self::Connection,
        open: weida_net::OpenConnection<'_>,
    ) -> Disconnect {
        self.is_new = false;
        self.connected(&accepted);
        self.report_if_first(FirstSession::connected);
        let updates = Arc::clone(&self.updates);
        let drain = self.drain;
        let dialect = accepted.dialect;
        let connected_at = Instant::now();
        let state = dialect.state_message(self.session.broker.mqtt(), &self.client_id);
        let progress = D::progress(&accepted.stream);
        let has_persistent_routes = self.has_persistent_routes;
        let default_expiry = self.default_expiry;
        let max_read_bytes = self.session.endpoints.sources.max_read_bytes();
        // The session's expiry and the limit of a packet are set when connecting.
        let keeps_connect = |update: &Update| {
            (has_persistent_routes || !update.has_persistent_routes)
                && update.default_expiry == default_expiry
                && update.endpoints.sources.max_read_bytes() <= max_read_bytes
        };
        let mut driver = BrokerDriver::new(
            &mut self.session,
            accepted,
            progress.clone(),
            state,
            open,
            &updates,
        );
        let mut drained = pin!(when_woken(async {
            open.shutdown.cancelled().await;
            sleep(drain).await;
        }));
        let mut reconnect_requested = pin!(when_woken(open.status.reconnect_requested()));
        let mut close_reason = loop {
            tokio::select! {
                biased;
                close_reason = driver.serve() => break close_reason,
                () = &mut drained => break CloseReason::planned(&Disconnect::SHUTDOWN),
                () = &mut reconnect_requested => break CloseReason::planned(&Disconnect::REQUESTED),
                () = when_woken(updates.available()) => {}
            }
            self.history.quick_reconnects.reload();
            if !driver.reload(keeps_connect) {
                driver.close_after_acks(CloseReason::new(DisconnectKind::Requested, RELOAD_REASON));
                break driver.serve().await;
            }
        };
        let made_progress = driver.made_progress();
        let (stream, write) = driver.into_closing_parts(&close_reason);
        let is_planned = matches!(
            close_reason.kind,
            DisconnectKind::Shutdown | DisconnectKind::Requested
        );
        // After a planned close, unsent data is not resent, so a reset would lose it.
        if !is_planned || self.session.outbox.on_wire() > 0 {
            progress.give_up();
        } else {
            progress.finish();
        }
        self.detect_denial(&mut close_reason);
        self.session
            .reason_codes
            .disconnected(&close_reason, Instant::now());
        self.report_if_first(|first| first.disconnected(close_reason.kind));
        self.history.trial.disconnected(close_reason.kind);

        let negotiation = &mut self.history.negotiation;
        let duration = connected_at.elapsed();
        negotiation.disconnected(dialect, &close_reason, duration, progress.received_bytes());
        let is_interrupted =
            self.session.outbox.on_wire() > 0 && close_reason.may_be_caused_by_message();
        if is_interrupted && !made_progress {
            // The route is finding out whether a message ends the connection.
            self.rule_out_takeover();
        } else if close_reason.kind == DisconnectKind::Lost && close_reason.denial.is_none() {
            self.suspect_takeover();
        }
        let was_alone = is_interrupted && self.session.endpoints.sinks.is_suspect_pending();
        let mut disconnect = self.disconnect(&close_reason, open.url, is_interrupted);
        let reason = disconnect.reason_at(open.url);
        let may_be_outage = self.session.disconnected(
            &close_reason,
            &reason,
            made_progress,
            dialect,
            updates.is_abandoned(),
        );
        // A poison message costs a few connections. An outage would cost them without end.
        let quick = &mut self.history.quick_reconnects;
        if was_alone && !may_be_outage && quick.after_message(Instant::now()) {
            // Unlike `Retry::Now`, this still fails over from a server that accepts no message.
            disconnect.retry = Retry::AtMost(Duration::ZERO);
        }
        if close_reason.send_code.is_some() {
            close(stream, write).await;
        }
        // Back off after a takeover even if the connection made progress.
        disconnect.with_progress(made_progress && close_reason.kind != DisconnectKind::TakenOver)
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        if disconnect.kind == DisconnectKind::Unreachable {
            self.rule_out_takeover();
        }
        // Applied only now, or the pool would attribute the failed attempt to the redirect target.
        if let Some((url, is_permanent)) = self.history.redirect.take() {
            self.pool.redirect(url, is_permanent);
        }
        self.session
            .endpoints
            .on_disconnected(&disconnect.route_state(url));
    }

    fn expected_server(&self, _: &BrokerUrl) -> Option<ExpectedServer> {
        D::expected_server(&self.session.broker)
    }

    fn version(&self, accepted: &Self::Connection) -> Option<String> {
        Some(accepted.dialect.name().to_owned())
    }

    async fn idle(&mut self) {
        self.updates.available().await;
        while let Some(update) = self.updates.take() {
            if update.has_persistent_routes {
                self.persist();
            }
            self.default_expiry = update.default_expiry;
            self.session.handover = update.handover;
            let broker = update.broker;
            let previous = &self.session.broker;
            self.pool.clear_redirect();
            self.history.quick_reconnects.reload();
            if Dialect::candidates(&broker, 0) != Dialect::candidates(previous, 0) {
                self.history.negotiation.restart();
            }
            // With the same addresses, the pool stays with the server that works.
            if broker.urls != previous.urls || broker.reconnect != previous.reconnect {
                self.pool.reconfigure(broker.urls.clone(), broker.reconnect);
            }
            self.session.broker = broker;
            self.session.echo_probe.reload();
            self.session.subscriptions = Arc::new(update.subscriptions);
            self.session.endpoints.reload(update.endpoints);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn third_takeover_within_a_minute_pauses_reconnecting() {
        let mut history = ConnectionHistory::default();
        let start = Instant::now();
        let mut taken_over = |secs| history.taken_over(start + Duration::from_secs(secs));
        assert_eq!([0, 30, 70].map(&mut taken_over), [Retry::Backoff; 3]);
        assert_eq!(taken_over(80), Retry::After(TAKEOVER_PAUSE));
        assert_eq!(taken_over(400), Retry::Backoff);
    }
}
