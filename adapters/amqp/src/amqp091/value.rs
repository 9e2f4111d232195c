//! Field values and messages of 0-9-1 as this crate sees them, without the library that reads them. [AMQP091 4.2.5]

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A value of a field table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// Nothing.
    Void,
    /// `t`
    Bool(bool),
    /// `b`
    I8(i8),
    /// `B`
    U8(u8),
    /// `s`
    I16(i16),
    /// `u`
    U16(u16),
    /// `I`
    I32(i32),
    /// `i`
    U32(u32),
    /// `l`
    I64(i64),
    /// `f`
    F32(f32),
    /// `d`
    F64(f64),
    /// `D`: the mantissa over ten to the power of the scale.
    Decimal {
        /// Digits after the point.
        scale: u8,
        /// All digits.
        mantissa: i32,
    },
    /// `S` that is text.
    Text(Box<str>),
    /// `S` that is none.
    Octets(Vec<u8>),
    /// `T`: seconds since 1970.
    Timestamp(u64),
    /// `x`
    Bytes(Vec<u8>),
    /// `A`
    Array(Vec<Self>),
    /// `F`
    Table(Table),
}

/// Names with values.
pub type Table = Vec<(Box<str>, Value)>;

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

/// The properties of a message; a broker stores and hands on all of them, and reads a few.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Properties {
    pub(crate) content_type: Option<Box<str>>,
    pub(crate) content_encoding: Option<Box<str>>,
    pub(crate) headers: Table,
    pub(crate) persistent: bool,
    pub(crate) priority: Option<u8>,
    pub(crate) correlation_id: Option<Box<str>>,
    pub(crate) reply_to: Option<Box<str>>,
    /// Milliseconds, as text.
    pub(crate) expiration: Option<Box<str>>,
    pub(crate) message_id: Option<Box<str>>,
    pub(crate) timestamp: Option<u64>,
    pub(crate) kind: Option<Box<str>>,
    pub(crate) user_id: Option<Box<str>>,
    pub(crate) app_id: Option<Box<str>>,
}

impl Properties {
    pub(crate) fn header(&self, name: &str) -> Option<&Value> {
        let mut headers = self.headers.iter();
        headers.find(|(have, _)| **have == *name).map(|(_, it)| it)
    }

    /// Returns the size of the content header frame that carries these properties.
    pub(crate) fn frame_len(&self) -> usize {
        // Frame header and end, class, weight, body size, flags, delivery mode.
        const FIXED: usize = 8 + 14 + 1;
        let strings = [
            &self.content_type,
            &self.content_encoding,
            &self.correlation_id,
            &self.reply_to,
            &self.expiration,
            &self.message_id,
            &self.kind,
            &self.user_id,
            &self.app_id,
        ];
        let strings: usize = strings
            .into_iter()
            .flatten()
            .map(|text| 1 + text.len())
            .sum();
        let headers = match self.headers.is_empty() {
            true => 0,
            false => table_len(&self.headers),
        };
        FIXED + strings + headers + self.priority.map_or(0, |_| 1) + self.timestamp.map_or(0, |_| 8)
    }

    /// The first key of the metadata whose name or value should be a short string and is none.
    pub(crate) fn unsendable(&self) -> Option<&str> {
        let values = [
            ("content-type", &self.content_type),
            ("content-encoding", &self.content_encoding),
            ("message-id", &self.message_id),
            ("amqp.type", &self.kind),
            ("amqp.app-id", &self.app_id),
        ];
        let values = values
            .into_iter()
            .filter_map(|(key, text)| Some((key, text.as_deref()?)));
        let mut all = values.chain(self.headers.iter().map(|(name, _)| (&**name, &**name)));
        all.find(|(_, text)| !is_short(text)).map(|(key, _)| key)
    }
}

fn table_len(table: &Table) -> usize {
    let entries = table
        .iter()
        .map(|(name, value)| 1 + name.len() + value_len(value));
    4 + entries.sum::<usize>()
}

fn value_len(value: &Value) -> usize {
    1 + match value {
        Value::Void => 0,
        Value::Bool(_) | Value::I8(_) | Value::U8(_) => 1,
        Value::I16(_) | Value::U16(_) => 2,
        Value::I32(_) | Value::U32(_) | Value::F32(_) => 4,
        Value::Decimal { .. } => 5,
        Value::I64(_) | Value::F64(_) | Value::Timestamp(_) => 8,
        Value::Text(text) => 4 + text.len(),
        Value::Octets(bytes) | Value::Bytes(bytes) => 4 + bytes.len(),
        Value::Array(values) => 4 + values.iter().map(value_len).sum::<usize>(),
        Value::Table(table) => table_len(table),
    }
}

/// Whether this can be a short string. A NUL is refused by every broker's clients, and by the library.
pub(crate) fn is_short(text: &str) -> bool {
    text.len() <= usize::from(u8::MAX) && !text.contains('\0')
}

/// A message that a queue delivered.
#[derive(Debug, Clone)]
pub(crate) struct Received {
    pub(crate) exchange: Box<str>,
    pub(crate) routing_key: Box<str>,
    pub(crate) redelivered: bool,
    pub(crate) properties: Properties,
    pub(crate) payload: Bytes,
}

/// What stands where a broker sent bytes that are no text. No name or identifier may hold it, so such a message is known.
pub(crate) const NO_TEXT: char = '\u{1a}';
