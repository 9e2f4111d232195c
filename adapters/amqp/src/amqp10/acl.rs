//! Applies ACL rules to AMQP 1.0 clients.
//!
//! A pattern is an address, or the start of one followed by `*`. It may go on with ` topic=` and a
//! filter for the subjects of messages, as in `/orders topic=eu.{user}.#`.

use std::sync::Arc;

use parking_lot::RwLock;
use weida_engine::access::acl::{self, AclClient, AclRule, Coverage, Pattern, UNKNOWN};
use weida_engine::access::auth::Identity;
use weida_engine::{Envelope, Route};

use super::codec::Role;
use super::config::listener::strip_slash;
use crate::topic::AMQP;

const TOPIC: &str = " topic=";

/// Some addresses, and some or all topics at them.
#[derive(Debug, Clone)]
pub(super) struct AddressPattern {
    /// The address without a leading `/` or a trailing `*`.
    address: Box<str>,
    is_prefix: bool,
    topic: Option<Box<str>>,
}

/// The error for a text that is not an [`AddressPattern`].
#[derive(Debug)]
pub(super) struct InvalidPattern;

impl AddressPattern {
    pub(super) fn matches_at_any_address(&self, topic: &str) -> bool {
        self.matches((&self.address, topic))
    }

    fn matches_address(&self, address: &str) -> bool {
        if self.is_prefix {
            strip_slash(address).starts_with(&*self.address)
        } else {
            *strip_slash(address) == *self.address
        }
    }
}

impl Pattern for AddressPattern {
    /// An address and a topic.
    type Name<'a> = (&'a str, &'a str);
    /// An address.
    type Subscription<'a> = &'a str;
    type Error = InvalidPattern;

    fn parse(text: &str) -> Result<Self, InvalidPattern> {
        let (address, topic) = text.split_once(TOPIC).unwrap_or((text, "#"));
        let prefix = address.strip_suffix('*');
        let has_inner_wildcard = prefix.unwrap_or(address).contains('*')
            || topic.rsplit('.').skip(1).any(|word| word == "#");
        if address.is_empty() || has_inner_wildcard {
            return Err(InvalidPattern);
        }
        Ok(Self {
            address: strip_slash(prefix.unwrap_or(address)).into(),
            is_prefix: prefix.is_some(),
            topic: (topic != "#").then(|| topic.into()),
        })
    }

    fn is_literal(value: &str, before: &str, _after: &str) -> bool {
        if before.contains(TOPIC) {
            !value.contains(['.', '*', '#'])
        } else {
            !value.contains(['/', '*', ' '])
        }
    }

    fn to_lowercase(&self) -> Self {
        let topic = self.topic.as_deref().map(str::to_ascii_lowercase);
        Self {
            topic: topic.map(Into::into),
            ..self.clone()
        }
    }

    fn widen(text: &str) -> String {
        let (address, topic) = text.split_once(TOPIC).unwrap_or((text, "#"));
        let words = topic
            .split('.')
            .map(|word| if word.contains(UNKNOWN) { "*" } else { word });
        let topic = Vec::from_iter(words).join(".");
        match address.split_once(UNKNOWN) {
            Some((start, _)) => format!("{start}*{TOPIC}{topic}"),
            None => format!("{address}{TOPIC}{topic}"),
        }
    }

    fn matches(&self, (address, topic): (&str, &str)) -> bool {
        self.matches_address(address)
            && (self.topic.as_ref()).is_none_or(|filter| AMQP.matches(filter, topic))
    }

    fn covers(&self, address: &str) -> Coverage {
        match (self.matches_address(address), &self.topic) {
            (false, _) => Coverage::None,
            (true, Some(_)) => Coverage::Some,
            (true, None) => Coverage::All,
        }
    }

    fn topic_prefix(&self) -> &str {
        let topic = self.topic.as_deref().unwrap_or_default();
        topic.split(['.', '*', '#']).next().unwrap_or_default()
    }
}

/// The permissions of one connection. Clones share them, so that its links follow a reload.
#[derive(Debug, Clone, Default)]
pub(crate) struct Permissions(Arc<RwLock<acl::Permissions<AddressPattern>>>);

