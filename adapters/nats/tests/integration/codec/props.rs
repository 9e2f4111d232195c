//! Property tests of the codec.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use weida_nats::codec::{ControlOp, HeaderList, MessageRef, fuzzing};
use weida_testkit::nats_wire::{
    ClientOp, Decoded, Decoder, Limits, Message, Op, Publish, ServerOp, assert_round_trips,
};

fn subject() -> impl Strategy<Value = String> {
    "[a-zA-Z0-9$_.*>\u{e4}-]{1,40}"
}

fn sid() -> impl Strategy<Value = String> {
    "[0-9]{1,9}"
}

fn headers() -> impl Strategy<Value = Option<Bytes>> {
    let entries = vec(("[!-9;-~]{1,12}", "[ -~]{0,20}"), 0..5);
    option::of(entries.prop_map(|entries| {
        let mut headers = HeaderList::new();
        for (name, value) in entries {
            headers.push(&name, &value).unwrap();
        }
        headers.to_block()
    }))
}

fn payload() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..200).prop_map(Bytes::from)
}

fn client_op() -> impl Strategy<Value = ClientOp> {
    prop_oneof![
        (subject(), option::of(subject()), headers(), payload()).prop_map(
            |(subject, reply, headers, payload)| ClientOp::Publish(Publish {
                subject,
                reply,
                headers,
                payload,
            })
        ),
        (subject(), option::of("[a-z]{1,9}"), sid()).prop_map(|(subject, queue, sid)| {
            ClientOp::Subscribe {
                subject,
                queue,
                sid,
            }
        }),
        (sid(), option::of(0..1_000_000usize))
            .prop_map(|(sid, after)| ClientOp::Unsubscribe { sid, after }),
        Just(ClientOp::Ping),
        Just(ClientOp::Pong),
    ]
}

fn server_op() -> impl Strategy<Value = ServerOp> {
    prop_oneof![
        (
            subject(),
            sid(),
            option::of(subject()),
            headers(),
            payload()
        )
            .prop_map(|(subject, sid, reply, headers, payload)| ServerOp::Message(
                Message {
                    subject,
                    sid,
                    reply,
                    headers,
                    payload,
                }
            )),
        "[a-zA-Z \"]{0,30}[a-z]".prop_map(|text| ServerOp::Error(text.trim().into())),
        Just(ServerOp::Ping),
        Just(ServerOp::Pong),
        Just(ServerOp::Ok),
    ]
}

/// Decodes `wire`, split into chunks of the given sizes.
fn decode_in_chunks<O: Op + Debug>(wire: &[u8], sizes: &[usize]) -> Vec<O> {
    let mut decoder = Decoder::new(Limits::default());
    let mut buffer = BytesMut::new();
    let mut seen = Vec::new();
    let mut rest = wire;
    let mut sizes = sizes.iter().cycle();
    while !rest.is_empty() {
        let (chunk, after) = rest.split_at((*sizes.next().unwrap()).clamp(1, rest.len()));
        buffer.extend_from_slice(chunk);
        rest = after;
        while let Decoded::Op(op) = decoder.decode(&mut buffer).unwrap() {
            seen.push(op);
        }
    }
    assert!(buffer.is_empty());
    seen
}

fn encode_all<O: Op>(ops: &[O]) -> BytesMut {
    let mut wire = BytesMut::new();
    for op in ops {
        op.encode(&mut wire);
    }
    wire
}

proptest! {
    #[test]
    fn decoding_does_not_depend_on_read_boundaries(
        ops in vec(client_op(), 1..20),
        server_ops in vec(server_op(), 1..20),
        sizes in vec(1usize..64, 1..40),
    ) {
        prop_assert_eq!(decode_in_chunks::<ClientOp>(&encode_all(&ops), &sizes), ops);
        prop_assert_eq!(decode_in_chunks::<ServerOp>(&encode_all(&server_ops), &sizes), server_ops);
    }

    #[test]
    fn adapter_parses_what_a_server_encodes(op in server_op()) {
        let wire = encode_all(std::slice::from_ref(&op));
        let expected = match op {
            ServerOp::Message(sent) => {
                let expected = MessageRef {
                    subject: sent.subject.as_bytes(),
                    sid: sent.sid.as_bytes(),
                    reply: sent.reply.as_deref().map(str::as_bytes),
                    headers: sent.headers.as_deref().unwrap_or_default(),
                    payload: &sent.payload,
                };
                prop_assert_eq!(MessageRef::parse(&wire), Ok(Some((expected, wire.len()))));
                return Ok(());
            }
            ServerOp::Info(ref json) => ControlOp::Info(json.as_bytes()),
            ServerOp::Error(text) => ControlOp::Error(text),
            ServerOp::Ping => ControlOp::Ping,
            ServerOp::Pong => ControlOp::Pong,
            ServerOp::Ok => ControlOp::Ok,
        };
        prop_assert_eq!(ControlOp::parse(&wire), Ok(Some((expected, wire.len()))));
    }

    /// Runs the checks of the fuzz targets on input that resembles the protocol.
    #[test]
    fn arbitrary_bytes_do_not_panic(
        data in vec(prop_oneof![
            Just(b"PUB a 1\r\n".to_vec()), Just(b"HPUB a 14 14\r\n".to_vec()),
            Just(b"HMSG a 1 14 14\r\n".to_vec()), Just(b"MSG a 1 1\r\n".to_vec()),
            Just(b"NATS/1.0\r\n".to_vec()), Just(b"-ERR 'a\tb''\r\n".to_vec()),
            Just(b"\r\n".to_vec()), Just(b"a:b\r\n".to_vec()),
            vec(any::<u8>(), 0..8),
        ], 0..12),
    ) {
        let data = data.concat();
        assert_round_trips::<ClientOp>(&data);
        assert_round_trips::<ServerOp>(&data);
        fuzzing::nats_server_ops(&data);
        fuzzing::nats_headers(&data);
    }
}
