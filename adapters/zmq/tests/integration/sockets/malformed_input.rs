//! Malformed input from a raw TCP peer. It closes that connection and affects no other.

use std::time::Duration;

use weida_testkit::{SteppedClock, wait_until};
use weida_zmq::{
    Context, EventKind, MonitorStream, PullSocket, RepSocket, ReqSocket, SocketOptions, SubSocket,
    XPubSocket,
};

use crate::sockets::support::{GREETING, RawPeer, ready_command, wait_for_event, with_timeout};

struct Fixture {
    pull: PullSocket,
    endpoint: String,
    monitor: MonitorStream,
}

fn new_fixture(context: &Context) -> Fixture {
    let mut options = SocketOptions::default();
    // Only the input may close the connection.
    options.handshake_ivl = Duration::from_secs(3600);
    fixture_with(context, options)
}

fn fixture_with(context: &Context, mut options: SocketOptions) -> Fixture {
    options.max_message_bytes = 1 << 20;
    options.max_frames = 16;
    let pull = PullSocket::with_options(context, options).unwrap();
    let monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap().to_string();
    Fixture {
        pull,
        endpoint,
        monitor,
    }
}

/// Asserts that a well-behaved peer is still served.
async fn assert_still_serves(fixture: &Fixture) {
    let mut good = RawPeer::connect(&fixture.endpoint, "PUSH").await;
    good.send(b"\x00\x02ok").await;
    assert_eq!(
        with_timeout(fixture.pull.recv()).await.unwrap().first(),
        "ok"
    );
}

