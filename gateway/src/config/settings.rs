//! The configuration as a flat list of the values as written. Used to display the configuration,
//! and to list the changes that a reload makes.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use sha2::{Digest, Sha256};
use utoipa::ToSchema;
use weida_engine::config::{
    Diagnostics, Location, Section, is_secret, mask_query, mask_urls, whole_variable,
};

/// The text that is shown in place of a secret.
pub const REDACTED: &str = "<redacted>";

/// The diagnostic code for a valid configuration that the running process cannot apply.
pub const CANNOT_APPLY_CODE: &str = "E091";

/// The keys that require a restart. A trailing dot matches a whole table.
const RESTART_KEYS: &[&str] = &[
    "gateway.name",
    "gateway.data_dir",
    "gateway.worker_threads",
    "gateway.batch_delay",
    "identity.key_file",
    "identity.cert_file",
    "store.engine",
    "store.min_free_disk",
    "store.path",
    "store.sync",
    "cluster.",
    "link.",
    "admin.bind",
    "admin.cert_file",
    "admin.client_ca_file",
    "admin.client_crl_file",
    "admin.dashboard",
    "admin.key_file",
    "admin.socket",
    "telemetry.log.format",
    "telemetry.audit.",
];

/// One value of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Setting {
    /// The path of the key. A table in an array is identified by its name, as in
    /// `route.readings.timeout`.
    pub path: String,
    /// The value as it was written, with secrets hidden.
    pub value: serde_json::Value,
    /// `FILE:LINE`, or `$NAME` for an environment variable.
    pub origin: String,
    /// A salted digest of the value, if part of it is redacted or comes from a variable. Used to
    /// detect a change there.
    #[serde(skip)]
    secret: Option<[u8; 32]>,
    #[serde(skip)]
    location: Location,
}

impl Setting {
    /// Returns whether the value comes from a variable that overrides the files.
    pub(crate) fn is_override(&self) -> bool {
        self.origin.starts_with('$')
    }
}

/// All written values in file order. Defaults are not included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings(Vec<Setting>);

/// A key whose value differs between two configurations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Change {
    /// The path of the key.
    pub path: String,
    /// The old value, unless the key was added.
    pub before: Option<serde_json::Value>,
    /// The new value, unless the key was removed.
    pub after: Option<serde_json::Value>,
    /// Where the key is written. For a removed key, where it was written.
    pub origin: String,
    /// The same position as `origin`, in the form that diagnostics use.
    #[serde(skip)]
    pub location: Location,
}

impl Settings {
    pub(super) fn from_root(root: &Section) -> Self {
        let setting = |((location, written), (_, expanded)): ((Location, Json), (_, Json))| {
            let path = location.path().to_owned();
            let key = path.rsplit('.').next().unwrap_or_default();
            // The entries of a table such as `lookup.tokens` are named after devices.
            let (_, entry) = path.split_once(".lookup.").unwrap_or_default();
            let value = match (key, written.as_str()) {
                (_, Some(text)) if whole_variable(text).is_some() => written.clone(),
                _ if is_secret(key) || entry.split('.').any(is_secret) => REDACTED.into(),
                // These are names, even if they look like URLs.
                ("issuer" | "audience", _) => written.clone(),
                ("path", Some(path)) => mask_query(path).into(),
                _ => masked(&written),
            };
            let secret = (value != expanded).then(|| digest(expanded.to_string()));
            Setting {
                path,
                value,
                origin: location.to_string(),
                secret,
                location,
            }
        };
        let values = root.written_values().into_iter().zip(root.values());
        Self(values.map(setting).collect())
    }

    /// Rebuilds the settings of another process from triples of path, value and origin.
    #[must_use]
    pub fn from_redacted(settings: impl IntoIterator<Item = (String, Json, String)>) -> Self {
        let setting = |(path, value, origin): (String, Json, String)| {
            let location = Location::described(&origin, &path);
            Setting {
                path,
                value,
                origin,
                secret: None,
                location,
            }
        };
        Self(settings.into_iter().map(setting).collect())
    }

    /// Returns a copy without the digests of secrets, so that it can be compared with
    /// [`Settings::from_redacted`].
    #[must_use]
    pub fn without_secrets(&self) -> Self {
        let mut copy = self.clone();
        for setting in &mut copy.0 {
            setting.secret = None;
        }
        copy
    }

    /// Returns all values.
    #[must_use]
    pub fn all(&self) -> &[Setting] {
        &self.0
    }

