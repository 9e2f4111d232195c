//! End-to-end acknowledgements through two gateways, with MQTT clients at both ends.
//!
//! ```text
//! publisher --QoS 1--> site --push, report requested--> hub --QoS 1--> subscriber
//!           <-PUBACK--      <------report: accepted----     <-PUBACK--
//! ```

use std::path::Path;
use std::time::Duration;

use weida::{Acknowledgement, ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{Gateway, Process, Ready, Signal, TIMEOUT, bin, free_address, run_command};

const RECEIVED: &str = r#"weida_gateway_route_received_total{route="down"}"#;

/// Returns the configuration of a gateway that forwards the pushes of `principal` to MQTT
/// subscribers.
fn hub_config(bind: &str, principal: &str) -> String {
    base_config(&format!(
        r#"
[[listener]]
name = "weida"
protocol = "weida"
bind = "{bind}"
[[route]]
name = "down"
from = {{ weida = "/in", pattern = "pull" }}
to = {{ listener = "mqtt" }}
[[acl]]
principals = ["{principal}"]
listener = "weida"
publish = ["*"]
"#
    ))
}

async fn start_hub() -> Gateway {
    Gateway::run(&hub_config("127.0.0.1:0", "peer:*")).await
}

/// Starts a gateway that pushes what MQTT clients publish to `url`.
async fn start_site(url: &str, rest: &str) -> Gateway {
    Gateway::run(&base_config(&format!(
        r#"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{url}", pattern = "push" }}
{rest}
"#
    )))
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn publisher_is_acknowledged_only_after_the_remote_subscriber() {
    let remote = start_hub().await;
    let local = start_site(&format!("{}/in", remote.weida), "overflow = 'block'").await;
    let mut subscriber = Client::connect(remote.mqtt_port, "display").await;
    subscriber.subscribe("plant/#").await;
    let mut publisher = Client::connect(local.mqtt_port, "sensor").await;

    for id in 1..=3 {
        publisher.send(&publish("plant/7/temp", id, b"21.5")).await;
        let packet_id = subscriber.expect_publish("plant/7/temp", b"21.5").await;
        // The message has reached the subscriber, which has not acknowledged it yet.
        publisher.expect_silence(Duration::from_millis(300)).await;
        subscriber.send(&puback(packet_id)).await;
        publisher.expect_bytes(&puback(id)).await;
    }
    for (gateway, route) in [(&local, "up"), (&remote, "down")] {
        let delivered = format!(r#"weida_gateway_route_delivered_total{{route="{route}"}}"#);
        gateway.wait_for_metric(&delivered, 3.0).await;
        gateway.assert_counters_balance().await;
    }
}

/// The message waits until there is a subscriber, and is reported as `accepted` after its PUBACK.
#[tokio::test(flavor = "multi_thread")]
async fn pusher_receives_a_report_after_the_subscriber_acknowledges() {
    let remote = start_hub().await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let identity = Identity::generate().unwrap();
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
    let pusher = runtime.pusher(tls);
    pusher
        .connect(&format!("{}/in", remote.weida))
        .await
        .unwrap();
    let push = async || {
        let meta = TransferMeta::default()
            .with_topic("plant.7.temp")
            .with_report([Acknowledgement::Accepted.into()]);
        let mut transfer = pusher.open(meta).await.unwrap();
        let cursors = transfer.cursors().unwrap();
        transfer.write_all(b"21.5").await.unwrap();
        transfer.finish().unwrap().delivered().await.unwrap();
        cursors
    };
    let next_report = async |cursors: &mut weida::Cursors| {
        let report = tokio::time::timeout(TIMEOUT, cursors.changed()).await;
        report.expect("the report in time")
    };

    let mut cursors = push().await;
    remote.wait_for_metric(RECEIVED, 1.0).await;
    let mut subscriber = Client::connect(remote.mqtt_port, "display").await;
    subscriber.subscribe("plant/#").await;
    let packet_id = subscriber.expect_publish("plant/7/temp", b"21.5").await;
    assert!(cursors.snapshot().is_empty());
    subscriber.send(&puback(packet_id)).await;
    let report = next_report(&mut cursors).await.unwrap();
    assert_eq!(report.offset(Acknowledgement::Accepted.into()), Some(4));
    assert_eq!(next_report(&mut cursors).await, None);
    remote.assert_counters_balance().await;
}

/// Stops a hub with SIGTERM, and restarts it at the same address with an ACL rule for every peer.
async fn restart(mut hub_process: Gateway, folder: &Path) -> Gateway {
    hub_process.process.signal(Signal::Term).unwrap();
    assert_eq!(hub_process.wait_for_exit(TIMEOUT).await, Some(0));
    let bind = hub_process.weida.split_once('@').unwrap().1;
    Gateway::run_in(folder.to_owned(), &hub_config(bind, "peer:*")).await
}

/// Subscribes, and expects the messages 1 to 5 in order.
async fn assert_five_messages_arrive(hub: &Gateway) {
    let mut subscriber = Client::connect(hub.mqtt_port, "display").await;
    subscriber.subscribe("plant/#").await;
    for number in 1..=5 {
        let id = subscriber.expect_publish("plant/7", &[number]).await;
        subscriber.send(&puback(id)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_the_hub_holds_survive_its_restart() {
    let folder = tempfile::tempdir().unwrap();
    let remote = Gateway::run_in(
        folder.path().to_owned(),
        &hub_config(&free_address().to_string(), "peer:*"),
    )
    .await;
    let local = start_site(&format!("{}/in", remote.weida), "overflow = 'block'").await;
    let mut publisher = Client::connect(local.mqtt_port, "sensor").await;
    for number in 1..=5 {
        publisher
            .send(&publish("plant/7", number.into(), &[number]))
            .await;
    }
    remote.wait_for_metric(RECEIVED, 5.0).await;
    let remote = restart(remote, folder.path()).await;
    assert_five_messages_arrive(&remote).await;
    for id in 1..=5 {
        publisher.expect_bytes(&puback(id)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_messages_wait_until_the_hub_allows_the_key() {
    let folder = tempfile::tempdir().unwrap();
    let other_key = format!("peer:sha256:{}", "0".repeat(64));
    let remote = Gateway::run_in(
        folder.path().to_owned(),
        &hub_config(&free_address().to_string(), &other_key),
    )
    .await;
    let stored = "overflow = \"spill\"\nack_on = \"stored\"";
    let local = start_site(&format!("{}/in", remote.weida), stored).await;
    let mut publisher = Client::connect(local.mqtt_port, "sensor").await;
    for number in 1..=5 {
        publisher
            .send(&publish("plant/7", number.into(), &[number]))
            .await;
        publisher.expect_bytes(&puback(number.into())).await;
    }
    local
        .wait_for_page("/api/v1/status", "no ACL rule", TIMEOUT)
        .await;
    remote.reload_with(&other_key, "peer:*").await;
    let has_arrived = || async { (remote.sum("route_received_total").await >= 5.0).then_some(()) };
    weida_testkit::eventually_some(has_arrived, TIMEOUT)
        .await
        .unwrap();
    // A drain would wait for a subscriber.
    for mut gateway in [local, remote] {
        gateway.process.kill().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn command_line_sink_acknowledges_a_default_route() {
    for arguments in [&["--sink"][..], &["--sink", "--discard"]] {
        let sink = Process::builder(bin("weida").unwrap())
            .args(["serve", "weida://127.0.0.1:0/in"])
            .args(arguments)
            .ready(Ready::Line("weida://sha256:".to_owned()))
            .ready_within(TIMEOUT);
        let sink = sink.spawn().await.unwrap();
        let local = start_site(&sink.stdout()[0], "").await;
        let mut publisher = Client::connect(local.mqtt_port, "sensor").await;
        publisher.send(&publish("plant/7", 1, b"21.5")).await;
        publisher.expect_bytes(&puback(1)).await;
        let delivered = r#"weida_gateway_route_delivered_total{route="up"}"#;
        local.wait_for_metric(delivered, 1.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn send_command_succeeds_only_if_the_gateway_accepts_the_message() {
    let mut gateway = Gateway::run(&base_config(
        "[[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'
        require_client_identity = false
        [[acl]]\nprincipals = ['anonymous']\nlistener = 'weida'
        publish = ['/in', '/unrouted', '/stuck']
        [[route]]\nname = 'in'\nfrom = { weida = '/in' }\nwhen = 'size(topic) > 0'
        to = { listener = 'mqtt' }
        [[route]]\nname = 'denied'\nfrom = { weida = '/denied' }\nto = { weida = '/out' }
        [[route]]\nname = 'stuck'\nfrom = { weida = '/stuck' }\noverflow = 'block'
        to = { listener = 'mqtt', topic = 'unread' }",
    ))
    .await;
    for (path, seconds, expected, text) in [
        ("/in", "3600", 0, "accepted"),
        ("/unrouted", "3600", 4, "check the path"),
        ("/denied", "3600", 4, "ACL denies"),
        ("/stuck", "1", 1, "no report within 1 s"),
    ] {
        let url = format!("{}{path}", gateway.weida);
        let arguments = ["send", "--wait-timeout", seconds, "-m", "x", &url];
        let (code, _, stderr) = run_command(bin("weida").unwrap(), &arguments, b"").await;
        assert_eq!(code, Some(expected), "{path}: {stderr}");
        assert!(stderr.contains(text), "{path}: {stderr}");
    }
    // A shutdown would wait for the stuck message.
    gateway.signal(Signal::Kill);
}

#[tokio::test(flavor = "multi_thread")]
async fn send_command_needs_no_report_from_the_published_crate() {
    let runtime = weida_published::Runtime::new(weida_published::RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/in").unwrap();
    let identity = weida_published::Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap();
    let binding = listener.bind_quic("127.0.0.1:0".parse().unwrap(), identity);
    let binding = binding.await.unwrap();
    let url = format!("weida://{key}@{}/in", binding.local_addr());
    let arguments = ["send", "--wait-timeout", "3600", "-m", "x", &url];
    let receive = async { puller.recv().await.unwrap().collect(8).await.unwrap() };
    let send = run_command(bin("weida").unwrap(), &arguments, b"");
    let ((code, _, stderr), payload) = tokio::join!(send, receive);
    assert_eq!((code, &payload[..]), (Some(0), &b"x"[..]), "{stderr}");
}
