//! Arbitrary messages of both protocol versions, within what RabbitMQ accepts.

use fe2o3_amqp::types::messaging::annotations::OwnedKey;
use fe2o3_amqp::types::messaging::{
    AmqpSequence, AmqpValue, ApplicationProperties, Body, Data, Footer, Header, Message,
    MessageAnnotations, MessageId, Priority, Properties,
};
use fe2o3_amqp::types::primitives::{Binary, SimpleValue, Symbol, Timestamp, Uuid, Value};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, DecimalValue, FieldTable, ShortString};
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;

pub(super) type Message10 = Message<Body<Value>>;

/// A routing key, properties and a payload.
pub(super) type Message091 = (String, BasicProperties, Vec<u8>);

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), 0..40)
}

fn short_text() -> impl Strategy<Value = String> {
    prop_oneof![4 => "\\PC{0,12}", 2 => "[a.*#%/ +>]{0,8}", 1 => "[a-z.*%]{255}"]
}

fn header_name() -> impl Strategy<Value = String> {
    prop_oneof![
        8 => "[a-zA-Z0-9 _é]{1,10}",
        1 => "message-id|content-encoding|traceparent|tracestate|[a-z]{255}",
    ]
}

fn field_value() -> impl Strategy<Value = AMQPValue> {
    let leaf = prop_oneof![
        Just(AMQPValue::Void),
        any::<bool>().prop_map(AMQPValue::Boolean),
        any::<i8>().prop_map(AMQPValue::ShortShortInt),
        any::<u8>().prop_map(AMQPValue::ShortShortUInt),
        any::<i16>().prop_map(AMQPValue::ShortInt),
        any::<u16>().prop_map(AMQPValue::ShortUInt),
        any::<i32>().prop_map(AMQPValue::LongInt),
        any::<u32>().prop_map(AMQPValue::LongUInt),
        any::<i64>().prop_map(AMQPValue::LongLongInt),
        any::<f32>().prop_map(AMQPValue::Float),
        any::<f64>().prop_map(AMQPValue::Double),
        any::<(u8, u32)>()
            .prop_map(|(scale, value)| AMQPValue::DecimalValue(DecimalValue { scale, value })),
        any::<u32>().prop_map(|seconds| AMQPValue::Timestamp(seconds.into())),
        ".{0,20}|a{3000}".prop_map(|text| AMQPValue::LongString(text.into())),
        bytes().prop_map(|bytes| AMQPValue::LongString(bytes.into())),
        bytes().prop_map(|bytes| AMQPValue::ByteArray(bytes.into())),
    ];
    leaf.prop_recursive(3, 8, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(|items| AMQPValue::FieldArray(items.into())),
            table(inner, 3).prop_map(AMQPValue::FieldTable),
        ]
    })
}

fn table(value: impl Strategy<Value = AMQPValue>, max: usize) -> impl Strategy<Value = FieldTable> {
    btree_map(header_name().prop_map(ShortString::from), value, 0..max).prop_map(FieldTable::from)
}

pub(super) fn message_091() -> impl Strategy<Value = Message091> {
    type Setter = fn(BasicProperties, ShortString) -> BasicProperties;
    const TEXTS: [Setter; 7] = [
        BasicProperties::with_content_type,
        BasicProperties::with_content_encoding,
        BasicProperties::with_correlation_id,
        BasicProperties::with_reply_to,
        BasicProperties::with_message_id,
        BasicProperties::with_type,
        BasicProperties::with_app_id,
    ];
    let numbers = (
        of(1..=2_u8),
        any::<(Option<u8>, Option<u32>)>(),
        of(600_000..u32::MAX),
    );
    let headers = prop_oneof![3 => table(field_value(), 5), 1 => table(field_value(), 80)];
    let properties = (vec(of(short_text()), TEXTS.len()), numbers, headers);
    let properties = properties.prop_map(|(texts, (mode, (priority, timestamp), ttl), headers)| {
        let mut all = BasicProperties::default().with_headers(headers);
        for (set, text) in TEXTS.into_iter().zip(texts) {
            all = text
                .into_iter()
                .fold(all, |all, text| set(all, text.into()));
        }
        all = mode
            .into_iter()
            .fold(all, BasicProperties::with_delivery_mode);
        all = priority
            .into_iter()
            .fold(all, BasicProperties::with_priority);
        all = timestamp
            .map(u64::from)
            .into_iter()
            .fold(all, BasicProperties::with_timestamp);
        let ttl = ttl.map(|millis| ShortString::from(millis.to_string()));
        ttl.into_iter().fold(all, BasicProperties::with_expiration)
    });
    (short_text(), properties, bytes())
}

