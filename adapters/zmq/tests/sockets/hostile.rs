//! The rows of section 15 that need a peer with more manners than `raw`: it knows a mechanism, a type or a time. [zmq 15]

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use weida_zmq::zmtp::curve::{CurveRandom, CurveSeal};
use weida_zmq::zmtp::{Established, Handshake, LocalPeer, Mechanism, Progress, SocketType};
use weida_zmq::{
    Context, CurveAuth, EventKind, PlainAuth, PubSocket, PullSocket, PushSocket, RepSocket,
    RouterSocket, Security, SocketOptions, SubSocket, curve_keypair,
};

use crate::support::{GREETING, Raw, event, eventually, ready, soon};

fn greeting(mechanism: &[u8], as_server: u8) -> [u8; 64] {
    let mut octets = GREETING;
    octets[12..17].fill(0);
    octets[12..12 + mechanism.len()].copy_from_slice(mechanism);
    octets[32] = as_server;
    octets
}

/// Padding, filler and a version of the future are nobody's business.
#[tokio::test]
async fn zmq_15_filler_and_later_versions_are_accepted() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    for change in [
        &(|g: &mut [u8; 64]| g[1..9].fill(0xAB)) as &dyn Fn(&mut [u8; 64]),
        &|g| g[33..].fill(0xCD),
        &|g| g[10..12].copy_from_slice(&[9, 7]),
        &|g| g[32] = 1,
    ] {
        let mut octets = GREETING;
        change(&mut octets);
        let mut raw = Raw::silent(endpoint.as_str()).await;
        raw.send(&[&octets[..], &ready("PUSH", b"")].concat()).await;
        raw.pass_handshake().await;
        raw.send(b"\x00\x02ok").await;
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "ok");
    }
}

#[tokio::test]
async fn zmq_15_two_security_servers_do_not_talk() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.security = Security::PlainServer(PlainAuth::Users(BTreeMap::new()));
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    for (as_server, after, code) in [
        (1, &b""[..], 0x1000_0000),
        (0, b"\x04\x09\x05HELLO\x09ab", 0x1000_0013),
        (0, b"\x04\x0c\x05HELLO\x01a\x01b\x00\x00", 0x1000_0013),
        (0, b"\x04\x06\x05READY", 0x1000_0001),
    ] {
        let mut raw = Raw::silent(endpoint.as_str()).await;
        raw.send(&[&greeting(b"PLAIN", as_server)[..], after].concat())
            .await;
        raw.rest().await;
        let failed = event(&mut monitor, EventKind::HandshakeFailedProtocol).await;
        assert_eq!(failed.value, code, "{}", failed.detail);
    }
}

#[tokio::test]
async fn zmq_15_metadata_is_limited() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut body = b"\x05READY\x0bSocket-Type\0\0\0\x04PUSH".to_vec();
    body.extend(b"\x01a\0\0\0\0".repeat(64));
    let mut frame = b"\x06\0\0\0\0\0\0".to_vec();
    frame.extend(u16::try_from(body.len()).unwrap().to_be_bytes());
    frame.extend(body);
    let mut raw = Raw::silent(endpoint.as_str()).await;
    raw.send(&[&GREETING[..], &frame].concat()).await;
    raw.rest().await;
    let failed = event(&mut monitor, EventKind::HandshakeFailedProtocol).await;
    assert_eq!(
        (failed.value, &failed.detail[..]),
        (0x1000_0018, "invalid metadata: more than 64 properties")
    );
}

#[tokio::test]
async fn zmq_15_a_router_takes_no_forged_or_oversized_id() {
    let context = Context::new();
    let router = RouterSocket::new(&context).unwrap();
    let mut monitor = router.monitor(u32::MAX);
    let endpoint = router.bind("tcp://127.0.0.1:*").unwrap();
    let long = [&b"\x08Identity\0\0\x01\0"[..], &[b'x'; 256]].concat();
    let mut body = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER".to_vec();
    body.extend(long);
    let mut too_long = b"\x06\0\0\0\0\0\0".to_vec();
    too_long.extend(u16::try_from(body.len()).unwrap().to_be_bytes());
    too_long.extend(body);
    for frame in [ready("DEALER", b"\x08Identity\0\0\0\x02\0a"), too_long] {
        let mut raw = Raw::silent(endpoint.as_str()).await;
        raw.send(&[&GREETING[..], &frame].concat()).await;
        raw.rest().await;
        let failed = event(&mut monitor, EventKind::HandshakeFailedProtocol).await;
        assert_eq!(failed.value, 0x1000_0018, "{}", failed.detail);
    }
    assert!(router.peers().is_empty());
}

