//! The limits on messages that arrive in several frames, and so are assembled in memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::PollSemaphore;
use weida::relay::{UPLOAD_RETRY, Upload};

/// The memory for large messages, from their first frame until the target has admitted them.
pub(super) struct Reservation {
    upload: Box<dyn Upload>,
    bytes: usize,
    retry: Option<Pin<Box<Sleep>>>,
}

impl Reservation {
    pub(super) fn new(upload: Box<dyn Upload>) -> Self {
        Self {
            upload,
            bytes: 0,
            retry: None,
        }
    }

    /// Grows to the size of the incomplete messages, or shrinks as the target's backlog does.
    pub(super) fn poll_resize(
        &mut self,
        cx: &mut Context<'_>,
        incomplete_bytes: usize,
        backlog_bytes: usize,
    ) -> Poll<()> {
        let held_bytes = incomplete_bytes + backlog_bytes;
        let bytes = self.bytes.clamp(incomplete_bytes, held_bytes);
        if bytes == self.bytes || self.upload.try_resize_in_turn(bytes) {
            self.bytes = bytes;
            self.retry = None;
            return Poll::Ready(());
        }
        let retry = self.retry.insert(Box::pin(sleep(UPLOAD_RETRY)));
        let _: Poll<()> = retry.as_mut().poll(cx);
        Poll::Pending
    }
}

/// A stream's turn to receive a large message, among those of its peer and path.
pub(super) struct Turn {
    turns: PollSemaphore,
    permit: Option<OwnedSemaphorePermit>,
}

impl Turn {
    pub(super) fn new(turns: Arc<Semaphore>) -> Self {
        Self {
            turns: PollSemaphore::new(turns),
            permit: None,
        }
    }

    pub(super) fn poll_acquire(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.permit.is_none() {
            // The semaphore is never closed.
            self.permit = ready!(self.turns.poll_acquire(cx));
        }
        Poll::Ready(())
    }

    pub(super) fn release(&mut self) {
        self.permit = None;
    }
}
