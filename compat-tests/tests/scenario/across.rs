//! Routes between two foreign sides of the running gateway: nobody speaks weida, and there is no weida listener. [gateway 1]
//! [reconciled 6: readings-archive]

use std::path::Path;

use serde_json::json;
use weida_testkit::{Process, Ready, free_port};

use crate::sockets::Socket;
use crate::world::{Gateway, PATIENCE, finish};

const MESSAGES: usize = 20;

async fn mosquitto(folder: &Path, port: u16) -> Process {
    let config =
        format!("user root\nlog_dest none\nlistener {port} 127.0.0.1\nallow_anonymous true\n");
    let file = folder.join(format!("mosquitto-{port}.conf"));
    std::fs::write(&file, config).unwrap();
    Process::builder("/usr/sbin/mosquitto")
        .arg("-c")
        .arg(&file)
        .ready(Ready::Port(([127, 0, 0, 1], port).into()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap()
}

/// What one broker says while the other one is down is there when it comes, under its new name, each message once.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_1_readings_go_from_one_broker_to_another() {
    let folder = tempfile::tempdir().unwrap().keep();
    let (near, far) = (free_port(), free_port());
    let _near = mosquitto(&folder, near).await;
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
from = {{ broker = "near", filter = "plant/+/#" }}
to = {{ broker = "far", topic = "archive/{{1}}/{{rest}}", retain = true }}
ordering = "per-key"
key = "{{1}}"
[admin]
bind = "127.0.0.1:{}"
"##,
            free_port()
        ),
    )
    .await;
    let subscribed = r#"weida_gateway_broker_up{broker="near"}"#;
    gateway.metric_reaches(subscribed, 1.0).await;
    let near = near.to_string();
    let received = r#"weida_gateway_route_received_total{route="archive"}"#;
    let publish = async |topic: &str, payload: &str| {
        let publish = ["-p", &near, "-q", "1", "-t", topic, "-m", payload];
        let (code, _, said) = finish("mosquitto_pub", &publish, b"").await;
        assert_eq!(code, Some(0), "{said}");
    };
    // What comes before the subscription is nobody's.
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

    let _far = mosquitto(&folder, far).await;
    let (far, count) = (far.to_string(), MESSAGES.to_string());
    // Retained, so it doesn't matter who is first.
    let read = ["-p", &far, "-C", &count, "-W", "25", "-F", "%t %p"];
    let topics = [
        "-t",
        "archive/0/#",
        "-t",
        "archive/1/#",
        "-t",
        "archive/2/#",
    ];
    let (code, out, said) = finish("mosquitto_sub", &[&read[..], &topics].concat(), b"").await;
    assert_eq!(code, Some(0), "{said}");
    let mut lines: Vec<_> = out.lines().map(str::to_owned).collect();
    lines.sort();
    let mut wanted: Vec<_> = (0..MESSAGES)
        .map(|it| format!("archive/{}/{it} {it}", it % 3))
        .collect();
    wanted.sort();
    assert_eq!(lines, wanted);
    let all = u32::try_from(MESSAGES).unwrap();
    gateway.metric_reaches(delivered, f64::from(all)).await;
    gateway.law_holds().await;
}

/// An MQTT client asks, a ZeroMQ worker answers.
#[tokio::test(flavor = "multi_thread")]
async fn r6_a_question_goes_from_mqtt_to_zeromq_and_back() {
    let gateway = Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listen]]
name = "service"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "dealer"
auth = ["anonymous"]
[[route]]
name = "ask"
from = {{ listen = "mqtt", filter = "ask/#" }}
to = {{ socket = "service" }}
delivery = "at-most-once"
timeout = "20s"
[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["ask/#", "back/#"]
subscribe = ["#"]
[[grant]]
who = ["anonymous"]
listen = "service"
subscribe = [""]
[admin]
bind = "127.0.0.1:{}"
"##,
        free_port()
    ))
    .await;
    let service = format!("tcp://{}", gateway.address("service").await);
    let mut worker = Socket::open(&json!({ "type": "REP", "connect": [service] })).await;
    worker.begin(&json!({ "answer": 1 }));
    let port = gateway.mqtt_port.to_string();
    let arguments = ["-p", &port, "-q", "1", "-W", "25", "-v", "-t", "ask/life"];
    let question = ["-e", "back/7", "-m", "forty-two?"];
    let arguments = [&arguments[..], &question].concat();
    let (code, out, said) = finish("mosquitto_rr", &arguments, b"").await;
    assert_eq!(
        (code, out.as_str()),
        (Some(0), "back/7 re:forty-two?"),
        "{said}"
    );
    worker.end().await.unwrap();
    let delivered = r#"weida_gateway_route_delivered_total{route="ask"}"#;
    gateway.metric_reaches(delivered, 1.0).await;
    gateway.law_holds().await;
}
