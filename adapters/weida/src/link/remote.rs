//! A remote peer, as the routes with its URL see it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use weida::{ConnectionId, EndpointAddr, Fingerprint, RawConnection};
use weida_engine::adapter::RouteStats;
use weida_engine::{Backoff, Completer, ConnectionState, Reason, WeakList};

use super::frame::{Frame, Purpose};
use super::shares::{PeerShare, StreamCount};
use super::stream::{LinkStream, StreamEnd};
use crate::errors::{ADMIT_KEY, NOT_AUTHORIZED, describe_close, remedy_for_code};

/// The reason that a route's status shows until its first connection.
pub(crate) const NOT_CONNECTED: &str = "the weida peer was not reached yet";

/// A stream that has lasted this long is reopened at once.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// The connection state of a remote peer.
#[derive(Clone)]
pub(super) enum RemoteState {
    /// There is no connection, for this reason. It is `None` until an attempt has failed.
    Down(Option<Reason>),
    /// The peer is not a gateway. Each route connects to it by itself.
    Plain,
    Linked(Arc<Linked>),
}

/// A connection to a hub.
pub(super) struct Linked {
    pub(super) connection: RawConnection,
    /// Asks the routes to finish their streams, because a better connection is ready.
    pub(super) retiring: CancellationToken,
    pub(super) routes: TaskTracker,
    pub(super) streams: StreamCount,
}

/// The state that the routes share with the [`Dialer`](super::dialer::Dialer).
pub(super) struct RemoteShared {
    /// Also changes when the hub has reloaded.
    pub(super) state: watch::Sender<RemoteState>,
    /// The routes that send to the peer.
    pub(super) sinks: WeakList<Completer>,
}

type QueueLock = Weak<tokio::sync::Mutex<()>>;

/// A remote peer. It is dialed until the last route drops it.
pub(crate) struct Remote {
    pub(super) shared: Arc<RemoteShared>,
    pub(super) own_key: Fingerprint,
    /// The locks of the consumed queues, by path and subscription.
    pub(super) consumers: Mutex<HashMap<(String, String), QueueLock>>,
    pub(super) _dialing: DropGuard,
}

/// A route's use of a connection.
pub(crate) struct ConnectionLease {
    pub(crate) retiring: CancellationToken,
    _route: TaskTrackerToken,
}

impl Remote {
    /// Returns the connection, if the peer is a gateway.
    pub(crate) fn connection(&self) -> Option<RawConnection> {
        match &*self.shared.state.borrow() {
            RemoteState::Linked(linked) => Some(linked.connection.clone()),
            RemoteState::Down(_) | RemoteState::Plain => None,
        }
    }

    /// Returns whether the peer is connected, or `None` if that is unknown or it is not a gateway.
    pub(crate) fn is_reachable(&self) -> Option<bool> {
        match &*self.shared.state.borrow() {
            RemoteState::Linked(_) => Some(true),
            RemoteState::Down(Some(_)) => Some(false),
            RemoteState::Down(None) | RemoteState::Plain => None,
        }
    }

    /// Waits until the peer is known to be a plain one, or until that is no longer so.
    pub(crate) async fn wait_until_plain(&self, is_plain: bool) {
        let mut states = self.shared.state.subscribe();
        drop(
            states
                .wait_for(|state| matches!(state, RemoteState::Plain) == is_plain)
                .await,
        );
    }

    /// Runs `work` for as long as the peer is a plain one.
    pub(crate) async fn while_plain<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.wait_until_plain(false) => None,
        }
    }

    /// Reports that a gateway has taken the place of a plain peer.
    pub(crate) fn upgrade(&self) {
        self.shared.state.send_if_modified(|state| {
            let is_plain = matches!(state, RemoteState::Plain);
            if is_plain {
                *state = RemoteState::Down(None);
            }
            is_plain
        });
    }

    /// Includes a route's messages in the backlog that is reported to the hub, while `sink` exists.
    pub(crate) fn add_sink(&self, sink: &Arc<Completer>) {
        self.shared.sinks.push(sink);
    }

    /// Waits until the route that a reload has replaced has finished with a queue. The hub would
    /// otherwise evict it, and send its messages a second time.
    pub(crate) async fn lock_queue(&self, path: &str, subscription: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut consumers = self.consumers.lock();
            consumers.retain(|_, lock| lock.strong_count() > 0);
            let key = (path.to_owned(), subscription.to_owned());
            let known = consumers.entry(key).or_default();
            let lock = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&lock);
            lock
        };
        lock.lock_owned().await
    }
}

