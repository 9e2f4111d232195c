//! The key of a client's session state.

use std::fmt;
use std::sync::Arc;

use crate::message::envelope::Principal;

/// The identity of a client session.
///
/// A client ID is not authenticated, so the key also includes the listener and the principal. A
/// client therefore cannot take over another principal's session by sending its client ID.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionKey {
    /// The listener, or the group of listeners that share sessions. It belongs to one adapter.
    pub listener: Arc<str>,
    /// The authenticated principal.
    pub principal: Principal,
    /// The ID that the client sent.
    pub client_id: Arc<str>,
}

impl SessionKey {
    /// Creates a key.
    #[must_use]
    pub fn new(
        listener: impl Into<Arc<str>>,
        principal: Principal,
        client_id: impl Into<Arc<str>>,
    ) -> Self {
        Self {
            listener: listener.into(),
            principal,
            client_id: client_id.into(),
        }
    }
}

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "SessionKey({}, {}, claimed {:?})",
            self.listener, self.principal, self.client_id
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_client_id_with_different_principals_is_two_sessions() {
        let ann = SessionKey::new("edge", Principal::user("ann"), "sensor-7");
        let bob = SessionKey::new("edge", Principal::user("bob"), "sensor-7");
        let elsewhere = SessionKey::new("lab", Principal::user("ann"), "sensor-7");
        assert_ne!(ann, bob);
        assert_ne!(ann, elsewhere);
        assert_eq!(
            ann,
            SessionKey::new("edge", Principal::user("ann"), "sensor-7")
        );
    }

    #[test]
    fn debug_quotes_the_client_id() {
        let key = SessionKey::new("edge", Principal::anonymous(), "x\n");
        assert_eq!(
            format!("{key:?}"),
            r#"SessionKey(edge, anonymous, claimed "x\n")"#
        );
    }
}
