//! Client session state that survives reconnects and, with a store, restarts.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use weida_engine::{DropCause, MessageId, Outcome, Reason, RouteId, Via};
use weida_net::DisconnectKind;

use super::close_reason::{CloseReason, Denial};
use super::dialect::Dialect;
use super::echo::EchoWindow;
use super::echo_probe::EchoProbe;
use super::filters::SessionFilters;
use super::inbox::Inbox;
use super::reason_codes::ReasonCodes;
use super::record::{OutboxItem, OutboxStore, StoredOutgoing};
use super::reload::Handover;
use super::retained::RetainedTracker;
use super::retirement::SessionRetirement;
use super::subscriptions::Subscriptions;
use crate::broker::session::message::Message;
use crate::broker::store::{BrokerRows, StoredSession};
use crate::codec::{Publish, QoS, TopicFilter};
use crate::config::client::Broker;
use crate::metrics::client::BrokerMetrics;
use crate::routes::client::{BrokerEndpoints, HeldValuesRow, PendingDelivery};
use crate::state::{NegotiatedParams, Outbox, Resend};

/// How long after a reconnect an interrupted QoS 2 exchange waits for its route to resend it.
const QOS2_RESUME_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of disconnects that a message without a route may cause before it is dropped.
const MAX_SUSPECTED_DISCONNECTS: u8 = 4;

/// The session state of one broker connection.
pub(super) struct ClientSession {
    pub(super) broker: Arc<Broker>,
    pub(super) metrics: Arc<BrokerMetrics>,
    pub(super) subscriptions: Arc<Subscriptions>,
    pub(super) endpoints: BrokerEndpoints,
    rows: Option<BrokerRows>,
    pub(super) outbox_store: OutboxStore,
    pub(super) filters: SessionFilters,
    /// Outgoing QoS 1 and 2 messages.
    pub(super) outbox: Outbox<OutboxItem>,
    /// Messages that the broker rejected temporarily and that no source would redeliver. They stay
    /// in the store until they are retried.
    pub(super) retry_queue: Vec<StoredOutgoing>,
    pub(super) inbox: Inbox,
    pub(super) reason_codes: ReasonCodes,
    /// Whether the broker's session was started by an earlier process, which may have left QoS 2
    /// exchanges unfinished. `None` before the first connection.
    pub(super) is_inherited: Option<bool>,
    pub(super) retained: RetainedTracker,
    pub(super) echo: EchoWindow,
    pub(super) echo_probe: EchoProbe,
    /// Interrupted QoS 2 exchanges. A resent message continues its exchange, so that the broker
    /// does not get it twice.
    interrupted_qos2: HashMap<(RouteId, MessageId), u64>,
    pub(super) release_interrupted_at: Option<Instant>,
    /// When the broker last answered a message on this connection with Not Authorized.
    pub(super) denied_at: Option<Instant>,
    /// Whether this connection has sent a message at QoS 0.
    pub(super) has_sent_qos0: bool,
    /// Whether the broker has ever left a message unacknowledged while acknowledging a later one.
    pub(super) skips_publishes: bool,
    /// The filters whose retained sets `retained` cannot compare with what the routes have
    /// forwarded: an earlier process subscribed to them, or our last messages may have been lost.
    pub(super) uncertain: Vec<TopicFilter>,
    pub(super) held_row: Option<HeldValuesRow>,
    pub(super) handover: Handover,
    pub(super) retirement: SessionRetirement,
    /// How often the traffic has hidden the end of a removed filter's backlog.
    pub(super) busy_periods: u32,
}

impl ClientSession {
    pub(super) fn new(
        broker: Arc<Broker>,
        metrics: Arc<BrokerMetrics>,
        subscriptions: Arc<Subscriptions>,
        endpoints: BrokerEndpoints,
        retirement: SessionRetirement,
    ) -> Self {
        Self {
            broker,
            metrics,
            subscriptions,
            endpoints,
            rows: None,
            outbox_store: OutboxStore::default(),
            filters: SessionFilters::default(),
            outbox: Outbox::default(),
            retry_queue: Vec::new(),
            inbox: Inbox::default(),
            reason_codes: ReasonCodes::default(),
            is_inherited: None,
            retained: RetainedTracker::default(),
            echo: EchoWindow::default(),
            echo_probe: EchoProbe::new(rand::random()),
            interrupted_qos2: HashMap::new(),
            release_interrupted_at: None,
            denied_at: None,
            has_sent_qos0: false,
            skips_publishes: false,
            uncertain: Vec::new(),
            held_row: None,
            handover: Handover::default(),
            retirement,
            busy_periods: 0,
        }
    }