impl Permissions {
    /// Adds up the rules that match a client.
    pub(crate) fn resolve(rules: &[AclRule], listener: &str, identity: &Identity) -> Self {
        let client = AclClient {
            listener,
            identity,
            client_id: None,
        };
        let permissions = acl::Permissions::from_rules(rules, &client);
        Self(Arc::new(RwLock::new(permissions)))
    }

    /// Replaces the permissions of all clones.
    pub(crate) fn set(&self, other: &Self) {
        let permissions = other.0.read().clone();
        *self.0.write() = permissions;
    }

    /// Returns whether the client may use no address at all.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Returns whether the client may use `address` for at least some topics. `role` is the
    /// client's role on the link.
    pub(crate) fn allows(&self, address: &str, role: Role) -> bool {
        self.coverage(address, role) != Coverage::None
    }

    /// Returns whether the client may use `address` for all topics. A queue-like address requires
    /// this of its receivers, because it gives each message to any one of them.
    pub(crate) fn allows_all(&self, address: &str, role: Role) -> bool {
        self.coverage(address, role) == Coverage::All
    }

    fn coverage(&self, address: &str, role: Role) -> Coverage {
        match role {
            Role::Sender => self.0.read().publish.coverage(address),
            Role::Receiver => self.0.read().subscribe.coverage(address),
        }
    }

    /// Returns whether the client may send a message to `address`, whose route is `route`.
    pub(super) fn may_send(&self, address: &str, route: &Route, envelope: &Envelope) -> bool {
        let permissions = self.0.read();
        let matches = |pattern: &AddressPattern, topic: &str| pattern.matches((address, topic));
        permissions
            .publish
            .allows((address, envelope.topic.as_str()))
            && permissions.may_route(route, envelope, matches)
    }

    /// Returns whether the client may receive a message with this topic from `address`.
    pub(super) fn may_receive(&self, address: &str, topic: &str) -> bool {
        self.0.read().subscribe.allows((address, topic))
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::config::{Diagnostics, testing};

    use super::*;

    fn permissions(user: &str, keys: &str) -> Permissions {
        let table = testing::section(&format!("principals = ['user:*']\n{keys}"));
        let rule = table.parse(&mut Diagnostics::default()).unwrap();
        Permissions::resolve(&[rule], "amqp", &Identity::user(user))
    }

    #[test]
    fn addresses_match_whole_or_by_prefix_with_or_without_a_slash() {
        let keys = "publish = ['/in', 'orders*']\ndeny_publish = ['/orders/old*']";
        let ann = permissions("ann", keys);
        let addresses = ["in", "/inner", "/orders/new", "orders/older"];
        let allowed = addresses.map(|address| ann.allows(address, Role::Sender));
        assert_eq!(allowed, [true, false, true, false]);
        assert!(!ann.allows("in", Role::Receiver));
    }

    #[test]
    fn user_name_cannot_widen_an_address_or_a_topic() {
        let keys = "subscribe = ['/inbox/{user}', '/events topic=eu.{user}.#']";
        let ann = permissions("ann", keys);
        assert!(ann.allows_all("/inbox/ann", Role::Receiver));
        assert!(ann.may_receive("/events", "eu.ann.1") && !ann.may_receive("/events", "eu.bob.1"));
        assert!(!ann.allows_all("/events", Role::Receiver));
        assert!(permissions("*", keys).is_empty());
        assert!(!permissions("ann.1", keys).allows("/events", Role::Receiver));
        assert!(!permissions("ann topic=x", keys).allows("/inbox/ann", Role::Receiver));
    }

    #[test]
    fn deny_pattern_without_a_value_matches_any_value() {
        let keys = "subscribe = ['*']
            deny_subscribe = ['/admin/{claim.x}/log', '/events topic={claim.y}.secret']";
        let ann = permissions("ann", keys);
        assert!(!ann.allows("/admin/7/log", Role::Receiver));
        assert!(!ann.may_receive("/events", "a.secret") && ann.may_receive("/events", "a.b"));
    }
}
