//! `[[broker]]` and `[[listener]]`: selects the adapter and runs the protocol-independent checks.

mod address;
mod listener;
mod protocol;

use std::collections::HashSet;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use weida_engine::adapter::{AnyAdapter, AnyInstance, GatewaySettings, RoleKind};
use weida_engine::config::{
    BrokerConfig, Diagnostics, ListenerConfig, Reader, Section, hints, schema,
};
use weida_engine::report;

use self::address::{report_joined_urls, report_missing_address};
use self::listener::{BoundAddresses, check_addresses, check_listener};
use self::protocol::select_adapter;
use crate::names::unique_name;

/// A connection that the gateway makes to a broker, a server or a socket.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct BrokerCommonKeys {
    /// The protocol. The default follows from the scheme of `url`.
    protocol: Option<String>,
    /// Makes the gateway ready only after this broker has connected once.
    #[serde(default)]
    required: bool,
}

/// An address at which the gateway accepts clients.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct ListenerCommonKeys {
    /// The protocol that the clients use.
    protocol: Option<String>,
}

/// The names of the listeners and brokers that need special handling while loading.
#[derive(Debug, Default)]
pub(super) struct InstanceNames {
    /// The listeners and brokers whose table has an error.
    pub(super) broken: Vec<(RoleKind, Arc<str>)>,
    /// The brokers with `required = true`.
    pub(super) required: Vec<Arc<str>>,
}

/// Reads all listeners, then all brokers.
///
/// A table with errors is still returned if it has a valid name and its adapter could read it. It
/// is then listed in [`InstanceNames::broken`].
pub(super) fn read(
    root: &Section,
    adapters: &[AnyAdapter],
    settings: &GatewaySettings,
    out: &mut Diagnostics,
) -> (Vec<AnyInstance>, InstanceNames) {
    let mut instances = Vec::new();
    let mut names = InstanceNames::default();
    let mut bound = BoundAddresses::default();
    for role in [RoleKind::Listener, RoleKind::Broker] {
        let table = role.as_str();
        let mut taken = HashSet::new();
        for section in root.sections(table) {
            let errors_before = out.error_count();
            let name = unique_name(&section, table, &mut taken, out).map(Arc::<str>::from);
            if report_missing_address(&section, role, adapters, out) {
                continue;
            }
            if role == RoleKind::Broker && report_joined_urls(&section, adapters, out) {
                continue;
            }
            let Some(adapter) = select_adapter(&section, role, adapters, out) else {
                check_without_adapter(&section, role, adapters, out);
                continue;
            };
            let section = section.with_protocol(adapter.protocol);
            let mut reader = section.reader();
            let is_required = read_common_keys(&mut reader, role, out);
            // A table without a valid name is read too, so that its other errors are reported.
            let label = name.clone().unwrap_or_else(|| table.into());
            let instance = adapter.read_instance(label, &section, &mut reader, settings, out);
            reader.finish(out);
            let Some(instance) = instance else {
                continue;
            };
            if let Some(listener) = instance.listener() {
                let is_valid = out.error_count() == errors_before;
                check_listener(&instance, listener, is_valid, root, out);
                check_addresses(&instance, &instances, &bound, out);
            }
            if let Some(broker) = instance.broker()
                && section.has("reconnect.max")
                && broker.reconnect.max.get() < broker.reconnect.min.get()
            {
                report!(out, error "E041" at section.value("reconnect.max"),
                    "`reconnect.max` is shorter than `reconnect.min`";
                    help: "set both, with `reconnect.min` as the shorter one");
            }
            let Some(name) = name else {
                continue;
            };
            if out.error_count() > errors_before {
                names.broken.push((role, Arc::clone(&name)));
            }
            if is_required {
                names.required.push(name);
            }
            bound.insert(&instance, instances.len());
            instances.push(instance);
        }
    }
    (instances, names)
}

/// Returns the adapters for which every table that may belong to them was read successfully, and so
/// is in `instances`.
pub(super) fn complete_adapters(
    instances: &[AnyInstance],
    root: &Section,
    adapters: &[AnyAdapter],
) -> Vec<AnyAdapter> {
    let mut complete = adapters.to_vec();
    complete.retain(|adapter| all_tables_were_read(adapter, instances, root, adapters));
    complete
}

fn all_tables_were_read(
    adapter: &AnyAdapter,
    instances: &[AnyInstance],
    root: &Section,
    adapters: &[AnyAdapter],
) -> bool {
    let names_other_protocol = |section: &Section| {
        section.text("protocol").is_some_and(|protocol| {
            protocol != adapter.protocol && adapters.iter().any(|other| other.protocol == protocol)
        })
    };
    let mut candidates = root.sections(adapter.role.as_str());
    candidates.retain(|section| !names_other_protocol(section));
    let read = instances.iter().filter(|table| table.adapter == *adapter);
    candidates.len() <= read.count()
}

/// Reads the keys that the gateway uses rather than the adapter, and returns the value of
/// `required`.
fn read_common_keys(reader: &mut Reader, role: RoleKind, out: &mut Diagnostics) -> bool {
    reader.skip(&["name"]);
    if role == RoleKind::Listener {
        reader.read::<ListenerCommonKeys>(out);
        return false;
    }
    let keys = reader.read::<BrokerCommonKeys>(out);
    keys.is_some_and(|keys| keys.required)
}

/// Checks a table whose protocol is unknown. Keys that belong to any protocol are not reported as
/// unknown.
fn check_without_adapter(
    section: &Section,
    role: RoleKind,
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) {
    let table = role.as_str();
    let schemas = adapters.iter().map(|adapter| (adapter.options_schema)());
    let schemas: Vec<_> = schemas.collect();
    let options = schemas.iter().flat_map(schema::properties);
    let options = options.map(|(key, _)| key.as_str());
    let mut ignored: Vec<&str> = hints::protocol_specific_keys(table);
    ignored.extend(options);
    let mut reader = section.without(&ignored).reader();
    read_common_keys(&mut reader, role, out);
    let errors = out.error_count();
    if role == RoleKind::Listener {
        reader.read::<ListenerConfig>(out);
    } else if let Some(broker) = reader.read::<BrokerConfig>(out)
        && broker.url.is_empty()
        && errors == out.error_count()
    {
        report!(out, error "E044" at section.value("url"),
            "`url` is empty"; help: "write the broker's address as `url = \"SCHEME://HOST:PORT\"`");
    }
    reader.finish(out);
}
