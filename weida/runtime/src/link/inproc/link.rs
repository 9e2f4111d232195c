//! An in-process link: two connected ends that open streams to each other.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use weida_core::{CloseReason, Limits};

use super::close::{LinkClose, Side};
use super::pipe::{Pipe, PipeReader, PipeWriter, pipe};
use crate::link::{CloseCause, OpenError};

/// A cloneable handle to one end of an in-process link.
#[derive(Clone)]
pub(crate) struct InprocLink(Arc<Inner>);

struct Inner {
    side: Side,
    shared: Arc<LinkShared>,
    /// Limits the number of streams that this end has open.
    stream_permits: Arc<Semaphore>,
    /// Per-stream receive windows of both ends.
    window: Windows,
    outgoing: mpsc::Sender<InprocStream>,
    incoming: Mutex<Option<mpsc::Receiver<InprocStream>>>,
}

#[derive(Clone, Copy)]
struct Windows {
    remote: usize,
    local: usize,
}

/// State shared by both ends.
struct LinkShared {
    closed: watch::Sender<Option<LinkClose>>,
    /// Pipes to notify when the link closes.
    open: Mutex<OpenPipes>,
    /// Number of streams opened, used as the activity counter.
    opened: AtomicU64,
}

#[derive(Default)]
struct OpenPipes {
    pipes: Vec<Weak<Pipe>>,
    /// Length at which dropped pipes are removed. Sweeping lazily avoids taking the lock whenever a
    /// stream ends.
    sweep_at: usize,
}

/// A stream that the other end opened.
pub(crate) struct InprocStream {
    pub(crate) recv: PipeReader,
    /// The reply half of an exchange.
    pub(crate) reply: Option<PipeWriter>,
}

/// The limits of one end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkLimits {
    /// `max_local_streams`.
    pub(crate) streams: usize,
    /// `stream_receive_window`.
    pub(crate) window: u64,
}

impl LinkLimits {
    pub(crate) fn from_limits(limits: &Limits) -> Self {
        Self {
            streams: limits.max_local_streams,
            window: limits.stream_receive_window,
        }
    }
}

impl InprocLink {
    /// Creates a link and returns its client and server ends.
    pub(crate) fn pair(client: LinkLimits, server: LinkLimits) -> (Self, Self) {
        let shared = Arc::new(LinkShared {
            closed: watch::Sender::new(None),
            open: Mutex::default(),
            opened: AtomicU64::new(0),
        });
        // HELLO needs at least one stream. Each queued stream holds a permit, so these channels
        // never fill up.
        let (to_server, from_client) = mpsc::channel(client.streams.max(1));
        let (to_client, from_server) = mpsc::channel(server.streams.max(1));
        let window = |limits: LinkLimits| usize::try_from(limits.window).unwrap_or(usize::MAX);
        let end = |side, streams: usize, remote, local, outgoing, incoming| {
            Self(Arc::new(Inner {
                side,
                shared: Arc::clone(&shared),
                stream_permits: Arc::new(Semaphore::new(streams.clamp(1, Semaphore::MAX_PERMITS))),
                window: Windows { remote, local },
                outgoing,
                incoming: Mutex::new(Some(incoming)),
            }))
        };
        let client_window = window(client);
        let server_window = window(server);
        (
            end(
                Side::Client,
                client.streams,
                server_window,
                client_window,
                to_server,
                from_server,
            ),
            end(
                Side::Server,
                server.streams,
                client_window,
                server_window,
                to_client,
                from_client,
            ),
        )
    }

    pub(crate) fn is_client(&self) -> bool {
        self.0.side == Side::Client
    }

    /// Takes the receiver for streams that the other end opens. Returns `None` after the first
    /// call.
    pub(crate) fn take_incoming(&self) -> Option<mpsc::Receiver<InprocStream>> {
        let mut incoming = self.0.incoming.lock();
        incoming.take()
    }

    pub(crate) async fn open_uni(&self) -> Result<PipeWriter, OpenError> {
        let permit = self.acquire_stream_permit().await?;
        let (writer, recv, pipe) = pipe(self.0.side, self.0.window.remote, &permit);
        self.start(InprocStream { recv, reply: None }, &[&pipe])?;
        Ok(writer)
    }

