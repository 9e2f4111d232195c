//! The two ends of a route: which listener, which path or URL, which names.

use std::sync::Arc;

use weida_bridge::Pattern;
use weida_bridge::names::{Space, Template, WEIDA};
use weida_core::{EndpointAddr, EndpointPath, Filter};
use weida_mqtt::client::VersionChoice;
use weida_mqtt::codec::TopicFilter;

use super::super::super::report::Report;
use super::super::super::valid::{
    AddressEnd, AuthMethod, Broker, BrokerEnd, BrokerKind, End, ExchangeEnd, ForeignEnd,
    ListenKind, MqttEnd, NatsEnd, NatsPlace, NodeEnd, QueueEnd, ReplyMode, Target, WeidaEnd,
    ZmqAuth, ZmqEnd,
};
use super::super::listen::Built;
use super::super::view::{Text, View};
use super::{across, amqp, letters, nats, socket};

/// Both ends, before anything is promised.
#[derive(Debug, Clone)]
pub(super) struct Ends {
    /// The side of weida that the route has, or that the adapter of its source meets.
    pub(super) pattern: Pattern,
    /// The weida pattern that corresponds to the destination; `pattern` if one end is weida.
    pub(super) sink_pattern: Pattern,
    pub(super) from: End,
    pub(super) to: End,
}

impl Ends {
    /// Both ends, when neither of them is weida.
    pub(super) const fn across(&self) -> Option<(&ForeignEnd, &ForeignEnd)> {
        match (&self.from, &self.to) {
            (End::Foreign(from), End::Foreign(to)) => Some((from, to)),
            _ => None,
        }
    }

    /// Returns whether the route carries requests and their replies.
    pub(super) const fn is_request(&self) -> bool {
        matches!(self.pattern, Pattern::Request | Pattern::Reply)
    }

    /// Returns why the source does not wait for acknowledgements, or `None` if it does.
    pub(super) const fn source_forgets(&self) -> Option<&'static str> {
        match (&self.from, self.pattern) {
            (End::Foreign(end), _) => end.forgets(),
            (End::Weida(_), Pattern::Subscribe) => {
                Some("a weida publisher does not wait for acknowledgements")
            }
            (End::Weida(_), _) => None,
        }
    }

    /// Returns why the destination does not confirm delivery, or `None` if it does.
    pub(super) const fn sink_loses(&self) -> Option<&'static str> {
        match (&self.to, self.pattern) {
            (End::Foreign(end), _) => end.loses(),
            (End::Weida(_), Pattern::Publish) => Some("weida subscribers do not acknowledge"),
            (End::Weida(_), _) => None,
        }
    }

    /// Returns whether the source holds a message until a consumer has taken it.
    pub(super) const fn source_is_queue(&self) -> bool {
        match &self.from {
            End::Weida(_) => matches!(self.pattern, Pattern::Pull),
            End::Foreign(ForeignEnd::Mqtt(_) | ForeignEnd::Broker(_)) => false,
            End::Foreign(ForeignEnd::Zmq(end)) => !end.pattern.has_topics(),
            End::Foreign(ForeignEnd::Nats(end)) => end.forgets().is_none(),
            End::Foreign(
                ForeignEnd::Letters(_)
                | ForeignEnd::Queue(_)
                | ForeignEnd::Exchange(_)
                | ForeignEnd::Address(_)
                | ForeignEnd::Node(_),
            ) => true,
        }
    }

    /// Whether one of them speaks ZeroMQ.
    pub(super) const fn has_zmq(&self) -> bool {
        matches!(self.from, End::Foreign(ForeignEnd::Zmq(_)))
            || matches!(self.to, End::Foreign(ForeignEnd::Zmq(_)))
    }

    /// Whether the source is a broker that we dial.
    pub(super) const fn reads_broker(&self) -> bool {
        matches!(self.from, End::Foreign(ForeignEnd::Broker(_)))
    }

    /// The filter whose wildcards a template reads, in its space.
    pub(super) fn source_filter(&self) -> (&'static Space, &str) {
        match &self.from {
            End::Foreign(end) => (end.space(), end.filter().unwrap_or_default()),
            End::Weida(WeidaEnd::Dial { filter, .. }) => (&WEIDA, filter.as_str()),
            // What is pushed or requested carries any topic.
            End::Weida(WeidaEnd::Bind { .. }) => (&WEIDA, "#"),
        }
    }
}

