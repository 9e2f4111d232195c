//! Tests of publishing a message in chunks with `Publisher::open`.
//!
//! Each subscriber gets its own copy on its own stream. The chunks queued for a subscriber are
//! limited by a byte budget (`subscriber_buffer_bytes`).

use std::time::Duration;

use bytes::Bytes;
use weida::{Error, Limits};
use weida_testkit::{SteppedClock, wait_until};

use super::fixture::Fixture;
use super::raw::RawPeer;
use crate::common::{TEST_TIMEOUT, with_timeout};

fn limits_with_budget(bytes: usize) -> Limits {
    Limits {
        subscriber_buffer_bytes: bytes,
        ..Limits::default()
    }
}

#[tokio::test]
async fn payload_larger_than_the_budget_arrives_complete() {
    let fixture = Fixture::with_limits(limits_with_budget(64 << 10)).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &["big"]).await;
    let other = fixture.subscriber("/p", &["small"]).await;
    wait_until(|| publisher.subscriber_count() == 2).await;
    let chunk = Bytes::from(vec![5; 48 << 10]);
    let mut fan_out = publisher.open("big");
    assert_eq!((fan_out.topic(), fan_out.subscribers()), ("big", 1));
    let read = async { client.next().await };
    let write = async {
        for _ in 0..100 {
            assert_eq!(
                fan_out
                    .write_within(chunk.clone(), TEST_TIMEOUT)
                    .await
                    .unwrap(),
                1
            );
        }
        // A late subscriber does not receive part of a message.
        with_timeout(other.subscriber.subscribe("big"))
            .await
            .unwrap();
        wait_until(|| publisher.filter_count() == 3).await;
        assert_eq!(fan_out.subscribers(), 1);
        assert_eq!(fan_out.finish(), 1);
    };
    let ((topic, payload), ()) = tokio::join!(read, write);
    assert_eq!((topic.as_str(), payload.len()), ("big", 100 * (48 << 10)));
    assert!(payload.iter().all(|byte| *byte == 5));
    other.assert_idle().await;
    assert_eq!(publisher.dropped(), 0);
}

/// A copy that misses a chunk is reset with CANCELED, never truncated.
#[tokio::test]
async fn slow_subscriber_loses_only_the_current_message() {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_limits(limits_with_budget(1 << 20)).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "").await;
    let client = fixture.subscriber("/p", &[""]).await;
    wait_until(|| publisher.subscriber_count() == 2).await;
    let mut fan_out = publisher.open("t");
    let chunk = Bytes::from(vec![0; 1 << 20]);
    // The raw peer does not read, so its stream window and then its budget fill up.
    let fast = async { client.next().await.1.len() };
    let write = async {
        let mut written = 0;
        while fan_out.subscribers() == 2 {
            // The other subscriber must read a chunk in this time.
            let limit = Duration::from_secs(1);
            assert!(fan_out.write_within(chunk.clone(), limit).await.unwrap() >= 1);
            written += 1;
            assert!(written < 20);
        }
        assert_eq!(fan_out.write_within("end", TEST_TIMEOUT).await.unwrap(), 1);
        assert_eq!(fan_out.finish(), 1);
        written * (1 << 20) + 3
    };
    let (received, sent) = tokio::join!(fast, write);
    assert_eq!(received, sent);
    let drops = publisher.dropped_on("t").unwrap();
    assert_eq!((drops.subscriber_budget, drops.total()), (1, 1));

    let mut truncated = with_timeout(raw.connection.accept_uni()).await.unwrap();
    match with_timeout(truncated.read_to_end(64 << 20)).await {
        Err(quinn::ReadToEndError::Read(quinn::ReadError::Reset(code))) => {
            assert_eq!(code.into_inner(), weida::codes::CANCELED);
        }
        other => panic!("{other:?}"),
    }
    // The subscription is still active.
    assert_eq!(publisher.subscriber_count(), 2);
    assert_eq!(publisher.publish("t", "next").unwrap(), 2);
    assert!(raw.next_frame().await.ends_with(b"next"));
    assert_eq!(client.next().await.1, b"next");
}

#[tokio::test]
async fn write_now_never_waits() {
    let fixture = Fixture::with_limits(limits_with_budget(10)).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let mut transport = quinn::TransportConfig::default();
    transport.max_concurrent_uni_streams(1u32.into());
    let raw = RawPeer::stalled(fixture.addr(), transport).await;
    raw.subscribe("/p", "").await;
    wait_until(|| publisher.filter_count() == 1).await;
    let mut fan_out = publisher.open("t");
    assert_eq!(fan_out.write_now("0123456789").unwrap(), 1);
    assert_eq!(fan_out.write_now("x").unwrap(), 0);
    assert_eq!(fan_out.finish(), 0);
    assert_eq!(publisher.dropped_on("t").unwrap().subscriber_budget, 1);
    // The dropped copy releases its budget.
    wait_until(|| publisher.publish("t", "0123456789").unwrap() == 1).await;
}

