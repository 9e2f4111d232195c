//! `XPubSocket::refuse`: its effect on the refused peer, and that other peers are unaffected.

use std::time::Duration;

use tokio::time::Instant;
use weida_testkit::{SteppedClock, wait_until};
use weida_zmq::{
    Context, EndpointState, Error, EventKind, RefuseOutcome, SocketOptions, SubSocket, XPubEvent,
    XPubSocket,
};

use crate::sockets::support::{RawPeer, wait_for_event, with_timeout};

async fn next_subscription(xpub: &mut XPubSocket) -> (bytes::Bytes, weida_zmq::EventToken) {
    loop {
        if let XPubEvent::Subscribe { prefix, token, .. } = with_timeout(xpub.recv()).await.unwrap()
        {
            return (prefix, token);
        }
    }
}

#[tokio::test]
async fn refused_subscriber_receives_only_error() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    assert_eq!(xpub.refuse("too early"), Err(Error::NoSubscriber));
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut monitor = xpub.monitor(EventKind::all());

    let other = SubSocket::new(&context).unwrap();
    other.subscribe("A").unwrap();
    other.connect(&endpoint).unwrap();
    next_subscription(&mut xpub).await;

    let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x04\x0b\x09SUBSCRIBEA\x04\x0b\x09SUBSCRIBEB")
        .await;
    let (prefix, _) = next_subscription(&mut xpub).await;
    assert_eq!(prefix, "B", "a second subscriber to A raises no event");
    assert_eq!(xpub.refuse("not\nallowed"), Ok(RefuseOutcome::Refused));
    // These must reach the other subscriber, but not the refused one.
    xpub.send("A after").await.unwrap();
    xpub.send("B after").await.unwrap();
    assert_eq!(raw.read_to_end().await, b"\x04\x12\x05ERROR\x0bnot?allowed");
    assert_eq!(with_timeout(other.recv()).await.unwrap().first(), "A after");
    let refused = wait_for_event(&mut monitor, EventKind::PEER_REFUSED).await;
    assert_eq!(refused.detail, "not?allowed");
    assert!(refused.peer.is_some());
    assert_eq!(xpub.topics_count(), 1);
    assert_eq!(xpub.counters().refused, 1);
    assert_eq!(
        xpub.refuse("again"),
        Err(Error::NoSubscriber),
        "another peer must not be refused instead"
    );
    let event = xpub.try_recv().unwrap();
    assert!(matches!(event, XPubEvent::Unsubscribe { prefix, .. } if prefix == "B"));
    assert_eq!(
        xpub.try_recv().unwrap_err(),
        Error::Again,
        "the other peer is still subscribed to A"
    );
    assert_eq!(xpub.peers().len(), 1);
}

#[tokio::test]
async fn refused_sub_socket_stops_and_reports_the_reason() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://no"] {
        let context = Context::new();
        let mut xpub = XPubSocket::new(&context).unwrap();
        let endpoint = xpub.bind(transport).unwrap();
        let sub = SubSocket::new(&context).unwrap();
        let mut monitor = sub.monitor(EventKind::all());
        sub.subscribe("A").unwrap();
        sub.connect(&endpoint).unwrap();
        next_subscription(&mut xpub).await;
        xpub.refuse("not allowed").unwrap();
        assert_eq!(
            wait_for_event(&mut monitor, EventKind::PEER_ERROR)
                .await
                .detail,
            "not allowed"
        );
        let reason = "not allowed".to_owned();
        wait_until(|| {
            sub.endpoints()[0].state
                == EndpointState::Failed {
                    reason: reason.clone(),
                }
        })
        .await;
        wait_until(|| xpub.peers().is_empty()).await;
        assert!(matches!(xpub.try_recv(), Ok(XPubEvent::Unsubscribe { .. })));
        assert_eq!(
            xpub.try_recv().unwrap_err(),
            Error::Again,
            "the subscriber must not reconnect"
        );
    }
}

#[tokio::test]
async fn zmtp_3_0_peer_is_closed_without_a_reason() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect_with(endpoint.as_str(), "SUB", b"", 0).await;
    raw.send(b"\x00\x02\x01A").await;
    next_subscription(&mut xpub).await;
    assert_eq!(xpub.refuse("no"), Ok(RefuseOutcome::ClosedWithoutReason));
    assert_eq!(raw.read_to_end().await, b"");
}

