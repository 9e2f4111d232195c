//! The events that a route's source, destination, store and operator can observe.

use std::time::Duration;

use crate::DropCause;

/// The most ordering keys, and the most senders.
pub(super) const KEYS: usize = 32;
pub(super) const SENDERS: usize = 16;

/// The position of a message in the source's queue.
pub(super) type MessageNo = usize;
/// The number of one delivery from the source. A redelivery is a new *copy* of its message.
pub(super) type CopyNo = usize;

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    Source(SourceEvent),
    Destination(DestinationEvent),
    Store(StorageEvent),
    Operator(OperatorEvent),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum SourceEvent {
    Published {
        key: usize,
        sender: usize,
        is_convertible: bool,
        is_filtered: bool,
        is_at_most_once: bool,
    },
    Offered {
        copy: CopyNo,
        message: MessageNo,
        expires_at: Option<Duration>,
        /// The end of an explicit `timeout`.
        deliver_by: Option<Duration>,
    },
    /// The route has settled a copy. The broker may not receive the settlement.
    Settled(CopyNo, Settlement),
    /// The route has asked the source to stop consuming.
    AskedToStop,
    /// The consumer is ending, and has asked for its messages back.
    Cancelled,
    /// The consumer has ended. The broker requeues its unacknowledged messages.
    Closed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Settlement {
    Acknowledged,
    Dropped,
    Expired,
    Rejected(DropCause),
    Returned,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum DestinationEvent {
    Connected(bool),
    Sent(CopyNo),
    /// A stalled consumer holds the copy, while others receive the later ones.
    SetAside(CopyNo),
    /// A consumer has the copy. Its confirmation can still be lost.
    Arrived(CopyNo),
    Answered(CopyNo, Answer),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Confirmed,
    Rejected,
    Denied,
    Full,
    NoSubscriber,
    Uncertain,
    ConnectionLost,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum StorageEvent {
    /// A write to the spool has started or ended.
    Writing(bool),
    Failed,
    Spooled(CopyNo),
    Removed(CopyNo),
    DeadLetterRequested(CopyNo, DropCause),
    DeadLetterStored(CopyNo),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum OperatorEvent {
    Configured(Deployment),
    Paused(bool),
    Reloaded,
    ShuttingDown,
    Restarted,
    /// The metrics have changed. They start at zero in each process.
    Counted {
        dropped: u64,
        unaccounted: i64,
    },
}

/// The facts about a route that decide which promises apply to it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Deployment {
    pub(super) source_is_queue: bool,
    pub(super) destination_is_broker: bool,
    pub(super) drops_oldest: bool,
    /// A number of messages that certainly fit into the buffer.
    pub(super) capacity: usize,
    pub(super) timeout: Option<Duration>,
}
