//! Derives what a route guarantees from the capabilities of its ends, and checks what the file
//! asks for against them.

use std::time::Duration;

use weida_bridge::adapter::{NativeDeadLetters, Rejections, SinkCaps, SourceCaps};
use weida_bridge::config::{Diagnostics, Section};
use weida_bridge::engine::{Ordering, Overflow, Unroutable};
use weida_bridge::{AckOn, DeliveryClass, Level, NamedLoss};

use super::{DeadLetterTo, RouteOptions};

/// A route's ends and keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct Guarantee<'a> {
    pub(super) source: &'a SourceCaps,
    pub(super) sink: &'a SinkCaps,
    pub(super) is_request: bool,
    pub(super) options: &'a RouteOptions,
    pub(super) section: &'a Section,
}

impl Guarantee<'_> {
    /// Returns why the route cannot be at-least-once.
    pub(super) fn limit(self) -> Option<&'static str> {
        let may_repeat = self.is_request && !self.options.idempotent;
        (self.source.acks.reason())
            .or_else(|| self.sink.reliable.reason())
            .or_else(|| may_repeat.then_some("a retried request may be executed twice"))
            .or_else(|| self.source.redelivers.reason())
    }

    pub(super) fn accepts_loss(self) -> bool {
        self.options.delivery == Some(DeliveryClass::AtMostOnce)
    }

    pub(super) fn delivery(self) -> DeliveryClass {
        self.options.delivery.unwrap_or_else(|| match self.limit() {
            Some(_) => DeliveryClass::AtMostOnce,
            None => DeliveryClass::AtLeastOnce,
        })
    }

    fn is_reliable(self) -> bool {
        self.delivery() == DeliveryClass::AtLeastOnce
    }

    fn is_fan_out(self) -> bool {
        self.source.fan_out || self.sink.fan_out
    }

    /// Returns whether the source waits for the reply itself.
    fn waits_for_reply(self) -> bool {
        self.is_request && !self.sink.ack_only && !self.sink.acks_before_reply
    }

    fn cannot_wait(self) -> bool {
        !self.is_request && !self.source.backpressure
    }

    fn spills(self) -> bool {
        self.options.overflow == Some(Overflow::Spill)
    }

    /// Returns why the route's messages cannot wait on disk.
    fn spool_limit(self) -> Option<&'static str> {
        let request = self
            .is_request
            .then_some("a requester does not wait for the spool");
        request.or_else(|| self.sink.spool.reason())
    }

    pub(super) fn ack_on(self) -> AckOn {
        let is_ordered = self.options.ordering != Ordering::None;
        match self.options.ack_on {
            Some(level) => level,
            None if self.waits_for_reply() => AckOn::Reply,
            None if self.is_fan_out() => AckOn::Sent,
            // A weida peer may read concurrent transfers in any order, so ordering needs its reports.
            None if self.sink.peer_reports
                && !self.is_request
                && (!self.accepts_loss() || is_ordered) =>
            {
                AckOn::Accepted
            }
            None if self.is_request && self.source.slow_peers => AckOn::Sent,
            None if self.accepts_loss() || self.sink.confirms < Level::Receipt => AckOn::Sent,
            None => AckOn::Receipt,
        }
    }

    /// Returns `timeout`. A one-way message expires by default only if the operator accepts loss.
    pub(super) fn timeout(self) -> Option<Duration> {
        let default = match self.source.slow_peers || self.sink.slow_peers {
            true => self.is_request.then_some(30),
            false => (self.is_request || self.accepts_loss()).then_some(10),
        };
        let configured = self.options.timeout.map(|timeout| timeout.get());
        configured.or_else(|| default.map(Duration::from_secs))
    }

    pub(super) fn overflow(self) -> Overflow {
        self.options
            .overflow
            .unwrap_or_else(|| match self.cannot_wait() {
                true => Overflow::DropNewest,
                false => Overflow::Block,
            })
    }

    pub(super) fn on_unroutable(self) -> Unroutable {
        match (self.options.on_unroutable, self.sink.unroutable) {
            (Some(configured), _) => configured,
            // The requester learns at once that there is no responder.
            _ if self.is_request => Unroutable::DeadLetter,
            _ if self.source.is_queue && !self.source.is_temporary => Unroutable::Retry,
            (None, Unroutable::DeadLetter) if !self.is_reliable() => Unroutable::Filter,
            (None, default) => default,
        }
    }

    pub(super) fn dead_letter_to(self) -> DeadLetterTo {
        // Such a source deletes what the route acknowledges, even if the destination is at-most-once.
        let source_relies =
            !self.accepts_loss() && (self.source.acks.is_yes() || self.source.is_queue);
        let is_wanted = self.options.on_unroutable == Some(Unroutable::DeadLetter);
        match self.options.dead_letter.to {
            Some(configured) => configured.0,
            None if self.is_reliable() || !self.is_request && (source_relies || is_wanted) => {
                DeadLetterTo::Store
            }
            None => DeadLetterTo::Discard,
        }
    }

    /// Lists what the route can lose because of its configuration.
    pub(super) fn losses(self) -> Vec<NamedLoss> {
        let mut losses = Vec::new();
        let mut add = |applies: bool, name, detail| {
            losses.extend(applies.then(|| NamedLoss::new(name, detail)))
        };
        add(
            self.source.fan_out,
            "fan-out",
            "messages published during a disconnect are missed",
        );
        add(
            self.sink.fan_out,
            "fan-out",
            "a subscriber that is disconnected or slow misses messages",
        );
        add(
            !self.is_fan_out() && !self.is_reliable(),
            "at-most-once",
            "a message that may have arrived is not sent again",
        );
        add(
            self.sink.peer_reports && !self.is_request && self.ack_on() == AckOn::Receipt,
            "N3",
            "a receipt only shows that the peer's transport has the bytes",
        );
        let overflow = self.overflow();
        add(
            overflow == Overflow::DropNewest,
            "drop-newest",
            "a full route drops new messages",
        );
        add(
            overflow == Overflow::DropOldest,
            "drop-oldest",
            "a full route drops its oldest message",
        );
        for loss in self.source.losses.iter().chain(&self.sink.losses) {
            if !losses.contains(loss) {
                losses.push(loss.clone());
            }
        }
        losses
    }

    /// Reports the keys that ask for more than the ends can provide, or that have no effect.
    pub(super) fn check(self, store_is_durable: bool, out: &mut Diagnostics) {
        if let Some(reason) = self.limit().filter(|_| self.is_reliable()) {
            let idempotent = RouteOptions {
                idempotent: true,
                ..self.options.clone()
            };
            let help = match (Self::with_options(self, &idempotent)).limit() {
                Some(_) => "remove `delivery` to get at-most-once",
                None => "remove `delivery`, or set `idempotent = true` if that is harmless",
            };
            let message = format!("the route cannot be at-least-once: {reason}");
            out.error("E038", self.section.value("delivery"), message, help);
        } else {
            self.check_ack_on(out);
            self.check_overflow(out);
        }
        self.check_dead_letters(out);
        if !store_is_durable {
            self.check_memory_store(out);
        }
        self.check_unused_keys(out);
    }

    fn with_options<'b>(this: Guarantee<'b>, options: &'b RouteOptions) -> Guarantee<'b> {
        Guarantee { options, ..this }
    }

    fn check_ack_on(self, out: &mut Diagnostics) {
        let Some(level) = self.options.ack_on else {
            return;
        };
        let location = || self.section.value("ack_on");
        if let Some(reason) = self.ack_limit(level) {
            let default = RouteOptions {
                ack_on: None,
                ..self.options.clone()
            };
            let default = Self::with_options(self, &default).ack_on();
            let message = format!("`ack_on = \"{level}\"` is not possible: {reason}");
            out.error(
                "E037",
                location(),
                message,
                format!("remove `ack_on` to get `{default}`"),
            );
        } else if !self.sink.peer_reports || self.is_request || self.is_acked_by_store(level) {
            // The remaining warnings concern reports from a peer.
        } else if matches!(level, AckOn::Stored | AckOn::Processed) {
            let message =
                format!("messages stay in flight unless the peer's application reports `{level}`");
            out.warning(
                "W013",
                location(),
                message,
                "make sure that it does, or remove `ack_on`",
            );
        } else if level == AckOn::Receipt && self.is_reliable() {
            let message = "a receipt comes from the peer's transport: the message is lost if the peer then rejects it or stops";
            out.warning(
                "W021",
                location(),
                message,
                "remove `ack_on`, unless the peer cannot report `accepted`",
            );
        }
    }

    fn is_acked_by_store(self, level: AckOn) -> bool {
        let by_store =
            level == AckOn::Stored || level == AckOn::Accepted && !self.sink.peer_reports;
        by_store && self.spills() && self.spool_limit().is_none()
    }

    /// Returns why the source cannot be acknowledged at `level`.
    fn ack_limit(self, level: AckOn) -> Option<&'static str> {
        let (max, above_max) = self.sink.max_ack;
        match level.level() {
            Some(Level::Sent) if self.is_reliable() => {
                Some("an at-least-once route needs a confirmation")
            }
            Some(_) if self.is_acked_by_store(level) => (!self.is_reliable())
                .then_some("a spooled message may be sent twice, and the route is at-most-once"),
            Some(Level::Processed) if self.spills() => {
                Some("`overflow = \"spill\"` acknowledges a message when it is on disk")
            }
            Some(_) if self.waits_for_reply() => Some("the requester waits for the reply"),
            Some(level) if self.is_fan_out() => {
                (level > Level::Sent).then_some("a fan-out has no acknowledgements")
            }
            Some(level) => (level > max).then_some(above_max),
            None if !self.is_request => Some("the route carries messages without a reply"),
            None => self
                .sink
                .ack_only
                .then_some("the destination sends no reply"),
        }
    }

    fn check_overflow(self, out: &mut Diagnostics) {
        let Some(overflow) = self.options.overflow else {
            return;
        };
        let drops = matches!(overflow, Overflow::DropNewest | Overflow::DropOldest);
        let remove = "remove `overflow`";
        let remove_or_accept = "remove `overflow`, or set `delivery = \"at-most-once\"`";
        let (message, help) = match (overflow, self.source.rejections, self.spool_limit()) {
            (Overflow::Spill, _, Some(reason)) => {
                (format!("this route cannot spill: {reason}"), remove)
            }
            _ if drops && self.is_reliable() => (
                "a route that drops messages when it is full cannot be at-least-once".to_owned(),
                remove_or_accept,
            ),
            (Overflow::Reject, Rejections::Lost, _) if self.is_reliable() => (
                "this source loses a message that the route rejects".to_owned(),
                remove_or_accept,
            ),
            (Overflow::Reject, Rejections::Unsupported, _) => (
                "this source has no way to reject a message".to_owned(),
                remove,
            ),
            _ if !drops && self.cannot_wait() && !self.sink.immediate => (
                "this source cannot wait while the route is full".to_owned(),
                "remove `overflow` to drop new messages, or set it to \"drop-oldest\"",
            ),
            _ => return,
        };
        out.error("E040", self.section.value("overflow"), message, help);
    }

    fn check_dead_letters(self, out: &mut Diagnostics) {
        let store = "write `to = \"store\"`";
        let holds = self.is_reliable() && self.source.acks.is_yes() && self.source.can_hold;
        let (message, help) = match (self.dead_letter_to(), self.source.native_dead_letters) {
            (DeadLetterTo::Stop, _) if !holds && !self.spills() => (
                "a message cannot stay at this source while the route is stopped",
                store,
            ),
            (DeadLetterTo::Broker, NativeDeadLetters::No) => {
                ("this source has no dead-lettering of its own", store)
            }
            (DeadLetterTo::Broker, _) if self.spills() => {
                ("a spooled message cannot go back to its broker", store)
            }
            (DeadLetterTo::Broker, NativeDeadLetters::Unverified)
                if !self.options.dead_letter.assume_dlx =>
            {
                (
                    "the broker discards rejected messages unless the queue has a dead-letter exchange, which the gateway cannot see",
                    "add `assume_dlx = true` to `dead_letter` if it has one, or write `to = \"store\"`",
                )
            }
            _ => return,
        };
        out.error("E057", self.section.value("dead_letter.to"), message, help);
    }

    fn check_memory_store(self, out: &mut Diagnostics) {
        let level = self.ack_on();
        let from_store =
            self.sink.acks_from_store && matches!(level, AckOn::Accepted | AckOn::Stored);
        if from_store || self.is_acked_by_store(level) {
            let message = format!(
                "`ack_on = \"{level}\"` needs a store on disk, and `store.engine` is `memory`"
            );
            out.error(
                "E037",
                self.section.value("ack_on"),
                message,
                "remove `ack_on`, or remove `engine` from `[store]`",
            );
        } else if self.spills() {
            let message = "spilled messages are lost when the process ends, because `store.engine` is `memory`";
            out.warning(
                "W017",
                self.section.value("overflow"),
                message,
                "remove `engine` from `[store]`",
            );
        }
    }

    fn check_unused_keys(self, out: &mut Diagnostics) {
        let mut unused = |applies: bool, keys: &[&str], reason: &str| {
            for key in keys.iter().filter(|key| applies && self.section.has(key)) {
                let message = format!("`{key}` has no effect: {reason}");
                out.warning("W015", self.section.key(key), message, "remove it");
            }
        };
        let never_queues = self.sink.immediate && self.on_unroutable() == Unroutable::Filter;
        let reason = "the destination takes or drops every message at once";
        let keys = [
            "buffer",
            "retry",
            "timeout",
            "max_in_flight",
            "attempt_timeout",
            "circuit_breaker",
        ];
        unused(never_queues, &keys, reason);
        let is_implied = match self.overflow() {
            Overflow::DropNewest | Overflow::Spill => true,
            Overflow::DropOldest => self.cannot_wait(),
            Overflow::Block | Overflow::Reject => false,
        };
        unused(never_queues && !is_implied, &["overflow"], reason);
        unused(
            !self.is_request,
            &["idempotent", "max_pending_replies"],
            "the route carries no requests",
        );
        let to = self.dead_letter_to();
        let keys = [
            "dead_letter.max_messages",
            "dead_letter.max_bytes",
            "dead_letter.on_full",
        ];
        let reason = "the route does not store dead letters unless `dead_letter.to` is \"store\"";
        unused(
            matches!(to, DeadLetterTo::Discard | DeadLetterTo::Stop),
            &keys,
            reason,
        );
        unused(
            to != DeadLetterTo::Broker,
            &["dead_letter.assume_dlx"],
            "`dead_letter.to` is not \"broker\"",
        );
        let is_unlimited = self
            .options
            .rate_limit
            .is_some_and(|rate| rate.per_second.get() == 0);
        let key = match self.section.has("rate_limit.per_second") {
            true => "rate_limit.burst",
            false => "rate_limit",
        };
        unused(is_unlimited, &[key], "`per_second` sets no limit");
    }
}
