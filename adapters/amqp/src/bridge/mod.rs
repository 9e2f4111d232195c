//! The sources and sinks that connect AMQP queues, exchanges and links to routes.
//!
//! | Module | Peer |
//! | --- | --- |
//! | `queue` | an AMQP 0-9-1 broker |
//! | `node` | an AMQP 1.0 broker |
//! | `clients` | the clients of the AMQP 1.0 listener |
//!
//! | Shared module | Purpose |
//! | --- | --- |
//! | `names` | the AMQP topic syntax and the gateway's header names |
//! | `text` | converts typed values to and from text |
//! | `stream` | the position of a source in a RabbitMQ stream |
//! | `intake` | pushes AMQP 1.0 deliveries into a route |
//! | `message` | converts AMQP 1.0 sections to and from headers |

mod names;
mod text;

mod clients;
mod intake;
mod message;
mod node;
mod queue;
mod stream;

pub(crate) use clients::{
    ByteBudget, CopyReceiver, DeliveryResult, IncomingAddress, IncomingLinks, OutgoingAddress,
    PendingRequests, SenderInfo, Settlement, UnsettledDelivery,
};
pub use names::{AMQP, reserved_routing_keys};
pub(crate) use node::{NodeReader, NodeWriter, ServeEnd, rabbitmq_queue_address};
pub(crate) use queue::{ExchangePublisher, QueueConsumer, ReplyPublisher};
