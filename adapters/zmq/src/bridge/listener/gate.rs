//! Admits the connections of a socket, and keeps their permissions up to date.
//!
//! | Socket | What the peer's ACL rules must allow |
//! | --- | --- |
//! | SUB | Some `publish` prefix. Each message is then checked by its topic. |
//! | PULL, ROUTER | `publish = [""]` |
//! | PUSH, DEALER | `subscribe = [""]` |
//! | PAIR | Both |
//! | PUB | Nothing. Each subscription is checked later. |

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::access::acl::{AclRule, Coverage};
use weida_engine::access::auth::{Admission, Identity, Permit, Security};
use weida_engine::adapter::ComponentContext;
use weida_engine::config::Limits;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{Pressure, Principal, Rejection};

use super::acl::Permissions;
use crate::CurveKey;
use crate::bridge::SocketPattern;
use crate::bridge::config::settings::{ListenerAuth, Side, SocketSettings};
use crate::bridge::metrics::{RejectReason, SocketMetrics};
use crate::engine::SharedSocket;
use crate::message::PeerInfo;

/// Minimum interval between two warnings about peers without an ACL rule.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The admission control and the current access rules of one socket.
#[derive(Debug)]
pub(crate) struct SocketGate {
    pub(crate) settings: Arc<SocketSettings>,
    pub(crate) security: Arc<Security>,
    pub(crate) pressure: Pressure,
    pub(crate) admission: Arc<Admission>,
    pub(crate) socket: Weak<SharedSocket>,
    /// The CURVE keys that may connect. `None` allows all.
    pub(crate) allowed_keys: Arc<RwLock<Option<BTreeSet<CurveKey>>>>,
    cx: Weak<Mutex<ComponentContext>>,
    metrics: Arc<SocketMetrics>,
    pub(super) next_number: AtomicU64,
    pub(super) state: Mutex<GateState>,
}

/// One lock covers the rules and the peers, so that no login misses a reload.
#[derive(Debug)]
pub(super) struct GateState {
    pub(super) acl: Vec<AclRule>,
    pub(super) peers: HashMap<u64, (Arc<PeerLogin>, Arc<Permit>)>,
    last_warning: Option<Instant>,
}

/// An authenticated peer. Its unread messages keep this alive after the connection has closed.
#[derive(Debug)]
pub(crate) struct PeerLogin {
    /// `None` for the peer of a broker, which is trusted because the operator configured it.
    pub(crate) identity: Option<Identity>,
    pub(crate) permissions: RwLock<Permissions>,
    /// Whether the peer may have subscribed to more than it may receive.
    is_filtered: AtomicBool,
    pub(crate) end: Arc<EndSignal>,
}

/// A request to close a connection, with the reason for the peer.
#[derive(Debug, Default)]
pub(crate) struct EndSignal {
    reason: OnceLock<&'static str>,
    raised: CancellationToken,
}

impl EndSignal {
    pub(crate) fn raise(&self, reason: &'static str) {
        self.reason.get_or_init(|| reason);
        self.raised.cancel();
    }

    /// Closes the connection without ERROR, after which a peer would not reconnect.
    pub(crate) fn close(&self) {
        self.raised.cancel();
    }

    /// Waits for a request, and returns its reason, if any. Cancel safe.
    pub(crate) async fn raised(&self) -> Option<&'static str> {
        self.raised.cancelled().await;
        self.reason.get().copied()
    }
}

impl PeerLogin {
    pub(crate) fn new(
        identity: Option<Identity>,
        permissions: Permissions,
        end: Arc<EndSignal>,
    ) -> Arc<Self> {
        Arc::new(Self {
            identity,
            permissions: RwLock::new(permissions),
            is_filtered: AtomicBool::new(false),
            end,
        })
    }

    /// Returns the login that the gate has attached to a peer.
    pub(crate) fn of(peer: &PeerInfo) -> Option<Arc<Self>> {
        peer.login.clone()?.downcast().ok()
    }

    /// Returns whether the peer may receive at least some of the topics that start with `prefix`.
    pub(crate) fn subscribe(&self, prefix: &[u8]) -> bool {
        let coverage = self.permissions.read().may_subscribe(prefix);
        self.is_filtered
            .fetch_or(coverage == Coverage::Some, Ordering::Relaxed);
        coverage != Coverage::None
    }

    /// Returns whether `peer` may receive a message that matches one of its subscriptions.
    pub(crate) fn may_receive(peer: &PeerInfo, topic: &[u8]) -> bool {
        let login = peer
            .login
            .as_ref()
            .and_then(|login| login.downcast_ref::<Self>());
        login.is_some_and(|login| {
            !login.is_filtered.load(Ordering::Relaxed)
                || login.permissions.read().may_receive(topic)
        })
    }
}

