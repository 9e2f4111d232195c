//! The [`Adapter`] for Kafka brokers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use weida_engine::adapter::setup::BrokerSetup;
use weida_engine::adapter::{
    Adapter, AnyAdapter, ComponentContext, ComponentError, ComponentSpec, DeadLetterOverflow,
    Deletions, EndContext, Flow, GatewaySettings, GraphNode, Handover, Instance, InstanceCaps,
    Place, ProbeResult, ReadAhead, Rejections, SinkCaps, SinkOrder, SinkTexts, SourceCaps, Spread,
    Subscriptions, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics};
use weida_engine::{Level, report};
use weida_net::{
    BrokerClient, BrokerUrl, Connector, Disconnect, ExpectedServer, OpenConnection, Retry,
    RouteConnections, ServerPool, connection_task,
};

use crate::client::topics::Topics;
use crate::client::{Broker, Client, group};
use crate::config::{BrokerOptions, SinkConfig, SourceConfig};
use crate::routes::{SOURCE_TOPIC, Sink, Source};
use crate::topic::{INTERNAL_TOPICS, KAFKA, is_pattern};

/// The status of a route until its first connection attempt finishes.
const NOT_CONNECTED: &str = "the broker was not reached yet";

/// Returns the adapter for Kafka brokers.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![AnyAdapter::new::<KafkaAdapter>()]
}

/// Connects routes to a Kafka cluster, each with a client of its own.
#[derive(Debug)]
pub(crate) struct KafkaAdapter;

