//! Converts the result of an expression to a condition, to text or to a payload.

use std::cell::RefCell;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cel::common::types::{
    CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelNull, CelOptional, CelString, CelUInt,
};
use cel::common::value::Val;
use serde::ser::{Error as _, Serialize, Serializer};
use weida_engine::ColumnValue;
use weida_engine::message::envelope::SampleValue;

use crate::big_integer::BigInteger;
use crate::error::EvalProblem;
use crate::{MAX_VALUE_DEPTH, time};

/// The headers that describe how a payload is encoded. They are wrong after a transform.
const ENCODING_HEADERS: [&str; 6] = [
    "content-encoding",
    "mqtt.pfi",
    "mqtt.content-type",
    "amqp.body",
    "amqp.content-type",
    "zmq.frames",
];

pub(crate) fn describes_encoding(header: &str) -> bool {
    let mut names = ENCODING_HEADERS.iter();
    names.any(|name| name.eq_ignore_ascii_case(header))
}

pub(crate) fn wrong_type(value: &dyn Val, expected: &'static str) -> EvalProblem {
    EvalProblem::ResultType {
        got: value.get_type().name().to_owned(),
        expected,
    }
}

/// Returns the content of an optional value, or `null` if it has none.
pub(crate) fn unwrap_optional<'a, 'v>(value: &'a (dyn Val + 'v)) -> &'a (dyn Val + 'v) {
    match value.downcast_ref::<CelOptional<'_>>() {
        Some(optional) => optional.option().unwrap_or(&CelNull),
        None => value,
    }
}

pub(crate) fn condition(value: &dyn Val) -> Result<bool, EvalProblem> {
    let condition = value.downcast_ref::<CelBool>().map(|value| *value.inner());
    condition.ok_or_else(|| wrong_type(value, "true or false"))
}

/// Returns the text of a string, number, boolean, timestamp or duration.
pub(crate) fn text(value: &dyn Val) -> Result<String, EvalProblem> {
    let value = unwrap_optional(value);
    let text = value
        .downcast_ref::<CelString<'_>>()
        .map(|text| text.inner().to_owned());
    text.or_else(|| {
        value
            .downcast_ref::<CelInt>()
            .map(|n| n.inner().to_string())
    })
    .or_else(|| {
        value
            .downcast_ref::<CelUInt>()
            .map(|n| n.inner().to_string())
    })
    .or_else(|| {
        value
            .downcast_ref::<CelDouble>()
            .map(|n| n.inner().to_string())
    })
    .or_else(|| {
        value
            .downcast_ref::<CelBool>()
            .map(|flag| flag.inner().to_string())
    })
    .or_else(|| value.downcast_ref::<BigInteger>().map(|n| n.0.to_string()))
    .or_else(|| time::text(value))
    .ok_or_else(|| wrong_type(value, "text, a number or a boolean"))
}

/// Like [`text`], but returns `None` for `null`.
pub(crate) fn optional_text(value: &dyn Val) -> Result<Option<String>, EvalProblem> {
    match unwrap_optional(value).downcast_ref::<CelNull>() {
        Some(_) => Ok(None),
        None => text(value).map(Some),
    }
}

/// Encodes a payload, and returns it with its media type. Bytes are written as they are. Any other
/// value becomes CBOR if `as_cbor` is set. Otherwise a string becomes text, and the rest JSON.
pub(crate) fn payload(
    value: &dyn Val,
    as_cbor: bool,
) -> Result<(Vec<u8>, &'static str), EvalProblem> {
    let value = unwrap_optional(value);
    let encoder = Encoder::new(value);
    let mut out = Vec::with_capacity(128);
    if let Some(bytes) = value.downcast_ref::<CelBytes<'_>>() {
        Ok((bytes.inner().to_vec(), "application/octet-stream"))
    } else if as_cbor {
        let written = ciborium::into_writer(&encoder, &mut out);
        written.map_err(|error| EvalProblem::Encode(error.to_string()))?;
        Ok((out, "application/cbor"))
    } else if let Some(text) = value.downcast_ref::<CelString<'_>>() {
        Ok((text.as_bytes().to_vec(), "text/plain; charset=utf-8"))
    } else {
        let written = serde_json::to_writer(&mut out, &encoder);
        written.map_err(|error| EvalProblem::Encode(error.to_string()))?;
        Ok((out, "application/json"))
    }
}

/// Returns the value of a column, or `None` for an empty optional.
pub(crate) fn column(value: &dyn Val) -> Result<Option<ColumnValue>, EvalProblem> {
    let optional = value.downcast_ref::<CelOptional<'_>>();
    if optional.is_some_and(|optional| optional.option().is_none()) {
        return Ok(None);
    }
    let value = unwrap_optional(value);
    if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        let elements = || list.inner().iter().map(|element| element.as_ref());
        if elements().any(|element| element.downcast_ref::<CelBytes<'_>>().is_some()) {
            let elements = elements().map(bytes_or_json).collect::<Result<_, _>>()?;
            return Ok(Some(ColumnValue::List(elements)));
        }
    }
    bytes_or_json(value).map(Some)
}

fn bytes_or_json(value: &dyn Val) -> Result<ColumnValue, EvalProblem> {
    if let Some(bytes) = value.downcast_ref::<CelBytes<'_>>() {
        return Ok(ColumnValue::Bytes(bytes.inner().to_vec()));
    }
    serde_json::to_string(&Encoder::new(value))
        .map(ColumnValue::Json)
        .map_err(|error| EvalProblem::Encode(error.to_string()))
}

/// A result of `report.on_change`, in a form that can be compared.
#[derive(Debug, Clone, PartialEq)]
pub struct ReportedValue {
    /// The value, with zeros in the places of the `numbers`. Equal values have equal bytes.
    pub encoded: Vec<u8>,
    /// The numbers to which the route's deadband applies.
    pub numbers: Vec<f64>,
}

