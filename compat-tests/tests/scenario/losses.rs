//! Losses that only show with both sides running. [mqtt 15]

use std::time::Duration;

use weida_testkit::{Process, bin, free_port};

use crate::world::{Gateway, PATIENCE, finish};

/// N7: whoever subscribes late over weida hears nothing of a retained message; a late MQTT client does.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_n7_retained_messages_are_no_state_of_weida() {
    let gateway = Gateway::quickstart(&[]).await;
    let port = gateway.mqtt_port.to_string();
    let publish = |arguments: &[&str]| {
        let mut all = vec!["-p", port.as_str(), "-q", "1", "-t", "state"];
        all.extend_from_slice(arguments);
        let all: Vec<String> = all.into_iter().map(str::to_owned).collect();
        async move {
            let all: Vec<&str> = all.iter().map(String::as_str).collect();
            let (code, _, stderr) = finish("mosquitto_pub", &all, b"").await;
            assert_eq!(code, Some(0), "{stderr}");
        }
    };
    publish(&["-r", "-m", "kept"]).await;
    let late = Process::builder(bin("weida").unwrap())
        .args(["sub", "--count", "1", &format!("{}/mqtt", gateway.weida)])
        .spawn()
        .await
        .unwrap();
    let crossing = async {
        while late
            .line("passing", Duration::from_millis(300))
            .await
            .is_none()
        {
            publish(&["-m", "passing"]).await;
        }
    };
    tokio::time::timeout(PATIENCE, crossing)
        .await
        .expect("a live message arrives");
    assert_eq!(late.stdout(), ["passing"]);
    let arguments = ["-p", port.as_str(), "-C", "1", "-t", "state"];
    let (code, stdout, _) = finish("mosquitto_sub", &arguments, b"").await;
    assert_eq!((code, stdout.trim()), (Some(0), "kept"));
}

const SESSIONS: &str = r##"
[gateway]
data_dir = "data"
[admin]
bind = "127.0.0.1:ADMIN"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
require_client_identity = false
[[route]]
name = "out"
from = { listen = "mqtt", filter = "#" }
to = { weida = "/mqtt", pattern = "publish" }
delivery = "at-most-once"
[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["#"]
subscribe = ["#"]
[[grant]]
who = ["anonymous"]
listen = "weida"
subscribe = ["/mqtt"]
"##;

/// N1: weida has no sessions. What was published while an MQTT client and a weida peer were away reaches the client alone.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_n1_only_mqtt_sessions_queue() {
    let gateway = Gateway::run(&SESSIONS.replace("ADMIN", &free_port().to_string())).await;
    let port = gateway.mqtt_port.to_string();
    let mosquitto = async |program: &str, arguments: &[&str]| {
        let mut all = vec!["-p", port.as_str(), "-q", "1"];
        all.extend_from_slice(arguments);
        let (code, stdout, stderr) = finish(program, &all, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
        stdout.trim().to_owned()
    };
    let peer = async || {
        Process::builder(bin("weida").unwrap())
            .args(["sub", &format!("{}/mqtt", gateway.weida)])
            .spawn()
            .await
            .unwrap()
    };
    let hears = async |peer: &Process, text: &str| {
        let crossing = async {
            while peer.line(text, Duration::from_millis(300)).await.is_none() {
                mosquitto("mosquitto_pub", &["-t", "live", "-m", text]).await;
            }
        };
        let crossed = tokio::time::timeout(PATIENCE, crossing).await;
        crossed.expect("a live message arrives");
    };
    let session = ["-c", "-i", "sleeper", "-t", "state"];
    mosquitto("mosquitto_sub", &[&session[..], &["-E"]].concat()).await;
    let first = peer().await;
    hears(&first, "before").await;
    drop(first);
    mosquitto("mosquitto_pub", &["-t", "state", "-m", "missed"]).await;
    let again = peer().await;
    hears(&again, "after").await;
    assert!(again.stdout().iter().all(|line| line == "after"));
    let kept = mosquitto("mosquitto_sub", &[&session[..], &["-C", "1"]].concat()).await;
    assert_eq!(kept, "missed");
}
