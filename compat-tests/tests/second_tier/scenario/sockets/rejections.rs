//! Peers and messages that the ZeroMQ adapter rejects by default, as seen by the peer and in the
//! counters.

use serde_json::json;
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, free_port};
use weida_zmq::{Context, EventKind, SubSocket};

use super::{CurveKeys, LibzmqSocket, base_config, endpoint_of, folder, gateway, serve};

const QUOTES: &str = r#"
[[listener]]
name = "quotes"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pub"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "quotes"
subscribe = ["eu."]
[[route]]
name = "quotes"
from = { weida = "weida://sha256:abababababababababababababababababababababababababababababababab@127.0.0.1:9/quotes", pattern = "subscribe", topic = "eu.fr.#" }
to = { socket = "quotes" }
delivery = "at-most-once"
"#;

/// A socket of `weida-zmq` gets the reason as a monitor event. A libzmq socket is only
/// disconnected.
#[tokio::test(flavor = "multi_thread")]
async fn subscription_is_rejected_with_its_reason() {
    let gateway = gateway(QUOTES).await;
    let endpoint = endpoint_of(&gateway, "quotes").await;
    for (prefix, reason) in [("us.", "not allowed"), ("eu.de.", "bad prefix")] {
        let context = Context::new();
        let subscriber = SubSocket::new(&context).unwrap();
        let mut events = subscriber.monitor(EventKind::all());
        subscriber.subscribe(prefix).unwrap();
        subscriber.connect(&endpoint).unwrap();
        let detail = async {
            loop {
                let event = events.next().await.unwrap();
                if event.kind == EventKind::PEER_ERROR {
                    return event.detail;
                }
            }
        };
        let detail = tokio::time::timeout(TIMEOUT, detail).await;
        let detail = detail.expect("the rejection is reported");
        assert!(detail.contains(reason), "{prefix}: {detail}");
        let series = format!(
            r#"weida_gateway_zmq_refused_peers_total{{listener="quotes",reason="{reason}"}}"#
        );
        gateway.wait_for_metric(&series, 1.0).await;
    }
    let before = "weida_gateway_listener_refused_total{listener=\"quotes\",op=\"subscribe\"";
    gateway
        .wait_for_metric(&format!("{before},cause=\"not_authorized\"}}"), 1.0)
        .await;
    let description = json!({ "type": "SUB", "connect": [endpoint], "subscribe": ["us."] });
    let _libzmq = LibzmqSocket::open(&description).await;
    let again = r#"weida_gateway_zmq_refused_peers_total{listener="quotes",reason="not allowed"}"#;
    gateway.wait_for_metric(again, 2.0).await;
    let logged = gateway.process.wait_for_line("peer refused", TIMEOUT).await;
    assert!(logged.is_some_and(|line| line.contains("not allowed")));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_messages_are_dropped_and_counted() {
    let mut feed =
        LibzmqSocket::open(&json!({ "type": "PUB", "bind": ["tcp://127.0.0.1:*"] })).await;
    let gateway = gateway(&format!(
        r#"
[[broker]]
name = "feed"
protocol = "zmq"
url = "{}"
pattern = "sub"
[[route]]
name = "feed"
from = {{ socket = "feed", frames = "topic-payload" }}
to = {{ weida = "/feed", pattern = "publish" }}
delivery = "at-most-once"
"#,
        feed.endpoint
    ))
    .await;
    let up = r#"weida_gateway_broker_up{broker="feed"}"#;
    gateway.wait_for_metric(up, 1.0).await;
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
        let counted = tokio::time::timeout(TIMEOUT, counted).await;
        counted.unwrap_or_else(|_| panic!("{frames} is not counted as {cause}"));
    }
    let logged = gateway
        .process
        .wait_for_line("cannot forward a ZeroMQ message", TIMEOUT);
    let logged = logged.await.expect("the log has the reason");
    assert!(logged.contains("`frames` expects 2"), "{logged}");
    gateway.assert_counters_balance().await;
}

