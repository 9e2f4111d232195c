//! The shared handle to a session's current connection.

use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::{ArcSwap, Guard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::SessionRef;
use weida_bridge::clients::Activity;

use super::{PublisherIdentity, Session, SessionRecord, WillPublisher};
use crate::acl::Permissions;
use crate::auth::{ClientAddr, ClientIdentity};

/// The state of one connection that other tasks can access: identity, permissions and a close
/// signal.
#[derive(Debug)]
pub(crate) struct ConnectionHandle {
    session: Arc<Session>,
    info: ConnectionInfo,
    /// Current permissions. A reload may replace them.
    access: ArcSwap<Permissions>,
    close_reason: OnceLock<DisconnectRequest>,
    released: CancellationToken,
    /// Updated by the driver and shown in the admin API.
    pub(crate) activity: Activity,
    pub(crate) in_flight: AtomicUsize,
    /// Whether the connection has ended for another reason than a takeover.
    pub(crate) ended_itself: AtomicBool,
}

/// The identity and permissions of an authenticated connection.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionInfo {
    /// The authenticated identity.
    pub(crate) identity: Arc<ClientIdentity>,
    pub(crate) access: Arc<Permissions>,
    pub(crate) session_ref: Arc<SessionRef>,
    pub(crate) peer_addr: ClientAddr,
    /// The listener that publishes the will.
    pub(crate) will_publisher: Weak<dyn WillPublisher>,
}

/// The reason why another task closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DisconnectRequest {
    /// The same principal connected with the same client ID (0x8E).
    TakenOver,
    /// An operator disconnected the client (0x98). `purged` also deletes the session.
    Killed { purged: bool },
    /// The gateway is shutting down (0x8B).
    Shutdown,
    /// The queue overflowed under the `EndSession` policy (0x97).
    QueueFull,
}

impl ConnectionHandle {
    /// Creates a handle and makes it the session's current connection.
    pub(crate) fn new(session: Arc<Session>, info: &ConnectionInfo) -> Arc<Self> {
        let handle = Arc::new(Self {
            session,
            info: info.clone(),
            access: ArcSwap::new(Arc::clone(&info.access)),
            close_reason: OnceLock::new(),
            released: CancellationToken::new(),
            activity: Activity::new(Instant::now()),
            in_flight: AtomicUsize::new(0),
            ended_itself: AtomicBool::new(false),
        });
        handle.session.attach(&handle);
        handle
    }

    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// Returns the connection's permissions.
    pub(crate) fn access(&self) -> Guard<Arc<Permissions>> {
        self.access.load()
    }

    /// Like [`access`](Self::access), but returns an owned `Arc`.
    pub(super) fn access_owned(&self) -> Arc<Permissions> {
        self.access.load_full()
    }

    /// Replaces the connection's permissions.
    pub(crate) fn set_access(self: &Arc<Self>, access: Permissions) {
        self.access.store(Arc::new(access));
        self.session.attach(self);
    }

    /// Returns the authenticated identity.
    pub(crate) fn identity(&self) -> &ClientIdentity {
        &self.info.identity
    }

    pub(crate) fn session_ref(&self) -> &Arc<SessionRef> {
        &self.info.session_ref
    }

    /// Returns the client's address.
    pub(crate) fn peer_addr(&self) -> ClientAddr {
        self.info.peer_addr
    }

    /// Returns the session record to persist.
    pub(super) fn session_record(
        &self,
        expiry_secs: u32,
        disconnected: Option<(Instant, u64)>,
    ) -> SessionRecord<'_> {
        let key = self.session.key();
        SessionRecord {
            group: &key.listener,
            client_id: &key.client_id,
            login: &self.info.identity,
            expiry_secs,
            disconnected,
        }
    }

    /// Returns the client's identity as a publisher.
    pub(crate) fn publisher(&self) -> PublisherIdentity<'_> {
        PublisherIdentity {
            login: &self.info.identity,
            client_id: &self.session.key().client_id,
            listener: &self.info.session_ref.listener,
        }
    }

    pub(super) fn will_publisher(&self) -> Option<Arc<dyn WillPublisher>> {
        self.info.will_publisher.upgrade()
    }

    /// Asks the driver to close the connection. The first reason wins.
    pub(crate) fn close(&self, close_reason: DisconnectRequest) {
        let _: Result<(), DisconnectRequest> = self.close_reason.set(close_reason);
        self.session.waker().wake();
    }

    pub(crate) fn close_reason(&self) -> Option<DisconnectRequest> {
        self.close_reason.get().copied()
    }

    /// Returns a token that is cancelled once the connection has released the session.
    pub(crate) fn released(&self) -> &CancellationToken {
        &self.released
    }
}
