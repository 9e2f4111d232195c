//! Authorization of one authenticated client: the ACL rules, and the topics that MQTT reserves.
//!
//! Wildcards do not match a leading `$`, so a rule must name such topics.

mod response_topics;

pub(crate) use response_topics::ResponseTopics;
pub(crate) use weida_engine::access::acl::AccessDenied;

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use weida_engine::access::acl::{self, AclClient, Coverage, Pattern, PublishRate};
use weida_engine::access::auth::Identity;
use weida_engine::{Envelope, Route};

use crate::codec::{TopicFilter, TopicName};
use crate::config::ParsedAclRule;

/// Topics to which no client may publish: the gateway's statistics, and names that cannot be
/// subscribed to.
const SERVER_PREFIXES: [&[u8]; 2] = [b"$SYS/gateway/", b"$share/"];

/// The most rule sets that a listener keeps for its next clients to share.
const MAX_RECENT_RULES: usize = 8;

type Rules = Arc<acl::Permissions<TopicFilter>>;

/// The rules that a listener has resolved last. Clients with equal rules share one copy.
#[derive(Debug, Default)]
pub(crate) struct RecentRules(Mutex<VecDeque<Rules>>);

impl RecentRules {
    fn share(&self, rules: acl::Permissions<TopicFilter>) -> Rules {
        let mut recent = self.0.lock();
        if let Some(equal) = recent.iter().find(|recent| ***recent == rules) {
            return Arc::clone(equal);
        }
        let rules = Arc::new(rules);
        recent.truncate(MAX_RECENT_RULES - 1);
        recent.push_front(Arc::clone(&rules));
        rules
    }
}

/// The permissions of one connection.
#[derive(Debug, Default)]
pub(crate) struct Permissions {
    rules: Rules,
    client_id: Arc<str>,
    /// The client's private response topics, if the listener offers them.
    response_topics: Option<ResponseTopics>,
}

/// The authorization result for a topic filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SubscribeAccess {
    /// All matching topics are allowed.
    Granted,
    /// Some matching topics are allowed. Messages on the others are withheld.
    Filtered,
    /// Not authorized (0x87).
    Denied,
}

/// Returns whether `name` is a topic that `filter` matches.
pub(crate) fn matches_name(filter: &TopicFilter, name: &str) -> bool {
    TopicName::parse(name).is_ok_and(|topic| filter.matches(&topic))
}

impl Permissions {
    /// Adds up the ACL rules that match this client.
    pub(crate) fn resolve(
        rules: &[ParsedAclRule],
        listener: &str,
        identity: &Identity,
        client_id: &Arc<str>,
        recent: &RecentRules,
    ) -> Result<Self, AccessDenied> {
        let client = AclClient {
            listener,
            identity,
            client_id: Some(&**client_id),
        };
        Ok(Self {
            rules: recent.share(acl::Permissions::resolve(rules, &client)?),
            client_id: Arc::clone(client_id),
            response_topics: None,
        })
    }

    /// Returns whether the client may neither publish nor subscribe anywhere.
    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Sets the client's response topics. Publishing to them still needs an ACL rule.
    pub(crate) fn with_response_topics(self, response_topics: Option<ResponseTopics>) -> Self {
        Self {
            response_topics,
            ..self
        }
    }

    /// Returns the topic prefix to send as Response Information.
    pub(crate) fn response_topics(&self) -> Option<&ResponseTopics> {
        self.response_topics.as_ref()
    }

    /// Returns whether a message on `topic` can only be the reply to a routed request. Such a
    /// message needs no ACL rule and reaches no subscriber.
    pub(crate) fn is_route_reply(&self, topic: &TopicName) -> bool {
        topic
            .as_bytes()
            .starts_with(response_topics::ROOT.as_bytes())
            && !(self.response_topics.is_some() && ResponseTopics::is_response_topic(topic))
    }

    /// Returns whether the gateway may publish a reply for this client to `topic`: one of its
    /// response topics, or a topic that it may publish to and that `route` accepts.
    pub(crate) fn may_reply_to(&self, route: &Route, topic: &TopicName) -> bool {
        let address = topic.as_str();
        self.is_own_response_topic(topic)
            || (self.may_publish(topic) && route.check_reply_address(address, address).is_ok())
    }

    pub(crate) fn may_publish(&self, topic: &TopicName) -> bool {
        !self.is_server_topic(topic)
            && (self.rules.publish.allows(topic) || self.is_bridge_state(topic))
    }

    /// Returns whether a Mosquitto bridge with this client ID reports on `topic` that it is
    /// connected, and may do so. A client that may publish to `#` may also use that topic.
    fn is_bridge_state(&self, topic: &TopicName) -> bool {
        let publish = &self.rules.publish;
        let rest = topic.as_str().strip_prefix("$SYS/broker/connection/");
        rest.and_then(|rest| rest.strip_suffix("/state")) == Some(&*self.client_id)
            && publish.allow.iter().any(|filter| filter.as_bytes() == b"#")
            && !publish.denies(topic)
    }

    /// Returns whether the name that `route` gives a message is not denied either.
    pub(crate) fn may_route(&self, route: &Route, envelope: &Envelope) -> bool {
        self.rules.may_route(route, envelope, matches_name)
    }

    pub(crate) fn may_set_will(&self, topic: &TopicName, retain: bool) -> bool {
        !self.is_server_topic(topic)
            && (self.rules.may_set_will(topic)
                || (!self.rules.has_will_patterns() && self.is_bridge_state(topic)))
            && (!retain || self.may_retain(topic))
    }

