//! The AMQP end of a route: a queue or an exchange of a 0-9-1 broker, an address of a 1.0 listener or at a 1.0 broker. `[amqp 3, 4, 12, 18]`

use std::sync::Arc;

use weida_amqp::amqp10::client::SUBJECT;
use weida_amqp::amqp091::{Binding, Bound, Declared, Exchange, Queue, QueueKind, Table};
use weida_bridge::Pattern;

use super::super::super::report::Report;
use super::super::super::tree::Value;
use super::super::super::valid::{
    AddressEnd, AmqpListen, Broker, ExchangeEnd, ForeignEnd, ListenKind, NodeEnd, NodeReply,
    QueueEnd, ReplyVia, StreamOffset, Topology,
};
use super::super::broker::named;
use super::super::listen::Built;
use super::super::view::View;

/// Keys that only an end at a 0-9-1 broker has.
const OF_BROKER: &[&str] = &[
    "queue",
    "topology",
    "declare",
    "bind",
    "prefetch",
    "stream_offset",
    "exchange",
    "routing_key",
    "persistent",
    "mandatory",
    "sink_durability",
    "reply_queue",
];
/// Keys that only an end at a 1.0 listener has.
const OF_LISTENER: &[&str] = &["address", "credit", "body", "settle", "stream_above"];
/// Keys that only an end at a 1.0 broker has.
const OF_NODE: &[&str] = &["durable", "settled"];
/// What such an end has in common with the others.
const ALSO_OF_NODE: &[&str] = &["address", "credit", "body", "settle", "sink_durability"];
/// Keys of MQTT ends that would say something else here.
const OF_MQTT: &[&str] = &["filter", "qos", "shared", "retain"];

/// Which AMQP an end speaks.
#[derive(Debug, Clone, Copy)]
pub(super) enum Speaks<'a> {
    /// 0-9-1, to a broker.
    Broker,
    /// 1.0, to the clients of a listener.
    Listener(&'a AmqpListen),
    /// 1.0, to a broker.
    Node,
}

/// Whether this end is one of AMQP.
pub(super) fn speaks<'a>(
    view: &View<'_>,
    listen: &'a [Built],
    brokers: &'a [Broker],
) -> Option<Speaks<'a>> {
    let broker = view.text("broker").and_then(|it| named(brokers, it.text));
    if broker.is_some_and(|it| it.amqp091().is_some()) {
        return Some(Speaks::Broker);
    }
    if broker.is_some_and(|it| it.amqp10().is_some()) {
        return Some(Speaks::Node);
    }
    let name = view.text("listen")?;
    let listener = listen.iter().find(|it| *it.listen.name == *name.text)?;
    match &listener.listen.kind {
        ListenKind::Amqp(listen) => Some(Speaks::Listener(listen)),
        _ => None,
    }
}

/// Refuses keys that belong to another kind of end; `is_known` are those that this one has as well.
pub(super) fn strange(
    view: &View<'_>,
    speaks: Option<Speaks<'_>>,
    is_known: impl Fn(&str) -> bool,
    report: &mut Report,
) {
    let (to_broker, to_clients, to_node) = (
        matches!(speaks, Some(Speaks::Broker)),
        matches!(speaks, Some(Speaks::Listener(_))),
        matches!(speaks, Some(Speaks::Node)),
    );
    let is_known = |key: &str| is_known(key) || to_node && ALSO_OF_NODE.contains(&key);
    let kinds = [
        (to_broker, OF_BROKER, "AMQP 0-9-1", "broker"),
        (to_clients, OF_LISTENER, "AMQP 1.0", "listen"),
        (to_node, OF_NODE, "AMQP 1.0", "broker"),
    ];
    for (_, keys, what, beside) in kinds.into_iter().filter(|it| !it.0) {
        for key in keys.iter().filter(|key| view.has(key) && !is_known(key)) {
            let message = format!("`{key}` belongs to the {what} end of a route");
            let help = format!("write it beside the `{beside}` that speaks {what}");
            report.error("E031", view.key_at(key), &view.key_path(key), message, help);
        }
    }
    if speaks.is_none() {
        return;
    }
    let mqtt = OF_MQTT.iter().copied();
    for key in mqtt.chain(to_broker.then_some("topic")) {
        if !view.has(key) {
            continue;
        }
        let message = format!("`{key}` means nothing at an AMQP end of a route");
        let help = match key {
            "topic" => "`routing_key` is the template of the name there".to_owned(),
            "filter" => "a queue has what is bound to it: `bind = { exchange = \"...\", key = \"...\" }`; or use `where`".to_owned(),
            _ => format!("remove `{key}`"),
        };
        report.error("E031", view.key_at(key), &view.key_path(key), message, help);
    }
}

