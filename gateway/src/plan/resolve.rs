//! Follows the edges of the [graph](super::graph), and resolves each route from those that feed it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use weida_engine::adapter::{
    Acks, Deletions, Flow, Origin, OwnPath, PEER_WRITER_PREFIX, ReadAhead, SinkCaps, SourceCaps,
    Support,
};
use weida_engine::config::{Diagnostic, Diagnostics, Severity, Size};
use weida_engine::engine::RouteSettings;
use weida_engine::engine::route::ReplyPolicy;
use weida_engine::{ColumnEvaluator, Headers, NameEvaluator, Route, RouteId, Template};
use weida_expr::{ArrivalStamps, Pipeline, ReplyTransform};

use super::graph::{Edge, Graph, Vertex};
use super::guarantee::RouteDraft;
use super::templates::{self, Templates};
use super::{
    DEAD_LETTER_SUFFIX, DeadLetterTo, OwnSource, RouteOptions, RouteScope, duplex, expressions,
    paths,
};

/// A route with everything that follows from its own table and from the routes that feed it.
pub(super) struct Resolved {
    /// The route's draft, with its merged origin and its inherited keys.
    pub(super) draft: RouteDraft,
    /// The different origins of its messages.
    origins: Vec<NamedOrigin>,
    pub(super) templates: Templates,
    pub(super) pipeline: Option<Arc<Pipeline>>,
    pub(super) reply_transform: Option<Arc<ReplyTransform>>,
    /// What this route and its writers compute from the time of arrival.
    stamps: ArrivalStamps,
    /// Lacks the fields that need the whole graph, which [`planner`](super::planner) provides.
    pub(super) route: Route,
    /// What the engine gets if memory is ample.
    pub(super) settings: RouteSettings,
    pub(super) dead_letter_route: Option<RouteId>,
    /// Whether the [budget](super::budget) may raise the route's `max_message_bytes`.
    pub(super) has_flexible_size_limit: bool,
}

/// The most to which the budget raises a flexible `max_message_bytes`.
pub(super) const MAX_FLEXIBLE_MESSAGE_BYTES: usize = 16 << 20;

/// An origin, and the name of a route that brings such messages into the gateway.
type NamedOrigin = (RouteId, Origin);

impl Resolved {
    /// Returns whether the route leaves a backlog at any of its sources.
    pub(super) fn can_wait(&self) -> bool {
        let mut origins = of_routes(&self.origins);
        self.route.plan.best().is_kept() && origins.any(|(_, origin)| origin.flow.can_wait())
    }

    /// Returns the `timeout` that binds all messages that leave the route, if there is one.
    fn timeout(&self) -> Option<Duration> {
        let own = self.draft.options.timeout.map(|timeout| timeout.get());
        own.or(self.settings.writers_timeout)
    }

    /// Returns [`RouteConfig::ordering_units`](super::RouteConfig::ordering_units).
    pub(super) fn ordering_units(&self) -> BTreeSet<&'static str> {
        let origins = self.origins.iter();
        origins.map(|(_, origin)| origin.ordering_unit).collect()
    }
}

impl Vertex for Resolved {
    fn id(&self) -> &RouteId {
        &self.draft.id
    }

    fn source(&self) -> &SourceCaps {
        &self.draft.source
    }

    fn sink(&self) -> &SinkCaps {
        &self.draft.sink
    }

    fn own_source(&self) -> Option<&OwnSource> {
        self.draft.own_source.as_ref()
    }
}

/// What the routes that feed a junction pass on to each of its readers.
struct Feed {
    /// The different origins of their messages.
    origins: Vec<NamedOrigin>,
    /// The different keys that a reader may inherit.
    keys: Vec<RouteOptions>,
    /// Whether the topic of each writer names its message.
    names_message: bool,
    /// The longest `timeout` of the writers, if all have one.
    timeout: Option<Duration>,
    /// The largest message that a writer takes.
    max_message_bytes: usize,
    /// Whether the limit of a writer, or of the route whose dead letters these are, is flexible.
    has_flexible_size_limit: bool,
    /// Whether a writer adds the headers of clients.
    has_clients: bool,
    stamps: ArrivalStamps,
    /// The route that carries the dead letters of all writers, if they have the same.
    dead_letter_route: Option<RouteId>,
}

