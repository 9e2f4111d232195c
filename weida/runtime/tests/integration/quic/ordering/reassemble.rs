//! Tests of `PerProducerReassemble`: out-of-order messages are buffered, up to a limit, and
//! delivered in sequence.
//!
//! The receiver tracks sequence numbers separately for each scope, which is a path plus an optional
//! topic. See `docs/internals/wire-protocol.md#sequence-numbers`.

use std::sync::Arc;

use weida::{Runtime, TransferMeta, Trust};
use weida_testkit::wait_until;

use super::fixture::{PullFixture, REASSEMBLE, config, config_with_limits, message, without_gaps};
use crate::common::raw::{open_uni, stop_code};
use crate::common::{Server, stays_pending, with_timeout};

#[tokio::test]
async fn messages_are_delivered_in_sequence() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    fixture.send(None, &[0, 1]).await;
    assert_eq!(fixture.receive_numbers(2).await, without_gaps([0, 1]));
    fixture.send(None, &[4, 3, 6]).await;
    assert!(stays_pending(fixture.puller.recv()).await);
    // Old, repeated and unnumbered messages are delivered immediately.
    fixture.send(None, &[0, 1]).await;
    fixture.write(&message("/in", None, None)).await;
    assert_eq!(fixture.receive_numbers(2).await, without_gaps([0, 1]));
    assert_eq!(fixture.receive_message().await, ("-".into(), None, None));
    fixture.send(None, &[2, 5]).await;
    assert_eq!(
        fixture.receive_numbers(5).await,
        without_gaps([2, 3, 4, 5, 6])
    );
}

/// Packet loss can delay the first stream of a connection while later ones arrive.
#[tokio::test]
async fn delayed_first_message_is_awaited() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    // Opening a later stream implicitly opens this one at the receiver.
    let mut first = open_uni(&fixture.raw.connection, b"").await;
    fixture.send(None, &[1, 2]).await;
    assert!(stays_pending(fixture.puller.recv()).await);
    with_timeout(first.write_all(&message("/in", None, 0)))
        .await
        .unwrap();
    first.finish().unwrap();
    assert_eq!(fixture.receive_numbers(3).await, without_gaps([0, 1, 2]));
}

/// The receiver also waits for a delayed first message of a topic, although a topic can start at
/// any sequence number.
#[tokio::test]
async fn delayed_first_message_of_a_topic_is_awaited() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    let mut first = open_uni(&fixture.raw.connection, b"").await;
    fixture.send(Some("t"), &[6, 5]).await;
    assert!(stays_pending(fixture.puller.recv()).await);
    with_timeout(first.write_all(&message("/in", Some("t"), 4)))
        .await
        .unwrap();
    first.finish().unwrap();
    assert_eq!(fixture.receive_numbers(3).await, without_gaps([4, 5, 6]));
}

/// Later streams wait for a header. If its stream is reset instead, its path is unknown, so the next
/// number starts the sequence.
#[tokio::test]
async fn canceled_first_message_is_not_awaited() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    let mut first = open_uni(&fixture.raw.connection, b"").await;
    fixture.send(None, &[1, 2]).await;
    assert!(stays_pending(fixture.puller.recv()).await);
    first.reset(3_u32.into()).unwrap();
    assert_eq!(fixture.receive_numbers(2).await, without_gaps([1, 2]));
}

/// A pusher numbers per path, but each topic is a separate scope. If message 0 has a topic, the
/// messages without one start at a later number.
#[tokio::test]
async fn first_message_with_a_topic_does_not_block_others() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    fixture.send(Some("t"), &[0]).await;
    fixture.send(None, &[1, 2]).await;
    assert_eq!(fixture.receive_numbers(3).await, without_gaps([0, 1, 2]));

    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    let mut first = open_uni(&fixture.raw.connection, b"").await;
    fixture.send(None, &[1]).await;
    assert!(stays_pending(fixture.puller.recv()).await);
    with_timeout(first.write_all(&message("/in", Some("t"), 0)))
        .await
        .unwrap();
    first.finish().unwrap();
    assert_eq!(fixture.receive_numbers(2).await, without_gaps([0, 1]));
}