impl SocketGate {
    pub(crate) fn new(
        settings: &Arc<SocketSettings>,
        cx: &Arc<Mutex<ComponentContext>>,
        metrics: &Arc<SocketMetrics>,
        socket: &Arc<SharedSocket>,
    ) -> Arc<Self> {
        let allowed_keys = match &settings.side {
            Side::Listener(ListenerAuth::Curve { allowed, .. }) => allowed.clone(),
            Side::Listener(_) | Side::Broker => None,
        };
        let process = Arc::clone(&cx.lock().process);
        Arc::new(Self {
            settings: Arc::clone(settings),
            security: Arc::clone(&process.security),
            pressure: process.pressure.clone(),
            admission: process.security.admission(
                &settings.name,
                &settings.limits,
                settings.options.max_peers,
            ),
            socket: Arc::downgrade(socket),
            allowed_keys: Arc::new(RwLock::new(allowed_keys)),
            cx: Arc::downgrade(cx),
            metrics: Arc::clone(metrics),
            next_number: AtomicU64::new(0),
            state: Mutex::new(GateState {
                acl: settings.acl.clone(),
                peers: HashMap::new(),
                last_warning: None,
            }),
        })
    }

    /// Applies a reload. Peers that may no longer use the socket are disconnected. Those whose key
    /// was removed are found by [`Security::recheck`].
    pub(crate) fn reload(
        &self,
        acl: Vec<AclRule>,
        allowed_keys: Option<BTreeSet<CurveKey>>,
        limits: &Limits,
    ) {
        self.admission
            .set_limits(limits, self.settings.options.max_peers);
        *self.allowed_keys.write() = allowed_keys;
        let mut state = self.state.lock();
        if state.acl == acl {
            return;
        }
        state.acl = acl;
        for (login, permit) in state.peers.values() {
            let Some(identity) = &login.identity else {
                continue;
            };
            let new = self.resolve(&state.acl, identity);
            let is_allowed = self.may_use(&new);
            let old = std::mem::replace(&mut *login.permissions.write(), new.clone());
            login.is_filtered.fetch_or(old != new, Ordering::Relaxed);
            if is_allowed {
                permit.logged_in(true);
            } else if self.may_use(&old) {
                let listener = &*self.settings.name;
                let principal = identity.principal();
                info!(listener, %principal, "disconnecting a peer whose permission was withdrawn");
                login.end.raise(RejectReason::NotAllowed.as_str());
            }
        }
    }

    pub(super) fn resolve(&self, acl: &[AclRule], identity: &Identity) -> Permissions {
        Permissions::resolve(acl, &self.settings.name, identity)
    }

    /// Returns whether a peer with these permissions can make any use of the socket.
    pub(crate) fn may_use(&self, permissions: &Permissions) -> bool {
        use SocketPattern::{Dealer, Pair, Pub, Pull, Push, Rep, Req, Router, Sub, XPub, XSub};
        let receives = permissions.may_subscribe(b"");
        match self.settings.pattern {
            Pub | XPub => receives != Coverage::None,
            Sub | XSub => permissions.may_publish_any(),
            Pull | Router | Rep => permissions.may_publish_all(),
            Push | Dealer | Req => receives == Coverage::All,
            Pair => permissions.may_publish_all() && receives == Coverage::All,
        }
    }

    /// Returns whether a principal has all the peers that it may have.
    pub(crate) fn has_used_share(&self, principal: &Principal) -> bool {
        let share = self.admission.max_per_principal();
        let state = self.state.lock();
        let logins = state.peers.values();
        let identities = logins.filter_map(|(login, _)| login.identity.as_ref());
        let own = identities.filter(|identity| identity.principal() == principal);
        !principal.is_anonymous() && state.peers.len() >= share && own.count() >= share
    }

    pub(crate) fn leave(&self, number: u64) {
        self.state.lock().peers.remove(&number);
    }

    pub(crate) fn warn_without_rule(&self, identity: &Identity) {
        let last_warning = &mut self.state.lock().last_warning;
        if last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            warn!(
                listener = &*self.settings.name,
                principal = %identity.principal(),
                "no ACL rule matches this peer, so its subscriptions will be refused"
            );
        }
    }

    /// Counts a rejected connection, and records it for the admin API.
    pub(crate) fn record_rejection(&self, cause: RefusedCause, rejection: &Rejection) {
        self.metrics.refused(RefusedOp::Connect, cause).inc();
        if let Some(cx) = self.cx.upgrade() {
            cx.lock().record_rejection(rejection);
        }
    }
}
