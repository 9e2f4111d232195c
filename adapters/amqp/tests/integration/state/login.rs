//! Tests of protocol headers and SASL.

use bytes::{Bytes, BytesMut};
use weida_amqp::amqp10::codec::{
    Decoded, FrameKind, Open, Performative, ProtocolHeader, SaslCode, SaslFrame, decode_frame,
};
use weida_amqp::amqp10::state::{ConnectionLimits, Event};

use crate::state::harness::Client;

fn sasl_limits() -> ConnectionLimits {
    ConnectionLimits {
        mechanisms: vec!["PLAIN".into()],
        ..ConnectionLimits::default()
    }
}

fn init(mechanism: &str) -> BytesMut {
    let mut frame = BytesMut::new();
    let response = Some(Bytes::from_static(b"\0ann\0pw"));
    let mechanism = mechanism.into();
    SaslFrame::Init {
        mechanism,
        response,
    }
    .encode(&mut frame);
    frame
}

fn outcome(client: &mut Client) -> Option<SaslCode> {
    let mut out = std::mem::take(client.machine.output());
    assert!(out.starts_with(ProtocolHeader::Sasl.as_bytes()));
    let _: BytesMut = out.split_to(8);
    let mut last = None;
    while let Ok(Decoded::Frame(frame)) = decode_frame(&mut out, 512) {
        assert_eq!(frame.kind, FrameKind::Sasl);
        if let SaslFrame::Outcome(code) = SaslFrame::decode(&frame.body).unwrap() {
            last = Some(code);
        }
    }
    last
}

#[tokio::test]
async fn pipelined_open_is_ignored_after_a_failed_login() {
    for (code, is_closed) in [(SaslCode::Auth, true), (SaslCode::Ok, false)] {
        let mut client = Client::new(sasl_limits());
        let mut pipelined = BytesMut::from(&ProtocolHeader::Sasl.as_bytes()[..]);
        pipelined.extend_from_slice(&init("PLAIN"));
        pipelined.extend_from_slice(ProtocolHeader::Amqp.as_bytes());
        Performative::Open(Open::new("c")).encode(0, &[], &mut pipelined);
        let events = client.feed(&pipelined).unwrap();
        assert!(matches!(&*events, [Event::Login { .. }]), "{events:?}");
        client.machine.finish_login(code);
        let events = client.feed(&[]).unwrap();
        assert_eq!(client.machine.is_closed(), is_closed);
        assert_eq!(events.is_empty(), is_closed);
        assert!(
            client
                .machine
                .output()
                .starts_with(ProtocolHeader::Sasl.as_bytes())
        );
    }
}

#[tokio::test]
async fn unknown_mechanism_fails_the_login() {
    let mut client = Client::new(sasl_limits());
    client.feed(ProtocolHeader::Sasl.as_bytes()).unwrap();
    let events = client.feed(&init("ANONYMOUS")).unwrap();
    assert!(events.is_empty() && client.machine.is_closed());
    assert_eq!(outcome(&mut client), Some(SaslCode::Auth));
}

/// An oversized SASL frame is rejected from its header alone.
#[tokio::test]
async fn oversized_sasl_frame_fails_the_login() {
    let mut client = Client::new(sasl_limits());
    client.feed(ProtocolHeader::Sasl.as_bytes()).unwrap();
    client.feed(b"\x7f\xff\xff\xff\x02\x01\0\0").unwrap();
    assert!(client.machine.is_closed());
    assert_eq!(outcome(&mut client), Some(SaslCode::Sys));
}

/// [AMQP10 2.2]
#[tokio::test]
async fn unsupported_protocol_gets_a_supported_header() {
    for (limits, expected) in [
        (sasl_limits(), ProtocolHeader::Sasl),
        (
            crate::state::harness::default_limits(),
            ProtocolHeader::Amqp,
        ),
    ] {
        for other in [
            &b"AMQP\0\0\x09\x01"[..],
            b"GET / HTTP/1.1\r\n",
            b"\x16\x03\x01\x02\0",
        ] {
            let mut client = Client::new(limits.clone());
            assert!(client.feed(other).unwrap().is_empty());
            assert_eq!(&client.machine.output()[..], expected.as_bytes());
            assert!(client.machine.is_closed());
        }
    }
}

#[tokio::test]
async fn amqp_header_cannot_bypass_sasl() {
    let mut client = Client::new(sasl_limits());
    client.feed(ProtocolHeader::Amqp.as_bytes()).unwrap();
    assert_eq!(
        &client.machine.output()[..],
        ProtocolHeader::Sasl.as_bytes()
    );
    assert!(client.machine.is_closed());
}

#[tokio::test]
async fn empty_or_repeated_sasl_frame_closes_the_connection() {
    let mut client = Client::new(sasl_limits());
    client.feed(ProtocolHeader::Sasl.as_bytes()).unwrap();
    client.feed(b"\0\0\0\x08\x02\x01\0\0").unwrap();
    assert!(client.machine.is_closed());
    assert_eq!(outcome(&mut client), Some(SaslCode::Sys));
    for code in [SaslCode::Auth, SaslCode::Ok] {
        let mut client = Client::new(sasl_limits());
        client.feed(ProtocolHeader::Sasl.as_bytes()).unwrap();
        assert_eq!(client.feed(&init("PLAIN").repeat(2)).unwrap().len(), 1);
        client.machine.finish_login(code);
        assert!(client.feed(&[]).unwrap().is_empty());
        assert!(client.machine.is_closed());
    }
}
