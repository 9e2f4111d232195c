//! Options of publishers and subscribers. [zmq 6, 20]

use bytes::Bytes;
use weida_zmq::{
    Context, Error, LiveOption, PubSocket, PushSocket, SocketOptions, SubSocket, XPubEvent,
    XPubSocket, XSubSocket,
};

use crate::support::{Raw, eventually, soon};

fn with(change: impl FnOnce(&mut SocketOptions)) -> SocketOptions {
    let mut options = SocketOptions::default();
    change(&mut options);
    options
}

#[tokio::test]
async fn zmq_20_pubsub_topics_count_counts_each_prefix_once() {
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
    soon(publisher.wait_for_subscribers(b"B", 2)).await.unwrap();
    assert_eq!(publisher.topics_count(), 2);
    for sub in &subs {
        sub.unsubscribe("B").unwrap();
    }
    eventually(|| publisher.topics_count() == 1).await;
}

/// A topic is any octets of any length, and its prefixes are found among many.
#[tokio::test]
async fn zmq_20_xpub_topic_may_be_long_and_binary() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let sub = SubSocket::new(&context).unwrap();
    let topic = [vec![0, 255, b'x'], vec![7; 1000]].concat();
    sub.subscribe(&topic).unwrap();
    sub.connect(&endpoint).unwrap();
    let XPubEvent::Subscribe { prefix, .. } = soon(xpub.recv()).await.unwrap() else {
        panic!("a subscription");
    };
    assert_eq!(prefix, topic);
    xpub.send(topic[..1002].to_vec()).await.unwrap();
    xpub.send([&topic[..], b"!"].concat()).await.unwrap();
    assert_eq!(soon(sub.recv()).await.unwrap().first().len(), 1004);
}

/// Events that two subscribers of one prefix cause: as they come, and as they go.
async fn events(options: SocketOptions) -> (usize, usize) {
    let context = Context::new();
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raws = Vec::new();
    for _ in 0..2 {
        let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
        raw.send(b"\x04\x0b\x09SUBSCRIBEA").await;
        raws.push(raw);
    }
    soon(xpub.wait_for_subscribers(b"A", 2)).await.unwrap();
    for raw in &mut raws {
        raw.send(b"\x04\x08\x06CANCELA\x04\x0b\x09SUBSCRIBEZ").await;
    }
    soon(xpub.wait_for_subscribers(b"Z", 2)).await.unwrap();
    let (mut came, mut went) = (0, 0);
    while let Ok(event) = xpub.try_recv() {
        match event {
            XPubEvent::Subscribe { prefix, .. } if prefix == "A" => came += 1,
            XPubEvent::Unsubscribe { prefix, .. } if prefix == "A" => went += 1,
            _ => {}
        }
    }
    (came, went)
}

#[tokio::test]
async fn zmq_20_xpub_verbose_says_more_of_the_same() {
    assert_eq!(events(SocketOptions::default()).await, (1, 1));
    assert_eq!(events(with(|o| o.xpub_verbose = true)).await, (2, 1));
    assert_eq!(events(with(|o| o.xpub_verboser = true)).await, (2, 2));
}

/// What XSUB sends upstream for two subscriptions and two ends of one prefix.
#[tokio::test]
async fn zmq_20_xsub_verbose_passes_every_end_on() {
    let context = Context::new();
    for (verbose, cancels) in [(false, 1), (true, 2)] {
        let options = with(|o| o.xsub_verbose_unsubscribe = verbose);
        let xsub = XSubSocket::with_options(&context, options).unwrap();
        let endpoint = xsub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = Raw::connect(endpoint.as_str(), "XPUB").await;
        soon(xsub.wait_for_peers(1)).await.unwrap();
        for _ in 0..2 {
            xsub.subscribe("A").await.unwrap();
        }
        for _ in 0..2 {
            xsub.unsubscribe("A").await.unwrap();
        }
        xsub.send("end").await.unwrap();
        let (mut subscribed, mut cancelled) = (0, 0);
        loop {
            match raw.frame().await {
                (4, body) if body == b"\x09SUBSCRIBEA" => subscribed += 1,
                (4, body) if body == b"\x06CANCELA" => cancelled += 1,
                (0, body) if body == b"end" => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!((subscribed, cancelled), (2, cancels));
    }
}

/// As long as the subscriber has room for all, it gets all.
#[tokio::test]
async fn zmq_20_hwm_pubsub_loses_nothing_below_the_mark() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://marks"] {
        let context = Context::new();
        let roomy = with(|o| {
            o.send_hwm = 5000;
            o.recv_hwm = 5000;
        });
        let publisher = PubSocket::with_options(&context, roomy.clone()).unwrap();
        let endpoint = publisher.bind(transport).unwrap();
        let sub = SubSocket::with_options(&context, roomy).unwrap();
        sub.subscribe("").unwrap();
        sub.connect(&endpoint).unwrap();
        soon(publisher.wait_for_subscribers(b"", 1)).await.unwrap();
        for number in 0..4000 {
            publisher.try_send(number.to_string()).unwrap();
        }
        for number in 0..4000 {
            let message = soon(sub.recv()).await.unwrap();
            assert_eq!(
                message.first(),
                number.to_string().as_bytes(),
                "{transport}"
            );
        }
        assert_eq!(publisher.counters().dropped_hwm, 0);
    }
}

