//! Sends a session the newest value of each retained topic that it has missed.
//!
//! Like a replay, this uses the session's queue only while it is less than half full.

use std::sync::Arc;

use tokio::time::Instant;

use super::{RetainedCursor, Router, for_each_copy, merged_copy};
use crate::broker::session::Session;
use crate::broker::session::message::Message;
use crate::broker::session::replay::WalkStatus;
use crate::codec::{TopicFilter, TopicName};

/// The most missed topics that one call looks up.
const MAX_BATCH: usize = 100;

impl Router {
    /// Queues up to one batch of the values that `session` has missed. Returns whether it should be
    /// called again immediately.
    pub(crate) fn resend_missed(&self, session: &Session, now: Instant) -> bool {
        for _ in 0..MAX_BATCH {
            let next = session.outbound().missed().and_then(|missed| missed.pop());
            let Some((topic, missed_at)) = next else {
                return self.scan_missed(session, now);
            };
            if !self.resend_topic(session, &topic, missed_at, now) {
                return false;
            }
        }
        true
    }

    /// Returns `false` if the queue has no room. The topic then counts as missed again.
    fn resend_topic(
        &self,
        session: &Session,
        topic: &TopicName,
        missed_at: Instant,
        now: Instant,
    ) -> bool {
        let resend = |message: &Arc<Message>| {
            // A newer value was queued, or has been recorded as missed itself.
            let is_done = message.received_at() > missed_at || self.resend(session, message);
            if !is_done {
                session.outbound().miss(message);
            }
            is_done
        };
        self.retained.with_value(topic, now, resend).unwrap_or(true)
    }

    /// Continues the search through all values, for a session that had no memory for its list.
    fn scan_missed(&self, session: &Session, now: Instant) -> bool {
        let scan = session.outbound().missed().and_then(|missed| missed.scan());
        let (Some((since, after)), Ok(all)) = (scan, TopicFilter::parse("#")) else {
            return false;
        };
        let mut cursor = RetainedCursor::new(&all);
        cursor.after = after;
        let status = self.retained.walk(&all, &mut cursor, now, |message, _| {
            message.received_at() < since || self.resend(session, message)
        });
        let checked = match status {
            WalkStatus::End => None,
            WalkStatus::More | WalkStatus::Full if cursor.after.is_some() => cursor.after,
            WalkStatus::More | WalkStatus::Full => return false,
        };
        if let Some(missed) = session.outbound().missed() {
            missed.advance_scan(checked);
        }
        status == WalkStatus::More
    }

    /// Queues `message` for the subscriptions that the session has now. Returns `false` if the queue
    /// has no room.
    fn resend(&self, session: &Session, message: &Arc<Message>) -> bool {
        let trie = self.trie.load();
        let subscriptions = trie.matches_of(message.topic().as_bytes(), session.number());
        let mut is_first = true;
        let mut has_room = true;
        for_each_copy(&subscriptions, |subscriptions| {
            let Some((first, others)) = subscriptions.split_first() else {
                return;
            };
            if has_room && let Some(copy) = merged_copy(Arc::clone(message), first, others.iter()) {
                let queued = session.try_enqueue(copy, |outbound, copy| {
                    !is_first || outbound.has_room(copy.qos, message.cost())
                });
                // A retry would repeat the copies that are queued.
                has_room = queued.is_ok() || !is_first;
                is_first = false;
            }
        });
        has_room
    }
}
