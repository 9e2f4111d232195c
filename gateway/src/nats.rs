//! The NATS servers of the process: the checked configuration in the connector's own words, and its life.

use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio_util::sync::CancellationToken;
use tracing::error;
use weida_bridge::metrics as names;
use weida_bridge::{Fabric, GatewayId};
use weida_nats::client::{
    BrokerSink, BrokerSource, ConnectorConfig, ConsumerName, DefaultConsumer, NatsConnector,
    Origin, StreamReader,
};
use weida_nats::metrics::{BrokerMetrics, BrokerState, Kind, Sample};

use crate::config::Config;
use crate::config::valid::{ForeignEnd, NatsEnd, NatsPlace, Ordering, RouteConfig, Unroutable};
use crate::drain::drain_of_adapters;
use crate::logging::line;
use crate::place::{Made, Plan, Run};
use crate::state::{AdapterSample, BrokerView, Value};

/// Every NATS server of a configuration.
pub(crate) fn plans(config: &Config, own: GatewayId) -> Vec<Plan> {
    let all = translate(config, own);
    let brokers = config.brokers.iter().filter(|it| it.nats().is_some());
    let plans = brokers.map(|broker| {
        let mut one = all.clone();
        one.brokers.retain(|it| *it.name == *broker.name);
        one.sources.retain(|it| *it.broker == *broker.name);
        one.sinks.retain(|it| *it.broker == *broker.name);
        Plan {
            key: ("nats", Arc::clone(&broker.name)),
            told: format!("{one:?}"),
            dialled: Some(broker.required),
            at: Vec::new(),
            make: Box::new(move |seam| make(one, seam)),
            in_place: None,
        }
    });
    plans.collect()
}

fn make(config: ConnectorConfig, seam: Arc<dyn Fabric>) -> Result<Made, String> {
    let connector = NatsConnector::new(config, seam).map_err(|error| line(&error))?;
    let counters = connector.metrics();
    let Some((name, metrics)) = connector.metrics().pop() else {
        return Err("internal error: server missing from the adapter configuration".to_owned());
    };
    let reached = Arc::clone(&metrics);
    Ok(Made {
        view: Some(Arc::new(move |required| view(&name, &metrics, required))),
        samples: Arc::new(move || samples(&counters)),
        reconnect: Some(Arc::new(move || reached.reconnect())),
        reload: None,
        files: None,
        open: Box::new(move |_| Box::pin(async move { Ok(run(connector)) })),
    })
}

fn run(connector: NatsConnector) -> Run {
    Box::new(move |stop: CancellationToken| {
        Box::pin(async move {
            if let Err(error) = connector.run(stop).await {
                error!(code = "NAT001", err = %line(&error), "NATS connector stopped unexpectedly");
            }
        })
    })
}

/// What the connector refuses of a configuration, without opening anything.
#[must_use]
pub fn refused(config: &Config) -> Vec<String> {
    match translate(config, GatewayId([0; 8])).check() {
        Ok(()) => Vec::new(),
        Err(error) => error.refused.iter().map(ToString::to_string).collect(),
    }
}

fn view(name: &Arc<str>, metrics: &BrokerMetrics, required: bool) -> BrokerView {
    let status = metrics.status();
    BrokerView {
        name: Arc::clone(name),
        protocol: "nats",
        version: status.version.map(|version| String::from(version).into()),
        state: status.state.as_str(),
        reason: status.reason.map(Into::into),
        since: status.since,
        connects: metrics.connects.get(),
        in_flight: metrics.in_flight.get(),
        rtt: Some(metrics.rtt()).filter(|rtt| *rtt > Duration::ZERO),
        missing: required && metrics.connects.get() == 0 && status.state != BrokerState::Running,
    }
}

fn samples(counters: &[(Arc<str>, Arc<BrokerMetrics>)]) -> Vec<AdapterSample> {
    let plain = counters
        .iter()
        .flat_map(|(broker, metrics)| metrics.snapshot(broker));
    let times = counters.iter().map(|(broker, metrics)| AdapterSample {
        name: names::BROKER_RTT.name.into(),
        labels: vec![("broker", broker.to_string().into())],
        value: Value::Gauge(metrics.rtt().as_secs_f64()),
    });
    plain.map(sample).chain(times).collect()
}

