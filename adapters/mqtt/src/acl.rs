//! Authorization of one authenticated client.
//!
//! The default is to deny. Only the first ACL rule whose `principals` and `listener` match applies;
//! later rules add nothing. Wildcards do not match a leading `$`, so a rule must name such topics.

mod response_topics;

pub(crate) use response_topics::ResponseTopics;

use weida_bridge::auth::PublishRate;

use crate::auth::ClientIdentity;
use crate::codec::{TopicFilter, TopicName};
use crate::config::{AclFilter, ParsedAclRule, PatternVariables};

/// Topics to which no client may publish: the gateway's statistics, and names that cannot be
/// subscribed to.
const SERVER_PREFIXES: [&[u8]; 2] = [b"$SYS/gateway/", b"$share/"];

/// The permissions of one connection, with the ACL rule's placeholders expanded.
#[derive(Debug, Default)]
pub(crate) struct Permissions {
    publish: Vec<TopicFilter>,
    deny_publish: Vec<TopicFilter>,
    subscribe: Vec<TopicFilter>,
    deny_subscribe: Vec<TopicFilter>,
    retain: Option<Vec<TopicFilter>>,
    will: Option<Vec<TopicFilter>>,
    rate: Option<PublishRate>,
    ordered: bool,
    /// The client's private response topics, if the listener offers them.
    response_topics: Option<ResponseTopics>,
}

/// The reason why the ACL refuses a CONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessDenied {
    /// No ACL rule matches the principal on this listener (0x87).
    NoRule,
    /// The ACL rule does not allow this client ID (0x85).
    ClientId,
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

impl Permissions {
    /// Finds the first matching ACL rule and expands it for this client.
    pub(crate) fn resolve(
        rules: &[ParsedAclRule],
        listener: &str,
        tenant: Option<&str>,
        identity: &ClientIdentity,
        client_id: &str,
    ) -> Result<Self, AccessDenied> {
        let rule = find_rule(rules, listener, identity).ok_or(AccessDenied::NoRule)?;
        let user = identity.user.as_deref();
        let values = PatternVariables {
            user,
            client_id: Some(client_id),
            tenant,
        };
        if let Some(globs) = &rule.client_id {
            // `{client_id}` is undefined here, because it would match any client ID.
            let without_client_id = PatternVariables {
                client_id: None,
                ..values
            };
            if !globs
                .iter()
                .any(|glob| glob.matches(client_id, &without_client_id))
            {
                return Err(AccessDenied::ClientId);
            }
        }
        let expand_all = |filters: &[AclFilter]| -> Vec<TopicFilter> {
            // Allocate exactly, because every connection has its own lists.
            let mut expanded = Vec::with_capacity(filters.len());
            expanded.extend(filters.iter().filter_map(|filter| filter.expand(&values)));
            expanded
        };
        let expand_denied = |filters: &[AclFilter]| -> Vec<TopicFilter> {
            let expanded = filters
                .iter()
                .map(|filter| filter.expand_literally(&values));
            expanded.flatten().collect()
        };
        let mut publish = expand_all(&rule.publish);
        if publish.iter().any(|filter| filter.as_bytes() == b"#") {
            publish.reserve_exact(1);
            publish.extend(bridge_state_topic(client_id));
        }
        Ok(Self {
            publish,
            deny_publish: expand_denied(&rule.deny_publish),
            subscribe: expand_all(&rule.subscribe),
            deny_subscribe: expand_denied(&rule.deny_subscribe),
            retain: rule.retain.as_deref().map(expand_all),
            will: rule.will.as_deref().map(expand_all),
            rate: rule.rate,
            ordered: rule.ordered,
            response_topics: None,
        })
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
    /// response topics, or a topic that it may publish to.
    pub(crate) fn may_reply_to(&self, topic: &TopicName) -> bool {
        let is_own_response_topic = self
            .response_topics
            .as_ref()
            .is_some_and(|topics| topics.contains(topic));
        is_own_response_topic || self.may_publish(topic)
    }

    pub(crate) fn may_publish(&self, topic: &TopicName) -> bool {
        self.may_write(&self.publish, topic)
    }

    pub(crate) fn may_set_will(&self, topic: &TopicName, retain: bool) -> bool {
        self.may_write(self.will.as_ref().unwrap_or(&self.publish), topic)
            && (!retain || self.may_retain(topic))
    }

    fn may_write(&self, allow: &[TopicFilter], topic: &TopicName) -> bool {
        let is_below = |prefix: &&[u8]| topic.as_bytes().starts_with(prefix);
        let is_server_topic = topic.is_reserved()
            && (SERVER_PREFIXES.iter().any(is_below) || self.is_route_reply(topic));
        !is_server_topic && matches_any(allow, topic) && !matches_any(&self.deny_publish, topic)
    }

    /// Returns whether an otherwise allowed message or will may be retained.
    pub(crate) fn may_retain(&self, topic: &TopicName) -> bool {
        self.retain
            .as_ref()
            .is_none_or(|allow| matches_any(allow, topic))
    }

    /// Authorizes a filter. `$share/g/f` is treated as `f`, and must be contained in an allowed
    /// filter, because its queue would otherwise hold messages that no member may receive.
    pub(crate) fn authorize_subscribe(&self, filter: &TopicFilter) -> SubscribeAccess {
        let contains = |other: &TopicFilter| other.contains(filter);
        let overlaps = |other: &TopicFilter| intersects(other.pattern(), filter.pattern());
        let response_topics = self.response_topics.as_ref();
        let is_contained = self.subscribe.iter().any(contains)
            || response_topics.is_some_and(|topics| topics.contains_all(filter));
        let is_allowed =
            is_contained || (!filter.is_shared() && self.subscribe.iter().any(overlaps));
        if !is_allowed || self.deny_subscribe.iter().any(contains) {
            SubscribeAccess::Denied
        } else if is_contained && !self.deny_subscribe.iter().any(overlaps) {
            SubscribeAccess::Granted
        } else {
            SubscribeAccess::Filtered
        }
    }

    /// Returns whether the client may receive a message on `topic`. Used for
    /// [`SubscribeAccess::Filtered`] subscriptions, and those made under earlier rules.
    pub(crate) fn may_deliver(&self, topic: &TopicName) -> bool {
        let is_own_response_topic = self
            .response_topics
            .as_ref()
            .is_some_and(|topics| topics.contains(topic));
        (is_own_response_topic || matches_any(&self.subscribe, topic))
            && !matches_any(&self.deny_subscribe, topic)
    }

    /// Returns whether a subscription that `earlier` granted may match a topic that is now denied.
    pub(crate) fn restricts(&self, earlier: &Self) -> bool {
        !earlier.subscribe.is_empty()
            && (self.subscribe != earlier.subscribe
                || self.deny_subscribe != earlier.deny_subscribe)
    }

    /// Returns whether the client receives one message at a time.
    pub(crate) fn is_ordered(&self) -> bool {
        self.ordered
    }

    pub(crate) fn rate(&self) -> Option<PublishRate> {
        self.rate
    }
}

/// Returns the topic on which a Mosquitto bridge with this client ID reports whether it is
/// connected. A client that may publish to `#` may also use it.
fn bridge_state_topic(client_id: &str) -> Option<TopicFilter> {
    let topic = TopicFilter::parse(&format!("$SYS/broker/connection/{client_id}/state"));
    topic.ok().filter(|topic| !topic.has_wildcard())
}

fn find_rule<'a>(
    rules: &'a [ParsedAclRule],
    listener: &str,
    identity: &ClientIdentity,
) -> Option<&'a ParsedAclRule> {
    let principal = identity.principal.as_str();
    rules.iter().find(|rule| {
        let listener_matches = rule.listener.as_deref().is_none_or(|name| name == listener);
        let matches_principal =
            |name: &str| rule.principals.iter().any(|pattern| pattern.matches(name));
        listener_matches
            && (matches_principal(principal)
                || identity.aliases.iter().any(|name| matches_principal(name)))
    })
}

