//! Tests of subscriptions across disconnects and reconnects.

use weida::{Identity, Limits, PeerEvent, Trust};
use weida_testkit::wait_until;

use super::fixture::Fixture;
use super::raw::RawPeer;
use crate::common::{TEST_TIMEOUT, loopback, with_timeout};

#[tokio::test]
async fn closing_a_connection_removes_its_subscriptions() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let second = fixture.listener.publisher("/q").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    for filter in ["a", "b.*", ""] {
        raw.subscribe("/p", filter).await;
        raw.subscribe("/q", filter).await;
    }
    let other = fixture.subscriber("/p", &["a"]).await;
    wait_until(|| publisher.filter_count() == 4 && second.filter_count() == 3).await;
    raw.connection.close(0u32.into(), b"");
    wait_until(|| publisher.filter_count() == 1 && second.filter_count() == 0).await;
    assert_eq!(
        (publisher.subscriber_count(), second.subscriber_count()),
        (1, 0)
    );
    assert_eq!(publisher.publish("a", "x").unwrap(), 1);
    assert_eq!(other.next().await.1, b"x");
}

#[tokio::test]
async fn new_connection_of_the_same_peer_has_no_subscriptions() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let identity = Identity::generate().unwrap();
    let tls = || weida::ClientTls::new(Trust::by_address()).with_identity(identity.clone());
    let runtime = fixture.client();
    let first = runtime.subscriber(tls());
    first.subscribe("a").await.unwrap();
    with_timeout(first.connect(&fixture.url("/p")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    drop(first);
    runtime.close_now().await;
    wait_until(|| publisher.subscriber_count() == 0).await;
    let runtime = fixture.client();
    let reconnected = runtime.subscriber(tls());
    with_timeout(reconnected.connect(&fixture.url("/p")))
        .await
        .unwrap();
    with_timeout(reconnected.subscribe("b")).await.unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("a", "").unwrap(), 0);
    assert_eq!(publisher.publish("b", "").unwrap(), 1);
}

