//! Messages over several hops: MQTT client, gateway, weida, gateway, stream.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use serde_json::json;
use weida::{ClientTls, Identity, TransferMeta, Trust};
use weida_core::TraceContext;
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, TIMEOUT, eventually_some, free_port, is_long, run_command,
};

use super::{NatsClient, pusher, runtime};
use crate::scenario::rabbit::Rabbit;
use crate::scenario::sockets::LibzmqSocket;

const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// Starts a gateway that forwards from weida to a stream.
async fn start_weida_to_stream(server: &NatsServer) -> Gateway {
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "n"
protocol = "nats"
url = "{}"
[[route]]
name = "keep"
from = {{ weida = "/chain", pattern = "pull" }}
to = {{ broker = "n", subject = "plant.{{topic}}", expect_stream = "PLANT" }}
ack_on = "accepted"
ordering = "per-key"
[[route]]
name = "up"
from = {{ broker = "n", subject = "up.>" }}
to = {{ weida = "/up", pattern = "publish" }}
delivery = "at-most-once"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/chain"]
subscribe = ["/up"]
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await
}

/// Every message arrives in the order of its key, with its headers and content type.
#[tokio::test(flavor = "multi_thread")]
async fn chain_of_hops_keeps_order_and_headers() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&server).await;
    nats.create_stream("PLANT", &["plant.>"]).await;
    let second = start_weida_to_stream(&server).await;
    let first = start_mqtt_to_weida(&second).await;
    publish_and_verify(&first, &nats, 2).await;
    second.assert_counters_balance().await;
}

/// The whole chain: MQTT, weida, an exchange with its queue, a stream, and a ZeroMQ socket. Each
/// leg has its own gateway, because a gateway treats its own `via` entry as a loop.
pub(crate) async fn whole_chain_keeps_order_and_headers(rabbit: &Rabbit) {
    let server = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&server).await;
    nats.create_stream("PLANT", &["plant.>"]).await;
    rabbit.client().await.exchange("chain", "#").await;
    let broker = format!(
        "[gateway]\ndata_dir = \"data\"\n[[broker]]\nname = \"r\"\nprotocol = \"amqp091\"\n\
         url = \"{}\"\n",
        rabbit.url()
    );
    let third = Gateway::run(&format!(
        r##"{broker}
[[broker]]
name = "n"
protocol = "nats"
url = "{}"
[[route]]
name = "keep"
from = {{ broker = "r", queue = "chain" }}
to = {{ broker = "n", subject = "plant.{{topic}}", expect_stream = "PLANT" }}
ack_on = "accepted"
ordering = "per-key"
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await;
    let second = Gateway::run(&format!(
        r##"{broker}
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "queue"
from = {{ weida = "/chain", pattern = "pull" }}
to = {{ broker = "r", exchange = "chain" }}
ack_on = "accepted"
ordering = "per-key"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/chain"]
[admin]
bind = "127.0.0.1:{}"
"##,
        free_port()
    ))
    .await;
    let first = start_mqtt_to_weida(&second).await;
    publish_and_verify(&first, &nats, 3).await;
    second.assert_counters_balance().await;
    third.assert_counters_balance().await;
    assert_stream_reaches_zeromq(&server, &nats).await;
}

/// The last leg: libzmq receives the stream's messages in order. ZeroMQ messages have no headers.
async fn assert_stream_reaches_zeromq(server: &NatsServer, nats: &NatsClient) {
    let fourth = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[broker]]
name = "n"
protocol = "nats"
url = "{}"
[[listener]]
name = "out"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "push"
auth = ["anonymous"]
[[route]]
name = "out"
from = {{ broker = "n", stream = "PLANT", consumer = "weida", provision = "ensure" }}
to = {{ socket = "out" }}
delivery = "at-most-once"
ordering = "total"
[[acl]]
principals = ["anonymous"]
listener = "out"
subscribe = [""]
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await;
    let endpoint = format!("tcp://{}", fourth.address("out").await);
    let mut socket = LibzmqSocket::open(&json!({ "type": "PULL", "connect": [endpoint] })).await;
    let stored = nats
        .read_stream("PLANT", nats.message_count("PLANT").await)
        .await;
    let numbers = stored
        .iter()
        .map(|value| serde_json::from_slice(&value.payload).unwrap());
    socket.start_step(&json!({ "receive": stored.len() }));
    assert_eq!(
        socket.finish_step().await.unwrap(),
        json!(numbers.collect::<Vec<u32>>())
    );
}

