//! Reads `reply.to`, which sends the replies of a route's destination on over a second route.

use std::time::Duration;

use weida_engine::adapter::{
    AnyEnd, DeadLetterOverflow, EndScope, Exchange, Handover, Replies, RouteSpec, SinkCaps,
    SourceCaps,
};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::engine::{End, Unroutable};
use weida_engine::{AckOn, DeliveryClass, Level, Route, WEIDA, report};

use super::guarantee::RouteDraft;
use super::read::{RouteReader, takes_requests};
use super::{OwnSource, REPLY_SUFFIX, RouteOptions, ends};

/// The default of `attempt_timeout` for a destination that takes each message as a request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

impl RouteReader<'_> {
    /// Describes the destination of a `route` with `reply.to`, and returns whether it needs requests.
    pub(super) fn replying_sink(
        &self,
        route: &Section,
        to: &mut AnyEnd,
        mut scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> Option<(SinkCaps, bool)> {
        let instances = self.scope.instances_of(to);
        let one_way = (to.clone()).sink_caps(instances, scope, &mut Diagnostics::default());
        if one_way.replies == Replies::ToMessages {
            return Some((to.sink_caps(instances, scope, out), false));
        }
        scope.is_request = takes_requests(to.exchange(instances, scope));
        let mut sink = to.sink_caps(instances, scope, out);
        if !scope.is_request || sink.replies == Replies::Never {
            let (message, help) = if to.section.has("batch") {
                (
                    "a batch has one reply for all its messages",
                    "remove `batch` from `to`",
                )
            } else {
                (
                    "the destination does not reply",
                    "remove `reply.to`, or choose an HTTP server or a destination for requests, \
                     such as a weida path with `pattern = \"request\"`",
                )
            };
            out.error("E048", route.key("reply"), message, help);
            return None;
        }
        // A reply confirms its request, whatever the protocol does for a one-way message.
        let reason = "the route acknowledges a message when its reply is safe";
        sink.handover = Handover::at(Level::Accepted, reason);
        sink.attempt_timeout = REPLY_TIMEOUT;
        sink.unroutable = Unroutable::Retry;
        sink.texts.losses.clear();
        Some((sink, true))
    }

    /// Returns the route that carries the replies of `origin`, if that has `reply.to`.
    pub(super) fn reply_draft(
        &mut self,
        origin: &RouteDraft,
        out: &mut Diagnostics,
    ) -> Option<RouteDraft> {
        let options = &origin.options;
        options.reply.to.as_ref()?;
        let section = origin.section.section("reply");
        let (name, id) = self.name_carrier(origin, REPLY_SUFFIX, "replies", &section, out)?;
        let mut source = SourceCaps {
            topics: origin.source.topics.clone(),
            ..SourceCaps::new(&WEIDA)
        };
        source.origin.can_retain_undeliverable = false;
        source.origin.dead_letter_overflow = DeadLetterOverflow::Block;
        let mut to = ends::read(self.scope, &section, "to", End::Sink, out)?;
        let mut scope = self.scope.of_end(id.as_str());
        scope.source = Some(&source);
        if to.exchange(self.scope.instances_of(&to), scope) == Exchange::Request {
            report!(out, error "E048" at section.key("to"),
                "this destination expects requests, and a reply is a one-way message";
                help: "send the replies to a path, and read it with another route");
            return None;
        }
        let sink = to.sink_caps(self.scope.instances_of(&to), scope, out);
        Some(RouteDraft {
            name,
            id,
            section,
            options: RouteOptions {
                enabled: options.enabled,
                max_message_bytes: options.max_message_bytes,
                ordering: options.ordering,
                on_unroutable: options.on_unroutable,
                max_hops: options.max_hops,
                allow_cycle: options.allow_cycle,
                ..RouteOptions::default()
            },
            is_request: false,
            is_return: false,
            from: None,
            own_source: Some(OwnSource::Replies(origin.id.clone())),
            sends_requests: false,
            source,
            to,
            sink,
            store_is_durable: self.scope.settings.store_is_durable,
        })
    }
}

/// Returns the [`request_spec`](super::RouteConfig::request_spec) of a route with the plan `spec`.
pub(super) fn request_spec(spec: &RouteSpec) -> RouteSpec {
    let route = Route {
        is_request: true,
        ack_on: AckOn::Reply,
        // The sink reports a request whose fate it does not know, and the route sends it again.
        request_delivery: DeliveryClass::AtMostOnce,
        timeout: spec.settings.reply_timeout,
        ..spec.route.clone()
    };
    RouteSpec {
        route,
        ..spec.clone()
    }
}
