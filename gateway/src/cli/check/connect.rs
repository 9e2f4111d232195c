//! `check --connect`: whether every MQTT and AMQP broker and every NATS server lets us in. To an MQTT broker under a ClientID of its own, so that a gateway that
//! runs is not thrown out.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use weida_amqp::amqp10::client as nodes;
use weida_amqp::amqp091 as amqp;
use weida_bridge::{Fabric, FabricError, RouteId, SinkHandle, SourceHandle};
use weida_mqtt::client as mqtt;
use weida_mqtt::codec::ClientId;
use weida_nats::client as nats;
use weida_nats::metrics as nats_metrics;

use super::super::{FAILED, NO_BROKER, OK, run, terminal};
use crate::config::Config;

/// Between two looks at how it goes.
const LOOK: Duration = Duration::from_millis(20);
/// For what is said beside dialling.
const SPARE: Duration = Duration::from_secs(1);

/// One broker that is dialled.
struct Visit {
    name: Arc<str>,
    addresses: Vec<String>,
    connect_timeout: Duration,
    look: Box<dyn Fn() -> Standing + Send>,
}

/// How a broker stands.
enum Standing {
    /// It let us in; what it speaks.
    In(String),
    /// Not yet, after so many attempts, and why.
    Trying(u64, Option<&'static str>),
    /// It never will.
    Refused(Option<&'static str>),
}

/// Connections that run until they are stopped; false when they ended by themselves.
type Running = BoxFuture<'static, bool>;

pub(super) fn run(config: &Config) -> u8 {
    let stop = CancellationToken::new();
    let all = [
        to_mqtt(config, &stop),
        to_amqp(config, &stop),
        to_nodes(config, &stop),
        to_nats(config, &stop),
    ];
    let (mut visits, mut running) = (Vec::new(), Vec::new());
    for dialled in all {
        match dialled {
            Ok((more, runs)) => {
                visits.extend(more);
                running.push(runs);
            }
            Err(code) => return code,
        }
    }
    if visits.is_empty() {
        return terminal::out("no MQTT, AMQP or NATS broker is configured");
    }
    match run::runtime(config) {
        Ok(runtime) => run::to_end(runtime, visit(visits, running, stop)),
        Err(code) => code,
    }
}

async fn visit(visits: Vec<Visit>, running: Vec<Running>, stop: CancellationToken) -> u8 {
    let patience = visits.iter().map(|it| it.connect_timeout).max();
    let deadline = Instant::now() + patience.unwrap_or_default() + SPARE;
    let looks = async {
        let mut code = OK;
        for visit in &visits {
            code = code.max(look(visit, deadline).await);
        }
        stop.cancel();
        code
    };
    let (ended, code) = tokio::join!(join_all(running), looks);
    match ended.into_iter().all(|ended| ended) {
        true => code,
        false => FAILED.max(code),
    }
}

/// Waits until the broker has answered, one way or the other.
async fn look(visit: &Visit, deadline: Instant) -> u8 {
    let name = &visit.name;
    loop {
        let why = match (visit.look)() {
            Standing::In(speaks) => {
                return terminal::out(format!("broker {name}: connected, {speaks}"));
            }
            Standing::Refused(why) => why,
            // Each address, and one of them again in an older version.
            Standing::Trying(failed, why)
                if failed > visit.addresses.len() as u64 || Instant::now() >= deadline =>
            {
                why
            }
            Standing::Trying(..) => {
                sleep(LOOK).await;
                continue;
            }
        };
        let (why, at) = (why.unwrap_or("no response"), visit.addresses.join(", "));
        terminal::fail_with(format!("broker {name}: {why} ({at})"));
        return NO_BROKER;
    }
}

fn shown(addresses: &[impl ToString]) -> Vec<String> {
    addresses.iter().map(ToString::to_string).collect()
}

fn until_stopped<E>(ends: impl Future<Output = Result<(), E>> + Send + 'static) -> Running {
    Box::pin(async move { ends.await.is_ok() })
}

fn to_mqtt(config: &Config, stop: &CancellationToken) -> Result<(Vec<Visit>, Running), u8> {
    let brokers: Vec<_> = config.brokers.iter().filter_map(|it| it.mqtt()).collect();
    let connector = mqtt::ConnectorConfig {
        brokers: brokers.iter().map(|it| visitor(it)).collect(),
        drain_timeout: SPARE,
        ..mqtt::ConnectorConfig::default()
    };
    let connector = mqtt::MqttConnector::new(connector, Arc::new(NoRoutes));
    let connector = connector.map_err(|error| terminal::fail(&error))?;
    let visits = brokers.iter().zip(connector.metrics());
    let visits = visits.map(|(broker, (name, metrics))| Visit {
        name,
        addresses: shown(&broker.addrs),
        connect_timeout: broker.connect_timeout,
        look: Box::new(move || {
            let status = metrics.status();
            let ended = mqtt::Ended::ALL.iter().map(|it| metrics.ended(*it).get());
            match status.state {
                mqtt::BrokerState::Running => {
                    let version = status.version.map_or("?", |it| match it.is_v5() {
                        true => "5",
                        false => "3.1.1",
                    });
                    Standing::In(format!("MQTT {version}"))
                }
                mqtt::BrokerState::Broken => Standing::Refused(status.reason),
                mqtt::BrokerState::Connecting => Standing::Trying(ended.sum(), status.reason),
            }
        }),
    });
    let visits = visits.collect();
    Ok((visits, until_stopped(connector.run(stop.clone()))))
}

/// The broker as it is configured, under another name and without what would leave a trace there.
fn visitor(broker: &mqtt::Broker) -> mqtt::Broker {
    let id = format!("weida-check-{:08x}", rand::random::<u32>());
    mqtt::Broker {
        client_id: ClientId::parse(&id).unwrap_or_else(|_| broker.client_id.clone()),
        clean_start: true,
        session_expiry: Duration::ZERO,
        availability: None,
        connections: 1,
        ..broker.clone()
    }
}

fn to_amqp(config: &Config, stop: &CancellationToken) -> Result<(Vec<Visit>, Running), u8> {
    let brokers = config.brokers.iter().filter_map(|it| it.amqp091());
    let brokers: Vec<_> = brokers.map(|it| &it.client).collect();
    let connector = amqp::ConnectorConfig {
        brokers: brokers.iter().map(|it| (*it).clone()).collect(),
        drain_timeout: SPARE,
        ..amqp::ConnectorConfig::default()
    };
    let connector = amqp::Connector::new(connector, Arc::new(NoRoutes));
    let connector = connector.map_err(|error| terminal::fail(&error))?;
    let visits = brokers.iter().zip(connector.metrics());
    let visits = visits.map(|(broker, (name, metrics))| Visit {
        name,
        addresses: shown(&broker.addrs),
        connect_timeout: broker.connect_timeout,
        look: Box::new(move || amqp_standing(&metrics, "AMQP 0-9-1")),
    });
    let visits = visits.collect();
    Ok((visits, until_stopped(connector.run(stop.clone()))))
}

fn to_nodes(config: &Config, stop: &CancellationToken) -> Result<(Vec<Visit>, Running), u8> {
    let brokers: Vec<_> = config.brokers.iter().filter_map(|it| it.amqp10()).collect();
    let connector = nodes::ConnectorConfig {
        brokers: brokers.iter().map(|it| (*it).clone()).collect(),
        drain_timeout: SPARE,
        ..nodes::ConnectorConfig::default()
    };
    let connector = nodes::Connector::new(connector, Arc::new(NoRoutes));
    let connector = connector.map_err(|error| terminal::fail(&error))?;
    let visits = brokers.iter().zip(connector.metrics());
    let visits = visits.map(|(broker, (name, metrics))| Visit {
        name,
        addresses: shown(&broker.addrs),
        connect_timeout: broker.connect_timeout,
        look: Box::new(move || amqp_standing(&metrics, "AMQP 1.0")),
    });
    let visits = visits.collect();
    Ok((visits, until_stopped(connector.run(stop.clone()))))
}

fn amqp_standing(metrics: &amqp::BrokerMetrics, speaks: &str) -> Standing {
    let status = metrics.status();
    let ended = amqp::Ended::ALL.iter().map(|it| metrics.ended(*it).get());
    match status.state {
        amqp::BrokerState::Running | amqp::BrokerState::Blocked => Standing::In(speaks.to_owned()),
        amqp::BrokerState::Broken => Standing::Refused(status.reason),
        amqp::BrokerState::Connecting => Standing::Trying(ended.sum(), status.reason),
    }
}

fn to_nats(config: &Config, stop: &CancellationToken) -> Result<(Vec<Visit>, Running), u8> {
    let brokers: Vec<_> = config.brokers.iter().filter_map(|it| it.nats()).collect();
    let connector = nats::ConnectorConfig {
        brokers: brokers.iter().map(|it| (*it).clone()).collect(),
        drain_timeout: SPARE,
        ..nats::ConnectorConfig::default()
    };
    let connector = nats::NatsConnector::new(connector, Arc::new(NoRoutes));
    let connector = connector.map_err(|error| terminal::fail(&error))?;
    let visits = brokers.iter().zip(connector.metrics());
    let visits = visits.map(|(broker, (name, metrics))| Visit {
        name,
        addresses: shown(&broker.addrs),
        connect_timeout: broker.connect_timeout,
        look: Box::new(move || {
            let status = metrics.status();
            let ended = nats_metrics::Ended::ALL.iter();
            let ended = ended.map(|it| metrics.ended(*it).get());
            match status.state {
                nats_metrics::BrokerState::Running => {
                    let version = status.version.unwrap_or_default();
                    Standing::In(format!("NATS {version}"))
                }
                nats_metrics::BrokerState::Broken => Standing::Refused(status.reason),
                nats_metrics::BrokerState::Connecting => {
                    Standing::Trying(ended.sum(), status.reason)
                }
            }
        }),
    });
    let visits = visits.collect();
    Ok((visits, until_stopped(connector.run(stop.clone()))))
}

/// Nothing is moved.
#[derive(Debug)]
struct NoRoutes;

impl Fabric for NoRoutes {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, FabricError> {
        Err(FabricError::UnknownRoute)
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, FabricError> {
        Err(FabricError::UnknownRoute)
    }
}
