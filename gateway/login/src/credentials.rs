//! The active sources of logins, and the choice between them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use weida_engine::BoxFuture;
use weida_engine::access::auth::scram::{Key, Verifier, sign};
use weida_engine::access::auth::{
    Authenticator, ClientInfo, Guess, Identity, Login, LoginError, Pacer, Security, address_group,
};
use weida_engine::config::AuthMethod;

use crate::CredentialConfig;
use crate::cache::Cache;
use crate::callout::Callout;
use crate::error::LoadError;
use crate::jwt::{self, Issuer};
use crate::passwd::{Decoys, PasswordChecker, PasswordFile};

/// The most verified tokens that are remembered.
const MAX_CACHED_TOKENS: usize = 32_768;

/// How long a verified token is remembered. Its expiry and its key are checked at each login.
const TOKEN_CACHE_TTL: Duration = Duration::from_hours(1);

const NO_PASSWORDS: LoginError = LoginError::Unavailable("a password file is unusable");
const NO_KEYS: LoginError = LoginError::Unavailable("the key file of a token issuer is unusable");

/// The `[[credential]]` tables of the active configuration.
#[derive(Default)]
pub struct Credentials {
    /// Identities refer to this, to check themselves against later configurations.
    sources: Arc<ArcSwap<Sources>>,
    passwords: PasswordChecker,
    signatures: Pacer,
    changed: Notify,
}

struct Sources {
    files: Vec<PasswordFile>,
    decoys: Decoys,
    issuers: Vec<Issuer>,
    tokens: Cache<Identity>,
    callout: Option<Arc<Callout>>,
    /// Whether a password file is unusable. It may have any user, so no password is checked.
    lacks_passwords: bool,
    /// Whether the key file of an issuer is unusable.
    lacks_keys: bool,
}

/// Credentials that have been read but are not active yet. Dropping this changes nothing.
pub struct PreparedCredentials(Sources);

impl Credentials {
    /// Limits the memory of concurrent password checks, in bytes. One check at a time may exceed it.
    pub fn set_memory_limit(&self, bytes: u64) {
        self.passwords.set_memory_limit(bytes);
    }

    /// Reads the files of the next configuration. This blocks.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, unless the active credentials lack one too.
    pub fn prepare(&self, configs: &[CredentialConfig]) -> Result<PreparedCredentials, LoadError> {
        self.read(configs, false)
    }

    /// Like [`prepare`](Self::prepare), but an unusable file only rejects the logins that need it.
    ///
    /// # Errors
    /// Fails if a URL is invalid.
    pub fn prepare_lenient(
        &self,
        configs: &[CredentialConfig],
    ) -> Result<PreparedCredentials, LoadError> {
        self.read(configs, true)
    }

    fn read(
        &self,
        configs: &[CredentialConfig],
        is_lenient: bool,
    ) -> Result<PreparedCredentials, LoadError> {
        let previous = self.sources.load_full();
        let mut sources = Sources::default();
        for config in configs {
            if let Some(path) = &config.file {
                match PasswordFile::read(path) {
                    Ok(file) => {
                        sources.decoys.add(&file);
                        sources.files.push(file);
                    }
                    Err(_) if is_lenient || previous.lacks_passwords => {
                        sources.lacks_passwords = true;
                    }
                    Err(error) => return Err(LoadError::file(path, error)),
                }
            }
            if sources.lacks_passwords {
                sources.files.clear();
            }
            if let Some(jwt) = &config.jwt {
                match Issuer::load(jwt, &previous.issuers) {
                    Err(LoadError::File { .. }) if is_lenient || previous.lacks_keys => {
                        sources.lacks_keys = true;
                    }
                    loaded => sources.issuers.push(loaded?),
                }
            }
            if let Some(http) = &config.http {
                let kept = previous.callout.clone().filter(|old| old.config == *http);
                sources.callout = Some(kept.map_or_else(|| Callout::new(http).map(Arc::new), Ok)?);
            }
        }
        Ok(PreparedCredentials(sources))
    }

    /// Activates prepared credentials. Call [`Security::recheck`] afterwards.
    pub fn commit(&self, prepared: PreparedCredentials) {
        self.sources.store(Arc::new(prepared.0));
        self.changed.notify_one();
    }

