//! Resolves the settings of a route's engine.

use std::time::Duration;

use weida_engine::adapter::{DeadLetterOverflow, Replies, RoleKind, SinkOrder, Spread};
use weida_engine::config::{Count, Size};
use weida_engine::engine::{
    DeadLetterTarget, DedupSettings, Lifetime, Ordering, OwnKeys, Rate, RequestSettings,
    RouteSettings,
};
use weida_engine::{AckOn, DeliveryClass, Guarantee, RetainPolicy, Route};

use super::guarantee::RouteDraft;
use super::{DeadLetterBounds, DeadLetterTo, RateLimit, Report};

/// Maximum number of requests of one route that wait for a reply.
pub(super) const MAX_PENDING_REPLIES: usize = 4096;

impl RouteDraft {
    pub(super) fn dead_letter_bounds(&self) -> DeadLetterBounds {
        let mut bounds = DeadLetterBounds::new(
            &self.options.dead_letter,
            self.source.origin.dead_letter_overflow,
        );
        // The client has its acknowledgement, and waiting would cost the messages of all clients.
        if self.source.origin.flow.needs_prompt_acks()
            && bounds.on_full == DeadLetterOverflow::Refuse
        {
            bounds.on_full_if_spooled = Some(DeadLetterOverflow::EvictLargestTopic);
        }
        bounds
    }

    fn dead_letter_target(&self) -> DeadLetterTarget {
        match self.dead_letter_to() {
            DeadLetterTo::Store | DeadLetterTo::Route => DeadLetterTarget::Store,
            DeadLetterTo::Stop => DeadLetterTarget::Stop,
            DeadLetterTo::Broker => DeadLetterTarget::Source,
            DeadLetterTo::Discard => DeadLetterTarget::Discard,
        }
    }

    /// Returns [`RouteSettings::own_keys`]. The draft must have nothing from the writers of its path.
    pub(super) fn own_keys(&self) -> OwnKeys {
        let max_guarantee = if self.accepts_loss() || self.has_lossy_option() {
            Guarantee::AtMostOnce
        } else if self.sink.handover.reliable.is_yes() {
            Guarantee::AtLeastOnce
        } else {
            Guarantee::UntilSent
        };
        let has_unroutable = self.options.on_unroutable.is_some();
        let default_unroutable = || (self.one_way().on_unroutable(), self.unroutable_basis());
        OwnKeys {
            max_guarantee,
            default_unroutable: (!has_unroutable).then(default_unroutable),
            has_dead_letter: self.options.dead_letter.to.is_some(),
            has_ordering: self.section.has("ordering"),
        }
    }

    fn attempt_timeout(&self) -> Duration {
        let configured = self.options.attempt_timeout;
        configured.map_or(self.sink.attempt_timeout, |timeout| timeout.get())
    }

    fn max_in_flight(&self) -> usize {
        match self.sink.max_in_flight {
            Some(default) if !self.section.has("max_in_flight") => default,
            Some(_) | None => self.options.max_in_flight.get(),
        }
    }

    /// Returns whether the route calls a service for each tick.
    fn polls(&self) -> bool {
        let makes_calls = self.sends_requests || self.sink.replies == Replies::ToMessages;
        makes_calls && self.source.origin.flow.tick_period().is_some()
    }

    /// Returns whether each message goes to the `[[listener]]` that `to` names.
    fn sends_to_listener(&self) -> bool {
        let is_listener =
            self.to.adapter.role == RoleKind::Listener && !self.to.instance.is_empty();
        is_listener && self.summary_period().is_none()
    }

    fn is_ordered(&self) -> bool {
        self.sink.order != SinkOrder::Unordered || self.options.ordering != Ordering::None
    }

    fn lifetime(&self) -> Lifetime {
        match (self.options.timeout, self.sink.forgets_unless) {
            (Some(timeout), _) => Lifetime::Timeout(timeout.get()),
            (None, Some(retained)) if self.options.retain == RetainPolicy::AsPublished => {
                Lifetime::ShortUnless(retained)
            }
            (None, Some(_)) => Lifetime::ShortUnless(&[]),
            (None, None) => Lifetime::Unlimited,
        }
    }

    /// Returns [`RouteSettings::drains_source`].
    fn drains_source(&self) -> bool {
        let origin = &self.source.origin;
        // The gateway's own queues know when their messages arrived.
        let is_own_queue = self.source.own_path.is_some() && !self.is_reader();
        let hides_age = origin.flow.is_queue() && !origin.has_storage_times && !is_own_queue;
        // Only the consumer can reach that level, so the spool could not relieve the queue.
        let waits_for_consumer = self.ack_on() == AckOn::Processed;
        self.options.timeout.is_some() && hides_age && !self.is_request && !waits_for_consumer
    }

