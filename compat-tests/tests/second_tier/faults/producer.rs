//! The producers of the fault tests, one per protocol. After a failure they resend the
//! unacknowledged messages in order.

use std::net::SocketAddr;
use std::time::Duration;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::types::messaging::{Header, Message, Properties};
use fe2o3_amqp::types::primitives::Binary;
use fe2o3_amqp::{Connection, Sender, Session};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::{BasicProperties, Channel, ConnectionProperties};
use rumqttc::v5::mqttbytes::QoS;
use rumqttc::v5::mqttbytes::v5::PubAckReason;
use rumqttc::v5::{AsyncClient, Event, Incoming, MqttOptions};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida::{
    Acknowledgement, ClientTls, Identity, Runtime, RuntimeConfig, ServerTls, TransferMeta, Trust,
};
use weida_testkit::TIMEOUT;

use crate::faults::TestResult;
use crate::faults::flow::{Flows, MessageSeries};

/// Messages that a producer sends before it waits for their acknowledgements.
pub(crate) const BURST: u64 = 4;
/// How often an AMQP 0-9-1 client checks its connection.
const STATUS_POLL: Duration = Duration::from_millis(700);
/// A producer slows down when its consumer is this far behind, so that a slow machine can recover.
const MAX_LAG: u64 = 150;

/// The user name and password of clients that need a login.
pub(crate) const LOGIN: (&str, &str) = ("client", "a-password-for-tests");

#[derive(Debug, Clone)]
pub(crate) enum Producer {
    /// An MQTT 5 client that publishes to a topic at QoS 1.
    Mqtt(SocketAddr, String),
    /// Like `Mqtt`, at QoS 0.
    MqttQos0(SocketAddr, String),
    /// A NATS client that publishes to a subject of a stream.
    Stream(SocketAddr, String),
    /// A NATS client that publishes to a subject without acknowledgements.
    Subject(SocketAddr, String),
    /// An AMQP 0-9-1 client that publishes to a queue.
    Queue(SocketAddr, String),
    /// An AMQP 1.0 client that sends to an address, with or without [`LOGIN`].
    Link(SocketAddr, String, bool),
    /// A weida peer that pushes to a URL and waits for `accepted`.
    Push(String),
    /// A weida peer that sends requests to a URL. A reply counts as the arrival.
    Request(String),
    /// A weida publisher that binds a path and publishes on a topic.
    Publish(SocketAddr, ServerTls, &'static str, &'static str),
    /// A ZeroMQ PUB socket that binds and publishes on a topic.
    Zmq(SocketAddr, &'static str),
    /// A ZeroMQ PUSH socket that binds.
    ZmqPush(SocketAddr),
    /// A Kafka client that writes to a topic.
    Kafka(weida_compat_tests::peers::kafka::Client, String),
    /// An HTTP client that posts to a path.
    Http(SocketAddr, String),
    /// An HTTP server that a timer polls.
    Polled(SocketAddr),
}

impl Producer {
    /// Returns whether the client must be restarted with the gateway. A QUIC client would otherwise
    /// notice only at its idle timeout.
    pub(crate) const fn connects_over_quic(&self) -> bool {
        matches!(self, Self::Push(_) | Self::Request(_))
    }