/// Reads the end. `weida` is the pattern of a weida end on the other side.
pub(super) fn end(
    view: &View<'_>,
    speaks: Speaks<'_>,
    is_source: bool,
    weida: Option<Pattern>,
    report: &mut Report,
) -> Option<ForeignEnd> {
    let asks = weida.is_none_or(|it| it == Pattern::Reply);
    if let Some(reply) = view
        .text("reply")
        .or_else(|| view.text("reply_queue"))
        .filter(|_| !asks)
    {
        let key = if view.has("reply") {
            "reply"
        } else {
            "reply_queue"
        };
        let message = format!("`{key}` belongs to a route from pattern \"reply\"");
        let help = format!("remove `{key}`");
        report.error("E031", reply.at, &view.key_path(key), message, help);
    }
    match (speaks, is_source) {
        (Speaks::Broker, true) => queue(view, report).map(ForeignEnd::Queue),
        (Speaks::Broker, false) => exchange(view, report).map(ForeignEnd::Exchange),
        (Speaks::Listener(listen), _) => {
            address(view, listen, is_source, weida, report).map(ForeignEnd::Address)
        }
        (Speaks::Node, _) => node(view, is_source, report).map(ForeignEnd::Node),
    }
}

fn address(
    view: &View<'_>,
    listen: &AmqpListen,
    is_source: bool,
    weida: Option<Pattern>,
    report: &mut Report,
) -> Option<AddressEnd> {
    let what = "what clients attach to: `address = \"/orders\"`";
    let address = view.need("address", what, report)?;
    let bare = address.text.strip_prefix('/').unwrap_or(address.text);
    if bare.is_empty() || bare.contains('*') || bare.len() > 511 {
        let message = format!("{:?} is no address", address.text);
        let help =
            "a name of 1 to 511 bytes without `*`: what varies with each message is its subject";
        report.error("E035", address.at, &view.key_path("address"), message, help);
        return None;
    }
    if let Some(word) = view.text("settle").filter(|it| it.text != "first") {
        let message = "a listener settles with its outcome, and clients hear that";
        let path = view.key_path("settle");
        report.error("E031", word.at, &path, message, "remove `settle`");
    }
    if !is_source && let Some(reply) = view.text("reply") {
        let message = "a request to the clients of a listener says itself where its answer goes";
        let path = view.key_path("reply");
        report.error("E031", reply.at, &path, message, "remove `reply`");
    }
    Some(AddressEnd {
        listen: Arc::from(view.text("listen")?.text),
        address: address.text.into(),
        credit: view.int("credit").unwrap_or(128),
        text_body: view.text("body").is_some_and(|it| it.text == "text"),
        fans_out: weida == Some(Pattern::Subscribe),
        stream_above: (is_source || !listen.durable_terminus)
            .then(|| view.bytes("stream_above").unwrap_or(1 << 20)),
    })
}

