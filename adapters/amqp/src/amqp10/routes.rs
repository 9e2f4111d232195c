//! Connects AMQP 1.0 links to routes.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `listener` | the source or the sink behind each address of a listener |
//! | `client` | the source and the sink of a route at a broker |
//! | `intake`, `mapping` | convert between messages and envelopes |
//! | `wildcard` | the topics of messages from an address with wildcards |

pub(crate) mod client;
pub(crate) mod intake;
pub(crate) mod listener;
pub(crate) mod mapping;
pub(crate) mod wildcard;

/// What orders the messages that arrive over AMQP 1.0.
pub(crate) const ORDERING_UNIT: &str = "message group, or else per topic";
