//! What one connection to a broker leaves to the next, and what a process leaves to the next one. [mqtt 13]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use weida_bridge::{MessageId, Outcome, Reason, RouteId};
use weida_net::DisconnectKind;

use super::config::Broker;
use super::echo::EchoWindow;
use super::end::End;
use super::filters::SessionFilters;
use super::inbox::Inbox;
use super::metrics::BrokerMetrics;
use super::plan::Subscriptions;
use super::record::{Kept, Record, Sent};
use super::retained::Retained;
use crate::bridge::{BrokerEnds, PendingDelivery};
use crate::codec::{Publish, QoS, TopicFilter, TopicName};
use crate::router::Message;
use crate::session::Entry;
use crate::state::{Granted, Outbox, Resend};
use crate::store::{BrokerRows, StoredSession};

/// How long after a reconnect an interrupted QoS 2 exchange waits for its route to resend it.
const HOLD: Duration = Duration::from_secs(10);
/// The number of connections that a message without a route may end before it is dropped.
const MAX_LOSSES: u8 = 4;

/// What outlives the connections of one link.
pub(super) struct Memory {
    pub(super) broker: Arc<Broker>,
    pub(super) metrics: Arc<BrokerMetrics>,
    pub(super) subscriptions: Arc<Subscriptions>,
    pub(super) ends: BrokerEnds,
    pub(super) record: Record,
    pub(super) filters: SessionFilters,
    /// Messages of QoS 1 and 2 toward the broker.
    pub(super) outbox: Outbox<Sent>,
    /// Messages that nobody but us would send again and that the broker refused for now. They stay written down.
    pub(super) refused: Vec<Kept>,
    pub(super) inbox: Inbox,
    /// The broker's half of the session began with an earlier process, which may have left QoS 2 messages half done.
    pub(super) inherited: Option<bool>,
    pub(super) retained: Retained,
    pub(super) echo: EchoWindow,
    /// Interrupted QoS 2 exchanges. A resent message continues its exchange, so that the broker
    /// does not get it twice.
    held: HashMap<(RouteId, MessageId), u64>,
    pub(super) release_held_at: Option<Instant>,
    /// Whether the broker has ever left a message unacknowledged while acknowledging a later one.
    pub(super) skips_publishes: bool,
    /// On MQTT 3.1.1, the filters that the resumed session already had.
    resubscribed: Vec<TopicFilter>,
}

impl Memory {
    pub(super) fn new(
        broker: Arc<Broker>,
        metrics: Arc<BrokerMetrics>,
        subscriptions: Arc<Subscriptions>,
        ends: BrokerEnds,
    ) -> Self {
        Self {
            broker,
            metrics,
            subscriptions,
            ends,
            record: Record::default(),
            filters: SessionFilters::default(),
            outbox: Outbox::default(),
            refused: Vec::new(),
            inbox: Inbox::default(),
            inherited: None,
            retained: Retained::default(),
            echo: EchoWindow::default(),
            held: HashMap::new(),
            release_held_at: None,
            skips_publishes: false,
            resubscribed: Vec::new(),
        }
    }

    /// Goes on where an earlier run of the process was, and writes down what happens from here on.
    pub(super) fn restore(&mut self, rows: BrokerRows, stored: Option<StoredSession>) {
        let keeper = rows.keeper();
        self.record = Record::new(rows.keeper());
        let filters = stored.as_ref().map_or(&[][..], |stored| &stored.filters);
        self.filters = SessionFilters::restore(rows, filters);
        let Some(stored) = stored else {
            self.inbox.restore(keeper, Vec::new());
            return;
        };
        let (received, unfinished) = (stored.received.len(), stored.copies.len());
        if received + unfinished > 0 {
            info!(
                received,
                unfinished, "restored in-flight messages from the store"
            );
        }
        self.inbox.restore(keeper, stored.received);
        for (entry, released) in stored.copies {
            // Of a session that never left, everything counts as sent and is here.
            let Entry::Here(copy) = entry else { continue };
            let publish = Publish {
                qos: copy.qos,
                ..copy.message.publish().clone()
            };
            let (seq, expires_at) = (copy.seq, copy.message.expires_at());
            let kept = Kept::restored(copy, !released);
            let sent = Sent {
                pending: None,
                losses: 0,
                expires_at,
                kept: Some(kept),
            };
            if !self.outbox.restore(seq, publish, released, sent) {
                warn!(seq, "failed to restore in-flight message from the store");
            }
        }
    }

    /// Takes over what a former session of ours at this broker had not finished; its ClientID is not used any more.
    pub(super) fn adopt(&mut self, former: StoredSession) {
        let journal = Arc::clone(self.record.keeper().journal());
        for (entry, released) in &former.copies {
            if let Entry::Here(copy) = entry
                && !released
            {
                self.take_in(&copy.message);
            }
        }
        // Behind the new rows: what is in between is twice in the store, never nowhere.
        former.forget(&*journal);
    }

