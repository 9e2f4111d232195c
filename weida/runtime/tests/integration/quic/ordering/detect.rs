//! Tests of `PerProducerDetect`: messages are delivered in arrival order, and gaps are reported.
//!
//! The receiver tracks sequence numbers separately for each scope, which is a path plus an optional
//! topic. See `docs/internals/wire-protocol.md#sequence-numbers`.

use weida::{GuaranteeSet, TransferMeta};
use weida_protocol::{DataHeader, FrameKind};

use super::fixture::{
    DETECT, PullFixture, config, config_with_limits, frame, message, without_gaps,
};
use crate::common::{Server, stays_pending, with_timeout};

/// The first message sets the expected sequence number. A higher number is delivered with a gap
/// report and advances the expected number; a lower or repeated one does neither.
#[tokio::test]
async fn gap_is_reported_on_the_next_message() {
    let fixture = PullFixture::start(config(DETECT)).await;
    fixture.send(None, &[3, 5, 4, 5, 6, 10]).await;
    let expected = [
        (3, None),
        (5, Some((4, 5))),
        (4, None),
        (5, None),
        (6, None),
        (10, Some((7, 10))),
    ];
    assert_eq!(fixture.receive_numbers(6).await, expected);
    fixture.send(None, &[12]).await;
    let transfer = with_timeout(fixture.puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().gap.unwrap().missed(), 1);
}

#[tokio::test]
async fn each_topic_is_tracked_separately() {
    let fixture = PullFixture::start(config(DETECT)).await;
    fixture.send(None, &[0, 1]).await;
    fixture.send(Some("t"), &[5, 6]).await;
    fixture.send(Some(""), &[9]).await;
    fixture.send(None, &[2]).await;
    fixture.send(Some("t"), &[8]).await;
    let mut expected = without_gaps([0, 1, 5, 6, 9, 2]);
    expected.push((8, Some((7, 8))));
    assert_eq!(fixture.receive_numbers(7).await, expected);
}

/// A documented limitation: a pusher numbers per path, but the receiver tracks each topic.
#[tokio::test]
async fn topics_on_numbered_pushes_look_like_gaps() {
    let server = Server::with_config(config(DETECT)).await;
    let runtime = weida::Runtime::new(config(DETECT)).unwrap();
    let (pusher, puller) = server.push_pull(&runtime, "/in").await;
    let mut received = Vec::new();
    for topic in ["a", "b", "a"] {
        let meta = TransferMeta::default().with_topic(topic);
        with_timeout(pusher.send_with(meta, b"x")).await.unwrap();
        let transfer = with_timeout(puller.recv()).await.unwrap();
        received.push((transfer.meta().sequence, transfer.meta().gap.is_some()));
    }
    assert_eq!(
        received,
        [(Some(0), false), (Some(1), false), (Some(2), true)]
    );
}

/// A message with a producer ID is tracked separately. The ID does not become the peer identity.
#[tokio::test]
async fn each_producer_id_is_tracked_separately() {
    let fixture = PullFixture::start(config(DETECT)).await;
    fixture.send(None, &[0]).await;
    let with_producer = |number, producer| {
        let header = DataHeader {
            sequence: Some(number),
            producer: Some([producer; 32]),
            ..DataHeader::addressed("/in")
        };
        frame(FrameKind::Data, &header)
    };
    for (number, producer) in [(40, 1), (50, 2), (41, 1), (52, 2)] {
        fixture.write(&with_producer(number, producer)).await;
    }
    fixture.send(None, &[1]).await;
    let mut received = Vec::new();
    for _ in 0..6 {
        let transfer = with_timeout(fixture.puller.recv()).await.unwrap();
        assert_eq!(transfer.meta().peer, None);
        received.push((transfer.meta().sequence, transfer.meta().gap.is_some()));
    }
    let expected = [0, 40, 50, 41, 52, 1].map(|number| (Some(number), number == 52));
    assert_eq!(received, expected);
}

#[tokio::test]
async fn unnumbered_messages_bypass_ordering() {
    let fixture = PullFixture::start(config(DETECT)).await;
    fixture.send(None, &[0]).await;
    fixture.write(&message("/in", None, None)).await;
    fixture.send(None, &[1]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
    assert_eq!(fixture.receive_message().await, ("-".into(), None, None));
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([1]));
}

#[tokio::test]
async fn full_scope_table_evicts_the_least_recently_used() {
    let small_table = config_with_limits(DETECT, |limits| limits.max_sequence_scopes = 4);
    let fixture = PullFixture::start(small_table).await;
    fixture.send(Some("kept"), &[0]).await;
    fixture.send(Some("lost"), &[0]).await;
    assert_eq!(fixture.receive_numbers(2).await, without_gaps([0, 0]));
    for n in 0..200 {
        fixture.send(Some(&format!("flood.{n}")), &[7]).await;
        fixture.send(Some("kept"), &[n + 1]).await;
        assert_eq!(fixture.receive_numbers(2).await, without_gaps([7, n + 1]));
    }
    fixture.send(Some("kept"), &[300]).await;
    fixture.send(Some("lost"), &[300]).await;
    let expected = [(300, Some((201, 300))), (300, None)];
    assert_eq!(fixture.receive_numbers(2).await, expected);
}

#[tokio::test]
async fn unknown_paths_create_no_scopes() {
    let small_table = config_with_limits(DETECT, |limits| limits.max_sequence_scopes = 1);
    let fixture = PullFixture::start(small_table).await;
    fixture.send(None, &[0]).await;
    for n in 0..50 {
        let stream = fixture.write(&message(&format!("/no/{n}"), None, 3)).await;
        drop(stream);
    }
    fixture.send(None, &[2]).await;
    assert_eq!(
        fixture.receive_numbers(2).await,
        [(0, None), (2, Some((1, 2)))]
    );
}

#[tokio::test]
async fn sequence_number_is_ignored_without_ordering() {
    let fixture = PullFixture::start(config(GuaranteeSet::CORE)).await;
    for number in [0, 3, 3] {
        fixture.send(None, &[number]).await;
        assert_eq!(
            fixture.receive_message().await,
            (number.to_string(), None, None)
        );
    }
    assert_eq!(fixture.server.runtime.suppressed_duplicates(), 0);
    assert!(stays_pending(fixture.puller.recv()).await);
}

/// Messages that wait for queue space keep their order, so local scheduling causes no gaps.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn slow_reader_sees_no_spurious_gaps() {
    const MESSAGES: u64 = 3000;
    let mut small_queue = config(DETECT);
    small_queue.endpoint_queue = 4;
    small_queue.limits.connection_receive_window = 1 << 20;
    let server = Server::with_config(small_queue).await;
    let runtime = weida::Runtime::new(config(DETECT)).unwrap();
    let (pusher, puller) = server.push_pull(&runtime, "/in").await;
    let push = async {
        for _ in 0..MESSAGES {
            with_timeout(pusher.send(&[7; 600])).await.unwrap();
        }
    };
    let pull = async {
        let mut gaps = 0;
        let mut late = 0;
        for number in 0..MESSAGES {
            let transfer = with_timeout(puller.recv()).await.unwrap();
            gaps += u32::from(transfer.meta().gap.is_some());
            late += u32::from(transfer.meta().sequence != Some(number));
            if number % 100 == 0 {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
            with_timeout(transfer.collect(1024)).await.unwrap();
        }
        (gaps, late)
    };
    let ((), received) = tokio::join!(push, pull);
    assert_eq!(received, (0, 0));
}
