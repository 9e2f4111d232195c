//! Tests that a reload is atomic across routes, ACLs and listeners.

use std::net::UdpSocket;
use std::sync::Arc;

use weida::{Subscriber, TransferMeta};
use weida_engine::Outcome;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_testkit::{in_own_process, wait_for};

use crate::common::routes::{ANY_PEER, Peer, TestTopology, message, with_timeout};

const PUBLISH: &str = r#"
[[route]]
name = "up"
from = { listener = "mqtt", topic = "plant/#" }
to = { weida = "/events" }
"#;

const PULL: &str = r#"
[[route]]
name = "down"
from = { weida = "/orders" }
to = { listener = "mqtt" }
"#;

const PUBLISHED_TO_ONE: Outcome = Outcome::Published {
    copies: 1,
    dropped: 0,
};

async fn subscribe(peer: &Peer, gateway: &TestTopology) -> Subscriber {
    let subscriber = peer.runtime.subscriber(peer.client_tls(gateway));
    subscriber.subscribe("#").await.unwrap();
    let connected = with_timeout("connect", subscriber.connect(&gateway.url("/events"))).await;
    connected.unwrap();
    gateway.wait_for_subscriptions(1).await;
    subscriber
}

fn denied_subscriptions(gateway: &TestTopology) -> u64 {
    gateway.rejection_count(0, RefusedOp::Subscribe, RefusedCause::NotAuthorized)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_and_acl_of_one_reload_serve_a_waiting_subscriber() {
    let peer = Peer::new();
    let mut gateway = TestTopology::start("").await;
    let subscriber = subscribe(&peer, &gateway).await;
    wait_for("the denial", || denied_subscriptions(&gateway) == 1).await;
    gateway.reload(&format!("{PUBLISH}{ANY_PEER}")).await;
    assert_eq!(
        gateway.send("up", message("plant.1", "tick")).await,
        PUBLISHED_TO_ONE
    );
    let copy = with_timeout("the copy", subscriber.recv()).await.unwrap();
    assert_eq!(copy.collect(4).await.unwrap(), b"tick");
    assert_eq!(denied_subscriptions(&gateway), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_subscription_follows_the_acl() {
    let peer = Peer::new();
    let mut gateway = TestTopology::start(PUBLISH).await;
    let _subscriber = subscribe(&peer, &gateway).await;
    for (acl, is_served) in [("", false), (ANY_PEER, true), ("", false)] {
        gateway.reload(&format!("{PUBLISH}{acl}")).await;
        let outcome = gateway.send("up", message("plant.1", "tick")).await;
        assert_eq!(outcome == PUBLISHED_TO_ONE, is_served, "{outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prepared_reload_is_invisible_and_dropping_it_changes_nothing() {
    // The children of other tests would inherit the socket, and keep its port in use.
    if !in_own_process() {
        return;
    }
    let peer = Peer::new();
    let mut gateway = TestTopology::start("").await;
    let _subscriber = subscribe(&peer, &gateway).await;
    wait_for("the denial", || denied_subscriptions(&gateway) == 1).await;
    let port = weida_testkit::free_port();
    let next = format!(
        "{PUBLISH}{PULL}{ANY_PEER}[[listener]]\nname = 'new'\nprotocol = 'weida'\n\
         bind = '127.0.0.1:{port}'"
    );
    let prepared = gateway.prepare(&next).await.unwrap();
    assert_eq!(denied_subscriptions(&gateway), 1);
    assert!(gateway.listener(0).0.puller("/orders").is_ok());
    drop(prepared);
    drop(UdpSocket::bind(("127.0.0.1", port)).unwrap());

    gateway.reload(&next).await;
    assert_eq!(gateway.listener(1).1.local_addr().port(), port);
    assert_eq!(
        gateway.send("up", message("plant.1", "tick")).await,
        PUBLISHED_TO_ONE
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_reload_changes_nothing() {
    let peer = Peer::new();
    let gateway = TestTopology::start(&format!("{PULL}{ANY_PEER}")).await;
    let route = gateway.route("down");
    let mut sink = gateway.sink("down");
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let next = format!(
        "{PULL}max_hops = 3\n[[listener]]\nname = 'new'\nprotocol = 'weida'\nbind = '{address}'"
    );
    let error = gateway.prepare(&next).await.unwrap_err().to_string();
    assert!(error.contains("cannot bind"), "{error}");
    assert!(Arc::ptr_eq(&route, &gateway.route("down")));

    let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
    let connected = with_timeout("connect", pusher.connect(&gateway.url("/orders"))).await;
    connected.unwrap();
    let meta = TransferMeta::default().with_topic("a");
    pusher.send_with(meta, b"order").await.unwrap();
    assert_eq!(sink.accept().await.payload, "order");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_with_several_topics_keeps_its_connection_across_a_reload() {
    let peer = Peer::new();
    let publisher = peer.listener.publisher("/feed").unwrap();
    let binding = peer.bind(0).await;
    let url = peer.url(&binding, "/feed");
    let route = |topics: &str| {
        format!(
            "[[route]]\nname = 'r'\nfrom = {{ weida = '{url}', topic = {topics} }}\n\
             to.listener = 'mqtt'"
        )
    };
    let mut gateway = TestTopology::start(&route("'a.#'")).await;
    wait_for("one filter", || publisher.filter_count() == 1).await;
    let connections = binding.stats().accepted;
    gateway.reload(&route("['a.#', 'b.*']")).await;
    wait_for("two filters", || publisher.filter_count() == 2).await;
    let mut sink = gateway.sink("r");
    for topic in ["a.1", "b.1"] {
        assert_eq!(publisher.publish(topic, topic).unwrap(), 1);
        assert_eq!(sink.accept().await.payload, topic);
    }
    assert_eq!(binding.stats().accepted, connections);
}
