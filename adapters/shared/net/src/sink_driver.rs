//! Feeds a sink from its route, and drains it.
//!
//! ```text
//!              stop, closed route, or drain()              outbox empty, or deadline
//!   receiving --------------------------------> draining ---------------------------> Disconnect
//!       ^                                                                                 |
//!       '------------------------------- disconnected() ----------------------------------'
//! ```

use std::fmt;
use std::future::pending;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_engine::engine::SendMode;
use weida_engine::metrics::Gauge;
use weida_engine::sink::{ConnectionEnd, Outbox, PendingReplies};
use weida_engine::{Completer, Delivery, SinkHandle};

use crate::deadline_timer::DeadlineTimer;
use crate::disconnect::Disconnect;
use crate::progress::Progress;
use crate::wake_filter::when_woken;

/// A rare event. It stays registered between two waits, so that a message does not pay for it.
type Signal = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// The part of a sink that does not depend on its protocol. It dereferences to its [`Outbox`].
///
/// A sink writes the [unsent](Outbox::next_unsent) messages, [completes](Outbox::complete) or
/// [fails](Outbox::fail) those that the destination has answered, and then [waits](Self::wait). See
/// `docs/internals/writing-an-adapter.md` for an example.
///
/// `T` is what the sink remembers about a message in flight, and `R` about a request.
pub struct SinkDriver<T, R = ()> {
    /// The requests that wait for a reply on this connection. The driver expires them.
    pub replies: PendingReplies<R>,
    outbox: Outbox<T>,
    /// Empty between calls.
    received: Vec<Delivery>,
    stopped: Signal,
    paused: Signal,
    /// The limit of a drain that follows `stopped` or a closed route.
    drain_timeout: Option<Duration>,
    drain: Option<Drain>,
    timer: DeadlineTimer,
}

#[derive(Debug)]
struct Drain {
    cause: Disconnect,
    deadline: Option<Instant>,
}

impl<T, R> SinkDriver<T, R> {
    /// Creates a driver that counts its messages in flight in `gauge`.
    #[must_use]
    pub fn new(route: Completer, gauge: Gauge) -> Self {
        Self {
            replies: PendingReplies::default(),
            paused: paused(&route),
            outbox: Outbox::new(route, gauge),
            received: Vec::new(),
            stopped: Box::pin(pending()),
            drain_timeout: None,
            drain: None,
            timer: DeadlineTimer::default(),
        }
    }

    /// Prepares for a connection. The driver reports its `progress` to the route, and drains for at
    /// most `drain_timeout` once `stop` is cancelled or the route has closed the sink.
    ///
    /// Without this call, only a closed route starts a drain, which then has no deadline.
    pub fn connected(
        &mut self,
        progress: Progress,
        stop: &CancellationToken,
        drain_timeout: Duration,
    ) {
        let uploads = progress.report_uploads(self.outbox.route().clone());
        let stop = stop.clone();
        self.drain_timeout = Some(drain_timeout);
        self.stopped = Box::pin(when_woken(async move {
            stop.run_until_cancelled(uploads).await;
        }));
    }

