//! The untyped socket handle, which implements binding, connecting, sending, receiving and closing
//! for all socket types.

pub(super) mod internal;

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::MutexGuard;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use self::internal::request_zap;
use super::poll::PollState;
use crate::core::{Counters, PeerSnapshot, Received, SocketCore};
use crate::endpoint::{Endpoint, EndpointRole};
use crate::engine::context::Context;
use crate::engine::{
    EndpointEntry, EndpointPhase, EndpointState, SharedSocket, connect, deadline_after, inproc,
    listen,
};
use crate::error::Error;
use crate::message::Message;
use crate::message::TrySendError;
use crate::monitor::{EventKind, MonitorStream};
use crate::options::{LiveOption, SocketOptions};
use crate::zap::ZAP_ENDPOINT;
use crate::zmtp::{Frames, SocketType};

/// The endpoint that a socket is bound to, with wildcards resolved.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BoundEndpoint(String);

impl BoundEndpoint {
    /// Returns the endpoint in the form that `connect` and `unbind` accept.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the port of a TCP endpoint.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        let (_, port) = self.0.strip_prefix("tcp://")?.rsplit_once(':')?;
        port.parse().ok()
    }
}

impl fmt::Display for BoundEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl AsRef<str> for BoundEndpoint {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

/// A snapshot of one endpoint of a socket.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndpointStatus {
    /// The endpoint.
    pub endpoint: String,
    /// `true` if the endpoint is bound, `false` if it is connected.
    pub bound: bool,
    /// The endpoint's state.
    pub state: EndpointState,
}

/// The number of messages that were lost when a socket closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CloseReport {
    /// Queued messages that could not be sent within the linger period.
    pub discarded: u64,
    /// Received messages that were not read.
    pub unread: u64,
}

/// An untyped handle to a socket. The socket closes when all clones are dropped.
pub(crate) struct SocketHandle {
    pub(crate) shared: Arc<SharedSocket>,
    pub(super) poll: PollState,
    close_guard: Arc<CloseGuard>,
}

impl Clone for SocketHandle {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            poll: PollState::default(),
            close_guard: Arc::clone(&self.close_guard),
        }
    }
}

/// Closes the socket when its last handle is dropped.
struct CloseGuard(Arc<SharedSocket>);

impl SocketHandle {
    pub(crate) fn new(
        context: &Context,
        kind: SocketType,
        options: SocketOptions,
    ) -> Result<Self, Error> {
        options.validate(kind)?;
        context.inner.acquire_socket_slot()?;
        let shared = SharedSocket::new(kind, options, Arc::clone(&context.inner), request_zap);
        let shared = Arc::new(shared);
        context.inner.register(&shared);
        Ok(Self {
            poll: PollState::default(),
            close_guard: Arc::new(CloseGuard(Arc::clone(&shared))),
            shared,
        })
    }

