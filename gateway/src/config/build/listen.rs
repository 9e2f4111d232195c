//! `[[listen]]`: addresses, authentication, TLS, groups.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use weida_core::{EndpointPath, MAX_SOCKET_PATH_BYTES};

use super::super::keys::MAX_MESSAGE;
use super::super::report::Report;
use super::super::tree::Origin;
use super::super::valid::{
    AuthMethod, Bind, ClientAuth, KeepAliveZero, LabelPolicy, LegacyRefusal, Limits, Listen,
    ListenKind, MqttListen, Qos0Refusal, QueueFull, Reassign, ServerTls, ShareStrategy,
    StoreSettings, WebSocket, WeidaListen, Who, WillOnShutdown,
};
use super::view::{Text, View};
use super::{Folder, access, amqp, files, sessions, zmq};

/// A listener and where it stands.
#[derive(Debug, Clone)]
pub(super) struct Built {
    pub(super) listen: Listen,
    pub(super) at: Origin,
    pub(super) max_sessions_at: Option<Origin>,
}

impl Built {
    pub(super) fn max_sessions(&self) -> usize {
        match &self.listen.kind {
            ListenKind::Mqtt(mqtt) => mqtt.max_sessions,
            ListenKind::Zmq(zmq) => zmq.socket.options.max_peers,
            ListenKind::Amqp(amqp) => amqp.max_sessions,
            ListenKind::Weida(_) => 0,
        }
    }
}

pub(super) fn listeners(
    root: &View<'_>,
    folder: &Folder<'_>,
    limits: &Limits,
    store: &StoreSettings,
    report: &mut Report,
) -> Vec<Built> {
    let mut taken = Vec::new();
    let mut built: Vec<Built> = Vec::new();
    let inline_secrets = root
        .table_or_empty("gateway")
        .bool("allow_inline_secrets")
        .unwrap_or(false);
    let gateway = root.table_or_empty("gateway");
    let gateway = gateway
        .text("name")
        .map_or("weida-gateway", |name| name.text);
    for view in root.tables("listen") {
        let name = view.name("listener", &mut taken, report);
        let protocol = view.need("protocol", "`weida`, `mqtt`, `amqp10` or `zmq`", report);
        if protocol.is_some_and(|it| !matches!(it.text, "weida" | "mqtt" | "amqp10" | "zmq")) {
            continue;
        }
        let bind_text = view.need("bind", "the address: `bind = \"127.0.0.1:1883\"`", report);
        let at = view.key_path("bind");
        let kind = match protocol.map(|it| it.text) {
            Some("weida") => {
                let bind = bind_text.and_then(|text| bind(text, &at, report));
                weida(&view, bind, limits, report)
            }
            Some("amqp10") => {
                let bind = bind_text.and_then(|text| bind(text, &at, report));
                amqp::listener(&view, bind, folder, (gateway, limits, store), report)
            }
            Some("zmq") => zmq::listener(&view, folder, inline_secrets, limits, report),
            Some("mqtt") => {
                let bind = bind_text.and_then(|text| bind_or_socket(text, &at, folder, report));
                mqtt(&view, bind, folder, (limits, store), report)
            }
            _ => None,
        };
        if view.is_list("bind") && protocol.is_some_and(|it| it.text != "zmq") {
            let message = "only a ZeroMQ socket is bound at several addresses";
            let help = "write one address, and a second listener for another";
            report.error("E005", view.at("bind"), &at, message, help);
        }
        let (Some(name), Some(kind)) = (name, kind) else {
            continue;
        };
        let tenant = view.text("tenant").map(|it| it.text.into());
        let listen = Listen { name, tenant, kind };
        if let Some(other) = built.iter().find(|it| same_socket(&it.listen, &listen)) {
            let shown = bind_text.map_or("one of these", |it| it.text);
            let message = format!("{shown} is bound by listener `{}` too", other.listen.name);
            let help = "give one of them another port or path";
            report.error("E021", view.at("bind"), &at, message, help);
        }
        built.push(Built {
            listen,
            at: view.at.clone(),
            max_sessions_at: view
                .has("max_sessions")
                .then(|| view.at("max_sessions").clone()),
        });
    }
    // A gateway may stand between brokers that it dials itself.
    if !root.has("listen") && !root.has("broker") {
        let help = "add at least one `[[listen]]`, or a `[[broker]]`".to_owned();
        report.error("E009", root.at, "listen", "nothing listens", help);
    }
    groups(&built, report);
    built
}