    fn request_settings(&self, route: &Route) -> Option<RequestSettings> {
        if !route.is_request {
            return None;
        }
        let idempotent = self.options.idempotent && route.delivery() == DeliveryClass::AtLeastOnce;
        let has_attempt_timeout = self.options.attempt_timeout.is_some()
            || self.sink.replies == Replies::AfterReceipt
                && !self.source.origin.unbounded_peer_latency;
        Some(RequestSettings {
            timeout: route.timeout?,
            idempotent,
            attempt_timeout: (idempotent && has_attempt_timeout).then(|| self.attempt_timeout()),
            keeps_rejected: self.dead_letter_to() != DeadLetterTo::Discard,
        })
    }

    /// Returns the engine's settings, except those that depend on the open store and on other routes.
    pub(super) fn settings(&self, route: &Route, own_keys: OwnKeys) -> RouteSettings {
        let options = &self.options;
        let one_way = self.one_way();
        let retry = options.retry;
        RouteSettings {
            requests: self.request_settings(route),
            plan: route.plan,
            own_keys,
            source_is_queue: self.source.origin.flow.is_queue(),
            buffer_messages: options
                .buffer
                .messages
                .map_or(self.source.origin.buffer.0, Count::get),
            buffer_bytes: options
                .buffer
                .bytes
                .map_or(self.source.origin.buffer.1, Size::get),
            window_bytes: self.source.origin.buffer.1,
            max_message_bytes: route.max_message_bytes,
            max_read_bytes: route.max_message_bytes,
            max_in_flight: if route.is_request {
                self.max_in_flight().min(MAX_PENDING_REPLIES)
            } else {
                self.max_in_flight()
            },
            overflow: self.overflow(),
            spool: one_way.spool_plan(route.ack_on),
            spools_only_copies: one_way.keeps_by_default() || one_way.lets_readers_keep(),
            accepts_losses: options.delivery == Some(DeliveryClass::AtMostOnce),
            refuses_in_order: self.sink.order != SinkOrder::Pipelined,
            lifetime: self.lifetime(),
            drains_source: self.drains_source(),
            fixed_destination: match self.sink.spread {
                Spread::ByTopic => route.topic.is_static(),
                Spread::Fixed => true,
                Spread::Partitioned => false,
            },
            acks_in_order: self.source.origin.acks_in_order,
            tick_period: self.source.origin.flow.tick_period(),
            forwards_replies: options.reply.to.is_some(),
            reply_timeout: self.sends_requests.then(|| self.attempt_timeout()),
            orders_replies: options.reply.to.is_some() && self.is_ordered(),
            ordering: options.ordering,
            timeout: one_way.timeout(),
            unresponsive_after: self.attempt_timeout(),
            backoff: (retry.backoff_min.get(), retry.backoff_max.get()),
            has_poll_backoff: self.polls() && !self.section.has("retry"),
            has_keys_per_peer: options
                .ordering_key
                .as_ref()
                .is_some_and(|key| key.contains("{peer}")),
            on_unroutable: one_way.on_unroutable(),
            unroutable_basis: self.unroutable_basis(),
            dead_letter: one_way.dead_letter_target(),
            refuse_when_dead_letters_full: self.dead_letter_bounds().on_full
                == DeadLetterOverflow::Refuse,
            max_attempts: options.dead_letter.max_attempts.as_u32(),
            rate: options.rate_limit.and_then(rate),
            dedup: options.dedup.as_ref().map(|dedup| DedupSettings {
                window: dedup.window.get(),
                entries: dedup.entries.get(),
                header: dedup.header.as_str().into(),
            }),
            report: options.report.as_ref().and_then(Report::settings),
            is_interactive: route.is_request
                || options.reply.to.is_some()
                || self.sends_to_listener(),
            has_internal_source: self.source.own_path.is_some() || self.own_source.is_some(),
            ..RouteSettings::default()
        }
    }
}

fn rate(limit: RateLimit) -> Option<Rate> {
    let per_second = limit.per_second.get();
    let burst = match limit.burst.map_or(0, |burst| burst.as_u32()) {
        0 => (per_second / 10.0).max(1.0) as u32,
        burst => burst,
    };
    Rate::new(per_second, burst)
}
