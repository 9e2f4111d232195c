//! AMQP 0-9-1 field values and messages, independent of `lapin`. [AMQP091 4.2.5]

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::topic::ID;

/// A value of a field table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// `V`: no value.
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
    /// `D`: `mantissa / 10^scale`.
    Decimal {
        /// The number of decimal places.
        scale: u8,
        /// The unscaled value.
        mantissa: i32,
    },
    /// `S`: a long string that is valid UTF-8.
    Text(Box<str>),
    /// `S`: a long string that is not valid UTF-8.
    Octets(Vec<u8>),
    /// `T`: seconds since the Unix epoch.
    Timestamp(u64),
    /// `x`
    Bytes(Vec<u8>),
    /// `A`
    Array(Vec<Self>),
    /// `F`
    Table(Table),
}

/// A field table.
pub type Table = Vec<(Box<str>, Value)>;

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

/// The `delivery-mode` property.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum DeliveryMode {
    /// The property is absent, and the message is transient.
    #[default]
    Unset,
    Transient,
    Persistent,
}

/// The properties of a message (class `basic`).
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Properties {
    pub(crate) content_type: Option<Box<str>>,
    pub(crate) content_encoding: Option<Box<str>>,
    pub(crate) headers: Table,
    pub(crate) delivery_mode: DeliveryMode,
    pub(crate) priority: Option<u8>,
    pub(crate) correlation_id: Option<Box<str>>,
    pub(crate) reply_to: Option<Box<str>>,
    /// The time to live in milliseconds, as a decimal string.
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
        headers
            .find(|(key, _)| **key == *name)
            .map(|(_, value)| value)
    }

    pub(crate) fn text_header(&self, name: &str) -> Option<&str> {
        match self.header(name)? {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the ID by which a `basic.return` is matched to this message.
    pub(crate) fn id(&self) -> &str {
        let id = self.message_id.as_deref().or_else(|| self.text_header(ID));
        id.unwrap_or_default()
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
        let headers = if self.headers.is_empty() {
            0
        } else {
            table_len(&self.headers)
        };
        FIXED + strings + headers + self.priority.map_or(0, |_| 1) + self.timestamp.map_or(0, |_| 8)
    }

    /// Returns the first header key whose name or value does not fit the required short string.
    pub(crate) fn unencodable_key(&self) -> Option<&str> {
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
        let mut candidates = values.chain(self.headers.iter().map(|(name, _)| (&**name, &**name)));
        candidates
            .find(|(_, text)| !is_short_string(text))
            .map(|(key, _)| key)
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

/// Returns whether `text` is a valid short string. Common clients and `lapin` reject NUL.
pub(crate) fn is_short_string(text: &str) -> bool {
    text.len() <= usize::from(u8::MAX) && !text.contains('\0')
}

/// A message that a queue delivered.
#[derive(Debug, Clone)]
pub(crate) struct ReceivedMessage {
    pub(crate) exchange: Box<str>,
    pub(crate) routing_key: Box<str>,
    pub(crate) redelivered: bool,
    pub(crate) properties: Properties,
    pub(crate) payload: Bytes,
}

/// The replacement for each octet of a short string that is not valid UTF-8. Names and IDs may not
/// contain it, so it marks a repaired message.
pub(crate) const INVALID_UTF8_MARKER: char = '\u{1a}';

/// The start of the name of a header that holds a property whose encoded form is too long for a
/// short string. The property holds that name, until `lapin` has parsed the frame.
pub(super) const MOVED_PROPERTY: &str = "x-weida-property-";
