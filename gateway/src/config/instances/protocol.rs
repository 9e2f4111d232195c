//! Selects the adapter of a table, or reports why none fits.

use std::collections::HashSet;

use weida_engine::adapter::setup::UrlScheme;
use weida_engine::adapter::{AnyAdapter, RoleKind};
use weida_engine::config::{Diagnostics, Location, Section, nearest};
use weida_engine::report;

/// Returns the URL schemes that `init` offers for an adapter, with their usual ports.
pub(super) fn usual_schemes(adapter: &AnyAdapter) -> &'static [UrlScheme] {
    adapter.setup.map(|setup| setup.schemes).unwrap_or_default()
}

/// Returns whether a scheme or protocol asks for TLS, as `SASL_SSL`, `tcp+tls` and `tcps` do.
fn names_tls(name: &str, adapters: &[&AnyAdapter]) -> bool {
    let name = name.to_ascii_lowercase();
    let mut known = adapters.iter().copied().flat_map(usual_schemes);
    let is_plain = name == "ws" || known.any(|usual| usual.written == name && !usual.tls);
    let has_suffix = name.ends_with('s') && !is_plain;
    has_suffix || name.contains("ssl") || name.contains("tls")
}

/// Returns whether a table asks for TLS, in the gateway's way or in that of a client library.
fn wants_tls(section: &Section, adapters: &[&AnyAdapter]) -> bool {
    let json = section.to_json();
    let is_set = |key: &&str| json.get(key).is_some_and(|value| *value != false);
    let urls = section.texts("url").into_iter();
    let schemes = urls.filter_map(|url| Some(url.split_once("://")?.0));
    let keys = ["protocol", "security_protocol", "security.protocol"];
    let mut names = schemes.chain(keys.into_iter().filter_map(|key| section.text(key)));
    ["tls", "ssl", "use_tls"].iter().any(is_set) || names.any(|name| names_tls(name, adapters))
}

/// Returns the scheme to suggest in place of `usual`: its protocol's TLS scheme, if the table asks
/// for TLS.
pub(super) fn keeping_tls<'a>(
    usual: &'static UrlScheme,
    section: &Section,
    adapters: impl IntoIterator<Item = &'a AnyAdapter>,
) -> &'static UrlScheme {
    let adapters = Vec::from_iter(adapters);
    if !wants_tls(section, &adapters) {
        return usual;
    }
    let families = adapters.into_iter().map(usual_schemes);
    let mut siblings = families.filter(|family| family.contains(usual)).flatten();
    siblings.find(|sibling| sibling.tls).unwrap_or(usual)
}

/// Selects the adapter by `protocol`, or else by the scheme of a broker's first URL.
pub(super) fn select_adapter<'a>(
    section: &Section,
    role: RoleKind,
    adapters: &'a [AnyAdapter],
    out: &mut Diagnostics,
) -> Option<&'a AnyAdapter> {
    let available: Vec<_> = adapters.iter().filter(|other| other.role == role).collect();
    let Some(protocol) = section.text("protocol") else {
        if role == RoleKind::Broker {
            return adapter_for_url(section, &available, out);
        }
        // A `protocol` that is not a string is reported when the common keys are read.
        if !section.has("protocol") {
            report!(out, error "E009" at section.key("protocol"),
                "`protocol` is missing"; help: "add {}", protocol_choices(&available));
        }
        return None;
    };
    if let Some(adapter) = available.iter().find(|other| other.protocol == protocol) {
        return Some(adapter);
    }
    let location = section.value("protocol");
    if let Some(other) = adapters.iter().find(|adapter| adapter.protocol == protocol) {
        report!(out, error "E004" at location,
            "{} is not available as a `[[{}]]`", other.title, role.as_str();
            help: "use a `[[{}]]` table for it", other.role.as_str());
        return None;
    }
    let similar = similar_adapters(protocol, &available);
    let choices = if similar.is_empty() {
        available
    } else {
        similar
    };
    let mut help = format!("write {}", protocol_choices(&choices));
    if role == RoleKind::Listener && names_tls(protocol, &choices) && !section.has("tls") {
        help += "; for TLS, add a `tls` table";
    }
    let message = format!("this build has no protocol {protocol:?}");
    out.error("E008", location, message, help);
    None
}

