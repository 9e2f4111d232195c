//! Validates the `from` and `to` tables, and converts them into source and sink settings.

use std::collections::BTreeMap;

use weida_engine::config::{Diagnostics, Section, list_help};
use weida_engine::{Route, report};

use super::client::binding::{Binding, required_keys};
use super::client::topology::{Declarations, SINGLE_ACTIVE_CONSUMER, Topology};
use super::config::{
    Exchange, ORIGINAL_EXCHANGE, Queue, QueueKind, ReplyMode, SinkConfig, SourceConfig,
    TopologyMode,
};
use crate::arguments::{Argument, StreamOffset};
use crate::stream::STREAM_OFFSET;
use crate::{Durability, check};

/// The maximum length of a short string, which limits every name.
const MAX_NAME: usize = 255;

/// A route from a queue.
#[derive(Debug, Clone)]
pub struct QueueSource {
    /// The route.
    pub route: Route,
    /// The queue name. If it is empty, the source consumes the first queue of `topology`, whose
    /// name the broker generates.
    pub queue: Box<str>,
    /// The queues, exchanges and bindings that must exist at the broker.
    pub topology: Topology,
    /// The binding keys, of which each message's topic must match one. Empty without `exchange`.
    pub binding_keys: Vec<String>,
    /// Whether `queue` has the default name and outlives the connection.
    pub owns_queue: bool,
    /// Whether `topology` asks for a single active consumer although the configuration does not.
    pub prefers_single_consumer: bool,
    /// See [`SourceConfig::prefetch`].
    pub prefetch: u16,
    /// See [`SourceConfig::start`].
    pub start: Option<StreamOffset>,
    /// See [`SourceConfig::arguments`].
    pub arguments: BTreeMap<String, Argument>,
}

impl QueueSource {
    /// Creates a source with default settings for an existing queue.
    #[must_use]
    pub fn new(route: Route, queue: &str) -> Self {
        let config = SourceConfig {
            queue: Some(queue.to_owned()),
            topology: Some(TopologyMode::Passive),
            ..SourceConfig::default()
        };
        Self::from_config(route, &config)
    }

    /// Creates the source for a `from` table.
    #[must_use]
    pub fn from_config(route: Route, config: &SourceConfig) -> Self {
        let is_stream = config
            .declare
            .iter()
            .any(|queue| queue.kind == Some(QueueKind::Stream))
            && !config.arguments.contains_key(STREAM_OFFSET);
        Self {
            route,
            queue: config.queue_name().into(),
            binding_keys: required_keys(config.bindings()),
            owns_queue: false,
            prefers_single_consumer: config.prefers_single_consumer(),
            topology: config.topology(),
            prefetch: config.prefetch.as_u16(),
            start: config
                .start
                .or_else(|| is_stream.then_some(StreamOffset::Next)),
            arguments: config.arguments.clone(),
        }
    }
}

/// A route to an exchange, or to a queue through the default exchange.
#[derive(Debug, Clone)]
pub struct ExchangeSink {
    /// The route. Its template makes the routing key, unless `queue` is set.
    pub route: Route,
    /// See [`SinkConfig::exchange`]. It is empty for the default exchange.
    pub exchange: Box<str>,
    /// The queue that receives all messages.
    pub queue: Option<String>,
    /// The queues, exchanges and bindings that must exist at the broker.
    pub topology: Topology,
    /// See [`SinkConfig::persistent`].
    pub persistent: bool,
    /// See [`SinkConfig::mandatory`].
    pub mandatory: bool,
    /// The maximum number of unconfirmed messages.
    pub in_flight: usize,
    /// Whether a confirmed persistent message is on stable storage.
    pub stored: bool,
    /// The reply mechanism of a request route.
    pub reply: ReplyMode,
}

impl ExchangeSink {
    /// Creates a sink with default settings for an existing exchange.
    #[must_use]
    pub fn new(route: Route, exchange: &str) -> Self {
        let config = SinkConfig {
            exchange: Some(exchange.to_owned()),
            ..SinkConfig::default()
        };
        Self::from_config(route, &config, 256)
    }

    /// Creates the sink for a `to` table.
    #[must_use]
    pub fn from_config(route: Route, config: &SinkConfig, in_flight: usize) -> Self {
        Self {
            route,
            exchange: config.exchange_name().into(),
            queue: config.queue.clone(),
            topology: config.topology(),
            persistent: config.persistent,
            mandatory: config.mandatory,
            in_flight,
            stored: config.is_durable(),
            reply: config.reply.unwrap_or(ReplyMode::Direct),
        }
    }
}

