//! The ACL of a weida listener.
//!
//! A decision depends only on the peer's authenticated key and on the path. Topics play no part. To
//! push to a path at which routes publish, a peer needs a rule that names the path.
//!
//! | Denied operation | Result for the peer |
//! | --- | --- |
//! | subscription | no error: the subscription is recorded, but its messages are dropped and counted |
//! | push | the stream is stopped with the code REJECTED |
//! | request | an ERROR frame with the code REJECTED |
//!
//! A path at which the peer may do nothing is [hidden](crate::listener::access) instead.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use tracing::info;
use weida::{IncomingTransfer, SubscriptionRequest};
use weida_core::{Fingerprint, PeerIdentity};
use weida_engine::access::acl::{AclClient, AclRule, Coverage, Pattern, Permissions};
use weida_engine::access::auth::Identity;
use weida_engine::config::NamedPeer;
use weida_engine::metrics::{Counter, LISTENER_REFUSED, MetricsScope, RefusedCause, RefusedOp};
use weida_engine::{Reason, Rejection, RouteTable, Untrusted};

use crate::errors::{KEY_NOT_ADMITTED, MAX_REFUSED_PAUSE, OWN_KEY_REJECTED, PEER_KEY_REJECTED};
use crate::metrics::FailedHandshakes;
use crate::mqtt_filter;
use crate::sites;
use crate::sites::Sites;

/// The ACL of one listener. Clones share the rules, which a reload replaces.
#[derive(Clone)]
pub(crate) struct ListenerAcl(Arc<AclState>);

struct AclState {
    listener: Arc<str>,
    rules: ArcSwap<PeerPermissions>,
    /// The paths at which both routes and peers publish.
    shared_paths: ArcSwap<HashSet<String>>,
    /// Counters of rejections, indexed by operation and then by cause.
    rejections: Vec<Vec<Counter>>,
    route_table: Arc<dyn RouteTable>,
    sites: Arc<Sites>,
}

/// A whole path, or `*` for all paths.
#[derive(Clone, PartialEq)]
struct PathPattern(Box<str>);

impl Pattern for PathPattern {
    type Name<'a> = &'a str;
    type Subscription<'a> = &'a str;
    type Error = NotAPath;

    /// Patterns of other protocols match no path, and must not count as a permission.
    fn parse(text: &str) -> Result<Self, NotAPath> {
        let is_path = text == "*" || weida_core::validate_endpoint_path(text).is_ok();
        is_path.then(|| Self(text.into())).ok_or(NotAPath)
    }

    fn is_literal(value: &str, _before: &str, _after: &str) -> bool {
        !value.contains(['/', '*'])
    }

    fn widen(_text: &str) -> String {
        "*".to_owned()
    }

    fn matches(&self, path: &str) -> bool {
        &*self.0 == "*" || &*self.0 == path
    }

    fn covers(&self, path: &str) -> Coverage {
        if self.matches(path) {
            Coverage::All
        } else {
            Coverage::None
        }
    }
}

/// The error for a text that is not a [`PathPattern`].
struct NotAPath;

/// The permissions of all peers. They are resolved in advance, so that a check does not have to
/// format a key.
#[derive(Default, PartialEq)]
struct PeerPermissions {
    anonymous: Permissions<PathPattern>,
    /// The keys that a rule or a `[[peer]]` names.
    named_keys: HashMap<Fingerprint, Permissions<PathPattern>>,
    other_keys: Permissions<PathPattern>,
}

impl PeerPermissions {
    fn new(rules: &[AclRule], peers: &[NamedPeer], listener: &str) -> Self {
        let resolve = |identity: Identity| {
            let client = AclClient {
                listener,
                identity: &identity,
                client_id: None,
            };
            Permissions::from_rules(rules, &client)
        };
        let identity = |key: &str| Identity::new(weida_engine::Principal::key("peer", key));
        let literal = sites::literal_keys(rules).map(|key| (key, identity(&key.to_string())));
        let named = peers.iter().flat_map(|peer| {
            peer.keys().map(move |key| {
                let unnamed = identity(&key.to_string());
                (key, unnamed.with_peer_name(&peer.name, &peer.groups))
            })
        });
        Self {
            anonymous: resolve(Identity::anonymous()),
            named_keys: literal
                .chain(named)
                .map(|(key, identity)| (key, resolve(identity)))
                .collect(),
            // Only `peer:*` matches the empty key.
            other_keys: resolve(identity("")),
        }
    }