#[tokio::test]
async fn invalid_handshakes_raise_a_protocol_event() {
    let context = Context::new();
    let greeting = |change: &dyn Fn(&mut [u8; 64])| {
        let mut bytes = GREETING;
        change(&mut bytes);
        bytes.to_vec()
    };
    let after_greeting = |after: &[u8]| [&GREETING[..], after].concat();
    let cases: Vec<(&str, Vec<u8>, u32)> = vec![
        ("http", b"GET / HTTP/1.1\r\n\r\n".to_vec(), 0x1000_0000),
        ("tls hello", b"\x16\x03\x01\x02\x00".to_vec(), 0x1000_0000),
        ("zmtp 1", b"\x01\x00".to_vec(), 0x1000_0000),
        ("octet 9", greeting(&|g| g[9] = 0x3F), 0x1000_0000),
        ("version 2", greeting(&|g| g[10] = 1), 0x1000_0000),
        ("mechanism", greeting(&|g| g[12] = b'X'), 0x1100_0002),
        (
            "lower case",
            greeting(&|g| g[12..16].copy_from_slice(b"null")),
            0x1100_0002,
        ),
        ("junk after NUL", greeting(&|g| g[20] = b'x'), 0x1100_0002),
        ("message first", after_greeting(b"\x00\x01x"), 0x1000_0001),
        (
            "unknown command",
            after_greeting(b"\x04\x03\x02HI"),
            0x1000_0001,
        ),
        ("nameless command", after_greeting(b"\x04\x00"), 0x1000_0011),
        (
            "name length 0",
            after_greeting(b"\x04\x02\x00x"),
            0x1000_0011,
        ),
        (
            "name length exceeds the frame",
            after_greeting(b"\x04\x02\x09x"),
            0x1000_0011,
        ),
        (
            "truncated property",
            after_greeting(b"\x04\x09\x05READY\x05ab"),
            0x1000_0016,
        ),
        (
            "value length exceeds the frame",
            after_greeting(b"\x04\x0c\x05READY\x01a\0\0\0\x09"),
            0x1000_0016,
        ),
        (
            "property name of length 0",
            after_greeting(b"\x04\x0b\x05READY\0\0\0\0\0"),
            0x1000_0016,
        ),
        (
            "unknown type",
            after_greeting(&ready_command("BUS", b"")),
            0x1000_0018,
        ),
        (
            "incompatible type",
            after_greeting(&ready_command("SUB", b"")),
            0x1000_0018,
        ),
        (
            "duplicate socket type",
            after_greeting(&ready_command("PUSH", b"\x0bSocket-Type\0\0\0\x04PUSH")),
            0x1000_0018,
        ),
        (
            "huge command",
            after_greeting(b"\x06\x00\x00\x00\x00\x00\x02\x00\x00"),
            0x1000_0000,
        ),
        ("reserved flags", after_greeting(b"\x0c\x00"), 0x1000_0000),
        (
            "malformed ERROR",
            after_greeting(b"\x04\x08\x05ERROR\x09n"),
            0x1000_0015,
        ),
    ];
    for (case, bytes, code) in cases {
        let mut fixture = new_fixture(&context);
        let mut raw = RawPeer::connect_tcp(&fixture.endpoint).await;
        raw.send(&bytes).await;
        raw.read_to_end().await;
        let failed =
            wait_for_event(&mut fixture.monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
        assert_eq!(failed.value, code, "{case}: {}", failed.detail);
        assert!(fixture.pull.peers().is_empty(), "{case}");
        assert_still_serves(&fixture).await;
    }
}

/// Regression test for zeromq/libzmq#1272 and #4932.
#[tokio::test]
async fn non_zmtp_3_input_is_never_delivered() {
    let context = Context::new();
    let fixture = new_fixture(&context);
    for bytes in [
        &b"\x01\x00\x06\x00hello"[..],
        b"\xff\0\0\0\0\0\0\0\x01\x7f\x01\x08\0\0\x00\x05hello",
        b"hello",
    ] {
        let mut raw = RawPeer::connect_tcp(&fixture.endpoint).await;
        raw.send(bytes).await;
        raw.read_to_end().await;
    }
    assert!(fixture.pull.try_recv().is_err());
    assert_still_serves(&fixture).await;
}

#[tokio::test]
async fn slow_greeting_hits_the_handshake_timeout() {
    let _clock = SteppedClock::start();
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.handshake_ivl = Duration::from_secs(1);
    let mut fixture = fixture_with(&context, options);
    let start = tokio::time::Instant::now();
    let mut raw = RawPeer::connect_tcp(&fixture.endpoint).await;
    for byte in &GREETING[..8] {
        raw.send(&[*byte]).await;
        tokio::time::sleep(Duration::from_millis(20)).await; // slow on purpose
    }
    raw.read_to_end().await;
    assert_eq!(start.elapsed().as_secs(), 1);
    let failed = wait_for_event(&mut fixture.monitor, EventKind::HANDSHAKE_FAILED_NO_DETAIL).await;
    assert_eq!(failed.detail, "timeout");
    assert_still_serves(&fixture).await;
}

#[tokio::test]
async fn invalid_traffic_closes_the_connection() {
    let context = Context::new();
    let cases: &[(&str, &[u8])] = &[
        ("reserved flag", b"\x08\x00"),
        ("command and more", b"\x05\x05\x04PONG"),
        (
            "size with the top bit set",
            b"\x02\x80\x00\x00\x00\x00\x00\x00\x00",
        ),
        ("too large", b"\x02\x00\x00\x00\x00\x00\x10\x00\x01"),
        ("declared 2^46", b"\x02\x00\x00\x40\x00\x00\x00\x00\x00"),
        ("nameless command", b"\x04\x00"),
        ("name length 0", b"\x04\x02\x00x"),
        ("READY twice", b"\x04\x06\x05READY"),
        ("HELLO", b"\x04\x06\x05HELLO"),
        ("PING without TTL", b"\x04\x05\x04PING"),
        (
            "PING context of 17 bytes",
            b"\x04\x18\x04PING\0\0aaaaaaaaaaaaaaaaa",
        ),
        ("SUBSCRIBE to PULL", b"\x04\x0b\x09SUBSCRIBEA"),
        ("CANCEL to PULL", b"\x04\x08\x06CANCELA"),
    ];
    for (case, bytes) in cases {
        let mut fixture = new_fixture(&context);
        let mut raw = RawPeer::connect(&fixture.endpoint, "PUSH").await;
        raw.send(bytes).await;
        assert!(
            raw.read_to_end().await.is_empty(),
            "{case}: expected no reply"
        );
        let event = wait_for_event(&mut fixture.monitor, EventKind::PEER_VIOLATION).await;
        assert!(event.peer.is_some(), "{case}");
        assert!(fixture.pull.try_recv().is_err(), "{case}");
        assert_still_serves(&fixture).await;
    }
}

#[tokio::test]
async fn size_limits_are_exact() {
    let context = Context::new();
    let fixture = new_fixture(&context);
    let mut raw = RawPeer::connect(&fixture.endpoint, "PUSH").await;
    let half = [&b"\x02\0\0\0\0\0\x08\0\0"[..], &vec![0; 1 << 19]].concat();
    let mut first = half.clone();
    first[0] = 0x03;
    raw.send(&first).await;
    raw.send(&half).await;
    assert_eq!(
        with_timeout(fixture.pull.recv())
            .await
            .unwrap()
            .size_bytes(),
        1 << 20
    );
    raw.send(&first).await;
    raw.send(&first).await;
    raw.send(b"\x00\x01x").await;
    assert!(raw.read_to_end().await.is_empty());
    assert!(fixture.pull.try_recv().is_err());
    let mut raw = RawPeer::connect(&fixture.endpoint, "PUSH").await;
    raw.send(&b"\x01\x00".repeat(16)).await;
    raw.send(b"\x00\x00").await;
    assert!(raw.read_to_end().await.is_empty(), "17 frames");
    assert_still_serves(&fixture).await;
}

#[tokio::test]
async fn unknown_commands_and_unsolicited_pongs_are_ignored() {
    let context = Context::new();
    let fixture = new_fixture(&context);
    let mut raw = RawPeer::connect(&fixture.endpoint, "PUSH").await;
    raw.send(b"\x04\x03\x02HI\x04\x05\x04PONG\x04\x08\x04PONGabc\x00\x01x")
        .await;
    assert_eq!(
        with_timeout(fixture.pull.recv()).await.unwrap().first(),
        "x"
    );
    assert_eq!(fixture.pull.counters().unknown_commands, 1);
}

#[tokio::test]
async fn partial_message_is_discarded_on_disconnect() {
    let context = Context::new();
    let mut fixture = new_fixture(&context);
    let mut raw = RawPeer::connect(&fixture.endpoint, "PUSH").await;
    raw.send(b"\x01\x01a\x00\x05b").await;
    drop(raw);
    wait_for_event(&mut fixture.monitor, EventKind::DISCONNECTED).await;
    assert!(fixture.pull.try_recv().is_err());
    assert_still_serves(&fixture).await;
}

#[tokio::test]
async fn every_ping_of_a_flood_gets_a_pong() {
    let context = Context::new();
    let fixture = new_fixture(&context);
    let mut raw = RawPeer::connect(&fixture.endpoint, "PUSH").await;
    for number in 0..500u16 {
        let mut ping = b"\x04\x09\x04PING\0\0".to_vec();
        ping.extend(number.to_be_bytes());
        raw.send(&ping).await;
    }
    for number in 0..500u16 {
        let (_, body) = raw.read_frame().await;
        assert_eq!(body, [&b"\x04PONG"[..], &number.to_be_bytes()].concat());
    }
}

#[tokio::test]
async fn both_subscription_forms_are_accepted() {
    let context = Context::new();
    for minor in [0, 1] {
        for wire in [&b"\x00\x02\x01A"[..], b"\x04\x0b\x09SUBSCRIBEA"] {
            let xpub = XPubSocket::new(&context).unwrap();
            let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
            let mut raw = RawPeer::connect_with(endpoint.as_str(), "SUB", b"", minor).await;
            raw.send(wire).await;
            with_timeout(xpub.wait_for_subscribers(b"A", 1))
                .await
                .unwrap();
            xpub.send("A1").await.unwrap();
            assert_eq!(raw.read_frame().await, (0, b"A1".to_vec()));
        }
    }
}

#[tokio::test]
async fn subscription_form_follows_the_peer_version() {
    let context = Context::new();
    for (minor, wire) in [(0, (0u8, &b"\x01A"[..])), (1, (4, b"\x09SUBSCRIBEA"))] {
        let sub = SubSocket::new(&context).unwrap();
        sub.subscribe("A").unwrap();
        let endpoint = sub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = RawPeer::connect_with(endpoint.as_str(), "PUB", b"", minor).await;
        let (flags, body) = raw.read_frame().await;
        assert_eq!((flags, &body[..]), wire);
    }
}

#[tokio::test]
async fn subscription_model_selects_set_or_counted_cancels() {
    let context = Context::new();
    for (model, remaining) in [
        (weida_zmq::SubscriptionModel::Set, 0),
        (weida_zmq::SubscriptionModel::Counted, 1),
    ] {
        let mut options = SocketOptions::default();
        options.subscription_model = model;
        let xpub = XPubSocket::with_options(&context, options).unwrap();
        let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
        raw.send(b"\x04\x0b\x09SUBSCRIBEA\x04\x0b\x09SUBSCRIBEA")
            .await;
        raw.send(b"\x04\x08\x06CANCELA\x04\x0b\x09SUBSCRIBEZ").await;
        with_timeout(xpub.wait_for_subscribers(b"Z", 1))
            .await
            .unwrap();
        assert_eq!(xpub.topics_count(), 1 + remaining);
        raw.send(b"\x04\x09\x06CANCELNO\x04\x09\x06CANCELZZ").await;
        raw.send(b"\x04\x08\x06CANCELZ").await;
        wait_until(|| xpub.topics_count() == remaining).await;
        assert_eq!(xpub.counters().unknown_cancels, 2);
    }
}

#[tokio::test]
async fn rep_drops_requests_without_a_delimiter() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "DEALER").await;
    // The second is a probe: an envelope without a request.
    raw.send(b"\x00\x01x\x00\x00\x01\x01e\x01\x00\x01\x01b\x00\x00")
        .await;
    let request = with_timeout(rep.recv()).await.unwrap();
    assert_eq!(request.frames(), ["b", ""]);
    assert_eq!(rep.counters().dropped_malformed, 2);
    rep.send("r").await.unwrap();
    assert_eq!(raw.read_frame().await, (1, b"e".to_vec()));
    assert_eq!(raw.read_frame().await, (1, Vec::new()));
    assert_eq!(raw.read_frame().await, (0, b"r".to_vec()));
}

