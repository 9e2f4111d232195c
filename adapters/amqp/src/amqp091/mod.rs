//! The AMQP 0-9-1 client. It has one connection for consuming and one for publishing, and a channel
//! per route.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `config` | the configuration tables |
//! | `adapter`, `endpoints`, `probe` | validation, and the interface to the gateway |
//! | `connector` | starts and stops the connections and routes |
//! | `managed_connection` | keeps one connection open |
//! | `routes` | the source and the sink of a route |
//! | `topology` | checks and declares queues, exchanges and bindings |
//! | `acks` | batches acknowledgements |
//! | `value` | field values and message properties |
//! | `io` | wraps the `lapin` library |

mod acks;
mod adapter;
mod config;
mod connector;
mod endpoints;
mod io;
mod managed_connection;
mod probe;
mod routes;
mod topology;
mod value;

pub use adapter::Amqp091Broker;
pub use config::{
    AmqpOptions, Broker, BrokerOptions, Exchange, Mechanism, Queue, QueueBinding, QueueKind,
    ReplyMode, SinkConfig, SourceConfig, TopologyMode,
};
pub use connector::{Connector, ConnectorConfig};
pub use endpoints::{ExchangeSink, QueueSource};
pub use topology::{Binding, Declarations, Topology};
pub use value::{Table, Value};

pub(crate) use acks::AckBatcher;
pub(crate) use io::{
    Channel, ChannelDelivery, ClientError, Connection, ConsumeOptions, Consumer, PublishResult,
    PublisherConfirm,
};
pub(crate) use managed_connection::{ConnectionSnapshot, ManagedConnection};
pub(crate) use value::{DeliveryMode, INVALID_UTF8_MARKER, Properties, ReceivedMessage};
