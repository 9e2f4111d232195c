//! What a route does for one message. [`engine::terms`](crate::engine::terms) decides it.

use super::policy::{DeadLetterTarget, Ordering, Overflow, Unroutable};

/// What a route does for a message, and with one that it cannot deliver.
///
/// The engine, the sinks and the store read this, and combine no settings of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Terms {
    /// Whether the message is kept and resent.
    pub guarantee: Guarantee,
    /// The class in which the route keeps the message, which decides its share of the spool.
    pub kept_as: Keeps,
    /// Whether the message is a tick, which the next one replaces.
    pub is_tick: bool,
    /// The ordering that the message needs, if that is stricter than the route's.
    pub min_ordering: Ordering,
    /// What happens to the message while the route is full.
    pub overflow: Overflow,
    /// What happens to the message if nothing reads it.
    pub on_unroutable: Unroutable,
    /// Whether `on_unroutable` comes from a key, and not from a default.
    pub is_unroutable_configured: bool,
    /// What happens to the message if it is rejected.
    pub dead_letter: DeadLetterTarget,
    /// Set if the message has come through a path.
    pub from_writer: Option<WriterKeys>,
}

impl Terms {
    /// The terms of a message that has not entered a route.
    pub const NONE: Self = Self {
        guarantee: Guarantee::BestEffort,
        kept_as: Keeps::Acknowledged,
        is_tick: false,
        min_ordering: Ordering::None,
        overflow: Overflow::Block,
        on_unroutable: Unroutable::Filter,
        is_unroutable_configured: false,
        dead_letter: DeadLetterTarget::Discard,
        from_writer: None,
    };

    /// Returns the guarantee that outlasts a change of the route's source, if the route must not lose
    /// the message.
    #[must_use]
    pub const fn lasting_guarantee(&self) -> Option<Guarantee> {
        if self.guarantee.is_kept() && !self.is_tick && !self.overflow.drops() {
            Some(self.guarantee)
        } else {
            None
        }
    }

    /// Returns whether the message has come through a path, and must not be discarded for lack of a
    /// subscriber. A sink's own settings do not show that, because the writer may be gone.
    #[must_use]
    pub const fn needs_subscriber(&self) -> bool {
        self.from_writer.is_some() && self.guarantee.is_kept() && self.on_unroutable.keeps_message()
    }
}

/// The keys of a path's writer that stay with its message. Stores write the fields in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WriterKeys {
    /// The key `on_unroutable`.
    pub on_unroutable: Option<Unroutable>,
    /// The key `ordering`.
    pub ordering: Ordering,
}

/// What a route does so that a message arrives, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// The sender waits for a reply. The request is never spooled, and has retries of its own.
    Request,
    /// Like `AtMostOnce`, because the sender has chosen that. The message is never dead-lettered.
    BestEffort,
    /// The route would rather lose the message in a restart than send it twice.
    AtMostOnce,
    /// The route keeps the message until it is sent, and does not resend it.
    UntilSent,
    /// The route keeps the message until the destination confirms it, and resends it if in doubt.
    AtLeastOnce,
}

impl Guarantee {
    /// Returns whether a message that may have arrived is sent again.
    #[must_use]
    pub const fn resends(self) -> bool {
        matches!(self, Self::AtLeastOnce)
    }

    /// Returns whether a message that has not been sent outlasts a crash, at its source or on disk.
    #[must_use]
    pub const fn is_kept(self) -> bool {
        matches!(self, Self::AtLeastOnce | Self::UntilSent)
    }
}

/// The messages that a route keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keeps {
    /// Those whose sender relies on the route.
    Acknowledged,
    /// Also those that have arrived without an acknowledgement, from a source with this maximum wait.
    /// They never hold up the others: they are a sender of their own, they take at most half of what
    /// everything else leaves of the store, and their dead letters are evicted first.
    WhileRoom(MaxWait),
    /// Also those that have arrived without an acknowledgement, exactly like the others.
    All,
}

/// How long a source without acknowledgements can wait for a full route before it loses messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaxWait {
    /// It cannot wait, like a NATS subscription.
    None,
    /// It can pause for a burst, like the connection to an MQTT broker.
    Brief,
    /// Its senders slow down while the route takes some of their messages, like MQTT clients.
    WhileMoving,
    /// Its senders wait for as long as it takes, like those of a ZeroMQ PULL socket.
    Unlimited,
}
