//! Converts the listeners, with their password and ACL files.
//!
//! The listeners of one `mqtt.group` share their ACL rules. If the ACL files of any two listeners
//! conflict, each listener therefore gets a group of its own, and routes connect the groups.

mod access;
mod plugins;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use weida_engine::adapter::import::{Conversion, ImportError, Note, Table};
use weida_engine::config::{GIB, KIB, format_size};

use self::access::{ListenerAccess, RuleSource};
use super::acl::{AclFile, Login};
use super::bridges::Bridge;
use super::conf::{MosquittoConf, Scope};

const DEFAULT_PORT: u16 = 1883;
/// The gateway's highest limit for a count.
const MAX_COUNT: u64 = 1_000_000;
/// The default of `limits.max_sessions`.
const MAX_SESSIONS: u64 = 20_000;
const MAX_KEEP_ALIVE_SECONDS: u64 = 65_535;

/// Listeners that share sessions, messages and ACL rules.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// The names of the listeners. There is at least one.
    pub(super) listeners: Vec<String>,
    rules: BTreeMap<Login, RuleSource>,
}

pub(super) fn convert(
    conf: &MosquittoConf,
    bridges: &[Bridge],
    out: &mut Conversion,
) -> Result<Vec<Group>, ImportError> {
    let default = &conf.default_listener;
    let has_default = conf.listeners.is_empty() || default.any(&["port", "bind_address"]).is_some();
    let scopes = has_default.then_some(default).into_iter();
    let common = common_settings(&conf.global)?;
    let mut listeners = Vec::new();
    let mut password_file = None;
    for scope in scopes.chain(&conf.listeners) {
        let Some(access) = ListenerAccess::read(conf, scope, &mut out.notes)? else {
            scope.accept_all();
            continue;
        };
        // With both files, the users of each would get the permissions of the other's listener.
        if let Some(file) = &access.password_file
            && file != password_file.get_or_insert_with(|| file.clone())
        {
            out.notes.push(scope.origin.note(
                "this listener is left out, because it has another `password_file`, and all \
                 listeners of a gateway share their users; merge the files, or import it into a \
                 second gateway",
            ));
            scope.accept_all();
            continue;
        }
        listeners.push((scope, access));
    }
    if let Some(file) = password_file {
        let mut credential = Table::default();
        credential.text("file", file.display());
        out.tables.push(("[[credential]]", credential));
    }
    let accesses = || listeners.iter().map(|(_, access)| access);
    let is_shared = accesses().all(|one| accesses().all(|other| one.agrees_with(other)));
    let mut groups: Vec<Group> = Vec::new();
    for (scope, access) in listeners {
        let (address, label) = bind_address(conf, scope, &mut out.notes)?;
        let name = out.unique_name(&format!("mqtt-{label}"));
        let mut table = Table::default();
        table.text("name", &name).text("protocol", "mqtt");
        table.text("bind", &address);
        let is_local = address
            .parse()
            .map_or(true, |address: SocketAddr| address.ip().is_loopback());
        access.write(is_local, &mut table);
        for (key, value) in &common {
            table.set(key, value);
        }
        own_settings(scope, &mut table, &mut out.notes)?;
        if groups.is_empty() || !is_shared {
            groups.push(Group::default());
        }
        let index = groups.len() - 1;
        let group = &mut groups[index];
        group.listeners.push(name);
        let rules = access
            .logins
            .iter()
            .map(|&login| (login, access.rules.clone()));
        group.rules.extend(rules);
        if index > 0 {
            table.text("mqtt.group", &group.listeners[0]);
            out.notes.push(scope.origin.note(
                "the listeners' ACL files conflict, so this one has its own \
                 `mqtt.group`: routes carry the messages, but a session cannot move between \
                 groups",
            ));
        }
        out.tables.push(("[[listener]]", table));
    }
    write_rules(conf, &groups, bridges, out)?;
    Ok(groups)
}

