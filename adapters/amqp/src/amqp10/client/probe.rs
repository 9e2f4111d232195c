//! Verifies the login and each route's address by attaching a link that carries no messages.

use tokio::sync::watch;
use weida_bridge::adapter::{ComponentError, ProbeResult};

use super::config::{Broker, SUBJECT};
use super::connector::ConnectorConfig;
use super::wire::Wire;
use crate::amqp10::codec::{Attach, Condition, Role, Source, Target};

impl ConnectorConfig {
    /// Logs in and verifies each route's address.
    pub async fn probe(&self) -> Vec<ProbeResult> {
        let mut results = Vec::new();
        match connect(&self.broker).await {
            Ok(wire) => wire.close().await,
            Err(error) => {
                let result = Err(error);
                return vec![ProbeResult {
                    route: None,
                    result,
                }];
            }
        }
        let result = Ok("connected, AMQP 1.0".to_owned());
        results.push(ProbeResult {
            route: None,
            result,
        });
        let mut ends = Vec::new();
        for source in &self.sources {
            ends.push((
                &source.route.id,
                &source.address,
                &source.table.queue,
                Role::Receiver,
            ));
        }
        for sink in &self.sinks {
            ends.push((
                &sink.route.id,
                &sink.address,
                &sink.table.queue,
                Role::Sender,
            ));
        }
        for (id, address, queue, role) in ends {
            results.push(ProbeResult {
                route: Some(id.clone()),
                result: verify(&self.broker, address, queue.as_deref(), role).await,
            });
        }
        results
    }
}

async fn connect(broker: &Broker) -> Result<Wire, ComponentError> {
    broker
        .connect_any(|url| Wire::open(broker, url, watch::channel(()).1))
        .await
}

/// Uses a connection of its own, because some brokers end the session over a rejected link.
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
    let mut wire = connect(broker).await?;
    let address = queue.map_or_else(|| address.into(), |queue| wire.queue_address(queue));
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
    let (attached, is_rabbitmq) = (wire.attach(attach, 0).await, wire.is_rabbitmq());
    wire.leave().await;
    wire.close().await;
    let Err(fault) = attached else {
        return Ok(format!("address `{address}` exists"));
    };
    let help = if fault.is(Condition::UnauthorizedAccess) {
        "grant the user access to this address at the broker"
    } else if is_rabbitmq && fault.is(Condition::NotFound) {
        "create it at the broker; with `protocol = \"amqp091\"`, `queue` declares a missing queue"
    } else if is_rabbitmq {
        "RabbitMQ 4 has the addresses `/queues/NAME` and `/exchanges/NAME/KEY`; RabbitMQ 3 has \
         `/amq/queue/NAME` and `/exchange/NAME`"
    } else {
        "create it at the broker, or correct the address"
    };
    Err(ComponentError::new(format!("address `{address}`: {fault}")).with_help(help))
}
