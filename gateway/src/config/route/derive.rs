//! Turns a `[[route]]` table into a [`RouteConfig`].

use std::collections::HashSet;
use std::sync::Arc;

use weida_bridge::adapter::{
    AnyEnd, DeadLetterOverflow, EndScope, Exchange, ListenerAddresses, RouteSpec, SinkCaps,
    SourceCaps,
};
use weida_bridge::config::{Count, Diagnostics, Location, MIB, Section, Size, legacy};
use weida_bridge::engine::{DeadLetterTarget, End, Ordering, Unroutable};
use weida_bridge::reserved::{Toward, is_reserved};
use weida_bridge::{DeliveryClass, Level, Route, RouteId, Space, Template, TopicMapping, WEIDA};

use super::guarantee::Guarantee;
use super::{
    Buffer, Condition, DEAD_SUFFIX, DeadLetterBounds, DeadLetterOptions, DeadLetterTo, RouteConfig,
    RouteOptions, Scope, ends,
};

/// Reads the routes of one configuration.
pub(super) struct Loader<'a> {
    scope: Scope<'a>,
    listeners: Vec<ListenerAddresses>,
    names: HashSet<String>,
}

/// A route whose ends have been checked.
struct Parts {
    name: String,
    section: Section,
    options: RouteOptions,
    is_request: bool,
    from: Option<AnyEnd>,
    source: SourceCaps,
    to: AnyEnd,
    sink: SinkCaps,
}

impl<'a> Loader<'a> {
    pub(super) fn new(scope: Scope<'a>) -> Self {
        let listeners = scope
            .instances
            .iter()
            .filter(|instance| instance.listener().is_some());
        let listeners = listeners.map(|listener| ListenerAddresses {
            name: Arc::clone(&listener.name),
            protocol: listener.adapter.protocol,
            addresses: listener.caps.addresses.clone(),
        });
        Self {
            scope,
            listeners: listeners.collect(),
            names: HashSet::new(),
        }
    }

