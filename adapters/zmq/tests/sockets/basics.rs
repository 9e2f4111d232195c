//! Every pattern over every transport.

use weida_zmq::{
    Context, DealerSocket, Error, Message, PairSocket, PubSocket, PullSocket, PushSocket,
    RepSocket, ReqSocket, RouterSocket, SocketOptions, SubSocket, XPubEvent, XPubSocket,
    XSubSocket,
};

use crate::support::{eventually, soon};

const TRANSPORTS: [&str; 3] = ["tcp://127.0.0.1:*", "ipc://*", "inproc://basics"];

fn frames(message: &Message) -> Vec<&[u8]> {
    message.frames().iter().map(|frame| &frame[..]).collect()
}

#[tokio::test]
async fn zmq_5_push_and_pull_over_every_transport() {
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
            let message = soon(pull.recv()).await.unwrap();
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
async fn zmq_7_req_and_rep_over_every_transport() {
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
            let request = soon(rep.recv()).await.unwrap();
            assert_eq!(
                request.frames().len(),
                3,
                "an empty frame in the body is preserved"
            );
            assert_eq!(rep.recv().await, Err(Error::State));
            rep.send(request).await.unwrap();
            assert_eq!(rep.send("too late").await, Err(Error::State));
            assert_eq!(
                soon(req.recv()).await.unwrap().frames()[2],
                number.to_string()
            );
        }
    }
}

#[tokio::test]
async fn zmq_19_25_late_bind_delivers_what_was_queued() {
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect("inproc://late").unwrap();
    // libzmq#859: the first message, and an empty one at that.
    push.send("").await.unwrap();
    push.send("second").await.unwrap();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://late").unwrap();
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "");
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "second");
}

/// libzmq#859, in the order that always worked.
#[tokio::test]
async fn zmq_19_25_inproc_keeps_a_first_empty_message() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://first").unwrap();
    let push = PushSocket::new(&context).unwrap();
    push.connect("inproc://first").unwrap();
    push.send("").await.unwrap();
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "");
}

#[tokio::test]
async fn zmq_6_subscriptions_filter_at_the_publisher() {
    for transport in TRANSPORTS {
        let context = Context::new();
        let publisher = PubSocket::new(&context).unwrap();
        let endpoint = publisher.bind(transport).unwrap();
        let sub = SubSocket::new(&context).unwrap();
        sub.connect(&endpoint).unwrap();
        sub.subscribe("a").unwrap();
        sub.subscribe("a").unwrap();
        soon(publisher.wait_for_subscribers(b"a", 1)).await.unwrap();
        publisher.send("b").await.unwrap();
        publisher
            .send(Message::multipart(["ab", "payload"]))
            .await
            .unwrap();
        let message = soon(sub.recv()).await.unwrap();
        assert_eq!(frames(&message), [&b"ab"[..], b"payload"]);
        assert_eq!(sub.unsubscribe("a"), Ok(true));
        publisher.send("a2").await.unwrap();
        assert_eq!(
            soon(sub.recv()).await.unwrap().first(),
            "a2",
            "one reference remains"
        );
        assert_eq!(sub.unsubscribe("a"), Ok(true));
        assert_eq!(sub.unsubscribe("a"), Ok(false));
        eventually(|| publisher.topics_count() == 0).await;
        assert_eq!(
            sub.counters().dropped_unwanted,
            0,
            "the publisher did the filtering"
        );
    }
}

#[tokio::test]
async fn zmq_7_router_addresses_dealers_by_their_id() {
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
            let message = soon(router.recv()).await.unwrap();
            assert_eq!(message.frames()[0], message.frames()[1], "{transport}");
            let id = message.frames()[0].clone();
            router
                .send(Message::multipart([id.clone(), id]))
                .await
                .unwrap();
        }
        for (dealer, name) in dealers.iter().zip(["ann", "bob"]) {
            assert_eq!(
                frames(&soon(dealer.recv()).await.unwrap()),
                [name.as_bytes()]
            );
        }
    }
}

#[tokio::test]
async fn zmq_8_generated_ids_are_zero_and_sixteen_random_octets() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let dealer = DealerSocket::new(&context).unwrap();
    dealer.connect(&endpoint).unwrap();
    dealer.send("x").await.unwrap();
    let message = soon(router.recv()).await.unwrap();
    assert_eq!((message.first().len(), message.first()[0]), (17, 0));
}

