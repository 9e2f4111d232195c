//! Tests of Protocol Buffers.

use data_encoding::HEXLOWER;
use prost_reflect::prost::Message as _;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto,
    FileDescriptorProto, FileDescriptorSet, MessageOptions, OneofDescriptorProto,
};

use super::{compile, message};
use crate::{Expressions, MessageType, Pipeline, Verdict};

/// A Sparkplug B payload that Google's library has encoded with the schema of Eclipse Tahu.
const SPARKPLUG: &str = "08fbd0eab6b733120d0a0474656d702009656666aa4112080a026f6e200b7000120f1007200858ffffffffffffffffff011800";
const AS_JSON: &str = concat!(
    r#"{"metrics":[{"datatype":9,"float_value":21.3,"name":"temp"},"#,
    r#"{"boolean_value":false,"datatype":11,"name":"on"},"#,
    r#"{"alias":7,"datatype":8,"long_value":18446744073709551615}],"#,
    r#""seq":0,"timestamp":1767225600123}"#
);

/// Describes a message. A field's name is followed by `*` if it repeats, by `|` if it is in a oneof,
/// and by `:TYPE` if its type has a name.
fn descriptor(name: &str, fields: &[(&str, i32, Type)]) -> DescriptorProto {
    let field = |&(text, number, kind): &(&str, i32, Type)| {
        let (name, type_name) = text.split_once(':').unzip();
        let name = name.unwrap_or(text);
        let label = if name.ends_with('*') {
            Label::Repeated
        } else {
            Label::Optional
        };
        FieldDescriptorProto {
            name: Some(name.trim_end_matches(['*', '|']).into()),
            number: Some(number),
            label: Some(label.into()),
            r#type: Some(kind.into()),
            type_name: type_name.map(Into::into),
            oneof_index: name.ends_with('|').then_some(0),
            ..FieldDescriptorProto::default()
        }
    };
    let field: Vec<_> = fields.iter().map(field).collect();
    let oneof = field.iter().find_map(|field| field.oneof_index);
    let oneof = oneof.map(|_| OneofDescriptorProto {
        name: Some("value".into()),
        options: None,
    });
    DescriptorProto {
        name: Some(name.into()),
        field,
        oneof_decl: oneof.into_iter().collect(),
        options: name.ends_with("Entry").then(|| MessageOptions {
            map_entry: Some(true),
            ..MessageOptions::default()
        }),
        ..DescriptorProto::default()
    }
}

fn message_type(name: &str) -> MessageType {
    let file = |package: &str, syntax: &str, message_type| FileDescriptorProto {
        name: Some(package.into()),
        package: Some(package.into()),
        syntax: Some(syntax.into()),
        message_type,
        ..FileDescriptorProto::default()
    };
    let payload = [
        ("timestamp", 1, Type::Uint64),
        ("metrics*:Metric", 2, Type::Message),
        ("seq", 3, Type::Uint64),
    ];
    let metric = [
        ("name", 1, Type::String),
        ("alias", 2, Type::Uint64),
        ("datatype", 4, Type::Uint32),
        ("long_value|", 11, Type::Uint64),
        ("float_value|", 12, Type::Float),
        ("boolean_value|", 14, Type::Bool),
    ];
    let sparkplug = vec![
        descriptor("Payload", &payload),
        descriptor("Metric", &metric),
    ];
    let time = descriptor(
        "Timestamp",
        &[("seconds", 1, Type::Int64), ("nanos", 2, Type::Int32)],
    );
    let mut event = descriptor(
        "Event",
        &[
            ("count", 1, Type::Sint32),
            ("level:Level", 2, Type::Enum),
            ("raw", 3, Type::Bytes),
            ("at:.google.protobuf.Timestamp", 4, Type::Message),
            ("tags*:TagsEntry", 5, Type::Message),
            ("next:Event", 6, Type::Message),
        ],
    );
    event.nested_type = vec![descriptor(
        "TagsEntry",
        &[("key", 1, Type::Int32), ("value", 2, Type::String)],
    )];
    let level = |(name, number): (&str, i32)| EnumValueDescriptorProto {
        name: Some(name.into()),
        number: Some(number),
        options: None,
    };
    event.enum_type = vec![EnumDescriptorProto {
        name: Some("Level".into()),
        value: [("LOW", 0), ("HIGH", 1)].map(level).into(),
        ..EnumDescriptorProto::default()
    }];
    let mut app = file("app", "proto3", vec![event]);
    app.dependency = vec!["google.protobuf".into()];
    let file = vec![
        file("sparkplug", "proto2", sparkplug),
        file("google.protobuf", "proto3", vec![time]),
        app,
    ];
    MessageType::new(&FileDescriptorSet { file }.encode_to_vec(), name).unwrap()
}

