//! Tests of subscription filters and fan-out.

use weida::{Error, Trust};
use weida_testkit::wait_until;

use super::fixture::Fixture;
use super::raw::{RawPeer, subscription_frame};
use crate::common::with_timeout;

/// The expected bytes were captured from alpha.11.
#[tokio::test]
async fn only_matching_messages_are_sent() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/md").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    assert_eq!(
        subscription_frame(3, "/md", "px.*"),
        b"\x57\x03\x0C\xA2\x00\x63/md\x01\x64px.*"
    );
    raw.subscribe("/md", "px.*").await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("fx.eur", "x").unwrap(), 0);
    assert_eq!(publisher.publish("px", "x").unwrap(), 0);
    assert_eq!(publisher.publish("px.eur", "1.08").unwrap(), 1);
    assert_eq!(
        raw.next_frame().await,
        b"\x57\x01\x10\xA3\x00\x63/md\x01\x04\x05\x66px.eur1.08"
    );
    let mut streamed = publisher.open("px.usd");
    assert_eq!(streamed.write_now("ab").unwrap(), 1);
    assert_eq!(streamed.write_now("cd").unwrap(), 1);
    assert_eq!(streamed.finish(), 1);
    assert_eq!(
        raw.next_frame().await,
        b"\x57\x01\x0E\xA2\x00\x63/md\x05\x66px.usdabcd"
    );
    raw.assert_idle().await;
    assert_eq!(publisher.dropped(), 0);
}

#[tokio::test]
async fn overlapping_filters_of_one_connection_get_one_copy() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture
        .subscriber("/p", &["a.b", "a.*", "a.#", "", "#", "x"])
        .await;
    let other = fixture.subscriber("/p", &["a.b"]).await;
    wait_until(|| publisher.filter_count() == 7).await;
    assert_eq!(publisher.subscriber_count(), 2);
    assert_eq!(publisher.publish("a.b", "once").unwrap(), 2);
    assert_eq!(publisher.publish("q", "").unwrap(), 1);
    assert_eq!(client.topics(2).await, ["a.b", "q"]);
    assert_eq!(other.next().await, ("a.b".into(), b"once".to_vec()));
    client.assert_idle().await;
    other.assert_idle().await;
}

#[tokio::test]
async fn invalid_filter_fails_locally() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &[]).await;
    let long = "x".repeat(257);
    with_timeout(client.subscriber.subscribe(&long[..256]))
        .await
        .unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    for bad in ["a#", "#.b", "a*b", &long] {
        for result in [
            client.subscriber.subscribe(bad).await,
            client.subscriber.unsubscribe(bad).await,
        ] {
            assert!(
                matches!(result, Err(Error::Protocol(_))),
                "{bad}: {result:?}"
            );
        }
    }
    assert_eq!(client.subscriber.filter_count(), 1);
    assert_eq!(client.subscriber.peer_count(), 1);
}

#[tokio::test]
async fn duplicate_subscribe_and_unknown_unsubscribe_are_ignored() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    for _ in 0..3 {
        raw.subscribe("/p", "a").await;
    }
    raw.subscribe("/p", "b").await;
    for (path, filter) in [("/p", "c"), ("/q", "a"), ("/p", "")] {
        raw.unsubscribe(path, filter).await;
    }
    wait_until(|| publisher.filter_count() == 2).await;
    assert_eq!(publisher.publish("a", "1").unwrap(), 1);
    assert!(raw.next_frame().await.ends_with(b"1"));
    raw.assert_idle().await;

    raw.unsubscribe("/p", "a").await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("a", "2").unwrap(), 0);
    assert_eq!(publisher.publish("b", "3").unwrap(), 1);
    raw.unsubscribe("/p", "b").await;
    wait_until(|| publisher.subscriber_count() == 0).await;
    raw.assert_open();

    let client = fixture.subscriber("/p", &["a"]).await;
    client.subscriber.subscribe("a").await.unwrap();
    client.subscriber.unsubscribe("never").await.unwrap();
    assert_eq!(client.subscriber.filter_count(), 1);
}