    fn end_scope<'b>(
        &'b self,
        route: &'b str,
        is_request: bool,
        source: Option<&'b SourceCaps>,
    ) -> EndScope<'b> {
        EndScope {
            route,
            is_request,
            source,
            listeners: &self.listeners,
            settings: self.scope.settings,
        }
    }

    pub(super) fn route(
        &mut self,
        section: &Section,
        out: &mut Diagnostics,
    ) -> Option<RouteConfig> {
        let mut section = legacy::upgrade(section, "route", None, out);
        if section.is_table("set") && section.section("set").keys().next().is_none() {
            // All of its keys have moved to `headers`.
            section = section.without(&["set"]);
        }
        let name = crate::config::unique_name(&section, "route", &mut self.names, out);
        let mut reader = section.reader();
        reader.skip(&["name", "from", "to"]);
        let options: RouteOptions = reader.read(out).unwrap_or_default();
        reader.finish(out);
        check_options(&options, &section, out);
        let from = ends::read(self.scope, &section, "from", End::Source, out);
        let to = ends::read(self.scope, &section, "to", End::Sink, out);

        // Each end is checked even if the other is missing, so that all errors appear at once.
        let (instances, label) = (self.scope.instances, name.as_deref().unwrap_or("route"));
        let exchange = |end: &Option<AnyEnd>| {
            let scope = self.end_scope(label, false, None);
            end.as_ref()
                .map_or(Exchange::Either, |end| end.exchange(instances, scope))
        };
        let (sends, accepts) = (exchange(&from), exchange(&to));
        let is_request = sends == Exchange::Request || accepts == Exchange::Request;
        let for_end = |exchange| is_request && exchange != Exchange::OneWay;
        let from = from.map(|mut from| {
            let source =
                from.source_caps(instances, self.end_scope(label, for_end(sends), None), out);
            (from, source)
        });
        let scope = self.end_scope(
            label,
            for_end(accepts),
            from.as_ref().map(|(_, source)| source),
        );
        let mut to = to?;
        let sink = to.sink_caps(instances, scope, out);
        let (from, source) = from?;
        if from.adapter == to.adapter
            && let Some(key) = to.adapter.end_key
        {
            let message =
                format!("both ends are {key} peers, which can connect to each other directly");
            out.error("E031", section.key("to"), message, "remove the route");
            return None;
        }
        if for_end(sends) != for_end(accepts) {
            let (message, help) = match sends {
                Exchange::Request => (
                    "the source sends requests, but the destination does not reply",
                    "choose a destination that replies, or a source of one-way messages",
                ),
                Exchange::OneWay | Exchange::Either if to.section.has("reply") => (
                    "the destination expects requests, but the source sends one-way messages",
                    "remove `reply` from `to`",
                ),
                Exchange::OneWay | Exchange::Either => (
                    "the destination expects requests, but the source sends one-way messages",
                    "choose a source of requests, or a destination for one-way messages",
                ),
            };
            out.error("E048", section.key("to"), message, help);
            return None;
        }
        let from = Some(from);
        self.finish(
            Parts {
                name: name?,
                section,
                options,
                is_request,
                from,
                source,
                to,
                sink,
            },
            None,
            out,
        )
    }

    /// Builds the route that carries the dead letters of `route`, if they go to a destination.
    pub(super) fn dead_letter_route(
        &mut self,
        route: &RouteConfig,
        out: &mut Diagnostics,
    ) -> Option<RouteConfig> {
        if route.dead_letter_to != DeadLetterTo::Route {
            return None;
        }
        let (name, section) = (
            format!("{}{DEAD_SUFFIX}", route.route.id),
            route.section.section("dead_letter"),
        );
        if !self.names.insert(name.clone()) {
            let message =
                format!("the route for these dead letters is named `{name}`, like another route");
            out.error(
                "E010",
                section.key("to"),
                message,
                format!("rename the route `{name}`"),
            );
            return None;
        }
        let source = SourceCaps {
            is_queue: true,
            dead_letter_overflow: DeadLetterOverflow::Block,
            ..SourceCaps::new(&WEIDA)
        };
        let mut to = ends::read(self.scope, &section, "to", End::Sink, out)?;
        let scope = self.end_scope(&name, false, Some(&source));
        let expects_requests = to.exchange(self.scope.instances, scope) == Exchange::Request;
        let sink = to.sink_caps(self.scope.instances, scope, out);
        let unconfirmed = (sink.confirms < Level::Receipt).then_some(sink.max_ack.1);
        let problem = expects_requests.then_some("it expects requests");
        if let Some(reason) = problem.or_else(|| sink.reliable.reason()).or(unconfirmed) {
            let message = format!("dead letters could be lost at this destination: {reason}");
            let help = "choose a destination that confirms messages, or write `to = \"store\"`";
            out.error("E038", section.key("to"), message, help);
            return None;
        }
        let options = RouteOptions {
            // A rejected letter stays in this route's store, so that it does not block its source.
            on_unroutable: Some(Unroutable::DeadLetter),
            dead_letter: DeadLetterOptions {
                to: None,
                ..route.options.dead_letter
            },
            buffer: Buffer {
                messages: Some(Count::new(256)),
                bytes: Some(Size::new(4 * MIB)),
            },
            max_message_bytes: route.options.max_message_bytes,
            tenant: route.route.tenant.as_deref().map(str::to_owned),
            cross_tenant: route.options.cross_tenant,
            ..RouteOptions::default()
        };
        let parts = Parts {
            name,
            section,
            options,
            is_request: false,
            from: None,
            source,
            to,
            sink,
        };
        self.finish(parts, Some(route.route.id.clone()), out)
    }

    fn finish(
        &self,
        parts: Parts,
        dead_letters_of: Option<RouteId>,
        out: &mut Diagnostics,
    ) -> Option<RouteConfig> {
        let tenant = self.tenant(&parts, out);
        let Parts {
            name,
            section,
            options,
            is_request,
            from,
            source,
            to,
            sink,
        } = parts;
        let settings = self.scope.settings;
        let guarantee = Guarantee {
            source: &source,
            sink: &sink,
            is_request,
            options: &options,
            section: &section,
        };
        guarantee.check(settings.store_is_durable, out);
        if options.topic_mapping != TopicMapping::default()
            && (source.syntax.separator() == '/') == (sink.syntax.separator() == '/')
        {
            let message =
                "`topic_mapping` applies only if exactly one end separates topic levels with `/`";
            out.error("E031", section.key("topic_mapping"), message, "remove it");
        }
        let mut template = |text: &str, syntax, location| {
            parse_template(text, syntax, &source, tenant.as_deref(), location, out)
        };
        let ordering_key = options.ordering_key.as_ref();
        let ordering_key =
            ordering_key.and_then(|text| template(text, &WEIDA, section.value("ordering_key")));
        let text = sink.template.as_deref().unwrap_or("{topic}");
        let topic = template(text, sink.syntax, to.section.value(sink.template_key))?;

        let delivery = guarantee.delivery();
        let dead_letter_to = guarantee.dead_letter_to();
        let spec = RouteSpec {
            route: Route {
                id: RouteId::new(&name),
                is_request,
                delivery,
                ack_on: guarantee.ack_on(),
                source_syntax: source.syntax,
                filters: source.filters.clone(),
                topic,
                tenant,
                topic_mapping: options.topic_mapping,
                labels: options.add_client_headers,
                retain: options.retain,
                max_message_bytes: options
                    .max_message_bytes
                    .map_or_else(|| settings.limits.max_message_bytes.get(), Size::get),
                timeout: guarantee.timeout(),
                loss: guarantee.losses(),
            },
            destination: format!(
                "{} {}",
                to.instance,
                to.section
                    .without(&["broker", "listener", "socket"])
                    .to_json()
            ),
            accepts_loss: options.delivery == Some(DeliveryClass::AtMostOnce),
            sets_max_message_bytes: options.max_message_bytes.is_some(),
            sets_on_unroutable: options.on_unroutable.is_some(),
            on_unroutable: guarantee.on_unroutable(),
            overflow: guarantee.overflow(),
            dead_letter: match dead_letter_to {
                DeadLetterTo::Store | DeadLetterTo::Route => DeadLetterTarget::Store,
                DeadLetterTo::Stop => DeadLetterTarget::Stop,
                DeadLetterTo::Broker => DeadLetterTarget::Source,
                DeadLetterTo::Discard => DeadLetterTarget::Discard,
            },
            ordering: options.ordering,
            max_in_flight: options.max_in_flight.get(),
            max_pending_replies: options.max_pending_replies.get(),
            buffer: (
                options.buffer.messages.map_or(source.buffer.0, Count::get),
                options.buffer.bytes.map_or(source.buffer.1, Size::get),
            ),
            idempotent: options.idempotent,
            is_two_way: false,
            carries_dead_letters: dead_letters_of.is_some(),
            section: section.clone(),
            source: source.clone(),
            sink: sink.clone(),
        };
        Some(RouteConfig {
            spec: Arc::new(spec),
            delivery_limit: guarantee.limit(),
            dead_letter_bounds: DeadLetterBounds::new(
                &options.dead_letter,
                source.dead_letter_overflow,
            ),
            from,
            dead_letters_of,
            to,
            options,
            dead_letter_to,
            ordering_key,
        })
    }

    /// Returns the route's own tenant, or else that of its listeners.
    fn tenant(&self, parts: &Parts, out: &mut Diagnostics) -> Option<Arc<str>> {
        let of_end = |end: &AnyEnd| {
            let mut instances = self.scope.instances.iter();
            let instance = instances.find(|instance| {
                instance.adapter == end.adapter && instance.name == end.instance
            })?;
            instance.listener()?.tenant.as_deref()
        };
        let ends = parts.from.iter().chain([&parts.to]).filter_map(of_end);
        let mut tenants = parts.options.tenant.as_deref().into_iter().chain(ends);
        let first = tenants.next()?;
        if let Some(other) = tenants.find(|other| *other != first && !parts.options.cross_tenant) {
            let message = format!("this route connects the tenants `{first}` and `{other}`");
            let help = "add `cross_tenant = true` to the route if that is intended";
            out.error("E049", parts.section.location(), message, help);
        }
        Some(first.into())
    }
}