/// A topic can start at any number, because a publisher also numbers the messages that this
/// receiver has not subscribed to. So can a path, if an earlier stream was reset before its header.
#[tokio::test]
async fn first_message_sets_the_position_if_the_start_is_unknown() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    fixture.send(Some("t"), &[4, 6]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([4]));
    assert!(stays_pending(fixture.puller.recv()).await);
    fixture.send(Some("t"), &[5]).await;
    assert_eq!(fixture.receive_numbers(2).await, without_gaps([5, 6]));
    let mut cancelled = open_uni(&fixture.raw.connection, b"W").await;
    cancelled.reset(3_u32.into()).unwrap();
    // The response to a later request shows that the server has processed the reset.
    let (_request, mut reply) =
        crate::common::raw::send_bi(&fixture.raw.connection, b"\x57\x01\x06\xA1\x00\x63/in").await;
    with_timeout(reply.read_to_end(64)).await.unwrap();
    fixture.send(None, &[1, 3, 2]).await;
    assert_eq!(fixture.receive_numbers(3).await, without_gaps([1, 2, 3]));
}

#[tokio::test]
async fn gap_blocks_only_its_own_scope() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    let other = fixture.server.listener.puller("/other").unwrap();
    fixture.send(None, &[0, 2]).await;
    fixture.send(Some("t"), &[0, 1]).await;
    fixture.write(&message("/other", None, 0)).await;
    assert_eq!(fixture.receive_numbers(3).await, without_gaps([0, 0, 1]));
    let transfer = with_timeout(other.recv()).await.unwrap();
    assert_eq!(transfer.meta().sequence, Some(0));
}

