//! Invalid input that depends on the security mechanism or the socket type. See `malformed_input`
//! for the general cases.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use weida_testkit::wait_until;
use weida_zmq::zmtp::curve::{CurveEncryptor, CurveRandom};
use weida_zmq::zmtp::{Established, Handshake, LocalPeer, Mechanism, Progress, SocketType};
use weida_zmq::{
    Context, CurveAuth, EventKind, PlainAuth, PubSocket, PullSocket, PushSocket, RepSocket,
    RouterSocket, Security, SocketOptions, SubSocket, curve_keypair,
};

use crate::sockets::support::{GREETING, RawPeer, ready_command, wait_for_event, with_timeout};

fn greeting(mechanism: &[u8], as_server: u8) -> [u8; 64] {
    let mut bytes = GREETING;
    bytes[12..17].fill(0);
    bytes[12..12 + mechanism.len()].copy_from_slice(mechanism);
    bytes[32] = as_server;
    bytes
}

#[tokio::test]
async fn greeting_padding_and_later_versions_are_accepted() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    for change in [
        &(|g: &mut [u8; 64]| g[1..9].fill(0xAB)) as &dyn Fn(&mut [u8; 64]),
        &|g| g[33..].fill(0xCD),
        &|g| g[10..12].copy_from_slice(&[9, 7]),
        &|g| g[32] = 1,
    ] {
        let mut bytes = GREETING;
        change(&mut bytes);
        let mut raw = RawPeer::connect_tcp(endpoint.as_str()).await;
        raw.send(&[&bytes[..], &ready_command("PUSH", b"")].concat())
            .await;
        raw.read_handshake().await;
        raw.send(b"\x00\x02ok").await;
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "ok");
    }
}

#[tokio::test]
async fn invalid_plain_handshakes_are_rejected() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.security = Security::PlainServer(PlainAuth::Users(BTreeMap::new()));
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    for (as_server, command, code) in [
        (1, &b""[..], 0x1000_0000),
        (0, b"\x04\x09\x05HELLO\x09ab", 0x1000_0013),
        (0, b"\x04\x0c\x05HELLO\x01a\x01b\x00\x00", 0x1000_0013),
        (0, b"\x04\x06\x05READY", 0x1000_0001),
    ] {
        let mut raw = RawPeer::connect_tcp(endpoint.as_str()).await;
        raw.send(&[&greeting(b"PLAIN", as_server)[..], command].concat())
            .await;
        raw.read_to_end().await;
        let failed = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
        assert_eq!(failed.value, code, "{}", failed.detail);
    }
}

#[tokio::test]
async fn metadata_is_limited() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut body = b"\x05READY\x0bSocket-Type\0\0\0\x04PUSH".to_vec();
    body.extend(b"\x01a\0\0\0\0".repeat(64));
    let mut frame = b"\x06\0\0\0\0\0\0".to_vec();
    frame.extend(u16::try_from(body.len()).unwrap().to_be_bytes());
    frame.extend(body);
    let mut raw = RawPeer::connect_tcp(endpoint.as_str()).await;
    raw.send(&[&GREETING[..], &frame].concat()).await;
    raw.read_to_end().await;
    let failed = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
    assert_eq!(
        (failed.value, &failed.detail[..]),
        (0x1000_0018, "invalid metadata: more than 64 properties")
    );
}

#[tokio::test]
async fn router_rejects_reserved_and_oversized_routing_ids() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let mut monitor = router.monitor(EventKind::all());
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let long = [&b"\x08Identity\0\0\x01\0"[..], &[b'x'; 256]].concat();
    let mut body = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER".to_vec();
    body.extend(long);
    let mut too_long = b"\x06\0\0\0\0\0\0".to_vec();
    too_long.extend(u16::try_from(body.len()).unwrap().to_be_bytes());
    too_long.extend(body);
    for frame in [
        ready_command("DEALER", b"\x08Identity\0\0\0\x02\0a"),
        too_long,
    ] {
        let mut raw = RawPeer::connect_tcp(endpoint.as_str()).await;
        raw.send(&[&GREETING[..], &frame].concat()).await;
        raw.read_to_end().await;
        let failed = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
        assert_eq!(failed.value, 0x1000_0018, "{}", failed.detail);
    }
    assert!(router.peers().is_empty());
}

