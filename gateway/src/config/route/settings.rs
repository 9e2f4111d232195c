//! Resolves the settings of a route's engine.

use std::time::Duration;

use weida_engine::adapter::DeadLetterOverflow;
use weida_engine::config::{Count, Size};
use weida_engine::engine::{
    DeadLetterTarget, DedupSettings, Lifetime, Rate, ReportSettings, RequestSettings, RouteSettings,
};
use weida_engine::{DeliveryClass, RetainPolicy, Route};

use super::guarantee::RouteDraft;
use super::{DeadLetterBounds, DeadLetterTo};

/// Maximum number of requests of one route that wait for a reply.
pub(super) const MAX_PENDING_REPLIES: usize = 4096;

impl RouteDraft {
    pub(super) fn dead_letter_bounds(&self) -> DeadLetterBounds {
        let mut bounds =
            DeadLetterBounds::new(&self.options.dead_letter, self.source.dead_letter_overflow);
        // The client has its acknowledgement, and waiting would cost the messages of all clients.
        if self.source.needs_prompt_acks && bounds.on_full == DeadLetterOverflow::Refuse {
            bounds.on_full_if_spooled = Some(DeadLetterOverflow::EvictLargestTopic);
        }
        bounds
    }

    /// Returns the engine's settings, except those that depend on the open store and on other routes.
    pub(super) fn settings(&self, route: &Route, store_is_durable: bool) -> RouteSettings {
        let options = &self.options;
        let one_way = self.one_way();
        let idempotent = options.idempotent && route.delivery() == DeliveryClass::AtLeastOnce;
        let attempt_timeout = options.attempt_timeout.map(|timeout| timeout.get());
        let has_attempt_timeout = attempt_timeout.is_some()
            || self.sink.times_out_request_attempts && !self.source.unbounded_peer_latency;
        let attempt_timeout = attempt_timeout.unwrap_or(self.sink.attempt_timeout);
        let request_timeout = if route.is_request {
            route.timeout
        } else {
            None
        };
        let retry = options.retry;
        RouteSettings {
            requests: request_timeout.map(|timeout| RequestSettings {
                timeout,
                idempotent,
                attempt_timeout: (idempotent && has_attempt_timeout).then_some(attempt_timeout),
                keeps_rejected: self.dead_letter_to() != DeadLetterTo::Discard,
            }),
            plan: route.plan,
            source_is_queue: self.source.is_queue,
            buffer_messages: options
                .buffer
                .messages
                .map_or(self.source.buffer.0, Count::get),
            buffer_bytes: options.buffer.bytes.map_or(self.source.buffer.1, Size::get),
            window_bytes: self.source.buffer.1,
            max_message_bytes: route.max_message_bytes,
            max_read_bytes: route.max_message_bytes,
            max_in_flight: if route.is_request {
                options.max_in_flight.get().min(MAX_PENDING_REPLIES)
            } else {
                options.max_in_flight.get()
            },
            overflow: self.overflow(),
            spool: one_way.spool_plan(route.ack_on, store_is_durable),
            refuses_in_order: self.sink.refuses_in_order,
            lifetime: match (options.timeout, self.sink.forgets_unless) {
                (Some(timeout), _) => Lifetime::Timeout(timeout.get()),
                (None, Some(retained)) if route.retain == RetainPolicy::AsPublished => {
                    Lifetime::ShortUnless(retained)
                }
                (None, Some(_)) => Lifetime::ShortUnless(&[]),
                (None, None) => Lifetime::Unlimited,
            },
            fixed_destination: (route.topic.is_static() || self.sink.fixed_destination)
                && !self.sink.is_partitioned,
            acks_in_order: self.source.acks_in_order,
            tick_period: self.source.tick_period,
            forwards_replies: options.reply.to.is_some(),
            ordering: options.ordering,
            timeout: one_way.timeout(),
            unresponsive_after: attempt_timeout,
            backoff: (retry.backoff_min.get(), retry.backoff_max.get()),
            has_keys_per_peer: options
                .ordering_key
                .as_ref()
                .is_some_and(|key| key.contains("{peer}")),
            on_unroutable: one_way.on_unroutable(),
            unroutable_basis: self.unroutable_basis(),
            dead_letter: match one_way.dead_letter_to() {
                DeadLetterTo::Store | DeadLetterTo::Route => DeadLetterTarget::Store,
                DeadLetterTo::Stop => DeadLetterTarget::Stop,
                DeadLetterTo::Broker => DeadLetterTarget::Source,
                DeadLetterTo::Discard => DeadLetterTarget::Discard,
            },
            refuse_when_dead_letters_full: self.dead_letter_bounds().on_full
                == DeadLetterOverflow::Refuse,
            max_attempts: options.dead_letter.max_attempts.as_u32(),
            rate: options.rate_limit.and_then(|rate| {
                let per_second = rate.per_second.get();
                let burst = match rate.burst.map_or(0, |burst| burst.as_u32()) {
                    0 => (per_second / 10.0).max(1.0) as u32,
                    burst => burst,
                };
                Rate::new(per_second, burst)
            }),
            dedup: options.dedup.as_ref().map(|dedup| DedupSettings {
                window: dedup.window.get(),
                entries: dedup.entries.get(),
                header: dedup.header.as_str().into(),
            }),
            report: options.report.as_ref().map(|report| ReportSettings {
                interval: report
                    .min_interval
                    .map_or(Duration::ZERO, |time| time.get()),
                max_topics: report.max_topics.get(),
            }),
            ..RouteSettings::default()
        }
    }
}
