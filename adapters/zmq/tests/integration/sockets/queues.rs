//! High-water marks, conflation, backpressure, fair queuing and cancel safety.

use std::time::Duration;

use weida_testkit::{SteppedClock, TIMEOUT, wait_until};
use weida_zmq::{
    Context, DealerSocket, Error, Message, PubSocket, PullSocket, PushSocket, RepSocket, ReqSocket,
    SocketOptions, SubOverflow, SubSocket, XPubSocket,
};

use crate::sockets::support::{RawPeer, with_timeout};

fn options_with_hwm(send: usize, recv: usize) -> SocketOptions {
    let mut options = SocketOptions::default();
    options.send_hwm = send;
    options.recv_hwm = recv;
    options
}

#[tokio::test]
async fn unconnected_push_queues_up_to_its_hwm() {
    let context = Context::new();
    let push = PushSocket::with_options(&context, options_with_hwm(5, 1)).unwrap();
    push.connect("inproc://nowhere").unwrap();
    let queued = (0..20)
        .filter(|n: &u32| push.try_send(n.to_string()).is_ok())
        .count();
    assert_eq!(queued, 5);
}

#[tokio::test]
async fn inproc_capacity_is_the_sum_of_both_hwms() {
    let context = Context::new();
    let pull = PullSocket::with_options(&context, options_with_hwm(1, 7)).unwrap();
    pull.bind("inproc://sum").unwrap();
    let push = PushSocket::with_options(&context, options_with_hwm(5, 1)).unwrap();
    push.connect("inproc://sum").unwrap();
    let mut queued = 0;
    for _ in 0..200 {
        queued += usize::from(push.try_send("x").is_ok());
        tokio::task::yield_now().await;
    }
    assert_eq!(queued, 12);
    for _ in 0..12 {
        with_timeout(pull.recv()).await.unwrap();
    }
}

#[tokio::test]
async fn queue_bytes_limits_the_queue() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.queue_bytes = 10_000;
    options.send_hwm = 0;
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect("inproc://nowhere").unwrap();
    let queued = (0..100)
        .filter(|_| push.try_send(vec![0; 1000]).is_ok())
        .count();
    assert_eq!(queued, 10);
}

#[tokio::test]
async fn slow_pull_applies_backpressure_without_loss() {
    let _clock = SteppedClock::start();
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://slow"] {
        let context = Context::new();
        let pull = PullSocket::with_options(&context, options_with_hwm(1, 10)).unwrap();
        let endpoint = pull.bind(transport).unwrap();
        let mut options = options_with_hwm(10, 1);
        options.send_timeout = Some(Duration::from_millis(200));
        let push = PushSocket::with_options(&context, options).unwrap();
        push.connect(&endpoint).unwrap();
        with_timeout(push.wait_for_peers(1)).await.unwrap();
        let mut sent = 0u32;
        while push
            .send(Message::multipart([
                sent.to_string().into_bytes(),
                vec![0; 100_000],
            ]))
            .await
            .is_ok()
        {
            sent += 1;
            assert!(sent < 100_000, "the sender was never blocked");
        }
        assert!(sent >= 20, "{transport}: {sent}");
        for number in 0..sent {
            assert_eq!(
                with_timeout(pull.recv()).await.unwrap().first(),
                number.to_string().as_bytes()
            );
        }
        push.send("room again").await.unwrap();
        assert_eq!(
            with_timeout(pull.recv()).await.unwrap().first(),
            "room again"
        );
    }
}

#[tokio::test]
async fn pub_drops_and_counts_for_a_slow_subscriber() {
    let context = Context::new();
    let publisher = PubSocket::with_options(&context, options_with_hwm(10, 1)).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x04\x0a\x09SUBSCRIBE").await;
    with_timeout(publisher.wait_for_subscribers(b"", 1))
        .await
        .unwrap();
    for _ in 0..200 {
        publisher.send(vec![0; 100_000]).await.unwrap();
    }
    assert!(publisher.counters().dropped_hwm > 0);
    assert_eq!(publisher.peers().len(), 1);
}

/// A publisher that sends in a tight loop yields to the driver before its queue overflows.
#[tokio::test]
async fn fast_subscriber_misses_nothing() {
    let context = Context::new();
    let publisher = PubSocket::new(&context).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let subscriber = SubSocket::new(&context).unwrap();
    subscriber.subscribe("").unwrap();
    subscriber.connect(&endpoint).unwrap();
    with_timeout(publisher.wait_for_subscribers(b"", 1))
        .await
        .unwrap();
    let mut reading = tokio::task::JoinSet::new();
    reading.spawn(async move {
        for number in 0..5000 {
            let message = with_timeout(subscriber.recv()).await.unwrap();
            assert_eq!(message.first(), number.to_string().as_bytes());
        }
    });
    for number in 0..5000 {
        publisher.send(number.to_string()).await.unwrap();
    }
    assert_eq!(publisher.counters().dropped_hwm, 0);
    reading.join_next().await.unwrap().unwrap();
}

