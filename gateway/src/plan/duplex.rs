//! Adds the opposite direction to a route of a socket that both sends and receives.

use weida_engine::adapter::{AnyEnd, Exchange, RETURN_SUFFIX};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::engine::End;
use weida_engine::{RouteId, report};

use super::guarantee::RouteDraft;
use super::read::RouteReader;
use super::{RouteOptions, ends};

impl RouteReader<'_> {
    /// Returns the number of `[[route]]` tables whose table `key` names the socket of `end`.
    pub(super) fn count_uses(&self, key: &'static str, end: &AnyEnd) -> usize {
        let socket = (key, end.adapter.role.as_str(), end.instance.to_string());
        self.socket_uses.get(&socket).copied().unwrap_or_default()
    }

    /// Returns the route from the destination of `route` back to its source, unless a configured
    /// route covers that direction. One end must be a duplex socket. The other is one too, or a
    /// peer's address without a `pattern`, where another gateway derives the matching route.
    pub(super) fn return_draft(
        &mut self,
        route: &RouteDraft,
        out: &mut Diagnostics,
    ) -> Option<RouteDraft> {
        let id = format!("{}{RETURN_SUFFIX}", route.id);
        let name = format!("{}{RETURN_SUFFIX}", route.name);
        let instances = |end: &AnyEnd| self.scope.instances_of(end);
        let mut scope = self.scope.of_end(&id);
        let is_duplex =
            |end: &AnyEnd| matches!(end.exchange(instances(end), scope), Exchange::Duplex { .. });
        let address_key = |end: &AnyEnd| {
            if end.section.has("pattern") {
                return None;
            }
            end.adapter.end_key
        };
        let from = route.from.as_ref()?;
        let to = &route.to;
        let section = route.section.without(&["to.topic"]);
        let section = match (is_duplex(from), is_duplex(to)) {
            _ if route.is_request => return None,
            (true, true) if self.count_uses("from", to) == 0 => section,
            (true, false) if self.count_uses("to", from) == 0 => {
                section.with_suffix(&format!("to.{}", address_key(to)?), RETURN_SUFFIX)
            }
            (false, true) if self.count_uses("from", to) == 0 && self.count_uses("to", to) == 1 => {
                let section = section.without(&["from.topic"]);
                section.with_suffix(&format!("from.{}", address_key(from)?), RETURN_SUFFIX)
            }
            _ => return None,
        };
        // The warnings about these tables have already been reported.
        let mut problems = Diagnostics::default();
        let mut from = ends::read(self.scope, &section, "to", End::Source, &mut problems)?;
        let mut to = ends::read(self.scope, &section, "from", End::Sink, &mut problems)?;
        let source = from.source_caps(instances(&from), scope, &mut problems);
        scope.source = Some(&source);
        let sink = to.sink_caps(instances(&to), scope, &mut problems);
        if !self.names.insert(name.clone()) {
            report!(out, error "E010" at route.section.key("name"),
                "the route for the opposite direction is named `{name}`, like another route";
                help: "rename the route `{name}`");
            return None;
        }
        report_problems(&section, &problems, out);
        Some(RouteDraft {
            name: RouteId::new(&name),
            id: RouteId::new(&id),
            section,
            options: RouteOptions {
                delivery: route.options.delivery,
                max_message_bytes: route.options.max_message_bytes,
                allow_cycle: route.options.allow_cycle,
                ..RouteOptions::default()
            },
            is_request: false,
            is_return: true,
            from: Some(from),
            own_source: None,
            sends_requests: false,
            source,
            to,
            sink,
            store_is_durable: self.scope.settings.store_is_durable,
        })
    }
}

/// Reports the errors of the opposite direction of `route` as one, because it has no table of its own.
pub(super) fn report_problems(route: &Section, problems: &Diagnostics, out: &mut Diagnostics) {
    if problems.has_errors() {
        let text = problems.to_text(false);
        let problem = text.lines().next().unwrap_or_default();
        report!(out, error "E048" at route.key("to"),
            "cannot derive the route for the opposite direction: {problem}";
            help: "add a `[[route]]` from this route's destination back to its source");
    }
}
