//! `XPubSocket::refuse`: what the refused peer sees, and that nobody else sees anything. [zmq 14]

use std::time::Duration;

use tokio::time::Instant;
use weida_zmq::{
    Context, EndpointState, Error, EventKind, RefuseError, RefuseOutcome, SocketOptions, SubSocket,
    XPubEvent, XPubSocket,
};

use crate::support::{Raw, event, eventually, soon};

async fn subscription(xpub: &mut XPubSocket) -> (bytes::Bytes, weida_zmq::EventToken) {
    loop {
        if let XPubEvent::Subscribe { prefix, token, .. } = soon(xpub.recv()).await.unwrap() {
            return (prefix, token);
        }
    }
}

#[tokio::test]
async fn zmq_14_a_raw_subscriber_gets_exactly_error_and_the_end() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    assert_eq!(xpub.refuse("too early"), Err(RefuseError::NoPeer));
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut monitor = xpub.monitor(u32::MAX);

    let neighbour = SubSocket::new(&context).unwrap();
    neighbour.subscribe("A").unwrap();
    neighbour.connect(&endpoint).unwrap();
    subscription(&mut xpub).await;

    let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x04\x0b\x09SUBSCRIBEA\x04\x0b\x09SUBSCRIBEB")
        .await;
    let (prefix, _) = subscription(&mut xpub).await;
    assert_eq!(prefix, "B", "a second subscriber to A raises no event");
    assert_eq!(xpub.refuse("not\nallowed"), Ok(RefuseOutcome::Refused));
    // Right after: must reach the neighbour and never the refused one.
    xpub.send("A after").await.unwrap();
    xpub.send("B after").await.unwrap();
    assert_eq!(raw.rest().await, b"\x04\x12\x05ERROR\x0bnot?allowed");
    assert_eq!(soon(neighbour.recv()).await.unwrap().first(), "A after");
    let refused = event(&mut monitor, EventKind::PeerRefused).await;
    assert_eq!(refused.detail, "not?allowed");
    assert!(refused.peer.is_some());
    assert_eq!(xpub.topics_count(), 1);
    assert_eq!(xpub.counters().refused, 1);
    assert_eq!(
        xpub.refuse("again"),
        Err(RefuseError::NoPeer),
        "another peer must not be refused instead"
    );
    let event = xpub.try_recv().unwrap();
    assert!(matches!(event, XPubEvent::Unsubscribe { prefix, .. } if prefix == "B"));
    assert_eq!(
        xpub.try_recv().unwrap_err(),
        Error::Again,
        "the neighbour still holds A"
    );
    assert_eq!(xpub.peers().len(), 1);
}

#[tokio::test]
async fn zmq_14_our_own_subscriber_stops_and_shows_the_reason() {
    for transport in ["tcp://127.0.0.1:*", "ipc://*", "inproc://no"] {
        let context = Context::new();
        let mut xpub = XPubSocket::new(&context).unwrap();
        let endpoint = xpub.bind(transport).unwrap();
        let sub = SubSocket::new(&context).unwrap();
        let mut monitor = sub.monitor(u32::MAX);
        sub.subscribe("A").unwrap();
        sub.connect(&endpoint).unwrap();
        subscription(&mut xpub).await;
        xpub.refuse("not allowed").unwrap();
        assert_eq!(
            event(&mut monitor, EventKind::PeerError).await.detail,
            "not allowed"
        );
        let reason = "not allowed".to_owned();
        eventually(|| {
            sub.endpoints()[0].state
                == EndpointState::Failed {
                    reason: reason.clone(),
                }
        })
        .await;
        eventually(|| xpub.peers().is_empty()).await;
        assert!(matches!(xpub.try_recv(), Ok(XPubEvent::Unsubscribe { .. })));
        assert_eq!(
            xpub.try_recv().unwrap_err(),
            Error::Again,
            "the subscriber must not reconnect"
        );
    }
}

#[tokio::test]
async fn zmq_14_a_3_0_peer_is_closed_without_a_reason() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect_with(endpoint.as_str(), "SUB", b"", 0).await;
    raw.send(b"\x00\x02\x01A").await;
    subscription(&mut xpub).await;
    assert_eq!(xpub.refuse("no"), Ok(RefuseOutcome::ClosedWithoutReason));
    assert_eq!(raw.rest().await, b"");
}

