//! Topics: strings of `.`-separated segments. See `docs/wire-protocol.md#topics-and-filters`.

use std::{borrow::Borrow, fmt, ops::Deref};

use crate::{error::Error, text::Text};

/// Maximum length of a topic, in bytes.
pub const MAX_TOPIC_BYTES: usize = 256;

/// A topic of at most [`MAX_TOPIC_BYTES`] bytes. Cheap to clone.
///
/// Any UTF-8 string within the limit is valid, including the empty string. `*` and `#` have no
/// special meaning.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Topic(Text);

/// Error returned for a topic longer than [`MAX_TOPIC_BYTES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("topic of {got_bytes} bytes exceeds the limit of {max_bytes}")]
pub struct TopicTooLong {
    /// Length of the rejected topic.
    pub got_bytes: usize,
    /// Maximum length, [`MAX_TOPIC_BYTES`].
    pub max_bytes: usize,
}

impl Topic {
    /// Validates the length of `text` and creates a topic.
    ///
    /// # Errors
    ///
    /// [`TopicTooLong`] above [`MAX_TOPIC_BYTES`] bytes.
    pub fn new(text: impl Into<Text>) -> Result<Self, TopicTooLong> {
        let text = text.into();
        let got_bytes = text.len();
        if got_bytes > MAX_TOPIC_BYTES {
            return Err(TopicTooLong {
                got_bytes,
                max_bytes: MAX_TOPIC_BYTES,
            });
        }
        Ok(Self(text))
    }

    /// Returns the topic as a string slice.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Returns the underlying [`Text`].
    pub fn into_text(self) -> Text {
        self.0
    }
}

impl TryFrom<&str> for Topic {
    type Error = TopicTooLong;

    fn try_from(text: &str) -> Result<Self, TopicTooLong> {
        // Check first, so that an oversized string is not copied.
        if text.len() > MAX_TOPIC_BYTES {
            return Err(TopicTooLong {
                got_bytes: text.len(),
                max_bytes: MAX_TOPIC_BYTES,
            });
        }
        Ok(Self(text.into()))
    }
}

impl std::str::FromStr for Topic {
    type Err = TopicTooLong;

    fn from_str(text: &str) -> Result<Self, TopicTooLong> {
        text.try_into()
    }
}

impl Deref for Topic {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl Borrow<str> for Topic {
    fn borrow(&self) -> &str {
        self.as_str()
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Topic({:?})", self.as_str())
    }
}

impl From<TopicTooLong> for Error {
    fn from(_: TopicTooLong) -> Self {
        Self::LimitExceeded(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_is_limited_to_256_bytes() {
        assert!(Topic::new("x".repeat(256)).is_ok());
        let too_long = TopicTooLong {
            got_bytes: 257,
            max_bytes: 256,
        };
        assert_eq!(Topic::new("x".repeat(257)), Err(too_long));
        assert_eq!(Topic::try_from("x".repeat(257).as_str()), Err(too_long));
        // The limit is in bytes, not characters.
        assert!(Topic::new("Ä".repeat(128)).is_ok());
        assert!(Topic::new("Ä".repeat(129)).is_err());
    }

    #[test]
    fn empty_topic_and_wildcard_characters_are_valid() {
        assert_eq!(Topic::new("").unwrap().as_str(), "");
        assert_eq!(Topic::new("px.*").unwrap().as_str(), "px.*");
    }
}
