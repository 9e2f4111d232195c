//! What a gateway tells the others in its announcements: its configuration, and failed logins.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::sleep;
use weida_bridge::access::auth::SharedFailures;
use weida_cluster::{ClusterStatus, GatewayStatus};

use crate::config::settings::Settings;
use crate::monitor::GatewayState;

const INTERVAL: Duration = Duration::from_millis(250);

/// The tables that decide what happens to clients and messages.
const COMPARED_TABLES: [&str; 6] = ["acl", "broker", "credential", "listener", "route", "tenant"];

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Notes {
    /// The hash of each of the [`COMPARED_TABLES`].
    configuration: BTreeMap<String, String>,
    failures: Vec<SharedFailures>,
}

impl Notes {
    fn of(gateway: &GatewayStatus) -> Self {
        Self::deserialize(&gateway.notes).unwrap_or_default()
    }
}

/// Hashes the tables, without the keys that depend on the machine: addresses to bind, paths, and
/// the cluster's own `broker`.
fn hash_tables(settings: &Settings, broker: &str) -> BTreeMap<String, String> {
    let broker = format!("broker.{broker}.");
    let is_local =
        |path: &str| path.starts_with(&broker) || path.ends_with(".bind") || path.ends_with("file");
    let hash = |table: &str| settings.hash_of(|path| path.starts_with(table) && !is_local(path));
    BTreeMap::from_iter(COMPARED_TABLES.map(|table| (table.to_owned(), hash(table))))
}

/// Describes how the configuration of `gateway` differs from that of the one that reports.
pub(super) fn difference(status: &ClusterStatus, gateway: &GatewayStatus) -> Option<String> {
    let own = status.gateways.iter().find(|gateway| gateway.is_self)?;
    let (ours, mut theirs) = (
        Notes::of(own).configuration,
        Notes::of(gateway).configuration,
    );
    theirs.retain(|table, hash| ours.get(table).is_some_and(|own| own != hash));
    let tables = Vec::from_iter(theirs.keys().map(|table| format!("[[{table}]]"))).join(", ");
    (!tables.is_empty()).then(|| {
        let own = &own.name;
        format!(
            "its configuration differs from that of {own} in {tables}; make them equal, and reload"
        )
    })
}

/// Keeps this gateway's `notes` up to date, and applies those of the others.
pub(super) async fn exchange(
    state: Arc<GatewayState>,
    broker: String,
    status: watch::Receiver<ClusterStatus>,
    notes: watch::Sender<Value>,
) -> Infallible {
    let (mut own, mut hashed) = (Notes::default(), Arc::default());
    loop {
        let loaded = state.reloads().loaded();
        if !Arc::ptr_eq(&loaded, &hashed) {
            own.configuration = hash_tables(&loaded.settings, &broker);
            hashed = loaded;
        }
        let gateways = status.borrow().gateways.clone();
        let others = gateways.iter().filter(|gateway| !gateway.is_self);
        let others = others.flat_map(|gateway| Notes::of(gateway).failures);
        own.failures = state.bans().security().exchange_failures(others);
        notes.send_replace(serde_json::to_value(&own).expect("the keys are strings"));
        sleep(INTERVAL).await;
    }
}
