//! Reads and validates `[link]` and the `[[peer]]` tables.

use std::collections::{HashMap, HashSet};

use schemars::JsonSchema;
use serde::Deserialize;
use weida::Fingerprint;
use weida_engine::config::{Diagnostics, LinkSettings, Location, NamedPeer, OneOrMany, Section};
use weida_engine::report;

const MAX_NAME_BYTES: usize = 64;

/// A name for the key of a weida peer, usually a site that connects to this gateway.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct PeerTable {
    /// A unique name of letters, digits, `-` and `_`. It is the value of `{peer}` in ACL rules and
    /// templates.
    name: String,
    /// The fingerprint that `weida-gateway identity show` prints at the peer: `sha256:HEX`. During
    /// a rotation, a list of two.
    key: OneOrMany<String>,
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
        crate::names::warn_unused(&section, &["proxy"], "without `tcp_fallback`", out);
    }
    link
}

pub(super) fn read(root: &Section, out: &mut Diagnostics) -> Vec<NamedPeer> {
    let mut peers: Vec<NamedPeer> = Vec::new();
    let mut names = HashSet::new();
    let mut owners = HashMap::<Fingerprint, usize>::new();
    for section in root.sections("peer") {
        let Some(PeerTable { name, key, groups }) = section.parse(out) else {
            continue;
        };
        check_name(&name, section.value("name"), out);
        for (index, group) in groups.iter().enumerate() {
            check_name(group, section.item("groups", index), out);
        }
        let Some(keys) = parse_keys(&key, &section, out) else {
            continue;
        };
        if names.contains(&name) {
            report!(out, error "E010" at section.value("name"), "peer `{name}` is defined twice";
                help: "rename one of the two");
        } else if let Some(owner) = keys.iter().filter_map(|key| owners.get(key)).min() {
            report!(out, error "E010" at section.value("key"),
                "peer `{}` has the same key", peers[*owner].name;
                help: "give each peer its own key, or remove one of the two");
        } else {
            names.insert(name.clone());
            owners.extend(keys.iter().map(|key| (*key, peers.len())));
            peers.push(NamedPeer {
                name: name.into(),
                key: keys[0],
                second_key: keys.get(1).copied(),
                groups,
            });
        }
    }
    peers
}

/// Returns one key, or two different ones.
fn parse_keys(
    texts: &[String],
    section: &Section,
    out: &mut Diagnostics,
) -> Option<Vec<Fingerprint>> {
    let mut keys = Vec::new();
    for (index, text) in texts.iter().enumerate() {
        let Ok(key) = text.parse::<Fingerprint>() else {
            report!(out, error "E080" at section.item("key", index), "{text:?} is not a key";
                help: "write what the command `identity show` prints at the peer: `sha256:` and \
                       64 hexadecimal digits");
            return None;
        };
        keys.push(key);
    }
    keys.dedup();
    if !(1..=2).contains(&keys.len()) {
        report!(out, error "E080" at section.value("key"), "the peer has {} keys", keys.len();
            help: "write one key, or the old and the new one during a rotation");
        return None;
    }
    Some(keys)
}

/// A name becomes one level of topics and paths, so it has no separator or wildcard.
pub(crate) fn is_peer_name(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.chars().all(is_allowed)
}

fn check_name(name: &str, location: Location, out: &mut Diagnostics) {
    if !is_peer_name(name) {
        report!(out, error "E011" at location, "{name:?} is not a valid name";
            help: "use 1 to {MAX_NAME_BYTES} ASCII letters, digits, `-` and `_`");
    }
}
