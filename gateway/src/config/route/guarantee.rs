//! Derives a route's guarantees from the capabilities of its source and destination, and validates
//! the configured options against them.

use std::time::Duration;

use weida_engine::adapter::{AnyEnd, NativeDeadLetters, OwnPath, Rejections, SinkCaps, SourceCaps};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::engine::{Ordering, Overflow, SpoolPlan, Spooling, Unroutable, UnroutableBasis};
use weida_engine::{AckOn, DeliveryClass, DeliveryPlan, Keeps, Level, LossDescription, report};

use super::{DeadLetterTo, OwnSource, RouteOptions};

/// A route whose source and destination have been validated, but whose defaults have not been
/// derived yet.
#[derive(Clone)]
pub(super) struct RouteDraft {
    pub(super) section: Section,
    pub(super) options: RouteOptions,
    pub(super) is_request: bool,
    pub(super) from: Option<AnyEnd>,
    pub(super) own_source: Option<OwnSource>,
    /// Whether the sink sends the route's one-way messages as requests, for `reply.to`.
    pub(super) sends_requests: bool,
    pub(super) source: SourceCaps,
    pub(super) to: AnyEnd,
    pub(super) sink: SinkCaps,
}

impl RouteDraft {
    /// Returns whether the route carries only ticks, from its own timer or through a path.
    pub(super) const fn has_timer(&self) -> bool {
        self.source.tick_period.is_some()
    }

    /// Returns the route as it applies to its one-way messages.
    pub(super) fn one_way(&self) -> Self {
        Self {
            is_request: false,
            ..self.clone()
        }
    }

