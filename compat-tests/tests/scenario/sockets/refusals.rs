//! Everything that the bridge refuses unless told otherwise: seen by who is refused, and by its counter. [zmq 17.3, 17.4]

use serde_json::json;
use weida_testkit::{Process, Ready, free_port};
use weida_zmq::{Context, EventKind, SubSocket};

use super::{Keys, Socket, bound, folder, gateway, head, serve};
use crate::world::{Gateway, PATIENCE};

const QUOTES: &str = r#"
[[listen]]
name = "quotes"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pub"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "quotes"
subscribe = ["eu."]
[[route]]
name = "quotes"
from = { weida = "weida://sha256:abababababababababababababababababababababababababababababababab@127.0.0.1:9/quotes", pattern = "subscribe" }
to = { socket = "quotes", prefix_match = "strict" }
delivery = "at-most-once"
"#;

/// A subscriber hears why: ours as an event, libzmq by losing its connection.
#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_s17_31_a_subscription_is_refused_with_its_reason() {
    let gateway = gateway(QUOTES).await;
    let at = bound(&gateway, "quotes").await;
    for (prefix, reason) in [("us.", "not allowed"), ("eu.de", "bad prefix")] {
        let context = Context::new();
        let subscriber = SubSocket::new(&context).unwrap();
        let mut events = subscriber.monitor(u32::MAX);
        subscriber.subscribe(prefix).unwrap();
        subscriber.connect(&at).unwrap();
        let heard = async {
            loop {
                let event = events.next().await.unwrap();
                if event.kind == EventKind::PeerError {
                    return event.detail;
                }
            }
        };
        let heard = tokio::time::timeout(PATIENCE, heard).await;
        let heard = heard.expect("the rejection is reported");
        assert!(heard.contains(reason), "{prefix}: {heard}");
        let series = format!(
            r#"weida_gateway_zmq_refused_peers_total{{listener="quotes",reason="{reason}"}}"#
        );
        gateway.metric_reaches(&series, 1.0).await;
    }
    let before = "weida_gateway_listener_refused_total{listener=\"quotes\",op=\"subscribe\"";
    gateway
        .metric_reaches(&format!("{before},cause=\"not_authorized\"}}"), 1.0)
        .await;
    let description = json!({ "type": "SUB", "connect": [at], "subscribe": ["us."] });
    let _libzmq = Socket::open(&description).await;
    let again = r#"weida_gateway_zmq_refused_peers_total{listener="quotes",reason="not allowed"}"#;
    gateway.metric_reaches(again, 2.0).await;
    let logged = gateway.process.line("peer refused", PATIENCE).await;
    assert!(logged.is_some_and(|line| line.contains("not allowed")));
}

/// What cannot cross is dropped whole and counted by cause. [zmq 17.3 L1, L4]
#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_l1_l4_messages_that_cannot_cross_are_counted() {
    let mut feed = Socket::open(&json!({ "type": "PUB", "bind": ["tcp://127.0.0.1:*"] })).await;
    let gateway = gateway(&format!(
        r#"
[[broker]]
name = "feed"
protocol = "zmq"
url = "{}"
pattern = "sub"
[[route]]
name = "feed"
from = {{ socket = "feed" }}
to = {{ weida = "/feed", pattern = "publish" }}
delivery = "at-most-once"
"#,
        feed.at
    ))
    .await;
    let up = r#"weida_gateway_broker_up{broker="feed"}"#;
    gateway.metric_reaches(up, 1.0).await;
    for (frames, cause) in [
        (json!(["topic alone"]), "bad_payload"),
        (json!(["topic", "one", "too many"]), "bad_payload"),
        (json!(["\u{ff}", "octets"]), "bad_name"),
    ] {
        let series =
            format!(r#"weida_gateway_route_dropped_total{{route="feed",cause="{cause}"}}"#);
        let before = gateway.metric(&series).await.unwrap_or_default();
        // The subscription may not have arrived at the publisher yet.
        let counted = async {
            while gateway.metric(&series).await.unwrap_or_default() <= before {
                feed.step(&json!({ "frames": [frames] })).await;
            }
        };
        let counted = tokio::time::timeout(PATIENCE, counted).await;
        counted.unwrap_or_else(|_| panic!("{frames} is not counted as {cause}"));
    }
    let said = gateway.process.line("frame count does not match", PATIENCE);
    let said = said.await.expect("the log has the reason");
    assert!(said.contains("a topic and a payload"), "{said}");
    gateway.law_holds().await;
}

/// Whoever may not push is refused before the first message, and so is a key that is not on the list.
#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_l6_keys_and_grants_are_judged_in_the_handshake() {
    let (folder, keys, stranger) = (folder(), Keys::new(), Keys::new());
    keys.write(&folder, "server_secret");
    let listed = format!("# who may connect\n{}\n", keys.text("client"));
    std::fs::write(folder.join("allowed"), listed).unwrap();
    let tables = r#"
