//! Checked `[[broker]]` tables; what MQTT needs to know is the adapter's own type. `[gateway.md 2.2, 2.5] [mqtt 13.1]`

use std::path::PathBuf;
use std::sync::Arc;

use weida_amqp::amqp10::client::Broker as NodeBroker;
use weida_mqtt::client::Broker as MqttBroker;

use super::{AmqpBroker, NatsBroker, ZmqSocket};

/// One existing broker that we dial.
#[derive(Debug, Clone)]
pub struct Broker {
    /// Unique name: what routes, logs and metrics call it.
    pub name: Arc<str>,
    /// It must have been connected once before the gateway is ready. Default false.
    pub required: bool,
    /// Addresses, login and everything else of the connection.
    pub kind: BrokerKind,
}

/// What speaks to a broker.
#[derive(Debug, Clone)]
pub enum BrokerKind {
    /// An MQTT client.
    Mqtt(Box<MqttBroker>),
    /// A ZeroMQ socket that connects.
    Zmq(Box<ZmqSocket>),
    /// A NATS client.
    Nats(Box<NatsBroker>),
    /// An AMQP 0-9-1 client.
    Amqp091(Box<AmqpBroker>),
    /// An AMQP 1.0 client.
    Amqp10(Box<NodeBroker>),
}

impl Broker {
    /// The certificate that we show there, if any.
    #[must_use]
    pub fn cert_file(&self) -> Option<&PathBuf> {
        match &self.kind {
            BrokerKind::Mqtt(it) => it.tls.cert_file.as_ref(),
            BrokerKind::Nats(it) => it.tls.cert_file.as_ref(),
            BrokerKind::Amqp091(it) => it.client.tls.cert_file.as_ref(),
            BrokerKind::Amqp10(it) => it.tls.cert_file.as_ref(),
            BrokerKind::Zmq(_) => None,
        }
    }

    /// The MQTT client, when it is one.
    #[must_use]
    pub fn mqtt(&self) -> Option<&MqttBroker> {
        match &self.kind {
            BrokerKind::Mqtt(client) => Some(client),
            BrokerKind::Zmq(_)
            | BrokerKind::Nats(_)
            | BrokerKind::Amqp091(_)
            | BrokerKind::Amqp10(_) => None,
        }
    }

    /// The ZeroMQ socket, when it is one.
    #[must_use]
    pub fn zmq(&self) -> Option<&ZmqSocket> {
        match &self.kind {
            BrokerKind::Zmq(socket) => Some(socket),
            BrokerKind::Mqtt(_)
            | BrokerKind::Nats(_)
            | BrokerKind::Amqp091(_)
            | BrokerKind::Amqp10(_) => None,
        }
    }

    /// The NATS client, when it is one.
    #[must_use]
    pub fn nats(&self) -> Option<&NatsBroker> {
        match &self.kind {
            BrokerKind::Nats(client) => Some(client),
            BrokerKind::Mqtt(_)
            | BrokerKind::Zmq(_)
            | BrokerKind::Amqp091(_)
            | BrokerKind::Amqp10(_) => None,
        }
    }

    /// The AMQP 0-9-1 client, when it is one.
    #[must_use]
    pub fn amqp091(&self) -> Option<&AmqpBroker> {
        match &self.kind {
            BrokerKind::Amqp091(client) => Some(client),
            BrokerKind::Mqtt(_)
            | BrokerKind::Zmq(_)
            | BrokerKind::Nats(_)
            | BrokerKind::Amqp10(_) => None,
        }
    }

    /// The AMQP 1.0 client, when it is one.
    #[must_use]
    pub fn amqp10(&self) -> Option<&NodeBroker> {
        match &self.kind {
            BrokerKind::Amqp10(client) => Some(client),
            BrokerKind::Mqtt(_)
            | BrokerKind::Zmq(_)
            | BrokerKind::Nats(_)
            | BrokerKind::Amqp091(_) => None,
        }
    }
}
