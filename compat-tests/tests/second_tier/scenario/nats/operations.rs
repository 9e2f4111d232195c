//! Outages, poison messages and topic names with a NATS server.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use weida::TransferMeta;
use weida_compat_tests::counting_peer::Peer;
use weida_testkit::{Gateway, NatsServer, NatsVersion, Signal, TIMEOUT, free_port, is_long};

use super::{NatsClient, pusher, runtime};
use crate::scenario::broker_scenarios::{self, StoringBroker};

struct NatsFixture(NatsServer, NatsClient);

impl NatsFixture {
    async fn start() -> Self {
        let server = NatsServer::start(NatsVersion::Current).await;
        let client = NatsClient::connect(&server).await;
        Self(server, client)
    }

    async fn gateway(&self, extra: &str) -> Gateway {
        let url = self.0.url();
        let admin = free_port();
        Gateway::run(&format!(
            r#"
[gateway]
data_dir = "data"
[[broker]]
name = "b"
protocol = "nats"
url = "{url}"
reconnect = {{ min = "10ms", max = "200ms" }}
{extra}
[admin]
bind = "127.0.0.1:{admin}"
"#
        ))
        .await
    }
}

impl StoringBroker for NatsFixture {
    const PROTOCOL: &str = "nats";
    const SCHEME: &str = "nats";

    fn port(&self) -> u16 {
        self.0.port
    }

    fn source(name: &str) -> String {
        format!(
            r#"{{ broker = "b", stream = "{name}", consumer = "weida", provision = "ensure", ack_wait = "2s" }}"#
        )
    }

    fn sink(name: &str) -> String {
        format!(r#"{{ broker = "b", subject = "{name}", expect_stream = "{name}" }}"#)
    }

    async fn create(&self, name: &str) {
        self.1.create_stream(name, &[name]).await;
    }

    async fn put(&self, name: &str, payload: &str) {
        self.1.publish_with_retry(name, payload).await;
    }

    async fn payloads(&self, name: &str) -> Vec<String> {
        let messages = self
            .1
            .read_stream(name, self.1.message_count(name).await)
            .await;
        messages
            .iter()
            .map(|message| String::from_utf8_lossy(&message.payload).into())
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_routes_survive_an_outage() {
    broker_scenarios::full_routes_survive_an_outage(&NatsFixture::start().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_message_is_stored_and_replayed() {
    broker_scenarios::poison_message_is_stored_and_replayed(&NatsFixture::start().await).await;
}

/// The server is stopped with SIGSTOP. The route reports the outage after two missed pings, and
/// recovers after SIGCONT.
#[tokio::test(flavor = "multi_thread")]
async fn frozen_server_is_detected() {
    let mut streams = NatsFixture::start().await;
    streams.create("in").await;
    let peer = Peer::start().await;
    let from = NatsFixture::source("in");
    let key = &peer.fingerprint;
    let address = peer.address;
    let route = format!(
        r#"nats = {{ ping_interval = "500ms" }}
[[route]]
name = "in"
from = {from}
to = {{ weida = "weida://{key}@{address}/readings", pattern = "push", topic = "plant.7.count" }}"#
    );
    let gateway = streams.gateway(&route).await;
    let state = |state| format!(r#"weida_gateway_route_state{{route="in",state="{state}"}}"#);
    streams.put("in", "1").await;
    gateway.wait_for_metric(&state("flowing"), 1.0).await;
    streams.0.process.signal(Signal::Stop).unwrap();
    gateway.wait_for_metric(&state("retrying"), 1.0).await;
    if is_long() {
        sleep(Duration::from_secs(60)).await;
    }
    streams.0.process.signal(Signal::Cont).unwrap();
    streams.put("in", "2").await;
    assert!(weida_testkit::eventually(|| peer.distinct() == 2, TIMEOUT).await);
    gateway.wait_for_metric(&state("flowing"), 1.0).await;
}

/// Topics are unchanged after passing through a stream and a second gateway. A message whose
/// subject is too long for a weida topic is dead-lettered.
#[tokio::test(flavor = "multi_thread")]
async fn topic_names_are_preserved() {
    let streams = NatsFixture::start().await;
    streams.1.create_stream("ODD", &["odd.>"]).await;
    let runtime = runtime();
    let listener = runtime.listener();
    let puller = listener.puller("/back").unwrap();
    let identity = weida::Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let any = "127.0.0.1:0".parse().unwrap();
    let binding = listener.bind_quic(any, identity).await.unwrap();
    let outbound = r#"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/there"]
[[route]]
name = "there"
from = { weida = "/there", pattern = "pull" }
to = { broker = "b", subject = "odd.{topic}", expect_stream = "ODD" }
ack_on = "accepted""#;
    let inbound = format!(
        r#"
[[route]]
name = "back"
from = {{ broker = "b", stream = "ODD", consumer = "weida", subject = ["odd.>"], provision = "ensure" }}
to = {{ weida = "weida://{key}@{}/back", pattern = "push", topic = "{{rest}}" }}"#,
        binding.local_addr()
    );
    let outbound = streams.gateway(outbound).await;
    let inbound = streams.gateway(&inbound).await;
    let pusher = pusher(&runtime, &format!("{}/there", outbound.weida))
        .await
        .unwrap();
    let long = "x".repeat(250);
    for name in [
        "a b", "100%.%41", "é.ü", "a..b", ".", "a.>", "v1%2E0", &long,
    ] {
        let meta = TransferMeta::default().with_topic(name);
        pusher.send_with(meta, b"x").await.unwrap();
        let received = timeout(TIMEOUT, puller.recv()).await.expect(name).unwrap();
        assert_eq!(received.meta().topic.as_deref(), Some(name));
        let reporter = received.reporter();
        received.collect(1).await.unwrap();
        weida_compat_tests::counting_peer::report_accepted(reporter, 1).await;
    }
    streams.put(&format!("odd.{long}{long}"), "x").await;
    inbound
        .wait_for_metric(r#"weida_gateway_route_dead_letters{route="back"}"#, 1.0)
        .await;
    inbound.assert_counters_balance().await;
}
