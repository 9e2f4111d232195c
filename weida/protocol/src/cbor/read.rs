//! CBOR reader that enforces ascending unsigned keys, length limits and a nesting limit.
//!
//! Skipping inspects each item's initial byte because ciborium's decoder discards the encoded
//! width: half and double floats both decode as `Float`, and `F4` and `F8 14` both as `Simple(20)`.

use std::str;

use ciborium_ll::{Decoder, Error as PullError, Header};

use crate::{caps, error::DecodeError};

/// A zero-copy reader over one encoded header.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
}

/// State of a map being read: the number of remaining entries and the previous key.
pub(crate) struct MapState {
    remaining: usize,
    last: Option<u64>,
}

impl<'a> Reader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Returns the unread bytes.
    pub(crate) const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Starts reading the top-level map.
    pub(crate) fn header_map(&mut self) -> Result<MapState, DecodeError> {
        if self.rest.is_empty() {
            return Err(DecodeError::NotAMap);
        }
        match self.pull()? {
            Header::Map(Some(remaining)) => Ok(MapState {
                remaining,
                last: None,
            }),
            Header::Map(None) => Err(DecodeError::Indefinite),
            _ => Err(DecodeError::NotAMap),
        }
    }

    /// Starts reading a map that is the value of `key`.
    pub(crate) fn value_map(&mut self, key: u64) -> Result<MapState, DecodeError> {
        match self.pull()? {
            Header::Map(Some(remaining)) => Ok(MapState {
                remaining,
                last: None,
            }),
            Header::Map(None) => Err(DecodeError::Indefinite),
            _ => Err(DecodeError::WrongType { key }),
        }
    }

    /// Reads the next key of a map. Returns `None` after the last entry.
    pub(crate) fn key(&mut self, keys: &mut MapState) -> Result<Option<u64>, DecodeError> {
        let Some(remaining) = keys.remaining.checked_sub(1) else {
            return Ok(None);
        };
        keys.remaining = remaining;
        let Header::Positive(key) = self.pull()? else {
            return Err(DecodeError::NonUintKey);
        };
        match keys.last {
            Some(last) if key == last => return Err(DecodeError::DuplicateKey { key }),
            Some(last) if key < last => return Err(DecodeError::UnorderedKey { key }),
            _ => keys.last = Some(key),
        }
        Ok(Some(key))
    }

    /// Fails if any bytes remain.
    pub(crate) const fn end(&self) -> Result<(), DecodeError> {
        match self.rest.len() {
            0 => Ok(()),
            bytes => Err(DecodeError::TrailingBytes { bytes }),
        }
    }

    /// Reads the value of `key` as an unsigned integer.
    pub(crate) fn uint(&mut self, key: u64) -> Result<u64, DecodeError> {
        match self.pull()? {
            Header::Positive(value) => Ok(value),
            other => Err(type_error(&other, key)),
        }
    }

    /// Reads the value of `key` as a string of at most `max_bytes`.
    pub(crate) fn text(&mut self, key: u64, max_bytes: usize) -> Result<&'a str, DecodeError> {
        match self.pull()? {
            Header::Text(Some(got_bytes)) if got_bytes > max_bytes => {
                Err(DecodeError::StringTooLong {
                    key,
                    got_bytes,
                    max_bytes,
                })
            }
            Header::Text(Some(len)) => utf8(self.take(len)?, key),
            other => Err(type_error(&other, key)),
        }
    }

    /// Reads the value of `key` as a 32-byte producer ID.
    pub(crate) fn producer(&mut self, key: u64) -> Result<[u8; caps::PRODUCER_BYTES], DecodeError> {
        match self.pull()? {
            Header::Bytes(Some(caps::PRODUCER_BYTES)) => {
                let bytes = self.take(caps::PRODUCER_BYTES)?;
                bytes.try_into().map_err(|_| DecodeError::Truncated)
            }
            Header::Bytes(Some(got_bytes)) => Err(DecodeError::ProducerLength { got_bytes }),
            other => Err(type_error(&other, key)),
        }
    }

    /// Reads an array header and returns its length, which must not exceed `max`.
    pub(crate) fn array(&mut self, key: u64, max: usize) -> Result<usize, DecodeError> {
        match self.pull()? {
            Header::Array(Some(got)) if got > max => {
                Err(DecodeError::ListTooLong { key, got, max })
            }
            Header::Array(Some(len)) => Ok(len),
            other => Err(type_error(&other, key)),
        }
    }

    /// Reads the value of `key` as an array of at most `max` unsigned integers.
    pub(crate) fn uints(&mut self, key: u64, max: usize) -> Result<Vec<u64>, DecodeError> {
        let len = self.array(key, max)?;
        // Each item needs at least one byte, which bounds the allocation by the input size.
        let mut values = Vec::with_capacity(len.min(self.rest.len()));
        for _ in 0..len {
            values.push(self.uint(key)?);
        }
        Ok(values)
    }

    /// Skips the value of an unknown key, without recursion.
    pub(crate) fn skip(&mut self, key: u64) -> Result<(), DecodeError> {
        let mut open = [0usize; caps::MAX_SKIP_DEPTH];
        let mut depth = 0usize;
        loop {
            let children = self.skip_item(key)?;
            if children > 0 {
                let slot = open.get_mut(depth).ok_or(DecodeError::DepthExceeded {
                    max: caps::MAX_SKIP_DEPTH,
                })?;
                *slot = children;
                depth = depth.saturating_add(1);
            } else {
                // The item is complete. Close every container in which it was the last item.
                loop {
                    let Some(parent) = depth.checked_sub(1) else {
                        return Ok(());
                    };
                    let Some(slot) = open.get_mut(parent) else {
                        return Ok(());
                    };
                    *slot = slot.saturating_sub(1);
                    if *slot > 0 {
                        break;
                    }
                    depth = parent;
                }
            }
        }
    }

    /// Skips one item, excluding nested items, and returns the number of nested items.
    fn skip_item(&mut self, key: u64) -> Result<usize, DecodeError> {
        let initial = *self.rest.first().ok_or(DecodeError::Truncated)?;
        match self.pull()? {
            Header::Positive(_) | Header::Negative(_) => Ok(0),
            Header::Float(_) if initial != 0xF9 => Ok(0),
            Header::Simple(_) if (0xF4..=0xF7).contains(&initial) => Ok(0),
            Header::Bytes(Some(len)) => self.take(len).map(|_| 0),
            Header::Text(Some(len)) => utf8(self.take(len)?, key).map(|_| 0),
            Header::Array(Some(len)) => Ok(len),
            Header::Map(Some(len)) => len.checked_mul(2).ok_or(DecodeError::Truncated),
            Header::Bytes(None) | Header::Text(None) | Header::Array(None) | Header::Map(None) => {
                Err(DecodeError::Indefinite)
            }
            Header::Float(_) | Header::Simple(_) | Header::Tag(_) | Header::Break => {
                Err(DecodeError::ForbiddenItem { initial })
            }
        }
    }

    /// Reads the next item header without allocating. Lengths in it are not yet validated.
    #[inline]
    pub(crate) fn pull(&mut self) -> Result<Header, DecodeError> {
        if let Some((header, rest)) = decode_short_item(self.rest) {
            self.rest = rest;
            return Ok(header);
        }
        self.pull_general()
    }

    fn pull_general(&mut self) -> Result<Header, DecodeError> {
        let mut decoder = Decoder::from(self.rest);
        let header = decoder.pull().map_err(|error| match error {
            PullError::Io(_) => DecodeError::Truncated,
            PullError::Syntax(_) => DecodeError::Malformed,
        })?;
        self.rest = self.rest.get(decoder.offset()..).unwrap_or_default();
        Ok(header)
    }

    /// Consumes and returns the next `len` bytes.
    #[inline]
    pub(crate) fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (bytes, rest) = self
            .rest
            .split_at_checked(len)
            .ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(bytes)
    }
}

