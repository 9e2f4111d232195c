//! Converts a value to the text that PostgreSQL parses as the type of its column.
//!
//! Numbers stay text, so that none loses digits. `None` stands for NULL.

use std::borrow::Cow;

use data_encoding::{BASE64, HEXLOWER};
use serde_json::value::RawValue;
use weida_engine::ColumnValue;
use weida_engine::message::json;
use weida_time::TimeError;

use super::table::{Column, TypeKind};
use super::time_text::{self, UnclearTime};

/// PostgreSQL's limit for arrays.
const MAX_DIMENSIONS: usize = 6;
/// The digits of the largest `bigint`.
const MAX_INTEGER_DIGITS: usize = 19;
const LAST_YEAR: u64 = 9999;
/// The Unix time at which [`LAST_YEAR`] ends.
const END_OF_TIME: u64 = 253_402_300_800;

/// The reason why a value does not fit its column.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("it is not a whole number of at most 64 bits")]
    NotWhole,
    #[error("it is not a number")]
    NotNumber,
    #[error(transparent)]
    Time(#[from] TimeError),
    #[error(
        "a number is a date only as Unix seconds of nine or ten digits; send text such as \
         \"1985-06-15\", or write `timestamp(days * 86400)` in `to.columns`"
    )]
    NumberAsDate,
    #[error(
        "a number is not a time of day; send text such as \"13:45:00\", or write \
         `timestamp(seconds)` in `to.columns`"
    )]
    NumberAsTimeOfDay,
    #[error("{0}; read it with `timestamp(text, format, zone)`")]
    UnclearTime(#[from] UnclearTime),
    #[error("it is not valid Unicode text")]
    NotText,
    #[error("it contains the character U+0000")]
    Nul,
    #[error("it contains `\\u0000`, which `jsonb` cannot store; a column of the type `json` can")]
    NulInJsonb,
    #[error("the list nests more than {MAX_DIMENSIONS} levels deep")]
    TooDeep,
}

type Converted<'a> = Result<Option<Cow<'a, str>>, ValueError>;

/// Converts valid JSON without surrounding white space.
pub(crate) fn from_json<'a>(json: &'a str, column: &Column) -> Converted<'a> {
    if !column.is_array {
        storable(scalar(json, column.kind), column)
    } else if json.starts_with('[') {
        Ok(Some(array(json, column.kind, 1)?.into()))
    } else {
        let literal = scalar(json, TypeKind::Other)?;
        if let Some(literal) = &literal
            && column.kind.has_times()
        {
            time_text::check_each(literal, column.kind)?;
        }
        Ok(literal)
    }
}

/// Converts the result of an expression.
pub(crate) fn from_result<'a>(value: &'a ColumnValue, column: &Column) -> Converted<'a> {
    match value {
        ColumnValue::Json(json) => from_json(json, column),
        ColumnValue::List(values) if column.is_array => {
            let items = values
                .iter()
                .map(|value| scalar_result(value, column.kind).map(item));
            Ok(Some(array_literal(items)?.into()))
        }
        ColumnValue::Bytes(_) | ColumnValue::List(_) => {
            storable(scalar_result(value, column.kind), column)
        }
    }
}

/// Rejects JSON that the server would reject as an "unsupported Unicode escape sequence".
fn storable<'a>(converted: Converted<'a>, column: &Column) -> Converted<'a> {
    match converted? {
        Some(json) if column.type_name == "jsonb" && has_escaped_nul(&json) => {
            Err(ValueError::NulInJsonb)
        }
        other => Ok(other),
    }
}

fn has_escaped_nul(json: &str) -> bool {
    // The backslash may itself be escaped.
    json.contains(r"\u0000") && json.split(r"\\").any(|part| part.contains(r"\u0000"))
}