    fn get(&self, principal: Principal) -> Option<&Permissions<PathPattern>> {
        match principal {
            Principal::Anonymous => Some(&self.anonymous),
            Principal::Key(key) => Some(self.named_keys.get(&key).unwrap_or(&self.other_keys)),
            Principal::Local => None,
        }
    }
}

impl ListenerAcl {
    /// Creates an ACL that denies everything. `metrics` must have the `listener` label.
    pub(crate) fn new(
        listener: &Arc<str>,
        metrics: &MetricsScope,
        route_table: Arc<dyn RouteTable>,
        sites: Arc<Sites>,
    ) -> Self {
        let counters = |op: &RefusedOp| {
            let counter = |cause: &RefusedCause| {
                let labels = [("op", op.as_str()), ("cause", cause.as_str())];
                metrics.with_labels(&labels).counter(&LISTENER_REFUSED)
            };
            RefusedCause::ALL.iter().map(counter).collect()
        };
        Self(Arc::new(AclState {
            listener: Arc::clone(listener),
            rules: ArcSwap::default(),
            shared_paths: ArcSwap::default(),
            rejections: RefusedOp::ALL.iter().map(counters).collect(),
            route_table,
            sites,
        }))
    }

    pub(crate) fn listener(&self) -> &str {
        &self.0.listener
    }

    /// Replaces the rules with those of `rules` that apply to this listener. Returns whether they
    /// changed.
    pub(crate) fn set_rules(&self, rules: &[AclRule], peers: &[NamedPeer]) -> bool {
        let rules = Arc::new(PeerPermissions::new(rules, peers, self.listener()));
        self.0.rules.swap(Arc::clone(&rules)) != rules
    }

    /// Sets the `shared` paths, at which both routes and peers publish.
    ///
    /// A path stays shared while it is among the `published` ones. After a reload has removed the rule
    /// that names it, the peers' route still takes what is queued, and must not admit a wildcard.
    pub(crate) fn set_shared_paths(&self, shared: &HashSet<String>, published: &[String]) {
        let previous = self.0.shared_paths.load_full();
        let kept = published.iter().filter(|path| previous.contains(*path));
        let paths: HashSet<String> = kept.chain(shared).cloned().collect();
        self.0.shared_paths.store(Arc::new(paths));
    }

    /// Counts a rejected operation.
    pub(crate) fn count_rejection(&self, op: RefusedOp, cause: RefusedCause) {
        self.0.rejections[op as usize][cause as usize].inc();
    }

    /// Counts a rejected operation, and records it for the admin API.
    pub(crate) fn record_rejection(&self, cause: RefusedCause, rejection: &Rejection) {
        self.count_rejection(rejection.op, cause);
        self.0.route_table.record_rejection(rejection);
    }

    /// Records failed handshakes, which are already counted, for the admin API.
    pub(crate) fn record_handshakes(&self, failed: FailedHandshakes) {
        /// The runtime reports only numbers, so further records would add nothing.
        const MAX_RECORDS: u64 = 1000;

        let cause = RefusedCause::NotAuthenticated.as_str();
        for (count, reason, retry_within) in [
            (failed.distrusted, OWN_KEY_REJECTED, Some(MAX_REFUSED_PAUSE)),
            (failed.others, PEER_KEY_REJECTED, None),
        ] {
            for _ in 0..count.min(MAX_RECORDS) {
                self.0.route_table.record_rejection(&Rejection {
                    reason: Some(reason.clone()),
                    retry_within,
                    ..Rejection::new(self.listener(), RefusedOp::Connect, cause)
                });
            }
        }
    }

    /// Returns whether a subscriber may receive messages. A denial is logged and counted.
    pub(crate) fn may_subscribe(&self, request: &SubscriptionRequest<'_>) -> bool {
        self.may_consume(request.peer, request.path, request.filter)
    }

