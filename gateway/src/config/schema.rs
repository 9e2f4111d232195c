//! Builds the schemas of all configuration tables, and the JSON Schema of the whole file.

use serde_json::{Value, json};
use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{AnyAdapter, RoleKind};
use weida_engine::config::schema::{self, KnownKey};
use weida_engine::config::{BrokerConfig, Limits, LinkSettings, ListenerConfig, ordered_schema};
use weida_login::CredentialConfig;

use super::admin::AdminTable;
#[cfg(feature = "cluster")]
use super::cluster_table::ClusterConfig;
use super::instances::{BrokerCommonKeys, ListenerCommonKeys};
use super::limits::MemoryTable;
use super::peers::PeerTable;
use super::process::{GatewayTable, IdentityTable, StoreTable};
use super::telemetry::TelemetryTable;
use crate::names::Named;
use crate::plan::{EndTarget, RouteOptions, Timer};

/// The keys that are listed first in the reference of `[[broker]]`, regardless of which struct
/// defines them.
const BROKER_ORDER: [&str; 5] = ["name", "url", "username", "password", "tls"];

/// The schema of one table: either the keys that are common to all protocols, or the keys that one
/// adapter adds.
#[derive(Debug)]
pub(super) struct TableSchema {
    /// The dotted path, such as `broker` or `route.from`.
    pub(super) path: &'static str,
    /// Whether the top-level table is an array of tables.
    pub(super) repeated: bool,
    pub(super) adapter: Option<AnyAdapter>,
    pub(super) schema: Value,
}

/// Returns all tables in the order of the reference, with the commonly used ones first.
pub(super) fn tables(adapters: &[AnyAdapter]) -> Vec<TableSchema> {
    let table = |path, repeated, schema| TableSchema {
        path,
        repeated,
        adapter: None,
        schema,
    };
    let adapter_table = |path, adapter: &AnyAdapter, schema: fn() -> Value| TableSchema {
        adapter: Some(adapter.clone()),
        ..table(path, true, schema())
    };
    let instance = |role: RoleKind, mut shared: Value| {
        let role_adapters = || adapters.iter().filter(move |adapter| adapter.role == role);
        shared["properties"]["protocol"]["enum"] =
            role_adapters().map(|adapter| adapter.protocol).collect();
        let options = role_adapters()
            .map(|adapter| adapter_table(role.as_str(), adapter, adapter.options_schema));
        let shared = table(role.as_str(), true, shared);
        [shared].into_iter().chain(options).collect::<Vec<_>>()
    };
    let mut broker = merge_schemas(
        with_name_key(&ordered_schema::<BrokerCommonKeys>()),
        &ordered_schema::<BrokerConfig>(),
    );
    if let Some(order) = broker["x-order"].as_array_mut() {
        order.splice(..0, BROKER_ORDER.map(Value::from));
    }
    let mut listener = ordered_schema::<ListenerCommonKeys>();
    listener["required"] = json!(["protocol"]);
    let listener = merge_schemas(
        with_name_key(&listener),
        &ordered_schema::<ListenerConfig>(),
    );
    let limits = merge_schemas(ordered_schema::<Limits>(), &ordered_schema::<MemoryTable>());

    let mut tables = instance(RoleKind::Broker, broker);
    tables.push(table("route", true, route()));
    for adapter in adapters {
        tables.push(adapter_table("route.from", adapter, adapter.source_schema));
        tables.push(adapter_table("route.to", adapter, adapter.sink_schema));
    }
    tables.extend(instance(RoleKind::Listener, listener));
    tables.extend([
        table("acl", true, ordered_schema::<AclRule>()),
        table("credential", true, ordered_schema::<CredentialConfig>()),
        table("gateway", false, ordered_schema::<GatewayTable>()),
        table("admin", false, ordered_schema::<AdminTable>()),
        table("store", false, ordered_schema::<StoreTable>()),
        table("telemetry", false, ordered_schema::<TelemetryTable>()),
        table("limits", false, limits),
        table("identity", false, ordered_schema::<IdentityTable>()),
        table("peer", true, ordered_schema::<PeerTable>()),
        table("link", false, ordered_schema::<LinkSettings>()),
        #[cfg(feature = "cluster")]
        table("cluster", false, ordered_schema::<ClusterConfig>()),
    ]);
    tables
}

