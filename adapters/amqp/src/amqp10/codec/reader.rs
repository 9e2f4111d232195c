//! Decodes primitive types and composite field lists. [AMQP10 1.6]
//!
//! Every declared length is checked against the available bytes before anything is allocated.

use bytes::Bytes;

use super::decode_error::DecodeError;

/// The maximum number of entries in the application properties.
pub(super) const MAX_PROPERTY_ENTRIES: usize = 16 << 10;

/// The maximum nesting depth of values.
pub(super) const MAX_DEPTH: usize = 8;

/// A cursor over the bytes of one frame or message.
#[derive(Debug, Clone)]
pub(super) struct Reader<'a> {
    /// The underlying buffer, from which binary values are sliced without copying.
    buffer: &'a Bytes,
    rest: &'a [u8],
    /// The remaining budget of list, map and array entries. A decoded entry uses far more memory
    /// than its encoding.
    entry_budget: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(buffer: &'a Bytes) -> Self {
        Self {
            buffer,
            rest: buffer,
            entry_budget: usize::MAX,
        }
    }

    /// Sets the entry budget for the following values, including nested entries.
    pub(super) const fn set_entry_budget(&mut self, entries: usize) {
        self.entry_budget = entries;
    }

    /// Deducts `entries` from the budget.
    pub(super) fn consume_entries(&mut self, entries: usize) -> Result<(), DecodeError> {
        let remaining = self.entry_budget.checked_sub(entries);
        self.entry_budget = remaining.ok_or(DecodeError::TooManyEntries)?;
        Ok(())
    }

    /// Adopts the remaining budget of a [sub-reader](Self::sub_reader).
    pub(super) const fn adopt_budget(&mut self, sub_reader: &Self) {
        self.entry_budget = sub_reader.entry_budget;
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) const fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Returns the unread bytes.
    pub(super) fn remainder(&self) -> Bytes {
        self.buffer.slice_ref(self.rest)
    }

    pub(super) fn take(
        &mut self,
        size: usize,
        item: &'static str,
    ) -> Result<&'a [u8], DecodeError> {
        let truncated = DecodeError::Truncated { item };
        let (taken, rest) = self.rest.split_at_checked(size).ok_or(truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    pub(super) fn array<const N: usize>(
        &mut self,
        item: &'static str,
    ) -> Result<[u8; N], DecodeError> {
        let taken = self.take(N, item)?;
        taken
            .try_into()
            .map_err(|_| DecodeError::Truncated { item })
    }

    pub(super) fn octet(&mut self, item: &'static str) -> Result<u8, DecodeError> {
        self.array::<1>(item).map(|[octet]| octet)
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.rest.first().copied()
    }

    /// Skips one value of any size without decoding it.
    pub(super) fn skip(&mut self) -> Result<(), DecodeError> {
        let item = "a value";
        let mut remaining = 1_usize;
        while remaining > 0 {
            let got = self.octet(item)?;
            let size = match got {
                // A described type is two values: the descriptor and the value itself.
                0x00 => {
                    remaining = remaining.saturating_add(1);
                    continue;
                }
                _ => self.width(got)?,
            };
            self.take(size, item)?;
            remaining = remaining.saturating_sub(1);
        }
        Ok(())
    }

    /// Returns the data width for a format code. Consumes the size prefix of variable-width
    /// formats.
    fn width(&mut self, got: u8) -> Result<usize, DecodeError> {
        let item = "a value";
        Ok(match got {
            0x40..=0x4f => 0,
            0x50..=0x5f => 1,
            0x60..=0x6f => 2,
            0x70..=0x7f => 4,
            0x80..=0x8f => 8,
            0x90..=0x9f => 16,
            0xa0..=0xaf | 0xc0..=0xcf | 0xe0..=0xef => self.size(false, item)?,
            0xb0..=0xbf | 0xd0..=0xdf | 0xf0..=0xff => self.size(true, item)?,
            _ => return Err(unexpected(got, "value")),
        })
    }

    /// Reads a size of four bytes if `wide`, and otherwise of one byte.
    pub(super) fn size(&mut self, wide: bool, item: &'static str) -> Result<usize, DecodeError> {
        if wide {
            let size = u32::from_be_bytes(self.array(item)?);
            usize::try_from(size).map_err(|_| DecodeError::Truncated { item })
        } else {
            self.octet(item).map(usize::from)
        }
    }

    /// Reads the constructor of a described type, and returns its descriptor code.
    pub(super) fn descriptor(&mut self) -> Result<u64, DecodeError> {
        match self.octet("a descriptor")? {
            0x00 => {}
            got => return Err(unexpected(got, "described type")),
        }
        match self.octet("a descriptor")? {
            code @ (0x44 | 0x53 | 0x80) => self.ulong(code),
            code @ (0xa3 | 0xb3) => {
                let size = self.size(code == 0xb3, "a descriptor")?;
                let name = self.take(size, "a descriptor")?;
                Ok(descriptor_code(name))
            }
            got => Err(unexpected(got, "descriptor")),
        }
    }

    /// Reads a list header, and returns a cursor over its fields.
    pub(super) fn list(&mut self) -> Result<Fields<'a>, DecodeError> {
        let item = "a list";
        let (size, count) = match self.octet(item)? {
            0x45 => (0, 0),
            code @ (0xc0 | 0xd0) => {
                let wide = code == 0xd0;
                let size = self.size(wide, item)?;
                let mut elements = self.sub_reader(size, item)?;
                let count = elements.size(wide, item)?;
                return Fields::new(elements, count);
            }
            got => return Err(unexpected(got, "list")),
        };
        Fields::new(self.sub_reader(size, item)?, count)
    }

    /// Splits off the next `size` bytes as a separate reader.
    pub(super) fn sub_reader(
        &mut self,
        size: usize,
        item: &'static str,
    ) -> Result<Self, DecodeError> {
        Ok(Self {
            buffer: self.buffer,
            rest: self.take(size, item)?,
            entry_budget: self.entry_budget,
        })
    }

    pub(super) fn ulong(&mut self, code: u8) -> Result<u64, DecodeError> {
        let expected = "unsigned number";
        match code {
            0x43 | 0x44 => Ok(0),
            0x50 | 0x52 | 0x53 => self.octet(expected).map(u64::from),
            0x60 => self.array(expected).map(u16::from_be_bytes).map(u64::from),
            0x70 => self.array(expected).map(u32::from_be_bytes).map(u64::from),
            0x80 => self.array(expected).map(u64::from_be_bytes),
            got => Err(unexpected(got, expected)),
        }
    }

    pub(super) fn long(&mut self, code: u8) -> Result<i64, DecodeError> {
        let expected = "signed number";
        match code {
            0x51 | 0x54 | 0x55 => self.array(expected).map(i8::from_be_bytes).map(i64::from),
            0x61 => self.array(expected).map(i16::from_be_bytes).map(i64::from),
            0x71 => self.array(expected).map(i32::from_be_bytes).map(i64::from),
            0x81 | 0x83 => self.array(expected).map(i64::from_be_bytes),
            got => Err(unexpected(got, expected)),
        }
    }

    pub(super) fn boolean(&mut self, code: u8) -> Result<bool, DecodeError> {
        match code {
            0x41 => Ok(true),
            0x42 => Ok(false),
            0x56 => self.octet("a boolean").map(|octet| octet != 0),
            got => Err(unexpected(got, "boolean")),
        }
    }

    pub(super) fn binary(&mut self, code: u8) -> Result<Bytes, DecodeError> {
        let item = "a binary";
        match code {
            0xa0 | 0xb0 => {
                let size = self.size(code == 0xb0, item)?;
                let taken = self.take(size, item)?;
                Ok(self.buffer.slice_ref(taken))
            }
            got => Err(unexpected(got, "binary")),
        }
    }

    pub(super) fn text(&mut self, code: u8, symbol: bool) -> Result<&'a str, DecodeError> {
        let (item, wide) = match (symbol, code) {
            (false, 0xa1 | 0xb1) => ("string", code == 0xb1),
            (true, 0xa3 | 0xb3) => ("symbol", code == 0xb3),
            (_, got) => {
                let expected = if symbol { "symbol" } else { "string" };
                return Err(unexpected(got, expected));
            }
        };
        let size = self.size(wide, item)?;
        let text = std::str::from_utf8(self.take(size, item)?);
        text.map_err(|_| DecodeError::Text { item })
    }
}