fn write_rules(
    conf: &MosquittoConf,
    groups: &[Group],
    bridges: &[Bridge],
    out: &mut Conversion,
) -> Result<(), ImportError> {
    let prefix = conf.global.get("clientid_prefixes");
    if let Some(setting) = prefix.filter(|setting| setting.value.contains(['*', '{'])) {
        return Err(setting.invalid("a prefix without `*` and `{`"));
    }
    for group in groups {
        for (&login, source) in &group.rules {
            let acl = match &source.file {
                Some((path, _)) => AclFile::read(path, &mut out.notes)?,
                None => AclFile::allow_all(bridges.iter().flat_map(Bridge::reserved_filters)),
            };
            let has_names = group.rules.keys().any(|login| *login != Login::Anonymous);
            if let Some((_, origin)) = &source.file
                && !has_names
                && acl.uses_names()
            {
                out.notes.push(origin.note(
                    "without `password_file`, the gateway does not believe a user name, so the \
                     `user` sections and `%u` patterns are left out",
                ));
            }
            for mut rule in acl.rules(login, source.id_is_user) {
                if let Some(setting) = prefix {
                    rule.list("client_id", &[format!("{}*", setting.value)]);
                }
                if groups.len() > 1 {
                    rule.text("listener", &group.listeners[0]);
                }
                out.tables.push(("[[acl]]", rule));
            }
        }
    }
    Ok(())
}

/// Returns the value of `bind`, and a word for the listener's name.
fn bind_address(
    conf: &MosquittoConf,
    scope: &Scope,
    notes: &mut Vec<Note>,
) -> Result<(String, String), ImportError> {
    let setting = scope.any(&["listener", "port"]);
    let port = setting.map_or(Ok(DEFAULT_PORT), |setting| {
        setting
            .word()
            .parse()
            .map_err(|_| setting.invalid("a port"))
    })?;
    let host = scope.get("bind_address").map(|setting| setting.word());
    let host = host.or_else(|| setting?.words().nth(1));
    let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
    let domain = scope.get("socket_domain").map(|setting| setting.word());
    let ip = match (host, scope.get("bind_interface")) {
        (Some(path), _) if port == 0 => {
            return Ok((format!("unix:{}", conf.path(path).display()), "unix".into()));
        }
        (_, Some(interface)) => {
            notes.push(interface.origin.note(
                "the gateway binds to addresses, not interfaces, so this listener is on loopback; \
                 set `bind` to the interface's address",
            ));
            loopback
        }
        (Some("localhost"), None) => loopback,
        (Some(host), None) => host.parse().unwrap_or_else(|_| {
            notes.push(scope.origin.note(format!(
                "the gateway binds to addresses, not names, so this listener is on loopback; set \
                 `bind` to the address of {host}"
            )));
            loopback
        }),
        (None, None) if setting.is_none() => loopback,
        (None, None) if domain == Some("ipv6") => Ipv6Addr::UNSPECIFIED.into(),
        (None, None) => {
            if domain.is_none() {
                notes.push(scope.origin.note(format!(
                    "this listener accepts only IPv4; for IPv6 as well, write \
                     `bind = \"[::]:{port}\"`"
                )));
            }
            Ipv4Addr::UNSPECIFIED.into()
        }
    };
    if ip == Ipv6Addr::UNSPECIFIED {
        notes.push(scope.origin.note(format!(
            "`[::]:{port}` also accepts IPv4, so no other listener can use this port"
        )));
    }
    Ok((SocketAddr::new(ip, port).to_string(), port.to_string()))
}

