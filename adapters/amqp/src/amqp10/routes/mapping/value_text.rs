//! Converts AMQP 1.0 values to header text and back. Type letters shared with 0-9-1 have the same
//! meaning.

use std::borrow::Cow;

use weida_engine::HeaderType;

use crate::amqp10::codec::Value;
use crate::text::{base64url, from_base64url};

/// Returns the text form of a value, and its type.
pub(crate) fn to_text(value: &Value) -> (Cow<'_, str>, HeaderType) {
    let (text, letter) = match value {
        Value::String(text) => return (Cow::Borrowed(text), HeaderType::TEXT),
        Value::Null => (String::new(), b'V'),
        Value::Boolean(value) => (value.to_string(), b't'),
        Value::Byte(value) => (value.to_string(), b'b'),
        Value::Ubyte(value) => (value.to_string(), b'B'),
        Value::Short(value) => (value.to_string(), b's'),
        Value::Ushort(value) => (value.to_string(), b'u'),
        Value::Int(value) => (value.to_string(), b'I'),
        Value::Uint(value) => (value.to_string(), b'i'),
        Value::Long(value) => (value.to_string(), b'l'),
        Value::Ulong(value) => (value.to_string(), b'L'),
        Value::Float(value) => (value.to_string(), b'f'),
        Value::Double(value) => (value.to_string(), b'd'),
        Value::Char(value) => (value.to_string(), b'c'),
        Value::Timestamp(value) => (value.to_string(), b'M'),
        Value::Uuid(value) => (format_uuid(*value), b'U'),
        Value::Binary(value) => (base64url(value), b'x'),
        Value::Symbol(value) => (value.to_string(), b'y'),
        Value::Decimal(_)
        | Value::List(_)
        | Value::Map(_)
        | Value::Array(_)
        | Value::Described(_) => (base64url(&value.to_bytes()), b'E'),
    };
    (text.into(), HeaderType::from_code(letter))
}

/// Reverses [`to_text`]. Text that is not of `value_type` becomes a string.
pub(super) fn from_text(text: &str, value_type: HeaderType) -> Value {
    parse(text, value_type.code()).unwrap_or_else(|| Value::String(text.into()))
}

fn parse(text: &str, letter: u8) -> Option<Value> {
    Some(match letter {
        b'V' => Value::Null,
        b't' => Value::Boolean(text.parse().ok()?),
        b'b' => Value::Byte(text.parse().ok()?),
        b'B' => Value::Ubyte(text.parse().ok()?),
        b's' => Value::Short(text.parse().ok()?),
        b'u' => Value::Ushort(text.parse().ok()?),
        b'I' => Value::Int(text.parse().ok()?),
        b'i' => Value::Uint(text.parse().ok()?),
        b'l' => Value::Long(text.parse().ok()?),
        b'L' => Value::Ulong(text.parse().ok()?),
        b'f' => Value::Float(text.parse().ok()?),
        b'd' => Value::Double(text.parse().ok()?),
        b'c' => Value::Char(text.parse().ok()?),
        b'M' => Value::Timestamp(text.parse().ok()?),
        b'T' => Value::Timestamp(text.parse::<i64>().ok()?.checked_mul(1000)?),
        b'U' => Value::Uuid(parse_uuid(text)?),
        b'x' | b'S' => Value::Binary(from_base64url(text)?.into()),
        b'y' => Value::Symbol(text.into()),
        b'E' => Value::from_bytes(&from_base64url(text)?.into())?,
        _ => return None,
    })
}

/// Formats a UUID as in RFC 9562 §4.
fn format_uuid(bytes: [u8; 16]) -> String {
    let mut text = format!("{:032x}", u128::from_be_bytes(bytes));
    for index in [20, 16, 12, 8] {
        text.insert(index, '-');
    }
    text
}

fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    if text.len() != 36 {
        return None;
    }
    let number = u128::from_str_radix(&text.replace('-', ""), 16).ok()?;
    Some(number.to_be_bytes())
}
