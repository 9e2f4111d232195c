//! Bad input, by a peer that writes whatever it likes. Each case closes that peer and nobody else. [zmq 15]

use std::time::Duration;

use weida_zmq::{
    Context, EventKind, MonitorStream, PullSocket, RepSocket, ReqSocket, SocketOptions, SubSocket,
    XPubSocket,
};

use crate::support::{GREETING, Raw, event, eventually, ready, soon};

struct Bench {
    pull: PullSocket,
    endpoint: String,
    monitor: MonitorStream,
}

fn bench(context: &Context) -> Bench {
    let mut options = SocketOptions::default();
    options.handshake_ivl = Duration::from_millis(500);
    options.max_message_bytes = 1 << 20;
    options.max_frames = 16;
    let pull = PullSocket::with_options(context, options).unwrap();
    let monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap().to_string();
    Bench {
        pull,
        endpoint,
        monitor,
    }
}

/// A well-behaved peer still gets through.
async fn still_serves(bench: &Bench) {
    let mut good = Raw::connect(&bench.endpoint, "PUSH").await;
    good.send(b"\x00\x02ok").await;
    assert_eq!(soon(bench.pull.recv()).await.unwrap().first(), "ok");
}

#[tokio::test]
async fn zmq_15_handshakes_that_fail_with_a_protocol_event() {
    let context = Context::new();
    let greeting = |change: &dyn Fn(&mut [u8; 64])| {
        let mut octets = GREETING;
        change(&mut octets);
        octets.to_vec()
    };
    let with = |after: &[u8]| [&GREETING[..], after].concat();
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
        ("message first", with(b"\x00\x01x"), 0x1000_0001),
        ("unknown command", with(b"\x04\x03\x02HI"), 0x1000_0001),
        ("nameless command", with(b"\x04\x00"), 0x1000_0011),
        ("name length 0", with(b"\x04\x02\x00x"), 0x1000_0011),
        ("name beyond", with(b"\x04\x02\x09x"), 0x1000_0011),
        (
            "truncated property",
            with(b"\x04\x09\x05READY\x05ab"),
            0x1000_0016,
        ),
        (
            "value beyond",
            with(b"\x04\x0c\x05READY\x01a\0\0\0\x09"),
            0x1000_0016,
        ),
        (
            "property name 0",
            with(b"\x04\x0b\x05READY\0\0\0\0\0"),
            0x1000_0016,
        ),
        ("unknown type", with(&ready("BUS", b"")), 0x1000_0018),
        ("incompatible type", with(&ready("SUB", b"")), 0x1000_0018),
        (
            "type twice",
            with(&ready("PUSH", b"\x0bSocket-Type\0\0\0\x04PUSH")),
            0x1000_0018,
        ),
        (
            "huge command",
            with(b"\x06\x00\x00\x00\x00\x00\x02\x00\x00"),
            0x1000_0000,
        ),
        ("reserved flags", with(b"\x0c\x00"), 0x1000_0000),
        (
            "malformed ERROR",
            with(b"\x04\x08\x05ERROR\x09n"),
            0x1000_0015,
        ),
    ];
    for (case, octets, code) in cases {
        let mut bench = bench(&context);
        let mut raw = Raw::silent(&bench.endpoint).await;
        raw.send(&octets).await;
        raw.rest().await;
        let failed = event(&mut bench.monitor, EventKind::HandshakeFailedProtocol).await;
        assert_eq!(failed.value, code, "{case}: {}", failed.detail);
        assert!(bench.pull.peers().is_empty(), "{case}");
        still_serves(&bench).await;
    }
}

/// libzmq#1272, #4932: bytes of old or foreign peers are never delivered.
#[tokio::test]
async fn zmq_19_22_old_and_foreign_peers_are_never_heard() {
    let context = Context::new();
    let bench = bench(&context);
    for octets in [
        &b"\x01\x00\x06\x00hello"[..],
        b"\xff\0\0\0\0\0\0\0\x01\x7f\x01\x08\0\0\x00\x05hello",
        b"hello",
    ] {
        let mut raw = Raw::silent(&bench.endpoint).await;
        raw.send(octets).await;
        raw.rest().await;
    }
    assert!(bench.pull.try_recv().is_err());
    still_serves(&bench).await;
}

#[tokio::test]
async fn zmq_15_a_dribbled_greeting_ends_at_the_handshake_time() {
    let context = Context::new();
    let mut bench = bench(&context);
    let mut raw = Raw::silent(&bench.endpoint).await;
    let start = tokio::time::Instant::now();
    for octet in &GREETING[..8] {
        raw.send(&[*octet]).await;
        tokio::time::sleep(Duration::from_millis(20)).await; // slow on purpose
    }
    raw.rest().await;
    assert!(start.elapsed() >= Duration::from_millis(490));
    let failed = event(&mut bench.monitor, EventKind::HandshakeFailedNoDetail).await;
    assert_eq!(failed.detail, "timeout");
    still_serves(&bench).await;
}

