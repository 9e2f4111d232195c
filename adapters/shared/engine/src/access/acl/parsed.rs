//! ACL rules with their patterns parsed, and the clients that they apply to.

use super::client::AclClient;
use super::{AclPattern, AclRule, ClientIdGlob, Pattern, PublishRate};
use crate::access::auth::PrincipalPattern;

/// An [`AclRule`] with its patterns parsed in the syntax `P`.
#[derive(Debug, Clone, PartialEq, Eq, smart_default::SmartDefault)]
pub struct ParsedAclRule<P> {
    /// The clients that the rule applies to.
    pub principals: Vec<PrincipalPattern>,
    /// The listener that the rule applies to, or `None` for all.
    pub listener: Option<String>,
    /// Where the clients may publish.
    pub publish: Vec<AclPattern<P>>,
    /// Where the clients may not publish, whatever any rule allows.
    pub deny_publish: Vec<AclPattern<P>>,
    /// What the clients may receive.
    pub subscribe: Vec<AclPattern<P>>,
    /// What the clients may not receive, whatever any rule allows.
    pub deny_subscribe: Vec<AclPattern<P>>,
    /// Where the clients may retain messages. The default is `publish` and `will`.
    pub retain: Option<Vec<AclPattern<P>>>,
    /// Where the clients' wills may go. The default is `publish`.
    pub will: Option<Vec<AclPattern<P>>>,
    /// The client IDs for which the rule allows anything. The default is any.
    pub client_id: Option<Vec<ClientIdGlob>>,
    /// The publish rate limit of each session.
    pub rate: Option<PublishRate>,
    /// Whether each client has only one message in flight at a time.
    pub ordered: bool,
}

impl<P> ParsedAclRule<P> {
    pub(super) fn allows_anything(&self) -> bool {
        !self.publish.is_empty() || !self.subscribe.is_empty()
    }

    /// Returns whether `client_id` matches the client's ID, or `None` if the rule has no such key.
    pub(super) fn matches_client_id(&self, client: &AclClient<'_>) -> Option<bool> {
        let globs = self.client_id.as_ref()?;
        Some(globs.iter().any(|glob| glob.matches(client)))
    }
}

impl<P: Pattern> From<&AclRule> for ParsedAclRule<P> {
    fn from(rule: &AclRule) -> Self {
        // A pattern that does not parse is meant for a listener of another protocol. The
        // configuration has no deny list that applies to several protocols.
        let parse = |patterns: &[String]| -> Vec<AclPattern<P>> {
            let parsed = patterns.iter().map(|text| AclPattern::parse(text));
            parsed.filter_map(Result::ok).collect()
        };
        let globs = |texts: &[String]| texts.iter().map(|text| ClientIdGlob::new(text)).collect();
        let principals = rule.principals.iter().map(|pattern| pattern.0.clone());
        Self {
            principals: principals.collect(),
            listener: rule.listener.clone(),
            publish: parse(&rule.publish),
            deny_publish: parse(&rule.deny_publish),
            subscribe: parse(&rule.subscribe),
            deny_subscribe: parse(&rule.deny_subscribe),
            retain: rule.retain.as_deref().map(parse),
            will: rule.will.as_deref().map(parse),
            client_id: rule.client_id.as_deref().map(globs),
            rate: rule.rate,
            ordered: rule.ordered,
        }
    }
}