/// Returns the result of an expression as JSON, in which `encode` gives the text of bytes.
pub(crate) fn to_json(value: &ColumnValue, encode: fn(&[u8]) -> String) -> String {
    match value {
        ColumnValue::Json(json) => json.clone(),
        ColumnValue::Bytes(bytes) => serde_json::Value::from(encode(bytes)).to_string(),
        ColumnValue::List(values) => {
            let values = Vec::from_iter(values.iter().map(|value| to_json(value, encode)));
            format!("[{}]", values.join(","))
        }
    }
}

/// Returns bytes in the hex format of `bytea`.
pub(crate) fn hex(bytes: &[u8]) -> String {
    let mut text = String::from("\\x");
    HEXLOWER.encode_append(bytes, &mut text);
    text
}

fn scalar_result(value: &ColumnValue, kind: TypeKind) -> Converted<'_> {
    match value {
        ColumnValue::Json(json) => scalar(json, kind),
        ColumnValue::Bytes(bytes) if kind == TypeKind::Bytes => Ok(Some(hex(bytes).into())),
        ColumnValue::Bytes(bytes) => {
            let decoded = str::from_utf8(bytes).map_err(|_| ValueError::NotText)?;
            text(trim(decoded.into(), kind), kind).map(Some)
        }
        ColumnValue::List(_) => {
            let json = to_json(value, |bytes| BASE64.encode(bytes));
            Ok(scalar(&json, kind)?.map(|text| text.into_owned().into()))
        }
    }
}

fn scalar(json: &str, kind: TypeKind) -> Converted<'_> {
    let converted = match json.as_bytes().first() {
        Some(b'n') => return Ok(None),
        Some(b'"') => {
            let content = trim(unquote(json)?, kind);
            if kind == TypeKind::Json && !is_document(&content) {
                json.into()
            } else {
                text(content, kind)?
            }
        }
        Some(b'-' | b'0'..=b'9') => number(json, kind)?,
        // `bytea` would read the backslashes as its own escapes.
        _ if kind == TypeKind::Bytes => hex(json.as_bytes()).into(),
        _ => text(json.into(), kind)?,
    };
    Ok(Some(converted))
}

/// Returns the content of a JSON string.
pub(crate) fn unquote(json: &str) -> Result<Cow<'_, str>, ValueError> {
    if json.contains('\\') {
        serde_json::from_str(json).map_err(|_| ValueError::NotText)
    } else {
        Ok(json.trim_matches('"').into())
    }
}

