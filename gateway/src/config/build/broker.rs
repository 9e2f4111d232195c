//! `[[broker]]`: existing brokers that we dial, and what an MQTT one needs. `[gateway.md 2.2, 2.5] [mqtt 13.1]`

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use weida_mqtt::client::{
    Broker as Client, BrokerAddr, BrokerTls, QosCap, Reconnect, VersionChoice,
};
use weida_mqtt::codec::{ClientId, Password, TopicName, UserName};

use super::super::report::{Report, nearest};
use super::super::valid::{Broker, BrokerKind, Limits};
use super::view::{Text, View};
use super::{Folder, amqp, files, nats, zmq};

/// How long is waited between two attempts, for every protocol.
pub(super) fn reconnect(view: &View<'_>) -> Reconnect {
    let (view, usual) = (view.table_or_empty("reconnect"), Reconnect::default());
    Reconnect {
        min: view.duration("min").unwrap_or(usual.min),
        max: view.duration("max").unwrap_or(usual.max),
        jitter: view.float("jitter").unwrap_or(usual.jitter),
    }
}

/// Everything in the file that speaks to all brokers.
pub(super) struct Context<'a> {
    pub(super) folder: &'a Folder<'a>,
    pub(super) inline_secrets: bool,
    /// `gateway.name`, which the default client id is made of.
    pub(super) gateway: &'a str,
    pub(super) limits: &'a Limits,
}

pub(super) fn brokers(root: &View<'_>, context: &Context<'_>, report: &mut Report) -> Vec<Broker> {
    let mut taken = Vec::new();
    let mut built = Vec::new();
    for view in root.tables("broker") {
        let name = view.name("broker", &mut taken, report);
        let protocol = view.need(
            "protocol",
            "`mqtt`, `amqp091`, `amqp10`, `nats` or `zmq`",
            report,
        );
        let kind = match protocol.map(|it| it.text) {
            Some("mqtt") => {
                let addrs = addrs(&view, report);
                client(&view, name.as_deref(), addrs, context, report)
                    .map(|it| BrokerKind::Mqtt(Box::new(it)))
            }
            Some("zmq") => {
                zmq::broker(&view, context, report).map(|it| BrokerKind::Zmq(Box::new(it)))
            }
            Some("nats") => nats::client(&view, name.as_deref(), context, report)
                .map(|it| BrokerKind::Nats(Box::new(it))),
            Some("amqp091") => amqp::broker(&view, name.as_deref(), context, report)
                .map(|it| BrokerKind::Amqp091(Box::new(it))),
            Some("amqp10") => amqp::nodes::broker(&view, name.as_deref(), context, report)
                .map(|it| BrokerKind::Amqp10(Box::new(it))),
            _ => None,
        };
        let (Some(name), Some(kind)) = (name, kind) else {
            continue;
        };
        built.push(Broker {
            name,
            required: view.bool("required").unwrap_or(false),
            kind,
        });
    }
    built
}

/// `url`: one address, or several of one scheme that are tried in turn.
fn addrs(view: &View<'_>, report: &mut Report) -> Vec<BrokerAddr> {
    if !view.has("url") {
        view.need("url", "the address: `url = \"mqtt://localhost\"`", report);
        return Vec::new();
    }
    let path = view.key_path("url");
    let texts: Vec<Text<'_>> = view
        .text("url")
        .map_or_else(|| view.list("url"), |one| vec![one]);
    if texts.is_empty() {
        let help = "`url = \"mqtt://localhost\"`";
        report.error(
            "E044",
            view.at("url"),
            &path,
            "`url` names no address",
            help,
        );
    }
    let mut addrs: Vec<BrokerAddr> = Vec::new();
    for text in texts {
        match text.text.parse::<BrokerAddr>() {
            Ok(addr) => {
                if addrs.first().is_some_and(|first| first.tls != addr.tls) {
                    let message = "addresses with and without TLS in one `url`";
                    let help = "a broker is reached in one way: all `mqtts://` or all `mqtt://`";
                    report.error("E044", text.at, &path, message, help);
                }
                addrs.push(addr);
            }
            Err(error) => {
                // What stands in front of an `@` is a secret, so the text is not repeated.
                let message = format!("this is no address of an MQTT broker: {error}");
                let help = "`mqtt://HOST:PORT` or `mqtts://HOST:PORT`; the login has keys of its own: `username`, `password_file`";
                report.about_secret(
                    "E044",
                    super::super::report::Severity::Error,
                    view.key_at("url"),
                    &path,
                    message,
                    help.to_owned(),
                );
            }
        }
    }
    addrs
}

