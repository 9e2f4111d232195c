//! A transfer error together with the peer's stop reason.

use std::fmt;

use weida_core::{Error, StopReason, codes};

use crate::link::SendError;

/// The error of a failed transfer and the peer's stop reason, if any.
///
/// [`Error::Rejected`] covers both a peer that declines a transfer and one that is shutting down.
/// Only the latter is worth retrying; use [`TransferFailure::is_shutdown`] to tell them apart.
#[derive(Debug)]
pub struct TransferFailure {
    error: Error,
    stop: Option<StopReason>,
}

impl TransferFailure {
    pub(crate) fn new(error: Error, stop: Option<StopReason>) -> Self {
        Self { error, stop }
    }

    /// Returns the error.
    #[must_use]
    pub const fn error(&self) -> &Error {
        &self.error
    }

    /// Converts this failure into its error.
    #[must_use]
    pub fn into_error(self) -> Error {
        self.error
    }

    /// Returns the reason with which the peer stopped or reset the stream. Returns `None` for other
    /// failures, such as an error reply or a lost connection.
    #[must_use]
    pub const fn stop_reason(&self) -> Option<StopReason> {
        self.stop
    }

    /// Returns whether the peer rejected the transfer because it is shutting down. The transfer was
    /// not processed and can be retried.
    #[must_use]
    pub const fn is_shutdown(&self) -> bool {
        matches!(self.stop, Some(StopReason::ShuttingDown))
    }
}

impl From<Error> for TransferFailure {
    fn from(error: Error) -> Self {
        Self::new(error, None)
    }
}

impl From<TransferFailure> for Error {
    fn from(failure: TransferFailure) -> Self {
        failure.error
    }
}

impl fmt::Display for TransferFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)?;
        if self.is_shutdown() {
            f.write_str(": the peer is shutting down")?;
        }
        Ok(())
    }
}

impl std::error::Error for TransferFailure {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.error)
    }
}

/// Returns the peer's stop reason from a failed write or receipt.
pub(super) fn stop_reason_of(error: &SendError) -> Option<StopReason> {
    match error {
        SendError::Stopped(code) => Some(codes::stop_reason(*code)),
        SendError::Lost(_) | SendError::Closed => None,
    }
}