/// A cursor over the fields of a composite type. Omitted trailing fields read as null.
#[derive(Debug)]
pub(super) struct Fields<'a> {
    pub(super) reader: Reader<'a>,
    pub(super) remaining: usize,
}

impl<'a> Fields<'a> {
    pub(super) fn new(reader: Reader<'a>, remaining: usize) -> Result<Self, DecodeError> {
        // Each field occupies at least one byte.
        if remaining > reader.remaining() {
            return Err(DecodeError::Count {
                got: remaining,
                bytes: reader.remaining(),
            });
        }
        Ok(Self { reader, remaining })
    }

    /// Returns the format code of the next field, or `None` if it is null or omitted.
    fn code(&mut self) -> Result<Option<u8>, DecodeError> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(None);
        };
        self.remaining = remaining;
        let code = self.reader.octet("a field")?;
        Ok(Some(code).filter(|code| *code != 0x40))
    }

    pub(super) fn boolean(&mut self) -> Result<bool, DecodeError> {
        let code = self.code()?;
        code.map_or(Ok(false), |code| self.reader.boolean(code))
    }

    pub(super) fn number<T: TryFrom<u64>>(
        &mut self,
        name: &'static str,
    ) -> Result<Option<T>, DecodeError> {
        let Some(code) = self.code()? else {
            return Ok(None);
        };
        let number = T::try_from(self.reader.ulong(code)?);
        number.map(Some).map_err(|_| DecodeError::Invalid { name })
    }

    pub(super) fn required_number<T: TryFrom<u64>>(
        &mut self,
        name: &'static str,
    ) -> Result<T, DecodeError> {
        self.number(name)?.ok_or(DecodeError::Missing { name })
    }

    pub(super) fn timestamp(&mut self) -> Result<Option<i64>, DecodeError> {
        self.code()?.map(|code| self.reader.long(code)).transpose()
    }

    pub(super) fn string(&mut self) -> Result<Option<Box<str>>, DecodeError> {
        let text = self.code()?.map(|code| self.reader.text(code, false));
        Ok(text.transpose()?.map(Box::from))
    }

    pub(super) fn required_string(&mut self, name: &'static str) -> Result<Box<str>, DecodeError> {
        self.string()?.ok_or(DecodeError::Missing { name })
    }

    pub(super) fn symbol(&mut self) -> Result<Option<Box<str>>, DecodeError> {
        let text = self.code()?.map(|code| self.reader.text(code, true));
        Ok(text.transpose()?.map(Box::from))
    }

    pub(super) fn required_symbol(&mut self, name: &'static str) -> Result<Box<str>, DecodeError> {
        self.symbol()?.ok_or(DecodeError::Missing { name })
    }

    pub(super) fn binary(&mut self) -> Result<Option<Bytes>, DecodeError> {
        self.code()?
            .map(|code| self.reader.binary(code))
            .transpose()
    }

    /// Reads a field of the composite type with descriptor `code`.
    pub(super) fn composite<T>(
        &mut self,
        code: u64,
        read: impl FnOnce(Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        self.described(|got, reader| {
            if got == code {
                read(reader.list()?)
            } else {
                Err(DecodeError::Descriptor { code: got })
            }
        })
    }

    /// Reads a field of a described type. `read` receives the descriptor code.
    pub(super) fn described<T>(
        &mut self,
        read: impl FnOnce(u64, &mut Reader<'a>) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        if self.remaining == 0 || self.reader.peek() == Some(0x40) {
            self.code()?;
            return Ok(None);
        }
        self.remaining = self.remaining.saturating_sub(1);
        let code = self.reader.descriptor()?;
        read(code, &mut self.reader).map(Some)
    }
}

