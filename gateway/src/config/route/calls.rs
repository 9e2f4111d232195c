//! Reads `reply.to`, which sends the replies of a route's destination on over a second route.

use std::sync::Arc;
use std::time::Duration;

use weida_engine::adapter::{
    AnyEnd, DeadLetterOverflow, EndScope, Exchange, SinkCaps, SourceCaps, Support,
};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::engine::{End, Unroutable};
use weida_engine::{AckOn, DeliveryClass, Level, RouteId, report};

use super::derive::RouteLoader;
use super::guarantee::RouteDraft;
use super::{OwnSource, REPLY_SUFFIX, RouteConfig, RouteOptions, ends};

/// The default of `attempt_timeout` for a destination that takes each message as a request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

impl RouteLoader<'_> {
    /// Describes the destination of a `route` with `reply.to`, and returns whether it needs requests.
    pub(super) fn replying_sink(
        &self,
        route: &Section,
        to: &mut AnyEnd,
        mut scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> Option<(SinkCaps, bool)> {
        let instances = self.scope.instances;
        let one_way = (to.clone()).sink_caps(instances, scope, &mut Diagnostics::default());
        if one_way.replies_to_messages {
            return Some((to.sink_caps(instances, scope, out), false));
        }
        let exchange = to.exchange(instances, scope);
        let takes_requests = !matches!(
            exchange,
            Exchange::OneWay | Exchange::Duplex { requests: false }
        );
        scope.is_request = takes_requests;
        let sink = to.sink_caps(instances, scope, out);
        if !takes_requests || sink.ack_only {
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
        let sink = SinkCaps {
            reliable: Support::Yes,
            spool: Support::Yes,
            confirms: Level::Accepted,
            max_ack: (
                Level::Accepted,
                "the route acknowledges a message when its reply is safe",
            ),
            peer_reports: false,
            fan_out: false,
            completes_immediately: false,
            attempt_timeout: REPLY_TIMEOUT,
            losses: Vec::new(),
            unroutable: Unroutable::Retry,
            ..sink
        };
        Some((sink, true))
    }

    /// Returns the route that carries the replies of the route `name`, if it has `reply.to`.
    pub(super) fn reply_draft(
        &mut self,
        name: &str,
        origin: &RouteDraft,
        out: &mut Diagnostics,
    ) -> Option<(String, RouteDraft)> {
        let options = &origin.options;
        options.reply.to.as_ref()?;
        let origin_id = RouteId::new(options.id.as_deref().unwrap_or(name));
        let id = format!("{origin_id}{REPLY_SUFFIX}");
        let name = format!("{name}{REPLY_SUFFIX}");
        let section = origin.section.section("reply");
        if !self.names.insert(name.clone()) {
            report!(out, error "E010" at section.key("to"),
                "the route for these replies is named `{name}`, like another route";
                help: "rename the route `{name}`");
            return None;
        }
        // A reply has the topic and the sender of its request.
        let source = SourceCaps {
            filters: origin.source.filters.clone(),
            topics_are_paths: origin.source.topics_are_paths,
            has_user_names: origin.source.has_user_names,
            has_peer_names: origin.source.has_peer_names,
            is_queue: origin.source.is_queue,
            is_temporary: origin.source.is_temporary,
            needs_prompt_acks: true,
            can_retain_undeliverable: false,
            dead_letter_overflow: DeadLetterOverflow::Block,
            ..SourceCaps::new(origin.source.syntax)
        };
        let mut to = ends::read(self.scope, &section, "to", End::Sink, out)?;
        let mut scope = self.end_scope(&id);
        scope.source = Some(&source);
        if to.exchange(self.scope.instances, scope) == Exchange::Request {
            report!(out, error "E048" at section.key("to"),
                "this destination expects requests, and a reply is a one-way message";
                help: "send the replies to a path, and read it with another route");
            return None;
        }
        let sink = to.sink_caps(self.scope.instances, scope, out);
        let draft = RouteDraft {
            section,
            options: RouteOptions {
                id: Some(id),
                enabled: options.enabled,
                max_message_bytes: options.max_message_bytes,
                ordering: options.ordering,
                on_unroutable: options.on_unroutable,
                max_hops: options.max_hops,
                allow_cycle: options.allow_cycle,
                ..RouteOptions::default()
            },
            is_request: false,
            from: None,
            own_source: Some(OwnSource::Replies(origin_id)),
            sends_requests: false,
            source,
            to,
            sink,
        };
        Some((name, draft))
    }
}

/// Derives the `request_spec` of a route that has one from its final plan.
pub(super) fn complete_request_spec(config: &mut RouteConfig) {
    if let Some(spec) = &mut config.request_spec {
        spec.clone_from(&config.spec);
        let route = &mut Arc::make_mut(spec).route;
        route.is_request = true;
        route.ack_on = AckOn::Reply;
        // The sink reports a request whose fate it does not know, and the route sends it again.
        route.request_delivery = DeliveryClass::AtMostOnce;
        // The route's own timeout must come first, because the sink's counts as a lost connection.
        route.timeout = Some(config.spec.settings.unresponsive_after * 2);
    }
}
