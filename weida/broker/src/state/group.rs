//! A position in a queue's log: that of a plain queue's consumers, or of one durable subscription.
//!
//! ```text
//! sequence numbers:  ... 41 42 43 44 45 | 46 47 48 49 | 50 51
//!                    settled, `ready` or  ^ cursor      not committed
//!                    at a consumer        held if they match the filter
//! ```
//!
//! So a group needs no memory for its backlog.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weida_core::{Fingerprint, filter};

use super::log::{Log, Row};
use super::{ConsumerKey, GroupId, QueueLimits, UNCLAIMED_GROUP};
use crate::codec::Codec;

pub(super) struct Group {
    pub(super) id: GroupId,
    /// `None` for the group of a plain queue.
    pub(super) owner: Option<Owner>,
    /// Each filter with the first sequence number to which it applies, oldest first.
    pub(super) filters: Vec<(u64, String)>,
    pub(super) cursor: u64,
    /// The messages below `cursor` that wait for a consumer.
    pub(super) ready: BTreeSet<u64>,
    /// The messages below `cursor` that are being dead-lettered because the group is full.
    pub(super) overflowing: BTreeSet<u64>,
    /// The failed deliveries of the messages that had any.
    pub(super) failures: HashMap<u64, Failures>,
    /// The number of messages that consumers have processed.
    pub(super) successes: u64,
    /// No message from this sequence number on has been processed.
    pub(super) processed_end: u64,
    /// The last message that was processed while another had failed, and its topic.
    pub(super) last_processed: Option<(u64, Arc<str>)>,
    /// The requeued messages that have not been delivered again, by the end of their backoff.
    pub(super) retries: BTreeSet<(Instant, u64)>,
    /// The backoffs up to this time have ended.
    pub(super) retry_clock: Instant,
    /// Whether the last delivery was one of `retries`.
    pub(super) has_just_retried: bool,
    /// The consumers, in the order in which they get the next messages.
    pub(super) consumers: VecDeque<ConsumerKey>,
    /// The number and size of all messages that the group holds.
    pub(super) messages: u64,
    pub(super) bytes: u64,
    /// When a consumer last attached or settled a message, or the group was last empty.
    pub(super) active_at: Instant,
    /// Whether a message was settled, or the group was empty, since a consumer last attached.
    /// Otherwise attaching does not count as activity.
    pub(super) has_progressed: bool,
    pub(super) dropped: u64,
    pub(super) expired: u64,
    pub(super) overflowed: u64,
    /// The number of missed messages that the consumer has not confirmed knowing of.
    pub(super) missed: u64,
    /// The message whose delivery reports a part of `missed`, and that part.
    pub(super) missed_notice: Option<(u64, u64)>,
}

/// The identity and lifetime of a durable subscription.
pub(super) struct Owner {
    pub(super) key: Fingerprint,
    pub(super) name: String,
    /// See [`LocalConsumer::peer_name`](crate::LocalConsumer::peer_name).
    pub(super) peer_name: Option<String>,
    /// How long the subscription has had no consumer.
    pub(super) absent: Duration,
    /// The value of `absent` in the store.
    pub(super) saved_absent: Duration,
    /// Whether the name and the current filter are synced.
    pub(super) is_synced: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Failures {
    pub(super) requeues: Option<Requeues>,
    /// How often the message was delivered again.
    pub(super) redeliveries: u64,
    /// How often the message's header was too large for a consumer.
    pub(super) misfits: u32,
    /// How often a connection ended with the message in flight.
    pub(super) losses: u32,
    /// The group's number of successes at the latest loss.
    pub(super) successes_at_loss: u64,
}

/// The requeues of one message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requeues {
    /// The first one, and those that followed the success of another message.
    pub(super) attempts: u32,
    /// The group's number of successes at the latest one.
    pub(super) successes: u64,
    pub(super) first_at: Instant,
    /// When the latest attempt failed.
    pub(super) attempted_at: Instant,
    /// How long the message has failed while others succeeded.
    pub(super) failing_for: Duration,
    /// The latest backoff, and its end.
    pub(super) backoff: Duration,
    pub(super) retry_at: Instant,
    /// Whether it no longer holds back the later messages of its topic.
    pub(super) is_overtaken: bool,
}

impl Group {
    pub(super) fn new(id: GroupId, now: Instant) -> Self {
        Self {
            id,
            owner: None,
            filters: vec![(0, String::new())],
            cursor: 0,
            ready: BTreeSet::new(),
            overflowing: BTreeSet::new(),
            failures: HashMap::new(),
            successes: 0,
            processed_end: 0,
            last_processed: None,
            retries: BTreeSet::new(),
            retry_clock: now,
            has_just_retried: false,
            consumers: VecDeque::new(),
            messages: 0,
            bytes: 0,
            active_at: now,
            has_progressed: true,
            dropped: 0,
            expired: 0,
            overflowed: 0,
            missed: 0,
            missed_notice: None,
        }
    }

