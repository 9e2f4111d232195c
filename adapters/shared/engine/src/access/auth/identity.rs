//! The result of a login.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use crate::Principal;
use crate::config::AuthMethod;
use crate::message::envelope::Claims;

/// An authenticated client: its names and claims, and the conditions under which they stay valid.
///
/// Clones are cheap. An identity is never converted to a weida peer identity.
#[derive(Clone)]
pub struct Identity(Arc<Inner>);

#[derive(Clone)]
struct Inner {
    principal: Principal,
    peer_name: Option<Arc<str>>,
    claims: Arc<Claims>,
    expiry: Option<SystemTime>,
    method: Option<AuthMethod>,
    check: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

impl Identity {
    /// Creates an identity that never expires.
    #[must_use]
    pub fn new(principal: Principal) -> Self {
        Self::of_sender(principal, Claims::none())
    }

    /// Creates the identity that the sender of a message had.
    pub(crate) fn of_sender(principal: Principal, claims: Arc<Claims>) -> Self {
        Self(Arc::new(Inner {
            principal,
            peer_name: None,
            claims,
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
        self.claims_mut().aliases = aliases;
        self
    }

    /// Sets the value of `{user}` in ACL patterns. It must be authenticated.
    #[must_use]
    pub fn with_user_name(mut self, name: &str) -> Self {
        self.claims_mut().user_name = Some(name.into());
        self
    }

    /// Adds the name and the groups that the operator has given a weida peer.
    #[must_use]
    pub fn with_peer_name(mut self, name: &Arc<str>, groups: &[String]) -> Self {
        Arc::make_mut(&mut self.0).peer_name = Some(Arc::clone(name));
        let aliases = groups.iter().map(|group| format!("group:{group}").into());
        self.claims_mut().aliases.extend(aliases);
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
        self.claims_mut().values.extend(claims);
        self
    }

    /// Sets the claims that expressions read, with the types and the nesting that they have in the
    /// token.
    #[must_use]
    pub fn with_json_claims(mut self, claims: &serde_json::Map<String, serde_json::Value>) -> Self {
        let claims = claims.iter();
        let claims = claims.map(|(name, value)| (name.as_str().into(), value.to_string().into()));
        self.claims_mut().json = claims.collect();
        self
    }

    fn claims_mut(&mut self) -> &mut Claims {
        Arc::make_mut(&mut Arc::make_mut(&mut self.0).claims)
    }

    /// Returns the value of [`SessionRef::claims`](crate::SessionRef::claims) for this client.
    #[must_use]
    pub fn shared_claims(&self) -> Arc<Claims> {
        Arc::clone(&self.0.claims)
    }

    /// Records that an ACL rule depends on a claim, so that stored messages keep it.
    pub(crate) fn record_use(&self, claim: &str) {
        self.0.claims.record_use(claim);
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
        let aliases = self.0.claims.aliases.iter().map(|alias| &**alias);
        std::iter::once(self.0.principal.as_str()).chain(aliases)
    }

    /// Returns the value of `{user}` in ACL patterns.
    #[must_use]
    pub fn user_name(&self) -> Option<&str> {
        let name = self.0.claims.user_name.as_deref();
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
        let values = self.0.claims.values.iter();
        values.map(|(key, value)| (&**key, &**value))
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
