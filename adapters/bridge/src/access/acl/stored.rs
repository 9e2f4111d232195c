//! Applies the current deny lists to a stored message that is sent again.

use super::{AclClient, AclPattern, AclRule, Pattern, Permissions};
use crate::access::auth::Identity;
use crate::{Envelope, Route};

/// A stored message of a listener's client, and the route that is about to give it a name.
///
/// Of the client, only the listener and the principal are known. A rule that names clients by
/// their subject or a claim therefore applies if it might, and `{client_id}` and claims in a deny
/// pattern match any value.
#[derive(Debug, Clone, Copy)]
pub struct StoredPublish<'a> {
    /// The rules of all listeners.
    pub rules: &'a [AclRule],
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
        let client = AclClient {
            listener: &session.listener,
            tenant: self.route.tenant.as_deref(),
            identity: &Identity::new(principal),
            client_id: None,
        };
        let mut permissions = Permissions::default();
        for rule in self.rules {
            let (mut principals, sender) = (rule.principals.iter(), client.identity.principal());
            if rule.applies_to(client.listener)
                && principals.any(|pattern| pattern.0.may_match(sender.as_str()))
            {
                let patterns = rule.deny_publish.iter();
                let patterns = patterns.filter_map(|text| AclPattern::<P>::parse(text).ok());
                let denied = patterns.flat_map(|pattern| pattern.denied(&client));
                permissions.publish.deny.extend(denied);
            }
        }
        permissions.may_route(self.route, self.envelope, matches)
    }
}
