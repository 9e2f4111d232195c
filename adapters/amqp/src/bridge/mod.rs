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
//! | `message` | sections of a 1.0 message to metadata and back |
//! | `settle` | what an outcome means to a source |
//! | `patience` | how long an attempt may wait for weida |
//! | `window` | deliveries of a broker: who waits, who is on the way, what becomes of each |
//! | `outbound` | messages on their way to a broker: what they are called there, who waits for its word |

mod names;
mod patience;
mod settle;
mod text;

#[cfg(feature = "amqp10-listen")]
mod clients;
#[cfg(feature = "amqp10-listen")]
mod message;
#[cfg(feature = "amqp10")]
mod node;
#[cfg(feature = "amqp091")]
mod outbound;
#[cfg(feature = "amqp091")]
mod queue;
#[cfg(feature = "amqp091")]
mod window;

#[cfg(feature = "amqp10-listen")]
pub(crate) use clients::{
    Budget, Copies, Inlet, Inlets, Outflow, Owed, Questions, Said, Sender, Settled,
};
pub use names::{AMQP, reserved_routing_keys};
#[cfg(feature = "amqp10")]
pub(crate) use node::{NodeReader, NodeWriter, Served};
#[cfg(feature = "amqp091")]
pub(crate) use queue::{SidePublisher, Sink, Source, stores};
