//! Applies the ACL rules of a listener. The first rule that matches a client decides, and
//! everything else is denied.

use weida_bridge::auth::AclRule;

use super::auth::Caller;
use super::codec::Role;
use super::config::bare;

/// The ACL rules of one listener, in file order.
#[derive(Debug)]
pub(crate) struct Grants(pub(super) Vec<AclRule>);

impl Grants {
    /// Returns whether a client may attach a link to `address`. `role` is the client's end of it.
    pub(crate) fn allow(&self, caller: &Caller, address: &str, role: Role) -> bool {
        let applies = |rule: &&AclRule| {
            let mut patterns = rule.principals.iter();
            patterns.any(|pattern| caller.spellings().any(|name| pattern.matches(name)))
        };
        let Some(grant) = self.0.iter().find(applies) else {
            return false;
        };
        let (allowed, denied) = match role {
            Role::Sender => (&grant.publish, &grant.deny_publish),
            Role::Receiver => (&grant.subscribe, &grant.deny_subscribe),
        };
        let names = |addresses: &[String]| {
            let mut addresses = addresses.iter();
            addresses.any(|pattern| matches(bare(pattern), bare(address)))
        };
        names(allowed) && !names(denied)
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(beginning) => text.starts_with(beginning),
        None => pattern == text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(principal: &str, publish: &[&str], subscribe: &[&str]) -> AclRule {
        let owned = |all: &[&str]| all.iter().map(ToString::to_string).collect();
        AclRule {
            principals: vec![weida_bridge::config::Parsed(principal.parse().unwrap())],
            publish: owned(publish),
            subscribe: owned(subscribe),
            ..AclRule::default()
        }
    }

    #[test]
    fn amqp_11_the_first_grant_that_matches_decides_and_default_is_deny() {
        let grants = Grants(vec![
            grant("user:ann", &["/orders"], &[]),
            grant("user:*", &["/orders*"], &["events/*"]),
        ]);
        let ann = Caller::user("ann");
        let bob = Caller::user("bob");
        assert!(grants.allow(&ann, "orders", Role::Sender));
        assert!(
            !grants.allow(&ann, "orders-eu", Role::Sender),
            "only the first matching rule applies"
        );
        assert!(!grants.allow(&ann, "events/x", Role::Receiver));
        assert!(grants.allow(&bob, "/orders-eu", Role::Sender));
        assert!(grants.allow(&bob, "/events/x", Role::Receiver));
        assert!(!grants.allow(&bob, "events/x", Role::Sender));
        assert!(!grants.allow(&Caller::anonymous(), "orders", Role::Sender));
    }

    #[test]
    fn amqp_11_what_is_denied_is_taken_out_of_what_is_allowed() {
        let all = AclRule {
            deny_publish: vec!["/orders/old*".into()],
            deny_subscribe: vec!["secret".into()],
            ..grant("user:*", &["*"], &["*"])
        };
        let (grants, ann) = (Grants(vec![all]), Caller::user("ann"));
        assert!(grants.allow(&ann, "orders/new", Role::Sender));
        assert!(!grants.allow(&ann, "orders/older", Role::Sender));
        assert!(grants.allow(&ann, "orders/older", Role::Receiver));
        assert!(!grants.allow(&ann, "/secret", Role::Receiver));
    }
}