impl Feed {
    /// `reader` is any route that `feeders` feed.
    fn new(feeders: &[&Resolved], reader: &RouteDraft) -> Self {
        let writers = if Edge::to(reader) == Some(Edge::Path) {
            feeders
        } else {
            &[]
        };
        // Peers have no keys, so they take no part in what a reader inherits. An ACL rule must not
        // change how it treats the messages of routes.
        let declared = writers.iter().copied();
        let declared = Vec::from_iter(declared.filter(|writer| !writer.draft.is_peer_writer()));
        let mut keys = Vec::new();
        for writer in &declared {
            let inheritable = paths::inheritable_keys(&writer.draft.options);
            if !keys.contains(&inheritable) {
                keys.push(inheritable);
            }
        }
        let mut origins = Vec::new();
        for feeder in feeders {
            for (name, origin) in &feeder.origins {
                let mut from = feeder.draft.clone();
                from.source.origin = origin.clone();
                let origin = leave_route(&from, reader, feeder.can_wait());
                add_origin(&mut origins, name, origin);
            }
        }
        let routes = || writers.iter().map(|writer| &writer.route);
        let stamps = declared.iter().map(|writer| writer.stamps.clone());
        let timeouts = declared.iter().map(|writer| writer.timeout());
        let timeouts = timeouts.collect::<Option<Vec<_>>>().unwrap_or_default();
        Self {
            origins,
            keys,
            timeout: timeouts.into_iter().max(),
            names_message: routes().all(|route| route.topic.names_message()),
            max_message_bytes: routes().fold(0, |max, route| max.max(route.max_message_bytes)),
            has_flexible_size_limit: feeders.iter().any(|feeder| feeder.has_flexible_size_limit),
            has_clients: routes().any(|route| route.add_client_headers),
            stamps: (stamps.reduce(|all, next| all.shared_with(&next))).unwrap_or_default(),
            dead_letter_route: paths::agreed(&declared, |writer| writer.dead_letter_route.clone()),
        }
    }
}

/// Resolves the routes that have no errors, and returns them in the order of `drafts`.
pub(super) fn all(
    drafts: &[RouteDraft],
    scope: RouteScope<'_>,
    out: &mut Diagnostics,
) -> Vec<Resolved> {
    let mut routes = Vec::from_iter(drafts.iter().map(|_| None::<Resolved>));
    let graph = Graph::new(drafts);
    let mut feeds = HashMap::<usize, [Option<Feed>; 2]>::new();
    for index in graph.upstream_first(&Edge::ALL) {
        let mut draft = drafts[index].clone();
        let mut readers = graph.readers(&drafts[index], Edge::Path);
        if draft.sink.own_path == Some(OwnPath::Published)
            && readers.any(|reader| reader.options.enabled && reader.is_reader())
        {
            draft.sink.handover = paths::handover_to_readers(&draft, scope);
        }
        // A path's readers get their messages from its writers, and its consumers from the store.
        let [of_readers, of_others] = feeds.entry(graph.input(&draft)).or_default();
        let feed = if draft.is_reader() {
            of_readers
        } else {
            of_others
        };
        let feed = feed.get_or_insert_with(|| {
            let is_at_path = Edge::to(&draft) == Some(Edge::Path);
            let feeders = graph.feeder_indices(&draft).iter();
            let mut feeders = Vec::from_iter(feeders.flat_map(|feeder| &routes[*feeder]));
            feeders.retain(|feeder| feeder.draft.options.enabled || !is_at_path);
            Feed::new(&feeders, &draft)
        });
        routes[index] = if draft.is_return {
            let mut problems = Diagnostics::default();
            let resolved = resolve(&draft, feed, scope, &mut problems);
            duplex::report_problems(&draft.section, &problems, out);
            resolved
        } else {
            resolve(&draft, feed, scope, out)
        };
        // In a cycle, a reader has been resolved before this writer.
        for edge in Edge::ALL {
            feeds.remove(&graph.output(&draft, edge));
        }
    }
    routes.into_iter().flatten().collect()
}