    /// Like [`may_subscribe`](Self::may_subscribe), for a consumer of a queue.
    pub(crate) fn may_consume(
        &self,
        peer: Option<&PeerIdentity>,
        path: &str,
        filter: &str,
    ) -> bool {
        let principal = Principal::of(peer);
        let allowed = self.allows(RefusedOp::Subscribe, principal, path);
        if allowed {
            mqtt_filter::warn_if_suspect(path, peer, filter);
        } else {
            self.record_denial(RefusedOp::Subscribe, principal, None, path);
            info!(
                code = "GRT001",
                listener = self.listener(),
                op = RefusedOp::Subscribe.as_str(),
                path,
                filter = ?Untrusted(filter),
                peer = %principal,
                "access denied: no matching ACL rule"
            );
        }
        allowed
    }

    /// Returns whether `peer` could subscribe at `path`, without recording a denial.
    pub(crate) fn is_subscribe_allowed(&self, peer: Option<&PeerIdentity>, path: &str) -> bool {
        self.allows(RefusedOp::Subscribe, Principal::of(peer), path)
    }

    /// Returns whether the sender may push or request at `path`. A denial is logged and counted.
    pub(crate) fn may_publish(&self, transfer: &IncomingTransfer, path: &str) -> bool {
        let meta = transfer.meta();
        let principal = Principal::of(meta.peer.as_ref());
        let allowed = self.allows(RefusedOp::Publish, principal, path);
        if !allowed {
            let address = transfer.remote_address();
            self.record_denial(RefusedOp::Publish, principal, address, path);
            info!(
                code = "GRT001",
                listener = self.listener(),
                op = RefusedOp::Publish.as_str(),
                path,
                topic = meta.topic.as_deref().map(Untrusted).map(tracing::field::debug),
                peer = %principal,
                addr = transfer.remote_address().map(tracing::field::display),
                "access denied: no matching ACL rule"
            );
        }
        allowed
    }

    fn allows(&self, op: RefusedOp, principal: Principal, path: &str) -> bool {
        let rules = self.0.rules.load();
        rules.get(principal).is_some_and(|permissions| match op {
            RefusedOp::Connect => true,
            RefusedOp::Publish => {
                // A wildcard was not meant to let a peer pose as a source of the path's readers.
                let is_named = || permissions.publish.allow.iter().any(|own| &*own.0 == path);
                permissions.publish.allows(path)
                    && (is_named() || !self.0.shared_paths.load().contains(path))
            }
            RefusedOp::Subscribe => permissions.subscribe.allows(path),
        })
    }

    /// Returns whether `peer` may publish or subscribe anywhere.
    pub(crate) fn has_permission(&self, peer: Option<&PeerIdentity>) -> bool {
        let rules = self.0.rules.load();
        (rules.get(Principal::of(peer))).is_some_and(|permissions| !permissions.is_empty())
    }

    /// Returns whether a rule or a `[[peer]]` names `key`.
    pub(crate) fn is_named(&self, key: Fingerprint) -> bool {
        self.0.rules.load().named_keys.contains_key(&key)
    }

    /// Returns whether `peer` may publish or subscribe at `path`.
    pub(crate) fn is_visible(&self, peer: Option<&PeerIdentity>, path: &str) -> bool {
        let ops = [RefusedOp::Publish, RefusedOp::Subscribe];
        ops.into_iter()
            .any(|op| self.allows(op, Principal::of(peer), path))
    }

    /// Logs and counts an operation at a path that is not visible to the peer.
    pub(crate) fn record_hidden_path(&self, denied: &weida::DeniedAccess<'_>) {
        let op = if denied.is_subscription {
            RefusedOp::Subscribe
        } else {
            RefusedOp::Publish
        };
        self.log_denial(
            op,
            Principal::of(denied.peer),
            Some(denied.address),
            denied.path,
        );
    }

    /// Returns whether a gateway may use a link stream at `path`. A denial is logged and counted.
    pub(crate) fn may_open(
        &self,
        op: RefusedOp,
        principal: Principal,
        address: Option<SocketAddr>,
        path: &str,
    ) -> bool {
        let allowed = self.allows(op, principal, path);
        if !allowed {
            self.log_denial(op, principal, address, path);
        }
        allowed
    }

    fn log_denial(
        &self,
        op: RefusedOp,
        principal: Principal,
        address: Option<SocketAddr>,
        path: &str,
    ) {
        self.record_denial(op, principal, address, path);
        info!(
            code = "GRT001",
            listener = self.listener(),
            op = op.as_str(),
            path = ?Untrusted(path),
            peer = %principal,
            addr = address.map(tracing::field::display),
            "access denied: no matching ACL rule"
        );
    }