/// Reads `HOST:PORT`; HOST is an IP address or `localhost`, so that a name server never decides what is exposed.
pub(super) fn bind(text: Text<'_>, path: &str, report: &mut Report) -> Option<SocketAddr> {
    if text.text.starts_with("unix:") || text.text.starts_with("weida+unix:") {
        let message = "Unix sockets are not available in this version";
        let help = "bind an IP address: `127.0.0.1:PORT` is reached from this machine only";
        report.error("E004", text.at, path, message, help);
        return None;
    }
    let local = text
        .text
        .strip_prefix("localhost:")
        .and_then(|port| port.parse().ok());
    let address = local
        .map(|port| SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port))
        .or_else(|| text.text.parse().ok());
    if address.is_none() {
        let message = format!("{:?} is no address to bind", text.text);
        let help =
            "`127.0.0.1:1883`, `0.0.0.0:1883`, `[::1]:1883`; host names are not looked up here"
                .to_owned();
        report.error("E020", text.at, path, message, help);
    }
    address
}

/// The same, or `unix:PATH`.
fn bind_or_socket(
    text: Text<'_>,
    path: &str,
    folder: &Folder<'_>,
    report: &mut Report,
) -> Option<Bind> {
    let Some(file) = text.text.strip_prefix("unix:") else {
        return bind(text, path, report).map(Bind::Ip);
    };
    let socket = folder.path(file);
    let length = socket.as_os_str().len();
    if file.is_empty() || length > MAX_SOCKET_PATH_BYTES {
        let message = format!("{:?} is no path of a socket", text.text);
        let help = format!("1 to {MAX_SOCKET_PATH_BYTES} bytes: `unix:/run/weida/mqtt.sock`");
        report.error("E020", text.at, path, message, help);
        return None;
    }
    Some(Bind::Unix(socket))
}

fn same_socket(a: &Listen, b: &Listen) -> bool {
    let is_udp = |it: &Listen| matches!(it.kind, ListenKind::Weida(_));
    let same = |a: &Bind, b: &Bind| match (a, b) {
        (Bind::Ip(a), Bind::Ip(b)) => same_address(*a, *b),
        (a, b) => a == b,
    };
    let (a_at, b_at) = (a.binds(), b.binds());
    is_udp(a) == is_udp(b) && a_at.iter().any(|a| b_at.iter().any(|b| same(a, b)))
}

fn same_address(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() != 0
        && one.port() == other.port()
        && (one.ip() == other.ip()
            || (one.is_ipv4() == other.is_ipv4()
                && (one.ip().is_unspecified() || other.ip().is_unspecified())))
}

fn weida(
    view: &View<'_>,
    bind: Option<SocketAddr>,
    limits: &Limits,
    report: &mut Report,
) -> Option<ListenKind> {
    Some(ListenKind::Weida(WeidaListen {
        bind: bind?,
        require_client_identity: view.bool("require_client_identity").unwrap_or(true),
        max_message_bytes: view
            .bytes("max_message_bytes")
            .unwrap_or(limits.max_message_bytes),
        companion: companion(view, report),
    }))
}