pub(super) fn ends(
    view: &View<'_>,
    listen: &[Built],
    brokers: &[Broker],
    report: &mut Report,
) -> Option<Ends> {
    for (key, what) in [
        ("from", "the source of the route"),
        ("to", "the destination of the route"),
    ] {
        if !view.has(key) {
            super::super::super::schema::missing(view.at, &view.path, key, what, report);
        }
    }
    let (from, to) = (view.table("from")?, view.table("to")?);
    let letters_of = from.text("letters");
    let written = [&from, &to];
    let written = &written[usize::from(letters_of.is_some())..];
    for end in written {
        let named = ["weida", "listen", "broker", "socket"]
            .iter()
            .filter(|key| end.has(key));
        match named.count() {
            1 => {}
            0 => {
                let help = "`listen = \"NAME\"`, `broker = \"NAME\"`, `socket = \"NAME\"` or `weida = \"/path\"`";
                report.error("E031", end.at, &end.path, "this end names nothing", help);
                return None;
            }
            _ => {
                let message =
                    "an end is `listen`, `broker`, `socket` or `weida`, not several of them";
                let help = "keep one of them; the other end of the route is the other one";
                report.error("E031", end.at, &end.path, message, help);
                return None;
            }
        }
    }
    for end in written {
        let strange = socket::KEYS.iter().filter(|key| end.has(key));
        for key in strange.filter(|_| !end.has("socket")) {
            let message = format!("`{key}` belongs to the ZeroMQ end of a route");
            let help = "write it beside `socket`";
            report.error("E031", end.key_at(key), &end.key_path(key), message, help);
        }
        let broker = end.text("broker");
        // One that is refused for another reason may be a NATS server.
        let is_nats = |name: Text<'_>| {
            let broker = super::super::broker::named(brokers, name.text);
            broker.is_none_or(|it| it.nats().is_some())
        };
        let is_nats = broker.is_some_and(is_nats);
        let speaks = amqp::speaks(end, listen, brokers);
        // Both have queues.
        let shared = |key: &str| key == "queue";
        let known = |key: &str| is_nats || speaks.is_some() && shared(key);
        let strange = nats::keys().filter(|key| end.has(key) && !known(key));
        for key in strange {
            let message = format!("`{key}` belongs to the NATS end of a route");
            let help = "write it beside a `broker` with `protocol = \"nats\"`";
            report.error("E031", end.key_at(key), &end.key_path(key), message, help);
        }
        amqp::strange(end, speaks, |key| is_nats && shared(key), report);
    }
    if let Some(of) = letters_of {
        return letters::ends(of.text, &to, listen, brokers, report);
    }
    let ingress = match (from.has("weida"), to.has("weida")) {
        (false, true) => true,
        (true, false) => false,
        (true, true) => {
            let message = "both ends are weida: weida peers can talk to each other directly";
            let help = "remove the route, or give it an MQTT end: `listen = \"NAME\"`";
            report.error("E031", view.key_at("to"), &to.path, message, help);
            return None;
        }
        (false, false) => return across::ends(&from, &to, listen, brokers, report),
    };
    let joined = |pattern, weida, foreign| {
        let (weida, foreign) = (End::Weida(weida), End::Foreign(foreign));
        let (from, to) = match ingress {
            true => (foreign, weida),
            false => (weida, foreign),
        };
        Ends {
            pattern,
            sink_pattern: pattern,
            from,
            to,
        }
    };
    let (foreign_view, weida_view) = if ingress { (&from, &to) } else { (&to, &from) };
    let weida = weida(weida_view, ingress, listen, report);
    if foreign_view.has("socket") {
        pattern_beside_weida(foreign_view, report);
        let pattern = weida.as_ref().map(|(pattern, _)| *pattern);
        let foreign = socket::socket(foreign_view, pattern, listen, brokers, report);
        let (foreign, (pattern, weida)) = (foreign?, weida?);
        return Some(joined(pattern, weida, ForeignEnd::Zmq(foreign)));
    }
    if let Some(speaks) = amqp::speaks(foreign_view, listen, brokers) {
        pattern_beside_weida(foreign_view, report);
        let pattern = weida.as_ref().map(|(pattern, _)| *pattern);
        let foreign = amqp::end(foreign_view, speaks, ingress, pattern, report);
        let (foreign, (pattern, weida)) = (foreign?, weida?);
        return Some(joined(pattern, weida, foreign));
    }
    let (mut foreign, (pattern, weida)) = if foreign_view.has("broker") {
        let foreign = broker(foreign_view, ingress, brokers, report);
        let (foreign, weida) = (foreign?, weida?);
        speaks_requests(foreign_view, weida.0, &foreign, brokers, report);
        meets(foreign_view, weida.0, &foreign, report)?;
        (foreign, weida)
    } else {
        let foreign = mqtt(foreign_view, ingress, listen, report);
        (ForeignEnd::Mqtt(foreign?), weida?)
    };
    let reply = answer_word(foreign_view, &foreign, report);
    let reply = match (reply, pattern) {
        (reply, Pattern::Reply) => Some(reply.unwrap_or(ReplyMode::ResponseTopic)),
        (Some(_), _) => {
            let message = "`reply` belongs to a route from pattern \"reply\"";
            report.error(
                "E031",
                foreign_view.key_at("reply"),
                &foreign_view.key_path("reply"),
                message,
                "remove `reply`",
            );
            None
        }
        (None, _) => None,
    };
    answer(&mut foreign, reply);
    Some(joined(pattern, weida, foreign))
}

