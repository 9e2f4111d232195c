//! Tests that malformed and oversized input is rejected.

use bytes::BytesMut;
use weida_testkit::nats_wire::{ClientOp, Decoded, Decoder, Limits, ServerOp, Violation};

#[test]
fn malformed_client_lines_are_rejected() {
    use Violation as V;
    for (wire, violation) in [
        ("GET / HTTP/1.1\r\n", V::UnknownOperation),
        ("MSG a 1 0\r\n\r\n", V::UnknownOperation),
        ("PUB\r\n", V::Arguments),
        ("PUB a\r\n", V::Arguments),
        ("PUB a b 1 2\r\n", V::Arguments),
        ("PUB a -1\r\n", V::Arguments),
        ("PUB a +1\r\n", V::Arguments),
        ("PUB a 99999999999999999999\r\n", V::Arguments),
        ("PUB a 1\r\nxy\r\n", V::PayloadEnd),
        ("HPUB a 9 3\r\n", V::HeaderPastEnd),
        ("PUB a\x01b 1\r\n", V::InvalidToken),
        ("SUB a\r\n", V::Arguments),
        ("PING x\r\n", V::Arguments),
        ("CONNECT true\r\n", V::Arguments),
        ("\r\n", V::UnknownOperation),
    ] {
        assert_eq!(
            super::decode::<ClientOp>(wire.as_bytes()),
            Err(violation),
            "{wire:?}"
        );
    }
    assert_eq!(
        super::decode::<ClientOp>(b"PUB \xff 1\r\n"),
        Err(V::InvalidToken),
        "not UTF-8"
    );
}

#[test]
fn oversized_input_is_rejected_before_it_is_buffered() {
    let line = |bytes: usize| format!("PUB {}", "a".repeat(bytes - 4));
    let too_long = Err(Violation::LineTooLong { max_bytes: 4096 });
    assert_eq!(super::decode::<ClientOp>(line(4098).as_bytes()), too_long);
    assert!(super::decode::<ClientOp>(line(4096).as_bytes()).is_ok());
    let ended = line(4097) + "\r\n";
    assert_eq!(super::decode::<ClientOp>(ended.as_bytes()), too_long);
    assert_eq!(
        super::decode::<ClientOp>(b"PUB a 1048577\r\n"),
        Err(Violation::PayloadTooLarge {
            got_bytes: (1 << 20) + 1,
            max_bytes: 1 << 20
        })
    );
    assert_eq!(
        super::decode::<ClientOp>(b"PUB a 1048576\r\n"),
        Ok(Decoded::NeedMore((1 << 20) + 2))
    );
    // INFO lists a cluster and has a higher limit.
    let info = format!("INFO {{{}", "x".repeat(60_000));
    assert!(super::decode::<ServerOp>(info.as_bytes()).is_ok());
    let info = format!("INFO {{{}", "x".repeat(1 << 20));
    assert_eq!(
        super::decode::<ServerOp>(info.as_bytes()),
        Err(Violation::LineTooLong {
            max_bytes: 64 << 10
        })
    );
}

#[test]
fn adapter_rejects_unknown_and_endless_server_lines() {
    use weida_nats::codec::{ControlOp, MessageRef, Violation};
    for line in ["HTTP/1.1 400\r\n", "PING x\r\n", "INFO true\r\n", "\r\n"] {
        let parsed = ControlOp::parse(line.as_bytes());
        assert_eq!(parsed, Err(Violation::UnknownOperation), "{line:?}");
    }
    let info = format!("INFO {{{}", "x".repeat(3 << 20));
    assert_eq!(ControlOp::parse(&info.as_bytes()[..1 << 20]), Ok(None));
    let parsed = ControlOp::parse(info.as_bytes());
    assert!(matches!(parsed, Err(Violation::LineTooLong { .. })));
    let parsed = MessageRef::parse(b"MSG a 1 999999999\r\n");
    assert!(matches!(parsed, Err(Violation::PayloadTooLarge { .. })));
}

#[test]
fn decoder_keeps_failing_after_a_violation() {
    let mut decoder = Decoder::<ClientOp>::new(Limits::default());
    let mut buffer = BytesMut::from("what?\r\nPING\r\n");
    for _ in 0..3 {
        assert_eq!(
            decoder.decode(&mut buffer),
            Err(Violation::UnknownOperation)
        );
    }
    assert!(buffer.is_empty());
}