    /// Restores the session from the store and persists all later changes.
    pub(super) fn restore(&mut self, rows: BrokerRows, stored: Option<StoredSession>) {
        let accepted = &mut self.endpoints.sinks.accepted;
        if let Some(stored) = &stored {
            accepted.restore(&stored.row.accepted_topics);
        }
        rows.save_session(accepted.take_snapshot());
        self.rows = Some(rows.clone());
        let persister = rows.persister();
        self.outbox_store = OutboxStore::new(rows.persister());
        let filters = stored.as_ref().map_or(&[][..], |stored| &stored.filters);
        self.filters = SessionFilters::restore(rows, filters);
        let Some(stored) = stored else {
            self.inbox.restore(persister, &[]);
            return;
        };
        let received = stored.received.len();
        let unfinished = stored.copies.len();
        if received + unfinished > 0 {
            info!(
                received,
                unfinished, "restored in-flight messages from the store"
            );
        }
        self.inbox.restore(persister, &stored.received);
        for (copy, released) in stored.copies {
            let publish = Publish {
                qos: copy.qos,
                ..copy.message.publish().clone()
            };
            let seq = copy.seq;
            let expires_at = copy.message.expires_at();
            let stored_copy = StoredOutgoing::restored(copy, !released);
            let sent = OutboxItem {
                pending: None,
                suspected_disconnects: 0,
                expires_at,
                stored: Some(stored_copy),
            };
            if !self.outbox.restore(seq, publish, released, sent) {
                warn!(seq, "failed to restore in-flight message from the store");
            }
        }
    }

    /// Stores the topics that the broker has accepted, if that is due.
    pub(super) fn store_accepted(&mut self, is_disconnected: bool) {
        let accepted = &mut self.endpoints.sinks.accepted;
        if let Some(rows) = &self.rows
            && accepted.should_store(is_disconnected)
        {
            rows.save_session(accepted.take_snapshot());
        }
    }

    /// Takes over the unfinished messages of a stored session whose client ID is no longer in use.
    pub(super) fn adopt(&mut self, old_session: StoredSession) {
        let journal = Arc::clone(self.outbox_store.persister().journal());
        for (copy, released) in &old_session.copies {
            if !released {
                self.enqueue_stored(&copy.message);
            }
        }
        // Delete after writing the new rows, so that a crash in between duplicates messages instead
        // of losing them.
        old_session.delete(&*journal);
    }

    /// Queues and persists a message that no source would redeliver.
    fn enqueue_stored(&mut self, message: &Message) {
        let publish = message.publish().clone();
        let seq = self.outbox.next_seq();
        let expires_at = message.expires_at();
        let sent = OutboxItem {
            pending: None,
            suspected_disconnects: 0,
            expires_at,
            stored: self.outbox_store.adopt(message, seq),
        };
        self.outbox.push(publish, sent);
    }

    /// Puts a message of QoS 1 or 2 into the outbox.
    pub(super) fn push(
        &mut self,
        publish: Publish,
        expires_at: Option<Instant>,
        pending: Option<PendingDelivery>,
        now: Instant,
    ) {
        debug_assert!(
            publish.qos != QoS::AtMostOnce,
            "QoS 0 messages are never acknowledged"
        );
        if !self.interrupted_qos2.is_empty()
            && let Some(delivery) = &pending
            && let Some(seq) = self.interrupted_qos2.remove(&self.key_of(delivery))
            && let Some(sent) = self.outbox.unhold(seq)
        {
            sent.pending = pending;
            return;
        }
        let only_copy = pending.as_ref().filter(|pending| pending.is_only_copy());
        let seq = self.outbox.next_seq();
        let stored_copy = self
            .outbox_store
            .store(&publish, seq, only_copy, expires_at, now);
        let sent = OutboxItem {
            pending,
            suspected_disconnects: 0,
            expires_at,
            stored: stored_copy,
        };
        self.outbox.push(publish, sent);
    }

