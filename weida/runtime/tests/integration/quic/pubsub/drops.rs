//! Tests of how messages for slow subscribers are dropped and counted.
//!
//! A publisher queues one copy of a message per subscriber. Each queue is limited by a byte budget
//! (`subscriber_buffer_bytes`) for its payloads, and by another for their metadata.

use weida::{Limits, TopicDrops};
use weida_testkit::wait_until;

use super::fixture::{Fixture, assert_no_drops};
use super::raw::RawPeer;

/// Connects a subscriber that grants no stream credit, so that its queue is never drained.
async fn stalled_subscriber(fixture: &Fixture, path: &str, filter: &str) -> RawPeer {
    let mut transport = quinn::TransportConfig::default();
    // The only stream is occupied by the unread HELLO.
    transport.max_concurrent_uni_streams(1u32.into());
    let raw = RawPeer::stalled(fixture.addr(), transport).await;
    raw.subscribe(path, filter).await;
    raw
}

fn expect_drops(drops: Option<TopicDrops>) -> TopicDrops {
    drops.expect("the topic has drops")
}

#[tokio::test]
async fn queue_is_limited_in_bytes_with_a_charge_for_each_message() {
    const PUBLISHED: usize = 60_000;

    let fixture = Fixture::new().await;
    for (path, size, expected) in [
        ("/small", 10, 40_000..50_000),
        ("/medium", 629, 13_336..13_337),
        ("/large", 64 << 10, 128..129),
    ] {
        let publisher = fixture.listener.publisher(path).unwrap();
        let _raw = stalled_subscriber(&fixture, path, "").await;
        wait_until(|| publisher.filter_count() == 1).await;
        let payload = bytes::Bytes::from(vec![7; size]);
        let publish = |_| publisher.publish("t", payload.clone()).unwrap();
        let queued: usize = (0..PUBLISHED).map(publish).sum();
        assert!(expected.contains(&queued), "{path}: {queued}");
        let drops = expect_drops(publisher.dropped_on("t"));
        let lost = (PUBLISHED - queued) as u64;
        assert_eq!((publisher.dropped(), drops.total()), (lost, lost));
        match path {
            "/small" => assert_eq!(drops.subscriber_queue, lost),
            _ => assert_eq!(drops.subscriber_budget, lost),
        }
    }
}

#[tokio::test]
async fn drops_are_counted_per_topic_up_to_a_limit() {
    let limits = Limits {
        subscriber_buffer_bytes: 10,
        max_sequence_scopes: 2,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let _raw = stalled_subscriber(&fixture, "/p", "").await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("a", "0123456789").unwrap(), 1);
    assert_eq!(publisher.dropped_on("a"), None);
    for topic in ["a", "b", "c", "a"] {
        assert_eq!(publisher.publish(topic, "x").unwrap(), 0);
    }
    assert_eq!(publisher.dropped(), 4);
    assert_eq!(expect_drops(publisher.dropped_on("a")).subscriber_budget, 2);
    assert_eq!(expect_drops(publisher.dropped_on("b")).subscriber_budget, 1);
    assert_eq!(publisher.dropped_on("c"), None);
    let mut topics: Vec<_> = publisher
        .drops()
        .into_iter()
        .map(|drops| drops.topic)
        .collect();
    topics.sort_unstable();
    assert_eq!(topics, ["a".into(), "b".into()]);
}