fn resolve(
    own: &RouteDraft,
    feed: &Feed,
    scope: RouteScope<'_>,
    out: &mut Diagnostics,
) -> Option<Resolved> {
    let origins = origins(own, feed);
    // An ACL rule must not change how a route treats the messages of other routes. So peers take no
    // part in its plan, and each of their messages carries its own guarantee.
    let mut draft = with_origin(own, merge(of_routes(&origins))?, scope);
    if own.is_reader() {
        let keys = Vec::from_iter(&feed.keys);
        draft.options = paths::inherit_keys(&draft, &keys);
    }
    if origins.iter().any(|(name, _)| is_peer_writer(name)) {
        // The destination has to confirm their messages too, and templates may name them.
        let with_peers = with_origin(own, merge(origins.iter())?, scope);
        draft.to = with_peers.to;
        draft.sink = with_peers.sink;
        draft.source.origin.senders = with_peers.source.origin.senders;
    }
    let templates = Templates::parse(&draft, out);
    check_origins(
        own,
        &origins,
        &draft.options,
        templates.as_ref(),
        scope,
        out,
    );
    let templates = templates?;
    let names_message = templates.topic().names_message() && feed.names_message;
    if draft.sink.deletions == Deletions::Applied && names_message {
        draft.sink.deletions = Deletions::ByOwnName;
    }
    // By default, a reader takes every message that a writer does.
    let general_limit = scope.settings.limits.max_message_bytes.get();
    let default_limit = general_limit.max(feed.max_message_bytes);
    let max_bytes = draft
        .options
        .max_message_bytes
        .map_or(default_limit, Size::get);
    // Replies have the same limit, and many can arrive at once.
    let has_flexible_size_limit = (feed.has_flexible_size_limit
        || reads_large_messages(&draft, scope))
        && draft.options.max_message_bytes.is_none()
        && !scope.root.has("limits.max_message_bytes")
        && !draft.is_request
        && !draft.sends_requests;
    // The route checks a result against its final limit.
    let max_result = if has_flexible_size_limit {
        max_bytes.max(MAX_FLEXIBLE_MESSAGE_BYTES)
    } else {
        max_bytes
    };
    let pipeline = expressions::compile_route(&draft, &templates, max_result, scope.data_dir, out);
    let pipeline = pipeline.map(Arc::new);
    let reads_headers = templates
        .all(&draft)
        .any(|(template, _)| template.uses_headers())
        || pipeline.iter().any(|pipeline| pipeline.reads("headers"))
        || draft.options.reply.transform.is_some();
    if !reads_headers {
        templates::check_unsent_headers(&draft, out);
    }
    let stamps = match &pipeline {
        Some(pipeline) => pipeline.arrival_stamps(&feed.stamps),
        None => feed.stamps.clone(),
    };
    let mut route = route(&draft, feed, &templates, pipeline.as_ref(), max_bytes, out);
    route.arrival_columns = stamps.columns().to_vec();
    let mut settings = draft.settings(&route, own.own_keys());
    if own.source.own_path.is_some() && draft.options.timeout.is_none() {
        settings.writers_timeout = feed.timeout;
    }
    Some(Resolved {
        stamps,
        settings,
        has_flexible_size_limit,
        dead_letter_route: dead_letter_route(&draft, feed),
        reply_transform: expressions::compile_reply_transform(&draft, out).map(Arc::new),
        draft,
        origins,
        templates,
        pipeline,
        route,
    })
}

/// Returns whether the route's source reads messages above the general limit, and cannot leave them
/// with their sender.
fn reads_large_messages(route: &RouteDraft, scope: RouteScope<'_>) -> bool {
    let mut instances = route.from.iter().flat_map(|from| {
        let candidates = scope.instances_of(from).iter();
        candidates.filter(|instance| instance.adapter == from.adapter)
    });
    route.source.read_ahead == ReadAhead::BytesWithinShare
        || instances.any(|instance| instance.caps.default_max_message_bytes.is_some())
}