fn companion(view: &View<'_>, report: &mut Report) -> Option<EndpointPath> {
    let text = view.text("companion")?;
    let path = view.key_path("companion");
    match EndpointPath::new(text.text.to_owned()) {
        Ok(path) => Some(path),
        Err(error) => {
            let message = format!("{:?} is no path: {error}", text.text);
            let help = "a path starts with `/`: `companion = \"/may-i\"`";
            report.error("E032", text.at, &path, message, help);
            None
        }
    }
}

fn mqtt(
    view: &View<'_>,
    bind: Option<Bind>,
    folder: &Folder<'_>,
    (limits, store): (&Limits, &StoreSettings),
    report: &mut Report,
) -> Option<ListenKind> {
    let tls = view.table("tls");
    if tls.is_some() && matches!(bind, Some(Bind::Unix(_))) {
        let message = "TLS is not served on a Unix socket";
        let help = "leave `tls` out: nothing leaves the machine there";
        report.error("E054", view.at("tls"), &view.key_path("tls"), message, help);
    }
    let server_tls = tls.as_ref().and_then(|it| server_tls(it, folder, report));
    let auth = auth(
        view,
        bind.as_ref(),
        tls.as_ref().map(|_| server_tls.as_ref()),
        report,
    );
    let key = "max_message_bytes";
    if view.bytes(key).is_some_and(|it| it as u64 > MAX_MESSAGE) {
        let message = "`max_message_bytes` is more than an MQTT packet can hold";
        report.error(
            "E007",
            view.at(key),
            &view.key_path(key),
            message,
            "at most 255MiB",
        );
    }
    let own = view.table_or_empty("mqtt");
    let group = own.text("group").map_or("default", |it| it.text);
    let sessions = sessions::read(view, &own, &auth, store, report);
    let max_sessions = view.int("max_sessions").unwrap_or(10_000);
    let queue_block_for = queue_block_for(&own, report);
    Some(ListenKind::Mqtt(Box::new(MqttListen {
        bind: bind?,
        tls: server_tls,
        websocket: own.table("websocket").map(|it| websocket(&it, report)),
        auth,
        max_sessions: if view.has("max_sessions") {
            max_sessions
        } else {
            max_sessions.min(limits.max_sessions)
        },
        max_message_bytes: view
            .bytes("max_message_bytes")
            .unwrap_or(limits.max_message_bytes),
        keep_alive_max: view
            .duration("keep_alive_max")
            .unwrap_or(Duration::from_secs(1200)),
        keep_alive_zero: match own.text("keep_alive_zero").map(|it| it.text) {
            Some("allow") => KeepAliveZero::Allow,
            _ => KeepAliveZero::Replace,
        },
        idle_max: own
            .duration("idle_max")
            .unwrap_or(Duration::from_secs(3600)),
        // The walk has seen that they are addresses.
        proxy_from: view
            .list("proxy_protocol")
            .iter()
            .filter_map(|it| it.text.parse::<IpAddr>().ok())
            .map(|address| address.to_canonical())
            .collect(),
        handshake_timeout: view
            .duration("handshake_timeout")
            .unwrap_or(Duration::from_secs(5)),
        legacy_refusal: match view.text("legacy_refusal").map(|it| it.text) {
            Some("swallow") => LegacyRefusal::Swallow,
            _ => LegacyRefusal::Close,
        },
        label_policy: match view.text("label_policy").map(|it| it.text) {
            Some("any") => LabelPolicy::Any,
            _ => LabelPolicy::OnePrincipal,
        },
        group: group.into(),
        routes_only: own.bool("routes_only").unwrap_or(false),
        queue_messages: own.int("queue_messages").unwrap_or(1000),
        queue_bytes: own.bytes("queue_bytes").unwrap_or(8 * 1024 * 1024),
        queue_cache: own.int("queue_cache").unwrap_or(64),
        queue_full: match own.text("queue_full").map(|it| it.text) {
            Some("drop-oldest") => QueueFull::DropOldest,
            Some("drop-oldest-qos0-first") => QueueFull::DropOldestQos0First,
            Some("end-session") => QueueFull::EndSession,
            Some("block") => QueueFull::Block,
            _ => QueueFull::DropNewest,
        },
        queue_block_for,
        queue_qos0: own.bool("queue_qos0").unwrap_or(false),
        session_expiry_max: sessions.expiry_max,
        v3_session_expiry: sessions.v3_expiry,
        anonymous_sessions: view.bool("anonymous_sessions").unwrap_or(false),
        durable_sessions: sessions.durable,
        qos2_transient_dedup: sessions.remembers_repeats,
        will_on_shutdown: match own.text("will_on_shutdown").map(|it| it.text) {
            Some("publish") => WillOnShutdown::Publish,
            _ => WillOnShutdown::Keep,
        },
        max_qos: own.int("max_qos").unwrap_or(2),
        receive_maximum: own.int("receive_maximum").unwrap_or(64),
        max_inflight_out: own.int("max_inflight_out"),
        topic_alias_max: own.int("topic_alias_max").unwrap_or(16),
        max_topic_bytes: own.int("max_topic_bytes").unwrap_or(1024),
        max_levels: own.int("max_levels").unwrap_or(32),
        max_client_id_bytes: own.int("max_client_id_bytes").unwrap_or(128),
        sys_topics: own.bool("sys_topics").unwrap_or(false),
        response_information: own.bool("response_information").unwrap_or(false),
        share_strategy: match own.text("share_strategy").map(|it| it.text) {
            Some("round-robin") => ShareStrategy::RoundRobin,
            Some("random") => ShareStrategy::Random,
            Some("sticky") => ShareStrategy::Sticky,
            Some("hash-topic") => ShareStrategy::HashTopic,
            Some("hash-client") => ShareStrategy::HashClient,
            _ => ShareStrategy::LeastInflight,
        },
        reassign: match own.text("reassign").map(|it| it.text) {
            Some("on-disconnect") => Reassign::OnDisconnect,
            _ => Reassign::OnSessionEnd,
        },
        write_buffer: own.bytes("write_buffer").unwrap_or(256 * 1024),
        retain: own.bool("retain").unwrap_or(true),
        check_retain_source: own.bool("check_retain_source").unwrap_or(true),
        strict_utf8: own.bool("strict_utf8").unwrap_or(true),
        validate_payload_utf8: own.bool("validate_payload_utf8").unwrap_or(false),
        qos0_refusal: match own.text("qos0_refusal").map(|it| it.text) {
            Some("disconnect") => Qos0Refusal::Disconnect,
            _ => Qos0Refusal::Drop,
        },
        qos0_block: own.duration("qos0_block").unwrap_or(Duration::from_secs(1)),
        write_stall: own
            .duration("write_stall")
            .unwrap_or(Duration::from_secs(30)),
        auth_cache: own
            .duration("auth_cache")
            .unwrap_or(Duration::from_secs(600)),
    })))
}

