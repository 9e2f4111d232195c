//! What one client may do.

use smart_default::SmartDefault;

use super::{AclClient, AclPattern, AclRule, Coverage, ParsedAclRule, Pattern, PublishRate};
use crate::{Envelope, ReservedNames, Route, Topic, TopicSyntax, WEIDA};

/// The reason why the ACL refuses a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessDenied {
    /// No rule matches the client on this listener.
    NoRule,
    /// The matching rules do not allow the client ID.
    ClientId,
}

/// The allowed and the denied patterns of one operation.
#[derive(Debug, Clone, PartialEq, Eq, SmartDefault)]
pub struct Access<P> {
    /// The names that are allowed, unless they are also denied.
    pub allow: Vec<P>,
    /// The names that are denied.
    pub deny: Vec<P>,
}

impl<P: Pattern> Access<P> {
    /// Returns whether an allow pattern matches `name`, and no deny pattern does.
    pub fn allows(&self, name: P::Name<'_>) -> bool {
        matches_any(&self.allow, name) && !self.denies(name)
    }

    /// Returns whether a deny pattern matches `name`.
    pub fn denies(&self, name: P::Name<'_>) -> bool {
        matches_any(&self.deny, name)
    }

    /// Returns how much of `subscription` is allowed.
    pub fn coverage(&self, subscription: P::Subscription<'_>) -> Coverage {
        widest(&self.allow, subscription).min(self.undenied(subscription))
    }

    /// Returns how much of `subscription` the deny patterns leave.
    pub fn undenied(&self, subscription: P::Subscription<'_>) -> Coverage {
        match widest(&self.deny, subscription) {
            Coverage::None => Coverage::All,
            Coverage::Some => Coverage::Some,
            Coverage::All => Coverage::None,
        }
    }
}

/// The sum of the rules that match one client, with their variables filled in. The default allows
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq, SmartDefault)]
pub struct Permissions<P> {
    /// Where the client may publish.
    pub publish: Access<P>,
    /// What the client may receive.
    pub subscribe: Access<P>,
    /// `None` if no rule has `retain`.
    retain: Option<Box<[P]>>,
    /// `None` if no rule has `will`.
    will: Option<Box<[P]>>,
    /// The limit of the first rule that has one.
    pub rate: Option<PublishRate>,
    /// Whether any rule sets `ordered`.
    pub ordered: bool,
}

impl<P: Pattern> Permissions<P> {
    /// Adds up the rules that match `client`.
    ///
    /// # Errors
    /// Fails if no rule matches, or if the rules exclude the client's ID.
    pub fn resolve(
        rules: &[ParsedAclRule<P>],
        client: &AclClient<'_>,
    ) -> Result<Self, AccessDenied> {
        let matching =
            Vec::from_iter((rules.iter()).filter(|rule| {
                client.is_matched(rule.listener.as_deref(), rule.principals.iter())
            }));
        if matching.is_empty() {
            return Err(AccessDenied::NoRule);
        }
        let granting = granting_rules(&matching, client)?;
        // Allocate exactly, because a connection may have its own lists.
        let allowed = |list: fn(&ParsedAclRule<P>) -> [&[AclPattern<P>]; 2]| -> Box<[P]> {
            let patterns = granting.iter().flat_map(|rule| list(rule)).flatten();
            (patterns.flat_map(|pattern| pattern.allowed(client))).collect()
        };
        let denied = |list: fn(&ParsedAclRule<P>) -> &[AclPattern<P>]| -> Box<[P]> {
            let patterns = matching.iter().flat_map(|rule| list(rule));
            (patterns.flat_map(|pattern| pattern.denied(client))).collect()
        };
        let retain = granting.iter().any(|rule| rule.retain.is_some()).then(|| {
            allowed(|rule| match &rule.retain {
                Some(retain) => [retain, &[]],
                None => [&rule.publish, rule.will.as_deref().unwrap_or_default()],
            })
        });
        let will = (granting.iter().any(|rule| rule.will.is_some()))
            .then(|| allowed(|rule| [rule.will.as_deref().unwrap_or(&rule.publish), &[]]));
        Ok(Self {
            publish: Access {
                allow: allowed(|rule| [&rule.publish, &[]]).into(),
                deny: denied(|rule| &rule.deny_publish).into(),
            },
            subscribe: Access {
                allow: allowed(|rule| [&rule.subscribe, &[]]).into(),
                deny: denied(|rule| &rule.deny_subscribe).into(),
            },
            retain,
            will,
            rate: matching.iter().find_map(|rule| rule.rate),
            ordered: granting.iter().any(|rule| rule.ordered),
        })
    }

    /// Like [`resolve`](Self::resolve), for rules that are not parsed yet. A refused client may do
    /// nothing.
    #[must_use]
    pub fn from_rules(rules: &[AclRule], client: &AclClient<'_>) -> Self {
        let matching = rules.iter().filter(|rule| {
            let principals = rule.principals.iter().map(|pattern| &pattern.0);
            client.is_matched(rule.listener.as_deref(), principals)
        });
        Self::resolve(&Vec::from_iter(matching.map(ParsedAclRule::from)), client)
            .unwrap_or_default()
    }

