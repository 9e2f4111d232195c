//! Converts field values and properties to and from `lapin`'s types. Values that cannot be encoded
//! return an error.

use lapin::BasicProperties;
use lapin::types::{
    AMQPValue, ByteArray, DecimalValue, FieldArray, FieldTable, LongString, ShortString,
};

use super::error::ClientError;
use crate::amqp091::client::value::{
    DeliveryMode, MOVED_PROPERTY, Properties, Table, Value, is_short_string,
};

pub(super) fn short_string(text: &str) -> Result<ShortString, ClientError> {
    if !is_short_string(text) {
        return Err(ClientError::Unencodable);
    }
    ShortString::try_new(text).map_err(|_| ClientError::Unencodable)
}

pub(super) fn table(table: Table) -> Result<FieldTable, ClientError> {
    let mut out = FieldTable::default();
    for (name, value) in table {
        out.insert(short_string(&name)?, to_lapin(value)?);
    }
    Ok(out)
}

fn to_lapin(value: Value) -> Result<AMQPValue, ClientError> {
    Ok(match value {
        Value::Void => AMQPValue::Void,
        Value::Bool(value) => AMQPValue::Boolean(value),
        Value::I8(value) => AMQPValue::ShortShortInt(value),
        Value::U8(value) => AMQPValue::ShortShortUInt(value),
        Value::I16(value) => AMQPValue::ShortInt(value),
        Value::U16(value) => AMQPValue::ShortUInt(value),
        Value::I32(value) => AMQPValue::LongInt(value),
        Value::U32(value) => AMQPValue::LongUInt(value),
        Value::I64(value) => AMQPValue::LongLongInt(value),
        Value::F32(value) => AMQPValue::Float(value),
        Value::F64(value) => AMQPValue::Double(value),
        Value::Decimal { scale, mantissa } => AMQPValue::DecimalValue(DecimalValue {
            scale,
            value: mantissa.cast_unsigned(),
        }),
        Value::Text(value) => AMQPValue::LongString(LongString::from(value.as_bytes())),
        Value::Octets(value) => AMQPValue::LongString(LongString::from(value)),
        Value::Timestamp(value) => AMQPValue::Timestamp(value),
        Value::Bytes(value) => AMQPValue::ByteArray(ByteArray::from(value)),
        Value::Array(items) => {
            let items: Result<Vec<_>, _> = items.into_iter().map(to_lapin).collect();
            AMQPValue::FieldArray(FieldArray::from(items?))
        }
        Value::Table(entries) => AMQPValue::FieldTable(table(entries)?),
    })
}

fn from_lapin(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Void => Value::Void,
        AMQPValue::Boolean(value) => Value::Bool(*value),
        AMQPValue::ShortShortInt(value) => Value::I8(*value),
        AMQPValue::ShortShortUInt(value) => Value::U8(*value),
        AMQPValue::ShortInt(value) => Value::I16(*value),
        AMQPValue::ShortUInt(value) => Value::U16(*value),
        AMQPValue::LongInt(value) => Value::I32(*value),
        AMQPValue::LongUInt(value) => Value::U32(*value),
        AMQPValue::LongLongInt(value) => Value::I64(*value),
        AMQPValue::Float(value) => Value::F32(*value),
        AMQPValue::Double(value) => Value::F64(*value),
        AMQPValue::DecimalValue(value) => Value::Decimal {
            scale: value.scale,
            mantissa: value.value.cast_signed(),
        },
        AMQPValue::ShortString(value) => Value::Text(value.as_str().into()),
        AMQPValue::LongString(value) => match std::str::from_utf8(value.as_bytes()) {
            Ok(text) => Value::Text(text.into()),
            Err(_) => Value::Octets(value.as_bytes().to_vec()),
        },
        AMQPValue::Timestamp(value) => Value::Timestamp(*value),
        AMQPValue::ByteArray(value) => Value::Bytes(value.as_slice().to_vec()),
        AMQPValue::FieldArray(value) => {
            Value::Array(value.as_slice().iter().map(from_lapin).collect())
        }
        AMQPValue::FieldTable(value) => Value::Table(from_table(value)),
    }
}

