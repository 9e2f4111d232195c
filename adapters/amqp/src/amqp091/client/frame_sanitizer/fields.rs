//! Reads the fields of a frame, and repairs short strings and tables without changing their size.

use crate::amqp091::client::value::INVALID_UTF8_MARKER;

/// The maximum nesting of tables and arrays in a header. Deeper values become byte arrays.
const MAX_DEPTH: usize = 32;

/// A cursor over the fields of a frame. Its methods return `None` if a field is malformed.
pub(super) struct FieldCursor<'a> {
    pub(super) rest: &'a mut [u8],
}

impl<'a> FieldCursor<'a> {
    pub(super) fn take(&mut self, size: usize) -> Option<&'a mut [u8]> {
        self.rest.split_off_mut(..size)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<&'a mut [u8; N]> {
        self.take(N)?.first_chunk_mut()
    }

    pub(super) fn short(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(*self.array()?))
    }

    /// Takes a value whose size is in the octet before it.
    pub(super) fn short_bytes(&mut self) -> Option<&'a mut [u8]> {
        let [size] = *self.array()?;
        self.take(size.into())
    }

    /// Takes a value whose size is in the four octets before it.
    pub(super) fn long_bytes(&mut self) -> Option<&'a mut [u8]> {
        let size = u32::from_be_bytes(*self.array()?);
        self.take(size.try_into().ok()?)
    }

    /// Takes and repairs a short string.
    pub(super) fn short_string(&mut self) -> Option<&'a [u8]> {
        let text = self.short_bytes()?;
        replace_invalid_utf8(text);
        Some(text)
    }

    /// Takes and repairs the remaining entries of a table.
    fn entries(mut self, depth: usize) -> Option<()> {
        while !self.rest.is_empty() {
            self.short_string()?;
            self.value(depth)?;
        }
        Some(())
    }

    /// Takes and repairs a value of a table or an array, and returns its type and its contents.
    fn value(&mut self, depth: usize) -> Option<(u8, &'a [u8])> {
        let [kind] = self.array()?;
        if matches!(kind, b'F' | b'A') && depth >= MAX_DEPTH {
            // Tables, arrays and byte arrays all start with their length.
            *kind = b'x';
        }
        let contents = match kind {
            b'V' => self.take(0)?,
            b't' | b'b' | b'B' => self.take(1)?,
            b's' | b'u' | b'U' => self.take(2)?,
            b'I' | b'i' | b'f' => self.take(4)?,
            b'D' => self.take(5)?,
            b'l' | b'L' | b'd' | b'T' => self.take(8)?,
            b'S' | b'x' | b'F' | b'A' => self.long_bytes()?,
            _ => return None,
        };
        let mut nested = FieldCursor { rest: contents };
        if *kind == b'F' {
            nested.entries(depth + 1)?;
        } else if *kind == b'A' {
            while !nested.rest.is_empty() {
                nested.value(depth + 1)?;
            }
        }
        Some((*kind, contents))
    }
}

/// Repairs the entries of a header table.
pub(super) fn repair_table(entries: &mut [u8]) {
    let fields = FieldCursor { rest: entries };
    if fields.entries(0).is_none() {
        overwrite_table(entries);
    }
}

/// Returns the entry `name` of a table, if it is a long string.
pub(super) fn find_string<'a>(entries: &'a mut [u8], name: &str) -> Option<&'a [u8]> {
    let mut fields = FieldCursor { rest: entries };
    while fields.short_bytes()? != name.as_bytes() {
        fields.value(0)?;
    }
    let (kind, contents) = fields.value(0)?;
    (kind == b'S').then_some(contents)
}

/// Overwrites an unparsable table with valid entries of the same total size, whose names consist of
/// [`INVALID_UTF8_MARKER`].
fn overwrite_table(mut entries: &mut [u8]) {
    while entries.len() >= 2 {
        // If this entry cannot cover the rest, leave room for another one.
        let size = u8::try_from(entries.len() - 2).unwrap_or(u8::MAX / 2);
        let (entry, rest) = entries.split_at_mut(usize::from(size) + 2);
        entry.fill(INVALID_UTF8_MARKER as u8);
        entry[0] = size;
        entry[usize::from(size) + 1] = b'V';
        entries = rest;
    }
}

/// Replaces each invalid octet with [`INVALID_UTF8_MARKER`].
pub(super) fn replace_invalid_utf8(mut bytes: &mut [u8]) {
    while let Err(error) = std::str::from_utf8(bytes) {
        let (_, bad) = bytes.split_at_mut(error.valid_up_to());
        let size = error.error_len().unwrap_or(bad.len());
        let (invalid, rest) = bad.split_at_mut(size);
        invalid.fill(INVALID_UTF8_MARKER as u8);
        bytes = rest;
    }
}
