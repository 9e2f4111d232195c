//! What a gateway beside a NATS server has to do besides moving messages. [gateway 17]

use std::time::Duration;

use tokio::time::{sleep, timeout};
use weida::TransferMeta;
use weida_testkit::{NatsServer, NatsVersion, Signal, free_port};

use super::{Other, pusher, runtime};
use crate::beside::{self, Keeper};
use crate::counting_peer::Peer;
use crate::world::{Gateway, PATIENCE, is_long};

struct Streams(NatsServer, Other);

impl Streams {
    async fn start() -> Self {
        let server = NatsServer::start(NatsVersion::Current).await;
        let other = Other::at(&server).await;
        Self(server, other)
    }

    async fn gateway(&self, more: &str) -> Gateway {
        let (url, admin) = (self.0.url(), free_port());
        Gateway::run(&format!(
            r#"
[gateway]
data_dir = "data"
[[broker]]
name = "b"
protocol = "nats"
url = "{url}"
reconnect = {{ min = "10ms", max = "200ms" }}
{more}
[admin]
bind = "127.0.0.1:{admin}"
"#
        ))
        .await
    }
}

impl Keeper for Streams {
    const PROTOCOL: &str = "nats";
    const SCHEME: &str = "nats";

    fn port(&self) -> u16 {
        self.0.port
    }

    fn source(place: &str) -> String {
        format!(
            r#"{{ broker = "b", stream = "{place}", consumer = "weida", provision = "ensure", ack_wait = "2s" }}"#
        )
    }

    fn sink(place: &str) -> String {
        format!(r#"{{ broker = "b", subject = "{place}", expect_stream = "{place}" }}"#)
    }

    async fn make(&self, place: &str) {
        self.1.stream(place, &[place]).await;
    }

    async fn put(&self, place: &str, payload: &str) {
        self.1.keep_once(place, payload).await;
    }

    async fn payloads(&self, place: &str) -> Vec<String> {
        let all = self.1.all(place, self.1.kept(place).await).await;
        all.iter()
            .map(|it| String::from_utf8_lossy(&it.payload).into())
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_joined_5_nats_joined_6_full_routes_outlast_an_outage() {
    beside::scenario_5_scenario_6_full_routes_outlast_an_outage(&Streams::start().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_joined_24_poison_is_kept_and_replayed() {
    beside::scenario_24_poison_is_kept_and_replayed(&Streams::start().await).await;
}

/// Stopped, not gone: its route says so after two pings, and goes on when the server does.
#[tokio::test(flavor = "multi_thread")]
async fn nats_joined_4_a_server_that_hangs_is_no_running_one() {
    let mut streams = Streams::start().await;
    streams.make("in").await;
    let peer = Peer::start().await;
    let (from, key, at) = (Streams::source("in"), &peer.fingerprint, peer.address);
    let route = format!(
        r#"nats = {{ ping_interval = "500ms" }}
[[route]]
name = "in"
from = {from}
to = {{ weida = "weida://{key}@{at}/readings", pattern = "push", topic = "plant.7.count" }}"#
    );
    let gateway = streams.gateway(&route).await;
    let state = |state| format!(r#"weida_gateway_route_state{{route="in",state="{state}"}}"#);
    streams.put("in", "1").await;
    gateway.metric_reaches(&state("flowing"), 1.0).await;
    streams.0.process.signal(Signal::Stop).unwrap();
    gateway.metric_reaches(&state("retrying"), 1.0).await;
    if is_long() {
        sleep(Duration::from_secs(60)).await;
    }
    streams.0.process.signal(Signal::Cont).unwrap();
    streams.put("in", "2").await;
    assert!(weida_testkit::eventually(|| peer.distinct() == 2, PATIENCE).await);
    gateway.metric_reaches(&state("flowing"), 1.0).await;
}

/// Into a stream and, through another gateway, out again: a topic is as it was. A subject that no topic can hold is kept aside.
#[tokio::test(flavor = "multi_thread")]
async fn nats_joined_18_names_come_out_as_they_went_in() {
    let streams = Streams::start().await;
    streams.1.stream("ODD", &["odd.>"]).await;
    let runtime = runtime();
    let listener = runtime.listener();
    let puller = listener.puller("/back").unwrap();
    let identity = weida::Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let any = "127.0.0.1:0".parse().unwrap();
    let binding = listener.bind_quic(any, identity).await.unwrap();
    let there = r#"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/there"]
[[route]]
name = "there"
from = { weida = "/there", pattern = "pull" }
to = { broker = "b", subject = "odd.{topic}", expect_stream = "ODD" }
ack_on = "accepted""#;
    let back = format!(
        r#"
[[route]]
name = "back"
from = {{ broker = "b", stream = "ODD", consumer = "weida", filter_subject = ["odd.>"], provision = "ensure" }}
to = {{ weida = "weida://{key}@{}/back", pattern = "push", topic = "{{rest}}" }}"#,
        binding.local_addr()
    );
    let (there, back) = (streams.gateway(there).await, streams.gateway(&back).await);
    let pusher = pusher(&runtime, &format!("{}/there", there.weida))
        .await
        .unwrap();
    let long = "x".repeat(250);
    for name in [
        "a b", "100%.%41", "é.ü", "a..b", ".", "a.>", "v1%2E0", &long,
    ] {
        let meta = TransferMeta::default().with_topic(name);
        pusher.send_with(meta, b"x").await.unwrap();
        let came = timeout(PATIENCE, puller.recv()).await.expect(name).unwrap();
        assert_eq!(came.meta().topic.as_deref(), Some(name));
        let reporter = came.reporter();
        came.collect(1).await.unwrap();
        crate::counting_peer::report_accepted(reporter, 1).await;
    }
    streams.put(&format!("odd.{long}{long}"), "x").await;
    back.metric_reaches(r#"weida_gateway_route_dead_letters{route="back"}"#, 1.0)
        .await;
    back.law_holds().await;
}
