//! Tests of bounded deduplication: the receiver discards a message whose sequence number it has
//! already seen within a time window. See `docs/internals/wire-protocol.md#sequence-numbers`.

use std::time::Duration;

use weida_testkit::{SteppedClock, wait_until};

use super::fixture::{
    DETECT, PullFixture, REASSEMBLE, config, config_with_limits, deduplicated, message,
    without_gaps,
};
use crate::common::raw::stop_code;
use crate::common::{stays_pending, with_timeout};

const LONG_WINDOW: Duration = Duration::from_secs(600);

/// The duplicate exceeds the stream window, so the sender gets a transport receipt only if the
/// receiver reads it to the end.
#[tokio::test]
async fn duplicate_is_read_discarded_and_counted() {
    let config = config_with_limits(deduplicated(DETECT, LONG_WINDOW), |limits| {
        limits.stream_receive_window = 64 << 10;
    });
    let fixture = PullFixture::start(config).await;
    fixture.send(None, &[0]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
    let mut duplicate = message("/in", None, 0);
    duplicate.resize(512 << 10, b'x');
    let stream = with_timeout(fixture.write(&duplicate)).await;
    assert_eq!(
        stop_code(&stream).await,
        None,
        "the sender got a transport receipt"
    );
    assert_eq!(fixture.server.runtime.suppressed_duplicates(), 1);
    // The same number on another topic is not a duplicate, and neither is a new number.
    fixture.send(Some("t"), &[0]).await;
    fixture.send(None, &[1]).await;
    assert_eq!(fixture.receive_numbers(2).await, without_gaps([0, 1]));
    for _ in 0..2 {
        fixture.write(&message("/in", None, None)).await;
        assert_eq!(fixture.receive_message().await, ("-".into(), None, None));
    }
    assert_eq!(fixture.server.runtime.suppressed_duplicates(), 1);
}

#[tokio::test]
async fn numbers_of_another_connection_are_not_duplicates() {
    let set = deduplicated(DETECT, LONG_WINDOW);
    let mut fixture = PullFixture::start(config(set)).await;
    for _ in 0..3 {
        fixture.send(None, &[0]).await;
        assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
        let addr = fixture.server.binding.local_addr();
        fixture.raw = super::fixture::raw_client(addr, set).await;
    }
    assert_eq!(fixture.server.runtime.suppressed_duplicates(), 0);
}

#[tokio::test]
async fn number_is_forgotten_after_the_window() {
    let _clock = SteppedClock::start();
    let window = Duration::from_millis(300);
    let fixture = PullFixture::start(config(deduplicated(DETECT, window))).await;
    fixture.send(None, &[0]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
    let started = tokio::time::Instant::now();
    let resending = async {
        loop {
            fixture.send(None, &[0]).await;
            if !stays_pending(fixture.puller.recv()).await {
                return started.elapsed();
            }
        }
    };
    let elapsed = with_timeout(resending).await;
    assert!(elapsed + Duration::from_millis(50) >= window, "{elapsed:?}");
    assert!(fixture.server.runtime.suppressed_duplicates() >= 1);
}

#[tokio::test]
async fn full_table_evicts_the_oldest_entry() {
    let small_table = config_with_limits(deduplicated(DETECT, LONG_WINDOW), |limits| {
        limits.max_dedup_entries = 8
    });
    let fixture = PullFixture::start(small_table).await;
    for n in 0..100 {
        fixture.send(Some(&format!("t{n}")), &[n]).await;
        assert_eq!(fixture.receive_numbers(1).await, without_gaps([n]));
    }
    fixture.send(Some("t99"), &[99]).await;
    wait_until(|| fixture.server.runtime.suppressed_duplicates() == 1).await;
    fixture.send(Some("t0"), &[0]).await;
    assert_eq!(
        fixture.receive_numbers(1).await,
        without_gaps([0]),
        "its entry was evicted"
    );
}

#[tokio::test]
async fn rejected_message_is_not_remembered() {
    let fixture = PullFixture::start(config(deduplicated(REASSEMBLE, LONG_WINDOW))).await;
    let mut large_message = message("/later", None, 0);
    large_message.resize(2 << 20, b'x');
    let mut stream = with_timeout(fixture.raw.connection.open_uni())
        .await
        .unwrap();
    drop(with_timeout(stream.write_all(&large_message)).await);
    assert_eq!(
        stop_code(&stream).await,
        Some(weida::codes::UNKNOWN_ENDPOINT)
    );
    let puller = fixture.server.listener.puller("/later").unwrap();
    fixture.write(&message("/later", None, 0)).await;
    let transfer = with_timeout(puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().sequence, Some(0));
    fixture.write(&message("/later", None, 0)).await;
    wait_until(|| fixture.server.runtime.suppressed_duplicates() == 1).await;
}

/// Without deduplication first, reassembly would deliver a repeated number immediately.
#[tokio::test]
async fn deduplication_runs_before_reassembly() {
    let fixture = PullFixture::start(config(deduplicated(REASSEMBLE, LONG_WINDOW))).await;
    fixture.send(None, &[0, 2, 2, 0, 1, 1]).await;
    assert_eq!(fixture.receive_numbers(3).await, without_gaps([0, 1, 2]));
    wait_until(|| fixture.server.runtime.suppressed_duplicates() == 3).await;
    assert!(stays_pending(fixture.puller.recv()).await);
}
