//! Routes: between queues, exchanges and links on one side and weida on the other. Floor 5.
//!
//! | Folder | The other side |
//! | --- | --- |
//! | `queue` | a broker over 0-9-1 |
//! | `node` | a broker over 1.0 |
//! | `clients` | whoever dials our 1.0 listener |
//!
//! | File | What they share |
//! | --- | --- |
//! | `names` | the AMQP name space, header names of ours |
//! | `text` | typed values as text and back |
//! | `stream` | the position of a source in a RabbitMQ stream |
//! | `intake` | 1.0 deliveries into their route |
//! | `message` | sections of a 1.0 message to metadata and back |

mod names;
mod text;

mod clients;
mod intake;
mod message;
mod node;
mod queue;
mod stream;

pub(crate) use clients::{
    Budget, Copies, Inlet, Inlets, Outflow, Owed, Questions, Said, Sender, Settled,
};
pub use names::{AMQP, reserved_routing_keys};
pub(crate) use node::{NodeReader, NodeWriter, Served, rabbitmq_queue_address};
pub(crate) use queue::{SidePublisher, Sink, Source};