impl Adapter for KafkaAdapter {
    const PROTOCOL: &'static str = "kafka";
    const TITLE: &'static str = "Kafka";
    const SCHEMES: &'static [&'static str] = &["kafka", "kafkas"];
    const SETUP: Option<&'static BrokerSetup> = Some(&crate::setup::SETUP);
    const QUIET_CRATES: &'static [&'static str] = &[crate::client::LIBRARY];
    const NOT_PROBED: Option<&'static str> =
        Some("consumer groups, topic templates, and the permissions to read and write");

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

    fn source_caps(
        source: &mut SourceConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        source.check(cx.section, out);
        // There are no filters, because a record can carry the topic that it had before Kafka.
        let mut caps = SourceCaps {
            read_ahead: ReadAhead::BytesOfAnySize,

            rejections: Rejections::Unsupported,

            node: GraphNode::Broker(cx.instance().name.to_string()),
            place: Place::TopicHeader(SOURCE_TOPIC),
            readers_compete: true,
            ..SourceCaps::new(&KAFKA)
        };
        caps.origin.flow = Flow::Queue;
        caps.origin.acks_in_order = true;
        caps.origin.dead_letter_overflow = DeadLetterOverflow::Block;
        caps.origin.ordering_unit = "record key";
        caps.texts.initial_status = Some(NOT_CONNECTED);
        caps.texts.reads_whole = Some("Kafka batch");
        caps
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        sink.check(cx.section, out);
        SinkCaps {
            template: sink.topic.clone(),
            reserved: INTERNAL_TOPICS,
            deletions: Deletions::ByOwnName,
            order: SinkOrder::Strict,
            spread: Spread::Partitioned,
            handover: Handover::at(
                Level::Accepted,
                "Kafka confirms that all in-sync replicas have a record, without a sync to disk",
            ),
            node: GraphNode::Broker(cx.instance().name.to_string()),
            texts: SinkTexts::until_connected(NOT_CONNECTED),
            ..SinkCaps::new(&KAFKA)
        }
    }

    fn subscriptions(
        source: &SourceConfig,
        _caps: &SourceCaps,
        _sink: &SinkConfig,
    ) -> Option<Subscriptions> {
        Some(Subscriptions {
            filters: source.topic.to_vec(),
            may_have_other_bindings: false,
        })
    }

    fn receive_same_messages(first: &SourceConfig, second: &SourceConfig) -> bool {
        first.topic.has_same_items(&second.topic)
            && (first.group.is_none() || first.group != second.group)
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for spec in &*specs {
            for (index, source) in spec.sources.iter().enumerate() {
                let mut earlier = spec.sources[..index].iter();
                if let Some(group) = &source.config.group
                    && let Some(other) = earlier.find(|other| {
                        other.config.topic == source.config.topic
                            && other.config.group == source.config.group
                    })
                {
                    report!(out, warning "W015" at source.section.value("group"),
                        "route `{}` reads this topic in group `{group}` too, so each of the two \
                         routes gets only some of the partitions", other.spec.route.name;
                        help: "name another group here, or remove `group`");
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
        broker.pool.inherit_discovered(&broker.name, &cx);
        let close_timeout = broker.close_timeout * 2;
        RouteConnections::build(broker, spec, &cx, close_timeout)
    }

    async fn probe(spec: &ComponentSpec<Self>) -> Vec<ProbeResult> {
        let result = Box::pin(probe(spec)).await;
        result.unwrap_or_else(|error| {
            vec![ProbeResult {
                route: None,
                result: Err(error),
            }]
        })
    }
}

fn broker(spec: &ComponentSpec<KafkaAdapter>) -> Result<Broker, ComponentError> {
    let instance = spec.instance();
    let drain = spec.settings.drain_timeout;
    Broker::new(&instance.name, &instance.common, &instance.options, drain)
}

/// What one client is used for.
enum End {
    Source(Box<Source>),
    Sink(Box<Sink>),
    /// A broker without routes still reports whether it can be reached.
    Idle,
}

struct RouteConnector {
    broker: Arc<Broker>,
    end: End,
}

impl Connector for RouteConnector {
    type Connection = Client;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Client, Disconnect> {
        self.broker.connect(url).await
    }

    async fn serve(&mut self, client: Client, link: OpenConnection<'_>) -> Disconnect {
        let disconnect = match &mut self.end {
            End::Source(source) => Box::pin(source.serve(&client, link)).await,
            End::Sink(sink) => Box::pin(sink.serve(&client, link)).await,
            End::Idle => tokio::select! {
                disconnect = client.watch() => disconnect,
                disconnect = link.interrupted() => disconnect,
            },
        };
        // The client had the credentials of its start, which may have been renewed since.
        match disconnect.retry {
            Retry::Slow => disconnect.with_retry(Retry::Backoff),
            Retry::Backoff | Retry::AtMost(_) | Retry::After(_) | Retry::Now => disconnect,
        }
    }

    fn expected_server(&self, _: &BrokerUrl) -> Option<ExpectedServer> {
        self.broker.expected_server()
    }

    fn disconnected(&mut self, _url: &BrokerUrl, disconnect: &Disconnect) {
        match &mut self.end {
            End::Source(source) => source.report(Some(disconnect)),
            End::Sink(sink) => sink.report(Some(disconnect)),
            End::Idle => {}
        }
    }
}

impl BrokerClient<KafkaAdapter> for Arc<Broker> {
    fn attach(
        &self,
        spec: &ComponentSpec<KafkaAdapter>,
        cx: &ComponentContext,
    ) -> Result<Task, ComponentError> {
        let end = if let Some(end) = spec.sources.first() {
            End::Source(Box::new(Source::new(cx, self, end)?))
        } else if let Some(end) = spec.sinks.first() {
            End::Sink(Box::new(Sink::new(cx, self, end)?))
        } else {
            End::Idle
        };
        let broker = Self::clone(self);
        Ok(connection_task(
            RouteConnector { broker, end },
            &self.pool,
            cx,
        ))
    }

    fn pool(&self) -> Option<&ServerPool> {
        Some(&self.pool)
    }
}

/// Connects to the first address that works, and looks up the topics of the routes.
async fn probe(spec: &ComponentSpec<KafkaAdapter>) -> Result<Vec<ProbeResult>, ComponentError> {
    let broker = broker(spec)?;
    let client = &connect_any(&broker).await?;
    let sources = spec.sources.iter().flat_map(|source| {
        let entries = source.config.topic.iter();
        entries.map(|entry| (&source.spec.route.name, entry.as_str()))
    });
    let sinks = spec.sinks.iter();
    let sinks = sinks.filter_map(|sink| Some((&sink.spec.route.name, sink.config.fixed_topic()?)));
    let topics: Vec<_> = sources.chain(sinks).collect();
    let mut lookups = Vec::new();
    for (route, topic) in topics {
        lookups.push(async move {
            let found = look_up(client, topic).await;
            let result =
                found.map_err(|problem| probe_error(&format!("topic `{topic}`"), &problem));
            let route = Some(route.clone());
            ProbeResult { route, result }
        });
    }
    let connection = ProbeResult {
        route: None,
        result: Ok(format!(
            "Kafka cluster (brokers: {})",
            client.broker_count()
        )),
    };
    let mut results = [vec![connection], join_all(lookups).await].concat();
    results.extend(probe_groups(client, spec).await);
    Ok(results)
}

async fn connect_any(broker: &Broker) -> Result<Client, ComponentError> {
    let mut error = ComponentError::new("the broker has no address");
    for url in &broker.urls {
        match Box::pin(broker.connect(url)).await {
            Ok(client) => return Ok(client),
            Err(failure) => {
                let failure = failure.diagnose(url, broker.expected_server()).await;
                error = ComponentError::from_reason(&failure.to_reason());
            }
        }
    }
    Err(error)
}

fn probe_error(object: &str, problem: &Disconnect) -> ComponentError {
    let reason = problem.to_reason();
    ComponentError::from_reason(&reason.map_text(|text| format!("{object}: {text}")))
}

/// Returns an error for each source whose consumer group gets no coordinator.
async fn probe_groups(client: &Client, spec: &ComponentSpec<KafkaAdapter>) -> Vec<ProbeResult> {
    /// The first request makes a new cluster create its offsets topic, which takes a moment.
    const ATTEMPTS: usize = 20;
    const PAUSE: Duration = Duration::from_millis(500);

    let mut probes = Vec::new();
    for source in &spec.sources {
        probes.push(async move {
            let name = source.config.group.as_deref();
            let mut problem = None;
            for _ in 0..ATTEMPTS {
                problem = group::coordinator_problem(client, name.unwrap_or("weida-check")).await;
                if problem.as_ref()?.needs_operator {
                    // The default group has the gateway's ID in its name, which is not known here.
                    name?;
                    break;
                }
                sleep(PAUSE).await;
            }
            Some(ProbeResult {
                route: Some(source.spec.route.name.clone()),
                result: Err(ComponentError::from_reason(&problem?.to_reason())),
            })
        });
    }
    join_all(probes).await.into_iter().flatten().collect()
}

/// Describes the topics that a name or a pattern selects.
async fn look_up(client: &Client, entry: &str) -> Result<String, Disconnect> {
    let entries = [entry.to_owned()];
    client.find_topics(&entries).await?;
    let topics = Topics::select(client, &entries);
    if let Some(problem) = &topics.problem {
        return Err(problem.clone());
    }
    let partitions = topics.numbers().len();
    Ok(if is_pattern(entry) {
        let count = topics.iter().count();
        format!("`{entry}` matches {count} topics (partitions: {partitions})")
    } else {
        format!("topic `{entry}` exists (partitions: {partitions})")
    })
}
