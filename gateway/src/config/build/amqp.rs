//! AMQP: `[[broker]]` dials over 0-9-1, `[[listen]]` serves 1.0. `[amqp 10, 11, 18]`

pub(super) mod nodes;

use std::net::SocketAddr;

use weida_amqp::amqp10::config::ListenerConfig;
use weida_amqp::amqp091::{Broker as Client, BrokerAddr, BrokerTls, Mechanism, Secret};

use super::super::report::{Report, Severity};
use super::super::valid::{
    AmqpBroker, AmqpListen, AuthMethod, Bind, Engine, Limits, ListenKind, StoreSettings, SyncMode,
};
use super::view::{Text, View};
use super::{Folder, broker, files, listen, memory, useless};

/// Most connections of a listener that says nothing, whatever the memory.
const MAX_SESSIONS: usize = 1024;
/// Fewest, so that a small machine still serves somebody.
const MIN_SESSIONS: usize = 16;

/// One `[[listen]]` with `protocol = "amqp10"`.
pub(super) fn listener(
    view: &View<'_>,
    bind: Option<SocketAddr>,
    folder: &Folder<'_>,
    (gateway, limits, store): (&str, &Limits, &StoreSettings),
    report: &mut Report,
) -> Option<ListenKind> {
    let tls = view.table("tls");
    let server_tls = tls
        .as_ref()
        .and_then(|it| listen::server_tls(it, folder, report));
    let at = bind.map(Bind::Ip);
    let given = tls.as_ref().map(|_| server_tls.as_ref());
    let auth = listen::auth(view, at.as_ref(), given, report);
    if auth.contains(&AuthMethod::Scram) {
        let message = "\"scram\" is not offered to AMQP clients";
        let help = "`auth = [\"password\"]`, `[\"client-cert\"]` or `[\"anonymous\"]`";
        report.error(
            "E008",
            view.at("auth"),
            &view.key_path("auth"),
            message,
            help,
        );
    }
    let own = view.table_or_empty("amqp");
    let usual = ListenerConfig::new("", SocketAddr::from(([127, 0, 0, 1], 0)));
    let max_message_bytes = view
        .bytes("max_message_bytes")
        .unwrap_or(limits.max_message_bytes);
    let frame = own.bytes("max_frame_size").map(u32::try_from);
    let mut listen = AmqpListen {
        bind: bind?,
        tls: server_tls,
        auth,
        container_id: own
            .text("container_id")
            .map_or(gateway, |it| it.text)
            .into(),
        max_sessions: 0,
        max_connections_per_principal: own
            .int("max_connections_per_principal")
            .unwrap_or(usual.max_connections_per_principal),
        handshake_timeout: view
            .duration("handshake_timeout")
            .unwrap_or(usual.handshake_timeout),
        idle_timeout: own.duration("idle_timeout").unwrap_or(usual.idle_timeout),
        max_message_bytes,
        max_frame_bytes: frame.and_then(Result::ok).unwrap_or(usual.max_frame_bytes),
        durable_terminus: false,
        anonymous_sessions: view.bool("anonymous_sessions").unwrap_or(false),
        strict_terminus: own.bool("strict_terminus").unwrap_or(false),
        anonymous_relay: own.bool("anonymous_relay").unwrap_or(false),
        require_filters: own.bool("require_filters").unwrap_or(false),
        disclose: own.bool("disclose").unwrap_or(false),
    };
    listen.durable_terminus = keeps_links(&own, &listen, store, report);
    listen.max_sessions = view
        .int("max_sessions")
        .unwrap_or_else(|| usual_sessions(&listen, limits));
    Some(ListenKind::Amqp(Box::new(listen)))
}

/// `durable_terminus = "store"`, where there is a store that keeps it, and a client that can be told from others. `[amqp 8, 15]`
fn keeps_links(
    own: &View<'_>,
    listen: &AmqpListen,
    store: &StoreSettings,
    report: &mut Report,
) -> bool {
    let wanted = own.text("durable_terminus");
    let Some(wanted) = wanted.filter(|it| it.text == "store") else {
        return false;
    };
    let only_strangers = listen.auth == [AuthMethod::Anonymous] && !listen.anonymous_sessions;
    let refused = match (store.engine, store.sync) {
        (Engine::Memory, _) => Some((
            "the store keeps nothing beyond the process",
            "`store.engine = \"redb\"`",
        )),
        (_, SyncMode::Off) => Some((
            "a store that does not sync keeps no promise",
            "`store.sync = \"group\"`",
        )),
        _ if only_strangers => Some((
            "whoever connects anonymously with a container-id gets the links of its last user",
            "say `anonymous_sessions = true` if that is meant, or ask for a login in `auth`",
        )),
        _ => None,
    };
    if let Some((message, help)) = refused {
        let path = own.key_path("durable_terminus");
        report.error("E055", wanted.at, &path, message, help);
    }
    refused.is_none()
}

/// What an eighth of the memory can bear.
fn usual_sessions(listen: &AmqpListen, limits: &Limits) -> usize {
    let share = memory::machine_memory().map_or(u64::MAX, |memory| memory / 8);
    let clients = usize::try_from(share / memory::amqp_client_bytes(listen)).unwrap_or(usize::MAX);
    clients
        .clamp(MIN_SESSIONS, MAX_SESSIONS)
        .min(limits.max_sessions)
}