/// Returns the listener keys for Mosquitto's global settings, and for its defaults where the
/// gateway's differ.
fn common_settings(global: &Scope) -> Result<Vec<(&'static str, String)>, ImportError> {
    let quoted = |text: &str| format!("{text:?}");
    let limit = |key| Ok(global.number(key)?.filter(|limit| *limit > 0));
    let keep_alive = limit("max_keepalive")?.map(|seconds| seconds.min(MAX_KEEP_ALIVE_SECONDS));
    let seconds = keep_alive.unwrap_or(MAX_KEEP_ALIVE_SECONDS);
    let mut keys = vec![
        ("keep_alive_max", quoted(&format!("{seconds}s"))),
        ("v3_deny_action", quoted("drop")),
    ];
    if let Some(expiry) = session_expiry(global)? {
        keys.push(("session_expiry_max", quoted(&expiry)));
    }
    if let Some(bytes) = limit("max_queued_bytes")? {
        let size = format_size(bytes.clamp(KIB, GIB));
        keys.push(("mqtt.queue_bytes", quoted(&size)));
    }
    if keep_alive.is_none() {
        keys.push(("mqtt.keep_alive_zero", quoted("allow")));
    }
    for (old, new, max) in [
        ("max_queued_messages", "mqtt.queue_messages", MAX_COUNT),
        ("max_inflight_messages", "mqtt.max_inflight_out", 65_534),
    ] {
        if let Some(count) = global.number(old)? {
            let count = if count == 0 { max } else { count.min(max) };
            keys.push((new, count.to_string()));
        }
    }
    for (old, new) in [
        ("queue_qos0_messages", "mqtt.queue_qos0"),
        ("retain_available", "mqtt.retain"),
        ("check_retain_source", "mqtt.check_retain_source"),
    ] {
        keys.extend(global.flag(old)?.map(|flag| (new, flag.to_string())));
    }
    global.accept(&["set_tcp_nodelay"]);
    Ok(keys)
}

/// Returns `None` if sessions never expire, which is the default.
fn session_expiry(global: &Scope) -> Result<Option<String>, ImportError> {
    const YEAR_HOURS: u64 = 365 * 24;
    let Some(setting) = global.get("persistent_client_expiration") else {
        return Ok(None);
    };
    let units = [
        ('h', 1),
        ('d', 24),
        ('w', 7 * 24),
        ('m', 30 * 24),
        ('y', YEAR_HOURS),
    ];
    let hours = units.into_iter().find_map(|(unit, hours)| {
        let count: u64 = setting.word().strip_suffix(unit)?.parse().ok()?;
        Some(count.saturating_mul(hours))
    });
    match hours.ok_or_else(|| setting.invalid("a duration such as `14d`"))? {
        hours @ 1..=YEAR_HOURS if hours % 24 == 0 => Ok(Some(format!("{}d", hours / 24))),
        hours @ 1..=YEAR_HOURS => Ok(Some(format!("{hours}h"))),
        _ => Ok(None),
    }
}

fn own_settings(
    scope: &Scope,
    table: &mut Table,
    notes: &mut Vec<Note>,
) -> Result<(), ImportError> {
    match scope
        .get("protocol")
        .map(|setting| (setting.word(), setting))
    {
        None | Some(("mqtt", _)) => {}
        Some(("websockets", _)) => {
            // Mosquitto serves every path, and by default every origin.
            let origins = scope.all(&["websockets_origin"]);
            let mut origins: Vec<_> = origins.iter().map(|setting| setting.word()).collect();
            origins.extend(origins.is_empty().then_some("*"));
            table.list("mqtt.websocket.paths", &["/", "/mqtt", "/ws"]);
            table.list("mqtt.websocket.origins", &origins);
        }
        Some((_, setting)) => return Err(setting.invalid("`mqtt`, `websockets` or `http_api`")),
    }
    match scope.number("max_connections")? {
        Some(count @ 1..=MAX_SESSIONS) => {
            table.set("max_sessions", count);
        }
        Some(1..) => notes.extend(scope.get("max_connections").map(|setting| {
            let message = "`max_connections` is not converted; raise `limits.max_sessions` and \
                           the listener's `max_sessions`";
            setting.origin.note(message)
        })),
        None | Some(0) => {}
    }
    for (old, new, max) in [
        ("maximum_qos", "mqtt.max_qos", 2),
        ("max_qos", "mqtt.max_qos", 2),
        ("max_topic_alias", "mqtt.topic_alias_max", 65_535),
    ] {
        if let Some(number) = scope.number(old)? {
            table.set(new, number.min(max));
        }
    }
    Ok(())
}
