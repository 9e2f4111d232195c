//! Reassemble: an arrival waits for its turn, within a bound.

use std::sync::Arc;
use std::time::Duration;

use weida::{Runtime, TransferMeta, Trust};

use crate::common::raw::{open_uni, stop_code};
use crate::common::{Server, eventually, soon, stays_pending};
use crate::world::{Pulling, REASSEMBLE, config, limited, message, whole};

#[tokio::test]
async fn gs_5_arrivals_come_out_in_their_order() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    pulling.send(None, &[0, 1]).await;
    assert_eq!(pulling.take(2).await, whole([0, 1]));
    pulling.send(None, &[4, 3, 6]).await;
    assert!(stays_pending(pulling.puller.recv()).await);
    // Lower and repeated numbers are no part of it, and unnumbered ones neither.
    pulling.send(None, &[0, 1]).await;
    pulling.write(&message("/in", None, None)).await;
    assert_eq!(pulling.take(2).await, whole([0, 1]));
    assert_eq!(pulling.next().await, ("-".into(), None, None));
    pulling.send(None, &[2, 5]).await;
    assert_eq!(pulling.take(5).await, whole([2, 3, 4, 5, 6]));
}

/// A lost packet holds up its own stream and no other, also when it brings the
/// first message of a connection.
#[tokio::test]
async fn gs_5_the_first_message_is_waited_for_like_any_other() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    // Its stream is there as soon as anything of a later one is.
    let mut first = open_uni(&pulling.raw.connection, b"").await;
    pulling.send(None, &[1, 2]).await;
    assert!(stays_pending(pulling.puller.recv()).await);
    soon(first.write_all(&message("/in", None, 0)))
        .await
        .unwrap();
    first.finish().unwrap();
    assert_eq!(pulling.take(3).await, whole([0, 1, 2]));
}

/// The same where nobody knows at which number a scope begins.
#[tokio::test]
async fn gs_5_the_first_copy_of_a_topic_is_waited_for_too() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    let mut first = open_uni(&pulling.raw.connection, b"").await;
    pulling.send(Some("t"), &[6, 5]).await;
    assert!(stays_pending(pulling.puller.recv()).await);
    soon(first.write_all(&message("/in", Some("t"), 4)))
        .await
        .unwrap();
    first.finish().unwrap();
    assert_eq!(pulling.take(3).await, whole([4, 5, 6]));
}

/// What was cancelled before its head is a gap, and nobody waits for it.
#[tokio::test]
async fn gs_5_a_first_message_that_was_cancelled_is_not_waited_for() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    let mut first = open_uni(&pulling.raw.connection, b"").await;
    pulling.send(None, &[1, 2]).await;
    assert!(stays_pending(pulling.puller.recv()).await);
    first.reset(3_u32.into()).unwrap();
    assert_eq!(pulling.take(2).await, [(1, Some((0, 1))), (2, None)]);
}

/// A pusher numbers its path, a topic is a scope of its own: where the first message
/// has one, those without begin later, whichever is read first.
#[tokio::test]
async fn gs_5_a_first_message_with_a_topic_holds_up_none_without() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    pulling.send(Some("t"), &[0]).await;
    pulling.send(None, &[1, 2]).await;
    assert_eq!(pulling.take(3).await, whole([0, 1, 2]));

    let pulling = Pulling::start(config(REASSEMBLE)).await;
    let mut first = open_uni(&pulling.raw.connection, b"").await;
    pulling.send(None, &[1]).await;
    assert!(stays_pending(pulling.puller.recv()).await);
    soon(first.write_all(&message("/in", Some("t"), 0)))
        .await
        .unwrap();
    first.finish().unwrap();
    assert_eq!(pulling.take(2).await, [(0, None), (1, Some((0, 1)))]);
}

/// A publisher counts while nobody listens, so a topic begins where it is heard
/// first; and a path where a stream that ended without a word may have been it.
#[tokio::test]
async fn gs_5_where_nobody_knows_what_was_before_the_first_sets_the_position() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    pulling.send(Some("t"), &[4, 6]).await;
    assert_eq!(pulling.take(1).await, whole([4]));
    assert!(stays_pending(pulling.puller.recv()).await);
    pulling.send(Some("t"), &[5]).await;
    assert_eq!(pulling.take(2).await, whole([5, 6]));
    let mut cancelled = open_uni(&pulling.raw.connection, b"W").await;
    cancelled.reset(3_u32.into()).unwrap();
    // An exchange behind it: its answer says that it was seen.
    let (_request, mut reply) =
        crate::common::raw::send_bi(&pulling.raw.connection, b"\x57\x01\x06\xA1\x00\x63/in").await;
    soon(reply.read_to_end(64)).await.unwrap();
    pulling.send(None, &[1, 3, 2]).await;
    assert_eq!(pulling.take(3).await, whole([1, 2, 3]));
}