#[tokio::test]
async fn full_buffer_releases_the_oldest_message_with_a_gap() {
    let limited_config = config_with_limits(REASSEMBLE, |limits| limits.max_reorder_hold = 3);
    let fixture = PullFixture::start(limited_config).await;
    fixture.send(None, &[0, 2, 4, 6]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
    assert!(stays_pending(fixture.puller.recv()).await);
    fixture.send(None, &[8]).await;
    assert_eq!(fixture.receive_numbers(1).await, [(2, Some((1, 2)))]);
    assert!(stays_pending(fixture.puller.recv()).await);
    fixture.send(None, &[3]).await;
    assert_eq!(fixture.receive_numbers(2).await, without_gaps([3, 4]));
    fixture.send(None, &[1]).await;
    assert_eq!(
        fixture.receive_numbers(1).await,
        without_gaps([1]),
        "a late message is delivered without a gap"
    );
}

/// One client opens a gap in each of 500 topics. A second client's message is still delivered.
#[tokio::test]
async fn gaps_in_many_scopes_stay_within_the_limits() {
    let limited_config = config_with_limits(REASSEMBLE, |limits| {
        limits.max_sequence_scopes = 8;
        limits.max_reorder_hold = 4;
    });
    let fixture = PullFixture::start(limited_config).await;
    let other_client =
        super::fixture::raw_client(fixture.server.binding.local_addr(), REASSEMBLE).await;
    let reading = async {
        let mut received = 0;
        while received < 996 {
            let transfer = with_timeout(fixture.puller.recv()).await.unwrap();
            drop(transfer);
            received += 1;
        }
    };
    let flooding = async {
        for n in 0..500 {
            fixture.send(Some(&format!("t{n}")), &[0, 2]).await;
        }
    };
    tokio::join!(reading, flooding);
    // Of the 1000 messages, four remain buffered.
    assert!(stays_pending(fixture.puller.recv()).await);
    crate::common::raw::send_uni(&other_client.connection, &message("/in", None, 0)).await;
    let transfer = with_timeout(fixture.puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().sequence, Some(0));
}

/// A buffered transfer is an unread stream, so flow control blocks its sender.
#[tokio::test]
async fn buffered_transfer_applies_backpressure() {
    let limited_config =
        config_with_limits(REASSEMBLE, |limits| limits.stream_receive_window = 64 << 10);
    let fixture = PullFixture::start(limited_config).await;
    fixture.send(None, &[0]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
    let mut buffered = open_uni(&fixture.raw.connection, &message("/in", None, 2)).await;
    let body = vec![b'x'; 256 << 10];
    assert!(stays_pending(buffered.write_all(&body)).await);
    fixture.send(None, &[1]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([1]));
    let mut transfer = with_timeout(fixture.puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().sequence, Some(2));
    let more = async {
        drop(buffered.write_all(&body).await);
        buffered.finish().unwrap();
        stop_code(&buffered).await
    };
    let (read, receipt) = tokio::join!(transfer.read_capped(1 << 20), more);
    assert!(read.unwrap().len() > body.len());
    assert_eq!(receipt, None);
}

/// Buffered bodies can fill the connection window. The missing message then cannot be sent until
/// the sender resets one of them; see `docs/guides/runtime/limits.md`.
#[tokio::test]
async fn buffered_bodies_can_exhaust_the_connection_window() {
    for (bodies, fits_in_window) in [(3, true), (4, false)] {
        let limited_config = config_with_limits(REASSEMBLE, |limits| {
            limits.stream_receive_window = 64 << 10;
            limits.connection_receive_window = 256 << 10;
        });
        let fixture = PullFixture::start(limited_config).await;
        fixture.send(None, &[0]).await;
        assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
        let body = vec![b'x'; 256 << 10];
        let mut buffered = Vec::new();
        for number in 2..2 + bodies {
            let head = message("/in", None, number);
            let mut stream = open_uni(&fixture.raw.connection, &head).await;
            assert!(stays_pending(stream.write_all(&body)).await);
            buffered.push(stream);
        }
        let mut missing = Box::pin(fixture.send(None, &[1]));
        if !fits_in_window {
            assert!(stays_pending(missing.as_mut()).await);
            buffered.pop().unwrap().reset(3_u32.into()).unwrap();
        }
        with_timeout(missing).await;
        for number in 1..=3 {
            let next = with_timeout(fixture.puller.recv()).await.unwrap();
            assert_eq!(next.meta().sequence, Some(number));
        }
    }
}

#[tokio::test]
async fn connection_close_releases_buffered_messages() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    fixture.send(None, &[0, 5, 2, 3]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
    assert!(stays_pending(fixture.puller.recv()).await);
    fixture.raw.connection.close(0_u32.into(), b"");
    let expected = [(2, Some((1, 2))), (3, None), (5, Some((4, 5)))];
    assert_eq!(fixture.receive_numbers(3).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_queue_preserves_the_order() {
    let mut small_queue = config(REASSEMBLE);
    small_queue.endpoint_queue = 1;
    let fixture = PullFixture::start(small_queue).await;
    fixture.send(None, &[0]).await;
    fixture.send(None, &(2..200).collect::<Vec<_>>()).await;
    fixture.send(None, &[1]).await;
    fixture.send(None, &(200..300).collect::<Vec<_>>()).await;
    assert_eq!(fixture.receive_numbers(300).await, without_gaps(0..300));
}

/// Messages rejected while the path had no endpoint are not awaited later.
#[tokio::test]
async fn rejected_messages_leave_no_gap() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    fixture.send(None, &[0]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
    let PullFixture {
        server,
        puller,
        raw,
    } = fixture;
    drop(puller);
    for number in [1, 3, 2] {
        crate::common::raw::send_uni(&raw.connection, &message("/in", None, number)).await;
    }
    // The response to a later request shows that the server has processed them.
    let (_request, mut reply) =
        crate::common::raw::send_bi(&raw.connection, b"\x57\x01\x06\xA1\x00\x63/in").await;
    with_timeout(reply.read_to_end(64)).await.unwrap();
    let puller = server.listener.puller("/in").unwrap();
    let fixture = PullFixture {
        server,
        puller,
        raw,
    };
    fixture.send(None, &[4]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([4]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_pushes_are_received_in_sequence() {
    const SENDERS: usize = 8;
    const MESSAGES_PER_SENDER: usize = 250;
    let mut small_queue = config(REASSEMBLE);
    small_queue.endpoint_queue = 16;
    // While one sender's thread is preempted, all other messages may overtake its message.
    small_queue.limits.max_reorder_hold = SENDERS * MESSAGES_PER_SENDER;
    let server = Server::with_config(small_queue).await;
    let puller = server.listener.puller("/in").unwrap();
    let runtime = Runtime::new(config(REASSEMBLE)).unwrap();
    let pusher = Arc::new(runtime.pusher(Trust::by_address()));
    with_timeout(pusher.connect(&server.url("/in")))
        .await
        .unwrap();
    let mut senders = tokio::task::JoinSet::new();
    for _ in 0..SENDERS {
        let pusher = Arc::clone(&pusher);
        senders.spawn(async move {
            for n in 0..MESSAGES_PER_SENDER {
                if n % 2 == 0 {
                    pusher.send(b"whole").await.unwrap();
                } else {
                    let mut transfer = pusher.open(TransferMeta::default()).await.unwrap();
                    transfer.write_all(b"streamed").await.unwrap();
                    drop(transfer.finish().unwrap());
                }
            }
        });
    }
    let mut numbers = Vec::new();
    for _ in 0..SENDERS * MESSAGES_PER_SENDER {
        let transfer = with_timeout(puller.recv()).await.unwrap();
        assert_eq!(transfer.meta().gap, None);
        numbers.push(transfer.meta().sequence.unwrap());
        with_timeout(transfer.collect(16)).await.unwrap();
    }
    while let Some(sent) = with_timeout(senders.join_next()).await {
        sent.unwrap();
    }
    let expected: Vec<u64> = (0..(SENDERS * MESSAGES_PER_SENDER) as u64).collect();
    assert_eq!(numbers, expected);
}

#[tokio::test]
async fn shutdown_with_buffered_messages_closes_the_connection() {
    let fixture = PullFixture::start(config(REASSEMBLE)).await;
    fixture.send(None, &[0, 2]).await;
    assert_eq!(fixture.receive_numbers(1).await, without_gaps([0]));
    let PullFixture {
        server,
        puller,
        raw,
    } = fixture;
    drop(puller);
    with_timeout(server.runtime.clone().close_now()).await;
    drop(server);
    wait_until(|| raw.connection.close_reason().is_some()).await;
    let reason = with_timeout(raw.connection.closed()).await;
    assert_ne!(reason, quinn::ConnectionError::TimedOut);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn messages_before_hello_keep_their_order() {
    let server = Server::with_config(config(REASSEMBLE)).await;
    let puller = server.listener.puller("/in").unwrap();
    for _ in 0..20 {
        let addr = server.binding.local_addr();
        let raw = with_timeout(crate::common::raw::RawClient::dial(addr))
            .await
            .unwrap();
        for number in 0..40 {
            crate::common::raw::send_uni(&raw.connection, &message("/in", None, number)).await;
        }
        super::fixture::exchange_hello(&raw.connection, REASSEMBLE).await;
        for number in 40..60 {
            crate::common::raw::send_uni(&raw.connection, &message("/in", None, number)).await;
        }
        for number in 0..60 {
            let transfer = with_timeout(puller.recv()).await.unwrap();
            assert_eq!(transfer.meta().sequence, Some(number));
        }
    }
}
