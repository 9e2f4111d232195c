//! Extension keys of a DATA header: keys 64 and above.
//!
//! The protocol never assigns these keys, and peers skip those that they do not recognize. Because
//! keys are in ascending order, extensions form the end of the map. A decoded header keeps them as
//! a byte slice and parses it on demand.

use crate::{
    caps::{FIRST_EXTENSION_KEY, MAX_EXTENSION_ITEMS},
    cbor::{Reader, Writer, utf8},
    error::DecodeError,
};
use ciborium_ll::Header;

/// The extension keys of a header, borrowed from its bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extensions<'a> {
    /// Keys and values, already checked for well-formedness and ascending keys.
    raw: &'a [u8],
    pairs: usize,
}

/// Owned extension keys for an outgoing header. The encoding is canonical regardless of insertion
/// order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtensionsBuf {
    raw: Vec<u8>,
    pairs: usize,
}

/// A scalar extension value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtensionItem<'a> {
    /// An unsigned integer.
    Uint(u64),
    /// A UTF-8 string.
    Text(&'a str),
    /// A byte string.
    Bytes(&'a [u8]),
}

/// A value: one item, or a flat list of at most [`MAX_EXTENSION_ITEMS`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExtensionValue<'a> {
    /// One item.
    Item(ExtensionItem<'a>),
    /// A flat list.
    List(Vec<ExtensionItem<'a>>),
}

/// Error returned by [`ExtensionsBuf::insert`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ExtensionError {
    /// The key is reserved for the protocol.
    #[error("key {key} is reserved; extension keys start at 64")]
    ReservedKey {
        /// The key.
        key: u64,
    },
    /// The key is already set.
    #[error("key {key} is already set")]
    Duplicate {
        /// The key.
        key: u64,
    },
    /// The list is too long.
    #[error("list of {got} items exceeds the limit of {max}")]
    ListTooLong {
        /// Item count.
        got: usize,
        /// The limit.
        max: usize,
    },
}

// === impl Extensions ===

impl<'a> Extensions<'a> {
    /// Wraps `pairs` key-value pairs that the CBOR reader has already validated.
    pub(crate) const fn from_checked(raw: &'a [u8], pairs: usize) -> Self {
        Self { raw, pairs }
    }

    /// Returns the number of keys, including those whose value is not a valid [`ExtensionValue`].
    pub const fn len(&self) -> usize {
        self.pairs
    }

    /// Returns `true` if there are no extension keys.
    pub const fn is_empty(&self) -> bool {
        self.pairs == 0
    }

    /// Returns the value of `key`, or `None` if it is absent or has an unsupported type.
    pub fn get(&self, key: u64) -> Option<ExtensionValue<'a>> {
        self.iter()
            .find_map(|(found, value)| (found == key).then_some(value))
    }

    /// Iterates over the entries in ascending key order, skipping values of unsupported types.
    pub fn iter(&self) -> impl Iterator<Item = (u64, ExtensionValue<'a>)> + use<'a> {
        let mut reader = Reader::new(self.raw);
        std::iter::from_fn(move || {
            while !reader.rest().is_empty() {
                let Ok(Header::Positive(key)) = reader.pull() else {
                    return None;
                };
                let mut lookahead = reader;
                if let Some(value) = read_value(&mut lookahead, key) {
                    reader = lookahead;
                    return Some((key, value));
                }
                reader.skip(key).ok()?;
            }
            None
        })
    }

    pub(crate) const fn raw(&self) -> &'a [u8] {
        self.raw
    }
}

// === impl ExtensionsBuf ===

impl ExtensionsBuf {
    /// Creates an empty buffer.
    pub const fn new() -> Self {
        Self {
            raw: Vec::new(),
            pairs: 0,
        }
    }

    /// Inserts a key.
    ///
    /// # Errors
    ///
    /// Returns an [`ExtensionError`] and leaves the buffer unchanged if the key or value is
    /// invalid.
    pub fn insert(&mut self, key: u64, value: &ExtensionValue<'_>) -> Result<(), ExtensionError> {
        if key < FIRST_EXTENSION_KEY {
            return Err(ExtensionError::ReservedKey { key });
        }
        if let ExtensionValue::List(items) = value
            && items.len() > MAX_EXTENSION_ITEMS
        {
            return Err(ExtensionError::ListTooLong {
                got: items.len(),
                max: MAX_EXTENSION_ITEMS,
            });
        }
        let offset = self.position_of(key)?;
        // Append, then rotate into position. Keys are usually inserted in order, so nothing moves.
        let tail_len = self.raw.len().saturating_sub(offset);
        self.raw.reserve(estimated_len(value));
        write_pair(&mut self.raw, key, value);
        if let Some(tail) = self.raw.get_mut(offset..) {
            tail.rotate_left(tail_len);
        }
        self.pairs = self.pairs.saturating_add(1);
        Ok(())
    }

    /// Borrows the extensions for use in a header.
    pub fn as_extensions(&self) -> Extensions<'_> {
        Extensions {
            raw: &self.raw,
            pairs: self.pairs,
        }
    }

    /// Returns the byte offset at which to insert `key`.
    fn position_of(&self, key: u64) -> Result<usize, ExtensionError> {
        let mut reader = Reader::new(&self.raw);
        loop {
            let offset = self.raw.len().saturating_sub(reader.rest().len());
            match reader.pull() {
                Ok(Header::Positive(found)) if found == key => {
                    return Err(ExtensionError::Duplicate { key });
                }
                Ok(Header::Positive(found)) if found < key && reader.skip(found).is_ok() => {}
                _ => return Ok(offset),
            }
        }
    }
}