/// Opens the successive streams of one route.
pub(crate) struct Opener {
    pub(crate) remote: Arc<Remote>,
    pub(crate) url: Arc<str>,
    pub(crate) path: String,
    states: watch::Receiver<RemoteState>,
    backoff: Backoff,
    opened_at: Option<Instant>,
    last_connection: Option<ConnectionId>,
}

impl Opener {
    pub(crate) fn new(remote: Arc<Remote>, url: &str) -> Self {
        Self {
            states: remote.shared.state.subscribe(),
            remote,
            url: url.into(),
            path: EndpointAddr::parse(url)
                .map(|address| address.path)
                .unwrap_or_default(),
            backoff: Backoff::default(),
            opened_at: None,
            last_connection: None,
        }
    }

    /// Opens a stream, and retries until the hub accepts it. `more` follows its first frame.
    /// Returns `None` if the peer is not a gateway.
    pub(crate) async fn open(
        &mut self,
        purpose: &Purpose,
        more: Option<Frame>,
        stats: &RouteStats,
        report: impl Fn(ConnectionState),
    ) -> Option<(LinkStream, PeerShare, ConnectionLease)> {
        match self.opened_at.take() {
            Some(at) if at.elapsed() < STABLE_AFTER => self.pause().await,
            Some(_) => self.backoff.reset(),
            None => {}
        }
        let mut frames = vec![Frame::Open {
            path: self.path.clone(),
            purpose: purpose.clone(),
        }];
        frames.extend(more);
        loop {
            let state = self.states.borrow_and_update().clone();
            match state {
                RemoteState::Plain => return None,
                RemoteState::Down(None) => {
                    report(ConnectionState::Reconnecting(NOT_CONNECTED.into()))
                }
                RemoteState::Down(Some(reason)) => report(self.down(&reason)),
                RemoteState::Linked(linked) => {
                    let id = linked.connection.id();
                    if self.last_connection.replace(id) != Some(id) {
                        stats.record_connect();
                        self.backoff.reset();
                    }
                    // The connection must stay open while the hub answers.
                    let lease = ConnectionLease {
                        retiring: linked.retiring.clone(),
                        _route: linked.routes.token(),
                    };
                    match LinkStream::open(&linked.connection, &frames).await {
                        Ok(stream) => {
                            self.opened_at = Some(Instant::now());
                            report(ConnectionState::Connected);
                            let share = PeerShare::unlimited(linked.streams.add());
                            return Some((stream, share, lease));
                        }
                        Err(end) => report(self.describe(end, purpose)),
                    }
                }
            }
            self.pause().await;
        }
    }

    /// Returns the state of a route whose stream has ended.
    pub(crate) fn describe(&self, end: StreamEnd, purpose: &Purpose) -> ConnectionState {
        match end {
            StreamEnd::Closed(NOT_AUTHORIZED) => {
                let reason = format!(
                    "has no ACL rule that lets this gateway's key {} {} to {}",
                    self.remote.own_key,
                    purpose.operation().as_str(),
                    self.path
                );
                self.down(&Reason::from(reason).with_remedy(ADMIT_KEY))
            }
            StreamEnd::Closed(code) => {
                self.down(&Reason::new(describe_close(code)).or_remedy(remedy_for_code(code)))
            }
            StreamEnd::Lost => self.down(&"is disconnected".into()),
        }
    }

    fn down(&self, reason: &Reason) -> ConnectionState {
        ConnectionState::Reconnecting(
            reason.map_text(|text| format!("the weida peer {} {text}", self.url)),
        )
    }

    async fn pause(&mut self) {
        let delay = self.backoff.next(&mut rand::rng());
        let _: Result<_, _> = timeout(delay, self.states.changed()).await;
    }
}
