//! The ACL of a weida listener.
//!
//! A decision depends only on the peer's authenticated key and on the path. The first rule that
//! matches the peer applies, and everything that it does not allow is denied.
//!
//! | Denied operation | Result for the peer |
//! | --- | --- |
//! | subscription | no error: the subscription is recorded, but its messages are dropped and counted |
//! | push | the stream is stopped with the code REJECTED |
//! | request | an ERROR frame with the code REJECTED |

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use tracing::info;
use weida::{IncomingTransfer, SubscriptionRequest};
use weida_bridge::auth::{AclRule, PrincipalKind, PrincipalPattern};
use weida_bridge::metrics::{Counter, LISTENER_REFUSED, MetricsScope, RefusedCause, RefusedOp};
use weida_bridge::{Rejection, RouteTable, Untrusted};
use weida_core::{Fingerprint, PeerIdentity};

/// The ACL of one listener. Clones share the rules, which a reload replaces.
#[derive(Clone)]
pub(super) struct ListenerAcl(Arc<AclState>);

struct AclState {
    listener: Arc<str>,
    rules: ArcSwap<Vec<Rule>>,
    /// Counters of rejections, indexed by operation and then by cause.
    rejections: Vec<Vec<Counter>>,
    route_table: Arc<dyn RouteTable>,
}

/// An [`AclRule`] with pre-parsed principals, so that matching a peer does not have to format its
/// key.
#[derive(PartialEq)]
struct Rule {
    any_key: bool,
    principals: Vec<Principal>,
    config: AclRule,
}

impl Rule {
    fn new(rule: &AclRule) -> Self {
        let patterns = || {
            rule.principals
                .iter()
                .map(|pattern| -> &PrincipalPattern { pattern })
        };
        let principal = |pattern: &PrincipalPattern| match pattern.kind() {
            PrincipalKind::Anonymous => Some(Principal::Anonymous),
            _ => pattern
                .parts()
                .0
                .strip_prefix("peer:")?
                .parse()
                .ok()
                .map(Principal::Key),
        };
        Self {
            any_key: patterns().any(|pattern| pattern.parts() == ("peer:", true)),
            principals: patterns().filter_map(principal).collect(),
            config: rule.clone(),
        }
    }

    fn matches(&self, principal: Principal) -> bool {
        self.any_key && matches!(principal, Principal::Key(_))
            || self.principals.contains(&principal)
    }

    fn allows(&self, op: RefusedOp, path: &str) -> bool {
        let rule = &self.config;
        let contains_path =
            |paths: &[String]| paths.iter().any(|listed| listed == "*" || listed == path);
        match op {
            RefusedOp::Connect => true,
            RefusedOp::Publish => {
                contains_path(&rule.publish) && !contains_path(&rule.deny_publish)
            }
            RefusedOp::Subscribe => {
                contains_path(&rule.subscribe) && !contains_path(&rule.deny_subscribe)
            }
        }
    }
}

impl ListenerAcl {
    /// Creates an ACL that denies everything. `metrics` must have the `listener` label.
    pub(super) fn new(
        listener: &Arc<str>,
        metrics: &MetricsScope,
        route_table: Arc<dyn RouteTable>,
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
            rejections: RefusedOp::ALL.iter().map(counters).collect(),
            route_table,
        }))
    }

    pub(super) fn listener(&self) -> &str {
        &self.0.listener
    }

    /// Replaces the rules with those of `rules` that apply to this listener. Returns whether they
    /// changed.
    pub(super) fn set_rules(&self, rules: &[AclRule]) -> bool {
        let applicable = rules.iter().filter(|rule| rule.applies_to(self.listener()));
        let rules = Arc::new(applicable.map(Rule::new).collect::<Vec<_>>());
        self.0.rules.swap(Arc::clone(&rules)) != rules
    }

    /// Counts a rejected operation.
    pub(super) fn count_rejection(&self, op: RefusedOp, cause: RefusedCause) {
        self.0.rejections[op as usize][cause as usize].inc();
    }

    /// Returns whether a subscriber may receive messages. A denial is logged and counted.
    pub(super) fn may_subscribe(&self, request: &SubscriptionRequest<'_>) -> bool {
        let principal = Principal::of(request.peer);
        let allowed = self.allows(RefusedOp::Subscribe, principal, request.path);
        if !allowed {
            self.record_denial(RefusedOp::Subscribe, principal, None, request.path);
            info!(
                code = "GRT001",
                listener = self.listener(),
                op = RefusedOp::Subscribe.as_str(),
                path = request.path,
                filter = ?Untrusted(request.filter),
                peer = %principal,
                "access denied: no matching ACL rule"
            );
        }
        allowed
    }

    /// Returns whether `peer` could subscribe at `path`, without recording a denial.
    pub(super) fn is_subscribe_allowed(&self, peer: Option<&PeerIdentity>, path: &str) -> bool {
        self.allows(RefusedOp::Subscribe, Principal::of(peer), path)
    }

    /// Returns whether the sender may push or request at `path`. A denial is logged and counted.
    pub(super) fn may_publish(&self, transfer: &IncomingTransfer, path: &str) -> bool {
        let meta = transfer.meta();
        let principal = Principal::of(meta.peer.as_ref());
        let allowed = self.allows(RefusedOp::Publish, principal, path);
        if !allowed {
            let address = transfer.remote_address().map(|address| address.to_string());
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
        let first = rules.iter().find(|rule| rule.matches(principal));
        first.is_some_and(|rule| rule.allows(op, path))
    }

    fn record_denial(
        &self,
        op: RefusedOp,
        principal: Principal,
        address: Option<String>,
        path: &str,
    ) {
        let cause = RefusedCause::NotAuthorized;
        self.count_rejection(op, cause);
        self.0.route_table.record_rejection(&Rejection {
            principal: Some(principal.to_string()),
            address,
            name: Some(path.to_owned()),
            ..Rejection::new(self.listener(), op, cause.as_str())
        });
    }
}

/// The authenticated identity of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Principal {
    Anonymous,
    Key(Fingerprint),
    /// A local process, identified by the kernel. No ACL rule can match it.
    Local,
}

impl Principal {
    pub(super) fn of(peer: Option<&PeerIdentity>) -> Self {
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
    use weida_bridge::MemoryRouteTable;
    use weida_bridge::config::Diagnostics;
    use weida_bridge::config::testing::section;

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
        let acl = ListenerAcl::new(&"own".into(), &MetricsScope::default(), route_table);
        acl.set_rules(&rules.iter().map(parse).collect::<Vec<_>>());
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
    fn deny_lists_take_precedence() {
        let keys = "publish = ['*']\nsubscribe = ['*']\ndeny_publish = ['/admin']\ndeny_subscribe \
            = ['/secret']";
        let acl = acl(&[("peer:*", keys)]);
        assert!(acl.can_publish(key(1), "/in") && !acl.can_publish(key(1), "/admin"));
        assert!(acl.can_subscribe(key(1), "/admin") && !acl.can_subscribe(key(1), "/secret"));
    }

    #[test]
    fn first_matching_rule_of_the_listener_decides() {
        let acl = acl(&[
            ("peer:*", "listener = 'other'\npublish = ['/other']"),
            (&format!("peer:{}", key(1)), ""),
            ("peer:*", "listener = 'own'\npublish = ['/in']"),
        ]);
        assert!(acl.can_publish(key(2), "/in") && !acl.can_publish(key(2), "/other"));
        assert!(!acl.can_publish(key(1), "/in"));
    }
}
