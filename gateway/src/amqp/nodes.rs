//! Existing AMQP 1.0 brokers: the checked configuration in the client's words, and the life of each.

use std::sync::Arc;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::error;
use weida_amqp::amqp10::client::{Connector, ConnectorConfig, NodeSink, NodeSource};
use weida_bridge::{Fabric, GatewayId};

use super::{default_topic, sample, view};
use crate::config::Config;
use crate::config::valid::{DeadLetterTo, ForeignEnd, NODES, NodeEnd, RouteConfig};
use crate::drain::drain_of_adapters;
use crate::logging::line;
use crate::place::{Made, Plan, Run};
use crate::state::BrokerView;

/// Every 1.0 broker of a configuration.
pub(super) fn plans(config: &Config, own: GatewayId) -> impl Iterator<Item = Plan> {
    let mut all = connector(config);
    for broker in &mut all.brokers {
        // Two gateways with the same container ID would take over each other's links.
        if broker.container_id_is_default {
            broker.container_id = format!("{}-{own}", broker.container_id).into();
        }
    }
    let brokers = config.brokers.iter().filter(|it| it.amqp10().is_some());
    brokers.map(move |broker| {
        let mut one = all.clone();
        one.brokers.retain(|it| *it.name == *broker.name);
        one.sources.retain(|it| *it.broker == *broker.name);
        one.sinks.retain(|it| *it.broker == *broker.name);
        Plan {
            key: (NODES, Arc::clone(&broker.name)),
            told: format!("{one:?}"),
            dialled: Some(broker.required),
            at: Vec::new(),
            make: Box::new(move |seam| dials(one, seam)),
            in_place: None,
        }
    })
}

fn dials(config: ConnectorConfig, seam: Arc<dyn Fabric>) -> Result<Made, String> {
    let connector = Connector::new(config, seam).map_err(|refused| line(&refused))?;
    let Some((name, metrics)) = connector.metrics().pop() else {
        return Err("internal error: broker missing from the adapter configuration".to_owned());
    };
    let (counted, of) = (Arc::clone(&metrics), Arc::clone(&name));
    let reconnect = Arc::new(connector.reconnect());
    let run: Run = Box::new(move |stop: CancellationToken| {
        Box::pin(async move {
            if let Err(error) = connector.run(stop).await {
                error!(code = "AMQ003", err = %line(&error), "AMQP 1.0 connector stopped unexpectedly");
            }
        })
    });
    Ok(Made {
        view: Some(Arc::new(move |required| BrokerView {
            protocol: "amqp10",
            ..view(&name, &metrics, required)
        })),
        samples: Arc::new(move || {
            let samples = counted.snapshot(&of, Instant::now());
            samples.into_iter().map(sample).collect()
        }),
        reconnect: Some(reconnect),
        reload: None,
        files: None,
        open: Box::new(move |_| Box::pin(async move { Ok(run) })),
    })
}

/// The brokers with their routes.
pub(super) fn connector(config: &Config) -> ConnectorConfig {
    let (mut sources, mut sinks) = (Vec::new(), Vec::new());
    for route in &config.routes {
        if let Some(ForeignEnd::Node(end)) = route.from.foreign() {
            sources.push(source(route, end));
        }
        if let Some(ForeignEnd::Node(end)) = route.to.foreign() {
            sinks.push(sink(route, end));
        }
    }
    let clients = config.brokers.iter().filter_map(|it| it.amqp10());
    ConnectorConfig {
        brokers: clients.cloned().collect(),
        sources,
        sinks,
        drain_timeout: drain_of_adapters(&config.gateway),
    }
}

fn source(route: &RouteConfig, end: &NodeEnd) -> NodeSource {
    NodeSource {
        credit: end.credit,
        settles_second: end.settles_second,
        stops_at_oversize: route.dead_letter.to == DeadLetterTo::Stop,
        default_topic: default_topic(route, &end.address),
        text_body: end.text_body,
        drop_meta: route.transform.drop_meta.clone(),
        ..NodeSource::new(route.source_route(), &end.broker, &end.address)
    }
}

fn sink(route: &RouteConfig, end: &NodeEnd) -> NodeSink {
    NodeSink {
        durable: end.durable,
        stored: end.stores,
        reply: end.reply,
        ..NodeSink::new(route.sink_route(), &end.broker, &end.address)
    }
}
