//! The AMQP 0-9-1 client. It has one connection for consuming and one for publishing, and a channel
//! per route.
//!
//! | Module | Job |
//! | --- | --- |
//! | `config` | the configuration tables |
//! | `adapter`, `ends`, `probe` | validation, and the interface to the gateway |
//! | `connector` | starts and stops the connections and routes |
//! | `link` | keeps one connection open |
//! | `topology` | checks and declares queues, exchanges and bindings |
//! | `acks` | combines acknowledgements |
//! | `value` | field values and message properties |
//! | `io` | wraps the `lapin` library |

mod acks;
mod adapter;
mod config;
mod connector;
mod ends;
mod io;
mod link;
mod probe;
mod topology;
mod value;

pub use adapter::Amqp091Broker;
pub use config::{
    AmqpOptions, Argument, Broker, BrokerOptions, Exchange, Mechanism, Queue, QueueBinding,
    QueueKind, ReplyMode, SinkConfig, SourceConfig, StreamOffset, TopologyMode,
};
pub use connector::{Connector, ConnectorConfig};
pub use ends::{ExchangeSink, QueueSource};
pub use topology::{Binding, Declared, Topology};
pub use value::{Table, Value};

pub(crate) use acks::Acks;
pub(crate) use io::{
    Answer, Channel, Confirmation, Connection, Consume, Consumer, Delivered, Fault,
};
pub(crate) use link::{Link, LinkState};
pub(crate) use value::{NO_TEXT, Properties, Received};
