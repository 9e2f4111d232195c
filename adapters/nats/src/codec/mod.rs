//! The client's side of the NATS protocol, without I/O.
//!
//! | File | Contents |
//! | --- | --- |
//! | `borrowed` | [`MessageRef`] and [`PublishRef`]: messages without allocation |
//! | `control` | [`ClientOp`] and [`ControlOp`]: the operations without a payload |
//! | `words` | [`Subject`] and [`QueueGroup`]: text that cannot break a line |
//! | `subject` | wildcard matching |
//! | `headers` | [`Headers`], the block in front of a payload |
//!
//! A header block is parsed separately from its message, so a malformed block costs one message and
//! not the connection.

#![warn(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::cast_possible_truncation
)]

mod borrowed;
mod control;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod headers;
mod limits;
mod subject;
mod words;

pub use self::borrowed::{MessageRef, PublishRef};
pub use self::control::{ClientOp, ControlOp};
pub use self::error::{BadHeaders, BadWord, Violation};
pub use self::headers::{HeaderBlock, Headers, Status};
pub use self::subject::{covers, is_filter, is_literal, matches, overlap};
pub use self::words::{QueueGroup, Subject};

/// The end of a line or a payload.
const END: &[u8] = b"\r\n";