    /// Makes [`run`](Self::run) fetch the keys of all token issuers again.
    pub fn refresh_keys(&self) {
        let sources = self.sources.load();
        let issuers = sources.issuers.iter();
        issuers
            .filter_map(Issuer::jwks)
            .for_each(|jwks| jwks.mark_stale());
    }

    /// Returns the name of each token issuer whose keys cannot be fetched or that has none, with a
    /// description of the problem.
    #[must_use]
    pub fn key_problems(&self) -> BTreeMap<String, String> {
        let sources = self.sources.load();
        let issuers = sources.issuers.iter();
        issuers.filter_map(Issuer::problem).collect()
    }

    /// Renews the keys of token issuers. Tokens of an issuer with a URL are rejected unless this
    /// runs. When an issuer withdraws a key, `security` closes the connections that relied on it.
    pub async fn run(&self, security: &Security) -> Infallible {
        loop {
            let sources = self.sources.load_full();
            let issuers = sources.issuers.iter();
            let fetchers = issuers.map(|issuer| issuer.run(security));
            let mut fetchers = FuturesUnordered::from_iter(fetchers);
            tokio::select! {
                Some(never) = fetchers.next() => return never,
                () = self.changed.notified() => {}
            }
        }
    }

    /// Makes an identity valid for as long as the sources satisfy `is_accepted`.
    fn bind(
        &self,
        identity: Identity,
        is_accepted: impl Fn(&Sources) -> bool + Send + Sync + 'static,
    ) -> Identity {
        let sources = Arc::downgrade(&self.sources);
        identity.with_check(move || {
            let sources = sources.upgrade();
            sources.is_some_and(|sources| is_accepted(&sources.load()))
        })
    }

    fn password_identity(&self, user: &str, hash: &str) -> Identity {
        let name = Box::<str>::from(user);
        let hash = Box::<str>::from(hash);
        self.bind(Identity::user(user), move |sources| {
            sources.hash(&name) == Some(&hash)
        })
    }

    async fn verify_login(&self, login: &Login<'_>, guess: Guess) -> Result<Identity, LoginError> {
        let sources = self.sources.load_full();
        if is_for_issuer(login) {
            return match self.verify_token(&sources, login).await {
                Err(LoginError::Denied(_)) if sources.lacks_keys => Err(NO_KEYS),
                verified => verified,
            };
        }
        let has = |method| login.methods.contains(&method);
        if sources.lacks_passwords && has(AuthMethod::Password) {
            return Err(NO_PASSWORDS);
        }
        let hash = if has(AuthMethod::Password) {
            sources.hash(login.user)
        } else {
            None
        };
        if let Some(callout) = &sources.callout
            && has(AuthMethod::Http)
            && hash.is_none()
        {
            let identity = callout.verify(login, guess).await?;
            let url = callout.config.url.clone();
            let identity = identity.with_method(AuthMethod::Http);
            return Ok(self.bind(identity, move |sources| {
                let callout = sources.callout.as_ref();
                callout.is_some_and(|callout| callout.config.url == url)
            }));
        }
        let from = address_group(login.client.address);
        let matches =
            (self.passwords).matches(login.user, hash, &sources.decoys, login.password, from);
        match (matches.await?, hash) {
            (true, Some(hash)) => Ok(self
                .password_identity(login.user, hash)
                .with_method(AuthMethod::Password)),
            _ => Err(LoginError::WRONG_PASSWORD),
        }
    }

    async fn verify_token(
        &self,
        sources: &Sources,
        login: &Login<'_>,
    ) -> Result<Identity, LoginError> {
        let key = sources.tokens.key(&[login.password]);
        let cached = sources.tokens.get(key).filter(Identity::is_accepted);
        let now = Some(std::time::SystemTime::now());
        if let Some(identity) = cached.filter(|identity| now < identity.expiry()) {
            return Ok(identity);
        }
        let verify = Box::pin(jwt::verify(&sources.issuers, login.password));
        let (identity, issuance) = self.signatures.run(verify).await?;
        let identity = identity.with_method(AuthMethod::Jwt);
        let identity = self.bind(identity, move |sources| {
            let mut issuers = sources.issuers.iter();
            issuers.any(|issuer| issuer.accepts(&issuance))
        });
        (sources.tokens).insert(key, identity.clone(), TOKEN_CACHE_TTL);
        Ok(identity)
    }
}