/// What `reply` says, in a word that this end has: whether there is an answer.
pub(super) fn answer_word(
    view: &View<'_>,
    end: &ForeignEnd,
    report: &mut Report,
) -> Option<ReplyMode> {
    let reply = view.text("reply")?;
    let words: &[&str] = match end {
        ForeignEnd::Mqtt(_) | ForeignEnd::Broker(_) => &["response-topic", "none"],
        ForeignEnd::Nats(end) => match end.place {
            NatsPlace::To(Target::Subject | Target::Ask(_)) => &["first", "many", "none"],
            NatsPlace::To(_) | NatsPlace::From(_) => &["none"],
        },
        // It has no such key, and has said so; or it has read it.
        ForeignEnd::Zmq(_)
        | ForeignEnd::Letters(_)
        | ForeignEnd::Queue(_)
        | ForeignEnd::Exchange(_)
        | ForeignEnd::Node(_)
        | ForeignEnd::Address(_) => return None,
    };
    if !words.contains(&reply.text) {
        // One that is none at all was told already.
        if [
            "response-topic",
            "first",
            "many",
            "direct",
            "exclusive",
            "dynamic",
        ]
        .contains(&reply.text)
        {
            let message = format!("`reply = {:?}` means nothing at this end", reply.text);
            let help = format!("one of: {}", words.join(", "));
            report.error("E008", reply.at, &view.key_path("reply"), message, help);
        }
        return None;
    }
    Some(match reply.text {
        "none" => ReplyMode::None,
        _ => ReplyMode::ResponseTopic,
    })
}

/// Whether an end that goes with messages only, or with requests only, has that on the other side.
fn meets(view: &View<'_>, weida: Pattern, end: &ForeignEnd, report: &mut Report) -> Option<()> {
    let asks = |pattern| matches!(pattern, Pattern::Request | Pattern::Reply);
    let needs = end.joins().filter(|joins| asks(*joins) != asks(weida));
    let Some(needs) = needs else { return Some(()) };
    let message = match asks(needs) {
        true => format!(
            "this end answers, and pattern \"{}\" doesn't ask",
            word(weida)
        ),
        false => format!(
            "this end brings messages, and pattern \"{}\" is for requests",
            word(weida)
        ),
    };
    let help = match asks(needs) {
        true => "pattern \"reply\" takes requests",
        false => "pattern \"push\" or \"publish\"",
    };
    report.error("E048", view.at, &view.path, message, help);
    None
}

