//! The line in which `check` states what a route guarantees.

use weida_bridge::{AckOn, DeliveryClass, Pattern};

use crate::config::valid::{End, ForeignEnd, NatsPlace, Ordering, Origin, RouteConfig};

/// Describes the delivery guarantee and the ordering of a route.
pub(super) fn describe(config: &RouteConfig) -> String {
    let route = &config.route;
    let delivery = match (route.delivery, config.delivery_limit) {
        (DeliveryClass::AtMostOnce, Some(reason)) => format!("at-most-once ({reason})"),
        (DeliveryClass::AtMostOnce, None) => "at-most-once (as configured)".to_owned(),
        (DeliveryClass::AtLeastOnce, _) => {
            format!("at-least-once, acknowledged on `{}`", route.ack_on)
        }
    };
    format!("route {}: {delivery}; {}", route.id, ordering(config))
}

fn ordering(config: &RouteConfig) -> String {
    let scope = match config.flow.ordering {
        _ if config.route.is_request => return "requests are not ordered".to_owned(),
        Ordering::Total => "ordered across all topics",
        _ if config.flow.key.is_some() => "ordered per key",
        _ => "ordered per topic",
    };
    match ordering_limit(config) {
        Some(limit) => format!("{scope}, except {limit}"),
        None => scope.to_owned(),
    }
}

/// Returns where the route cannot keep messages in order.
fn ordering_limit(config: &RouteConfig) -> Option<&'static str> {
    let waits_for_reports = !matches!(config.sink_route().ack_on, AckOn::Sent | AckOn::Receipt);
    match (&config.from, &config.to) {
        (End::Foreign(from), _) if is_shared(from) => {
            Some("between the members of the group that shares the subscription")
        }
        (End::Weida(_), _) => Some("from a weida peer that is not a gateway"),
        (_, End::Foreign(_)) => None,
        (_, End::Weida(_)) if config.pattern != Pattern::Push || !waits_for_reports => {
            Some("to a weida peer that is not a gateway")
        }
        (_, End::Weida(_)) if config.flow.ordering != Ordering::None => None,
        (_, End::Weida(_)) => {
            Some("to a weida peer that is not a gateway (set `ordering = \"per-key\"` for that)")
        }
    }
}

const fn is_shared(source: &ForeignEnd) -> bool {
    match source {
        ForeignEnd::Broker(end) => end.shared.is_some(),
        ForeignEnd::Nats(end) => {
            matches!(&end.place, NatsPlace::From(Origin::Subject(from)) if from.queue.is_some())
        }
        _ => false,
    }
}
