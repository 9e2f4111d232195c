//! What a route keeps on the disk: messages that wait, and dead letters. `[gateway.md 2.5, 12] [reconciled R7, R15]`

use weida_bridge::{AckOn, DeliveryClass, Pattern};

use super::super::super::report::Report;
use super::super::super::valid::{
    DeadLetter, DeadLetterBounds, DeadLetterTo, End, Engine, ForeignEnd, OnFull, Overflow,
    StoreSettings,
};
use super::super::view::View;
use super::BuiltRoute;
use super::ends::Ends;
use super::promise::Promise;

/// Whether the route says that what has to wait goes to the disk.
pub(super) fn spills(view: &View<'_>) -> bool {
    view.text("overflow").is_some_and(|it| it.text == "spill")
}

/// Why nothing of this route can wait on the disk.
fn cannot_spill(ends: &Ends) -> Option<&'static str> {
    match ends.pattern {
        Pattern::Publish if ends.across().is_none() => {
            Some("a fan-out takes or drops at once: nothing ever waits for it")
        }
        Pattern::Request | Pattern::Reply => {
            Some("whoever asks waits for the answer, and has gone when the disk is read")
        }
        _ if matches!(ends.to, End::Foreign(ForeignEnd::Zmq(_))) => {
            Some("ZeroMQ says of no message whether it arrived, so nothing could be removed there")
        }
        _ => None,
    }
}

/// Refuses `overflow = "spill"` where it can't be kept.
pub(super) fn overflow(view: &View<'_>, ends: Option<&Ends>, report: &mut Report) {
    if let Some(reason) = ends.and_then(cannot_spill).filter(|_| spills(view)) {
        let (at, path) = (view.at("overflow"), view.key_path("overflow"));
        let message = format!("this route can't spill: {reason}");
        report.error(
            "E040",
            at,
            &path,
            message,
            "`overflow = \"block\"`".to_owned(),
        );
    }
}

/// What our own store says of a level; `None` where the destination has to.
pub(super) fn level(
    view: &View<'_>,
    ends: &Ends,
    level: AckOn,
    delivery: DeliveryClass,
) -> Option<Result<(), &'static str>> {
    if !spills(view) || cannot_spill(ends).is_some() {
        return None;
    }
    match level {
        AckOn::Accepted if ends.to.weida().is_some() => None,
        AckOn::Accepted | AckOn::Stored if delivery == DeliveryClass::AtMostOnce => {
            Some(Err("what is stored may be sent twice"))
        }
        AckOn::Accepted | AckOn::Stored => Some(Ok(())),
        AckOn::Processed => Some(Err(
            "`overflow = \"spill\"` settles a source when its message is on the disk",
        )),
        AckOn::Sent | AckOn::Receipt | AckOn::Reply => None,
    }
}

