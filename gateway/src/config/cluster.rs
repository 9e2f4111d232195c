//! Reads and validates `[cluster]`.

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Deserialize;
use weida_bridge::adapter::{AnyEnd, AnySpec, RoleKind};
use weida_bridge::config::{Count, Diagnostics, Section, Time};
use weida_bridge::report;
use weida_bridge::store::LogSpec;

use super::RouteConfig;
use super::names::{check_reference, names, warn_unused};
use super::process::{StoreEngine, StoreSettings, SyncMode};

/// The folder in `data_dir` that holds the local copy of a cluster's store.
pub const COPY_FOLDER: &str = "cluster-copy";

/// `[cluster]`: runs several gateways as one active gateway and its standbys. The table must be the
/// same on all of them.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct ClusterConfig {
    /// The cluster's name, of letters, digits, `-` and `_`.
    pub name: String,
    /// The `[[broker]]` that replicates the store. It must support replicated streams.
    pub broker: String,
    /// The number of shards. Only 1 is supported.
    #[serde(default = "default_shards")]
    pub shards: Count<1, 1>,
    /// The number of servers that keep a copy of the store.
    #[serde(default = "default_replicas")]
    pub replicas: Count<1, 5>,
    /// How long the active gateway must be silent before a standby takes over. A gateway that cannot
    /// write for three quarters of this time stops serving.
    #[serde(default = "default_lease")]
    pub lease: Time<2000, 600_000>,
    /// The folder of the store that this gateway has without a cluster.
    #[serde(skip)]
    pub standalone_store: PathBuf,
}

const fn default_shards() -> Count<1, 1> {
    Count::new(1)
}

const fn default_replicas() -> Count<1, 5> {
    Count::new(3)
}

const fn default_lease() -> Time<2000, 600_000> {
    Time::new(20_000)
}

impl ClusterConfig {
    /// Returns the settings of the replicated log.
    #[must_use]
    pub fn log_spec(&self) -> LogSpec {
        LogSpec {
            name: self.name.clone(),
            replicas: self.replicas.get(),
        }
    }

    /// Returns the component of the cluster's broker.
    #[must_use]
    pub fn component<'a>(&self, components: &'a [AnySpec]) -> Option<&'a AnySpec> {
        let mut components = components.iter();
        components
            .find(|spec| spec.adapter.role == RoleKind::Broker && *spec.name() == *self.broker)
    }
}

/// Reads `[cluster]`. If it is present, `store` becomes the local copy of the cluster's store.
pub(super) fn read(
    root: &Section,
    data_dir: &Path,
    store: &mut StoreSettings,
    out: &mut Diagnostics,
) -> Option<ClusterConfig> {
    let section = root.has("cluster").then(|| root.section("cluster"))?;
    check_reference(&section, "broker", &names(root, "broker"), out);
    let mut cluster: ClusterConfig = section.parse(out)?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=64).contains(&cluster.name.len()) || !cluster.name.bytes().all(is_allowed) {
        report!(out, error "E011" at section.value("name"), "{:?} is not a valid name", cluster.name;
            help: "use 1 to 64 ASCII letters, digits, `-` and `_`");
    }
    let table = root.section("store");
    if store.engine == StoreEngine::Memory {
        report!(out, error "E004" at table.value("engine"), "a cluster needs a store on disk";
            help: "remove `engine`");
    }
    warn_unused(&table, &["sync"], "in a cluster", out);
    cluster.standalone_store = std::mem::replace(&mut store.path, data_dir.join(COPY_FOLDER));
    // The copy is rebuilt from the log at every start.
    store.sync = SyncMode::Off;
    Some(cluster)
}

/// Checks that the cluster's broker can hold the store, as durably as the routes report.
pub(super) fn check_broker(
    cluster: &ClusterConfig,
    components: &[AnySpec],
    routes: &[RouteConfig],
    root: &Section,
    out: &mut Diagnostics,
) {
    let Some(spec) = cluster.component(components) else {
        return;
    };
    let location = root.section("cluster").value("broker");
    let Some(log) = spec.open_log(&cluster.log_spec()) else {
        return report!(out, error "E008" at location,
            "{} brokers cannot hold the store of a cluster", spec.adapter.title;
            help: "name a `[[broker]]` with replicated streams, as in docs/cluster.md");
    };
    // Only the weida protocol tells a sender that its message is on disk.
    let is_weida = |end: &AnyEnd| end.adapter.end_key.is_some();
    let reports_stored = |route: &&RouteConfig| {
        route.from.as_ref().is_some_and(is_weida)
            || (is_weida(&route.to) && route.spec.sink.acks_from_store)
    };
    if let Ok(Err(help)) = log.map(|log| log.check_syncs())
        && let Some(route) = routes.iter().find(reports_stored)
    {
        report!(out, error "E055" at location,
            "route `{}` can report messages to weida peers as stored, but the servers may not have \
             them on disk", route.spec.route.id; help: "{help}");
    }
}