    pub(crate) async fn open_bi(&self) -> Result<(PipeWriter, PipeReader), OpenError> {
        let permit = self.acquire_stream_permit().await?;
        let side = self.0.side;
        let (writer, recv, forward) = pipe(side, self.0.window.remote, &permit);
        let (reply, reader, back) = pipe(side.other(), self.0.window.local, &permit);
        let stream = InprocStream {
            recv,
            reply: Some(reply),
        };
        self.start(stream, &[&forward, &back])?;
        Ok((writer, reader))
    }

    async fn acquire_stream_permit(&self) -> Result<Arc<OwnedSemaphorePermit>, OpenError> {
        let stream_permits = Arc::clone(&self.0.stream_permits);
        let permit = tokio::select! {
            biased;
            permit = stream_permits.acquire_owned() => permit.ok(),
            () = self.closed() => None,
        };
        match (permit, self.close_cause()) {
            (Some(permit), None) => Ok(Arc::new(permit)),
            (_, Some(cause)) => Err(OpenError::Closed(cause)),
            (None, None) => Err(OpenError::Closed(CloseCause::Local)),
        }
    }

    fn start(&self, stream: InprocStream, pipes: &[&Arc<Pipe>]) -> Result<(), OpenError> {
        let shared = &self.0.shared;
        shared.opened.fetch_add(1, Ordering::Relaxed);
        {
            let mut open = shared.open.lock();
            if open.pipes.len() >= open.sweep_at {
                open.pipes.retain(|pipe| pipe.strong_count() > 0);
                open.sweep_at = open.pipes.len() * 2 + SWEEP_STEP;
            }
            open.pipes
                .extend(pipes.iter().map(|pipe| Arc::downgrade(pipe)));
        }
        let sent = self.0.outgoing.try_send(stream);
        // The link may have closed before these pipes were registered.
        let closed = shared.closed.borrow().clone();
        if let Some(closed) = closed {
            pipes.iter().for_each(|pipe| pipe.on_link_closed(&closed));
            return Err(OpenError::Closed(closed.cause_for(self.0.side)));
        }
        match sent {
            Ok(()) => Ok(()),
            // The other end has stopped accepting and is about to close.
            Err(_) => Err(OpenError::Closed(CloseCause::Peer(None))),
        }
    }

    /// Returns the close cause from this end's point of view.
    pub(crate) fn close_cause(&self) -> Option<CloseCause> {
        let closed = self.0.shared.closed.borrow();
        closed.as_ref().map(|closed| closed.cause_for(self.0.side))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.shared.closed.borrow().is_some()
    }

    pub(crate) async fn closed(&self) {
        let mut closed = self.0.shared.closed.subscribe();
        // The sender lives as long as this end.
        drop(closed.wait_for(Option::is_some).await);
    }

    pub(crate) fn close(&self, code: u64, reason: &str) {
        self.close_with(LinkClose {
            by: self.0.side,
            reason: Some(CloseReason::new(code, reason.as_bytes())),
        });
    }

    /// Marks the link as closed by the other end without a reason, unless it is already closed.
    pub(crate) fn mark_peer_dropped(&self) {
        self.close_with(LinkClose {
            by: self.0.side.other(),
            reason: None,
        });
    }

    fn close_with(&self, close: LinkClose) {
        let shared = &self.0.shared;
        let first = shared.closed.send_if_modified(|closed| {
            let first = closed.is_none();
            if first {
                *closed = Some(close.clone());
            }
            first
        });
        if first {
            let open = std::mem::take(&mut *shared.open.lock());
            let pipes = open.pipes.iter().filter_map(Weak::upgrade);
            pipes.for_each(|pipe| pipe.on_link_closed(&close));
        }
    }

    pub(crate) fn activity(&self) -> u64 {
        self.0.shared.opened.load(Ordering::Relaxed)
    }
}

/// Minimum number of streams opened between sweeps.
const SWEEP_STEP: usize = 64;