/// Large messages are not prefetched, so reading them frees capacity immediately.
#[tokio::test]
async fn byte_limited_queue_resumes_at_half_capacity() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.queue_bytes = 1_000_000;
    let pull = PullSocket::with_options(&context, options).unwrap();
    pull.bind("inproc://large").unwrap();
    let push = PushSocket::with_options(&context, options_with_hwm(1, 1)).unwrap();
    push.connect("inproc://large").unwrap();
    let mut queued = 0;
    for _ in 0..200 {
        queued += usize::from(push.try_send(vec![0; 100_000]).is_ok());
        tokio::task::yield_now().await;
    }
    assert_eq!(
        queued, 11,
        "ten in the receive queue and one in the send queue"
    );
    for _ in 0..6 {
        with_timeout(pull.recv()).await.unwrap();
    }
    wait_until(|| push.try_send("more").is_ok()).await;
}

/// Regression test for zeromq/libzmq#3996: a failed send on topic A does not affect the next send
/// on B.
#[tokio::test]
async fn nodrop_failure_leaves_no_stale_matches() {
    let context = Context::new();
    let mut options = options_with_hwm(1, 1);
    options.xpub_nodrop = true;
    let xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("inproc://nodrop").unwrap();
    let a = SubSocket::with_options(&context, options_with_hwm(1, 1)).unwrap();
    a.subscribe("A").unwrap();
    a.connect(&endpoint).unwrap();
    let b = SubSocket::with_options(&context, options_with_hwm(1, 1)).unwrap();
    b.subscribe("B").unwrap();
    b.connect(&endpoint).unwrap();
    with_timeout(xpub.wait_for_subscribers(b"A", 1))
        .await
        .unwrap();
    with_timeout(xpub.wait_for_subscribers(b"B", 1))
        .await
        .unwrap();
    let mut sent = 0;
    loop {
        match xpub.try_send(format!("A{sent}")) {
            Ok(()) => sent += 1,
            Err(error) => {
                assert_eq!(error.reason, Error::Again);
                if a.peers()[0].recv_queue == 1 {
                    break;
                }
            }
        }
        tokio::task::yield_now().await;
    }
    xpub.try_send("B").unwrap();
    assert_eq!(with_timeout(b.recv()).await.unwrap().first(), "B");
    assert_eq!(b.try_recv(), Err(Error::Again));
    for number in 0..sent {
        assert_eq!(
            with_timeout(a.recv()).await.unwrap().first(),
            format!("A{number}").as_bytes()
        );
    }
    assert_eq!(
        a.try_recv(),
        Err(Error::Again),
        "failed sends deliver nothing"
    );
    assert_eq!(xpub.counters().dropped_hwm, 0);
}

/// Regression test for zeromq/libzmq#3323.
#[tokio::test]
async fn conflate_serves_every_subscriber() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.conflate = true;
    let publisher = PubSocket::with_options(&context, options.clone()).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let subs: Vec<_> = (0..5)
        .map(|_| {
            let sub = SubSocket::with_options(&context, options.clone()).unwrap();
            sub.subscribe("").unwrap();
            sub.connect(&endpoint).unwrap();
            sub
        })
        .collect();
    with_timeout(publisher.wait_for_subscribers(b"", 5))
        .await
        .unwrap();
    for number in 0..100 {
        publisher.send(number.to_string()).await.unwrap();
    }
    publisher.send("last").await.unwrap();
    for sub in &subs {
        while with_timeout(sub.recv()).await.unwrap().first() != "last" {}
        assert_eq!(sub.try_recv(), Err(Error::Again));
    }
}

/// Regression test for zeromq/libzmq#1688 and #4399.
#[tokio::test]
async fn conflate_keeps_whole_messages() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.conflate = true;
    let pull = PullSocket::with_options(&context, options.clone()).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect(&endpoint).unwrap();
    let mut last = -1;
    for number in 0..500 {
        push.send(Message::multipart([number.to_string(), number.to_string()]))
            .await
            .unwrap();
        if let Ok(message) = pull.try_recv() {
            assert_eq!(message.frames()[0], message.frames()[1]);
            last = std::str::from_utf8(message.first())
                .unwrap()
                .parse()
                .unwrap();
        }
        tokio::task::yield_now().await;
    }
    while last != 499 {
        let message = with_timeout(pull.recv()).await.unwrap();
        assert_eq!(message.frames().len(), 2);
        last = std::str::from_utf8(message.first())
            .unwrap()
            .parse()
            .unwrap();
    }
}