    fn by_path(&self) -> BTreeMap<&str, &Setting> {
        let all = self.0.iter();
        all.map(|setting| (&*setting.path, setting)).collect()
    }

    /// Returns a short hash of the values, which ignores secrets and positions.
    #[must_use]
    pub fn hash(&self) -> String {
        self.hash_of(|_| true)
    }

    /// Like [`hash`](Self::hash), for the values whose path is selected.
    #[must_use]
    pub fn hash_of(&self, is_selected: impl Fn(&str) -> bool) -> String {
        let mut hasher = Sha256::new();
        for (path, setting) in self
            .by_path()
            .into_iter()
            .filter(|(path, _)| is_selected(path))
        {
            hasher.update(format!("{path}={}\n", setting.value));
        }
        let hex = HEXLOWER.encode(&hasher.finalize());
        hex[..16].to_owned()
    }

    /// Returns the keys that differ in `newer`, sorted by path.
    #[must_use]
    pub fn changes(&self, newer: &Self) -> Vec<Change> {
        let before = self.by_path();
        let after = newer.by_path();
        let mut latest = before.clone();
        latest.extend(&after);
        let change = |(path, latest): (&str, &Setting)| {
            let [old, new] = [&before, &after].map(|all| all.get(path));
            let [old, new] = [old, new].map(|side| side.map(|side| (&side.value, side.secret)));
            (old != new).then(|| Change {
                path: path.to_owned(),
                before: old.map(|(value, _)| value.clone()),
                after: new.map(|(value, _)| value.clone()),
                origin: latest.origin.clone(),
                location: latest.location.clone(),
            })
        };
        latest.into_iter().filter_map(change).collect()
    }
}

fn masked(value: &Json) -> Json {
    match value {
        Json::String(text) => mask_urls(text).into(),
        Json::Array(items) => items.iter().map(masked).collect(),
        other => other.clone(),
    }
}

/// Hashes a secret with a random per-process salt, so that the digest is useless outside this
/// process.
fn digest(secret: impl AsRef<[u8]>) -> [u8; 32] {
    static SALT: LazyLock<[u8; 32]> = LazyLock::new(rand::random);
    let salted = Sha256::new_with_prefix(*SALT);
    salted.chain_update(secret).finalize().into()
}

/// Reports error E090 for each change to the `running` settings that requires a restart.
///
/// Changes to a listener's or broker's table are also checked by its adapter when the reload is
/// prepared.
#[must_use]
pub fn needs_restart(running: &Settings, changes: &[Change]) -> Diagnostics {
    let mut out = Diagnostics::default();
    let mut settings = running.0.iter();
    let log_broker = settings.find(|setting| setting.path == "cluster.broker");
    let log_broker = log_broker.and_then(|setting| setting.value.as_str());
    let old = running
        .0
        .iter()
        .map(|setting| (&*setting.path, &setting.value));
    let new = changes
        .iter()
        .filter_map(|change| Some((&*change.path, change.after.as_ref()?)));
    let brokers = Vec::from_iter(old.chain(new).filter_map(|(path, value)| {
        let name = path.strip_prefix("broker.")?.strip_suffix(".name")?;
        (value == name).then_some(name)
    }));
    for change in changes {
        let path = &change.path;
        let before = &change.before;
        let after = &change.after;
        let matches_path =
            |key: &&str| path == key || (key.ends_with('.') && path.starts_with(key));
        let has_items =
            |list: &Option<Json>| list.as_ref().is_some_and(|list| list.get(0).is_some());
        let message = if RESTART_KEYS.iter().any(matches_path) {
            format!("`{path}` changes only with a restart")
        } else if log_broker.is_some() && broker_of(path, &brokers) == log_broker {
            // The connections of the cluster's logs are not reloaded.
            format!("`{path}` changes only with a restart, because this is the cluster's broker")
        } else if path == "identity.trust" && has_items(before) != has_items(after) {
            format!("adding the first entry to `{path}`, or removing the last, needs a restart")
        } else {
            continue;
        };
        let help = "restart the gateway, or undo the change";
        out.error("E090", &change.location, message, help);
    }
    out
}

/// Returns the broker whose table has the key `path`. Names can contain dots.
fn broker_of<'a>(path: &str, names: &[&'a str]) -> Option<&'a str> {
    let has_key = |name: &&str| path.starts_with(&format!("broker.{name}."));
    names
        .iter()
        .copied()
        .filter(has_key)
        .max_by_key(|name| name.len())
}
