//! Tracks published messages that the broker returned because they reached no queue.
//!
//! `lapin` attaches a returned message to whichever confirm arrives next. With two confirms
//! outstanding that may be the wrong one, so a delivered message would count as lost and vice
//! versa. Instead, the frame sanitizer records each `basic.return` here as it is read, which is
//! before its confirm, and the publisher looks it up by message ID and routing key.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The returned messages of one connection, shared by its stream and its channels.
#[derive(Debug, Clone, Default)]
pub(super) struct ReturnTracker(Arc<Mutex<ReturnState>>);

#[derive(Debug, Default)]
struct ReturnState {
    /// The routing key of each channel's `basic.return` whose content header has not arrived yet.
    awaiting_header: HashMap<u16, Box<[u8]>>,
    /// Returned messages by message ID. Messages with the same ID and routing key are
    /// indistinguishable.
    returned: HashMap<Box<[u8]>, Vec<ReturnedMessage>>,
}

#[derive(Debug, PartialEq, Eq)]
struct ReturnedMessage {
    channel: u16,
    routing_key: Box<[u8]>,
}

impl ReturnTracker {
    /// Records a `basic.return` method. Its content header follows on the same channel.
    pub(super) fn record_return(&self, channel: u16, routing_key: &[u8]) {
        self.0
            .lock()
            .awaiting_header
            .insert(channel, routing_key.into());
    }

    /// Records a content header, which completes a pending `basic.return` on its channel.
    pub(super) fn record_header(&self, channel: u16, message_id: &[u8]) {
        let mut state = self.0.lock();
        if let Some(routing_key) = state.awaiting_header.remove(&channel) {
            let returned = ReturnedMessage {
                channel,
                routing_key,
            };
            state
                .returned
                .entry(message_id.into())
                .or_default()
                .push(returned);
        }
    }

    /// Returns whether the given message was returned, and removes its record.
    pub(super) fn take(&self, channel: u16, routing_key: &str, message_id: &str) -> bool {
        let mut state = self.0.lock();
        let Some(entries) = state.returned.get_mut(message_id.as_bytes()) else {
            return false;
        };
        let found = entries.iter().position(|entry| {
            entry.channel == channel && *entry.routing_key == *routing_key.as_bytes()
        });
        if let Some(index) = found {
            entries.swap_remove(index);
        }
        if entries.is_empty() {
            state.returned.remove(message_id.as_bytes());
        }
        found.is_some()
    }

    /// Removes all records of a closed channel.
    pub(super) fn clear_channel(&self, channel: u16) {
        let mut state = self.0.lock();
        state.awaiting_header.remove(&channel);
        state.returned.retain(|_, entries| {
            entries.retain(|entry| entry.channel != channel);
            !entries.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returned_message_is_matched_by_channel_key_and_id() {
        let returns = ReturnTracker::default();
        for (channel, key, id) in [(1, "us.new", "b"), (2, "us.new", "a")] {
            returns.record_return(channel, key.as_bytes());
            returns.record_header(channel, id.as_bytes());
        }
        returns.record_header(1, b"c");
        assert!(!returns.take(1, "eu.new", "a"), "it was delivered");
        assert!(
            !returns.take(1, "us.new", "c"),
            "that header followed no basic.return"
        );
        assert!(returns.take(1, "us.new", "b"));
        assert!(
            !returns.take(1, "us.new", "b"),
            "a record can be taken only once"
        );
        returns.clear_channel(2);
        assert!(!returns.take(2, "us.new", "a"));
        assert!(returns.0.lock().returned.is_empty());
    }
}