#[tokio::test]
async fn zmq_15_a_thousand_and_one_unknown_commands_are_too_many() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "PUSH").await;
    raw.send(&b"\x04\x03\x02HI".repeat(1000)).await;
    raw.send(b"\x00\x01x").await;
    assert_eq!(soon(pull.recv()).await.unwrap().first(), "x");
    raw.send(b"\x04\x03\x02HI").await;
    assert!(raw.rest().await.is_empty());
    event(&mut monitor, EventKind::PeerViolation).await;
}

#[tokio::test]
async fn zmq_15_a_reason_is_shown_without_its_control_characters() {
    let context = Context::new();
    let pull = PullSocket::new(&context).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "PUSH").await;
    raw.send(b"\x04\x0b\x05ERROR\x04a\x1b\n\xff").await;
    raw.rest().await;
    let error = event(&mut monitor, EventKind::PeerError).await;
    assert_eq!(error.detail, "a\\x1b\\n\\xff");
}

/// Messages where none belong are thrown away and counted; the peer stays.
#[tokio::test]
async fn zmq_15_messages_to_who_only_sends_are_dropped() {
    let context = Context::new();
    macro_rules! drops {
        ($socket:ident from $peer:literal) => {
            let socket = $socket::new(&context).unwrap();
            let endpoint = socket.bind("tcp://127.0.0.1:*").unwrap();
            let mut raw = Raw::connect(endpoint.as_str(), $peer).await;
            raw.send(b"\x00\x01x\x01\x01y\x00\x01z").await;
            eventually(|| socket.counters().dropped_unwanted == 2).await;
            assert_eq!(socket.peers().len(), 1, "{}", $peer);
        };
    }
    drops!(PubSocket from "SUB");
    drops!(PushSocket from "PULL");
    drops!(SubSocket from "PUB");
}

#[tokio::test]
async fn zmq_15_an_envelope_above_sixteen_frames_closes() {
    let context = Context::new();
    let mut rep = RepSocket::new(&context).unwrap();
    let mut monitor = rep.monitor(u32::MAX);
    let endpoint = rep.bind("tcp://127.0.0.1:*").unwrap();
    let mut raw = Raw::connect(endpoint.as_str(), "DEALER").await;
    raw.send(&[&b"\x01\x01e".repeat(16)[..], b"\x01\x00\x00\x01q"].concat())
        .await;
    assert_eq!(soon(rep.recv()).await.unwrap().first(), "q");
    rep.send("a").await.unwrap();
    for _ in 0..18 {
        raw.frame().await;
    }
    raw.send(&[&b"\x01\x01e".repeat(17)[..], b"\x01\x00\x00\x01q"].concat())
        .await;
    assert!(raw.rest().await.is_empty());
    event(&mut monitor, EventKind::PeerViolation).await;
}

