//! Tests of bursts from and to weida peers, in little memory.

use futures_util::future::join_all;
use weida::Subscriber;
use weida_engine::Outcome;
use weida_testkit::wait_for;

use crate::common::routes::{ANY_PEER, Peer, TestTopology, message, with_timeout};
use crate::common::tables::pull_route;

const MIB: usize = 1 << 20;
const PUBLISHED: Outcome = Outcome::Published {
    copies: 1,
    dropped: 0,
};

async fn subscribed(peer: &Peer, free_bytes: usize) -> (TestTopology, Subscriber) {
    let route = "[[route]]\nname = 'up'\nfrom = { listener = 'mqtt', topic = 'plant/#' }
        to = { weida = '/plant' }\n";
    let gateway = TestTopology::start(&[route, ANY_PEER].concat()).await;
    let accounts = gateway.process.security.accounts();
    accounts.set_free_memory(free_bytes);
    let subscriber = peer.runtime.subscriber(peer.client_tls(&gateway));
    subscriber.subscribe("").await.unwrap();
    subscriber.connect(&gateway.url("/plant")).await.unwrap();
    let route = gateway.route("up");
    wait_for("the subscription", || route.has_subscribers()).await;
    (gateway, subscriber)
}

async fn publish(gateway: &TestTopology, count: usize, size: usize) {
    let burst = (0..count).map(|_| message("plant.7", vec![0; size]));
    let outcomes = gateway.offer("up", burst).await;
    assert!(outcomes.iter().all(|outcome| *outcome == PUBLISHED));
}

async fn receive(subscriber: &Subscriber, count: usize, size: usize) {
    for _ in 0..count {
        let reading = with_timeout("a message", subscriber.recv_message(size));
        assert_eq!(reading.await.unwrap().payload().len(), size);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_subscriber_loses_nothing_of_six_mebibytes() {
    let peer = Peer::new();
    let (gateway, subscriber) = subscribed(&peer, 80 * MIB).await;
    for (count, size) in [(10_000, 629), (12, MIB / 2)] {
        publish(&gateway, count, size).await;
        receive(&subscriber, count, size).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_waits_for_a_subscriber_if_memory_is_short() {
    let peer = Peer::new();
    let (gateway, subscriber) = subscribed(&peer, MIB / 2).await;
    tokio::join!(
        publish(&gateway, 40, 50_000),
        receive(&subscriber, 40, 50_000)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_that_exceed_the_free_memory_together_take_turns() {
    const SIZE: usize = 400_000;

    let gateway = TestTopology::start(&pull_route("")).await;
    gateway.process.security.accounts().set_free_memory(MIB);
    let mut sink = gateway.sink("down");
    let fleet = Vec::from_iter((0..10).map(|_| Peer::new()));
    let mut pushers = Vec::new();
    for peer in &fleet {
        let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
        pusher.connect(&gateway.url("/to-mqtt")).await.unwrap();
        pushers.push(pusher);
    }
    let picture = vec![0; SIZE];
    let sent = join_all(pushers.iter().map(|pusher| pusher.send(&picture)));
    let delivered = async {
        for _ in &fleet {
            assert_eq!(sink.accept().await.payload.len(), SIZE);
        }
    };
    assert!(tokio::join!(sent, delivered).0.iter().all(Result::is_ok));
}