/// A peer without an ACL rule and a key that is not allowed are both rejected before the first
/// message.
#[tokio::test(flavor = "multi_thread")]
async fn keys_and_acl_rules_are_checked_in_the_handshake() {
    let folder = folder();
    let keys = CurveKeys::new();
    let unknown_keys = CurveKeys::new();
    keys.write(&folder, "server_secret");
    let listed = format!("# who may connect\n{}\n", keys.text("client"));
    std::fs::write(folder.join("allowed"), listed).unwrap();
    let tables = r#"
[[listener]]
name = "jobs"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pull"
curve = { secret_key_file = "server_secret", allowed_keys_file = "allowed" }
[[listener]]
name = "open"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "pull"
auth = ["anonymous"]
[[acl]]
principals = ["curve-key:*"]
listener = "jobs"
publish = [""]
[[acl]]
principals = ["anonymous"]
listener = "open"
publish = ["only.some."]
"#;
    let gateway = Gateway::run_in(folder, &(base_config(free_port()) + tables)).await;
    let mut unknown = unknown_keys.json.clone();
    unknown["server"] = keys.json["server"].clone();
    let endpoint = endpoint_of(&gateway, "jobs").await;
    let description = |keys: &serde_json::Value| {
        json!({
            "type": "PUSH", "connect": [endpoint], "keys": keys, "side": "client",
        })
    };
    let _unknown = LibzmqSocket::open(&description(&unknown)).await;
    let refused = |listener: &str, cause: &str| {
        format!(
            r#"weida_gateway_listener_refused_total{{listener="{listener}",op="connect",cause="{cause}"}}"#
        )
    };
    gateway
        .wait_for_metric(&refused("jobs", "not_authenticated"), 1.0)
        .await;
    let _allowed = LibzmqSocket::open(&description(&keys.json)).await;
    let peers = r#"weida_gateway_zmq_peers{listener="jobs"}"#;
    gateway.wait_for_metric(peers, 1.0).await;
    let endpoint = endpoint_of(&gateway, "open").await;
    let _anonymous = LibzmqSocket::open(&json!({ "type": "PUSH", "connect": [endpoint] })).await;
    gateway
        .wait_for_metric(&refused("open", "not_authorized"), 1.0)
        .await;
}

/// A second DEALER with the same routing ID gets none of the first one's replies, and both
/// addresses are logged.
#[tokio::test(flavor = "multi_thread")]
async fn peer_with_a_duplicate_routing_id_gets_no_replies_meant_for_the_first() {
    let (_peer, url) = serve(&folder(), "--echo", "weida://127.0.0.1:0/ask").await;
    let gateway = gateway(&format!(
        r#"
[[listener]]
name = "ask"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "router"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "ask"
publish = [""]
[[route]]
name = "ask"
from = {{ socket = "ask" }}
to = {{ weida = "{url}", pattern = "request" }}
delivery = "at-most-once"
"#
    ))
    .await;
    let endpoint = endpoint_of(&gateway, "ask").await;
    let named = json!({ "type": "DEALER", "connect": [endpoint], "identity": "victim" });
    let mut victim = LibzmqSocket::open(&named).await;
    victim.step(&json!({ "ask": [0, 1], "prefix": "" })).await;
    let mut rogue = LibzmqSocket::open(&named).await;
    rogue.step(&json!({ "timeout_ms": 1000 })).await;
    rogue.start_step(&json!({ "raw": 1 }));
    let duplicates = r#"weida_gateway_zmq_duplicate_ids_total{listener="ask"}"#;
    gateway.wait_for_metric(duplicates, 1.0).await;
    victim.step(&json!({ "ask": [1, 200], "prefix": "" })).await;
    let stolen = rogue.finish_step().await;
    assert!(stolen.is_err(), "{stolen:?}");
    let logged = gateway
        .process
        .wait_for_line("duplicate routing id", TIMEOUT)
        .await;
    let logged = logged.expect("both addresses are logged");
    assert!(logged.matches("127.0.0.1:").count() >= 2, "{logged}");
    gateway.assert_counters_balance().await;
}

/// A topic and its payload are unchanged from ZeroMQ over weida to MQTT.
#[tokio::test(flavor = "multi_thread")]
async fn pub_reaches_an_mqtt_subscriber_through_weida() {
    let mut feed =
        LibzmqSocket::open(&json!({ "type": "PUB", "bind": ["tcp://127.0.0.1:*"] })).await;
    let first = gateway(&format!(
        r#"
[[broker]]
name = "feed"
protocol = "zmq"
url = "{}"
pattern = "sub"
[[route]]
name = "feed"
from = {{ socket = "feed", topic = ["plant."], subscribe_on_demand = true }}
to = {{ weida = "/feed", pattern = "publish" }}
delivery = "at-most-once"
"#,
        feed.endpoint
    ))
    .await;
    let second = gateway(&format!(
        r##"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
subscribe = ["#"]
[[route]]
name = "feed"
from = {{ weida = "{}/feed", pattern = "subscribe" }}
to = {{ listener = "mqtt" }}
delivery = "at-most-once"
"##,
        first.weida
    ))
    .await;
    let subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-v", "-d", "-t", "plant/#"])
        .args(["-p", &second.mqtt_port.to_string()])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let received = async {
        let soon = std::time::Duration::from_millis(200);
        while subscriber
            .wait_for_line("plant/7/temp 21.5", soon)
            .await
            .is_none()
        {
            let reading = json!({ "frames": [["plant.7.temp", "21.5"]] });
            feed.step(&reading).await;
        }
    };
    let received = tokio::time::timeout(TIMEOUT, received).await;
    received.expect("a reading passes both gateways");
}
