//! Connects a weida listener to the admission, bans and client registry that all listeners share,
//! and hides paths from peers without permission.
//!
//! A peer that may neither publish nor subscribe at a path gets UNKNOWN_ENDPOINT there. The runtime
//! sends that without looking the path up, so the answer does not depend on the routes.
//!
//! Connections are closed with REJECTED, also at a limit. These limits are temporary, and a
//! subscriber does not reconnect after LIMIT_EXCEEDED.

use std::collections::HashMap;
use std::future::{pending, ready};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida::{AcceptedConnection, AccessPolicy, DeniedAccess, PeerIdentity, codes};
use weida_engine::access::auth::{
    Admission, ClientInfo, DEFAULT_MAX_SESSIONS, Identity, LimitReached, Permit, Revocation,
    Security,
};
use weida_engine::adapter::RouteStats;
use weida_engine::adapter::clients::{Activity, Client, ClientLoad, ClientRegistry, Sent};
use weida_engine::adapter::refusal::{ConnectRefusal, RefusedClient};
use weida_engine::config::Limits;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{BoxFuture, ComponentContext, Pressure, Principal, Rejection, SessionRef};
use weida_net::accept::Entrance;

use crate::errors::PATH_NOT_SERVED;
use crate::link;
use crate::listener::acl::ListenerAcl;
use crate::listener::memory::{ConnectionMemory, PeerLogins, unnamed_keys};
use crate::wrong_reader::WrongReader;

const NO_MEMORY: &str = "this peer has used its share of the gateway's memory";

/// The access policy of one listener.
pub(crate) struct ListenerAccess {
    acl: ListenerAcl,
    /// The `acl_query_path`, which every peer may use.
    query_path: Option<String>,
    admission: Arc<Admission>,
    security: Arc<Security>,
    clients: ClientRegistry,
    logins: Arc<PeerLogins>,
    pressure: Pressure,
    /// Signals a change of the ACL to the connections.
    acl_changed: watch::Sender<()>,
    /// The counters of the routes that receive at each path.
    sources: RwLock<HashMap<String, Weak<RouteStats>>>,
    /// The TCP streams without a connection yet. Either end cancels the token when it closes.
    tunnels: Mutex<HashMap<SocketAddr, (Permit, CancellationToken)>>,
}

impl ListenerAccess {
    pub(crate) fn new(acl: ListenerAcl, query_path: Option<String>, cx: &ComponentContext) -> Self {
        Self {
            admission: cx.security().admission(
                acl.listener(),
                &Limits::default(),
                DEFAULT_MAX_SESSIONS,
            ),
            acl,
            query_path,
            security: Arc::clone(cx.security()),
            clients: cx.client_registry(),
            logins: cx.shared(),
            pressure: cx.process.pressure.clone(),
            acl_changed: watch::Sender::default(),
            sources: RwLock::default(),
            tunnels: Mutex::default(),
        }
    }

    /// Applies `limits` to new connections, and the current ACL to the open ones.
    pub(crate) fn reload(&self, limits: &Limits) {
        self.admission.set_limits(limits, DEFAULT_MAX_SESSIONS);
        self.acl_changed.send_replace(());
    }

    /// Counts the denied transfers at `path` for the route of `stats`.
    pub(crate) fn add_source(&self, path: &str, stats: &Arc<RouteStats>) {
        let mut sources = self.sources.write();
        sources.retain(|_, stats| stats.strong_count() > 0);
        sources.insert(path.to_owned(), Arc::downgrade(stats));
    }

    /// Keeps the permit of a TCP stream for the connection in it, once that may start its handshake.
    pub(super) async fn open_tunnel(
        &self,
        address: SocketAddr,
        permit: Permit,
        ended: CancellationToken,
    ) {
        // The QUIC handshake runs in the runtime's tasks.
        permit.exchange_keys(ready(())).await;
        self.tunnels.lock().insert(address, (permit, ended));
    }

    /// Returns whether the stream from `address` was still without a connection.
    pub(super) fn forget_tunnel(&self, address: SocketAddr) -> bool {
        self.tunnels.lock().remove(&address).is_some()
    }

