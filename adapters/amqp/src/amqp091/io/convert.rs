//! Values and properties, from the library's types and back. Total in both directions; what cannot be spelled is a fault.

use lapin::BasicProperties;
use lapin::types::{
    AMQPValue, ByteArray, DecimalValue, FieldArray, FieldTable, LongString, ShortString,
};

use super::connection::Fault;
use crate::amqp091::value::{Properties, Table, Value, is_short};

pub(super) fn short(text: &str) -> Result<ShortString, Fault> {
    if !is_short(text) {
        return Err(Fault::Unsendable);
    }
    ShortString::try_new(text).map_err(|_| Fault::Unsendable)
}

pub(super) fn table(table: Table) -> Result<FieldTable, Fault> {
    let mut out = FieldTable::default();
    for (name, value) in table {
        out.insert(short(&name)?, to_library(value)?);
    }
    Ok(out)
}

fn to_library(value: Value) -> Result<AMQPValue, Fault> {
    Ok(match value {
        Value::Void => AMQPValue::Void,
        Value::Bool(it) => AMQPValue::Boolean(it),
        Value::I8(it) => AMQPValue::ShortShortInt(it),
        Value::U8(it) => AMQPValue::ShortShortUInt(it),
        Value::I16(it) => AMQPValue::ShortInt(it),
        Value::U16(it) => AMQPValue::ShortUInt(it),
        Value::I32(it) => AMQPValue::LongInt(it),
        Value::U32(it) => AMQPValue::LongUInt(it),
        Value::I64(it) => AMQPValue::LongLongInt(it),
        Value::F32(it) => AMQPValue::Float(it),
        Value::F64(it) => AMQPValue::Double(it),
        Value::Decimal { scale, mantissa } => AMQPValue::DecimalValue(DecimalValue {
            scale,
            value: mantissa.cast_unsigned(),
        }),
        Value::Text(it) => AMQPValue::LongString(LongString::from(it.as_bytes())),
        Value::Octets(it) => AMQPValue::LongString(LongString::from(it)),
        Value::Timestamp(it) => AMQPValue::Timestamp(it),
        Value::Bytes(it) => AMQPValue::ByteArray(ByteArray::from(it)),
        Value::Array(items) => {
            let items: Result<Vec<_>, _> = items.into_iter().map(to_library).collect();
            AMQPValue::FieldArray(FieldArray::from(items?))
        }
        Value::Table(entries) => AMQPValue::FieldTable(table(entries)?),
    })
}

fn from_library(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Void => Value::Void,
        AMQPValue::Boolean(it) => Value::Bool(*it),
        AMQPValue::ShortShortInt(it) => Value::I8(*it),
        AMQPValue::ShortShortUInt(it) => Value::U8(*it),
        AMQPValue::ShortInt(it) => Value::I16(*it),
        AMQPValue::ShortUInt(it) => Value::U16(*it),
        AMQPValue::LongInt(it) => Value::I32(*it),
        AMQPValue::LongUInt(it) => Value::U32(*it),
        AMQPValue::LongLongInt(it) => Value::I64(*it),
        AMQPValue::Float(it) => Value::F32(*it),
        AMQPValue::Double(it) => Value::F64(*it),
        AMQPValue::DecimalValue(it) => Value::Decimal {
            scale: it.scale,
            mantissa: it.value.cast_signed(),
        },
        AMQPValue::ShortString(it) => Value::Text(it.as_str().into()),
        AMQPValue::LongString(it) => match std::str::from_utf8(it.as_bytes()) {
            Ok(text) => Value::Text(text.into()),
            Err(_) => Value::Octets(it.as_bytes().to_vec()),
        },
        AMQPValue::Timestamp(it) => Value::Timestamp(*it),
        AMQPValue::ByteArray(it) => Value::Bytes(it.as_slice().to_vec()),
        AMQPValue::FieldArray(it) => Value::Array(it.as_slice().iter().map(from_library).collect()),
        AMQPValue::FieldTable(it) => Value::Table(from_table(it)),
    }
}

fn from_table(table: &FieldTable) -> Table {
    let entries = table.inner().iter();
    entries
        .map(|(name, value)| (name.as_str().into(), from_library(value)))
        .collect()
}

/// Persistent is the only delivery mode with a meaning.
const PERSISTENT: u8 = 2;

