//! Request routes and a subscribe route, between the Mosquitto clients and the `weida` command.

use std::path::Path;
use std::time::Duration;

use weida_compat_tests::{python, script};
use weida_testkit::mosquitto::ANONYMOUS;
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, bin, free_port, mosquitto, run_command};

async fn gateway(route: &str) -> Gateway {
    let admin = free_port();
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[route]]
{route}
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["ask/#", "back/#"]
subscribe = ["#"]
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/devices"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await
}

/// Starts `weida serve` on a free port, and returns the URL that it prints.
async fn serve(folder: &Path, role: &[&str], path: &str) -> (Process, String) {
    let process = Process::builder(bin("weida").unwrap())
        .arg("serve")
        .args(role)
        .arg("--identity")
        .arg(folder.join("peer.pem"))
        .arg(format!("weida://127.0.0.1:0{path}"))
        .ready(Ready::Line("weida://sha256:".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    let url = process
        .wait_for_line("weida://sha256:", TIMEOUT)
        .await
        .unwrap();
    (process, url)
}

/// `mosquitto_rr` sends the request, and `weida serve --echo` replies.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_client_sends_a_request_to_a_weida_peer() {
    let folder = tempfile::tempdir().unwrap();
    let (_peer, url) = serve(folder.path(), &["--echo"], "/ask").await;
    let gateway = gateway(&format!(
        r##"
name = "ask"
from = {{ listener = "mqtt", topic = "ask/#" }}
to = {{ weida = "{url}", pattern = "request" }}
delivery = "at-most-once"
ack_on = "reply"
timeout = "20s"
"##
    ))
    .await;
    let port = gateway.mqtt_port.to_string();
    let arguments = ["-p", &port, "-q", "1", "-W", "25", "-v", "-t", "ask/life"];
    let request = ["-e", "back/7", "-m", "forty-two?"];
    let arguments = [&arguments[..], &request].concat();
    let (code, out, stderr) = run_command("mosquitto_rr", &arguments, b"").await;
    assert_eq!(
        (code, out.as_str()),
        (Some(0), "back/7 forty-two?"),
        "{stderr}"
    );
    let delivered = r#"weida_gateway_route_delivered_total{route="ask"}"#;
    gateway.wait_for_metric(delivered, 1.0).await;
    gateway.assert_counters_balance().await;
}

/// `weida request` sends the request, and an MQTT 5 client replies.
#[tokio::test(flavor = "multi_thread")]
async fn weida_peer_sends_a_request_to_an_mqtt_client() {
    let gateway = gateway(
        r##"
name = "devices"
from = { weida = "/devices", pattern = "reply" }
to = { listener = "mqtt", topic = "rpc/{topic}" }
delivery = "at-most-once"
timeout = "20s"
"##,
    )
    .await;
    let port = gateway.mqtt_port.to_string();
    let device = Process::builder(python())
        .args([script("answer.py"), port, "rpc/#".to_owned()])
        .spawn()
        .await
        .unwrap();
    let ready = device.wait_for_line("ready", TIMEOUT).await;
    assert!(ready.is_some(), "{:?}", device.stderr());
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("peer.pem");
    let url = format!("{}/devices", gateway.weida);
    let identity_arguments = ["request", "--identity", key.to_str().unwrap()];
    let arguments = [&identity_arguments[..], &["--topic", "press.7", &url]].concat();
    let (code, out, stderr) = run_command(bin("weida").unwrap(), &arguments, b"state?").await;
    assert_eq!((code, out.as_str()), (Some(0), "STATE?"), "{stderr}");
    assert!(device.wait_for_line("rpc/", TIMEOUT).await.is_some());
    assert_eq!(device.stdout(), ["ready", "rpc/press/7"]);
    let delivered = r#"weida_gateway_route_delivered_total{route="devices"}"#;
    gateway.wait_for_metric(delivered, 1.0).await;
    gateway.assert_counters_balance().await;
}

/// Starts a gateway between weida and an existing broker.
async fn bridge(broker: u16, route: &str) -> Gateway {
    let admin = free_port();
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{broker}"
mqtt = {{ version = "5" }}
[[route]]
{route}
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/devices"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await
}

async fn mosquitto() -> (Process, u16) {
    let folder = tempfile::tempdir().unwrap().keep();
    let port = free_port();
    (mosquitto::start(&folder, port, ANONYMOUS).await, port)
}

#[tokio::test(flavor = "multi_thread")]
async fn mosquitto_client_sends_a_request_to_a_weida_peer() {
    let folder = tempfile::tempdir().unwrap();
    let (_peer, url) = serve(folder.path(), &["--echo"], "/ask").await;
    let (_mosquitto, port) = mosquitto().await;
    let gateway = bridge(
        port,
        &format!(
            r##"
name = "ask"
from = {{ broker = "b", topic = "ask/#" }}
to = {{ weida = "{url}", pattern = "request" }}
delivery = "at-most-once"
timeout = "20s"
"##
        ),
    )
    .await;
    let granted = r#"weida_gateway_mqtt_suback_total{broker="b",code="0x01"}"#;
    gateway.wait_for_metric(granted, 1.0).await;
    let port = port.to_string();
    let arguments = ["-p", &port, "-q", "1", "-W", "25", "-v", "-t", "ask/life"];
    let request = ["-e", "back/7", "-m", "forty-two?"];
    let arguments = [&arguments[..], &request].concat();
    let (code, out, stderr) = run_command("mosquitto_rr", &arguments, b"").await;
    let result = (code, out.as_str());
    assert_eq!(result, (Some(0), "back/7 forty-two?"), "{stderr}");
    gateway.assert_counters_balance().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn weida_peer_sends_a_request_to_a_mosquitto_client() {
    let (_mosquitto, port) = mosquitto().await;
    let gateway = bridge(
        port,
        r##"
name = "devices"
from = { weida = "/devices", pattern = "reply" }
to = { broker = "b", topic = "rpc/{topic}" }
delivery = "at-most-once"
timeout = "20s"
"##,
    )
    .await;
    let granted = r#"weida_gateway_mqtt_suback_total{broker="b",code="0x01"}"#;
    gateway.wait_for_metric(granted, 1.0).await;
    let device = Process::builder(python())
        .args([script("answer.py"), port.to_string(), "rpc/#".to_owned()])
        .spawn()
        .await
        .unwrap();
    let ready = device.wait_for_line("ready", TIMEOUT).await;
    assert!(ready.is_some(), "{:?}", device.stderr());
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("peer.pem");
    let url = format!("{}/devices", gateway.weida);
    let identity_arguments = ["request", "--identity", key.to_str().unwrap()];
    let arguments = [&identity_arguments[..], &["--topic", "press.7", &url]].concat();
    let (code, out, stderr) = run_command(bin("weida").unwrap(), &arguments, b"state?").await;
    assert_eq!((code, out.as_str()), (Some(0), "STATE?"), "{stderr}");
    assert!(device.wait_for_line("rpc/", TIMEOUT).await.is_some());
    assert_eq!(device.stdout(), ["ready", "rpc/press/7"]);
    gateway.assert_counters_balance().await;
}

/// Messages of a remote weida publisher that match the route's filter reach `mosquitto_sub`.
#[tokio::test(flavor = "multi_thread")]
async fn remote_publisher_reaches_mqtt_clients() {
    let folder = tempfile::tempdir().unwrap();
    let (mut peer, url) = serve(folder.path(), &["--pub", "--wait-subscribers", "1"], "/md").await;
    let gateway = gateway(&format!(
        r##"
name = "prices"
from = {{ weida = "{url}", pattern = "subscribe", topic = "price.#" }}
to = {{ listener = "mqtt", topic = "market/{{topic}}" }}
delivery = "at-most-once"
"##
    ))
    .await;
    let port = gateway.mqtt_port.to_string();
    let subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-p", &port, "-d", "-v"])
        .args(["-t", "market/#"])
        .spawn()
        .await
        .unwrap();
    assert!(
        subscriber
            .wait_for_line("Subscribed", TIMEOUT)
            .await
            .is_some()
    );
    // The publisher reads its input only once the gateway has subscribed.
    peer.write_stdin(b"weather.wien 7 C\nprice.bread 3.20\n")
        .unwrap();
    let arrived = subscriber
        .wait_for_line("market/price/bread 3.20", TIMEOUT)
        .await;
    assert!(arrived.is_some(), "{:?}", subscriber.stdout());
    let weather = subscriber.wait_for_line("weather", Duration::ZERO).await;
    assert_eq!(weather, None, "the filter excludes this topic");
    let delivered = r#"weida_gateway_route_delivered_total{route="prices"}"#;
    gateway.wait_for_metric(delivered, 1.0).await;
    gateway.assert_counters_balance().await;
}
