//! A server process, a client beside ours, and a connector over a fabric in memory.

use std::ops::Deref;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use weida_bridge::memory::{EgressProbe, IngressProbe};
use weida_bridge::{
    AckOn, ConnectionState, DeliveryClass, Envelope, MemoryFabric, Outcome, Pattern, Route,
    RouteId, Template, Topic, WEIDA,
};
use weida_nats::NATS;
use weida_testkit::eventually;
use weida_testkit::nats_wire::{ClientOp, Decoded, Decoder, Json, Limits, Op, Publish, ServerOp};

pub(crate) use weida_testkit::{NatsServer as Server, NatsVersion as Version};

pub(crate) use crate::support::{PATIENCE, Table};
use crate::support::{RouteEnd, Running, spec};

/// Returns the broker table for a server, with short reconnect delays.
pub(crate) fn broker_of(server: &Server) -> Table {
    cluster_of(std::slice::from_ref(server))
}

pub(crate) fn cluster_of(servers: &[Server]) -> Table {
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    Table::new(&format!("url = {urls:?}\nreconnect.max = '1s'"))
}

/// Returns a `from` table for a core subject.
pub(crate) fn core(subject: &str) -> Table {
    Table::new(&format!("subject = '{subject}'"))
}

/// Returns a `from` table for an existing consumer.
pub(crate) fn durable(stream: &str, consumer: &str) -> Table {
    Table::new(&format!("stream = '{stream}'\nconsumer = '{consumer}'"))
}

/// Returns a `to` table for a stream.
pub(crate) fn stream(name: &str) -> Table {
    Table::new(&format!("expect_stream = '{name}'"))
}

pub(crate) async fn client_of(server: &Server) -> Client {
    Client(async_nats::connect(server.url()).await.unwrap())
}

/// Somebody else at the server.
pub(crate) struct Client(pub(crate) async_nats::Client);

impl Client {
    /// Asks JetStream; its error is a panic.
    pub(crate) async fn api(&self, what: &str, body: Value) -> Value {
        let answer = self.ask(what, body).await;
        assert!(answer.get("error").is_none(), "{what}: {answer}");
        answer
    }

