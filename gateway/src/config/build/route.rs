//! `[[route]]`: two ends, what they can promise each other, and the bounds in between. `[gateway.md 2.3, 8]`

mod across;
mod amqp;
mod ends;
mod flow;
mod keep;
mod letters;
mod nats;
mod promise;
mod socket;
mod stack;

use std::sync::Arc;

use weida_bridge::{Route, RouteId};

use super::super::report::{Report, nearest};
use super::super::tree::Origin;
use super::super::valid::{
    Broker, End, ForeignEnd, Limits, ListenKind, RouteConfig, Unroutable, WeidaEnd, WeidaListen,
};
use super::listen::Built;
use super::view::View;
use super::{graph, tenant};

use self::ends::Ends;

pub(super) use ends::{mqtt_filter, provable};
pub(super) use keep::store as kept;

/// A route and where it stands.
#[derive(Debug, Clone)]
pub(super) struct BuiltRoute {
    pub(super) config: RouteConfig,
    pub(super) at: Origin,
    pub(super) path: String,
    pub(super) allow_cycle: bool,
    /// The topic template as written.
    pub(super) template: String,
}

pub(super) fn routes(
    root: &View<'_>,
    listen: &[Built],
    brokers: &[Broker],
    limits: &Limits,
    report: &mut Report,
) -> Vec<BuiltRoute> {
    let mut taken = Vec::new();
    let mut built = Vec::new();
    let views = root.tables("route");
    for view in &views {
        let name = view.name("route", &mut taken, report);
        built.extend(route(view, name, listen, brokers, limits, report));
    }
    let letters = views.iter().filter_map(|it| letters::table(it, &built));
    for (table, at, path) in &letters.collect::<Vec<_>>() {
        let view = View::new(table, at, path.clone());
        let name = view.name("route", &mut taken, report);
        built.extend(route(&view, name, listen, brokers, limits, report));
    }
    shared_paths(&built, report);
    socket::shared_sockets(&built, report);
    companions(&built, listen, report);
    built
}

fn route(
    view: &View<'_>,
    name: Option<Arc<str>>,
    listen: &[Built],
    brokers: &[Broker],
    limits: &Limits,
    report: &mut Report,
) -> Option<BuiltRoute> {
    let ends = ends::ends(view, listen, brokers, report);
    let tenant = ends
        .as_ref()
        .and_then(|ends| tenant::of_route(view, [&ends.from, &ends.to], listen, report));
    let template_text = view.table("to").and_then(|to| to.text(ends::name_key(&to)));
    let template = template_text.map_or("{topic}", |it| it.text).to_owned();
    let topic = ends
        .as_ref()
        .and_then(|ends| ends::template(view, ends, listen, tenant.as_deref(), report));
    let promise = ends
        .as_ref()
        .and_then(|ends| promise::promise(view, ends, brokers, report));
    let delivery = promise.map(|promise| promise.delivery);
    let stack = stack::stack(view, ends.as_ref(), delivery, report);
    let (ends, topic, promise) = (ends?, topic?, promise?);
    let on_unroutable = stack::on_unroutable(view, &ends, promise.delivery);
    if on_unroutable == Unroutable::Filter {
        stack::without_effect(view, &ends, report);
    }
    let dead_letter = keep::dead_letter(view, &ends, promise, report);
    let timeout = view
        .duration("timeout")
        .or_else(|| promise.default_timeout(&ends));
    let flow = flow::flow(view, &ends, listen, tenant.as_deref(), report);
    let (source_syntax, filter) = ends.source_filter();
    let route = Route {
        id: RouteId::new(&name?),
        is_request: ends.is_request(),
        source_syntax,
        filter: filter.to_owned(),
        tenant,
        nats_names: nats_names(view, &ends, report),
        delivery: promise.delivery,
        ack_on: promise.ack_on,
        topic,
        labels: view.bool("labels").unwrap_or(false),
        retain: stack::retain(view),
        max_message_bytes: view
            .bytes("max_message_bytes")
            .unwrap_or(limits.max_message_bytes),
        timeout,
        loss: promise.losses(&ends, stack.overflow),
    };
    let config = RouteConfig {
        route,
        pattern: ends.pattern,
        delivery_limit: promise.limit,
        accepts_loss: promise.accepts_loss,
        source_location: graph::location(&ends.from, listen, brokers),
        sink_location: graph::location(&ends.to, listen, brokers),
        // A broker's responders may be slow, so their attempts are limited only on request.
        limits_request_attempts: view.has("attempt_timeout")
            || (ends.to.weida().is_some() && !ends.has_zmq()),
        source_is_queue: ends.source_is_queue(),
        from: ends.from,
        to: ends.to,
        conditions: stack.conditions,
        transform: stack.transform,
        overflow: stack.overflow,
        attempt_timeout: stack.attempt_timeout,
        in_flight: view.int("in_flight").unwrap_or(256),
        buffer: stack.buffer,
        retry: stack.retry,
        max_pending_replies: view.int("max_pending_replies").unwrap_or(4096),
        idempotent: view.bool("idempotent").unwrap_or(false),
        max_hops: view.int("max_hops").unwrap_or(8),
        dead_letter,
        on_unroutable,
        sets_on_unroutable: view.has("on_unroutable"),
        flow,
        max_topic_bytes: limits.max_topic_bytes,
    };
    Some(BuiltRoute {
        config,
        at: view.at.clone(),
        path: view.path.clone(),
        allow_cycle: view.bool("allow_cycle").unwrap_or(false),
        template,
    })
}

