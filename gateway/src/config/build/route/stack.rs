//! The bounds of a route's service stack. `[gateway.md 9]`

use std::time::Duration;

use weida_bridge::reserved::{Toward, is_reserved};
use weida_bridge::{DeliveryClass, Pattern, RetainPolicy};

use super::super::super::report::Report;
use super::super::super::valid::{
    Buffer, Condition, End, ForeignEnd, Overflow, Retry, Transform, Unroutable,
};
use super::super::view::View;
use super::ends::Ends;

/// What stands between the two ends.
#[derive(Debug, Clone)]
pub(super) struct Stack {
    pub(super) conditions: Vec<Condition>,
    pub(super) transform: Transform,
    pub(super) overflow: Overflow,
    pub(super) attempt_timeout: Duration,
    pub(super) buffer: Buffer,
    pub(super) retry: Retry,
}

pub(super) fn stack(
    view: &View<'_>,
    ends: Option<&Ends>,
    delivery: Option<DeliveryClass>,
    report: &mut Report,
) -> Stack {
    // A broker may sync its disk before it confirms.
    let confirms = ends.is_some_and(|it| {
        let to = it.to.foreign();
        matches!(to, Some(ForeignEnd::Exchange(_) | ForeignEnd::Node(_)))
    });
    let attempt_timeout = view
        .duration("attempt_timeout")
        .unwrap_or_else(|| Duration::from_secs(if confirms { 30 } else { 2 }));
    if let Some(timeout) = view.duration("timeout")
        && view.has("attempt_timeout")
        && attempt_timeout > timeout
    {
        let message = "one try may last longer than the whole message";
        let help = "`attempt_timeout` is at most `timeout`".to_owned();
        let at = view.at("attempt_timeout");
        report.error("E041", at, &view.key_path("attempt_timeout"), message, help);
    }
    Stack {
        conditions: conditions(view, report),
        transform: transform(view, report),
        overflow: overflow(view, ends, delivery, report),
        attempt_timeout,
        buffer: buffer(view, ends),
        retry: retry(view, report),
    }
}

/// Returns what the route does with a message that has no subscriber at the destination.
pub(super) fn on_unroutable(view: &View<'_>, ends: &Ends, delivery: DeliveryClass) -> Unroutable {
    match view.text("on_unroutable").map(|word| word.text) {
        Some("retry" | "hold") => return Unroutable::Retry,
        Some("dead-letter" | "dead") => return Unroutable::DeadLetter,
        Some("drop") => return Unroutable::Drop,
        _ => {}
    }
    if ends.is_request() {
        // The requester learns at once that there is no responder.
        return Unroutable::DeadLetter;
    }
    let is_subscription =
        matches!(ends.from.foreign(), Some(ForeignEnd::Queue(queue)) if queue.is_temporary());
    if ends.source_is_queue() && !is_subscription {
        return Unroutable::Retry;
    }
    let has_subscribers = match &ends.to {
        End::Weida(_) => ends.pattern == Pattern::Publish,
        End::Foreign(ForeignEnd::Mqtt(_) | ForeignEnd::Broker(_)) => true,
        End::Foreign(ForeignEnd::Zmq(end)) => end.pattern.has_topics(),
        End::Foreign(ForeignEnd::Nats(end)) => end.loses().is_some(),
        End::Foreign(ForeignEnd::Address(end)) => end.fans_out,
        // A key without a binding may never get one, and waiting for it would stall the source.
        End::Foreign(ForeignEnd::Exchange(end)) if !end.exchange.is_empty() => {
            return match delivery {
                DeliveryClass::AtLeastOnce => Unroutable::DeadLetter,
                DeliveryClass::AtMostOnce => Unroutable::Filter,
            };
        }
        End::Foreign(
            ForeignEnd::Exchange(_)
            | ForeignEnd::Node(_)
            | ForeignEnd::Queue(_)
            | ForeignEnd::Letters(_),
        ) => false,
    };
    match has_subscribers {
        true => Unroutable::Filter,
        false => Unroutable::Retry,
    }
}

/// Warns of keys that this route has no use for: whoever wrote them expects what they do elsewhere.
pub(super) fn without_effect(view: &View<'_>, ends: &Ends, report: &mut Report) {
    if ends.pattern != Pattern::Publish || ends.across().is_some() {
        return;
    }
    let keys = [
        "overflow",
        "buffer",
        "retry",
        "timeout",
        "in_flight",
        "attempt_timeout",
        "breaker",
    ];
    for key in keys.iter().filter(|key| view.has(key)) {
        // It asks for what happens anyway, or was refused.
        let drops = ends.from.foreign().is_some_and(|from| !from.can_wait());
        if *key == "overflow"
            && view.text(key).is_some_and(|it| match it.text {
                "drop-newest" | "spill" => true,
                "drop-oldest" => drops,
                _ => false,
            })
        {
            continue;
        }
        let message = format!(
            "`{key}` does nothing here: a fan-out keeps nothing and tries once, and who is too slow misses a copy"
        );
        report.warn(
            "W015",
            view.key_at(key),
            &view.key_path(key),
            message,
            "remove it",
        );
    }
}

pub(super) fn retain(view: &View<'_>) -> RetainPolicy {
    match view.text("retain").map(|it| it.text) {
        Some("strip") => RetainPolicy::Strip,
        Some("never-forward") => RetainPolicy::NeverForward,
        _ => RetainPolicy::AsPublished,
    }
}

