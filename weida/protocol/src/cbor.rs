//! The strict CBOR subset used by frame headers. See `docs/internals/wire-protocol.md#cbor`.

mod read;
mod write;

pub(crate) use read::{Reader, utf8};
pub(crate) use write::Writer;
