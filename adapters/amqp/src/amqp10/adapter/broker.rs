//! The [`Adapter`] for AMQP 1.0 brokers.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::error;
use weida_engine::adapter::setup::BrokerSetup;
use weida_engine::adapter::{
    ComponentError, ComponentSpec, EndContext, Exchange, GatewaySettings, Handover, Instance,
    InstanceCaps, LossPolicy, Place, ProbeResult, Replies, SinkCaps, SourceCaps, Spread,
    Subscriptions, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Section};
use weida_engine::engine::{DeadLetterTarget, Unroutable};
use weida_engine::{Adapter, ComponentContext, LossDescription, report};
use weida_net::{BrokerClient, RouteConnections, ServerPool};

use super::connector::{Connector, ConnectorConfig};
use crate::amqp10::config::broker::{
    Broker, BrokerOptions, NodeSink, NodeSource, ReplyVia, SUBJECT, SinkConfig, SourceConfig,
};
use crate::amqp10::config::listener::{default_topic, removed_headers};
use crate::amqp10::routes::client::{is_exchange, may_be_topic, rabbitmq_queue_address};
use crate::amqp10::routes::wildcard::Wildcard;
use crate::broker::{self, AmqpClient, Mechanism};
use crate::check;

const MAX_ADDRESS: usize = 512;
const SUBSCRIPTION_NOTE: &str = "at a topic, the route holds a durable subscription: when you \
                                 remove the route, delete the queue that the log names at the broker";

const UNROUTED_NOTE: &str = "if `to.address` is a topic, an exchange or a new name, the broker may \
                             accept and discard what no subscription matches: for a queue, write \
                             `queue`";

/// `[[broker]]` with `protocol = "amqp10"`.
#[derive(Debug)]
pub struct Amqp10Broker;

