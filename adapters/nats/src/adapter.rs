//! The [`Adapter`] for NATS brokers.

mod probe;

use std::sync::Arc;
use std::time::Duration;

use weida_engine::adapter::setup::BrokerSetup;
use weida_engine::adapter::{
    Acks, Adapter, ComponentContext, ComponentError, ComponentSpec, DeadLetterOverflow, Deletions,
    EndContext, Exchange, Flow, GatewaySettings, GraphNode, Handover, Instance, InstanceCaps,
    Place, ProbeResult, ReadAhead, Rejections, Replies, SinkCaps, SinkTexts, SourceCaps,
    SourceTopics, Subscriptions, Support, Task, ValueKeys,
};
use weida_engine::config::{BrokerConfig, Diagnostics, format_size};
use weida_engine::engine::Unroutable;
use weida_engine::{Envelope, Level, LossDescription, Route, report};
use weida_net::{BrokerClient, RouteConnections, ServerPool, StartOrder};

use crate::NATS;
use crate::client::{Broker, RouteConnector, RouteHandler};
use crate::codec::Subject;
use crate::config::{BrokerOptions, KvOperation, SinkConfig, SourceConfig, Target, check_sources};
use crate::metrics::BrokerMetrics;
use crate::routes::{self, IdleHandler, reserved_subjects};

/// The highest `max_payload` that a server accepts.
const MAX_PAYLOAD: usize = 64 << 20;
/// The time that connections get to close after `drain_timeout`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The keys of the bucket with this name.
#[derive(Debug, PartialEq)]
struct BucketKeys(String);

impl ValueKeys for BucketKeys {
    fn key(&self, _: &Route, _: &Envelope) -> Option<Vec<String>> {
        Some(vec![self.0.clone()])
    }
}
/// The status of a route until its first connection attempt finishes.
const NOT_CONNECTED: &str = "the broker was not reached yet";
/// Why a core subject gives no delivery guarantee.
const NOT_STORED: &str = "core NATS does not store or acknowledge messages";

/// Connects routes to a NATS server or cluster, each over a connection of its own.
#[derive(Debug)]
pub struct NatsAdapter;

