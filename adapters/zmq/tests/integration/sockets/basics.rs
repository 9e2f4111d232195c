//! The basic behavior of each socket type on each transport.

use weida_testkit::wait_until;
use weida_zmq::{
    Context, DealerSocket, Error, Message, PairSocket, PubSocket, PullSocket, PushSocket,
    RepSocket, ReqSocket, RouterSocket, SocketOptions, SubSocket, XPubEvent, XPubSocket,
    XSubSocket,
};

use crate::sockets::support::with_timeout;

const TRANSPORTS: [&str; 3] = ["tcp://127.0.0.1:*", "ipc://*", "inproc://basics"];

fn frames(message: &Message) -> Vec<&[u8]> {
    message.frames().iter().map(|frame| &frame[..]).collect()
}

#[tokio::test]
async fn push_and_pull_over_every_transport() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let pull = PullSocket::new(&context).unwrap();
        let endpoint = pull.bind(transport).unwrap();
        let push = PushSocket::new(&context).unwrap();
        push.connect(&endpoint).unwrap();
        for number in 0..1000u32 {
            push.send(Message::multipart([
                number.to_string(),
                "x".repeat(number as usize),
            ]))
            .await
            .unwrap();
        }
        for number in 0..1000u32 {
            let message = with_timeout(pull.recv()).await.unwrap();
            assert_eq!(
                message.first(),
                number.to_string().as_bytes(),
                "{transport}"
            );
            assert_eq!(message.frames()[1].len(), number as usize);
        }
    }
}

#[tokio::test]
async fn req_and_rep_over_every_transport() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let mut rep = RepSocket::new(&context).unwrap();
        let endpoint = rep.bind(transport).unwrap();
        let mut req = ReqSocket::new(&context).unwrap();
        req.connect(&endpoint).unwrap();
        for number in 0..20 {
            assert_eq!(req.recv().await, Err(Error::State));
            req.send(Message::multipart([
                "".to_owned(),
                "a".to_owned(),
                number.to_string(),
            ]))
            .await
            .unwrap();
            assert_eq!(req.send("too early").await, Err(Error::State));
            let request = with_timeout(rep.recv()).await.unwrap();
            assert_eq!(
                request.frames().len(),
                3,
                "an empty frame in the body is preserved"
            );
            assert_eq!(rep.recv().await, Err(Error::State));
            rep.send(request).await.unwrap();
            assert_eq!(rep.send("too late").await, Err(Error::State));
            assert_eq!(
                with_timeout(req.recv()).await.unwrap().frames()[2],
                number.to_string()
            );
        }
    }
}

#[tokio::test]
async fn messages_queued_before_bind_are_delivered() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect("inproc://late").unwrap();
    // Regression test for zeromq/libzmq#859: the first message is empty.
    push.send("").await.unwrap();
    push.send("second").await.unwrap();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://late").unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "");
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "second");
}

/// Like zeromq/libzmq#859, but binding first.
#[tokio::test]
async fn inproc_delivers_an_empty_first_message() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://first").unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect("inproc://first").unwrap();
    push.send("").await.unwrap();
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "");
}

#[tokio::test]
async fn subscriptions_filter_at_the_publisher() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let publisher = PubSocket::new(&context).unwrap();
        let endpoint = publisher.bind(transport).unwrap();
        let sub = SubSocket::new(&context).unwrap();
        sub.connect(&endpoint).unwrap();
        sub.subscribe("a").unwrap();
        sub.subscribe("a").unwrap();
        with_timeout(publisher.wait_for_subscribers(b"a", 1))
            .await
            .unwrap();
        publisher.send("b").await.unwrap();
        publisher
            .send(Message::multipart(["ab", "payload"]))
            .await
            .unwrap();
        let message = with_timeout(sub.recv()).await.unwrap();
        assert_eq!(frames(&message), [&b"ab"[..], b"payload"]);
        assert_eq!(sub.unsubscribe("a"), Ok(true));
        publisher.send("a2").await.unwrap();
        assert_eq!(
            with_timeout(sub.recv()).await.unwrap().first(),
            "a2",
            "one reference remains"
        );
        assert_eq!(sub.unsubscribe("a"), Ok(true));
        assert_eq!(sub.unsubscribe("a"), Ok(false));
        wait_until(|| publisher.topics_count() == 0).await;
        assert_eq!(
            sub.counters().dropped_unwanted,
            0,
            "the publisher did the filtering"
        );
    }
}

