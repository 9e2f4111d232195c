//! Messages on a long way: MQTT client, gateway, weida, gateway, stream. [gateway 17: 2, 23]

use std::collections::BTreeMap;

use futures_util::future::join_all;
use serde_json::json;
use weida::{ClientTls, Identity, TransferMeta, Trust};
use weida_core::TraceContext;
use weida_testkit::{NatsServer, NatsVersion, eventually_some, free_port};

use super::{Other, pusher, runtime};
use crate::rabbit::Rabbit;
use crate::sockets::Socket;
use crate::world::{Gateway, PATIENCE, finish, is_long};

const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// From weida into a stream.
async fn into_stream(server: &NatsServer) -> Gateway {
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listen]]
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
[[grant]]
who = ["peer:*"]
listen = "weida"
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

/// The MQTT and NATS legs of the chain: every message, in the order of its key, with its headers and content type.
#[tokio::test(flavor = "multi_thread")]
async fn nats_scenario_2_a_chain_of_hops_keeps_order_and_headers() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let other = Other::at(&server).await;
    other.stream("PLANT", &["plant.>"]).await;
    let second = into_stream(&server).await;
    let first = from_mqtt(&second).await;
    travel(&first, &other, 2).await;
    second.law_holds().await;
}

/// The whole chain: MQTT, weida, an exchange with its queue, a stream, a ZeroMQ socket. Each leg has a gateway of its own, as one that met its own mark would take
/// it for a loop.
pub(crate) async fn scenario_2_the_whole_chain_keeps_order_and_headers(rabbit: &Rabbit) {
    let server = NatsServer::start(NatsVersion::Current).await;
    let other = Other::at(&server).await;
    other.stream("PLANT", &["plant.>"]).await;
    rabbit.client().await.exchange("chain", "#").await;
    let broker = format!(
        "[gateway]\ndata_dir = \"data\"\n[[broker]]\nname = \"r\"\nprotocol = \"amqp091\"\nurl = \"{}\"\n",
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
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
name = "queue"
from = {{ weida = "/chain", pattern = "pull" }}
to = {{ broker = "r", exchange = "chain" }}
ack_on = "accepted"
ordering = "per-key"
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/chain"]
[admin]
bind = "127.0.0.1:{}"
"##,
        free_port()
    ))
    .await;
    let first = from_mqtt(&second).await;
    travel(&first, &other, 3).await;
    second.law_holds().await;
    third.law_holds().await;
    to_a_socket(&server, &other).await;
}

/// The last leg: libzmq gets what the stream has, in its order. Its messages have no headers.
async fn to_a_socket(server: &NatsServer, other: &Other) {
    let fourth = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[broker]]
name = "n"
protocol = "nats"
url = "{}"
[[listen]]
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
[[grant]]
who = ["anonymous"]
listen = "out"
subscribe = [""]
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await;
    let at = format!("tcp://{}", fourth.address("out").await);
    let mut socket = Socket::open(&json!({ "type": "PULL", "connect": [at] })).await;
    let kept = other.all("PLANT", other.kept("PLANT").await).await;
    let numbers = kept
        .iter()
        .map(|it| serde_json::from_slice(&it.payload).unwrap());
    socket.begin(&json!({ "receive": kept.len() }));
    assert_eq!(
        socket.end().await.unwrap(),
        json!(numbers.collect::<Vec<u32>>())
    );
}

/// Takes what MQTT clients publish to the next gateway. A receipt would not keep the order: two transfers that a transport holds may
/// be read either way round. [weida BR-11]
async fn from_mqtt(next: &Gateway) -> Gateway {
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[route]]
name = "chain"
from = {{ listen = "mqtt", filter = "line/#" }}
to = {{ weida = "{}/chain", pattern = "push", topic = "{{rest}}" }}
ack_on = "accepted"
attempt_timeout = "30s"
ordering = "per-key"
[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["line/#"]
[admin]
bind = "127.0.0.1:{}"
"##,
        next.weida,
        free_port()
    ))
    .await
}

/// Publishes at the first of so many gateways, and looks at what the stream has.
async fn travel(first: &Gateway, other: &Other, gateways: usize) {
    const KEYS: usize = 4;
    let each: usize = if is_long() { 2500 } else { 250 };
    let port = first.mqtt_port.to_string();
    let publishes = (0..KEYS).map(async |key| {
        let topic = format!("line/{key}/v1.0");
        let lines: String = (0..each).map(|number| format!("{number}\n")).collect();
        let publish = ["-V", "5", "-p", &port, "-q", "1", "-t", &topic, "-l"];
        let more = [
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
        let publish = [&publish[..], &more].concat();
        let (code, _, said) = finish("mosquitto_pub", &publish, lines.as_bytes()).await;
        assert_eq!(code, Some(0), "{said}");
    });
    join_all(publishes).await;
    let all = (KEYS * each) as u64;
    other.keeps("PLANT", all).await;
    let mut next: BTreeMap<String, usize> = BTreeMap::new();
    for message in other.all("PLANT", all).await {
        // A dot inside a level is no border of levels anywhere on the way.
        let subject = message.subject.to_string();
        assert!(subject.ends_with(".v1%2E0"), "{subject}");
        let expected = next.entry(subject).or_default();
        assert_eq!(message.payload, expected.to_string());
        *expected += 1;
        let headers = message.headers.unwrap();
        let header = |name: &str| headers.get(name).map(|it| it.as_str().to_owned());
        assert_eq!(header("site").as_deref(), Some("7"));
        assert_eq!(header("Content-Type").as_deref(), Some("text/plain"));
        assert_eq!(header("traceparent").as_deref(), Some(TRACE));
        // The marks of all gateways, and no peer but the first of them; a broker in between proves nobody.
        assert_eq!(header("Weida-Via").unwrap().split(',').count(), gateways);
        let proved = (gateways == 2).then(|| first.fingerprint.clone());
        assert_eq!(header("Weida-Peer"), proved);
    }
    assert_eq!(next.len(), KEYS);
    first.law_holds().await;
}

/// The trace of a message is the same on the other side, both ways, and none is invented.
#[tokio::test(flavor = "multi_thread")]
async fn nats_scenario_23_a_trace_crosses_both_ways() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let other = Other::at(&server).await;
    other.stream("PLANT", &["plant.>"]).await;
    let gateway = into_stream(&server).await;
    let runtime = runtime();
    let pusher = pusher(&runtime, &format!("{}/chain", gateway.weida))
        .await
        .unwrap();
    let trace = TraceContext::parse_traceparent(TRACE).unwrap();
    let traced = TransferMeta::default().with_topic("a").with_trace(trace);
    pusher.send_with(traced, b"traced").await.unwrap();
    let plain = TransferMeta::default().with_topic("a");
    pusher.send_with(plain, b"plain").await.unwrap();
    other.keeps("PLANT", 2).await;
    for message in other.all("PLANT", 2).await {
        let headers = message.headers.unwrap();
        let parent = headers.get("traceparent").map(|it| it.as_str());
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
    let came = eventually_some(
        || async {
            let published = other
                .0
                .publish_with_headers("up.x", headers.clone(), "x".into());
            published.await.unwrap();
            let next =
                tokio::time::timeout(std::time::Duration::from_millis(50), subscriber.recv());
            next.await.ok()
        },
        PATIENCE,
    )
    .await;
    let came = came.unwrap().unwrap();
    assert_eq!(
        came.meta().trace.map(|it| it.to_traceparent()).as_deref(),
        Some(TRACE)
    );
}