/// Fast path for one- and two-byte item headers, which halves the time to decode a typical header.
///
/// Returns `None` if the item needs the general decoder; this does not indicate an error.
#[inline]
fn decode_short_item(bytes: &[u8]) -> Option<(Header, &[u8])> {
    let (&initial, rest) = bytes.split_first()?;
    let (value, rest) = match (initial & 0x1F, rest) {
        (value @ ..24, rest) => (value, rest),
        (24, [value, rest @ ..]) => (*value, rest),
        _ => return None,
    };
    let len = Some(usize::from(value));
    let header = match initial >> 5 {
        0 => Header::Positive(value.into()),
        2 => Header::Bytes(len),
        3 => Header::Text(len),
        4 => Header::Array(len),
        5 => Header::Map(len),
        _ => return None,
    };
    Some((header, rest))
}

/// Returns the error for a known key whose value has an unexpected type.
#[cold]
const fn type_error(found: &Header, key: u64) -> DecodeError {
    match found {
        Header::Bytes(None) | Header::Text(None) | Header::Array(None) | Header::Map(None) => {
            DecodeError::Indefinite
        }
        _ => DecodeError::WrongType { key },
    }
}

#[inline]
pub(crate) fn utf8(bytes: &[u8], key: u64) -> Result<&str, DecodeError> {
    str::from_utf8(bytes).map_err(|_| DecodeError::NotUtf8 { key })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_path_agrees_with_general_decoder() {
        let mut decoded = 0;
        for bytes in (0..=u16::MAX).map(u16::to_be_bytes) {
            let Some((header, rest)) = decode_short_item(&bytes) else {
                continue;
            };
            let mut slow = Reader::new(&bytes);
            assert_eq!(slow.pull_general(), Ok(header), "{bytes:02x?}");
            assert_eq!(slow.rest(), rest);
            decoded += 1;
        }
        assert_eq!((decoded, decode_short_item(&[])), (5 * 25 * 256, None));
        assert_eq!(decode_short_item(&[24]), None);
    }
}
