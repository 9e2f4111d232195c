//! Applies the ACL rules of a listener. The first rule that matches a client decides, and
//! everything else is denied.

use weida_bridge::auth::AclRule;

use super::auth::ClientIdentity;
use super::codec::Role;
use super::config::strip_slash;

/// The ACL rules of one listener, in file order.
#[derive(Debug)]
pub(crate) struct Acl(pub(super) Vec<AclRule>);

impl Acl {
    /// Returns whether a client may attach a link to `address`. `role` is the client's role on the
    /// link.
    pub(crate) fn allows(&self, identity: &ClientIdentity, address: &str, role: Role) -> bool {
        let applies = |rule: &&AclRule| {
            let mut patterns = rule.principals.iter();
            patterns.any(|pattern| identity.principal_names().any(|name| pattern.matches(name)))
        };
        let Some(rule) = self.0.iter().find(applies) else {
            return false;
        };
        let (allowed, denied) = match role {
            Role::Sender => (&rule.publish, &rule.deny_publish),
            Role::Receiver => (&rule.subscribe, &rule.deny_subscribe),
        };
        let matches_any = |addresses: &[String]| {
            let mut addresses = addresses.iter();
            addresses.any(|pattern| matches(strip_slash(pattern), strip_slash(address)))
        };
        matches_any(allowed) && !matches_any(denied)
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => text.starts_with(prefix),
        None => pattern == text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(principal: &str, publish: &[&str], subscribe: &[&str]) -> AclRule {
        let owned = |addresses: &[&str]| addresses.iter().map(ToString::to_string).collect();
        AclRule {
            principals: vec![weida_bridge::config::Parsed(principal.parse().unwrap())],
            publish: owned(publish),
            subscribe: owned(subscribe),
            ..AclRule::default()
        }
    }

    #[test]
    fn first_matching_rule_decides_and_default_is_deny() {
        let acl = Acl(vec![
            rule("user:ann", &["/orders"], &[]),
            rule("user:*", &["/orders*"], &["events/*"]),
        ]);
        let ann = ClientIdentity::user("ann");
        let bob = ClientIdentity::user("bob");
        assert!(acl.allows(&ann, "orders", Role::Sender));
        assert!(
            !acl.allows(&ann, "orders-eu", Role::Sender),
            "only the first matching rule applies"
        );
        assert!(!acl.allows(&ann, "events/x", Role::Receiver));
        assert!(acl.allows(&bob, "/orders-eu", Role::Sender));
        assert!(acl.allows(&bob, "/events/x", Role::Receiver));
        assert!(!acl.allows(&bob, "events/x", Role::Sender));
        assert!(!acl.allows(&ClientIdentity::anonymous(), "orders", Role::Sender));
    }

    #[test]
    fn deny_lists_override_allow_lists() {
        let wildcard_rule = AclRule {
            deny_publish: vec!["/orders/old*".into()],
            deny_subscribe: vec!["secret".into()],
            ..rule("user:*", &["*"], &["*"])
        };
        let (acl, ann) = (Acl(vec![wildcard_rule]), ClientIdentity::user("ann"));
        assert!(acl.allows(&ann, "orders/new", Role::Sender));
        assert!(!acl.allows(&ann, "orders/older", Role::Sender));
        assert!(acl.allows(&ann, "orders/older", Role::Receiver));
        assert!(!acl.allows(&ann, "/secret", Role::Receiver));
    }
}
