//! The shared handle to a session's current connection.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::{ArcSwap, Guard};
use tokio::sync::SetOnce;
use tokio::time::Instant;
use tracing::{Span, info_span};
use weida_engine::SessionRef;
use weida_engine::access::auth::Identity;
use weida_engine::adapter::clients::Activity;
use weida_net::TlsClient;

use super::{Session, SessionRecord};
use crate::broker::acl::Permissions;
use crate::broker::auth::{ClientAddr, ClientLogin};
use crate::codec::Publish;
use crate::metrics::ListenerMetrics;

/// The state of one connection that other tasks can access: identity, permissions and a close
/// signal.
#[derive(Debug)]
pub(crate) struct ConnectionHandle {
    session: Arc<Session>,
    info: ConnectionInfo,
    /// Current permissions. A reload may replace them.
    access: ArcSwap<Permissions>,
    close_reason: OnceLock<DisconnectRequest>,
    released: SetOnce<()>,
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
    pub(crate) identity: Identity,
    pub(crate) tls: Option<Box<TlsClient>>,
    pub(crate) access: Arc<Permissions>,
    pub(crate) session_ref: Arc<SessionRef>,
    pub(crate) peer_addr: ClientAddr,
    /// The listener that publishes the will.
    pub(crate) will_publisher: Weak<dyn WillPublisher>,
}

/// The reason why another task closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DisconnectRequest {
    /// Another connection uses the same client ID (0x8E).
    TakenOver,
    /// An operator disconnected the client (0x98). `purged` also deletes the session.
    Killed { purged: bool },
    /// The gateway is shutting down (0x8B).
    Shutdown,
    /// The queue overflowed under the `EndSession` policy (0x97).
    QueueFull,
    /// The listener no longer accepts the client's credentials, or no ACL rule admits it (0x87).
    Revoked,
    /// The client's token or certificate has expired (0xA0).
    Expired,
    /// An operator banned the client (0x98).
    Banned,
    /// Another client needs the slot (0x97). The session ends.
    Evicted,
}

impl ConnectionHandle {
    /// Creates a handle and makes it the session's current connection.
    pub(crate) fn new(session: Arc<Session>, info: &ConnectionInfo) -> Arc<Self> {
        let handle = Arc::new(Self {
            session,
            info: info.clone(),
            access: ArcSwap::new(Arc::clone(&info.access)),
            close_reason: OnceLock::new(),
            released: SetOnce::new(),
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

    /// Creates the span for a log line about this connection. Keeping one would cost an idle client
    /// 400 bytes, and creating one for every wake-up would cost as much as a message.
    pub(crate) fn span(&self) -> Span {
        info_span!(
            "connection",
            listener = %self.info.session_ref.listener,
            addr = %self.info.peer_addr,
            session = self.session.number(),
            claimed_id = ?self.session.key().client_id,
        )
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

    /// Replaces the permissions that the will of a closed connection is published with.
    pub(crate) fn set_will_access(&self, access: Permissions) {
        self.access.store(Arc::new(access));
    }

    /// Returns the client's side of the TLS handshake.
    pub(crate) fn tls(&self) -> Option<&TlsClient> {
        self.info.tls.as_deref()
    }

    /// Returns the authenticated identity.
    pub(crate) fn identity(&self) -> &Identity {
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
            login: self.login(),
            expiry_secs,
            disconnected,
            has_lost_subscriptions: self.session.has_lost_subscriptions.load(Ordering::Relaxed),
            created_at: self.session.created_at,
            was_resumed: self.session.was_resumed.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn login(&self) -> ClientLogin {
        ClientLogin {
            identity: self.info.identity.clone(),
            session_ref: Arc::clone(&self.info.session_ref),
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

    pub(super) fn mark_released(&self) {
        let _: Result<(), _> = self.released.set(());
    }

    /// Waits until the connection has released the session.
    pub(super) async fn released(&self) {
        self.released.wait().await;
    }
}

/// Publishes the wills of closed connections. Implemented by the listener, so that a will takes the
/// same path as the client's other messages.
pub(crate) trait WillPublisher: fmt::Debug + Send + Sync {
    fn publish_will(self: Arc<Self>, owner: &Arc<ConnectionHandle>, will: Publish);

    /// Returns the metrics that count pending wills.
    fn metrics(&self) -> &Arc<ListenerMetrics>;
}