    /// Connects and sends until the connection fails.
    pub(crate) async fn run(&self, flow: &MessageSeries, flows: &Flows) -> TestResult {
        match self {
            Self::Mqtt(broker, topic) => mqtt(*broker, topic, flow).await,
            Self::MqttQos0(broker, topic) => mqtt_qos_0(*broker, topic, flow).await,
            Self::Stream(server, subject) => stream(*server, subject, flow).await,
            Self::Subject(server, subject) => {
                let client = async_nats::connect(server.to_string()).await?;
                loop {
                    for payload in next_burst(flow).await {
                        client.publish(subject.clone(), payload.into()).await?;
                        flow.acknowledge();
                    }
                }
            }
            Self::Queue(broker, name) => {
                with_channel(*broker, |channel| queue(channel, name, flow)).await
            }
            Self::Link(listener, address, login) => link(*listener, address, *login, flow).await,
            Self::Http(listener, path) => crate::faults::http::post(*listener, path, flow).await,
            Self::Polled(address) => crate::faults::http::answer_polls(*address, flow).await,
            Self::Kafka(client, topic) => crate::faults::kafka::produce(client, topic, flow).await,
            Self::Push(url) => push(url, flow).await,
            Self::Request(url) => request(url, flow, flows).await,
            Self::Publish(address, tls, path, topic) => {
                let runtime = Runtime::new(RuntimeConfig::default())?;
                let listener = runtime.listener();
                let publisher = listener.publisher(path)?;
                let _binding = listener.bind_quic(*address, tls.clone()).await?;
                loop {
                    for payload in next_burst(flow).await {
                        publisher.publish(topic, payload)?;
                        flow.acknowledge();
                    }
                }
            }
            Self::ZmqPush(address) => {
                let socket = weida_zmq::PushSocket::new(&weida_zmq::Context::new())?;
                socket.bind(format!("tcp://{address}"))?;
                loop {
                    for payload in next_burst(flow).await {
                        socket
                            .send(weida_zmq::Message::multipart([payload]))
                            .await?;
                        flow.acknowledge();
                    }
                }
            }
            Self::Zmq(address, topic) => {
                let socket = weida_zmq::PubSocket::new(&weida_zmq::Context::new())?;
                socket.bind(format!("tcp://{address}"))?;
                loop {
                    for payload in next_burst(flow).await {
                        let frames = [(*topic).to_owned(), payload];
                        socket.send(weida_zmq::Message::multipart(frames)).await?;
                        flow.acknowledge();
                    }
                }
            }
        }
    }
}

pub(crate) async fn next_burst(flow: &MessageSeries) -> Vec<String> {
    let is_in_backlog = {
        let record = flow.record();
        record.fillers.range(record.acknowledged..).next().is_some()
    };
    if is_in_backlog {
        return flow.unacknowledged(BURST);
    }
    let is_lagging = {
        let record = flow.record();
        record.acknowledged > record.highest_arrival.unwrap_or(0) + MAX_LAG
    };
    let interval = flow.interval * if is_lagging { 10 } else { 1 };
    // The jitter spreads the producers out, so that some message is in flight at every fault.
    sleep(interval.mul_f64(rand::random_range(0.5..1.5))).await;
    flow.unacknowledged(BURST)
}

pub(crate) fn mqtt_options(client_id: &str, broker: SocketAddr) -> MqttOptions {
    let mut options = MqttOptions::new(client_id, broker.ip().to_string(), broker.port());
    // The default preallocates a table of 65,535 messages.
    options.set_outgoing_inflight_upper_limit(100);
    options.set_max_packet_size(Some(2 << 20));
    // The client disconnects if a ping is not answered within this time. On the slowest line, the
    // answer can wait behind a message that takes 62 s, which is longer than the default.
    options.set_keep_alive(Duration::from_secs(90));
    options
}

async fn mqtt_qos_0(broker: SocketAddr, topic: &str, flow: &MessageSeries) -> TestResult {
    let (client, mut events) = AsyncClient::new(mqtt_options(&flow.name, broker), 1);
    loop {
        for payload in next_burst(flow).await {
            client.try_publish(topic, QoS::AtMostOnce, false, payload)?;
            while !matches!(
                events.poll().await?,
                Event::Outgoing(rumqttc::Outgoing::Publish(_))
            ) {}
            flow.acknowledge();
        }
    }
}

async fn mqtt(broker: SocketAddr, topic: &str, flow: &MessageSeries) -> TestResult {
    let mut options = mqtt_options(&flow.name, broker);
    // The client gives up on a ping that waits behind its own upload for a whole interval.
    if !flow.record().fillers.is_empty() {
        options.set_keep_alive(Duration::from_secs(600));
    }
    let (client, mut events) = AsyncClient::new(options, BURST as usize);
    loop {
        let burst = next_burst(flow).await;
        let mut unacked = burst.len();
        for payload in burst {
            client.try_publish(topic, QoS::AtLeastOnce, false, payload)?;
        }
        while unacked > 0 {
            let Event::Incoming(Incoming::PubAck(ack)) = events.poll().await? else {
                continue;
            };
            match ack.reason {
                PubAckReason::Success | PubAckReason::NoMatchingSubscribers => flow.acknowledge(),
                reason => return Err(format!("PUBACK {reason:?}").into()),
            }
            unacked -= 1;
        }
    }
}

/// Connects to a NATS server. The token is cancelled when the connection is lost, because pending
/// replies never arrive after the client's automatic reconnect.
pub(crate) async fn nats_client(
    server: SocketAddr,
) -> TestResult<(async_nats::Client, CancellationToken)> {
    let lost = CancellationToken::new();
    let token = lost.clone();
    let options = async_nats::ConnectOptions::new().request_timeout(None);
    let options = options.event_callback(move |event| {
        if matches!(event, async_nats::Event::Disconnected) {
            token.cancel();
        }
        std::future::ready(())
    });
    Ok((options.connect(server.to_string()).await?, lost))
}

async fn stream(server: SocketAddr, subject: &str, flow: &MessageSeries) -> TestResult {
    let (client, lost) = nats_client(server).await?;
    loop {
        for payload in next_burst(flow).await {
            let ack = lost.run_until_cancelled(client.request(subject.to_owned(), payload.into()));
            let ack = ack.await.ok_or("the connection was lost")??;
            let ack: serde_json::Value = serde_json::from_slice(&ack.payload)?;
            if ack.get("error").is_some() {
                return Err(ack.to_string().into());
            }
            flow.acknowledge();
        }
    }
}

/// Connects to RabbitMQ and runs `work` on a channel until the connection is lost.
pub(crate) async fn with_channel<F: Future<Output = TestResult>>(
    broker: SocketAddr,
    work: impl FnOnce(Channel) -> F,
) -> TestResult {
    let url = format!("amqp://guest:guest@{broker}/%2f");
    let connecting = lapin::Connection::connect(&url, ConnectionProperties::default());
    let connection = timeout(TIMEOUT, connecting).await??;
    // lapin does not fail every pending operation when the connection ends.
    let lost = async {
        while connection.status().connected() {
            sleep(STATUS_POLL).await;
        }
    };
    tokio::select! {
        result = async { work(connection.create_channel().await?).await } => result,
        () = lost => Err("the connection was lost".into()),
    }
}

async fn queue(channel: Channel, name: &str, flow: &MessageSeries) -> TestResult {
    channel
        .confirm_select(ConfirmSelectOptions::default())
        .await?;
    loop {
        let mut confirms = Vec::new();
        for payload in next_burst(flow).await {
            let options = BasicPublishOptions::default();
            let persistent = BasicProperties::default().with_delivery_mode(2);
            let exchange = "".into();
            let key = name.into();
            let payload = payload.as_bytes();
            let published = channel.basic_publish(exchange, key, options, payload, persistent);
            confirms.push(published.await?);
        }
        for confirm in confirms {
            if !confirm.await?.is_ack() {
                return Err("basic.nack".into());
            }
            flow.acknowledge();
        }
    }
}

pub(crate) async fn amqp10_connection(
    listener: SocketAddr,
    login: bool,
) -> TestResult<ConnectionHandle<()>> {
    let stream = TcpStream::connect(listener).await?;
    stream.set_nodelay(true)?;
    let profile = if login {
        SaslProfile::from(LOGIN)
    } else {
        SaslProfile::Anonymous
    };
    let container = format!("{:x}", rand::random::<u64>());
    let builder = Connection::builder().container_id(container);
    Ok(Box::pin(builder.sasl_profile(profile).open_with_stream(stream)).await?)
}

async fn link(
    listener: SocketAddr,
    address: &str,
    login: bool,
    flow: &MessageSeries,
) -> TestResult {
    let mut connection = amqp10_connection(listener, login).await?;
    let mut session = Session::begin(&mut connection).await?;
    let mut sender = Box::pin(Sender::attach(&mut session, "sender", address)).await?;
    let send = async {
        loop {
            let mut outcomes = Vec::new();
            for payload in next_burst(flow).await {
                let message = Message::builder()
                    .header(Header::builder().durable(true).build())
                    .properties(Properties::builder().subject(&*flow.name).build())
                    .data(Binary::from(payload.into_bytes()));
                outcomes.push(sender.send_batchable(message.build()).await?);
            }
            for outcome in outcomes {
                let outcome = outcome.await?;
                if !outcome.is_accepted() {
                    return Err(format!("{outcome:?}").into());
                }
                flow.acknowledge();
            }
        }
    };
    // Pending outcomes do not fail when the connection ends.
    tokio::select! {
        result = Box::pin(send) => result,
        closed = connection.on_close() => Err(format!("connection closed: {closed:?}").into()),
    }
}

pub(crate) fn weida_client() -> TestResult<(Runtime, ClientTls)> {
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate()?);
    Ok((Runtime::new(RuntimeConfig::default())?, tls))
}

