//! Typed message headers.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::message::limits::MAX_HEADERS_BYTES;

/// The bytes that each header counts toward the limit besides its name and value.
const OVERHEAD: usize = 16;

/// The type of a header's value.
///
/// A value is always held as text, which is what protocols without typed headers receive. The type
/// lets a protocol that has it restore the original value. Each type has a one-letter code that is
/// stored and sent between gateways; the adapters that use the codes define them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct HeaderType(u8);

impl HeaderType {
    /// Plain text.
    pub const TEXT: Self = Self(0);
    /// Bytes, whose text is unpadded base64url.
    pub const BINARY: Self = Self(b'x');
    /// An AMQP 0-9-1 long string that is not UTF-8. Its text is that of [`BINARY`](Self::BINARY).
    pub const OCTETS: Self = Self(b'S');
    /// No value.
    pub const NULL: Self = Self(b'V');
    /// The bit of the code that marks an [ordinary](Self::ordinary) header.
    const ORDINARY: u8 = 0x80;

    /// Marks a header that is named like a [field](super::fields) or a property, but is not one.
    #[must_use]
    pub const fn ordinary(self) -> Self {
        Self(self.0 | Self::ORDINARY)
    }

    pub(super) const fn unmarked(self) -> Self {
        Self(self.0 & !Self::ORDINARY)
    }

    /// Returns the type with this code. Unknown codes are preserved.
    #[must_use]
    pub const fn from_code(code: u8) -> Self {
        Self(code)
    }

    /// Returns the type's code, which is 0 for text.
    #[must_use]
    pub const fn code(self) -> u8 {
        self.0
    }
}

/// The headers of a message, in order and with repeats.
///
/// Properties that only one protocol has are headers with that protocol's prefix, such as
/// `mqtt.retain`. The total size is limited to [`MAX_HEADERS_BYTES`]. Clones share their
/// storage until one of them changes, so a source can reuse the headers of its previous message.
#[derive(Debug, Clone, Default)]
pub struct Headers(Option<Arc<Table>>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Table {
    /// All names and values, concatenated.
    text: String,
    entries: Vec<Entry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    name_end: usize,
    value_end: usize,
    value_type: HeaderType,
}

impl Headers {
    /// Creates an empty list without allocating.
    #[must_use]
    pub const fn new() -> Self {
        Self(None)
    }

    /// Appends a text header.
    ///
    /// # Errors
    /// Fails, and changes nothing, if the headers would exceed the limit.
    pub fn push(
        &mut self,
        name: impl AsRef<str>,
        value: impl AsRef<str>,
    ) -> Result<(), HeadersError> {
        self.push_typed(name, value, HeaderType::TEXT)
    }

    /// Appends a header whose value is the text form of a `value_type`.
    ///
    /// # Errors
    /// Fails, and changes nothing, if the headers would exceed the limit.
    pub fn push_typed(
        &mut self,
        name: impl AsRef<str>,
        value: impl AsRef<str>,
        value_type: HeaderType,
    ) -> Result<(), HeadersError> {
        let name = name.as_ref();
        let value = value.as_ref();
        let got_bytes = self.bytes() + name.len() + value.len() + (self.len() + 1) * OVERHEAD;
        if got_bytes > MAX_HEADERS_BYTES {
            return Err(HeadersError::TooLarge {
                got_bytes,
                max_bytes: MAX_HEADERS_BYTES,
            });
        }
        self.append(name, value, value_type);
        Ok(())
    }

    fn append(&mut self, name: &str, value: &str, value_type: HeaderType) {
        let table = Arc::make_mut(self.0.get_or_insert_with(|| {
            Arc::new(Table {
                text: String::with_capacity(128),
                entries: Vec::new(),
            })
        }));
        table.text.push_str(name);
        let name_end = table.text.len();
        table.text.push_str(value);
        table.entries.push(Entry {
            name_end,
            value_end: table.text.len(),
            value_type,
        });
    }

    /// Removes the headers for which `keep` returns false, and returns how many it removed.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &str) -> bool) -> usize {
        let before = std::mem::take(self);
        for (name, value, value_type) in before.iter_typed() {
            if keep(name, value) {
                self.append(name, value, value_type);
            }
        }
        before.len() - self.len()
    }

    /// Marks the headers with these names as [ordinary](HeaderType::ordinary).
    pub fn mark_ordinary(&mut self, names: &[&str]) {
        if !self.iter().any(|(name, _)| names.contains(&name)) {
            return;
        }
        let before = std::mem::take(self);
        for (name, value, mut value_type) in before.iter_typed() {
            if names.contains(&name) {
                value_type = value_type.ordinary();
            }
            self.append(name, value, value_type);
        }
    }

    /// Returns the value of the first header with exactly this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        let (text, entries) = self.parts();
        let mut start = 0;
        for entry in entries {
            // Every message is searched for several names, and the length rules out most.
            if entry.name_end - start == name.len() && text[start..entry.name_end] == *name {
                return Some(&text[entry.name_end..entry.value_end]);
            }
            start = entry.value_end;
        }
        None
    }

    /// Iterates over names and values.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        self.iter_typed().map(|(name, value, _)| (name, value))
    }

    /// Iterates over names, values and their types.
    pub fn iter_typed(&self) -> impl ExactSizeIterator<Item = (&str, &str, HeaderType)> {
        let (text, entries) = self.parts();
        let mut next = 0;
        entries.iter().map(move |entry| {
            let start = std::mem::replace(&mut next, entry.value_end);
            let value = &text[entry.name_end..entry.value_end];
            (&text[start..entry.name_end], value, entry.value_type)
        })
    }

    /// Returns the number of headers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.parts().1.len()
    }

    /// Returns whether there are no headers.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the total length of all names and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.parts().0.len()
    }

    fn parts(&self) -> (&str, &[Entry]) {
        match &self.0 {
            Some(table) => (&table.text, &table.entries),
            None => ("", &[]),
        }
    }
}

