//! Options of publishers and subscribers.

use bytes::Bytes;
use weida_testkit::{TIMEOUT, wait_until};
use weida_zmq::{
    Context, Error, LiveOption, PubSocket, PushSocket, SocketOptions, SubSocket, XPubEvent,
    XPubSocket, XSubSocket,
};

use crate::sockets::support::{RawPeer, options_with, with_timeout};

#[tokio::test]
async fn topics_count_counts_each_prefix_once() {
    let context = Context::new();
    let publisher = PubSocket::new(&context).unwrap();
    let endpoint = publisher.bind("inproc://topics").unwrap();
    let subs: Vec<_> = (0..2)
        .map(|_| {
            let sub = SubSocket::new(&context).unwrap();
            for prefix in ["A", "B", "A"] {
                sub.subscribe(prefix).unwrap();
            }
            sub.connect(&endpoint).unwrap();
            sub
        })
        .collect();
    with_timeout(publisher.wait_for_subscribers(b"B", 2))
        .await
        .unwrap();
    assert_eq!(publisher.topics_count(), 2);
    for sub in &subs {
        sub.unsubscribe("B").unwrap();
    }
    wait_until(|| publisher.topics_count() == 1).await;
}

#[tokio::test]
async fn xpub_topic_may_be_long_and_binary() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let sub = SubSocket::new(&context).unwrap();
    let topic = [vec![0, 255, b'x'], vec![7; 1000]].concat();
    sub.subscribe(&topic).unwrap();
    sub.connect(&endpoint).unwrap();
    let XPubEvent::Subscribe { prefix, .. } = with_timeout(xpub.recv()).await.unwrap() else {
        panic!("expected a Subscribe event");
    };
    assert_eq!(prefix, topic);
    xpub.send(topic[..1002].to_vec()).await.unwrap();
    xpub.send([&topic[..], b"!"].concat()).await.unwrap();
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first().len(), 1004);
}

/// Returns the number of subscribe and unsubscribe events that two subscribers of one prefix cause.
async fn count_events(options: SocketOptions) -> (usize, usize) {
    let context = Context::new();
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw_peers = Vec::new();
    for _ in 0..2 {
        let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
        raw.send(b"\x04\x0b\x09SUBSCRIBEA").await;
        raw_peers.push(raw);
    }
    with_timeout(xpub.wait_for_subscribers(b"A", 2))
        .await
        .unwrap();
    for raw in &mut raw_peers {
        raw.send(b"\x04\x08\x06CANCELA\x04\x0b\x09SUBSCRIBEZ").await;
    }
    with_timeout(xpub.wait_for_subscribers(b"Z", 2))
        .await
        .unwrap();
    let mut subscribes = 0;
    let mut unsubscribes = 0;
    while let Ok(event) = xpub.try_recv() {
        match event {
            XPubEvent::Subscribe { prefix, .. } if prefix == "A" => subscribes += 1,
            XPubEvent::Unsubscribe { prefix, .. } if prefix == "A" => unsubscribes += 1,
            _ => {}
        }
    }
    (subscribes, unsubscribes)
}

#[tokio::test]
async fn xpub_verbose_options_report_duplicates() {
    assert_eq!(count_events(SocketOptions::default()).await, (1, 1));
    assert_eq!(
        count_events(options_with(|o| o.xpub_verbose = true)).await,
        (2, 1)
    );
    assert_eq!(
        count_events(options_with(|o| o.xpub_verboser = true)).await,
        (2, 2)
    );
}

#[tokio::test]
async fn xsub_verbose_unsubscribe_forwards_every_cancel() {
    let context = Context::new();
    for (verbose, cancels) in [(false, 1), (true, 2)] {
        let options = options_with(|o| o.xsub_verbose_unsubscribe = verbose);
        let xsub = XSubSocket::with_options(&context, options).unwrap();
        let endpoint = xsub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = RawPeer::connect(endpoint.as_str(), "XPUB").await;
        with_timeout(xsub.wait_for_peers(1)).await.unwrap();
        for _ in 0..2 {
            xsub.subscribe("A").unwrap();
        }
        for _ in 0..2 {
            xsub.unsubscribe("A").unwrap();
        }
        xsub.send("end").await.unwrap();
        let mut subscribed = 0;
        let mut cancelled = 0;
        loop {
            match raw.read_frame().await {
                (4, body) if body == b"\x09SUBSCRIBEA" => subscribed += 1,
                (4, body) if body == b"\x06CANCELA" => cancelled += 1,
                (0, body) if body == b"end" => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!((subscribed, cancelled), (2, cancels));
    }
}

#[tokio::test]
async fn pub_loses_nothing_below_the_hwm() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://marks"] {
        let context = Context::new();
        let options = options_with(|o| {
            o.send_hwm = 5000;
            o.recv_hwm = 5000;
        });
        let publisher = PubSocket::with_options(&context, options.clone()).unwrap();
        let endpoint = publisher.bind(transport).unwrap();
        let sub = SubSocket::with_options(&context, options).unwrap();
        sub.subscribe("").unwrap();
        sub.connect(&endpoint).unwrap();
        with_timeout(publisher.wait_for_subscribers(b"", 1))
            .await
            .unwrap();
        for number in 0..4000 {
            publisher.try_send(number.to_string()).unwrap();
        }
        for number in 0..4000 {
            let message = with_timeout(sub.recv()).await.unwrap();
            assert_eq!(
                message.first(),
                number.to_string().as_bytes(),
                "{transport}"
            );
        }
        assert_eq!(publisher.counters().dropped_hwm, 0);
    }
}

