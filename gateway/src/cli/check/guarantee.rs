//! Formats the line that `check` prints for each route: its delivery guarantee and ordering.

use weida_engine::adapter::RouteSpec;
use weida_engine::engine::Ordering;
use weida_engine::{AckOn, DeliveryClass};

use crate::config::RouteConfig;

/// Describes the delivery guarantee and the ordering of a route.
pub(in crate::cli) fn describe(config: &RouteConfig) -> String {
    let spec = &config.spec;
    let delivery = match spec.route.delivery {
        DeliveryClass::AtMostOnce => format!(
            "at-most-once ({})",
            config.delivery_limit.unwrap_or("as configured")
        ),
        DeliveryClass::AtLeastOnce => match spec.source.acks.reason() {
            Some(reason) => format!("at-least-once after a message has arrived ({reason})"),
            None => format!(
                "at-least-once (the source is acknowledged after {})",
                ack_event(spec)
            ),
        },
    };
    // `is_temporary` is false for a temporary queue without a binding, but the broker deletes that
    // queue too. So also check the source's declared losses.
    let mut losses = spec.source.losses.iter();
    let caveat = if spec.source.is_temporary || losses.any(|loss| loss.name == "temporary-queue") {
        ", but messages published while the gateway is disconnected are missed"
    } else {
        ""
    };
    let mut losses = spec.route.losses.iter();
    let shown = losses.find(|loss| ["replies-only", "unrouted"].contains(&loss.name));
    let note = shown.map_or_else(String::new, |loss| format!("; {}", loss.detail));
    let is_subscribed = spec.source_route().delivery == DeliveryClass::AtLeastOnce;
    let subscription = match spec.source.subscription_note {
        Some(note) if is_subscribed && !spec.route.is_request => format!("; {note}"),
        _ => String::new(),
    };
    format!(
        "route {}: {delivery}{caveat}; {}{note}{subscription}",
        spec.route.name,
        ordering(config)
    )
}

fn ack_event(spec: &RouteSpec) -> &'static str {
    match spec.route.ack_on {
        _ if spec.settings.store_first => "the message is in the gateway's spool",
        AckOn::Sent => "the message is sent",
        AckOn::Receipt => "the destination confirms the message",
        AckOn::Accepted => "the destination accepts the message",
        AckOn::Stored => "the destination stores the message",
        AckOn::Processed => "a consumer has processed the message",
        AckOn::Reply => "the reply arrives",
    }
}

fn ordering(config: &RouteConfig) -> String {
    let spec = &config.spec;
    let scope = match spec.settings.ordering {
        _ if spec.route.is_request => return "requests are not ordered".to_owned(),
        Ordering::None if !spec.sink.keeps_order => return "not ordered".to_owned(),
        Ordering::Total => "ordered across all topics".to_owned(),
        _ if config.ordering_key.is_some() => "ordered per key".to_owned(),
        Ordering::None | Ordering::PerKey => format!("ordered per {}", spec.source.ordering_unit),
    };
    match spec
        .source
        .out_of_order_reason
        .or_else(|| sink_ordering_exception(config))
    {
        Some(limit) => format!("{scope}, except {limit}"),
        None => scope,
    }
}

/// Returns the case in which the destination does not keep messages in order.
fn sink_ordering_exception(config: &RouteConfig) -> Option<&'static str> {
    let spec = &config.spec;
    // Each weida message is a stream of its own, and streams can overtake each other. A queue's
    // consumer restores the order.
    if !config.is_to_peer() || spec.sink.acks_from_store {
        return None;
    }
    let awaits_peer_report =
        spec.sink.peer_reports && !matches!(spec.sink_route().ack_on, AckOn::Sent | AckOn::Receipt);
    match (awaits_peer_report, spec.settings.ordering) {
        (false, _) => Some("to a weida peer that is not a gateway"),
        (true, Ordering::None) => {
            Some("to a weida peer that is not a gateway (set `ordering = \"per-key\"` for that)")
        }
        (true, Ordering::PerKey | Ordering::Total) => None,
    }
}