/// Returns the different origins of the messages that `route` gets from `feed`, or else its own.
fn origins(route: &RouteDraft, feed: &Feed) -> Vec<NamedOrigin> {
    let mut origins = Vec::new();
    for (name, origin) in &feed.origins {
        add_origin(&mut origins, name, enter_route(origin, route));
    }
    if origins.is_empty() {
        origins.push((route.name.clone(), route.source.origin.clone()));
    }
    origins
}

fn add_origin(origins: &mut Vec<NamedOrigin>, name: &RouteId, origin: Origin) {
    match origins.iter().position(|(_, known)| *known == origin) {
        None => origins.push((name.clone(), origin)),
        // An origin has the peers' name only if no other route has it.
        Some(index) if is_peer_writer(&origins[index].0) => origins[index].0.clone_from(name),
        Some(_) => {}
    }
}

fn is_peer_writer(name: &RouteId) -> bool {
    name.as_str().starts_with(PEER_WRITER_PREFIX)
}

/// Returns the origins other than that of peers, or that one if it is the only one.
fn of_routes(origins: &[NamedOrigin]) -> impl Iterator<Item = &NamedOrigin> {
    let has_only_peers = origins.iter().all(|(name, _)| is_peer_writer(name));
    (origins.iter()).filter(move |(name, _)| has_only_peers || !is_peer_writer(name))
}

fn merge<'a>(origins: impl Iterator<Item = &'a NamedOrigin>) -> Option<Origin> {
    let origins = origins.map(|(_, origin)| origin.clone());
    origins.reduce(Origin::merge)
}

/// Returns the origin that the messages of the route `from` have at the junction that `to` reads.
/// `can_wait` is [`Resolved::can_wait`] of `from`.
fn leave_route(from: &RouteDraft, to: &RouteDraft, can_wait: bool) -> Origin {
    if to.is_reader() {
        return paths::origin_at_readers(from);
    }
    Origin {
        senders: from.senders(),
        flow: match from.source.origin.flow {
            flow if flow.is_queue() => flow,
            _ if can_wait => Flow::Waits,
            _ => Flow::Impatient,
        },
        ..Origin::DEFAULT
    }
}

/// Returns the origin that messages have at `route`, if they have `origin` at its junction.
fn enter_route(origin: &Origin, route: &RouteDraft) -> Origin {
    if route.is_reader() {
        return origin.clone();
    }
    // A queue, a reply and a dead letter are sources in their own right.
    let mut own = Origin {
        senders: origin.senders.clone(),
        ..route.source.origin.clone()
    };
    if route.carries_replies() || route.carries_summaries() {
        own.flow = origin.flow;
    }
    own
}

/// Returns `route` as it is if its messages have this `origin`.
fn with_origin(route: &RouteDraft, origin: Origin, scope: RouteScope<'_>) -> RouteDraft {
    let mut draft = route.clone();
    draft.source.origin = origin;
    match draft.source.origin.flow {
        Flow::Ticks(_) => {
            draft.sink.handover.spool = Support::No("the next tick replaces one that was not sent");
            if draft.is_reader() {
                // A reader that kept a tick waiting would make the next ones expire for all readers.
                draft.source.origin.acks =
                    Acks::None("a timer does not wait for the readers of its ticks");
            }
        }
        // A destination may treat the messages of a fan-out differently. It has reported its errors.
        Flow::FanOut
            if draft.is_reader()
                && !draft.sends_requests
                && !draft.sink.has_readers()
                && draft.summary_period().is_none() =>
        {
            let mut end = scope.of_end(route.id.as_str());
            end.source = Some(&draft.source);
            draft.sink = draft.to.sink_caps(
                scope.instances_of(&route.to),
                end,
                &mut Diagnostics::default(),
            );
        }
        _ => {}
    }
    draft
}