fn client(
    view: &View<'_>,
    name: Option<&str>,
    addrs: Vec<BrokerAddr>,
    context: &Context<'_>,
    report: &mut Report,
) -> Option<Client> {
    let own = view.table_or_empty("mqtt");
    let is_plain = addrs.first().is_some_and(|addr| !addr.tls);
    let tls = match tls(view, is_plain, "mqtts://", context.folder, report) {
        Some(files) => BrokerTls {
            ca_file: files.ca_file,
            cert_file: files.cert_file,
            key_file: files.key_file,
            server_name: files.server_name,
            alpn: view.table_or_empty("tls").bool("alpn").unwrap_or(false),
        },
        None => BrokerTls::default(),
    };
    let password = files::secret(
        view,
        "password",
        context.folder,
        context.inline_secrets,
        report,
    );
    let reached = addrs.iter().map(|addr| (&*addr.host, addr.tls));
    plaintext(view, reached, password.is_some(), "`mqtts://`", report);
    // The default is completed at the start, when the gateway's identity is known.
    let client_id = own.text("client_id").map_or("weida", |text| text.text);
    let client_id = legal(&own, "client_id", ClientId::parse(client_id).ok(), report);
    let user = view.text("username");
    let user_name =
        user.map(|text| legal(view, "username", UserName::parse(text.text).ok(), report));
    let availability = own.text("availability").map(|text| {
        let topic = TopicName::parse(text.text).ok();
        legal(&own, "availability", topic, report)
    });
    let client = Client::new(name?, addrs.first()?.clone(), client_id?);
    Some(Client {
        addrs,
        client_id_is_default: !own.has("client_id"),
        user_name: user_name.flatten(),
        password: password.map(|it| Password::new(it.reveal().to_owned().into())),
        tls,
        connect_timeout: view
            .duration("connect_timeout")
            .unwrap_or(client.connect_timeout),
        reconnect: reconnect(view),
        stall_timeout: view
            .duration("stall_timeout")
            .unwrap_or(client.stall_timeout),
        version: match own.text("version").map(|it| it.text) {
            Some("5") => VersionChoice::V5,
            Some("3.1.1") => VersionChoice::V311,
            _ => VersionChoice::Auto,
        },
        clean_start: own.bool("clean_start").unwrap_or(false),
        session_expiry: own
            .duration("session_expiry")
            .unwrap_or(client.session_expiry),
        receive_maximum: own.int("receive_maximum").unwrap_or(client.receive_maximum),
        keep_alive: own
            .duration("keep_alive")
            .unwrap_or(Duration::from_secs(30)),
        no_local: own.bool("no_local").unwrap_or(client.no_local),
        retain_as_published: own.bool("retain_as_published").unwrap_or(true),
        retain_sync: own.bool("retain_sync").unwrap_or(false),
        connections: own.int("connections").unwrap_or(1),
        qos_cap: match own.text("qos_cap").map(|it| it.text) {
            Some("lower") => QosCap::Lower,
            _ => QosCap::Refuse,
        },
        availability: availability.flatten(),
        follow_redirect: own.bool("follow_redirect").unwrap_or(false),
        max_message_bytes: context.limits.max_message_bytes,
        ..client
    })
}

/// A text that MQTT can carry, or a finding that it can't.
fn legal<T>(view: &View<'_>, key: &str, value: Option<T>, report: &mut Report) -> Option<T> {
    if value.is_none() {
        let message = format!("`{key}` can't stand in an MQTT packet");
        let help =
            "text without NUL of at most 65 535 bytes; a topic is not empty and has no wildcard";
        report.error("E035", view.at(key), &view.key_path(key), message, help);
    }
    value
}

