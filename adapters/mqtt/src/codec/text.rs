//! UTF-8 Encoded Strings: validated once, then carried as slices of the read buffer. [MQTT5 1.5.4]

use std::fmt;

use bytes::Bytes;

/// A valid MQTT string: UTF-8, no U+0000, at most 65 535 bytes.
///
/// It shares the buffer it was decoded from. Comparison, hashing and ordering are bytewise.
/// [`as_bytes`](Self::as_bytes) is O(1); [`as_str`](Self::as_str) revalidates the text because the
/// workspace forbids unsafe code.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Utf8Bytes(Bytes);

impl Utf8Bytes {
    /// Copies `text`.
    ///
    /// # Errors
    ///
    /// [`TextError::TooLong`] above 65 535 bytes, [`TextError::Nul`] when it holds U+0000.
    pub fn parse(text: &str) -> Result<Self, TextError> {
        Self::from_bytes(Bytes::copy_from_slice(text.as_bytes()), false)
    }

    /// Copies `text`, also rejecting control characters and noncharacters, for which a receiver may
    /// close its connection. [MQTT5 1.5.4]
    ///
    /// # Errors
    ///
    /// As [`parse`](Self::parse), and [`TextError::Disallowed`].
    pub fn parse_strict(text: &str) -> Result<Self, TextError> {
        Self::from_bytes(Bytes::copy_from_slice(text.as_bytes()), true)
    }

    /// Returns whether [`parse_strict`](Self::parse_strict) accepts `text`, without copying it.
    pub(crate) fn is_valid_strict(text: &str) -> bool {
        u16::try_from(text.len()).is_ok() && check(text.as_bytes(), true).is_ok()
    }

    /// Wraps a constant, such as a Reason String.
    ///
    /// # Panics
    ///
    /// Panics if `text` is not a valid MQTT string.
    #[must_use]
    pub fn from_static(text: &'static str) -> Self {
        Self::from_bytes(Bytes::from_static(text.as_bytes()), false)
            .expect("constants are legal strings")
    }

    /// Validates and wraps `bytes`. `strict` also rejects control characters and noncharacters.
    ///
    /// # Errors
    ///
    /// Returns the first [`TextError`] found.
    pub fn from_bytes(bytes: Bytes, strict: bool) -> Result<Self, TextError> {
        if bytes.len() > usize::from(u16::MAX) {
            return Err(TextError::TooLong {
                got_bytes: bytes.len(),
            });
        }
        check(&bytes, strict)?;
        Ok(Self(bytes))
    }

    /// Wraps bytes that are already validated.
    pub(super) const fn from_validated(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("checked when it was built")
    }

    /// Returns the string's bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the string is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a copy that does not keep the read buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }
}

/// Validates an MQTT string. [MQTT-1.5.4-1] [MQTT-1.5.4-2]
pub(super) fn check(bytes: &[u8], strict: bool) -> Result<(), TextError> {
    // Fast path for printable ASCII. The loop has no early exit, so it vectorizes.
    let needs_full_check = bytes.iter().fold(false, |needs_full_check, &b| {
        needs_full_check | (b.wrapping_sub(0x20) >= 0x5f)
    });
    if !needs_full_check {
        return Ok(());
    }
    let text = std::str::from_utf8(bytes).map_err(|e| TextError::NotUtf8 {
        valid_bytes: e.valid_up_to(),
    })?;
    for c in text.chars() {
        if c == '\0' {
            return Err(TextError::Nul);
        }
        if strict && is_disallowed(c) {
            return Err(TextError::Disallowed {
                code_point: u32::from(c),
            });
        }
    }
    Ok(())
}

/// Returns whether `c` is a control character or noncharacter. [MQTT5 1.5.4]
fn is_disallowed(c: char) -> bool {
    c.is_control() || ('\u{fdd0}'..='\u{fdef}').contains(&c) || u32::from(c) & 0xfffe == 0xfffe
}

/// An invalid MQTT string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// Invalid UTF-8, which includes surrogates.
    #[error("invalid UTF-8 after {valid_bytes} bytes")]
    NotUtf8 {
        /// Length of the valid prefix.
        valid_bytes: usize,
    },
    /// U+0000 is forbidden everywhere.
    #[error("string contains U+0000")]
    Nul,
    /// Strict mode only: a control character or a noncharacter.
    #[error("string contains U+{code_point:04X}")]
    Disallowed {
        /// The character's code point.
        code_point: u32,
    },
    /// Longer than 65 535 bytes.
    #[error("string of {got_bytes} bytes exceeds the maximum of 65535")]
    TooLong {
        /// Length of the string.
        got_bytes: usize,
    },
}

impl PartialEq<str> for Utf8Bytes {
    fn eq(&self, other: &str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl PartialEq<&str> for Utf8Bytes {
    fn eq(&self, other: &&str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl fmt::Display for Utf8Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Utf8Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}
