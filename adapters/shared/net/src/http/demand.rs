//! Keeps a pool from opening more connections than it has requests.
//!
//! A connection returns to hyper-util's pool shortly after its response has ended. A request that
//! starts in between makes the pool dial, and the pool keeps the spare connection. That would
//! exceed the caller's limit, and occupy a worker of a simple server.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::timeout;

use super::connector::HttpStream;

/// How long a request waits for a connection that should be about to return or close.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    static IN_REQUEST: ();
}

/// Marks the dials that a request waits for. Once it has another connection, the pool continues its
/// dial in a task without this mark.
pub(super) fn in_request<F: Future>(request: F) -> impl Future<Output = F::Output> {
    IN_REQUEST.scope((), request)
}

/// The number of requests minus the number of connections, including those being opened.
#[derive(Debug, Clone, Default)]
pub(super) struct Demand(watch::Sender<isize>);

/// A request (1) or a connection (-1) that counts until it is dropped.
pub(super) struct Counted(Demand, isize);

impl Demand {
    pub(super) fn count_request(&self) -> Counted {
        self.count(1)
    }

    fn count(&self, amount: isize) -> Counted {
        self.add(amount);
        Counted(self.clone(), amount)
    }

    /// Changes the demand, and wakes the waiting dials only if a connection is missing.
    fn add(&self, amount: isize) {
        self.0.send_if_modified(|demand| {
            *demand += amount;
            *demand > 0
        });
    }

    /// Waits until a connection is missing, and counts it. Returns `None` if the request has got
    /// another connection in the meantime.
    pub(super) async fn wait_to_connect(&self) -> Option<Counted> {
        let mut changes = self.0.subscribe();
        let claim = |demand: &mut isize| {
            let is_missing = *demand > 0;
            if is_missing {
                *demand -= 1;
            }
            is_missing
        };
        let mut wait = pin!(timeout(RETURN_TIMEOUT, async {
            // `changed` cannot fail, because `self` has the sender.
            while !self.0.send_if_modified(claim) && changes.changed().await.is_ok() {}
            Counted(self.clone(), -1)
        }));
        let result = poll_fn(|cx| match IN_REQUEST.try_get() {
            Ok(()) => wait.as_mut().poll(cx).map(Some),
            Err(_) => Poll::Ready(None),
        });
        Some(result.await?.unwrap_or_else(|_| self.count(-1)))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.add(-self.1);
    }
}

/// A stream that counts as a connection until it is closed.
pub(super) struct CountedStream {
    pub(super) stream: Pin<Box<dyn HttpStream>>,
    _counted: Counted,
    /// The number of the client's resets before the stream was opened.
    pub(super) resets: u64,
    /// Whether the stream leads to a proxy, which needs the whole URL of each request.
    pub(super) is_forwarded: bool,
    /// Dropped when the stream is closed.
    pub(super) is_open: Arc<()>,
}

impl CountedStream {
    pub(super) fn new(
        stream: Box<dyn HttpStream>,
        counted: Counted,
        resets: u64,
        is_forwarded: bool,
    ) -> Self {
        Self {
            stream: stream.into(),
            _counted: counted,
            resets,
            is_forwarded,
            is_open: Arc::default(),
        }
    }
}

impl AsyncRead for CountedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.stream.as_mut().poll_read(cx, buf) {
            // Many servers end TLS without close_notify. hyper still detects a truncated response
            // if that has a length or is chunked.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            polled => polled,
        }
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        (*self.stream).is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(cx)
    }
}