    /// Asks JetStream until it answers: after the death of a server nobody does for a while.
    pub(crate) async fn ask(&self, what: &str, body: Value) -> Value {
        let until = Instant::now() + PATIENCE;
        loop {
            let subject = format!("$JS.API.{what}");
            match self.0.request(subject, body.to_string().into()).await {
                Ok(answer) => return serde_json::from_slice(&answer.payload).unwrap(),
                Err(error) => assert!(Instant::now() < until, "{what}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub(crate) async fn stream(&self, name: &str, subjects: &[&str]) {
        let config = json!({ "name": name, "subjects": subjects, "storage": "file" });
        self.api(&format!("STREAM.CREATE.{name}"), config).await;
    }

    /// Publishes into a stream.
    pub(crate) async fn keep(&self, subject: &str, payload: &str) {
        let payload = Bytes::copy_from_slice(payload.as_bytes());
        let answer = self.0.request(subject.to_owned(), payload).await.unwrap();
        let answer: Value = serde_json::from_slice(&answer.payload).unwrap();
        assert!(answer.get("seq").is_some(), "{answer}");
    }

    /// The same, as often as it takes; the stream sees that it is one message.
    pub(crate) async fn keep_once(&self, subject: &str, payload: &str) {
        let until = Instant::now() + PATIENCE;
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Msg-Id", payload);
        loop {
            let payload = Bytes::copy_from_slice(payload.as_bytes());
            let request = async_nats::Request::new()
                .headers(headers.clone())
                .payload(payload)
                .timeout(Some(Duration::from_secs(1)));
            let answer = self.0.send_request(subject.to_owned(), request).await;
            let answer = answer
                .ok()
                .and_then(|it| serde_json::from_slice::<Value>(&it.payload).ok());
            if answer.is_some_and(|it| it.get("seq").is_some()) {
                return;
            }
            assert!(
                Instant::now() < until,
                "the stream did not acknowledge the message"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn publish(&self, subject: &str, payload: &str) {
        let payload = Bytes::copy_from_slice(payload.as_bytes());
        self.0.publish(subject.to_owned(), payload).await.unwrap();
    }

    /// The server has taken up every subscription made before: a flush only says that bytes were written.
    pub(crate) async fn subscribed(&self) {
        self.api("INFO", json!({})).await;
    }

    /// Messages that the stream has.
    pub(crate) async fn kept(&self, stream: &str) -> u64 {
        let info = self.api(&format!("STREAM.INFO.{stream}"), json!({})).await;
        info["state"]["messages"].as_u64().unwrap()
    }

    /// Waits until the consumer is there, waits for so many acknowledgements, and has nothing more to deliver.
    pub(crate) async fn settled(&self, stream: &str, consumer: &str, pending: u64) {
        let until = Instant::now() + PATIENCE;
        loop {
            let what = format!("CONSUMER.INFO.{stream}.{consumer}");
            let info = self.ask(&what, json!({})).await;
            let now = (&info["num_ack_pending"], &info["num_pending"]);
            if now == (&json!(pending), &json!(0)) {
                return;
            }
            assert!(Instant::now() < until, "{info}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// A running connector with one broker.
pub(crate) struct World {
    pub(crate) fabric: MemoryFabric,
    running: Running,
}

impl Deref for World {
    type Target = Running;

    fn deref(&self) -> &Running {
        &self.running
    }
}

impl World {
    /// The routes have to be in the fabric already. A stop lasts until everything is done.
    pub(crate) fn start(
        broker: &Table,
        fabric: MemoryFabric,
        sources: Vec<RouteEnd>,
        sinks: Vec<RouteEnd>,
    ) -> Self {
        Self::start_with(PATIENCE * 2, broker, fabric, sources, sinks)
    }

    /// A stop waits for so long at most.
    pub(crate) fn start_with(
        drain_timeout: Duration,
        broker: &Table,
        fabric: MemoryFabric,
        sources: Vec<RouteEnd>,
        sinks: Vec<RouteEnd>,
    ) -> Self {
        let running = Running::start(&spec(broker, sources, sinks, drain_timeout), &fabric);
        Self { fabric, running }
    }

    /// Waits until a route says this of its end at the broker.
    pub(crate) async fn reaches(&self, route: &str, wanted: impl Fn(ConnectionState) -> bool) {
        let says = || self.fabric.state_of(route).is_some_and(&wanted);
        let last = || self.fabric.state_of(route);
        assert!(eventually(says, PATIENCE).await, "{route}: {:?}", last());
    }

    pub(crate) async fn here(&self, route: &str) {
        self.reaches(route, |reach| reach == ConnectionState::Connected)
            .await;
    }

    /// Ends it as SIGKILL would: whatever was in its hands is gone.
    pub(crate) fn kill(self) {
        drop(self.running);
    }

    pub(crate) async fn stop(self) {
        self.running.stop().await;
    }
}

fn route(id: &str, pattern: Pattern, delivery: DeliveryClass, ack_on: AckOn) -> Route {
    let space = match pattern {
        Pattern::Push | Pattern::Publish | Pattern::Request => WEIDA,
        _ => NATS,
    };
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        delivery,
        ack_on,
        max_message_bytes: 4 << 20,
        timeout: Some(Duration::from_secs(5)),
        ..Route::new(RouteId::new(id), Template::identity(&space))
    }
}

/// Reads a subject.
pub(crate) fn reads(id: &str, from: Table) -> RouteEnd {
    let route = route(id, Pattern::Push, DeliveryClass::AtMostOnce, AckOn::Receipt);
    RouteEnd::new(route, from)
}

/// Answers what is asked at a subject.
pub(crate) fn serves(id: &str, from: Table) -> RouteEnd {
    let route = route(
        id,
        Pattern::Request,
        DeliveryClass::AtMostOnce,
        AckOn::Reply,
    );
    RouteEnd::new(route, from)
}

/// Reads a stream.
pub(crate) fn consumes(id: &str, from: Table) -> RouteEnd {
    let route = route(
        id,
        Pattern::Push,
        DeliveryClass::AtLeastOnce,
        AckOn::Receipt,
    );
    RouteEnd::new(route, from)
}

/// Reads a bucket.
pub(crate) fn watches(id: &str, bucket: &str, keys: &str) -> RouteEnd {
    let route = route(id, Pattern::Publish, DeliveryClass::AtMostOnce, AckOn::Sent);
    RouteEnd::new(
        route,
        Table::new(&format!("bucket = '{bucket}'\nwatch = '{keys}'")),
    )
}

/// Writes to subjects, and waits until the server has read a message.
pub(crate) fn writes(id: &str) -> RouteEnd {
    let route = route(id, Pattern::Pull, DeliveryClass::AtMostOnce, AckOn::Receipt);
    RouteEnd::new(route, Table::default())
}

/// Writes into a stream or bucket.
pub(crate) fn keeps(id: &str, to: Table) -> RouteEnd {
    let route = route(
        id,
        Pattern::Pull,
        DeliveryClass::AtLeastOnce,
        AckOn::Accepted,
    );
    RouteEnd::new(route, to)
}

/// Asks there what weida peers ask here.
pub(crate) fn asks(id: &str, to: Table) -> RouteEnd {
    let route = route(id, Pattern::Reply, DeliveryClass::AtMostOnce, AckOn::Reply);
    RouteEnd::new(route, to)
}

pub(crate) fn envelope(topic: &str, payload: impl Into<Bytes>) -> Envelope {
    let topic = Topic::new(&WEIDA, topic);
    Envelope::new(topic, payload.into(), Instant::now())
}

/// Pushes a message through a route and waits for its end.
pub(crate) async fn push(probe: &EgressProbe, envelope: Envelope) -> Outcome {
    timeout(PATIENCE, probe.push(envelope)).await.unwrap()
}

/// Asks through a route and waits for the answer.
pub(crate) async fn request(probe: &EgressProbe, envelope: Envelope) -> Outcome {
    let settled = probe.request(envelope, Instant::now() + PATIENCE);
    timeout(PATIENCE, settled).await.unwrap()
}

/// The next message of a route.
pub(crate) async fn next(probe: &IngressProbe) -> Envelope {
    timeout(PATIENCE, probe.next()).await.unwrap()
}

/// Publishes with a header block that no client library would write.
pub(crate) async fn publish_raw(server: &Server, subject: &str, headers: &[u8], payload: &[u8]) {
    let mut socket = TcpStream::connect(("127.0.0.1", server.port))
        .await
        .unwrap();
    let publish = ClientOp::Publish(Publish {
        subject: subject.to_owned(),
        reply: None,
        headers: Some(Bytes::copy_from_slice(headers)),
        payload: Bytes::copy_from_slice(payload),
    });
    let connect = Json::new(r#"{"verbose":false,"headers":true}"#).unwrap();
    let mut wire = BytesMut::new();
    for op in [ClientOp::Connect(connect), publish, ClientOp::Ping] {
        op.encode(&mut wire);
    }
    socket.write_all(&wire).await.unwrap();
    let (mut decoder, mut read) = (Decoder::<ServerOp>::new(Limits::default()), BytesMut::new());
    loop {
        match decoder.decode(&mut read).unwrap() {
            Decoded::Op(ServerOp::Pong) => return,
            Decoded::Op(ServerOp::Info(_)) => {}
            Decoded::Op(other) => panic!("{other:?}"),
            Decoded::NeedMore(_) => assert!(socket.read_buf(&mut read).await.unwrap() > 0),
        }
    }
}

/// On the current server the first messages after a subscription may miss it, though it says that it stands: they are sent
/// until one arrives. [nats 19: N-20]
pub(crate) async fn warm_up(client: &Client, subject: &str, probe: &IngressProbe) {
    let until = Instant::now() + PATIENCE;
    let before = probe.seen();
    while probe.seen() == before {
        assert!(Instant::now() < until, "nothing arrives");
        client.publish(subject, "warm-up").await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // Those behind the first one arrive, and this one behind them.
    client.publish(subject, "warm").await;
    while next(probe).await.payload != "warm" {}
}