    fn key_of(&self, pending: &PendingDelivery) -> (RouteId, MessageId) {
        (
            self.endpoints.sinks.route(pending).clone(),
            pending.message_id(),
        )
    }

    /// Ends the interrupted QoS 2 exchanges that no route has resent, to free the broker's window.
    pub(super) fn release_interrupted(&mut self) {
        self.release_interrupted_at = None;
        for (_, seq) in self.interrupted_qos2.drain() {
            self.outbox.release(seq);
        }
    }

    /// Returns the unsent messages that must not overtake `first` to their route.
    pub(super) fn return_unsent(&mut self, first: &PendingDelivery) {
        let follows = |sent: &OutboxItem| {
            sent.pending
                .as_ref()
                .is_some_and(|next| next.has_same_key(first))
        };
        for sent in self.outbox.discard_unsent(follows) {
            if let Some(stored_copy) = &sent.stored {
                self.outbox_store.delete(stored_copy);
            }
            if let Some(pending) = &sent.pending {
                self.endpoints.complete(pending, Outcome::Unavailable, None);
            }
        }
        self.endpoints.sinks.flush();
    }

    /// Returns all unfinished deliveries to their routes, which decide what is resent. Returns
    /// whether one is [uncertain](Outcome::Uncertain), because the broker may be at fault.
    ///
    /// `is_removed` means that a reload removed this broker and its routes now use another one.
    pub(super) fn disconnected(
        &mut self,
        close_reason: &CloseReason,
        reason: &Reason,
        made_progress: bool,
        dialect: Dialect,
        is_removed: bool,
    ) -> bool {
        self.retirement.disconnected();
        self.store_accepted(true);
        if self.outbox.on_wire() > 0 {
            self.uncertain = self.filters.current().cloned().collect();
        }
        if !matches!(
            close_reason.kind,
            DisconnectKind::Shutdown | DisconnectKind::Requested
        ) {
            self.endpoints.sinks.held.connection_lost();
        }
        let mut is_suspect = close_reason.may_be_caused_by_message();
        let suspect_outcome = is_suspect.then(|| {
            // With several messages in flight, the error may be the answer to any of them. They
            // are sent alone if this repeats.
            if close_reason.is_uncertain() && self.outbox.on_wire() == 1 {
                Outcome::Uncertain
            } else {
                Outcome::Indeterminate
            }
        });
        // A broker that stays overloaded must not use up the attempts of its oldest messages.
        let counts_as_attempt = made_progress || close_reason.send_code.is_some();
        let endpoints = &mut self.endpoints;
        let interrupted_qos2 = &mut self.interrupted_qos2;
        endpoints.sinks.flush();
        // The broker does not say which message at QoS 0 it has denied, so a resent value would end
        // every connection.
        let may_be_resent_value = is_suspect || close_reason.denial == Some(Denial::AfterQos0);
        let resync = &mut endpoints.sinks.resync;
        resync.disconnected(may_be_resent_value, Instant::now());
        let metrics = &self.metrics;
        let mut poison = None;
        let mut is_uncertain = false;
        let removed = self.outbox.interrupt(|message| {
            let is_oldest_suspect = message.is_on_wire && std::mem::take(&mut is_suspect);
            let Some(pending) = message.item.pending.take() else {
                if is_oldest_suspect {
                    message.item.suspected_disconnects += 1;
                }
                if message.item.suspected_disconnects >= MAX_SUSPECTED_DISCONNECTS {
                    warn!(%reason, "dropped a stored message that keeps ending the connection");
                    metrics.count_lost(DropCause::AttemptsExhausted);
                    poison = message.item.stored.take();
                    return Resend::Never;
                }
                return Resend::Unchanged;
            };
            let outcome = match &suspect_outcome {
                _ if !message.is_on_wire => Some(Outcome::Unavailable),
                _ if !pending.is_reliable => Some(Outcome::Indeterminate),
                Some(_) if !dialect.version().is_v5() => Some(endpoints.sinks.on_lost(&pending)),
                Some(outcome) => Some(outcome.clone()),
                None => (!counts_as_attempt).then_some(Outcome::Unavailable),
            };
            is_uncertain |= outcome == Some(Outcome::Uncertain);
            match outcome {
                Some(outcome) => endpoints.complete(&pending, outcome, Some(reason.clone())),
                None => endpoints.sinks.interrupt(&pending),
            }
            if !message.is_open_qos2 || is_removed {
                return Resend::Never;
            }
            let route = endpoints.sinks.route(&pending).clone();
            interrupted_qos2.insert((route, pending.message_id()), message.seq);
            Resend::Hold
        });
        endpoints.sinks.return_unsent();
        // The next run sends the stored messages that their sources will not send again.
        let keeps_rows = close_reason.kind == DisconnectKind::Shutdown && !is_removed;
        if !keeps_rows {
            for stored_copy in removed.into_iter().filter_map(|sent| sent.stored) {
                self.outbox_store.delete(&stored_copy);
            }
        }
        if let Some(stored_copy) = poison {
            self.outbox_store.delete(&stored_copy);
        }
        is_uncertain
    }

