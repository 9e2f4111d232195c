//! Backoff for failed `accept` calls.

use std::io;
use std::time::Duration;

/// Tracks consecutive `accept` failures.
#[derive(Debug, Default)]
pub(super) struct AcceptBackoff {
    /// Whether the current series of failures has been logged.
    warned: bool,
}

impl AcceptBackoff {
    /// Resets the state after a successful `accept`.
    pub(super) fn reset(&mut self) {
        self.warned = false;
    }

    /// Returns how long to sleep after `error`. Errors that are not specific to one connection,
    /// such as running out of descriptors, may persist and would cause a busy loop.
    pub(super) fn delay_after(&mut self, error: &io::Error) -> Option<Duration> {
        let per_connection = [
            io::ErrorKind::ConnectionAborted,
            io::ErrorKind::ConnectionReset,
            io::ErrorKind::Interrupted,
        ];
        if per_connection.contains(&error.kind()) {
            tracing::debug!(%error, "accept failed");
            return None;
        }
        if !std::mem::replace(&mut self.warned, true) {
            tracing::warn!(%error, "failed to accept a connection; retrying with backoff");
        }
        Some(ACCEPT_DELAY)
    }
}

const ACCEPT_DELAY: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistent_errors_back_off_and_warn_once() {
        const EINVAL: i32 = 22;
        const EMFILE: i32 = 24;
        const ECONNABORTED: i32 = 103;
        let mut backoff = AcceptBackoff::default();
        let mut after = |code| {
            let delay = backoff.delay_after(&io::Error::from_raw_os_error(code));
            (delay, backoff.warned)
        };
        assert_eq!(after(ECONNABORTED), (None, false), "a per-connection error");
        assert_eq!(after(EINVAL), (Some(ACCEPT_DELAY), true));
        assert_eq!(after(EMFILE), (Some(ACCEPT_DELAY), true));
        backoff.reset();
        assert!(!backoff.warned, "the next failure is logged again");
    }
}
