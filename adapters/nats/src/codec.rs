//! The client side of the NATS protocol, without I/O.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `borrowed` | [`MessageRef`] and [`PublishRef`]: messages without allocation |
//! | `control` | [`ClientOp`] and [`ControlOp`]: the operations without a payload |
//! | `names` | [`Subject`] and [`QueueGroup`]: text that is safe in a control line |
//! | `subject` | wildcard matching |
//! | `headers` | [`HeaderList`]: the header block of a message |
//!
//! A header block is parsed separately from its message, so a malformed block affects one message
//! and not the connection.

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
mod names;
mod subject;

#[cfg(feature = "client")]
pub(crate) use self::borrowed::MessageHead;
pub use self::borrowed::{MessageRef, PublishRef};
pub use self::control::{ClientOp, ControlOp};
pub use self::error::{HeaderError, NameError, Violation};
pub use self::headers::{HeaderBlock, HeaderList, Status};
pub use self::names::{QueueGroup, Subject};
pub use self::subject::{covers, is_filter, is_literal, matches, overlap};

/// The terminator of a line or a payload.
const CRLF: &[u8] = b"\r\n";
