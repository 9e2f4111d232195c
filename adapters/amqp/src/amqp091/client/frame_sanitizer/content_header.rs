//! The payload of a content header frame: a message's body size and properties. [AMQP091 4.2.6.1]

use weida_engine::message::header_value;

use super::fields::{FieldCursor, find_string, repair_table, replace_invalid_utf8};
use crate::amqp091::client::value::{INVALID_UTF8_MARKER, MOVED_PROPERTY};
use crate::topic::ID;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    ShortString,
    Table,
    Octet,
    Timestamp,
}

/// The properties of the class `basic`, in their order.
const PROPERTIES: [Kind; 14] = {
    let mut kinds = [Kind::ShortString; 14];
    kinds[HEADERS] = Kind::Table;
    kinds[DELIVERY_MODE] = Kind::Octet;
    kinds[PRIORITY] = Kind::Octet;
    kinds[TIMESTAMP] = Kind::Timestamp;
    kinds
};
const HEADERS: usize = 2;
const DELIVERY_MODE: usize = 3;
const PRIORITY: usize = 4;
const MESSAGE_ID: usize = 8;
const TIMESTAMP: usize = 9;

/// A view of a content header, through which it is changed in place.
pub(super) struct ContentHeader<'a> {
    class_and_weight: [u8; 4],
    body_size: &'a mut [u8; 8],
    /// The value of each of the [`PROPERTIES`], without its size.
    values: [Option<&'a mut [u8]>; PROPERTIES.len()],
}

impl<'a> ContentHeader<'a> {
    /// Returns `None` if the payload is truncated.
    pub(super) fn parse(payload: &'a mut [u8]) -> Option<Self> {
        let mut fields = FieldCursor { rest: payload };
        let mut header = Self {
            class_and_weight: *fields.array()?,
            body_size: fields.array()?,
            values: Default::default(),
        };
        let flags = fields.short()?;
        // The lowest bit announces another word of flags, which this class has no use for.
        let mut last_word = flags;
        while last_word & 1 == 1 {
            last_word = fields.short()?;
        }
        for (index, kind) in PROPERTIES.into_iter().enumerate() {
            if flags & flag(index) != 0 {
                header.values[index] = Some(match kind {
                    Kind::ShortString => fields.short_bytes()?,
                    Kind::Table => fields.long_bytes()?,
                    Kind::Octet => fields.take(1)?,
                    Kind::Timestamp => fields.take(8)?,
                });
            }
        }
        Some(header)
    }

    pub(super) const fn body_size(&self) -> u64 {
        u64::from_be_bytes(*self.body_size)
    }

    pub(super) fn clear_body_size(&mut self) {
        self.body_size.fill(0);
    }

    /// Returns the message ID, or else the [`ID`] header.
    pub(super) fn into_id(mut self) -> Option<&'a [u8]> {
        match self.values[MESSAGE_ID].take() {
            Some(id) => Some(id),
            None => find_string(self.values[HEADERS].take()?, ID),
        }
    }

    /// Makes the properties parsable without changing their size, at the cost of the invalid parts.
    pub(super) fn repair(&mut self) {
        for (kind, value) in PROPERTIES.into_iter().zip(&mut self.values) {
            match (kind, value) {
                (Kind::ShortString, Some(text)) => replace_invalid_utf8(text),
                (Kind::Table, Some(entries)) => repair_table(entries),
                (Kind::Octet | Kind::Timestamp, _) | (_, None) => {}
            }
        }
    }

    /// Returns a new payload in which the binary properties are encoded as text, or `None` if there
    /// are none. One that is then too long [moves](MOVED_PROPERTY) to the header table.
    pub(super) fn encode_binary_properties(&self) -> Option<Vec<u8>> {
        let mut indexes = 0..PROPERTIES.len();
        let first = indexes.find(|index| self.binary_value(*index).is_some())?;
        let mut values = (self.values.each_ref()).map(|value| value.as_deref().map(Vec::from));
        for index in first..PROPERTIES.len() {
            let Some(mut text) = self.binary_value(index).map(header_value::encode) else {
                continue;
            };
            if text.len() > usize::from(u8::MAX) {
                let name = format!("{MOVED_PROPERTY}{index}");
                let table = values[HEADERS].get_or_insert_default();
                put(table, Kind::ShortString, name.as_bytes())?;
                table.push(b'S');
                // A long string has the same layout as a table.
                put(table, Kind::Table, text.as_bytes())?;
                text = name;
            }
            values[index] = Some(text.into_bytes());
        }

        let mut flags = 0;
        let mut properties = Vec::new();
        for (index, value) in values.iter().enumerate() {
            if let Some(value) = value {
                flags |= flag(index);
                put(&mut properties, PROPERTIES[index], value)?;
            }
        }
        let start = [&self.class_and_weight[..], &self.body_size[..]].concat();
        Some([&start[..], &flags.to_be_bytes(), &properties].concat())
    }

    /// Returns a short string that a [repair](Self::repair) would damage, or that looks damaged.
    fn binary_value(&self, index: usize) -> Option<&[u8]> {
        if PROPERTIES[index] != Kind::ShortString {
            return None;
        }
        let value = self.values[index].as_deref()?;
        let is_text = str::from_utf8(value).is_ok_and(|text| !text.contains(INVALID_UTF8_MARKER));
        (!is_text).then_some(value)
    }
}

/// Returns the bit which says that the property at `index` is present.
const fn flag(index: usize) -> u16 {
    0x8000 >> index
}

/// Appends a value with its size. Returns `None` if it is too long.
fn put(out: &mut Vec<u8>, kind: Kind, value: &[u8]) -> Option<()> {
    match kind {
        Kind::ShortString => out.push(value.len().try_into().ok()?),
        Kind::Table => out.extend(u32::try_from(value.len()).ok()?.to_be_bytes()),
        Kind::Octet | Kind::Timestamp => {}
    }
    out.extend(value);
    Some(())
}
