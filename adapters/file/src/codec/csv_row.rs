//! The values of `to.columns` as one record of CSV (RFC 4180).

use csv::{Terminator, WriterBuilder};
use data_encoding::HEXLOWER;
use weida_engine::ColumnValue;

/// The characters with which a spreadsheet starts a formula, and their full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// The size of the `csv` crate's buffer, which is allocated for each record.
const BUFFER_BYTES: usize = 256;

/// Appends a record. A column without a value is empty.
pub(super) fn write(columns: &[String], values: &[(&str, ColumnValue)], out: &mut Vec<u8>) {
    // The values are in the order of the columns.
    let mut values = values.iter().peekable();
    let fields = columns.iter().map(|column| {
        let value = values.next_if(|(name, _)| *name == column.as_str());
        value.map(|(_, value)| field(value)).unwrap_or_default()
    });
    write_fields(fields, out);
}

pub(super) fn write_fields(fields: impl IntoIterator<Item = impl AsRef<[u8]>>, out: &mut Vec<u8>) {
    let mut writer = WriterBuilder::new()
        .terminator(Terminator::CRLF)
        .buffer_capacity(BUFFER_BYTES)
        .from_writer(out);
    // Dropping the writer flushes it.
    writer.write_record(fields).expect("memory takes a record");
}

fn field(value: &ColumnValue) -> String {
    match value {
        ColumnValue::Json(json) if json == "null" => String::new(),
        ColumnValue::Json(json) => {
            let string = serde_json::from_str::<String>(json).ok();
            defuse(string.as_ref().unwrap_or(json))
        }
        ColumnValue::Bytes(bytes) => HEXLOWER.encode(bytes),
        ColumnValue::List(_) => defuse(&to_json(value)),
    }
}

fn to_json(value: &ColumnValue) -> String {
    match value {
        ColumnValue::Json(json) => json.clone(),
        ColumnValue::Bytes(bytes) => format!("\"{}\"", HEXLOWER.encode(bytes)),
        ColumnValue::List(items) => {
            let items = Vec::from_iter(items.iter().map(to_json));
            format!("[{}]", items.join(","))
        }
    }
}

/// Puts an apostrophe before each part of `text` that a spreadsheet could compute.
fn defuse(text: &str) -> String {
    // Depending on its locale, a spreadsheet also starts a cell after these, in spite of the quotes.
    const SEPARATORS: [char; 4] = [';', '\t', '\r', '\n'];

    let is_formula = |part: &str| {
        let content = part.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | ';'));
        content.starts_with(FORMULA_STARTS) && !is_negative_number(content)
    };
    let mut field = String::with_capacity(text.len());
    if text.starts_with(['\t', '\r']) {
        field.push('\'');
    }
    for part in text.split_inclusive(SEPARATORS) {
        if is_formula(part) {
            field.push('\'');
        }
        field.push_str(part);
    }
    field
}

fn is_negative_number(text: &str) -> bool {
    text.starts_with('-') && text.parse::<f64>().is_ok_and(f64::is_finite)
}

/// Returns whether `line` has at least `count` fields, and leaves no quote open.
pub(super) fn has_fields(line: &[u8], count: usize) -> bool {
    let mut position = Position::FieldStart;
    let mut fields = 1;
    for &byte in line {
        if byte == b',' && !matches!(position, Position::Quoted) {
            fields += 1;
        }
        position.ends_at(byte);
    }
    fields >= count && !matches!(position, Position::Quoted)
}

/// The place of a reader in a record. A line break inside quotes does not end the record.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Position {
    /// At the start of a field, or after a quote that may be the first of two.
    FieldStart,
    Unquoted,
    Quoted,
}

impl Position {
    /// Reads the next byte, and returns whether a record ends with it.
    pub(super) const fn ends_at(&mut self, byte: u8) -> bool {
        let is_end = byte == b'\n' && !matches!(*self, Self::Quoted);
        *self = match (*self, byte) {
            (Self::Quoted, b'"') | (Self::FieldStart | Self::Unquoted, b',' | b'\n') => {
                Self::FieldStart
            }
            (Self::Quoted, _) | (Self::FieldStart, b'"') => Self::Quoted,
            (Self::FieldStart | Self::Unquoted, _) => Self::Unquoted,
        };
        is_end
    }
}
