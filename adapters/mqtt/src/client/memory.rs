//! What one connection to a broker leaves to the next, and what a process leaves to the next one. [mqtt 13]

use std::sync::Arc;

use tokio::time::Instant;
use tracing::{info, warn};

use super::config::Broker;
use super::echo::Echo;
use super::ends::{Ends, Owed};
use super::inbox::Inbox;
use super::metrics::BrokerMetrics;
use super::plan::Subscriptions;
use super::record::{Kept, Record, Sent};
use super::retained::Retained;
use crate::codec::{Publish, QoS, TopicFilter};
use crate::router::Message;
use crate::session::Entry;
use crate::state::{Granted, Outbox};
use crate::store::{BrokerRows, StoredSession};

/// What outlives the connections of one link.
pub(super) struct Memory<E: Ends> {
    pub(super) broker: Arc<Broker>,
    pub(super) metrics: Arc<BrokerMetrics>,
    pub(super) subscriptions: Arc<Subscriptions>,
    pub(super) ends: E,
    pub(super) record: Record,
    /// Messages of QoS 1 and 2 toward the broker.
    pub(super) outbox: Outbox<Sent<E::Owed>>,
    /// Messages that nobody but us would send again and that the broker refused for now. They stay written down.
    pub(super) refused: Vec<Kept>,
    pub(super) inbox: Inbox,
    /// The broker's half of the session began with an earlier process, which may have left QoS 2 messages half done.
    pub(super) inherited: Option<bool>,
    pub(super) retained: Retained,
    pub(super) echo: Echo,
}

impl<E: Ends> Memory<E> {
    pub(super) fn new(
        broker: Arc<Broker>,
        metrics: Arc<BrokerMetrics>,
        subscriptions: Arc<Subscriptions>,
        ends: E,
    ) -> Self {
        Self {
            broker,
            metrics,
            subscriptions,
            ends,
            record: Record::default(),
            outbox: Outbox::default(),
            refused: Vec::new(),
            inbox: Inbox::default(),
            inherited: None,
            retained: Retained::default(),
            echo: Echo::default(),
        }
    }

    /// Goes on where an earlier run of the process was, and writes down what happens from here on.
    pub(super) fn restore(&mut self, rows: BrokerRows, stored: Option<StoredSession>) {
        let keeper = rows.keeper();
        let Some(stored) = stored else {
            self.inbox = Inbox::new(keeper, Vec::new());
            self.record = Record::new(Some(rows), Vec::new());
            return;
        };
        let filters = stored.filters.iter();
        let filters = filters.filter_map(|row| TopicFilter::parse(&row.filter).ok());
        self.record = Record::new(Some(rows), filters.collect());
        let (received, unfinished) = (stored.received.len(), stored.copies.len());
        if received + unfinished > 0 {
            info!(
                received,
                unfinished, "restored in-flight messages from the store"
            );
        }
        self.inbox = Inbox::new(keeper, stored.received);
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
                owed: None,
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
        self.push(publish, message.expires_at(), None, Instant::now());
    }

    /// Puts a message of QoS 1 or 2 into the outbox.
    pub(super) fn push(
        &mut self,
        publish: Publish,
        expires_at: Option<Instant>,
        owed: Option<E::Owed>,
        now: Instant,
    ) {
        debug_assert!(
            publish.qos != QoS::AtMostOnce,
            "QoS 0 messages are never acknowledged"
        );
        let only_here = owed.as_ref().is_none_or(Owed::is_only_here);
        let seq = self.outbox.next_seq();
        let kept = self.record.keep(&publish, seq, only_here, expires_at, now);
        let sent = Sent {
            owed,
            expires_at,
            kept,
        };
        self.outbox.push(publish, sent);
    }

    /// A connection opened: what is unfinished goes on there. Gives the filters that the broker's session should give up.
    pub(super) fn connect(&mut self, granted: &Granted, now: Instant) -> Vec<TopicFilter> {
        let present = granted.session_present;
        let again = self.inbox.connect(present);
        self.ends.withdraw(&again);
        if !present {
            // The broker has forgotten that it had them, and we know no more of them than their identifiers.
            let unknown = self.outbox.discard(Sent::is_unknown);
            for kept in unknown.into_iter().filter_map(|sent| sent.kept) {
                self.record.finished(&kept);
            }
        }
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
        if !present || self.broker.retain_sync || !granted.version.is_v5() {
            self.retained.begin(now);
        }
        self.metrics.window(granted.send_window);
        let wanted = self.subscriptions.filters();
        self.record.subscribe(wanted, present)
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
