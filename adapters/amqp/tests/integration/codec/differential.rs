//! Compares the codec with that of `fe2o3-amqp`. Each must decode what the other encodes.

use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::definitions::{Handle, Role as TheirRole};
use fe2o3_amqp_types::messaging as theirs;
use fe2o3_amqp_types::performatives::{
    Attach as TheirAttach, Flow as TheirFlow, Open as TheirOpen,
};
use weida_amqp::amqp10::codec::{Attach, Flow, Open, Performative, Role, Source, Target, Value};

fn body(performative: &Performative) -> Bytes {
    let mut frame = BytesMut::new();
    performative.encode(0, &[], &mut frame);
    frame.split_off(8).freeze()
}

#[test]
fn open_interoperates() {
    let ours = Open {
        hostname: Some("broker".into()),
        max_frame_size: 4096,
        channel_max: 7,
        idle_timeout_millis: Some(30_000),
        ..Open::new("gw")
    };
    let read: TheirOpen = serde_amqp::from_slice(&body(&Performative::Open(ours.clone()))).unwrap();
    assert_eq!(read.container_id, "gw");
    assert_eq!(read.hostname.as_deref(), Some("broker"));
    assert_eq!((read.max_frame_size.0, read.channel_max.0), (4096, 7));
    let written = serde_amqp::to_vec(&read).unwrap();
    let (decoded, _) = Performative::decode(&written.into()).unwrap();
    assert_eq!(decoded, Performative::Open(ours));
}

#[test]
fn attach_interoperates() {
    let ours = Attach {
        source: Some(Source {
            address: Some("from".into()),
            ..Source::default()
        }),
        target: Some(Target::node(Some("to"))),
        max_message_size: Some(1 << 20),
        ..Attach::new("link", 5, Role::Sender)
    };
    let wire = body(&Performative::Attach(Box::new(ours.clone())));
    let read: TheirAttach = serde_amqp::from_slice(&wire).unwrap();
    assert_eq!(read.name, "link");
    assert_eq!(read.handle, Handle(5));
    assert_eq!(read.role, TheirRole::Sender);
    let source: &theirs::Source = read.source.as_deref().unwrap();
    assert_eq!(source.address.as_deref(), Some("from"));
    let written = serde_amqp::to_vec(&read).unwrap();
    let (decoded, _) = Performative::decode(&written.into()).unwrap();
    assert_eq!(decoded, Performative::Attach(Box::new(ours)));
}

#[test]
fn flow_interoperates() {
    let ours = Flow {
        next_incoming_id: Some(1),
        incoming_window: 1024,
        next_outgoing_id: 0,
        outgoing_window: 1024,
        handle: Some(0),
        delivery_count: Some(9),
        link_credit: Some(128),
        ..Flow::default()
    };
    let read: TheirFlow = serde_amqp::from_slice(&body(&Performative::Flow(ours.clone()))).unwrap();
    assert_eq!(
        (read.link_credit, read.delivery_count),
        (Some(128), Some(9))
    );
    let written = serde_amqp::to_vec(&read).unwrap();
    let (decoded, _) = Performative::decode(&written.into()).unwrap();
    assert_eq!(decoded, Performative::Flow(ours));
}

#[test]
fn values_interoperate() {
    for value in [
        Value::Null,
        Value::Boolean(true),
        Value::Uint(300),
        Value::Ulong(7),
        Value::Int(-1),
        Value::Long(i64::MIN),
        Value::Double(0.5),
        Value::Timestamp(1_700_000_000_000),
        Value::Uuid([3; 16]),
        Value::Binary(Bytes::from_static(b"\0\xff")),
        Value::String("ü".into()),
        Value::Symbol("amqp:accepted:list".into()),
        Value::Map(vec![(Value::Symbol("k".into()), Value::Ubyte(1))]),
        Value::List(vec![Value::String("a".into()), Value::Null]),
        Value::Array(vec![Value::Uint(0), Value::Uint(300)]),
        Value::Array(vec![
            Value::String("a".into()),
            Value::String("b".repeat(300).into()),
        ]),
    ] {
        let theirs: serde_amqp::Value = serde_amqp::from_slice(&value.to_bytes()).unwrap();
        let written = serde_amqp::to_vec(&theirs).unwrap();
        // Decode it as a message body, which can hold any value.
        let wire = [&[0x00, 0x53, 0x77][..], &written].concat();
        let message = weida_amqp::amqp10::codec::Message::decode(&wire.into()).unwrap();
        let weida_amqp::amqp10::codec::Section::Value(decoded, _) = &message.body[0] else {
            panic!("expected an amqp-value section");
        };
        assert_eq!(*decoded, value);
    }
}
