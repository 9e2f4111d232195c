//! Test fixture: a server process, an independent client, and the adapter on an in-memory route
//! table.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use weida_engine::adapter::Process;
use weida_engine::adapter::memory::{EgressProbe, IngressProbe};
use weida_engine::{
    AckOn, ConnectionState, DeliveryClass, Envelope, MemoryRouteTable, Outcome, Pattern, Route,
    RouteId, Template, Topic, WEIDA,
};
use weida_nats::NATS;
use weida_testkit::eventually;
use weida_testkit::nats_wire::{ClientOp, Decoded, Decoder, Json, Limits, Op, Publish, ServerOp};

pub(crate) use weida_testkit::{NatsServer as Server, NatsVersion as Version};

use crate::support::{RunningAdapter, TestEndpoint, spec};
pub(crate) use crate::support::{TIMEOUT, Table};

/// Returns the broker table for a server, with short reconnect delays.
pub(crate) fn broker_config(server: &Server) -> Table {
    cluster_config(std::slice::from_ref(server))
}

pub(crate) fn cluster_config(servers: &[Server]) -> Table {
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

pub(crate) async fn connect_client(server: &Server) -> TestClient {
    TestClient(async_nats::connect(server.url()).await.unwrap())
}

/// An independent client of the server.
pub(crate) struct TestClient(pub(crate) async_nats::Client);

impl TestClient {
    /// Sends a JetStream API request, and panics on an error response.
    pub(crate) async fn api(&self, endpoint: &str, body: Value) -> Value {
        let response = self.try_api(endpoint, body).await;
        assert!(response.get("error").is_none(), "{endpoint}: {response}");
        response
    }

    /// Sends a JetStream API request, retrying until a server responds.
    pub(crate) async fn try_api(&self, endpoint: &str, body: Value) -> Value {
        let until = Instant::now() + TIMEOUT;
        loop {
            let subject = format!("$JS.API.{endpoint}");
            match self.0.request(subject, body.to_string().into()).await {
                Ok(response) => return serde_json::from_slice(&response.payload).unwrap(),
                Err(error) => assert!(Instant::now() < until, "{endpoint}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub(crate) async fn create_stream(&self, name: &str, subjects: &[&str]) {
        let config = json!({ "name": name, "subjects": subjects, "storage": "file" });
        self.api(&format!("STREAM.CREATE.{name}"), config).await;
    }

    /// Publishes into a stream.
    pub(crate) async fn stream_publish(&self, subject: &str, payload: &str) {
        let payload = Bytes::copy_from_slice(payload.as_bytes());
        let response = self.0.request(subject.to_owned(), payload).await.unwrap();
        let response: Value = serde_json::from_slice(&response.payload).unwrap();
        assert!(response.get("seq").is_some(), "{response}");
    }

    /// Publishes into a stream, retrying with the same `Nats-Msg-Id` until it is acknowledged.
    pub(crate) async fn stream_publish_with_retry(&self, subject: &str, payload: &str) {
        let until = Instant::now() + TIMEOUT;
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Msg-Id", payload);
        loop {
            let payload = Bytes::copy_from_slice(payload.as_bytes());
            let request = async_nats::Request::new()
                .headers(headers.clone())
                .payload(payload)
                .timeout(Some(Duration::from_secs(1)));
            let response = self.0.send_request(subject.to_owned(), request).await;
            let response = response
                .ok()
                .and_then(|message| serde_json::from_slice::<Value>(&message.payload).ok());
            if response.is_some_and(|ack| ack.get("seq").is_some()) {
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

    /// Waits until the server has processed all earlier subscriptions. A flush would only confirm
    /// the write.
    pub(crate) async fn sync(&self) {
        self.api("INFO", json!({})).await;
    }

    /// Returns the number of messages in a stream.
    pub(crate) async fn message_count(&self, stream: &str) -> u64 {
        let info = self.api(&format!("STREAM.INFO.{stream}"), json!({})).await;
        info["state"]["messages"].as_u64().unwrap()
    }

    /// Repeats a JetStream API request until its response satisfies `predicate`, and returns it.
    pub(crate) async fn wait_for(
        &self,
        endpoint: &str,
        body: Value,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        let until = Instant::now() + TIMEOUT;
        loop {
            let response = self.try_api(endpoint, body.clone()).await;
            if predicate(&response) {
                return response;
            }
            assert!(Instant::now() < until, "{endpoint}: {response}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the consumer has `pending` unacknowledged messages and nothing more to deliver.
    pub(crate) async fn wait_for_ack_pending(&self, stream: &str, consumer: &str, pending: u64) {
        let endpoint = format!("CONSUMER.INFO.{stream}.{consumer}");
        let is_reached =
            |info: &Value| info["num_ack_pending"] == pending && info["num_pending"] == 0;
        self.wait_for(&endpoint, json!({}), is_reached).await;
    }
}

/// A running adapter with one broker.
pub(crate) struct Fixture {
    pub(crate) route_table: MemoryRouteTable,
    running: RunningAdapter,
}

impl Deref for Fixture {
    type Target = RunningAdapter;

    fn deref(&self) -> &RunningAdapter {
        &self.running
    }
}

impl Fixture {
    /// Starts the adapter with a long drain timeout. The routes must already be in the route table.
    pub(crate) fn start(
        broker: &Table,
        route_table: MemoryRouteTable,
        sources: Vec<TestEndpoint>,
        sinks: Vec<TestEndpoint>,
    ) -> Self {
        Self::start_with(TIMEOUT * 2, broker, route_table, sources, sinks)
    }

    /// Starts the adapter with only sources, and the default settings for `server`.
    pub(crate) fn reading(
        server: &Server,
        route_table: MemoryRouteTable,
        sources: Vec<TestEndpoint>,
    ) -> Self {
        Self::start(&broker_config(server), route_table, sources, Vec::new())
    }

    /// Starts the adapter with one source, whose route delivers to the returned probe.
    pub(crate) fn with_source(broker: &Table, source: TestEndpoint) -> (Self, IngressProbe) {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress(source.spec.route.id.as_str(), Outcome::Receipt);
        (
            Self::start(broker, route_table, vec![source], Vec::new()),
            probe,
        )
    }

    /// Like [`with_source`](Self::with_source), but with the store of `process`.
    pub(crate) fn with_source_in(
        process: &Arc<Process>,
        broker: &Table,
        source: TestEndpoint,
    ) -> (Self, IngressProbe) {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress(source.spec.route.id.as_str(), Outcome::Receipt);
        let mut cx = route_table.context();
        cx.process = Arc::clone(process);
        let spec = spec(broker, vec![source], Vec::new(), TIMEOUT * 2);
        let running = RunningAdapter::start_in(&spec, cx);
        (
            Self {
                route_table,
                running,
            },
            probe,
        )
    }

    /// Starts the adapter with one sink, whose route is fed by the returned probe.
    pub(crate) fn with_sink(broker: &Table, sink: TestEndpoint) -> (Self, EgressProbe) {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_egress(sink.spec.route.id.as_str(), 64);
        (
            Self::start(broker, route_table, Vec::new(), vec![sink]),
            probe,
        )
    }

    /// Starts the adapter with the given drain timeout.
    pub(crate) fn start_with(
        drain_timeout: Duration,
        broker: &Table,
        route_table: MemoryRouteTable,
        sources: Vec<TestEndpoint>,
        sinks: Vec<TestEndpoint>,
    ) -> Self {
        let running =
            RunningAdapter::start(&spec(broker, sources, sinks, drain_timeout), &route_table);
        Self {
            route_table,
            running,
        }
    }

    /// Waits until a route's connection state satisfies `predicate`.
    async fn wait_for_state(&self, route: &str, predicate: impl Fn(ConnectionState) -> bool) {
        let is_reached = || self.route_table.state_of(route).is_some_and(&predicate);
        let last = || self.route_table.state_of(route);
        assert!(
            eventually(is_reached, TIMEOUT).await,
            "{route}: {:?}",
            last()
        );
    }

    pub(crate) async fn wait_connected(&self, route: &str) {
        self.wait_for_state(route, |state| state == ConnectionState::Connected)
            .await;
    }

    /// Waits until a route has failed for a reason that contains `text`.
    pub(crate) async fn wait_failed(&self, route: &str, text: &str) {
        let is_failed = |state| match state {
            ConnectionState::Failed(reason) => reason.contains(text),
            _ => false,
        };
        self.wait_for_state(route, is_failed).await;
    }

    /// Waits until a route is reconnecting for a reason that contains `text`.
    pub(crate) async fn wait_reconnecting(&self, route: &str, text: &str) {
        let is_reconnecting = |state| match state {
            ConnectionState::Reconnecting(reason) => reason.contains(text),
            _ => false,
        };
        self.wait_for_state(route, is_reconnecting).await;
    }

    /// Stops the adapter without draining, as SIGKILL would.
    pub(crate) fn kill(self) {
        drop(self.running);
    }

    pub(crate) async fn stop(self) {
        self.running.stop().await;
    }
}

fn route(id: &str, pattern: Pattern, delivery: DeliveryClass, ack_on: AckOn) -> Route {
    let syntax = match pattern {
        Pattern::Push | Pattern::Publish | Pattern::Request => WEIDA,
        _ => NATS,
    };
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        ack_on,
        max_message_bytes: 4 << 20,
        timeout: Some(Duration::from_secs(5)),
        ..Route::new(RouteId::new(id), Template::identity(&syntax))
    }
    .with_delivery(delivery)
}

/// Returns a route that reads a subject.
pub(crate) fn subject_source(id: &str, from: Table) -> TestEndpoint {
    let route = route(id, Pattern::Push, DeliveryClass::AtMostOnce, AckOn::Receipt);
    TestEndpoint::new(route, from)
}

/// Returns a route that serves requests on a subject.
pub(crate) fn request_source(id: &str, from: Table) -> TestEndpoint {
    let route = route(
        id,
        Pattern::Request,
        DeliveryClass::AtMostOnce,
        AckOn::Reply,
    );
    TestEndpoint::new(route, from)
}

/// Returns a route that reads a stream.
pub(crate) fn stream_source(id: &str, from: Table) -> TestEndpoint {
    let route = route(
        id,
        Pattern::Push,
        DeliveryClass::AtLeastOnce,
        AckOn::Receipt,
    );
    TestEndpoint::new(route, from)
}

/// Returns a route that watches a bucket.
pub(crate) fn bucket_source(id: &str, bucket: &str, keys: &str) -> TestEndpoint {
    let route = route(id, Pattern::Publish, DeliveryClass::AtMostOnce, AckOn::Sent);
    TestEndpoint::new(
        route,
        Table::new(&format!("bucket = '{bucket}'\nwatch = '{keys}'")),
    )
}

/// Returns a route that publishes to subjects, and waits until the server has read each message.
pub(crate) fn subject_sink(id: &str) -> TestEndpoint {
    let route = route(id, Pattern::Pull, DeliveryClass::AtMostOnce, AckOn::Receipt);
    TestEndpoint::new(route, Table::default())
}

/// Returns a route that writes to a stream or bucket.
pub(crate) fn stream_sink(id: &str, to: Table) -> TestEndpoint {
    let route = route(
        id,
        Pattern::Pull,
        DeliveryClass::AtLeastOnce,
        AckOn::Accepted,
    );
    TestEndpoint::new(route, to)
}

/// Returns a route that sends requests to NATS.
pub(crate) fn request_sink(id: &str, to: Table) -> TestEndpoint {
    let route = route(id, Pattern::Reply, DeliveryClass::AtMostOnce, AckOn::Reply);
    TestEndpoint::new(route, to)
}

pub(crate) fn envelope(topic: &str, payload: impl Into<Bytes>) -> Envelope {
    let topic = Topic::new(&WEIDA, topic);
    Envelope::new(topic, payload.into(), Instant::now())
}

/// Pushes a message through a route and returns its outcome.
pub(crate) async fn push(probe: &EgressProbe, envelope: Envelope) -> Outcome {
    timeout(TIMEOUT, probe.push(envelope)).await.unwrap()
}

/// Sends a request through a route and returns its outcome.
pub(crate) async fn request(probe: &EgressProbe, envelope: Envelope) -> Outcome {
    let outcome = probe.request(envelope, Instant::now() + TIMEOUT);
    timeout(TIMEOUT, outcome).await.unwrap()
}

/// Returns the next message of a route.
pub(crate) async fn next(probe: &IngressProbe) -> Envelope {
    timeout(TIMEOUT, probe.next()).await.unwrap()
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
    let mut decoder = Decoder::<ServerOp>::new(Limits::default());
    let mut read = BytesMut::new();
    loop {
        match decoder.decode(&mut read).unwrap() {
            Decoded::Op(ServerOp::Pong) => return,
            Decoded::Op(ServerOp::Info(_)) => {}
            Decoded::Op(other) => panic!("{other:?}"),
            Decoded::NeedMore(_) => assert!(socket.read_buf(&mut read).await.unwrap() > 0),
        }
    }
}

/// Publishes until a message arrives, because the current server can miss the first messages after
/// confirming a subscription.
pub(crate) async fn warm_up(client: &TestClient, subject: &str, probe: &IngressProbe) {
    let until = Instant::now() + TIMEOUT;
    let before = probe.seen();
    while probe.seen() == before {
        assert!(Instant::now() < until, "no warm-up message arrived");
        client.publish(subject, "warm-up").await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // Discard the remaining warm-up messages.
    client.publish(subject, "warm").await;
    while next(probe).await.payload != "warm" {}
}