/// Whose full queue may hold publishers up: with everybody's, one slow client would stop them all. `[mqtt 14 R12]`
fn queue_block_for(own: &View<'_>, report: &mut Report) -> Vec<Who> {
    let path = own.key_path("queue_block_for");
    let who: Vec<Who> = own
        .list("queue_block_for")
        .into_iter()
        .filter_map(|text| access::who(text, &path, report))
        .collect();
    let blocks = own.text("queue_full").filter(|it| it.text == "block");
    if let Some(text) = blocks.filter(|_| !own.has("queue_block_for")) {
        let message = "one slow client could stop all publishers";
        let help = "name those that may in `queue_block_for`, e.g. [\"user:historian\"]".to_owned();
        report.error("E009", text.at, &path, message, help);
    }
    who
}

/// `tls`: none when absent, `Some(None)` when present and broken.
pub(super) fn auth(
    view: &View<'_>,
    bind: Option<&Bind>,
    tls: Option<Option<&ServerTls>>,
    report: &mut Report,
) -> Vec<AuthMethod> {
    let path = view.key_path("auth");
    let mut methods = Vec::new();
    for word in view.list("auth") {
        let method = match word.text {
            "unix-peer" => AuthMethod::UnixPeer,
            "client-cert" => AuthMethod::ClientCert,
            "password" => AuthMethod::Password,
            "scram" => AuthMethod::Scram,
            "anonymous" => AuthMethod::Anonymous,
            _ => continue,
        };
        if methods.contains(&method) {
            report.error(
                "E010",
                word.at,
                &path,
                format!("{:?} stands twice in `auth`", word.text),
                "leave one of them out",
            );
            continue;
        }
        for (earlier, spelled, is_let_in) in [
            (
                AuthMethod::Anonymous,
                "anonymous",
                "as nobody, with any password or certificate",
            ),
            (
                AuthMethod::UnixPeer,
                "unix-peer",
                "as the user that the kernel names, with any password",
            ),
        ] {
            if methods.contains(&earlier) {
                let before = format!("{spelled:?} stands before {:?}", word.text);
                let message = format!("{before}: whoever comes is let in {is_let_in}");
                let help = format!("they are tried in order: put {spelled:?} last");
                report.error("E053", word.at, &path, message, help);
            }
        }
        methods.push(method);
        if method == AuthMethod::UnixPeer && bind.is_some_and(|it| it.ip().is_some()) {
            let message = "the kernel names nobody behind an IP address";
            let help = "bind a socket: `bind = \"unix:/run/weida/mqtt.sock\"`";
            report.error("E054", word.at, &path, message, help);
        }
        if method == AuthMethod::ClientCert
            && tls.is_none_or(|it| it.is_some_and(|it| it.client_ca_file.is_none()))
        {
            let help = "add `client_ca_file` to `tls`".to_owned();
            report.error(
                "E028",
                word.at,
                &path,
                "nothing can prove a client certificate here",
                help,
            );
        }
        let beyond = bind.is_some_and(|it| !it.is_local());
        let allowed = view.bool("allow_plaintext_password").unwrap_or(false);
        if method == AuthMethod::Password && tls.is_none() && beyond && !allowed {
            report.error(
                "E023",
                word.at,
                &path,
                "passwords would cross the network in clear text",
                "add `tls`, bind to loopback, or say `allow_plaintext_password = true`".to_owned(),
            );
        }
    }
    if view.is_empty_list("auth") {
        report.error(
            "E022",
            view.at("auth"),
            &path,
            "`auth` is empty: nobody could connect, and nobody is let in unasked",
            "`auth = [\"password\"]`, `[\"client-cert\"]`, or spell out `[\"anonymous\"]`"
                .to_owned(),
        );
    }
    methods
}

