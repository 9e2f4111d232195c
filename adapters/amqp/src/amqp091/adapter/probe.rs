//! Verifies the login and each route's queue or exchange, without changing anything.

use weida_engine::Reason;
use weida_engine::adapter::{ComponentError, ProbeResult};

use super::connector::ConnectorConfig;
use crate::amqp091::client::topology::{BrokerObject, SINGLE_ACTIVE_CONSUMER, Topology};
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
            let is_source = |source: &&QueueSource| {
                source.route.name == *route_name && object == BrokerObject::Queue(&source.queue)
            };
            let source = self.sources.iter().find(is_source);
            results.push(ProbeResult {
                route: Some(route_name.clone()),
                result: verify(&connection, topology, object, source).await,
            });
        }
        connection.close().await;
        results
    }
}

/// Verifies one object. `source` is the route that consumes it.
async fn verify(
    connection: &Connection,
    topology: &Topology,
    object: BrokerObject<'_>,
    source: Option<&QueueSource>,
) -> Result<String, ComponentError> {
    if let Err(error) = object.check(connection).await {
        return explain(&error, topology, object, source.is_some());
    }
    let mut topology = topology.clone();
    let mut prefers_single_consumer = source.is_some_and(|source| source.prefers_single_consumer);
    loop {
        match topology.check_properties(connection, object).await {
            Ok(()) => return Ok(format!("{object} exists")),
            // The route omits these two arguments if the queue exists without them.
            Err(ClientError::Exception { text, .. })
                if prefers_single_consumer && text.contains(SINGLE_ACTIVE_CONSUMER) =>
            {
                prefers_single_consumer = false;
                topology.remove_queue_argument(SINGLE_ACTIVE_CONSUMER);
            }
            Err(error) if topology.omit_refused_type(&error) => {}
            Err(error) => return Err(failure(&error, object)),
        }
    }
}

fn failure(error: &ClientError, object: BrokerObject<'_>) -> ComponentError {
    let reason = Reason::from(format!("{object}: {error}"));
    ComponentError::from_reason(&reason.or_remedy(error.remedy()))
}

/// Returns what the failure of a passive declaration means for the route.
fn explain(
    error: &ClientError,
    topology: &Topology,
    object: BrokerObject<'_>,
    is_source: bool,
) -> Result<String, ComponentError> {
    let is_unbound_source = is_source
        && matches!(topology, Topology::IfMissing(declared) if declared.bindings.is_empty());
    // The owner may then be this route in a running gateway.
    let declares_exclusive = (topology.declared())
        .is_some_and(|declared| declared.queues.iter().any(|queue| queue.exclusive));
    let uses_default_exchange = !is_source
        && matches!(object, BrokerObject::Queue(_))
        && !topology.has_bindings()
        && !matches!(topology, Topology::Declare(_));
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
        // Since RabbitMQ 4.2.6, a passive declaration needs a permission on the queue. Publishing
        // to it needs one on the default exchange only.
        ClientError::Exception { code: 403, .. } if uses_default_exchange => Ok(format!(
            "not tried: {object}, because the login has no permission on it"
        )),
        _ => Err(failure(error, object)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_publisher_to_a_queue_needs_no_permission_on_it() {
        let text = "ACCESS_REFUSED".into();
        let refused = ClientError::Exception { code: 403, text };
        let passes =
            |object, is_source| explain(&refused, &Topology::Passive, object, is_source).is_ok();
        assert!(passes(BrokerObject::Queue("q"), false));
        assert!(!passes(BrokerObject::Queue("q"), true));
        assert!(!passes(BrokerObject::Exchange("x"), false));
    }
}
