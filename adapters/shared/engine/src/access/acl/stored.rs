//! Applies the current deny lists to a stored message that is sent again.

use super::{AclClient, AclPattern, AclRule, Pattern, Permissions};
use crate::access::auth::{Identity, PrincipalPattern};
use crate::{Envelope, Route, TopicSyntax};

/// A stored message of a listener's client, and the route that is about to give it a name.
///
/// The rules apply to the subject and the claims that the sender had when it sent the message. A rule
/// for one that was not stored applies, and such a claim in a deny pattern matches any value. So does
/// `{client_id}` if that was not stored.
#[derive(Debug, Clone, Copy)]
pub struct StoredPublish<'a> {
    /// The rules of all listeners.
    pub rules: &'a [AclRule],

    /// The route, which may read the message from a path.
    pub route: &'a Route,
    /// The message.
    pub envelope: &'a Envelope,
}

impl StoredPublish<'_> {
    /// See [`Permissions::may_route`]. `syntax` is that of the listener's topics.
    pub fn may_route<P: Pattern>(
        self,
        syntax: &TopicSyntax,
        matches: impl Fn(&P, &str) -> bool,
    ) -> bool {
        let session = self.envelope.session.as_ref();
        let sender = session.and_then(|session| Some((session, session.principal.clone()?)));
        let Some((session, principal)) = sender else {
            return true;
        };
        let claims = session.claims.as_ref();
        let identity = Identity::of_sender(principal, claims.cloned().unwrap_or_default());
        let applies_to_sender = |pattern: &PrincipalPattern| {
            let is_known = claims
                .is_some_and(|claims| pattern.claim().is_none_or(|(name, _)| claims.knows(name)));
            if is_known {
                pattern.matches_identity(&identity)
            } else {
                pattern.may_match(identity.principal().as_str())
            }
        };
        let client = AclClient {
            listener: &session.listener,
            identity: &identity,
            client_id: Some(&*session.client_id).filter(|id| !id.is_empty()),
        };
        let mut permissions = Permissions::default();
        for rule in self.rules {
            let mut principals = rule.principals.iter();
            let applies = principals.any(|pattern| applies_to_sender(&pattern.0));
            if applies && rule.applies_to(client.listener) {
                let patterns = rule.deny_publish.iter();
                let patterns = patterns.filter_map(|text| AclPattern::<P>::parse(text).ok());
                let denied = patterns.flat_map(|pattern| pattern.denied(&client));
                permissions.publish.deny.extend(denied);
            }
        }
        permissions.may_route_from(syntax, self.route, self.envelope, &matches)
    }
}