impl SourceConfig {
    pub(crate) fn queue_name(&self) -> &str {
        self.queue.as_deref().unwrap_or_default()
    }

    pub(crate) fn bindings(&self) -> Vec<Binding> {
        let bind = |exchange| {
            bindings(
                exchange,
                self.queue_name(),
                &self.topic,
                &self.bind_arguments,
            )
        };
        self.exchange.as_deref().map(bind).unwrap_or_default()
    }

    /// Returns whether to add [`SINGLE_ACTIVE_CONSUMER`] to the queue. Without it, the consumer of
    /// a half-open connection takes every second message, which then arrives late.
    fn prefers_single_consumer(&self) -> bool {
        let suits = |queue: &Queue| {
            !queue.is_stream() && !queue.arguments.contains_key(SINGLE_ACTIVE_CONSUMER)
        };
        self.has_default_queue && self.start.is_none() && self.declare.as_ref().is_none_or(suits)
    }

    pub(crate) fn topology(&self) -> Topology {
        let is_stream = self.start.is_some();
        let mut queue = self.declare.clone().unwrap_or_default();
        queue.name = self.queue_name().into();
        if is_stream && self.declare.is_none() {
            queue.kind = Some(QueueKind::Stream);
        }
        if self.prefers_single_consumer() {
            let name = SINGLE_ACTIVE_CONSUMER.into();
            queue.arguments.insert(name, Argument::Bool(true));
        }
        let default_mode = match (&self.declare, &self.exchange) {
            (Some(_), _) => TopologyMode::Declare,
            (None, None) if is_stream => TopologyMode::Passive,
            (None, _) => TopologyMode::IfMissing,
        };
        let declared = Declarations {
            exchanges: Vec::new(),
            queues: vec![queue],
            bindings: self.bindings(),
        };
        Topology::new(self.topology.unwrap_or(default_mode), declared)
    }

    pub(crate) fn check(&self, section: &Section, out: &mut Diagnostics) {
        for key in ["queue", "topic", "declare.dead_letter_exchange"] {
            check::length(section, key, 0..=MAX_NAME, "E035", out);
        }
        check::length(section, "exchange", 1..=MAX_NAME, "E035", out);
        check_mode(self.topology, &["declare", "exchange"], section, out);
        check_wildcards(&self.topic, "topic", section, out);
        check_queues(&self.topology(), section, out);
        if self.exchange.as_deref() == Some("amq.direct") && self.topic.iter().all(|key| key == "#")
        {
            report!(out, warning "W022" at section.value("exchange"),
                "`amq.direct` has no wildcards, so the binding key \"#\" matches only that text";
                help: "list the routing keys in `from`, as in `topic = [\"orders\", \"stock\"]`");
        }
        let is_server_named =
            self.queue.is_some() && matches!(self.topology(), Topology::Declare(_));
        if self.exchange.is_none() && section.has("topic") {
            report!(out, error "E009" at section.key("topic"),
                "`topic` holds binding keys, but there is no `exchange` to bind to";
                help: "add `exchange = \"amq.topic\"` or the name of another exchange to `from`");
        } else if self.exchange.is_none() && section.has("bind_arguments") {
            report!(out, error "E009" at section.key("bind_arguments"),
                "`bind_arguments` belongs to a binding, but there is no `exchange` to bind to";
                help: "add `exchange = \"amq.headers\"` or the name of another exchange to `from`");
        } else if self.queue_name().is_empty() && !is_server_named {
            report!(out, error "E009" at section.key("queue"), "the source names no queue";
                help: "set `queue = \"NAME\"` in `from`, or subscribe to an exchange with \
                       `exchange = \"amq.topic\", topic = \"#\"`");
        }
    }
}

impl SinkConfig {
    pub(crate) fn exchange_name(&self) -> &str {
        self.exchange.as_deref().unwrap_or_default()
    }

    /// Returns the queue if all messages go to one through the default exchange.
    pub(crate) fn fixed_queue(&self) -> Option<&str> {
        let name = self.queue.as_deref().or(self.topic.as_deref());
        name.filter(|name| self.exchange_name().is_empty() && !name.contains('{'))
    }

    pub(crate) fn bindings(&self) -> Vec<Binding> {
        let bound = self.bind.iter();
        let bound = bound.flat_map(|bind| {
            bindings(
                self.exchange_name(),
                &bind.queue,
                &bind.key,
                &bind.arguments,
            )
        });
        bound.collect()
    }