/// Sets how a requester gets its answer from this end.
pub(super) fn answer(end: &mut ForeignEnd, reply: Option<ReplyMode>) {
    match end {
        ForeignEnd::Mqtt(end) => end.reply = reply,
        ForeignEnd::Broker(end) => end.reply = reply,
        // They know it themselves.
        ForeignEnd::Zmq(_)
        | ForeignEnd::Letters(_)
        | ForeignEnd::Queue(_)
        | ForeignEnd::Exchange(_)
        | ForeignEnd::Node(_)
        | ForeignEnd::Address(_) => {}
        ForeignEnd::Nats(end) => end.answer(reply),
    }
}

/// A request names where its answer goes, which MQTT 3.1.1 has no place for. `[mqtt 15 N9]`
pub(super) fn speaks_requests(
    view: &View<'_>,
    pattern: Pattern,
    end: &ForeignEnd,
    brokers: &[Broker],
    report: &mut Report,
) {
    let ForeignEnd::Broker(end) = end else {
        return;
    };
    let old = super::super::broker::named(brokers, &end.broker)
        .and_then(Broker::mqtt)
        .is_some_and(|client| client.version == VersionChoice::V311);
    if old && matches!(pattern, Pattern::Request | Pattern::Reply) {
        let message = format!(
            "pattern \"{}\" needs MQTT 5.0, and `{}` is spoken to in 3.1.1",
            word(pattern),
            end.broker
        );
        let help =
            "say `mqtt = { version = \"5\" }` in the broker, or use one-way routes".to_owned();
        report.error(
            "E031",
            view.key_at("broker"),
            &view.key_path("broker"),
            message,
            help,
        );
    }
}

/// The end that a broker is: what else stands there depends on what it speaks.
pub(super) fn broker(
    view: &View<'_>,
    ingress: bool,
    brokers: &[Broker],
    report: &mut Report,
) -> Option<ForeignEnd> {
    let name = view.text("broker")?;
    pattern_beside_weida(view, report);
    // One that is refused for another reason is not missing; its own finding is enough.
    match &super::super::broker::named(brokers, name.text)?.kind {
        BrokerKind::Mqtt(_) => mqtt_broker(view, ingress, report).map(ForeignEnd::Broker),
        BrokerKind::Nats(client) => nats::end(view, ingress, client, report).map(ForeignEnd::Nats),
        // Its ends are read elsewhere.
        BrokerKind::Amqp091(_) | BrokerKind::Amqp10(_) => None,
        BrokerKind::Zmq(_) => {
            name_it_as_socket(name, &view.key_path("broker"), report);
            None
        }
    }
}

fn mqtt_broker(view: &View<'_>, ingress: bool, report: &mut Report) -> Option<BrokerEnd> {
    let name = view.text("broker")?;
    let mut filter = None;
    if ingress {
        let text = view.need(
            "filter",
            "what is subscribed at the broker: `filter = \"plant/#\"`",
            report,
        )?;
        filter = Some(filter_of(text, &view.key_path("filter"), report)?);
    }
    let shared = view.text("shared");
    if let (Some(group), Some(filter)) = (shared, &filter)
        && (group.text.contains('/')
            || TopicFilter::parse(&format!("$share/{}/{filter}", group.text)).is_err())
    {
        let message = format!("{:?} is no name of a share", group.text);
        let help = "1 to 64 bytes without `/`, `+` and `#`";
        report.error("E035", group.at, &view.key_path("shared"), message, help);
    }
    Some(BrokerEnd {
        broker: super::super::broker::name(name.text),
        filter,
        shared: shared.map(|it| it.text.to_owned()),
        qos: view.int("qos").unwrap_or(1),
        retain: view.bool("retain").unwrap_or(false),
        reply: None,
    })
}

fn name_it_as_socket(name: Text<'_>, path: &str, report: &mut Report) {
    let message = format!("`{}` is a ZeroMQ socket", name.text);
    let help = format!("`socket = \"{}\"`", name.text);
    report.error("E031", name.at, path, message, help);
}