fn conditions(view: &View<'_>, report: &mut Report) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for condition in view.tables("where") {
        let before = conditions.len();
        if let Some(text) = condition.text("content_type") {
            conditions.push(Condition::ContentType(text.text.to_owned()));
        }
        if let Some(bytes) = condition.bytes("max_payload") {
            conditions.push(Condition::MaxPayloadBytes(bytes));
        }
        let known = ["content_type", "max_payload"]
            .iter()
            .any(|key| condition.has(key));
        if conditions.len() == before && !known {
            let help = "`content_type` or `max_payload`".to_owned();
            report.error(
                "E009",
                condition.at,
                &condition.path,
                "this condition asks for nothing",
                help,
            );
        }
    }
    conditions
}

fn transform(view: &View<'_>, report: &mut Report) -> Transform {
    let set = view.table_or_empty("set");
    let mut meta = Vec::new();
    for (name, value) in set.pairs("meta") {
        if is_reserved(name, Toward::Weida) {
            let message =
                format!("{name:?} is a reserved name: a protocol would read meaning into it");
            let help = "reserved: names starting with `mqtt.` `amqp.` `nats.` `zmq.` `gateway.` `weida-` `x-weida-`";
            report.error(
                "E011",
                value.at,
                &set.key_path("meta"),
                message,
                help.to_owned(),
            );
        }
        meta.push((Box::from(name), Box::from(value.text)));
    }
    Transform {
        content_type: set.text("content_type").map(|it| it.text.to_owned()),
        meta,
        drop_meta: set
            .list("drop_meta")
            .into_iter()
            .map(|it| it.text)
            .collect(),
    }
}

fn overflow(
    view: &View<'_>,
    ends: Option<&Ends>,
    delivery: Option<DeliveryClass>,
    report: &mut Report,
) -> Overflow {
    let cannot_wait = |ends: &Ends| {
        !ends.is_request() && ends.from.foreign().is_some_and(|from| !from.can_wait())
    };
    let overflow = match view.text("overflow").map(|it| it.text) {
        None if ends.is_some_and(cannot_wait) => return Overflow::DropNewest,
        Some("reject") => Overflow::Reject,
        Some("drop-newest") => Overflow::DropNewest,
        Some("drop-oldest") => Overflow::DropOldest,
        Some("spill") => Overflow::Spill,
        _ => Overflow::Block,
    };
    super::keep::overflow(view, ends, report);
    let (at, path) = (view.at("overflow"), view.key_path("overflow"));
    let drops = matches!(overflow, Overflow::DropNewest | Overflow::DropOldest);
    // Without valid ends the guarantee is unknown, and their own error is enough.
    let at_most_once = delivery != Some(DeliveryClass::AtLeastOnce);
    if drops && !at_most_once {
        let message = "a route that drops when it is full can't be at-least-once";
        let help =
            "`overflow = \"block\"` or `\"reject\"`, or `delivery = \"at-most-once\"`".to_owned();
        report.error("E040", at, &path, message, help);
    }
    let deaf = |ends: &Ends| ends.pattern == Pattern::Pull || ends.reads_broker();
    if overflow == Overflow::Reject && !at_most_once && ends.is_some_and(deaf) {
        let message = "what is refused here is lost: its sender has the receipt already";
        let help = "`overflow = \"block\"`, or `delivery = \"at-most-once\"`".to_owned();
        report.error("E040", at, &path, message, help);
    }
    if overflow == Overflow::Reject && ends.is_some_and(|it| it.pattern == Pattern::Subscribe) {
        let message = "nobody hears a refusal: a weida publisher doesn't wait for an answer";
        let help = "`\"block\"`, `\"drop-newest\"` or `\"drop-oldest\"`".to_owned();
        report.error("E040", at, &path, message, help);
    }
    let asks_nobody = |it: &Ends| {
        matches!(it.from.foreign(), Some(ForeignEnd::Zmq(_))) && it.pattern == Pattern::Push
    };
    if overflow == Overflow::Reject && ends.is_some_and(asks_nobody) {
        let message = "nobody hears a refusal: ZeroMQ has no word for it";
        let help = "`\"block\"` makes PUSH peers wait; `\"drop-newest\"` or `\"drop-oldest\"` drop";
        report.error("E040", at, &path, message, help);
    }
    // A fan-out never waits, and whoever asks can be refused.
    let may_not_wait = |ends: &Ends| cannot_wait(ends) && ends.sink_pattern != Pattern::Publish;
    if !drops && ends.is_some_and(may_not_wait) {
        let message = "a subscription can't wait for a route that is full";
        let help = "`overflow = \"drop-newest\"` or `\"drop-oldest\"`";
        report.error("E040", at, &path, message, help);
    }
    overflow
}

fn buffer(view: &View<'_>, ends: Option<&Ends>) -> Buffer {
    let view = view.table_or_empty("buffer");
    let source = ends.and_then(|ends| ends.from.foreign());
    let default = source.map_or_else(Buffer::default, ForeignEnd::usual_buffer);
    Buffer {
        messages: view.int("messages").unwrap_or(default.messages),
        bytes: view.bytes("bytes").unwrap_or(default.bytes),
    }
}

fn retry(view: &View<'_>, report: &mut Report) -> Retry {
    let view = view.table_or_empty("retry");
    let default = Retry::default();
    let retry = Retry {
        backoff_min: view.duration("backoff_min").unwrap_or(default.backoff_min),
        backoff_max: view.duration("backoff_max").unwrap_or(default.backoff_max),
    };
    if retry.backoff_min > retry.backoff_max {
        let key = if view.has("backoff_min") {
            "backoff_min"
        } else {
            "backoff_max"
        };
        let message = "`backoff_min` is longer than `backoff_max`";
        report.error(
            "E041",
            view.at(key),
            &view.key_path(key),
            message,
            "`backoff_min` is at most `backoff_max`",
        );
    }
    retry
}
