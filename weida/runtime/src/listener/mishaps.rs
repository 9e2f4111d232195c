//! What an acceptor does about accepts that fail.

use std::io;
use std::time::Duration;

/// The accepts that failed since the last one that went well.
#[derive(Debug, Default)]
pub(super) struct Mishaps {
    /// Said once for all of them.
    warned: bool,
}

impl Mishaps {
    /// An accept went well.
    pub(super) fn are_over(&mut self) {
        self.warned = false;
    }

    /// How long to rest after `error`. Whatever is not the doing of one peer may
    /// last, out of descriptors or not, and would keep a thread busy.
    pub(super) fn rest_after(&mut self, error: &io::Error) -> Option<Duration> {
        let of_the_peer = [
            io::ErrorKind::ConnectionAborted,
            io::ErrorKind::ConnectionReset,
            io::ErrorKind::Interrupted,
        ];
        if of_the_peer.contains(&error.kind()) {
            tracing::debug!(%error, "accept failed");
            return None;
        }
        if !std::mem::replace(&mut self.warned, true) {
            tracing::warn!(%error, "failed to accept a connection; retrying with backoff");
        }
        Some(REST)
    }
}

const REST: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_accept_that_keeps_failing_rests_each_time_and_is_told_once() {
        const EINVAL: i32 = 22;
        const EMFILE: i32 = 24;
        const ECONNABORTED: i32 = 103;
        let mut mishaps = Mishaps::default();
        let mut after = |code| {
            let rest = mishaps.rest_after(&io::Error::from_raw_os_error(code));
            (rest, mishaps.warned)
        };
        assert_eq!(after(ECONNABORTED), (None, false), "a per-connection error");
        assert_eq!(after(EINVAL), (Some(REST), true));
        assert_eq!(after(EMFILE), (Some(REST), true));
        mishaps.are_over();
        assert!(!mishaps.warned, "the next failure is logged again");
    }
}
