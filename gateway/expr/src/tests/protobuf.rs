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

fn well_known_types() -> Vec<DescriptorProto> {
    let time = [("seconds", 1, Type::Int64), ("nanos", 2, Type::Int32)];
    let mut object = descriptor("Struct", &[("fields*:FieldsEntry", 1, Type::Message)]);
    let entry = [("key", 1, Type::String), ("value:Value", 2, Type::Message)];
    object.nested_type = vec![descriptor("FieldsEntry", &entry)];
    let mut value = descriptor(
        "Value",
        &[
            ("null_value|:NullValue", 1, Type::Enum),
            ("number_value|", 2, Type::Double),
            ("string_value|", 3, Type::String),
            ("bool_value|", 4, Type::Bool),
            ("struct_value|:Struct", 5, Type::Message),
            ("list_value|:ListValue", 6, Type::Message),
        ],
    );
    value.enum_type = vec![enumeration("NullValue", &["NULL_VALUE"])];
    vec![
        descriptor("Timestamp", &time),
        descriptor("BoolValue", &[("value", 1, Type::Bool)]),
        descriptor("ListValue", &[("values*:Value", 1, Type::Message)]),
        object,
        value,
    ]
}

/// Describes an enum whose values count from 0.
fn enumeration(name: &str, values: &[&str]) -> EnumDescriptorProto {
    let value = |(name, number): (&&str, i32)| EnumValueDescriptorProto {
        name: Some((*name).into()),
        number: Some(number),
        options: None,
    };
    EnumDescriptorProto {
        name: Some(name.into()),
        value: values.iter().zip(0..).map(value).collect(),
        ..EnumDescriptorProto::default()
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
    let mut event = descriptor(
        "Event",
        &[
            ("count", 1, Type::Sint32),
            ("level:Level", 2, Type::Enum),
            ("raw", 3, Type::Bytes),
            ("at:.google.protobuf.Timestamp", 4, Type::Message),
            ("tags*:TagsEntry", 5, Type::Message),
            ("next:Event", 6, Type::Message),
            ("object:.google.protobuf.Struct", 7, Type::Message),
            ("open:.google.protobuf.BoolValue", 8, Type::Message),
            ("any:.google.protobuf.Value", 9, Type::Message),
            ("log:Log", 10, Type::Message),
        ],
    );
    let log = descriptor("Log", &[("events*:Event", 1, Type::Message)]);
    event.nested_type = vec![descriptor(
        "TagsEntry",
        &[("key", 1, Type::Int32), ("value", 2, Type::String)],
    )];
    event.enum_type = vec![enumeration("Level", &["LOW", "HIGH"])];
    let mut app = file("app", "proto3", vec![event, log]);
    app.dependency = vec!["google.protobuf".into()];
    let file = vec![
        file("sparkplug", "proto2", sparkplug),
        file("google.protobuf", "proto3", well_known_types()),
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
fn structs_and_wrappers_are_plain_values() {
    // The field 7 with {"temp": 35.5}, and the field 8 with false.
    let uplink = HEXLOWER
        .decode(b"3a130a110a0474656d701209110000000000c041404200")
        .unwrap();
    let text = "[has(protobuf.object.temp) && protobuf.object.temp > 30, protobuf.open]";
    assert_eq!(
        convert("app.Event", text, &uplink).unwrap(),
        b"[true,false]"
    );
    let written = convert(
        "app.Event",
        "{'object': {'temp': 35.5}, 'open': false}",
        b"",
    );
    assert_eq!(written, Ok(uplink));

    let text = "{'any': null, 'open': null, 'object': {'a': [0, 'x', null, {'b': false}, []], \
                'id': 9007199254740993, 'raw': b'hi', 'at': timestamp(0)}}";
    let encoded = convert("app.Event", text, b"").unwrap();
    let read = convert(
        "app.Event",
        "[protobuf.any, has(protobuf.open), protobuf.object]",
        &encoded,
    );
    let expected = concat!(
        r#"[null,false,{"a":[0.0,"x",null,{"b":false},[]],"at":"1970-01-01T00:00:00Z","#,
        r#""id":"9007199254740993","raw":"aGk="}]"#
    );
    assert_eq!(String::from_utf8(read.unwrap()).unwrap(), expected);
    for text in ["{'object': [1]}", "{'open': {'value': true}}"] {
        assert!(convert("app.Event", text, b"").is_err(), "{text}");
    }
}

#[test]
fn check_follows_paths_through_the_schema() {
    let event = message_type("app.Event");
    for (text, expected) in [
        ("has(protobuf.next.next.cuont)", "did you mean `count`?"),
        ("protobuf.?next['nope']", "`app.Event` has no field `nope`"),
        ("protobuf.log.events[0].nope", "has no field `nope`"),
        (
            "protobuf.log.events.exists(e, has(e.nope))",
            "has no field `nope`",
        ),
        (
            "protobuf.log.events.filter(e, true).map(e, e.nope)",
            "has no field `nope`",
        ),
        ("protobuf.log.events.count", "before `count` has no fields"),
        ("protobuf.open.value", "before `value` has no fields"),
        ("protobuf.level == 'HIGH'", "write its number, 1"),
        (
            "'LOW' != protobuf.?next.level.orValue(0)",
            "write its number, 0",
        ),
        (
            "protobuf.log.events.all(e, e.level in ['HIGH'])",
            "never equals \"HIGH\"",
        ),
        (
            "'HIGH' in protobuf.log.events.map(e, e.level)",
            "never equals \"HIGH\"",
        ),
    ] {
        let error = event.check(&compile(text)).unwrap_err();
        let report = format!("{error}; {}", error.help());
        assert!(report.contains(expected), "{text}: {report}");
    }
    for text in [
        "protobuf.object.a[0].b == 'x' && protobuf.any.c && protobuf.level == 1",
        "protobuf.tags[7] == 'x' && protobuf.tags.all(k, k > 0)",
        "protobuf.log.events.map(e, {'n': e.count}).all(e, e.n > 0)",
        "protobuf.merge({'site': 'ulm'}).site == json.site",
    ] {
        assert_eq!(event.check(&compile(text)), Ok(()), "{text}");
    }
}

#[test]
fn prefix_of_a_schema_registry_is_named() {
    let error = convert("app.Event", "protobuf", b"\0\0\0\0\x07\0\x08\x02").unwrap_err();
    assert!(
        error.contains("schema registry") && error.ends_with("first type"),
        "{error}"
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