/// A password without TLS is for this machine only. `reached`: each host, and whether TLS is spoken there. `[mqtt R6]`
pub(super) fn plaintext<'a>(
    view: &View<'_>,
    mut reached: impl Iterator<Item = (&'a str, bool)>,
    password: bool,
    scheme: &str,
    report: &mut Report,
) {
    let local = |host: &str| {
        let ip = host.parse::<std::net::IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
    };
    let open = reached.any(|(host, tls)| !tls && !local(host));
    if password && open && !view.bool("allow_plaintext_password").unwrap_or(false) {
        report.error(
            "E023",
            view.at("url"),
            &view.key_path("url"),
            "the password would cross the network in clear text",
            format!("{scheme}, or say `allow_plaintext_password = true`"),
        );
    }
}

/// Files of `tls`, as every protocol has them.
pub(super) struct TlsFiles {
    pub(super) ca_file: Option<PathBuf>,
    pub(super) cert_file: Option<PathBuf>,
    pub(super) key_file: Option<PathBuf>,
    pub(super) server_name: Option<Box<str>>,
}

/// `tls`; none when it is absent. `scheme` is the one that an address with TLS has.
pub(super) fn tls(
    view: &View<'_>,
    is_plain: bool,
    scheme: &str,
    folder: &Folder<'_>,
    report: &mut Report,
) -> Option<TlsFiles> {
    let tls = view.table("tls")?;
    if is_plain {
        let message = "`tls` is set, and the address is spoken to without it";
        let help = format!("`url = \"{scheme}...\"`, or remove `tls`");
        report.error("E044", view.key_at("tls"), &tls.path, message, help);
    }
    let ca = tls.text("ca_file");
    if let Some(ca) = ca {
        files::certificates(
            &folder.path(ca.text),
            ca.at,
            &tls.key_path("ca_file"),
            report,
        );
    }
    let (cert, key) = (tls.text("cert_file"), tls.text("key_file"));
    match (cert, key) {
        (Some(cert), Some(key)) => {
            let (cert, path) = (folder.path(cert.text), folder.path(key.text));
            files::private(&path, key.at, &tls.key_path("key_file"), report);
            files::pair(
                &cert,
                &path,
                (&tls, "cert_file"),
                (&tls, "key_file"),
                report,
            );
        }
        (None, None) => {}
        (Some(_), None) => {
            tls.need("key_file", "the PEM key of `cert_file`", report);
        }
        (None, Some(_)) => {
            tls.need("cert_file", "the PEM chain of `key_file`", report);
        }
    }
    Some(TlsFiles {
        ca_file: ca.map(|it| folder.path(it.text)),
        cert_file: cert.map(|it| folder.path(it.text)),
        key_file: key.map(|it| folder.path(it.text)),
        server_name: tls.text("server_name").map(|it| it.text.into()),
    })
}

/// Every `broker` of a route names a broker of the file.
pub(super) fn references(root: &View<'_>, report: &mut Report) {
    let brokers = root.tables("broker");
    let known: Vec<&str> = brokers
        .iter()
        .filter_map(|it| it.text("name"))
        .map(|it| it.text)
        .collect();
    let routes = root.tables("route");
    let ends = routes.iter().flat_map(View::ends);
    for view in ends {
        let Some(name) = view.text("broker").filter(|it| !known.contains(&it.text)) else {
            continue;
        };
        let help = match nearest(name.text, known.iter().copied()) {
            Some(near) => format!("did you mean `{near}`?"),
            None if known.is_empty() => "there is no `[[broker]]`".to_owned(),
            None => format!("there are: {}", known.join(", ")),
        };
        let message = format!("there is no broker `{}`", name.text);
        report.error("E030", name.at, &view.key_path("broker"), message, help);
    }
}

/// The broker of that name.
pub(super) fn named<'a>(brokers: &'a [Broker], name: &str) -> Option<&'a Broker> {
    brokers.iter().find(|it| *it.name == *name)
}

/// The name of a broker, shared.
pub(super) fn name(text: &str) -> Arc<str> {
    Arc::from(text)
}
