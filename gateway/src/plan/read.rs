//! Reads the `[[route]]` tables into drafts, and adds the routes that they imply.

use std::collections::{HashMap, HashSet};

use weida_engine::adapter::{AnyEnd, EndScope, Exchange};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::engine::{End, Ordering};
use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{RouteId, report};

use super::guarantee::RouteDraft;
use super::{OwnSource, RouteOptions, RouteScope, ends, paths, peer_writers, readers, timer};
use crate::names::{check_spelling, unique_name};

/// Reads the routes of one configuration.
pub(super) struct RouteReader<'a> {
    pub(super) scope: RouteScope<'a>,
    pub(super) names: HashSet<String>,
    pub(super) socket_uses: SocketUses,
}

/// The number of `[[route]]` tables by the key of an end, the role that it may name, and that name.
type SocketUses = HashMap<(&'static str, &'static str, String), usize>;

fn count_socket_uses(root: &Section) -> SocketUses {
    let mut uses = SocketUses::new();
    for route in root.sections("route") {
        for key in ["from", "to"] {
            let table = route.section(key);
            for role in ["broker", "listener"] {
                if let Some(name) = table.text(role).or_else(|| table.text("socket")) {
                    *uses.entry((key, role, name.to_owned())).or_default() += 1;
                }
            }
        }
    }
    uses
}

/// Returns the routes whose tables have no errors, in file order. Each is followed by the routes of
/// its summaries and replies. Those for opposite directions, peers and dead letters come last.
pub(super) fn drafts(scope: RouteScope<'_>, out: &mut Diagnostics) -> Vec<RouteDraft> {
    let mut reader = RouteReader {
        scope,
        names: HashSet::new(),
        socket_uses: count_socket_uses(scope.root),
    };
    let mut drafts = Vec::new();
    for table in readers::with_default_patterns(scope) {
        if let Some(mut draft) = reader.draft(table, out) {
            let summaries = reader.summary_draft(&mut draft, out);
            let replies = reader.reply_draft(summaries.as_ref().unwrap_or(&draft), out);
            drafts.push(draft);
            drafts.extend(summaries);
            drafts.extend(replies);
        }
    }
    paths::raise_size_limits(&mut drafts, scope.settings.limits.max_message_bytes.get());
    let enabled = drafts.iter().filter(|draft| draft.options.enabled);
    drafts.extend(Vec::from_iter(
        enabled.filter_map(|draft| reader.return_draft(draft, out)),
    ));
    drafts.extend(peer_writers::drafts(&drafts, scope));
    let dead_letters = drafts
        .iter()
        .filter_map(|draft| reader.dead_letter_draft(draft, out));
    drafts.extend(Vec::from_iter(dead_letters));
    drafts
}