impl From<Extensions<'_>> for ExtensionsBuf {
    /// Copies the values of supported types, in canonical form.
    fn from(borrowed: Extensions<'_>) -> Self {
        let mut owned = Self::new();
        owned.raw.reserve(borrowed.raw.len());
        // The keys are already sorted and validated. Calling `insert` for each would be quadratic
        // and take minutes for a header of maximum size.
        for (key, value) in borrowed.iter() {
            write_pair(&mut owned.raw, key, &value);
            owned.pairs = owned.pairs.saturating_add(1);
        }
        owned
    }
}

/// Estimates the encoded size of an entry. An upper bound if no integer or length exceeds 65 535.
fn estimated_len(value: &ExtensionValue<'_>) -> usize {
    const ITEM_HEADER_BYTES: usize = 3;
    let items = match value {
        ExtensionValue::Item(item) => std::slice::from_ref(item),
        ExtensionValue::List(items) => items,
    };
    let sizes = items.iter().map(|item| match item {
        ExtensionItem::Uint(_) => ITEM_HEADER_BYTES,
        ExtensionItem::Text(text) => text.len().saturating_add(ITEM_HEADER_BYTES),
        ExtensionItem::Bytes(bytes) => bytes.len().saturating_add(ITEM_HEADER_BYTES),
    });
    sizes.fold(2 * ITEM_HEADER_BYTES, usize::saturating_add)
}

fn write_pair(out: &mut Vec<u8>, key: u64, value: &ExtensionValue<'_>) {
    let mut writer = Writer::new(out);
    writer.uint(key);
    match value {
        ExtensionValue::Item(item) => write_item(&mut writer, item),
        ExtensionValue::List(items) => {
            writer.array(items.len());
            items.iter().for_each(|item| write_item(&mut writer, item));
        }
    }
}

// === impl ExtensionValue ===

impl<'a> ExtensionValue<'a> {
    /// Returns the value if it is an unsigned integer.
    pub const fn as_uint(&self) -> Option<u64> {
        match self {
            Self::Item(ExtensionItem::Uint(value)) => Some(*value),
            _ => None,
        }
    }

    /// Returns the value if it is a string.
    pub const fn as_text(&self) -> Option<&'a str> {
        match self {
            Self::Item(ExtensionItem::Text(text)) => Some(text),
            _ => None,
        }
    }

    /// Returns the value if it is a byte string.
    pub const fn as_bytes(&self) -> Option<&'a [u8]> {
        match self {
            Self::Item(ExtensionItem::Bytes(bytes)) => Some(bytes),
            _ => None,
        }
    }

    /// Returns the items if the value is a list.
    pub fn as_list(&self) -> Option<&[ExtensionItem<'a>]> {
        match self {
            Self::List(items) => Some(items),
            Self::Item(_) => None,
        }
    }
}

impl From<u64> for ExtensionValue<'_> {
    fn from(value: u64) -> Self {
        Self::Item(ExtensionItem::Uint(value))
    }
}

impl<'a> From<&'a str> for ExtensionValue<'a> {
    fn from(text: &'a str) -> Self {
        Self::Item(ExtensionItem::Text(text))
    }
}

impl<'a> From<&'a [u8]> for ExtensionValue<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self::Item(ExtensionItem::Bytes(bytes))
    }
}

impl<'a> From<Vec<ExtensionItem<'a>>> for ExtensionValue<'a> {
    fn from(items: Vec<ExtensionItem<'a>>) -> Self {
        Self::List(items)
    }
}

fn write_item<B: bytes::BufMut>(writer: &mut Writer<'_, B>, item: &ExtensionItem<'_>) {
    match item {
        ExtensionItem::Uint(value) => writer.uint(*value),
        ExtensionItem::Text(text) => writer.text(text),
        ExtensionItem::Bytes(bytes) => writer.bytes(bytes),
    }
}

/// Reads a value. Returns `None` if its type is not supported.
pub(crate) fn read_value<'a>(reader: &mut Reader<'a>, key: u64) -> Option<ExtensionValue<'a>> {
    let head = reader.pull().ok()?;
    if let Header::Array(Some(len)) = head {
        if len > MAX_EXTENSION_ITEMS {
            return None;
        }
        let items = (0..len).map(|_| {
            let head = reader.pull()?;
            read_item(reader, head, key)
        });
        return items
            .collect::<Result<Option<Vec<_>>, _>>()
            .ok()?
            .map(ExtensionValue::List);
    }
    read_item(reader, head, key).ok()?.map(ExtensionValue::Item)
}

fn read_item<'a>(
    reader: &mut Reader<'a>,
    head: Header,
    key: u64,
) -> Result<Option<ExtensionItem<'a>>, DecodeError> {
    Ok(match head {
        Header::Positive(value) => Some(ExtensionItem::Uint(value)),
        Header::Text(Some(len)) => Some(ExtensionItem::Text(utf8(reader.take(len)?, key)?)),
        Header::Bytes(Some(len)) => Some(ExtensionItem::Bytes(reader.take(len)?)),
        _ => None,
    })
}