#[tokio::test]
async fn too_many_unknown_commands_close_the_connection() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    raw.send(&b"\x04\x03\x02HI".repeat(1000)).await;
    raw.send(b"\x00\x01x").await;
    assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "x");
    raw.send(b"\x04\x03\x02HI").await;
    assert!(raw.read_to_end().await.is_empty());
    wait_for_event(&mut monitor, EventKind::PEER_VIOLATION).await;
}

#[tokio::test]
async fn error_reason_is_escaped() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "PUSH").await;
    raw.send(b"\x04\x0b\x05ERROR\x04a\x1b\n\xff").await;
    raw.read_to_end().await;
    let error = wait_for_event(&mut monitor, EventKind::PEER_ERROR).await;
    assert_eq!(error.detail, "a\\x1b\\n\\xff");
}

#[tokio::test]
async fn unexpected_messages_are_dropped_and_counted() {
    let context = Context::new();
    macro_rules! assert_dropped {
        ($socket:ident from $peer:literal) => {
            let socket = $socket::new(&context).unwrap();
            let endpoint = socket.bind("tcp://127.0.0.1:*").unwrap();
            let mut raw = RawPeer::connect(endpoint.as_str(), $peer).await;
            raw.send(b"\x00\x01x\x01\x01y\x00\x01z").await;
            wait_until(|| socket.counters().dropped_unwanted == 2).await;
            assert_eq!(socket.peers().len(), 1, "{}", $peer);
        };
    }
    assert_dropped!(PubSocket from "SUB");
    assert_dropped!(PushSocket from "PULL");
    assert_dropped!(SubSocket from "PUB");
}

#[tokio::test]
async fn oversized_request_envelope_closes_the_connection() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let mut monitor = rep.monitor(EventKind::all());
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = RawPeer::connect(endpoint.as_str(), "DEALER").await;
    raw.send(&[&b"\x01\x01e".repeat(16)[..], b"\x01\x00\x00\x01q"].concat())
        .await;
    assert_eq!(with_timeout(rep.recv()).await.unwrap().first(), "q");
    rep.send("a").await.unwrap();
    for _ in 0..18 {
        raw.read_frame().await;
    }
    raw.send(&[&b"\x01\x01e".repeat(17)[..], b"\x01\x00\x00\x01q"].concat())
        .await;
    assert!(raw.read_to_end().await.is_empty());
    wait_for_event(&mut monitor, EventKind::PEER_VIOLATION).await;
}

/// Completes a CURVE handshake, and returns the raw connection and its ciphers.
async fn curve_peer(endpoint: &str, mechanism: Mechanism) -> (RawPeer, Box<Established>) {
    let mut raw = RawPeer::connect_tcp(endpoint).await;
    let mut handshake = Handshake::new(LocalPeer::new(SocketType::Push), mechanism);
    let mut buffer = BytesMut::new();
    let established = with_timeout(async {
        loop {
            let progress = handshake.advance(&mut buffer).unwrap();
            raw.send(&handshake.take_output()).await;
            match progress {
                Progress::Done(established) => return established,
                Progress::NeedMore => {
                    let read = tokio::io::AsyncReadExt::read_buf(&mut raw.stream, &mut buffer);
                    assert_ne!(read.await.unwrap(), 0, "closed in the handshake");
                }
                other => panic!("{other:?}"),
            }
        }
    })
    .await;
    (raw, established)
}

