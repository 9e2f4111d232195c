//! Validates the keys of a route against the capabilities of its source and destination.

use weida_engine::adapter::{Rejections, Replies};
use weida_engine::config::Diagnostics;
use weida_engine::engine::{Overflow, Unroutable};
use weida_engine::{AckOn, Level, report};

use super::RouteDraft;
use crate::plan::DeadLetterTo;

impl RouteDraft {
    /// Reports the keys that require more than the source and destination can provide, or that have
    /// no effect.
    pub(in crate::plan) fn check(&self, out: &mut Diagnostics) {
        if let Some(reason) = self.delivery_limit()
            && self.is_reliable()
        {
            let help = match self.at_least_once_obstacle(true) {
                Some(_) => "remove `delivery` to get at-most-once",
                None => "remove `delivery`, or set `idempotent = true` if that is harmless",
            };
            let message = format!("the route cannot be at-least-once: {reason}");
            out.error("E038", self.section.value("delivery"), message, help);
        } else {
            self.check_ack_on(out);
            self.check_overflow(out);
        }
        if self.is_request && self.options.split.is_some() {
            report!(out, error "E031" at self.section.key("split"),
                "a request cannot be split, because it has only one reply"; help: "remove `split`");
        }
        self.check_report(out);
        self.check_dead_letters(out);
        if !self.store_is_durable {
            self.check_memory_store(out);
        }
        self.check_unused_keys(out);
    }

    fn check_ack_on(&self, out: &mut Diagnostics) {
        let Some(level) = self.options.ack_on else {
            return;
        };
        let location = self.section.value("ack_on");
        if let Some(reason) = self.ack_level_obstacle(level) {
            let default = self.default_ack_on();
            report!(out, error "E037" at location,
                "`ack_on = \"{level}\"` is not possible: {reason}";
                help: "remove `ack_on` to get `{default}`");
        } else if !self.sink.handover.is_to_peer()
            || self.is_request
            || self.is_acked_by_store(level)
        {
            // The remaining warnings apply only when the acknowledgement comes from a weida peer.
        } else if matches!(level, AckOn::Stored | AckOn::Processed) {
            report!(out, warning "W013" at location,
                "messages stay in flight unless the peer's application reports `{level}`";
                help: "make sure that it does, or remove `ack_on`");
        } else if level == AckOn::Receipt && self.is_reliable() {
            report!(out, warning "W021" at location,
                "a receipt comes from the peer's transport: the message is lost if the peer then \
                 rejects it or stops";
                help: "remove `ack_on`, unless the peer cannot report `accepted`");
        }
    }

