//! What the ACL lets weida peers do at the gateway's paths, before any of them has connected.

use std::collections::{BTreeMap, BTreeSet};

use super::AclRule;
use crate::access::auth::PrincipalKind;
use crate::config::{NamedPeer, Section};

const ALL_PATHS: &str = "*";
const PEER_VARIABLE: &str = "{peer}";

/// The paths at which some peer may publish, and those to which some peer may subscribe.
///
/// It errs toward a permission: a deny list counts only against its own rule, unless that rule is for
/// every peer of a listener.
#[derive(Debug, Default)]
pub struct PathAccess {
    /// Where peers may push or send requests.
    pub publish: PathGrants,
    /// Where peers may subscribe, consume or reply.
    pub subscribe: PathGrants,
}

/// The paths at which some peer has one permission.
#[derive(Debug, Default)]
pub struct PathGrants {
    /// The paths that rules name, each with the first such rule.
    named: BTreeMap<String, Section>,
    /// Set if a rule allows every path. It has those that all such rules deny.
    wildcard_exceptions: Option<BTreeSet<String>>,
}

type Lists = fn(&AclRule) -> (&[String], &[String]);

impl PathAccess {
    /// Adds up `rules` for the weida `listeners`, each a name and the principals that it admits.
    #[must_use]
    pub fn new<'a>(
        listeners: impl IntoIterator<Item = (&'a str, &'a [PrincipalKind])>,
        rules: &[AclRule],
        peers: &[NamedPeer],
    ) -> Self {
        let mut access = Self::default();
        for (listener, kinds) in listeners {
            let rules = rules.iter().filter(|rule| rule.applies_to(listener));
            let rules = Vec::from_iter(rules.filter(|rule| {
                let mut principals = rule.principals.iter();
                principals.any(|principal| kinds.contains(&principal.kind()))
            }));
            let publish: Lists = |rule| (&rule.publish, &rule.deny_publish);
            let subscribe: Lists = |rule| (&rule.subscribe, &rule.deny_subscribe);
            access.publish.add(&rules, publish, kinds, peers);
            access.subscribe.add(&rules, subscribe, kinds, peers);
        }
        access
    }
}

fn is_for_every_peer(rule: &AclRule, kinds: &[PrincipalKind]) -> bool {
    rule.principals.iter().any(|principal| {
        kinds.contains(&principal.kind())
            && matches!(principal.parts(), ("peer:", true) | ("anonymous", _))
    })
}

impl PathGrants {
    /// Adds the rules of one listener.
    fn add(
        &mut self,
        rules: &[&AclRule],
        lists: Lists,
        kinds: &[PrincipalKind],
        peers: &[NamedPeer],
    ) {
        let general = rules.iter().filter(|rule| is_for_every_peer(rule, kinds));
        let denied_to_all: BTreeSet<&str> = general
            .flat_map(|rule| lists(rule).1)
            .map(String::as_str)
            .collect();
        // Many rules may have the same pattern, which is expanded for all peers only once.
        let mut expanded = BTreeSet::new();
        let mut exceptions: Option<BTreeSet<&str>> = None;
        for rule in rules {
            let (allowed, denied) = lists(rule);
            let denied: BTreeSet<&str> = denied.iter().map(String::as_str).collect();
            let is_denied = |path: &str| denied.contains(path) || denied_to_all.contains(path);
            if is_denied(ALL_PATHS) {
                continue;
            }
            let mut name = |path: String| {
                if path.starts_with('/') && !is_denied(&path) {
                    self.named
                        .entry(path)
                        .or_insert_with(|| rule.section.clone());
                }
            };
            for pattern in allowed {
                if pattern == ALL_PATHS {
                    exceptions = Some(common(exceptions, &denied));
                } else if !pattern.contains(PEER_VARIABLE) {
                    name(pattern.clone());
                } else if expanded.insert((pattern, denied.clone())) {
                    for peer in peers {
                        name(pattern.replace(PEER_VARIABLE, &peer.name));
                    }
                }
            }
        }
        if let Some(exceptions) = exceptions {
            let denied = exceptions.union(&denied_to_all);
            let denied = denied.map(|path| (*path).to_owned()).collect();
            self.wildcard_exceptions = Some(common(self.wildcard_exceptions.take(), &denied));
        }
    }

    /// Returns whether some peer has the permission at `path`.
    #[must_use]
    pub fn allows(&self, path: &str) -> bool {
        let mut wildcard = self.wildcard_exceptions.iter();
        self.named.contains_key(path) || wildcard.any(|denied| !denied.contains(path))
    }

    /// Returns the table of a rule that grants `path` by its name. A wildcard does not count.
    #[must_use]
    pub fn naming_rule(&self, path: &str) -> Option<&Section> {
        self.named.get(path)
    }

    /// Returns the paths that rules grant by their names, in alphabetical order.
    pub fn named_paths(&self) -> impl Iterator<Item = &str> {
        self.named.keys().map(String::as_str)
    }
}

/// Returns the items of `next` that `earlier` has too, or all of them if it is `None`.
fn common<T: Ord + Clone>(earlier: Option<BTreeSet<T>>, next: &BTreeSet<T>) -> BTreeSet<T> {
    earlier.map_or_else(|| next.clone(), |earlier| &earlier & next)
}