impl Adapter for Amqp10Broker {
    const PROTOCOL: &'static str = "amqp10";
    const TITLE: &'static str = "AMQP 1.0";
    const SCHEMES: &'static [&'static str] = &["amqp", "amqps"];
    const SYSTEM: &'static str = "amqp";
    const SETUP: Option<&'static BrokerSetup> = Some(&crate::setup::AMQP10);
    const NOT_PROBED: Option<&'static str> =
        Some("the container ID, and whether messages are accepted");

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
        let has_user = instance.common.username.is_some();
        let section = &instance.section;
        let mechanism = instance.options.amqp.mechanism(has_user);
        if mechanism == Mechanism::Plain && !has_user {
            report!(out, error "E009" at section.value("amqp.mechanism"),
                "`PLAIN` needs a user name";
                help: "add `username` and `password_env` to this broker, or remove `mechanism`");
        }
        broker::check(&instance.common, mechanism, section, out);
        check::length(section, "amqp.container_id", 1..=1024, "E007", out);
        InstanceCaps::default()
    }

    fn source_exchange(_source: &SourceConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        Exchange::Either
    }

    fn sink_exchange(sink: &SinkConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        sink.reply.map_or(Exchange::Either, |_| Exchange::Request)
    }

    fn source_caps(
        source: &mut SourceConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        let queue = source.queue.as_deref();
        resolve_address(&mut source.address, queue, false, cx.section, out);
        let address = source.address.as_deref().unwrap_or_default();
        let wildcard = Wildcard::of(address).and_then(Wildcard::filter);
        let is_durable = may_be_topic(source, address) && !is_exchange(address);
        let mut caps = broker::source_caps(&cx.instance().name);
        caps.topics.filters = Vec::from_iter(wildcard.map(str::to_owned));
        caps.place = place(address);
        caps.origin.ordering_unit = crate::amqp10::routes::ORDERING_UNIT;
        caps.texts.subscription_note = is_durable.then_some(SUBSCRIPTION_NOTE);
        caps
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        let queue = sink.queue.as_deref();
        resolve_address(&mut sink.address, queue, true, cx.section, out);
        if sink.is_durable() && (sink.settled || !sink.durable) {
            report!(out, error "E041" at cx.section.value("sink_durability"),
                "the broker confirms storage only for durable messages that are sent unsettled";
                help: "remove `durable` and `settled`, or remove `sink_durability`");
        }
        let address = sink.address.as_deref().unwrap_or_default();
        let mut caps = SinkCaps {
            template: sink.topic.clone(),
            place: place(address),
            node_template: Some(crate::amqp10::routes::client::node_name(address, SUBJECT)),
            ..broker::sink_caps(&cx.instance().name, sink.is_durable())
        };
        // RabbitMQ 3 takes the subject as the routing key at an `/exchange/` address.
        if !address.contains(SUBJECT) && !address.starts_with("/exchange/") {
            caps.spread = Spread::Fixed;
        }
        if sink.reply == Some(ReplyVia::None) {
            caps.replies = Replies::Never;
        }
        if !sink.durable {
            caps.texts.losses.push(broker::transient_loss());
        }
        // RabbitMQ, whose addresses are paths, reports a message that reaches no queue.
        if sink.queue.is_none() && !address.starts_with('/') && !address.contains("::") {
            caps.texts
                .losses
                .push(LossDescription::new("unrouted", UNROUTED_NOTE));
        }
        if sink.settled {
            let reason = "with `settled = true`, the broker confirms nothing";
            caps.handover = Handover::unconfirmed(reason);
        }
        caps
    }

    fn subscriptions(
        source: &SourceConfig,
        _caps: &SourceCaps,
        sink: &SinkConfig,
    ) -> Option<Subscriptions> {
        let from = source.address.as_deref()?;
        let to = sink.address.as_deref()?;
        let filter = match to.split_once(SUBJECT) {
            Some((before, after)) => from.strip_prefix(before)?.strip_suffix(after)?,
            None => (from == to).then_some("#")?,
        };
        Some(Subscriptions {
            filters: vec![filter.to_owned()],
            may_have_other_bindings: false,
        })
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for sink in specs.iter().flat_map(|spec| &spec.sinks) {
            check::request_is_sent_once(sink, out);
            if sink.config.settled {
                sink.reject_on_unroutable("settled = true", out);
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
        let mut config = connector_config(spec);
        // Use another container ID, so that the probe does not take over the links of a running
        // gateway.
        config.broker.amqp.container_id = Some(format!("{}-check", spec.settings.name));
        Box::pin(config.probe()).await
    }
}

impl BrokerClient<Amqp10Broker> for AmqpClient {
    fn attach(
        &self,
        spec: &ComponentSpec<Amqp10Broker>,
        cx: &ComponentContext,
    ) -> Result<Task, ComponentError> {
        let mut config = connector_config(spec);
        let unique = || format!("weida-{}", cx.process.gateway_id);
        config.broker.amqp.container_id.get_or_insert_with(unique);
        let connector = Connector::with_metrics(config, cx, Arc::clone(&self.metrics))?;
        Ok(Task::new(|stop| async move {
            Ok(connector.run(stop).await.inspect_err(|error| {
                error!(code = "AMQ003", err = %error, "AMQP 1.0 connector stopped unexpectedly");
            })?)
        }))
    }

    fn pool(&self) -> Option<&ServerPool> {
        None
    }

    fn refresh_metrics(&self) {
        self.metrics.refresh(Instant::now());
    }
}

/// Checks that a `from` or `to` table has either an address or a queue, and derives the queue's
/// address.
fn resolve_address(
    address: &mut Option<String>,
    queue: Option<&str>,
    is_sink: bool,
    section: &Section,
    out: &mut Diagnostics,
) {
    let (key, name) = match (address.as_deref(), queue) {
        (Some(address), None) => ("address", address),
        (None, Some(queue)) => ("queue", queue),
        (Some(_), Some(_)) => {
            let message = "`queue` and `address` cannot both be set";
            return out.error("E031", section.key("queue"), message, "remove one of them");
        }
        (None, None) => {
            let help = "add `queue = \"NAME\"`, or `address` in the broker's syntax";
            return out.error(
                "E009",
                section.location(),
                "neither `queue` nor `address` is set",
                help,
            );
        }
    };
    check::length(section, key, 1..=MAX_ADDRESS, "E035", out);
    let allows_subject = is_sink && queue.is_none();
    let mut literals = name.split(SUBJECT);
    if literals.any(|text| text.contains(['{', '}'])) || !allows_subject && name.contains(SUBJECT) {
        let help = if is_sink {
            "write `{subject}` in `address`, and put the other placeholders in `topic`"
        } else {
            "write a fixed name"
        };
        let message = format!("{name:?} has a placeholder that `{key}` does not support");
        out.error("E036", section.value(key), message, help);
    }
    if let Some(queue) = queue {
        *address = Some(rabbitmq_queue_address(queue));
    }
}

fn connector_config(spec: &ComponentSpec<Amqp10Broker>) -> ConnectorConfig {
    let sources = spec.sources.iter().map(|end| {
        let address = end.config.address.as_deref().unwrap_or_default();
        let node = address.split("::").next().unwrap_or_default();
        NodeSource {
            route: end.spec.source_route(),
            address: address.into(),
            from: end.config.clone(),
            stops_at_oversize: end.spec.settings.dead_letter == DeadLetterTarget::Stop,
            requires_subscription: end.spec.loss == LossPolicy::Forbid,
            default_topic: default_topic(&end.spec, end.config.queue.as_deref().unwrap_or(node)),
            removed_headers: removed_headers(&end.spec),
        }
    });
    let sinks = spec.sinks.iter().map(|end| {
        let mut to = end.config.clone();
        // A header that the route sets is the operator's command, not a sender's.
        let headers = &end.spec.headers;
        let names = headers.set.keys().chain(headers.compute.keys());
        to.allow_headers.extend(names.cloned());
        NodeSink {
            route: end.spec.sink_route(),
            needs_subscriber: end.spec.checks_subscribers()
                && end.spec.settings.on_unroutable != Unroutable::Drop,
            address: to.address.as_deref().unwrap_or_default().into(),
            to,
        }
    });
    let instance = spec.instance();
    ConnectorConfig {
        broker: Broker::from_instance(instance, instance.options.amqp.clone()),
        sources: sources.collect(),
        sinks: sinks.collect(),
        drain_timeout: spec.settings.drain_timeout,
    }
}

/// Returns the place of the messages at `address`.
fn place(address: &str) -> Place {
    let is_queue = ["/queues/", "/queue/", "/amq/queue/", "queue://"]
        .iter()
        .any(|prefix| address.starts_with(prefix));
    if address.contains(SUBJECT) || Wildcard::of(address).is_some() {
        Place::Unknown
    } else if is_queue || !address.contains(['/', ':']) {
        Place::Node(crate::amqp10::routes::client::node_name(address, "").into())
    } else {
        // An exchange or a topic is written and read under different addresses.
        Place::Topic
    }
}
