//! What users of other bridges complain of, as far as no row of the acceptance list shows it. [amqp 20]

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weida_bridge::{MemoryFabric, Outcome};
use weida_testkit::{TcpRelay, eventually};

use crate::rabbit::{Client, Rabbit};
use crate::world::{PATIENCE, World, broker, source};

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
    hasty.heartbeat = Duration::from_secs(1);
    let world = World::start(hasty, fabric, sources.into(), Vec::new()).await;
    let connects = world.metrics.connects.get();
    // The broker gives a silent client up after three of them.
    sleep(Duration::from_secs(4)).await;
    assert_eq!(world.metrics.connects.get(), connects);
    relay.cut();
    let back =
        || world.metrics.connects.get() > connects && world.metrics.prefetch_used.get() == 10;
    assert!(eventually(back, PATIENCE).await);
    one.resume();
    assert!(
        eventually(|| one.seen() == 95, PATIENCE).await,
        "the other has its five"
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
    for number in (0..10).chain([5]) {
        let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
        assert_eq!(arrived.payload, number.to_string());
    }
    assert!(eventually(|| world.metrics.prefetch_used.get() == 0, PATIENCE).await);
    world.stop().await;
    assert!(client.is_settled("back").await);
    assert_eq!(probe.seen(), 11);
}
