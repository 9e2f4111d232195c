//! Handles for sending and receiving messages, each on its own stream.
//!
//! A handle is the sole owner of its stream. Dropping an unfinished [`OutgoingTransfer`] resets the
//! stream, and dropping an unread [`IncomingTransfer`] stops it. A receipt means that the peer's
//! transport received all data, not that the application read it.

mod delivery;
mod exchange;
pub mod extension_keys;
mod failure;
mod incoming;
mod message;
mod meta;
mod mqtt_topic;
mod origin;
mod outgoing;

pub use delivery::Delivery;
pub use exchange::{IncomingRequest, ReplyStream};
pub use failure::TransferFailure;
pub use incoming::IncomingTransfer;
pub(crate) use message::AckListener;
#[cfg(any(feature = "blocking", feature = "tower"))]
pub(crate) use message::impl_message_accessors;
pub use message::{
    Acker, Message, MessageOutcome, OutcomeHandle, test_message, test_message_with_id,
};
pub use meta::{Gap, IncomingMeta, TransferMeta, new_trace};
pub use origin::{Claim, ClientId, ForwardedKey, Principal};
pub use outgoing::OutgoingTransfer;