#[tokio::test]
async fn reconnect_resubscribes_without_replaying_messages() {
    let fixture = Fixture::new().await;
    let addr = fixture.addr();
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &["a"]).await;
    with_timeout(client.subscriber.subscribe("b.#"))
        .await
        .unwrap();
    let mut events = client.subscriber.events();
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("a", "before").unwrap(), 1);
    assert_eq!(client.next().await.1, b"before");

    // Restart the server with the same port and key.
    let identity = fixture.identity.clone();
    drop(publisher);
    fixture.runtime.clone().close_now().await;
    assert!(matches!(
        with_timeout(events.recv()).await,
        Some(PeerEvent::Lost { .. })
    ));
    // Filters can change while disconnected.
    with_timeout(client.subscriber.subscribe("c"))
        .await
        .unwrap();
    with_timeout(client.subscriber.unsubscribe("b.#"))
        .await
        .unwrap();
    let restarted = Fixture::bind(Limits::default(), identity.clone().into(), identity, addr).await;
    let publisher = restarted.listener.publisher("/p").unwrap();
    assert_eq!(publisher.publish("a", "before the reconnect").unwrap(), 0);
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("b.x", "").unwrap(), 0);
    assert_eq!(publisher.publish("c", "after").unwrap(), 1);
    assert_eq!(client.next().await, ("c".into(), b"after".to_vec()));
    loop {
        match with_timeout(events.recv()).await.unwrap() {
            PeerEvent::Retrying { .. } => {}
            PeerEvent::Connected { peer, .. } => {
                assert_eq!(peer.and_then(|peer| peer.key()), Some(fixture.key));
                break;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(client.subscriber.peer_count(), 1);
}

#[tokio::test]
async fn disconnect_unsubscribes_from_one_publisher() {
    let one = Fixture::new().await;
    let two = Fixture::new().await;
    let first = one.listener.publisher("/p").unwrap();
    let second = two.listener.publisher("/p").unwrap();
    let client = one.subscriber("/p", &["a", "b"]).await;
    with_timeout(client.subscriber.connect(&two.url("/p")))
        .await
        .unwrap();
    wait_until(|| first.filter_count() == 2 && second.filter_count() == 2).await;
    assert_eq!(client.subscriber.connection_stats().len(), 2);
    assert!(client.subscriber.disconnect(&one.url("/p")));
    assert!(!client.subscriber.disconnect(&one.url("/p")));
    wait_until(|| first.filter_count() == 0).await;
    assert_eq!(first.publish("a", "").unwrap(), 0);
    assert_eq!(second.publish("a", "two").unwrap(), 1);
    assert_eq!(client.next().await.1, b"two");
    // Connecting again restores the subscriptions.
    with_timeout(client.subscriber.connect(&one.url("/p")))
        .await
        .unwrap();
    wait_until(|| first.filter_count() == 2).await;
    assert_eq!(first.publish("a", "one").unwrap(), 1);
    assert_eq!(client.next().await.1, b"one");
}

#[tokio::test]
async fn dropped_subscriber_unsubscribes() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let runtime = fixture.client();
    let subscriber = runtime.subscriber(Trust::by_address());
    subscriber.subscribe("a").await.unwrap();
    with_timeout(subscriber.connect(&fixture.url("/p")))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    drop(subscriber);
    wait_until(|| publisher.filter_count() == 0).await;
}

#[tokio::test]
async fn anonymous_connections_are_separate_subscribers() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let one = RawPeer::dial(fixture.addr()).await;
    let two = RawPeer::dial(fixture.addr()).await;
    one.subscribe("/p", "a").await;
    two.subscribe("/p", "a").await;
    wait_until(|| publisher.subscriber_count() == 2).await;
    one.unsubscribe("/p", "a").await;
    wait_until(|| publisher.subscriber_count() == 1).await;
    assert_eq!(publisher.publish("a", "x").unwrap(), 1);
    assert!(two.next_frame().await.ends_with(b"x"));
}

#[tokio::test]
async fn drain_waits_for_published_copies() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &["a"]).await;
    wait_until(|| publisher.filter_count() == 1).await;
    for _ in 0..200 {
        publisher.publish("a", vec![1; 4096]).unwrap();
    }
    let (drained, topics) = tokio::join!(
        fixture.runtime.clone().drain(TEST_TIMEOUT),
        client.topics(200)
    );
    assert_eq!(topics.len(), 200);
    assert_eq!(drained.outstanding, 0);
}

#[tokio::test]
async fn bindings_of_one_listener_share_subscriptions() {
    let fixture = Fixture::new().await;
    let second = fixture
        .listener
        .bind_quic(loopback(), fixture.identity.clone())
        .await
        .unwrap();
    let publisher = fixture.listener.publisher("/p").unwrap();
    let one = RawPeer::dial(fixture.addr()).await;
    let two = RawPeer::dial(second.local_addr()).await;
    one.subscribe("/p", "a").await;
    two.subscribe("/p", "a").await;
    wait_until(|| publisher.subscriber_count() == 2).await;
    assert_eq!(publisher.publish("a", "x").unwrap(), 2);
}

/// The peer can send a SUBSCRIBE before the local HELLO has been written.
#[tokio::test]
async fn subscription_before_the_local_hello_is_kept() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let mut transport = quinn::TransportConfig::default();
    // Without stream credit, the server cannot send its HELLO.
    transport.max_concurrent_uni_streams(0u32.into());
    let raw = RawPeer::stalled(fixture.addr(), transport).await;
    raw.subscribe("/p", "").await;
    raw.assert_idle().await;
    assert_eq!(publisher.filter_count(), 0);
    raw.grant_credit();
    assert!(raw.next_frame().await.starts_with(b"\x57\x00"));
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("t", "heard").unwrap(), 1);
    assert!(raw.next_frame().await.ends_with(b"heard"));
}
