//! The outcome of a delivery, and the acknowledgement levels that it can reach.

use bytes::Bytes;
use weida_core::PeerIdentity;

use crate::message::headers::Headers;

pub(crate) mod replies;
pub(crate) mod request_failure;

use self::replies::MoreReplies;
use self::request_failure::RequestFailure;
pub use crate::message::reason::Reason;

/// The result of delivering one message.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// The peer's transport has received every byte.
    Receipt,
    /// The next hop confirmed that it holds the message in memory.
    Accepted,
    /// The message is on stable storage, at the next hop or in the gateway's store.
    Stored,
    /// The consumer acknowledged the message after processing it.
    Processed,
    /// The reply to a request.
    Reply(Box<Reply>),
    /// The message was queued for the subscribers of a fan-out. A push without a receipt counts as
    /// one copy.
    Published {
        /// The number of copies that were queued.
        copies: usize,
        /// The number of copies that a full queue or a policy dropped. Each is counted by cause
        /// where it was dropped.
        dropped: usize,
    },
    /// The destination or a policy rejected the message.
    Refused(Refusal),
    /// The gateway dropped the message.
    Dropped(DropCause),
    /// The message was dead-lettered.
    DeadLettered(DropCause),
    /// The message did not match the route's conditions.
    Filtered,
    /// The message expired before it was delivered.
    Expired,
    /// The destination cannot accept the message now, and does not have it.
    Unavailable,
    /// The connection ended with the message in flight, so it may or may not have arrived.
    Indeterminate,
    /// The destination refused the message, and its answer does not say whether the message or the
    /// destination is at fault. Only sinks report this. The route decides from the outcomes of
    /// other messages, as `docs/guides/delivery.md` describes.
    Uncertain,
}

impl Outcome {
    /// Returns the acknowledgement level that the message reached, if any.
    ///
    /// A reply reaches at least `Receipt`, or the level in [`Reply::achieved`] if that is higher. A
    /// fan-out reaches `Sent` if it queued at least one copy.
    #[must_use]
    pub fn reached(&self) -> Option<Level> {
        match self {
            Self::Receipt => Some(Level::Receipt),
            Self::Accepted => Some(Level::Accepted),
            Self::Stored => Some(Level::Stored),
            Self::Processed => Some(Level::Processed),
            Self::Reply(reply) => Some(
                reply
                    .achieved
                    .map_or(Level::Receipt, |level| level.max(Level::Receipt)),
            ),
            Self::Published { copies: 0, .. } => None,
            Self::Published { .. } => Some(Level::Sent),
            Self::Refused(_)
            | Self::Dropped(_)
            | Self::DeadLettered(_)
            | Self::Filtered
            | Self::Expired
            | Self::Unavailable
            | Self::Indeterminate
            | Self::Uncertain => None,
        }
    }

    /// Returns whether a fan-out had no subscribers. This is false if it dropped a copy.
    #[must_use]
    pub const fn had_no_subscribers(&self) -> bool {
        matches!(
            self,
            Self::Published {
                copies: 0,
                dropped: 0
            } | Self::Dropped(DropCause::NoSubscriber)
        )
    }
}

/// The reply to a request.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Reply {
    /// The payload.
    pub payload: Bytes,
    /// The media type that the responder set.
    pub content_type: Option<Box<str>>,
    /// The headers, and the properties that only one protocol has.
    pub headers: Headers,
    /// Set if the responder reports an error, which its headers and payload describe. A requester
    /// that cannot receive them gets only this code.
    pub failure: Option<RequestFailure>,
    /// The replies that follow this one. See
    /// [`Envelope::accepts_several_replies`](crate::Envelope::accepts_several_replies).
    pub more: MoreReplies,
    /// The level that the responder reported for the request.
    pub achieved: Option<Level>,
    /// The authenticated weida peer that replied. `None` for other protocols.
    pub peer: Option<PeerIdentity>,
}

/// An acknowledgement level, ordered from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Level {
    /// The message was passed to the transport, or to the queues of a fan-out.
    Sent,
    /// The next transport or server confirmed receipt.
    Receipt,
    /// The next hop holds the message in memory.
    Accepted,
    /// The next hop has the message on stable storage.
    Stored,
    /// The consumer has processed the message.
    Processed,
}

