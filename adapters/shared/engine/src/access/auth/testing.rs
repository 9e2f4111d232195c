//! An in-memory [`Authenticator`] for the tests of adapters.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use super::scram::Verifier;
use super::{Authenticator, Guess, Identity, Login, LoginError};
use crate::BoxFuture;

const SCRAM_ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).unwrap();

/// Users with plain passwords, for every method. Clones share one list.
#[derive(Debug, Clone, Default)]
pub struct Users(Arc<Mutex<HashMap<String, (String, Identity)>>>);

impl Users {
    /// Creates a list from names and passwords.
    #[must_use]
    pub fn new(users: &[(&str, &str)]) -> Self {
        let list = Self::default();
        for (name, password) in users {
            list.set(name, password);
        }
        list
    }

    /// Adds or replaces a user.
    pub fn set(&self, name: &str, password: &str) {
        let entry = (password.into(), Identity::user(name));
        self.0.lock().insert(name.into(), entry);
    }

    /// Removes a user.
    pub fn remove(&self, name: &str) {
        self.0.lock().remove(name);
    }

    /// Sets the expiry of the user's future logins.
    pub fn set_expiry(&self, name: &str, expiry: SystemTime) {
        self.update(name, |identity| identity.with_expiry(expiry));
    }

    /// Adds a claim to the user's future logins.
    pub fn set_claim(&self, name: &str, claim: &str, value: &str) {
        self.update(name, |identity| identity.with_claims([(claim, value)]));
    }

    fn update(&self, name: &str, update: impl FnOnce(Identity) -> Identity) {
        if let Some((_, identity)) = self.0.lock().get_mut(name) {
            *identity = update(identity.clone());
        }
    }

    fn get(&self, name: &str) -> Option<(String, Identity)> {
        let (password, identity) = self.0.lock().get(name)?.clone();
        let users = self.clone();
        let name = name.to_owned();
        let expected = password.clone();
        let check = move || users.0.lock().get(&name).map(|user| &user.0) == Some(&expected);
        Some((password, identity.with_check(check)))
    }
}

impl Authenticator for Users {
    fn verify<'a>(
        &'a self,
        login: &'a Login<'a>,
        _guess: Guess,
    ) -> BoxFuture<'a, Result<Identity, LoginError>> {
        Box::pin(std::future::ready(match self.get(login.user) {
            Some((password, identity)) if password.as_bytes() == login.password => Ok(identity),
            _ => Err(LoginError::WRONG_PASSWORD),
        }))
    }

    fn scram(&self, user: &str) -> (Verifier, Option<Identity>) {
        let known = self.get(user).and_then(|(password, identity)| {
            let verifier = Verifier::new(&password, vec![7; 16], SCRAM_ITERATIONS)?;
            Some((verifier, Some(identity)))
        });
        known.unwrap_or_else(|| ().scram(user))
    }

    fn contains(&self, user: &str) -> bool {
        self.0.lock().contains_key(user)
    }
}