pub(super) fn pattern_beside_weida(view: &View<'_>, report: &mut Report) {
    if view.has("pattern") {
        let message = "`pattern` belongs to the weida end of a route";
        report.error(
            "E031",
            view.key_at("pattern"),
            &view.key_path("pattern"),
            message,
            "write it beside `weida`",
        );
    }
}

/// A filter that a source may have.
fn filter_of(text: Text<'_>, path: &str, report: &mut Report) -> Option<String> {
    if text.text.starts_with("$share/") {
        let message =
            "a share stands beside the filter of a broker, and has no meaning at a listener";
        let help = "the filter alone; for a broker: `shared = \"GROUP\"`";
        report.error("E042", text.at, path, message, help);
        return None;
    }
    if let Err(reason) = mqtt_filter(text.text) {
        let message = format!("{:?} is no MQTT filter: {reason}", text.text);
        let help = "levels between `/`: `+` is one whole level, a last `#` the rest";
        report.error("E035", text.at, path, message, help);
        return None;
    }
    Some(text.text.to_owned())
}

pub(super) fn mqtt(
    view: &View<'_>,
    ingress: bool,
    listen: &[Built],
    report: &mut Report,
) -> Option<MqttEnd> {
    let name = view.text("listen")?;
    let path = view.key_path("listen");
    let listener = listen
        .iter()
        .find(|it| *it.listen.name == *name.text)
        .map(|it| &it.listen.kind);
    let retain = view.bool("retain").unwrap_or(false);
    match listener {
        None => return None,
        Some(ListenKind::Weida(_)) => {
            let message = format!("`{}` is a weida listener", name.text);
            let help = "a weida end is a path or a URL: `weida = \"/path\"`".to_owned();
            report.error("E031", name.at, &path, message, help);
            return None;
        }
        Some(ListenKind::Zmq(_)) => {
            name_it_as_socket(name, &path, report);
            return None;
        }
        // Its ends are read elsewhere.
        Some(ListenKind::Amqp(_)) => return None,
        Some(ListenKind::Mqtt(mqtt)) if retain && !mqtt.retain => {
            let message = format!("`{}` has no retained messages", name.text);
            let help = "remove `retain` here, or `mqtt.retain = false` there".to_owned();
            report.error(
                "E031",
                view.at("retain"),
                &view.key_path("retain"),
                message,
                help,
            );
        }
        Some(ListenKind::Mqtt(_)) => {}
    }
    pattern_beside_weida(view, report);
    if view.has("shared") {
        let message = "`shared` belongs to a route from a `broker`";
        let path = view.key_path("shared");
        report.error(
            "E031",
            view.key_at("shared"),
            &path,
            message,
            "remove `shared`",
        );
    }
    let mut filter = None;
    if ingress {
        let text = view.need(
            "filter",
            "the MQTT filter of this source: `filter = \"plant/#\"`",
            report,
        )?;
        filter = Some(filter_of(text, &view.key_path("filter"), report)?);
    }
    Some(MqttEnd {
        listen: Arc::from(name.text),
        filter,
        // From clients it is a cap, to them a choice.
        qos: view.int("qos").unwrap_or(if ingress { 2 } else { 1 }),
        retain,
        reply: None,
    })
}

