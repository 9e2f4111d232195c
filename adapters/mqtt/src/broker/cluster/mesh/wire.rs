//! The protocol between two shards.

use serde::{Deserialize, Serialize};

use crate::broker::cluster::{ForwardResult, PublishFrame};
use crate::broker::store::rows::MessageRow;

pub(super) const VERSION: u8 = 2;

/// A frame from the shard that has opened the channel.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum SenderFrame<'a> {
    /// The first frame.
    Hello {
        shard: usize,
        epoch: u64,
        /// Changes when the sequence numbers start again.
        id: u64,
    },
    Publish(Box<PublishFrame<'a>>),
    /// The sender has read the filters up to this version.
    Confirm(u64),
    /// Asks for a `Pong`.
    Ping,
}

/// A frame from the shard that has accepted the channel.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ReceiverFrame<'a> {
    /// A sign of life, and whether the receiver's store is full. This is also the first frame.
    Pong(bool),
    /// The version of the filters that is in the log, and the clock for retained messages.
    Version(u64, u64),
    /// The result of the message with this sequence number.
    Result(u64, ForwardResult),
    /// The result of a request.
    Reply(u64, Box<MessageRow<'a>>),
    /// The copies of this message are stored, but their subscribers are slow. Its result follows.
    Slow(u64),
    /// Only these sessions have this message, and they have stalled. Its result follows.
    Stalled(u64, Vec<u64>),
    /// A message that had no subscriber, or one with a full queue, may be deliverable now.
    Retry,
}
