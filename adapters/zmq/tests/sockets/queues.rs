//! High-water marks, conflate, back-pressure and fairness. [zmq 9]

use std::time::Duration;

use weida_zmq::{
    Context, DealerSocket, Error, Message, PubSocket, PullSocket, PushSocket, RepSocket, ReqSocket,
    SocketOptions, SubOverflow, SubSocket, XPubSocket,
};

use crate::support::{Raw, eventually, soon};

fn hwm(send: usize, recv: usize) -> SocketOptions {
    let mut options = SocketOptions::default();
    options.send_hwm = send;
    options.recv_hwm = recv;
    options
}

#[tokio::test]
async fn zmq_9_a_push_that_never_connected_takes_exactly_its_mark() {
    let context = Context::new();
    let push = PushSocket::with_options(&context, hwm(5, 1)).unwrap();
    push.connect("inproc://nowhere").unwrap();
    let taken = (0..20)
        .filter(|n: &u32| push.try_send(n.to_string()).is_ok())
        .count();
    assert_eq!(taken, 5);
}

#[tokio::test]
async fn zmq_9_inproc_takes_the_sum_of_both_marks() {
    let context = Context::new();
    let pull = PullSocket::with_options(&context, hwm(1, 7)).unwrap();
    pull.bind("inproc://sum").unwrap();
    let push = PushSocket::with_options(&context, hwm(5, 1)).unwrap();
    push.connect("inproc://sum").unwrap();
    let mut taken = 0;
    for _ in 0..200 {
        taken += usize::from(push.try_send("x").is_ok());
        tokio::task::yield_now().await;
    }
    assert_eq!(taken, 12);
    for _ in 0..12 {
        soon(pull.recv()).await.unwrap();
    }
}

#[tokio::test]
async fn zmq_9_bytes_are_bounded_as_well() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.queue_bytes = 10_000;
    options.send_hwm = 0;
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect("inproc://nowhere").unwrap();
    let taken = (0..100)
        .filter(|_| push.try_send(vec![0; 1000]).is_ok())
        .count();
    assert_eq!(taken, 10);
}

#[tokio::test]
async fn zmq_9_a_slow_pull_stops_its_push_and_loses_nothing() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://slow"] {
        let context = Context::new();
        let pull = PullSocket::with_options(&context, hwm(1, 10)).unwrap();
        let endpoint = pull.bind(transport).unwrap();
        let mut options = hwm(10, 1);
        options.send_timeout = Some(Duration::from_millis(200));
        let push = PushSocket::with_options(&context, options).unwrap();
        push.connect(&endpoint).unwrap();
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
                soon(pull.recv()).await.unwrap().first(),
                number.to_string().as_bytes()
            );
        }
        push.send("room again").await.unwrap();
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "room again");
    }
}

#[tokio::test]
async fn zmq_5_pub_drops_for_the_slow_and_counts() {
    let context = Context::new();
    let publisher = PubSocket::with_options(&context, hwm(10, 1)).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x04\x0a\x09SUBSCRIBE").await;
    soon(publisher.wait_for_subscribers(b"", 1)).await.unwrap();
    for _ in 0..200 {
        publisher.send(vec![0; 100_000]).await.unwrap();
    }
    assert!(publisher.counters().dropped_hwm > 0);
    assert_eq!(publisher.peers().len(), 1);
}

/// Whoever sends without a pause lets the connection have its turn before its queue is full.
#[tokio::test]
async fn a_subscriber_that_keeps_up_misses_nothing() {
    let context = Context::new();
    let publisher = PubSocket::new(&context).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let subscriber = SubSocket::new(&context).unwrap();
    subscriber.subscribe("").unwrap();
    subscriber.connect(&endpoint).unwrap();
    soon(publisher.wait_for_subscribers(b"", 1)).await.unwrap();
    let mut reading = tokio::task::JoinSet::new();
    reading.spawn(async move {
        for number in 0..5000 {
            let message = soon(subscriber.recv()).await.unwrap();
            assert_eq!(message.first(), number.to_string().as_bytes());
        }
    });
    for number in 0..5000 {
        publisher.send(number.to_string()).await.unwrap();
    }
    assert_eq!(publisher.counters().dropped_hwm, 0);
    reading.join_next().await.unwrap().unwrap();
}