    pub(crate) fn topology(&self) -> Topology {
        if self.exchange_name() == ORIGINAL_EXCHANGE {
            return Topology::Off;
        }
        let default_mode = if self.declare.is_some() {
            TopologyMode::Declare
        } else if self.queue.is_some() || self.bind.is_some() {
            TopologyMode::IfMissing
        } else {
            TopologyMode::Passive
        };
        let mode = self.topology.unwrap_or(default_mode);
        let properties = self.declare.clone().unwrap_or_default();
        let mut declared = Declarations::default();
        if let Some(name) = self.fixed_queue() {
            declared.queues.push(Queue {
                kind: queue_kind(&properties),
                durable: properties.durable,
                arguments: properties.arguments,
                ..Queue::new(name)
            });
        } else {
            let name = self.exchange_name().into();
            declared.exchanges.push(Exchange { name, ..properties });
            // `bind` has no keys for the properties that its consumers may have given the queue.
            declared.queues.extend(self.bind.iter().map(|bind| Queue {
                uses_existing: true,
                ..Queue::new(&bind.queue)
            }));
            declared.bindings = self.bindings();
        }
        Topology::new(mode, declared)
    }

    /// Returns whether a confirmed message is on stable storage.
    pub(crate) fn is_durable(&self) -> bool {
        let is_stored = match (self.sink_durability, self.topology()) {
            (Some(durability), _) => durability == Durability::Stored,
            // The queue is known to be durable only if the gateway declares it.
            (None, Topology::Declare(declared)) => {
                self.fixed_queue().is_some() && declared.queues.iter().all(Queue::is_durable)
            }
            (None, _) => false,
        };
        self.persistent && is_stored
    }

    pub(crate) fn check(&self, section: &Section, out: &mut Diagnostics) {
        for key in ["exchange", "declare.type", "bind.key"] {
            check::length(section, key, 0..=MAX_NAME, "E035", out);
        }
        for key in ["queue", "bind.queue"] {
            check::length(section, key, 1..=MAX_NAME, "E035", out);
        }
        check_mode(self.topology, &["declare", "bind"], section, out);
        if let Some(bind) = &self.bind {
            check_wildcards(&bind.key, "bind.key", section, out);
        }
        self.check_destination(section, out);
        check_queues(&self.topology(), section, out);
        if !self.mandatory
            && let Some(queue) = self.fixed_queue()
        {
            report!(out, warning "W023" at section.key("mandatory"),
                "if queue `{queue}` is deleted, the broker confirms and discards every message";
                help: "remove `mandatory = false`");
        }
        if self.sink_durability == Some(Durability::Stored) && !self.persistent {
            report!(out, error "E041" at section.value("sink_durability"),
                "the broker does not store a message that is not persistent";
                help: "remove `persistent = false`, or remove `sink_durability`");
        }
    }

    /// Checks that the keys name one destination, and that `declare` fits it.
    fn check_destination(&self, section: &Section, out: &mut Diagnostics) {
        let has_exchange = !self.exchange_name().is_empty();
        let queue = self.queue.as_deref();
        if queue.is_none() && self.exchange.is_none() {
            let missing = match self.topic {
                Some(_) => "`exchange = \"amq.topic\"` or another exchange",
                None => "`queue = \"NAME\"` or `exchange = \"NAME\"`",
            };
            report!(out, error "E009" at section.key("exchange"),
                "the destination names no queue and no exchange"; help: "add {missing} to `to`");
        } else if self.exchange_name() == ORIGINAL_EXCHANGE {
            let keys = ["queue", "declare", "bind", "topology"];
            section.reject(&keys, "an exchange that depends on the message", out);
        } else if has_exchange {
            if let Some(queue) = queue {
                report!(out, error "E031" at section.key("queue"),
                    "a route publishes either to a queue or to an exchange";
                    help: "remove `exchange`, or replace `queue` with \
                           `bind = {{ queue = {queue:?} }}`");
            } else if let Some(properties) = &self.declare
                && let (Some(_), Some(kind)) = (queue_kind(properties), &properties.kind)
            {
                report!(out, error "E008" at section.value("declare.type"),
                    "{kind:?} is a queue type, but `declare` describes the exchange here";
                    help: "set `type` to \"topic\", \"direct\", \"fanout\" or \"headers\"");
            }
        } else if queue.is_some() && self.topic.is_some() {
            report!(out, error "E045" at section.key("topic"),
                "messages for a `queue` have its name as their routing key";
                help: "remove this key; the header `x-weida-topic` carries the topic");
        } else if let Some(queue) = queue.filter(|queue| queue.contains(['{', '}'])) {
            report!(out, error "E036" at section.key("queue"),
                "`queue` is a fixed name and cannot have placeholders";
                help: "to choose among existing queues, replace `queue` with `exchange = \"\", \
                       topic = {queue:?}`");
        } else if self.bind.is_some() {
            report!(out, error "E031" at section.key("bind"),
                "queues cannot be bound to the default exchange"; help: "remove `bind`");
        } else if self.fixed_queue().is_none() && self.topology().declared().is_some() {
            report!(out, error "E031" at section.key("exchange"),
                "the gateway cannot declare a queue whose name depends on the message";
                help: "replace `exchange` and the routing key with `queue = \"NAME\"`");
        } else if let (Some(_), Some(properties)) = (self.fixed_queue(), &self.declare)
            && let (None, Some(kind)) = (queue_kind(properties), &properties.kind)
        {
            report!(out, error "E008" at section.value("declare.type"),
                "{kind:?} is not a queue type";
                help: "set `type` to \"classic\", \"quorum\" or \"stream\"");
        }
    }
}

