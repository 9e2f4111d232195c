//! Published messages that came back because no queue takes them.
//!
//! The library hands a returned message to whichever confirmation arrives next. As soon as two are waited for that may be the
//! wrong one: a delivered message would count as lost, and a lost one as delivered. So they are told apart here by what they
//! are, seen on their way in and therefore before the confirmation that follows them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Shared by the stream of a connection and its channels.
#[derive(Debug, Clone, Default)]
pub(super) struct Returns(Arc<Mutex<Book>>);

#[derive(Debug, Default)]
struct Book {
    /// Routing keys whose message ids follow in the next header of their channel.
    coming: HashMap<u16, Box<[u8]>>,
    /// By message ID. Messages with the same ID and routing key cannot be told apart.
    back: HashMap<Box<[u8]>, Vec<Back>>,
}

#[derive(Debug, PartialEq, Eq)]
struct Back {
    channel: u16,
    routing_key: Box<[u8]>,
}

impl Returns {
    /// A channel says that a message with this routing key comes back.
    pub(super) fn begin(&self, channel: u16, routing_key: &[u8]) {
        self.lock().coming.insert(channel, routing_key.into());
    }

    /// The header of a message came on a channel.
    pub(super) fn header(&self, channel: u16, message_id: &[u8]) {
        let mut book = self.lock();
        if let Some(routing_key) = book.coming.remove(&channel) {
            let back = Back {
                channel,
                routing_key,
            };
            book.back.entry(message_id.into()).or_default().push(back);
        }
    }

    /// Whether the message came back that was published so.
    pub(super) fn take(&self, channel: u16, routing_key: &str, message_id: &str) -> bool {
        let mut book = self.lock();
        let Some(same) = book.back.get_mut(message_id.as_bytes()) else {
            return false;
        };
        let found = same
            .iter()
            .position(|it| it.channel == channel && *it.routing_key == *routing_key.as_bytes());
        if let Some(at) = found {
            same.swap_remove(at);
        }
        if same.is_empty() {
            book.back.remove(message_id.as_bytes());
        }
        found.is_some()
    }

    /// Nobody waits for confirmations of this channel any more.
    pub(super) fn forget(&self, channel: u16) {
        let mut book = self.lock();
        book.coming.remove(&channel);
        book.back.retain(|_, same| {
            same.retain(|it| it.channel != channel);
            !same.is_empty()
        });
    }

    fn lock(&self) -> MutexGuard<'_, Book> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amqp_20_03_a_returned_message_is_told_from_its_neighbours() {
        let returns = Returns::default();
        for (channel, key, id) in [(1, "us.new", "b"), (2, "us.new", "a")] {
            returns.begin(channel, key.as_bytes());
            returns.header(channel, id.as_bytes());
        }
        returns.header(1, b"c");
        assert!(!returns.take(1, "eu.new", "a"), "it was delivered");
        assert!(
            !returns.take(1, "us.new", "c"),
            "that header followed no basic.return"
        );
        assert!(returns.take(1, "us.new", "b"));
        assert!(!returns.take(1, "us.new", "b"), "once");
        returns.forget(2);
        assert!(!returns.take(2, "us.new", "a"));
        assert!(returns.lock().back.is_empty());
    }
}