/// Transforms a payload. The result is written as the type `name` unless `text` reads that type.
fn convert(name: &str, text: &str, payload: &[u8]) -> Result<Vec<u8>, String> {
    let expressions = Expressions {
        transform: Some(compile(text)),
        input_type: Some(message_type(name)),
        output_type: (!text.contains("protobuf")).then(|| message_type(name)),
        ..Expressions::default()
    };
    let pipeline = Pipeline::new(expressions, None, 1 << 20).unwrap();
    let mut envelope = message(payload);
    match pipeline.evaluate(&envelope, None) {
        Ok(Verdict::Forward(changes)) => changes.apply(&mut envelope).unwrap(),
        Ok(verdict) => panic!("{verdict:?}"),
        Err(error) => return Err(error.problem.to_string()),
    }
    Ok(envelope.payload.into())
}

#[test]
fn sparkplug_payload_converts_to_json_and_back() {
    let encoded = HEXLOWER.decode(SPARKPLUG.as_bytes()).unwrap();
    let json = convert("sparkplug.Payload", "protobuf", &encoded).unwrap();
    assert_eq!(String::from_utf8_lossy(&json), AS_JSON);
    assert_eq!(convert("sparkplug.Payload", "json", &json), Ok(encoded));
    assert_eq!(message_type("app.Event"), message_type("app.Event"));
}

#[test]
fn defaults_enums_maps_and_timestamps_convert() {
    let round_trip = |text| {
        let encoded = convert("app.Event", text, b"").unwrap();
        String::from_utf8(convert("app.Event", "protobuf", &encoded).unwrap()).unwrap()
    };
    assert_eq!(
        round_trip("{'next': null}"),
        r#"{"count":0,"level":0,"raw":"","tags":{}}"#
    );
    assert_eq!(
        round_trip(
            "{'count': -2.0, 'level': 'HIGH', 'raw': 'aGk=', 'at': received_at, 'tags': {'7': 'a'}}"
        ),
        r#"{"at":"2026-01-01T00:00:00.123000456Z","count":-2,"level":1,"raw":"aGk=","tags":{"7":"a"}}"#
    );
}

#[test]
fn value_that_does_not_fit_its_field_is_an_error() {
    for (text, expected) in [
        (
            "{'sequence': 1}",
            "`sparkplug.Payload` has no field \"sequence\"",
        ),
        (
            "{'seq': -1}",
            "`sparkplug.Payload.seq` cannot hold this int",
        ),
        (
            "{'seq': 1.5}",
            "`sparkplug.Payload.seq` cannot hold this double",
        ),
        (
            "{'seq': [1]}",
            "`sparkplug.Payload.seq` cannot hold this list",
        ),
        (
            "{'metrics': [{'float_value': -1e300}]}",
            "`sparkplug.Metric.float_value` cannot hold this double",
        ),
        (
            "{'metrics': [1]}",
            "`sparkplug.Metric` needs a map, not int",
        ),
        (
            "{'metrics': [{'long_value': 1, 'float_value': 1}]}",
            "`sparkplug.Metric.value` takes only one of its fields",
        ),
    ] {
        let error = convert("sparkplug.Payload", text, b"").unwrap_err();
        assert!(error.ends_with(expected), "{text}: {error}");
    }
}

#[test]
fn hostile_payloads_are_rejected_before_they_are_decoded() {
    let nested = (0..70).fold(Vec::new(), |inner, _| {
        let mut outer = vec![0x32];
        prost_reflect::prost::encode_length_delimiter(inner.len(), &mut outer).unwrap();
        [outer, inner].concat()
    });
    for (name, payload, expected) in [
        (
            "sparkplug.Payload",
            b"\x12\0".repeat(250_001),
            "more than 250000 values",
        ),
        ("app.Event", nested, "nests more than 64 levels deep"),
        (
            "app.Event",
            b"\x1a\xff\xff\xff\xff\x0f".to_vec(),
            "it ends inside a value",
        ),
    ] {
        let error = convert(name, "protobuf", &payload).unwrap_err();
        assert!(error.ends_with(expected), "{error}");
    }
}
