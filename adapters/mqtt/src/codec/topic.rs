//! Topic Names and Topic Filters: validation, matching and containment. [MQTT5 4.7] [MQTT5 4.8.2]
//!
//! All operations iterate over the levels without recursion or allocation.

use std::borrow::Borrow;
use std::fmt;

use bytes::Bytes;
use weida_core::wildcards::Wildcards;
use weida_engine::message::names::syntax::MQTT;

use super::{TextError, Utf8Bytes};

/// Maximum number of levels in a topic or filter.
pub const MAX_LEVELS: usize = 128;

const WILDCARDS: Wildcards = MQTT.rules();

/// A Topic Name, which contains no wildcards.
///
/// It is empty only in a [`Publish`](super::Publish) that uses a Topic Alias. The connection state
/// machine resolves the alias before it passes the message on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct TopicName(Utf8Bytes);

/// The empty Topic Name of a PUBLISH that uses an established Topic Alias.
pub(crate) static EMPTY_TOPIC: TopicName = TopicName(Utf8Bytes::from_validated(Bytes::new()));

impl TopicName {
    /// Validates and copies a Topic Name.
    ///
    /// # Errors
    ///
    /// Returns [`TopicError`] if `text` is empty, too long, or contains U+0000 or a wildcard.
    pub fn parse(text: &str) -> Result<Self, TopicError> {
        if text.is_empty() {
            return Err(TopicError::Empty);
        }
        Self::from_text(Utf8Bytes::parse(text)?)
    }

    /// Like [`parse`](Self::parse), but also rejects control characters and noncharacters, for
    /// which a receiver may close its connection. [MQTT-1.5.4-2] [MQTT5 1.5.4]
    ///
    /// # Errors
    ///
    /// As `parse`, and [`TextError::Disallowed`].
    pub fn parse_strict(text: &str) -> Result<Self, TopicError> {
        if text.is_empty() {
            return Err(TopicError::Empty);
        }
        Self::from_text(Utf8Bytes::parse_strict(text)?)
    }

    /// Wraps a validated string, which may be empty.
    pub(super) fn from_text(text: Utf8Bytes) -> Result<Self, TopicError> {
        if text.as_bytes().iter().any(|&b| b == b'+' || b == b'#') {
            return Err(TopicError::Wildcard);
        }
        Ok(Self(text))
    }

    /// Returns the topic as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Returns the topic as bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the topic is empty, that is, replaced by a Topic Alias.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of levels.
    #[must_use]
    pub fn levels(&self) -> usize {
        count_levels(self.as_bytes())
    }

    /// Returns whether the topic starts with `$`, which leading wildcards do not match.
    /// [MQTT5 4.7.2]
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        self.as_bytes().first() == Some(&b'$')
    }

    /// Returns a copy that does not keep the read buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(self.0.detached())
    }
}

/// A validated filter, shared or not.
///
/// ```
/// use weida_mqtt::codec::{TopicFilter, TopicName};
///
/// let filter = TopicFilter::parse("$share/workers/sport/#")?;
/// assert_eq!(filter.share_name(), Some("workers"));
/// assert!(filter.matches(&TopicName::parse("sport").unwrap()));
/// assert!(TopicFilter::parse("sport/tennis#").is_err());
/// # Ok::<(), weida_mqtt::codec::FilterError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicFilter {
    text: Utf8Bytes,
    /// Bytes of `$share/{name}/`; 0 when the subscription is not shared.
    prefix_bytes: u16,
}

impl TopicFilter {
    /// Validates and copies a Topic Filter.
    ///
    /// # Errors
    ///
    /// Returns [`FilterError`] if `text` is not a valid filter.
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        Self::from_text(Utf8Bytes::parse(text)?).map_err(|invalid| invalid.error)
    }

    /// Validates `text` as a Topic Filter.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidFilter`] with the text and the cause.
    pub fn from_text(text: Utf8Bytes) -> Result<Self, InvalidFilter> {
        match check(text.as_bytes()) {
            Ok(prefix_bytes) => Ok(Self { text, prefix_bytes }),
            Err(error) => Err(InvalidFilter { text, error }),
        }
    }

    /// Returns the whole filter, including any `$share` prefix.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.text.as_str()
    }

    /// Returns the whole filter as bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.text.as_bytes()
    }

    /// Returns the filter without its `$share/{name}/` prefix.
    #[must_use]
    pub fn pattern(&self) -> &[u8] {
        self.as_bytes()
            .get(usize::from(self.prefix_bytes)..)
            .unwrap_or_default()
    }

    /// Returns the ShareName of a shared subscription. [MQTT5 4.8.2]
    #[must_use]
    pub fn share_name(&self) -> Option<&str> {
        let prefix = self.as_bytes().get(..usize::from(self.prefix_bytes))?;
        let name = prefix.strip_prefix(SHARE)?.strip_suffix(b"/")?;
        std::str::from_utf8(name).ok()
    }

    /// Returns whether this is a shared subscription.
    #[must_use]
    pub const fn is_shared(&self) -> bool {
        self.prefix_bytes != 0
    }

    /// Returns whether the pattern contains a wildcard.
    #[must_use]
    pub fn has_wildcard(&self) -> bool {
        self.pattern().iter().any(|&b| b == b'+' || b == b'#')
    }

    /// Returns the number of levels in the pattern.
    #[must_use]
    pub fn levels(&self) -> usize {
        count_levels(self.pattern())
    }

    /// Returns whether the filter matches `topic`. [MQTT5 4.7.1] [MQTT5 4.7.2]
    #[must_use]
    pub fn matches(&self, topic: &TopicName) -> bool {
        WILDCARDS.matches(self.pattern(), topic.as_bytes())
    }

    /// Returns whether this filter matches every topic that `other` matches. Ignores share names.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        // Every topic has a first level, so `+/#` is as wide as `#`.
        (self.pattern() == b"+/#" && other.pattern() == b"#")
            || WILDCARDS.contains(self.pattern(), other.pattern())
    }

    /// Returns whether some topic matches both filters. Ignores share names.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        WILDCARDS.overlap(self.pattern(), other.pattern())
    }

    /// Returns a copy that does not keep the read buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self {
            text: self.text.detached(),
            prefix_bytes: self.prefix_bytes,
        }
    }
}

