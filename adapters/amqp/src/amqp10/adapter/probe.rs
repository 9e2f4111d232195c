//! Verifies the login and each route's address by attaching a link that carries no messages.

use tokio::sync::watch;
use weida_bridge::adapter::{ComponentError, ProbeResult};

use super::connector::ConnectorConfig;
use crate::amqp10::client::connection::{BrokerConnection, ClientError};
use crate::amqp10::codec::{Attach, Condition, Role, Source, Target};
use crate::amqp10::config::broker::{Broker, SUBJECT};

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
        let mut endpoints = Vec::new();
        for end in &self.sources {
            endpoints.push((&end.route, &end.address, &end.from.queue, Role::Receiver));
        }
        for end in &self.sinks {
            endpoints.push((&end.route, &end.address, &end.to.queue, Role::Sender));
        }
        for (route, address, queue, role) in endpoints {
            results.push(ProbeResult {
                route: Some(route.id.clone()),
                result: verify(&self.broker, address, queue.as_deref(), role).await,
            });
        }
        results
    }
}

async fn connect(broker: &Broker) -> Result<BrokerConnection, ComponentError> {
    broker
        .connect_any(|url| BrokerConnection::open(broker, url, watch::channel(()).1))
        .await
}

/// Attaches a link to `address`. This uses a separate connection, because some brokers end the
/// session when they reject a link.
async fn verify(
    broker: &Broker,
    address: &str,
    queue: Option<&str>,
    role: Role,
) -> Result<String, ComponentError> {
    if address.contains(SUBJECT) {
        return Ok(format!(
            "address `{address}` depends on the message and was not checked"
        ));
    }
    let mut connection = connect(broker).await?;
    let address = queue.map_or_else(|| address.into(), |queue| connection.queue_address(queue));
    let (source, target) = match role {
        Role::Receiver => (&*address, "check"),
        Role::Sender => ("check", &*address),
    };
    let attach = Attach {
        source: Some(Source {
            address: Some(source.into()),
            ..Source::default()
        }),
        target: Some(Target::node(Some(target))),
        ..Attach::new("check", 0, role)
    };
    let (attached, is_rabbitmq) = (
        connection.attach(attach, queue.is_some()).await,
        connection.is_rabbitmq(),
    );
    connection.end_sessions().await;
    connection.close().await;
    let Err(error) = attached else {
        return Ok(format!("address `{address}` exists"));
    };
    let help = if matches!(error, ClientError::NotAQueue(_)) {
        "create a queue of this name at the broker, or write `address` to use the topic"
    } else if error.is(Condition::UnauthorizedAccess) {
        "grant the user access to this address at the broker"
    } else if is_rabbitmq && error.is(Condition::NotFound) {
        "create it at the broker; with `protocol = \"amqp091\"`, `queue` declares a missing queue"
    } else if is_rabbitmq {
        "RabbitMQ 4 has the addresses `/queues/NAME` and `/exchanges/NAME/KEY`; RabbitMQ 3 has \
         `/amq/queue/NAME` and `/exchange/NAME`"
    } else {
        "create it at the broker, or correct the address"
    };
    Err(ComponentError::new(format!("address `{address}`: {error}")).with_help(help))
}