/// `[mqtt R11]`
fn websocket(view: &View<'_>, report: &mut Report) -> WebSocket {
    let texts = |key| view.list(key).iter().map(|it| it.text.into()).collect();
    let path = view.key_path("paths");
    let help = "the path of the URL that clients use: `paths = [\"/mqtt\"]`";
    for wrong in view.list("paths") {
        if !wrong.text.starts_with('/') || wrong.text.contains(['?', '#', ' ']) {
            let message = format!("{:?} is no path to serve", wrong.text);
            report.error("E020", wrong.at, &path, message, help);
        }
    }
    for wrong in view.list("origins") {
        // What a browser says has no path and no slash at its end.
        let shaped = wrong.text.split_once("://");
        if wrong.text != "*" && shaped.is_none_or(|(_, host)| host.is_empty() || host.contains('/'))
        {
            let message = format!("{:?} is no origin, so no page would match it", wrong.text);
            let help =
                "scheme, host, and the port if it is not the usual one: `https://ui.example`";
            report.error("E020", wrong.at, &view.key_path("origins"), message, help);
        }
    }
    if !view.has("paths") {
        return WebSocket {
            origins: texts("origins"),
            ..WebSocket::default()
        };
    }
    if view.is_empty_list("paths") {
        let message = "a WebSocket without a path is reached by nobody";
        report.error("E020", view.at("paths"), &path, message, help);
    }
    WebSocket {
        paths: texts("paths"),
        origins: texts("origins"),
    }
}