impl Level {
    /// Returns the name used in configuration, logs and headers.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Sent => "sent",
            Self::Receipt => "receipt",
            Self::Accepted => "accepted",
            Self::Stored => "stored",
            Self::Processed => "processed",
        }
    }
}

/// The reason why a message was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// The destination's application or policy rejected it.
    Rejected,
    /// The destination has no such path or name.
    UnknownEndpoint,
    /// The destination does not support the operation.
    Unsupported,
    /// A limit of the destination was exceeded. Contains the destination's error text, if any.
    LimitExceeded(Option<String>),
    /// The gateway's own ACL denies it. This is never used for a destination's ACL.
    NotAuthorized,
    /// The route is full and its overflow policy is `reject`.
    QueueFull,
    /// The message exceeds the size limit of the route or the destination.
    TooLarge,
    /// The name cannot be mapped to the destination.
    BadName,
    /// The rate limit of an ACL rule or a route was exceeded.
    RateLimited,
}

impl Refusal {
    /// Returns the cause under which the message is counted.
    #[must_use]
    pub const fn cause(&self) -> DropCause {
        match self {
            Self::Rejected | Self::LimitExceeded(_) => DropCause::RefusedByDestination,
            Self::UnknownEndpoint | Self::Unsupported => DropCause::Unroutable,
            Self::NotAuthorized => DropCause::NotAuthorized,
            Self::QueueFull => DropCause::QueueFull,
            Self::TooLarge => DropCause::TooLarge,
            Self::BadName => DropCause::BadName,
            Self::RateLimited => DropCause::RateLimited,
        }
    }
}

/// Declares [`DropCause`] together with its labels, so that the two cannot diverge.
macro_rules! drop_causes {
    ($($(#[$doc:meta])* $variant:ident = $label:literal),+ $(,)?) => {
        /// The reason why a message was dropped or dead-lettered.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum DropCause {
            $($(#[$doc])* $variant),+
        }

        impl DropCause {
            /// All causes, such that `ALL[cause.index()] == cause`.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// Returns the value of the metric label `cause`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $label),+
                }
            }
        }
    };
}

drop_causes! {
    /// A queue was full, and its overflow policy drops messages.
    QueueFull = "queue_full",
    /// A rate limit was exceeded.
    RateLimited = "rate_limited",
    /// The message exceeds the size limit of the route or the destination.
    TooLarge = "too_large",
    /// The name is empty, is not text, or contains wildcards.
    BadName = "bad_name",
    /// The name is too long for the destination.
    NameTooLong = "name_too_long",
    /// The payload cannot be decoded or converted.
    BadPayload = "bad_payload",
    /// The destination has no matching path, queue or stream.
    Unroutable = "unroutable",
    /// The destination rejected the message permanently.
    RefusedByDestination = "refused_by_destination",
    /// The ACL of the gateway or of the destination denies the message.
    NotAuthorized = "not_authorized",
    /// The route's timeout elapsed. A message that reaches its own expiry time is not counted as
    /// dropped.
    Expired = "expired",
    /// The route's last allowed attempt failed.
    AttemptsExhausted = "attempts_exhausted",
    /// The message has passed its route before, or has passed too many routes.
    Loop = "loop",
    /// A fan-out had no subscribers.
    NoSubscriber = "no_subscriber",
    /// A QoS 0 message was addressed to a disconnected session.
    Qos0Disconnected = "qos0_disconnected",
    /// The headers exceed the size limit.
    HeadersTooLarge = "meta_too_large",
    /// The store is full.
    StoreFull = "store_full",
    /// The process stopped before the message was delivered.
    Shutdown = "shutdown",
    /// An internal error occurred.
    Internal = "internal",
}

impl DropCause {
    /// Returns the position in [`DropCause::ALL`], for indexing counters.
    #[must_use]
    pub const fn index(self) -> usize {
        self as usize
    }
}

impl std::fmt::Display for DropCause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests;