/// Checks `route` like a direct route from each of its `origins`. A problem that all of them have is
/// reported as it is, and an error that only some have as a warning.
fn check_origins(
    route: &RouteDraft,
    origins: &[NamedOrigin],
    inherited: &RouteOptions,
    templates: Option<&Templates>,
    scope: RouteScope<'_>,
    out: &mut Diagnostics,
) {
    let check = |draft: &RouteDraft| {
        let mut problems = Diagnostics::default();
        draft.check(&mut problems);
        if let Some(templates) = templates {
            templates.check_senders(draft, &mut problems);
            expressions::check_withheld_headers(draft, templates, &mut problems);
        }
        problems
    };
    let has = |problems: &Diagnostics, wanted: &Diagnostic| {
        let mut problems = problems.iter();
        problems.any(|found| found.code == wanted.code && found.path == wanted.path)
    };
    let check_origin = |(_, origin): &NamedOrigin| {
        let mut draft = with_origin(route, origin.clone(), scope);
        let mut problems = check(&draft);
        if !problems.is_empty() && draft.options != *inherited {
            // A writer's key may solve a problem. It has been checked at that writer.
            draft.options = inherited.clone();
            let remaining = check(&draft);
            problems.retain(|problem| has(&remaining, problem));
        }
        problems
    };
    let cases = Vec::from_iter(origins.iter().map(check_origin));
    let is_common = |problem: &Diagnostic| cases.iter().all(|case| has(case, problem));
    for ((name, _), case) in origins.iter().zip(&cases) {
        for error in case
            .iter()
            .filter(|problem| problem.severity == Severity::Error)
        {
            if !is_common(error) {
                let message = format!("for the messages of the route `{name}`: {}", error.message);
                out.warn_instead(error, "W032", message);
            }
        }
    }
    let mut common = cases[0].clone();
    common.retain(is_common);
    out.extend(common);
}

fn route(
    draft: &RouteDraft,
    feed: &Feed,
    templates: &Templates,
    pipeline: Option<&Arc<Pipeline>>,
    max_message_bytes: usize,
    out: &mut Diagnostics,
) -> Route {
    let options = &draft.options;
    let mut in_destination = templates.of_destination().flat_map(Template::expressions);
    let name_evaluator = in_destination.next().and(pipeline).cloned();
    let column_evaluator = draft.sink.columns.first().and(pipeline).cloned();
    let has_clients = draft.is_from_listener() || feed.has_clients;
    let is_to_weida = draft.to.adapter.end_key.is_some();
    let mut set_headers = Headers::new();
    for (name, value) in &options.headers.set {
        // Headers beyond the limit fail every message before it gets a name.
        let _: Result<(), _> = set_headers.push(name, value);
    }
    Route {
        id: draft.id.clone(),
        name: draft.name.clone(),
        is_request: draft.is_request,
        plan: draft.one_way().plan(),
        request_delivery: draft.delivery(),
        ack_on: draft.ack_on(),
        source_syntax: draft.source.topics.syntax,
        filters: draft.source.topics.filters.clone(),
        topic: templates.topic().clone(),
        name_evaluator: name_evaluator.map(|pipeline| pipeline as Arc<dyn NameEvaluator>),
        set_headers,
        computed_headers: options.headers.compute.keys().map(String::as_str).collect(),
        response_evaluator: expressions::compile_outcome(draft, out),
        column_evaluator: column_evaluator.map(|pipeline| pipeline as Arc<dyn ColumnEvaluator>),
        arrival_columns: Vec::new(),
        topic_mapping: options.topic_mapping,
        add_client_headers: options
            .add_client_headers
            .unwrap_or(is_to_weida && has_clients),
        retain: options.retain,
        max_message_bytes,
        timeout: draft.timeout(),
        readers: Arc::default(),
        path_listeners: None,
        replies: ReplyPolicy::default(),
        losses: draft.losses(),
    }
}

/// Returns the route that carries the dead letters of `draft` to a destination, if any. A reader
/// without a `dead_letter.to` uses that of its only writer.
fn dead_letter_route(draft: &RouteDraft, feed: &Feed) -> Option<RouteId> {
    if draft.dead_letter_to() == DeadLetterTo::Route {
        return Some(RouteId::new(&format!("{}{DEAD_LETTER_SUFFIX}", draft.id)));
    }
    if let Some(OwnSource::Summaries(origin)) = &draft.own_source
        && draft.section.is_table("dead_letter.to")
    {
        return Some(RouteId::new(&format!("{origin}{DEAD_LETTER_SUFFIX}")));
    }
    if !draft.is_reader() || draft.section.has("dead_letter.to") {
        return None;
    }
    feed.dead_letter_route.clone()
}
