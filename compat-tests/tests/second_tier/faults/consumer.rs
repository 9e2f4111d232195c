//! The consumers of the fault tests, one per protocol. They record each message before they
//! acknowledge it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fe2o3_amqp::types::messaging::Data;
use fe2o3_amqp::{Receiver, Session};
use futures_util::StreamExt;
use lapin::options::{BasicAckOptions, BasicConsumeOptions};
use lapin::types::FieldTable;
use rumqttc::v5::mqttbytes::QoS;
use rumqttc::v5::mqttbytes::v5::PublishProperties;
use rumqttc::v5::{AsyncClient, Event, Incoming};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weida::{ConsumerOptions, IncomingTransfer, Runtime, RuntimeConfig, ServerTls};
use weida_compat_tests::peers::postgres::Psql;
use weida_zmq::{PullSocket, Security, SocketOptions, SubSocket};

use crate::faults::TestResult;
use crate::faults::flow::Flows;
use crate::faults::producer::{
    amqp10_connection, mqtt_options, nats_client, weida_client, with_channel,
};

#[derive(Debug, Clone)]
pub(crate) enum Consumer {
    /// An MQTT 5 client with a clean session and one filter. It echoes requests.
    Mqtt(SocketAddr, &'static str),
    /// An MQTT 5 client with a persistent session and one filter.
    MqttSession(SocketAddr, &'static str),
    /// A NATS client that reads a stream, and the number of messages that it has read.
    Stream(SocketAddr, &'static str, Arc<AtomicU64>),
    /// A NATS client that subscribes to a subject.
    Subject(SocketAddr, &'static str),
    /// An AMQP 0-9-1 client that reads a queue.
    Queue(SocketAddr, &'static str),
    /// An AMQP 1.0 client that receives from an address.
    Link(SocketAddr, String),
    /// A weida peer that binds a path and reports every level that the sender requests.
    Pull(SocketAddr, ServerTls, &'static str),
    /// A weida peer that subscribes at a URL.
    Subscribe(String),
    /// A weida peer that consumes the queue at a URL.
    WeidaQueue(String),
    /// A ZeroMQ SUB socket that connects and subscribes to a prefix.
    Zmq(SocketAddr, Security, &'static str),
    /// A ZeroMQ PULL socket that binds.
    ZmqPull(SocketAddr),
    /// A Kafka client that reads a topic.
    Kafka(weida_compat_tests::peers::kafka::Client, &'static str),
    /// A reader of a PostgreSQL table, and the ID of the last row that it has read.
    Table(Psql, &'static str, Arc<AtomicU64>),
    /// An HTTP server.
    Http(SocketAddr),
    /// An HTTP server that answers with the body of the request, and records nothing.
    Echo(SocketAddr),
}

impl Consumer {
    /// See [`Producer::connects_over_quic`](crate::faults::producer::Producer::connects_over_quic).
    pub(crate) const fn connects_over_quic(&self) -> bool {
        matches!(self, Self::Subscribe(_) | Self::WeidaQueue(_))
    }

    /// Connects and receives until the connection fails or `stop` is cancelled.
    pub(crate) async fn run(&self, flows: &Flows, stop: &CancellationToken) -> TestResult {
        let receive = async {
            match self {
                Self::Mqtt(broker, filter) => mqtt(*broker, filter, false, flows).await,
                Self::MqttSession(broker, filter) => mqtt(*broker, filter, true, flows).await,
                Self::Stream(server, name, read) => stream(*server, name, read, flows).await,
                Self::Subject(server, filter) => subject(*server, filter, flows).await,
                Self::Queue(broker, name) => {
                    with_channel(*broker, |channel| queue(channel, name, flows)).await
                }
                Self::Link(listener, address) => link(*listener, address, flows).await,
                Self::Pull(address, tls, path) => pull(*address, tls, path, flows, stop).await,
                Self::Http(address) => crate::faults::http::serve(*address, flows).await,
                Self::Echo(address) => crate::faults::http::echo(*address).await,
                Self::Kafka(client, topic) => {
                    crate::faults::kafka::consume(client, topic, flows).await
                }
                Self::Table(psql, table, last) => {
                    crate::faults::postgres::consume(psql, table, last, flows).await
                }
                Self::Subscribe(url) => subscribe(url, flows).await,
                Self::WeidaQueue(url) => weida_queue(url, flows).await,
                Self::ZmqPull(address) => zmq_pull(*address, flows).await,
                Self::Zmq(address, security, prefix) => {
                    zmq(*address, security, prefix, flows).await
                }
            }
        };
        let receive = Box::pin(receive);
        match self {
            // This consumer closes its connections itself. The others are dropped.
            Self::Pull(..) => receive.await,
            _ => stop.run_until_cancelled(receive).await.unwrap_or(Ok(())),
        }
    }
}

async fn mqtt(broker: SocketAddr, filter: &str, persistent: bool, flows: &Flows) -> TestResult {
    let id = format!("reader-{}", filter.replace(['/', '#'], ""));
    let mut options = mqtt_options(&id, broker);
    options.set_manual_acks(true).set_clean_start(!persistent);
    options.set_session_expiry_interval(persistent.then_some(3600));
    let (client, mut events) = AsyncClient::new(options, usize::from(u16::MAX));
    loop {
        match events.poll().await? {
            Event::Incoming(Incoming::ConnAck(ack)) if !ack.session_present => {
                client.try_subscribe(filter, QoS::AtLeastOnce)?;
            }
            Event::Incoming(Incoming::Publish(publish)) => {
                let request = publish.properties.clone().unwrap_or_default();
                if let Some(topic) = request.response_topic {
                    let properties = PublishProperties {
                        correlation_data: request.correlation_data,
                        ..PublishProperties::default()
                    };
                    let qos = QoS::AtMostOnce;
                    let payload = publish.payload.clone();
                    client.try_publish_with_properties(topic, qos, false, payload, properties)?;
                } else {
                    flows.record_arrival(&publish.payload);
                }
                client.try_ack(&publish)?;
            }
            _ => {}
        }
    }
}

/// Sends a request to the JetStream API.
pub(crate) async fn jetstream(client: &async_nats::Client, api: &str, body: Value) -> TestResult {
    let reply = client.request(format!("$JS.API.{api}"), body.to_string().into());
    let reply: Value = serde_json::from_slice(&reply.await?.payload)?;
    match reply.get("error") {
        Some(error) => Err(format!("{api}: {error}").into()),
        None => Ok(()),
    }
}

async fn stream(server: SocketAddr, name: &str, read: &AtomicU64, flows: &Flows) -> TestResult {
    let (client, lost) = nats_client(server).await?;
    let inbox = client.new_inbox();
    let mut messages = client.subscribe(inbox.clone()).await?;
    let config = json!({
        "deliver_subject": inbox,
        "ack_policy": "none",
        "deliver_policy": "by_start_sequence",
        "opt_start_seq": read.load(Ordering::Relaxed) + 1,
    });
    let request = json!({ "stream_name": name, "config": config });
    let receive = async {
        jetstream(&client, &format!("CONSUMER.CREATE.{name}"), request).await?;
        while let Some(message) = messages.next().await {
            flows.record_arrival(&message.payload);
            read.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };
    lost.run_until_cancelled(receive).await.unwrap_or(Ok(()))
}

async fn subject(server: SocketAddr, filter: &'static str, flows: &Flows) -> TestResult {
    let client = async_nats::connect(server.to_string()).await?;
    let mut messages = client.subscribe(filter).await?;
    while let Some(message) = messages.next().await {
        flows.record_arrival(&message.payload);
    }
    Ok(())
}

async fn queue(channel: lapin::Channel, name: &str, flows: &Flows) -> TestResult {
    let options = BasicConsumeOptions::default();
    let arguments = FieldTable::default();
    let consumer = channel.basic_consume(name.into(), "".into(), options, arguments);
    let mut deliveries = consumer.await?;
    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery?;
        flows.record_arrival(&delivery.data);
        delivery.acker.ack(BasicAckOptions::default()).await?;
    }
    Ok(())
}

async fn link(listener: SocketAddr, address: &str, flows: &Flows) -> TestResult {
    let mut connection = amqp10_connection(listener, false).await?;
    let mut session = Session::begin(&mut connection).await?;
    let mut receiver = Box::pin(Receiver::attach(&mut session, "receiver", address)).await?;
    loop {
        let delivery = receiver.recv::<Data>().await?;
        flows.record_arrival(&delivery.body().0);
        receiver.accept(&delivery).await?;
    }
}

async fn pull(
    address: SocketAddr,
    tls: &ServerTls,
    path: &str,
    flows: &Flows,
    stop: &CancellationToken,
) -> TestResult {
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let listener = runtime.listener();
    let puller = listener.puller(path)?;
    let _binding = listener.bind_quic(address, tls.clone()).await?;
    // Transfers are read concurrently, because that of a killed gateway stays open until the idle
    // timeout. The tasks must outlive the connections: dropping an unread transfer rejects it.
    let mut transfers = JoinSet::new();
    let receive = async {
        while let Ok(transfer) = puller.recv().await {
            transfers.spawn(report_arrival(transfer, flows.clone()));
            while transfers.try_join_next().is_some() {}
        }
    };
    stop.run_until_cancelled(receive).await;
    runtime.close_now().await;
    Ok(())
}

async fn report_arrival(transfer: IncomingTransfer, flows: Flows) -> TestResult {
    let reporter = transfer.reporter();
    let payload = transfer.collect(2 << 20).await?;
    flows.record_arrival(&payload);
    if let Some(mut reporter) = reporter {
        for level in reporter.levels().to_vec() {
            reporter.report(level, payload.len() as u64).await?;
        }
        reporter.finish().await?;
    }
    Ok(())
}

async fn subscribe(url: &str, flows: &Flows) -> TestResult {
    let (runtime, tls) = weida_client()?;
    let subscriber = runtime.subscriber(tls);
    subscriber.subscribe("#").await?;
    subscriber.connect(url).await?;
    loop {
        flows.record_arrival(&subscriber.recv().await?.collect(2 << 20).await?);
    }
}

async fn weida_queue(url: &str, flows: &Flows) -> TestResult {
    let (runtime, tls) = weida_client()?;
    let consumer = runtime.queue_consumer(tls, ConsumerOptions::default());
    consumer.connect(url).await?;
    loop {
        let message = consumer.recv().await?;
        flows.record_arrival(message.payload());
        message.ack_pipelined();
    }
}

async fn zmq_pull(address: SocketAddr, flows: &Flows) -> TestResult {
    let socket = PullSocket::new(&weida_zmq::Context::new())?;
    socket.bind(format!("tcp://{address}"))?;
    loop {
        flows.record_arrival(socket.recv().await?.frames().last().unwrap());
    }
}

async fn zmq(
    address: SocketAddr,
    security: &Security,
    prefix: &'static str,
    flows: &Flows,
) -> TestResult {
    let mut options = SocketOptions::default();
    options.security = security.clone();
    let socket = SubSocket::with_options(&weida_zmq::Context::new(), options)?;
    socket.subscribe(prefix)?;
    socket.connect(format!("tcp://{address}"))?;
    loop {
        flows.record_arrival(socket.recv().await?.frames().last().unwrap());
    }
}