#[tokio::test]
async fn set_option_applies_to_queued_messages() {
    let context = Context::new();
    let push = PushSocket::with_options(&context, options_with(|o| o.send_hwm = 2)).unwrap();
    push.connect("inproc://nowhere").unwrap();
    let fill = || (0..20).filter(|_| push.try_send("x").is_ok()).count();
    assert_eq!(fill(), 2);
    push.set_option(LiveOption::SendHwm(5)).unwrap();
    assert_eq!(fill(), 3);
    push.set_option(LiveOption::SendHwm(1)).unwrap();
    assert_eq!(fill(), 0);
    let limit = std::time::Duration::from_millis(10);
    push.set_option(LiveOption::SendTimeout(Some(limit)))
        .unwrap();
    assert_eq!(with_timeout(push.send("x")).await, Err(Error::Again));
    let result = push.set_option(LiveOption::RouterMandatory(true));
    assert!(matches!(
        result,
        Err(Error::InvalidOption {
            option: "router_mandatory",
            ..
        })
    ));
}

#[tokio::test]
async fn only_first_subscribe_ignores_later_frames() {
    let context = Context::new();
    for (only_first, topics, remaining) in [(false, 2, vec!["x"]), (true, 1, vec!["\x01B", "x"])] {
        let options = options_with(|o| o.only_first_subscribe = only_first);
        let mut xpub = XPubSocket::with_options(&context, options).unwrap();
        let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = RawPeer::connect(endpoint.as_str(), "XSUB").await;
        raw.send(b"\x01\x02\x01A\x01\x02\x01B\x00\x01x").await;
        let message = with_timeout(async {
            loop {
                if let XPubEvent::Message(message) = xpub.recv().await.unwrap() {
                    return message;
                }
            }
        })
        .await;
        assert_eq!(message.frames(), remaining);
        assert_eq!(xpub.topics_count(), topics);
    }
}

#[tokio::test]
async fn input_after_a_refusal_is_ignored() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.max_prefix_bytes = 4;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x00\x06\x01ABCDE\x00\x02\x01B\x04\x0b\x09SUBSCRIBEC")
        .await;
    raw.read_to_end().await;
    wait_until(|| xpub.peers().is_empty()).await;
    assert_eq!(xpub.topics_count(), 0);
    assert_eq!(xpub.try_recv().unwrap_err(), Error::Again);
}

/// Disconnected peers with unread messages count toward `max_peers`.
#[tokio::test]
async fn unread_messages_of_departed_peers_are_bounded() {
    let context = Context::new();
    let options = options_with(|o| o.max_peers = 3);
    let pull = weida_zmq::PullSocket::with_options(&context, options).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    for _ in 0..3 {
        let mut raw = RawPeer::connect(endpoint.as_str(), "PUSH").await;
        raw.send(b"\x00\x01x").await;
        wait_until(|| pull.peers().iter().any(|peer| peer.recv_queue == 1)).await;
        drop(raw);
        wait_until(|| pull.peers().is_empty()).await;
    }
    let mut fourth = RawPeer::connect_tcp(endpoint.as_str()).await;
    assert!(
        fourth.read_to_end().await.is_empty(),
        "the connection is rejected"
    );
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "x");
    let mut fifth = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    fifth.send(b"\x00\x01y").await;
    for expected in ["x", "x", "y"] {
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), expected);
    }
}

#[tokio::test]
async fn queue_bytes_bounds_empty_messages() {
    let context = Context::new();
    let options = options_with(|o| {
        o.send_hwm = 0;
        o.queue_bytes = 64_000;
    });
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect("inproc://nowhere").unwrap();
    let queued = (0..100_000)
        .take_while(|_| push.try_send(Bytes::new()).is_ok())
        .count();
    assert_eq!(queued, 1000);
}

#[tokio::test]
async fn closing_cancels_all_subscriptions() {
    let context = Context::new();
    let xsub = XSubSocket::new(&context).unwrap();
    let endpoint = xsub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "XPUB").await;
    with_timeout(xsub.wait_for_peers(1)).await.unwrap();
    for prefix in ["A", "B"] {
        xsub.subscribe(prefix).unwrap();
        raw.read_frame().await;
    }
    let closing = xsub.close_within(TIMEOUT);
    let (bytes, _) = tokio::join!(raw.read_to_end(), closing);
    assert_eq!(bytes, b"\x04\x08\x06CANCELA\x04\x08\x06CANCELB");
}

#[tokio::test]
async fn every_connection_gets_the_welcome_message() {
    let context = Context::new();
    let options = options_with(|o| o.xpub_welcome_msg = Some("W".into()));
    let xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    for _ in 0..2 {
        let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
        assert_eq!(raw.read_frame().await, (0, b"W".to_vec()));
    }
}
