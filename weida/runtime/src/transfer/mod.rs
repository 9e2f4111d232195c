//! Handles for sending and receiving messages, each on its own stream.
//!
//! A handle is the sole owner of its stream. Dropping an unfinished [`OutgoingTransfer`] resets the
//! stream, and dropping an unread [`IncomingTransfer`] stops it. A receipt means that the peer's
//! transport received all data, not that the application read it.

mod delivery;
mod exchange;
mod failure;
mod incoming;
mod meta;
mod outgoing;

pub use delivery::Delivery;
pub use exchange::{IncomingRequest, ReplyStream};
pub use failure::TransferFailure;
pub use incoming::IncomingTransfer;
pub use meta::{Gap, IncomingMeta, TransferMeta, new_trace};
pub use outgoing::OutgoingTransfer;
