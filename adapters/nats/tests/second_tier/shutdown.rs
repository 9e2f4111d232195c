//! Tests that messages in transit are not lost when a gateway or server shuts down.

use std::collections::BTreeSet;
use std::time::Duration;

use weida_engine::adapter::memory::IngressProbe;
use weida_engine::metrics::BROKER_CONNECTS;
use weida_engine::{DeliveryClass, MemoryRouteTable, Outcome};
use weida_nats::metrics::LAME_DUCK;
use weida_testkit::eventually;

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, Version, broker_config, cluster_config, connect_client, core,
    durable, stream_source, subject_source, warm_up,
};
use crate::outages::{broker_config_via_relay, relay};
use crate::streams::{orders, server_with_orders};
use crate::with_both;

with_both! {
    shutdown_returns_messages_in_transit_immediately;
    shutdown_does_not_return_at_most_once_messages_in_flight;
    queue_group_loses_nothing_when_a_server_shuts_down;
    queue_group_loses_nothing_when_a_gateway_stops;
}

fn payloads(probe: &IngressProbe) -> impl Iterator<Item = String> {
    let messages = std::iter::from_fn(|| probe.try_next());
    messages.map(|message| String::from_utf8(message.payload.to_vec()).unwrap())
}

/// Without a NAK, the server would redeliver the messages only after the `ack_wait` of ten minutes.
async fn shutdown_returns_messages_in_transit_immediately(version: Version) {
    const MESSAGES: usize = 1000;
    let (server, client) = server_with_orders(version).await;
    for number in 0..MESSAGES {
        client.publish("orders.new", &number.to_string()).await;
    }
    let relay = relay(&server).await;
    relay.faults(|faults| faults.delay = Duration::from_millis(30));
    let from = durable("ORDERS", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '600s'");
    let mut arrived = BTreeSet::new();
    for broker in [
        broker_config_via_relay(&server, &relay),
        broker_config(&server),
    ] {
        let source = stream_source("in", from.clone());
        let (fixture, probe) = Fixture::with_source(&broker, source);
        let enough = if arrived.is_empty() {
            200
        } else {
            (MESSAGES - arrived.len()) as u64
        };
        assert!(
            eventually(|| probe.seen() >= enough, TIMEOUT).await,
            "{} of {enough}",
            probe.seen()
        );
        fixture.stop().await;
        arrived.extend(payloads(&probe));
    }
    assert_eq!(arrived.len(), MESSAGES);
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
}

async fn shutdown_does_not_return_at_most_once_messages_in_flight(version: Version) {
    let (server, client) = server_with_orders(version).await;
    client.stream_publish("orders.new", "1").await;
    let route_table = MemoryRouteTable::new();
    let stuck = route_table.add_ingress("in", Outcome::Receipt);
    stuck.hold();
    let mut source = stream_source("in", orders());
    source.spec.route = source.spec.route.with_delivery(DeliveryClass::AtMostOnce);
    source.spec.loss = weida_engine::adapter::LossPolicy::Accept;
    let drain_timeout = Duration::from_millis(100);
    let broker = broker_config(&server);
    let fixture = Fixture::start_with(
        drain_timeout,
        &broker,
        route_table,
        vec![source],
        Vec::new(),
    );
    assert!(eventually(|| stuck.held() == 1, TIMEOUT).await);
    fixture.stop().await;
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
}

fn queue_group(name: &str) -> Table {
    core(name).with("queue = 'gw'")
}

/// Each message reaches either the old or the new subscription.
async fn queue_group_loses_nothing_when_a_server_shuts_down(version: Version) {
    let lame_duck_config =
        "jetstream: disabled\nlame_duck_duration: 30s\nlame_duck_grace_period: 1s";
    let servers = Server::start_cluster(version, 2, lame_duck_config).await;
    let broker = cluster_config(&servers[..2]);
    let source = subject_source("in", queue_group("a"));
    let (fixture, probe) = Fixture::with_source(&broker, source);
    fixture.wait_connected("in").await;
    let client = connect_client(&servers[1]).await;
    warm_up(&client, "a", &probe).await;
    // Continue until 100 messages were published after the reconnect.
    let publishes = async {
        let mut sent = 0;
        let mut after_reconnect = 0;
        while after_reconnect < 100 {
            client.publish("a", &sent.to_string()).await;
            sent += 1;
            after_reconnect += usize::from(fixture.count(&BROKER_CONNECTS) == 2);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        sent
    };
    let (sent, ()) = tokio::join!(publishes, servers[0].lame_duck());
    let mut arrived = Vec::new();
    let mut all = || {
        arrived.extend(payloads(&probe));
        arrived.len() >= sent
    };
    let all = eventually(&mut all, TIMEOUT).await;
    assert!(all, "{} of {sent}", arrived.len());
    assert_eq!(arrived.iter().collect::<BTreeSet<_>>().len(), sent);
    assert_eq!(arrived.len(), sent, "no duplicates");
    assert_eq!(fixture.count(&LAME_DUCK), 1);
    assert_eq!(fixture.count(&BROKER_CONNECTS), 2);
    fixture.stop().await;
}

/// The server does not redirect messages that are in transit to a stopping member.
async fn queue_group_loses_nothing_when_a_gateway_stops(version: Version) {
    const MESSAGES: usize = 20_000;
    let server = Server::start(version).await;
    let relay = relay(&server).await;
    relay.faults(|faults| faults.delay = Duration::from_millis(5));
    let client = connect_client(&server).await;
    let mut gateways = Vec::new();
    for broker in [
        broker_config_via_relay(&server, &relay),
        broker_config(&server),
    ] {
        let source = subject_source("in", queue_group("jobs"));
        let (fixture, probe) = Fixture::with_source(&broker, source);
        fixture.wait_connected("in").await;
        gateways.push((fixture, probe));
    }
    // Both subscriptions exist, but each may miss its first message.
    while gateways.iter().any(|(_, probe)| probe.seen() == 0) {
        client.publish("jobs", "warm-up").await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (first, first_probe) = gateways.remove(0);
    let publishes = async {
        for number in 0..MESSAGES {
            client.publish("jobs", &number.to_string()).await;
            if number % 100 == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    };
    let stops = async {
        assert!(eventually(|| first_probe.seen() > 1000, TIMEOUT).await);
        first.stop().await;
    };
    tokio::join!(publishes, stops);
    let (second, second_probe) = gateways.remove(0);
    let mut arrived = BTreeSet::new();
    let mut all = || {
        let received = payloads(&first_probe).chain(payloads(&second_probe));
        arrived.extend(received.filter(|payload| !payload.starts_with("warm")));
        arrived.len() == MESSAGES
    };
    let all = eventually(&mut all, TIMEOUT).await;
    assert!(all, "{} of {MESSAGES}", arrived.len());
    second.stop().await;
}
