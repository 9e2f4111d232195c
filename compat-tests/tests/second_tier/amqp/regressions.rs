//! Failure modes that users have reported for other AMQP bridges.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_engine::adapter::status::BrokerState;
use weida_engine::config::{Secret, Time};
use weida_engine::{ConnectionState, MemoryRouteTable, Outcome};
use weida_testkit::{TcpRelay, eventually};

use crate::amqp::harness::{Harness, TIMEOUT, broker, sink, source};

/// Two routes consume one queue and stall for longer than the heartbeat timeout. Then their
/// connection is cut.
pub(crate) async fn stalled_routes_stay_connected_and_reconnect(rabbit: &Rabbit, client: &Client) {
    client.queue("busy").await;
    client.put_numbers("busy", 100).await;
    let upstream = SocketAddr::from(([127, 0, 0, 1], rabbit.port));
    let relay = TcpRelay::start(upstream, 0).await.unwrap();
    let route_table = MemoryRouteTable::new();
    let names = ["one", "other"];
    let [one, other] = names.map(|name| route_table.add_ingress(name, Outcome::Receipt));
    let sources = names.map(|name| {
        let mut source = source(name);
        source.queue = "busy".into();
        source.prefetch = 5;
        source
    });
    one.stall();
    other.stall();
    let mut config = broker(&format!("amqp://{}", relay.addr()));
    config.amqp.heartbeat = Time::new(1000);
    let harness = Harness::start(config, route_table, sources.into(), Vec::new()).await;
    let connects = harness.metrics.status.snapshot().connects;
    // The broker disconnects a silent client after three heartbeat intervals.
    sleep(Duration::from_secs(4)).await;
    assert_eq!(harness.metrics.status.snapshot().connects, connects);
    relay.cut();
    let has_reconnected = || {
        harness.metrics.status.snapshot().connects > connects
            && harness.metrics.prefetch_used.get() == 10
    };
    assert!(eventually(has_reconnected, TIMEOUT).await);
    one.resume();
    assert!(
        eventually(|| one.seen() == 95, TIMEOUT).await,
        "the other route holds five"
    );
    other.resume();
    assert!(eventually(|| other.seen() == 5, TIMEOUT).await);
    harness.stop().await;
    assert!(client.is_settled("busy").await);
}

/// A requeued delivery is redelivered, and the acknowledged ones around it are not.
pub(crate) async fn requeue_affects_only_one_delivery(rabbit: &Rabbit, client: &Client) {
    client.queue("back").await;
    client.put_numbers("back", 10).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("back", Outcome::Receipt);
    for _ in 0..5 {
        probe.then(Outcome::Receipt);
    }
    probe.then(Outcome::Indeterminate);
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        vec![source("back")],
        Vec::new(),
    )
    .await;
    let mut arrived = Vec::new();
    for _ in 0..11 {
        arrived.push(timeout(TIMEOUT, probe.next()).await.unwrap().payload);
    }
    arrived.sort();
    assert_eq!(arrived.concat(), b"01234556789");
    assert!(eventually(|| harness.metrics.prefetch_used.get() == 0, TIMEOUT).await);
    harness.stop().await;
    assert!(client.is_settled("back").await);
    assert_eq!(probe.seen(), 11);
}

/// A denied queue and a missing exchange fail only their own routes, and nothing is declared for
/// them. After a password change, the new password is read without a restart. The broker must have
/// exactly one queue.
pub(crate) async fn permissions_and_password_changes_take_effect(rabbit: &Rabbit, queue: &str) {
    rabbit.ctl(&["add_user", "narrow", "old"]).await;
    rabbit
        .ctl(&["set_permissions", "narrow", ".*", ".*", "^open$"])
        .await;
    let client = rabbit.client().await;
    client.queue("open").await;
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "old").unwrap();
    let mut restricted = broker(&rabbit.url());
    restricted.common.username = Some("narrow".into());
    restricted.common.password = Some(Secret::from_file(password.path()));
    let route_table = MemoryRouteTable::new();
    let open = route_table.add_ingress("open", Outcome::Receipt);
    route_table.add_ingress(queue, Outcome::Receipt);
    let _gone = route_table.add_egress("gone", 1);
    let harness = Harness::spawn(
        restricted,
        route_table,
        vec![source("open"), source(queue)],
        vec![sink("gone")],
    );
    for (route, expected) in [(queue, "ACCESS_REFUSED"), ("gone", "no exchange 'gone'")] {
        let has_failed = || match harness.route_table.state_of(route) {
            Some(ConnectionState::Failed(reason)) => reason.contains(expected),
            _ => false,
        };
        assert!(eventually(has_failed, TIMEOUT).await, "{route}");
    }
    harness.wait_connected("open").await;
    rabbit.ctl(&["change_password", "narrow", "new"]).await;
    rabbit
        .ctl(&["close_all_user_connections", "narrow", "rotated"])
        .await;
    assert!(
        eventually(
            || harness.metrics.status.snapshot().state == BrokerState::Broken,
            TIMEOUT
        )
        .await
    );
    std::fs::write(&password, "new").unwrap();
    let queues = rabbit.ctl(&["list_queues", "--silent", "name"]).await;
    assert_eq!(queues.lines().count(), 2, "{queues}");
    client.put("open", "1").await;
    timeout(TIMEOUT, open.next()).await.unwrap();
    harness.stop().await;
}

/// Stops with 250 messages in flight and 1,750 queued. The next run gets the rest,
/// without duplicates.
pub(crate) async fn early_shutdown_loses_nothing(rabbit: &Rabbit, client: &Client) {
    client.queue("moved").await;
    client.put_numbers("moved", 2000).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("moved", Outcome::Receipt);
    let mut config = source("moved");
    config.prefetch = 250;
    let run = || {
        Harness::start(
            broker(&rabbit.url()),
            route_table.clone(),
            vec![config.clone()],
            Vec::new(),
        )
    };
    probe.hold();
    let harness = run().await;
    assert!(eventually(|| probe.held() == 250, TIMEOUT).await);
    tokio::join!(harness.stop(), async { probe.release_all() });
    let harness = run().await;
    let mut seen = BTreeSet::new();
    for _ in 0..2000 {
        assert!(seen.insert(timeout(TIMEOUT, probe.next()).await.unwrap().payload));
    }
    harness.stop().await;
    assert!(client.is_settled("moved").await);
}