/// Returns whether the password is to be checked as a token.
fn is_for_issuer(login: &Login<'_>) -> bool {
    let has = |method| login.methods.contains(&method);
    let has_other = has(AuthMethod::Password) || has(AuthMethod::Http);
    has(AuthMethod::Jwt) && (!has_other || jwt::is_token(login.password))
}

impl Authenticator for Credentials {
    fn verify<'a>(
        &'a self,
        login: &'a Login<'a>,
        guess: Guess,
    ) -> BoxFuture<'a, Result<Identity, LoginError>> {
        Box::pin(self.verify_login(login, guess))
    }

    fn is_guessable(&self, login: &Login<'_>) -> bool {
        !is_for_issuer(login)
    }

    fn has_one_password(&self, login: &Login<'_>) -> bool {
        let has = |method| login.methods.contains(&method);
        // A bearer token has no user name, and a server may accept many passwords for one name.
        !login.user.is_empty()
            && has(AuthMethod::Password)
            && (!has(AuthMethod::Http) || self.contains(login.user))
    }

    fn forget(&self, is_selected: &dyn Fn(&Identity, ClientInfo<'_>) -> bool) {
        let sources = self.sources.load();
        if let Some(callout) = &sources.callout {
            callout.forget(is_selected);
        }
    }

    fn scram(&self, user: &str) -> (Verifier, Option<Identity>) {
        let sources = self.sources.load();
        if let Some(hash) = sources.hash(user)
            && let Some(verifier) = Verifier::parse(hash)
        {
            let identity = self.password_identity(user, hash);
            return (verifier, Some(identity.with_method(AuthMethod::Scram)));
        }
        let like = sources.decoy(user).and_then(Verifier::parse);
        let decoy = Verifier::decoy(&sources.decoy_key(), user, like.as_ref());
        (decoy, None)
    }

    fn contains(&self, user: &str) -> bool {
        let sources = self.sources.load();
        // The stored sessions of a user must outlast an unusable file.
        sources.lacks_passwords || sources.hash(user).is_some()
    }
}

impl Default for Sources {
    fn default() -> Self {
        Self {
            files: Vec::new(),
            decoys: Decoys::default(),
            issuers: Vec::new(),
            tokens: Cache::new(MAX_CACHED_TOKENS),
            callout: None,
            lacks_passwords: false,
            lacks_keys: false,
        }
    }
}

impl Sources {
    /// Returns the user's hash from the first file that has the user.
    fn hash(&self, user: &str) -> Option<&str> {
        self.files.iter().find_map(|file| file.hash(user))
    }

    /// Returns the hash at an index into all files.
    fn hash_at(&self, mut index: usize) -> Option<&str> {
        self.files.iter().find_map(|file| {
            let hash = file.hash_at(index);
            index = index.saturating_sub(file.user_count());
            hash
        })
    }

    /// Returns a secret that stays the same across restarts and most edits of the files.
    fn decoy_key(&self) -> Key {
        sign(
            &Key::default(),
            self.hash_at(0).unwrap_or_default().as_bytes(),
        )
    }

    /// Returns the hash whose parameters the SCRAM challenge for an unknown user imitates.
    fn decoy(&self, user: &str) -> Option<&str> {
        let [.., a, b, c, d] = sign(&self.decoy_key(), user.as_bytes());
        let count = self.files.iter().map(PasswordFile::user_count).sum();
        self.hash_at((u32::from_be_bytes([a, b, c, d]) as usize).checked_rem(count)?)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl fmt::Debug for PreparedCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedCredentials")
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::passwd::HashScheme;

    #[test]
    fn unknown_scram_users_imitate_the_hashes_of_all_files() {
        let mut sources = Sources::default();
        assert_eq!(sources.decoy("eve"), None);
        for name in ["ann", "bob"] {
            let mut file = PasswordFile::default();
            file.set(name, "secret", HashScheme::Scram).unwrap();
            sources.files.push(file);
        }
        let decoys = || (0..100).map(|number| sources.decoy(&number.to_string()).unwrap());
        assert!(decoys().eq(decoys()), "a name keeps its decoy");
        assert_eq!(decoys().collect::<BTreeSet<_>>().len(), 2);
    }
}
