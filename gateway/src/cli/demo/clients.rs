//! One interface for the demo's senders and one for its receivers, whatever the protocol.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weida::{Pusher, Runtime, RuntimeConfig, Subscriber, TransferMeta, Trust};
use weida_zmq::{Context, SubSocket};

use super::{Message, amqp, mqtt, nats};

/// The largest payload that the weida receiver reads: the message size limit of the generated
/// configuration.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;

/// A client connection error.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientError {
    #[error(transparent)]
    Mqtt(#[from] mqtt::Error),
    #[error(transparent)]
    Amqp(#[from] amqp::Error),
    #[error(transparent)]
    Zmq(#[from] weida_zmq::Error),
    #[error(transparent)]
    Weida(#[from] weida::Error),
    #[error("NATS server {0}: {1}")]
    Nats(SocketAddr, io::Error),
    #[error("timed out waiting for a message")]
    Timeout,
}

/// The endpoint that a flow sends its messages to.
pub(super) enum Sender {
    Mqtt(SocketAddr),
    /// The AMQP listener and the link's target address.
    Amqp(SocketAddr, &'static str),
    Weida(String),
}

/// A connected [`Sender`].
pub(super) enum Connection {
    Mqtt(mqtt::Client),
    Amqp(amqp::Link),
    Weida { pusher: Pusher, _runtime: Runtime },
}

impl Sender {
    pub(super) const fn protocol(&self) -> &'static str {
        match self {
            Self::Mqtt(_) => "MQTT",
            Self::Amqp(..) => "AMQP 1.0",
            Self::Weida(_) => "weida",
        }
    }

    pub(super) async fn connect(&self, route: &str) -> Result<Connection, ClientError> {
        let id = format!("demo-{route}-sender");
        Ok(match self {
            Self::Mqtt(server) => Connection::Mqtt(mqtt::Client::connect(*server, &id).await?),
            Self::Amqp(server, address) => {
                Connection::Amqp(amqp::Link::sender(*server, &id, address).await?)
            }
            Self::Weida(url) => {
                let runtime = Runtime::new(RuntimeConfig::default())?;
                let pusher = runtime.pusher(Trust::by_address());
                pusher.connect(url).await?;
                Connection::Weida {
                    pusher,
                    _runtime: runtime,
                }
            }
        })
    }
}

impl Connection {
    pub(super) async fn send(&mut self, topic: &str, payload: &str) -> Result<(), ClientError> {
        match self {
            Self::Mqtt(client) => client.publish(topic, payload).await?,
            Self::Amqp(link) => link.send(topic, payload).await?,
            Self::Weida { pusher, .. } => {
                let meta = TransferMeta::default().with_topic(topic);
                pusher.send_with(meta, payload.as_bytes()).await?;
            }
        }
        Ok(())
    }

    /// Waits for `duration` while keeping the connection alive.
    pub(super) async fn idle(&mut self, duration: Duration) -> Result<(), ClientError> {
        match self {
            Self::Mqtt(client) => {
                if let Ok(Err(error)) = timeout(duration, client.keep_alive()).await {
                    return Err(error.into());
                }
            }
            Self::Amqp(link) => {
                if let Ok(Err(error)) = timeout(duration, link.keep_alive()).await {
                    return Err(error.into());
                }
            }
            // The weida runtime sends keep-alives in the background.
            Self::Weida { .. } => sleep(duration).await,
        }
        Ok(())
    }
}

/// The endpoint that a flow receives its messages from.
pub(super) enum Receiver {
    /// The MQTT listener and the topic filter to subscribe to.
    Mqtt(SocketAddr, &'static str),
    /// The NATS server and the subject to subscribe to.
    Nats(SocketAddr, &'static str),
    Zmq(SocketAddr),
    Weida(String),
}

/// A connected [`Receiver`].
pub(super) enum Subscription {
    Mqtt(mqtt::Client),
    Nats(SocketAddr, nats::Subscriber),
    Zmq {
        socket: SubSocket,
        _context: Context,
    },
    Weida {
        subscriber: Subscriber,
        _runtime: Runtime,
    },
}

impl Receiver {
    pub(super) const fn protocol(&self) -> &'static str {
        match self {
            Self::Mqtt(..) => "MQTT",
            Self::Nats(..) => "NATS",
            Self::Zmq(_) => "ZeroMQ",
            Self::Weida(_) => "weida",
        }
    }

    pub(super) async fn subscribe(&self, route: &str) -> Result<Subscription, ClientError> {
        let id = format!("demo-{route}-receiver");
        Ok(match self {
            Self::Mqtt(server, filter) => {
                let mut client = mqtt::Client::connect(*server, &id).await?;
                client.subscribe(filter).await?;
                Subscription::Mqtt(client)
            }
            Self::Nats(server, subject) => {
                let subscriber = nats::Subscriber::connect(*server, subject).await;
                let subscriber = subscriber.map_err(|error| ClientError::Nats(*server, error))?;
                Subscription::Nats(*server, subscriber)
            }
            Self::Zmq(server) => {
                let context = Context::new();
                let socket = SubSocket::new(&context)?;
                socket.subscribe("")?;
                socket.connect(format!("tcp://{server}"))?;
                Subscription::Zmq {
                    socket,
                    _context: context,
                }
            }
            Self::Weida(url) => {
                let runtime = Runtime::new(RuntimeConfig::default())?;
                let subscriber = runtime.subscriber(Trust::by_address());
                subscriber.subscribe("").await?;
                subscriber.connect(url).await?;
                Subscription::Weida {
                    subscriber,
                    _runtime: runtime,
                }
            }
        })
    }
}

impl Subscription {
    pub(super) async fn recv(&mut self) -> Result<Message, ClientError> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(match self {
            Self::Mqtt(client) => client.recv().await?,
            Self::Nats(server, subscriber) => {
                let message = subscriber.recv().await;
                message.map_err(|error| ClientError::Nats(*server, error))?
            }
            Self::Zmq { socket, .. } => {
                let message = socket.recv().await?;
                let mut frames = message.frames().iter().map(|frame| text(frame));
                Message {
                    topic: frames.next().unwrap_or_default(),
                    payload: frames.next().unwrap_or_default(),
                }
            }
            Self::Weida { subscriber, .. } => {
                let transfer = subscriber.recv().await?;
                Message {
                    topic: transfer.meta().topic.clone().unwrap_or_default(),
                    payload: text(&transfer.collect(MAX_PAYLOAD_BYTES).await?),
                }
            }
        })
    }
}