async fn push(url: &str, flow: &MessageSeries) -> TestResult {
    let (runtime, tls) = weida_client()?;
    let pusher = runtime.pusher(tls);
    pusher.connect(url).await?;
    let accepted = Acknowledgement::Accepted.into();
    loop {
        // One at a time, because transfers on separate streams have no order.
        for payload in next_burst(flow).await {
            let meta = TransferMeta::default().with_topic(&*flow.name);
            let mut transfer = pusher.open(meta.with_report([accepted])).await?;
            let mut reports = transfer.cursors().ok_or("no report was requested")?;
            transfer.write_all(payload.as_bytes()).await?;
            transfer.finish()?;
            while reports.offset(accepted) != Some(payload.len() as u64) {
                reports
                    .changed()
                    .await
                    .ok_or("the message was not accepted")?;
            }
            flow.acknowledge();
        }
    }
}

async fn request(url: &str, flow: &MessageSeries, flows: &Flows) -> TestResult {
    let (runtime, tls) = weida_client()?;
    let requester = runtime.requester(tls);
    requester.connect(url).await?;
    loop {
        for payload in next_burst(flow).await {
            // A request that fails is not repeated.
            flow.acknowledge();
            let meta = TransferMeta::default().with_topic(&*flow.name);
            let reply = requester.request_with(meta, payload.as_bytes()).await?;
            flows.record_arrival(&reply.collect(1024).await?);
        }
    }
}
