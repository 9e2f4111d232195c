//! The position of a source in a RabbitMQ stream.
//!
//! A stream cannot requeue a message, and by default a new consumer starts at the end of the
//! stream. The source therefore requests the offset of the first message that it has not finished.
//! It recognizes a stream by the offsets of its messages.

use std::collections::BTreeMap;

use weida_bridge::AckTag;

/// The name of the header with a message's offset, and of the consumer argument that selects the
/// first offset.
pub(crate) const STREAM_OFFSET: &str = "x-stream-offset";

/// Tracks where the next consumer has to start.
#[derive(Debug, Default)]
pub(crate) struct StreamPosition {
    /// The offsets of unfinished messages. Tags increase with offsets.
    unfinished: BTreeMap<AckTag, i64>,
    /// The offset after that of the last message.
    next: Option<i64>,
}

impl StreamPosition {
    pub(crate) fn on_delivery(&mut self, tag: AckTag, offset: i64) {
        self.unfinished.insert(tag, offset);
        self.next = Some(offset.saturating_add(1));
    }

    /// Records that a message must not be read again.
    pub(crate) fn on_finished(&mut self, tag: AckTag) {
        self.unfinished.remove(&tag);
    }

    /// Returns the offset for a new consumer, or `None` if no message has had one.
    pub(crate) fn offset(&self) -> Option<i64> {
        self.unfinished.values().next().copied().or(self.next)
    }

    /// Forgets the tags of the previous consumer, and returns the [`offset`](Self::offset).
    pub(crate) fn rewind(&mut self) -> Option<i64> {
        self.next = self.offset();
        self.unfinished.clear();
        self.next
    }
}
