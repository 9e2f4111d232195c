//! What a route may promise: delivery class and acknowledgement level against what both ends can give.
//! `[reconciled 4, R4, R5] [mqtt R2]`

use std::time::Duration;

use weida_bridge::{AckOn, DeliveryClass, Level, NamedLoss, Pattern};

use super::super::super::report::Report;
use super::super::super::valid::{Broker, ForeignEnd, OnError, Overflow};
use super::super::broker::named;
use super::super::view::{Text, View};
use super::ends::Ends;

/// Delivery and level that both ends can keep.
#[derive(Debug, Clone, Copy)]
pub(super) struct Promise {
    pub(super) delivery: DeliveryClass,
    pub(super) ack_on: AckOn,
    /// The operator wrote `delivery = "at-most-once"`, and so accepts losses that the route could
    /// avoid.
    pub(super) accepts_loss: bool,
    /// Why the ends cannot keep at-least-once.
    pub(super) limit: Option<&'static str>,
}

impl Promise {
    /// Returns the default `timeout`. A one-way message expires only if the operator accepts loss.
    pub(super) fn default_timeout(self, ends: &Ends) -> Option<Duration> {
        let waits = ends.is_request();
        if ends.has_zmq() {
            // Work that nobody has taken yet is waited with, however long that takes. [zmq 17.3 L11, 17.4]
            return waits.then_some(Duration::from_secs(30));
        }
        (waits || self.accepts_loss).then_some(Duration::from_secs(10))
    }

    /// What is lost by configuration, for display: nobody should have to find it out. `[weida BR-5]`
    pub(super) fn losses(self, ends: &Ends, overflow: Overflow) -> Vec<NamedLoss> {
        let mut losses = Vec::new();
        let mut lost = |name, detail: &str| losses.push(NamedLoss::new(name, detail));
        match ends.pattern {
            _ if ends.across().is_some() => {
                if ends.pattern == Pattern::Publish {
                    lost(
                        "fan-out",
                        "what is published while the connection is down is missed",
                    );
                }
                if ends.sink_pattern == Pattern::Subscribe {
                    lost(
                        "fan-out",
                        "a subscriber that is away or reads too slowly misses copies",
                    );
                }
            }
            Pattern::Publish => lost(
                "fan-out",
                "a weida subscriber that is away or reads too slowly misses copies",
            ),
            Pattern::Subscribe => lost(
                "fan-out",
                "what is published while the connection is down is missed",
            ),
            _ if self.delivery == DeliveryClass::AtMostOnce => lost(
                "at-most-once",
                "a message of which nobody knows whether it arrived is not sent again",
            ),
            _ => {}
        }
        if ends.has_zmq() {
            lost(
                "L10",
                "ZeroMQ acknowledges nothing: what was sent may not have been taken",
            );
        }
        for end in [&ends.from, &ends.to] {
            if let Some(ForeignEnd::Nats(end)) = end.foreign()
                && (!end.can_wait() || end.loses().is_some())
            {
                lost(
                    "N1",
                    "a NATS subject has whoever subscribes at the moment, and nobody keeps its messages",
                );
            }
        }
        if let Some(ForeignEnd::Zmq(end)) = ends.from.foreign()
            && end.on_error == OnError::Silent
            && ends.pattern == Pattern::Request
        {
            lost("L9", "who asks is not told that no answer comes");
        }
        if ends.sink_pattern == Pattern::Push && self.ack_on == AckOn::Receipt {
            lost(
                "N3",
                "a receipt says that the peer's transport has the bytes, not that anybody took them",
            );
        }
        match overflow {
            Overflow::DropNewest => lost("drop-newest", "what finds the route full is dropped"),
            Overflow::DropOldest => lost(
                "drop-oldest",
                "what waits longest is dropped when the route is full",
            ),
            Overflow::Block | Overflow::Reject | Overflow::Spill => {}
        }
        losses
    }
}

pub(super) fn promise(
    view: &View<'_>,
    ends: &Ends,
    brokers: &[Broker],
    report: &mut Report,
) -> Option<Promise> {
    let (limit, help) = at_least_once_limit(view, ends, brokers).unzip();
    let written = view.text("delivery").map(|word| word.text);
    let accepts_loss = written == Some("at-most-once");
    let delivery = match accepts_loss || (written.is_none() && limit.is_some()) {
        true => DeliveryClass::AtMostOnce,
        false => DeliveryClass::AtLeastOnce,
    };
    if let (Some("at-least-once"), Some(reason), Some(help)) = (written, limit, help) {
        let message = format!("at-least-once can't be kept here: {reason}");
        let path = view.key_path("delivery");
        report.error("E038", view.at("delivery"), &path, message, help);
    }
    let ack_on = match view.text("ack_on") {
        Some(text) => ack_on(view, text, ends, delivery, report)?,
        None => default_ack_on(view, ends, accepts_loss),
    };
    Some(Promise {
        delivery,
        ack_on,
        accepts_loss,
        limit,
    })
}

