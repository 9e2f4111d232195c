//! Formats what `check` prints for the routes: a line for each, and then their guarantees and where
//! their messages wait. A statement is printed once, with the routes to which it applies.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use weida_engine::adapter::{Flow, OwnPath, RouteSpec, SinkOrder};
use weida_engine::engine::{Lifetime, Ordering, Overflow, Spooling};
use weida_engine::{AckOn, DeliveryClass};

use super::statements::Statements;
use crate::cli::screen::Screen;
use crate::cli::status::{ENDS_TITLE, ends};
use crate::config::{Config, StoreEngine, StoreSettings};
use crate::monitor::{advice, approximate_size};
use crate::plan::{OuterGuarantees, REPLY_SUFFIX, ReaderClass, RouteConfig, SUMMARY_SUFFIX};
use crate::storage::log::spool_capacity;

/// Describes `routes`, which belong to `config`. Returns `None` if there are none.
pub(in crate::cli) fn describe_routes(config: &Config, routes: &[RouteConfig]) -> Option<String> {
    if routes.is_empty() {
        return None;
    }
    let outer = OuterGuarantees::new(&config.routes);
    let has_weida_listener =
        (config.listeners()).any(|listener| listener.adapter.end_key.is_some());
    let mut by_class = HashMap::new();
    let mut deliveries = Statements::default();
    let mut orders = Statements::default();
    let mut outages = Statements::default();
    for (index, route) in routes.iter().enumerate() {
        let class = outer.class(route);
        let from_outer_sources = by_class
            .entry(class)
            .or_insert_with(|| through_path(route, class, &outer));
        deliveries.add(index, delivery(route));
        deliveries.add(index, from_outer_sources.iter().cloned());
        let may_reach_peers = may_reach_peers(route, has_weida_listener);
        orders.add(index, [ordering(route, may_reach_peers)]);
        outages.add(index, [outage(route, &config.store)]);
        outages.add(index, time_limit(route));
    }
    let screen = Screen::stdout();
    let names = Vec::from_iter(routes.iter().map(|config| config.route.name.as_str()));
    let rows = routes.iter().map(|config| {
        [
            config.route.name.to_string(),
            config.route.delivery().to_string(),
            ends(&config.source_summary(), &config.destination_summary()),
        ]
    });
    let sections = [
        screen.table(["ROUTE", "DELIVERY", ENDS_TITLE], rows),
        deliveries.render(screen, "Delivery", &names),
        orders.render(screen, "Order", &names),
        outages.render(screen, "During an outage", &names),
    ];
    Some(sections.join("\n\n"))
}

/// Returns one line for each guarantee that `reader` gives to the messages of some outer sources.
fn through_path(
    reader: &RouteConfig,
    class: ReaderClass,
    outer: &OuterGuarantees<'_>,
) -> Vec<String> {
    let Some(path) = reader.source.own_path.and(reader.source.address.as_ref()) else {
        return Vec::new();
    };
    let mut sources = BTreeMap::<String, BTreeSet<String>>::new();
    for (entry, limit) in outer.of(class) {
        let delivery = match (limit, entry.source.origin.acks.reason()) {
            (Some(reason), _) => format!("at-most-once ({reason})"),
            (None, Some(reason)) => format!("at-least-once after a message has arrived ({reason})"),
            (None, None) => "at-least-once".to_owned(),
        };
        let end = match (&entry.from, &entry.source.address) {
            _ if entry.is_peer_writer() => "peers".to_owned(),
            (Some(from), Some(address)) => format!("{} {address}", from.adapter.protocol),
            (Some(from), None) => format!("{} {}", from.adapter.role.as_str(), from.instance),
            (None, _) => format!("route {}", entry.route.name),
        };
        sources.entry(delivery).or_default().insert(end);
    }
    let line = |(delivery, ends)| {
        let ends = Vec::from_iter::<BTreeSet<String>>(ends).join(", ");
        format!("from {ends} through {path}: {delivery}")
    };
    sources.into_iter().map(line).collect()
}

