//! Reads, writes and closes a connection, at a listener or to an existing broker.

mod close;
mod read;
mod write;

pub(crate) use close::close;
pub(crate) use read::{MIN_READ_BYTES, ReadBuffer};
pub(crate) use write::WriteBuffer;
