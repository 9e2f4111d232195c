//! The sources and sinks for clients of the AMQP 1.0 listener.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `incoming` | pushes the messages of a client into routes |
//! | `outgoing`, `unsettled`, `copies` | delivers the messages of routes to clients |
//! | `requests` | matches the replies of clients to requests |

mod copies;
mod incoming;
mod outgoing;
mod requests;
mod unsettled;

pub(crate) use copies::{ByteBudget, CopyReceiver, SubjectFilter};
pub(crate) use incoming::{IncomingAddress, IncomingLinks, SenderInfo};
pub(crate) use outgoing::OutgoingAddress;
pub(crate) use requests::PendingRequests;
pub(crate) use unsettled::{DeliveryResult, UnsettledDelivery};