/// Starts a gateway that forwards MQTT messages to `next`. A transport receipt would not preserve
/// order, because the receiver may read two buffered transfers in either order.
async fn start_mqtt_to_weida(next: &Gateway) -> Gateway {
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[route]]
name = "chain"
from = {{ listener = "mqtt", topic = "line/#" }}
to = {{ weida = "{}/chain", pattern = "push", topic = "{{rest}}" }}
ack_on = "accepted"
attempt_timeout = "30s"
ordering = "per-key"
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["line/#"]
[admin]
bind = "127.0.0.1:{}"
"##,
        next.weida,
        free_port()
    ))
    .await
}

/// Publishes at the first of `gateways` gateways, and checks the stream's contents.
async fn publish_and_verify(first: &Gateway, nats: &NatsClient, gateways: usize) {
    const KEYS: usize = 4;
    let per_key: usize = if is_long() { 2500 } else { 250 };
    let port = first.mqtt_port.to_string();
    let publishes = (0..KEYS).map(async |key| {
        let topic = format!("line/{key}/v1.0");
        let lines: String = (0..per_key).map(|number| format!("{number}\n")).collect();
        let publish = ["-V", "5", "-p", &port, "-q", "1", "-t", &topic, "-l"];
        let properties = [
            "-D",
            "publish",
            "content-type",
            "text/plain",
            "-D",
            "publish",
            "user-property",
            "site",
            "7",
            "-D",
            "publish",
            "user-property",
            "traceparent",
            TRACE,
        ];
        let publish = [&publish[..], &properties].concat();
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, lines.as_bytes()).await;
        assert_eq!(code, Some(0), "{stderr}");
    });
    join_all(publishes).await;
    let total = (KEYS * per_key) as u64;
    nats.wait_for_count("PLANT", total).await;
    let mut next: BTreeMap<String, usize> = BTreeMap::new();
    for message in nats.read_stream("PLANT", total).await {
        // A dot inside a topic level never becomes a separator.
        let subject = message.subject.to_string();
        assert!(subject.ends_with(".v1%2E0"), "{subject}");
        let expected = next.entry(subject).or_default();
        assert_eq!(message.payload, expected.to_string());
        *expected += 1;
        let headers = message.headers.unwrap();
        let header = |name: &str| headers.get(name).map(|value| value.as_str().to_owned());
        assert_eq!(header("site").as_deref(), Some("7"));
        assert_eq!(header("Content-Type").as_deref(), Some("text/plain"));
        assert_eq!(header("traceparent").as_deref(), Some(TRACE));
        // Every gateway is in `via`. The peer is the first gateway, unless a broker in between
        // drops the identity.
        let via = header("Weida-Via").unwrap();
        // The mark of the subject that was written is not a hop.
        let hops = via.split(',').filter(|mark| !mark.starts_with("ffffffff"));
        assert_eq!(hops.count(), gateways);
        let peer = (gateways == 2).then(|| first.fingerprint.clone());
        assert_eq!(header("Weida-Peer"), peer);
    }
    assert_eq!(next.len(), KEYS);
    first.assert_counters_balance().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_context_is_forwarded_both_ways() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&server).await;
    nats.create_stream("PLANT", &["plant.>"]).await;
    let gateway = start_weida_to_stream(&server).await;
    let runtime = runtime();
    let pusher = pusher(&runtime, &format!("{}/chain", gateway.weida))
        .await
        .unwrap();
    let trace = TraceContext::parse_traceparent(TRACE).unwrap();
    let traced = TransferMeta::default().with_topic("a").with_trace(trace);
    pusher.send_with(traced, b"traced").await.unwrap();
    let plain = TransferMeta::default().with_topic("a");
    pusher.send_with(plain, b"plain").await.unwrap();
    nats.wait_for_count("PLANT", 2).await;
    for message in nats.read_stream("PLANT", 2).await {
        let headers = message.headers.unwrap();
        let parent = headers.get("traceparent").map(|value| value.as_str());
        match &*message.payload {
            b"traced" => assert_eq!(parent, Some(TRACE)),
            _ => assert_eq!(parent, None),
        }
    }

    let identity = Identity::generate().unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
    let subscriber = runtime.subscriber(tls);
    subscriber.subscribe("#").await.unwrap();
    subscriber
        .connect(&format!("{}/up", gateway.weida))
        .await
        .unwrap();
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("traceparent", TRACE);
    let received = eventually_some(
        || async {
            let published = nats
                .0
                .publish_with_headers("up.x", headers.clone(), "x".into());
            published.await.unwrap();
            let next =
                tokio::time::timeout(std::time::Duration::from_millis(50), subscriber.recv());
            next.await.ok()
        },
        TIMEOUT,
    )
    .await;
    let received = received.unwrap().unwrap();
    assert_eq!(
        received
            .meta()
            .trace
            .map(|value| value.to_traceparent())
            .as_deref(),
        Some(TRACE)
    );
}
