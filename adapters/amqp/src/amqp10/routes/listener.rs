//! The sources and sinks for clients of the AMQP 1.0 listener.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `source` | pushes the messages of a client into routes |
//! | `sink`, `unsettled`, `copies` | delivers the messages of routes to clients |
//! | `temporary` | holds the replies for clients |
//! | `requests` | matches the replies of clients to requests |

mod copies;
mod requests;
mod sink;
mod source;
mod temporary;
mod unsettled;

pub(crate) use copies::{ByteBudget, CopyReceiver, SubjectFilter};
pub(crate) use requests::{PendingRequests, address_request, complete_request};
pub(crate) use sink::OutgoingAddress;
pub(crate) use source::{IncomingAddress, IncomingLinks, SenderInfo};
pub(crate) use temporary::{TemporaryQueue, TemporaryQueues};
pub(crate) use unsettled::{DeliveryResult, Subscriber, SubscriberBudget, UnsettledDelivery};