impl RouteReader<'_> {
    /// Reads a route's name and keys, and lets the adapters describe its ends.
    fn draft(&mut self, section: Section, out: &mut Diagnostics) -> Option<RouteDraft> {
        let name = unique_name(&section, "route", &mut self.names, out);
        let mut reader = section.reader();
        reader.skip(&["name", "from", "to"]);
        let options: RouteOptions = reader.read(out).unwrap_or_default();
        reader.finish(out);
        check_options(&options, &section, out);
        let has_timer = section.has("from.every");
        let period = has_timer.then(|| timer::read(&section, out)).flatten();
        let from = (!has_timer).then(|| ends::read(self.scope, &section, "from", End::Source, out));
        let mut from = from.flatten();
        let to = ends::read(self.scope, &section, "to", End::Sink, out);

        // Each end is checked even if the other is missing, so that all errors appear at once.
        let instances = |end: &AnyEnd| self.scope.instances_of(end);
        let id = options.id.as_deref().or(name.as_deref()).unwrap_or("route");
        let id = RouteId::new(id);
        let mut scope = self.scope.of_end(id.as_str());
        let exchange = |end: &AnyEnd| end.exchange(instances(end), scope);
        let forwards_replies = options.reply.to.is_some();
        let source_exchange = match from.as_ref().map_or(Exchange::Either, exchange) {
            Exchange::Request if forwards_replies => {
                report!(out, error "E048" at section.key("reply"),
                    "the source waits for each reply itself";
                    help: "remove `reply`, or choose a source of one-way messages");
                return None;
            }
            _ if has_timer || forwards_replies => Exchange::OneWay,
            exchange => exchange,
        };
        let sink_exchange = match &to {
            Some(to) if !forwards_replies => exchange(to),
            _ => Exchange::Either,
        };
        let is_request = self.carries_requests(source_exchange, sink_exchange, to.as_ref());
        scope.is_request = is_request && takes_requests(source_exchange);
        let source = from
            .as_mut()
            .map(|end| end.source_caps(instances(end), scope, out))
            .or_else(|| period.map(timer::source_caps));
        let scope = EndScope {
            is_request: is_request && takes_requests(sink_exchange),
            source: source.as_ref(),
            ..scope
        };
        let mut to = to?;
        let (sink, sends_requests) = if forwards_replies {
            self.replying_sink(&section, &mut to, scope, out)?
        } else {
            (to.sink_caps(instances(&to), scope, out), false)
        };
        let source = source?;
        if is_request && takes_requests(source_exchange) != takes_requests(sink_exchange) {
            report_mismatch(&section, source_exchange, out);
            return None;
        }
        let mut draft = RouteDraft {
            name: RouteId::new(&name?),
            id,
            section,
            options,
            is_request,
            is_return: false,
            from,
            own_source: period.map(OwnSource::Timer),
            sends_requests,
            source,
            to,
            sink,
            store_is_durable: self.scope.settings.store_is_durable,
        };
        if draft.has_durable_path()
            && draft.source.own_path.is_none()
            && draft.source.address == draft.sink.address
            && let Some(path) = &draft.sink.address
        {
            draft.source.node = peer_writers::source_node(path);
        }
        Some(draft)
    }

    fn carries_requests(&self, source: Exchange, sink: Exchange, to: Option<&AnyEnd>) -> bool {
        match (source, sink) {
            (Exchange::Request, _) | (_, Exchange::Request) => true,
            (Exchange::Duplex { requests }, Exchange::Either)
            | (Exchange::Either, Exchange::Duplex { requests }) => requests,
            // Only requests can tell apart the replies for several routes.
            (Exchange::Duplex { requests: true }, Exchange::Duplex { requests: true }) => to
                .is_some_and(|to| {
                    self.count_uses("to", to) > 1 && self.count_uses("from", to) == 0
                }),
            _ => false,
        }
    }

    /// Returns the name and the ID of the route that carries the `cargo` of `origin`, unless another
    /// route has that name. `section` is the table that asks for it.
    pub(super) fn name_carrier(
        &mut self,
        origin: &RouteDraft,
        suffix: &str,
        cargo: &str,
        section: &Section,
        out: &mut Diagnostics,
    ) -> Option<(RouteId, RouteId)> {
        let name = format!("{}{suffix}", origin.name);
        if !self.names.insert(name.clone()) {
            report!(out, error "E010" at section.key("to"),
                "the route for these {cargo} is named `{name}`, like another route";
                help: "rename the route `{name}`");
            return None;
        }
        let id = format!("{}{suffix}", origin.id);
        Some((RouteId::new(&name), RouteId::new(&id)))
    }
}

pub(super) const fn takes_requests(exchange: Exchange) -> bool {
    !matches!(
        exchange,
        Exchange::OneWay | Exchange::Duplex { requests: false }
    )
}

/// Reports that only one end of `route` uses requests.
fn report_mismatch(route: &Section, source: Exchange, out: &mut Diagnostics) {
    let message = match source {
        Exchange::Request => "the source sends requests, but the destination does not reply",
        _ => "the destination expects requests, but the source sends one-way messages",
    };
    let help = match source {
        Exchange::Request => "choose a destination that replies, or a source of one-way messages",
        _ if route.has("from.every") => {
            "add `reply.to`, or choose a destination for one-way messages"
        }
        _ if route.has("to.reply") => "remove `reply` from `to`",
        _ => "choose a source of requests, or a destination for one-way messages",
    };
    out.error("E048", route.key("to"), message, help);
}

/// Checks the keys that do not depend on the route's source and destination.
fn check_options(options: &RouteOptions, section: &Section, out: &mut Diagnostics) {
    if let Some(id) = &options.id {
        check_spelling(section, "id", id, out);
    }
    if let (Some(attempt), Some(total)) = (options.attempt_timeout, options.timeout)
        && attempt.get() > total.get()
    {
        report!(out, error "E041" at section.value("attempt_timeout"),
            "`attempt_timeout` is longer than `timeout`";
            help: "remove `attempt_timeout`, or raise `timeout`");
    }
    if options.retry.backoff_min.get() > options.retry.backoff_max.get() {
        report!(out, error "E041" at section.value("retry.backoff_min"),
            "`backoff_min` is longer than `backoff_max`";
            help: "set both, with `backoff_min` as the shorter one");
    }
    if options.ordering == Ordering::Total && options.ordering_key.is_some() {
        report!(out, error "E031" at section.key("ordering_key"),
            "`ordering_key` has no effect with `ordering = \"total\"`";
            help: "remove it, or write `ordering = \"per-key\"`");
    }
    let set = &options.headers.set;
    let compute = &options.headers.compute;
    let headers = set.keys().map(|name| ("headers.set", name));
    let headers = headers.chain(compute.keys().map(|name| ("headers.compute", name)));
    for (key, name) in headers.filter(|(_, name)| is_reserved(name, HeaderDirection::Weida)) {
        report!(out, error "E011" at section.key(key),
            "the header name {name:?} is reserved for the gateway or a protocol";
            help: "choose another name, such as \"app-{name}\"");
    }
}