/// A peer that knows CURVE and a valid key, and then writes whatever it likes.
async fn curve_peer(endpoint: &str, mechanism: Mechanism) -> (Raw, Box<Established>) {
    let mut raw = Raw::silent(endpoint).await;
    let mut handshake = Handshake::new(LocalPeer::new(SocketType::Push), mechanism);
    let mut buffer = BytesMut::new();
    let established = soon(async {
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
async fn zmq_15_a_curve_peer_that_breaks_the_rules_in_traffic_is_closed() {
    let context = Context::new();
    let (server_secret, server) = curve_keypair();
    let (secret, public) = curve_keypair();
    let mut options = SocketOptions::default();
    options.security = Security::CurveServer {
        secret: server_secret,
        auth: CurveAuth::Keys([public].into()),
    };
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let sealed = |seal: &mut CurveSeal, bits: u8, body: &[u8]| {
        let mut out = BytesMut::new();
        seal.message(bits, body, &mut out).unwrap();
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
        let seal = established.seal.as_mut().unwrap();
        let good = sealed(seal, 0, b"ok");
        raw.send(&good).await;
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "ok");
        let bad = match case {
            "clear text" => Bytes::from_static(b"\x00\x02no"),
            "replayed" => good,
            "altered" => {
                let mut octets = sealed(seal, 0, b"no").to_vec();
                *octets.last_mut().unwrap() ^= 1;
                octets.into()
            }
            "reserved flags" => sealed(seal, 4, b"no"),
            _ => Bytes::from_static(b"\x00\x10\x07MESSAGE12345678"),
        };
        raw.send(&bad).await;
        raw.rest().await;
        let violation = event(&mut monitor, EventKind::PeerViolation).await;
        assert_eq!(violation.value, code, "{case}: {}", violation.detail);
        assert!(pull.try_recv().is_err(), "{case}");
    }
}

#[tokio::test]
async fn zmq_15_a_curve_hello_of_the_wrong_size_closes_without_a_word() {
    let context = Context::new();
    let mut options = SocketOptions::default();
    options.security = Security::CurveServer {
        secret: curve_keypair().0,
        auth: CurveAuth::Any,
    };
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let hello = |size: usize, version: u8| {
        let mut body = b"\x05HELLO".to_vec();
        body.extend([version, 0]);
        body.resize(size, 0);
        [&[4, u8::try_from(size).unwrap()][..], &body].concat()
    };
    for (octets, code) in [
        (hello(199, 1), 0x1000_0013),
        (hello(200, 2), 0x1000_0013),
        (hello(200, 1), 0x1100_0001),
    ] {
        let mut raw = Raw::silent(endpoint.as_str()).await;
        raw.send(&[&greeting(b"CURVE", 0)[..], &octets].concat())
            .await;
        assert_eq!(raw.rest().await.len(), 64, "only the greeting is sent");
        let failed = event(&mut monitor, EventKind::HandshakeFailedProtocol).await;
        assert_eq!(failed.value, code, "{}", failed.detail);
    }
}

/// A handler that answers with something else admits nobody.
#[tokio::test]
async fn zmq_15_a_malformed_answer_of_the_handler_refuses() {
    let context = Context::new();
    let mut handler = RepSocket::new(&context).unwrap();
    handler.bind(weida_zmq::ZAP_ENDPOINT).unwrap();
    let answering = async {
        loop {
            handler.recv().await.unwrap();
            handler.send("yes").await.unwrap();
        }
    };
    let mut options = SocketOptions::default();
    options.zap_domain = "d".to_owned();
    let pull = PullSocket::with_options(&context, options).unwrap();
    let mut monitor = pull.monitor(u32::MAX);
    let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
    let scene = async {
        let mut raw = Raw::silent(endpoint.as_str()).await;
        raw.send(&[&GREETING[..], &ready("PUSH", b"")].concat())
            .await;
        raw.rest().await;
        event(&mut monitor, EventKind::HandshakeFailedProtocol).await
    };
    let failed = tokio::select! {
        failed = scene => failed,
        never = answering => never,
    };
    assert_eq!(failed.value, 0x2000_0001);
}

/// A peer that does not say what it is gets in, unless the socket insists. [zmq 2.4]
#[tokio::test]
async fn zmq_2_4_a_peer_without_a_type_is_tolerated() {
    let context = Context::new();
    for strict in [false, true] {
        let mut options = SocketOptions::default();
        options.require_socket_type = strict;
        let pull = PullSocket::with_options(&context, options).unwrap();
        let mut monitor = pull.monitor(u32::MAX);
        let endpoint = pull.bind("tcp://127.0.0.1:*").unwrap();
        let mut raw = Raw::silent(endpoint.as_str()).await;
        raw.send(&[&GREETING[..], b"\x04\x06\x05READY"].concat())
            .await;
        if strict {
            let failed = event(&mut monitor, EventKind::HandshakeFailedProtocol).await;
            assert_eq!(failed.value, 0x1000_0018, "{}", failed.detail);
            continue;
        }
        raw.pass_handshake().await;
        raw.send(b"\x00\x01x").await;
        assert_eq!(soon(pull.recv()).await.unwrap().first(), "x");
    }
}