pub(super) fn weida(
    view: &View<'_>,
    ingress: bool,
    listen: &[Built],
    report: &mut Report,
) -> Option<(Pattern, WeidaEnd)> {
    let choices = if ingress {
        "publish, push or request"
    } else {
        "subscribe, pull or reply"
    };
    let pattern = match view.need("pattern", choices, report)?.text {
        "publish" => Pattern::Publish,
        "push" => Pattern::Push,
        "request" => Pattern::Request,
        "subscribe" => Pattern::Subscribe,
        "pull" => Pattern::Pull,
        "reply" => Pattern::Reply,
        _ => return None,
    };
    for key in ["qos", "retain"].into_iter().filter(|key| view.has(key)) {
        let message = format!("`{key}` belongs to the MQTT end of a route");
        let help = "write it beside `listen`".to_owned();
        report.error("E031", view.key_at(key), &view.key_path(key), message, help);
    }
    let text = view.text("weida")?;
    let path = view.key_path("weida");
    let binds = matches!(pattern, Pattern::Publish | Pattern::Pull | Pattern::Reply);
    if text.text.contains(['{', '}']) {
        let help = "the name of a message travels as its topic: use `topic`".to_owned();
        report.error("E036", text.at, &path, "a path is never a template", help);
        return None;
    }
    if text.text.starts_with('/') != binds
        && (text.text.starts_with('/') || text.text.contains("://"))
    {
        return form(text, pattern, binds, &path, report);
    }
    if binds {
        bound(view, text, pattern, listen, report)
    } else {
        dialled(view, text, pattern, report)
    }
}

/// A path where a URL belongs, or the other way round. `[reconciled R3]`
fn form(
    text: Text<'_>,
    pattern: Pattern,
    binds: bool,
    path: &str,
    report: &mut Report,
) -> Option<(Pattern, WeidaEnd)> {
    let (message, help) = if binds {
        (
            format!(
                "pattern \"{}\" binds a path here, this is a URL",
                word(pattern)
            ),
            match pattern {
                Pattern::Publish => {
                    "write the path alone; to dial a peer use \"push\" or \"request\""
                }
                _ => "write the path alone; to dial a publisher use \"subscribe\"",
            },
        )
    } else {
        (
            format!("pattern \"{}\" dials a URL, this is a path", word(pattern)),
            match pattern {
                Pattern::Subscribe => {
                    "write `weida://HOST:PORT/path`; to be dialled use \"pull\" or \"reply\""
                }
                _ => "write `weida://HOST:PORT/path`; to be dialled use \"publish\"",
            },
        )
    };
    report.error("E032", text.at, path, message, help.to_owned());
    None
}

fn bound(
    view: &View<'_>,
    text: Text<'_>,
    pattern: Pattern,
    listen: &[Built],
    report: &mut Report,
) -> Option<(Pattern, WeidaEnd)> {
    let key = view.key_path("weida");
    let path = match EndpointPath::new(text.text.to_owned()) {
        Ok(path) => path,
        Err(error) => {
            let help = "a path starts with `/`: `weida = \"/mqtt\"`".to_owned();
            report.error(
                "E032",
                text.at,
                &key,
                format!("{:?} is no path: {error}", text.text),
                help,
            );
            return None;
        }
    };
    // With a mistake in a listener it may only look so: that one is to be mended first.
    if !report.has_errors_in("listen")
        && !listen
            .iter()
            .any(|it| matches!(it.listen.kind, ListenKind::Weida(_)))
    {
        let help = "add `[[listen]]` with `protocol = \"weida\"`".to_owned();
        let message = format!(
            "{} is bound on no listener: there is no weida one",
            text.text
        );
        report.error("E033", text.at, &key, message, help);
    }
    if view.has("filter") {
        let message = format!("`filter` has no meaning with pattern \"{}\"", word(pattern));
        let help = "filter by `where`, or dial a publisher with \"subscribe\"".to_owned();
        report.error(
            "E031",
            view.key_at("filter"),
            &view.key_path("filter"),
            message,
            help,
        );
    }
    Some((pattern, WeidaEnd::Bind { path }))
}

