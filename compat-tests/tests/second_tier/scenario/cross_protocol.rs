//! Routes between two external protocols, without a weida listener.

use serde_json::json;
use weida_testkit::mosquitto::ANONYMOUS;
use weida_testkit::{Gateway, free_port, mosquitto, run_command};

use crate::scenario::sockets::LibzmqSocket;

const MESSAGES: usize = 20;

/// Messages that are published while the destination broker is down arrive once it is up, each once
/// and under the mapped topic.
#[tokio::test(flavor = "multi_thread")]
async fn messages_go_from_one_mqtt_broker_to_another() {
    let folder = tempfile::tempdir().unwrap().keep();
    let near = free_port();
    let far = free_port();
    let _near = mosquitto::start(&folder, near, ANONYMOUS).await;
    let gateway = Gateway::run_in(
        folder.clone(),
        &format!(
            r##"
[gateway]
data_dir = "data"
[[broker]]
name = "near"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{near}"
[[broker]]
name = "far"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{far}"
[[route]]
name = "archive"
from = {{ broker = "near", topic = "plant/+/#" }}
to = {{ broker = "far", topic = "archive/{{1}}/{{rest}}", retain = true }}
ordering = "per-key"
ordering_key = "{{1}}"
[admin]
bind = "127.0.0.1:{}"
"##,
            free_port()
        ),
    )
    .await;
    let subscribed = r#"weida_gateway_broker_up{broker="near"}"#;
    gateway.wait_for_metric(subscribed, 1.0).await;
    let near = near.to_string();
    let received = r#"weida_gateway_route_received_total{route="archive"}"#;
    let publish = async |topic: &str, payload: &str| {
        let publish = ["-p", &near, "-q", "1", "-t", topic, "-m", payload];
        let (code, _, stderr) = run_command("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
    };
    // Messages that are published before the gateway has subscribed are lost, so probe first.
    while gateway.metric(received).await.unwrap_or(0.0) < 1.0 {
        publish("plant/probe/x", "x").await;
    }
    for number in 0..MESSAGES {
        publish(
            &format!("plant/{}/{number}", number % 3),
            &number.to_string(),
        )
        .await;
    }
    let delivered = r#"weida_gateway_route_delivered_total{route="archive"}"#;
    assert_eq!(gateway.metric(delivered).await, Some(0.0));

    let _far = mosquitto::start(&folder, far, ANONYMOUS).await;
    let far = far.to_string();
    let count = MESSAGES.to_string();
    // The messages are retained, so the subscriber may connect late.
    let read = ["-p", &far, "-C", &count, "-W", "25", "-F", "%t %p"];
    let topics = [
        "-t",
        "archive/0/#",
        "-t",
        "archive/1/#",
        "-t",
        "archive/2/#",
    ];
    let (code, out, stderr) =
        run_command("mosquitto_sub", &[&read[..], &topics].concat(), b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    let mut lines: Vec<_> = out.lines().map(str::to_owned).collect();
    lines.sort();
    let mut expected: Vec<_> = (0..MESSAGES)
        .map(|number| format!("archive/{}/{number} {number}", number % 3))
        .collect();
    expected.sort();
    assert_eq!(lines, expected);
    let total = u32::try_from(MESSAGES).unwrap();
    gateway.wait_for_metric(delivered, f64::from(total)).await;
    gateway.assert_counters_balance().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_request_gets_a_reply_from_a_zeromq_worker() {
    let gateway = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "service"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "dealer"
auth = ["anonymous"]
[[route]]
name = "ask"
from = {{ listener = "mqtt", topic = "ask/#" }}
to = {{ socket = "service" }}
delivery = "at-most-once"
timeout = "20s"
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["ask/#", "back/#"]
subscribe = ["#"]
[[acl]]
principals = ["anonymous"]
listener = "service"
subscribe = [""]
[admin]
bind = "127.0.0.1:{}"
"##,
        free_port()
    ))
    .await;
    let service = format!("tcp://{}", gateway.address("service").await);
    let mut worker = LibzmqSocket::open(&json!({ "type": "REP", "connect": [service] })).await;
    worker.start_step(&json!({ "answer": 1 }));
    let port = gateway.mqtt_port.to_string();
    let arguments = ["-p", &port, "-q", "1", "-W", "25", "-v", "-t", "ask/life"];
    let request = ["-e", "back/7", "-m", "forty-two?"];
    let arguments = [&arguments[..], &request].concat();
    let (code, out, stderr) = run_command("mosquitto_rr", &arguments, b"").await;
    assert_eq!(
        (code, out.as_str()),
        (Some(0), "back/7 re:forty-two?"),
        "{stderr}"
    );
    worker.finish_step().await.unwrap();
    let delivered = r#"weida_gateway_route_delivered_total{route="ask"}"#;
    gateway.wait_for_metric(delivered, 1.0).await;
    gateway.assert_counters_balance().await;
}