/// Returns the adapters to suggest for an unknown `protocol`.
fn similar_adapters<'a>(protocol: &str, available: &[&'a AnyAdapter]) -> Vec<&'a AnyAdapter> {
    let requested = protocol.to_ascii_lowercase();
    let mut similar = available.to_vec();
    similar.retain(|adapter| {
        // Versions of one protocol share a stem, so all of them are suggested.
        let stem = adapter.protocol.get(..4);
        adapter.schemes.contains(&requested.as_str())
            || adapter.title.eq_ignore_ascii_case(&requested)
            || stem.is_some_and(|stem| requested.starts_with(stem))
    });
    if similar.is_empty() {
        let suggestion = nearest(&requested, available.iter().map(|adapter| adapter.protocol));
        let closest = available
            .iter()
            .find(|adapter| Some(adapter.protocol) == suggestion);
        similar.extend(closest);
    }
    similar
}

/// Lists the values of `protocol` that select these adapters.
fn protocol_choices(adapters: &[&AnyAdapter]) -> String {
    let describe = |adapter: &&AnyAdapter| {
        format!(
            "`protocol = \"{}\"` for {}",
            adapter.protocol, adapter.title
        )
    };
    adapters
        .iter()
        .map(describe)
        .collect::<Vec<_>>()
        .join(", or ")
}

/// Selects the adapter by the scheme of a broker's first URL.
fn adapter_for_url<'a>(
    section: &Section,
    brokers: &[&'a AnyAdapter],
    out: &mut Diagnostics,
) -> Option<&'a AnyAdapter> {
    let url = *section.texts("url").first()?;
    let mut location = section.item("url", 0);
    // A login may contain a password, which neither the excerpt nor the help may show.
    let has_login = url.contains('@');
    if has_login {
        location = location.without_excerpt();
    }
    let scheme = url.split_once("://").map(|(scheme, _)| scheme);
    let selected = scheme.and_then(|scheme| {
        brokers
            .iter()
            .copied()
            .find(|adapter| adapter.schemes.contains(&scheme))
    });

    if selected.is_none()
        && let Some(scheme) = scheme
        && let Some((protocol, usual)) = protocol_named(scheme, brokers)
    {
        let usual = keeping_tls(usual, section, brokers.iter().copied());
        report!(out, error "E044" at location, "`{scheme}` is a protocol, not a URL scheme";
            help: "start the URL with `{}://`, and add `protocol = {protocol:?}`", usual.written);
        return None;
    }

    // Some client libraries write `tcp://HOST:PORT` or `HOST:PORT` for any protocol. A scheme that
    // selects an adapter is only rejected if the table does not fit that adapter either.
    if !has_login
        && let Some(authority) = url.rsplit("://").next()
        && let Some(usual) = scheme_for_port(authority, brokers)
        && let usual = keeping_tls(usual, section, brokers.iter().copied())
        && scheme != Some(usual.written)
        && selected.is_none_or(|adapter| missing_key(section, adapter).is_some())
    {
        let message = match selected {
            Some(_) => {
                "the scheme of `url` selects the protocol, and does not fit this port".into()
            }
            None => describe_unknown_scheme(scheme),
        };
        report!(out, error "E044" at location, "{message}";
            help: "write `url = \"{}://{authority}\"`", usual.written);
        return None;
    }

    if let Some(adapter) = selected
        && !has_login
        && let Some(authority) = url.strip_prefix("tls://")
        && let Some(usual) = other_broker_with_tls(authority, adapter, brokers)
    {
        report!(out, error "E044" at location,
            "`tls://` selects {}, but this is the port of another protocol", adapter.title;
            help: "write `url = \"{}://{authority}\"`, or else add `protocol = {:?}`",
                usual.written, adapter.protocol);
        return None;
    }

    // Without the protocol's name, the missing key would make no sense to the user of another one.
    if scheme == Some("tcp")
        && let Some(adapter) = selected
        && let Some(key) = missing_key(section, adapter)
    {
        let title = adapter.title;
        report!(out, error "E009" at location, "`tcp://` selects {title}, which needs `{key}`";
            help: "for {title}, add `{key}`, as in `{key} = \"sub\"`; for another protocol, write \
                   its own scheme in place of `tcp`");
        return None;
    }

    if selected.is_none() {
        report_unknown_scheme(scheme, brokers, location, out);
    }
    selected
}

