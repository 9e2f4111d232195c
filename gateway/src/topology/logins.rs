//! Checks the passwords of clients against the password files.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use smart_default::SmartDefault;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use weida_bridge::BoxFuture;
use weida_bridge::adapter::{AnySpec, ComponentError};
use weida_bridge::auth::{Logins, PrincipalKind};
use weida_bridge::config::files::read_small;
use zeroize::Zeroizing;

use crate::config::Config;
use crate::config::passwd::PasswordFile;

/// Maximum number of concurrent password checks. Each takes tens of milliseconds and 19 MiB.
const MAX_CHECKS: usize = 2;
/// Maximum size of a password file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A tenant, or `None` for the listeners without one.
type Tenant = Option<Arc<str>>;

/// The contents of one tenant's password files.
#[derive(Default)]
struct Users {
    files: Vec<PasswordFile>,
    /// Selects the decoy of an unknown user.
    hasher: RandomState,
}

impl Users {
    fn read(config: &Config, tenant: Option<&str>) -> Result<Self, ComponentError> {
        let read = |path: &Path| {
            let failed = |error: &dyn fmt::Display| {
                ComponentError::new(format!("{}: {error}", path.display()))
            };
            let bytes = read_small(path, MAX_FILE_BYTES).map_err(|error| failed(&error))?;
            PasswordFile::parse(&bytes).map_err(|error| failed(&error))
        };
        let credentials = config.settings.credentials.iter();
        let tenant_credentials =
            credentials.filter(|credential| credential.tenant.as_deref() == tenant);
        let files = tenant_credentials.map(|credential| read(&credential.file));
        Ok(Self {
            files: files.collect::<Result<_, _>>()?,
            hasher: RandomState::new(),
        })
    }

    fn verify(&self, user: &str, password: &str) -> bool {
        if let Some(file) = self.files.iter().find(|file| file.contains(user)) {
            return file.verify(user, password);
        }
        if let Some((file, decoy)) = self.decoy(user) {
            std::hint::black_box(file.verify(decoy, password));
        }
        false
    }

    /// Returns the user whose hash is checked in place of an unknown user's.
    ///
    /// An Argon2 hash takes hundreds of times as long as a SHA-512 hash. With a fixed hash, the
    /// time of a rejection would therefore show which users exist.
    fn decoy(&self, user: &str) -> Option<(&PasswordFile, &str)> {
        let files = self.files.iter();
        let mut users = files.flat_map(|file| file.names().map(move |name| (file, name)));
        let count = self.files.iter().flat_map(PasswordFile::names).count();
        users.nth((self.hasher.hash_one(user) as usize).checked_rem(count)?)
    }
}

/// The users of one tenant. A reload replaces them without restarting the listeners.
#[derive(SmartDefault)]
struct PasswordFiles {
    users: ArcSwap<Users>,
    #[default(Arc::new(Semaphore::new(MAX_CHECKS)))]
    checks: Arc<Semaphore>,
}

/// The password files of each tenant that has a listener with password logins.
#[derive(Debug, Default)]
pub(super) struct LoginTable(HashMap<Tenant, Arc<PasswordFiles>>);

/// Password files that have been read for a reload but not applied yet. Dropping this changes
/// nothing.
pub(super) struct PreparedLogins(HashMap<Tenant, (Arc<PasswordFiles>, Users)>);

/// Returns the tenant of `spec` if it is a listener with password logins, and `None` otherwise.
fn tenant_with_logins(spec: &AnySpec, config: &Config) -> Option<Tenant> {
    let instance = config
        .instance(spec.name())
        .filter(|_| !spec.adapter.shared)?;
    let has_users = instance.caps.principals.contains(&PrincipalKind::User);
    let tenant = instance.listener()?.tenant.as_deref();
    has_users.then(|| tenant.map(Arc::from))
}

impl LoginTable {
    /// Reads the password files that `config` needs. This blocks.
    pub(super) fn prepare(&self, config: &Config) -> Result<PreparedLogins, ComponentError> {
        let mut prepared = HashMap::new();
        for spec in &config.components {
            if let Some(tenant) = tenant_with_logins(spec, config)
                && !prepared.contains_key(&tenant)
            {
                let users = Users::read(config, tenant.as_deref())?;
                let files = self.0.get(&tenant).cloned().unwrap_or_default();
                prepared.insert(tenant, (files, users));
            }
        }
        Ok(PreparedLogins(prepared))
    }
}

impl PreparedLogins {
    /// Returns the password checker for a component.
    pub(super) fn for_component(&self, spec: &AnySpec, config: &Config) -> Arc<dyn Logins> {
        match tenant_with_logins(spec, config).and_then(|tenant| self.0.get(&tenant)) {
            Some((files, _)) => Arc::<PasswordFiles>::clone(files),
            None => Arc::new(()),
        }
    }

    /// Activates the files that were read. This also affects the listeners that keep running.
    pub(super) fn commit(self) -> LoginTable {
        let tenants = self.0.into_iter().map(|(tenant, (files, users))| {
            files.users.store(Arc::new(users));
            (tenant, files)
        });
        LoginTable(tenants.collect())
    }
}

impl Logins for PasswordFiles {
    fn verify<'a>(&'a self, user: &'a str, password: &'a [u8]) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Ok(password) = std::str::from_utf8(password) else {
                return false;
            };
            let Ok(permit) = Arc::clone(&self.checks).acquire_owned().await else {
                return false;
            };
            let users = self.users.load_full();
            let (user, password) = (user.to_owned(), Zeroizing::new(password.to_owned()));
            let check = spawn_blocking(move || {
                // The thread holds the permit, because it keeps running if the client disconnects.
                let _permit = permit;
                users.verify(&user, &password)
            });
            check.await.unwrap_or(false)
        })
    }

    fn contains(&self, user: &str) -> bool {
        let users = self.users.load();
        users.files.iter().any(|file| file.contains(user))
    }
}

impl fmt::Debug for PasswordFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordFiles")
            .field("files", &self.users.load().files.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::passwd::HashScheme;

    fn users(names: &[&str]) -> Users {
        let file = |name: &&str| {
            let mut file = PasswordFile::default();
            file.set(name, "secret", HashScheme::Scram).unwrap();
            file
        };
        Users {
            files: names.iter().map(file).collect(),
            ..Users::default()
        }
    }

    #[test]
    fn unknown_users_are_checked_against_the_hashes_of_all_known_users() {
        assert!(!users(&[]).verify("ann", "secret"));
        let users = users(&["ann", "bob"]);
        let decoys = || (0..100).map(|number| users.decoy(&number.to_string()).unwrap().1);
        assert!(decoys().eq(decoys()), "a name keeps its decoy");
        assert!(decoys().any(|name| name == "ann") && decoys().any(|name| name == "bob"));
    }

    #[tokio::test]
    async fn only_a_known_user_with_the_right_password_logs_in() {
        let logins = PasswordFiles::default();
        logins.users.store(Arc::new(users(&["ann"])));
        assert!(logins.verify("ann", b"secret").await);
        for (user, password) in [
            ("ann", &b"Secret"[..]),
            ("bob", b"secret"),
            ("ann", b"\xff"),
            ("", b""),
        ] {
            assert!(!logins.verify(user, password).await, "{user}");
        }
    }
}