    /// Returns whether the client may neither publish nor subscribe anywhere.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.publish.allow.is_empty() && self.subscribe.allow.is_empty()
    }

    /// Returns whether an otherwise allowed message or will may be retained.
    pub fn may_retain(&self, name: P::Name<'_>) -> bool {
        (self.retain.as_ref()).is_none_or(|allow| matches_any(allow, name))
    }

    /// Returns whether a rule has `will`. Otherwise a will may go wherever the client may publish.
    #[must_use]
    pub const fn has_will_patterns(&self) -> bool {
        self.will.is_some()
    }

    /// Returns whether the client's will may go to `name`.
    pub fn may_set_will(&self, name: P::Name<'_>) -> bool {
        let allow = self.will.as_deref().unwrap_or(&self.publish.allow);
        matches_any(allow, name) && !self.publish.denies(name)
    }

    /// Returns whether the name that `route` gives the client's message is not denied either.
    /// `matches` compares a pattern with a topic in the client's syntax.
    ///
    /// A deny pattern does not count if it also matches the route's template with arbitrary values.
    /// The operator has then chosen that destination, not the client.
    pub fn may_route(
        &self,
        route: &Route,
        envelope: &Envelope,
        matches: impl Fn(&P, &str) -> bool,
    ) -> bool {
        self.may_route_from(route.source_syntax, route, envelope, &matches)
    }

    /// Like [`may_route`](Self::may_route), for a route behind a listener with this `syntax`.
    ///
    /// A route with readers is refused only if all that match are. Otherwise each reader decides.
    pub(super) fn may_route_from(
        &self,
        syntax: &TopicSyntax,
        route: &Route,
        envelope: &Envelope,
        matches: &impl Fn(&P, &str) -> bool,
    ) -> bool {
        if self.publish.deny.is_empty() {
            return true;
        }
        if !route.keeps_names() && !self.may_name(syntax, route, envelope, matches) {
            return false;
        }
        if route.readers.is_empty() {
            return true;
        }
        let Ok(name) = route.destination_name(envelope, &ReservedNames::NONE) else {
            return true;
        };
        let at_path = Envelope {
            topic: Topic::new(&WEIDA, name),
            ..envelope.clone()
        };
        let reads = |reader: &&Route| {
            let mut filters = reader.filters.iter();
            filters.any(|filter| WEIDA.matches(filter, at_path.topic.as_str()))
        };
        let mut readers = route.readers.iter().filter(reads).peekable();
        readers.peek().is_none()
            || readers.any(|reader| self.may_route_from(syntax, reader, &at_path, matches))
    }

    /// Returns whether no deny list has the name that `route` gives to a message.
    fn may_name(
        &self,
        syntax: &TopicSyntax,
        route: &Route,
        envelope: &Envelope,
        matches: &impl Fn(&P, &str) -> bool,
    ) -> bool {
        let denied = &self.publish.deny;
        // Most templates start with a word that rules out every pattern, which saves rendering.
        let start = route.topic.as_str();
        let start = &start[..start.bytes().take_while(u8::is_ascii_alphanumeric).count()];
        let may_match = |pattern: &P| {
            let prefix = pattern.topic_prefix();
            prefix.starts_with(start) || start.starts_with(prefix)
        };
        if !denied.iter().any(may_match) {
            return true;
        }
        // The destination rejects a message without a valid name.
        let Some(name) = route.mapped_name(envelope, syntax) else {
            return true;
        };
        // A path's first `/` is not a level, and many servers ignore its case.
        let is_path = route.topic.syntax().is_http_path();
        let matches = |pattern: &P, name: &str| {
            let topic = if is_path { name.get(1..) } else { None };
            matches(pattern, name)
                || topic.is_some_and(|topic| {
                    let folded = pattern.to_lowercase();
                    let lower = name.to_ascii_lowercase();
                    matches(pattern, topic)
                        || matches(&folded, &lower)
                        || matches(&folded, &lower[1..])
                })
        };
        let mut matching = denied.iter().filter(|pattern| matches(pattern, &name));
        matching.all(|pattern| {
            (route.arbitrary_mapped_name(syntax)).is_some_and(|name| matches(pattern, &name))
        })
    }
}

/// Returns the rules whose `client_id` does not exclude the client.
fn granting_rules<'r, P>(
    matching: &[&'r ParsedAclRule<P>],
    client: &AclClient<'_>,
) -> Result<Vec<&'r ParsedAclRule<P>>, AccessDenied> {
    let (excluding, granting): (Vec<&ParsedAclRule<P>>, Vec<_>) =
        (matching.iter()).partition(|rule| rule.matches_client_id(client) == Some(false));
    // A rule without `client_id` accepts any ID only for the sake of its own permissions, and not
    // against a rule that exists only to limit IDs.
    let is_accepted = excluding.is_empty()
        || granting.iter().any(|rule| rule.client_id.is_some())
        || (granting.iter().any(|rule| rule.allows_anything())
            && excluding.iter().all(|rule| rule.allows_anything()));
    if is_accepted {
        Ok(granting)
    } else {
        Err(AccessDenied::ClientId)
    }
}

fn matches_any<P: Pattern>(patterns: &[P], name: P::Name<'_>) -> bool {
    patterns.iter().any(|pattern| pattern.matches(name))
}

fn widest<P: Pattern>(patterns: &[P], subscription: P::Subscription<'_>) -> Coverage {
    let coverage = patterns.iter().map(|pattern| pattern.covers(subscription));
    coverage.max().unwrap_or(Coverage::None)
}