#[tokio::test]
async fn zmq_14_an_event_can_be_refused_later_and_in_manual_mode() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut first = Raw::connect(endpoint.as_str(), "SUB").await;
    first.send(b"\x04\x0b\x09SUBSCRIBEA").await;
    let (_, token) = subscription(&mut xpub).await;
    let mut second = Raw::connect(endpoint.as_str(), "SUB").await;
    second.send(b"\x04\x0b\x09SUBSCRIBEB").await;
    let (_, kept) = subscription(&mut xpub).await;
    xpub.apply_event(kept, "B").unwrap();
    xpub.refuse_event(token, "no").unwrap();
    assert_eq!(first.rest().await, b"\x04\x09\x05ERROR\x02no");
    assert_eq!(xpub.refuse_event(token, "no"), Err(RefuseError::NoPeer));
    xpub.send("B1").await.unwrap();
    assert_eq!(second.frame().await, (0, b"B1".to_vec()));
}

#[tokio::test]
async fn zmq_14_a_peer_that_does_not_read_is_ended_all_the_same() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x04\x0b\x09SUBSCRIBEA").await;
    subscription(&mut xpub).await;
    for _ in 0..64 {
        xpub.send(vec![b'A'; 1 << 20]).await.unwrap();
    }
    eventually(|| xpub.counters().sent > 0).await;
    xpub.refuse("too slow").unwrap();
    eventually(|| xpub.peers().is_empty()).await;
    assert!(xpub.counters().lost_on_refuse > 0);
    drop(raw);
}

/// A peer that comes back at once: from the third time on it is held, so that nobody spins.
#[tokio::test]
async fn zmq_14_loop_guard_holds_the_third_refusal_for_a_second() {
    let context = Context::new();
    let mut xpub = XPubSocket::new(&context).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut times = Vec::new();
    for _ in 0..3 {
        let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
        raw.send(b"\x04\x0b\x09SUBSCRIBEA").await;
        subscription(&mut xpub).await;
        let start = Instant::now();
        xpub.refuse("no").unwrap();
        assert_eq!(
            raw.frame().await,
            (4, b"\x05ERROR\x02no".to_vec()),
            "ERROR is sent without delay"
        );
        raw.rest().await;
        times.push(start.elapsed());
    }
    assert!(
        times[0] < Duration::from_millis(800) && times[1] < Duration::from_millis(800),
        "{times:?}"
    );
    assert!(times[2] >= Duration::from_secs(1), "{times:?}");
}

/// With hold-down the answer comes in the handshake, which ends the tries of libzmq.
#[tokio::test]
async fn zmq_14_hold_down_refuses_in_the_handshake() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.refuse_hold_down = Some(Duration::from_secs(60));
    options.refuse_hold_down_by_ip = true;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
    raw.send(b"\x04\x0b\x09SUBSCRIBEA").await;
    subscription(&mut xpub).await;
    xpub.refuse("go away").unwrap();
    raw.rest().await;
    let mut again = Raw::silent(endpoint.as_str()).await;
    again.send(&crate::support::GREETING).await;
    let answer = again.rest().await;
    assert_eq!(
        crate::support::text(&answer[64..]),
        "\\x04\\x0e\\x05ERROR\\x07go away"
    );
}

#[tokio::test]
async fn zmq_6_2_too_many_subscriptions_are_refused_not_ignored() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.max_subscriptions = 2;
    options.max_prefix_bytes = 4;
    for wire in [
        &b"\x04\x0b\x09SUBSCRIBEA\x04\x0b\x09SUBSCRIBEA\x04\x0b\x09SUBSCRIBEB\x04\x0b\x09SUBSCRIBEC"[..],
        b"\x04\x0f\x09SUBSCRIBEABCDE",
    ] {
        let xpub = XPubSocket::with_options(&context, options.clone()).unwrap();
        let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
        raw.send(wire).await;
        assert_eq!(raw.rest().await, b"\x04\x19\x05ERROR\x12subscription limit");
        assert_eq!((xpub.topics_count(), xpub.counters().refused), (0, 1));
    }
}