const SHARE: &[u8] = b"$share/";

/// Validates and returns the length of the `$share/{name}/` prefix.
fn check(text: &[u8]) -> Result<u16, FilterError> {
    let mut prefix_bytes = 0u16;
    let mut pattern = text;
    if let Some(rest) = text.strip_prefix(SHARE) {
        let end = rest
            .iter()
            .position(|&b| b == b'/')
            .ok_or(FilterError::ShareWithoutFilter)?;
        let name = rest.get(..end).unwrap_or_default();
        if name.is_empty() {
            return Err(FilterError::ShareNameEmpty);
        }
        if name.len() > MAX_SHARE_NAME_BYTES {
            return Err(FilterError::ShareNameTooLong {
                got_bytes: name.len(),
            });
        }
        if name.iter().any(|&b| b == b'+' || b == b'#') {
            return Err(FilterError::ShareNameWildcard);
        }
        pattern = rest.get(end.saturating_add(1)..).unwrap_or_default();
        if pattern.is_empty() {
            return Err(FilterError::ShareWithoutFilter);
        }
        let prefix_len = text.len().saturating_sub(pattern.len());
        prefix_bytes = u16::try_from(prefix_len).map_err(|_| FilterError::ShareWithoutFilter)?;
    }
    if pattern.is_empty() {
        return Err(FilterError::Empty);
    }
    let levels = count_levels(pattern);
    if levels > MAX_LEVELS {
        return Err(FilterError::TooDeep {
            levels,
            max_levels: MAX_LEVELS,
        });
    }
    let mut rest = split(pattern).peekable();
    while let Some(level) = rest.next() {
        match level {
            b"#" if rest.peek().is_some() => return Err(FilterError::HashNotLast),
            b"#" | b"+" => {}
            _ if level.iter().any(|&b| b == b'+' || b == b'#') => {
                return Err(FilterError::WildcardNotAlone);
            }
            _ => {}
        }
    }
    Ok(prefix_bytes)
}

const MAX_SHARE_NAME_BYTES: usize = 64;

fn split(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|&b| b == b'/')
}

fn count_levels(text: &[u8]) -> usize {
    text.iter()
        .filter(|&&b| b == b'/')
        .count()
        .saturating_add(1)
}

/// An invalid Topic Name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TopicError {
    /// No characters.
    #[error("topic is empty")]
    Empty,
    /// `+` or `#`.
    #[error("topic contains a wildcard")]
    Wildcard,
    /// Not a valid MQTT string.
    #[error("topic is not a valid MQTT string")]
    Text(#[from] TextError),
}

/// An invalid Topic Filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FilterError {
    /// No characters.
    #[error("filter is empty")]
    Empty,
    /// `#` is not the last level.
    #[error("# is not the last level")]
    HashNotLast,
    /// `+` or `#` shares its level with other characters.
    #[error("a wildcard must be a whole topic level")]
    WildcardNotAlone,
    /// `$share//...`
    #[error("share name is empty")]
    ShareNameEmpty,
    /// Longer than 64 bytes.
    #[error("share name of {got_bytes} bytes exceeds the maximum of 64")]
    ShareNameTooLong {
        /// Length of the share name.
        got_bytes: usize,
    },
    /// `+` or `#` in the share name.
    #[error("share name contains a wildcard")]
    ShareNameWildcard,
    /// `$share/name` without a filter.
    #[error("shared subscription without a filter")]
    ShareWithoutFilter,
    /// More than [`MAX_LEVELS`] levels.
    #[error("filter of {levels} levels exceeds the maximum of {max_levels}")]
    TooDeep {
        /// Number of levels in the filter.
        levels: usize,
        /// The maximum number of levels.
        max_levels: usize,
    },
    /// Not a valid MQTT string.
    #[error("filter is not a valid MQTT string")]
    Text(#[from] TextError),
}

/// An invalid filter as received. It is reported in SUBACK or UNSUBACK and does not close the
/// connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid filter")]
pub struct InvalidFilter {
    /// The received text.
    pub text: Utf8Bytes,
    /// The cause.
    #[source]
    pub error: FilterError,
}

impl Borrow<[u8]> for TopicName {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.text, f)
    }
}

impl fmt::Debug for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}
