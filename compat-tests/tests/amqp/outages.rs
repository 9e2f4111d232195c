//! Brokers that end, hang and run full: what was promised holds, and everything comes back by itself. [amqp 16]

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weida_bridge::config::Time;
use weida_bridge::engine::RouteSettings;
use weida_bridge::status::BrokerState;
use weida_bridge::{ConnectionState, Fabric, MemoryFabric, Outcome};
use weida_testkit::eventually;

use crate::rabbit::{Client, Rabbit};
use crate::relay::Relay;
use crate::world::{PATIENCE, World, broker, envelope, figure, sink, source};

#[tokio::test(flavor = "multi_thread")]
async fn outages() {
    let mut rabbit = Rabbit::start().await;
    let client = rabbit.client().await;
    amqp_a04_a_silent_broker_is_given_up_and_found_again(&rabbit, &client).await;
    amqp_a13_a_broker_without_memory_pauses_sinks_alone(&rabbit, &client).await;
    drop(client);
    amqp_a03_a05_a_broker_that_is_killed_loses_nothing(&mut rabbit).await;
}

/// Dropped packets give no error, only silence. [amqp 21 A-4] [amqp 20.4]
async fn amqp_a04_a_silent_broker_is_given_up_and_found_again(rabbit: &Rabbit, client: &Client) {
    client.queue("a04").await;
    client.put_numbers("a04", 100).await;
    let relay = Relay::start(rabbit.port).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("a04", Outcome::Receipt);
    probe.hold();
    let mut hasty = broker(&relay.url());
    hasty.amqp.heartbeat = figure(hasty.amqp.heartbeat, Time::new(1000));
    hasty.common.connect_timeout = Some(Time::new(1000));
    let world = World::start(hasty, fabric, vec![source("a04")], Vec::new()).await;
    assert!(eventually(|| probe.held() == 100, PATIENCE).await);
    relay.set_deaf(true);
    let begun = Instant::now();
    let away = || {
        matches!(
            world.fabric.state_of("a04"),
            Some(ConnectionState::Reconnecting(_))
        )
    };
    assert!(eventually(away, PATIENCE).await);
    let noticed = begun.elapsed();
    assert!(noticed < Duration::from_secs(figure(22, 6)), "{noticed:?}");
    // These outcomes belong to a connection that is no more.
    probe.release_all();
    sleep_until(begun + Duration::from_secs(figure(60, 0))).await;
    relay.set_deaf(false);
    world.here("a04").await;
    let stale = || world.metrics.settle_stale.get() == 100;
    assert!(eventually(stale, PATIENCE).await);
    assert!(eventually(|| probe.seen() == 200, PATIENCE).await, "again");
    world.stop().await;
    assert!(client.is_settled("a04").await);
    assert_eq!(probe.seen(), 200, "each is delivered twice");
    for nth in 0..200 {
        let is_flagged = probe.next().await.meta.get("amqp.redelivered").is_some();
        assert_eq!(is_flagged, nth >= 100, "a redelivery is flagged");
    }
}

/// [amqp 21 A-13]
async fn amqp_a13_a_broker_without_memory_pauses_sinks_alone(rabbit: &Rabbit, client: &Client) {
    client.exchange("a13", "#").await;
    client.queue("a13-in").await;
    client.put_numbers("a13-in", 10).await;
    let fabric = MemoryFabric::new();
    let arriving = fabric.add_ingress("a13-in", Outcome::Receipt);
    let leaving = fabric.add_egress("a13", 8);
    arriving.stall();
    let (sources, sinks) = (vec![source("a13-in")], vec![sink("a13")]);
    let world = World::start(broker(&rabbit.url()), fabric, sources, sinks).await;
    rabbit
        .ctl(&["set_vm_memory_high_watermark", "0.0001"])
        .await;
    // A connection is told when it next publishes.
    let first = leaving.push(envelope("a", "0"));
    let blocked = || world.metrics.status.snapshot().state == BrokerState::Blocked;
    assert!(eventually(blocked, PATIENCE).await);
    let away = || {
        matches!(
            world.fabric.state_of("a13"),
            Some(ConnectionState::Reconnecting(_))
        )
    };
    assert!(eventually(away, PATIENCE).await);
    let second = leaving.push(envelope("a", "1"));
    // The queue is read on: its acknowledgements go over a connection that publishes nothing.
    arriving.resume();
    let read = || arriving.seen() == 10 && world.metrics.prefetch_used.get() == 0;
    assert!(eventually(read, PATIENCE).await);
    assert_eq!(
        world.fabric.state_of("a13-in"),
        Some(ConnectionState::Connected)
    );
    sleep(Duration::from_secs(figure(20, 0))).await;
    rabbit.ctl(&["set_vm_memory_high_watermark", "0.4"]).await;
    for settled in [first, second] {
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    }
    world.here("a13").await;
    assert_eq!(world.metrics.status.snapshot().state, BrokerState::Running);
    world.stop().await;
    assert_eq!(client.ready("a13").await, 2);
}

/// What was read and what was written, through a broker that dies in the middle. [amqp 21 A-3] [amqp 21 A-5]
async fn amqp_a03_a05_a_broker_that_is_killed_loses_nothing(rabbit: &mut Rabbit) {
    const COUNT: usize = 4000;
    let client = rabbit.client().await;
    client.exchange("a05", "#").await;
    client.queue("a03").await;
    client.put_numbers("a03", COUNT).await;
    drop(client);
    let fabric = MemoryFabric::new();
    let arriving = fabric.add_ingress("a03", Outcome::Receipt);
    fabric.add_route("a05", RouteSettings::default());
    let mut leaving = fabric.source(&"a05".into()).unwrap();
    // Half before the end of the broker, half after it.
    arriving.hold();
    let (sources, sinks) = (vec![source("a03")], vec![sink("a05")]);
    let world = World::start(broker(&rabbit.url()), fabric, sources, sinks).await;
    let mut acks = Vec::new();
    let mut push = |numbers: Range<usize>| {
        for number in numbers {
            leaving.push(Some(number as u64), envelope("a", &number.to_string()));
        }
        leaving.acks(&mut acks).now_or_never();
    };
    push(0..COUNT / 2);
    arriving.release(COUNT / 2);
    assert!(eventually(|| arriving.seen() > 1000, PATIENCE).await);
    push(COUNT / 2..COUNT);
    rabbit.crash_and_return().await;
    let answers = Instant::now();
    arriving.release_all();
    world.here("a03").await;
    world.here("a05").await;
    let took = answers.elapsed();
    assert!(took < Duration::from_secs(5), "{took:?}");
    while leaving.outstanding() > 0 {
        timeout(PATIENCE, leaving.acks(&mut acks)).await.unwrap();
    }
    assert!(acks.iter().all(|ack| ack.outcome == Outcome::Accepted));
    let mut read = BTreeSet::new();
    while read.len() < COUNT {
        let message = timeout(PATIENCE, arriving.next()).await.unwrap();
        read.insert(message.payload);
    }
    assert!(world.metrics.status.disconnects("lost").get() >= 1);
    world.stop().await;
    let client = rabbit.client().await;
    let all = client
        .take_many("a05", client.ready("a05").await as usize)
        .await;
    let written: BTreeSet<_> = all.into_iter().map(|it| it.data).collect();
    assert_eq!(written.len(), COUNT);
    assert!(client.is_settled("a03").await);
}
