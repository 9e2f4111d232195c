//! What a source states about a message. [`guarantee`](crate::engine::guarantee) derives the rest.

use serde::{Deserialize, Serialize};

use crate::message::policy::{Ordering, Unroutable};

/// What the source of a message does until the route has released it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SourceMode {
    /// It keeps the message, and sends it again unless it is acknowledged.
    Redelivers,
    /// It waits for the route, if at all, but does not send the message again.
    #[default]
    Waits,
    /// The sender expects no acknowledgement and accepts a loss, as at MQTT QoS 0.
    Unacknowledged,
    /// The message arrived without an acknowledgement, and a route keeps it nevertheless. The engine
    /// sets this.
    Adopted,
}

impl SourceMode {
    /// Returns `Redelivers` if the source keeps the message, and otherwise `Waits`.
    #[must_use]
    pub const fn redelivers_if(keeps_message: bool) -> Self {
        if keeps_message {
            Self::Redelivers
        } else {
            Self::Waits
        }
    }
}

/// How long a source without acknowledgements can wait for a full route before it loses messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// It cannot wait, like a NATS subscription.
    None,
    /// It can pause for a burst, like the connection to an MQTT broker.
    Brief,
    /// Its senders slow down while the route takes some of their messages, like MQTT clients.
    WhileMoving,
    /// Its senders wait for as long as it takes, like those of a ZeroMQ PULL socket.
    Unlimited,
}

/// The kind of source that a message came from. It matters if nothing reads the message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SourceKind {
    /// The route's plan describes the source.
    #[default]
    AsPlanned,
    /// Like `AsPlanned`, but the message was spooled only to relieve its source. It counts as one
    /// that has just arrived.
    Live,
    /// A queue, which deletes a message when it is acknowledged.
    Queue,
    /// A stream or a Kafka topic, which keeps a message that is acknowledged.
    Log,
}

/// The guarantee under which a message entered a route that reads a path.
///
/// The plan of that route follows the path's writers, which may change while the message is stored.
/// Only the route's [own keys](crate::engine::RouteSettings::own_policy) lower this guarantee.
/// Stores write the fields in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PriorGuarantee {
    /// Whether the message is sent again if in doubt. Otherwise it is kept until it is sent.
    pub resends: bool,
    /// Whether a key of its writer says to discard it if it has no subscriber, or is rejected.
    pub may_be_discarded: bool,
    /// The `on_unroutable` of its writer, if that keeps a message without a subscriber.
    pub on_unroutable: Option<Unroutable>,
    /// The `ordering` that the route had from its writers.
    pub ordering: Ordering,
}
