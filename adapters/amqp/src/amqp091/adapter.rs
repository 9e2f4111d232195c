//! The [`Adapter`] for AMQP 0-9-1 brokers.

pub(crate) mod connector;
mod probe;

use std::sync::Arc;

use tokio::time::Instant;
use tracing::error;
use weida_engine::adapter::setup::BrokerSetup;
use weida_engine::adapter::source_state::default_name;
use weida_engine::adapter::{
    ComponentError, ComponentSpec, EndContext, Exchange, Flow, GatewaySettings, Instance,
    InstanceCaps, Place, ProbeResult, ReadAhead, Rejections, Replies, SinkCaps, SourceCaps, Spread,
    Subscriptions, Task,
};
use weida_engine::config::{
    BrokerConfig, Count, Diagnostics, MIB, OneOrMany, SECOND, Time, format_size,
};
use weida_engine::engine::Unroutable;
use weida_engine::{Adapter, ComponentContext, LossDescription, report};
use weida_net::{BrokerClient, RouteConnections, RouteGroup, ServerPool};

use super::client::binding::binding_keys;
use super::config::{
    Broker, BrokerOptions, Mechanism, QueueKind, ReplyMode, SinkConfig, SourceConfig,
};
use super::endpoints::{ExchangeSink, QueueSource};
use crate::broker::Mechanism as Sasl;
use crate::broker::{self, AmqpClient};
use crate::{check, reserved_routing_keys};
use connector::{Connector, ConnectorConfig, MAX_CONSUMING_CONNECTIONS};

/// The largest message that RabbitMQ 3 accepts by default.
const MAX_MESSAGE_BYTES: u64 = 128 * MIB;

/// `[[broker]]` with `protocol = "amqp091"`.
#[derive(Debug)]
pub struct Amqp091Broker;

