//! Primitive types and lists of fields, from front to back. [AMQP10 1.6]
//!
//! Nothing here allocates by what bytes claim: a length is compared with the bytes that are there before anything is made.

use bytes::Bytes;

use super::error::DecodeError;
use super::value::Value;

/// Values inside each other. [amqp 10]
pub(super) const MAX_DEPTH: usize = 8;

/// The bytes of one frame or message.
#[derive(Debug, Clone)]
pub(super) struct Reader<'a> {
    /// What binary values are cut out of, without a copy.
    whole: &'a Bytes,
    rest: &'a [u8],
    /// Entries of lists, maps and arrays that may still be made of it. Each takes many times its bytes.
    entries: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(whole: &'a Bytes) -> Self {
        Self {
            whole,
            rest: whole,
            entries: usize::MAX,
        }
    }

    /// Makes no more entries than that of what comes next, however they nest.
    pub(super) const fn allow(&mut self, entries: usize) {
        self.entries = entries;
    }

    /// So many entries come now.
    pub(super) fn spend(&mut self, entries: usize) -> Result<(), DecodeError> {
        let left = self.entries.checked_sub(entries);
        self.entries = left.ok_or(DecodeError::Crowded)?;
        Ok(())
    }

    /// What was made of a [part](Self::part) was made of the whole.
    pub(super) const fn spent_by(&mut self, part: &Self) {
        self.entries = part.entries;
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) const fn left(&self) -> usize {
        self.rest.len()
    }

    /// Everything that is left.
    pub(super) fn remainder(&self) -> Bytes {
        self.whole.slice_ref(self.rest)
    }

    pub(super) fn take(
        &mut self,
        size: usize,
        what: &'static str,
    ) -> Result<&'a [u8], DecodeError> {
        let short = DecodeError::Short { what };
        let (taken, rest) = self.rest.split_at_checked(size).ok_or(short)?;
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], DecodeError> {
        let taken = self.take(N, what)?;
        taken.try_into().map_err(|_| DecodeError::Short { what })
    }

    pub(super) fn octet(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        self.array::<1>(what).map(|[octet]| octet)
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.rest.first().copied()
    }

    /// Passes over one value without making anything of it, however much is in it.
    pub(super) fn skip(&mut self) -> Result<(), DecodeError> {
        let what = "a value";
        let mut left = 1_usize;
        while left > 0 {
            let got = self.octet(what)?;
            let size = match got {
                // A descriptor, and behind it what it describes.
                0x00 => {
                    left = left.saturating_add(1);
                    continue;
                }
                _ => self.width(got)?,
            };
            self.take(size, what)?;
            left = left.saturating_sub(1);
        }
        Ok(())
    }

    /// How many bytes a value of this format has, behind its size if it has one.
    pub(super) fn width(&mut self, got: u8) -> Result<usize, DecodeError> {
        let what = "a value";
        Ok(match got {
            0x40..=0x4f => 0,
            0x50..=0x5f => 1,
            0x60..=0x6f => 2,
            0x70..=0x7f => 4,
            0x80..=0x8f => 8,
            0x90..=0x9f => 16,
            0xa0..=0xaf | 0xc0..=0xcf | 0xe0..=0xef => self.size(false, what)?,
            0xb0..=0xbf | 0xd0..=0xdf | 0xf0..=0xff => self.size(true, what)?,
            _ => {
                let wanted = "value";
                return Err(DecodeError::Constructor { got, wanted });
            }
        })
    }

    /// A size in one or four bytes, as the format code says.
    pub(super) fn size(&mut self, wide: bool, what: &'static str) -> Result<usize, DecodeError> {
        if wide {
            let size = u32::from_be_bytes(self.array(what)?);
            usize::try_from(size).map_err(|_| DecodeError::Short { what })
        } else {
            self.octet(what).map(usize::from)
        }
    }

    /// The number of a described type, when one comes next.
    pub(super) fn descriptor(&mut self) -> Result<u64, DecodeError> {
        match self.octet("a descriptor")? {
            0x00 => {}
            got => {
                return Err(DecodeError::Constructor {
                    got,
                    wanted: "described type",
                });
            }
        }
        match self.octet("a descriptor")? {
            code @ (0x44 | 0x53 | 0x80) => self.ulong(code),
            code @ (0xa3 | 0xb3) => {
                let size = self.size(code == 0xb3, "a descriptor")?;
                let name = self.take(size, "a descriptor")?;
                Ok(number_of(name))
            }
            got => Err(DecodeError::Constructor {
                got,
                wanted: "descriptor",
            }),
        }
    }

    /// The fields of a list that comes next.
    pub(super) fn list(&mut self) -> Result<Fields<'a>, DecodeError> {
        let what = "a list";
        let (size, count) = match self.octet(what)? {
            0x45 => (0, 0),
            code @ (0xc0 | 0xd0) => {
                let wide = code == 0xd0;
                let size = self.size(wide, what)?;
                let mut counted = self.part(size, what)?;
                let count = counted.size(wide, what)?;
                return Fields::new(counted, count);
            }
            got => {
                return Err(DecodeError::Constructor {
                    got,
                    wanted: "list",
                });
            }
        };
        Fields::new(self.part(size, what)?, count)
    }

    /// A part of these bytes with its own end.
    pub(super) fn part(&mut self, size: usize, what: &'static str) -> Result<Self, DecodeError> {
        Ok(Self {
            whole: self.whole,
            rest: self.take(size, what)?,
            entries: self.entries,
        })
    }

    pub(super) fn ulong(&mut self, code: u8) -> Result<u64, DecodeError> {
        let wanted = "unsigned number";
        match code {
            0x43 | 0x44 => Ok(0),
            0x50 | 0x52 | 0x53 => self.octet(wanted).map(u64::from),
            0x60 => self.array(wanted).map(u16::from_be_bytes).map(u64::from),
            0x70 => self.array(wanted).map(u32::from_be_bytes).map(u64::from),
            0x80 => self.array(wanted).map(u64::from_be_bytes),
            got => Err(DecodeError::Constructor { got, wanted }),
        }
    }

    pub(super) fn long(&mut self, code: u8) -> Result<i64, DecodeError> {
        let wanted = "signed number";
        match code {
            0x51 | 0x54 | 0x55 => self.array(wanted).map(i8::from_be_bytes).map(i64::from),
            0x61 => self.array(wanted).map(i16::from_be_bytes).map(i64::from),
            0x71 => self.array(wanted).map(i32::from_be_bytes).map(i64::from),
            0x81 | 0x83 => self.array(wanted).map(i64::from_be_bytes),
            got => Err(DecodeError::Constructor { got, wanted }),
        }
    }

    pub(super) fn boolean(&mut self, code: u8) -> Result<bool, DecodeError> {
        match code {
            0x41 => Ok(true),
            0x42 => Ok(false),
            0x56 => self.octet("a boolean").map(|it| it != 0),
            got => Err(DecodeError::Constructor {
                got,
                wanted: "boolean",
            }),
        }
    }

    pub(super) fn binary(&mut self, code: u8) -> Result<Bytes, DecodeError> {
        let what = "a binary";
        match code {
            0xa0 | 0xb0 => {
                let size = self.size(code == 0xb0, what)?;
                let taken = self.take(size, what)?;
                Ok(self.whole.slice_ref(taken))
            }
            got => Err(DecodeError::Constructor {
                got,
                wanted: "binary",
            }),
        }
    }

    pub(super) fn text(&mut self, code: u8, symbol: bool) -> Result<&'a str, DecodeError> {
        let (what, wide) = match (symbol, code) {
            (false, 0xa1 | 0xb1) => ("string", code == 0xb1),
            (true, 0xa3 | 0xb3) => ("symbol", code == 0xb3),
            (_, got) => {
                let wanted = if symbol { "symbol" } else { "string" };
                return Err(DecodeError::Constructor { got, wanted });
            }
        };
        let size = self.size(wide, what)?;
        let text = std::str::from_utf8(self.take(size, what)?);
        text.map_err(|_| DecodeError::Text { what })
    }

    pub(super) fn fixed<const N: usize>(
        &mut self,
        what: &'static str,
    ) -> Result<[u8; N], DecodeError> {
        self.array(what)
    }
}

