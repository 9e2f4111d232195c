//! Verifies the login and each route's queue or exchange, without changing anything.

use weida_engine::Reason;
use weida_engine::adapter::{ComponentError, ProbeResult};

use super::connector::ConnectorConfig;
use crate::amqp091::client::topology::{BrokerObject, Topology};
use crate::amqp091::client::{ClientError, Connection, Pace, open};
use crate::amqp091::config::ORIGINAL_EXCHANGE;
use crate::amqp091::endpoints::QueueSource;

impl ConnectorConfig {
    /// Logs in and verifies each route's queue and exchange, without changing anything.
    pub async fn probe(&self) -> Vec<ProbeResult> {
        let broker = &self.broker;
        let connection = broker
            .connect_any(|url| open(broker, url, "check", Pace::Normal))
            .await;
        let result = connection.as_ref().map(|_| "connected, AMQP 0-9-1".into());
        let mut results = vec![ProbeResult {
            route: None,
            result: result.map_err(Clone::clone),
        }];
        let Ok(connection) = connection else {
            return results;
        };
        let mut objects = Vec::new();
        for source in &self.sources {
            let route_name = &source.route.name;
            let topology = &source.topology;
            let binding = topology.declared().and_then(|all| all.bindings.first());
            objects.extend(binding.map(|binding| {
                (
                    route_name,
                    topology,
                    BrokerObject::Exchange(&binding.exchange),
                )
            }));
            objects.push((route_name, topology, BrokerObject::Queue(&source.queue)));
        }
        for sink in &self.sinks {
            let route_name = &sink.route.name;
            let topology = &sink.topology;
            let key = &sink.route.topic;
            if !sink.exchange.is_empty() {
                objects.push((route_name, topology, BrokerObject::Exchange(&sink.exchange)));
                let queue = topology.declared().and_then(|all| all.queues.first());
                objects.extend(
                    queue.map(|queue| (route_name, topology, BrokerObject::Queue(&queue.name))),
                );
            } else if key.is_static() {
                objects.push((route_name, topology, BrokerObject::Queue(key.as_str())));
            }
        }
        objects.retain(|(.., object)| {
            !matches!(
                object,
                BrokerObject::Queue("") | BrokerObject::Exchange(ORIGINAL_EXCHANGE)
            )
        });
        for (route_name, topology, object) in objects {
            let is_source = |source: &QueueSource| {
                source.route.name == *route_name && object == BrokerObject::Queue(&source.queue)
            };
            let is_source = self.sources.iter().any(is_source);
            results.push(ProbeResult {
                route: Some(route_name.clone()),
                result: verify(&connection, topology, object, is_source).await,
            });
        }
        connection.close().await;
        results
    }
}

async fn verify(
    connection: &Connection,
    topology: &Topology,
    object: BrokerObject<'_>,
    is_source: bool,
) -> Result<String, ComponentError> {
    let is_unbound_source = is_source
        && matches!(topology, Topology::IfMissing(declared) if declared.bindings.is_empty());
    // The owner may then be this route in a running gateway.
    let declares_exclusive = (topology.declared())
        .is_some_and(|declared| declared.queues.iter().any(|queue| queue.exclusive));
    let Err(error) = object.check(connection).await else {
        return Ok(format!("{object} exists"));
    };
    match error {
        // The gateway would declare the queue, but no binding would route messages to it. The name
        // is usually a typo.
        ClientError::Exception { code: 404, .. } if is_unbound_source => {
            let help = "correct its name, or add `declare = {}` to `from` to read a new queue";
            Err(ComponentError::new(format!("{object} does not exist")).with_help(help))
        }
        ClientError::Exception { code: 404, .. } if topology.declares(object) => Ok(format!(
            "{object} does not exist yet; the gateway declares it, for which the login needs the \
             configure permission"
        )),
        ClientError::Exception { code: 404, .. } => {
            let help = match object {
                BrokerObject::Queue(_) => {
                    format!("create {object} at the broker, or correct its name")
                }
                BrokerObject::Exchange(_) => format!(
                    "create {object} at the broker, or use `exchange = \"amq.topic\"`, which \
                     always exists"
                ),
            };
            Err(ComponentError::new(format!("{object} does not exist")).with_help(help))
        }
        ClientError::Exception { code: 405, .. } if is_source && !declares_exclusive => {
            let message = format!("{object} is exclusive to another connection");
            let help = "read another queue, or have its owner declare it without `exclusive`";
            Err(ComponentError::new(message).with_help(help))
        }
        ClientError::Exception { code: 405, .. } => Ok(format!(
            "{object} exists, and is exclusive to another connection"
        )),
        _ => {
            let reason = Reason::from(format!("{object}: {error}"));
            Err(ComponentError::from_reason(
                &reason.or_remedy(error.remedy()),
            ))
        }
    }
}