impl Adapter for NatsAdapter {
    const PROTOCOL: &'static str = "nats";
    const TITLE: &'static str = "NATS";
    const SCHEMES: &'static [&'static str] = &["nats", "tls", "ws", "wss"];
    const SETUP: Option<&'static BrokerSetup> = Some(&crate::setup::SETUP);
    const QUIET_CRATES: &'static [&'static str] = &["async_nats"];
    const NOT_PROBED: Option<&'static str> =
        Some("the permissions to subscribe, consume and publish");

    type Role = BrokerConfig;
    type Options = BrokerOptions;
    type Source = SourceConfig;
    type Sink = SinkConfig;
    type Component = RouteConnections<Self>;

    fn check_instance(
        instance: &mut Instance<Self>,
        _settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let common = &instance.common;
        let section = &instance.section;
        instance.options.check(common, section, out);
        InstanceCaps::default()
    }

    fn source_exchange(source: &SourceConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        if source.is_core() {
            Exchange::Either
        } else {
            Exchange::OneWay
        }
    }

    fn sink_exchange(sink: &SinkConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        if sink.reply.is_some() || (sink.bucket.is_some() && sink.kv == KvOperation::Get) {
            Exchange::Request
        } else {
            Exchange::Either
        }
    }

    fn source_caps(
        source: &mut SourceConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        let broker = cx.instance();
        source.check(&broker.options.nats.inbox_prefix, cx.section, out);
        let filters = source.subject.iter().map(Subject::to_string);
        let mut caps = SourceCaps {
            topics: SourceTopics::new(&NATS, filters.collect()),
            reply_prefixes: routes::inbox_prefixes(&broker.options.nats.inbox_prefix),
            node: GraphNode::Broker(broker.name.to_string()),
            place: place(source.bucket.as_deref()),
            ..SourceCaps::new(&NATS)
        };
        caps.texts.initial_status = Some(NOT_CONNECTED);
        caps.texts.reads_whole = Some("NATS message");
        caps.texts.loop_header = "Weida-Via";
        if source.bucket.is_some() {
            caps.read_ahead = ReadAhead::MaxInFlight;
            caps.origin.acks = Acks::None("a bucket watch can skip intermediate values");
            caps.topics.filters = vec![source.watched_keys().to_owned()];
        } else if source.stream.is_some() {
            caps.origin.flow = Flow::Queue;
            caps.origin.has_storage_times = true;
            caps.read_ahead = ReadAhead::MaxInFlight;
            caps.readers_compete = source.consumer.is_some();
            caps.rejections = Rejections::DeadLettered;
            caps.origin.dead_letter_overflow = DeadLetterOverflow::Block;
        } else {
            caps.origin.acks = Acks::None(NOT_STORED);
            // The server disconnects a subscriber that stops reading, so bursts need a larger
            // buffer.
            caps.origin.flow = Flow::Unpaced;
            caps.origin.buffer = (8192, 64 << 20);
            let in_group = "across the members of a queue group";
            caps.origin.out_of_order_reason = source.queue.is_some().then_some(in_group);
            caps.readers_compete = source.queue.is_some();
            caps.texts.losses.push(core_loss());
        }
        if caps.topics.filters.is_empty() {
            caps.topics.filters.push(">".to_owned());
        }
        caps
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        let broker = cx.instance();
        let target = sink.target(cx.scope.is_request);
        sink.check(&target, cx.section, out);
        let (level, reason) = match target {
            Target::Stream { .. } | Target::Put { .. } if broker.options.nats.sync_always => (
                Level::Stored,
                "a stream stores messages, but does not process them",
            ),
            Target::Stream { .. } | Target::Put { .. } => (
                Level::Accepted,
                "NATS servers sync to disk only periodically, unless they have `sync_interval: \
                 always` and the broker has `nats = { sync_always = true }`",
            ),
            Target::Subject | Target::Request(_) | Target::Get { .. } => (
                Level::Receipt,
                "core NATS only confirms that the server has received a message",
            ),
        };
        let mut caps = SinkCaps {
            template: sink.subject.clone(),
            template_key: "subject",
            reserved: reserved_subjects(&target, &broker.options.nats.inbox_prefix),
            handover: Handover::at(level, reason),
            node: GraphNode::Broker(broker.name.to_string()),
            place: place(sink.bucket.as_deref()),
            texts: SinkTexts::until_connected(NOT_CONNECTED),
            ..SinkCaps::new(&NATS)
        };
        if cx.scope.is_request && !matches!(target, Target::Request(_) | Target::Get { .. }) {
            caps.replies = Replies::Never;
        }
        if let Target::Put { bucket } = &target {
            caps.deletions = Deletions::Applied;
            caps.value_keys = Some(Arc::new(BucketKeys(bucket.clone())));
        }
        if matches!(target, Target::Subject | Target::Request(_)) {
            caps.handover.reliable = Support::No(NOT_STORED);
            caps.unroutable = Unroutable::Filter;
            caps.texts.losses.push(core_loss());
        }
        caps
    }

    fn subscriptions(
        source: &SourceConfig,
        caps: &SourceCaps,
        sink: &SinkConfig,
    ) -> Option<Subscriptions> {
        if source.bucket != sink.bucket || sink.kv == KvOperation::Get {
            return None;
        }
        match (&source.stream, &sink.expect_stream) {
            (Some(source_stream), Some(sink_stream)) if source_stream != sink_stream => None,
            // The stream stores every core publish that matches its subjects.
            (Some(_), None) if source.subject.is_empty() => Some(Subscriptions {
                filters: Vec::from_iter(source.stream_subjects.iter().map(Subject::to_string)),
                may_have_other_bindings: true,
            }),
            _ => Some(Subscriptions::of(caps)),
        }
    }

    fn receive_same_messages(first: &SourceConfig, second: &SourceConfig) -> bool {
        let gets_all = |source: &SourceConfig| source.is_core() && source.queue.is_none();
        first.subject.has_same_items(&second.subject) && gets_all(first) && gets_all(second)
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for spec in specs {
            mark_two_way_buckets(spec);
            check_sources(&spec.sources, out);
            for sink in &spec.sinks {
                let route = &sink.spec;
                if route.checks_message_size && route.route.max_message_bytes > MAX_PAYLOAD {
                    let limit = format_size(MAX_PAYLOAD as u64);
                    report!(out, error "E007" at sink.route_section.value("max_message_bytes"),
                        "NATS servers accept no messages above {limit}";
                        help: "set `max_message_bytes = \"{limit}\"` on this route");
                }
            }
        }
    }

    fn same_settings(current: &GatewaySettings, next: &GatewaySettings) -> bool {
        current.drain_timeout == next.drain_timeout
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(Self::Component, Task), ComponentError> {
        let broker = Arc::new(broker(spec)?);
        if broker.nats.discover {
            broker.pool.inherit_discovered(&broker.name, &cx);
        }
        let scope = cx.metrics.with_label("broker", &*broker.name);
        let metrics = BrokerMetrics::new(&scope, cx.status.clone());
        let close_timeout = spec.settings.drain_timeout + CLOSE_TIMEOUT;
        RouteConnections::build(NatsClient { broker, metrics }, spec, &cx, close_timeout)
    }

    async fn probe(spec: &ComponentSpec<Self>) -> Vec<ProbeResult> {
        Box::pin(probe::probe(spec)).await
    }

    #[cfg(feature = "cluster")]
    fn open_log(
        spec: &ComponentSpec<Self>,
        log: &weida_engine::cluster::LogSpec,
    ) -> Option<weida_engine::adapter::OpenedLog> {
        Some(broker(spec).map(|broker| Arc::new(crate::cluster::ClusterLog::new(broker, log)) as _))
    }
}

