//! Dynamically typed AMQP values, for maps that are forwarded. [AMQP10 1.6]

use bytes::{Bytes, BytesMut};

use super::decode_error::DecodeError;
use super::reader::{Fields, MAX_DEPTH, MAX_PROPERTY_ENTRIES, Reader, descriptor_code};
use super::writer::{FieldList, Writer};

/// A value of any AMQP type. Numbers keep their width.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum Value {
    /// The null value.
    #[default]
    Null,
    /// A boolean.
    Boolean(bool),
    /// An unsigned 8-bit integer.
    Ubyte(u8),
    /// An unsigned 16-bit integer.
    Ushort(u16),
    /// An unsigned 32-bit integer.
    Uint(u32),
    /// An unsigned 64-bit integer.
    Ulong(u64),
    /// A signed 8-bit integer.
    Byte(i8),
    /// A signed 16-bit integer.
    Short(i16),
    /// A signed 32-bit integer.
    Int(i32),
    /// A signed 64-bit integer.
    Long(i64),
    /// A 32-bit floating-point number.
    Float(f32),
    /// A 64-bit floating-point number.
    Double(f64),
    /// An undecoded decimal of 4, 8 or 16 bytes.
    Decimal(Bytes),
    /// A Unicode character.
    Char(char),
    /// Milliseconds since the Unix epoch.
    Timestamp(i64),
    /// A UUID.
    Uuid([u8; 16]),
    /// A byte string.
    Binary(Bytes),
    /// A UTF-8 string.
    String(Box<str>),
    /// A symbolic name.
    Symbol(Box<str>),
    /// A sequence of values of any types.
    List(Vec<Self>),
    /// Key-value pairs.
    Map(Vec<(Self, Self)>),
    /// A sequence of values of one type.
    Array(Vec<Self>),
    /// A descriptor and the value that it describes.
    Described(Box<(Self, Self)>),
}

impl Value {
    /// Returns the numeric code of a descriptor.
    pub(crate) fn as_descriptor(&self) -> Option<u64> {
        match self {
            Self::Ulong(code) => Some(*code),
            Self::Symbol(name) => Some(descriptor_code(name.as_bytes())),
            _ => None,
        }
    }