#[tokio::test]
async fn zmq_15_traffic_that_closes_with_a_violation() {
    let context = Context::new();
    let cases: &[(&str, &[u8])] = &[
        ("reserved flag", b"\x08\x00"),
        ("command and more", b"\x05\x05\x04PONG"),
        ("top bit", b"\x02\x80\x00\x00\x00\x00\x00\x00\x00"),
        ("too large", b"\x02\x00\x00\x00\x00\x00\x10\x00\x01"),
        ("declared 2^46", b"\x02\x00\x00\x40\x00\x00\x00\x00\x00"),
        ("nameless command", b"\x04\x00"),
        ("name length 0", b"\x04\x02\x00x"),
        ("READY twice", b"\x04\x06\x05READY"),
        ("HELLO", b"\x04\x06\x05HELLO"),
        ("PING without TTL", b"\x04\x05\x04PING"),
        (
            "PING context of 17",
            b"\x04\x18\x04PING\0\0aaaaaaaaaaaaaaaaa",
        ),
        ("SUBSCRIBE to PULL", b"\x04\x0b\x09SUBSCRIBEA"),
        ("CANCEL to PULL", b"\x04\x08\x06CANCELA"),
    ];
    for (case, octets) in cases {
        let mut bench = bench(&context);
        let mut raw = Raw::connect(&bench.endpoint, "PUSH").await;
        raw.send(octets).await;
        assert!(raw.rest().await.is_empty(), "{case}: expected no reply");
        let event = event(&mut bench.monitor, EventKind::PeerViolation).await;
        assert!(event.peer.is_some(), "{case}");
        assert!(bench.pull.try_recv().is_err(), "{case}");
        still_serves(&bench).await;
    }
}

#[tokio::test]
async fn zmq_19_20_size_limits_are_exact() {
    let context = Context::new();
    let bench = bench(&context);
    let mut raw = Raw::connect(&bench.endpoint, "PUSH").await;
    let half = [&b"\x02\0\0\0\0\0\x08\0\0"[..], &vec![0; 1 << 19]].concat();
    let mut first = half.clone();
    first[0] = 0x03;
    raw.send(&first).await;
    raw.send(&half).await;
    assert_eq!(soon(bench.pull.recv()).await.unwrap().size_bytes(), 1 << 20);
    raw.send(&first).await;
    raw.send(&first).await;
    raw.send(b"\x00\x01x").await;
    assert!(raw.rest().await.is_empty());
    assert!(bench.pull.try_recv().is_err());
    let mut raw = Raw::connect(&bench.endpoint, "PUSH").await;
    raw.send(&b"\x01\x00".repeat(16)).await;
    raw.send(b"\x00\x00").await;
    assert!(raw.rest().await.is_empty(), "17 frames");
    still_serves(&bench).await;
}

#[tokio::test]
async fn zmq_15_unknown_commands_and_unsolicited_pongs_are_ignored() {
    let context = Context::new();
    let bench = bench(&context);
    let mut raw = Raw::connect(&bench.endpoint, "PUSH").await;
    raw.send(b"\x04\x03\x02HI\x04\x05\x04PONG\x04\x08\x04PONGabc\x00\x01x")
        .await;
    assert_eq!(soon(bench.pull.recv()).await.unwrap().first(), "x");
    assert_eq!(bench.pull.counters().unknown_commands, 1);
}

#[tokio::test]
async fn zmq_15_a_partial_message_dies_with_its_connection() {
    let context = Context::new();
    let mut bench = bench(&context);
    let mut raw = Raw::connect(&bench.endpoint, "PUSH").await;
    raw.send(b"\x01\x01a\x00\x05b").await;
    drop(raw);
    event(&mut bench.monitor, EventKind::Disconnected).await;
    assert!(bench.pull.try_recv().is_err());
    still_serves(&bench).await;
}

#[tokio::test]
async fn zmq_15_a_ping_flood_is_answered_one_by_one() {
    let context = Context::new();
    let bench = bench(&context);
    let mut raw = Raw::connect(&bench.endpoint, "PUSH").await;
    for number in 0..500u16 {
        let mut ping = b"\x04\x09\x04PING\0\0".to_vec();
        ping.extend(number.to_be_bytes());
        raw.send(&ping).await;
    }
    for number in 0..500u16 {
        let (_, body) = raw.frame().await;
        assert_eq!(body, [&b"\x04PONG"[..], &number.to_be_bytes()].concat());
    }
}

#[tokio::test]
async fn zmq_2_5_both_forms_of_subscription_are_taken_whatever_was_announced() {
    let context = Context::new();
    for minor in [0, 1] {
        for wire in [&b"\x00\x02\x01A"[..], b"\x04\x0b\x09SUBSCRIBEA"] {
            let xpub = XPubSocket::new(&context).unwrap();
            let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
            let mut raw = Raw::connect_with(endpoint.as_str(), "SUB", b"", minor).await;
            raw.send(wire).await;
            soon(xpub.wait_for_subscribers(b"A", 1)).await.unwrap();
            xpub.send("A1").await.unwrap();
            assert_eq!(raw.frame().await, (0, b"A1".to_vec()));
        }
    }
}

