//! The bounds of a listener, at them and one beyond. [amqp 10]

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;
use weida_amqp::amqp10::codec::Performative;
use weida_bridge::config::Count;
use weida_bridge::{MemoryFabric, Outcome, Pattern};
use weida_testkit::eventually_some;

use crate::access::guarded;
use crate::client::Client;
use crate::world::{PATIENCE, World, config};

pub(crate) fn fabric() -> MemoryFabric {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    fabric
}

/// And our container-id is our own, whatever the client calls itself. [amqp 15]
#[tokio::test]
async fn amqp_10_terms_are_announced() {
    let world = World::start(fabric(), config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(world.addr).await;
    let Some((Performative::Open(open), _)) = client.wait(|_| true).await else {
        panic!("no open");
    };
    assert_eq!(&*open.container_id, "weida-gateway");
    assert_eq!((open.max_frame_size, open.channel_max), (64 << 10, 31));
    assert_eq!(
        open.idle_timeout_millis,
        Some(15_000),
        "half of the idle timeout"
    );
    let link = client.sender(63, "in").await.unwrap();
    assert_eq!(link.max_message_size, Some((1 << 20) + (64 << 10)));
    let flow = client.wait(|it| matches!(it, Performative::Flow(it) if it.handle.is_some()));
    let Some((Performative::Flow(flow), _)) = flow.await else {
        panic!("no credit");
    };
    assert_eq!(flow.link_credit, Some(128));
    assert!((1..=1024).contains(&flow.incoming_window));
    world.stop().await;
}

#[tokio::test]
async fn amqp_10_max_sessions_lets_the_next_client_wait() {
    let mut config = config(&[("in", Pattern::Push)]);
    config.listener.common.max_sessions = Some(Count::new(2));
    let world = World::start(fabric(), config).await;
    let first = Client::connect(world.addr).await;
    let _second = Client::connect(world.addr).await;
    let mut third = pin!(Client::connect(world.addr));
    assert!(
        timeout(Duration::from_millis(200), &mut third)
            .await
            .is_err()
    );
    drop(first);
    third.await.sender(0, "in").await.unwrap();
    world.stop().await;
}

#[tokio::test]
async fn amqp_10_per_principal_there_are_so_many_connections() {
    let mut config = guarded();
    config.listener.options.amqp.max_connections_per_principal = Count::new(2);
    let world = World::start(fabric(), config).await;
    let ann = || Client::connect_as(world.addr, b"\0ann\0pw");
    let (first, _second) = (ann().await.unwrap(), ann().await.unwrap());
    assert_eq!(
        ann().await.err().as_deref(),
        Some("amqp:resource-limit-exceeded")
    );
    drop(first);
    assert!(
        eventually_some(|| async { ann().await.ok() }, PATIENCE)
            .await
            .is_some()
    );
    world.stop().await;
}