    fn is_server_topic(&self, topic: &TopicName) -> bool {
        let is_below = |prefix: &&[u8]| topic.as_bytes().starts_with(prefix);
        topic.is_reserved() && (SERVER_PREFIXES.iter().any(is_below) || self.is_route_reply(topic))
    }

    fn is_own_response_topic(&self, topic: &TopicName) -> bool {
        (self.response_topics.as_ref()).is_some_and(|topics| topics.contains(topic))
    }

    /// Returns whether an otherwise allowed message or will may be retained.
    pub(crate) fn may_retain(&self, topic: &TopicName) -> bool {
        self.rules.may_retain(topic)
    }

    /// Authorizes a filter. `$share/g/f` is treated as `f`, and must be contained in an allowed
    /// filter, because its queue would otherwise hold messages that no member may receive.
    pub(crate) fn authorize_subscribe(&self, filter: &TopicFilter) -> SubscribeAccess {
        let access = &self.rules.subscribe;
        let is_contained = |allowed: &TopicFilter| allowed.covers(filter) == Coverage::All;
        let coverage = match &self.response_topics {
            Some(topics) if topics.contains_all(filter) => access.undenied(filter),
            _ if filter.is_shared() && !access.allow.iter().any(is_contained) => Coverage::None,
            _ => access.coverage(filter),
        };
        match coverage {
            Coverage::All => SubscribeAccess::Granted,
            Coverage::Some => SubscribeAccess::Filtered,
            Coverage::None => SubscribeAccess::Denied,
        }
    }

    /// Returns whether the client may receive a message on `topic`. Used for
    /// [`SubscribeAccess::Filtered`] subscriptions, and those made under earlier rules.
    pub(crate) fn may_deliver(&self, topic: &TopicName) -> bool {
        if self.is_own_response_topic(topic) {
            !self.rules.subscribe.denies(topic)
        } else {
            self.rules.subscribe.allows(topic)
        }
    }

    /// Returns whether a subscription that `earlier` granted may match a topic that is now denied.
    pub(crate) fn restricts(&self, earlier: &Self) -> bool {
        let earlier = &earlier.rules.subscribe;
        !earlier.allow.is_empty() && self.rules.subscribe != *earlier
    }

    /// Returns whether the client receives one message at a time.
    pub(crate) fn is_ordered(&self) -> bool {
        self.rules.ordered
    }

    pub(crate) fn rate(&self) -> Option<PublishRate> {
        self.rules.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::AclFilter;

    /// Returns the permissions of a user with the same allow and deny filter for both operations.
    fn permissions(user: &str, allow: &str, deny: &str) -> Permissions {
        let filters = |text| vec![AclFilter::parse(text).unwrap()];
        let rule = ParsedAclRule {
            principals: vec!["user:*".parse().unwrap()],
            publish: filters(allow),
            subscribe: filters(allow),
            deny_publish: filters(deny),
            deny_subscribe: filters(deny),
            ..ParsedAclRule::default()
        };
        let identity = Identity::user(user);
        let recent = RecentRules::default();
        Permissions::resolve(&[rule], "mqtt", &identity, &"c1".into(), &recent).unwrap()
    }

    fn topic(text: &str) -> TopicName {
        TopicName::parse(text).unwrap()
    }

    #[test]
    fn subscription_that_is_partly_allowed_is_filtered() {
        let access = permissions("ann", "s/#", "s/secret/#");
        for (filter, expected) in [
            ("s/1/#", SubscribeAccess::Granted),
            ("s/secret/#", SubscribeAccess::Denied),
            ("s/secret/x", SubscribeAccess::Denied),
            ("s/#", SubscribeAccess::Filtered),
            ("#", SubscribeAccess::Filtered),
            ("t/#", SubscribeAccess::Denied),
            ("$share/g/#", SubscribeAccess::Denied),
            ("$share/g/s/1", SubscribeAccess::Granted),
        ] {
            let parsed = TopicFilter::parse(filter).unwrap();
            assert_eq!(access.authorize_subscribe(&parsed), expected, "{filter}");
        }
        assert!(!access.may_deliver(&topic("s/secret/x")));
        assert!(access.may_deliver(&topic("s/1/x")));
    }

    #[test]
    fn full_access_includes_only_the_own_bridge_state() {
        let own = "$SYS/broker/connection/c1/state";
        let other = "$SYS/broker/connection/c2/state";
        let access = permissions("ann", "#", "no");
        assert!(access.may_publish(&topic(own)) && access.may_set_will(&topic(own), true));
        assert!(!access.may_publish(&topic(other)));
        assert!(!permissions("ann", "#", "$SYS/#").may_publish(&topic(own)));
        assert!(!permissions("ann", "s/#", "no").may_publish(&topic(own)));
    }

    #[test]
    fn user_name_cannot_inject_wildcards_levels_or_a_dollar() {
        assert!(permissions("a", "{user}/#", "no").may_publish(&topic("a/b/c")));
        for user in ["+", "#", "a/b", "$aws"] {
            assert!(permissions(user, "{user}/#", "no").is_empty(), "{user}");
        }
    }

    #[test]
    fn deny_filter_with_an_unusable_value_matches_any_level() {
        let access = permissions("hall/8", "#", "plant/u-{user}/config");
        assert!(!access.may_publish(&topic("plant/u-hall/8/config")));
        assert!(!access.may_publish(&topic("plant/u-7/config")));
        assert!(access.may_publish(&topic("plant/u-7/temp")));
        let access = permissions("ann", "#", "plant/{claim.site}/config");
        assert!(!access.may_deliver(&topic("plant/7/config")));
    }
}
