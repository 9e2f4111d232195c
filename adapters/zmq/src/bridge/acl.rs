//! Applies ACL rules to ZeroMQ peers. A rule's patterns are byte prefixes.

use weida_bridge::Principal;
use weida_bridge::auth::AclRule;

/// Returns the index of the first rule that matches `principal`. Only that rule applies.
pub(super) fn find_rule(rules: &[AclRule], principal: &Principal) -> Option<usize> {
    rules.iter().position(|rule| {
        let mut patterns = rule.principals.iter();
        patterns.any(|pattern| pattern.matches(principal.as_str()))
    })
}

/// Returns whether `rule` allows sending a message with this topic.
pub(super) fn may_publish(rule: &AclRule, topic: &[u8]) -> bool {
    has_prefix(topic, &rule.publish) && !has_prefix(topic, &rule.deny_publish)
}

/// Returns whether `rule` allows sending any message, which PULL and ROUTER sockets require.
pub(super) fn may_publish_all(rule: &AclRule) -> bool {
    has_prefix(b"", &rule.publish) && rule.deny_publish.is_empty()
}

/// Returns whether `rule` allows a subscription. Messages are not checked again, so a prefix that
/// could match a denied topic is rejected.
pub(super) fn may_subscribe(rule: &AclRule, prefix: &[u8]) -> bool {
    let mut denied = rule.deny_subscribe.iter().map(String::as_bytes);
    has_prefix(prefix, &rule.subscribe)
        && !denied.any(|denied| prefix.starts_with(denied) || denied.starts_with(prefix))
}

fn has_prefix(bytes: &[u8], prefixes: &[String]) -> bool {
    let mut prefixes = prefixes.iter();
    prefixes.any(|prefix| bytes.starts_with(prefix.as_bytes()))
}

#[cfg(test)]
mod tests {
    use weida_bridge::config::{Diagnostics, testing};

    use super::*;

    fn rule(toml: &str) -> AclRule {
        let rule = testing::section(toml).parse(&mut Diagnostics::default());
        rule.unwrap()
    }

    #[test]
    fn subscription_must_start_with_an_allowed_prefix_and_exclude_denied_ones() {
        let rule = rule("principals = []\nsubscribe = ['eu.']\ndeny_subscribe = ['eu.secret.']");
        assert!(may_subscribe(&rule, b"eu.de.") && may_subscribe(&rule, b"eu.secrets"));
        for denied_prefix in ["", "e", "eu", "us.", "eu.", "eu.secret.", "eu.secret.x"] {
            assert!(
                !may_subscribe(&rule, denied_prefix.as_bytes()),
                "{denied_prefix}"
            );
        }
        assert!(!may_publish(&rule, b"eu.x"));
    }

    #[test]
    fn first_matching_rule_applies() {
        let rules = ["principals = ['user:ann']", "principals = ['user:*']"].map(rule);
        assert_eq!(find_rule(&rules, &Principal::user("ann")), Some(0));
        assert_eq!(find_rule(&rules, &Principal::user("bob")), Some(1));
        assert_eq!(find_rule(&rules, &Principal::anonymous()), None);
    }
}
