//! Login attempts, and the interface to the code that checks them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::scram::Verifier;
use super::{Guess, Identity};
use crate::config::AuthMethod;
use crate::metrics::RefusedCause;
use crate::{BoxFuture, Reason};

/// The facts about a connection that are known without authentication.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientInfo<'a> {
    /// The name of the listener.
    pub listener: &'a str,
    /// The client's IP address, or `None` on a Unix socket.
    pub address: Option<IpAddr>,
    /// The ID that the client sent.
    pub client_id: Option<&'a str>,
}

/// A client's attempt to log in with a password or token.
#[derive(Clone, Copy, Default)]
pub struct Login<'a> {
    /// The connection.
    pub client: ClientInfo<'a>,
    /// The listener's authentication methods.
    pub methods: &'a [AuthMethod],
    /// The user name that the client sent. It is empty if the client sent none.
    pub user: &'a str,
    /// The password or token.
    pub password: &'a [u8],
}

impl fmt::Debug for Login<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("client", &self.client)
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// The reason for rejecting a login. Its text is for the operator, and must not reach the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.reason())]
pub enum LoginError {
    /// The credentials are wrong.
    Denied(&'static str),
    /// This address has tried too many passwords for this user, or too many tokens.
    Throttled,
    /// An operator has banned the client.
    Banned,
    /// The credentials cannot be checked now. The client may try again.
    Unavailable(&'static str),
}

impl LoginError {
    /// The error for an unknown user or a wrong password.
    pub const WRONG_PASSWORD: Self = Self::Denied("unknown user or wrong password");

    /// The error for a forged token.
    pub const BAD_SIGNATURE: Self = Self::Denied("the token's signature is invalid");

    /// Returns the cause under which every listener counts the refused client.
    #[must_use]
    pub const fn cause(self) -> RefusedCause {
        match self {
            Self::Denied(_) => RefusedCause::NotAuthenticated,
            Self::Throttled => RefusedCause::RateLimited,
            Self::Banned => RefusedCause::Banned,
            Self::Unavailable(_) => RefusedCause::Internal,
        }
    }

    /// Returns a description for logs.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Denied(reason) | Self::Unavailable(reason) => reason,
            Self::Throttled => "too many wrong passwords for this user from this address",
            Self::Banned => "banned",
        }
    }

    /// Returns the description, with the remedy for an operator whose own clients get this error.
    #[must_use]
    pub fn to_reason(self) -> Reason {
        let remedy = match self {
            _ if self == Self::WRONG_PASSWORD || self == Self::Throttled => {
                "Check that the password file has these users, and that the clients have their \
                 current passwords. `weida-gateway passwd set NAME` sets one."
            }
            Self::Denied(_) | Self::Throttled => crate::remedy::ACCEPT_CREDENTIALS,
            Self::Banned => crate::remedy::LIFT_BAN,
            Self::Unavailable(_) => {
                "Check the password file, token keys or authentication server in `[[credential]]`."
            }
        };
        Reason::advised(self.reason(), remedy)
    }
}

/// The checker of passwords and tokens. Listeners reach it through [`Security`](super::Security).
pub trait Authenticator: Send + Sync + fmt::Debug {
    /// Checks a password or token. An unknown user takes as long as a wrong password.
    ///
    /// The future must be cancel safe, and complete in bounded time. A check that outlives it
    /// must report a rejection to `guess`, unless [`has_one_password`](Self::has_one_password).
    fn verify<'a>(
        &'a self,
        login: &'a Login<'a>,
        guess: Guess,
    ) -> BoxFuture<'a, Result<Identity, LoginError>>;

    /// Returns whether the login's secret is one that can be guessed, and so must be throttled.
    /// A signed token cannot, and is checked even during a lockout.
    fn is_guessable(&self, _login: &Login<'_>) -> bool {
        true
    }

    /// Returns whether at most one password can be right for the login's user name. Different ones
    /// are then guesses, even before they are checked.
    fn has_one_password(&self, _login: &Login<'_>) -> bool {
        false
    }

    /// Forgets the remembered decisions about some clients, so that their next login is checked
    /// again.
    fn forget(&self, _is_selected: &dyn Fn(&Identity, ClientInfo<'_>) -> bool) {}

    /// Returns a user's SCRAM verifier, and the identity that a valid proof gets. For an unknown
    /// user, returns a decoy and `None`.
    fn scram(&self, user: &str) -> (Verifier, Option<Identity>);

    /// Returns whether the user is in one of the password files.
    fn contains(&self, user: &str) -> bool;
}

/// No users.
impl Authenticator for () {
    fn verify<'a>(
        &'a self,
        _login: &'a Login<'a>,
        _guess: Guess,
    ) -> BoxFuture<'a, Result<Identity, LoginError>> {
        Box::pin(std::future::ready(Err(LoginError::WRONG_PASSWORD)))
    }

    fn scram(&self, user: &str) -> (Verifier, Option<Identity>) {
        (Verifier::decoy(&[0; 32], user, None), None)
    }

    fn contains(&self, _user: &str) -> bool {
        false
    }
}

/// Returns the address under which limits count a client: its IPv4 address, or its IPv6 /64
/// prefix. Loopback addresses stay as they are, and a Unix socket counts as `127.0.0.1`.
#[must_use]
pub fn address_group(address: Option<IpAddr>) -> IpAddr {
    match address.map(|address| address.to_canonical()) {
        None => Ipv4Addr::LOCALHOST.into(),
        Some(IpAddr::V6(v6)) if !v6.is_loopback() => {
            Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into()
        }
        Some(address) => address,
    }
}