/// Checks the keys that do not depend on the route's ends.
fn check_options(options: &RouteOptions, section: &Section, out: &mut Diagnostics) {
    if let (Some(attempt), Some(total)) = (options.attempt_timeout, options.timeout)
        && attempt.get() > total.get()
    {
        let message = "`attempt_timeout` is longer than `timeout`";
        out.error(
            "E041",
            section.value("attempt_timeout"),
            message,
            "remove `attempt_timeout`, or raise `timeout`",
        );
    }
    if options.retry.backoff_min.get() > options.retry.backoff_max.get() {
        let message = "`backoff_min` is longer than `backoff_max`";
        let help = "set both, with `backoff_min` as the shorter one";
        out.error("E041", section.value("retry.backoff_min"), message, help);
    }
    if options.ordering == Ordering::Total && options.ordering_key.is_some() {
        let message = "`ordering_key` has no effect with `ordering = \"total\"`";
        out.error(
            "E031",
            section.key("ordering_key"),
            message,
            "remove it, or write `ordering = \"per-key\"`",
        );
    }
    for (condition, table) in options.conditions.iter().zip(section.sections("where")) {
        if *condition == Condition::default() && table.keys().next().is_none() {
            let help = "add `content_type` or `max_payload`, or remove the condition";
            out.error("E009", table.location(), "this condition is empty", help);
        }
    }
    for name in options
        .headers
        .set
        .keys()
        .filter(|name| is_reserved(name, Toward::Weida))
    {
        let message = format!("the header name {name:?} is reserved for the gateway or a protocol");
        let help = format!("choose another name, such as \"app-{name}\"");
        out.error("E011", section.key("headers.set"), message, help);
    }
}

