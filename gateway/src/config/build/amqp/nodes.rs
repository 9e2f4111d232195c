//! `[[broker]]` with `protocol = "amqp10"`. `[amqp 11, 18]`

use weida_amqp::amqp10::client::{Broker, Mechanism};
use weida_amqp::amqp091::{BrokerTls, Mechanism as Older, Secret};

use super::super::super::report::Report;
use super::super::view::View;
use super::super::{broker, useless};
use super::{addrs, login};

/// Keys of `amqp` that only these brokers have.
pub(super) const OWN: &[&str] = &[
    "container_id",
    "idle_timeout",
    "max_frame_size",
    "attach_timeout",
];
/// Those that only the others have.
const OTHERS: &[&str] = &[
    "heartbeat",
    "connection_name",
    "frame_max",
    "channel_max",
    "set_user_id",
    "allow_cc",
];

/// Refuses what belongs to the other protocol of that name.
pub(super) fn strange(
    own: &View<'_>,
    keys: &[&str],
    mechanism: &str,
    what: &str,
    report: &mut Report,
) {
    for key in keys.iter().filter(|key| own.has(key)) {
        useless(own, key, what, report);
    }
    if let Some(text) = own.text("mechanism").filter(|it| it.text == mechanism) {
        let message = format!("nobody logs in as `{mechanism}` at {what}");
        let help = "`PLAIN` or `EXTERNAL`";
        let path = own.key_path("mechanism");
        report.error("E008", text.at, &path, message, help);
    }
}

pub(in super::super) fn broker(
    view: &View<'_>,
    name: Option<&str>,
    context: &broker::Context<'_>,
    report: &mut Report,
) -> Option<Broker> {
    let own = view.table_or_empty("amqp");
    strange(&own, OTHERS, "AMQPLAIN", "an AMQP 1.0 broker", report);
    let addrs = addrs(view, report);
    let mechanism = match own.text("mechanism").map(|it| it.text) {
        Some("EXTERNAL") => Mechanism::External,
        Some("ANONYMOUS") => Mechanism::Anonymous,
        None if !view.has("username") => Mechanism::Anonymous,
        _ => Mechanism::Plain,
    };
    let is_plain = addrs.first().is_some_and(|it| !it.tls);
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
    let says_it = mechanism == Mechanism::Plain;
    if says_it && !view.has("username") {
        let message = "`PLAIN` logs in with a name, and there is none";
        let help = "`username` and `password_file`, or `amqp = { mechanism = \"ANONYMOUS\" }`";
        let path = own.key_path("mechanism");
        report.error("E009", own.at("mechanism"), &path, message, help);
    }
    // Without a password there is nothing to say where none is said.
    let as_older = match mechanism {
        Mechanism::Plain => Older::Plain,
        Mechanism::Anonymous | Mechanism::External => Older::External,
    };
    let (user_name, password) = login(view, as_older, context, report);
    let reached = addrs.iter().map(|addr| (&*addr.host, addr.tls));
    broker::plaintext(view, reached, says_it, "`amqps://`", report);
    let usual = Broker::new(name?, addrs.first()?.clone());
    let frame = own.bytes("max_frame_size").map(u32::try_from);
    Some(Broker {
        addrs,
        mechanism,
        user_name: user_name.unwrap_or_default(),
        password: password.unwrap_or_else(|| Secret::value("")),
        allow_plaintext_password: view.bool("allow_plaintext_password").unwrap_or(false),
        tls,
        connect_timeout: view
            .duration("connect_timeout")
            .unwrap_or(usual.connect_timeout),
        reconnect: broker::reconnect(view),
        container_id: own
            .text("container_id")
            .map_or(context.gateway, |it| it.text)
            .into(),
        container_id_is_default: !own.has("container_id"),
        idle_timeout: own.duration("idle_timeout").unwrap_or(usual.idle_timeout),
        max_frame_bytes: frame.and_then(Result::ok).unwrap_or(usual.max_frame_bytes),
        attach_timeout: own
            .duration("attach_timeout")
            .unwrap_or(usual.attach_timeout),
        name: usual.name,
    })
}