pub(crate) fn comparable(
    value: &dyn Val,
    has_deadband: bool,
) -> Result<ReportedValue, EvalProblem> {
    let numbers = RefCell::default();
    let mut encoder = Encoder::new(value);
    encoder.unifies_numbers = true;
    encoder.numbers = has_deadband.then_some(&numbers);
    let encoded = encoder.to_cbor()?;
    Ok(ReportedValue {
        encoded,
        numbers: numbers.take(),
    })
}

/// Encodes a value as CBOR, which unlike JSON has bytes and every number.
pub(crate) fn cbor(value: &dyn Val) -> Result<Vec<u8>, EvalProblem> {
    Encoder::new(value).to_cbor()
}

/// Returns a value as JSON, for display.
pub(crate) fn display(value: &dyn Val) -> String {
    serde_json::to_string(&Encoder::new(value)).unwrap_or_else(|error| error.to_string())
}

/// 2^53, up to which a double holds every integer.
pub(crate) const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

struct Encoder<'a, 'v> {
    value: &'a (dyn Val + 'v),
    depth: usize,
    /// Whether a double without a fraction is written as an integer.
    unifies_numbers: bool,
    /// Collects the numbers for a deadband, which are then written as zeros.
    numbers: Option<&'a RefCell<Vec<f64>>>,
}

impl<'a, 'v> Encoder<'a, 'v> {
    const fn new(value: &'a (dyn Val + 'v)) -> Self {
        Self {
            value,
            depth: 0,
            unifies_numbers: false,
            numbers: None,
        }
    }

    fn to_cbor(&self) -> Result<Vec<u8>, EvalProblem> {
        let mut out = Vec::new();
        let written = ciborium::into_writer(self, &mut out);
        written.map_err(|error| EvalProblem::Encode(error.to_string()))?;
        Ok(out)
    }

    /// Adds `value` to the `numbers`, and returns whether it did. A number whose differences a double
    /// cannot tell stays in the encoded value, so that each of its changes counts.
    fn collects(&self, value: &dyn Val) -> bool {
        let Some(numbers) = self.numbers else {
            return false;
        };
        let number = if let Some(number) = value.downcast_ref::<CelDouble>() {
            *number.inner()
        } else if let Some(number) = value.downcast_ref::<CelInt>() {
            *number.inner() as f64
        } else if let Some(number) = value.downcast_ref::<CelUInt>() {
            *number.inner() as f64
        } else {
            return false;
        };
        let mut numbers = numbers.borrow_mut();
        let fits = number.abs() < MAX_EXACT_INTEGER && numbers.len() < SampleValue::MAX_NUMBERS;
        if fits {
            numbers.push(number);
        }
        fits
    }
}

impl Serialize for Encoder<'_, '_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let value = unwrap_optional(self.value);
        let depth = self.depth + 1;
        let unifies_numbers = self.unifies_numbers;
        let numbers = self.numbers;
        if self.depth > MAX_VALUE_DEPTH {
            Err(S::Error::custom("it nests too deeply"))
        } else if self.collects(value) {
            out.serialize_i64(0)
        } else if let Some(text) = value.downcast_ref::<CelString<'_>>() {
            out.serialize_str(text)
        } else if let Some(number) = value.downcast_ref::<CelInt>() {
            out.serialize_i64(*number.inner())
        } else if let Some(number) = value.downcast_ref::<CelUInt>() {
            out.serialize_u64(*number.inner())
        } else if let Some(number) = value.downcast_ref::<CelDouble>() {
            let is_whole =
                number.inner().fract() == 0.0 && number.inner().abs() < MAX_EXACT_INTEGER;
            if unifies_numbers && is_whole {
                out.serialize_i64(*number.inner() as i64)
            } else if number.is_finite() || !out.is_human_readable() {
                out.serialize_f64(*number.inner())
            } else {
                // JSON has no infinity or NaN, and the other values must not be lost.
                out.serialize_unit()
            }
        } else if let Some(flag) = value.downcast_ref::<CelBool>() {
            out.serialize_bool(*flag.inner())
        } else if let Some(bytes) = value.downcast_ref::<CelBytes<'_>>() {
            if out.is_human_readable() {
                out.serialize_str(&STANDARD.encode(bytes.inner()))
            } else {
                out.serialize_bytes(bytes.inner())
            }
        } else if let Some(list) = value.downcast_ref::<CelList<'_>>() {
            let elements = list.inner().iter();
            out.collect_seq(elements.map(|element| Encoder {
                value: element.as_ref(),
                depth,
                unifies_numbers,
                numbers,
            }))
        } else if let Some(map) = value.downcast_ref::<CelMap<'_>>() {
            // CEL maps have no order. Sorting gives equal messages equal payloads.
            let mut fields: Vec<_> = map.inner().iter().collect();
            fields.sort_unstable_by_key(|(key, _)| *key);
            out.collect_map(fields.into_iter().map(|(key, field)| {
                (
                    Encoder {
                        value: key.inner(),
                        depth,
                        unifies_numbers,
                        numbers: None,
                    },
                    Encoder {
                        value: field.as_ref(),
                        depth,
                        unifies_numbers,
                        numbers,
                    },
                )
            }))
        } else if value.downcast_ref::<CelNull>().is_some() {
            out.serialize_unit()
        } else if let Some(number) = value.downcast_ref::<BigInteger>() {
            out.serialize_i128(number.0)
        } else if let Some(text) = time::text(value) {
            out.serialize_str(&text)
        } else {
            let name = value.get_type().name();
            Err(S::Error::custom(format_args!(
                "it contains a value of the type {name}"
            )))
        }
    }
}