    /// Locks the socket's state.
    pub(crate) fn core(&self) -> MutexGuard<'_, SocketCore> {
        self.shared.core.lock()
    }

    /// Locks the socket's state, or fails if the socket is closed.
    pub(crate) fn core_if_open(&self) -> Result<MutexGuard<'_, SocketCore>, Error> {
        let core = self.core();
        if core.terminated {
            Err(Error::Terminated)
        } else {
            Ok(core)
        }
    }

    pub(crate) fn set_option(&self, option: LiveOption) -> Result<(), Error> {
        self.shared.set_option(option)
    }

    fn linger_phase(&self) -> EndpointPhase {
        EndpointPhase::Linger(deadline_after(self.shared.linger()))
    }

    fn add_entry(
        &self,
        name: &str,
        bound: bool,
        pipe: Option<u64>,
    ) -> watch::Receiver<EndpointPhase> {
        let (phase, watcher) = watch::channel(EndpointPhase::Open);
        let state = if bound {
            EndpointState::Active
        } else {
            EndpointState::Connecting
        };
        let mut entries = self.shared.endpoints.lock();
        // Remove closed endpoints whose tasks have all exited.
        entries.retain(|entry| entry.listed || entry.phase.receiver_count() > 0);
        entries.push(EndpointEntry {
            name: name.to_owned(),
            bound,
            pipe,
            phase,
            state,
            refused: false,
            listed: true,
            released: None,
        });
        drop(entries);
        self.shared.update_refused();
        watcher
    }

    pub(crate) fn bind(&self, endpoint: &str) -> Result<BoundEndpoint, Error> {
        let result = self.try_bind(endpoint);
        let shared = &self.shared;
        match &result {
            Ok(bound) => shared.emit(EventKind::LISTENING, bound.as_str(), 0, ""),
            Err(error) => shared.emit(EventKind::BIND_FAILED, endpoint, error.errno(), error),
        }
        result
    }

    pub(crate) fn bind_listener(
        &self,
        listener: std::net::TcpListener,
    ) -> Result<BoundEndpoint, Error> {
        self.check_can_bind()?;
        let bound = self.spawn_listener(listen::from_std_listener(listener)?)?;
        self.shared
            .emit(EventKind::LISTENING, bound.as_str(), 0, "");
        Ok(bound)
    }

    /// Checks that the socket is open, has a runtime, and has a ZAP handler if it needs one.
    fn check_can_bind(&self) -> Result<(), Error> {
        drop(self.core_if_open()?);
        if self.shared.options.security.needs_handler()
            && self.shared.gate.get().is_none()
            && self.shared.context.zap_handler().is_none()
            && !inproc::is_bound(&self.shared.context, ZAP_ENDPOINT)
        {
            return Err(Error::InvalidOption {
                option: "security",
                reason: "needs an authentication handler on the context, \
                         or a list of allowed users or keys",
            });
        }
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(Error::NoRuntime);
        }
        Ok(())
    }

    fn try_bind(&self, text: &str) -> Result<BoundEndpoint, Error> {
        let endpoint = Endpoint::parse(text, EndpointRole::Bind)?;
        self.check_can_bind()?;
        self.spawn_listener(match &endpoint {
            Endpoint::Tcp(tcp) => listen::bind_tcp(tcp, text, &self.shared.options)?,
            Endpoint::Ipc(address) => listen::bind_ipc(address, text, &self.shared.options)?,
            Endpoint::Inproc(name) => {
                let phase = self.add_entry(text, true, None);
                if let Err(error) = inproc::bind(&self.shared, name, phase) {
                    self.shared.endpoints.lock().pop();
                    self.shared.update_refused();
                    return Err(error);
                }
                return Ok(BoundEndpoint(text.to_owned()));
            }
        })
    }

    fn spawn_listener(
        &self,
        (listener, name): (listen::Listener, String),
    ) -> Result<BoundEndpoint, Error> {
        let phase = self.add_entry(&name, true, None);
        let (is_listening, released) = oneshot::channel();
        let mut entries = self.shared.endpoints.lock();
        if let Some(entry) = entries
            .iter_mut()
            .rfind(|entry| entry.bound && entry.name == name)
        {
            entry.released = Some(released);
        }
        drop(entries);
        let listen = listen::run(Arc::clone(&self.shared), listener, name.clone(), phase);
        self.shared.context.spawn(async move {
            listen.await;
            drop(is_listening);
        })?;
        Ok(BoundEndpoint(name))
    }

    pub(crate) fn connect(
        &self,
        text: &str,
        connect_routing_id: Option<Bytes>,
    ) -> Result<(), Error> {
        let endpoint = Endpoint::parse(text, EndpointRole::Connect)?;
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(Error::NoRuntime);
        }
        let id_in_use = Error::InvalidOption {
            option: "connect_routing_id",
            reason: "is already in use",
        };
        let pipe = self.core_if_open()?.add_connect_pipe(connect_routing_id);
        let pipe = pipe.ok_or(id_in_use)?;
        let phase = self.add_entry(text, false, Some(pipe));
        let shared = Arc::clone(&self.shared);
        match endpoint {
            Endpoint::Inproc(name) => self
                .shared
                .spawn_connection(inproc::run(shared, pipe, name, phase)),
            endpoint => self
                .shared
                .spawn_connection(connect::run(shared, pipe, endpoint, phase)),
        }
    }

    pub(crate) fn unbind(&self, text: &str) -> Result<Unbinding, Error> {
        let (entry_phase, released) = self.remove_endpoint(text, true)?;
        if let Some(name) = text.strip_prefix("inproc://") {
            inproc::unbind(&self.shared, name);
        }
        if self.shared.options.unbind_closes_peers {
            entry_phase.send_replace(self.linger_phase());
        } else {
            entry_phase.send_replace(EndpointPhase::Unbound);
        }
        Ok(released)
    }

    pub(crate) fn disconnect(&self, text: &str) -> Result<(), Error> {
        let (phase, _) = self.remove_endpoint(text, false)?;
        phase.send_replace(self.linger_phase());
        Ok(())
    }

    fn remove_endpoint(
        &self,
        text: &str,
        bound: bool,
    ) -> Result<(watch::Sender<EndpointPhase>, Unbinding), Error> {
        let mut entries = self.shared.endpoints.lock();
        let entry = entries
            .iter_mut()
            .find(|entry| entry.listed && entry.bound == bound && entry.name == text)
            .ok_or_else(|| Error::NoSuchEndpoint {
                endpoint: text.to_owned(),
            })?;
        entry.listed = false;
        let phase = entry.phase.clone();
        let pipe = entry.pipe;
        let released = Unbinding(entry.released.take());
        drop(entries);
        self.shared.update_refused();
        if let Some(pipe) = pipe {
            self.core().stop_sending(pipe);
        }
        Ok((phase, released))
    }

    /// Connects again to the endpoints that have refused this socket. Returns whether there were any.
    pub(crate) fn reconnect_refused(&self) -> bool {
        let entries = self.shared.endpoints.lock();
        let refused = entries.iter().filter(|entry| entry.listed && entry.refused);
        let names: Vec<_> = refused.map(|entry| entry.name.clone()).collect();
        drop(entries);
        let reconnect = |name: &&String| {
            (self
                .disconnect(name)
                .and_then(|()| self.connect(name, None)))
            .is_ok()
        };
        names.iter().filter(reconnect).count() > 0
    }

    pub(crate) fn last_endpoint(&self) -> Option<String> {
        let entries = self.shared.endpoints.lock();
        entries
            .iter()
            .rev()
            .find(|entry| entry.listed)
            .map(|entry| entry.name.clone())
    }

    pub(crate) fn endpoints(&self) -> Vec<EndpointStatus> {
        self.shared
            .endpoints
            .lock()
            .iter()
            .filter(|entry| entry.listed)
            .map(|entry| EndpointStatus {
                endpoint: entry.name.clone(),
                bound: entry.bound,
                state: entry.state.clone(),
            })
            .collect()
    }

    pub(crate) fn peers(&self) -> Vec<PeerSnapshot> {
        self.shared.peers()
    }

    pub(crate) fn counters(&self) -> Counters {
        self.core().counters
    }

    pub(crate) fn monitor(&self, kinds: EventKind) -> MonitorStream {
        self.shared.monitors.subscribe(kinds)
    }

    pub(crate) fn try_send(&self, message: Message) -> Result<(), TrySendError> {
        let peer = message.peer;
        self.shared
            .send(message.frames)
            .map_err(|(reason, frames)| TrySendError {
                reason,
                message: Message { frames, peer },
            })
    }

    pub(crate) async fn send(&self, message: Message) -> Result<(), Error> {
        self.shared.consume_send_budget().await;
        let frames = match self.shared.send(message.frames) {
            Ok(()) => return Ok(()),
            Err((Error::Again, frames)) => frames,
            Err((error, _)) => return Err(error),
        };
        let duration = self.core().options.send_timeout;
        with_timeout(duration, self.send_when_possible(frames)).await
    }

    async fn send_when_possible(&self, mut frames: Frames) -> Result<(), Error> {
        loop {
            let changed = self.shared.writable.notified();
            frames = match self.shared.send(frames) {
                Ok(()) => return Ok(()),
                Err((Error::Again, frames)) => frames,
                Err((error, _)) => return Err(error),
            };
            changed.await;
        }
    }

    pub(crate) fn try_recv(&self) -> Result<Received, Error> {
        self.shared.try_recv()?.ok_or(Error::Again)
    }

    /// Like `recv`, for socket types that have no subscription events.
    #[inline]
    pub(crate) async fn recv_message(&self) -> Result<Message, Error> {
        // Yield before dequeuing, so that cancelling the future cannot lose a message.
        self.shared.consume_budget().await;
        if let Some(message) = self.shared.next_prefetched() {
            return Ok(message);
        }
        self.recv_or_wait().await.map(into_message)
    }

    pub(crate) async fn recv(&self) -> Result<Received, Error> {
        self.shared.consume_budget().await;
        self.recv_or_wait().await
    }

    async fn recv_or_wait(&self) -> Result<Received, Error> {
        if let Some(received) = self.shared.try_recv()? {
            return Ok(received);
        }
        let duration = self.core().options.recv_timeout;
        with_timeout(duration, self.recv_when_possible()).await
    }

    async fn recv_when_possible(&self) -> Result<Received, Error> {
        loop {
            let changed = self.shared.readable.notified();
            if let Some(received) = self.shared.try_recv()? {
                return Ok(received);
            }
            changed.await;
        }
    }

    /// Waits until `ready` returns `true`. It is called whenever peers, queues or subscriptions
    /// change.
    pub(crate) async fn wait_until(
        &self,
        ready: impl Fn(&mut SocketCore) -> bool,
    ) -> Result<(), Error> {
        loop {
            let changed = self.shared.writable.notified();
            {
                let mut core = self.core_if_open()?;
                if ready(&mut core) {
                    return Ok(());
                }
                if let Some(refusal) = core.refusal() {
                    return Err(refusal);
                }
            }
            changed.await;
        }
    }

    /// Closes the socket, sending queued messages for up to `linger`.
    pub(crate) async fn close(self, linger: Duration) -> CloseReport {
        let before = self.counters();
        let shared = Arc::clone(&self.shared);
        shared.begin_close(deadline_after(linger));
        drop(self);
        // Drivers stop at the deadline. Allow them some time to count their unsent messages.
        let limit = linger.saturating_add(crate::engine::CLOSE_GRACE * 2);
        drop(timeout(limit, shared.wait_closed()).await);
        let after = shared.core.lock().counters;
        CloseReport {
            discarded: after.lost_on_disconnect - before.lost_on_disconnect,
            unread: after.lost_unread - before.lost_unread,
        }
    }
}