#[tokio::test]
async fn req_closes_a_peer_whose_reply_has_no_delimiter() {
    let context = Context::new();
    let mut req = ReqSocket::new(&context).unwrap();
    let mut monitor = req.monitor(EventKind::all());
    let endpoint = req.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "ROUTER").await;
    with_timeout(req.send("q")).await.unwrap();
    raw.read_frame().await;
    raw.read_frame().await;
    raw.send(b"\x00\x01x").await;
    assert!(raw.read_to_end().await.is_empty());
    wait_for_event(&mut monitor, EventKind::PEER_VIOLATION).await;
}

#[tokio::test]
async fn idle_handshakes_are_limited_per_address() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.max_handshakes_per_address = 2;
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap().to_string();
    let first = RawPeer::connect_tcp(&endpoint).await;
    let second = RawPeer::connect_tcp(&endpoint).await;
    let mut third = RawPeer::connect_tcp(&endpoint).await;
    assert!(third.read_to_end().await.is_empty());
    assert_eq!(
        wait_for_event(&mut monitor, EventKind::ACCEPT_FAILED)
            .await
            .detail,
        "too many handshakes"
    );
    drop(first);
    drop(second);
    with_timeout(async {
        loop {
            let mut raw = RawPeer::connect_tcp(&endpoint).await;
            raw.send(&[&GREETING[..], &ready_command("PUSH", b"")].concat())
                .await;
            if raw.receives_greeting().await {
                return;
            }
        }
    })
    .await;
}