fn node(view: &View<'_>, is_source: bool, report: &mut Report) -> Option<NodeEnd> {
    let what = "the queue or exchange as the broker spells it: `address = \"/queues/orders\"`";
    let address = view.need("address", what, report)?;
    if address.text.is_empty() || address.text.len() > 512 {
        let message = format!("{:?} is no address", address.text);
        let help = "a name of 1 to 512 bytes";
        report.error("E035", address.at, &view.key_path("address"), message, help);
        return None;
    }
    let rest = match is_source {
        true => address.text.to_owned(),
        false => address.text.replace(SUBJECT, ""),
    };
    if rest.contains(['{', '}']) {
        let message = format!("{:?} has a placeholder that nobody fills", address.text);
        let help = "`{subject}` in the address of a `to`; `topic` says what the subject is";
        report.error("E036", address.at, &view.key_path("address"), message, help);
        return None;
    }
    if let Some(word) = view.text("reply")
        && !matches!(word.text, "dynamic" | "none")
    {
        let message = format!(
            "`reply = {:?}` means nothing at an AMQP 1.0 broker",
            word.text
        );
        let help = "`reply = \"dynamic\"` or `\"none\"`";
        report.error("E031", word.at, &view.key_path("reply"), message, help);
    }
    let durable = view.bool("durable").unwrap_or(true);
    let settled = view.bool("settled").unwrap_or(false);
    let stated = view.text("sink_durability").map(|it| it.text) == Some("stored");
    if stated && (settled || !durable) {
        let message = "a message that is not durable, or has no outcome, is never stored";
        let help = "remove `durable = false` and `settled = true`, or say `sink_durability = \"accepted\"`";
        let path = view.key_path("sink_durability");
        report.error("E041", view.at("sink_durability"), &path, message, help);
    }
    Some(NodeEnd {
        broker: Arc::from(view.text("broker")?.text),
        address: address.text.into(),
        credit: view.int("credit").unwrap_or(128),
        settles_second: view.text("settle").is_some_and(|it| it.text == "second"),
        text_body: view.text("body").is_some_and(|it| it.text == "text"),
        durable,
        settled,
        stores: stated,
        reply: match view.text("reply").map(|it| it.text) {
            Some("none") => NodeReply::None,
            _ => NodeReply::Dynamic,
        },
    })
}

fn queue(view: &View<'_>, report: &mut Report) -> Option<QueueEnd> {
    let what = "the queue that is read: `queue = \"orders\"`";
    let queue = view.need("queue", what, report)?;
    short(view, "queue", report);
    let declared = made(view, report).map(|(declare, bind)| {
        let made = queue_of(&declare, queue.text, report);
        let bindings = bind.map(|it| bindings(&it, "exchange", report));
        Declared {
            bindings: bindings
                .unwrap_or_default()
                .into_iter()
                .map(|(exchange, routing_key)| Binding {
                    exchange,
                    to: Bound::Queue(queue.text.into()),
                    routing_key,
                    arguments: Table::new(),
                })
                .collect(),
            queues: vec![made],
            ..Declared::default()
        }
    });
    let filter = declared.as_ref().and_then(|it| match &*it.bindings {
        // One that weida can't spell, with `#` in the middle, says nothing to a template.
        [one] if !one.routing_key.trim_end_matches('#').contains('#') => {
            Some(one.routing_key.to_string())
        }
        _ => None,
    });
    Some(QueueEnd {
        broker: Arc::from(view.text("broker")?.text),
        queue: queue.text.into(),
        topology: Arc::new(topology(view, declared)),
        filter,
        prefetch: view.int("prefetch").unwrap_or(128),
        stream_offset: stream_offset(view, report),
    })
}