[[listen]]
name = "jobs"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pull"
curve = { secret_key_file = "server_secret", allowed_keys_file = "allowed" }
[[listen]]
name = "open"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pull"
auth = ["anonymous"]
[[grant]]
who = ["curve-key:*"]
listen = "jobs"
publish = [""]
[[grant]]
who = ["anonymous"]
listen = "open"
publish = ["only.some."]
"#;
    let gateway = Gateway::run_in(folder, &(head(free_port()) + tables)).await;
    let mut unknown = stranger.json.clone();
    unknown["server"] = keys.json["server"].clone();
    let at = bound(&gateway, "jobs").await;
    let description = |keys: &serde_json::Value| json!({ "type": "PUSH", "connect": [at], "keys": keys, "side": "client" });
    let _stranger = Socket::open(&description(&unknown)).await;
    let refused = |listener: &str, cause: &str| {
        format!(
            r#"weida_gateway_listener_refused_total{{listener="{listener}",op="connect",cause="{cause}"}}"#
        )
    };
    gateway
        .metric_reaches(&refused("jobs", "not_authenticated"), 1.0)
        .await;
    let _friend = Socket::open(&description(&keys.json)).await;
    let peers = r#"weida_gateway_zmq_peers{listener="jobs"}"#;
    gateway.metric_reaches(peers, 1.0).await;
    let at = bound(&gateway, "open").await;
    let _anybody = Socket::open(&json!({ "type": "PUSH", "connect": [at] })).await;
    gateway
        .metric_reaches(&refused("open", "not_authorized"), 1.0)
        .await;
}

/// A second DEALER that calls itself like the first gets none of its answers, and the operator sees both addresses.
/// [weida S8-34, S8-35]
#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_s8_34_s8_35_a_rogue_gets_none_of_the_victims_replies() {
    let (_peer, url) = serve(&folder(), "--echo", "weida://127.0.0.1:0/ask").await;
    let gateway = gateway(&format!(
        r#"
[[listen]]
name = "ask"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "router"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "ask"
publish = [""]
[[route]]
name = "ask"
from = {{ socket = "ask" }}
to = {{ weida = "{url}", pattern = "request" }}
delivery = "at-most-once"
"#
    ))
    .await;
    let at = bound(&gateway, "ask").await;
    let named = json!({ "type": "DEALER", "connect": [at], "identity": "victim" });
    let mut victim = Socket::open(&named).await;
    victim.step(&json!({ "ask": [0, 1], "prefix": "" })).await;
    let mut rogue = Socket::open(&named).await;
    rogue.step(&json!({ "patience": 1000 })).await;
    rogue.begin(&json!({ "raw": 1 }));
    let claims = r#"weida_gateway_zmq_duplicate_ids_total{listener="ask"}"#;
    gateway.metric_reaches(claims, 1.0).await;
    victim.step(&json!({ "ask": [1, 200], "prefix": "" })).await;
    let stolen = rogue.end().await;
    assert!(stolen.is_err(), "{stolen:?}");
    let logged = gateway.process.line("duplicate routing id", PATIENCE).await;
    let logged = logged.expect("both addresses are logged");
    assert!(logged.matches("127.0.0.1:").count() >= 2, "{logged}");
    gateway.law_holds().await;
}

/// ZeroMQ, weida, MQTT: a topic and its payload arrive as they were sent.
#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_a_chain_from_pub_through_weida_to_an_mqtt_subscriber() {
    let mut feed = Socket::open(&json!({ "type": "PUB", "bind": ["tcp://127.0.0.1:*"] })).await;
    let first = gateway(&format!(
        r#"
[[broker]]
name = "feed"
protocol = "zmq"
url = "{}"
pattern = "sub"
[[route]]
name = "feed"
from = {{ socket = "feed", prefix = ["plant."], demand = true }}
to = {{ weida = "/feed", pattern = "publish" }}
delivery = "at-most-once"
"#,
        feed.at
    ))
    .await;
    let second = gateway(&format!(
        r##"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "mqtt"
subscribe = ["#"]
[[route]]
name = "feed"
from = {{ weida = "{}/feed", pattern = "subscribe" }}
to = {{ listen = "mqtt" }}
delivery = "at-most-once"
"##,
        first.weida
    ))
    .await;
    let seen = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-v", "-d", "-t", "plant/#"])
        .args(["-p", &second.mqtt_port.to_string()])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    let crossed = async {
        let soon = std::time::Duration::from_millis(200);
        while seen.line("plant/7/temp 21.5", soon).await.is_none() {
            let reading = json!({ "frames": [["plant.7.temp", "21.5"]] });
            feed.step(&reading).await;
        }
    };
    let crossed = tokio::time::timeout(PATIENCE, crossed).await;
    crossed.expect("a reading passes both gateways");
}