#[tokio::test]
async fn flooding_peer_does_not_starve_others() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://fair").unwrap();
    let flood = PushSocket::new(&context).unwrap();
    flood.connect("inproc://fair").unwrap();
    for _ in 0..1000 {
        flood.send("flood").await.unwrap();
    }
    let slow: Vec<_> = (0..9)
        .map(|_| {
            let push = PushSocket::new(&context).unwrap();
            push.connect("inproc://fair").unwrap();
            push.try_send("slow").unwrap();
            push
        })
        .collect();
    wait_until(|| {
        pull.peers()
            .iter()
            .filter(|peer| peer.recv_queue > 0)
            .count()
            == 10
    })
    .await;
    let mut seen = 0;
    for _ in 0..20 {
        seen += usize::from(with_timeout(pull.recv()).await.unwrap().first() == "slow");
    }
    assert_eq!(seen, 9);
    drop(slow);
}

/// A new peer is served next, even if messages of a flooding peer have been prefetched.
#[tokio::test]
async fn new_peer_interrupts_prefetching() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://newcomer").unwrap();
    let flood = PushSocket::new(&context).unwrap();
    flood.connect("inproc://newcomer").unwrap();
    for number in 0..1000 {
        flood.send(number.to_string()).await.unwrap();
    }
    wait_until(|| pull.peers().iter().any(|peer| peer.recv_queue == 1000)).await;
    let mut next = 0;
    for round in 0..3 {
        for _ in 0..5 {
            let message = with_timeout(pull.recv()).await.unwrap();
            assert_eq!(message.first(), next.to_string().as_bytes());
            next += 1;
        }
        let new_peer = PushSocket::new(&context).unwrap();
        new_peer.connect("inproc://newcomer").unwrap();
        new_peer.send("newcomer").await.unwrap();
        let readable_peers = || {
            pull.peers()
                .iter()
                .filter(|peer| peer.recv_queue > 0)
                .count()
        };
        wait_until(|| readable_peers() == 2).await;
        let mut served = false;
        for _ in 0..2 {
            let message = with_timeout(pull.recv()).await.unwrap();
            if message.first() == "newcomer" {
                served = true;
            } else {
                assert_eq!(message.first(), next.to_string().as_bytes());
                next += 1;
            }
        }
        assert!(served, "the new peer was not served in round {round}");
        new_peer.close_within(TIMEOUT).await;
    }
    while next < 1000 {
        let message = with_timeout(pull.recv()).await.unwrap();
        assert_eq!(message.first(), next.to_string().as_bytes());
        next += 1;
    }
}

#[tokio::test]
async fn prefetched_messages_count_toward_the_hwm() {
    let context = Context::new();
    let pull = PullSocket::with_options(&context, options_with_hwm(1, 16)).unwrap();
    pull.bind("inproc://hand").unwrap();
    let push = PushSocket::with_options(&context, options_with_hwm(4, 1)).unwrap();
    push.connect("inproc://hand").unwrap();
    let mut sent = 0u32;
    for received in 0..200u32 {
        for _ in 0..30 {
            sent += u32::from(push.try_send(sent.to_string()).is_ok());
            tokio::task::yield_now().await;
        }
        assert!(sent <= received + 20, "{sent} after {received}");
        assert!(sent >= received + 8, "{sent} after {received}");
        assert!(pull.peers()[0].recv_queue <= 16);
        let message = with_timeout(pull.recv()).await.unwrap();
        assert_eq!(message.first(), received.to_string().as_bytes());
    }
}

#[tokio::test]
async fn prefetched_messages_outlive_the_peer_but_not_the_context() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://left").unwrap();
    for size in [100u32, 400] {
        let push = PushSocket::new(&context).unwrap();
        push.connect("inproc://left").unwrap();
        for number in 0..size {
            push.send(number.to_string()).await.unwrap();
        }
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "0");
        push.close_within(TIMEOUT).await;
        wait_until(|| pull.peers().is_empty()).await;
        for number in 1..size {
            assert_eq!(
                with_timeout(pull.recv()).await.unwrap().first(),
                number.to_string().as_bytes()
            );
        }
        assert_eq!(pull.try_recv(), Err(Error::Again));
    }
    let push = PushSocket::new(&context).unwrap();
    push.connect("inproc://left").unwrap();
    for _ in 0..100 {
        push.send("x").await.unwrap();
    }
    with_timeout(pull.recv()).await.unwrap();
    context.shutdown(Duration::from_secs(1)).await;
    assert_eq!(pull.try_recv(), Err(Error::Terminated));
    assert_eq!(pull.recv().await, Err(Error::Terminated));
}

