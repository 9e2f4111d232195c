//! Brokers that crash, hang or run out of memory: the delivery guarantee holds, and the routes
//! recover.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_engine::adapter::status::BrokerState;
use weida_engine::config::Time;
use weida_engine::engine::RouteSettings;
use weida_engine::{ConnectionState, MemoryRouteTable, Outcome, RouteTable};
use weida_testkit::{TcpRelay, eventually};

use crate::amqp::harness::{Harness, TIMEOUT, broker, envelope, long_or_short, sink, source};
use crate::amqp::relay::Relay;

#[tokio::test(flavor = "multi_thread")]
async fn outages() {
    let mut rabbit = Rabbit::start().await;
    let client = rabbit.client().await;
    silent_broker_is_detected_and_reconnected(&rabbit, &client).await;
    long_download_disturbs_no_other_route(&rabbit, &client).await;
    memory_alarm_pauses_only_sinks(&rabbit, &client).await;
    drop(client);
    broker_crash_loses_nothing(&mut rabbit).await;
}

/// Dropped packets cause no socket error, so only heartbeats detect them.
async fn silent_broker_is_detected_and_reconnected(rabbit: &Rabbit, client: &Client) {
    client.queue("a04").await;
    client.put_numbers("a04", 100).await;
    let relay = Relay::start(rabbit.port).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("a04", Outcome::Receipt);
    probe.hold();
    let mut config = broker(&relay.url());
    config.amqp.heartbeat = long_or_short(config.amqp.heartbeat, Time::new(1000));
    config.common.connect_timeout = Some(Time::new(1000));
    let harness = Harness::start(config, route_table, vec![source("a04")], Vec::new()).await;
    assert!(eventually(|| probe.held() == 100, TIMEOUT).await);
    relay.set_stalled(true);
    let start = Instant::now();
    let is_disconnected = || {
        matches!(
            harness.route_table.state_of("a04"),
            Some(ConnectionState::Reconnecting(_))
        )
    };
    assert!(eventually(is_disconnected, TIMEOUT).await);
    let noticed = start.elapsed();
    assert!(
        noticed < Duration::from_secs(long_or_short(22, 6)),
        "{noticed:?}"
    );
    // These outcomes belong to the lost connection.
    probe.release_all();
    sleep_until(start + Duration::from_secs(long_or_short(60, 0))).await;
    relay.set_stalled(false);
    harness.wait_connected("a04").await;
    let stale = || harness.metrics.settle_stale.get() == 100;
    assert!(eventually(stale, TIMEOUT).await);
    assert!(
        eventually(|| probe.seen() == 200, TIMEOUT).await,
        "every message is redelivered"
    );
    harness.stop().await;
    assert!(client.is_settled("a04").await);
    assert_eq!(probe.seen(), 200, "each is delivered twice");
    for nth in 0..200 {
        let is_flagged = probe.next().await.headers.get("amqp.redelivered").is_some();
        assert_eq!(is_flagged, nth >= 100, "a redelivery is flagged");
    }
}

/// The source gives up a download that the broker would cut off, by ending its connection.
async fn long_download_disturbs_no_other_route(rabbit: &Rabbit, client: &Client) {
    client.queue("pictures").await;
    client.queue("readings").await;
    let upstream = SocketAddr::from(([127, 0, 0, 1], rabbit.port));
    let relay = TcpRelay::start(upstream, 0).await.unwrap();
    relay.faults(|faults| faults.line_rate = Some(16_000));
    let route_table = MemoryRouteTable::new();
    let pictures = route_table.add_ingress("pictures", Outcome::Receipt);
    let readings = route_table.add_ingress("readings", Outcome::Receipt);
    readings.hold();
    let config = broker(&format!("amqp://{}", relay.addr()));
    let sources = vec![source("pictures"), source("readings")];
    let harness = Harness::start(config, route_table, sources, Vec::new()).await;
    client.put("readings", "first").await;
    assert_eq!(readings.next().await.payload, "first");

    let connections = relay.accepted();
    client.put("pictures", &" ".repeat(990_000)).await;
    assert!(eventually(|| relay.accepted() > connections, TIMEOUT).await);
    relay.restore();
    client.put("readings", "second").await;
    let next = timeout(TIMEOUT, readings.next()).await.unwrap();
    assert_eq!(next.payload, "second");
    assert!(eventually(|| pictures.seen() == 1, TIMEOUT).await);
    readings.release_all();
    harness.stop().await;
}