const fn unexpected(got: u8, expected: &'static str) -> DecodeError {
    DecodeError::Constructor { got, expected }
}

/// Returns the code of a symbolic descriptor, or `u64::MAX` if it is unknown.
pub(super) fn descriptor_code(name: &[u8]) -> u64 {
    const NAMES: [(&[u8], u64); 39] = [
        (b"amqp:open:list", 0x10),
        (b"amqp:begin:list", 0x11),
        (b"amqp:attach:list", 0x12),
        (b"amqp:flow:list", 0x13),
        (b"amqp:transfer:list", 0x14),
        (b"amqp:disposition:list", 0x15),
        (b"amqp:detach:list", 0x16),
        (b"amqp:end:list", 0x17),
        (b"amqp:close:list", 0x18),
        (b"amqp:error:list", 0x1d),
        (b"amqp:received:list", 0x23),
        (b"amqp:accepted:list", 0x24),
        (b"amqp:rejected:list", 0x25),
        (b"amqp:released:list", 0x26),
        (b"amqp:modified:list", 0x27),
        (b"amqp:source:list", 0x28),
        (b"amqp:target:list", 0x29),
        (b"amqp:delete-on-close:list", 0x2b),
        (b"amqp:delete-on-no-links:list", 0x2c),
        (b"amqp:delete-on-no-messages:list", 0x2d),
        (b"amqp:delete-on-no-links-or-messages:list", 0x2e),
        (b"amqp:coordinator:list", 0x30),
        (b"amqp:declare:list", 0x31),
        (b"amqp:discharge:list", 0x32),
        (b"amqp:declared:list", 0x33),
        (b"amqp:sasl-mechanisms:list", 0x40),
        (b"amqp:sasl-init:list", 0x41),
        (b"amqp:sasl-challenge:list", 0x42),
        (b"amqp:sasl-response:list", 0x43),
        (b"amqp:sasl-outcome:list", 0x44),
        (b"amqp:header:list", 0x70),
        (b"amqp:delivery-annotations:map", 0x71),
        (b"amqp:message-annotations:map", 0x72),
        (b"amqp:properties:list", 0x73),
        (b"amqp:application-properties:map", 0x74),
        (b"amqp:data:binary", 0x75),
        (b"amqp:amqp-sequence:list", 0x76),
        (b"amqp:amqp-value:*", 0x77),
        (b"amqp:footer:map", 0x78),
    ];
    let known = NAMES.iter().find(|(known, _)| *known == name);
    known.map_or(u64::MAX, |(_, number)| *number)
}
