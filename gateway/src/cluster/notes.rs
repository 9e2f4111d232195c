//! The operator state that a gateway shares in its announcements: the digests of its configuration,
//! and bans.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use weida_cluster::ClusterStatus;
use weida_engine::adapter::members::{GatewayPhase, GatewayView};
use weida_engine::store::key_hash;

use crate::config::settings::Settings;
use crate::monitor::{BanRecord, GatewayState};

const INTERVAL: Duration = Duration::from_millis(250);

/// The number of bans in a page. An announcement has two pages: the newest bans, and a page of
/// older ones that changes with each [`INTERVAL`], so that all are announced in turn.
const BAN_PAGE: usize = 32;

/// The tables that decide what happens to clients and messages.
const COMPARED_TABLES: [&str; 5] = ["acl", "broker", "credential", "listener", "route"];

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct OperatorState {
    /// The hash of each of the [`COMPARED_TABLES`].
    configuration: BTreeMap<String, String>,
    /// The hash of all records of bans.
    bans_hash: [u8; 16],
    /// Some of these records, while another gateway has a different hash.
    bans: Vec<BanRecord>,
}

impl OperatorState {
    fn of(gateway: &GatewayView) -> Self {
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
pub(super) fn difference(status: &ClusterStatus, gateway: &GatewayView) -> Option<String> {
    let own = status.own()?;
    let [ours, mut theirs] = [own, gateway].map(|gateway| OperatorState::of(gateway).configuration);
    theirs.retain(|table, hash| ours.get(table).is_some_and(|own| own != hash));
    let tables = Vec::from_iter(theirs.keys().map(|table| format!("[[{table}]]"))).join(", ");
    let own = &own.name;
    (!tables.is_empty()).then(|| {
        format!(
            "its configuration differs from that of {own} in {tables}; make them equal, and reload"
        )
    })
}

/// Keeps this gateway's `notes` up to date, and applies those of the others.
pub(super) async fn exchange(
    state: Arc<GatewayState>,
    broker: String,
    mut status: watch::Receiver<ClusterStatus>,
    notes: watch::Sender<Value>,
) -> Infallible {
    let mut own = OperatorState::default();
    let mut hashed = Arc::default();
    let mut offset = 0;
    let bans = state.bans();
    let mut ticks = interval(INTERVAL);
    let mut records = bans.records.subscribe();
    records.mark_changed();
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_tick = tokio::select! {
            biased;
            Ok(()) = records.changed() => {
                let row = serde_json::to_vec(&*records.borrow()).expect("the keys are strings");
                own.bans_hash = key_hash(&[&row]);
                false
            }
            _ = ticks.tick() => true,
            Ok(()) = status.changed() => false,
        };
        let mut others = status.borrow().gateways.clone();
        others.retain(|gateway| !gateway.is_self && gateway.state != GatewayPhase::Silent);
        let others = Vec::from_iter(others.iter().map(OperatorState::of));
        if is_tick {
            offset = (offset + BAN_PAGE) % records.borrow().len().next_multiple_of(BAN_PAGE).max(1);
        }
        let loaded = state.reloads().loaded();
        if !Arc::ptr_eq(&loaded, &hashed) {
            own.configuration = hash_tables(&loaded.settings, &broker);
            hashed = loaded;
        }
        let incoming = Vec::from_iter(others.iter().flat_map(|other| other.bans.clone()));
        if !incoming.is_empty() && bans.merge(incoming) {
            // After a failure, the other gateways still have the bans.
            drop(bans.save().await);
        }
        let latest = records.borrow();
        if latest.has_changed() {
            continue;
        }
        let has_all = |other: &OperatorState| other.bans_hash == own.bans_hash;
        let is_shared = others.iter().all(has_all);
        let newest = latest.first().map_or(0, |record| record.version);
        bans.shared.send_modify(|shared| {
            let shared = shared.get_or_insert_default();
            if is_shared {
                *shared = newest;
            }
        });
        own.bans = if is_shared {
            Vec::new()
        } else {
            let page = |start| latest.iter().skip(start).take(BAN_PAGE).cloned();
            page(0).chain(page(offset.max(BAN_PAGE))).collect()
        };
        notes.send_replace(serde_json::to_value(&own).expect("the keys are strings"));
    }
}