/// The result of `unbind`. It completes when the address is free for another `bind`.
///
/// The endpoint closes whether or not this future is polled.
#[derive(Debug)]
pub struct Unbinding(Option<oneshot::Receiver<()>>);

impl Future for Unbinding {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<()> {
        if let Some(released) = &mut self.0 {
            // The listener's task drops the sender when it ends.
            let _closed = task::ready!(Pin::new(released).poll(cx));
            self.0 = None;
        }
        Poll::Ready(())
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        let shared = &self.0;
        let linger = {
            let core = shared.core.lock();
            (!core.terminated).then_some(core.options.linger)
        };
        if let Some(linger) = linger {
            shared.begin_close(deadline_after(linger));
        }
        for entry in shared.endpoints.lock().iter().filter(|entry| entry.bound) {
            if let Some(name) = entry.name.strip_prefix("inproc://") {
                inproc::unbind(shared, name);
            }
        }
        shared.context.release_socket_slot();
    }
}

impl fmt::Debug for SocketHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket")
            .field("type", &self.shared.kind)
            .finish_non_exhaustive()
    }
}

async fn with_timeout<T>(
    duration: Option<Duration>,
    wait: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    match duration {
        None => wait.await,
        Some(duration) => timeout(duration, wait).await.unwrap_or(Err(Error::Again)),
    }
}

/// Converts a received item to a message. Subscription events become libzmq's `01 prefix` and
/// `00 prefix` frames.
pub(crate) fn into_message(received: Received) -> Message {
    let (subscribe, prefix, peer) = match received {
        Received::Message(message) => return message,
        Received::Subscribe { prefix, peer, .. } => (true, prefix, peer),
        Received::Unsubscribe { prefix, peer, .. } => (false, prefix, peer),
    };
    Message {
        frames: Frames::subscription(subscribe, &prefix),
        peer: Some(peer),
    }
}
