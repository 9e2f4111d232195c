//! Divides the route's buffer between senders, and between the backlog and the messages that pass it.
//!
//! | Party | May hold |
//! | --- | --- |
//! | a site or a client | three times the room that is free, so three quarters if it is alone |
//! | the messages that pass the backlog | half of the bytes, and they use no slots |
//! | the backlog | all slots, and three quarters of the bytes while the sink has work |

use super::RouteCore;
use super::sender::Sender;
use crate::engine::settings::Overflow;

/// A sender may hold this many times the room that is still free.
pub(super) const SHARE_OF_FREE: usize = 3;
const PASSING_DIVISOR: usize = 2;
const RESERVE_DIVISOR: usize = 4;

impl RouteCore {
    /// Returns how many messages fit into an empty buffer.
    pub(super) fn slots(&self) -> usize {
        let settings = &self.settings;
        let slots = settings
            .buffer_messages
            .saturating_add(settings.max_in_flight);
        slots.min(self.controls.memory_limit.unwrap_or(usize::MAX))
    }

    /// Returns the number of messages that count toward the buffer.
    pub(super) fn used_slots(&self) -> usize {
        let used = self.entries.len() - self.spool.arriving().0 - self.window.exempt_count();
        (used - self.reports.held.len()).saturating_sub(self.entries.passing().0)
    }

    /// Returns the size of the entries that count toward the buffer.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.entries.bytes() + self.open_requests.bytes()
            - self.spool.arriving().1
            - self.window.exempt_bytes()
            - self.reports.held_bytes
    }

    pub(super) fn has_capacity(&self, size: usize) -> bool {
        let bytes = self.buffered_bytes();
        // An empty route admits a message of any size, which would otherwise wait forever.
        let is_empty = bytes <= self.entries.passing().1;
        self.used_slots() < self.slots() && (is_empty || bytes + size <= self.settings.buffer_bytes)
    }

    /// Returns the bytes that the backlog may still take.
    pub(super) fn room_for_backlog(&self) -> usize {
        let buffer = self.settings.buffer_bytes;
        let free = buffer.saturating_sub(self.buffered_bytes());
        if self.settings.spool.takes_late() && !self.is_sink_idle() {
            free.saturating_sub(buffer / RESERVE_DIVISOR)
        } else {
            free
        }
    }

    /// Returns whether there is room for a message that passes the backlog.
    pub(super) fn can_pass(&self, sender: Sender, size: usize) -> bool {
        let buffer = self.settings.buffer_bytes;
        let (messages, bytes) = self.entries.passing();
        let free = (buffer / PASSING_DIVISOR).saturating_sub(bytes);
        let free = free.min(buffer.saturating_sub(self.buffered_bytes()));
        let is_within_share = sender == sender.at_most_once()
            || self.entries.of_sender(sender).1 <= free.saturating_mul(SHARE_OF_FREE) + size;
        size <= free
            && is_within_share
            && messages < self.controls.memory_limit.unwrap_or(usize::MAX)
    }

    /// Returns whether a sender has to leave the rest of the buffer to the others.
    pub(super) fn exceeds_share(&self, sender: Sender) -> bool {
        let settings = &self.settings;
        // Without a spool, a share would only make the buffer of a single client smaller.
        let has_rivals = settings.spool.takes_late() || self.ready.has_several_senders();
        let has_share = sender.is_site() || (sender.is_client() && has_rivals);
        // Dropping always makes room.
        if !has_share || settings.overflow == Overflow::DropOldest {
            return false;
        }
        if self.crowding_sites.contains(&sender) {
            return true;
        }
        let free_bytes = settings.buffer_bytes.saturating_sub(self.buffered_bytes());
        let free_slots = self.slots().saturating_sub(self.used_slots());
        let max_bytes = free_bytes.saturating_mul(SHARE_OF_FREE);
        let max_messages = free_slots.saturating_mul(SHARE_OF_FREE);
        let has_many_bytes = self.buffered_bytes() > max_bytes;
        let has_many_messages = self.used_slots() > max_messages;
        if !(has_many_bytes || has_many_messages) {
            return false;
        }
        let (messages, bytes) = self.entries.of_sender(sender);
        (has_many_bytes && bytes > max_bytes) || (has_many_messages && messages > max_messages)
    }
}