/// Builds the state that the connections of a component share.
fn broker(spec: &ComponentSpec<NatsAdapter>) -> Result<Broker, ComponentError> {
    let instance = spec.instance();
    Broker::new(&instance.name, &instance.common, &instance.options)
}

/// Marks the ends of each bucket that one route watches and another writes to.
fn mark_two_way_buckets(spec: &mut ComponentSpec<NatsAdapter>) {
    let sources = spec.sources.iter_mut().map(|source| &mut source.config);
    for source in sources.filter(|source| source.bucket.is_some()) {
        for sink in spec.sinks.iter_mut().map(|sink| &mut sink.config) {
            if sink.bucket == source.bucket && sink.kv == KvOperation::Put {
                source.is_two_way = true;
                sink.is_two_way = true;
            }
        }
    }
}

/// Describes what a route from or to a core subject can lose.
fn place(bucket: Option<&str>) -> Place {
    bucket.map_or(Place::Topic, |bucket| Place::Node(bucket.into()))
}

fn core_loss() -> LossDescription {
    let detail = "a core NATS subject reaches only its current subscribers";
    LossDescription::new("core-subject", detail)
}

struct NatsClient {
    broker: Arc<Broker>,
    metrics: BrokerMetrics,
}

impl BrokerClient<NatsAdapter> for NatsClient {
    fn attach(
        &self,
        spec: &ComponentSpec<NatsAdapter>,
        cx: &ComponentContext,
    ) -> Result<Task, ComponentError> {
        let broker = Arc::clone(&self.broker);
        let (object, handler) = if let Some(end) = spec.sources.first() {
            (
                describe_source(&end.config),
                routes::source(cx, &broker, end)?,
            )
        } else if let Some(end) = spec.sinks.first() {
            (describe_sink(&end.config), routes::sink(cx, &broker, end)?)
        } else {
            (
                String::new(),
                Box::new(IdleHandler) as Box<dyn RouteHandler>,
            )
        };
        let target = format!("broker {:?}{object}", broker.name);
        let metrics = self.metrics.clone();
        let drain = spec.settings.drain_timeout;
        let order = cx.shared::<StartOrder>();
        let sink_start = (!spec.sinks.is_empty()).then(|| order.sink(&broker.urls));
        Ok(Task::new(move |stop| async move {
            let connector = RouteConnector::new(broker, target, metrics, drain, sink_start, stop);
            handler.run(connector).await;
            Ok(())
        }))
    }

    fn pool(&self) -> Option<&ServerPool> {
        Some(&self.broker.pool)
    }
}

/// Names what a source reads, for its route's status.
fn describe_source(source: &SourceConfig) -> String {
    match (&source.bucket, &source.stream, &source.consumer) {
        (Some(bucket), ..) => format!(", bucket {bucket:?}"),
        (None, Some(stream), Some(name)) => format!(", stream {stream:?}, consumer {name:?}"),
        (None, Some(stream), None) => format!(", stream {stream:?}"),
        (None, None, _) => {
            let describe = |subject| format!(", subject \"{subject}\"");
            source.subject.iter().map(describe).collect()
        }
    }
}

/// Names what a sink writes to, for its route's status.
fn describe_sink(sink: &SinkConfig) -> String {
    match (&sink.bucket, &sink.expect_stream) {
        (Some(bucket), _) => format!(", bucket {bucket:?}"),
        (None, Some(stream)) => format!(", stream {stream:?}"),
        (None, None) => String::new(),
    }
}