/// The fields of one composite type; those that were left out at its end read as nothing.
#[derive(Debug)]
pub(super) struct Fields<'a> {
    reader: Reader<'a>,
    left: usize,
}

impl<'a> Fields<'a> {
    fn new(reader: Reader<'a>, left: usize) -> Result<Self, DecodeError> {
        // Each field has a byte at least.
        if left > reader.left() {
            return Err(DecodeError::Count {
                got: left,
                bytes: reader.left(),
            });
        }
        Ok(Self { reader, left })
    }

    /// The format code of the next field, unless it is nothing.
    fn code(&mut self) -> Result<Option<u8>, DecodeError> {
        let Some(left) = self.left.checked_sub(1) else {
            return Ok(None);
        };
        self.left = left;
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

    pub(super) fn must_number<T: TryFrom<u64>>(
        &mut self,
        name: &'static str,
    ) -> Result<T, DecodeError> {
        self.number(name)?.ok_or(DecodeError::Missing { name })
    }

    pub(super) fn timestamp(&mut self) -> Result<Option<i64>, DecodeError> {
        let Some(code) = self.code()? else {
            return Ok(None);
        };
        self.reader.long(code).map(Some)
    }

    pub(super) fn string(&mut self) -> Result<Option<Box<str>>, DecodeError> {
        let Some(code) = self.code()? else {
            return Ok(None);
        };
        self.reader.text(code, false).map(|text| Some(text.into()))
    }

    pub(super) fn must_string(&mut self, name: &'static str) -> Result<Box<str>, DecodeError> {
        self.string()?.ok_or(DecodeError::Missing { name })
    }

    pub(super) fn symbol(&mut self) -> Result<Option<Box<str>>, DecodeError> {
        let Some(code) = self.code()? else {
            return Ok(None);
        };
        self.reader.text(code, true).map(|text| Some(text.into()))
    }

    pub(super) fn must_symbol(&mut self, name: &'static str) -> Result<Box<str>, DecodeError> {
        self.symbol()?.ok_or(DecodeError::Missing { name })
    }

    pub(super) fn binary(&mut self) -> Result<Option<Bytes>, DecodeError> {
        let Some(code) = self.code()? else {
            return Ok(None);
        };
        self.reader.binary(code).map(Some)
    }

    /// One symbol, or an array of them.
    pub(super) fn symbols(&mut self) -> Result<Vec<Box<str>>, DecodeError> {
        let wanted = "symbol";
        match self.value()? {
            Value::Null => Ok(Vec::new()),
            Value::Symbol(symbol) => Ok(vec![symbol]),
            Value::Array(items) => items
                .into_iter()
                .map(|item| match item {
                    Value::Symbol(symbol) => Ok(symbol),
                    _ => Err(DecodeError::Text { what: wanted }),
                })
                .collect(),
            _ => Err(DecodeError::Text { what: wanted }),
        }
    }

    /// Whatever it is.
    pub(super) fn value(&mut self) -> Result<Value, DecodeError> {
        let Some(left) = self.left.checked_sub(1) else {
            return Ok(Value::Null);
        };
        self.left = left;
        Value::read(&mut self.reader, 0)
    }

    /// A described field; what it is depends on its number.
    pub(super) fn described<T>(
        &mut self,
        read: impl FnOnce(u64, &mut Reader<'a>) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        if self.left == 0 || self.reader.peek() == Some(0x40) {
            self.code()?;
            return Ok(None);
        }
        self.left = self.left.saturating_sub(1);
        let code = self.reader.descriptor()?;
        read(code, &mut self.reader).map(Some)
    }
}

/// The numbers of described types by name, for peers that spell them out.
fn number_of(name: &[u8]) -> u64 {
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