#[tokio::test]
async fn refuse_event_targets_an_earlier_subscriber() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut first = RawPeer::connect(endpoint.as_str(), "SUB").await;
    first.send(b"\x04\x0b\x09SUBSCRIBEA").await;
    let (_, token) = next_subscription(&mut xpub).await;
    let mut second = RawPeer::connect(endpoint.as_str(), "SUB").await;
    second.send(b"\x04\x0b\x09SUBSCRIBEB").await;
    let (_, second_token) = next_subscription(&mut xpub).await;
    xpub.apply_event(second_token, "B").unwrap();
    xpub.refuse_event(token, "no").unwrap();
    assert_eq!(first.read_to_end().await, b"\x04\x09\x05ERROR\x02no");
    assert_eq!(xpub.refuse_event(token, "no"), Err(Error::NoSubscriber));
    xpub.send("B1").await.unwrap();
    assert_eq!(second.read_frame().await, (0, b"B1".to_vec()));
}

#[tokio::test]
async fn refusal_closes_a_peer_that_does_not_read() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x04\x0b\x09SUBSCRIBEA").await;
    next_subscription(&mut xpub).await;
    for _ in 0..64 {
        xpub.send(vec![b'A'; 1 << 20]).await.unwrap();
    }
    wait_until(|| xpub.counters().sent > 0).await;
    xpub.refuse("too slow").unwrap();
    wait_until(|| xpub.peers().is_empty()).await;
    assert!(xpub.counters().lost_on_refuse > 0);
    drop(raw);
}

#[tokio::test]
async fn third_refusal_is_delayed_by_a_second() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut times = Vec::new();
    for _ in 0..3 {
        let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
        raw.send(b"\x04\x0b\x09SUBSCRIBEA").await;
        next_subscription(&mut xpub).await;
        let start = Instant::now();
        xpub.refuse("no").unwrap();
        assert_eq!(
            raw.read_frame().await,
            (4, b"\x05ERROR\x02no".to_vec()),
            "ERROR is sent without delay"
        );
        raw.read_to_end().await;
        times.push(start.elapsed());
    }
    assert!(
        times[0] < Duration::from_secs(1) && times[1] < Duration::from_secs(1),
        "{times:?}"
    );
    assert!(times[2] >= Duration::from_secs(1), "{times:?}");
}

/// ERROR during the handshake stops libzmq from reconnecting.
#[tokio::test]
async fn peer_is_refused_in_the_handshake_during_hold_down() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.refuse_hold_down = Some(Duration::from_secs(60));
    options.refuse_hold_down_by_ip = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x04\x0b\x09SUBSCRIBEA").await;
    next_subscription(&mut xpub).await;
    xpub.refuse("go away").unwrap();
    raw.read_to_end().await;
    let mut retry = RawPeer::connect_tcp(endpoint.as_str()).await;
    retry.send(&crate::sockets::support::GREETING).await;
    let reply = retry.read_to_end().await;
    assert_eq!(
        crate::sockets::support::escape(&reply[64..]),
        "\\x04\\x0e\\x05ERROR\\x07go away"
    );
}

#[tokio::test]
async fn too_many_subscriptions_are_refused_not_ignored() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.max_subscriptions = 2;
    options.max_prefix_bytes = 4;
    for wire in [
        &b"\x04\x0b\x09SUBSCRIBEA\x04\x0b\x09SUBSCRIBEA\
           \x04\x0b\x09SUBSCRIBEB\x04\x0b\x09SUBSCRIBEC"[..],
        b"\x04\x0f\x09SUBSCRIBEABCDE",
    ] {
        let xpub = XPubSocket::with_options(&context, options.clone()).unwrap();
        let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
        raw.send(wire).await;
        assert_eq!(
            raw.read_to_end().await,
            b"\x04\x19\x05ERROR\x12subscription limit"
        );
        assert_eq!((xpub.topics_count(), xpub.counters().refused), (0, 1));
    }
}

#[tokio::test]
async fn revoked_subscription_ends_under_every_model() {
    use weida_zmq::SubscriptionModel::{Counted, Set};
    for model in [Set, Counted] {
        let context = Context::new();
        let options = SocketOptions::new()
            .xpub_manual(true)
            .subscription_model(model);
        let mut xpub = XPubSocket::with_options(&context, options).unwrap();
        let sub = SubSocket::new(&context).unwrap();
        sub.subscribe("A").unwrap();
        sub.connect(xpub.bind("inproc://feed").unwrap()).unwrap();
        let XPubEvent::Subscribe { token, .. } = with_timeout(xpub.recv()).await.unwrap() else {
            panic!("expected a subscription");
        };
        for _ in 0..2 {
            xpub.apply_event(token, "A").unwrap();
        }
        assert_eq!(xpub.peers()[0].token(), token);
        assert!(xpub.revoke(token, "A") && !xpub.revoke(token, "A"));
        assert_eq!(xpub.topics_count(), 0, "{model:?}");
    }
}
