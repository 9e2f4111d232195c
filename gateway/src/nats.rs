//! The NATS servers of the process: the checked configuration in the connector's own words, and its life.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::error;
use weida_bridge::Fabric;
use weida_bridge::metrics as names;
use weida_nats::client::{BrokerSink, BrokerSource, ConnectorConfig, NatsConnector, Origin};
use weida_nats::metrics::{BrokerMetrics, BrokerState, Kind, Sample};

use crate::config::Config;
use crate::config::valid::{ForeignEnd, NatsEnd, NatsPlace, Ordering, RouteConfig};
use crate::drain::drain_of_adapters;
use crate::logging::line;
use crate::place::{Made, Plan, Run};
use crate::state::{AdapterSample, BrokerView, Value};

/// Every NATS server of a configuration.
pub(crate) fn plans(config: &Config) -> Vec<Plan> {
    let all = translate(config);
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
    match translate(config).check() {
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

fn translate(config: &Config) -> ConnectorConfig {
    let (mut sources, mut sinks) = (Vec::new(), Vec::new());
    for route in &config.routes {
        if let Some(ForeignEnd::Nats(NatsEnd {
            broker,
            place: NatsPlace::From(from),
            ..
        })) = route.from.foreign()
        {
            sources.push(BrokerSource {
                route: route.route.clone(),
                broker: (**broker).into(),
                from: origin(route, from),
            });
        }
        if let Some(ForeignEnd::Nats(end)) = route.to.foreign()
            && let NatsPlace::To(to) = &end.place
        {
            sinks.push(BrokerSink {
                allow_headers: end.allow_headers.clone(),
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

/// What is read there, with the bounds that stand on the route.
fn origin(route: &RouteConfig, from: &Origin) -> Origin {
    let mut from = from.clone();
    match &mut from {
        Origin::Subject(from) => {
            from.buffer_messages = route.buffer.messages;
            from.buffer_bytes = route.buffer.bytes;
        }
        Origin::Stream(from) => {
            // Clients that share a consumer cannot keep an order.
            from.exclusive = route.flow.ordering != Ordering::None;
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
