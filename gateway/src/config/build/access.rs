//! `[[credential]]` and `[[grant]]`, and what they mean together with listeners and routes.

use std::sync::Arc;

use super::super::report::Report;
use super::super::tree::Origin;
use super::super::valid::{
    Allow, AuthMethod, Credential, Glob, Grant, ListenKind, Rate, WeidaEnd, Who, ZmqAuth,
};
use super::listen::Built;
use super::route::BuiltRoute;
use super::view::{Text, View};
use super::{Folder, files};
use crate::config::passwd;

/// What `who` may say.
const WHO: &str = "`user:NAME`, `cert:HEX`, `cert-subject:CN=NAME` or `SAN=NAME`, `uid:N`, `curve-key:Z85`, `peer:sha256:HEX`, `peer:*` or `anonymous`";

/// Reads every password file once, so that a bad line is found before the start. `[mqtt 9.1]`
pub(super) fn credentials(
    root: &View<'_>,
    folder: &Folder<'_>,
    report: &mut Report,
) -> Vec<(Credential, Origin)> {
    let mut built = Vec::new();
    for view in root.tables("credential") {
        let Some(file) = view.need("file", "the file that `weida-gateway passwd` edits", report)
        else {
            continue;
        };
        let (path, key) = (folder.path(file.text), view.key_path("file"));
        if !path.exists() {
            let message = format!("there is no {}", path.display());
            let help = format!(
                "`weida-gateway passwd --file {} set NAME` makes it",
                path.display()
            );
            report.error("E013", file.at, &key, message, help);
        } else if let Some(bytes) = files::read(&path, file.at, &key, report) {
            files::private(&path, file.at, &key, report);
            if let Err(error) = passwd::File::parse(&bytes) {
                let help = "edit it with `weida-gateway passwd`".to_owned();
                report.error(
                    "E052",
                    file.at,
                    &key,
                    format!("{}: {error}", path.display()),
                    help,
                );
            }
        }
        let tenant = view.text("tenant").map(|it| it.text.into());
        built.push((Credential { file: path, tenant }, view.at.clone()));
    }
    built
}

pub(super) fn grants(root: &View<'_>, listen: &[Built], report: &mut Report) -> Vec<Grant> {
    let mut grants = Vec::new();
    for view in root.tables("grant") {
        if !view.has("who") {
            view.need(
                "who",
                "whom the grant is about: `who = [\"user:alice\"]`",
                report,
            );
        } else if view.list("who").is_empty() && view.text("who").is_none() {
            report.error(
                "E050",
                view.at("who"),
                &view.key_path("who"),
                "`who` names nobody",
                WHO,
            );
        }
        let who: Vec<Who> = view
            .list("who")
            .into_iter()
            .filter_map(|text| who(text, &view.key_path("who"), report))
            .collect();
        let listener = view.text("listen");
        let on = listener.and_then(|name| listen.iter().find(|it| *it.listen.name == *name.text));
        let kinds: Vec<&str> = match (listener, on) {
            (Some(_), Some(it)) => vec![it.listen.protocol()],
            (Some(_), None) => Vec::new(),
            (None, _) => listen.iter().map(|it| it.listen.protocol()).collect(),
        };
        let mut allow = |key: &str| -> Vec<Allow> {
            view.list(key)
                .into_iter()
                .filter(|text| pattern(*text, key, &kinds, &view, report))
                .map(|text| Allow::new(text.text))
                .collect()
        };
        let (publish, subscribe) = (allow("publish"), allow("subscribe"));
        let (deny_publish, deny_subscribe) = (allow("deny_publish"), allow("deny_subscribe"));
        let retain = view.has("retain").then(|| allow("retain"));
        let will = view.has("will").then(|| allow("will"));
        let client_id = view.has("client_id").then(|| {
            view.list("client_id")
                .into_iter()
                .map(|it| it.text.into())
                .collect()
        });
        mqtt_only(&view, &kinds, report);
        per_peer_limits(&view, &who, on, listen, report);
        grants.push(Grant {
            who,
            listen: listener.map(|it| Arc::from(it.text)),
            publish,
            deny_publish,
            subscribe,
            deny_subscribe,
            retain,
            will,
            client_id,
            rate: rate(&view),
            ordered: view.bool("ordered").unwrap_or(false),
        });
    }
    grants
}