fn matches_any(filters: &[TopicFilter], topic: &TopicName) -> bool {
    filters.iter().any(|filter| filter.matches(topic))
}

/// Returns whether any topic matches both patterns.
pub(crate) fn intersects(a: &[u8], b: &[u8]) -> bool {
    let dollar = |pattern: &[u8]| pattern.first() == Some(&b'$');
    let wild = |pattern: &[u8]| matches!(pattern.first(), Some(b'+' | b'#'));
    if (dollar(a) && wild(b)) || (dollar(b) && wild(a)) {
        return false;
    }
    let mut left = a.split(|byte| *byte == b'/');
    let mut right = b.split(|byte| *byte == b'/');
    loop {
        match (left.next(), right.next()) {
            (Some(b"#"), _) | (_, Some(b"#")) => return true,
            (Some(b"+"), Some(_)) | (Some(_), Some(b"+")) => {}
            (Some(x), Some(y)) if x == y => {}
            (None, None) => return true,
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClientIdGlob;
    use weida_bridge::Principal;

    fn filters(texts: &[&str]) -> Vec<AclFilter> {
        texts
            .iter()
            .map(|text| AclFilter::parse(text).unwrap())
            .collect()
    }

    fn ann() -> ClientIdentity {
        ClientIdentity {
            principal: Principal::user("ann"),
            aliases: Vec::new(),
            user: Some("ann".into()),
        }
    }

    fn rule(principal: &str) -> ParsedAclRule {
        ParsedAclRule {
            principals: vec![principal.parse().unwrap()],
            ..ParsedAclRule::default()
        }
    }

    fn topic(text: &str) -> TopicName {
        TopicName::parse(text).unwrap()
    }

    fn filter(text: &str) -> TopicFilter {
        TopicFilter::parse(text).unwrap()
    }

    fn resolve(rules: &[ParsedAclRule]) -> Result<Permissions, AccessDenied> {
        Permissions::resolve(rules, "mqtt", None, &ann(), "c1")
    }

    #[test]
    fn empty_acl_denies_everything() {
        assert_eq!(resolve(&[]).unwrap_err(), AccessDenied::NoRule);
        let elsewhere = ParsedAclRule {
            listener: Some("other".into()),
            ..rule("user:ann")
        };
        assert_eq!(resolve(&[elsewhere]).unwrap_err(), AccessDenied::NoRule);
    }

    #[test]
    fn only_the_first_matching_rule_applies() {
        let narrow = ParsedAclRule {
            publish: filters(&["a/{user}/#"]),
            ..rule("user:an*")
        };
        let wide = ParsedAclRule {
            publish: filters(&["#"]),
            ..rule("user:ann")
        };
        let access = resolve(&[narrow, wide]).unwrap();
        assert!(access.may_publish(&topic("a/ann/x")));
        assert!(!access.may_publish(&topic("a/bob/x")));
        assert!(!access.may_publish(&topic("b")));
    }

    #[test]
    fn deny_wins_and_overlapping_deny_filters_deliveries() {
        let rule = ParsedAclRule {
            publish: filters(&["s/#"]),
            deny_publish: filters(&["s/+/calibration/#"]),
            subscribe: filters(&["s/#"]),
            deny_subscribe: filters(&["s/secret/#"]),
            ..rule("user:ann")
        };
        let access = resolve(&[rule]).unwrap();
        assert!(access.may_publish(&topic("s/1/x")));
        assert!(!access.may_publish(&topic("s/1/calibration")));
        assert_eq!(
            access.authorize_subscribe(&filter("s/1/#")),
            SubscribeAccess::Granted
        );
        assert_eq!(
            access.authorize_subscribe(&filter("s/secret/#")),
            SubscribeAccess::Denied
        );
        assert_eq!(
            access.authorize_subscribe(&filter("s/secret/x")),
            SubscribeAccess::Denied
        );
        assert_eq!(
            access.authorize_subscribe(&filter("s/#")),
            SubscribeAccess::Filtered
        );
        for (wider, expected) in [
            ("#", SubscribeAccess::Filtered),
            ("$share/g/#", SubscribeAccess::Denied),
            ("t/#", SubscribeAccess::Denied),
        ] {
            assert_eq!(access.authorize_subscribe(&filter(wider)), expected);
        }
        assert_eq!(
            access.authorize_subscribe(&filter("$share/g/s/1")),
            SubscribeAccess::Granted
        );
        assert!(!access.may_deliver(&topic("s/secret/x")));
        assert!(access.may_deliver(&topic("s/1/x")));
    }

    #[test]
    fn client_id_with_a_slash_does_not_escape_a_deny_filter() {
        let rules = [ParsedAclRule {
            publish: filters(&["#"]),
            deny_publish: filters(&["cmd/{client_id}"]),
            ..rule("user:ann")
        }];
        let access = Permissions::resolve(&rules, "mqtt", None, &ann(), "a/b").unwrap();
        assert!(!access.may_publish(&topic("cmd/a/b")));
    }

    #[test]
    fn retain_permission_can_be_narrower_than_publish() {
        let wide = rule("user:ann");
        let narrow = ParsedAclRule {
            retain: Some(filters(&["state/{user}"])),
            ..wide.clone()
        };
        assert!(resolve(&[wide]).unwrap().may_retain(&topic("x")));
        let access = resolve(&[narrow]).unwrap();
        assert!(access.may_retain(&topic("state/ann")));
        assert!(!access.may_retain(&topic("state/bob")));
    }

    #[test]
    fn client_id_globs_bind_the_id_to_the_login() {
        let globs = vec![ClientIdGlob::new("{user}"), ClientIdGlob::new("{user}-*")];
        let rules = [ParsedAclRule {
            client_id: Some(globs),
            ..rule("user:ann")
        }];
        let resolve = |id: &str| Permissions::resolve(&rules, "mqtt", None, &ann(), id);
        assert!(resolve("ann").is_ok());
        assert!(resolve("ann-7").is_ok());
        assert_eq!(resolve("bob").unwrap_err(), AccessDenied::ClientId);
        assert_eq!(resolve("annx").unwrap_err(), AccessDenied::ClientId);
    }

    #[test]
    fn intersects_detects_overlapping_filters() {
        assert!(intersects(b"a/#", b"a/b"));
        assert!(intersects(b"a/+/c", b"a/b/#"));
        assert!(!intersects(b"a/b", b"a/c"));
        assert!(!intersects(b"#", b"$SYS/x"));
    }
}