    /// Returns a subscription that no key owns and no new message matches.
    pub(super) fn unclaimed(now: Instant) -> Self {
        Self {
            owner: Some(Owner {
                key: Fingerprint::from_bytes([0; 32]),
                name: "(unknown)".to_owned(),
                peer_name: None,
                absent: Duration::ZERO,
                saved_absent: Duration::ZERO,
                is_synced: false,
            }),
            filters: Vec::new(),
            ..Self::new(UNCLAIMED_GROUP, now)
        }
    }

    /// Returns whether the filter that applied when the message arrived matches its topic,
    /// or the message is meant for this group alone.
    pub(super) fn matches(&self, seq: u64, row: &Row) -> bool {
        if let Some(id) = row.subscription {
            return id == self.id;
        }
        let mut filters = self.filters.iter().rev();
        let current = filters.find(|(from, _)| *from <= seq);
        current.is_some_and(|(_, current)| filter::matches(&row.topic, current))
    }

    /// Returns whether the group holds a message, and has given it to no consumer.
    pub(super) fn is_waiting(&self, seq: u64, row: &Row) -> bool {
        self.ready.contains(&seq) || seq >= self.cursor && self.matches(seq, row)
    }

    /// Returns how many missed messages the delivery of `seq` reports.
    pub(super) fn notice_for(&mut self, seq: u64) -> u64 {
        if self.missed == 0 || self.missed_notice.is_some_and(|(other, _)| other != seq) {
            return 0;
        }
        self.missed_notice = Some((seq, self.missed));
        self.missed
    }

    pub(super) const fn is_full(&self, limits: &QueueLimits) -> bool {
        self.messages >= limits.max_messages || self.bytes >= limits.max_bytes
    }

    pub(super) fn has_consumers(&self) -> bool {
        !self.consumers.is_empty()
    }

    pub(super) fn add(&mut self, size: u32) {
        self.messages += 1;
        self.bytes += u64::from(size);
    }

    /// Counts a new message.
    pub(super) fn push(&mut self, seq: u64, size: u32, now: Instant) {
        if self.messages == 0 {
            self.cursor = seq;
            self.active_at = now;
            self.has_progressed = true;
        }
        self.add(size);
    }

    pub(super) fn remove(&mut self, seq: u64, size: u32) {
        self.messages -= 1;
        self.bytes -= u64::from(size);
        self.missed_notice.take_if(|(noticed, _)| *noticed == seq);
        if !self.failures.is_empty() {
            self.end_backoff(seq);
            self.failures.remove(&seq);
        }
    }

    /// Moves the cursor to the next committed message that the group holds, and returns it.
    pub(super) fn seek(&mut self, log: &Log<impl Codec>) -> Option<u64> {
        let mut rows = log.range(self.cursor..log.committed);
        let next = rows.find(|(seq, row)| self.matches(**seq, row));
        let next = next.map(|(seq, _)| *seq);
        self.cursor = next.unwrap_or_else(|| self.cursor.max(log.committed));
        next
    }

    /// Returns the message that [`take_oldest`](Self::take_oldest) would take.
    pub(super) fn oldest(&mut self, log: &Log<impl Codec>) -> Option<u64> {
        self.ready.first().copied().or_else(|| self.seek(log))
    }

    /// Takes the oldest committed message that no consumer holds.
    pub(super) fn take_oldest(&mut self, log: &Log<impl Codec>) -> Option<u64> {
        self.ready.pop_first().or_else(|| {
            let seq = self.seek(log)?;
            self.cursor = seq + 1;
            Some(seq)
        })
    }

    /// Returns the oldest waiting message that matches a consumer's `filter`, and leaves it in
    /// `ready`. No message below `from` matches, and `from` advances.
    pub(super) fn peek(
        &mut self,
        log: &Log<impl Codec>,
        filter: &str,
        from: &mut u64,
    ) -> Option<u64> {
        let is_wanted = |seq: u64| log.matches(seq, filter);
        let mut next = self
            .ready
            .range(*from..)
            .copied()
            .find(|seq| is_wanted(*seq));
        while next.is_none()
            && let Some(seq) = self.seek(log)
        {
            self.cursor = seq + 1;
            self.ready.insert(seq);
            next = is_wanted(seq).then_some(seq);
        }
        *from = next.unwrap_or(self.cursor);
        next
    }
}