#[tokio::test]
async fn budget_is_shared_by_the_paths_of_a_connection() {
    let limits = Limits {
        subscriber_buffer_bytes: 10,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let one = fixture.listener.publisher("/one").unwrap();
    let two = fixture.listener.publisher("/two").unwrap();
    let raw = stalled_subscriber(&fixture, "/one", "").await;
    raw.subscribe("/two", "").await;
    wait_until(|| one.filter_count() + two.filter_count() == 2).await;
    assert_eq!(one.publish("t", "123456").unwrap(), 1);
    assert_eq!(two.publish("t", "12345").unwrap(), 0);
    assert_eq!(two.publish("t", "1234").unwrap(), 1);
    assert_eq!(expect_drops(two.dropped_on("t")).subscriber_budget, 1);
    assert_eq!(one.dropped(), 0);
    // Empty messages are limited by their metadata.
    let queued: usize = (0..2000).map(|_| one.publish("t", "").unwrap()).sum();
    assert!((1024..2000).contains(&queued), "{queued}");
    assert!(expect_drops(one.dropped_on("t")).subscriber_queue > 0);
}

#[tokio::test]
async fn resubscribing_does_not_reset_the_budget() {
    let limits = Limits {
        subscriber_buffer_bytes: 10,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = stalled_subscriber(&fixture, "/p", "").await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("t", "0123456789").unwrap(), 1);
    for _ in 0..5 {
        raw.unsubscribe("/p", "").await;
        wait_until(|| publisher.filter_count() == 0).await;
        raw.subscribe("/p", "").await;
        wait_until(|| publisher.filter_count() == 1).await;
        assert_eq!(publisher.publish("t", "x").unwrap(), 0);
    }
    assert_eq!(publisher.dropped(), 5);
}

#[tokio::test]
async fn stalled_subscriber_does_not_affect_others() {
    let limits = Limits {
        subscriber_buffer_bytes: 4 * 1025,
        ..Limits::default()
    };
    let fixture = Fixture::with_limits(limits).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = stalled_subscriber(&fixture, "/p", "").await;
    let client = fixture.subscriber("/p", &[""]).await;
    wait_until(|| publisher.subscriber_count() == 2).await;
    for n in 0..3000u32 {
        publisher.publish("t", n.to_be_bytes().to_vec()).unwrap();
        // Read in step, so that this subscriber never reaches its limits.
        assert_eq!(client.next().await.1, n.to_be_bytes());
    }
    let drops = expect_drops(publisher.dropped_on("t"));
    assert_eq!(drops.total(), drops.subscriber_budget);
    assert_eq!(drops.subscriber_budget, 3000 - 1025);

    // The stalled subscription resumes once it grants credit.
    raw.grant_credit();
    raw.next_frame().await; // HELLO
    let first = raw.next_frame().await;
    assert!(first.ends_with(&0u32.to_be_bytes()));
    for _ in 1..1025 {
        raw.next_frame().await;
    }
    wait_until(|| publisher.publish("t", "again").unwrap() == 2).await;
    assert!(raw.next_frame().await.ends_with(b"again"));
}

#[tokio::test]
async fn stop_sending_affects_only_one_copy() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "").await;
    wait_until(|| publisher.filter_count() == 1).await;
    // Larger than the stream window, so that it is still being written when it is stopped.
    publisher.publish("t", vec![0; 2 << 20]).unwrap();
    let mut copy = raw.connection.accept_uni().await.unwrap();
    copy.stop(7u32.into()).unwrap();
    publisher.publish("t", "next").unwrap();
    assert!(raw.next_frame().await.ends_with(b"next"));
    raw.assert_open();
    assert_eq!(publisher.dropped(), 0);
}

#[tokio::test]
async fn header_above_the_subscribers_limit_is_a_counted_drop() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    // HELLO with max_header_bytes 10.
    let hello = b"\x57\x00\x0E\xA5\x00\x81\x00\x01\x0A\x02\x19\x08\x00\x03\x80\x04\x80";
    let raw = RawPeer::dial_with(fixture.addr(), quinn::TransportConfig::default(), hello).await;
    raw.subscribe("/p", "").await;
    wait_until(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("", "fits").unwrap(), 1);
    assert!(raw.next_frame().await.ends_with(b"fits"));
    assert_eq!(publisher.publish("a.b.c", "does not").unwrap(), 0);
    assert_eq!(expect_drops(publisher.dropped_on("a.b.c")).too_large, 1);
    assert_eq!(publisher.open("a.b.c").subscribers(), 0);
    raw.assert_idle().await;
}

#[tokio::test]
async fn nothing_is_dropped_when_every_subscriber_keeps_up() {
    assert_no_drops(16, 100).await;
}

#[tokio::test]
async fn nothing_is_dropped_for_one_subscriber() {
    assert_no_drops(1, 1000).await;
}

/// A payload that sets a flag when it is dropped.
struct TrackedPayload(Vec<u8>, std::sync::Arc<std::sync::atomic::AtomicBool>);

impl AsRef<[u8]> for TrackedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for TrackedPayload {
    fn drop(&mut self) {
        self.1.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}

/// If the payload were copied for each subscriber, the original would be freed by `publish`.
#[tokio::test]
async fn all_copies_share_one_buffer() {
    let fixture = Fixture::new().await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let mut subscribers = Vec::new();
    for _ in 0..16 {
        subscribers.push(stalled_subscriber(&fixture, "/p", "").await);
    }
    wait_until(|| publisher.subscriber_count() == 16).await;
    let is_dropped = std::sync::Arc::default();
    let payload = TrackedPayload(vec![1; 64 << 10], std::sync::Arc::clone(&is_dropped));
    let payload = bytes::Bytes::from_owner(payload);
    assert_eq!(publisher.publish("t", payload).unwrap(), 16);
    let freed = || is_dropped.load(std::sync::atomic::Ordering::Relaxed);
    assert!(!freed());
    let last = subscribers.pop().unwrap();
    drop(subscribers);
    wait_until(|| publisher.subscriber_count() == 1).await;
    assert!(!freed());
    drop(last);
    wait_until(freed).await;
}
