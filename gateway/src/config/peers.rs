//! Reads and validates `[link]` and the `[[peer]]` tables.

use schemars::JsonSchema;
use serde::Deserialize;
use weida::Fingerprint;
use weida_engine::config::{Diagnostics, LinkSettings, Location, NamedPeer, Section};
use weida_engine::report;

const MAX_NAME_BYTES: usize = 64;

/// A name for the key of a weida peer, usually a site that connects to this gateway.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct PeerTable {
    /// A unique name of letters, digits, `-` and `_`. It is the value of `{peer}` in ACL rules and
    /// templates.
    name: String,
    /// The fingerprint that `weida-gateway identity show` prints at the peer: `sha256:HEX`.
    key: String,
    /// The groups of the peer. An ACL rule names one as `group:NAME`.
    #[serde(default)]
    groups: Vec<String>,
}

pub(super) fn link(root: &Section, out: &mut Diagnostics) -> LinkSettings {
    let section = root.section("link");
    let link: LinkSettings = section.parse(out).unwrap_or_default();
    weida_net::check::proxy(
        link.proxy.as_deref(),
        link.proxy_password.is_some(),
        &section,
        out,
    );
    if !link.tcp_fallback {
        super::names::warn_unused(&section, &["proxy"], "without `tcp_fallback`", out);
    }
    link
}

pub(super) fn read(root: &Section, out: &mut Diagnostics) -> Vec<NamedPeer> {
    let mut peers: Vec<NamedPeer> = Vec::new();
    for section in root.sections("peer") {
        let Some(PeerTable { name, key, groups }) = section.parse(out) else {
            continue;
        };
        check_name(&name, section.value("name"), out);
        for (index, group) in groups.iter().enumerate() {
            check_name(group, section.item("groups", index), out);
        }
        let Ok(key) = key.parse::<Fingerprint>() else {
            report!(out, error "E080" at section.value("key"), "{key:?} is not a key";
                help: "write what `weida-gateway identity show` prints at the peer: `sha256:` and \
                       64 hexadecimal digits");
            continue;
        };
        if peers.iter().any(|other| *other.name == name) {
            report!(out, error "E010" at section.value("name"), "peer `{name}` is defined twice";
                help: "rename one of the two");
        } else if let Some(other) = peers.iter().find(|other| other.key == key) {
            report!(out, error "E010" at section.value("key"),
                "peer `{}` has the same key", other.name;
                help: "give each peer its own key, or remove one of the two");
        } else {
            peers.push(NamedPeer {
                name: name.into(),
                key,
                groups,
            });
        }
    }
    peers
}

/// A name becomes one level of topics and paths, so it has no separator or wildcard.
fn check_name(name: &str, location: Location, out: &mut Diagnostics) {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.chars().all(is_allowed) {
        report!(out, error "E011" at location, "{name:?} is not a valid name";
            help: "use 1 to {MAX_NAME_BYTES} ASCII letters, digits, `-` and `_`");
    }
}