pub(super) fn server_tls(
    view: &View<'_>,
    folder: &Folder<'_>,
    report: &mut Report,
) -> Option<ServerTls> {
    let cert = view.need("cert_file", "the PEM chain of this listener", report);
    let key = view.need("key_file", "the PEM key of that chain", report);
    let ca = view.text("client_ca_file");
    if let Some(ca) = ca {
        files::certificates(
            &folder.path(ca.text),
            ca.at,
            &view.key_path("client_ca_file"),
            report,
        );
    }
    let client_auth = match view.text("client_auth").map(|it| it.text) {
        Some("none") => ClientAuth::None,
        Some("optional") => ClientAuth::Optional,
        Some("required") => ClientAuth::Required,
        _ if ca.is_some() => ClientAuth::Optional,
        _ => ClientAuth::None,
    };
    if client_auth != ClientAuth::None && ca.is_none() {
        let help = "add `client_ca_file`: without it no certificate can be judged".to_owned();
        let at = view.at("client_auth");
        report.error(
            "E028",
            at,
            &view.key_path("client_auth"),
            "no authority for client certificates",
            help,
        );
    }
    let crl = view.text("client_crl_file");
    if let Some(crl) = crl {
        let path = view.key_path("client_crl_file");
        if ca.is_none() {
            let help = "add `client_ca_file`, or leave the list out";
            let message = "a revocation list without authorities revokes nothing";
            report.error("E028", crl.at, &path, message, help);
        }
        files::revocations(&folder.path(crl.text), crl.at, &path, report);
    }
    let (cert_file, key_file) = (folder.path(cert?.text), folder.path(key?.text));
    files::private(&key_file, key?.at, &view.key_path("key_file"), report);
    let not_after = files::pair(
        &cert_file,
        &key_file,
        (view, "cert_file"),
        (view, "key_file"),
        report,
    );
    Some(ServerTls {
        cert_file,
        key_file,
        client_ca_file: ca.map(|it| folder.path(it.text)),
        client_crl_file: crl.map(|it| folder.path(it.text)),
        client_auth,
        not_after,
    })
}

/// A stored or live session must mean the same on every listener of its group. `[mqtt R7]`
fn groups(built: &[Built], report: &mut Report) {
    for (index, second) in built.iter().enumerate() {
        let ListenKind::Mqtt(b) = &second.listen.kind else {
            continue;
        };
        let first = built[..index].iter().find_map(|it| match &it.listen.kind {
            ListenKind::Mqtt(a)
                if a.group == b.group && it.listen.tenant == second.listen.tenant =>
            {
                Some((&it.listen.name, a))
            }
            ListenKind::Mqtt(_)
            | ListenKind::Weida(_)
            | ListenKind::Zmq(_)
            | ListenKind::Amqp(_) => None,
        });
        let Some((name, a)) = first else { continue };
        let differs = [
            ("label_policy", a.label_policy != b.label_policy),
            ("mqtt.routes_only", a.routes_only != b.routes_only),
            ("mqtt.share_strategy", a.share_strategy != b.share_strategy),
            ("mqtt.reassign", a.reassign != b.reassign),
            (
                "mqtt.durable_sessions",
                a.durable_sessions != b.durable_sessions,
            ),
        ];
        for (key, _) in differs.iter().filter(|(_, differs)| *differs) {
            let message = format!(
                "`{key}` differs from listener `{name}` of the same group `{}`",
                b.group
            );
            let help = "a session moves between the listeners of a group: make them equal, or name another group";
            let path = format!("listen.{}", second.listen.name);
            report.error("E029", &second.at, &path, message, help.to_owned());
        }
    }
}
