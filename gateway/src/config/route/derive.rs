//! Turns a `[[route]]` table into a [`RouteConfig`].

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use weida_engine::adapter::{
    AnyEnd, DeadLetterOverflow, Deletions, EndScope, Exchange, GraphNode, ListenerAddresses,
    LossPolicy, OwnPath, RouteSpec, SinkCaps, SourceCaps, Support,
};
use weida_engine::config::{Count, Diagnostics, Location, MIB, Section, Size};
use weida_engine::engine::{End, Ordering, Unroutable};
use weida_engine::message::fields::all_names;
use weida_engine::message::names::TEXT;
use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{
    ColumnEvaluator, DeliveryClass, Level, NameEvaluator, Route, RouteId, Template, TopicMapping,
    TopicSyntax, WEIDA, report,
};

use super::guarantee::RouteDraft;
use super::settings::MAX_PENDING_REPLIES;
use super::{
    Buffer, DEAD_LETTER_SUFFIX, DeadLetterOptions, DeadLetterTo, OwnSource, RouteConfig,
    RouteOptions, RouteScope, ends, expressions, paths, timer,
};
use crate::config::names::{check_spelling, unique_name};

/// Reads the routes of one configuration.
pub(super) struct RouteLoader<'a> {
    pub(super) scope: RouteScope<'a>,
    listeners: Vec<ListenerAddresses>,
    pub(super) names: HashSet<String>,
    /// The published paths that enabled routes read.
    read_paths: Vec<GraphNode>,
}

impl<'a> RouteLoader<'a> {
    pub(super) fn new(scope: RouteScope<'a>) -> Self {
        let instances = scope.instances.iter();
        let listeners = instances.filter(|instance| instance.listener().is_some());
        let listeners = listeners.map(|listener| ListenerAddresses {
            name: Arc::clone(&listener.name),
            protocol: listener.adapter.protocol,
            addresses: listener.caps.addresses.clone(),
        });
        Self {
            scope,
            listeners: listeners.collect(),
            names: HashSet::new(),
            read_paths: Vec::new(),
        }
    }

    /// Returns the context for validating a route's source or destination. It starts as a one-way
    /// route with an unknown source.
    pub(super) fn end_scope<'b>(&'b self, route: &'b str) -> EndScope<'b> {
        EndScope {
            route,
            is_request: false,
            source: None,
            listeners: &self.listeners,
            settings: self.scope.settings,
        }
    }

    /// Returns the routes of `sections` that have no errors, in the same order.
    pub(super) fn routes(
        &mut self,
        sections: &[Section],
        out: &mut Diagnostics,
    ) -> Vec<(RouteConfig, RouteOptions)> {
        let mut drafts = Vec::new();
        for table in sections {
            if let Some((name, draft)) = self.draft(table, out) {
                let replies = self.reply_draft(&name, &draft, out);
                drafts.push((name, draft));
                drafts.extend(replies);
            }
        }
        for (_, draft) in &drafts {
            if draft.options.enabled && draft.source.own_path == Some(OwnPath::Published) {
                self.read_paths.push(draft.source.node.clone());
            }
        }
        // The plan of a path's reader follows from the plans of its writers.
        let ends = Vec::from_iter(drafts.iter().map(|(_, draft)| (&draft.source, &draft.sink)));
        let order = paths::writers_first(&ends);
        let default_limit = self.scope.settings.limits.max_message_bytes.get();
        paths::raise_size_limits(&mut drafts, &order, default_limit);
        let mut drafts = Vec::from_iter(drafts.into_iter().map(Some));
        let mut routes = BTreeMap::<usize, (RouteConfig, RouteOptions)>::new();
        for index in order {
            let Some((name, draft)) = drafts[index].take() else {
                continue;
            };
            let enabled = routes.values().filter(|(_, options)| options.enabled);
            let writers = enabled.map(|(route, _)| route);
            let writers =
                Vec::from_iter(writers.filter(|route| route.sink.is_read_by(&draft.source)));
            let route = self.build_route_config(&name, draft, None, &writers, out);
            routes.extend(route.map(|route| (index, route)));
        }
        routes.into_values().collect()
    }

