//! The polling form of sending and receiving, which implements `Stream` and `Sink`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::task::coop;
use tokio::time::{Sleep, sleep};

use crate::core::Received;
use crate::engine::SharedSocket;
use crate::error::Error;
use crate::message::Message;
use crate::zmtp::Frames;

/// The state that a socket keeps between calls to its `Stream` and `Sink` methods.
#[derive(Debug, Default)]
pub(crate) struct PollState {
    readable: Waiter,
    writable: Waiter,
    /// The message that the sink has accepted but the socket has not queued yet.
    unsent: Option<Frames>,
    /// Whether the stream's last item was an error that would repeat.
    has_failed: bool,
}

impl PollState {
    pub(crate) fn poll_next(
        &mut self,
        socket: &SharedSocket,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Received, Error>>> {
        if std::mem::take(&mut self.has_failed) {
            return Poll::Ready(None);
        }
        let timeout = || socket.core.lock().options.recv_timeout;
        let attempt = || socket.try_recv()?.ok_or(Error::Again);
        let readable = &socket.readable;
        Poll::Ready(
            match ready!(self.readable.poll(cx, readable, timeout, attempt)) {
                Err(Error::Terminated) => None,
                result => {
                    // End the stream, so that a loop that ignores errors does not spin.
                    self.has_failed = matches!(result, Err(Error::Refused { .. } | Error::State));
                    Some(result)
                }
            },
        )
    }

    pub(crate) fn start_send(
        &mut self,
        socket: &SharedSocket,
        message: Message,
    ) -> Result<(), Error> {
        if self.unsent.is_some() {
            // The caller did not wait for `poll_ready`.
            return Err(Error::Again);
        }
        self.unsent = Some(message.frames);
        match send(socket, &mut self.unsent) {
            Err(Error::Again) => Ok(()),
            result => result,
        }
    }

    pub(crate) fn poll_flush(
        &mut self,
        socket: &SharedSocket,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Error>> {
        let timeout = || socket.core.lock().options.send_timeout;
        let attempt = || send(socket, &mut self.unsent);
        let writable = &socket.writable;
        let result = ready!(self.writable.poll(cx, writable, timeout, attempt));
        // As with `send`, a message that timed out is not sent.
        self.unsent = None;
        Poll::Ready(result)
    }
}

/// Queues the message in `unsent`, if any. It stays there if the socket returns [`Error::Again`].
fn send(socket: &SharedSocket, unsent: &mut Option<Frames>) -> Result<(), Error> {
    let Some(frames) = unsent.take() else {
        return Ok(());
    };
    socket.send(frames).map_err(|(error, frames)| {
        *unsent = (error == Error::Again).then_some(frames);
        error
    })
}

/// A wait for one direction of a socket. Its futures are allocated once and reused.
#[derive(Debug, Default)]
struct Waiter {
    changed: Option<Pin<Box<OwnedNotified>>>,
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether `timer` belongs to the current wait.
    is_timer_set: bool,
}

impl Waiter {
    /// Repeats `attempt` after each notification until it does not return [`Error::Again`], or the
    /// timeout expires.
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        notify: &Arc<Notify>,
        timeout: impl FnOnce() -> Option<Duration>,
        mut attempt: impl FnMut() -> Result<T, Error>,
    ) -> Poll<Result<T, Error>> {
        let budget = ready!(coop::poll_proceed(cx));
        let mut result = attempt();
        while matches!(result, Err(Error::Again)) {
            // Subscribe before the next attempt, so that no notification is missed.
            let changed = reuse(&mut self.changed, Arc::clone(notify).notified_owned());
            result = attempt();
            if matches!(result, Err(Error::Again)) && changed.poll(cx).is_pending() {
                ready!(self.poll_timeout(cx, timeout()));
                break;
            }
        }
        self.is_timer_set = false;
        budget.made_progress();
        Poll::Ready(result)
    }

    fn poll_timeout(&mut self, cx: &mut Context<'_>, timeout: Option<Duration>) -> Poll<()> {
        let Some(timeout) = timeout else {
            return Poll::Pending;
        };
        match (
            &mut self.timer,
            std::mem::replace(&mut self.is_timer_set, true),
        ) {
            (Some(timer), true) => timer.as_mut().poll(cx),
            (slot, _) => reuse(slot, sleep(timeout)).poll(cx),
        }
    }
}

/// Stores `future` in `slot`, in the previous future's allocation if there is one.
fn reuse<F>(slot: &mut Option<Pin<Box<F>>>, future: F) -> Pin<&mut F> {
    let pinned = match slot.take() {
        Some(mut pinned) => {
            pinned.set(future);
            pinned
        }
        None => Box::pin(future),
    };
    slot.insert(pinned).as_mut()
}