/// What weida and ZeroMQ listeners know nothing of. `retain` and `will` are about things that only MQTT has, so they do no harm on a grant that
/// holds on both; a condition or a bound that one of the listeners would leave out does.
fn mqtt_only(view: &View<'_>, kinds: &[&str], report: &mut Report) {
    let Some(other) = kinds.iter().find(|kind| **kind != "mqtt") else {
        return;
    };
    let place = match *other {
        "zmq" => "ZeroMQ",
        "amqp10" => "AMQP",
        other => other,
    };
    let only_others = !kinds.contains(&"mqtt");
    let keys = [
        ("retain", only_others),
        ("will", only_others),
        ("ordered", only_others),
        ("client_id", true),
        ("rate", true),
    ];
    for (key, is_wrong) in keys {
        if is_wrong && view.has(key) {
            let message = format!("`{key}` means nothing on a {place} listener");
            let help = if only_others {
                "remove it: there a grant says who may publish and subscribe where"
            } else {
                "name the MQTT listener with `listen`, and give the others a grant of their own"
            };
            report.error("E051", view.key_at(key), &view.key_path(key), message, help);
        }
    }
}

fn rate(view: &View<'_>) -> Option<Rate> {
    let view = view.table("rate")?;
    let messages_per_second = view.int("messages_per_second");
    let bytes_per_second = view.bytes("bytes_per_second").map(|it| it as u64);
    let any = messages_per_second.is_some() || bytes_per_second.is_some();
    any.then_some(Rate {
        messages_per_second,
        bytes_per_second,
        hard: view.bool("hard").unwrap_or(false),
    })
}

/// Per-peer limits need peers that can be told apart. `[weida S8-12]`
fn per_peer_limits(
    view: &View<'_>,
    who: &[Who],
    on: Option<&Built>,
    listen: &[Built],
    report: &mut Report,
) {
    if !view.has("rate") {
        return;
    }
    let about_peers = who
        .iter()
        .any(|it| matches!(it, Who::Anonymous | Who::AnyPeer | Who::Peer(_)));
    let named = on.map(std::slice::from_ref).unwrap_or(&[]);
    let candidates = if view.has("listen") { named } else { listen };
    let anonymous = candidates.iter().find(|it| match &it.listen.kind {
        ListenKind::Weida(weida) => !weida.require_client_identity,
        ListenKind::Mqtt(_) | ListenKind::Zmq(_) | ListenKind::Amqp(_) => false,
    });
    if let Some(binding) = anonymous
        && about_peers
    {
        let message = format!(
            "a limit per peer on `{}`, whose peers need not prove who they are",
            binding.listen.name
        );
        let help = "set `require_client_identity = true` on that listener".to_owned();
        report.error(
            "E024",
            view.key_at("rate"),
            &view.key_path("rate"),
            message,
            help,
        );
    }
}

pub(super) fn who(text: Text<'_>, path: &str, report: &mut Report) -> Option<Who> {
    let known = parse_who(text.text);
    if known.is_none() {
        let message = format!("{:?} names nobody", text.text);
        report.error("E050", text.at, path, message, WHO);
    }
    known
}

fn parse_who(text: &str) -> Option<Who> {
    match text.split_once(':') {
        None if text == "anonymous" => Some(Who::Anonymous),
        Some(("user", name)) if !name.is_empty() => Some(Who::User(Glob::parse(name))),
        Some(("cert", hash)) if is_hex(hash) => Some(Who::Cert(Glob::parse(hash))),
        Some(("cert-subject", name)) if is_subject(name) => {
            Some(Who::CertSubject(Glob::parse(name)))
        }
        Some(("uid", number)) => number.parse().ok().map(Who::Uid),
        Some(("curve-key", key)) => curve_key(key),
        Some(("peer", "*")) => Some(Who::AnyPeer),
        Some(("peer", key)) => key.parse().ok().map(Who::Peer),
        _ => None,
    }
}