    /// Records a message that is published with MQTT 3.1.1, which cannot carry its loop markers.
    pub(super) fn record_sent(&mut self, publish: &Publish, via: &Via, now: Instant) {
        self.echo.sent(publish, via, now);
        if publish.retain {
            self.retained.sent(publish, via);
        }
    }

    /// Resumes the unfinished exchanges on a new connection.
    pub(super) fn connect(&mut self, granted: &NegotiatedParams, dialect: Dialect, now: Instant) {
        let session_present = granted.session_present;
        self.inbox.connect(session_present);
        self.echo.extend(now);
        self.echo_probe.connect(session_present);
        // The CONNACK of MQTT 3.1 does not tell whether the session was resumed.
        let may_have_session = session_present || dialect.is_legacy();
        if !may_have_session {
            self.uncertain.clear();
        } else if self.is_inherited.is_none() {
            self.uncertain = self.filters.current().cloned().collect();
        }
        if !session_present {
            self.interrupted_qos2.clear();
            // The broker has lost these exchanges, and only their packet identifiers were stored,
            // so they cannot be resent.
            let unknown = self.outbox.discard(OutboxItem::is_id_only);
            for stored_copy in unknown.into_iter().filter_map(|sent| sent.stored) {
                self.outbox_store.delete(&stored_copy);
            }
        }
        self.release_interrupted_at =
            (!self.interrupted_qos2.is_empty()).then(|| now + QOS2_RESUME_TIMEOUT);
        self.outbox.resume(session_present, granted.send_window);
        for (seq, sent) in self.outbox.iter_with_seq() {
            if let Some(stored_copy) = &mut sent.stored {
                self.outbox_store.renumber(stored_copy, seq);
            }
        }
        let configured: Vec<_> = self.subscriptions.filters().collect();
        if session_present && self.is_inherited.is_none() {
            let elsewhere = self.endpoints.sources.filters_elsewhere();
            let own: HashSet<_> = configured.iter().copied().collect();
            self.filters
                .assume_if_unknown(elsewhere.filter(|filter| !own.contains(filter)));
        }
        self.is_inherited.get_or_insert(session_present);
        if !session_present {
            self.is_inherited = Some(false);
        }
        self.metrics
            .status
            .set_send_window(granted.send_window.into());
        let no_local = dialect.has_no_local(self.broker.mqtt());
        self.filters.update(&configured, no_local, may_have_session);
        self.update_readers();
    }

    /// Records which routes read each filter.
    pub(super) fn update_readers(&mut self) {
        let readers = self.endpoints.sources.readers();
        self.filters
            .set_readers(|filter| readers.get(filter).cloned().unwrap_or_default());
        self.update_filter_history();
    }

    /// Passes the generations of the filters to the routes.
    pub(super) fn update_filter_history(&mut self) {
        let history = self.filters.history();
        let sources = &mut self.endpoints.sources;
        sources.set_history(|filter| history.get(filter).copied().unwrap_or_default());
    }

    /// Requeues the messages that the broker rejected temporarily.
    pub(super) fn retry_rejected(&mut self) {
        for stored_copy in std::mem::take(&mut self.retry_queue) {
            if let Some(message) = stored_copy.message() {
                self.enqueue_stored(&Arc::clone(message));
            }
            self.outbox_store.delete(&stored_copy);
        }
    }
}