async fn memory_alarm_pauses_only_sinks(rabbit: &Rabbit, client: &Client) {
    client.exchange("a13", "#").await;
    client.queue("a13-in").await;
    client.put_numbers("a13-in", 10).await;
    let route_table = MemoryRouteTable::new();
    let ingress = route_table.add_ingress("a13-in", Outcome::Receipt);
    let egress = route_table.add_egress("a13", 8);
    ingress.stall();
    let sources = vec![source("a13-in")];
    let sinks = vec![sink("a13")];
    let harness = Harness::start(broker(&rabbit.url()), route_table, sources, sinks).await;
    rabbit
        .ctl(&["set_vm_memory_high_watermark", "0.0001"])
        .await;
    // The broker sends `connection.blocked` only at the next publish.
    let first = egress.push(envelope("a", "0"));
    let blocked = || harness.metrics.status.snapshot().state == BrokerState::Blocked;
    assert!(eventually(blocked, TIMEOUT).await);
    let is_disconnected = || {
        matches!(
            harness.route_table.state_of("a13"),
            Some(ConnectionState::Reconnecting(_))
        )
    };
    assert!(eventually(is_disconnected, TIMEOUT).await);
    let second = egress.push(envelope("a", "1"));
    // The source continues, because its acknowledgements use a connection that does not publish.
    ingress.resume();
    let read = || ingress.seen() == 10 && harness.metrics.prefetch_used.get() == 0;
    assert!(eventually(read, TIMEOUT).await);
    assert_eq!(
        harness.route_table.state_of("a13-in"),
        Some(ConnectionState::Connected)
    );
    sleep(Duration::from_secs(long_or_short(20, 0))).await;
    rabbit.ctl(&["set_vm_memory_high_watermark", "0.4"]).await;
    for settled in [first, second] {
        assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
    }
    harness.wait_connected("a13").await;
    let is_running = || harness.metrics.status.snapshot().state == BrokerState::Running;
    assert!(eventually(is_running, TIMEOUT).await);
    harness.stop().await;
    assert_eq!(client.ready("a13").await, 2);
}

/// The broker is killed while routes consume from it and publish to it.
async fn broker_crash_loses_nothing(rabbit: &mut Rabbit) {
    const COUNT: usize = 4000;
    let client = rabbit.client().await;
    client.exchange("a05", "#").await;
    client.queue("a03").await;
    rabbit.sync_declarations().await;
    client.put_numbers("a03", COUNT).await;
    drop(client);
    let route_table = MemoryRouteTable::new();
    let ingress = route_table.add_ingress("a03", Outcome::Receipt);
    route_table.add_route("a05", RouteSettings::default());
    let mut egress = route_table.source(&"a05".into()).unwrap();
    // Half of the messages before the crash, and half after it.
    ingress.hold();
    let sources = vec![source("a03")];
    let sinks = vec![sink("a05")];
    let harness = Harness::start(broker(&rabbit.url()), route_table, sources, sinks).await;
    let mut acks = Vec::new();
    let mut push = |numbers: Range<usize>| {
        for number in numbers {
            egress.push(Some(number as u64), envelope("a", &number.to_string()));
        }
        egress.acks(&mut acks).now_or_never();
    };
    push(0..COUNT / 2);
    ingress.release(COUNT / 2);
    assert!(eventually(|| ingress.seen() > 1000, TIMEOUT).await);
    push(COUNT / 2..COUNT);
    rabbit.kill_and_restart().await;
    let restarted = Instant::now();
    ingress.release_all();
    harness.wait_connected("a03").await;
    harness.wait_connected("a05").await;
    let elapsed = restarted.elapsed();
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
    while egress.outstanding() > 0 {
        timeout(TIMEOUT, egress.acks(&mut acks)).await.unwrap();
    }
    assert!(acks.iter().all(|ack| ack.outcome == Outcome::Accepted));
    let mut read = BTreeSet::new();
    while read.len() < COUNT {
        let message = timeout(TIMEOUT, ingress.next()).await.unwrap();
        read.insert(message.payload);
    }
    assert!(harness.metrics.status.disconnects("lost").get() >= 1);
    harness.stop().await;
    let client = rabbit.client().await;
    let messages = client
        .take_many("a05", client.ready("a05").await as usize)
        .await;
    let written: BTreeSet<_> = messages.into_iter().map(|message| message.data).collect();
    assert_eq!(written.len(), COUNT);
    assert!(client.is_settled("a03").await);
}