    fn record_denial(
        &self,
        op: RefusedOp,
        principal: Principal,
        address: Option<SocketAddr>,
        path: &str,
    ) {
        let mut reason = None;
        if let Principal::Key(key) = principal {
            self.0.sites.record_denial(key, op, path);
            let rules = self.0.rules.load();
            if rules.get(principal).is_none_or(Permissions::is_empty) {
                reason = Some(KEY_NOT_ADMITTED);
            }
        }
        let peer = self.peer(principal, address);
        peer.record_refusal(op, RefusedCause::NotAuthorized, path, reason);
    }

    /// Returns the handle with which the refusals of a peer at `address` are recorded.
    pub(crate) fn peer(&self, principal: Principal, address: Option<SocketAddr>) -> ListenerPeer {
        ListenerPeer {
            acl: self.clone(),
            principal,
            address,
        }
    }

    /// Like [`peer`](Self::peer), for the sender of `transfer`.
    pub(crate) fn sender(&self, transfer: &IncomingTransfer) -> ListenerPeer {
        let principal = Principal::of(transfer.meta().peer.as_ref());
        self.peer(principal, transfer.remote_address())
    }
}

/// A peer that is connected to a listener.
pub(crate) struct ListenerPeer {
    acl: ListenerAcl,
    principal: Principal,
    address: Option<SocketAddr>,
}

impl ListenerPeer {
    /// Counts a refusal, and records it for the admin API. Without the record, the peer would count
    /// as a working client. `name` is the path or topic, or empty if that is unknown.
    pub(crate) fn record_refusal(
        &self,
        op: RefusedOp,
        cause: RefusedCause,
        name: &str,
        reason: Option<Reason>,
    ) {
        self.acl.count_rejection(op, cause);
        self.acl.0.route_table.record_rejection(&Rejection {
            principal: Some(self.principal.to_string()),
            address: self.address.map(|address| address.to_string()),
            name: (!name.is_empty()).then(|| name.to_owned()),
            reason,
            ..Rejection::new(self.acl.listener(), op, cause.as_str())
        });
    }
}

/// The authenticated identity of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Principal {
    Anonymous,
    Key(Fingerprint),
    /// A local process, identified by the kernel. No ACL rule can match it.
    Local,
}

impl Principal {
    pub(crate) fn of(peer: Option<&PeerIdentity>) -> Self {
        peer.map_or(Self::Anonymous, |peer| {
            peer.key().map_or(Self::Local, Self::Key)
        })
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("anonymous"),
            Self::Key(key) => key.fmt(f),
            Self::Local => f.write_str("local principal"),
        }
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryRouteTable;
    use weida_engine::config::Diagnostics;
    use weida_engine::config::testing::section;

    use super::*;

    fn key(number: u8) -> Principal {
        Principal::Key(Fingerprint::of_spki(&[number]))
    }

    /// Returns the ACL of a listener named "own". Each rule is given as a principal and the rule's
    /// other keys, as TOML.
    fn acl(rules: &[(&str, &str)]) -> ListenerAcl {
        let parse = |(principal, keys): &(&str, &str)| {
            let text = format!("principals = [\"{principal}\"]\n{keys}");
            section(&text).parse(&mut Diagnostics::default()).unwrap()
        };
        let route_table = Arc::new(MemoryRouteTable::default());
        let acl = ListenerAcl::new(
            &"own".into(),
            &MetricsScope::default(),
            route_table,
            Arc::default(),
        );
        acl.set_rules(&rules.iter().map(parse).collect::<Vec<_>>(), &[]);
        acl
    }

    impl ListenerAcl {
        fn can_publish(&self, principal: Principal, path: &str) -> bool {
            self.allows(RefusedOp::Publish, principal, path)
        }

        fn can_subscribe(&self, principal: Principal, path: &str) -> bool {
            self.allows(RefusedOp::Subscribe, principal, path)
        }
    }

    #[test]
    fn everything_is_denied_by_default() {
        let acl = acl(&[]);
        assert!(!acl.can_subscribe(key(1), "/a") && !acl.can_publish(key(1), "/a"));
        assert!(!acl.can_publish(Principal::Anonymous, "/a"));
    }

