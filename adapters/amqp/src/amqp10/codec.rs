//! Encodes and decodes AMQP 1.0 frames and types. The codec performs no I/O, and its allocations
//! are bounded by the size of its input.
//!
//! ```text
//!  bytes --frame--> body --performative--> performative, payload --message--> sections
//! ```
//!
//! | Module | Contents |
//! | --- | --- |
//! | `frame` | protocol headers and frames |
//! | `reader`, `writer` | primitive types and composite field lists |
//! | `value` | dynamically typed values, for maps that are forwarded |
//! | `open`, `session`, `link`, `transfer` | the nine performatives |
//! | `terminus` | sources and targets |
//! | `outcome` | delivery states |
//! | `sasl` | SASL frames |
//! | `message` | message sections |
//! | `error` | error conditions and decode errors |
//!
//! `docs/internals/design.md#amqp` explains why this is not a third-party library.

#![warn(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::cast_possible_truncation
)]

mod decode_error;
mod error;
mod frame;
#[doc(hidden)]
pub mod fuzzing;
mod link;
mod message;
mod open;
mod outcome;
mod performative;
mod reader;
mod sasl;
mod session;
mod terminus;
mod transfer;
mod value;
mod writer;

pub use self::decode_error::DecodeError;
pub use error::{Condition, ErrorBody};
pub use frame::{
    Decoded, Frame, FrameError, FrameKind, ProtocolHeader, decode_frame, encode_empty,
};
pub use link::{Attach, Detach, ReceiverSettleMode, Role, SenderSettleMode};
pub use message::{Message, MessageHeader, MessageProperties, Section, split_values};
pub use open::Open;
pub use outcome::DeliveryState;
pub use performative::Performative;
pub use sasl::{SaslCode, SaslFrame};
pub use session::{Begin, Flow};
pub use terminus::{ExpiryPolicy, Source, Target};
pub use transfer::{Disposition, Transfer};
pub use value::Value;
