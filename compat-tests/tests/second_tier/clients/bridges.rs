//! Bridges from a real Mosquitto into a listener.

use std::time::Duration;

use weida_testkit::{Gateway, Process, Ready, free_port, mosquitto};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

const CONFIGURATION: &str = r##"
[gateway]
data_dir = "data"
[admin]
bind = "127.0.0.1:0"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#", "$SYS/#"]
"##;

/// Starts a client that prints `got TOPIC PAYLOAD RETAIN` for every message.
async fn subscriber(port: u16, filter: &str) -> Process {
    Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-d", "-F", "got %t %p %r"])
        .args(["-h", "127.0.0.1", "-p", &port.to_string(), "-t", filter])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap()
}

/// Runs `mosquitto_pub` at QoS 1, and returns whether it succeeded.
pub(crate) async fn publish(port: u16, arguments: &str) -> bool {
    let mut process = Process::builder("mosquitto_pub")
        .args(["-h", "127.0.0.1", "-p", &port.to_string(), "-q", "1"])
        .args(arguments.split(' '))
        .spawn()
        .await
        .unwrap();
    process.wait(TIMEOUT).await.unwrap().unwrap().success()
}

async fn expect(subscriber: &Process, message: &str) {
    let line = subscriber
        .wait_for_line(&format!("got {message}"), TIMEOUT)
        .await;
    assert!(line.is_some(), "no {message} in {:#?}", subscriber.stdout());
}

#[tokio::test]
async fn mosquitto_bridge_has_no_echo_keeps_retain_and_reports_its_state() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("gateway.toml"), CONFIGURATION).unwrap();
    let gateway = Gateway::builder_in(folder.path()).start().await;
    let centre = gateway.mqtt_port;
    let monitor = subscriber(centre, "$SYS/broker/connection/+/state").await;
    for version in ["mqttv31", "mqttv311", "mqttv50"] {
        let site = free_port();
        let config = format!(
            "allow_anonymous true\nconnection {version}\n\
             address 127.0.0.1:{centre}\ntopic {version}/# both 1\n\
             bridge_protocol_version {version}\n"
        );
        let mut mosquitto = mosquitto::start(folder.path(), site, &config).await;
        let state = monitor
            .wait_for_line(&format!("{version}/state 1"), TIMEOUT)
            .await;
        assert!(state.is_some(), "{:#?}", mosquitto.stderr());
        let here = subscriber(site, "#").await;
        let there = subscriber(centre, "#").await;

        assert!(publish(site, &format!("-t {version}/cmd -m toggle")).await);
        expect(&there, &format!("{version}/cmd toggle")).await;
        assert!(publish(centre, &format!("-t {version}/door -m open -r")).await);
        expect(&here, &format!("{version}/door open")).await;
        // An echo would have arrived before that message.
        let lines = here.stdout();
        assert_eq!(
            lines
                .iter()
                .filter(|line| line.contains("cmd toggle"))
                .count(),
            1
        );
        expect(
            &subscriber(site, "#").await,
            &format!("{version}/door open 1"),
        )
        .await;

        mosquitto.kill().unwrap();
        let state = monitor
            .wait_for_line(&format!("{version}/state 0"), TIMEOUT)
            .await;
        assert!(state.is_some(), "{:#?}", monitor.stdout());
    }
}