/// `dead_letter`: the store, unless the route may lose messages anyway.
pub(super) fn dead_letter(
    view: &View<'_>,
    ends: &Ends,
    promise: Promise,
    report: &mut Report,
) -> DeadLetter {
    let delivery = promise.delivery;
    // Such a source deletes what the route acknowledges, even if the destination is at-most-once.
    let is_pull_socket =
        matches!(ends.from.foreign(), Some(ForeignEnd::Zmq(_))) && ends.source_is_queue();
    let source_relies_on_route = !promise.accepts_loss
        && !ends.is_request()
        && (ends.source_forgets().is_none() || is_pull_socket);
    let wants_letters = !ends.is_request()
        && view
            .text("on_unroutable")
            .is_some_and(|word| matches!(word.text, "dead-letter" | "dead"));
    let table = view.table_or_empty("dead_letter");
    let default = DeadLetter::default();
    let to = match table.text("to").map(|it| it.text) {
        Some("store") => DeadLetterTo::Store,
        Some("stop") => DeadLetterTo::Stop,
        Some("broker") => DeadLetterTo::Broker,
        Some("discard") => DeadLetterTo::Discard,
        None if table.table("to").is_some() => DeadLetterTo::Route,
        _ if delivery == DeliveryClass::AtLeastOnce => DeadLetterTo::Store,
        _ if source_relies_on_route || wants_letters => DeadLetterTo::Store,
        _ => DeadLetterTo::Discard,
    };
    let forgets = delivery == DeliveryClass::AtMostOnce
        || match &ends.from {
            End::Weida(_) => ends.pattern != Pattern::Reply,
            End::Foreign(end) => end.forgets().is_some(),
        };
    if to == DeadLetterTo::Stop && forgets && !spills(view) {
        let message =
            "the message can't stay at its source: that one doesn't wait for what becomes of it";
        let help = "`to = \"store\"`, or `overflow = \"spill\"` beside it".to_owned();
        report.error("E057", table.at("to"), &table.key_path("to"), message, help);
    }
    let returns = matches!(&ends.from, End::Foreign(end) if end.takes_dead_letters());
    if to == DeadLetterTo::Broker && (!returns || spills(view)) {
        let message = "the source can't be told that nobody takes a message: only an AMQP queue or node and a NATS consumer that waits for its end can";
        let help = "`to = \"store\"`".to_owned();
        report.error("E057", table.at("to"), &table.key_path("to"), message, help);
    }
    // Nobody can see over AMQP whether a queue of others has one. [amqp 13]
    let unseen = match &ends.from {
        End::Foreign(ForeignEnd::Queue(end)) => !end.has_dead_letters(),
        End::Foreign(ForeignEnd::Node(_)) => true,
        _ => false,
    };
    if to == DeadLetterTo::Broker && unseen && !table.bool("asserted").unwrap_or(false) {
        let message = "messages are lost when the queue has no dead letter exchange, and nobody can see whether it has";
        let help =
            "`asserted = true` vouches for it, or `declare` the queue with `dead_letter_exchange`";
        report.error("E057", table.at("to"), &table.key_path("to"), message, help);
    }
    let bounds = DeadLetterBounds::default();
    DeadLetter {
        to,
        max_attempts: table.int("max_attempts").unwrap_or(default.max_attempts),
        bounds: DeadLetterBounds {
            max_messages: table.int("max_messages").unwrap_or(bounds.max_messages),
            max_bytes: table
                .bytes("max_bytes")
                .map_or(bounds.max_bytes, |bytes| bytes as u64),
            on_full: match table.text("on_full").map(|it| it.text) {
                Some("drop-oldest") => OnFull::DropOldest,
                Some(_) => OnFull::Block,
                None => default_on_full(ends),
            },
        },
    }
}

/// Pauses only a source that keeps its messages safely while it waits.
const fn default_on_full(ends: &Ends) -> OnFull {
    match &ends.from {
        End::Foreign(ForeignEnd::Broker(_)) => OnFull::EvictLargestTopic,
        End::Weida(_) | End::Foreign(ForeignEnd::Address(_) | ForeignEnd::Zmq(_)) => OnFull::Refuse,
        _ if ends.source_is_queue() => OnFull::Block,
        End::Foreign(_) => OnFull::Refuse,
    }
}

/// What ends with the process is not stored, whatever a route says.
pub(in crate::config::build) fn store(
    routes: &[BuiltRoute],
    store: &StoreSettings,
    report: &mut Report,
) {
    if store.engine != Engine::Memory {
        return;
    }
    for route in routes {
        let config = &route.config;
        let of_sessions = matches!(config.to, End::Foreign(ForeignEnd::Mqtt(_)))
            && matches!(config.route.ack_on, AckOn::Accepted | AckOn::Stored);
        if config.overflow != Overflow::Spill && !of_sessions {
            continue;
        }
        let path = format!("{}.overflow", route.path);
        if of_sessions || config.is_settled_by_store() {
            let message = "nothing is stored: `store.engine = \"memory\"` ends with the process";
            let help = "`store.engine = \"redb\"`, or `ack_on = \"receipt\"`".to_owned();
            report.error("E037", &route.at, &path, message, help);
        } else {
            let message =
                "what this route spills is lost when the process ends: `store.engine` is `memory`";
            report.warn(
                "W017",
                &route.at,
                &path,
                message,
                "`store.engine = \"redb\"`",
            );
        }
    }
}