    /// Counts a connection. One in a tunnel takes over the permit of its stream.
    fn permit(
        &self,
        connection: &AcceptedConnection,
    ) -> Result<(Permit, CancellationToken), Refusal> {
        let address = connection.remote_address();
        let admitted = if connection.is_tunneled() {
            self.tunnels
                .lock()
                .remove(&address)
                .ok_or_else(|| "the tunnel already has a connection".to_owned())
        } else {
            self.admission
                .admit(Some(address.ip()))
                .map(|permit| (permit, CancellationToken::new()))
                .map_err(|error| error.to_string())
        };
        admitted.map_err(Refusal::at_limit)
    }

    /// Registers a connection and returns the future that supervises it, or else the reason for
    /// refusing it.
    fn register(&self, connection: &AcceptedConnection) -> Result<BoxFuture<'static, ()>, Refusal> {
        let address = connection.remote_address();
        let principal = match connection.peer().and_then(PeerIdentity::key) {
            Some(key) => Principal::key("peer", &key.to_string()),
            None => Principal::anonymous(),
        };
        let client = ClientInfo {
            listener: self.acl.listener(),
            address: Some(address.ip()),
            client_id: None,
        };
        let revoked = connection.clone();
        let close = move |why: Revocation| revoked.close(codes::REJECTED, why.reason());
        let identity = Identity::new(principal.clone());
        let registration = self.security.register(&identity, client, close);
        let registration = registration.map_err(|why| Refusal {
            record: why.into(),
            reason: why.reason().to_owned(),
        })?;
        let (permit, tunnel) = self.permit(connection)?;
        let tunnel_guard = tunnel.clone().drop_guard();
        let evicted = permit.evicted();
        let mut grant = PeerGrant {
            acl: self.acl.clone(),
            security: Arc::clone(&self.security),
            logins: Arc::clone(&self.logins),
            pressure: self.pressure.clone(),
            connection: connection.clone(),
            principal: principal.clone(),
            permit,
            memory: None,
        };
        let acl_changed = self.acl_changed.subscribe();
        grant.apply_acl()?;
        let listed = self.clients.register(Arc::new(PeerClient {
            session: SessionRef {
                adapter: "weida",
                listener: self.acl.listener().into(),
                principal: Some(principal),
                claims: None,
                client_id: "".into(),
                address: Some(address.to_string()),
            },
            connection: connection.clone(),
            activity: Activity::new(Instant::now()),
            datagrams: AtomicU64::new(0),
        }));

        let connection = connection.clone();
        Ok(Box::pin(async move {
            let _guards = (registration, listed, tunnel_guard);
            tokio::select! {
                () = grant.follow_acl(acl_changed) => connection.close(codes::REJECTED, NO_MEMORY),
                () = tunnel.cancelled() => connection.close(codes::SHUTDOWN, "tunnel ended"),
                () = evicted => {
                    let reason = "too many connections without a permission";
                    connection.close(codes::REJECTED, reason);
                }
            }
        }))
    }
}

/// The permission of one connection, and what it holds because of that.
struct PeerGrant {
    acl: ListenerAcl,
    security: Arc<Security>,
    logins: Arc<PeerLogins>,
    pressure: Pressure,
    connection: AcceptedConnection,
    principal: Principal,
    permit: Permit,
    memory: Option<Arc<ConnectionMemory>>,
}

impl PeerGrant {
    /// Permits or restricts the connection. It is charged from its first permission on, so that
    /// strangers without one cannot take the room of logins.
    fn apply_acl(&mut self) -> Result<(), Refusal> {
        let has_permission = self.acl.has_permission(self.connection.peer());
        if has_permission && self.memory.is_none() {
            let memory = Arc::new(self.charge()?);
            self.connection
                .set_memory(Arc::<ConnectionMemory>::clone(&memory));
            self.memory = Some(memory);
        }
        self.permit.logged_in(has_permission);
        self.connection.set_permitted(has_permission);
        Ok(())
    }

    fn charge(&self) -> Result<ConnectionMemory, Refusal> {
        let key = self.connection.peer().and_then(PeerIdentity::key);
        let account = match key {
            Some(key) if !self.acl.is_named(key) => self.security.accounts().get(&unnamed_keys()),
            Some(_) | None => self.security.accounts().get(&self.principal),
        };
        let memory = self.logins.connect(account, key, &self.pressure);
        memory.ok_or_else(|| Refusal::at_limit(NO_MEMORY.to_owned()))
    }

