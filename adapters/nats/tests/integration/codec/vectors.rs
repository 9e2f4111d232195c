//! Golden vectors, captured from nats-server 2.9.10 and 2.15.1 and checked against the protocol
//! documentation.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use weida_testkit::nats_wire::{
    ClientOp, Decoded, Decoder, Json, Limits, Message, Op, Publish, ServerOp,
};

/// Checks that `wire` and `op` round-trip, that every prefix is incomplete, and that trailing bytes
/// are not consumed.
#[track_caller]
fn assert_golden<O: Op + Clone + PartialEq + Debug>(wire: &str, op: &O) {
    let wire = wire.as_bytes();
    let mut buffer = BytesMut::from(wire);
    buffer.extend_from_slice(b"P");
    let decoded = Decoder::new(Limits::default()).decode(&mut buffer);
    assert_eq!(decoded, Ok(Decoded::Op(op.clone())));
    assert_eq!(&*buffer, b"P", "trailing bytes are not consumed");
    let mut written = BytesMut::new();
    op.encode(&mut written);
    assert_eq!(written, wire);
    for end in 0..wire.len() {
        let early = super::decode::<O>(&wire[..end]);
        let Ok(Decoded::NeedMore(more)) = early else {
            panic!("{end} bytes: {early:?}");
        };
        assert!(
            more > 0 && end + more <= wire.len(),
            "{end} bytes: {more} more"
        );
    }
}

fn publish(name: &str, reply: Option<&str>, headers: Option<&'static str>) -> ClientOp {
    ClientOp::Publish(Publish {
        subject: name.to_owned(),
        reply: reply.map(str::to_owned),
        headers: headers.map(Bytes::from),
        payload: Bytes::from("hello"),
    })
}

#[test]
fn nats_pub() {
    assert_golden("PUB a.b 5\r\nhello\r\n", &publish("a.b", None, None));
    assert_golden(
        "PUB a.b _INBOX.x 5\r\nhello\r\n",
        &publish("a.b", Some("_INBOX.x"), None),
    );
}

#[test]
fn nats_hpub() {
    let block = "NATS/1.0\r\na: b\r\n\r\n";
    assert_golden(
        &format!("HPUB a.b 18 23\r\n{block}hello\r\n"),
        &publish("a.b", None, Some(block)),
    );
    assert_golden(
        &format!("HPUB a.b _INBOX.x 18 23\r\n{block}hello\r\n"),
        &publish("a.b", Some("_INBOX.x"), Some(block)),
    );
}

#[test]
fn nats_sub_and_unsub() {
    let subscribe = |queue: Option<&str>| ClientOp::Subscribe {
        subject: "tele.>".to_owned(),
        queue: queue.map(str::to_owned),
        sid: "7".to_owned(),
    };
    assert_golden("SUB tele.> 7\r\n", &subscribe(None));
    assert_golden("SUB tele.> gw 7\r\n", &subscribe(Some("gw")));
    let unsubscribe = |after| ClientOp::Unsubscribe {
        sid: "7".to_owned(),
        after,
    };
    assert_golden("UNSUB 7\r\n", &unsubscribe(None));
    assert_golden("UNSUB 7 3\r\n", &unsubscribe(Some(3)));
}

#[test]
fn nats_connect_and_info_are_json_on_one_line() {
    let json = Json::new(r#"{"verbose":false,"headers":true}"#).unwrap();
    assert_golden(
        "CONNECT {\"verbose\":false,\"headers\":true}\r\n",
        &ClientOp::Connect(json.clone()),
    );
    assert_golden(
        "INFO {\"verbose\":false,\"headers\":true}\r\n",
        &ServerOp::Info(json),
    );
}

#[test]
fn nats_msg_and_hmsg() {
    let message = |reply: Option<&str>, headers: Option<&'static str>| {
        ServerOp::Message(Message {
            subject: "a.b".to_owned(),
            sid: "7".to_owned(),
            reply: reply.map(str::to_owned),
            headers: headers.map(Bytes::from),
            payload: Bytes::new(),
        })
    };
    assert_golden("MSG a.b 7 0\r\n\r\n", &message(None, None));
    assert_golden("MSG a.b 7 r.1 0\r\n\r\n", &message(Some("r.1"), None));
    // The server's "no responders" status.
    let no_responders = "NATS/1.0 503\r\n\r\n";
    assert_golden(
        &format!("HMSG a.b 7 16 16\r\n{no_responders}\r\n"),
        &message(None, Some(no_responders)),
    );
    assert_golden(
        &format!("HMSG a.b 7 r.1 16 16\r\n{no_responders}\r\n"),
        &message(Some("r.1"), Some(no_responders)),
    );
}

#[test]
fn nats_ping_pong_ok_err() {
    assert_golden("PING\r\n", &ServerOp::Ping);
    assert_golden("PONG\r\n", &ServerOp::Pong);
    assert_golden("PING\r\n", &ClientOp::Ping);
    assert_golden("PONG\r\n", &ClientOp::Pong);
    assert_golden("+OK\r\n", &ServerOp::Ok);
    let text = r#"Permissions Violation for Publish to "a.b""#;
    assert_golden(&format!("-ERR '{text}'\r\n"), &ServerOp::Error(text.into()));
}

#[test]
fn adapter_encodes_the_operations_of_a_client() {
    use weida_nats::codec::ClientOp as Op;
    let subject = &"a.>".parse().unwrap();
    let group = "gw".parse().unwrap();
    let subscribe = |queue| Op::Subscribe {
        subject,
        queue,
        sid: 7,
    };
    let mut wire = BytesMut::new();
    let ops = [
        Op::Connect("{}"),
        subscribe(None),
        subscribe(Some(&group)),
        Op::Unsubscribe { sid: 7 },
        Op::Ping,
        Op::Pong,
    ];
    for op in ops {
        op.encode(&mut wire);
    }
    assert_eq!(
        wire,
        "CONNECT {}\r\nSUB a.> 7\r\nSUB a.> gw 7\r\nUNSUB 7\r\nPING\r\nPONG\r\n"
    );
}

#[test]
fn case_and_whitespace_variations_are_accepted() {
    for wire in [
        "pub\ta.b\t5\r\nhello\r\n",
        "Pub  a.b   5 \r\nhello\r\n",
        "PUB a.b 5\nhello\r\n",
    ] {
        let decoded = super::decode::<ClientOp>(wire.as_bytes());
        assert_eq!(
            decoded,
            Ok(Decoded::Op(publish("a.b", None, None))),
            "{wire:?}"
        );
    }
}