/// Removes what [`json::text`] ignores from the text of a number, a time or a document.
fn trim(text: Cow<'_, str>, kind: TypeKind) -> Cow<'_, str> {
    if matches!(kind, TypeKind::Bytes | TypeKind::Other) {
        return text;
    }
    match json::text(text.as_bytes()) {
        Some(trimmed) if trimmed.len() < text.len() => trimmed.to_owned().into(),
        Some(_) | None => text,
    }
}

/// Returns whether `text` is a JSON object or list.
fn is_document(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<&RawValue>(text).is_ok()
}

fn text(text: Cow<'_, str>, kind: TypeKind) -> Result<Cow<'_, str>, ValueError> {
    if text.contains('\0') {
        return Err(ValueError::Nul);
    }
    match kind {
        TypeKind::TimeRange => time_text::check_each(&text, kind)?,
        _ if kind.has_times() => time_text::check(&text, kind)?,
        _ => {}
    }
    match kind {
        // Sensors often report a word such as `unavailable`. The server would reject it too, but
        // at the cost of splitting the batch.
        TypeKind::Integer | TypeKind::Number if is_word(&text) => Err(ValueError::NotNumber),
        TypeKind::Timestamp | TypeKind::Date if is_too_late(&text) => {
            Err(TimeError::TooLate.into())
        }
        TypeKind::Timestamp | TypeKind::Date if is_unix_time(&text) => unix_time(&text),
        TypeKind::Integer => Ok(without_zero_fraction(&text).to_owned().into()),
        // These types skip a date only if a space follows it.
        TypeKind::TimeOfDay if text.get(10..11) == Some("T") && text.get(4..5) == Some("-") => {
            Ok(text.replacen('T', " ", 1).into())
        }
        _ => Ok(text),
    }
}

/// Returns whether `text` is a number with nine or ten digits before its point. Shorter and longer
/// ones may be dates, such as `20260101` and `202601011200`.
fn is_unix_time(text: &str) -> bool {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let mut digits = whole.bytes().chain(fraction.bytes());
    matches!(whole.len(), 9 | 10)
        && !whole.starts_with('0')
        && digits.all(|byte| byte.is_ascii_digit())
}

/// Turns `21.0`, which the server does not parse as an integer, into `21`.
fn without_zero_fraction(text: &str) -> &str {
    text.trim_end_matches('0').strip_suffix('.').unwrap_or(text)
}

fn is_word(text: &str) -> bool {
    !text.bytes().any(|byte| byte.is_ascii_digit()) && text.trim().parse::<f64>().is_err()
}

/// Returns whether `text` starts with a year, or is a Unix time, after [`LAST_YEAR`].
fn is_too_late(text: &str) -> bool {
    match text.trim().split_once('-') {
        Some((year, _)) => year.parse().is_ok_and(|year: u64| year > LAST_YEAR),
        None => text.parse().is_ok_and(|time: u64| time >= END_OF_TIME),
    }
}

fn number(json: &str, kind: TypeKind) -> Result<Cow<'_, str>, ValueError> {
    match kind {
        TypeKind::Integer => {
            let integer = json.parse().ok().or_else(|| whole_number(json));
            Ok(integer.ok_or(ValueError::NotWhole)?.to_string().into())
        }
        TypeKind::Timestamp => unix_time(json),
        TypeKind::Date if is_unix_time(json) => unix_time(json),
        // Debezium counts days for a date, and microseconds for a time of day.
        TypeKind::Date => Err(ValueError::NumberAsDate),
        TypeKind::TimeOfDay => Err(ValueError::NumberAsTimeOfDay),
        TypeKind::Number
        | TypeKind::TimeRange
        | TypeKind::Json
        | TypeKind::Bytes
        | TypeKind::Other => Ok(json.into()),
    }
}

/// Returns the exact value of a number such as `21.0` or `2.1e1`, if it is whole.
fn whole_number(json: &str) -> Option<i64> {
    let (mantissa, exponent) = json.split_once(['e', 'E']).unwrap_or((json, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    let significant = digits.trim_end_matches('0');
    if matches!(significant, "" | "-") {
        return Some(0);
    }
    let point = whole.len().checked_add_signed(exponent.parse().ok()?)?;
    let zeros = point.checked_sub(significant.len())?;
    if zeros > MAX_INTEGER_DIGITS {
        return None;
    }
    format!("{significant}{}", "0".repeat(zeros)).parse().ok()
}

fn unix_time(json: &str) -> Result<Cow<'static, str>, ValueError> {
    let seconds: f64 = json.parse().map_err(|_| ValueError::NotNumber)?;
    Ok(weida_time::from_unix_seconds(seconds)?.to_string().into())
}

fn array(json: &str, kind: TypeKind, dimension: usize) -> Result<String, ValueError> {
    if dimension > MAX_DIMENSIONS {
        return Err(ValueError::TooDeep);
    }
    let elements: Vec<&RawValue> = serde_json::from_str(json).map_err(|_| ValueError::NotText)?;
    array_literal(elements.into_iter().map(RawValue::get).map(|element| {
        if element.starts_with('[') && kind != TypeKind::Json {
            array(element, kind, dimension + 1)
        } else {
            scalar(element, kind).map(item)
        }
    }))
}

fn array_literal(
    items: impl Iterator<Item = Result<String, ValueError>>,
) -> Result<String, ValueError> {
    let mut literal = String::from("{");
    for item in items {
        if literal.len() > 1 {
            literal.push(',');
        }
        literal += &item?;
    }
    Ok(literal + "}")
}

/// Quotes an element of an array literal.
fn item(value: Option<Cow<'_, str>>) -> String {
    match value {
        Some(text) => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
        None => "NULL".to_owned(),
    }
}