#[tokio::test]
async fn invalid_curve_traffic_closes_the_connection() {
    let context = Context::new();
    let (server_secret, server) = curve_keypair();
    let (secret, public) = curve_keypair();
    let mut options = SocketOptions::default();
    options.security = Security::CurveServer {
        secret: server_secret,
        auth: CurveAuth::Keys([public].into()),
    };
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let encrypt = |encryptor: &mut CurveEncryptor, bits: u8, body: &[u8]| {
        let mut out = BytesMut::new();
        encryptor.encrypt(bits, body, &mut out).unwrap();
        let size = u8::try_from(out.len()).unwrap();
        Bytes::from([&[0, size][..], &out].concat())
    };
    for (case, code) in [
        ("clear text", 0x1000_0001),
        ("replayed", 0x1000_0002),
        ("altered", 0x1100_0001),
        ("reserved flags", 0x1000_0012),
        ("cut short", 0x1000_0012),
    ] {
        let mechanism = Mechanism::CurveClient {
            secret: secret.clone(),
            server,
            random: CurveRandom::generate(&mut rand::rng()),
        };
        let (mut raw, mut established) = curve_peer(endpoint.as_str(), mechanism).await;
        let encryptor = established.encryptor.as_mut().unwrap();
        let good = encrypt(encryptor, 0, b"ok");
        raw.send(&good).await;
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "ok");
        let bad = match case {
            "clear text" => Bytes::from_static(b"\x00\x02no"),
            "replayed" => good,
            "altered" => {
                let mut bytes = encrypt(encryptor, 0, b"no").to_vec();
                *bytes.last_mut().unwrap() ^= 1;
                bytes.into()
            }
            "reserved flags" => encrypt(encryptor, 4, b"no"),
            _ => Bytes::from_static(b"\x00\x10\x07MESSAGE12345678"),
        };
        raw.send(&bad).await;
        raw.read_to_end().await;
        let violation = wait_for_event(&mut monitor, EventKind::PEER_VIOLATION).await;
        assert_eq!(violation.value, code, "{case}: {}", violation.detail);
        assert!(pull.try_recv().is_err(), "{case}");
    }
}

#[tokio::test]
async fn invalid_curve_hello_is_closed_without_a_reply() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.security = Security::CurveServer {
        secret: curve_keypair().0,
        auth: CurveAuth::Any,
    };
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let hello = |size: usize, version: u8| {
        let mut body = b"\x05HELLO".to_vec();
        body.extend([version, 0]);
        body.resize(size, 0);
        [&[4, u8::try_from(size).unwrap()][..], &body].concat()
    };
    for (bytes, code) in [
        (hello(199, 1), 0x1000_0013),
        (hello(200, 2), 0x1000_0013),
        (hello(200, 1), 0x1100_0001),
    ] {
        let mut raw = RawPeer::connect_tcp(endpoint.as_str()).await;
        raw.send(&[&greeting(b"CURVE", 0)[..], &bytes].concat())
            .await;
        assert_eq!(
            raw.read_to_end().await.len(),
            64,
            "only the greeting is sent"
        );
        let failed = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
        assert_eq!(failed.value, code, "{}", failed.detail);
    }
}

#[tokio::test]
async fn malformed_zap_reply_rejects_the_peer() {
    let context = Context::new();
    let mut handler = RepSocket::new(&context).unwrap();
    handler.bind(weida_zmq::ZAP_ENDPOINT).unwrap();
    let replying = async {
        loop {
            handler.recv().await.unwrap();
            handler.send("yes").await.unwrap();
        }
    };
    let mut options = SocketOptions::default();
    options.zap_domain = "d".to_owned();
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(EventKind::all());
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let scenario = async {
        let mut raw = RawPeer::connect_tcp(endpoint.as_str()).await;
        raw.send(&[&GREETING[..], &ready_command("PUSH", b"")].concat())
            .await;
        raw.read_to_end().await;
        wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await
    };
    let failed = tokio::select! {
        failed = scenario => failed,
        never = replying => never,
    };
    assert_eq!(failed.value, 0x2000_0001);
}

#[tokio::test]
async fn missing_socket_type_is_accepted_unless_required() {
    let context = Context::new();
    for strict in [false, true] {
        let mut options = SocketOptions::default();
        options.require_socket_type = strict;
        let pull = PullSocket::with_options(&context, options).unwrap();
        let mut monitor = pull.monitor(EventKind::all());
        let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = RawPeer::connect_tcp(endpoint.as_str()).await;
        raw.send(&[&GREETING[..], b"\x04\x06\x05READY"].concat())
            .await;
        if strict {
            let failed = wait_for_event(&mut monitor, EventKind::HANDSHAKE_FAILED_PROTOCOL).await;
            assert_eq!(failed.value, 0x1000_0018, "{}", failed.detail);
            continue;
        }
        raw.read_handshake().await;
        raw.send(b"\x00\x01x").await;
        assert_eq!(with_timeout(pull.recv()).await.unwrap().first(), "x");
    }
}
