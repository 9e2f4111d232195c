//! The protocol between two shards.

use serde::{Deserialize, Serialize};

use crate::broker::cluster::remote::ConfirmedFilters;
use crate::broker::cluster::{ForwardResult, PublishFrame};
use crate::broker::store::rows::MessageRow;

pub(super) const VERSION: u64 = 4;

/// A frame from the shard that has opened the channel.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum SenderFrame<'a> {
    /// Asks for a `Pong`. This is also the first frame.
    Ping {
        /// Changes when the sequence numbers start again.
        id: u64,
        /// Changes when the sender has lost its store. Only numbers of one series are comparable.
        #[serde(default)]
        series: u64,
        /// The last filters of the receiver that the sender has read.
        confirmed: ConfirmedFilters,
    },
    Publish(Box<PublishFrame<'a>>),
}

/// A frame from the shard that has accepted the channel.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ReceiverFrame<'a> {
    /// A sign of life, and whether the receiver's store is full.
    Pong(bool),
    /// The receiver has appended to the filter log. The value is its clock for retained messages.
    FiltersChanged(u64),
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