    #[test]
    fn access_depends_on_key_and_path() {
        let peer = format!("peer:{}", key(1));
        let acl = acl(&[(&peer, "publish = ['/in']\nsubscribe = ['/out']")]);
        assert!(acl.can_publish(key(1), "/in") && acl.can_subscribe(key(1), "/out"));
        assert!(!acl.can_publish(key(1), "/out") && !acl.can_publish(key(2), "/in"));
        assert!(!acl.can_publish(Principal::Anonymous, "/in"));
    }

    #[test]
    fn paths_are_compared_whole() {
        let acl = acl(&[("peer:*", "publish = ['/in', '/a/*']\nsubscribe = ['/out']")]);
        assert!(acl.can_publish(key(1), "/in") && acl.can_publish(key(1), "/a/*"));
        for other in ["/in/", "/in/x", "/IN", "/i", "/a/b", "/a/", "/%69n"] {
            assert!(!acl.can_publish(key(1), other), "{other}");
        }
        for other in ["/out/#", "/out.a", "/outer"] {
            assert!(!acl.can_subscribe(key(1), other), "{other}");
        }
    }

    #[test]
    fn anonymous_peers_keys_and_local_principals_are_distinct() {
        let principals = [key(1), Principal::Anonymous, Principal::Local];
        for (pattern, expected) in [
            ("peer:*", [true, false, false]),
            ("anonymous", [false, true, false]),
        ] {
            let acl = acl(&[(pattern, "publish = ['*']")]);
            assert_eq!(
                principals.map(|principal| acl.can_publish(principal, "/a")),
                expected
            );
        }
    }

    #[test]
    fn wildcard_does_not_let_a_peer_write_beside_routes() {
        let named = format!("peer:{}", key(1));
        let acl = acl(&[
            ("peer:*", "publish = ['*']"),
            (&named, "publish = ['/plant']"),
        ]);
        let published = ["/plant".to_owned()];
        acl.set_shared_paths(&HashSet::from(published.clone()), &published);
        assert!(acl.can_publish(key(1), "/plant") && !acl.can_publish(key(2), "/plant"));
        assert!(acl.can_publish(key(2), "/in"));
    }

    #[test]
    fn wildcard_applies_again_only_when_no_route_publishes() {
        let acl = acl(&[("peer:*", "publish = ['*']")]);
        let published = ["/plant".to_owned()];
        acl.set_shared_paths(&HashSet::from(published.clone()), &published);
        acl.set_shared_paths(&HashSet::new(), &published);
        assert!(!acl.can_publish(key(1), "/plant"));
        acl.set_shared_paths(&HashSet::new(), &[]);
        assert!(acl.can_publish(key(1), "/plant"));
    }

    #[test]
    fn deny_lists_take_precedence() {
        let keys = "publish = ['*']\nsubscribe = ['*']\ndeny_publish = ['/admin']\ndeny_subscribe \
            = ['/secret']";
        let acl = acl(&[("peer:*", keys)]);
        assert!(acl.can_publish(key(1), "/in") && !acl.can_publish(key(1), "/admin"));
        assert!(acl.can_subscribe(key(1), "/admin") && !acl.can_subscribe(key(1), "/secret"));
    }

    #[test]
    fn rules_of_the_listener_add_up_and_deny_wins() {
        let acl = acl(&[
            ("peer:*", "listener = 'other'\npublish = ['/other']"),
            (
                &format!("peer:{}", key(1)),
                "publish = ['/own']\ndeny_publish = ['/b']",
            ),
            ("peer:*", "listener = 'own'\npublish = ['/in', '/b']"),
        ]);
        assert!(acl.can_publish(key(2), "/in") && !acl.can_publish(key(2), "/other"));
        assert!(acl.can_publish(key(1), "/in") && acl.can_publish(key(1), "/own"));
        assert!(!acl.can_publish(key(1), "/b") && !acl.can_publish(key(2), "/own"));
    }

    #[test]
    fn deny_pattern_with_a_variable_denies_every_path() {
        let acl = acl(&[("peer:*", "publish = ['*']\ndeny_publish = ['/{user}']")]);
        assert!(!acl.can_publish(key(1), "/in"));
    }
}
