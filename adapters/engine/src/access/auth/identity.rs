//! The result of a login.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use crate::Principal;
use crate::config::AuthMethod;

/// An authenticated client: its names and claims, and the conditions under which they stay valid.
///
/// Clones are cheap. An identity is never converted to a weida peer identity.
#[derive(Clone)]
pub struct Identity(Arc<Inner>);

#[derive(Clone)]
struct Inner {
    principal: Principal,
    aliases: Vec<Box<str>>,
    user_name: Option<Box<str>>,
    peer_name: Option<Arc<str>>,
    claims: Vec<(Box<str>, Box<str>)>,
    expiry: Option<SystemTime>,
    method: Option<AuthMethod>,
    check: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

impl Identity {
    /// Creates an identity that never expires.
    #[must_use]
    pub fn new(principal: Principal) -> Self {
        Self(Arc::new(Inner {
            principal,
            aliases: Vec::new(),
            user_name: None,
            peer_name: None,
            claims: Vec::new(),
            expiry: None,
            method: None,
            check: None,
        }))
    }

    /// Returns the identity of a client that has not authenticated.
    #[must_use]
    pub fn anonymous() -> Self {
        static ANONYMOUS: LazyLock<Identity> =
            LazyLock::new(|| Identity::new(Principal::anonymous()));
        ANONYMOUS.clone()
    }

    /// Creates the identity `user:NAME`.
    #[must_use]
    pub fn user(name: &str) -> Self {
        Self::new(Principal::user(name))
    }

    /// Sets further names that ACL rules and bans can match, such as `cert-subject:CN=press`.
    #[must_use]
    pub fn with_aliases(mut self, aliases: Vec<Box<str>>) -> Self {
        Arc::make_mut(&mut self.0).aliases = aliases;
        self
    }

    /// Sets the value of `{user}` in ACL patterns. It must be authenticated.
    #[must_use]
    pub fn with_user_name(mut self, name: &str) -> Self {
        Arc::make_mut(&mut self.0).user_name = Some(name.into());
        self
    }

    /// Adds the name and the groups that the operator has given a weida peer.
    #[must_use]
    pub fn with_peer_name(mut self, name: &Arc<str>, groups: &[String]) -> Self {
        let inner = Arc::make_mut(&mut self.0);
        inner.peer_name = Some(Arc::clone(name));
        inner
            .aliases
            .extend(groups.iter().map(|group| format!("group:{group}").into()));
        self
    }

    /// Returns the value of `{peer}` in ACL patterns.
    #[must_use]
    pub fn peer_name(&self) -> Option<&str> {
        self.0.peer_name.as_deref()
    }

    /// Adds values of `{claim.NAME}` in ACL patterns. A repeated name is a list.
    #[must_use]
    pub fn with_claims<N: Into<Box<str>>, V: Into<Box<str>>>(
        mut self,
        claims: impl IntoIterator<Item = (N, V)>,
    ) -> Self {
        let claims = claims.into_iter();
        let claims = claims.map(|(name, value)| (name.into(), value.into()));
        Arc::make_mut(&mut self.0).claims.extend(claims);
        self
    }

    /// Sets the time at which the client's connections end.
    #[must_use]
    pub fn with_expiry(mut self, expiry: SystemTime) -> Self {
        Arc::make_mut(&mut self.0).expiry = Some(expiry);
        self
    }

    /// Sets the method with which the client has logged in.
    #[must_use]
    pub fn with_method(mut self, method: AuthMethod) -> Self {
        Arc::make_mut(&mut self.0).method = Some(method);
        self
    }

    /// Returns false if the client has logged in with a method that is not among `methods`.
    #[must_use]
    pub fn has_method_of(&self, methods: &[AuthMethod]) -> bool {
        self.0.method.is_none_or(|method| methods.contains(&method))
    }

    /// Sets a function that returns whether the active configuration still accepts the client's
    /// credential. It runs when the client connects, and on a blocking thread after each reload.
    #[must_use]
    pub fn with_check(mut self, check: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Arc::make_mut(&mut self.0).check = Some(Arc::new(check));
        self
    }

    /// Returns the principal.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.0.principal
    }

    /// Returns the principal and its aliases.
    pub fn names(&self) -> impl Iterator<Item = &str> + Clone {
        let aliases = self.0.aliases.iter().map(|alias| &**alias);
        std::iter::once(self.0.principal.as_str()).chain(aliases)
    }

    /// Returns the value of `{user}` in ACL patterns.
    #[must_use]
    pub fn user_name(&self) -> Option<&str> {
        let name = self.0.user_name.as_deref();
        name.or_else(|| self.0.principal.user_name())
    }

    /// Returns the first value of a claim.
    #[must_use]
    pub fn claim(&self, name: &str) -> Option<&str> {
        self.claims()
            .find_map(|(key, value)| (key == name).then_some(value))
    }

    /// Returns the names and values of all claims.
    pub fn claims(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.claims.iter().map(|(key, value)| (&**key, &**value))
    }

    /// Returns the time at which the client's connections end.
    #[must_use]
    pub fn expiry(&self) -> Option<SystemTime> {
        self.0.expiry
    }

    /// Returns whether the active configuration still accepts the client's credential.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        self.0.check.as_ref().is_none_or(|check| check())
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}