/// Whether names are spelled as nats-server does; that concerns one MQTT end.
fn nats_names(view: &View<'_>, ends: &Ends, report: &mut Report) -> bool {
    let Some(text) = view.text("names").filter(|it| it.text == "nats-server") else {
        return false;
    };
    let is_mqtt = |end: &End| {
        let foreign = end.foreign();
        foreign.is_some_and(|end| matches!(end, ForeignEnd::Mqtt(_) | ForeignEnd::Broker(_)))
    };
    let fits = is_mqtt(&ends.from) != is_mqtt(&ends.to);
    if !fits {
        let message = "`names` says how MQTT topics are spelled on the other side of a route";
        let help = "remove it: one end of the route has to be MQTT, and the other one not";
        report.error("E031", text.at, &view.key_path("names"), message, help);
    }
    fits
}

/// What peers ask at a companion path is answered there and goes to no route.
fn companions(built: &[BuiltRoute], listen: &[Built], report: &mut Report) {
    for listener in listen {
        let ListenKind::Weida(WeidaListen {
            companion: Some(companion),
            ..
        }) = &listener.listen.kind
        else {
            continue;
        };
        let binds = |it: &&BuiltRoute| matches!(it.config.weida(), Some(WeidaEnd::Bind { path }) if path == companion);
        if let Some(route) = built.iter().find(binds) {
            let message = format!(
                "{} is the companion path of `{}`",
                companion.as_str(),
                listener.listen.name
            );
            let help = "choose another path for one of them";
            report.error("E034", &route.at, &route.path, message, help);
        }
    }
}

/// One pattern per bound path; pull and reply have one taker each, publish may be shared. `[gateway.md 2.3]`
fn shared_paths(built: &[BuiltRoute], report: &mut Report) {
    use super::super::valid::WeidaEnd::Bind;
    use weida_bridge::Pattern;

    for (index, second) in built.iter().enumerate() {
        let Some(Bind { path }) = second.config.weida() else {
            continue;
        };
        let binds = |it: &&BuiltRoute| matches!(it.config.weida(), Some(Bind { path: other }) if other == path);
        let first = built[..index].iter().find(binds);
        let Some(first) = first else { continue };
        let (one, other) = (first.config.pattern, second.config.pattern);
        let (first_id, path) = (first.config.route.id.as_str(), path.as_str());
        if one != other {
            let message = format!("{path} is bound by route `{first_id}` with another pattern");
            let help = "one path has one pattern: choose another path".to_owned();
            report.error("E034", &second.at, &second.path, message, help);
        } else if one != Pattern::Publish {
            let message = format!("{path} is taken by route `{first_id}` already");
            let help =
                "a pushed message or a request goes to one route: choose another path".to_owned();
            report.error("E034", &second.at, &second.path, message, help);
        }
    }
}

/// Every `listen` of a route or grant names a listener of the file. A listener that is refused for another reason is
/// not missing: its own finding is enough.
pub(super) fn references(root: &View<'_>, report: &mut Report) {
    let listeners = root.tables("listen");
    let known: Vec<&str> = listeners
        .iter()
        .filter_map(|it| it.text("name"))
        .map(|it| it.text)
        .collect();
    let routes = root.tables("route");
    let ends = routes.iter().flat_map(View::ends);
    for view in ends.chain(root.tables("grant")) {
        let Some(name) = view.text("listen").filter(|it| !known.contains(&it.text)) else {
            continue;
        };
        let help = match nearest(name.text, known.iter().copied()) {
            Some(near) => format!("did you mean `{near}`?"),
            None if known.is_empty() => "there is no `[[listen]]`".to_owned(),
            None => format!("there are: {}", known.join(", ")),
        };
        let message = format!("there is no listener `{}`", name.text);
        report.error("E030", name.at, &view.key_path("listen"), message, help);
    }
}
