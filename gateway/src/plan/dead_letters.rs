//! Reads a `dead_letter.to` that is a table, which sends a route's dead letters over a second route.

use weida_engine::adapter::{DeadLetterOverflow, Exchange, Flow, SourceCaps};
use weida_engine::config::{Count, Diagnostics, MIB, Size};
use weida_engine::engine::{End, Unroutable};
use weida_engine::{Level, WEIDA, report};

use super::guarantee::RouteDraft;
use super::read::RouteReader;
use super::{
    Buffer, DEAD_LETTER_SUFFIX, DeadLetterOptions, DeadLetterTo, OwnSource, RouteOptions, ends,
};

impl RouteReader<'_> {
    /// Returns the route that carries the dead letters of `origin`, if they go to a destination.
    pub(super) fn dead_letter_draft(
        &mut self,
        origin: &RouteDraft,
        out: &mut Diagnostics,
    ) -> Option<RouteDraft> {
        let options = &origin.options;
        if options.dead_letter.to.map(|to| to.0) != Some(DeadLetterTo::Route) {
            return None;
        }
        let section = origin.section.section("dead_letter");
        let (name, id) =
            self.name_carrier(origin, DEAD_LETTER_SUFFIX, "dead letters", &section, out)?;
        let mut source = SourceCaps::new(&WEIDA);
        source.origin.flow = Flow::Queue;
        source.origin.dead_letter_overflow = DeadLetterOverflow::Block;
        let mut to = ends::read(self.scope, &section, "to", End::Sink, out)?;
        let mut scope = self.scope.of_end(id.as_str());
        scope.source = Some(&source);
        let expects_requests =
            to.exchange(self.scope.instances_of(&to), scope) == Exchange::Request;
        let sink = to.sink_caps(self.scope.instances_of(&to), scope, out);
        let handover = sink.handover;
        let no_confirmation_reason =
            (handover.confirms < Level::Receipt).then_some(handover.max_ack.1);
        let problem = expects_requests.then_some("it expects requests");
        if let Some(reason) = problem
            .or_else(|| handover.reliable.reason())
            .or(no_confirmation_reason)
        {
            report!(out, error "E038" at section.key("to"),
                "dead letters could be lost at this destination: {reason}";
                help: "choose a destination that confirms messages, or write `to = \"store\"`");
            return None;
        }
        let options = RouteOptions {
            enabled: options.enabled,
            // If the destination rejects a dead letter, keep it in this route's own dead-letter
            // queue, so that it does not block the dead letters behind it.
            on_unroutable: Some(Unroutable::DeadLetter),
            dead_letter: DeadLetterOptions {
                to: None,
                ..options.dead_letter
            },
            buffer: Buffer {
                messages: Some(Count::new(256)),
                bytes: Some(Size::new(4 * MIB)),
            },
            max_message_bytes: options.max_message_bytes,
            allow_cycle: options.allow_cycle,
            ..RouteOptions::default()
        };
        Some(RouteDraft {
            name,
            id,
            section,
            options,
            is_request: false,
            is_return: false,
            from: None,
            own_source: Some(OwnSource::DeadLetters(origin.id.clone())),
            sends_requests: false,
            source,
            to,
            sink,
            store_is_durable: self.scope.settings.store_is_durable,
        })
    }
}