fn outage(spec: &RouteConfig, store: &StoreSettings) -> String {
    let is_carrier = spec.is_carrier();
    let settings = &spec.settings;
    if spec.route.is_request {
        return "requests fail after their timeout".to_owned();
    }
    if spec.summary.is_some() {
        return "the route continues to summarize".to_owned();
    }
    if spec.sink.handover.is_fan_out() {
        return "a subscriber that is away misses messages".to_owned();
    }
    if settings.tick_period.is_some() {
        return "each tick is retried until the next one is due, and then expires".to_owned();
    }
    if settings.drains_source {
        return "the route takes every message, so that its timeout applies; only the source's own \
                time to live covers a pause or a stopped gateway"
            .to_owned();
    }
    if spec.sink.has_readers() {
        return "messages wait in each route that reads the path; an offline peer misses them"
            .to_owned();
    }
    let is_reader = spec.source.own_path == Some(OwnPath::Published);
    let spool = || {
        let place = match store.engine {
            StoreEngine::Log if is_in_memory(&store.path) => "on tmpfs, which a reboot erases",
            StoreEngine::Log => "on disk",
            StoreEngine::Memory => "in memory",
        };
        let size = approximate_size(spool_capacity(store));
        format!("messages wait in the spool {place} (up to {size} for all routes)")
    };
    if settings.spool.when == Spooling::InOutage {
        return spool();
    }
    let may_spool = settings.spool.takes_late();
    if let Some(note) = spec.source.texts.outage_note
        && !may_spool
        && spec.route.delivery() == DeliveryClass::AtLeastOnce
    {
        return note.to_owned();
    }
    let buffer = approximate_size(settings.buffer_bytes as u64);
    let holds_up_writers = spec.source.origin.acks.is_yes() || settings.spools_only_copies;
    let then = match settings.overflow {
        Overflow::Spill => return spool(),
        Overflow::Block if may_spool && (settings.plan.keeps_unacknowledged() || is_carrier) => {
            return spool();
        }
        Overflow::Block if settings.spool.takes_late() => {
            return format!("{}, and those at QoS 0 in memory (up to {buffer})", spool());
        }
        Overflow::Block
            if is_reader && spec.spools_for_other_readers && spec.source.origin.acks.is_yes() =>
        {
            return "messages wait at the source, or in the spool if they would hold up another \
                    reader of the path"
                .to_owned();
        }
        Overflow::Block if is_reader && !spec.accepts_loss() && holds_up_writers => {
            "then the path's writers and its other readers wait too"
        }
        Overflow::Block if is_reader => "further ones are dropped",
        Overflow::Block if settings.source_is_queue => {
            return "messages wait at the source, up to its own limits".to_owned();
        }
        Overflow::Block => "the source has to keep the rest, and may discard them",
        Overflow::Reject => "further ones are rejected",
        Overflow::DropNewest => "further ones are dropped",
        Overflow::DropOldest => "then the oldest are dropped",
    };
    let count = settings.buffer_messages;
    format!("up to {count} messages ({buffer}) wait in memory; {then}")
}

/// Describes how long messages wait, if the route limits that.
fn time_limit(route: &RouteConfig) -> Option<String> {
    let origin = &route.source.origin;
    let may_get_qos_0 = origin.flow.needs_prompt_acks()
        || origin.flow == Flow::Unpaced
        || origin.has_impatient_part;
    match route.settings.lifetime {
        _ if route.route.is_request => None,
        Lifetime::Timeout(timeout) => Some(format!(
            "a message waits at most {}, the route's `timeout`",
            humantime::format_duration(timeout)
        )),
        Lifetime::ShortUnless(retain_headers)
            if may_get_qos_0
                && route.summaries_of().is_none()
                && !route.settings.plan.keeps_unacknowledged() =>
        {
            let mut text =
                "QoS 0 and other unacknowledged messages expire after a minute".to_owned();
            if !retain_headers.is_empty() {
                text += ", unless they are retained";
            }
            if advice::can_spill(route) && !route.accepts_loss() {
                text += "; `overflow = \"spill\"` keeps them";
            }
            Some(text)
        }
        Lifetime::ShortUnless(_) | Lifetime::Unlimited => None,
    }
}

/// Returns whether `path` is, or will be, on a file system in memory.
fn is_in_memory(path: &Path) -> bool {
    const TMPFS_MAGIC: i128 = 0x0102_1994;

    let path = std::path::absolute(path).unwrap_or_default();
    let mount = path
        .ancestors()
        .find_map(|folder| rustix::fs::statfs(folder).ok());
    mount.is_some_and(|mount| i128::from(mount.f_type) == TMPFS_MAGIC)
}

/// Returns whether the destination is a weida peer, or a path that a weida listener serves.
fn may_reach_peers(route: &RouteConfig, has_weida_listener: bool) -> bool {
    let is_path = (route.weida_address.iter()).any(|address| address.starts_with('/'));
    route.is_to_peer() && (!is_path || has_weida_listener)
}