/// Large messages are taken one by one: half of them gone, the pusher may go on.
#[tokio::test]
async fn a_queue_full_of_large_messages_has_room_when_half_of_it_was_taken() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.queue_bytes = 1_000_000;
    let pull = PullSocket::with_options(&context, options).unwrap();
    pull.bind("inproc://large").unwrap();
    let push = PushSocket::with_options(&context, hwm(1, 1)).unwrap();
    push.connect("inproc://large").unwrap();
    let mut taken = 0;
    for _ in 0..200 {
        taken += usize::from(push.try_send(vec![0; 100_000]).is_ok());
        tokio::task::yield_now().await;
    }
    assert_eq!(
        taken, 11,
        "ten in the receive queue and one in the send queue"
    );
    for _ in 0..6 {
        soon(pull.recv()).await.unwrap();
    }
    eventually(|| push.try_send("more").is_ok()).await;
}

/// libzmq#3996: what could not be sent on A leaves nothing behind for B.
#[tokio::test]
async fn zmq_19_14_nodrop_gives_back_and_keeps_no_matches() {
    let context = Context::new();
    let mut options = hwm(1, 1);
    options.xpub_nodrop = true;
    let xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("inproc://nodrop").unwrap();
    let a = SubSocket::with_options(&context, hwm(1, 1)).unwrap();
    a.subscribe("A").unwrap();
    a.connect(&endpoint).unwrap();
    let b = SubSocket::with_options(&context, hwm(1, 1)).unwrap();
    b.subscribe("B").unwrap();
    b.connect(&endpoint).unwrap();
    soon(xpub.wait_for_subscribers(b"A", 1)).await.unwrap();
    soon(xpub.wait_for_subscribers(b"B", 1)).await.unwrap();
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
    assert_eq!(soon(b.recv()).await.unwrap().first(), "B");
    assert_eq!(b.try_recv(), Err(Error::Again));
    for number in 0..sent {
        assert_eq!(
            soon(a.recv()).await.unwrap().first(),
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

/// libzmq#3323: each of several subscribers sees the last value.
#[tokio::test]
async fn zmq_19_18_conflate_serves_every_subscriber() {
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
    soon(publisher.wait_for_subscribers(b"", 5)).await.unwrap();
    for number in 0..100 {
        publisher.send(number.to_string()).await.unwrap();
    }
    publisher.send("last").await.unwrap();
    for sub in &subs {
        while soon(sub.recv()).await.unwrap().first() != "last" {}
        assert_eq!(sub.try_recv(), Err(Error::Again));
    }
}

/// libzmq#4399, #1688: conflated messages of two frames are never torn.
#[tokio::test]
async fn zmq_19_19_conflate_keeps_whole_messages() {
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
        let message = soon(pull.recv()).await.unwrap();
        assert_eq!(message.frames().len(), 2);
        last = std::str::from_utf8(message.first())
            .unwrap()
            .parse()
            .unwrap();
    }
}

/// One peer that floods and nine that send one message each.
#[tokio::test]
async fn zmq_5_a_flood_starves_nobody() {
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
    eventually(|| {
        pull.peers()
            .iter()
            .filter(|peer| peer.recv_queue > 0)
            .count()
            == 10
    })
    .await;
    let mut seen = 0;
    for _ in 0..20 {
        seen += usize::from(soon(pull.recv()).await.unwrap().first() == "slow");
    }
    assert_eq!(seen, 9);
    drop(slow);
}

/// Somebody who begins while another one floods has the next turn, however much of the flood was drawn already.
#[tokio::test]
async fn zmq_5_a_newcomer_is_not_behind_a_flood() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://newcomer").unwrap();
    let flood = PushSocket::new(&context).unwrap();
    flood.connect("inproc://newcomer").unwrap();
    for number in 0..1000 {
        flood.send(number.to_string()).await.unwrap();
    }
    eventually(|| pull.peers().iter().any(|peer| peer.recv_queue == 1000)).await;
    let mut next = 0;
    for turn in 0..3 {
        for _ in 0..5 {
            let message = soon(pull.recv()).await.unwrap();
            assert_eq!(message.first(), next.to_string().as_bytes());
            next += 1;
        }
        let newcomer = PushSocket::new(&context).unwrap();
        newcomer.connect("inproc://newcomer").unwrap();
        newcomer.send("newcomer").await.unwrap();
        let waiting = || {
            pull.peers()
                .iter()
                .filter(|peer| peer.recv_queue > 0)
                .count()
        };
        eventually(|| waiting() == 2).await;
        let mut seen = false;
        for _ in 0..2 {
            let message = soon(pull.recv()).await.unwrap();
            if message.first() == "newcomer" {
                seen = true;
            } else {
                assert_eq!(message.first(), next.to_string().as_bytes());
                next += 1;
            }
        }
        assert!(seen, "turn {turn}");
        newcomer.close(Some(Duration::from_secs(1))).await;
    }
    while next < 1000 {
        let message = soon(pull.recv()).await.unwrap();
        assert_eq!(message.first(), next.to_string().as_bytes());
        next += 1;
    }
}

/// What was drawn and not taken counts: nobody can send more than was received beyond both marks.
#[tokio::test]
async fn zmq_9_what_is_in_hand_counts() {
    let context = Context::new();
    let pull = PullSocket::with_options(&context, hwm(1, 16)).unwrap();
    pull.bind("inproc://hand").unwrap();
    let push = PushSocket::with_options(&context, hwm(4, 1)).unwrap();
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
        let message = soon(pull.recv()).await.unwrap();
        assert_eq!(message.first(), received.to_string().as_bytes());
    }
}