#[tokio::test]
async fn router_addresses_dealers_by_their_id() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let router = RouterSocket::new(&context).unwrap();
        let endpoint = router.bind(transport).unwrap();
        let mut dealers = Vec::new();
        for name in ["ann", "bob"] {
            let mut options = SocketOptions::default();
            options.routing_id = Some(name.into());
            let dealer = DealerSocket::with_options(&context, options).unwrap();
            dealer.connect(&endpoint).unwrap();
            dealer.send(name).await.unwrap();
            dealers.push(dealer);
        }
        for _ in 0..2 {
            let message = with_timeout(router.recv()).await.unwrap();
            assert_eq!(message.frames()[0], message.frames()[1], "{transport}");
            let id = message.frames()[0].clone();
            router
                .send(Message::multipart([id.clone(), id]))
                .await
                .unwrap();
        }
        for (dealer, name) in dealers.iter().zip(["ann", "bob"]) {
            assert_eq!(
                frames(&with_timeout(dealer.recv()).await.unwrap()),
                [name.as_bytes()]
            );
        }
    }
}

#[tokio::test]
async fn generated_routing_id_is_a_zero_byte_plus_16_bytes() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let dealer = DealerSocket::new(&context).unwrap();
    dealer.connect(&endpoint).unwrap();
    dealer.send("x").await.unwrap();
    let message = with_timeout(router.recv()).await.unwrap();
    assert_eq!((message.first().len(), message.first()[0]), (17, 0));
}

#[tokio::test]
async fn unroutable_message_is_dropped_unless_router_is_mandatory() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    router
        .send(Message::multipart(["absent", "x"]))
        .await
        .unwrap();
    assert_eq!(router.counters().dropped_unroutable, 1);
    let mut options = SocketOptions::default();
    options.router_mandatory = true;
    let strict = RouterSocket::with_options(&context, options).unwrap();
    let result = strict.send(Message::multipart(["absent", "x"])).await;
    assert_eq!(result, Err(Error::HostUnreachable));
}

#[tokio::test]
async fn xpub_reports_first_subscribe_and_last_unsubscribe() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let first = SubSocket::new(&context).unwrap();
    first.connect(&endpoint).unwrap();
    first.subscribe("A").unwrap();
    let event = with_timeout(xpub.recv()).await.unwrap();
    assert!(
        matches!(&event, XPubEvent::Subscribe { prefix, .. } if prefix == "A"),
        "{event:?}"
    );
    let second = SubSocket::new(&context).unwrap();
    second.connect(&endpoint).unwrap();
    second.subscribe("A").unwrap();
    with_timeout(xpub.wait_for_subscribers(b"A", 2))
        .await
        .unwrap();
    assert_eq!(
        xpub.try_recv().unwrap_err(),
        Error::Again,
        "a second subscriber raises no event"
    );
    first.close_within(std::time::Duration::MAX).await;
    wait_until(|| xpub.peers().len() == 1).await;
    assert_eq!(xpub.try_recv().unwrap_err(), Error::Again);
    second.close_within(std::time::Duration::MAX).await;
    let event = with_timeout(xpub.recv()).await.unwrap();
    assert!(
        matches!(&event, XPubEvent::Unsubscribe { prefix, .. } if prefix == "A"),
        "{event:?}"
    );
    assert_eq!(xpub.topics_count(), 0);
}

