//! The errors of a stream on any transport.

use quinn::{ReadError, WriteError};

use super::CloseCause;

/// Error from a read that ended before the FIN.
#[derive(Clone, Debug)]
pub(crate) enum RecvError {
    /// The peer reset the stream with this code.
    Reset(u64),
    /// The connection was closed before all data arrived.
    Lost(CloseCause),
    /// The stream was already stopped locally.
    Closed,
}

impl From<ReadError> for RecvError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::Reset(code.into_inner()),
            ReadError::ConnectionLost(error) => Self::Lost(error.into()),
            ReadError::ClosedStream
            | ReadError::IllegalOrderedRead
            | ReadError::ZeroRttRejected => Self::Closed,
        }
    }
}

/// Error from a write or from waiting for a receipt.
#[derive(Clone, Debug)]
pub(crate) enum SendError {
    /// The peer stopped the stream with this code.
    Stopped(u64),
    /// The connection was closed.
    Lost(CloseCause),
    /// The stream was already finished or reset locally.
    Closed,
}

impl From<WriteError> for SendError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => Self::Stopped(code.into_inner()),
            WriteError::ConnectionLost(error) => Self::Lost(error.into()),
            WriteError::ClosedStream | WriteError::ZeroRttRejected => Self::Closed,
        }
    }
}