/// A whole key, or the beginning of one followed by `*`; `*` is a character of keys too.
fn curve_key(text: &str) -> Option<Who> {
    let is_whole = text.len() == 40;
    let key = match is_whole {
        true => text,
        false => text.strip_suffix('*').filter(|it| it.len() < 40)?,
    };
    // Any five characters of the alphabet would do; only a whole group can be read.
    let group = |part: &str| weida_zmq::z85::decode(&format!("{part:0>5}")).is_ok();
    let good = key.is_ascii() && (0..key.len()).all(|at| group(&key[at..=at]));
    let whole = !is_whole || weida_zmq::z85::decode(key).is_ok();
    (good && whole).then(|| Who::CurveKey {
        key: key.into(),
        is_beginning: !is_whole,
    })
}

/// `CN=NAME` or `SAN=NAME`, as certificates spell them, or every subject.
fn is_subject(text: &str) -> bool {
    let named = |kind| {
        text.strip_prefix(kind)
            .is_some_and(|name: &str| !name.is_empty())
    };
    text == "*" || named("CN=") || named("SAN=")
}

/// Lower-case hexadecimal, whole (64 digits) or the beginning of one followed by `*`.
fn is_hex(text: &str) -> bool {
    let hex = |text: &str| {
        text.bytes()
            .all(|c| c.is_ascii_digit() || (b'a'..=b'f').contains(&c))
    };
    match text.strip_suffix('*') {
        Some(head) => head.len() < 64 && hex(head),
        None => text.len() == 64 && hex(text),
    }
}

/// A pattern in the syntax of the listeners the grant holds on.
fn pattern(
    text: Text<'_>,
    key: &str,
    kinds: &[&str],
    view: &View<'_>,
    report: &mut Report,
) -> bool {
    let path = view.key_path(key);
    if key.starts_with("deny_") && kinds.iter().any(|kind| *kind != kinds[0]) {
        // Each protocol compares in its own way: what is denied in one would be allowed in the other.
        let message = format!(
            "{:?} can't be denied on listeners of several protocols",
            text.text
        );
        let help = "say where it holds: `listen = \"NAME\"`";
        report.error("E051", text.at, &path, message, help);
        return false;
    }
    let weida = text.text == "*" || weida_core::validate_endpoint_path(text.text).is_ok();
    let mqtt = super::route::mqtt_filter(text.text);
    let fits = |kind: &&str| match *kind {
        "weida" => weida,
        // The beginning of a topic, which is any text.
        "zmq" => true,
        "amqp10" => is_address(text.text),
        _ => mqtt.is_ok(),
    };
    // What only fits ZeroMQ would be left out for MQTT clients, a denial as well.
    let torn = mqtt.is_err() && !weida && kinds.contains(&"zmq") && kinds.contains(&"mqtt");
    if kinds.is_empty() || (kinds.iter().any(fits) && !torn) {
        return true;
    }
    if torn {
        let message = format!(
            "{:?} is for ZeroMQ, and this grant holds for MQTT too",
            text.text
        );
        let help = "say where it holds: `listen = \"NAME\"`";
        report.error("E051", text.at, &path, message, help);
        return false;
    }
    if kinds == ["amqp10"] {
        let message = format!("{:?} is no address of an AMQP listener", text.text);
        let help = "a name, or its beginning followed by `*`: `/orders`, `/orders*`, `*`";
        report.error("E051", text.at, &path, message, help);
        return false;
    }
    let (message, help) = match (kinds.contains(&"mqtt"), mqtt) {
        (true, Err(reason)) => (
            format!("{:?} is no MQTT filter: {reason}", text.text),
            "levels between `/`: `+` is one whole level, a last `#` the rest",
        ),
        _ => (
            format!("{:?} is no weida path", text.text),
            "a path starts with `/`; `*` alone allows every path",
        ),
    };
    report.error("E051", text.at, &path, message, help);
    false
}

/// An address, or the beginning of addresses followed by `*`. `[amqp 11]`
fn is_address(text: &str) -> bool {
    let name = text.strip_suffix('*').unwrap_or(text);
    !text.is_empty() && !name.contains('*')
}