/// Returns the statements about the delivery guarantee of a route.
fn delivery(config: &RouteConfig) -> Vec<String> {
    let spec = &config.spec;
    let mut statements = vec![match spec.route.delivery() {
        DeliveryClass::AtMostOnce => format!(
            "at-most-once ({})",
            config.delivery_limit.unwrap_or("as configured")
        ),
        DeliveryClass::AtLeastOnce => match spec.source.origin.acks.reason() {
            Some(reason) => format!("at-least-once after a message has arrived ({reason})"),
            None if is_spooled_when_late(spec) && !spec.route.is_request => format!(
                "the source is acknowledged after {}, or after it is spooled",
                ack_event(config)
            ),
            None => format!("the source is acknowledged after {}", ack_event(config)),
        },
    }];
    // A temporary queue without a binding is a `Flow::Queue`, but the broker deletes it too.
    let mut losses = spec.source.texts.losses.iter();
    let is_temporary = spec.source.origin.flow == Flow::TemporaryQueue;
    if is_temporary || losses.any(|loss| loss.name == "temporary-queue") {
        statements.push("messages published while the gateway is disconnected are missed".into());
    }
    let mut losses = spec.route.losses.iter();
    let shown = losses.find(|loss| ["replies-only", "unrouted"].contains(&loss.name));
    statements.extend(shown.map(|loss| loss.detail.to_string()));
    let is_subscribed = spec.source_route().delivery() == DeliveryClass::AtLeastOnce;
    if is_subscribed && !spec.route.is_request {
        statements.extend(spec.source.texts.subscription_note.map(str::to_owned));
    }
    if spec.settings.forwards_replies {
        statements.push(format!(
            "replies continue on the route NAME{REPLY_SUFFIX}; a call can repeat after a failure"
        ));
    }
    if config.summary.is_some() {
        statements.push(format!(
            "summaries continue on the route NAME{SUMMARY_SUFFIX}"
        ));
    }
    if config.waits_for_replies {
        let window = spec.settings.max_in_flight;
        statements.push(format!(
            "no call starts while {window} replies are undelivered"
        ));
    }
    statements
}

fn is_spooled_when_late(spec: &RouteSpec) -> bool {
    !spec.sink.has_readers() && spec.settings.spool.when == Spooling::WhenLate
}

fn ack_event(spec: &RouteConfig) -> &'static str {
    match spec.route.ack_on {
        _ if spec.settings.spool.when == Spooling::Always => {
            "the message is in the gateway's spool"
        }
        _ if spec.summary.is_some() => "totals that include the reading are synced",
        _ if spec.sink.has_readers() => "each reader has delivered or spooled the message",
        AckOn::Sent => "the message is sent",
        AckOn::Receipt => "the destination confirms the message",
        AckOn::Accepted => "the destination accepts the message",
        AckOn::Stored => "the destination stores the message",
        AckOn::Processed => "a consumer has processed the message",
        AckOn::Reply => "the reply arrives",
    }
}

fn ordering(config: &RouteConfig, may_reach_peers: bool) -> String {
    let spec = &config.spec;
    let scope = match spec.settings.ordering {
        _ if spec.route.is_request => return "requests are not ordered".to_owned(),
        Ordering::None if spec.sink.order == SinkOrder::Unordered => {
            return "not ordered".to_owned();
        }
        Ordering::Total => "ordered across all topics".to_owned(),
        _ if config.ordering_key.is_some() => "ordered per key".to_owned(),
        Ordering::None | Ordering::PerKey => {
            let units = Vec::from_iter(config.ordering_units.iter().copied());
            match units[..] {
                [unit] => format!("ordered per {unit}"),
                _ => format!(
                    "ordered per {}, depending on the source",
                    units.join(" or ")
                ),
            }
        }
    };
    match spec
        .source
        .origin
        .out_of_order_reason
        .or_else(|| sink_ordering_exception(config, may_reach_peers))
    {
        Some(limit) => format!("{scope}, except {limit}"),
        None => scope,
    }
}

/// Returns the case in which the destination does not keep messages in order.
fn sink_ordering_exception(config: &RouteConfig, may_reach_peers: bool) -> Option<&'static str> {
    let spec = &config.spec;
    // Each weida message is a stream of its own, and streams can overtake each other. This runtime's
    // receivers restore the order, and so does every consumer of a queue.
    if !may_reach_peers || spec.sink.handover.is_to_store() {
        return None;
    }
    let awaits_peer_report = spec.sink.handover.is_to_peer()
        && !matches!(spec.sink_route().ack_on, AckOn::Sent | AckOn::Receipt);
    match (awaits_peer_report, spec.settings.ordering) {
        (false, _) => Some("at a receiver built on the published `weida` crate"),
        (true, Ordering::None) => Some(
            "at a receiver built on the published `weida` crate (only that needs `ordering = \
             \"per-key\"`, which costs a round trip per message)",
        ),
        (true, Ordering::PerKey | Ordering::Total) => None,
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn store_that_does_not_exist_yet_has_the_file_system_of_its_parent() {
        assert!(is_in_memory(Path::new("/dev/shm/absent/store")));
        assert!(!is_in_memory(Path::new("/proc/absent/store")));
    }
}
