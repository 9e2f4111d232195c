//! Converts AMQP 0-9-1 field values to header text and back.
//!
//! A header's `HeaderType` code is the letter of its field type, so that an AMQP sink can restore
//! the same value with the same width.

use std::borrow::Cow;

use weida_engine::HeaderType;

use crate::amqp091::Value;
use crate::text::{base64url, from_base64url};

/// The maximum CBOR nesting when decoding a table or an array. Each table takes three levels.
const MAX_NESTING: usize = 128;

/// Returns the text form of a value, and its type.
pub(crate) fn to_text(value: &Value) -> (Cow<'_, str>, HeaderType) {
    let nested = || {
        let mut bytes = Vec::new();
        ciborium::into_writer(value, &mut bytes).expect("serializing into memory cannot fail");
        base64url(&bytes)
    };
    let (text, letter) = match value {
        Value::Text(text) => return (Cow::Borrowed(text), HeaderType::TEXT),
        Value::Void => (String::new(), b'V'),
        Value::Bool(value) => (value.to_string(), b't'),
        Value::I8(value) => (value.to_string(), b'b'),
        Value::U8(value) => (value.to_string(), b'B'),
        Value::I16(value) => (value.to_string(), b's'),
        Value::U16(value) => (value.to_string(), b'u'),
        Value::I32(value) => (value.to_string(), b'I'),
        Value::U32(value) => (value.to_string(), b'i'),
        Value::I64(value) => (value.to_string(), b'l'),
        Value::F32(value) => (value.to_string(), b'f'),
        Value::F64(value) => (value.to_string(), b'd'),
        Value::Decimal { scale, mantissa } => (decimal(*scale, *mantissa), b'D'),
        Value::Octets(value) => (base64url(value), b'S'),
        Value::Timestamp(value) => (value.to_string(), b'T'),
        Value::Bytes(value) => (base64url(value), b'x'),
        Value::Array(_) => (nested(), b'A'),
        Value::Table(_) => (nested(), b'F'),
    };
    (text.into(), HeaderType::from_code(letter))
}

/// Reverses [`to_text`]. Returns `None` for plain text, and for text that is not of
/// `value_type`.
pub(crate) fn from_text(text: &str, value_type: HeaderType) -> Option<Value> {
    let letter = value_type.code();
    Some(match letter {
        b'V' => Value::Void,
        b't' => Value::Bool(text.parse().ok()?),
        b'b' => Value::I8(text.parse().ok()?),
        b'B' => Value::U8(text.parse().ok()?),
        b's' => Value::I16(text.parse().ok()?),
        b'u' => Value::U16(text.parse().ok()?),
        b'I' => Value::I32(text.parse().ok()?),
        b'i' => Value::U32(text.parse().ok()?),
        // `L` and `M` are AMQP 1.0's `ulong` and its timestamp in milliseconds.
        b'l' | b'L' => Value::I64(text.parse().ok()?),
        b'f' => Value::F32(text.parse().ok()?),
        b'd' => Value::F64(text.parse().ok()?),
        b'D' => from_decimal(text)?,
        b'S' => Value::Octets(from_base64url(text)?),
        b'T' => Value::Timestamp(text.parse().ok()?),
        b'M' => Value::Timestamp(text.parse::<u64>().ok()? / 1000),
        b'x' => Value::Bytes(from_base64url(text)?),
        b'A' | b'F' => {
            let bytes = from_base64url(text)?;
            let value: Value =
                ciborium::de::from_reader_with_recursion_limit(&*bytes, MAX_NESTING).ok()?;
            let fits = match value {
                Value::Array(_) => letter == b'A',
                Value::Table(_) => letter == b'F',
                _ => false,
            };
            return fits.then_some(value);
        }
        _ => return None,
    })
}

/// Formats a decimal, as in `-12.34`.
fn decimal(scale: u8, mantissa: i32) -> String {
    let scale = usize::from(scale);
    let digits = format!("{:0>width$}", mantissa.unsigned_abs(), width = scale + 1);
    let (integer, fraction) = digits.split_at(digits.len() - scale);
    let sign = if mantissa < 0 { "-" } else { "" };
    match fraction {
        "" => format!("{sign}{integer}"),
        fraction => format!("{sign}{integer}.{fraction}"),
    }
}

fn from_decimal(text: &str) -> Option<Value> {
    let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
    Some(Value::Decimal {
        scale: u8::try_from(fraction.len()).ok()?,
        mantissa: format!("{integer}{fraction}").parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Void),
            any::<bool>().prop_map(Value::Bool),
            any::<i8>().prop_map(Value::I8),
            any::<u8>().prop_map(Value::U8),
            any::<i16>().prop_map(Value::I16),
            any::<u16>().prop_map(Value::U16),
            any::<i32>().prop_map(Value::I32),
            any::<u32>().prop_map(Value::U32),
            any::<i64>().prop_map(Value::I64),
            any::<f32>().prop_map(Value::F32),
            any::<f64>().prop_map(Value::F64),
            any::<(u8, i32)>().prop_map(|(scale, mantissa)| Value::Decimal { scale, mantissa }),
            ".{0,20}".prop_map(|text| Value::Text(text.into())),
            any::<u64>().prop_map(Value::Timestamp),
            proptest::collection::vec(any::<u8>(), 0..20).prop_map(Value::Bytes),
            proptest::collection::vec(any::<u8>(), 0..20).prop_map(Value::Octets),
        ];
        leaf.prop_recursive(4, 20, 4, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
                proptest::collection::vec((".{0,5}".prop_map(Into::into), inner), 0..4)
                    .prop_map(Value::Table),
            ]
        })
    }

    proptest! {
        #[test]
        fn every_value_round_trips_as_text(value in any_value()) {
            let (text, value_type) = to_text(&value);
            let restored = from_text(&text, value_type).unwrap_or_else(|| Value::Text(text.into()));
            prop_assert_eq!(restored, value);
        }

        /// A weida peer may send any type code with any text.
        #[test]
        fn mismatched_type_code_does_not_panic(text in ".{0,60}", code: u8) {
            let _: Option<Value> = from_text(&text, HeaderType::from_code(code));
        }
    }

    #[test]
    fn decimals_use_plain_notation() {
        for (scale, mantissa, text) in [
            (2, 1234, "12.34"),
            (3, 5, "0.005"),
            (0, -7, "-7"),
            (1, -7, "-0.7"),
        ] {
            assert_eq!(decimal(scale, mantissa), text);
        }
    }
}