/// Returns why the ends cannot keep at-least-once, and what the operator can do about it.
fn at_least_once_limit(
    view: &View<'_>,
    ends: &Ends,
    brokers: &[Broker],
) -> Option<(&'static str, &'static str)> {
    if let Some(reason) = ends.source_forgets().or_else(|| ends.sink_loses()) {
        return Some((reason, "remove `delivery` to get at-most-once"));
    }
    if ends.is_request() && !view.bool("idempotent").unwrap_or(false) {
        return Some((
            "a retried request may be executed twice",
            "remove `delivery`, or set `idempotent = true` if that is harmless",
        ));
    }
    let Some(ForeignEnd::Broker(end)) = ends.from.foreign() else {
        return None;
    };
    let client = named(brokers, &end.broker).and_then(Broker::mqtt)?;
    client.clean_start.then_some((
        "with `clean_start`, the broker discards queued messages at every connect",
        "remove `clean_start = true` from the broker, or remove `delivery`",
    ))
}

fn default_ack_on(view: &View<'_>, ends: &Ends, accepts_loss: bool) -> AckOn {
    let sink = ends.to.foreign();
    let is_ordered = view
        .text("ordering")
        .is_some_and(|word| word.text != "none");
    match ends.sink_pattern {
        // The requester waits for the answer itself.
        Pattern::Reply if !sink.is_some_and(ForeignEnd::only_tells) => AckOn::Reply,
        Pattern::Publish | Pattern::Subscribe => AckOn::Sent,
        // A weida peer may read concurrent transfers in any order, so ordering needs its reports.
        Pattern::Push if !accepts_loss || is_ordered => AckOn::Accepted,
        Pattern::Request if ends.has_zmq() => AckOn::Sent,
        _ if accepts_loss || sink.is_some_and(|end| end.gives().0 < Level::Receipt) => AckOn::Sent,
        _ => AckOn::Receipt,
    }
}

fn ack_on(
    view: &View<'_>,
    text: Text<'_>,
    ends: &Ends,
    delivery: DeliveryClass,
    report: &mut Report,
) -> Option<AckOn> {
    let (at, path) = (text.at, view.key_path("ack_on"));
    let level = match text.text {
        "sent" => AckOn::Sent,
        "receipt" => AckOn::Receipt,
        "accepted" => AckOn::Accepted,
        "stored" => AckOn::Stored,
        "processed" => AckOn::Processed,
        "reply" => AckOn::Reply,
        _ => return None,
    };
    if level == AckOn::Sent && delivery == DeliveryClass::AtLeastOnce {
        let message = "`sent` says nothing about arrival: it goes with at-most-once only";
        let help = "remove `ack_on`, or set `delivery = \"at-most-once\"`";
        report.error("E037", at, &path, message, help);
        return None;
    }
    let by_us = super::keep::level(view, ends, level, delivery).map(|said| match said {
        Ok(()) => Verdict::Kept,
        Err(reason) => Verdict::Never(reason, "receipt"),
    });
    match by_us.unwrap_or_else(|| limit(ends, level)) {
        Verdict::Kept => Some(level),
        Verdict::Can => {
            let to_peer = ends.sink_pattern == Pattern::Push;
            if to_peer && matches!(level, AckOn::Stored | AckOn::Processed) {
                let message = format!(
                    "messages stay in flight unless the peer's application reports `{}`",
                    text.text
                );
                let help = "make sure that it does, or remove `ack_on`";
                report.warn("W013", at, &path, message, help);
            }
            if to_peer && level == AckOn::Receipt && delivery == DeliveryClass::AtLeastOnce {
                let message = "a receipt comes from the peer's transport: the message is lost if the peer then rejects it or stops";
                let help = "remove `ack_on`, unless the peer cannot report `accepted`";
                report.warn("W021", at, &path, message, help);
            }
            Some(level)
        }
        Verdict::Never(reason, best) => {
            let message = format!("`{}` can't be reached: {reason}", text.text);
            report.error("E037", at, &path, message, format!("`ack_on = \"{best}\"`"));
            None
        }
        Verdict::Later(reason, best) => {
            let message = format!(
                "`ack_on = \"{}\"` is not available in this version: {reason}",
                text.text
            );
            report.error("E004", at, &path, message, format!("`ack_on = \"{best}\"`"));
            None
        }
    }
}

