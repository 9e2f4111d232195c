//! The client to which ACL rules are applied.

use crate::access::auth::{Identity, PrincipalPattern};

/// A client of a listener, as ACL rules see it.
#[derive(Debug, Clone, Copy)]
pub struct AclClient<'a> {
    /// The name of the listener.
    pub listener: &'a str,
    /// The result of the client's login.
    pub identity: &'a Identity,
    /// The client ID, in a protocol that has one.
    pub client_id: Option<&'a str>,
}

impl AclClient<'_> {
    /// Returns whether a rule with this `listener` and these `principals` applies.
    pub(super) fn is_matched<'p>(
        &self,
        listener: Option<&str>,
        mut principals: impl Iterator<Item = &'p PrincipalPattern>,
    ) -> bool {
        listener.is_none_or(|name| name == self.listener)
            && principals.any(|pattern| {
                if let Some((claim, _)) = pattern.claim() {
                    self.identity.record_use(claim);
                }
                pattern.matches_identity(self.identity)
            })
    }
}