pub(super) fn from_properties(from: &BasicProperties) -> Properties {
    let text = |it: &Option<ShortString>| it.as_ref().map(|it| Box::from(it.as_str()));
    Properties {
        content_type: text(from.content_type()),
        content_encoding: text(from.content_encoding()),
        headers: from.headers().as_ref().map(from_table).unwrap_or_default(),
        persistent: *from.delivery_mode() == Some(PERSISTENT),
        priority: *from.priority(),
        correlation_id: text(from.correlation_id()),
        reply_to: text(from.reply_to()),
        expiration: text(from.expiration()),
        message_id: text(from.message_id()),
        timestamp: *from.timestamp(),
        kind: text(from.kind()),
        user_id: text(from.user_id()),
        app_id: text(from.app_id()),
    }
}

pub(super) fn to_properties(from: Properties) -> Result<BasicProperties, Fault> {
    let mut out = BasicProperties::default().with_delivery_mode(match from.persistent {
        true => PERSISTENT,
        false => 1,
    });
    if let Some(text) = &from.content_type {
        out = out.with_content_type(short(text)?);
    }
    if let Some(text) = &from.content_encoding {
        out = out.with_content_encoding(short(text)?);
    }
    if !from.headers.is_empty() {
        out = out.with_headers(table(from.headers)?);
    }
    if let Some(priority) = from.priority {
        out = out.with_priority(priority);
    }
    if let Some(text) = &from.correlation_id {
        out = out.with_correlation_id(short(text)?);
    }
    if let Some(text) = &from.reply_to {
        out = out.with_reply_to(short(text)?);
    }
    if let Some(text) = &from.expiration {
        out = out.with_expiration(short(text)?);
    }
    if let Some(text) = &from.message_id {
        out = out.with_message_id(short(text)?);
    }
    if let Some(seconds) = from.timestamp {
        out = out.with_timestamp(seconds);
    }
    if let Some(text) = &from.kind {
        out = out.with_type(short(text)?);
    }
    if let Some(text) = &from.user_id {
        out = out.with_user_id(short(text)?);
    }
    if let Some(text) = &from.app_id {
        out = out.with_app_id(short(text)?);
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every type there is, nested too: what a table held it holds again. [amqp 21 A-15]
    #[test]
    fn amqp_a15_every_field_type_comes_back_as_it_was() {
        let each: Table = [
            Value::Void,
            Value::Bool(true),
            Value::I8(-1),
            Value::U8(200),
            Value::I16(-300),
            Value::U16(60_000),
            Value::I32(-70_000),
            Value::U32(4_000_000_000),
            Value::I64(i64::MIN),
            Value::F32(1.5),
            Value::F64(-0.1),
            Value::Decimal {
                scale: 2,
                mantissa: -1234,
            },
            Value::Text("ü".into()),
            Value::Octets(vec![0xff]),
            Value::Timestamp(1_700_000_000),
            Value::Bytes(vec![0, 1]),
        ]
        .into_iter()
        .enumerate()
        .map(|(at, value)| (format!("{at:02}").into(), value))
        .collect();
        let mut headers = each.clone();
        headers.push(("array".into(), Value::Array(vec![Value::Table(each)])));
        let sent = Properties {
            content_type: Some("text/plain".into()),
            content_encoding: Some("gzip".into()),
            headers,
            persistent: true,
            priority: Some(9),
            correlation_id: Some("c".into()),
            reply_to: Some("r".into()),
            expiration: Some("60000".into()),
            message_id: Some("m".into()),
            timestamp: Some(1),
            kind: Some("t".into()),
            user_id: Some("u".into()),
            app_id: Some("a".into()),
        };
        let library = to_properties(sent.clone()).unwrap();
        assert_eq!(from_properties(&library), sent);
    }

    #[test]
    fn amqp_17_what_does_not_fit_a_short_string_is_refused_and_never_cut() {
        assert!(short(&"x".repeat(255)).is_ok());
        assert!(matches!(short(&"x".repeat(256)), Err(Fault::Unsendable)));
        assert!(matches!(short("a\0b"), Err(Fault::Unsendable)));
        let sent = Properties {
            headers: vec![("n".repeat(256).into(), Value::Void)],
            ..Properties::default()
        };
        assert!(matches!(to_properties(sent), Err(Fault::Unsendable)));
    }

    #[test]
    fn amqp_17_what_cannot_be_sent_is_named() {
        let (longest, long) = ("x".repeat(255), "x".repeat(256));
        for (name, id, key) in [
            (&longest, &longest, None),
            (&long, &longest, Some(&*long)),
            (&longest, &long, Some("message-id")),
        ] {
            let properties = Properties {
                headers: vec![(name.as_str().into(), Value::Void)],
                message_id: Some(id.as_str().into()),
                ..Properties::default()
            };
            assert_eq!(properties.unsendable(), key);
            assert_eq!(to_properties(properties).is_ok(), key.is_none());
        }
    }
}