/// Regression test for zeromq/zmq.rs#188 and zeromq/pyzmq#1925.
#[tokio::test]
async fn recv_is_cancel_safe() {
    let context = Context::new();
    let a = DealerSocket::new(&context).unwrap();
    let endpoint = a.bind("tcp://127.0.0.1:*").unwrap();
    let b = DealerSocket::new(&context).unwrap();
    b.connect(&endpoint).unwrap();
    let sender = async {
        for number in 0..500 {
            b.send(number.to_string()).await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    let receiver = async {
        let mut next = 0;
        while next < 500 {
            // A deadline in the past: the future is polled once and dropped.
            match tokio::time::timeout(Duration::ZERO, a.recv()).await {
                Ok(message) => {
                    assert_eq!(message.unwrap().first(), next.to_string().as_bytes());
                    next += 1;
                }
                Err(_) => tokio::task::yield_now().await,
            }
        }
    };
    with_timeout(async { tokio::join!(sender, receiver) }).await;
}

#[tokio::test]
async fn cancelled_send_queues_nothing() {
    let context = Context::new();
    let push = PushSocket::with_options(&context, options_with_hwm(1, 1)).unwrap();
    push.connect("inproc://later").unwrap();
    push.send("first").await.unwrap();
    for _ in 0..3 {
        assert!(
            tokio::time::timeout(Duration::from_millis(5), push.send("cancelled"))
                .await
                .is_err()
        );
    }
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://later").unwrap();
    push.send("second").await.unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "first");
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "second");
}

#[tokio::test]
async fn immediate_queues_only_for_connected_peers() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.immediate = true;
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect("inproc://someday").unwrap();
    assert_eq!(push.try_send("x").unwrap_err().reason, Error::Again);
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://someday").unwrap();
    with_timeout(push.send("x")).await.unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "x");
}

#[tokio::test]
async fn send_and_recv_timeouts_return_error_again() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.send_timeout = Some(Duration::from_millis(10));
    options.recv_timeout = Some(Duration::from_millis(10));
    let dealer = DealerSocket::with_options(&context, options).unwrap();
    assert_eq!(dealer.send("x").await, Err(Error::Again));
    assert_eq!(dealer.recv().await, Err(Error::Again));
}

/// Regression test for zeromq/zmq.rs#188.
#[tokio::test]
async fn req_recv_is_cancel_safe() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut req = ReqSocket::new(&context).unwrap();
    req.connect(&endpoint).unwrap();
    let replying = async {
        loop {
            let request = rep.recv().await.unwrap();
            tokio::task::yield_now().await;
            rep.send(request).await.unwrap();
        }
    };
    let requesting = async {
        for number in 0..200 {
            req.send(number.to_string()).await.unwrap();
            let reply = loop {
                match tokio::time::timeout(Duration::ZERO, req.recv()).await {
                    Ok(reply) => break reply.unwrap(),
                    Err(_) => tokio::task::yield_now().await,
                }
            };
            assert_eq!(reply.first(), number.to_string().as_bytes());
        }
    };
    with_timeout(async {
        tokio::select! {
            () = requesting => {}
            () = replying => {}
        }
    })
    .await;
}

/// 29/PUBSUB allows a subscriber to drop messages when its queue is full.
#[tokio::test]
async fn drop_newest_keeps_reading_when_full() {
    let context = Context::new();
    let mut options = options_with_hwm(1, 3);
    options.sub_overflow = SubOverflow::DropNewest;
    let sub = SubSocket::with_options(&context, options).unwrap();
    sub.subscribe("").unwrap();
    let endpoint = sub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "PUB").await;
    raw.read_frame().await;
    for number in b'0'..=b'9' {
        raw.send(&[0, 1, number]).await;
    }
    wait_until(|| sub.counters().dropped_hwm == 7).await;
    for number in ["0", "1", "2"] {
        assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), number);
    }
    assert_eq!(sub.try_recv(), Err(Error::Again));
    raw.send(b"\x00\x01x").await;
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "x");
}
