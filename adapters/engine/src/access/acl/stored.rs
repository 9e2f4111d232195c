//! Applies the current deny lists to a stored message that is sent again.

use super::{AclClient, AclPattern, AclRule, Pattern, Permissions};
use crate::access::auth::{Identity, Security};
use crate::{Envelope, Route};

/// A stored message of a listener's client, and the route that is about to give it a name.
///
/// The message has only the client's listener and principal. Its subject and claims are those of its
/// latest login. If there is none, a rule for a subject or a claim applies if it might, and claims
/// in a deny pattern match any value. So does `{client_id}`.
#[derive(Debug, Clone, Copy)]
pub struct StoredPublish<'a> {
    /// The rules of all listeners.
    pub rules: &'a [AclRule],
    /// The source of the sender's latest login.
    pub security: &'a Security,
    /// The route.
    pub route: &'a Route,
    /// The message.
    pub envelope: &'a Envelope,
}

impl StoredPublish<'_> {
    /// See [`Permissions::may_route`].
    pub fn may_route<P: Pattern>(self, matches: impl Fn(&P, &str) -> bool) -> bool {
        let session = self.envelope.session.as_ref();
        let sender = session.and_then(|session| Some((session, session.principal.clone()?)));
        let Some((session, principal)) = sender else {
            return true;
        };
        let latest = self.security.latest_identity(&session.listener, &principal);
        let is_known = latest.is_some();
        let client = AclClient {
            listener: &session.listener,
            tenant: self.route.tenant.as_deref(),
            identity: &latest.unwrap_or_else(|| Identity::new(principal)),
            client_id: None,
        };
        let mut permissions = Permissions::default();
        for rule in self.rules {
            let applies = rule.principals.iter().any(|pattern| {
                if is_known {
                    pattern.0.matches_identity(client.identity)
                } else {
                    pattern.0.may_match(client.identity.principal().as_str())
                }
            });
            if applies && rule.applies_to(client.listener) {
                let patterns = rule.deny_publish.iter();
                let patterns = patterns.filter_map(|text| AclPattern::<P>::parse(text).ok());
                let denied = patterns.flat_map(|pattern| pattern.denied(&client));
                permissions.publish.deny.extend(denied);
            }
        }
        permissions.may_route(self.route, self.envelope, matches)
    }
}