#[tokio::test]
async fn zmq_2_5_we_subscribe_in_the_form_of_the_peer() {
    let context = Context::new();
    for (minor, wire) in [(0, (0u8, &b"\x01A"[..])), (1, (4, b"\x09SUBSCRIBEA"))] {
        let sub = SubSocket::new(&context).unwrap();
        sub.subscribe("A").unwrap();
        let endpoint = sub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = Raw::connect_with(endpoint.as_str(), "PUB", b"", minor).await;
        let (flags, body) = raw.frame().await;
        assert_eq!((flags, &body[..]), wire);
    }
}

#[tokio::test]
async fn zmq_6_2_a_set_of_subscriptions_ends_with_one_cancel_and_a_count_with_two() {
    let context = Context::new();
    for (model, left) in [
        (weida_zmq::SubscriptionModel::Set, 0),
        (weida_zmq::SubscriptionModel::Counted, 1),
    ] {
        let mut options = SocketOptions::default();
        options.subscription_model = model;
        let xpub = XPubSocket::with_options(&context, options).unwrap();
        let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
        raw.send(b"\x04\x0b\x09SUBSCRIBEA\x04\x0b\x09SUBSCRIBEA\x04\x08\x06CANCELA\x04\x0b\x09SUBSCRIBEZ").await;
        soon(xpub.wait_for_subscribers(b"Z", 1)).await.unwrap();
        assert_eq!(xpub.topics_count(), 1 + left);
        raw.send(b"\x04\x09\x06CANCELNO\x04\x09\x06CANCELZZ").await;
        raw.send(b"\x04\x08\x06CANCELZ").await;
        eventually(|| xpub.topics_count() == left).await;
        assert_eq!(xpub.counters().unknown_cancels, 2);
    }
}

#[tokio::test]
async fn zmq_7_rep_drops_what_has_no_delimiter_and_keeps_the_peer() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "DEALER").await;
    // The second is a probe: an envelope without a request.
    raw.send(b"\x00\x01x\x00\x00\x01\x01e\x01\x00\x01\x01b\x00\x00")
        .await;
    let request = soon(rep.recv()).await.unwrap();
    assert_eq!(request.frames(), ["b", ""]);
    assert_eq!(rep.counters().dropped_malformed, 2);
    rep.send("r").await.unwrap();
    assert_eq!(raw.frame().await, (1, b"e".to_vec()));
    assert_eq!(raw.frame().await, (1, Vec::new()));
    assert_eq!(raw.frame().await, (0, b"r".to_vec()));
}

#[tokio::test]
async fn zmq_7_req_closes_a_peer_whose_reply_has_no_delimiter() {
    let context = Context::new();
    let mut req = ReqSocket::new(&context).unwrap();
    let mut monitor = req.monitor(u32::MAX);
    let endpoint = req.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "ROUTER").await;
    soon(req.send("q")).await.unwrap();
    raw.frame().await;
    raw.frame().await;
    raw.send(b"\x00\x01x").await;
    assert!(raw.rest().await.is_empty());
    event(&mut monitor, EventKind::PeerViolation).await;
}

#[tokio::test]
async fn zmq_15_idle_handshakes_are_limited_per_address() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.max_handshakes_per_address = 2;
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap().to_string();
    let first = Raw::silent(&endpoint).await;
    let second = Raw::silent(&endpoint).await;
    let mut third = Raw::silent(&endpoint).await;
    assert!(third.rest().await.is_empty());
    assert_eq!(
        event(&mut monitor, EventKind::AcceptFailed).await.detail,
        "too many handshakes"
    );
    drop(first);
    drop(second);
    soon(async {
        loop {
            let mut raw = Raw::silent(&endpoint).await;
            raw.send(&[&GREETING[..], &ready("PUSH", b"")].concat())
                .await;
            if raw.rest_or_served().await {
                return;
            }
        }
    })
    .await;
}

/// libzmq#2601, #1566: what a crashed subscriber asked a manual publisher for does not stay behind.
#[tokio::test]
async fn zmq_19_13_manual_subscriptions_go_with_their_peer() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.xpub_manual = true;
    options.max_subscriptions = 2;
    let mut xpub = XPubSocket::with_options(&context, options).unwrap();
    let endpoint = xpub.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "SUB").await;
    // More than two in a row, never more than two at a time.
    for name in [b'A', b'B', b'C'] {
        raw.send(&[&b"\x04\x0b\x09SUBSCRIBE"[..], &[name]].concat())
            .await;
        let event = soon(xpub.recv()).await.unwrap();
        let weida_zmq::XPubEvent::Subscribe { prefix, token, .. } = event else {
            panic!("{event:?}");
        };
        // Another prefix than the one asked for.
        xpub.apply_event(token, [&prefix[..], b"!"].concat())
            .unwrap();
        if name != b'C' {
            raw.send(&[&b"\x04\x08\x06CANCEL"[..], &[name]].concat())
                .await;
            soon(xpub.recv()).await.unwrap();
        }
    }
    assert_eq!(
        xpub.topics_count(),
        3,
        "manual subscriptions are not removed automatically"
    );
    raw.stream.set_zero_linger().unwrap();
    drop(raw);
    let event = soon(xpub.recv()).await.unwrap();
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