#[tokio::test]
async fn write_timeout_is_shared_by_all_subscribers() {
    let _clock = SteppedClock::start();
    let fixture = Fixture::with_limits(limits_with_budget(10)).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let mut stalled = Vec::new();
    for _ in 0..5 {
        let mut transport = quinn::TransportConfig::default();
        transport.max_concurrent_uni_streams(1u32.into());
        let raw = RawPeer::stalled(fixture.addr(), transport).await;
        raw.subscribe("/p", "").await;
        stalled.push(raw);
    }
    wait_until(|| publisher.filter_count() == 5).await;
    let mut fan_out = publisher.open("t");
    assert_eq!(fan_out.write_now("0123456789").unwrap(), 5);
    let started = tokio::time::Instant::now();
    let limit = Duration::from_millis(300);
    assert_eq!(fan_out.write_within("x", limit).await.unwrap(), 0);
    let elapsed = started.elapsed();
    assert!(elapsed >= limit && elapsed < 3 * limit, "{elapsed:?}");
    assert_eq!(publisher.dropped_on("t").unwrap().subscriber_budget, 5);
}

#[tokio::test]
async fn dropping_the_handle_or_a_write_resets_all_copies() {
    let fixture = Fixture::with_limits(limits_with_budget(10)).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let raw = RawPeer::dial(fixture.addr()).await;
    raw.subscribe("/p", "").await;
    wait_until(|| publisher.filter_count() == 1).await;
    let assert_next_copy_reset = async || {
        let mut copy = with_timeout(raw.connection.accept_uni()).await.unwrap();
        let end = with_timeout(copy.read_to_end(1 << 20)).await;
        assert!(
            matches!(
                &end,
                Err(quinn::ReadToEndError::Read(quinn::ReadError::Reset(_)))
            ),
            "{end:?}"
        );
    };
    let mut dropped = publisher.open("t");
    dropped.write_now("half").unwrap();
    // Wait for the stream to arrive before it is reset.
    let mut copy = with_timeout(raw.connection.accept_uni()).await.unwrap();
    drop(dropped);
    let end = with_timeout(copy.read_to_end(1 << 20)).await;
    assert!(end.is_err(), "{end:?}");

    // Drop a pending write.
    let mut transport = quinn::TransportConfig::default();
    transport.max_concurrent_uni_streams(1u32.into());
    let stalled = RawPeer::stalled(fixture.addr(), transport).await;
    stalled.subscribe("/p", "").await;
    wait_until(|| publisher.subscriber_count() == 2).await;
    let mut fan_out = publisher.open("t");
    assert_eq!(
        fan_out
            .write_within("0123456789", TEST_TIMEOUT)
            .await
            .unwrap(),
        2
    );
    let timeout = Duration::from_millis(100);
    let waiting = tokio::time::timeout(timeout, fan_out.write_within("x", TEST_TIMEOUT));
    assert!(waiting.await.is_err());
    let after = fan_out.write_within("y", TEST_TIMEOUT).await;
    assert!(matches!(after, Err(Error::Canceled)), "{after:?}");
    assert!(matches!(fan_out.write_now("y"), Err(Error::Canceled)));
    assert_eq!(fan_out.finish(), 0);
    assert_next_copy_reset().await;
    assert_eq!(publisher.dropped(), 0);
}

#[tokio::test]
async fn oversized_chunk_or_topic_is_rejected() {
    let fixture = Fixture::with_limits(limits_with_budget(10)).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &[""]).await;
    wait_until(|| publisher.filter_count() == 1).await;
    let mut fan_out = publisher.open(&"t".repeat(256));
    let result = fan_out.write_now(vec![0; 11]);
    assert!(matches!(result, Err(Error::LimitExceeded(None))));
    let result = fan_out.write_within(vec![0; 11], TEST_TIMEOUT).await;
    assert!(matches!(result, Err(Error::LimitExceeded(None))));
    // The rejected writes did not affect the message.
    assert_eq!(fan_out.write_now(vec![0; 10]).unwrap(), 1);
    assert_eq!(fan_out.finish(), 1);
    assert_eq!(client.next().await.1.len(), 10);

    let mut too_long = publisher.open(&"t".repeat(257));
    assert_eq!(too_long.subscribers(), 0);
    let result = too_long.write_now("x");
    assert!(matches!(result, Err(Error::LimitExceeded(None))));
    client.assert_idle().await;
}

/// An application can keep only the latest value by combining `open` and `write_now`.
#[tokio::test]
async fn latest_value_reaches_a_lagging_subscriber() {
    let fixture = Fixture::with_limits(limits_with_budget(8)).await;
    let publisher = fixture.listener.publisher("/p").unwrap();
    let client = fixture.subscriber("/p", &["v"]).await;
    wait_until(|| publisher.filter_count() == 1).await;
    let mut sent = 0u64;
    for value in 0..1000u64 {
        let mut fan_out = publisher.open("v");
        if fan_out.write_now(value.to_be_bytes().to_vec()).unwrap() == 1 {
            sent += fan_out.finish() as u64;
        }
    }
    wait_until(|| {
        let mut fan_out = publisher.open("v");
        fan_out.write_now(1000u64.to_be_bytes().to_vec()).unwrap() == 1 && fan_out.finish() == 1
    })
    .await;
    let mut newest = 0;
    for _ in 0..=sent {
        let payload: [u8; 8] = client.next().await.1.try_into().unwrap();
        newest = newest.max(u64::from_be_bytes(payload));
    }
    assert_eq!(newest, 1000);
}