#[tokio::test]
async fn zmq_7_router_without_mandatory_counts_what_it_drops() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    router
        .send(Message::multipart(["nobody", "x"]))
        .await
        .unwrap();
    assert_eq!(router.counters().dropped_unroutable, 1);
    let mut options = SocketOptions::default();
    options.router_mandatory = true;
    let strict = RouterSocket::with_options(&context, options).unwrap();
    let result = strict.send(Message::multipart(["nobody", "x"])).await;
    assert_eq!(result, Err(Error::HostUnreachable));
}

#[tokio::test]
async fn zmq_6_3_xpub_sees_the_first_subscriber_and_the_last_leaver() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let first = SubSocket::new(&context).unwrap();
    first.connect(&endpoint).unwrap();
    first.subscribe("A").unwrap();
    let event = soon(xpub.recv()).await.unwrap();
    assert!(
        matches!(&event, XPubEvent::Subscribe { prefix, .. } if prefix == "A"),
        "{event:?}"
    );
    let second = SubSocket::new(&context).unwrap();
    second.connect(&endpoint).unwrap();
    second.subscribe("A").unwrap();
    soon(xpub.wait_for_subscribers(b"A", 2)).await.unwrap();
    assert_eq!(
        xpub.try_recv().unwrap_err(),
        Error::Again,
        "a second subscriber raises no event"
    );
    first.close(None).await;
    eventually(|| xpub.peers().len() == 1).await;
    assert_eq!(xpub.try_recv().unwrap_err(), Error::Again);
    second.close(None).await;
    let event = soon(xpub.recv()).await.unwrap();
    assert!(
        matches!(&event, XPubEvent::Unsubscribe { prefix, .. } if prefix == "A"),
        "{event:?}"
    );
    assert_eq!(xpub.topics_count(), 0);
}

#[tokio::test]
async fn zmq_6_4_xsub_sends_subscriptions_and_messages_upstream() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let xsub = XSubSocket::new(&context).unwrap();
    xsub.connect(&endpoint).unwrap();
    soon(xsub.wait_for_peers(1)).await.unwrap();
    xsub.send(&b"\x01B"[..]).await.unwrap();
    xsub.send("hello upstream").await.unwrap();
    assert_eq!(soon(xpub.recv_raw()).await.unwrap().first(), &b"\x01B"[..]);
    assert_eq!(
        soon(xpub.recv_raw()).await.unwrap().first(),
        "hello upstream"
    );
    xpub.send("B1").await.unwrap();
    assert_eq!(soon(xsub.recv()).await.unwrap().first(), "B1");
    xsub.unsubscribe("B").await.unwrap();
    assert_eq!(soon(xpub.recv_raw()).await.unwrap().first(), &b"\x00B"[..]);
}

#[tokio::test]
async fn zmq_6_3_manual_mode_applies_what_the_application_says() {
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
    soon(xpub.recv()).await.unwrap();
    xpub.send("A0").await.unwrap();
    xpub.subscribe("A1").unwrap();
    xpub.send("A").await.unwrap();
    xpub.send("A1 yes").await.unwrap();
    assert_eq!(soon(sub.recv()).await.unwrap().first(), "A1 yes");
}

/// libzmq#1568: fifty at once, each gets exactly what was applied for it.
#[tokio::test]
async fn zmq_19_11_manual_applies_to_the_peer_of_the_event() {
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
        let XPubEvent::Subscribe { prefix, token, .. } = soon(xpub.recv()).await.unwrap() else {
            panic!("a subscription");
        };
        xpub.apply_event(token, &prefix).unwrap();
    }
    for number in 0..50 {
        xpub.send(format!("{number:02}")).await.unwrap();
    }
    for (number, sub) in subs.iter().enumerate() {
        assert_eq!(
            soon(sub.recv()).await.unwrap().first(),
            format!("{number:02}").as_bytes()
        );
        assert_eq!(sub.try_recv(), Err(Error::Again));
    }
}

/// libzmq#4137: a manual subscription for a peer that has gone touches nobody else.
#[tokio::test]
async fn zmq_19_12_manual_for_a_peer_that_left_is_an_error() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let sub = SubSocket::new(&context).unwrap();
    sub.connect(&endpoint).unwrap();
    sub.subscribe("A").unwrap();
    soon(xpub.recv()).await.unwrap();
    sub.close(None).await;
    eventually(|| xpub.peers().is_empty()).await;
    assert_eq!(xpub.subscribe("A"), Err(weida_zmq::RefuseError::NoPeer));
    assert_eq!(xpub.topics_count(), 0);
}

