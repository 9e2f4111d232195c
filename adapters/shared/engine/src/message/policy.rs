//! The values of the route keys that are part of a message's [terms](crate::Terms). Stores write the
//! position of a variant, so add new ones at the end.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Which messages keep their order.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Ordering {
    /// Nothing beyond the default: the messages of a key are sent in order, and may be pipelined.
    #[default]
    None,
    /// Where the destination could reorder them, each message waits for the confirmation of the
    /// previous one of its key. That costs a round trip per message.
    PerKey,
    /// Like `per-key`, with one key for all messages.
    Total,
}

/// The policy for a message that has no subscriber.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Unroutable {
    /// The message stays queued until there is a subscriber.
    Retry,
    /// The message is dead-lettered.
    DeadLetter,
    /// The message is discarded. It counts as filtered, not as a loss.
    Drop,
    /// The message is counted as filtered, which is normal for publish/subscribe. A message that
    /// was spooled or already sent to a subscriber waits instead.
    #[serde(skip)]
    Filter,
}

impl Unroutable {
    /// Returns whether every message stays in the route or in its dead-letter queue.
    #[must_use]
    pub const fn keeps_message(self) -> bool {
        matches!(self, Self::Retry | Self::DeadLetter)
    }
}

/// The policy for a message that arrives while the route is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Overflow {
    /// The message stays queued at the source.
    Block,
    /// The message is rejected.
    Reject,
    /// The new message is dropped.
    DropNewest,
    /// The oldest queued message is dropped.
    DropOldest,
    /// The message is written to the spool, as is any message that is not delivered promptly.
    Spill,
}

impl Overflow {
    /// Returns whether a full route drops messages.
    #[must_use]
    pub const fn drops(self) -> bool {
        matches!(self, Self::DropNewest | Self::DropOldest)
    }
}

/// The destination of rejected messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterTarget {
    /// Write the message to [`RouteStore::dead_letter`](crate::engine::RouteStore::dead_letter).
    Store,
    /// Reject the message to its source. If that source is gone, the message goes to the store.
    Source,
    /// Stop the route until an operator resumes it.
    Stop,
    /// Count the message as dropped and reject it to its source.
    Discard,
}
