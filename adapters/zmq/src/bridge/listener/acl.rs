//! Applies ACL rules to ZeroMQ peers. A rule's patterns are byte prefixes.

use std::convert::Infallible;

use weida_engine::access::acl::{
    self, AclClient, AclRule, Coverage, Pattern, StoredPublish, UNKNOWN,
};
use weida_engine::access::auth::Identity;
use weida_engine::{Envelope, Route, TopicSyntax};

use crate::core::has_prefix;

/// The start of some topics.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Prefix(Box<str>);

impl Pattern for Prefix {
    type Name<'a> = &'a [u8];
    type Subscription<'a> = &'a [u8];
    type Error = Infallible;

    fn parse(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.into()))
    }

    /// ZeroMQ has no fixed separator, so the punctuation after the variable counts as one too.
    fn is_literal(value: &str, _before: &str, after: &str) -> bool {
        let separator = after.chars().next().filter(|next| !next.is_alphanumeric());
        !value.contains(['.', '/', separator.unwrap_or('.')])
    }

    fn to_lowercase(&self) -> Self {
        Self(self.0.to_ascii_lowercase().into())
    }

    fn widen(text: &str) -> String {
        text.split(UNKNOWN).next().unwrap_or_default().to_owned()
    }

    fn matches(&self, topic: &[u8]) -> bool {
        has_prefix(topic, self.0.as_bytes())
    }

    fn covers(&self, prefix: &[u8]) -> Coverage {
        if self.matches(prefix) {
            Coverage::All
        } else if self.0.as_bytes().starts_with(prefix) {
            Coverage::Some
        } else {
            Coverage::None
        }
    }

    fn topic_prefix(&self) -> &str {
        &self.0
    }
}

/// Returns whether the name that a route gives a stored message is not denied.
pub(crate) fn may_replay(publish: StoredPublish<'_>, syntax: &TopicSyntax) -> bool {
    publish.may_route(syntax, |prefix: &Prefix, name| {
        prefix.matches(name.as_bytes())
    })
}

/// The permissions of one peer. The default allows nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Permissions(acl::Permissions<Prefix>);

impl Permissions {
    /// Adds up the rules that match the peer of a listener.
    pub(crate) fn resolve(rules: &[AclRule], listener: &str, identity: &Identity) -> Self {
        let client = AclClient {
            listener,
            identity,
            client_id: None,
        };
        Self(acl::Permissions::from_rules(rules, &client))
    }

    /// Returns the permissions of a broker's peer, which the operator configured.
    pub(crate) fn all() -> Self {
        let mut all = Self::default();
        all.0.publish.allow = vec![Prefix("".into())];
        all.0.subscribe = all.0.publish.clone();
        all
    }

    /// Returns whether the peer may send a message with this topic.
    pub(crate) fn may_publish(&self, topic: &[u8]) -> bool {
        self.0.publish.allows(topic)
    }

    /// Returns whether the peer may send some topic.
    pub(crate) fn may_publish_any(&self) -> bool {
        self.0.publish.coverage(b"") != Coverage::None
    }

    /// Returns whether the peer may send any message, which PULL and ROUTER sockets require.
    pub(crate) fn may_publish_all(&self) -> bool {
        self.0.publish.coverage(b"") == Coverage::All
    }

    /// Returns whether the name that `route` gives the peer's message is not denied either.
    pub(crate) fn may_route(&self, route: &Route, envelope: &Envelope) -> bool {
        let matches = |prefix: &Prefix, name: &str| prefix.matches(name.as_bytes());
        self.0.may_route(route, envelope, matches)
    }

    /// Returns how many of the topics that start with `prefix` the peer may receive.
    pub(crate) fn may_subscribe(&self, prefix: &[u8]) -> Coverage {
        self.0.subscribe.coverage(prefix)
    }

    /// Returns whether the peer may receive a message with this topic.
    pub(crate) fn may_receive(&self, topic: &[u8]) -> bool {
        self.0.subscribe.allows(topic)
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::config::{Diagnostics, testing};

    use super::*;

    fn permissions(user: &str, keys: &str) -> Permissions {
        let table = testing::section(&format!("principals = ['user:*']\n{keys}"));
        let rule = table.parse(&mut Diagnostics::default()).unwrap();
        Permissions::resolve(&[rule], "zmq", &Identity::user(user))
    }

    #[test]
    fn subscription_is_allowed_in_whole_in_part_or_not_at_all() {
        let ann = permissions(
            "ann",
            "subscribe = ['eu.']\ndeny_subscribe = ['eu.secret.']",
        );
        for (prefixes, expected) in [
            (["eu.de.", "eu.secrets", "eu.x"], Coverage::All),
            (["", "e", "eu."], Coverage::Some),
            (["us.", "eu.secret.", "eu.secret.x"], Coverage::None),
        ] {
            let coverage = prefixes.map(|prefix| ann.may_subscribe(prefix.as_bytes()));
            assert_eq!(coverage, [expected; 3]);
        }
        assert!(!ann.may_publish_any());
    }

    #[test]
    fn value_with_a_separator_allows_nothing_and_denies_every_value() {
        let keys = "publish = ['up:{user}:']\nsubscribe = ['']\ndeny_subscribe = ['log:{user}:']";
        assert!(permissions("press-7", keys).may_publish(b"up:press-7:temp"));
        let hostile = permissions("press-7:a", keys);
        assert!(!hostile.may_publish_any());
        assert!(!hostile.may_receive(b"log:ann:1") && hostile.may_receive(b"up"));
    }
}