    /// Returns the entry with the given string or symbol key, if this is a map.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Self> {
        let Self::Map(pairs) = self else { return None };
        let named = |key: &Self| match key {
            Self::Symbol(key) | Self::String(key) => **key == *name,
            _ => false,
        };
        let found = pairs.iter().find(|(key, _)| named(key));
        found.map(|(_, value)| value)
    }

    /// Returns the text of a string or symbol.
    #[must_use]
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::String(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the AMQP encoding of the value.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = BytesMut::new();
        self.write(&mut Writer::new(&mut out));
        out.to_vec()
    }

    /// Reverses [`to_bytes`](Self::to_bytes). Returns `None` unless `bytes` is exactly one value.
    #[must_use]
    pub fn from_bytes(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        reader.set_entry_budget(MAX_PROPERTY_ENTRIES);
        let value = Self::read(&mut reader, 0).ok()?;
        reader.is_empty().then_some(value)
    }

    pub(super) fn read(reader: &mut Reader<'_>, depth: usize) -> Result<Self, DecodeError> {
        let code = reader.octet("a value")?;
        Self::read_with_code(reader, code, depth)
    }

    fn read_with_code(
        reader: &mut Reader<'_>,
        code: u8,
        depth: usize,
    ) -> Result<Self, DecodeError> {
        if depth > MAX_DEPTH {
            return Err(DecodeError::TooDeep { max: MAX_DEPTH });
        }
        let deeper = depth.saturating_add(1);
        let narrow = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        Ok(match code {
            0x40 => Self::Null,
            0x41 | 0x42 | 0x56 => Self::Boolean(reader.boolean(code)?),
            0x50 => Self::Ubyte(reader.octet("a ubyte")?),
            0x60 => Self::Ushort(u16::from_be_bytes(reader.array("a ushort")?)),
            0x43 | 0x52 | 0x70 => Self::Uint(narrow(reader.ulong(code)?)),
            0x44 | 0x53 | 0x80 => Self::Ulong(reader.ulong(code)?),
            0x51 => Self::Byte(i8::from_be_bytes(reader.array("a byte")?)),
            0x61 => Self::Short(i16::from_be_bytes(reader.array("a short")?)),
            0x54 => Self::Int(i8::from_be_bytes(reader.array("an int")?).into()),
            0x71 => Self::Int(i32::from_be_bytes(reader.array("an int")?)),
            0x55 | 0x81 => Self::Long(reader.long(code)?),
            0x72 => Self::Float(f32::from_be_bytes(reader.array("a float")?)),
            0x82 => Self::Double(f64::from_be_bytes(reader.array("a double")?)),
            0x74 => Self::Decimal(Bytes::copy_from_slice(reader.take(4, "a decimal")?)),
            0x84 => Self::Decimal(Bytes::copy_from_slice(reader.take(8, "a decimal")?)),
            0x94 => Self::Decimal(Bytes::copy_from_slice(reader.take(16, "a decimal")?)),
            0x73 => {
                let scalar = u32::from_be_bytes(reader.array("a char")?);
                let item = "char";
                Self::Char(char::from_u32(scalar).ok_or(DecodeError::Text { item })?)
            }
            0x83 => Self::Timestamp(reader.long(code)?),
            0x98 => Self::Uuid(reader.array("a uuid")?),
            0xa0 | 0xb0 => Self::Binary(reader.binary(code)?),
            0xa1 | 0xb1 => Self::String(reader.text(code, false)?.into()),
            0xa3 | 0xb3 => Self::Symbol(reader.text(code, true)?.into()),
            0x45 => Self::List(Vec::new()),
            0xc0 | 0xd0 => Self::List(Self::read_compound(reader, code == 0xd0, 1, deeper)?),
            0xc1 | 0xd1 => {
                let mut items = Self::read_compound(reader, code == 0xd1, 2, deeper)?.into_iter();
                let mut pairs = Vec::new();
                while let Some(key) = items.next() {
                    let value = items
                        .next()
                        .ok_or(DecodeError::Truncated { item: "a map" })?;
                    pairs.push((key, value));
                }
                Self::Map(pairs)
            }
            0xe0 | 0xf0 => Self::array(reader, code == 0xf0, deeper)?,
            0x00 => {
                let descriptor = Self::read(reader, deeper)?;
                Self::Described(Box::new((descriptor, Self::read(reader, deeper)?)))
            }
            got => {
                return Err(DecodeError::Constructor {
                    got,
                    expected: "value",
                });
            }
        })
    }

    /// Reads the elements of a list or map. `values_per_entry` is 1 for a list and 2 for a map.
    fn read_compound(
        reader: &mut Reader<'_>,
        wide: bool,
        values_per_entry: usize,
        depth: usize,
    ) -> Result<Vec<Self>, DecodeError> {
        let item = "a list";
        let size = reader.size(wide, item)?;
        let mut items = reader.sub_reader(size, item)?;
        let count = items.size(wide, item)?;
        let bytes = items.remaining();
        if count > bytes {
            return Err(DecodeError::Count { got: count, bytes });
        }
        items.consume_entries(count.div_ceil(values_per_entry))?;
        // Do not preallocate from the declared count, which is untrusted.
        let mut values = Vec::new();
        for _ in 0..count {
            values.push(Self::read(&mut items, depth)?);
        }
        reader.adopt_budget(&items);
        Ok(values)
    }

    fn array(reader: &mut Reader<'_>, wide: bool, depth: usize) -> Result<Self, DecodeError> {
        let item = "an array";
        let size = reader.size(wide, item)?;
        let mut items = reader.sub_reader(size, item)?;
        let count = items.size(wide, item)?;
        let descriptor = match items.peek() {
            Some(0x00) => {
                items.octet(item)?;
                Some(Self::read(&mut items, depth)?)
            }
            _ => None,
        };
        // A descriptor adds a level, as it does when the value is encoded again.
        let inside = depth.saturating_add(descriptor.is_some().into());
        let code = items.octet(item)?;
        // Zero-width elements would allow any count, so limit it to the size in bytes.
        let bytes = items.remaining();
        if count > bytes.max(size) {
            return Err(DecodeError::Count { got: count, bytes });
        }
        items.consume_entries(count)?;
        let mut values = Vec::new();
        for _ in 0..count {
            values.push(Self::read_with_code(&mut items, code, inside)?);
        }
        reader.adopt_budget(&items);
        let values = Self::Array(values);
        Ok(match descriptor {
            // Keep one descriptor for the whole array. A copy per element could use quadratic
            // memory.
            Some(descriptor) => Self::Described(Box::new((descriptor, values))),
            None => values,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Self::Null => writer.octets(&[0x40]),
            Self::Boolean(value) => writer.octets(&[if *value { 0x41 } else { 0x42 }]),
            Self::Ubyte(value) => writer.octets(&[0x50, *value]),
            Self::Ushort(value) => writer.with_code(0x60, &value.to_be_bytes()),
            Self::Uint(value) => writer.uint(*value),
            Self::Ulong(value) => writer.ulong(*value),
            Self::Byte(value) => writer.with_code(0x51, &value.to_be_bytes()),
            Self::Short(value) => writer.with_code(0x61, &value.to_be_bytes()),
            Self::Int(value) => writer.with_code(0x71, &value.to_be_bytes()),
            Self::Long(value) => writer.with_code(0x81, &value.to_be_bytes()),
            Self::Float(value) => writer.with_code(0x72, &value.to_be_bytes()),
            Self::Double(value) => writer.with_code(0x82, &value.to_be_bytes()),
            Self::Decimal(value) => {
                let code = match value.len() {
                    4 => 0x74,
                    8 => 0x84,
                    _ => 0x94,
                };
                writer.with_code(code, value);
            }
            Self::Char(value) => writer.with_code(0x73, &u32::from(*value).to_be_bytes()),
            Self::Timestamp(value) => writer.with_code(0x83, &value.to_be_bytes()),
            Self::Uuid(value) => writer.with_code(0x98, value),
            Self::Binary(value) => writer.variable(0xa0, value),
            Self::String(value) => writer.variable(0xa1, value.as_bytes()),
            Self::Symbol(value) => writer.variable(0xa3, value.as_bytes()),
            Self::List(items) => writer.compound(0xc0, items.len(), |writer| {
                items.iter().for_each(|item| item.write(writer));
            }),
            Self::Map(pairs) => writer.compound(0xc1, pairs.len().saturating_mul(2), |writer| {
                for (key, value) in pairs {
                    key.write(writer);
                    value.write(writer);
                }
            }),
            Self::Array(items) => {
                if !writer.array(items.iter().map(Self::to_bytes)) {
                    // The elements differ in type, or are null or described.
                    Self::List(items.clone()).write(writer);
                }
            }
            Self::Described(described) => {
                writer.octets(&[0x00]);
                described.0.write(writer);
                described.1.write(writer);
            }
        }
    }
}

impl<'a> Fields<'a> {
    /// Reads a field of any type.
    pub(super) fn value(&mut self) -> Result<Value, DecodeError> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(Value::Null);
        };
        self.remaining = remaining;
        Value::read(&mut self.reader, 0)
    }

    /// Reads one symbol or an array of symbols.
    pub(super) fn symbols(&mut self) -> Result<Vec<Box<str>>, DecodeError> {
        let expected = "symbol";
        match self.value()? {
            Value::Null => Ok(Vec::new()),
            Value::Symbol(symbol) => Ok(vec![symbol]),
            Value::Array(items) => items
                .into_iter()
                .map(|item| match item {
                    Value::Symbol(symbol) => Ok(symbol),
                    _ => Err(DecodeError::Text { item: expected }),
                })
                .collect(),
            _ => Err(DecodeError::Text { item: expected }),
        }
    }
}

impl FieldList {
    pub(super) fn value(&mut self, value: &Value) {
        let field = (*value != Value::Null).then_some(value);
        self.field(field, |writer, value| value.write(writer));
    }
}