/// Regression test for zeromq/libzmq#1566 and #2601.
#[tokio::test]
async fn manual_subscriptions_end_with_their_peer() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual = true;
    options.max_subscriptions = 2;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "SUB").await;
    // Three subscriptions in total, but never more than the limit of two at once.
    for name in [b'A', b'B', b'C'] {
        raw.send(&[&b"\x04\x0b\x09SUBSCRIBE"[..], &[name]].concat())
            .await;
        let event = with_timeout(xpub.recv()).await.unwrap();
        let weida_zmq::XPubEvent::Subscribe { prefix, token, .. } = event else {
            panic!("{event:?}");
        };
        // Apply a different prefix than the requested one.
        xpub.apply_event(token, [&prefix[..], b"!"].concat())
            .unwrap();
        if name != b'C' {
            raw.send(&[&b"\x04\x08\x06CANCEL"[..], &[name]].concat())
                .await;
            with_timeout(xpub.recv()).await.unwrap();
        }
    }
    assert_eq!(
        xpub.topics_count(),
        3,
        "manual subscriptions are not removed automatically"
    );
    raw.stream.set_zero_linger().unwrap();
    drop(raw);
    let event = with_timeout(xpub.recv()).await.unwrap();
    assert!(
        matches!(&event, weida_zmq::XPubEvent::Unsubscribe { prefix, .. } if prefix == "C"),
        "{event:?}"
    );
    assert!(
        xpub.try_recv().is_err(),
        "only the uncancelled subscription raises an event"
    );
    assert_eq!(xpub.topics_count(), 0);
}
