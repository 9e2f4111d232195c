//! The client of existing brokers over AMQP 0-9-1: up to two connections per broker, a channel per route. [amqp 1]
//!
//! ```text
//!  link: dial, wait, dial again ──> state: which connection there is now ──> routes (the floor above): sources, sinks
//! ```
//!
//! | File | Job |
//! | --- | --- |
//! | `config`, `addr`, `topology`, `check` | what it is told, and what it refuses |
//! | `peer` | what is asked of a broker's addresses, and how it is shown to others |
//! | `connector` | the public face: make, run |
//! | `link` | connections that follow each other |
//! | `acks` | the fewest words that settle deliveries |
//! | `value` | field values and messages |
//! | `io` | the library that speaks 0-9-1 |
//! | `metrics` | counters and state of one broker |

mod acks;
mod addr;
mod check;
mod config;
mod connector;
mod io;
mod link;
mod metrics;
mod peer;
mod topology;
mod value;

pub use addr::{BadAddr, BrokerAddr};
pub use check::{ConfigError, Refused};
pub use config::{
    Broker, BrokerTls, ConnectorConfig, ExchangeSink, Mechanism, QueueSource, Reconnect, ReplyVia,
    Secret, StreamOffset,
};
pub use connector::Connector;
pub use metrics::{BrokerMetrics, BrokerState, BrokerStatus, Ended};
pub use topology::{Binding, Bound, Declared, Exchange, Queue, QueueKind, Topology};
pub use value::{Table, Value};

pub(crate) use acks::Acks;
pub(crate) use io::{
    Answer, Channel, Confirmation, Connection, Consume, Consumer, Delivered, Fault,
};
#[cfg(feature = "amqp10")]
pub(crate) use io::{OpenError, Stream, dial};
pub(crate) use link::{Link, LinkState};
#[cfg(feature = "amqp10")]
pub(crate) use link::{Over, not_opened};
#[cfg(feature = "amqp10")]
pub(crate) use peer::{any_in_clear, sees_certificate, session};
pub(crate) use value::{NO_TEXT, Properties, Received};