    /// Reports the recorded outcomes and expires requests at once. The future then waits until the
    /// route has added up to `max` unsent messages, a pause has taken the unsent ones back, a drain
    /// has begun, a request has expired, or it is `wake_at`.
    ///
    /// # Errors
    /// Returns the cause of a drain whose deadline has passed.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub fn wait(
        &mut self,
        handle: &mut SinkHandle,
        max: usize,
        wake_at: Option<Instant>,
    ) -> impl Future<Output = Result<(), Disconnect>> {
        // A `select!` does not poll the future while an earlier branch is ready, as it is for as
        // long as a responder keeps replying.
        self.outbox.flush();
        let reply_deadline = self.replies.next_deadline();
        if reply_deadline.is_some() {
            self.replies.expire(Instant::now());
        }
        async move {
            let drain_deadline = self.drain.as_ref().and_then(|drain| drain.deadline);
            let deadlines = [drain_deadline, reply_deadline, wake_at];
            let timer = async {
                match deadlines.into_iter().flatten().min() {
                    Some(deadline) => self.timer.sleep_until(deadline).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut self.stopped, if self.drain.is_none() => {
                    self.stopped = Box::pin(pending());
                    self.start_drain(Disconnect::SHUTDOWN, self.drain_timeout);
                }
                () = &mut self.paused, if !self.outbox.unsent().is_empty() => {
                    self.paused = paused(self.outbox.route());
                    self.outbox.return_unsent();
                }
                () = timer => return self.handle_timeout(Instant::now()),
                count = handle.recv_many(&mut self.received, max), if self.drain.is_none() => {
                    self.on_received(count);
                }
            }
            Ok(())
        }
    }

    /// Adds up to `max` unsent messages that the route has ready, without waiting.
    pub fn try_receive(&mut self, handle: &mut SinkHandle, max: usize) {
        let cx = &mut Context::from_waker(Waker::noop());
        if self.drain.is_none()
            && let Poll::Ready(count) = handle.poll_recv_many(cx, &mut self.received, max)
        {
            self.on_received(count);
        }
    }

    fn on_received(&mut self, count: Option<usize>) {
        for delivery in self.received.drain(..) {
            self.outbox.push(delivery);
        }
        if count.is_none() {
            self.start_drain(Disconnect::SHUTDOWN, self.drain_timeout);
        }
    }

    /// Stops receiving messages, and gives those in the outbox at most `timeout` to finish. A drain
    /// that has already begun keeps its cause.
    pub fn drain(&mut self, cause: Disconnect, timeout: Duration) {
        self.start_drain(cause, Some(timeout));
    }

    fn start_drain(&mut self, cause: Disconnect, timeout: Option<Duration>) {
        let drain = self.drain.get_or_insert(Drain {
            cause,
            deadline: None,
        });
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        drain.deadline = drain.deadline.into_iter().chain(deadline).min();
    }

    fn handle_timeout(&mut self, now: Instant) -> Result<(), Disconnect> {
        self.replies.expire(now);
        match &self.drain {
            Some(drain) if drain.deadline.is_some_and(|at| at <= now) => {
                let remaining = self.outbox.len() + self.replies.len();
                info!(remaining, "drain timed out with unconfirmed messages");
                Err(drain.cause.clone())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the cause of the drain, if one has begun.
    #[must_use]
    pub fn draining(&self) -> Option<&Disconnect> {
        self.drain.as_ref().map(|drain| &drain.cause)
    }

    /// Returns the cause of the drain once no message or awaited request is left. The sink then ends
    /// its connection.
    #[must_use]
    pub fn drained(&self) -> Option<&Disconnect> {
        let cause = self.draining()?;
        (self.outbox.is_empty() && self.replies.is_idle()).then_some(cause)
    }

    /// Returns all messages to the route, because their connection has ended. The driver can then
    /// serve the next one.
    pub fn disconnected(&mut self, end: ConnectionEnd) {
        self.drain = None;
        self.outbox.disconnected(end);
        self.replies.disconnected(end);
    }
}

/// Returns a signal that is ready when it finds the route paused.
fn paused(route: &Completer) -> Signal {
    let mut modes = route.send_modes();
    Box::pin(when_woken(async move {
        // The channel stays open, because the outbox holds the route.
        drop(modes.wait_for(|mode| *mode == SendMode::Paused).await);
    }))
}

impl<T, R> Deref for SinkDriver<T, R> {
    type Target = Outbox<T>;

    fn deref(&self) -> &Outbox<T> {
        &self.outbox
    }
}

impl<T, R> DerefMut for SinkDriver<T, R> {
    fn deref_mut(&mut self) -> &mut Outbox<T> {
        &mut self.outbox
    }
}

impl<T: fmt::Debug, R> fmt::Debug for SinkDriver<T, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SinkDriver")
            .field("outbox", &self.outbox)
            .field("drain", &self.drain)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