fn dialled(
    view: &View<'_>,
    text: Text<'_>,
    pattern: Pattern,
    report: &mut Report,
) -> Option<(Pattern, WeidaEnd)> {
    let key = view.key_path("weida");
    let scheme = text.text.split("://").next().unwrap_or_default();
    if text.text.contains("://") && scheme != weida_core::SCHEME {
        let known = ["weida+unix", "weida+inproc", "unix", "inproc"].contains(&scheme)
            || scheme == weida_core::SCHEME_UNIX
            || scheme == weida_core::SCHEME_INPROC;
        let (code, what) = if known {
            ("E004", "is not available in this version")
        } else {
            ("E032", "is no weida scheme")
        };
        let help = "`weida://HOST:PORT/path`".to_owned();
        report.error(
            code,
            text.at,
            &key,
            format!("the scheme `{scheme}` {what}"),
            help,
        );
        return None;
    }
    let address = match EndpointAddr::parse(text.text) {
        Ok(address) => address,
        Err(error) => {
            let help = "`weida://HOST:PORT/path` or `weida://sha256:HEX@HOST:PORT/path`".to_owned();
            // Most of these errors quote what was written.
            let mut message = error.to_string();
            if !message.contains(text.text) {
                message = format!("{:?} is no address: {message}", text.text);
            }
            report.error("E032", text.at, &key, message, help);
            return None;
        }
    };
    let mut filter = Filter::new("#").ok()?;
    if let Some(wanted) = view.text("filter") {
        if pattern == Pattern::Subscribe {
            match Filter::new(wanted.text.to_owned()) {
                Ok(good) => filter = good,
                Err(error) => {
                    let message = format!("{:?} is no weida filter: {error}", wanted.text);
                    let help = "`.` separates, `*` is one segment, a last `#` the rest".to_owned();
                    report.error("E035", wanted.at, &view.key_path("filter"), message, help);
                }
            }
        } else {
            let message = format!("`filter` has no meaning with pattern \"{}\"", word(pattern));
            report.error(
                "E031",
                view.key_at("filter"),
                &view.key_path("filter"),
                message,
                "the MQTT end of the route filters, and `where` does",
            );
        }
    }
    Some((pattern, WeidaEnd::Dial { address, filter }))
}

/// A dialled peer is accepted by the key in its address or by an entry of `identity.trust`; with neither, every dial ends
/// as `untrusted`, for ever.
pub(in super::super) fn provable(root: &View<'_>, report: &mut Report) {
    if !root.table_or_empty("identity").list("trust").is_empty() {
        return;
    }
    let routes = root.tables("route");
    let ends = routes
        .iter()
        .flat_map(|it| [it.table("from"), it.table("to")])
        .flatten();
    for end in ends {
        let Some(text) = end.text("weida") else {
            continue;
        };
        let Ok(address) = EndpointAddr::parse(text.text) else {
            continue;
        };
        if address.peer.is_none() {
            let message = format!(
                "{:?} can never be reached: it names no key, and `identity.trust` is empty",
                text.text
            );
            let named = text.text.replacen("://", "://sha256:HEX@", 1);
            let help = format!(
                "the peer's fingerprint in the address, `{named}`, or an entry of `identity.trust`"
            );
            report.error("E081", text.at, &end.key_path("weida"), message, help);
        }
    }
}