/// A hole in one scope holds nothing of another.
#[tokio::test]
async fn gs_5_a_hole_holds_its_own_scope_alone() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    let other = pulling.server.listener.puller("/other").unwrap();
    pulling.send(None, &[0, 2]).await;
    pulling.send(Some("t"), &[0, 1]).await;
    pulling.write(&message("/other", None, 0)).await;
    assert_eq!(pulling.take(3).await, whole([0, 0, 1]));
    let transfer = soon(other.recv()).await.unwrap();
    assert_eq!(transfer.meta().sequence, Some(0));
}

/// At the bound the oldest goes, with its gap; nothing is refused or grows.
#[tokio::test]
async fn gs_5_inv_6_at_the_bound_the_oldest_is_released_with_its_gap() {
    let narrow = limited(REASSEMBLE, |limits| limits.max_reorder_hold = 3);
    let pulling = Pulling::start(narrow).await;
    pulling.send(None, &[0, 2, 4, 6]).await;
    assert_eq!(pulling.take(1).await, whole([0]));
    assert!(stays_pending(pulling.puller.recv()).await);
    pulling.send(None, &[8]).await;
    assert_eq!(pulling.take(1).await, [(2, Some((1, 2)))]);
    assert!(stays_pending(pulling.puller.recv()).await);
    pulling.send(None, &[3]).await;
    assert_eq!(pulling.take(2).await, whole([3, 4]));
    pulling.send(None, &[1]).await;
    assert_eq!(
        pulling.take(1).await,
        whole([1]),
        "a late message is delivered without a gap"
    );
}

/// A peer that leaves a hole in a thousand scopes is held to the bound, and its
/// neighbour is served meanwhile.
#[tokio::test]
async fn inv_6_holes_in_many_scopes_keep_the_bounds() {
    let narrow = limited(REASSEMBLE, |limits| {
        limits.max_sequence_scopes = 8;
        limits.max_reorder_hold = 4;
    });
    let pulling = Pulling::start(narrow).await;
    let neighbour = crate::world::raw_client(pulling.server.binding.local_addr(), REASSEMBLE).await;
    let reading = async {
        let mut received = 0;
        while received < 996 {
            let transfer = soon(pulling.puller.recv()).await.unwrap();
            drop(transfer);
            received += 1;
        }
    };
    let flooding = async {
        for n in 0..500 {
            pulling.send(Some(&format!("t{n}")), &[0, 2]).await;
        }
    };
    tokio::join!(reading, flooding);
    // 1000 were sent, and the hold keeps four of them.
    assert!(stays_pending(pulling.puller.recv()).await);
    crate::common::raw::send_uni(&neighbour.connection, &message("/in", None, 0)).await;
    let transfer = soon(pulling.puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().sequence, Some(0));
}

/// A held transfer is an unread stream: its sender feels the window.
#[tokio::test]
async fn gs_5_a_held_transfer_is_not_read() {
    let narrow = limited(REASSEMBLE, |limits| limits.stream_receive_window = 64 << 10);
    let pulling = Pulling::start(narrow).await;
    pulling.send(None, &[0]).await;
    assert_eq!(pulling.take(1).await, whole([0]));
    let mut held = open_uni(&pulling.raw.connection, &message("/in", None, 2)).await;
    let body = vec![b'x'; 256 << 10];
    assert!(stays_pending(held.write_all(&body)).await);
    pulling.send(None, &[1]).await;
    assert_eq!(pulling.take(1).await, whole([1]));
    let mut transfer = soon(pulling.puller.recv()).await.unwrap();
    assert_eq!(transfer.meta().sequence, Some(2));
    let more = async {
        drop(held.write_all(&body).await);
        held.finish().unwrap();
        stop_code(&held).await
    };
    let (read, receipt) = tokio::join!(transfer.read_capped(1 << 20), more);
    assert!(read.unwrap().len() > body.len());
    assert_eq!(receipt, None);
}

/// Below as many as the connection window has stream windows, there is room for
/// the head that all of them wait for; with as many there is none until their
/// sender gives one up (`docs/limits.md`).
#[tokio::test]
async fn gs_5_held_bodies_leave_room_for_a_head_below_the_stated_bound() {
    for (bodies, is_below) in [(3, true), (4, false)] {
        let narrow = limited(REASSEMBLE, |limits| {
            limits.stream_receive_window = 64 << 10;
            limits.connection_receive_window = 256 << 10;
        });
        let pulling = Pulling::start(narrow).await;
        pulling.send(None, &[0]).await;
        assert_eq!(pulling.take(1).await, whole([0]));
        let body = vec![b'x'; 256 << 10];
        let mut held = Vec::new();
        for number in 2..2 + bodies {
            let head = message("/in", None, number);
            let mut stream = open_uni(&pulling.raw.connection, &head).await;
            assert!(stays_pending(stream.write_all(&body)).await);
            held.push(stream);
        }
        let mut missing = Box::pin(pulling.send(None, &[1]));
        if !is_below {
            assert!(stays_pending(missing.as_mut()).await);
            held.pop().unwrap().reset(3_u32.into()).unwrap();
        }
        soon(missing).await;
        for number in 1..=3 {
            let next = soon(pulling.puller.recv()).await.unwrap();
            assert_eq!(next.meta().sequence, Some(number));
        }
    }
}