fn route() -> Value {
    let mut base_schema = json!({
        "description": "A path for messages from one source to one destination.",
        "required": ["from", "to"],
        "x-order": ["from", "to"],
    });
    for (key, end) in [("from", "source"), ("to", "destination")] {
        base_schema["properties"][key] = ordered_schema::<EndTarget>();
        base_schema["properties"][key]["description"] =
            format!("The {end}. Its other keys depend on the protocol.").into();
    }
    let from = &mut base_schema["properties"]["from"];
    *from = merge_schemas(from.take(), &ordered_schema::<Timer>());
    merge_schemas(
        with_name_key(&base_schema),
        &ordered_schema::<RouteOptions>(),
    )
}

/// Adds the key `name` to a table's schema, as its first key.
fn with_name_key(table: &Value) -> Value {
    let mut named = merge_schemas(ordered_schema::<Named>(), table);
    named["description"] = table["description"].clone();
    named
}

/// Combines the schemas of two structs that are read from the same table.
fn merge_schemas(mut first: Value, second: &Value) -> Value {
    for keyword in ["required", "x-order"] {
        let lists = [&first[keyword], &second[keyword]].map(Value::as_array);
        first[keyword] = lists.into_iter().flatten().flatten().cloned().collect();
    }
    add_keys(&mut first, second);
    first
}

/// Adds the keys of `other` to `table`. A key that is in both accepts the values of either schema.
fn add_keys(table: &mut Value, other: &Value) {
    for (key, added) in schema::properties(other) {
        let present = &mut table["properties"][key];
        if present.is_null() {
            *present = added.clone();
        } else if present != added {
            *present = json!({ "anyOf": [present.take(), added] });
        }
    }
}

/// Lists the keys of all tables.
pub(super) fn known_keys(adapters: &[AnyAdapter]) -> Vec<KnownKey> {
    let keys = |owner: TableSchema| {
        let keys = schema::keys(&owner.schema, owner.path).into_iter();
        keys.map(move |(table, key)| KnownKey {
            table,
            key,
            protocol: owner.adapter.as_ref().map(|adapter| adapter.protocol),
            repeated: owner.repeated,
        })
    };
    tables(adapters).into_iter().flat_map(keys).collect()
}

/// Lists the dotted paths of all keys.
pub(crate) fn key_paths(adapters: &[AnyAdapter]) -> Vec<String> {
    let keys = known_keys(adapters).into_iter();
    Vec::from_iter(keys.map(|known| format!("{}.{}", known.table, known.key)))
}

/// Returns the JSON Schema of the configuration file, for editors and generators.
///
/// It is less strict than `check`: it accepts the keys of every protocol in each table, and does
/// not validate references or files.
#[must_use]
pub fn json_schema(adapters: &[AnyAdapter]) -> Value {
    let mut root = json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "weida-gateway configuration",
        "type": "object",
    });
    for table in tables(adapters) {
        let (top, inner) = table.path.split_once('.').unwrap_or((table.path, ""));
        let slot = &mut root["properties"][top];
        match (table.adapter, table.repeated, inner) {
            (None, true, _) => *slot = json!({ "type": "array", "items": table.schema }),
            (None, false, _) => *slot = table.schema,
            (Some(_), _, "") => add_keys(&mut slot["items"], &table.schema),
            (Some(_), _, end) => add_keys(&mut slot["items"]["properties"][end], &table.schema),
        }
    }
    forbid_unknown_keys(&mut root);
    root
}

/// Forbids unknown keys in every table, and removes the `x-` annotations that only the reference
/// page uses.
fn forbid_unknown_keys(schema: &mut Value) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(forbid_unknown_keys),
        Value::Object(keywords) => {
            keywords.retain(|keyword, _| !keyword.starts_with("x-"));
            if keywords.contains_key("properties") {
                let additional = keywords.entry("additionalProperties");
                additional.or_insert(false.into());
            }
            keywords.values_mut().for_each(forbid_unknown_keys);
        }
        _ => {}
    }
}