/// What the template of the destination's name is called there.
pub(super) fn name_key(to: &View<'_>) -> &'static str {
    match to.has("subject") {
        true => "subject",
        false if to.has("exchange") => "routing_key",
        false => "topic",
    }
}

/// The topic template of the destination, checked against what the source can fill in.
pub(super) fn template(
    view: &View<'_>,
    ends: &Ends,
    listen: &[Built],
    tenant: Option<&str>,
    report: &mut Report,
) -> Option<Template> {
    let to = view.table("to")?;
    let key = name_key(&to);
    let text = to.text(key);
    let (at, path) = (to.at(key), to.key_path(key));
    let written = text.map_or("{topic}", |it| it.text);
    if written.is_empty() {
        let help = format!("leave `{key}` out for the name of the source");
        report.error("E036", at, &path, "an empty template names nothing", help);
        return None;
    }
    let space = ends.to.foreign().map_or(&WEIDA, ForeignEnd::space);
    let template = match Template::parse(&of_tenant(written, tenant, space), space) {
        Ok(template) => template,
        Err(error) => {
            let help = "`{topic}`, `{1}`, `{rest}`, `{user}`, `{meta.NAME}` between literal text"
                .to_owned();
            report.error(
                "E036",
                at,
                &path,
                format!("{written:?} is no template: {error}"),
                help,
            );
            return None;
        }
    };
    if let Some(problem) = unfillable(&template, ends, listen) {
        let message = format!("{written:?} can never be filled in: {problem}");
        let help = "use what the source has: `{topic}` is its whole name, `{1}` its first one-segment wildcard, `{rest}` a last wildcard for the rest, `{user}` a login";
        report.error("E036", at, &path, message, help);
        return None;
    }
    Some(template)
}

/// The same template with the name of the route's tenant in it.
pub(super) fn of_tenant(written: &str, tenant: Option<&str>, space: &Space) -> String {
    let Some(tenant) = tenant else {
        return written.to_owned();
    };
    let mut spelled = String::new();
    space.encode(tenant, &mut spelled);
    written.replace("{tenant}", &spelled)
}

/// Why a template has nothing to read for one of its placeholders.
pub(super) fn unfillable(template: &Template, ends: &Ends, listen: &[Built]) -> Option<String> {
    if template.uses_tenant() {
        return Some("`{tenant}`: the route has none".to_owned());
    }
    let (source, filter) = ends.source_filter();
    match template.check_source(source, filter) {
        Err(error) => Some(error.to_string()),
        Ok(()) if !template.uses_user() => None,
        Ok(()) => match &ends.from {
            End::Weida(_) => Some("`{user}`: nobody logs in at a weida source".to_owned()),
            End::Foreign(ForeignEnd::Letters(_)) => {
                Some("`{user}`: a dead letter has no login any more".to_owned())
            }
            End::Foreign(
                ForeignEnd::Mqtt(MqttEnd { listen: name, .. })
                | ForeignEnd::Zmq(ZmqEnd { socket: name, .. })
                | ForeignEnd::Address(AddressEnd { listen: name, .. }),
            ) => nobody_logs_in(name, listen)
                .then(|| format!("`{{user}}`: nobody logs in at `{name}`")),
            End::Foreign(
                ForeignEnd::Broker(BrokerEnd { broker, .. })
                | ForeignEnd::Nats(NatsEnd { broker, .. })
                | ForeignEnd::Queue(QueueEnd { broker, .. })
                | ForeignEnd::Exchange(ExchangeEnd { broker, .. })
                | ForeignEnd::Node(NodeEnd { broker, .. }),
            ) => Some(format!("`{{user}}`: `{broker}` doesn't say who published")),
        },
    }
}

fn nobody_logs_in(listener: &str, listen: &[Built]) -> bool {
    let listener = listen.iter().find(|it| *it.listen.name == *listener);
    // One that is no listener is dialled, and we log in there.
    listener.is_none_or(|it| match &it.listen.kind {
        ListenKind::Mqtt(mqtt) => {
            matches!(*mqtt.auth, [AuthMethod::Anonymous | AuthMethod::UnixPeer])
        }
        ListenKind::Zmq(zmq) => !matches!(zmq.auth, ZmqAuth::Plain),
        ListenKind::Amqp(amqp) => !amqp.auth.contains(&AuthMethod::Password),
        ListenKind::Weida(_) => false,
    })
}

/// The word of a pattern in the file.
pub(super) fn word(pattern: Pattern) -> &'static str {
    match pattern {
        Pattern::Publish => "publish",
        Pattern::Push => "push",
        Pattern::Request => "request",
        Pattern::Subscribe => "subscribe",
        Pattern::Pull => "pull",
        Pattern::Reply => "reply",
    }
}

/// Whether the text is an MQTT filter. `[MQTT5 4.7]`
pub(in super::super) fn mqtt_filter(text: &str) -> Result<(), &'static str> {
    if text.is_empty() {
        return Err("it is empty");
    }
    if text.len() > 65_535 {
        return Err("it is longer than 65 535 bytes");
    }
    if text.contains('\0') {
        return Err("it contains NUL");
    }
    let mut levels = text.split('/').peekable();
    while let Some(level) = levels.next() {
        if level == "#" && levels.peek().is_some() {
            return Err("`#` stands only at the end");
        }
        if level.len() > 1 && level.contains(['#', '+']) {
            return Err("a wildcard is a whole level");
        }
    }
    // The codec has the last word: what it would refuse from a client must not stand in a file.
    TopicFilter::parse(text)
        .map(drop)
        .map_err(|_| "no client could send it")
}
