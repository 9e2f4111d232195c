//! What all socket types share: endpoints, waiting, closing.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::context::{Context, lock};
use crate::core::{Core, Counters, Received, Traffic};
use crate::endpoint::{Endpoint, Role};
use crate::engine::{EndpointEntry, EndpointState, Phase, Shared, dial, inproc, listen};
use crate::error::{Error, TrySendError};
use crate::message::{Message, PeerInfo};
use crate::monitor::{EventKind, MonitorStream};
use crate::options::{LiveOption, SocketOptions};
use crate::zap::ZAP_ENDPOINT;
use crate::zmtp::{Frames, SocketType};

/// Where a socket is really bound: wildcards are resolved.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BoundEndpoint(String);

impl BoundEndpoint {
    /// The endpoint, as `connect` and `unbind` take it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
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

/// One endpoint of a socket as it stands now.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndpointStatus {
    /// The endpoint.
    pub endpoint: String,
    /// Bound, else connected.
    pub bound: bool,
    /// Its state.
    pub state: EndpointState,
}

/// One connected peer as it stands now.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PeerSnapshot {
    /// What is known about it.
    pub info: Arc<PeerInfo>,
    /// Messages waiting to be sent to it.
    pub send_queue: usize,
    /// Messages of it waiting to be received.
    pub recv_queue: usize,
    /// What has passed since it connected.
    pub traffic: Traffic,
}

/// What closing cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CloseReport {
    /// Queued messages that could not be sent within the linger.
    pub discarded: u64,
    /// Messages that had been received and that nobody took.
    pub unread: u64,
}

/// A socket without the rules of its type.
pub(crate) struct Handle {
    pub(crate) shared: Arc<Shared>,
    open: Arc<Open>,
}

/// Closes the socket when its last handle goes.
struct Open(Arc<Shared>);

impl Handle {
    pub(crate) fn new(
        context: &Context,
        kind: SocketType,
        options: SocketOptions,
    ) -> Result<Self, Error> {
        options.validate(kind)?;
        context.inner.admit()?;
        let shared = Arc::new(Shared::new(kind, options, Arc::clone(&context.inner)));
        context.inner.register(&shared);
        let open = Arc::new(Open(Arc::clone(&shared)));
        Ok(Self { shared, open })
    }