    /// Returns the reason why the source cannot be acknowledged at `level`, or `None` if it can.
    fn ack_level_obstacle(&self, level: AckOn) -> Option<&'static str> {
        let (max, reason_above_max) = self.sink.handover.max_ack;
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
            Some(level) => (level > max).then_some(reason_above_max),
            None if !self.is_request => Some("the route carries messages without a reply"),
            None if self.sink.replies == Replies::Never => Some("the destination sends no reply"),
            None => None,
        }
    }

    fn check_overflow(&self, out: &mut Diagnostics) {
        let Some(overflow) = self.options.overflow else {
            return;
        };
        let drops = matches!(overflow, Overflow::DropNewest | Overflow::DropOldest);
        let remove = "remove `overflow`";
        let remove_or_accept = "remove `overflow`, or set `delivery = \"at-most-once\"`";
        let (message, help) = match (
            overflow,
            self.source.rejections,
            self.sink.handover.spool.reason(),
        ) {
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
            (Overflow::Spill, _, None) => return,
            _ if !drops && self.lacks_backpressure() && !self.sink.handover.is_instant() => (
                "this source cannot wait while the route is full".to_owned(),
                if self.spool_obstacle().is_some() {
                    "remove `overflow`, or set it to \"drop-oldest\""
                } else if self.is_reliable() {
                    "remove `overflow`, or set it to \"spill\""
                } else {
                    "remove `overflow`, or set it to \"spill\" or \"drop-oldest\""
                },
            ),
            _ => return,
        };
        out.error("E040", self.section.value("overflow"), message, help);
    }

    fn check_dead_letters(&self, out: &mut Diagnostics) {
        let source_can_keep_message = self.is_reliable()
            && self.source.origin.acks.is_yes()
            && self.source.origin.can_retain_undeliverable;
        let assumes_dlx = self.options.dead_letter.assume_dlx;
        let mut help = "write `to = \"store\"`";
        let message = match (self.dead_letter_to(), self.source.rejections) {
            (DeadLetterTo::Discard, _) => return,
            _ if self.has_timer() => {
                help = "remove `dead_letter`";
                "a timer keeps no dead letters, because the next tick replaces a failed one"
            }
            (DeadLetterTo::Stop, _) if !source_can_keep_message && !self.spills() => {
                "a message cannot stay at this source while the route is stopped"
            }
            (DeadLetterTo::Broker, rejections) if !rejections.has_dead_lettering() => {
                "this source has no dead-lettering of its own"
            }
            (DeadLetterTo::Broker, _) if self.spills() => {
                "a spooled message cannot go back to its broker"
            }
            (DeadLetterTo::Broker, Rejections::MaybeDeadLettered) if !assumes_dlx => {
                help = "add `assume_dlx = true` to `dead_letter` if it has one, or write \
                        `to = \"store\"`";
                "the broker discards rejected messages unless the queue has a dead-letter \
                 exchange, which the gateway cannot see"
            }
            _ => return,
        };
        out.error("E057", self.section.value("dead_letter.to"), message, help);
    }

    fn check_memory_store(&self, out: &mut Diagnostics) {
        let level = self.ack_on();
        let from_store =
            self.sink.handover.is_to_store() && matches!(level, AckOn::Accepted | AckOn::Stored);
        if from_store || self.is_acked_by_store(level) {
            report!(out, error "E037" at self.section.value("ack_on"),
                "`ack_on = \"{level}\"` needs a store on disk, and `store.engine` is `memory`";
                help: "remove `ack_on`, or remove `engine` from `[store]`");
        } else if self.spills() {
            report!(out, warning "W017" at self.section.value("overflow"),
                "spilled messages are lost when the process ends, because `store.engine` is \
                 `memory`";
                help: "remove `engine` from `[store]`");
        }
    }

    fn check_unused_keys(&self, out: &mut Diagnostics) {
        let mut warn_unused_keys = |keys: &[&str], reason: &str| {
            for key in keys.iter().filter(|key| self.section.has(key)) {
                report!(out, warning "W015" at self.section.key(key),
                    "`{key}` has no effect: {reason}"; help: "remove it");
            }
        };
        if self.sink.handover.is_instant() && self.on_unroutable() == Unroutable::Filter {
            let reason = "the destination takes or drops every message at once";
            warn_unused_keys(&["buffer", "retry", "timeout", "max_in_flight"], reason);
            warn_unused_keys(&["attempt_timeout"], reason);
            match self.overflow() {
                Overflow::DropNewest | Overflow::Spill => {}
                Overflow::DropOldest if self.lacks_backpressure() => {}
                _ => warn_unused_keys(&["overflow"], reason),
            }
        }
        if !self.is_request {
            let reason = "the route carries no requests";
            warn_unused_keys(&["idempotent", "reply_prefix"], reason);
        }
        let to = self.one_way().dead_letter_to();
        if matches!(to, DeadLetterTo::Discard | DeadLetterTo::Stop) {
            let reason =
                "the route does not store dead letters unless `dead_letter.to` is \"store\"";
            for key in ["max_messages", "max_bytes", "on_full"] {
                warn_unused_keys(&[&format!("dead_letter.{key}")], reason);
            }
        }
        if to != DeadLetterTo::Broker {
            let reason = "`dead_letter.to` is not \"broker\"";
            warn_unused_keys(&["dead_letter.assume_dlx"], reason);
        }
        let rate = self.options.rate_limit;
        if rate.is_some_and(|rate| rate.per_second.get() == 0.0) {
            let key = if self.section.has("rate_limit.per_second") {
                "rate_limit.burst"
            } else {
                "rate_limit"
            };
            warn_unused_keys(&[key], "`per_second` sets no limit");
        }
    }
}