/// Looks `name` up among the protocols and the schemes of the command line. Returns the protocol,
/// and the scheme to write for it.
fn protocol_named(
    name: &str,
    brokers: &[&AnyAdapter],
) -> Option<(&'static str, &'static UrlScheme)> {
    brokers.iter().find_map(|adapter| {
        let usual = usual_schemes(adapter)
            .iter()
            .find(|usual| name == usual.name || name == adapter.protocol)?;
        Some((adapter.protocol, usual))
    })
}

/// Returns the first scheme whose usual port is the one in `authority`.
fn scheme_for_port(authority: &str, brokers: &[&AnyAdapter]) -> Option<&'static UrlScheme> {
    let (_, port) = authority.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    brokers
        .iter()
        .copied()
        .flat_map(usual_schemes)
        .find(|usual| usual.port == Some(port))
}

/// Returns the TLS scheme of another message broker, if `authority` has its usual port. Client
/// libraries write `tls://` for these too. Any protocol may share the port of HTTPS.
fn other_broker_with_tls(
    authority: &str,
    selected: &AnyAdapter,
    brokers: &[&AnyAdapter],
) -> Option<&'static UrlScheme> {
    let mut others = brokers.to_vec();
    others.retain(|adapter| {
        let is_broker = adapter
            .setup
            .is_some_and(|setup| !setup.is_destination_only());
        is_broker && adapter.protocol != selected.protocol
    });
    scheme_for_port(authority, &others).filter(|usual| usual.tls)
}

/// Returns the first of the options that `adapter` requires, if the table lacks it.
fn missing_key(section: &Section, adapter: &AnyAdapter) -> Option<String> {
    let schema = (adapter.options_schema)();
    let first = schema["required"][0].as_str()?;
    (!section.has(first)).then(|| first.to_owned())
}

/// Reports a URL whose scheme is missing or belongs to no adapter.
fn report_unknown_scheme(
    scheme: Option<&str>,
    brokers: &[&AnyAdapter],
    location: Location,
    out: &mut Diagnostics,
) {
    let mut seen = HashSet::new();
    let schemes = brokers.iter().flat_map(|adapter| adapter.schemes).copied();
    let mut schemes: Vec<&str> = schemes.filter(|scheme| seen.insert(*scheme)).collect();
    let all = schemes.join("://`, `");
    if scheme.is_some_and(|scheme| names_tls(scheme, brokers)) {
        schemes.retain(|known| names_tls(known, brokers));
    }
    let help = match scheme.and_then(|scheme| nearest(scheme, schemes)) {
        _ if scheme == Some("weida") => {
            "remove this `[[broker]]`, and write `weida = \"URL\"` in a route's `from` or `to`"
                .into()
        }
        Some(suggestion) => format!("did you mean `{suggestion}://`?"),
        None => format!("start the URL with a scheme of this build: `{all}://`"),
    };
    out.error("E044", location, describe_unknown_scheme(scheme), help);
}

fn describe_unknown_scheme(scheme: Option<&str>) -> String {
    match scheme {
        Some(scheme) => format!("unsupported URL scheme `{scheme}://`"),
        None => "the URL has no scheme, which selects the protocol".to_owned(),
    }
}
