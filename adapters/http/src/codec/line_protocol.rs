//! The line protocol of InfluxDB.
//!
//! ```text
//! measurement,tag=value field=1.5,other="text" 1767225600000000000
//! ```
//!
//! The servers that read it differ in what they do with line breaks and backslashes. This module
//! writes only what InfluxDB and VictoriaMetrics divide into the same points.

use std::collections::HashSet;
use std::fmt::Write as _;

use serde_json::Value;

/// The names that InfluxDB rejects or discards as the key of a field or tag.
pub(crate) const RESERVED_KEYS: [&str; 5] = ["", "time", "_time", "_field", "_measurement"];

const BOOLEANS: [&str; 10] = [
    "t", "T", "true", "True", "TRUE", "f", "F", "false", "False", "FALSE",
];

/// The nanoseconds in the unit of timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Precision(i64);

impl Precision {
    pub(crate) const NANOSECOND: Self = Self(1);
    const MICROSECOND: Self = Self(1_000);

    /// Reads the parameter `precision` of InfluxDB 1, 2 or 3.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        const SECOND: i64 = 1_000_000_000;
        Some(match text {
            "" | "n" | "ns" | "nanosecond" | "auto" => Self::NANOSECOND,
            "u" | "us" | "microsecond" => Self::MICROSECOND,
            "ms" | "millisecond" => Self(1_000_000),
            "s" | "second" => Self(SECOND),
            "m" => Self(60 * SECOND),
            "h" => Self(3600 * SECOND),
            _ => return None,
        })
    }

    /// Converts nanoseconds since the Unix epoch.
    pub(crate) const fn timestamp(self, nanos: i64) -> i64 {
        nanos.div_euclid(self.0)
    }

    /// Converts a [message's time](weida_engine::Envelope::time_or_arrival_nanos). Its digits below
    /// the millisecond number the messages, so the last ones tell a burst apart.
    pub(crate) fn arrival(self, nanos: u64) -> i64 {
        let nanos = i64::try_from(nanos).unwrap_or(i64::MAX);
        if self == Self::MICROSECOND {
            nanos / 1_000_000 * 1000 + nanos % 1000
        } else {
            self.timestamp(nanos)
        }
    }
}

/// Appends a name with a backslash before each of `special`. A character that cannot be escaped
/// becomes `_`.
fn write_name(name: &str, special: &[char], out: &mut String) {
    let mut chars = name.chars().peekable();
    while let Some(char) = chars.next() {
        let may_escape = char == '\\' && !chars.peek().is_some_and(|next| next.is_alphanumeric());
        if char.is_control() || may_escape {
            out.push('_');
            continue;
        }
        if special.contains(&char) {
            out.push('\\');
        }
        out.push(char);
    }
}

/// Appends a measurement, which must not be empty.
pub(crate) fn write_measurement(name: &str, out: &mut String) {
    // The line would be a comment.
    if name.starts_with('#') {
        out.push('_');
    }
    write_name(name.strip_prefix('#').unwrap_or(name), &[',', ' '], out);
}

/// Appends a tag, unless its value is empty, which the protocol does not allow.
pub(crate) fn write_tag(key: &str, value: &str, out: &mut String) {
    if value.is_empty() {
        return;
    }
    out.push(',');
    write_name(key, &[',', '=', ' '], out);
    out.push('=');
    write_name(value, &[',', '=', ' '], out);
}

fn field_key(name: &str) -> String {
    let mut key = String::with_capacity(name.len());
    write_name(name, &[',', '=', ' ', '"'], &mut key);
    key
}

fn write_string(text: &str, out: &mut String) {
    out.push('"');
    for char in text.chars() {
        match char {
            '"' | '\\' => out.extend(['\\', char]),
            // VictoriaMetrics would read the rest as another point.
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            char => out.push(char),
        }
    }
    out.push('"');
}

/// The error for a value whose fields exceed their limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the names of the flattened fields are too long; shorten the keys with `transform`")]
pub(crate) struct KeysTooLong;

