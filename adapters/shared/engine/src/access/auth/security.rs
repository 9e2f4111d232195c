//! Logins, bans and revocation for all listeners of a process.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, RwLock};
use smart_default::SmartDefault;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tracing::info;

use super::admission::{Admission, Shared};
use super::limit::LimitReached;
use super::scram::Verifier;
use super::throttle::{Attempt, LoginThrottle};
use super::{Authenticator, Ban, ClientInfo, ClientSelector, Guess, Identity, Login, LoginError};
use crate::access::account::Accounts;
use crate::access::sockets::SocketMemory;
use crate::config::{AuthMethod, Limits};

/// How often expired identities are looked for. A timer per identity would miss clock changes.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);

/// The security state that all listeners share. It outlives reloads.
#[derive(Debug, SmartDefault)]
pub struct Security {
    #[default(RwLock::new(Arc::new(())))]
    authenticator: RwLock<Arc<dyn Authenticator>>,
    limits: Arc<RwLock<Limits>>,
    throttle: Arc<Mutex<LoginThrottle>>,
    bans: RwLock<Arc<[Ban]>>,
    connections: Mutex<Connections>,
    /// The connection limits of each listener, by its name.
    admissions: Mutex<Vec<(Arc<str>, Weak<Admission>)>>,
    shared: Arc<Shared>,
    accounts: Arc<Accounts>,
    changed: Notify,
}

/// The registered connections. The listeners' session limits bound them.
#[derive(Debug, Default)]
struct Connections {
    next: u64,
    by_number: BTreeMap<u64, Arc<Connection>>,
    by_expiry: BTreeSet<(SystemTime, u64)>,
}

struct Connection {
    identity: Identity,
    listener: Box<str>,
    address: Option<IpAddr>,
    client_id: Option<Box<str>>,
    close: Box<dyn Fn(Revocation) + Send + Sync>,
}

/// The reason why a client may no longer be connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.reason())]
pub enum Revocation {
    /// The configuration no longer accepts the client's credential.
    Revoked,
    /// The client's token or certificate has expired.
    Expired,
    /// An operator has banned the client.
    Banned,
    /// An operator has disconnected the client. It may connect again.
    Disconnected,
}

impl Revocation {
    /// Returns a description for logs.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Revoked => "the credential is no longer valid",
            Self::Expired => "the credential has expired",
            Self::Banned => "banned",
            Self::Disconnected => "disconnected by an operator",
        }
    }
}

impl From<Revocation> for LoginError {
    fn from(revocation: Revocation) -> Self {
        match revocation {
            Revocation::Banned | Revocation::Disconnected => Self::Banned,
            Revocation::Revoked | Revocation::Expired => Self::Denied(revocation.reason()),
        }
    }
}

/// A guard that keeps a connection registered with [`Security`].
#[must_use = "the connection is no longer revoked once this is dropped"]
pub struct Registration {
    security: Arc<Security>,
    number: u64,
}

impl Security {
    /// Replaces the checker of passwords and tokens.
    pub fn set_authenticator(&self, authenticator: Arc<dyn Authenticator>) {
        *self.authenticator.write() = authenticator;
    }

    /// Applies `login_failures_per_user` and `login_ban` to future failures.
    pub fn set_limits(&self, limits: &Limits) {
        self.limits.write().clone_from(limits);
    }

    /// Returns what each login holds.
    pub const fn accounts(&self) -> &Arc<Accounts> {
        &self.accounts
    }

    /// Returns what the accepted sockets may hold.
    pub fn sockets(&self) -> &SocketMemory {
        &self.shared.sockets
    }

    /// Creates the connection limits of a listener, and includes them in
    /// [`reached_limits`](Self::reached_limits) until they are dropped.
    pub fn admission(
        &self,
        listener: &str,
        limits: &Limits,
        max_sessions: usize,
    ) -> Arc<Admission> {
        let admission = Admission::in_process(limits, max_sessions, Arc::clone(&self.shared));
        let mut admissions = self.admissions.lock();
        admissions.retain(|(_, admission)| admission.strong_count() > 0);
        admissions.push((listener.into(), Arc::downgrade(&admission)));
        admission
    }

    /// Returns the listeners that have refused a client in the last minute, with the limits.
    pub fn reached_limits(&self) -> BTreeMap<Arc<str>, Vec<LimitReached>> {
        let admissions = self.admissions.lock();
        let reached = admissions.iter().filter_map(|(listener, admission)| {
            let limits = admission.upgrade()?.reached_limits();
            (!limits.is_empty()).then(|| (Arc::clone(listener), limits))
        });
        reached.collect()
    }