/// One `[[broker]]` with `protocol = "amqp091"`.
pub(super) fn broker(
    view: &View<'_>,
    name: Option<&str>,
    context: &broker::Context<'_>,
    report: &mut Report,
) -> Option<AmqpBroker> {
    let own = view.table_or_empty("amqp");
    nodes::strange(
        &own,
        nodes::OWN,
        "ANONYMOUS",
        "an AMQP 0-9-1 broker",
        report,
    );
    let addrs = addrs(view, report);
    let mechanism = match own.text("mechanism").map(|it| it.text) {
        Some("AMQPLAIN") => Mechanism::AmqPlain,
        Some("EXTERNAL") => Mechanism::External,
        _ => Mechanism::Plain,
    };
    let is_tls = addrs.first().map(|it| it.tls);
    let is_plain = is_tls == Some(false);
    let tls = broker::tls(view, is_plain, "amqps://", context.folder, report);
    let tls = tls.map_or_else(BrokerTls::default, |files| BrokerTls {
        ca_file: files.ca_file,
        cert_file: files.cert_file,
        key_file: files.key_file,
        server_name: files.server_name,
    });
    if let Some(table) = view.table("tls")
        && table.has("alpn")
    {
        useless(&table, "alpn", "an AMQP broker", report);
    }
    if mechanism == Mechanism::External && (tls.cert_file.is_none() || is_plain) {
        let message = "`EXTERNAL` logs in with a certificate, and we show none";
        let help = "an `amqps://` address, and `cert_file` and `key_file` in `tls`";
        let path = own.key_path("mechanism");
        report.error("E028", own.at("mechanism"), &path, message, help);
    }
    let (user_name, password) = login(view, mechanism, context, report);
    let reached = addrs.iter().map(|addr| (&*addr.host, addr.tls));
    // Without a login of ours it is `guest` with its password.
    let says_it = mechanism != Mechanism::External;
    broker::plaintext(view, reached, says_it, "`amqps://`", report);
    let client = Client::new(name?, addrs.first()?.clone());
    let frame = own.bytes("frame_max").map(u32::try_from);
    Some(AmqpBroker {
        set_user_id: own.bool("set_user_id").unwrap_or(false),
        allow_cc: own.bool("allow_cc").unwrap_or(false),
        client: Client {
            addrs,
            mechanism,
            user_name: user_name.unwrap_or(client.user_name),
            password: password.unwrap_or(client.password),
            allow_plaintext_password: view.bool("allow_plaintext_password").unwrap_or(false),
            tls,
            connect_timeout: view
                .duration("connect_timeout")
                .unwrap_or(client.connect_timeout),
            reconnect: broker::reconnect(view),
            heartbeat: own.duration("heartbeat").unwrap_or(client.heartbeat),
            connection_name: own
                .text("connection_name")
                .map_or(context.gateway, |it| it.text)
                .into(),
            frame_max: frame.and_then(Result::ok).unwrap_or(client.frame_max),
            channel_max: own.int("channel_max").unwrap_or(client.channel_max),
            name: client.name,
        },
    })
}

/// Login and password; none of them where the file has none, which is `guest` as brokers expect it.
fn login(
    view: &View<'_>,
    mechanism: Mechanism,
    context: &broker::Context<'_>,
    report: &mut Report,
) -> (Option<Box<str>>, Option<Secret>) {
    let user = view.text("username");
    let inline = context.inline_secrets;
    let password = files::secret(view, "password", context.folder, inline, report);
    let given = ["password", "password_file", "password_env"];
    let says_none = !given.iter().any(|key| view.has(key));
    if let Some(user) = user.filter(|_| says_none && mechanism != Mechanism::External) {
        let message = format!("`{}` has no password", user.text);
        let help = "`password_file = \"...\"`, or `amqp = { mechanism = \"EXTERNAL\" }`";
        report.error("E009", user.at, &view.key_path("username"), message, help);
    }
    let secret = password.map(|secret| match view.text("password_file") {
        // Read again at every dial, so that a new one counts from the next connection on.
        Some(file) => Secret::File(context.folder.path(file.text)),
        None => Secret::value(secret.reveal()),
    });
    (user.map(|it| it.text.into()), secret)
}

/// `url`: one address, or several of one scheme that are tried in turn.
fn addrs(view: &View<'_>, report: &mut Report) -> Vec<BrokerAddr> {
    let example = "`url = \"amqp://localhost\"`";
    if !view.has("url") {
        view.need("url", &format!("the address: {example}"), report);
        return Vec::new();
    }
    let path = view.key_path("url");
    let texts: Vec<Text<'_>> = view
        .text("url")
        .map_or_else(|| view.list("url"), |one| vec![one]);
    if texts.is_empty() {
        report.error(
            "E044",
            view.at("url"),
            &path,
            "`url` names no address",
            example,
        );
    }
    let mut addrs: Vec<BrokerAddr> = Vec::new();
    for text in texts {
        match text.text.parse::<BrokerAddr>() {
            Ok(addr) => {
                if addrs.first().is_some_and(|first| first.tls != addr.tls) {
                    let message = "addresses with and without TLS in one `url`";
                    let help = "a broker is reached in one way: all `amqps://` or all `amqp://`";
                    report.error("E044", text.at, &path, message, help);
                }
                addrs.push(addr);
            }
            Err(error) => {
                // What stands in front of an `@` is a secret, so the text is not repeated.
                let message = format!("this is no address of an AMQP broker: {error}");
                let help = "`amqp://HOST[:PORT][/VHOST]` or `amqps://...`; the login has keys of its own: `username`, `password_file`";
                let at = view.key_at("url");
                report.about_secret("E044", Severity::Error, at, &path, message, help.to_owned());
            }
        }
    }
    addrs
}