    /// Reads a route's name and keys, and lets the adapters describe its ends.
    fn draft(&mut self, section: &Section, out: &mut Diagnostics) -> Option<(String, RouteDraft)> {
        let section = section.clone();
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
        let instances = self.scope.instances;
        let id = options.id.clone().or_else(|| name.clone());
        let mut scope = self.end_scope(id.as_deref().unwrap_or("route"));
        let exchange = |end: &AnyEnd| end.exchange(instances, scope);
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
        let is_request = match (source_exchange, sink_exchange) {
            (Exchange::Request, _) | (_, Exchange::Request) => true,
            (Exchange::Duplex { requests }, Exchange::Either)
            | (Exchange::Either, Exchange::Duplex { requests }) => requests,
            // Only requests can tell apart the replies for several routes.
            (Exchange::Duplex { requests: true }, Exchange::Duplex { requests: true }) => {
                to.as_ref().is_some_and(|to| {
                    self.count_uses("to", to) > 1 && self.count_uses("from", to) == 0
                })
            }
            _ => false,
        };
        let end_uses_requests = |exchange| {
            is_request
                && !matches!(
                    exchange,
                    Exchange::OneWay | Exchange::Duplex { requests: false }
                )
        };
        scope.is_request = end_uses_requests(source_exchange);
        let source = from
            .as_mut()
            .map(|end| end.source_caps(instances, scope, out))
            .or_else(|| period.map(timer::source_caps));
        scope.is_request = end_uses_requests(sink_exchange);
        scope.source = source.as_ref();
        let mut to = to?;
        let (sink, sends_requests) = if forwards_replies {
            self.replying_sink(&section, &mut to, scope, out)?
        } else {
            (to.sink_caps(instances, scope, out), false)
        };
        let source = source?;
        if end_uses_requests(source_exchange) != end_uses_requests(sink_exchange) {
            let message = match source_exchange {
                Exchange::Request => {
                    "the source sends requests, but the destination does not reply"
                }
                _ => "the destination expects requests, but the source sends one-way messages",
            };
            let help = match source_exchange {
                Exchange::Request => {
                    "choose a destination that replies, or a source of one-way messages"
                }
                _ if has_timer => "add `reply.to`, or choose a destination for one-way messages",
                _ if to.section.has("reply") => "remove `reply` from `to`",
                _ => "choose a source of requests, or a destination for one-way messages",
            };
            out.error("E048", section.key("to"), message, help);
            return None;
        }
        let draft = RouteDraft {
            section,
            options,
            is_request,
            from,
            own_source: period.map(OwnSource::Timer),
            sends_requests,
            source,
            to,
            sink,
        };
        Some((name?, draft))
    }