    /// Returns the reason why the route cannot be at-least-once with this value of `idempotent`, or
    /// `None` if it can.
    pub(super) fn at_least_once_obstacle(&self, idempotent: bool) -> Option<&'static str> {
        let may_execute_twice = self.is_request && !idempotent;
        if self.keeps_received() && !self.source.acks.is_yes() && !self.has_lossy_option() {
            // The guarantee starts when the message has arrived.
            return self.sink.reliable.reason();
        }
        (self.source.acks.reason())
            .or_else(|| self.sink.reliable.reason())
            .or_else(|| may_execute_twice.then_some("a retried request may be executed twice"))
            .or_else(|| self.source.redelivers.reason())
    }

    /// Returns whether the file or the destination asks to keep messages, which then includes those
    /// that have arrived without an acknowledgement.
    fn keeps_received(&self) -> bool {
        let options = &self.options;
        let dead_letter_to = options.dead_letter.to.map(|configured| configured.0);
        let wants_dead_letters = match dead_letter_to {
            Some(DeadLetterTo::Store | DeadLetterTo::Route) => true,
            Some(DeadLetterTo::Stop | DeadLetterTo::Broker | DeadLetterTo::Discard) => false,
            None => options.on_unroutable == Some(Unroutable::DeadLetter),
        };
        let is_wanted = self.spills()
            || wants_dead_letters
            || self.sink.keeps_received
            || options.delivery == Some(DeliveryClass::AtLeastOnce);
        is_wanted && !self.is_request && !self.accepts_loss()
    }

    /// Returns whether the file has a key that no at-least-once route may have.
    fn has_lossy_option(&self) -> bool {
        matches!(
            self.options.overflow,
            Some(Overflow::DropNewest | Overflow::DropOldest)
        ) || self.options.ack_on == Some(AckOn::Sent)
    }

    pub(super) fn accepts_loss(&self) -> bool {
        self.options.delivery == Some(DeliveryClass::AtMostOnce)
    }

    pub(super) fn delivery(&self) -> DeliveryClass {
        match (
            self.options.delivery,
            self.at_least_once_obstacle(self.options.idempotent),
        ) {
            (Some(configured), _) => configured,
            (None, Some(_)) => DeliveryClass::AtMostOnce,
            (None, None) => DeliveryClass::AtLeastOnce,
        }
    }

    /// Returns the guarantees of a one-way route.
    pub(super) fn plan(&self) -> DeliveryPlan {
        let keeps = if self.keeps_received() {
            Keeps::All
        } else {
            Keeps::Acknowledged
        };
        let source_waits = self.source.is_queue || self.source.acks.is_yes();
        if self.is_reliable() {
            DeliveryPlan::AtLeastOnce(keeps)
        } else if keeps == Keeps::All || (source_waits && !self.accepts_loss()) {
            DeliveryPlan::UntilSent(keeps)
        } else {
            DeliveryPlan::AtMostOnce
        }
    }

    fn is_reliable(&self) -> bool {
        self.delivery() == DeliveryClass::AtLeastOnce
    }

    fn is_fan_out(&self) -> bool {
        self.sink.fan_out || (self.source.fan_out && !self.is_reliable())
    }

    /// Returns whether the source's request is completed only by the destination's reply, not by an
    /// earlier acknowledgement.
    fn waits_for_reply(&self) -> bool {
        self.is_request && !self.sink.ack_only && !self.sink.acks_before_reply
    }

    fn lacks_backpressure(&self) -> bool {
        !self.is_request && !self.source.backpressure
    }

    fn spills(&self) -> bool {
        self.overflow() == Overflow::Spill
    }

    /// Returns the reason why the route's messages cannot be spooled to disk, or `None` if they
    /// can.
    fn spool_obstacle(&self) -> Option<&'static str> {
        if self.is_request {
            Some("a requester does not wait for the spool")
        } else {
            self.sink.spool.reason()
        }
    }

    pub(super) fn ack_on(&self) -> AckOn {
        self.options.ack_on.unwrap_or_else(|| self.default_ack_on())
    }

    fn default_ack_on(&self) -> AckOn {
        // A weida peer may read concurrent transfers in any order. So an ordered route must wait
        // until the peer reports a message as accepted.
        let needs_reports = !self.accepts_loss() || self.options.ordering != Ordering::None;
        let is_unconfirmed = self.accepts_loss() || self.sink.confirms < Level::Receipt;
        if self.waits_for_reply() {
            AckOn::Reply
        } else if self.is_fan_out() || self.is_request && self.source.unbounded_peer_latency {
            AckOn::Sent
        } else if self.sink.peer_reports && !self.is_request && needs_reports {
            AckOn::Accepted
        } else if is_unconfirmed {
            AckOn::Sent
        } else {
            AckOn::Receipt
        }
    }

    /// Returns `timeout` or its default. By default, a one-way message expires only with an
    /// explicit `delivery = "at-most-once"`.
    pub(super) fn timeout(&self) -> Option<Duration> {
        let default = if self.source.unbounded_peer_latency || self.sink.unbounded_peer_latency {
            self.is_request.then_some(30)
        } else {
            (self.is_request || self.accepts_loss()).then_some(10)
        };
        let configured = self.options.timeout.map(|timeout| timeout.get());
        configured.or_else(|| default.map(Duration::from_secs))
    }

    /// Returns what a full route does. Everything else derives from this result.
    pub(super) fn overflow(&self) -> Overflow {
        let rejection_removes_message =
            self.source.native_dead_letters != NativeDeadLetters::No && !self.is_request;
        match self.options.overflow {
            // Backpressure leaves the message in its queue, where the broker would dead-letter it.
            Some(Overflow::Reject) if rejection_removes_message => Overflow::Block,
            Some(configured) => configured,
            None if self.lacks_backpressure() => Overflow::DropNewest,
            None => Overflow::Block,
        }
    }

    /// Returns how the route uses its spool. `overflow = "spill"` only adds to the default.
    pub(super) fn spool_plan(&self, ack_on: AckOn, store_is_durable: bool) -> SpoolPlan {
        if self.spills() {
            let when = if self.is_acked_by_store(ack_on) {
                Spooling::Always
            } else {
                Spooling::WhenLate
            };
            SpoolPlan {
                when,
                while_stopped: self.source.needs_prompt_acks,
                ..SpoolPlan::SPILL
            }
        } else if store_is_durable && self.spools_by_default() {
            SpoolPlan::DEFAULT
        } else {
            SpoolPlan::TO_UNBLOCK
        }
    }

    /// Returns whether the route spools late messages although the file has no `overflow`.
    fn spools_by_default(&self) -> bool {
        // A receipt is enough. The route is then at-most-once, but an outage need not cost messages.
        let suits_sink = self.sink.confirms >= Level::Receipt && self.spool_obstacle().is_none();
        self.source.needs_prompt_acks
            && self.source.acks.is_yes()
            && suits_sink
            && self.options.overflow.is_none()
            && self.may_acknowledge_from_spool()
    }

    /// Returns whether the route reads a path, and may spool when it would hold up other readers.
    pub(super) fn spools_for_other_readers(&self, store_is_durable: bool) -> bool {
        store_is_durable
            && self.source.own_path == Some(OwnPath::Published)
            && matches!(self.options.overflow, None | Some(Overflow::Spill))
            && self.may_acknowledge_from_spool()
    }

    fn may_acknowledge_from_spool(&self) -> bool {
        // Only the consumer can reach that level.
        !self.accepts_loss() && self.ack_on() != AckOn::Processed
    }

    pub(super) const fn unroutable_basis(&self) -> UnroutableBasis {
        if self.options.on_unroutable.is_some() {
            UnroutableBasis::Configured
        } else if self.sink.has_readers && !self.sink.has_peers {
            UnroutableBasis::Readers
        } else {
            UnroutableBasis::Subscribers
        }
    }

    pub(super) fn on_unroutable(&self) -> Unroutable {
        let is_queue = self.source.is_queue && !self.source.is_temporary;
        let has_only_readers = self.unroutable_basis() == UnroutableBasis::Readers;
        match (self.options.on_unroutable, self.sink.unroutable) {
            (Some(configured), _) => configured,
            _ if has_only_readers && is_queue => Unroutable::DeadLetter,
            _ if has_only_readers => Unroutable::Drop,
            _ if is_queue => Unroutable::Retry,
            (None, Unroutable::DeadLetter) if !self.is_reliable() => Unroutable::Filter,
            (None, default) => default,
        }
    }

    pub(super) fn dead_letter_to(&self) -> DeadLetterTo {
        // A source that acknowledges or is a queue deletes each message once the route acknowledges
        // it, even if the destination is at-most-once. So its undeliverable messages must be
        // stored.
        let source_deletes_on_ack =
            !self.accepts_loss() && (self.source.acks.is_yes() || self.source.is_queue);
        let is_configured = self.options.on_unroutable == Some(Unroutable::DeadLetter);
        // A queue in the gateway's store hands back the messages that its consumers reject.
        let is_configured = is_configured || self.sink.confirms == Level::Stored;
        match self.options.dead_letter.to {
            Some(configured) => configured.0,
            None if self.has_timer() => DeadLetterTo::Discard,
            None if self.is_reliable()
                || !self.is_request && (source_deletes_on_ack || is_configured) =>
            {
                DeadLetterTo::Store
            }
            None => DeadLetterTo::Discard,
        }
    }

    /// Lists the ways in which the route can lose messages because of its configuration.
    pub(super) fn losses(&self) -> Vec<LossDescription> {
        let mut losses = Vec::new();
        let mut add = |name, detail| losses.push(LossDescription::new(name, detail));
        if self.source.fan_out {
            let detail = "messages published during a disconnect are missed";
            add("fan-out", detail);
        }
        if self.sink.fan_out {
            let detail = "a subscriber that is disconnected or slow misses messages";
            add("fan-out", detail);
        } else if self.sink.has_readers {
            let detail = "a peer that is disconnected or slow misses messages, unlike a route";
            add("fan-out", detail);
        }
        if !self.is_fan_out() && !self.is_reliable() {
            let detail = "a message that may have arrived is not sent again";
            add("at-most-once", detail);
        }
        if self.sink.peer_reports && !self.is_request && self.ack_on() == AckOn::Receipt {
            let detail = "a receipt only shows that the peer's transport has the bytes";
            add("receipt", detail);
        }
        match self.overflow() {
            Overflow::DropNewest => add("drop-newest", "a full route drops new messages"),
            Overflow::DropOldest => add("drop-oldest", "a full route drops its oldest message"),
            Overflow::Block | Overflow::Reject | Overflow::Spill => {}
        }
        for loss in self.source.losses.iter().chain(&self.sink.losses) {
            if !losses.contains(loss) {
                losses.push(loss.clone());
            }
        }
        losses
    }

    /// Reports the keys that require more than the source and destination can provide, or that have
    /// no effect.
    pub(super) fn check(&self, store_is_durable: bool, out: &mut Diagnostics) {
        let obstacle = self.at_least_once_obstacle(self.options.idempotent);
        if let Some(reason) = obstacle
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
        self.check_report(store_is_durable, out);
        self.check_dead_letters(out);
        if !store_is_durable {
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
        } else if !self.sink.peer_reports || self.is_request || self.is_acked_by_store(level) {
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

    fn is_acked_by_store(&self, level: AckOn) -> bool {
        let by_store =
            level == AckOn::Stored || level == AckOn::Accepted && !self.sink.peer_reports;
        by_store && self.spills() && self.spool_obstacle().is_none()
    }

    /// Returns the reason why the source cannot be acknowledged at `level`, or `None` if it can.
    fn ack_level_obstacle(&self, level: AckOn) -> Option<&'static str> {
        let (max, reason_above_max) = self.sink.max_ack;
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
            None if self.sink.ack_only => Some("the destination sends no reply"),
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
        let (message, help) = match (overflow, self.source.rejections, self.sink.spool.reason()) {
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
            _ if !drops && self.lacks_backpressure() && !self.sink.completes_immediately => (
                "this source cannot wait while the route is full".to_owned(),
                if self.spool_obstacle().is_some() {
                    "remove `overflow` to drop new messages, or set it to \"drop-oldest\""
                } else if self.is_reliable() {
                    "remove `overflow` to drop new messages, or set it to \"spill\""
                } else {
                    "remove `overflow` to drop new messages, or set it to \"spill\" or \"drop-oldest\""
                },
            ),
            _ => return,
        };
        out.error("E040", self.section.value("overflow"), message, help);
    }

    fn check_dead_letters(&self, out: &mut Diagnostics) {
        let source_can_keep_message =
            self.is_reliable() && self.source.acks.is_yes() && self.source.can_retain_undeliverable;
        let assumes_dlx = self.options.dead_letter.assume_dlx;
        let mut help = "write `to = \"store\"`";
        let message = match (self.dead_letter_to(), self.source.native_dead_letters) {
            (DeadLetterTo::Discard, _) => return,
            _ if self.has_timer() => {
                help = "remove `dead_letter`";
                "a timer keeps no dead letters, because the next tick replaces a failed one"
            }
            (DeadLetterTo::Stop, _) if !source_can_keep_message && !self.spills() => {
                "a message cannot stay at this source while the route is stopped"
            }
            (DeadLetterTo::Broker, NativeDeadLetters::No) => {
                "this source has no dead-lettering of its own"
            }
            (DeadLetterTo::Broker, _) if self.spills() => {
                "a spooled message cannot go back to its broker"
            }
            (DeadLetterTo::Broker, NativeDeadLetters::Unverified) if !assumes_dlx => {
                help = "add `assume_dlx = true` to `dead_letter` if it has one, or write \
                        `to = \"store\"`";
                "the broker discards rejected messages unless the queue has a dead-letter \
                 exchange, which the gateway cannot see"
            }
            _ => return,
        };
        out.error("E057", self.section.value("dead_letter.to"), message, help);
    }

    fn check_report(&self, store_is_durable: bool, out: &mut Diagnostics) {
        let Some(report) = &self.options.report else {
            return;
        };
        let waits_for_acks =
            !self.accepts_loss() && (self.source.acks.is_yes() || self.source.is_queue);
        let (message, help) = match (&report.on_change, report.min_interval) {
            _ if self.is_request => (
                "`report` would leave requests without a reply",
                "remove `report`",
            ),
            (None, None) => (
                "`report` needs `on_change` or `min_interval`",
                "write `report.on_change = 'payload'`, or `report.min_interval = \"10s\"`",
            ),
            (_, Some(_)) if waits_for_acks && !store_is_durable => (
                "`report.min_interval` keeps the newest message on disk, and `store.engine` is `memory`",
                "remove `engine` from `[store]`, or set `delivery = \"at-most-once\"`",
            ),
            _ => return,
        };
        out.error("E031", self.section.key("report"), message, help);
    }

    fn check_memory_store(&self, out: &mut Diagnostics) {
        let level = self.ack_on();
        let from_store =
            self.sink.acks_from_store && matches!(level, AckOn::Accepted | AckOn::Stored);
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
        if self.sink.completes_immediately && self.on_unroutable() == Unroutable::Filter {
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