/// What grants, listeners and routes mean together.
pub(super) fn cross(
    root: &View<'_>,
    listen: &[Built],
    credentials: &[(Credential, Origin)],
    routes: &[BuiltRoute],
    report: &mut Report,
) {
    let grants = root.tables("grant");
    for built in listen {
        let asks = match &built.listen.kind {
            ListenKind::Mqtt(mqtt) => has_logins(&mqtt.auth),
            ListenKind::Zmq(zmq) => matches!(zmq.auth, ZmqAuth::Plain),
            ListenKind::Amqp(amqp) => has_logins(&amqp.auth),
            ListenKind::Weida(_) => false,
        };
        if asks && credentials.is_empty() {
            let path = format!("listen.{}.auth", built.listen.name);
            let help =
                "add `[[credential]]` with `file`, then `weida-gateway passwd set NAME`".to_owned();
            report.error(
                "E022",
                &built.at,
                &path,
                "no password could be right: there is no `[[credential]]`",
                help,
            );
        }
    }
    for view in &grants {
        let on: Vec<&Built> = match view.text("listen") {
            Some(name) => listen
                .iter()
                .filter(|it| *it.listen.name == *name.text)
                .collect(),
            None => listen.iter().collect(),
        };
        if on.is_empty() {
            continue;
        }
        for text in view.list("who") {
            let kind = text.text.split(':').next().unwrap_or_default();
            if parse_who(text.text).is_none() {
                continue;
            }
            if !on.iter().any(|it| could_be(kind, it)) {
                let message = format!(
                    "nobody can be {:?} there: this grant matches nothing",
                    text.text
                );
                let help = reason_nobody(kind, &on);
                report.warn("W010", text.at, &view.key_path("who"), message, help);
            }
        }
        // A route that is refused may be the one that binds the path.
        if routes.len() == root.tables("route").len() {
            unbound_paths(view, &on, routes, report);
        }
    }
    for built in listen {
        let any = grants.iter().any(|view| {
            view.text("listen")
                .is_none_or(|name| *name.text == *built.listen.name)
        });
        if !any {
            let path = format!("listen.{}", built.listen.name);
            let message = format!(
                "no grant holds on `{}`: everything is denied there",
                built.listen.name
            );
            let help = "add a `[[grant]]`".to_owned();
            report.warn("W012", &built.at, &path, message, help);
        }
    }
    shadowed(&grants, listen, report);
    equal_grants(&grants, listen, report);
}

fn has_logins(auth: &[AuthMethod]) -> bool {
    auth.contains(&AuthMethod::Password) || auth.contains(&AuthMethod::Scram)
}

/// The first grant that names somebody decides alone: a later one for the same is never asked. `[gateway.md 11]`
fn shadowed(grants: &[View<'_>], listen: &[Built], report: &mut Report) {
    let holds = |view: &View<'_>, on: &Built| {
        let named = view.text("listen");
        named.is_none_or(|name| *name.text == *on.listen.name)
    };
    let covers = |wide: &str, narrow: &str| match wide.strip_suffix('*') {
        Some(head) => narrow.starts_with(head),
        None => wide == narrow,
    };
    for (index, view) in grants.iter().enumerate() {
        let real = |who: &Text<'_>| parse_who(who.text).is_some();
        for who in view.list("who").into_iter().filter(real) {
            let kind = who.text.split(':').next().unwrap_or_default();
            let mut there = listen
                .iter()
                .filter(|on| holds(view, on) && could_be(kind, on))
                .peekable();
            let is_earlier = |on: &Built| {
                let earlier = grants[..index].iter().filter(|it| holds(it, on));
                let mut named = earlier.flat_map(|it| it.list("who"));
                named.any(|it| covers(it.text, who.text))
            };
            if there.peek().is_some() && there.all(is_earlier) {
                let message = format!(
                    "this grant is never asked about {:?}: an earlier one names the same and decides alone",
                    who.text
                );
                let help = "put the narrower grant first, or give the earlier one a `listen`";
                report.warn("W016", who.at, &view.key_path("who"), message, help);
            }
        }
    }
}