/// A peer that is gone has left its messages, drawn or not; a socket that is closed gives nothing any more.
#[tokio::test]
async fn zmq_9_what_is_in_hand_outlives_its_peer_and_not_its_context() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://left").unwrap();
    for size in [100u32, 400] {
        let push = PushSocket::new(&context).unwrap();
        push.connect("inproc://left").unwrap();
        for number in 0..size {
            push.send(number.to_string()).await.unwrap();
        }
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "0");
        push.close(Some(Duration::from_secs(5))).await;
        eventually(|| pull.peers().is_empty()).await;
        for number in 1..size {
            assert_eq!(
                soon(pull.recv()).await.unwrap().first(),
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
    soon(pull.recv()).await.unwrap();
    context.shutdown(Duration::from_secs(1)).await;
    assert_eq!(pull.try_recv(), Err(Error::Terminated));
    assert_eq!(pull.recv().await, Err(Error::Terminated));
}

/// zmq.rs#188, pyzmq#1925: cancelled at every wait, nothing is lost or doubled.
#[tokio::test]
async fn zmq_19_30_cancelled_receives_lose_nothing() {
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
    soon(async { tokio::join!(sender, receiver) }).await;
}

#[tokio::test]
async fn zmq_1_2_a_cancelled_send_has_queued_nothing() {
    let context = Context::new();
    let push = PushSocket::with_options(&context, hwm(1, 1)).unwrap();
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
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "first");
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "second");
}

#[tokio::test]
async fn zmq_10_6_immediate_waits_for_a_finished_connection() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.immediate = true;
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect("inproc://someday").unwrap();
    assert_eq!(push.try_send("x").unwrap_err().reason, Error::Again);
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://someday").unwrap();
    soon(push.send("x")).await.unwrap();
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "x");
}

#[tokio::test]
async fn timeouts_are_again() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.send_timeout = Some(Duration::from_millis(10));
    options.recv_timeout = Some(Duration::from_millis(10));
    let dealer = DealerSocket::with_options(&context, options).unwrap();
    assert_eq!(dealer.send("x").await, Err(Error::Again));
    assert_eq!(dealer.recv().await, Err(Error::Again));
}

/// zmq.rs#188: a request keeps its answer, however often the wait for it is given up.
#[tokio::test]
async fn zmq_19_30_a_wait_that_is_given_up_costs_no_reply() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut req = ReqSocket::new(&context).unwrap();
    req.connect(&endpoint).unwrap();
    let answering = async {
        loop {
            let question = rep.recv().await.unwrap();
            tokio::task::yield_now().await;
            rep.send(question).await.unwrap();
        }
    };
    let asking = async {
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
    soon(async {
        tokio::select! {
            () = asking => {}
            () = answering => {}
        }
    })
    .await;
}

/// 29/PUBSUB lets a subscriber drop what it has no room for; whoever wants that says so, and the connection is read on.
#[tokio::test]
async fn zmq_9_a_subscriber_may_drop_the_newest() {
    let context = Context::new();
    let mut options = hwm(1, 3);
    options.sub_overflow = SubOverflow::DropNewest;
    let sub = SubSocket::with_options(&context, options).unwrap();
    sub.subscribe("").unwrap();
    let endpoint = sub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "PUB").await;
    raw.frame().await;
    for number in b'0'..=b'9' {
        raw.send(&[0, 1, number]).await;
    }
    eventually(|| sub.counters().dropped_hwm == 7).await;
    for number in ["0", "1", "2"] {
        assert_eq!(soon(sub.recv()).await.unwrap().first(), number);
    }
    assert_eq!(sub.try_recv(), Err(Error::Again));
    raw.send(b"\x00\x01x").await;
    assert_eq!(soon(sub.recv()).await.unwrap().first(), "x");
}