    /// Builds the route that carries the dead letters of `route`, if they go to a destination.
    pub(super) fn dead_letter_route(
        &mut self,
        route: &RouteConfig,
        options: &RouteOptions,
        out: &mut Diagnostics,
    ) -> Option<(RouteConfig, RouteOptions)> {
        if options.dead_letter.to.map(|to| to.0) != Some(DeadLetterTo::Route) {
            return None;
        }
        let id = format!("{}{DEAD_LETTER_SUFFIX}", route.route.id);
        let name = format!("{}{DEAD_LETTER_SUFFIX}", route.route.name);
        let section = route.section.section("dead_letter");
        if !self.names.insert(name.clone()) {
            report!(out, error "E010" at section.key("to"),
                "the route for these dead letters is named `{name}`, like another route";
                help: "rename the route `{name}`");
            return None;
        }
        let source = SourceCaps {
            is_queue: true,
            dead_letter_overflow: DeadLetterOverflow::Block,
            ..SourceCaps::new(&WEIDA)
        };
        let mut to = ends::read(self.scope, &section, "to", End::Sink, out)?;
        let mut scope = self.end_scope(&id);
        scope.source = Some(&source);
        let expects_requests = to.exchange(self.scope.instances, scope) == Exchange::Request;
        let sink = to.sink_caps(self.scope.instances, scope, out);
        let no_confirmation_reason = (sink.confirms < Level::Receipt).then_some(sink.max_ack.1);
        let problem = expects_requests.then_some("it expects requests");
        if let Some(reason) = problem
            .or_else(|| sink.reliable.reason())
            .or(no_confirmation_reason)
        {
            report!(out, error "E038" at section.key("to"),
                "dead letters could be lost at this destination: {reason}";
                help: "choose a destination that confirms messages, or write `to = \"store\"`");
            return None;
        }
        let options = RouteOptions {
            id: Some(id),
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
        let draft = RouteDraft {
            section,
            options,
            is_request: false,
            from: None,
            own_source: None,
            sends_requests: false,
            source,
            to,
            sink,
        };
        self.build_route_config(&name, draft, Some(route.route.id.clone()), &[], out)
    }

    /// Adds what follows from the other routes at the paths of `draft`.
    fn join_paths(&self, name: &str, draft: &mut RouteDraft, writers: &[&RouteConfig]) {
        paths::add_writers(&mut draft.source, writers);
        // A destination may treat the messages of a fan-out differently. It has reported its errors.
        if draft.source.fan_out && !writers.is_empty() && !draft.sends_requests {
            let mut scope = self.end_scope(draft.options.id.as_deref().unwrap_or(name));
            scope.source = Some(&draft.source);
            let instances = self.scope.instances;
            draft.sink = draft
                .to
                .sink_caps(instances, scope, &mut Diagnostics::default());
        }
        let is_published = draft.sink.own_path == Some(OwnPath::Published);
        let mut read_paths = self.read_paths.iter();
        if is_published && read_paths.any(|path| path.is_same_node(&draft.sink.node)) {
            paths::add_readers(&mut draft.sink);
            let path = draft.sink.address.as_deref().unwrap_or_default();
            draft.sink.has_peers = paths::may_have_peers(path, &self.listeners, self.scope.acl);
        }
        if draft.has_timer() {
            draft.sink.spool = Support::No("the next tick replaces one that was not sent");
        }
    }

    /// Resolves the plan of a route. `writers` are the routes that write to the path that it reads.
    pub(super) fn build_route_config(
        &self,
        name: &str,
        mut draft: RouteDraft,
        dead_letters_of: Option<RouteId>,
        writers: &[&RouteConfig],
        out: &mut Diagnostics,
    ) -> Option<(RouteConfig, RouteOptions)> {
        self.join_paths(name, &mut draft, writers);
        let settings = self.scope.settings;
        draft.check(settings.store_is_durable, out);
        paths::inherit_keys(&mut draft, writers, settings.store_is_durable);
        draft.sink.deletions = deletions(&draft.sink, writers);
        let section = &draft.section;
        let options = &draft.options;
        let to = &draft.to;
        let source = &draft.source;
        let sink = &draft.sink;
        if options.topic_mapping != TopicMapping::default()
            && (source.syntax.separator() == '/') == (sink.syntax.separator() == '/')
        {
            report!(out, error "E031" at section.key("topic_mapping"),
                "`topic_mapping` applies only if exactly one end separates topic levels with `/`";
                help: "remove it");
        }
        let mut template =
            |text: &str, syntax, location| parse_template(text, syntax, source, location, out);
        let ordering_key = options.ordering_key.as_ref();
        let ordering_key =
            ordering_key.and_then(|text| template(text, &WEIDA, section.value("ordering_key")));
        let text = sink.template.as_deref().unwrap_or("{topic}");
        let location = to.section.value(sink.template_key);
        let topic = template(text, sink.syntax, location.clone())?;
        let topic = topic.keep_trailing_slash(source.topics_are_paths);
        let mut destination = vec![(topic.clone(), location)];
        let mut series = Vec::new();
        let mut query_values = Vec::new();
        for text in &sink.text_templates {
            let location = to.section.value(text.key);
            let parsed = template(&text.text, &TEXT, location.clone())?;
            if text.names_series {
                series.push(parsed.clone());
            } else if text.key == sink.template_key && ordering_key.is_none() {
                // A query may also carry readings, so an explicit key overrides it.
                query_values.push(parsed.clone());
            }
            destination.push((parsed, location));
        }
        let names = series.iter().chain(&query_values);
        let names = names.chain([&topic]).chain(&ordering_key);
        expressions::check_report_of_parts(&draft, names, out);
        expressions::check_interval_of_query(&draft, &query_values, out);
        let names = series.iter().chain([&topic]);
        expressions::check_value_in_names(&draft, names, ordering_key.as_ref(), out);
        // By default, a reader takes every message that a writer does.
        let written_limits = writers.iter().map(|writer| writer.route.max_message_bytes);
        let default_limit =
            written_limits.fold(settings.limits.max_message_bytes.get(), usize::max);
        let max_message_bytes = options.max_message_bytes.map_or(default_limit, Size::get);
        let pipeline = expressions::compile_route(
            &draft,
            &destination,
            ordering_key.as_ref(),
            max_message_bytes,
            self.scope.data_dir,
            out,
        )
        .map(Arc::new);
        let reads_headers = destination
            .iter()
            .any(|(template, _)| template.uses_headers())
            || ordering_key.as_ref().is_some_and(Template::uses_headers)
            || pipeline.iter().any(|pipeline| pipeline.reads("headers"));
        if options.add_client_headers == Some(true)
            && !reads_headers
            && let Some(reason) = sink.names_senders.reason()
        {
            report!(out, error "E031" at section.key("add_client_headers"),
                "`add_client_headers` has no effect at this destination: {reason}";
                help: "remove it, and put `{{user}}` into the topic or `principal` into a \
                       `transform`");
        }
        if !reads_headers && sink.names_senders.reason().is_some() {
            warn_of_unsent_headers(options, section, &to.section, out);
        }
        let mut in_destination = destination
            .iter()
            .flat_map(|(template, _)| template.expressions());
        let name_evaluator = in_destination.next().and_then(|_| pipeline.clone());
        let column_evaluator = sink.columns.first().and_then(|_| pipeline.clone());

        let route = Route {
            id: RouteId::new(options.id.as_deref().unwrap_or(name)),
            name: RouteId::new(name),
            is_request: draft.is_request,
            plan: draft.one_way().plan(),
            request_delivery: draft.delivery(),
            ack_on: draft.ack_on(),
            source_syntax: source.syntax,
            filters: source.filters.clone(),
            topic,
            name_evaluator: name_evaluator.map(|pipeline| pipeline as Arc<dyn NameEvaluator>),
            response_evaluator: expressions::compile_outcome(&draft, out),
            column_evaluator: column_evaluator.map(|pipeline| pipeline as Arc<dyn ColumnEvaluator>),
            topic_mapping: options.topic_mapping,
            add_client_headers: options.add_client_headers.unwrap_or_else(|| {
                let is_from_client = |from: &AnyEnd| from.section.has("listener");
                let has_clients = draft.from.as_ref().is_some_and(is_from_client)
                    || writers.iter().any(|writer| writer.route.add_client_headers);
                to.adapter.end_key.is_some() && has_clients
            }),
            retain: options.retain,
            max_message_bytes,
            timeout: draft.timeout(),
            readers: Vec::new(),
            replies: weida_engine::engine::route::ReplyPolicy::default(),
            losses: draft.losses(),
        };
        let dead_letter_route = paths::dead_letter_route(&route.id, &draft, writers);
        let spec = RouteSpec {
            settings: draft.settings(&route, settings.store_is_durable),
            route,
            loss: match options.delivery {
                Some(DeliveryClass::AtMostOnce) => LossPolicy::Accept,
                Some(DeliveryClass::AtLeastOnce) => LossPolicy::Forbid,
                None => LossPolicy::Avoid,
            },
            checks_message_size: options.max_message_bytes.is_some(),
            spools_for_other_readers: draft.spools_for_other_readers(settings.store_is_durable),
            allows_own_window: !section.has("max_in_flight"),
            ordering_key,
            headers: options.headers.clone(),
            max_pending_replies: MAX_PENDING_REPLIES,
            is_two_way: false,
            reverses: Vec::new(),
            dead_letters_of,
            source: source.clone(),
            sink: sink.clone(),
        };
        let protobuf = options.protobuf.as_ref();
        let spec = Arc::new(spec);
        let config = RouteConfig {
            request_spec: draft.sends_requests.then(|| Arc::clone(&spec)),
            spec,
            source_names: draft.from.iter().flat_map(ends::source_names).collect(),
            destination_label: ends::destination_label(to, sink.address.as_deref()),
            weida_address: to.section.text("weida").map(str::to_owned),
            shared_keys: paths::SharedKeys::of(options),
            section: section.clone(),
            delivery_limit: draft.at_least_once_obstacle(options.idempotent),
            max_hops: options.max_hops.get(),
            descriptor_file: protobuf.map(|protobuf| protobuf.descriptor_file.to_path_buf()),
            dead_letter_route,
            removes_reply_address: !draft.is_request
                && destination.iter().any(|(template, _)| template.uses_peer()),
            dead_letter_bounds: draft.dead_letter_bounds(),
            from: draft.from,
            own_source: draft.own_source,
            to: draft.to,
            series,
            query_values,
            pipeline,
            alternatives: Vec::new(),
        };
        Some((config, draft.options))
    }
}

/// Returns what a deletion means to a sink, given its template and those of the path's `writers`.
fn deletions(sink: &SinkCaps, writers: &[&RouteConfig]) -> Deletions {
    let text = sink.template.as_deref().unwrap_or("{topic}");
    let names_message = Template::parse(text, sink.syntax).is_ok_and(|name| name.names_message())
        && writers
            .iter()
            .all(|writer| writer.route.topic.names_message());
    if sink.deletions == Deletions::Applied && names_message {
        Deletions::ByOwnName
    } else {
        sink.deletions
    }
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

/// Warns of the headers that a route adds although its destination `to` gets none.
fn warn_of_unsent_headers(
    options: &RouteOptions,
    section: &Section,
    to: &Section,
    out: &mut Diagnostics,
) {
    let to = to.to_json().to_string().to_ascii_lowercase();
    let set = options.headers.set.keys().map(|name| ("headers.set", name));
    let compute = options.headers.compute.keys();
    for (key, name) in set.chain(compute.map(|name| ("headers.compute", name))) {
        // The gateway itself obeys fields such as the expiry, and a key of `to` may name a header.
        let lower = name.to_ascii_lowercase();
        let is_used = all_names().any(|field| field == lower)
            || to.contains(&format!("meta.{lower}"))
            || to.contains(&format!("header\":\"{lower}\""));
        if !is_used {
            report!(out, warning "W015" at section.key(key).without_excerpt(),
                "the header {name:?} has no effect: this destination gets no headers of a message";
                help: "remove it, or put its value into the payload with `transform`; a batch \
                       takes fixed headers from its broker's table");
        }
    }
}

/// Suggests a fix for a template: replaces double braces with single ones and, if necessary, uses
/// the level separator of `syntax`. Returns `None` unless the result is a different, valid
/// template.
fn correct_template(text: &str, syntax: &TopicSyntax) -> Option<String> {
    let single = text.replace("{{ ", "{{").replace(" }}", "}}");
    let single = single.replace("{{", "{").replace("}}", "}");
    let separate = |part: &str| {
        let (literal, placeholder) = part.split_at(part.find('{').unwrap_or(part.len()));
        literal.replace(['/', '.'], &syntax.separator().to_string()) + placeholder
    };
    let separated: String = single.split_inclusive('}').map(separate).collect();
    let parses = |candidate: &String| Template::parse(candidate, syntax).is_ok();
    let corrected = [single, separated].into_iter().find(parses)?;
    (corrected != text && !corrected.contains("{{")).then_some(corrected)
}

/// Replaces the single-level wildcards in `text` with `{1}`, `{2}` and so on, and the multi-level
/// ones with `{rest}`. The first of `syntaxes` gives the separator, and both give wildcards.
pub(super) fn replace_wildcards(text: &str, syntaxes: [&TopicSyntax; 2]) -> String {
    let mut count = 0;
    let levels = syntaxes[0].split(text).map(|level| {
        let is_wildcard = |kind: usize| {
            let mut wildcards = syntaxes.iter().map(|syntax| syntax.wildcards()[kind]);
            wildcards.any(|wildcard| wildcard == Some(level))
        };
        if is_wildcard(0) {
            count += 1;
            format!("{{{count}}}")
        } else if is_wildcard(1) {
            "{rest}".to_owned()
        } else {
            level.to_owned()
        }
    });
    Vec::from_iter(levels).join(&syntaxes[0].separator().to_string())
}

/// Returns the templates that `text` may stand for if it has wildcards, the most likely first.
fn wildcard_corrections(text: &str, syntaxes: [&TopicSyntax; 2]) -> Vec<String> {
    let replaced = replace_wildcards(text, syntaxes);
    if replaced == text {
        return Vec::new();
    }
    if !text.contains(syntaxes[0].separator()) {
        return vec!["{topic}".to_owned()];
    }
    let mut corrections = vec![replaced.clone()];
    // The source's filter may have another kind of wildcard, or none.
    if replaced.matches('{').count() == 1 {
        let with = |other| replaced.replace("{1}", "{rest}").replace("{rest}", other);
        corrections.extend(["{rest}", "{1}", "{topic}"].map(with));
    }
    corrections
}

/// Parses a template, and checks that the source provides every placeholder.
fn parse_template(
    text: &str,
    syntax: &TopicSyntax,
    source: &SourceCaps,
    location: Location,
    out: &mut Diagnostics,
) -> Option<Template> {
    let find_filter_mismatch = |template: &Template| {
        let check = |filter: &String| template.check_source(source.syntax, filter).err();
        if source.filters.is_empty() {
            check(&String::new())
        } else {
            source.filters.iter().find_map(check)
        }
    };
    let without_wildcards = wildcard_corrections(text, [syntax, source.syntax]);
    let fits = |text: &&String| {
        Template::parse(text, syntax).is_ok_and(|parsed| find_filter_mismatch(&parsed).is_none())
    };
    let wildcard_help = without_wildcards.iter().find(fits);
    let wildcard_help = wildcard_help
        .map(|text| format!("write {text:?}; a destination has placeholders instead of wildcards"));
    let correction = correct_template(text, syntax).map(|text| format!("write {text:?}"));
    let (problem, help) = match Template::parse(text, syntax) {
        _ if text.is_empty() => (
            "it is empty".to_owned(),
            "remove the key to keep the source's topic",
        ),
        Err(error) if !without_wildcards.is_empty() => (
            error.to_string(),
            wildcard_help.as_deref().unwrap_or(
                "a destination has no wildcards; use `{1}` or `{rest}` for the levels that a \
                 wildcard of the source matched, or `{topic}` for the whole topic",
            ),
        ),
        Err(error) => (
            error.to_string(),
            correction.as_deref().unwrap_or(
                "use only the placeholders `{topic}`, `{1}`, `{rest}`, `{user}`, `{peer}`, \
                 `{meta.NAME}` and expressions such as `{json.id}`",
            ),
        ),
        Ok(template) if template.uses_user() && !source.has_user_names => (
            "messages from this source carry no user name".to_owned(),
            "remove `{user}`; it needs a listener at which clients log in",
        ),
        Ok(template) if template.uses_peer() && !source.has_peer_names => (
            "messages from this source come from no weida peer".to_owned(),
            "remove `{peer}`; it needs a source with `weida`",
        ),
        Ok(template) => match find_filter_mismatch(&template) {
            None => {
                if let Some(help) = &correction
                    && text.contains("{{")
                {
                    report!(out, warning "W022" at location,
                        "double braces are literal text, not a placeholder"; help: "{help}");
                }
                return Some(template);
            }
            Some(error) => (
                error.to_string(),
                "use `{topic}` for the whole topic; `{1}` needs a single-level wildcard in every \
                 source filter, and `{rest}` a final multi-level one",
            ),
        },
    };
    let message = format!("cannot use the template {text:?}: {problem}");
    out.error("E036", location, message, help);
    None
}
