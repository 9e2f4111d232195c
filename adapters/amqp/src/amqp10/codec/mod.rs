//! AMQP 1.0 frames and types, both ways. No I/O, no clock, and no more memory than a frame has bytes. Floor 1.
//!
//! ```text
//!  bytes ──frame──> type, channel, body ──performative──> what is said, and the payload behind it ──message──> sections
//! ```
//!
//! | File | Holds |
//! | --- | --- |
//! | `frame` | protocol headers, frames |
//! | `reader`, `writer` | primitive types, lists of fields |
//! | `value` | any value at all, for maps that we only hand on |
//! | `open`, `session`, `link`, `transfer` | the nine performatives |
//! | `terminus` | sources and targets |
//! | `outcome` | what became of a delivery |
//! | `sasl` | the frames before a connection |
//! | `message` | sections of a message |
//! | `unpack` | the body of a message that is still coming |
//! | `error` | conditions, and what was wrong with bytes |
//!
//! Why it is our own and not a library's is told in `docs/decisions/0042-amqp10-engine.md`.

#![warn(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::cast_possible_truncation
)]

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
mod unpack;
mod value;
mod writer;

pub use error::{Condition, DecodeError, ErrorBody};
pub use frame::{Decoded, Frame, FrameError, FrameKind, Header, decode_frame, encode_empty};
pub use link::{Attach, Detach, ReceiverSettleMode, Role, SenderSettleMode};
pub use message::{Message, MessageHeader, MessageProperties, Section};
pub use open::{Close, Open};
pub use outcome::DeliveryState;
pub use performative::Performative;
pub use sasl::{SaslCode, SaslFrame};
pub use session::{Begin, End, Flow};
pub use terminus::{Expiry, Source, Target};
pub use transfer::{Disposition, Transfer};
pub use unpack::{Unpacker, encode_data_head};
pub use value::Value;