impl Adapter for Amqp091Broker {
    const PROTOCOL: &'static str = "amqp091";
    const TITLE: &'static str = "AMQP 0-9-1";
    const QUIET_CRATES: &'static [&'static str] = &["lapin"];
    const SCHEMES: &'static [&'static str] = &["amqp", "amqps"];
    const SYSTEM: &'static str = "rabbitmq";
    const SETUP: Option<&'static BrokerSetup> = Some(&crate::setup::AMQP091);
    const NOT_PROBED: Option<&'static str> =
        Some("the bindings, and the permissions to consume and publish");

    type Role = BrokerConfig;
    type Options = BrokerOptions;
    type Source = SourceConfig;
    type Sink = SinkConfig;
    type Component = RouteConnections<Self>;

    fn check_instance(
        instance: &mut Instance<Self>,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let amqp = &mut instance.options.amqp;
        let section = &instance.section;
        let sasl = match amqp.mechanism {
            Mechanism::Plain | Mechanism::AmqPlain => Sasl::Plain,
            Mechanism::External => Sasl::External,
        };
        broker::check(&instance.common, sasl, section, out);
        amqp.connection_name = Some(settings.name.to_string());
        // RabbitMQ must drop the consumers of a gateway that hangs before another takes over, or
        // they would share the queue and reorder it. That takes up to three intervals.
        if let Some(lease) = settings.cluster_lease {
            let interval = amqp.heartbeat.get().min(lease / 4);
            amqp.heartbeat = Time::new(interval.as_secs().max(1) * SECOND);
        }
        InstanceCaps::default()
    }

    fn source_exchange(_source: &SourceConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        Exchange::Either
    }

    fn sink_exchange(sink: &SinkConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        if sink.reply.is_some() {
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
        if source.exchange.is_some() && source.queue.is_none() {
            // The gateway's ID is not known before it runs. `build` completes the name.
            source.queue = Some(default_name("GATEWAY", &cx.scope.route.into()));
            source.has_default_queue = true;
        }
        source.check(cx.section, out);
        let mut caps = broker::source_caps(&cx.instance().name);
        caps.read_ahead = ReadAhead::Messages(source.prefetch.get());
        caps.place = exchange_place(source.exchange.as_deref().unwrap_or_default());
        caps.topics.filters = binding_keys(source.bindings());
        // Templates cannot capture from a key with `#` in the middle.
        let has_inner_wildcard = |key: &String| key.trim_end_matches('#').contains('#');
        if caps.topics.filters.iter().any(has_inner_wildcard) {
            caps.topics.filters.clear();
        }
        let declares_stream = |queue: &super::config::Queue| queue.kind == Some(QueueKind::Stream);
        let is_stream = source.start.is_some()
            || source.declare.as_ref().is_some_and(declares_stream)
            || source
                .arguments
                .keys()
                .any(|key| key.starts_with("x-stream-"));
        caps.readers_compete = !is_stream;
        if let Some(queue) = &source.declare {
            if queue.exclusive || queue.auto_delete {
                caps.readers_compete = false;
                if source.exchange.is_some() {
                    caps.origin.flow = Flow::TemporaryQueue;
                }
                let detail = "the broker deletes the queue and its messages when the gateway \
                              disconnects";
                caps.texts
                    .losses
                    .push(LossDescription::new("temporary-queue", detail));
            }
            if queue.dead_letter_exchange.is_some() {
                caps.rejections = Rejections::DeadLettered;
            }
        }
        if source.start.is_some() {
            caps.rejections = Rejections::Reported;
        }
        caps
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        sink.check(cx.section, out);
        let exchange = sink.exchange_name();
        let mut caps = broker::sink_caps(&cx.instance().name, sink.is_durable());
        let losses = &mut caps.texts.losses;
        if !sink.mandatory {
            let detail = "the broker discards a message that reaches no queue";
            losses.push(LossDescription::new("not-mandatory", detail));
        }
        if !sink.persistent {
            losses.push(broker::transient_loss());
        }
        if sink.fixed_queue().is_some() {
            caps.spread = Spread::Fixed;
        }
        if sink.reply == Some(ReplyMode::None) {
            caps.replies = Replies::Never;
        }
        SinkCaps {
            template: sink.queue.clone().or_else(|| sink.topic.clone()),
            template_key: sink.queue.as_ref().map_or("topic", |_| "queue"),

            reserved: reserved_routing_keys(exchange),

            // A routing key without a binding may never get one, and retrying the message would
            // stall the source.
            unroutable: if exchange.is_empty() {
                Unroutable::Retry
            } else {
                Unroutable::DeadLetter
            },
            place: exchange_place(exchange),
            ..caps
        }
    }

    fn subscriptions(
        source: &SourceConfig,
        _caps: &SourceCaps,
        sink: &SinkConfig,
    ) -> Option<Subscriptions> {
        let exchange = sink.exchange_name();
        let queue = source.queue_name();
        let mut bindings = [source.bindings(), sink.bindings()].concat();
        bindings.retain(|binding| {
            *binding.exchange == *exchange
                && *binding.queue == *queue
                && binding.arguments.is_empty()
        });
        Some(Subscriptions {
            filters: if exchange.is_empty() {
                vec![queue.to_owned()]
            } else {
                binding_keys(bindings)
            },
            may_have_other_bindings: !exchange.is_empty(),
        })
    }

    fn receive_same_messages(one: &SourceConfig, other: &SourceConfig) -> bool {
        one.exchange.is_some()
            && one.exchange == other.exchange
            && one.queue != other.queue
            && one.bind_arguments == other.bind_arguments
            && OneOrMany::from(binding_keys(one.bindings()))
                .has_same_items(&binding_keys(other.bindings()))
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for spec in specs {
            check_channels(spec, out);
            for sink in &spec.sinks {
                check::request_is_sent_once(sink, out);
                if !sink.config.mandatory {
                    sink.reject_on_unroutable("mandatory = false", out);
                }
            }
            let sources = spec
                .sources
                .iter()
                .map(|end| (&end.spec, &end.route_section));
            let sinks = spec.sinks.iter().map(|end| (&end.spec, &end.route_section));
            for (route, section) in sources.chain(sinks) {
                let size = route.route.max_message_bytes as u64;
                if size > MAX_MESSAGE_BYTES {
                    report!(out, error "E007" at section.value("max_message_bytes"),
                        "route `{}` allows {}, but the limit for AMQP 0-9-1 is 128MiB",
                        route.route.name, format_size(size);
                        help: "set `max_message_bytes = \"128MiB\"` or less on this route");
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
        AmqpClient::build(spec, &cx)
    }

    async fn probe(spec: &ComponentSpec<Self>) -> Vec<ProbeResult> {
        let mut config = connector_config(spec, None);
        // The name of a default queue is not known here, so only its exchange is verified.
        for (source, end) in config.sources.iter_mut().zip(&spec.sources) {
            if end.config.has_default_queue {
                source.queue = "".into();
            }
        }
        Box::pin(config.probe()).await
    }
}

impl BrokerClient<Amqp091Broker> for AmqpClient {
    fn attach(
        &self,
        spec: &ComponentSpec<Amqp091Broker>,
        cx: &ComponentContext,
    ) -> Result<Task, ComponentError> {
        let config = connector_config(spec, Some(cx));
        let connector = Connector::with_metrics(config, cx, Arc::clone(&self.metrics))?;
        Ok(Task::new(|stop| async move {
            Ok(connector.run(stop).await.inspect_err(|error| {
                error!(code = "AMQ001", err = %error, "AMQP 0-9-1 connector stopped unexpectedly");
            })?)
        }))
    }

    /// All routes that publish share a connection, and so do the sources if there are many.
    fn groups(&self, spec: &ComponentSpec<Amqp091Broker>) -> Vec<RouteGroup> {
        let sinks = spec.sinks.iter().map(|end| end.spec.route.id.clone());
        let mut shared = RouteGroup {
            sources: Vec::new(),
            sinks: sinks.collect(),
        };
        let mut groups = Vec::new();
        for route in spec.sources.iter().map(|end| &end.spec.route) {
            if route.is_request || spec.sources.len() > MAX_CONSUMING_CONNECTIONS {
                shared.sources.push(route.id.clone());
            } else {
                groups.push(RouteGroup::source(&route.id));
            }
        }
        if shared != RouteGroup::default() {
            groups.push(shared);
        }
        groups
    }

    fn pool(&self) -> Option<&ServerPool> {
        None
    }

    fn refresh_metrics(&self) {
        self.metrics.refresh(Instant::now());
    }
}

fn exchange_place(name: &str) -> Place {
    Place::Exchange {
        name: name.into(),
        header: crate::headers::EXCHANGE,
    }
}

/// Without `cx`, the names of default queues have a placeholder for the gateway's ID.
fn connector_config(
    spec: &ComponentSpec<Amqp091Broker>,
    cx: Option<&ComponentContext>,
) -> ConnectorConfig {
    let instance = spec.instance();
    let sources = spec.sources.iter();
    let sinks = spec.sinks.iter();
    let sources = sources.map(|end| {
        let mut config = end.config.clone();
        let is_default = config.has_default_queue;
        if is_default && let Some(cx) = cx {
            config.queue = Some(default_name(cx.process.gateway_id, &end.spec.route.id));
        }
        let is_temporary = config
            .declare
            .as_ref()
            .is_some_and(|queue| queue.exclusive || queue.auto_delete);
        QueueSource {
            owns_queue: is_default && !is_temporary,
            ..QueueSource::from_config(end.spec.source_route(), &config)
        }
    });
    let sinks = sinks.map(|end| {
        ExchangeSink::from_config(
            end.spec.sink_route(),
            &end.config,
            end.spec.settings.max_in_flight,
        )
    });
    ConnectorConfig {
        broker: Broker::from_instance(instance, instance.options.amqp.clone()),
        sources: sources.collect(),
        sinks: sinks.collect(),
        drain_timeout: spec.settings.drain_timeout,
    }
}

fn check_channels(spec: &ComponentSpec<Amqp091Broker>, out: &mut Diagnostics) {
    let instance = spec.instance();
    let needed = connector_config(spec, None).channel_count();
    let limit = instance.options.amqp.channel_max.map(Count::get);
    if let Some(limit) = limit.filter(|limit| *limit < needed) {
        report!(out, error "E007" at instance.section.value("amqp.channel_max"),
            "the routes of `{}` need {needed} channels, but `channel_max` is {limit}",
            instance.name; help: "remove `channel_max`; the default is enough for all routes");
    }
}