/// Whether somebody like that can exist on the listener.
fn could_be(kind: &str, on: &Built) -> bool {
    match &on.listen.kind {
        ListenKind::Weida(weida) => match kind {
            "peer" => true,
            "anonymous" => !weida.require_client_identity,
            _ => false,
        },
        ListenKind::Mqtt(mqtt) => match kind {
            "user" => has_logins(&mqtt.auth),
            "cert" | "cert-subject" => mqtt.auth.contains(&AuthMethod::ClientCert),
            "uid" => mqtt.auth.contains(&AuthMethod::UnixPeer),
            "anonymous" => mqtt.auth.contains(&AuthMethod::Anonymous),
            _ => false,
        },
        ListenKind::Amqp(amqp) => match kind {
            "user" => has_logins(&amqp.auth),
            "cert" | "cert-subject" => amqp.auth.contains(&AuthMethod::ClientCert),
            "anonymous" => amqp.auth.contains(&AuthMethod::Anonymous),
            _ => false,
        },
        ListenKind::Zmq(zmq) => matches!(
            (kind, &zmq.auth),
            ("curve-key", ZmqAuth::Curve { .. })
                | ("user", ZmqAuth::Plain)
                | ("anonymous", ZmqAuth::Anonymous)
        ),
    }
}

fn reason_nobody(kind: &str, on: &[&Built]) -> String {
    let names: Vec<&str> = on.iter().map(|it| &*it.listen.name).collect();
    let names = names.join("`, `");
    match kind {
        "user" => format!(
            "`{names}` accepts no passwords: that takes an MQTT listener with `auth = [\"password\"]`"
        ),
        "uid" => format!(
            "`{names}` asks the kernel about nobody: that takes an MQTT listener on a Unix socket with `auth = [\"unix-peer\"]`"
        ),
        "cert" | "cert-subject" => format!(
            "`{names}` accepts no client certificates: that takes an MQTT listener with `auth = [\"client-cert\"]`"
        ),
        "anonymous" => format!(
            "`{names}` lets nobody in unasked: that takes `auth = [\"anonymous\"]` (mqtt) or `require_client_identity = false` (weida)"
        ),
        "peer" => format!("`{names}` is no weida listener: name one with `listen`"),
        "curve-key" => {
            format!("`{names}` asks for no CURVE keys: that takes a ZeroMQ listener with `curve`")
        }
        _ => "remove it".to_owned(),
    }
}

/// A path in a grant on a weida listener that no route binds lets nobody do anything.
fn unbound_paths(view: &View<'_>, on: &[&Built], routes: &[BuiltRoute], report: &mut Report) {
    if view.text("listen").is_none() || on.iter().any(|it| it.listen.protocol() != "weida") {
        return;
    }
    for (key, publishes) in [("publish", false), ("subscribe", true)] {
        for text in view
            .list(key)
            .into_iter()
            .filter(|it| it.text.starts_with('/'))
        {
            let bound = routes.iter().any(|it| match it.config.weida() {
                Some(WeidaEnd::Bind { path }) => {
                    path.as_str() == text.text
                        && (it.config.pattern == weida_bridge::Pattern::Publish) == publishes
                }
                Some(WeidaEnd::Dial { .. }) | None => false,
            });
            if !bound {
                let verb = if publishes {
                    "publishes at"
                } else {
                    "takes anything at"
                };
                let message = format!("no route {verb} {}", text.text);
                let help = "correct the path, or add the route; a path is compared whole";
                report.warn("W010", text.at, &view.key_path(key), message, help);
            }
        }
    }
}

/// Listeners of one group have equal grants, else a session would change its rights by moving. `[mqtt R7]`
fn equal_grants(grants: &[View<'_>], listen: &[Built], report: &mut Report) {
    let on = |name: &str| -> Vec<usize> {
        (0..grants.len())
            .filter(|index| {
                grants[*index]
                    .text("listen")
                    .is_none_or(|it| it.text == name)
            })
            .collect()
    };
    for (index, second) in listen.iter().enumerate() {
        let ListenKind::Mqtt(b) = &second.listen.kind else {
            continue;
        };
        let first = listen[..index].iter().find(|it| match &it.listen.kind {
            ListenKind::Mqtt(a) => a.group == b.group && it.listen.tenant == second.listen.tenant,
            ListenKind::Weida(_) | ListenKind::Zmq(_) | ListenKind::Amqp(_) => false,
        });
        let Some(first) = first else { continue };
        if on(&first.listen.name) != on(&second.listen.name) {
            let message = format!(
                "`{}` and `{}` share group `{}` and have different grants",
                first.listen.name, second.listen.name, b.group
            );
            let help = "leave `listen` out of those grants, or name another group".to_owned();
            let path = format!("listen.{}", second.listen.name);
            report.error("E029", &second.at, &path, message, help);
        }
    }
}