/// Returns the fields for a JSON value, or an empty string if it has only nulls. No field gets the
/// key of one of `tags`.
///
/// # Errors
/// Fails if the keys have more than `max_key_bytes`. Each one repeats the keys of its parents.
pub(crate) fn fields<'a>(
    value: &Value,
    tags: impl Iterator<Item = &'a str>,
    max_key_bytes: usize,
) -> Result<String, KeysTooLong> {
    let mut writer = FieldWriter {
        taken: tags.chain(RESERVED_KEYS).map(field_key).collect(),
        key_bytes_left: max_key_bytes,
        name: String::new(),
        switches: Vec::new(),
        out: String::new(),
    };
    // A field has one type, so each type of a bare value has its own.
    match value {
        Value::Object(members) => {
            for (key, member) in members {
                writer.write_member("", key, member)?;
            }
        }
        Value::String(_) => writer.write_member("", "text", value)?,
        Value::Bool(_) => writer.write_member("", "boolean", value)?,
        Value::Null | Value::Number(_) | Value::Array(_) => {
            writer.write_member("", "value", value)?;
        }
    }
    // VictoriaMetrics stores every text as 0. These come last, so that they take no field's name.
    for (name, is_on) in std::mem::take(&mut writer.switches) {
        writer.name = name;
        writer.write_member("_", "bool", &Value::Bool(is_on))?;
    }
    Ok(writer.out)
}

struct FieldWriter {
    /// The escaped keys that are in use.
    taken: HashSet<String>,
    key_bytes_left: usize,
    /// The keys from the root to the current value, joined by `_`.
    name: String,
    /// The name and state of each text that is `ON` or `OFF`.
    switches: Vec<(String, bool)>,
    out: String,
}

impl FieldWriter {
    /// The parser of JSON bounds the depth of this recursion.
    fn write_member(
        &mut self,
        separator: &str,
        key: &str,
        value: &Value,
    ) -> Result<(), KeysTooLong> {
        let parent_bytes = self.name.len();
        self.name.extend([separator, key]);
        match value {
            Value::Null => {}
            Value::Object(members) => {
                for (key, member) in members {
                    self.write_member("_", key, member)?;
                }
            }
            Value::Array(elements) => {
                for (index, element) in elements.iter().enumerate() {
                    self.write_member("_", &index.to_string(), element)?;
                }
            }
            Value::String(text) => {
                self.write_key()?;
                write_string(text, &mut self.out);
                let is_on = text.eq_ignore_ascii_case("on");
                if is_on || text.eq_ignore_ascii_case("off") {
                    self.switches.push((self.name.clone(), is_on));
                }
            }
            // A number without a suffix is a float.
            Value::Number(_) | Value::Bool(_) => {
                self.write_key()?;
                let _: std::fmt::Result = write!(self.out, "{value}");
            }
        }
        self.name.truncate(parent_bytes);
        Ok(())
    }

    /// Starts a field with the current name, and as many `_` after it as make it unique.
    fn write_key(&mut self) -> Result<(), KeysTooLong> {
        let mut key = field_key(&self.name);
        loop {
            self.key_bytes_left = self
                .key_bytes_left
                .checked_sub(key.len())
                .ok_or(KeysTooLong)?;
            if !self.taken.contains(&key) {
                break;
            }
            key.push('_');
        }
        if !self.out.is_empty() {
            self.out.push(',');
        }
        self.out.extend([&key, "="]);
        self.taken.insert(key);
        Ok(())
    }
}

/// The error for text that is not line protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the payload is not JSON, and its line {number} is not line protocol: {problem}")]
pub(crate) struct InvalidLine {
    number: usize,
    problem: LineProblem,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum LineProblem {
    #[error("it does not start with a measurement and optional tags")]
    Series,
    #[error("it starts with `key=value` instead of a measurement; convert it with `transform`")]
    PairAsMeasurement,
    #[error("a field is not written as `key=value`")]
    Field,
    #[error("a name ends with a backslash")]
    Backslash,
    #[error("a quoted value does not end on this line")]
    OpenQuote,
    #[error("a value is not a number, a boolean or quoted text")]
    Value,
    #[error("the fields are followed by text that is not a timestamp")]
    Timestamp,
}

/// Validates each line of `text`, and adds `timestamp` to those without one. Comments, and fields
/// whose number is not finite, are left out. Each line of the result ends with a line break.
///
/// # Errors
/// Fails at the first invalid line. InfluxDB would read an open quote up to the next quote in the
/// request, and store the points of other messages as that text.
pub(crate) fn stamp(text: &str, timestamp: i64) -> Result<String, InvalidLine> {
    let timestamp = timestamp.to_string();
    let mut out = String::with_capacity(text.len() + timestamp.len() + 2);
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_ascii();
        if !line.is_empty() && !line.starts_with('#') {
            stamp_line(line, &timestamp, &mut out)
                .map_err(|problem| InvalidLine { number, problem })?;
        }
    }
    Ok(out)
}

