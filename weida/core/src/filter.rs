//! Topic filters: literal segments, `*` for one segment, and a final `#` for all remaining ones.
//!
//! Matching makes a single pass without backtracking or allocation, so an untrusted filter cannot
//! make it expensive.

// See `docs/internals/wire-protocol.md#topics-and-filters`.

use std::{fmt, ops::Deref};

use crate::{error::Error, text::Text, wildcards::Wildcards};

/// Maximum length of a filter, in bytes.
pub const MAX_FILTER_BYTES: usize = 256;
/// Matches exactly one whole segment, also an empty one.
pub const ONE_SEGMENT: &str = "*";
/// Matches zero or more remaining segments; legal only as the last one.
pub const REST: &str = "#";
/// Segment separator.
pub const SEPARATOR: char = '.';
/// The wildcard rules of filters. They leave out that the empty filter matches every topic.
#[doc(hidden)]
pub const WILDCARDS: Wildcards = Wildcards {
    separator: SEPARATOR as u8,
    single_level: Some(ONE_SEGMENT),
    multi_level: Some(REST),
    multi_level_matches_parent: true,
    skips_dollar: false,
};

/// A validated topic filter. Cheap to clone.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Filter(Text);

/// Error returned for an invalid filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FilterError {
    /// Longer than [`MAX_FILTER_BYTES`].
    #[error("filter of {got_bytes} bytes exceeds the limit of {max_bytes}")]
    TooLong {
        /// Length of the rejected filter.
        got_bytes: usize,
        /// Maximum length.
        max_bytes: usize,
    },
    /// `*` or `#` shares its segment with other bytes.
    #[error("the segment at index {segment} mixes a wildcard with other characters")]
    WildcardNotAlone {
        /// Index of the segment, from 0.
        segment: usize,
    },
    /// `#` is not the last segment.
    #[error("`#` must be the last segment, but is at index {segment}")]
    RestNotLast {
        /// Index of the segment, from 0.
        segment: usize,
    },
}

impl Filter {
    /// Validates the length and syntax of `text` and creates a filter.
    ///
    /// # Errors
    ///
    /// Returns a [`FilterError`] if the filter is invalid.
    pub fn new(text: impl Into<Text>) -> Result<Self, FilterError> {
        let text = text.into();
        validate(&text)?;
        Ok(Self(text))
    }

    /// Returns `true` if `topic` matches. Wildcard characters in the topic are literals.
    pub fn matches(&self, topic: &str) -> bool {
        matches(topic, self.as_str())
    }

    /// Returns the filter as a string slice.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }
}

impl std::str::FromStr for Filter {
    type Err = FilterError;

    fn from_str(text: &str) -> Result<Self, FilterError> {
        validate(text)?;
        Ok(Self(text.into()))
    }
}

impl TryFrom<&str> for Filter {
    type Error = FilterError;

    fn try_from(text: &str) -> Result<Self, FilterError> {
        text.parse()
    }
}

impl Deref for Filter {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl std::borrow::Borrow<str> for Filter {
    fn borrow(&self) -> &str {
        self.as_str()
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Filter({:?})", self.as_str())
    }
}

impl From<FilterError> for Error {
    /// Maps to a protocol error, since a peer would close the connection on receiving this filter.
    fn from(error: FilterError) -> Self {
        Self::Protocol(error.to_string())
    }
}

/// Validates the length and syntax of a filter.
///
/// # Errors
///
/// Returns a [`FilterError`] if the filter is invalid.
pub fn validate(filter: &str) -> Result<(), FilterError> {
    if filter.len() > MAX_FILTER_BYTES {
        return Err(FilterError::TooLong {
            got_bytes: filter.len(),
            max_bytes: MAX_FILTER_BYTES,
        });
    }
    let mut segments = filter.split(SEPARATOR).enumerate().peekable();
    while let Some((segment, text)) = segments.next() {
        match text {
            ONE_SEGMENT => {}
            REST if segments.peek().is_none() => {}
            REST => return Err(FilterError::RestNotLast { segment }),
            _ if text.bytes().any(|byte| matches!(byte, b'*' | b'#')) => {
                return Err(FilterError::WildcardNotAlone { segment });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns `true` if `topic` matches `filter`.
///
/// The filter is not validated. For an invalid filter the result is unspecified, but the function
/// does not panic.
pub fn matches(topic: &str, filter: &str) -> bool {
    filter.is_empty() || WILDCARDS.matches(filter, topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_match_by_segment() {
        let cases: [(&str, &[&str], &[&str]); 8] = [
            ("px.*", &["px.eur", "px.", "px.*"], &["px", "px.eur.x"]),
            ("px.#", &["px", "px.", "px.eur", "px.a.b"], &["pxx"]),
            ("px.", &["px."], &["px.eur", "px"]),
            ("a.b", &["a.b"], &["a.b.", "a.b.c", "A.b"]),
            ("*.#", &["", "a", "a.b", "..", "*"], &[]),
            ("*", &["", "a"], &["a.b"]),
            ("a.*.c", &["a.b.c", "a..c"], &["a.c"]),
            ("", &["", "a", "a.b"], &[]),
        ];
        for (filter, matching, others) in cases {
            let filter = Filter::new(filter).unwrap();
            for topic in matching {
                assert!(filter.matches(topic), "{filter:?} {topic:?}");
                assert!(Filter::new("#").unwrap().matches(topic));
            }
            for topic in others {
                assert!(!filter.matches(topic), "{filter:?} {topic:?}");
            }
        }
    }

    #[test]
    fn invalid_filters_are_rejected() {
        for good in ["", "#", "*", "*.#", "a.*.b", "a..b", ".", "x.#"] {
            assert_eq!(validate(good), Ok(()), "{good:?}");
        }
        assert_eq!(validate(&"x".repeat(256)), Ok(()));
        let cases = [
            ("a#", FilterError::WildcardNotAlone { segment: 0 }),
            ("#.b", FilterError::RestNotLast { segment: 0 }),
            ("a*b", FilterError::WildcardNotAlone { segment: 0 }),
            ("a.#.b", FilterError::RestNotLast { segment: 1 }),
            ("a.**", FilterError::WildcardNotAlone { segment: 1 }),
            ("#.", FilterError::RestNotLast { segment: 0 }),
        ];
        for (bad, error) in cases {
            assert_eq!(validate(bad), Err(error), "{bad:?}");
            assert!(matches!(Error::from(error), Error::Protocol(_)));
        }
        let long = FilterError::TooLong {
            got_bytes: 257,
            max_bytes: 256,
        };
        assert_eq!(validate(&"x".repeat(257)), Err(long));
    }
}
