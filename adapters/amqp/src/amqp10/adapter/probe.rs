//! Verifies the login and each route's address by attaching a link that carries no messages.

use tokio::sync::watch;
use weida_engine::Reason;
use weida_engine::adapter::{ComponentError, ProbeResult};

use super::connector::ConnectorConfig;
use crate::amqp10::client::{BrokerConnection, LinkRequest, Product};
use crate::amqp10::codec::Condition;
use crate::amqp10::config::broker::{Broker, NodeSink, NodeSource, SUBJECT};

/// The name of every link.
const NAME: &str = "check";

impl ConnectorConfig {
    /// Logs in and verifies each route's address.
    pub async fn probe(&self) -> Vec<ProbeResult> {
        let result = match connect(&self.broker).await {
            Ok(connection) => {
                connection.close().await;
                Ok("connected, AMQP 1.0".to_owned())
            }
            Err(error) => Err(error),
        };
        let mut results = vec![ProbeResult {
            route: None,
            result,
        }];
        if results[0].result.is_err() {
            return results;
        }
        for end in &self.sources {
            let link = |address| {
                LinkRequest::reader(
                    NAME,
                    &NodeSource {
                        address,
                        ..end.clone()
                    },
                )
            };
            results.push(ProbeResult {
                route: Some(end.route.name.clone()),
                result: verify(&self.broker, &end.address, end.from.queue.as_deref(), link).await,
            });
        }
        for end in &self.sinks {
            let link = |address| {
                LinkRequest::writer(
                    NAME,
                    &NodeSink {
                        address,
                        ..end.clone()
                    },
                )
            };
            results.push(ProbeResult {
                route: Some(end.route.name.clone()),
                result: verify(&self.broker, &end.address, end.to.queue.as_deref(), link).await,
            });
        }
        results
    }
}

async fn connect(broker: &Broker) -> Result<BrokerConnection, ComponentError> {
    let id = broker.container_id();
    broker
        .connect_any(|url| BrokerConnection::open(broker, id, url, watch::channel(()).1))
        .await
}

/// Returns whether attaching a link may create a missing node at `address`.
fn may_create(product: Product, address: &str) -> bool {
    match product {
        Product::Artemis | Product::ActiveMq => true,
        Product::RabbitMq => address.starts_with("/queue/") || !address.starts_with('/'),
        Product::BrokerJ | Product::Other => false,
    }
}

/// Attaches a link to `address`. This uses a separate connection, because some brokers end the
/// session when they reject a link.
async fn verify(
    broker: &Broker,
    address: &str,
    queue: Option<&str>,
    link: impl FnOnce(Box<str>) -> LinkRequest,
) -> Result<String, ComponentError> {
    if address.contains(SUBJECT) {
        return Ok(format!(
            "not tried: address `{address}`, which depends on the message"
        ));
    }
    let mut connection = connect(broker).await?;
    let address = queue.map_or_else(|| address.into(), |queue| connection.queue_address(queue));
    let product = connection.product();
    if may_create(product, &address) {
        connection.close().await;
        return Ok(format!(
            "not tried: address `{address}`, because the broker would create it"
        ));
    }
    let attached = connection.attach(link(address.clone())).await;
    let is_rabbitmq = product == Product::RabbitMq;
    connection.end_sessions().await;
    connection.close().await;
    let Err(error) = attached else {
        return Ok(format!("address `{address}` exists"));
    };
    let mut reason =
        Reason::from(format!("address `{address}`: {error}")).or_remedy(error.remedy());
    if is_rabbitmq && error.is(Condition::NotFound) {
        reason = reason.with_remedy(
            "Create it at the broker. With `protocol = \"amqp091\"`, `queue` declares a missing \
             queue.",
        );
    } else if is_rabbitmq {
        reason = reason.or_remedy(Some(
            "RabbitMQ 4 has the addresses `/queues/NAME` and `/exchanges/NAME/KEY`. RabbitMQ 3 has \
             `/amq/queue/NAME` and `/exchange/NAME`.",
        ));
    }
    Err(ComponentError::from_reason(&reason))
}