fn from_table(table: &FieldTable) -> Table {
    let entries = table.inner().iter();
    entries
        .map(|(name, value)| (name.as_str().into(), from_lapin(value)))
        .collect()
}

// The values of `delivery-mode`.
const TRANSIENT: u8 = 1;
const PERSISTENT: u8 = 2;

pub(super) fn from_properties(from: &BasicProperties) -> Properties {
    let mut headers = from.headers().as_ref().map(from_table).unwrap_or_default();
    let is_moved = |(name, _): &mut (Box<str>, Value)| name.starts_with(MOVED_PROPERTY);
    let moved = Table::from_iter(headers.extract_if(.., is_moved));
    let text = |value: &Option<ShortString>| {
        let value = value.as_ref()?.as_str();
        match moved.iter().find(|(name, _)| **name == *value) {
            Some((_, Value::Text(encoded))) => Some(encoded.clone()),
            _ => Some(Box::from(value)),
        }
    };
    Properties {
        content_type: text(from.content_type()),
        content_encoding: text(from.content_encoding()),
        headers,
        delivery_mode: match *from.delivery_mode() {
            None => DeliveryMode::Unset,
            Some(PERSISTENT) => DeliveryMode::Persistent,
            Some(_) => DeliveryMode::Transient,
        },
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

pub(super) fn to_properties(from: Properties) -> Result<BasicProperties, ClientError> {
    let mut out = BasicProperties::default();
    match from.delivery_mode {
        DeliveryMode::Unset => {}
        DeliveryMode::Transient => out = out.with_delivery_mode(TRANSIENT),
        DeliveryMode::Persistent => out = out.with_delivery_mode(PERSISTENT),
    }
    if let Some(text) = &from.content_type {
        out = out.with_content_type(short_string(text)?);
    }
    if let Some(text) = &from.content_encoding {
        out = out.with_content_encoding(short_string(text)?);
    }
    if !from.headers.is_empty() {
        out = out.with_headers(table(from.headers)?);
    }
    if let Some(priority) = from.priority {
        out = out.with_priority(priority);
    }
    if let Some(text) = &from.correlation_id {
        out = out.with_correlation_id(short_string(text)?);
    }
    if let Some(text) = &from.reply_to {
        out = out.with_reply_to(short_string(text)?);
    }
    if let Some(text) = &from.expiration {
        out = out.with_expiration(short_string(text)?);
    }
    if let Some(text) = &from.message_id {
        out = out.with_message_id(short_string(text)?);
    }
    if let Some(seconds) = from.timestamp {
        out = out.with_timestamp(seconds);
    }
    if let Some(text) = &from.kind {
        out = out.with_type(short_string(text)?);
    }
    if let Some(text) = &from.user_id {
        out = out.with_user_id(short_string(text)?);
    }
    if let Some(text) = &from.app_id {
        out = out.with_app_id(short_string(text)?);
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_type_round_trips() {
        let all_types: Table = [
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
        .map(|(index, value)| (format!("{index:02}").into(), value))
        .collect();
        let mut headers = all_types.clone();
        headers.push(("array".into(), Value::Array(vec![Value::Table(all_types)])));
        let sent = Properties {
            content_type: Some("text/plain".into()),
            content_encoding: Some("gzip".into()),
            headers,
            delivery_mode: DeliveryMode::Persistent,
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
        let converted = to_properties(sent.clone()).unwrap();
        assert_eq!(from_properties(&converted), sent);
    }

    #[test]
    fn invalid_short_string_is_rejected_not_truncated() {
        assert!(short_string(&"x".repeat(255)).is_ok());
        assert!(matches!(
            short_string(&"x".repeat(256)),
            Err(ClientError::Unencodable)
        ));
        assert!(matches!(
            short_string("a\0b"),
            Err(ClientError::Unencodable)
        ));
        let sent = Properties {
            headers: vec![("n".repeat(256).into(), Value::Void)],
            ..Properties::default()
        };
        assert!(matches!(to_properties(sent), Err(ClientError::Unencodable)));
    }

    #[test]
    fn unencodable_property_is_reported_by_name() {
        let longest = "x".repeat(255);
        let long = "x".repeat(256);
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
            assert_eq!(properties.unencodable_key(), key);
            assert_eq!(to_properties(properties).is_ok(), key.is_none());
        }
    }
}
