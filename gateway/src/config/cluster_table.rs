//! Reads and validates `[cluster]`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use schemars::JsonSchema;
use serde::Deserialize;
use weida_engine::adapter::{AnyEnd, AnySpec, RoleKind};
use weida_engine::cluster::{LogPart, LogSpec};
use weida_engine::config::{Count, Diagnostics, Parsed, Section, Time};
use weida_engine::report;

use super::RouteConfig;
use super::process::{COPY_FOLDER, StoreEngine, StoreSettings, SyncMode};
use crate::names::{check_reference, names, warn_unused};

/// `[cluster]`: runs one active gateway and any number of standbys. The table must be the same on
/// all of them, except for `bind` and `advertise`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct ClusterConfig {
    /// The cluster's name, of letters, digits, `-` and `_`.
    pub name: String,
    /// The `[[broker]]` that replicates the store. It must support replicated streams.
    pub broker: String,
    /// The number of servers that keep a copy of the store.
    #[serde(default = "default_replicas")]
    pub replicas: Count<1, 5>,
    /// How long the active gateway must be silent before a standby takes over. A gateway that
    /// cannot write for three quarters of this time stops serving.
    #[serde(default = "default_lease")]
    pub lease: Time<2000, 600_000>,
    /// The UDP address on which this gateway accepts the others. The default is all local
    /// addresses, with the port of `advertise` or one that the system chooses.
    pub bind: Option<Parsed<SocketAddr>>,
    /// The host, and optionally the port, at which the other gateways reach this one. The default
    /// is the local IP address that reaches `broker`, with the bound port.
    pub advertise: Option<Parsed<HostPort>>,
    /// The folder of the store that this gateway has without a cluster.
    #[serde(skip)]
    pub standalone_store: PathBuf,
}

const fn default_replicas() -> Count<1, 5> {
    Count::new(3)
}

const fn default_lease() -> Time<2000, 600_000> {
    Time::new(20_000)
}

/// A host name or IP address, with an optional port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// The host, without brackets.
    pub host: String,
    /// The port, which is not 0.
    pub port: Option<u16>,
}

impl From<IpAddr> for HostPort {
    fn from(ip: IpAddr) -> Self {
        Self {
            host: ip.to_string(),
            port: None,
        }
    }
}

impl FromStr for HostPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected a host that other gateways can reach, such as \"gw-1\", \
                                \"192.0.2.1:7490\" or \"[2001:db8::1]:7490\"";
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
                (host, Some(port.parse().or(Err(EXPECTED))?))
            }
            _ => (text, None),
        };
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let host = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            _ if port == Some(0) => return Err(EXPECTED),
            Ok(ip) if !ip.is_unspecified() => ip.to_string(),
            Err(_) if !host.is_empty() && host.bytes().all(is_name) => host.to_owned(),
            _ => return Err(EXPECTED),
        };
        Ok(Self { host, port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]", self.host)?;
        } else {
            f.write_str(&self.host)?;
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl ClusterConfig {
    /// Returns the settings of the replicated log.
    #[must_use]
    pub fn log_spec(&self, part: LogPart) -> LogSpec {
        LogSpec {
            name: self.name.clone(),
            part,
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
    let Some(log) = spec.open_log(&cluster.log_spec(LogPart::Members)) else {
        return report!(out, error "E008" at location,
            "{} brokers cannot hold the store of a cluster", spec.adapter.title;
            help: "name a `[[broker]]` with replicated streams, as in docs/operations/cluster.md");
    };
    // Only the weida protocol tells a sender that its message is on disk.
    let is_weida = |end: &AnyEnd| end.adapter.end_key.is_some();
    let reports_stored = |route: &&RouteConfig| {
        (route.is_from_peer() && route.source.own_path.is_none())
            || (is_weida(&route.to) && route.spec.sink.handover.is_to_store())
    };
    if let Ok(Err(help)) = log.map(|log| log.check_syncs())
        && let Some(route) = routes.iter().find(reports_stored)
    {
        report!(out, error "E055" at location,
            "route `{}` can report messages to weida peers as stored, but the servers may not have \
             them on disk", route.spec.route.name; help: "{help}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_address_is_a_reachable_host_with_an_optional_port() {
        for text in [
            "gw-1",
            "gw-1.plant:7490",
            "192.0.2.1",
            "[::1]",
            "[::1]:7490",
        ] {
            assert_eq!(text.parse::<HostPort>().unwrap().to_string(), text);
        }
        assert_eq!("::1".parse::<HostPort>().unwrap().to_string(), "[::1]");
        for text in [
            "",
            ":1",
            "gw:0",
            "gw:x",
            "0.0.0.0:1",
            "[::]",
            "udp://gw",
            "g w",
        ] {
            assert!(text.parse::<HostPort>().is_err(), "{text}");
        }
    }
}
