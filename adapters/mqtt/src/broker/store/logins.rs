//! Converts between the login of a client and its fields in a row.

use std::borrow::Cow;

use weida_engine::Principal;
use weida_engine::access::auth::Identity;

use super::rows::PublisherRow;
use crate::broker::auth::ClientLogin;

impl<'a> PublisherRow<'a> {
    pub(crate) fn new(login: &'a ClientLogin) -> Self {
        let identity = &login.identity;
        let session_ref = &login.session_ref;
        let claims = identity.claims();
        Self {
            listener: Cow::Borrowed(&session_ref.listener),
            principal: identity.principal().as_str().into(),
            also: identity.names().skip(1).map(Cow::from).collect(),
            user: identity.user_name().map(Cow::from),
            claims: claims
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            client_id: Cow::Borrowed(&session_ref.client_id),
        }
    }
}

/// Rebuilds an identity from the fields of a row.
pub(crate) fn identity(
    principal_text: &str,
    aliases: &[Cow<'_, str>],
    user: Option<&str>,
    claims: &[(Cow<'_, str>, Cow<'_, str>)],
) -> Option<Identity> {
    let identity = Identity::new(principal(principal_text)?)
        .with_aliases(aliases.iter().map(|name| (**name).into()).collect())
        .with_claims(claims.iter().map(|(name, value)| (&**name, &**value)));
    Some(match user {
        Some(user) => identity.with_user_name(user),
        None => identity,
    })
}

/// Parses a principal in the syntax of ACL rules.
fn principal(text: &str) -> Option<Principal> {
    let principal = match text.split_once(':') {
        None => Principal::anonymous(),
        Some(("user", name)) => Principal::user(name),
        Some(("uid", uid)) => Principal::uid(uid.parse().ok()?),
        Some(("cert", hex)) => {
            let mut sha256 = [0; 32];
            for (index, byte) in sha256.iter_mut().enumerate() {
                *byte = u8::from_str_radix(hex.get(2 * index..2 * index + 2)?, 16).ok()?;
            }
            Principal::certificate(&sha256)
        }
        Some(_) => return None,
    };
    (principal.as_str() == text).then_some(principal)
}
