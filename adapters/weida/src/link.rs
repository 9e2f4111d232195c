//! The link between two gateways: one connection, with one compressed stream per route.
//!
//! The *site* dials the *hub* and opens every stream, as a long request at [`PATH`]. Messages then
//! flow in either direction, and their outcomes in the other.
//! `docs/internals/wire-protocol.md#gateway-links` specifies the format.
//!
//! | Module | Job |
//! | --- | --- |
//! | `fields`, `frame`, `message` | Encode and decode frames and messages |
//! | `health` | Encodes and paces the reports of a site |
//! | `block`, `compressors` | Compress frames |
//! | `outbox`, `inbox`, `clock` | Turn messages into frames and back, without I/O |
//! | `stream` | Reads and writes the frames of one stream |
//! | `sender`, `receiver` | The two ends of a stream: windows, outcomes and replies |
//! | `shares` | Counts and limits the streams of a peer or a route |
//! | `remote`, `dialer`, `dial_error`, `history` | Keep a site connected |

mod block;
mod clock;
mod compressors;
mod dial_error;
pub(crate) mod dialer;
mod fields;
pub(crate) mod frame;
#[cfg(any(test, feature = "test-util"))]
pub(crate) mod fuzzing;
mod health;
mod history;
mod inbox;
pub(crate) mod message;
mod outbox;
pub(crate) mod receiver;
pub(crate) mod remote;
pub(crate) mod sender;
pub(crate) mod shares;
mod silence;
#[cfg(feature = "test-util")]
pub(crate) mod simulated_site;
pub(crate) mod stream;
#[cfg(test)]
mod tests;

pub(crate) use self::stream::PATH;