    /// Puts a message into the outbox that nobody but us would send again.
    fn take_in(&mut self, message: &Message) {
        let publish = message.publish().clone();
        let (seq, expires_at) = (self.outbox.next_seq(), message.expires_at());
        let sent = Sent {
            pending: None,
            losses: 0,
            expires_at,
            kept: self
                .record
                .keep(&publish, seq, true, expires_at, Instant::now()),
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
        if !self.held.is_empty()
            && let Some(delivery) = &pending
            && let Some(seq) = self.held.remove(&self.key_of(delivery))
            && let Some(sent) = self.outbox.unhold(seq)
        {
            sent.pending = pending;
            return;
        }
        let only_here = pending.as_ref().is_some_and(PendingDelivery::is_only_copy);
        let seq = self.outbox.next_seq();
        let kept = self.record.keep(&publish, seq, only_here, expires_at, now);
        let sent = Sent {
            pending,
            losses: 0,
            expires_at,
            kept,
        };
        self.outbox.push(publish, sent);
    }

    fn key_of(&self, pending: &PendingDelivery) -> (RouteId, MessageId) {
        (self.ends.sinks.route(pending).clone(), pending.message_id())
    }

    /// Ends the interrupted QoS 2 exchanges that no route has resent, to free the broker's window.
    pub(super) fn release_held(&mut self) {
        self.release_held_at = None;
        for (_, seq) in self.held.drain() {
            self.outbox.release(seq);
        }
    }

    /// Returns the unsent messages that must not overtake `first` to their route.
    pub(super) fn return_unsent(&mut self, first: &PendingDelivery) {
        let follows = |sent: &Sent| {
            sent.pending
                .as_ref()
                .is_some_and(|next| next.has_key_of(first))
        };
        for sent in self.outbox.discard_unsent(follows) {
            if let Some(kept) = &sent.kept {
                self.record.finished(kept);
            }
            if let Some(pending) = &sent.pending {
                self.ends.complete(pending, Outcome::Unavailable, None);
            }
        }
        self.ends.sinks.return_unsent(Some(first));
        self.ends.sinks.flush();
    }

    /// Returns all unfinished deliveries to their routes, which decide what is resent.
    ///
    /// `is_removed` means that the routes continue with another broker.
    pub(super) fn disconnected(
        &mut self,
        end: &End,
        reason: &Reason,
        made_progress: bool,
        is_removed: bool,
    ) {
        let mut is_suspect = end.may_be_caused_by_message();
        // A broker that stays overloaded must not make its oldest messages look like poison.
        let spends_attempt = is_suspect || made_progress || end.kind == DisconnectKind::Shutdown;
        let (ends, held) = (&mut self.ends, &mut self.held);
        ends.sinks.flush();
        let mut poison = None;
        let removed = self.outbox.interrupt(|message| {
            let is_oldest_suspect = message.is_on_wire && std::mem::take(&mut is_suspect);
            let Some(pending) = message.item.pending.take() else {
                message.item.losses += u8::from(is_oldest_suspect);
                if message.item.losses >= MAX_LOSSES {
                    warn!(%reason, "dropped a stored message that keeps ending the connection");
                    poison = message.item.kept.take();
                    return Resend::Never;
                }
                return Resend::Unchanged;
            };
            let outcome = match message.is_on_wire && (spends_attempt || !pending.is_reliable) {
                true => Outcome::Indeterminate,
                false => Outcome::Unavailable,
            };
            ends.complete(&pending, outcome, Some(reason.clone()));
            if !message.is_open_qos2 || is_removed {
                return Resend::Never;
            }
            let route = ends.sinks.route(&pending).clone();
            held.insert((route, pending.message_id()), message.seq);
            Resend::Hold
        });
        ends.sinks.return_unsent(None);
        // The next run sends the stored messages that their sources will not send again.
        let keeps_rows = end.kind == DisconnectKind::Shutdown && !is_removed;
        let rows = removed.into_iter().filter_map(|sent| sent.kept);
        for kept in rows.filter(|_| !keeps_rows).chain(poison) {
            self.record.finished(&kept);
        }
    }

    /// Returns whether a retained message on `topic` is part of the set that an MQTT 3.1.1 broker
    /// sends again for a subscription that the session already had.
    pub(super) fn is_resubscription(&self, topic: &TopicName) -> bool {
        let mut filters = self.resubscribed.iter();
        self.retained.is_receiving_set() && filters.any(|filter| filter.matches(topic))
    }

    /// Resumes the unfinished exchanges on a new connection.
    pub(super) fn connect(&mut self, granted: &Granted, now: Instant) {
        let present = granted.session_present;
        self.inbox.connect(present);
        self.echo.extend(now);
        self.resubscribed =
            match present && !granted.version.is_v5() && !self.broker.options.mqtt.retain_sync {
                true => self.filters.current().cloned().collect(),
                false => Vec::new(),
            };
        if !present {
            self.held.clear();
            // The broker has forgotten that it had them, and we know no more of them than their identifiers.
            let unknown = self.outbox.discard(Sent::is_unknown);
            for kept in unknown.into_iter().filter_map(|sent| sent.kept) {
                self.record.finished(&kept);
            }
        }
        self.release_held_at = (!self.held.is_empty()).then(|| now + HOLD);
        self.outbox.resume(present, granted.send_window);
        for (seq, sent) in self.outbox.numbered() {
            if let Some(kept) = &mut sent.kept {
                self.record.renumber(kept, seq);
            }
        }
        self.inherited.get_or_insert(present);
        if !present {
            self.inherited = Some(false);
        }
        if !present || self.broker.options.mqtt.retain_sync || !granted.version.is_v5() {
            self.retained.begin(now);
        }
        self.metrics
            .status
            .set_send_window(granted.send_window.into());
        let wanted: Vec<_> = self.subscriptions.filters().collect();
        self.filters
            .update(&wanted, self.broker.options.mqtt.no_local, present);
        self.sort_filters();
    }

    /// Tells the routes which of their filters are older.
    pub(super) fn sort_filters(&mut self) {
        self.ends.sources.set_history(|filter| {
            (
                self.filters.generation(filter),
                self.filters.outlived(filter),
            )
        });
    }

    /// Messages that the broker refused for now go again.
    pub(super) fn try_again(&mut self) {
        for kept in std::mem::take(&mut self.refused) {
            if let Some(message) = kept.message() {
                self.take_in(&Arc::clone(message));
            }
            self.record.finished(&kept);
        }
    }
}
