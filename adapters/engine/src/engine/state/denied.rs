//! Keeps the messages of a denied topic while the dead-letter queue is full.
//!
//! A denied topic is more likely a mistake in the set-up than the fault of its messages. They
//! therefore evict no dead letters. Their key waits in the spool and is retried, while other keys
//! continue. Once the spool needs their room, the oldest are dead-lettered like any other message.

use tokio::time::Instant;

use super::key_state::{Wait, WaitCause};
use super::keys::Key;
use super::spool::MAX_SKIPPED;
use super::{RouteCore, Row};
use crate::engine::settings::DeadLetterTarget;
use crate::message::outcome::{DropCause, Outcome, Reason};

/// The number of skipped rows from which room is made, so that the spool's reader never stops.
const NEARLY_MAX_SKIPPED: usize = MAX_SKIPPED - MAX_SKIPPED / 8;

impl RouteCore {
    /// Dead-letters a message that was refused because of its topic, or makes its key wait.
    pub(super) fn handle_denial(
        &mut self,
        index: usize,
        outcome: Outcome,
        cause: DropCause,
        reason: Reason,
        now: Instant,
    ) {
        if cause != DropCause::Unroutable {
            self.denied_at = Some(now);
        }
        let entry = &self.entries[index];
        let fits = self.dead_letters.has_room(&entry.envelope);
        if fits || !self.can_keep_denied(index) || self.spool_needs_room() {
            self.end_backoff(entry.key);
            return self.reject(index, outcome, cause, reason, now);
        }
        let reason = reason.map_text(|text| format!("{text}; the dead-letter queue is full"));
        self.retry(index, Some((WaitCause::Denied, reason)), now);
    }

    /// Returns whether the spool is the place for a denied message. A queue can keep it instead, and
    /// a client can be told.
    fn can_keep_denied(&self, index: usize) -> bool {
        let settings = &self.settings;
        let entry = &self.entries[index];
        let stays_at_source = entry.row == Row::None
            && !self.relieves_sources()
            && (settings.source_is_queue || settings.refuse_when_dead_letters_full);
        settings.can_spool
            && settings.requests.is_none()
            && settings.dead_letter == DeadLetterTarget::Store
            && !self.is_expendable(&entry.envelope)
            && !stays_at_source
    }

    /// Returns whether the spool is full, or cannot pass more waiting messages to reach others.
    fn spool_needs_room(&self) -> bool {
        // The first messages of the waiting keys can use up the buffer's bytes.
        let in_memory = self.entries.len() - self.spool.spilling.len() - self.parked.queue.len();
        let has_too_many_keys =
            self.keys.table.len() >= in_memory && self.free_slots() > 0 && self.is_full();
        let blocks_reader = self.keys.skipped >= NEARLY_MAX_SKIPPED || has_too_many_keys;
        self.spool.is_failing() || (blocks_reader && self.keys.other_keys_delivering)
    }

    /// Counts the denied keys, and retries the oldest message now if its room is needed. It is given
    /// up only after another denial, because the set-up may have been repaired.
    pub(super) fn review_denied(&mut self, now: Instant) {
        let waits = self.keys.table.values().filter_map(Key::wait);
        self.keys.denied = waits.filter(|wait| wait.cause == WaitCause::Denied).count();
        if self.keys.denied > 0
            && self.spool_needs_room()
            && let Some((key_id, _)) = self.oldest_denied()
        {
            self.retry_key_now(key_id, now);
        }
    }

    /// Returns the denied key that has the oldest message.
    fn oldest_denied(&self) -> Option<(u64, &Wait)> {
        let denied = self.keys.table.iter().filter_map(|(key_id, key)| {
            let wait = key.wait().filter(|wait| wait.cause == WaitCause::Denied)?;
            Some((key.first_seq(), *key_id, wait))
        });
        let (_, key_id, wait) = denied.min_by_key(|(seq, ..)| *seq)?;
        Some((key_id, wait))
    }

    /// See [`Engine::denial`](crate::engine::Engine::denial).
    pub(crate) fn denial(&self) -> Option<Reason> {
        self.oldest_denied().map(|(_, wait)| wait.reason.clone())
    }

    /// See [`RouteStore::dead_letter_room`](crate::engine::RouteStore::dead_letter_room).
    pub(crate) const fn set_dead_letter_room(&mut self, room: Option<(usize, u64)>) {
        self.dead_letters.room = room;
    }
}
