//! Tests of MQTT features that weida peers do not get: retained messages and persistent sessions.

use std::time::Duration;

use weida_testkit::{Gateway, Process, TIMEOUT, bin, free_port, run_command};

/// A late weida subscriber does not get a retained message, but a late MQTT client does.
#[tokio::test(flavor = "multi_thread")]
async fn retained_messages_do_not_reach_late_weida_subscribers() {
    let gateway = Gateway::quickstart(&[]).await;
    let port = gateway.mqtt_port.to_string();
    let publish = |arguments: &[&str]| {
        let mut full = vec!["-p", port.as_str(), "-q", "1", "-t", "state"];
        full.extend_from_slice(arguments);
        let full: Vec<String> = full.into_iter().map(str::to_owned).collect();
        async move {
            let full: Vec<&str> = full.iter().map(String::as_str).collect();
            let (code, _, stderr) = run_command("mosquitto_pub", &full, b"").await;
            assert_eq!(code, Some(0), "{stderr}");
        }
    };
    publish(&["-r", "-m", "kept"]).await;
    let late = Process::builder(bin("weida").unwrap())
        .args(["sub", "--count", "1", &format!("{}/mqtt", gateway.weida)])
        .spawn()
        .await
        .unwrap();
    let attempts = async {
        while late
            .wait_for_line("passing", Duration::from_millis(300))
            .await
            .is_none()
        {
            publish(&["-m", "passing"]).await;
        }
    };
    tokio::time::timeout(TIMEOUT, attempts)
        .await
        .expect("a live message arrives");
    assert_eq!(late.stdout(), ["passing"]);
    let arguments = ["-p", port.as_str(), "-C", "1", "-t", "state"];
    let (code, stdout, _) = run_command("mosquitto_sub", &arguments, b"").await;
    assert_eq!((code, stdout.trim()), (Some(0), "kept"));
}

const SESSIONS: &str = r##"
[gateway]
data_dir = "data"
[admin]
bind = "127.0.0.1:ADMIN"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
require_client_identity = false
[[route]]
name = "out"
from = { listener = "mqtt", topic = "#" }
to = { weida = "/mqtt", pattern = "publish" }
delivery = "at-most-once"
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]
[[acl]]
principals = ["anonymous"]
listener = "weida"
subscribe = ["/mqtt"]
"##;

/// weida has no sessions, so messages published during a disconnect reach only the MQTT client.
#[tokio::test(flavor = "multi_thread")]
async fn only_mqtt_sessions_queue() {
    let gateway = Gateway::run(&SESSIONS.replace("ADMIN", &free_port().to_string())).await;
    let port = gateway.mqtt_port.to_string();
    let mosquitto = async |program: &str, arguments: &[&str]| {
        let mut full = vec!["-p", port.as_str(), "-q", "1"];
        full.extend_from_slice(arguments);
        let (code, stdout, stderr) = run_command(program, &full, b"").await;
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
    let wait_until_received = async |peer: &Process, text: &str| {
        let attempts = async {
            while peer
                .wait_for_line(text, Duration::from_millis(300))
                .await
                .is_none()
            {
                mosquitto("mosquitto_pub", &["-t", "live", "-m", text]).await;
            }
        };
        let received = tokio::time::timeout(TIMEOUT, attempts).await;
        received.expect("a live message arrives");
    };
    let session = ["-c", "-i", "sleeper", "-t", "state"];
    mosquitto("mosquitto_sub", &[&session[..], &["-E"]].concat()).await;
    let first = peer().await;
    wait_until_received(&first, "before").await;
    drop(first);
    mosquitto("mosquitto_pub", &["-t", "state", "-m", "missed"]).await;
    let second = peer().await;
    wait_until_received(&second, "after").await;
    assert!(second.stdout().iter().all(|line| line == "after"));
    let queued = mosquitto("mosquitto_sub", &[&session[..], &["-C", "1"]].concat()).await;
    assert_eq!(queued, "missed");
}
