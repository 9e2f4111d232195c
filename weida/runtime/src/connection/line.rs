//! The order in which arrivals of the first moment are dispatched.
//!
//! What arrives before HELLO is settled is parked, each stream in a task of its
//! own, and tasks resume in any order. Where numbers are negotiated that order
//! matters: the first number seen sets the position of its scope. So parked
//! streams stand in line, and so does what arrives while somebody still does;
//! after that there is no line. `[wire 5.1, 13]`
//!
//! If both sides share a private capability, a later stream whose head is incomplete also stands
//! in line, so that streams are dispatched in the order in which they were opened.

use std::sync::{Mutex, PoisonError};

use tokio_util::sync::{CancellationToken, DropGuard};

/// The last arrival in line, by a token that is cancelled when it leaves.
#[derive(Debug, Default)]
pub(super) struct Line(Mutex<Option<CancellationToken>>);

impl Line {
    /// Returns a token that is cancelled when the line is empty, or `None` if it is empty now.
    pub(super) fn emptied(&self) -> Option<CancellationToken> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.clone().filter(|last| !last.is_cancelled())
    }

    /// Lets later arrivals pass those that are in line now.
    pub(super) fn skip(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// A turn behind everybody in line; `None` when nobody is and `must` does
    /// not ask for one.
    pub(super) fn stand(&self, must: bool) -> Option<Turn> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let before = last.take().filter(|last| !last.is_cancelled());
        if before.is_none() && !must {
            return None;
        }
        let own = CancellationToken::new();
        *last = Some(own.clone());
        Some(Turn {
            before,
            _leaves: own.drop_guard(),
        })
    }
}

/// A place in line.
#[derive(Debug)]
pub(super) struct Turn {
    before: Option<CancellationToken>,
    _leaves: DropGuard,
}

impl Turn {
    /// Waits until everybody before has left.
    pub(super) async fn comes(&self) {
        if let Some(before) = &self.before {
            before.cancelled().await;
        }
    }

    /// Lets the next one go on, once everybody before has left: HELLO, and a
    /// stream that failed, are done before their turn.
    pub(super) async fn leave(self) {
        self.comes().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exec::poll_once;

    #[test]
    fn those_in_line_go_one_after_the_other_and_then_there_is_no_line() {
        let line = Line::default();
        assert!(line.stand(false).is_none(), "the queue is empty");
        let first = line.stand(true).unwrap();
        let second = line.stand(true).unwrap();
        let third = line.stand(false).unwrap();
        assert!(poll_once(first.comes()).is_ready());
        assert!(poll_once(second.comes()).is_pending());
        let mut second = Box::pin(second.leave());
        assert!(
            poll_once(second.as_mut()).is_pending(),
            "done before its turn"
        );
        assert!(poll_once(third.comes()).is_pending());
        assert!(poll_once(first.leave()).is_ready());
        assert!(poll_once(second.as_mut()).is_ready());
        assert!(poll_once(third.comes()).is_ready());
        assert!(poll_once(third.leave()).is_ready());
        assert!(line.stand(false).is_none());
    }
}