fn exchange(view: &View<'_>, report: &mut Report) -> Option<ExchangeEnd> {
    let what = "where messages are published: `exchange = \"events\"`, or `\"\"` and a queue in `routing_key`";
    let exchange = view.need("exchange", what, report)?;
    short(view, "exchange", report);
    let key = view.text("routing_key").map_or("{topic}", |it| it.text);
    let default = exchange.text.is_empty();
    let mut is_stored = false;
    let declared = made(view, report).and_then(|(declare, bind)| {
        if default {
            if key.contains('{') || bind.is_some() {
                let message = "the default exchange feeds the queue that `routing_key` names, and nothing else";
                let help = "`routing_key = \"QUEUE\"` without placeholders, and no `bind`";
                report.error("E031", declare.at, &declare.path, message, help);
                return None;
            }
            let queue = queue_of(&declare, key, report);
            is_stored = queue.durable && queue.kind != QueueKind::Stream;
            return Some(Declared {
                queues: vec![queue],
                ..Declared::default()
            });
        }
        let mut made = Declared {
            exchanges: vec![exchange_of(&declare, exchange.text, report)],
            ..Declared::default()
        };
        for (queue, routing_key) in bind.map_or_else(Vec::new, |it| bindings(&it, "queue", report)) {
            if made.queues.is_empty() {
                made.queues.push(Queue::new(&queue));
            }
            made.bindings.push(Binding {
                exchange: exchange.text.into(),
                to: Bound::Queue(queue),
                routing_key,
                arguments: Table::new(),
            });
        }
        Some(made)
    });
    let persistent = view.bool("persistent").unwrap_or(true);
    let stated = view.text("sink_durability").map(|it| it.text);
    if stated == Some("stored") && !persistent {
        let message = "a message that is not persistent is never stored";
        let help = "remove `persistent = false`, or say `sink_durability = \"accepted\"`";
        let path = view.key_path("sink_durability");
        report.error("E041", view.at("sink_durability"), &path, message, help);
    }
    Some(ExchangeEnd {
        broker: Arc::from(view.text("broker")?.text),
        exchange: exchange.text.into(),
        topology: Arc::new(topology(view, declared)),
        persistent,
        mandatory: view.bool("mandatory").unwrap_or(true),
        stores: persistent && stated.map_or(is_stored, |it| it == "stored"),
        reply: reply(view, report),
    })
}

fn reply(view: &View<'_>, report: &mut Report) -> ReplyVia {
    let (word, queue) = (view.text("reply"), view.text("reply_queue"));
    if let (Some(_), Some(queue)) = (word, queue) {
        let message = "`reply` and `reply_queue` say the same thing twice";
        let path = view.key_path("reply_queue");
        report.error("E041", queue.at, &path, message, "keep one of them");
    }
    if let Some(queue) = queue {
        return ReplyVia::Queue(queue.text.into());
    }
    match word.map(|it| it.text) {
        Some("exclusive") => ReplyVia::Exclusive,
        Some("none") => ReplyVia::None,
        Some("response-topic" | "dynamic") => {
            let message = "that is no way back from an AMQP 0-9-1 broker";
            let help = "`reply = \"direct\"`, `\"exclusive\"` or `\"none\"`";
            report.error(
                "E031",
                view.at("reply"),
                &view.key_path("reply"),
                message,
                help,
            );
            ReplyVia::Direct
        }
        _ => ReplyVia::Direct,
    }
}

/// What is made at the broker, when something is: `declare` or its place, and `bind`.
fn made<'a>(view: &View<'a>, report: &mut Report) -> Option<(View<'a>, Option<View<'a>>)> {
    let (declare, bind) = (view.table("declare"), view.table("bind"));
    let word = view.text("topology");
    let says_so = word.is_some_and(|it| it.text == "declare");
    if let Some(word) = word.filter(|_| !says_so) {
        for key in ["declare", "bind"].iter().filter(|key| view.has(key)) {
            let message = format!(
                "`{key}` says what is made, and `topology = \"{}\"` makes nothing",
                word.text
            );
            let help = "`topology = \"declare\"`";
            report.error("E041", view.key_at(key), &view.key_path(key), message, help);
        }
        return None;
    }
    let makes = says_so || declare.is_some() || bind.is_some();
    makes.then(|| (view.table_or_empty("declare"), bind))
}

fn topology(view: &View<'_>, declared: Option<Declared>) -> Topology {
    match (declared, view.text("topology").map(|it| it.text)) {
        (Some(declared), _) => Topology::Declare(declared),
        (None, Some("off")) => Topology::Off,
        (None, _) => Topology::Passive,
    }
}

