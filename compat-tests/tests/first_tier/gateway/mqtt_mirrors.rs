//! Retained messages are restored to a side that has lost them. A gateway plays the broker.

use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, TIMEOUT, free_port};

use crate::common::mqtt_mirrors::{
    ALL_OF_LISTENER, LISTENER, PULL, WEIDA, converge, retain, route,
};
use crate::common::mqtt5_client::{Client, message};

/// Starts an empty broker at `port`.
async fn empty_broker(port: u16) -> Gateway {
    let bind = format!("127.0.0.1:{port}\"\nanonymous_sessions = true\n");
    Gateway::run(&base_config("").replacen("127.0.0.1:0\"\n", &bind, 1)).await
}

fn broker_table(port: u16, version: &str) -> String {
    format!(
        "[[broker]]\nname = 'b'\nurl = 'mqtt://127.0.0.1:{port}'\nreconnect = {{ max = '200ms' }}
        mqtt = {{ version = '{version}' }}\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn two_way_bridge_restores_an_empty_broker_without_echoes_or_old_values() {
    for version in ["5", "3.1.1"] {
        let port = free_port();
        let mut broker = empty_broker(port).await;
        let tables = broker_table(port, version)
            + &route("out", ALL_OF_LISTENER, "broker = 'b'")
            + "overflow = 'block'\n"
            + &route("in", "broker = 'b', topic = '#'", LISTENER);
        let relay = weida_testkit::TcpRelay::start(([127, 0, 0, 1], port).into(), 1);
        let relay = relay.await.unwrap();
        let tables = tables.replace(&format!("127.0.0.1:{port}"), &relay.addr().to_string());
        let gateway = Gateway::run(&base_config(&tables)).await;
        retain(gateway.mqtt_port, "ours", "1").await;
        retain(gateway.mqtt_port, "changed", "old").await;
        retain(port, "theirs", "1").await;
        let before = [("ours", "1"), ("changed", "old"), ("theirs", "1")];
        let mut local = converge(gateway.mqtt_port, &before).await;

        relay.faults(|faults| faults.refusing = true);
        broker.process.kill().unwrap();
        let _broker = empty_broker(port).await;
        retain(port, "changed", "new").await;
        relay.restore();
        let after = [("ours", "1"), ("changed", "new"), ("theirs", "1")];
        let mut remote = converge(port, &after).await;
        remote.publish(message("end", "", false)).await;
        assert_eq!(local.next().await.payload, "new");
        assert_eq!(local.next().await.topic.as_str(), "end");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_behind_another_gateway_gets_the_retained_messages_again() {
    let port = free_port();
    let mut broker = empty_broker(port).await;
    let tables = [
        WEIDA,
        &broker_table(port, "5"),
        &route("in", PULL, "broker = 'b'"),
    ];
    let hub = Gateway::run(&base_config(&tables.concat())).await;
    let push = route(
        "out",
        ALL_OF_LISTENER,
        &format!("weida = '{}/in'", hub.weida),
    );
    // A PUBACK then means that the first broker has the message.
    let site = Gateway::run(&base_config(&(push + "\noverflow = 'block'\n"))).await;
    let mut device = Client::connect(site.mqtt_port).await;
    for (topic, payload, retain) in [
        ("a", "1", true),
        ("b", "1", true),
        ("b", "", true),
        ("c", "1", false),
    ] {
        device.publish(message(topic, payload, retain)).await;
    }
    broker.process.kill().unwrap();
    let _broker = empty_broker(port).await;
    let mut reader = converge(port, &[("a", "1")]).await;
    device.publish(message("end", "", false)).await;
    assert_eq!(reader.next().await.topic.as_str(), "end");
}

#[tokio::test(flavor = "multi_thread")]
async fn route_that_is_added_later_forwards_only_what_clients_have_retained() {
    let folder = tempfile::tempdir().unwrap();
    let first = free_port();
    let second = free_port();
    let _brokers = [empty_broker(first).await, empty_broker(second).await];
    let mut tables = broker_table(first, "5") + &route("in", "broker = 'b', topic = '#'", LISTENER);
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &base_config(&tables)).await;
    retain(first, "a", "routed").await;
    retain(gateway.mqtt_port, "b", "1").await;
    converge(gateway.mqtt_port, &[("a", "routed"), ("b", "1")]).await;
    gateway.process.kill().unwrap();

    tables += &broker_table(second, "5").replace("'b'", "'late'");
    tables += &route("out", ALL_OF_LISTENER, "broker = 'late'");
    let _gateway = Gateway::run_in(folder.path().to_owned(), &base_config(&tables)).await;
    converge(second, &[("b", "1")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_that_subscribes_late_gets_the_retained_messages() {
    let feed = WEIDA.replace("publish = ['/in']", "subscribe = ['/feed']")
        + &route(
            "out",
            ALL_OF_LISTENER,
            "weida = '/feed', pattern = 'publish'",
        );
    let hub = Gateway::run(&base_config(&feed)).await;
    retain(hub.mqtt_port, "a", "1").await;
    let from = format!("weida = '{}/feed', pattern = 'subscribe'", hub.weida);
    let site = Gateway::run(&base_config(&route("in", &from, LISTENER))).await;
    converge(site.mqtt_port, &[("a", "1")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_of_the_gateway_forwards_only_the_values_that_have_changed() {
    let folder = tempfile::tempdir().unwrap();
    let source = free_port();
    let mirror = free_port();
    let _brokers = [empty_broker(source).await, empty_broker(mirror).await];
    let tables = broker_table(source, "5")
        + &broker_table(mirror, "5").replace("'b'", "'mirror'")
        + &route("all", "broker = 'b', topic = '#'", "broker = 'mirror'")
        + "overflow = 'block'\n";
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &base_config(&tables)).await;
    retain(source, "command", "toggle").await;
    converge(mirror, &[("command", "toggle")]).await;
    gateway.process.stop(TIMEOUT).await.unwrap();
    let mut reader = converge(mirror, &[("command", "toggle")]).await;

    // The broker does not queue QoS 0, so this can only come from its retained messages.
    let mut missed = message("missed", "1", true);
    missed.qos = weida_mqtt::codec::QoS::AtMostOnce;
    Client::connect(source).await.publish(missed).await;
    converge(source, &[("command", "toggle"), ("missed", "1")]).await;
    let _gateway = Gateway::run_in(folder.path().to_owned(), &base_config(&tables)).await;
    assert_eq!(reader.next().await.topic.as_str(), "missed");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_way_bridge_forwards_a_value_that_changed_while_it_was_stopped() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _broker = empty_broker(port).await;
    let tables = broker_table(port, "5")
        + &route("out", ALL_OF_LISTENER, "broker = 'b'")
        + "overflow = 'block'\n"
        + &route("in", "broker = 'b', topic = '#'", LISTENER);
    let mut gateway = Gateway::run_in(folder.path().to_owned(), &base_config(&tables)).await;
    retain(gateway.mqtt_port, "mode", "old").await;
    converge(port, &[("mode", "old")]).await;
    gateway.process.stop(TIMEOUT).await.unwrap();

    let mut missed = message("mode", "new", true);
    missed.qos = weida_mqtt::codec::QoS::AtMostOnce;
    Client::connect(port).await.publish(missed).await;
    // Nothing confirms a QoS 0 message, so the old value may still come first.
    let mut remote = Client::subscribe(port, "#").await;
    remote.converge(&[("mode", "new")]).await;
    let gateway = Gateway::run_in(folder.path().to_owned(), &base_config(&tables)).await;
    // A client that subscribes before the gateway has reconnected gets the old value first.
    let mut client = Client::subscribe(gateway.mqtt_port, "#").await;
    client.converge(&[("mode", "new")]).await;
}
