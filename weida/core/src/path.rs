//! Endpoint paths: opaque names that are matched exactly.

use std::{borrow::Borrow, fmt, ops::Deref};

use crate::{addr::validate_endpoint_path, error::Error, text::Text};

/// A validated endpoint path: starts with `/`, 1 to 512 bytes, no byte below 0x20. Cheap to clone.
///
/// `*`, `..` and `%20` have no special meaning.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EndpointPath(Text);

impl EndpointPath {
    /// Validates `text` and creates a path.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidEndpointPath`].
    pub fn new(text: impl Into<Text>) -> Result<Self, Error> {
        let text = text.into();
        validate_endpoint_path(&text)?;
        Ok(Self(text))
    }

    /// Returns the path as a string slice.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Returns the underlying [`Text`].
    pub fn into_text(self) -> Text {
        self.0
    }
}

impl std::str::FromStr for EndpointPath {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        validate_endpoint_path(text)?;
        Ok(Self(text.into()))
    }
}

impl Deref for EndpointPath {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl Borrow<str> for EndpointPath {
    fn borrow(&self) -> &str {
        self.as_str()
    }
}

impl fmt::Display for EndpointPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for EndpointPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EndpointPath({:?})", self.as_str())
    }
}
