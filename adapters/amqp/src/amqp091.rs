//! The AMQP 0-9-1 client. It has one connection for consuming and one for publishing, and a channel
//! per route.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `config` | the configuration tables and their validation |
//! | `adapter` | the interface to the gateway; starts and stops the connections and routes |
//! | `routes` | the source and the sink of a route |
//! | `client` | connections to the broker, built on the `lapin` library |

mod adapter;
mod client;
mod config;
mod endpoints;
mod routes;

pub use adapter::Amqp091Broker;
pub use adapter::connector::{Connector, ConnectorConfig};
pub use client::topology::{Declarations, Topology};
pub use client::value::{Table, Value};
pub use config::{
    AmqpOptions, Broker, BrokerOptions, Exchange, Mechanism, Queue, QueueBinding, QueueKind,
    ReplyMode, SinkConfig, SourceConfig, TopologyMode,
};

pub use self::client::binding::Binding;
pub use self::endpoints::{ExchangeSink, QueueSource};
pub(crate) use client::managed::{ConnectionSnapshot, ManagedConnection};
pub(crate) use client::value::{DeliveryMode, INVALID_UTF8_MARKER, Properties, ReceivedMessage};
pub(crate) use client::{
    Channel, ChannelDelivery, ClientError, Connection, ConsumeOptions, Consumer, PublishResult,
    PublisherConfirm,
};