/// Parses a template, and checks that the source provides every placeholder.
fn parse_template(
    text: &str,
    syntax: &Space,
    source: &SourceCaps,
    tenant: Option<&str>,
    location: Location,
    out: &mut Diagnostics,
) -> Option<Template> {
    let mut expanded = text.to_owned();
    if let Some(tenant) = tenant {
        let mut encoded = String::new();
        syntax.encode(tenant, &mut encoded);
        expanded = text.replace("{tenant}", &encoded);
    }
    let unmatched = |template: &Template| {
        let check = |filter: &String| template.check_source(source.syntax, filter).err();
        match source.filters.is_empty() {
            true => check(&String::new()),
            false => source.filters.iter().find_map(check),
        }
    };
    let has_wildcard = text
        .split(syntax.separator())
        .any(|level| syntax.wildcards().contains(&Some(level)));
    let (problem, help) = match Template::parse(&expanded, syntax) {
        _ if text.is_empty() => (
            "it is empty".to_owned(),
            "remove the key to keep the source's topic",
        ),
        Err(error) if has_wildcard => (
            error.to_string(),
            "a destination has no wildcards; remove the key to keep the source's topic, or use `{topic}` for it",
        ),
        Err(error) => (
            error.to_string(),
            "use only the placeholders `{topic}`, `{1}`, `{rest}`, `{user}`, `{tenant}` and `{meta.NAME}`",
        ),
        Ok(template) if template.uses_tenant() => (
            "the route has no tenant".to_owned(),
            "remove `{tenant}`, or set the route's `tenant`",
        ),
        Ok(template) if template.uses_user() && !source.has_logins => (
            "messages from this source carry no user name".to_owned(),
            "remove `{user}`; it needs a listener at which clients log in",
        ),
        Ok(template) => match unmatched(&template) {
            None => return Some(template),
            Some(error) => (
                error.to_string(),
                "use `{topic}` for the whole topic; `{1}` needs a single-level wildcard in every source filter, and `{rest}` a final multi-level one",
            ),
        },
    };
    out.error(
        "E036",
        location,
        format!("cannot use the template {text:?}: {problem}"),
        help,
    );
    None
}