#[expect(
    clippy::cast_precision_loss,
    reason = "gauges are read by people and alerts"
)]
fn sample(sample: Sample) -> AdapterSample {
    AdapterSample {
        value: match sample.kind {
            Kind::Counter => Value::Counter(sample.value),
            Kind::Gauge => Value::Gauge(sample.value as f64),
        },
        name: sample.name,
        labels: sample.labels,
    }
}

fn translate(config: &Config, own: GatewayId) -> ConnectorConfig {
    let readers: Vec<_> = config.routes.iter().filter_map(default_reader).collect();
    let (mut sources, mut sinks) = (Vec::new(), Vec::new());
    for route in &config.routes {
        if let Some(ForeignEnd::Nats(NatsEnd {
            broker,
            place: NatsPlace::From(from),
            ..
        })) = route.from.foreign()
        {
            sources.push(BrokerSource {
                route: route.source_route(),
                broker: (**broker).into(),
                from: origin(route, from, &readers, own),
            });
        }
        if let Some(ForeignEnd::Nats(end)) = route.to.foreign()
            && let NatsPlace::To(to) = &end.place
        {
            sinks.push(BrokerSink {
                allow_headers: end.allow_headers.clone(),
                needs_subscriber: route.on_unroutable != Unroutable::Filter
                    && (route.sets_on_unroutable || !route.accepts_loss)
                    && !route.route.is_request
                    && !matches!(route.from.foreign(), Some(ForeignEnd::Letters(_))),
                ..BrokerSink::new(route.sink_route(), &end.broker, to.clone())
            });
        }
    }
    ConnectorConfig {
        brokers: config
            .brokers
            .iter()
            .filter_map(|it| it.nats().cloned())
            .collect(),
        sources,
        sinks,
        drain_timeout: drain_of_adapters(&config.gateway),
    }
}

/// Returns the stream and the identifying facts of a route that reads through a default consumer.
fn default_reader(route: &RouteConfig) -> Option<(&str, StreamReader)> {
    let Some(ForeignEnd::Nats(NatsEnd {
        broker,
        place: NatsPlace::From(Origin::Stream(from)),
        ..
    })) = route.from.foreign()
    else {
        return None;
    };
    let ConsumerName::Default(_) = from.consumer else {
        return None;
    };
    // The digest only tells renamed routes apart, so it may change with a release.
    let digest = Sha256::digest(format!("{broker} {:?} {}", route.to, route.route.topic));
    let digest = u32::from_be_bytes(digest.first_chunk().copied().unwrap_or_default());
    let reader = StreamReader {
        route: route.route.id.as_str().into(),
        destination: format!("{digest:08x}").into(),
        filters: from.filters.clone(),
    };
    Some((&from.stream, reader))
}

/// What is read there, with the bounds that stand on the route.
fn origin(
    route: &RouteConfig,
    from: &Origin,
    readers: &[(&str, StreamReader)],
    own: GatewayId,
) -> Origin {
    let mut from = from.clone();
    match &mut from {
        Origin::Subject(from) => {
            from.buffer_messages = route.buffer.messages;
            from.buffer_bytes = route.buffer.bytes;
        }
        Origin::Stream(from) => {
            // Clients that share a consumer cannot keep an order.
            from.exclusive = route.flow.ordering != Ordering::None;
            if let Some((stream, reader)) = default_reader(route) {
                // Those of other brokers too, because two brokers may be the same server.
                let others = readers
                    .iter()
                    .filter(|(name, other)| *name == stream && *other != reader);
                from.consumer = ConsumerName::Default(DefaultConsumer {
                    prefix: format!("weida-{own}-").into(),
                    others: others.map(|(_, other)| other.clone()).collect(),
                    reader,
                });
                from.exclusive = true;
            }
            from.in_flight = match route.flow.ordering {
                // One that comes again would stand behind those that came after it.
                Ordering::Total => 1,
                Ordering::PerKey | Ordering::None => {
                    u32::try_from(route.in_flight).unwrap_or(u32::MAX)
                }
            };
        }
        Origin::Bucket { .. } => {}
    }
    from
}