/// libzmq#3510: the last value goes only to who has just subscribed.
#[tokio::test]
async fn zmq_19_15_manual_last_value_reaches_the_new_subscriber_only() {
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
        soon(xpub.recv()).await.unwrap();
        xpub.subscribe("A").unwrap();
        xpub.send(format!("A last {number}")).await.unwrap();
        assert_eq!(
            soon(sub.recv()).await.unwrap().first(),
            format!("A last {number}").as_bytes()
        );
        subs.push(sub);
    }
    xpub.send("A live").await.unwrap();
    for sub in &subs {
        assert_eq!(soon(sub.recv()).await.unwrap().first(), "A live");
    }
}

#[tokio::test]
async fn zmq_6_3_welcome_message_comes_first() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_welcome_msg = Some("W".into());
    let xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let sub = SubSocket::new(&context).unwrap();
    sub.subscribe("W").unwrap();
    sub.connect(&endpoint).unwrap();
    assert_eq!(soon(sub.recv()).await.unwrap().first(), "W");
}

#[tokio::test]
async fn zmq_6_3_invert_matching_sends_to_the_others() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.invert_matching = true;
    let publisher = PubSocket::with_options(&context, options.clone()).unwrap();
    let endpoint = publisher.bind("inproc://inverted").unwrap();
    let sub = SubSocket::with_options(&context, options).unwrap();
    sub.connect(&endpoint).unwrap();
    sub.subscribe("A").unwrap();
    soon(publisher.wait_for_subscribers(b"A", 1)).await.unwrap();
    publisher.send("A1").await.unwrap();
    publisher.send("B1").await.unwrap();
    assert_eq!(soon(sub.recv()).await.unwrap().first(), "B1");
}

#[tokio::test]
async fn zmq_5_pair_talks_to_one_peer_and_closes_the_second() {
    let context = Context::new();
    let pair = PairSocket::new(&context).unwrap();
    let endpoint = pair.bind("tcp://127.0.0.1:*").unwrap();
    let first = PairSocket::new(&context).unwrap();
    first.connect(&endpoint).unwrap();
    soon(pair.wait_for_peers(1)).await.unwrap();
    let mut options = SocketOptions::default();
    options.reconnect_ivl = None;
    let second = PairSocket::with_options(&context, options).unwrap();
    let mut monitor = second.monitor(u32::MAX);
    second.connect(&endpoint).unwrap();
    crate::support::event(&mut monitor, weida_zmq::EventKind::Disconnected).await;
    first.send("a").await.unwrap();
    assert_eq!(soon(pair.recv()).await.unwrap().first(), "a");
    pair.send("b").await.unwrap();
    assert_eq!(soon(first.recv()).await.unwrap().first(), "b");
    assert_eq!(pair.peers().len(), 1);
}

/// libzmq#1690, #1695, #857: given up and asked again, the reply always matches the last request.
#[tokio::test]
async fn zmq_19_27_a_thousand_rounds_of_giving_up() {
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
            let request = soon(router.recv()).await.unwrap();
            router.send(request).await.unwrap();
        }
        assert_eq!(
            soon(req.recv()).await.unwrap().first(),
            format!("new {round}").as_bytes()
        );
    }
}

#[tokio::test]
async fn zmq_7_req_can_learn_that_its_peer_left() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut options = SocketOptions::default();
    options.req_fail_on_disconnect = true;
    let mut req = ReqSocket::with_options(&context, options).unwrap();
    req.connect(&endpoint).unwrap();
    req.send("x").await.unwrap();
    soon(rep.recv()).await.unwrap();
    rep.close(None).await;
    assert_eq!(soon(req.recv()).await, Err(Error::PeerLost));
}

#[tokio::test]
async fn zmq_2_6_incompatible_inproc_peers_fail_for_good() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    pull.bind("inproc://types").unwrap();
    let sub = SubSocket::new(&context).unwrap();
    sub.connect("inproc://types").unwrap();
    eventually(|| {
        matches!(
            sub.endpoints()[0].state,
            weida_zmq::EndpointState::Failed { .. }
        )
    })
    .await;
}

#[tokio::test]
async fn zmq_5_round_robin_goes_around_full_peers() {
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
    soon(push.wait_for_peers(3)).await.unwrap();
    for number in 0..9 {
        push.send(number.to_string()).await.unwrap();
    }
    for (at, pull) in pulls.iter().enumerate() {
        for round in 0..3 {
            let message = soon(pull.recv()).await.unwrap();
            assert_eq!(message.first(), (at + 3 * round).to_string().as_bytes());
        }
    }
}