    /// Another handle of the same socket, which closes when both are gone.
    pub(crate) fn share(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            open: Arc::clone(&self.open),
        }
    }

    pub(crate) fn set_option(&self, option: LiveOption) -> Result<(), Error> {
        lock(&self.shared.core).change(option)
    }

    fn linger_deadline(&self) -> Instant {
        Instant::now() + lock(&self.shared.core).options.linger
    }

    fn add_entry(&self, name: &str, bound: bool, pipe: Option<u64>) -> watch::Receiver<Phase> {
        let (phase, watcher) = watch::channel(Phase::Open);
        let state = if bound {
            EndpointState::Active
        } else {
            EndpointState::Connecting
        };
        let mut entries = lock(&self.shared.endpoints);
        // Entries of the past whose tasks have all ended.
        entries.retain(|entry| entry.listed || entry.phase.receiver_count() > 0);
        entries.push(EndpointEntry {
            name: name.to_owned(),
            bound,
            pipe,
            phase,
            state,
            refused: false,
            listed: true,
        });
        drop(entries);
        self.shared.update_refused();
        watcher
    }

    pub(crate) fn bind(&self, endpoint: &str) -> Result<BoundEndpoint, Error> {
        let result = self.try_bind(endpoint);
        match &result {
            Ok(bound) => self
                .shared
                .emit(EventKind::Listening, bound.as_str(), 0, ""),
            Err(error) => self.shared.emit(
                EventKind::BindFailed,
                endpoint,
                error.errno(),
                error.to_string(),
            ),
        }
        result
    }

    pub(crate) fn bind_listener(
        &self,
        listener: std::net::TcpListener,
    ) -> Result<BoundEndpoint, Error> {
        self.may_bind()?;
        let bound = self.serve(listen::adopt(listener)?)?;
        self.shared
            .emit(EventKind::Listening, bound.as_str(), 0, "");
        Ok(bound)
    }

    /// Whether this socket can accept peers at all, here and now.
    fn may_bind(&self) -> Result<(), Error> {
        if lock(&self.shared.core).terminated {
            return Err(Error::Terminated);
        }
        if self.shared.options.security.needs_handler()
            && self.shared.context.handler().is_none()
            && !inproc::is_bound(&self.shared.context, ZAP_ENDPOINT)
        {
            return Err(Error::InvalidOption {
                option: "security",
                fact: "needs an authentication handler on the context, or a list of allowed users or keys",
            });
        }
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(Error::NoRuntime);
        }
        Ok(())
    }

    fn try_bind(&self, text: &str) -> Result<BoundEndpoint, Error> {
        let endpoint = Endpoint::parse(text, Role::Bind)?;
        self.may_bind()?;
        self.serve(match &endpoint {
            Endpoint::Tcp(tcp) => listen::bind_tcp(tcp, text, &self.shared.options)?,
            Endpoint::Ipc(address) => listen::bind_ipc(address, text, &self.shared.options)?,
            Endpoint::Inproc(name) => {
                let phase = self.add_entry(text, true, None);
                if let Err(error) = inproc::bind(&self.shared, name, phase) {
                    lock(&self.shared.endpoints).pop();
                    self.shared.update_refused();
                    return Err(error);
                }
                return Ok(BoundEndpoint(text.to_owned()));
            }
        })
    }

    fn serve(&self, (listener, name): (listen::Listener, String)) -> Result<BoundEndpoint, Error> {
        let phase = self.add_entry(&name, true, None);
        let task = listen::run(Arc::clone(&self.shared), listener, name.clone(), phase);
        self.shared.context.spawn(task)?;
        Ok(BoundEndpoint(name))
    }

    pub(crate) fn connect(&self, text: &str, given_id: Option<Bytes>) -> Result<(), Error> {
        let endpoint = Endpoint::parse(text, Role::Connect)?;
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(Error::NoRuntime);
        }
        let taken = Error::InvalidOption {
            option: "connect_routing_id",
            fact: "is already in use",
        };
        let pipe = {
            let mut core = lock(&self.shared.core);
            if core.terminated {
                return Err(Error::Terminated);
            }
            core.add_dialed(given_id).ok_or(taken)?
        };
        let phase = self.add_entry(text, false, Some(pipe));
        let shared = Arc::clone(&self.shared);
        match endpoint {
            Endpoint::Inproc(name) => self
                .shared
                .context
                .spawn(inproc::run(shared, pipe, name, phase)),
            endpoint => self
                .shared
                .context
                .spawn(dial::run(shared, pipe, endpoint, phase)),
        }
    }

    pub(crate) fn unbind(&self, text: &str) -> Result<(), Error> {
        let entry_phase = self.leave(text, true)?;
        if let Some(name) = text.strip_prefix("inproc://") {
            inproc::unbind(&self.shared, name);
        }
        if self.shared.options.unbind_closes_peers {
            entry_phase.send_replace(Phase::Linger(Some(self.linger_deadline())));
        } else {
            entry_phase.send_replace(Phase::Unbound);
        }
        Ok(())
    }

    pub(crate) fn disconnect(&self, text: &str) -> Result<(), Error> {
        let phase = self.leave(text, false)?;
        phase.send_replace(Phase::Linger(Some(self.linger_deadline())));
        Ok(())
    }

    fn leave(&self, text: &str, bound: bool) -> Result<watch::Sender<Phase>, Error> {
        let mut entries = lock(&self.shared.endpoints);
        let entry = entries
            .iter_mut()
            .find(|entry| entry.listed && entry.bound == bound && entry.name == text)
            .ok_or_else(|| Error::NoSuchEndpoint {
                endpoint: text.to_owned(),
            })?;
        entry.listed = false;
        let (phase, pipe) = (entry.phase.clone(), entry.pipe);
        drop(entries);
        self.shared.update_refused();
        if let Some(pipe) = pipe {
            lock(&self.shared.core).retire(pipe);
        }
        Ok(phase)
    }

    pub(crate) fn last_endpoint(&self) -> Option<String> {
        let entries = lock(&self.shared.endpoints);
        entries
            .iter()
            .rev()
            .find(|entry| entry.listed)
            .map(|entry| entry.name.clone())
    }

    pub(crate) fn endpoints(&self) -> Vec<EndpointStatus> {
        lock(&self.shared.endpoints)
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
        lock(&self.shared.core).counters
    }

    pub(crate) fn monitor(&self, mask: u32) -> MonitorStream {
        self.shared.monitors.watch(mask)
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
        self.shared.pace_send().await;
        let frames = match self.shared.send(message.frames) {
            Ok(()) => return Ok(()),
            Err((Error::Again, frames)) => frames,
            Err((error, _)) => return Err(error),
        };
        let limit = lock(&self.shared.core).options.send_timeout;
        within(limit, self.send_when_possible(frames)).await
    }

    async fn send_when_possible(&self, mut frames: Frames) -> Result<(), Error> {
        loop {
            let changed = self.shared.writable.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            frames = match self.shared.send(frames) {
                Ok(()) => return Ok(()),
                Err((Error::Again, frames)) => frames,
                Err((error, _)) => return Err(error),
            };
            changed.await;
        }
    }

    pub(crate) fn try_recv(&self) -> Result<Received, Error> {
        self.shared.take()?.ok_or(Error::Again)
    }

    /// As `recv`, for types that only receive messages.
    #[inline]
    pub(crate) async fn recv_message(&self) -> Result<Message, Error> {
        // Before the message is taken: dropped at a wait, this future must not have it.
        self.shared.pace().await;
        if let Some(message) = self.shared.next_in_hand() {
            return Ok(message);
        }
        self.recv_or_wait().await.map(message)
    }

    pub(crate) async fn recv(&self) -> Result<Received, Error> {
        self.shared.pace().await;
        self.recv_or_wait().await
    }

    async fn recv_or_wait(&self) -> Result<Received, Error> {
        if let Some(received) = self.shared.take()? {
            return Ok(received);
        }
        let limit = lock(&self.shared.core).options.recv_timeout;
        within(limit, self.recv_when_possible()).await
    }

    async fn recv_when_possible(&self) -> Result<Received, Error> {
        loop {
            let changed = self.shared.readable.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(received) = self.shared.take()? {
                return Ok(received);
            }
            changed.await;
        }
    }

    /// Waits until `ready` says so; it is asked whenever peers, queues or subscriptions changed.
    pub(crate) async fn when(&self, ready: impl Fn(&mut Core) -> bool) -> Result<(), Error> {
        loop {
            let changed = self.shared.writable.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut core = lock(&self.shared.core);
                if core.terminated {
                    return Err(Error::Terminated);
                }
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

    /// Sends what is queued for up to `linger`, for ever when `None`.
    pub(crate) async fn close(self, linger: Option<Duration>) -> CloseReport {
        let before = self.counters();
        let shared = Arc::clone(&self.shared);
        let deadline = linger.map(|linger| Instant::now() + linger);
        shared.begin_close(deadline);
        drop(self);
        match deadline {
            // Drivers end by the deadline; a little later they have told what they could not send.
            Some(deadline) => {
                let ended =
                    timeout_at(deadline + crate::engine::CLOSE_GRACE * 2, shared.ended()).await;
                drop(ended);
            }
            None => shared.ended().await,
        }
        let after = lock(&shared.core).counters;
        CloseReport {
            discarded: after.lost_on_disconnect - before.lost_on_disconnect,
            unread: after.lost_unread - before.lost_unread,
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let shared = &self.0;
        let linger = {
            let core = lock(&shared.core);
            (!core.terminated).then_some(core.options.linger)
        };
        if let Some(linger) = linger {
            shared.begin_close(Some(Instant::now() + linger));
        }
        for entry in lock(&shared.endpoints).iter().filter(|entry| entry.bound) {
            if let Some(name) = entry.name.strip_prefix("inproc://") {
                inproc::unbind(shared, name);
            }
        }
        shared.context.leave();
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket")
            .field("type", &self.shared.kind)
            .finish_non_exhaustive()
    }
}

async fn within<T>(
    limit: Option<Duration>,
    wait: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    match limit {
        None => wait.await,
        Some(limit) => timeout(limit, wait).await.unwrap_or(Err(Error::Again)),
    }
}

/// The message form of anything received: events take their classic form.
pub(crate) fn message(received: Received) -> Message {
    let (on, prefix, peer) = match received {
        Received::Message(message) => return message,
        Received::Subscribe { prefix, peer, .. } => (1, prefix, peer),
        Received::Unsubscribe { prefix, peer, .. } => (0, prefix, peer),
    };
    let mut frame = Vec::with_capacity(prefix.len() + 1);
    frame.push(on);
    frame.extend_from_slice(&prefix);
    Message {
        frames: Frames::one(frame.into()),
        peer: Some(peer),
    }
}