/// What waits for a number that cannot come any more is still delivered.
#[tokio::test]
async fn tx_10_the_end_of_the_connection_releases_what_is_held() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    pulling.send(None, &[0, 5, 2, 3]).await;
    assert_eq!(pulling.take(1).await, whole([0]));
    assert!(stays_pending(pulling.puller.recv()).await);
    pulling.raw.connection.close(0_u32.into(), b"");
    let expected = [(2, Some((1, 2))), (3, None), (5, Some((4, 5)))];
    assert_eq!(pulling.take(3).await, expected);
}

/// A full queue changes no order: what waits for room waits in line.
#[tokio::test(flavor = "multi_thread")]
async fn gs_5_a_full_queue_keeps_the_order() {
    let mut tight = config(REASSEMBLE);
    tight.endpoint_queue = 1;
    let pulling = Pulling::start(tight).await;
    pulling.send(None, &[0]).await;
    pulling.send(None, &(2..200).collect::<Vec<_>>()).await;
    pulling.send(None, &[1]).await;
    pulling.send(None, &(200..300).collect::<Vec<_>>()).await;
    assert_eq!(pulling.take(300).await, whole(0..300));
}

/// Numbers refused while nobody served the path are not waited for after.
#[tokio::test]
async fn numbers_refused_meanwhile_leave_no_hole() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    pulling.send(None, &[0]).await;
    assert_eq!(pulling.take(1).await, whole([0]));
    let Pulling {
        server,
        puller,
        raw,
    } = pulling;
    drop(puller);
    for number in [1, 3, 2] {
        crate::common::raw::send_uni(&raw.connection, &message("/in", None, number)).await;
    }
    // An exchange behind them: its answer says that they were seen.
    let (_request, mut reply) =
        crate::common::raw::send_bi(&raw.connection, b"\x57\x01\x06\xA1\x00\x63/in").await;
    soon(reply.read_to_end(64)).await.unwrap();
    let puller = server.listener.puller("/in").unwrap();
    let pulling = Pulling {
        server,
        puller,
        raw,
    };
    pulling.send(None, &[4]).await;
    assert_eq!(pulling.take(1).await, whole([4]));
}

/// Many senders of one runtime at once, on two threads at either end: the order
/// that the numbers say is the order in which they are read.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn gs_5_concurrent_pushes_are_read_in_the_order_of_their_numbers() {
    const SENDERS: usize = 8;
    const EACH: usize = 250;
    let mut tight = config(REASSEMBLE);
    tight.endpoint_queue = 16;
    let server = Server::with(tight).await;
    let puller = server.listener.puller("/in").unwrap();
    let runtime = Runtime::new(config(REASSEMBLE)).unwrap();
    let pusher = Arc::new(runtime.pusher(Trust::by_address()));
    soon(pusher.connect(&server.url("/in"))).await.unwrap();
    let mut senders = tokio::task::JoinSet::new();
    for _ in 0..SENDERS {
        let pusher = Arc::clone(&pusher);
        senders.spawn(async move {
            for n in 0..EACH {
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
    for _ in 0..SENDERS * EACH {
        let transfer = soon(puller.recv()).await.unwrap();
        assert_eq!(transfer.meta().gap, None);
        numbers.push(transfer.meta().sequence.unwrap());
        soon(transfer.collect(16)).await.unwrap();
    }
    while let Some(sent) = soon(senders.join_next()).await {
        sent.unwrap();
    }
    let expected: Vec<u64> = (0..(SENDERS * EACH) as u64).collect();
    assert_eq!(numbers, expected);
}

/// Nothing of the hold outlives its connection.
#[tokio::test]
async fn s8_21_a_closed_runtime_holds_nothing() {
    let pulling = Pulling::start(config(REASSEMBLE)).await;
    pulling.send(None, &[0, 2]).await;
    assert_eq!(pulling.take(1).await, whole([0]));
    let Pulling {
        server,
        puller,
        raw,
    } = pulling;
    drop(puller);
    soon(server.runtime.clone().shutdown()).await;
    drop(server);
    eventually(|| raw.connection.close_reason().is_some()).await;
    let limit = Duration::from_secs(5);
    tokio::time::timeout(limit, raw.connection.closed())
        .await
        .unwrap();
}

/// What arrives before the two HELLOs are through is parked, and comes out in
/// the order of its streams.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn gs_5_arrivals_before_hello_keep_their_order() {
    let server = Server::with(config(REASSEMBLE)).await;
    let puller = server.listener.puller("/in").unwrap();
    for _ in 0..20 {
        let addr = server.binding.local_addr();
        let raw = soon(crate::common::raw::RawClient::dial(addr))
            .await
            .unwrap();
        for number in 0..40 {
            crate::common::raw::send_uni(&raw.connection, &message("/in", None, number)).await;
        }
        crate::world::greet(&raw.connection, REASSEMBLE).await;
        for number in 40..60 {
            crate::common::raw::send_uni(&raw.connection, &message("/in", None, number)).await;
        }
        for number in 0..60 {
            let transfer = soon(puller.recv()).await.unwrap();
            assert_eq!(transfer.meta().sequence, Some(number));
        }
    }
}