/// A mark that is changed holds for what is queued already.
#[tokio::test]
async fn zmq_20_sockopt_hwm_and_zmq_11_options_of_a_living_socket() {
    let context = Context::new();
    let push = PushSocket::with_options(&context, with(|o| o.send_hwm = 2)).unwrap();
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
    assert_eq!(soon(push.send("x")).await, Err(Error::Again));
    let refused = push.set_option(LiveOption::RouterMandatory(true));
    assert!(matches!(
        refused,
        Err(Error::InvalidOption {
            option: "router_mandatory",
            ..
        })
    ));
}

/// Frames that look like subscriptions: all of a message count, or only the first.
#[tokio::test]
async fn zmq_6_3_only_first_subscribe() {
    let context = Context::new();
    for (only_first, topics, left) in [(false, 2, vec!["x"]), (true, 1, vec!["\x01B", "x"])] {
        let options = with(|o| o.only_first_subscribe = only_first);
        let mut xpub = XPubSocket::with_options(&context, options).unwrap();
        let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = Raw::connect(endpoint.as_str(), "XSUB").await;
        raw.send(b"\x01\x02\x01A\x01\x02\x01B\x00\x01x").await;
        let message = soon(async {
            loop {
                if let XPubEvent::Message(message) = xpub.recv().await.unwrap() {
                    return message;
                }
            }
        })
        .await;
        assert_eq!(message.frames(), left);
        assert_eq!(xpub.topics_count(), topics);
    }
}

/// What a peer says after its refusal is not heard, whatever was read with it.
#[tokio::test]
async fn zmq_14_a_refused_peer_subscribes_to_nothing_more() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.max_prefix_bytes = 4;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x00\x06\x01ABCDE\x00\x02\x01B\x04\x0b\x09SUBSCRIBEC")
        .await;
    raw.rest().await;
    eventually(|| xpub.peers().is_empty()).await;
    assert_eq!(xpub.topics_count(), 0);
    assert_eq!(xpub.try_recv().unwrap_err(), Error::Again);
}

/// A peer that floods, leaves and comes again is kept out until its messages are taken.
#[tokio::test]
async fn zmq_16_messages_of_peers_that_left_are_bounded() {
    let context = Context::new();
    let options = with(|o| o.max_peers = 3);
    let pull = weida_zmq::PullSocket::with_options(&context, options).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    for _ in 0..3 {
        let mut raw = Raw::connect(endpoint.as_str(), "PUSH").await;
        raw.send(b"\x00\x01x").await;
        eventually(|| pull.peers().iter().any(|peer| peer.recv_queue == 1)).await;
        drop(raw);
        eventually(|| pull.peers().is_empty()).await;
    }
    let mut fourth = Raw::silent(endpoint.as_str()).await;
    assert!(fourth.rest().await.is_empty(), "the connection is rejected");
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "x");
    let mut fifth = Raw::connect(endpoint.as_str(), "PUSH").await;
    fifth.send(b"\x00\x01y").await;
    for expected in ["x", "x", "y"] {
        assert_eq!(soon(pull.recv()).await.unwrap().first(), expected);
    }
}

/// Without a mark for the count, messages without octets are bounded all the same.
#[tokio::test]
async fn zmq_9_empty_messages_are_bounded_too() {
    let context = Context::new();
    let options = with(|o| {
        o.send_hwm = 0;
        o.queue_bytes = 64_000;
    });
    let push = PushSocket::with_options(&context, options).unwrap();
    push.connect("inproc://nowhere").unwrap();
    let taken = (0..100_000)
        .take_while(|_| push.try_send(Bytes::new()).is_ok())
        .count();
    assert_eq!(taken, 1000);
}

/// Whoever closes says that it wants nothing any more. [zmq 6.4]
#[tokio::test]
async fn zmq_6_4_a_subscriber_that_closes_takes_its_subscriptions_back() {
    let context = Context::new();
    let xsub = XSubSocket::new(&context).unwrap();
    let endpoint = xsub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "XPUB").await;
    soon(xsub.wait_for_peers(1)).await.unwrap();
    for prefix in ["A", "B"] {
        xsub.subscribe(prefix).await.unwrap();
        raw.frame().await;
    }
    let closing = xsub.close(Some(std::time::Duration::from_secs(5)));
    let (octets, _) = tokio::join!(raw.rest(), closing);
    assert_eq!(octets, b"\x04\x08\x06CANCELA\x04\x08\x06CANCELB");
}

/// Each connection is welcomed, whatever it subscribes to, and before anything else. [zmq 6.3]
#[tokio::test]
async fn zmq_6_3_every_connection_is_welcomed() {
    let context = Context::new();
    let options = with(|o| o.xpub_welcome_msg = Some("W".into()));
    let xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    for _ in 0..2 {
        let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
        assert_eq!(raw.frame().await, (0, b"W".to_vec()));
    }
}
