//! What a login has established about a client, and the part of it that a store keeps.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Starts the name of a stored claim whose value is JSON.
const JSON_MARK: char = '\0';

/// The names and claims of a client besides its principal. It never contains a credential.
///
/// A message refers to those of its sender, so that a replay is checked with them and not with a
/// later login's. A store keeps only the claims that the ACL or an expression has used, because
/// the others can be large or personal.
#[derive(Default)]
pub struct Claims {
    /// Further names that ACL rules can match, such as `cert-subject:CN=press`.
    pub(crate) aliases: Vec<Box<str>>,
    /// The value of `{user}`, if the principal does not have it.
    pub(crate) user_name: Option<Box<str>>,
    /// The names and values of the claims. A repeated name is a list.
    pub(crate) values: Vec<(Box<str>, Box<str>)>,
    /// The top-level claims with their values as JSON, which expressions read.
    pub(crate) json: Vec<(Box<str>, Box<str>)>,
    /// The claims that `values` can answer for. `None` if it has all claims of the login.
    known: Option<BTreeSet<Box<str>>>,
    /// The claims that were looked up. The configuration and the login bound their names.
    used: Mutex<BTreeSet<Box<str>>>,
}

/// The stored form of [`Claims`]. Stores write the fields in this order.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct ClaimsRow {
    aliases: Vec<Box<str>>,
    user_name: Option<Box<str>>,
    values: Vec<(Box<str>, Box<str>)>,
    known: Option<BTreeSet<Box<str>>>,
}

impl Claims {
    /// Returns the claims of a login that has none, without allocating.
    pub(crate) fn none() -> Arc<Self> {
        static NONE: LazyLock<Arc<Claims>> = LazyLock::new(Arc::default);
        Arc::clone(&NONE)
    }

    /// Iterates over the top-level claims, with their values as JSON.
    pub fn json(&self) -> impl Iterator<Item = (&str, &str)> {
        self.json.iter().map(|(name, json)| (&**name, &**json))
    }

    fn is_empty(&self) -> bool {
        self.values.is_empty() && self.json.is_empty()
    }

    /// Records that a claim was looked up, so that it is stored even if it is absent.
    pub fn record_use(&self, name: &str) {
        if self.is_empty() {
            return;
        }
        let mut used = self.used.lock();
        if !used.contains(name) {
            used.insert(name.into());
        }
    }

    /// Returns false if the login may have had a claim of this name that was not stored.
    #[must_use]
    pub fn knows(&self, name: &str) -> bool {
        self.known.as_ref().is_none_or(|known| known.contains(name))
    }

    /// Returns the part that a store keeps.
    #[must_use]
    pub fn to_row(&self) -> ClaimsRow {
        let known = match &self.known {
            None if !self.is_empty() => Some(self.used.lock().clone()),
            known => known.clone(),
        };
        let is_kept = |name| known.as_ref().is_none_or(|known| known.contains(name));
        let values = self.values.iter().filter(|(name, _)| is_kept(name));
        let json = self.json.iter().filter(|(name, _)| is_kept(name));
        let json = json.map(|(name, json)| (format!("{JSON_MARK}{name}").into(), json.clone()));
        ClaimsRow {
            aliases: self.aliases.clone(),
            user_name: self.user_name.clone(),
            values: values.cloned().chain(json).collect(),
            known,
        }
    }
}

impl From<ClaimsRow> for Claims {
    fn from(row: ClaimsRow) -> Self {
        let mut values = Vec::new();
        let mut json = Vec::new();
        for (name, value) in row.values {
            match name.strip_prefix(JSON_MARK) {
                Some(name) => json.push((name.into(), value)),
                None => values.push((name, value)),
            }
        }
        Self {
            aliases: row.aliases,
            user_name: row.user_name,
            values,
            json,
            known: row.known,
            used: Mutex::default(),
        }
    }
}

impl Clone for Claims {
    fn clone(&self) -> Self {
        Self {
            aliases: self.aliases.clone(),
            user_name: self.user_name.clone(),
            values: self.values.clone(),
            json: self.json.clone(),
            known: self.known.clone(),
            used: Mutex::new(self.used.lock().clone()),
        }
    }
}

impl PartialEq for Claims {
    fn eq(&self, other: &Self) -> bool {
        self.aliases == other.aliases
            && self.user_name == other.user_name
            && self.values == other.values
            && self.json == other.json
            && self.known == other.known
    }
}

impl Eq for Claims {}

/// The values can be personal, so they are never logged.
impl fmt::Debug for Claims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claims").finish_non_exhaustive()
    }
}