fn queue_of(view: &View<'_>, name: &str, report: &mut Report) -> Queue {
    let text = |key: &str| view.text(key).map(|it| it.text.into());
    for key in ["internal", "alternate_exchange"] {
        if view.has(key) {
            let message = format!("`{key}` means nothing for a queue");
            let help = format!("remove `{key}`");
            report.error("E031", view.key_at(key), &view.key_path(key), message, help);
        }
    }
    Queue {
        kind: match view.text("type").map(|it| it.text) {
            Some("quorum") => QueueKind::Quorum,
            Some("stream") => QueueKind::Stream,
            Some("classic") | None => QueueKind::Classic,
            Some(other) => {
                let message = format!("a queue can't be {other:?}");
                let help = "one of: classic, quorum, stream";
                report.error(
                    "E008",
                    view.at("type"),
                    &view.key_path("type"),
                    message,
                    help,
                );
                QueueKind::Classic
            }
        },
        durable: view.bool("durable").unwrap_or(true),
        exclusive: view.bool("exclusive").unwrap_or(false),
        auto_delete: view.bool("auto_delete").unwrap_or(false),
        dead_letter_exchange: text("dead_letter_exchange"),
        dead_letter_routing_key: text("dead_letter_routing_key"),
        arguments: arguments(view),
        ..Queue::new(name)
    }
}

fn exchange_of(view: &View<'_>, name: &str, report: &mut Report) -> Exchange {
    short(view, "type", report);
    Exchange {
        durable: view.bool("durable").unwrap_or(true),
        auto_delete: view.bool("auto_delete").unwrap_or(false),
        internal: view.bool("internal").unwrap_or(false),
        alternate: view.text("alternate_exchange").map(|it| it.text.into()),
        arguments: arguments(view),
        ..Exchange::new(name, view.text("type").map_or("topic", |it| it.text))
    }
}

/// The other end of each binding, with its key.
fn bindings(view: &View<'_>, other: &str, report: &mut Report) -> Vec<(Box<str>, Box<str>)> {
    let Some(name) = view.need(other, "the other end of the binding", report) else {
        return Vec::new();
    };
    let keys = match view.text("key") {
        Some(one) => vec![one.text],
        None if view.has("key") => view.list("key").iter().map(|it| it.text).collect(),
        None => vec!["#"],
    };
    let keys = keys.into_iter();
    keys.map(|key| (name.text.into(), key.into())).collect()
}

fn arguments(view: &View<'_>) -> Table {
    use weida_amqp::amqp091::Value as Field;
    let values = view.values("arguments").into_iter();
    values
        .filter_map(|(name, value)| {
            let field = match value {
                Value::Str(text) => Field::Text((&**text).into()),
                Value::Int(number) => Field::I64(*number),
                Value::Bool(flag) => Field::Bool(*flag),
                _ => return None,
            };
            Some((name.into(), field))
        })
        .collect()
}

fn stream_offset(view: &View<'_>, report: &mut Report) -> Option<StreamOffset> {
    if let Some(number) = view.int("stream_offset") {
        return Some(StreamOffset::At(number));
    }
    let text = view.text("stream_offset")?;
    match text.text {
        "first" => Some(StreamOffset::First),
        "last" => Some(StreamOffset::Last),
        "next" => Some(StreamOffset::Next),
        other => {
            let message = format!("`stream_offset` can't be {other:?}");
            let help = "`first`, `last`, `next`, or a number";
            let path = view.key_path("stream_offset");
            report.error("E008", text.at, &path, message, help);
            None
        }
    }
}

/// Names of 0-9-1 have at most 255 bytes.
fn short(view: &View<'_>, key: &str, report: &mut Report) {
    if let Some(text) = view.text(key).filter(|it| it.text.len() > 255) {
        let message = format!("`{key}` is longer than the 255 bytes that AMQP 0-9-1 has for it");
        let help = "choose a shorter one";
        report.error("E035", text.at, &view.key_path(key), message, help);
    }
}