fn stamp_line(line: &str, default_timestamp: &str, out: &mut String) -> Result<(), LineProblem> {
    let (series, rest) = split_at_unescaped(line, b" ");
    check_series(series)?;
    let mut rest = rest.trim_start_matches(' ');
    let mut fields = Vec::new();
    loop {
        let (key, after_key) = split_at_unescaped(rest, b"=, ");
        if key.is_empty() {
            return Err(LineProblem::Field);
        }
        check_name(key)?;
        let value = after_key.strip_prefix('=').ok_or(LineProblem::Field)?;
        let (is_finite, after_value) = skip_value(value)?;
        if is_finite {
            fields.push(&rest[..rest.len() - after_value.len()]);
        }
        match after_value.strip_prefix(',') {
            Some(next) => rest = next,
            None => {
                rest = after_value;
                break;
            }
        }
    }
    let timestamp = match rest.strip_prefix(' ').map(str::trim_ascii_start) {
        None if rest.is_empty() => default_timestamp,
        Some(timestamp) if timestamp.parse::<i64>().is_ok() => timestamp,
        _ => return Err(LineProblem::Timestamp),
    };
    if !fields.is_empty() {
        out.extend([series, " ", &fields.join(","), " ", timestamp, "\n"]);
    }
    Ok(())
}

fn check_series(text: &str) -> Result<(), LineProblem> {
    let (measurement, mut tags) = split_at_unescaped(text, b",");
    // InfluxDB skips NUL like white space.
    if measurement.is_empty() || measurement.starts_with('\0') {
        return Err(LineProblem::Series);
    }
    // InfluxDB would take `temp=21.5 hum=40`, and create a measurement for each temperature.
    if !split_at_unescaped(measurement, b"=").1.is_empty() {
        return Err(LineProblem::PairAsMeasurement);
    }
    check_name(measurement)?;
    while let Some(tag) = tags.strip_prefix(',') {
        let (key, rest) = split_at_unescaped(tag, b"=,");
        let (value, rest) = split_at_unescaped(rest.strip_prefix('=').unwrap_or_default(), b",");
        if key.is_empty() || value.is_empty() {
            return Err(LineProblem::Series);
        }
        check_name(key)?;
        check_name(value)?;
        tags = rest;
    }
    Ok(())
}

/// Rejects a name that ends with an escaped backslash. Parts of InfluxDB take the delimiter after
/// it for an escaped one and others do not, which crashes version 1.6.
fn check_name(name: &str) -> Result<(), LineProblem> {
    if name.ends_with('\\') {
        return Err(LineProblem::Backslash);
    }
    Ok(())
}

/// Returns whether the value at the start of `text` can be stored, and the text after it.
fn skip_value(text: &str) -> Result<(bool, &str), LineProblem> {
    if let Some(quoted) = text.strip_prefix('"') {
        let rest = split_at_unescaped(quoted, b"\"").1.strip_prefix('"');
        return Ok((true, rest.ok_or(LineProblem::OpenQuote)?));
    }
    let (value, rest) = split_at_unescaped(text, b", ");
    let is_integer = match (value.strip_suffix('i'), value.strip_suffix('u')) {
        (Some(digits), _) => digits.parse::<i64>().is_ok(),
        (_, Some(digits)) => digits.parse::<u64>().is_ok(),
        (None, None) => false,
    };
    if is_integer || BOOLEANS.contains(&value) {
        return Ok((true, rest));
    }
    let number: f64 = value.parse().map_err(|_| LineProblem::Value)?;
    Ok((number.is_finite(), rest))
}

/// Splits `text` before the first of the ASCII `delimiters` that no backslash escapes.
fn split_at_unescaped<'a>(text: &'a str, delimiters: &[u8]) -> (&'a str, &'a str) {
    let mut bytes = text.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        if byte == b'\\' {
            bytes.next();
        } else if delimiters.contains(&byte) {
            return text.split_at(at);
        }
    }
    (text, "")
}