fn queue_kind(properties: &Exchange) -> Option<QueueKind> {
    match properties.kind.as_deref() {
        Some("classic") => Some(QueueKind::Classic),
        Some("quorum") => Some(QueueKind::Quorum),
        Some("stream") => Some(QueueKind::Stream),
        Some(_) | None => None,
    }
}

fn bindings(
    exchange: &str,
    queue: &str,
    keys: &[String],
    arguments: &BTreeMap<String, Argument>,
) -> Vec<Binding> {
    let match_all = keys.is_empty().then_some("#");
    let keys = keys.iter().map(String::as_str).chain(match_all);
    let binding = |key| Binding {
        arguments: arguments.clone(),
        ..Binding::new(exchange, queue, key)
    };
    keys.map(binding).collect()
}

/// Reports the `keys` that need a declaration if `mode` declares nothing.
fn check_mode(mode: Option<TopologyMode>, keys: &[&str], section: &Section, out: &mut Diagnostics) {
    if matches!(mode, Some(TopologyMode::Passive | TopologyMode::Off)) {
        for key in keys.iter().filter(|key| section.has(key)) {
            report!(out, error "E041" at section.key(key),
                "`{key}` has no effect, because this `topology` declares nothing";
                help: "remove `topology`");
        }
    }
}

/// Reports the queue declarations that RabbitMQ always rejects.
fn check_queues(topology: &Topology, section: &Section, out: &mut Diagnostics) {
    for queue in topology.declared().iter().flat_map(|all| &all.queues) {
        let name = &queue.name;
        let may_exist = matches!(topology, Topology::IfMissing(_)) && name.starts_with("amq.gen-");
        if name.starts_with("amq.") && !may_exist {
            let key = ["bind.queue", "queue"]
                .into_iter()
                .find(|key| section.has(key));
            report!(out, error "E035" at section.value(key.unwrap_or("topic")),
                "the broker refuses to declare queue `{name}`, because `amq.` is a reserved prefix";
                help: "choose another queue name; `amq.topic` and the like are exchanges");
        }
        let is_permanent = queue.durable && !queue.exclusive && !queue.auto_delete;
        if matches!(queue.kind, Some(QueueKind::Quorum | QueueKind::Stream)) && !is_permanent {
            report!(out, error "E056" at section.key("declare"),
                "a quorum or stream queue must be durable, and cannot be exclusive or auto-delete";
                help: "remove `durable`, `exclusive` and `auto_delete` from `declare`");
        }
    }
}

/// Warns of binding keys with commas or the wildcards of MQTT or NATS, which AMQP takes literally.
fn check_wildcards(keys: &[String], path: &str, section: &Section, out: &mut Diagnostics) {
    for (index, key) in keys.iter().enumerate() {
        if let Some(help) = list_help(key) {
            report!(out, warning "W022" at section.item(path, index),
                "{key:?} is one binding key, because a comma does not separate keys";
                help: "{help}");
        } else if let Some(translated) = translate_wildcards(key) {
            report!(out, warning "W022" at section.item(path, index),
                "binding key {key:?} has another protocol's wildcards, and matches only that text";
                help: "write {translated:?}: `.` separates words, `*` is one word, \
                       `#` is any number");
        }
    }
}

/// Returns the binding key equivalent to an MQTT filter or a NATS subject with wildcards.
fn translate_wildcards(key: &str) -> Option<String> {
    let is_wildcard = |word: &str| matches!(word, "+" | "#" | "*" | ">");
    let has_levels = key.contains('/') && key.split('/').any(is_wildcard);
    let words = key.split(|c| c == '.' || has_levels && c == '/');
    let words = words.map(|word| match word {
        "+" => "*",
        ">" => "#",
        word => word,
    });
    let translated = words.collect::<Vec<_>>().join(".");
    (translated != key).then_some(translated)
}