impl PartialEq for Headers {
    fn eq(&self, other: &Self) -> bool {
        // `Arc` compares pointers first when the contents are `Eq`.
        self.0 == other.0
    }
}

impl Eq for Headers {}

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let headers = self.iter_typed();
        serializer.collect_seq(headers.map(|(name, value, kind)| (name, value, kind.code())))
    }
}

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut headers = Self::new();
        for (name, value, code) in Vec::<(String, String, u8)>::deserialize(deserializer)? {
            let pushed = headers.push_typed(name, value, HeaderType::from_code(code));
            pushed.map_err(de::Error::custom)?;
        }
        Ok(headers)
    }
}

/// The error for headers that exceed the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeadersError {
    /// The headers are too large in total.
    #[error("the message has {got_bytes} bytes of headers; the limit is {max_bytes}")]
    TooLarge {
        /// The size including the new header.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_limited_by_size_and_not_by_count() {
        let mut headers = Headers::new();
        while headers.push("", "").is_ok() {}
        assert_eq!(headers.len(), MAX_HEADERS_BYTES / OVERHEAD);

        let mut headers = Headers::new();
        assert!(headers.push("k", "v".repeat(MAX_HEADERS_BYTES)).is_err());
        assert!(headers.is_empty());
    }

    #[test]
    fn order_repeats_and_types_survive_edits_of_a_clone() {
        let number = HeaderType::from_code(b'i');
        let mut headers = Headers::new();
        headers.push("site", "1").unwrap();
        headers.push_typed("x", "2", number).unwrap();
        headers.push("site", "3").unwrap();

        let mut edited = headers.clone();
        edited.push("site", "4").unwrap();
        assert_eq!(edited.retain(|name, _| name != "site"), 3);
        assert!(edited.iter_typed().eq([("x", "2", number)]));
        assert!(
            headers
                .iter()
                .eq([("site", "1"), ("x", "2"), ("site", "3")])
        );
        assert_eq!(headers.get("site"), Some("1"));
    }
}
