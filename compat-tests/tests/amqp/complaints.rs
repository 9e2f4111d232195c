//! What users of other bridges complain of, as far as no row of the acceptance list shows it. [amqp 20]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weida_bridge::config::Time;
use weida_bridge::status::BrokerState;
use weida_bridge::{ConnectionState, MemoryFabric, Outcome};
use weida_testkit::{TcpRelay, eventually};

use crate::rabbit::{Client, Rabbit};
use crate::world::{PATIENCE, World, broker, sink, source};

/// Two routes read one queue and are busy for longer than heartbeats may miss; then their connection is cut.
pub(crate) async fn amqp_20_05_amqp_20_06_amqp_20_14_busy_routes_stay_and_come_back(
    rabbit: &Rabbit,
    client: &Client,
) {
    client.queue("busy").await;
    client.put_numbers("busy", 100).await;
    let upstream = SocketAddr::from(([127, 0, 0, 1], rabbit.port));
    let relay = TcpRelay::start(upstream, 0).await.unwrap();
    let fabric = MemoryFabric::new();
    let names = ["one", "other"];
    let [one, other] = names.map(|name| fabric.add_ingress(name, Outcome::Receipt));
    let sources = names.map(|name| {
        let mut source = source(name);
        (source.queue, source.prefetch) = ("busy".into(), 5);
        source
    });
    one.stall();
    other.stall();
    let mut hasty = broker(&format!("amqp://{}", relay.addr()));
    hasty.amqp.heartbeat = Time::new(1000);
    let world = World::start(hasty, fabric, sources.into(), Vec::new()).await;
    let connects = world.metrics.status.snapshot().connects;
    // The broker gives a silent client up after three of them.
    sleep(Duration::from_secs(4)).await;
    assert_eq!(world.metrics.status.snapshot().connects, connects);
    relay.cut();
    let back = || {
        world.metrics.status.snapshot().connects > connects
            && world.metrics.prefetch_used.get() == 10
    };
    assert!(eventually(back, PATIENCE).await);
    one.resume();
    assert!(
        eventually(|| one.seen() == 95, PATIENCE).await,
        "the other route holds five"
    );
    other.resume();
    assert!(eventually(|| other.seen() == 5, PATIENCE).await);
    world.stop().await;
    assert!(client.is_settled("busy").await);
}

/// One delivery goes back among others that are acknowledged: it comes again, and none of them does.
pub(crate) async fn amqp_20_10_a_requeue_concerns_one_delivery(rabbit: &Rabbit, client: &Client) {
    client.queue("back").await;
    client.put_numbers("back", 10).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("back", Outcome::Receipt);
    for _ in 0..5 {
        probe.then(Outcome::Receipt);
    }
    probe.then(Outcome::Indeterminate);
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
        vec![source("back")],
        Vec::new(),
    )
    .await;
    let mut arrived = Vec::new();
    for _ in 0..11 {
        arrived.push(timeout(PATIENCE, probe.next()).await.unwrap().payload);
    }
    arrived.sort();
    assert_eq!(arrived.concat(), b"01234556789");
    assert!(eventually(|| world.metrics.prefetch_used.get() == 0, PATIENCE).await);
    world.stop().await;
    assert!(client.is_settled("back").await);
    assert_eq!(probe.seen(), 11);
}

/// A queue that is denied and an exchange that is missing break their own routes, and nothing is made for them. Then an operator changes
/// the password and closes our connections: the new one is read without a restart. The broker has one queue. [amqp 16] [amqp 20.16] [weida S17-31]
pub(crate) async fn amqp_16_amqp_20_16_rights_and_passwords_change(rabbit: &Rabbit, queue: &str) {
    rabbit.ctl(&["add_user", "narrow", "old"]).await;
    rabbit
        .ctl(&["set_permissions", "narrow", ".*", ".*", "^open$"])
        .await;
    let client = rabbit.client().await;
    client.queue("open").await;
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "old").unwrap();
    let mut narrow = broker(&rabbit.url());
    narrow.common.username = Some("narrow".into());
    narrow.password_file = Some(password.path().to_owned());
    let fabric = MemoryFabric::new();
    let open = fabric.add_ingress("open", Outcome::Receipt);
    fabric.add_ingress(queue, Outcome::Receipt);
    let _gone = fabric.add_egress("gone", 1);
    let world = World::begin(
        narrow,
        fabric,
        vec![source("open"), source(queue)],
        vec![sink("gone")],
    );
    for (route, words) in [(queue, "ACCESS_REFUSED"), ("gone", "no exchange 'gone'")] {
        let says = || matches!(world.fabric.state_of(route), Some(ConnectionState::Failed(why)) if why.contains(words));
        assert!(eventually(says, PATIENCE).await, "{route}");
    }
    world.here("open").await;
    rabbit.ctl(&["change_password", "narrow", "new"]).await;
    rabbit
        .ctl(&["close_all_user_connections", "narrow", "rotated"])
        .await;
    assert!(
        eventually(
            || world.metrics.status.snapshot().state == BrokerState::Broken,
            PATIENCE
        )
        .await
    );
    std::fs::write(&password, "new").unwrap();
    let queues = rabbit.ctl(&["list_queues", "--silent", "name"]).await;
    assert_eq!(queues.lines().count(), 2, "{queues}");
    client.put("open", "1").await;
    timeout(PATIENCE, open.next()).await.unwrap();
    world.stop().await;
}

/// A stop with a thousand on their way and a thousand behind them: the next run has the rest, and none comes twice.
pub(crate) async fn amqp_20_13_an_early_stop_loses_nothing(rabbit: &Rabbit, client: &Client) {
    client.queue("moved").await;
    client.put_numbers("moved", 2000).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("moved", Outcome::Receipt);
    let mut wide = source("moved");
    wide.prefetch = 1000;
    let run = || {
        World::start(
            broker(&rabbit.url()),
            fabric.clone(),
            vec![wide.clone()],
            Vec::new(),
        )
    };
    probe.hold();
    let world = run().await;
    assert!(eventually(|| probe.held() == 1000, PATIENCE).await);
    tokio::join!(world.stop(), async { probe.release_all() });
    let world = run().await;
    let mut seen = BTreeSet::new();
    for _ in 0..2000 {
        assert!(seen.insert(timeout(PATIENCE, probe.next()).await.unwrap().payload));
    }
    world.stop().await;
    assert!(client.is_settled("moved").await);
}