#[tokio::test]
async fn last_subscribe_or_unsubscribe_wins() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &[]).await;
    for _ in 0..10 {
        client.subscriber.subscribe("a").await.unwrap();
        client.subscriber.unsubscribe("a").await.unwrap();
    }
    client.subscriber.subscribe("b").await.unwrap();
    client.subscriber.subscribe("a").await.unwrap();
    wait_until(|| publisher.filter_count() == 2).await;
    client.subscriber.unsubscribe("b").await.unwrap();
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("a", "1").unwrap(), 1);
    assert_eq!(client.next().await.0, "a");
}

#[tokio::test]
async fn subscribers_of_one_path_have_their_own_filters() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let runtime = fixture.client();
    let url = fixture.url("/p");
    let subscribe = async |filter| {
        let subscriber = runtime.subscriber(Trust::by_address());
        subscriber.subscribe(filter).await.unwrap();
        with_timeout(subscriber.connect(&url)).await.unwrap();
        subscriber
    };
    let next = async |subscriber: &weida::Subscriber| {
        let message = with_timeout(subscriber.recv_message(8)).await.unwrap();
        message.topic().unwrap().to_owned()
    };
    let (first, second) = tokio::join!(subscribe("a"), subscribe("b"));
    let result = with_timeout(second.connect(&url)).await;
    assert!(
        matches!(result, Err(Error::AlreadyRegistered)),
        "{result:?}"
    );
    wait_until(|| publisher.filter_count() == 2).await;
    for topic in ["a", "b"] {
        assert_eq!(publisher.publish(topic, "x").unwrap(), 1);
    }
    assert_eq!([next(&first).await, next(&second).await], ["a", "b"]);

    // The next subscriber takes over the free connection, after its predecessor's UNSUBSCRIBE.
    drop(first);
    let third = subscribe("a").await;
    assert_eq!(runtime.connections().len(), 2);
    third.subscribe("c").await.unwrap();
    wait_until(|| publisher.filter_count() == 3).await;
    assert_eq!(publisher.publish("a", "x").unwrap(), 1);
    assert_eq!(next(&third).await, "a");
}

#[tokio::test]
async fn oversized_publish_fails_locally() {
    let limits = weida::Limits {
        subscriber_buffer_bytes: 1000,
        ..weida::Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &[""]).await;
    wait_until(|| publisher.filter_count() == 1).await;
    let topic = "t".repeat(257);
    assert_eq!(publisher.publish(&topic[..256], vec![0; 1000]).unwrap(), 1);
    assert_eq!(client.next().await.1.len(), 1000);
    let too_large = publisher.publish("t", vec![0; 1001]);
    assert!(matches!(too_large, Err(Error::LimitExceeded(None))));
    let too_long = publisher.publish(&topic, "");
    assert!(matches!(too_long, Err(Error::LimitExceeded(None))));
    client.assert_idle().await;
    assert_eq!(publisher.dropped(), 0);
}

#[tokio::test]
async fn trace_context_is_sent_only_if_given() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &[""]).await;
    wait_until(|| publisher.filter_count() == 1).await;
    publisher.publish("plain", "").unwrap();
    let plain = with_timeout(client.subscriber.recv()).await.unwrap();
    assert_eq!(plain.meta().trace, None);
    let trace = weida::new_trace();
    publisher.publish_with_trace("traced", "", trace).unwrap();
    let traced = with_timeout(client.subscriber.recv()).await.unwrap();
    assert_eq!(traced.meta().trace, Some(trace));
    let streamed = publisher.open_with_trace("streamed", trace);
    assert_eq!(streamed.finish(), 1);
    let streamed = with_timeout(client.subscriber.recv()).await.unwrap();
    assert_eq!(streamed.meta().trace, Some(trace));
}
