//! Bytes to operations of the NATS client protocol and back, for both ends of a connection.
//!
//! Floor 1: total, bounded and pure. Nothing here knows a clock, a socket, a task or a route.
//!
//! | File | Holds |
//! | --- | --- |
//! | [`decoder`](Decoder) | the incremental decoder: an operation, "need more", or a [`Violation`] |
//! | `client`, `server` | what a client says ([`ClientOp`]), what a server says ([`ServerOp`]) |
//! | `borrowed` | [`MessageRef`], [`PublishRef`]: messages without allocation |
//! | `words` | [`Subject`], [`QueueGroup`], [`Sid`]: text that cannot break a line |
//! | `subject` | wildcards: what matches what, and what overlaps |
//! | `headers` | [`Headers`], the block in front of a payload |
//! | `error`, `limits` | what the names say |
//!
//! A header block travels as raw bytes until somebody asks for it, so a block that is malformed costs one message and not
//! the connection.

#![warn(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::cast_possible_truncation
)]

mod borrowed;
mod client;
mod decoder;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod headers;
mod limits;
mod line;
mod server;
mod subject;
mod words;

pub use self::borrowed::{MessageRef, PublishRef};
pub use self::client::{ClientOp, Publish};
pub use self::decoder::{Decoded, Decoder, Op};
pub use self::error::{BadHeaders, BadWord, Violation};
pub use self::headers::{HeaderBlock, Headers, Status};
pub use self::limits::Limits;
pub use self::line::Json;
pub use self::server::{Message, ServerOp};
pub use self::subject::{is_filter, is_literal, matches, overlap};
pub use self::words::{QueueGroup, Sid, Subject};
