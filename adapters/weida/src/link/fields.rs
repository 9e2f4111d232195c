//! The field types of the link: numbers in LEB128, and strings with their length in front.

use bytes::{Buf, BufMut};

/// The error for bytes that violate the format or its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

/// The longest encoding of a number.
pub(super) const MAX_NUMBER_BYTES: usize = 10;

/// Writes fields.
pub(super) trait PutFields: BufMut {
    fn put_number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.put_u8(number as u8 | 0x80);
            number >>= 7;
        }
        self.put_u8(number as u8);
    }

    /// Writes a signed number in zigzag encoding.
    fn put_signed(&mut self, number: i64) {
        self.put_number(((number << 1) ^ (number >> 63)).cast_unsigned());
    }

    fn put_string(&mut self, bytes: impl AsRef<[u8]>) {
        self.put_number(bytes.as_ref().len() as u64);
        self.put_slice(bytes.as_ref());
    }

    /// Writes a field that a reader can skip.
    fn put_tagged(&mut self, tag: u64, value: impl AsRef<[u8]>) {
        self.put_number(tag);
        self.put_string(value);
    }
}

impl<B: BufMut> PutFields for B {}

/// The unread fields of a buffer.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn byte(&mut self) -> Result<u8, Malformed> {
        self.0.try_get_u8().or(Err(Malformed))
    }

    pub(super) fn number(&mut self) -> Result<u64, Malformed> {
        let mut number = 0;
        for index in 0..MAX_NUMBER_BYTES {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(Malformed)
    }

    pub(super) fn signed(&mut self) -> Result<i64, Malformed> {
        let number = self.number()?;
        Ok((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
    }

    /// Reads a length or a count of at most `max`.
    pub(super) fn size(&mut self, max: usize) -> Result<usize, Malformed> {
        match usize::try_from(self.number()?) {
            Ok(size) if size <= max => Ok(size),
            _ => Err(Malformed),
        }
    }

    pub(super) fn bytes(&mut self, max: usize) -> Result<&'a [u8], Malformed> {
        let length = self.size(max)?;
        self.0.split_off(..length).ok_or(Malformed)
    }

    /// Reads the tag and value of the next field, if there is one.
    pub(super) fn tagged(&mut self) -> Result<Option<(u64, Self)>, Malformed> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let tag = self.number()?;
        Ok(Some((tag, Self(self.bytes(usize::MAX)?))))
    }

    pub(super) fn text(&mut self, max: usize) -> Result<&'a str, Malformed> {
        std::str::from_utf8(self.bytes(max)?).or(Err(Malformed))
    }
}