fn simple_value() -> impl Strategy<Value = SimpleValue> {
    prop_oneof![
        Just(SimpleValue::Null),
        any::<bool>().prop_map(SimpleValue::Bool),
        any::<u8>().prop_map(SimpleValue::Ubyte),
        any::<u16>().prop_map(SimpleValue::Ushort),
        any::<u32>().prop_map(SimpleValue::Uint),
        any::<u64>().prop_map(SimpleValue::Ulong),
        any::<i8>().prop_map(SimpleValue::Byte),
        any::<i16>().prop_map(SimpleValue::Short),
        any::<i32>().prop_map(SimpleValue::Int),
        any::<i64>().prop_map(SimpleValue::Long),
        any::<f64>().prop_map(|value| SimpleValue::Double(value.into())),
        any::<u32>().prop_map(|millis| SimpleValue::Timestamp(i64::from(millis).into())),
        any::<[u8; 16]>().prop_map(|bytes| SimpleValue::Uuid(bytes.into())),
        bytes().prop_map(|bytes| SimpleValue::Binary(Binary::from(bytes))),
        short_text().prop_map(SimpleValue::String),
        "[a-z]{0,8}".prop_map(|text| SimpleValue::Symbol(text.into())),
    ]
}

fn value() -> impl Strategy<Value = Value> {
    simple_value()
        .prop_map(Value::from)
        .prop_recursive(2, 6, 3, |inner| {
            let map = btree_map(short_text().prop_map(Value::String), inner.clone(), 0..3);
            prop_oneof![
                vec(inner, 0..3).prop_map(Value::List),
                map.prop_map(|map| Value::Map(map.into_iter().collect())),
            ]
        })
}

fn message_id() -> impl Strategy<Value = MessageId> {
    prop_oneof![
        any::<u64>().prop_map(MessageId::Ulong),
        any::<[u8; 16]>().prop_map(|bytes| MessageId::Uuid(Uuid::from(bytes))),
        bytes().prop_map(|bytes| MessageId::Binary(Binary::from(bytes))),
        short_text().prop_map(MessageId::String),
    ]
}

fn properties() -> impl Strategy<Value = Properties> {
    let symbol = || of("[a-z/]{1,9}".prop_map(Symbol::from));
    let time = || of((1_i64 << 42..1 << 43).prop_map(Timestamp::from));
    let ids = (of(message_id()), of(message_id()));
    let subject = of("[a-z.*%/é]{1,12}|[a-z.]{300}");
    let texts = [(); 4].map(|()| of("\\PC{1,12}"));
    let all = (
        ids,
        subject,
        texts,
        (symbol(), symbol()),
        (time(), time()),
        any::<Option<u32>>(),
    );
    all.prop_map(|(ids, subject, texts, content, times, group_sequence)| {
        let [to, reply_to, group_id, reply_to_group_id] = texts;
        Properties {
            message_id: ids.0,
            user_id: None,
            to,
            subject,
            reply_to,
            correlation_id: ids.1,
            content_type: content.0,
            content_encoding: content.1,
            absolute_expiry_time: times.0,
            creation_time: times.1,
            group_id,
            group_sequence,
            reply_to_group_id,
        }
    })
}

pub(super) fn message_10() -> impl Strategy<Value = Message10> {
    let annotations = || {
        let key = "x-opt-[a-z]{1,4}".prop_map(|name| OwnedKey::Symbol(name.into()));
        let value = value().prop_filter("RabbitMQ 4 cannot deliver a null annotation", |value| {
            *value != Value::Null
        });
        of(btree_map(key, value, 1..3).prop_map(|map| map.into_iter().collect()))
    };
    let data = bytes().prop_map(|bytes| Data(Binary::from(bytes)));
    let sequence = vec(value(), 0..3).prop_map(AmqpSequence);
    let body = prop_oneof![
        vec(data, 1..4).prop_map(|sections| Body::Data(sections.into())),
        vec(sequence, 1..3).prop_map(|sections| Body::Sequence(sections.into())),
        value().prop_map(|value| Body::Value(AmqpValue(value))),
    ];
    let application = btree_map(header_name(), simple_value(), 0..50);
    let sections = (
        annotations(),
        properties(),
        application,
        body,
        annotations(),
    );
    (any::<(bool, u8)>(), sections).prop_map(|((durable, priority), sections)| Message {
        header: Some(Header {
            durable,
            priority: Priority(priority),
            ..Header::default()
        }),
        delivery_annotations: None,
        message_annotations: sections.0.map(MessageAnnotations),
        properties: Some(sections.1),
        application_properties: Some(ApplicationProperties(sections.2.into_iter().collect())),
        body: sections.3,
        footer: sections.4.map(Footer),
    })
}