    /// Replaces the bans, and closes the connections that they match.
    pub fn set_bans(&self, bans: impl IntoIterator<Item = Ban>) {
        *self.bans.write() = bans.into_iter().collect();
        self.authenticator()
            .forget(&|identity, client| self.is_banned(Some(identity), client));
        self.recheck();
    }

    fn authenticator(&self) -> Arc<dyn Authenticator> {
        Arc::clone(&self.authenticator.read())
    }

    /// Checks a password or token.
    ///
    /// # Errors
    /// Fails if the credentials are wrong or cannot be checked, or if the client is throttled or
    /// banned.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn login(&self, login: &Login<'_>) -> Result<Identity, LoginError> {
        if self.is_banned(None, login.client) {
            return Err(LoginError::Banned);
        }
        let authenticator = self.authenticator();
        let is_limited = authenticator.is_guessable(login);
        let admit = || self.throttle.lock().admit(login, Instant::now());
        let mut attempt = if is_limited { admit()? } else { Attempt::Free };
        let has_one_password = is_limited && authenticator.has_one_password(login);
        let mut guess = Guess::default();
        if has_one_password {
            let mut throttle = self.throttle.lock();
            throttle.record_unproven(login, &self.limits.read(), Instant::now())?;
        } else if is_limited {
            guess = self.guess(login);
        }
        let result = authenticator.verify(login, guess).await;
        if has_one_password && result.is_ok() {
            self.throttle.lock().record_proven(login);
        }
        if is_limited && attempt == Attempt::Free {
            // Otherwise, guesses that are sent in parallel would all be answered.
            attempt = admit()?;
        }
        match result {
            Ok(identity) if self.is_banned(Some(&identity), login.client) => {
                Err(LoginError::Banned)
            }
            Err(error @ LoginError::Denied(_)) if is_limited => {
                self.record_failure(login);
                Err(error)
            }
            // A signed token proves itself, so only forgeries are throttled. Its user name is
            // ignored, and must not lock out the password of that name.
            Err(LoginError::BAD_SIGNATURE) => {
                let login = &Login { user: "", ..*login };
                self.throttle.lock().admit(login, Instant::now())?;
                self.record_failure(login);
                Err(LoginError::BAD_SIGNATURE)
            }
            Ok(identity) if is_limited && login.user.is_empty() => {
                self.throttle.lock().record_token(login, attempt);
                Ok(identity)
            }
            result => result,
        }
    }

    fn guess(&self, login: &Login<'_>) -> Guess {
        let digest = self.throttle.lock().digest(login);
        let throttle = Arc::clone(&self.throttle);
        let limits = Arc::clone(&self.limits);
        Guess(Some(Box::new(move || {
            let mut throttle = throttle.lock();
            throttle.record_failure(digest, &limits.read(), Instant::now());
        })))
    }

    /// Returns whether the client's address has tried too many passwords for the user.
    pub fn is_throttled(&self, login: &Login<'_>) -> bool {
        self.throttle.lock().is_locked(login, Instant::now())
    }

    /// Counts a wrong password that the caller has checked itself.
    pub fn record_failure(&self, login: &Login<'_>) {
        self.guess(login).count_as_wrong();
    }

    /// See [`Authenticator::scram`].
    pub fn scram(&self, user: &str) -> (Verifier, Option<Identity>) {
        self.authenticator().scram(user)
    }

    /// Returns false if the user can certainly not log in with these methods. The users of tokens
    /// and callouts are not known in advance.
    pub fn may_exist(&self, methods: &[AuthMethod], user: &str) -> bool {
        methods.iter().any(|method| match method {
            AuthMethod::Jwt | AuthMethod::Http => true,
            AuthMethod::Password | AuthMethod::Scram => self.authenticator().contains(user),
            AuthMethod::ClientCert | AuthMethod::UnixPeer | AuthMethod::Anonymous => false,
        })
    }

    /// Returns whether a ban matches the client. `identity` is `None` before the login.
    pub fn is_banned(&self, identity: Option<&Identity>, client: ClientInfo<'_>) -> bool {
        self.bans.read().iter().any(|ban| {
            ban.clients.matches(identity, client)
                && ban.until.is_none_or(|until| SystemTime::now() < until)
        })
    }

    /// Checks that a client may be connected now.
    ///
    /// # Errors
    /// Fails if its credential has expired or is no longer accepted, or if it is banned.
    pub fn check(&self, identity: &Identity, client: ClientInfo<'_>) -> Result<(), Revocation> {
        if identity.expiry().is_some_and(|at| at <= SystemTime::now()) {
            Err(Revocation::Expired)
        } else if self.is_banned(Some(identity), client) {
            Err(Revocation::Banned)
        } else if !identity.is_accepted() {
            Err(Revocation::Revoked)
        } else {
            Ok(())
        }
    }

    /// Registers a connection until the guard is dropped. If the client may no longer be connected,
    /// `close` is called once. It must not block.
    ///
    /// # Errors
    /// Fails like [`check`](Self::check). The caller must then reject the client.
    pub fn register(
        self: &Arc<Self>,
        identity: &Identity,
        client: ClientInfo<'_>,
        close: impl Fn(Revocation) + Send + Sync + 'static,
    ) -> Result<Registration, Revocation> {
        let number = self.connections.lock().insert(Connection {
            identity: identity.clone(),
            listener: client.listener.into(),
            address: client.address,
            client_id: client.client_id.map(Box::from),
            close: Box::new(close),
        });
        let registration = Registration {
            security: Arc::clone(self),
            number,
        };
        // Checking after the insertion ensures that a concurrent change is seen here or by a sweep.
        self.check(identity, client)?;
        Ok(registration)
    }

    /// Makes the next login of a principal reach the authentication server.
    pub fn forget(&self, principal: &str) {
        self.authenticator()
            .forget(&|identity, _| identity.principal().as_str() == principal);
    }

    /// Closes the connections of some clients, and returns their number. Their next login reaches
    /// the authentication server.
    pub fn disconnect(&self, clients: &ClientSelector) -> usize {
        // Some protocols send the client ID only after the login.
        let connections = self.connections.lock().by_number.clone();
        let connected = connections
            .values()
            .filter(|connection| clients.matches(Some(&connection.identity), connection.client()))
            .map(|connection| connection.identity.principal().as_str());
        let connected = BTreeSet::from_iter(connected);
        self.authenticator().forget(&|identity, client| {
            clients.matches(Some(identity), client)
                || connected.contains(identity.principal().as_str())
        });
        self.close_matching(|connection| {
            let matches = clients.matches(Some(&connection.identity), connection.client());
            matches.then_some(Revocation::Disconnected)
        })
    }

    /// Makes [`run`](Self::run) check all connections again. Call this after a credential may have
    /// been withdrawn.
    pub fn recheck(&self) {
        self.changed.notify_one();
    }

    /// Closes the connections that fail [`check`](Self::check). This blocks.
    pub fn sweep(&self) {
        self.close_matching(|connection| {
            self.check(&connection.identity, connection.client()).err()
        });
    }

    /// Closes connections as they expire, and sweeps after each [`recheck`](Self::recheck).
    pub async fn run(self: Arc<Self>) -> Infallible {
        loop {
            if timeout(EXPIRY_INTERVAL, self.changed.notified())
                .await
                .is_ok()
            {
                let security = Arc::clone(&self);
                // A failure means that the runtime is shutting down, or was logged as a panic.
                drop(tokio::task::spawn_blocking(move || security.sweep()).await);
            }
            let expired = self.connections.lock().expired(SystemTime::now());
            for number in expired {
                self.close(number, Revocation::Expired);
            }
        }
    }

    fn close_matching(&self, decide: impl Fn(&Connection) -> Option<Revocation>) -> usize {
        // `decide` can be slow, so it runs without the lock.
        let connections = self.connections.lock().by_number.clone();
        let closed = connections.iter().filter(|(number, connection)| {
            decide(connection).is_some_and(|reason| self.close(**number, reason))
        });
        closed.count()
    }

    fn close(&self, number: u64, reason: Revocation) -> bool {
        let Some(connection) = self.connections.lock().remove(number) else {
            return false;
        };
        info!(
            listener = &*connection.listener,
            principal = ?connection.identity.principal().as_str(),
            reason = reason.reason(),
            "disconnecting client"
        );
        (connection.close)(reason);
        true
    }
}

impl Connections {
    fn insert(&mut self, connection: Connection) -> u64 {
        let number = self.next;
        self.next += 1;
        if let Some(expiry) = connection.identity.expiry() {
            self.by_expiry.insert((expiry, number));
        }
        self.by_number.insert(number, Arc::new(connection));
        number
    }

    fn remove(&mut self, number: u64) -> Option<Arc<Connection>> {
        let connection = self.by_number.remove(&number)?;
        if let Some(expiry) = connection.identity.expiry() {
            self.by_expiry.remove(&(expiry, number));
        }
        Some(connection)
    }

    fn expired(&self, now: SystemTime) -> Vec<u64> {
        let expired = self.by_expiry.range(..=(now, u64::MAX));
        expired.map(|(_, number)| *number).collect()
    }
}

impl Connection {
    fn client(&self) -> ClientInfo<'_> {
        ClientInfo {
            listener: &self.listener,
            address: self.address,
            client_id: self.client_id.as_deref(),
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (&self.identity, self.client()).fmt(f)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let _dropped_after_unlock = self.security.connections.lock().remove(self.number);
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Registration").field(&self.number).finish()
    }
}
