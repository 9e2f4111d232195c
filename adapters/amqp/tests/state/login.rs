//! Headers and the login. [amqp 11] [amqp 17]

use bytes::{Bytes, BytesMut};
use weida_amqp::amqp10::codec::{
    Decoded, FrameKind, Header, Open, Performative, SaslCode, SaslFrame, decode_frame,
};
use weida_amqp::amqp10::state::{Event, Terms};

use crate::kit::Client;

fn guarded() -> Terms {
    Terms {
        mechanisms: vec!["PLAIN".into()],
        ..Terms::default()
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
    assert!(out.starts_with(Header::Sasl.as_bytes()));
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

/// Complaint B-18: whatever comes behind a wrong password is never read.
#[tokio::test]
async fn amqp_20_18_a_pipelined_open_does_not_follow_a_wrong_password() {
    for (code, over) in [(SaslCode::Auth, true), (SaslCode::Ok, false)] {
        let mut client = Client::new(guarded());
        let mut all = BytesMut::from(&Header::Sasl.as_bytes()[..]);
        all.extend_from_slice(&init("PLAIN"));
        all.extend_from_slice(Header::Amqp.as_bytes());
        Performative::Open(Open::new("c")).encode(0, &[], &mut all);
        let events = client.bytes(&all).unwrap();
        assert!(matches!(&*events, [Event::Login { .. }]), "{events:?}");
        client.machine.logged_in(code);
        let events = client.bytes(&[]).unwrap();
        assert_eq!(client.machine.is_over(), over);
        assert_eq!(events.is_empty(), over);
        assert!(client.machine.output().starts_with(Header::Sasl.as_bytes()));
    }
}

/// Only what was offered is a way in, and a login has one try.
#[tokio::test]
async fn amqp_17_an_unknown_mechanism_ends_the_login() {
    let mut client = Client::new(guarded());
    client.bytes(Header::Sasl.as_bytes()).unwrap();
    let events = client.bytes(&init("ANONYMOUS")).unwrap();
    assert!(events.is_empty() && client.machine.is_over());
    assert_eq!(outcome(&mut client), Some(SaslCode::Auth));
}

/// A frame above 512 bytes before the login is given up by its head alone.
#[tokio::test]
async fn amqp_17_a_large_login_is_not_waited_for() {
    let mut client = Client::new(guarded());
    client.bytes(Header::Sasl.as_bytes()).unwrap();
    client.bytes(b"\x7f\xff\xff\xff\x02\x01\0\0").unwrap();
    assert!(client.machine.is_over());
    assert_eq!(outcome(&mut client), Some(SaslCode::Sys));
}

/// Whoever speaks something else hears what is spoken here, and nothing more. [AMQP10 2.2]
#[tokio::test]
async fn amqp_17_another_protocol_is_answered_with_ours() {
    for (terms, spoken) in [
        (guarded(), Header::Sasl),
        (crate::kit::terms(), Header::Amqp),
    ] {
        for other in [
            &b"AMQP\0\0\x09\x01"[..],
            b"GET / HTTP/1.1\r\n",
            b"\x16\x03\x01\x02\0",
        ] {
            let mut client = Client::new(terms.clone());
            assert!(client.bytes(other).unwrap().is_empty());
            assert_eq!(&client.machine.output()[..], spoken.as_bytes());
            assert!(client.machine.is_over());
        }
    }
}

/// Without a login where one is needed: the header that is wanted, and the end.
#[tokio::test]
async fn amqp_11_a_bare_header_is_no_way_around_the_login() {
    let mut client = Client::new(guarded());
    client.bytes(Header::Amqp.as_bytes()).unwrap();
    assert_eq!(&client.machine.output()[..], Header::Sasl.as_bytes());
    assert!(client.machine.is_over());
}

#[tokio::test]
async fn amqp_17_sasl_frames_that_are_empty_or_come_twice_end_the_login() {
    let mut client = Client::new(guarded());
    client.bytes(Header::Sasl.as_bytes()).unwrap();
    client.bytes(b"\0\0\0\x08\x02\x01\0\0").unwrap();
    assert!(client.machine.is_over());
    assert_eq!(outcome(&mut client), Some(SaslCode::Sys));
    for code in [SaslCode::Auth, SaslCode::Ok] {
        let mut client = Client::new(guarded());
        client.bytes(Header::Sasl.as_bytes()).unwrap();
        assert_eq!(client.bytes(&init("PLAIN").repeat(2)).unwrap().len(), 1);
        client.machine.logged_in(code);
        assert!(client.bytes(&[]).unwrap().is_empty());
        assert!(client.machine.is_over());
    }
}
