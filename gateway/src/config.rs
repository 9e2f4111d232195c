//! Loads and checks the configuration.
//!
//! ```text
//! files, environment -> process tables -> listeners, brokers -> routes, ACLs -> components
//! ```
//!
//! Each step reports its errors and continues, so that `check` lists all of them at once. The
//! keys of a protocol are defined and checked by its adapter.

mod acl;
mod admin;
#[cfg(feature = "cluster")]
mod cluster_table;
mod data_dir;
mod instances;
mod last_run;
mod limits;
mod load;
pub(crate) mod machine;
mod peers;
mod process;
mod reference;
mod schema;
mod service;
pub mod settings;
mod telemetry;
mod tokens;
mod variables;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{AnyInstance, AnySpec, GatewaySettings, RoleKind};
pub use weida_engine::config::{Diagnostic, Diagnostics, Location, Secret, Severity};
use weida_login::CredentialConfig;

pub(crate) use self::admin::IMAGE_VARIABLE;
pub use self::admin::{AdminConfig, AdminSocket};
#[cfg(feature = "cluster")]
pub use self::cluster_table::{ClusterConfig, HostPort};
pub(crate) use self::data_dir::{EarlierPlaces, state_directory};
pub(crate) use self::last_run::UnchangedTables;
pub use self::limits::{MemoryLimits, check_series, summary};
pub(crate) use self::load::load_for_reload;
pub use self::load::{
    AdminLocation, ConfigFiles, ConfigInput, ConfigSource, DEFAULT_FILE, admin_location,
    credential_files, load, load_files, load_for_start, load_offline, load_text, written_settings,
};
pub(crate) use self::machine::{ControlGroup, limiting_group};
pub(crate) use self::peers::is_peer_name;
pub use self::process::{COPY_FOLDER, GatewayTable, StoreEngine, StoreSettings, SyncMode};
pub use self::reference::{
    DefaultKey, KeyDoc, KeyReference, TableReference, default_file, defaults, keys, reference,
};
pub use self::schema::json_schema;
pub(crate) use self::schema::key_paths;
pub(crate) use self::service::{SYSTEM_DATA_DIR, SYSTEM_FILE, is_service_file};
pub use self::settings::{CANNOT_APPLY_CODE, needs_restart};
pub use self::telemetry::{
    AuditDestination, AuditSettings, FilterError, LogFormat, Otlp, OtlpProtocol, Telemetry,
    parse_log_filter,
};
pub(crate) use self::tokens::current_tokens;
pub use self::tokens::{Role, TokenLine, parse_tokens, token_digest};
pub use crate::plan::RouteConfig;

/// A configuration that has passed every check, with all defaults filled in.
#[derive(Debug, Clone)]
pub struct Config {
    /// `[gateway]`.
    pub gateway: GatewayTable,
    /// The settings that adapters depend on, such as limits and identity.
    pub settings: Arc<GatewaySettings>,
    /// The memory pressure thresholds. `None` if the machine's memory size is unknown.
    pub memory: Option<MemoryLimits>,
    /// The listeners in file order, followed by the brokers.
    pub instances: Arc<[AnyInstance]>,
    /// The brokers that must have connected before the gateway is ready.
    pub required_brokers: Vec<Arc<str>>,
    /// The components to run.
    pub components: Vec<AnySpec>,
    /// The routes in file order.
    pub routes: Vec<RouteConfig>,
    /// The routes with `enabled = false`.
    pub disabled_routes: Vec<RouteConfig>,
    /// The ACL rules in file order.
    pub acl: Vec<AclRule>,
    /// The sources of logins in file order.
    pub credentials: Vec<CredentialConfig>,
    /// `[store]`.
    pub store: StoreSettings,
    /// `[cluster]`. With it, `store` describes the local copy of the cluster's store.
    #[cfg(feature = "cluster")]
    pub cluster: Option<ClusterConfig>,
    /// `[admin]`.
    pub admin: AdminConfig,
    /// `[telemetry]`, except the audit log.
    pub telemetry: Telemetry,
    /// `[telemetry.audit]`.
    pub audit: AuditSettings,
    /// What the machine lacks, if [`load_for_start`] has accepted that.
    pub unavailable: Vec<Diagnostic>,
    /// The files that the configuration names, and that could be read when it was loaded.
    pub named_files: BTreeSet<PathBuf>,
    /// The input that the configuration was loaded from, and its values as written.
    pub loaded: Arc<ConfigSource>,
}

impl Config {
    /// Returns whether the file has `[cluster]`.
    #[must_use]
    pub fn is_in_cluster(&self) -> bool {
        self.settings.cluster_lease.is_some()
    }

    /// Returns whether the key at `path` names something that is [unavailable](Self::unavailable).
    pub(crate) fn lacks(&self, path: &str) -> bool {
        self.unavailable.iter().any(|lack| lack.path == path)
    }

    /// Returns the secret that a broker lacks. It must not connect with a stand-in, because its
    /// server could lock the account or reject every message.
    pub(crate) fn missing_secret(&self, component: &AnySpec) -> Option<&Diagnostic> {
        if component.adapter.role != RoleKind::Broker {
            return None;
        }
        let table = format!("broker.{}.", component.name());
        self.unavailable.iter().find(|lack| {
            // Each connection reads the TLS files, and fails without them.
            let key = lack.path.strip_prefix(&table);
            lack.code == "E013" && key.is_some_and(|key| !key.starts_with("tls."))
        })
    }

    /// Returns whether `other` lacks everything that this configuration lacks.
    pub(crate) fn lacks_no_more_than(&self, other: &Self) -> bool {
        self.unavailable.iter().all(|lack| other.lacks(&lack.path))
    }

    /// Runs `work`, which builds parts of the gateway. In a cluster, that can be long after the
    /// validation, so `work` reads the files as they were then.
    pub(crate) fn with_files<T>(&self, work: impl FnOnce() -> T) -> T {
        if self.is_in_cluster() {
            self.loaded.snapshot.scope(work)
        } else {
            work()
        }
    }

    /// Returns the listeners in file order.
    pub fn listeners(&self) -> impl Iterator<Item = &AnyInstance> {
        let instances = self.instances.iter();
        instances.filter(|instance| instance.listener().is_some())
    }

    /// Returns the brokers in file order.
    pub fn brokers(&self) -> impl Iterator<Item = &AnyInstance> {
        let instances = self.instances.iter();
        instances.filter(|instance| instance.broker().is_some())
    }

    /// Returns the listener with this name, or else the broker with this name.
    #[must_use]
    pub fn instance(&self, name: &str) -> Option<&AnyInstance> {
        self.instances.iter().find(|table| &*table.name == name)
    }

    /// Returns the name of each `[[peer]]`, by the principals of its keys.
    pub(crate) fn peer_names(&self) -> HashMap<String, String> {
        let mut names = HashMap::new();
        for peer in &self.settings.peers {
            names.extend(
                peer.keys()
                    .map(|key| (format!("peer:{key}"), peer.name.to_string())),
            );
        }
        names
    }

    /// Returns whether the broker with this name has `required = true`.
    #[must_use]
    pub fn is_required(&self, broker: &str) -> bool {
        self.required_brokers.iter().any(|name| &**name == broker)
    }
}