#[tokio::test]
async fn xsub_sends_subscriptions_and_messages_upstream() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let xsub = XSubSocket::new(&context).unwrap();
    xsub.connect(&endpoint).unwrap();
    with_timeout(xsub.wait_for_peers(1)).await.unwrap();
    xsub.send(&b"\x01B"[..]).await.unwrap();
    xsub.send("hello upstream").await.unwrap();
    assert_eq!(
        with_timeout(xpub.recv_raw()).await.unwrap().first(),
        &b"\x01B"[..]
    );
    assert_eq!(
        with_timeout(xpub.recv_raw()).await.unwrap().first(),
        "hello upstream"
    );
    xpub.send("B1").await.unwrap();
    assert_eq!(with_timeout(xsub.recv()).await.unwrap().first(), "B1");
    xsub.unsubscribe("B").unwrap();
    assert_eq!(
        with_timeout(xpub.recv_raw()).await.unwrap().first(),
        &b"\x00B"[..]
    );
}

#[tokio::test]
async fn manual_xpub_uses_the_applied_prefix() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    assert!(
        xpub.subscribe("x").is_err(),
        "there was no subscription event yet"
    );
    let sub = SubSocket::new(&context).unwrap();
    sub.connect(&endpoint).unwrap();
    sub.subscribe("A").unwrap();
    with_timeout(xpub.recv()).await.unwrap();
    xpub.send("A0").await.unwrap();
    xpub.subscribe("A1").unwrap();
    xpub.send("A").await.unwrap();
    xpub.send("A1 yes").await.unwrap();
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "A1 yes");
}

/// Regression test for zeromq/libzmq#1568.
#[tokio::test]
async fn manual_xpub_applies_to_the_peer_of_the_event() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("inproc://manual").unwrap();
    let subs: Vec<_> = (0..50)
        .map(|number| {
            let sub = SubSocket::new(&context).unwrap();
            sub.connect(&endpoint).unwrap();
            sub.subscribe(format!("{number:02}")).unwrap();
            sub
        })
        .collect();
    for _ in 0..50 {
        let XPubEvent::Subscribe { prefix, token, .. } = with_timeout(xpub.recv()).await.unwrap()
        else {
            panic!("expected a Subscribe event");
        };
        xpub.apply_event(token, &prefix).unwrap();
    }
    for number in 0..50 {
        xpub.send(format!("{number:02}")).await.unwrap();
    }
    for (number, sub) in subs.iter().enumerate() {
        assert_eq!(
            with_timeout(sub.recv()).await.unwrap().first(),
            format!("{number:02}").as_bytes()
        );
        assert_eq!(sub.try_recv(), Err(Error::Again));
    }
}

/// Regression test for zeromq/libzmq#4137.
#[tokio::test]
async fn manual_subscribe_for_a_disconnected_peer_fails() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let sub = SubSocket::new(&context).unwrap();
    sub.connect(&endpoint).unwrap();
    sub.subscribe("A").unwrap();
    with_timeout(xpub.recv()).await.unwrap();
    sub.close_within(std::time::Duration::MAX).await;
    wait_until(|| xpub.peers().is_empty()).await;
    assert_eq!(xpub.subscribe("A"), Err(Error::NoSubscriber));
    assert_eq!(xpub.topics_count(), 0);
}

/// Regression test for zeromq/libzmq#3510.
#[tokio::test]
async fn manual_last_value_reaches_the_new_subscriber_only() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual_last_value = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("inproc://cache").unwrap();
    let mut subs = Vec::new();
    for number in 0..2 {
        let sub = SubSocket::new(&context).unwrap();
        sub.connect(&endpoint).unwrap();
        sub.subscribe("A").unwrap();
        with_timeout(xpub.recv()).await.unwrap();
        xpub.subscribe("A").unwrap();
        xpub.send(format!("A last {number}")).await.unwrap();
        assert_eq!(
            with_timeout(sub.recv()).await.unwrap().first(),
            format!("A last {number}").as_bytes()
        );
        subs.push(sub);
    }
    xpub.send("A live").await.unwrap();
    for sub in &subs {
        assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "A live");
    }
}