/// Whether a level can be asked of a destination.
enum Verdict {
    Can,
    /// By our own store.
    Kept,
    Never(&'static str, &'static str),
    Later(&'static str, &'static str),
}

fn limit(ends: &Ends, level: AckOn) -> Verdict {
    use AckOn::{Accepted, Processed, Receipt, Reply, Sent, Stored};
    use Verdict::{Can, Later, Never};

    let (pattern, telling) = (ends.sink_pattern, ends.to.foreign());
    let qos = telling.map_or(0, ForeignEnd::qos);
    let only_tells = telling.is_some_and(ForeignEnd::only_tells);
    let zmq_asks = pattern == Pattern::Request && ends.has_zmq();
    if zmq_asks || matches!(telling, Some(ForeignEnd::Zmq(_))) {
        return match (pattern, level) {
            (Pattern::Request | Pattern::Reply, Reply) => Can,
            (Pattern::Reply, Sent) => Never(
                "the requester waits for the answer, which is `reply`",
                "reply",
            ),
            (_, Sent) => Can,
            (Pattern::Request | Pattern::Reply, _) => {
                Never("ZeroMQ acknowledges nothing but by an answer", "reply")
            }
            _ => Never("ZeroMQ acknowledges nothing", "sent"),
        };
    }
    let to = ends.to.foreign();
    if let Some(
        end @ (ForeignEnd::Nats(_)
        | ForeignEnd::Exchange(_)
        | ForeignEnd::Node(_)
        | ForeignEnd::Address(_)),
    ) = to
        && pattern != Pattern::Subscribe
    {
        return reported(end, pattern, level);
    }
    match (pattern, level) {
        (Pattern::Publish, Sent) | (Pattern::Subscribe, Sent) => Can,
        (Pattern::Publish, _) => {
            Never("a fan-out has no single receiver that could answer", "sent")
        }
        (Pattern::Subscribe, _) => Never("the weida publisher doesn't wait for anything", "sent"),
        // Above its transport's receipt a peer says so by a cursor, which the route orders.
        (Pattern::Push, Sent | Receipt | Accepted | Stored | Processed) => Can,
        (Pattern::Push, Reply) => {
            Never("a push has no answer; pattern \"request\" has", "accepted")
        }
        (Pattern::Request, Sent | Receipt | Reply) => Can,
        (Pattern::Request, Accepted | Stored | Processed) => Later(
            "the route doesn't look at the level that a reply names, so every reply would count as that",
            "reply",
        ),
        (Pattern::Pull, Sent) => Can,
        (Pattern::Pull | Pattern::Reply, Receipt) if qos == 0 => {
            Never("a QoS 0 copy is not acknowledged by the client", "sent")
        }
        (Pattern::Pull, Receipt) => Can,
        // Sessions that outlive their connections have their messages on the disk.
        (Pattern::Pull, Accepted | Stored) if matches!(telling, Some(ForeignEnd::Mqtt(_))) => Can,
        (Pattern::Pull, Accepted | Stored) => Never(
            "a broker says that it has the packet, nothing more; with `overflow = \"spill\"` our own store says it",
            "receipt",
        ),
        (Pattern::Pull, Processed) => Never(
            "an MQTT client acknowledges the packet, nothing more",
            "receipt",
        ),
        (Pattern::Pull, Reply) => Never("a pushed message has no answer", "receipt"),
        (Pattern::Reply, Reply) if !only_tells => Can,
        (Pattern::Reply, Reply) => Never("`reply = \"none\"` says that no answer comes", "receipt"),
        (Pattern::Reply, Sent | Receipt) if only_tells => Can,
        (Pattern::Reply, Sent | Receipt) => Never(
            "the requester waits for the answer, which is `reply`",
            "reply",
        ),
        (Pattern::Reply, Accepted | Stored | Processed) => Never(
            "an MQTT client acknowledges the packet, nothing more",
            "reply",
        ),
    }
}

/// What a destination gives that reports levels of its own.
fn reported(end: &ForeignEnd, pattern: Pattern, level: AckOn) -> Verdict {
    let answers = pattern == Pattern::Reply && !end.only_tells();
    match level.level() {
        None if answers => Verdict::Can,
        None => Verdict::Never("nobody answers a message there", "receipt"),
        Some(_) if answers => Verdict::Never(
            "the requester waits for the answer, which is `reply`",
            "reply",
        ),
        Some(wanted) => match end.gives() {
            (most, _) if wanted <= most => Verdict::Can,
            (most, why) => Verdict::Never(why, most.as_str()),
        },
    }
}
