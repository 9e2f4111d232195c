//! Nothing is lost on its way when a route leaves. [nats 10]

use std::collections::BTreeSet;
use std::time::Duration;

use weida_bridge::memory::IngressProbe;
use weida_bridge::metrics::BROKER_CONNECTS;
use weida_bridge::{DeliveryClass, MemoryFabric, Outcome};
use weida_nats::metrics::LAME_DUCK;
use weida_testkit::eventually;

use crate::outages::{broker_behind, relay};
use crate::streams::{orders, server_with_orders};
use crate::with_both;
use crate::world::{
    PATIENCE, Server, Table, Version, World, broker_of, client_of, cluster_of, consumes, core,
    durable, reads, warm_up,
};

with_both! {
    nats_19_n22_what_is_on_its_way_at_a_stop_comes_back_at_once;
    nats_19_n22_what_may_have_arrived_once_is_not_given_back;
    nats_19_n17_a_group_loses_nothing_when_a_server_closes;
    nats_10_a_group_loses_nothing_when_a_gateway_stops;
}

fn payloads(probe: &IngressProbe) -> impl Iterator<Item = String> {
    let messages = std::iter::from_fn(|| probe.try_next());
    messages.map(|it| String::from_utf8(it.payload.to_vec()).unwrap())
}

/// The consumer would wait for ten minutes for what nobody gives back.
async fn nats_19_n22_what_is_on_its_way_at_a_stop_comes_back_at_once(version: Version) {
    const MESSAGES: usize = 1000;
    let (server, client) = server_with_orders(version).await;
    for number in 0..MESSAGES {
        client.publish("orders.new", &number.to_string()).await;
    }
    let relay = relay(&server).await;
    relay.faults(|it| it.delay = Duration::from_millis(30));
    let patient = durable("ORDERS", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '600s'");
    let mut arrived = BTreeSet::new();
    for broker in [broker_behind(&server, &relay), broker_of(&server)] {
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let source = consumes("in", patient.clone());
        let world = World::start(&broker, fabric, vec![source], Vec::new());
        let enough = match arrived.is_empty() {
            true => 200,
            false => (MESSAGES - arrived.len()) as u64,
        };
        assert!(
            eventually(|| probe.seen() >= enough, PATIENCE).await,
            "{} of {enough}",
            probe.seen()
        );
        world.stop().await;
        arrived.extend(payloads(&probe));
    }
    assert_eq!(arrived.len(), MESSAGES);
    client.settled("ORDERS", "weida", 0).await;
}

/// Its route repeats nothing, and had it when the gateway stopped.
async fn nats_19_n22_what_may_have_arrived_once_is_not_given_back(version: Version) {
    let (server, client) = server_with_orders(version).await;
    client.keep("orders.new", "1").await;
    let fabric = MemoryFabric::new();
    let stuck = fabric.add_ingress("in", Outcome::Receipt);
    stuck.hold();
    let mut source = consumes("in", orders());
    source.spec.route.delivery = DeliveryClass::AtMostOnce;
    source.spec.accepts_loss = true;
    let (soon, broker) = (Duration::from_millis(100), broker_of(&server));
    let world = World::start_with(soon, &broker, fabric, vec![source], Vec::new());
    assert!(eventually(|| stuck.held() == 1, PATIENCE).await);
    world.stop().await;
    client.settled("ORDERS", "weida", 0).await;
}

fn of_a_group(name: &str) -> Table {
    core(name).with("queue = 'gw'")
}

/// Its messages come to one of the two subscriptions.
async fn nats_19_n17_a_group_loses_nothing_when_a_server_closes(version: Version) {
    let slow_end = "jetstream: disabled\nlame_duck_duration: 30s\nlame_duck_grace_period: 1s";
    let servers = Server::start_cluster(version, 2, slow_end).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = cluster_of(&servers[..2]);
    let source = reads("in", of_a_group("a"));
    let world = World::start(&broker, fabric, vec![source], Vec::new());
    world.here("in").await;
    let client = client_of(&servers[1]).await;
    warm_up(&client, "a", &probe).await;
    // Until the other server has had its share.
    let publishes = async {
        let (mut sent, mut behind) = (0, 0);
        while behind < 100 {
            client.publish("a", &sent.to_string()).await;
            sent += 1;
            behind += usize::from(world.count(&BROKER_CONNECTS) == 2);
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
    let all = eventually(&mut all, PATIENCE).await;
    assert!(all, "{} of {sent}", arrived.len());
    assert_eq!(arrived.iter().collect::<BTreeSet<_>>().len(), sent);
    assert_eq!(arrived.len(), sent, "no duplicates");
    assert_eq!(world.count(&LAME_DUCK), 1);
    assert_eq!(world.count(&BROKER_CONNECTS), 2);
    world.stop().await;
}

/// What is on its way to one of its gateways comes to no other one.
async fn nats_10_a_group_loses_nothing_when_a_gateway_stops(version: Version) {
    const MESSAGES: usize = 20_000;
    let server = Server::start(version).await;
    let relay = relay(&server).await;
    relay.faults(|it| it.delay = Duration::from_millis(5));
    let client = client_of(&server).await;
    let mut gateways = Vec::new();
    for broker in [broker_behind(&server, &relay), broker_of(&server)] {
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let source = reads("in", of_a_group("jobs"));
        let world = World::start(&broker, fabric, vec![source], Vec::new());
        world.here("in").await;
        gateways.push((world, probe));
    }
    // Both subscriptions stand, and each may miss its very first message.
    while gateways.iter().any(|(_, probe)| probe.seen() == 0) {
        client.publish("jobs", "warm-up").await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (first, of_first) = gateways.remove(0);
    let publishes = async {
        for number in 0..MESSAGES {
            client.publish("jobs", &number.to_string()).await;
            if number % 100 == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    };
    let stops = async {
        assert!(eventually(|| of_first.seen() > 1000, PATIENCE).await);
        first.stop().await;
    };
    tokio::join!(publishes, stops);
    let (second, of_second) = gateways.remove(0);
    let mut arrived = BTreeSet::new();
    let mut all = || {
        let got = payloads(&of_first).chain(payloads(&of_second));
        arrived.extend(got.filter(|it| !it.starts_with("warm")));
        arrived.len() == MESSAGES
    };
    let all = eventually(&mut all, PATIENCE).await;
    assert!(all, "{} of {MESSAGES}", arrived.len());
    second.stop().await;
}