#[tokio::test]
async fn invert_matching_delivers_non_matching_messages() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.invert_matching = true;
    let publisher = PubSocket::with_options(&context, options.clone()).unwrap();
    let endpoint = publisher.bind("inproc://inverted").unwrap();
    let sub = SubSocket::with_options(&context, options).unwrap();
    sub.connect(&endpoint).unwrap();
    sub.subscribe("A").unwrap();
    with_timeout(publisher.wait_for_subscribers(b"A", 1))
        .await
        .unwrap();
    publisher.send("A1").await.unwrap();
    publisher.send("B1").await.unwrap();
    assert_eq!(with_timeout(sub.recv()).await.unwrap().first(), "B1");
}

#[tokio::test]
async fn pair_accepts_only_one_peer() {
    let context = Context::new();
    let pair = PairSocket::new(&context).unwrap();
    let endpoint = pair.bind("tcp://127.0.0.1:*").unwrap();
    let first = PairSocket::new(&context).unwrap();
    first.connect(&endpoint).unwrap();
    with_timeout(pair.wait_for_peers(1)).await.unwrap();
    let mut options = SocketOptions::default();
    options.reconnect_ivl = None;
    let second = PairSocket::with_options(&context, options).unwrap();
    let mut monitor = second.monitor(weida_zmq::EventKind::all());
    second.connect(&endpoint).unwrap();
    crate::sockets::support::wait_for_event(&mut monitor, weida_zmq::EventKind::DISCONNECTED).await;
    first.send("a").await.unwrap();
    assert_eq!(with_timeout(pair.recv()).await.unwrap().first(), "a");
    pair.send("b").await.unwrap();
    assert_eq!(with_timeout(first.recv()).await.unwrap().first(), "b");
    assert_eq!(pair.peers().len(), 1);
}

/// Regression test for zeromq/libzmq#857, #1690 and #1695.
#[tokio::test]
async fn relaxed_req_receives_only_the_latest_reply() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let endpoint = router.bind("inproc://relaxed").unwrap();
    let mut options = SocketOptions::default();
    options.req_relaxed = true;
    options.req_correlate = true;
    let mut req = ReqSocket::with_options(&context, options).unwrap();
    req.connect(&endpoint).unwrap();
    for round in 0..1000 {
        req.send(format!("old {round}")).await.unwrap();
        req.send(format!("new {round}")).await.unwrap();
        for _ in 0..2 {
            let request = with_timeout(router.recv()).await.unwrap();
            router.send(request).await.unwrap();
        }
        assert_eq!(
            with_timeout(req.recv()).await.unwrap().first(),
            format!("new {round}").as_bytes()
        );
    }
}

#[tokio::test]
async fn req_reports_a_lost_peer() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut options = SocketOptions::default();
    options.req_fail_on_disconnect = true;
    let mut req = ReqSocket::with_options(&context, options).unwrap();
    req.connect(&endpoint).unwrap();
    req.send("x").await.unwrap();
    with_timeout(rep.recv()).await.unwrap();
    rep.close_within(std::time::Duration::MAX).await;
    assert_eq!(with_timeout(req.recv()).await, Err(Error::PeerLost));
}

#[tokio::test]
async fn incompatible_inproc_peer_fails_permanently() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://types").unwrap();
    let sub = SubSocket::new(&context).unwrap();
    sub.connect("inproc://types").unwrap();
    wait_until(|| {
        matches!(
            sub.endpoints()[0].state,
            weida_zmq::EndpointState::Failed { .. }
        )
    })
    .await;
}

#[tokio::test]
async fn push_distributes_round_robin() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    let pulls: Vec<_> = (0..3)
        .map(|number| {
            let pull = PullSocket::new(&context).unwrap();
            pull.bind(format!("inproc://turn{number}")).unwrap();
            push.connect(format!("inproc://turn{number}")).unwrap();
            pull
        })
        .collect();
    with_timeout(push.wait_for_peers(3)).await.unwrap();
    for number in 0..9 {
        push.send(number.to_string()).await.unwrap();
    }
    for (index, pull) in pulls.iter().enumerate() {
        for round in 0..3 {
            let message = with_timeout(pull.recv()).await.unwrap();
            assert_eq!(message.first(), (index + 3 * round).to_string().as_bytes());
        }
    }
}