    /// Follows the changes of the ACL, until the connection has no memory or has to give way.
    async fn follow_acl(&mut self, mut acl_changed: watch::Receiver<()>) {
        loop {
            let evicted = self.memory.as_ref().map(|memory| memory.evicted().clone());
            let changed = async {
                if acl_changed.changed().await.is_err() {
                    pending::<()>().await;
                }
            };
            let changed = evicted
                .unwrap_or_default()
                .run_until_cancelled_owned(changed);
            if changed.await.is_none() || self.apply_acl().is_err() {
                return;
            }
        }
    }
}

/// The reason for closing a new connection.
struct Refusal {
    record: ConnectRefusal,
    /// The text for the peer.
    reason: String,
}

impl Refusal {
    fn at_limit(reason: String) -> Self {
        Self {
            record: RefusedCause::Limit.into(),
            reason,
        }
    }
}

impl Entrance for ListenerAccess {
    fn name(&self) -> &str {
        self.acl.listener()
    }

    fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    fn security(&self) -> &Security {
        &self.security
    }

    fn record_refusal(&self, cause: RefusedCause, rejection: &Rejection) {
        self.acl.record_rejection(cause, rejection);
    }
}

impl AccessPolicy for ListenerAccess {
    fn accept(&self, connection: AcceptedConnection) -> BoxFuture<'static, ()> {
        self.register(&connection).unwrap_or_else(|refusal| {
            connection.close(codes::REJECTED, &refusal.reason);
            let client = RefusedClient {
                response: Some(refusal.reason),
                ..RefusedClient::at(connection.remote_address())
            };
            self.refuse(refusal.record, client);
            Box::pin(ready(()))
        })
    }

    fn is_visible(&self, peer: Option<&PeerIdentity>, path: &str) -> bool {
        // Each link stream is checked for the path in its first frame.
        path == link::PATH
            || self.acl.is_visible(peer, path)
            || self.query_path.as_deref() == Some(path)
    }

    fn on_limit(&self, description: &'static str) {
        self.admission
            .record_refusal(LimitReached::Fixed(description));
    }

    fn on_unserved(&self, connection: &AcceptedConnection, path: &str) {
        let principal = super::acl::Principal::of(connection.peer());
        let peer = self.acl.peer(principal, Some(connection.remote_address()));
        let reason = Some(PATH_NOT_SERVED);
        peer.record_refusal(RefusedOp::Publish, RefusedCause::BadName, path, reason);
    }

    fn on_consumer_at_publisher(&self, connection: &AcceptedConnection, path: &str) {
        if self.acl.is_subscribe_allowed(connection.peer(), path) {
            WrongReader::ConsumerAtPublisher.warn(path, connection.peer());
        }
    }

    fn on_denied(&self, denied: &DeniedAccess<'_>) {
        self.acl.record_hidden_path(denied);
        if !denied.is_subscription
            && let Some(stats) = self.sources.read().get(denied.path).and_then(Weak::upgrade)
        {
            stats.record_rejection(RefusedCause::NotAuthorized);
        }
    }
}

/// A peer's connection, as the admin API lists it.
#[derive(Debug)]
struct PeerClient {
    session: SessionRef,
    connection: AcceptedConnection,
    activity: Activity,
    /// The number of datagrams received when `activity` was last read.
    datagrams: AtomicU64,
}

impl Client for PeerClient {
    fn session_ref(&self) -> &SessionRef {
        &self.session
    }

    fn activity(&self) -> &Activity {
        // QUIC does not record when the last datagram arrived.
        let datagrams = self.connection.datagrams_received();
        if self.datagrams.swap(datagrams, Ordering::Relaxed) != datagrams {
            self.activity.touch(Instant::now());
        }
        &self.activity
    }

    fn sent(&self) -> Sent {
        Sent {
            messages: self.connection.messages_received(),
            bytes: self.connection.bytes_received(),
        }
    }

    fn load(&self) -> ClientLoad {
        ClientLoad {
            filters: self.connection.subscription_count(),
            ..ClientLoad::default()
        }
    }

    fn subscriptions(&self) -> Vec<String> {
        let subscriptions = self.connection.subscriptions().into_iter();
        // The form of an ACL rule. An empty filter matches every topic.
        let describe = |(path, filter): (String, String)| {
            if filter.is_empty() {
                path
            } else {
                format!("{path} topic={filter}")
            }
        };
        subscriptions.map(describe).collect()
    }

    fn disconnect(&self) {
        let reason = Revocation::Disconnected.reason();
        self.connection.close(codes::REJECTED, reason);
    }
}
