//! Reports addresses that are missing or in the wrong form, and suggests what to write.

use weida_engine::adapter::setup::UrlScheme;
use weida_engine::adapter::{AnyAdapter, RoleKind};
use weida_engine::config::{Diagnostics, Section, hints, nearest};
use weida_engine::report;

use super::protocol::{keeping_tls, usual_schemes};

/// Reports a table that uses `host` or `port` instead of `url` or `bind`, or has no address at all,
/// and suggests the address to write. Returns whether it reported an error.
pub(super) fn report_missing_address(
    section: &Section,
    role: RoleKind,
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) -> bool {
    let key = match role {
        RoleKind::Broker => "url",
        RoleKind::Listener => "bind",
    };
    let address = || match role {
        RoleKind::Broker => suggest_url(section, adapters),
        RoleKind::Listener => suggest_bind(section),
    };
    let mut split_keys = vec!["host", "port"];
    split_keys.retain(|key| section.has(key));
    if let Some(first) = split_keys.first() {
        let keys = split_keys.join("` and `");
        let help = if section.has(key) {
            format!("remove `{keys}`; the host and port are part of `{key}`")
        } else {
            format!("replace `{keys}` with `{key} = \"{}\"`", address())
        };
        report!(out, error "E003" at section.key(first),
            "unknown key `{first}`"; help: "{help}");
        return true;
    }
    // A misspelled `url` is reported later, as an unknown key.
    if role == RoleKind::Broker && !section.keys().any(resembles_url_key) {
        report!(out, error "E009" at section.key(key),
            "`url` is missing"; help: "add the broker's address, as in `url = \"{}\"`", address());
        return true;
    }
    false
}

/// Returns whether `key` is `url`, a misspelling of it, or another common name for it.
fn resembles_url_key(key: &str) -> bool {
    hints::URL_GUESSES.split(' ').any(|guess| guess == key) || nearest(key, ["url"]).is_some()
}

/// Returns the table's `port`, whether it is written as a number or as a string.
fn written_port(section: &Section) -> Option<String> {
    let json = section.to_json();
    let port = json.get("port")?;
    Some(port.to_string().replace('"', ""))
}

/// Builds a listener's `bind` from its `host` and `port`.
fn suggest_bind(section: &Section) -> String {
    let host = section.text("host").unwrap_or("127.0.0.1");
    let port = written_port(section);
    format!("{host}:{}", port.as_deref().unwrap_or("PORT"))
}

/// Builds a broker's `url` from its `protocol`, `host` and `port`.
fn suggest_url(section: &Section, adapters: &[AnyAdapter]) -> String {
    let host = section.text("host").unwrap_or("localhost");
    let port = written_port(section);
    let schemes = candidate_schemes(section, adapters);
    let has_port = |usual: u16| port == Some(usual.to_string());
    let mut scheme = schemes
        .iter()
        .find(|scheme| scheme.port.is_some_and(has_port));
    if scheme.is_none() && section.has("protocol") {
        scheme = schemes.first();
    }
    let scheme = scheme.map(|&usual| keeping_tls(usual, section, adapters));
    let needs_port = scheme.is_some_and(|scheme| scheme.port.is_none());
    let scheme = scheme.map_or("SCHEME", |scheme| scheme.written);
    match port {
        Some(port) => format!("{scheme}://{host}:{port}"),
        None if needs_port => format!("{scheme}://{host}:PORT"),
        None => format!("{scheme}://{host}"),
    }
}

/// Returns the usual schemes of the table's `protocol`, or of all protocols if it names none.
fn candidate_schemes(section: &Section, adapters: &[AnyAdapter]) -> Vec<&'static UrlScheme> {
    let protocol = section.text("protocol");
    adapters
        .iter()
        .filter(|adapter| protocol.is_none_or(|name| name == adapter.protocol))
        .flat_map(usual_schemes)
        .collect()
}

/// Reports a `url` with several addresses in one string, and suggests the list to write. Returns
/// whether it reported an error.
pub(super) fn report_joined_urls(
    section: &Section,
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) -> bool {
    let texts = section.texts("url");
    if !texts.iter().copied().any(has_several_addresses) {
        return false;
    }
    // A login or a query may contain commas, and secrets that the help must not show.
    if texts.iter().any(|text| text.contains(['@', '?'])) {
        return false;
    }
    let addresses: Vec<&str> = texts
        .iter()
        .flat_map(|text| text.split(','))
        .map(str::trim)
        .filter(|address| !address.is_empty())
        .collect();
    let scheme = shared_scheme(&addresses, section, adapters);
    let path = shared_path(&addresses).unwrap_or_default();
    let urls: Vec<String> = addresses
        .iter()
        .map(|address| complete_url(address, scheme, path))
        .collect();
    report!(out, error "E044" at section.value("url"), "`url` has several addresses in one string";
        help: "write a list: `url = {urls:?}`");
    true
}

fn has_several_addresses(url: &str) -> bool {
    let Some((first, others)) = url.split_once(',') else {
        return false;
    };
    // A comma in a path is valid, unless another URL follows it.
    let is_in_path = first.replacen("://", "", 1).contains('/');
    !is_in_path || others.contains("://")
}

/// Returns the scheme for the addresses that have none: that of another address, or else the usual
/// one for a port or for the table's `protocol`.
fn shared_scheme<'a>(addresses: &[&'a str], section: &Section, adapters: &[AnyAdapter]) -> &'a str {
    if let Some((scheme, _)) = addresses
        .iter()
        .find_map(|&address| address.split_once("://"))
    {
        return scheme;
    }
    let schemes = candidate_schemes(section, adapters);
    let has_port = |port: u16| {
        let suffix = format!(":{port}");
        addresses.iter().any(|address| address.ends_with(&suffix))
    };
    let mut scheme = schemes
        .iter()
        .find(|scheme| scheme.port.is_some_and(has_port));
    if scheme.is_none() && section.text("protocol").is_some() {
        scheme = schemes.first();
    }
    let scheme = scheme.map(|&usual| keeping_tls(usual, section, adapters));
    scheme.map_or("SCHEME", |scheme| scheme.written)
}

/// Returns the path that belongs to all hosts, as in `SCHEME://a,b/vhost`.
fn shared_path<'a>(addresses: &[&'a str]) -> Option<&'a str> {
    let last = *addresses.last()?;
    if last.contains("://") {
        return None;
    }
    let start = last.find('/')?;
    Some(&last[start..])
}

/// Adds `scheme` and `path` to an address, unless it has its own.
fn complete_url(address: &str, scheme: &str, path: &str) -> String {
    let (scheme, rest) = address.split_once("://").unwrap_or((scheme, address));
    if rest.contains('/') {
        format!("{scheme}://{rest}")
    } else {
        format!("{scheme}://{rest}{path}")
    }
}
