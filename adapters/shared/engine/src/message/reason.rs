//! The description of a failure, and its remedy.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;

use crate::conceal;

/// A description of a failure for operators, and what to do about it if that is known.
///
/// The text names the object and quotes the peer. The code that creates a reason chooses its remedy
/// from the protocol's own error code, and leaves it out for an unknown one. `status`, the
/// dashboard and the log show it. A reason dereferences to its text, and displays only that.
///
/// ```
/// use weida_engine::{Reason, remedy};
///
/// let denied = Reason::from("not authorized").with_remedy(remedy::GRANT_PERMISSION);
/// let reason = denied.map_text(|text| format!("topic \"a\": {text}"));
/// assert_eq!(reason, "topic \"a\": not authorized");
/// assert_eq!(reason.remedy(), Some(remedy::GRANT_PERMISSION));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reason {
    text: Cow<'static, str>,
    remedy: Option<Cow<'static, str>>,
}

impl Reason {
    /// Creates a reason without a remedy.
    #[must_use]
    pub const fn new(text: &'static str) -> Self {
        Self {
            text: Cow::Borrowed(text),
            remedy: None,
        }
    }

    /// Creates a reason with a remedy.
    #[must_use]
    pub const fn advised(text: &'static str, remedy: &'static str) -> Self {
        Self {
            text: Cow::Borrowed(text),
            remedy: Some(Cow::Borrowed(remedy)),
        }
    }

    /// Sets the remedy: one or two sentences, in which `{route}` stands for the route's name.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<Cow<'static, str>>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    /// Sets the remedy to `remedy`, unless there already is one.
    #[must_use]
    pub fn or_remedy(mut self, remedy: Option<&'static str>) -> Self {
        if self.remedy.is_none() {
            self.remedy = remedy.map(Cow::Borrowed);
        }
        self
    }

    /// Returns a reason with another text, such as one with more context, and the same remedy.
    #[must_use]
    pub fn map_text(&self, describe: impl FnOnce(&str) -> String) -> Self {
        Self {
            remedy: self.remedy.clone(),
            ..describe(&self.text).into()
        }
    }

    /// Returns what an operator can do about the failure.
    #[must_use]
    pub fn remedy(&self) -> Option<&str> {
        self.remedy.as_deref()
    }

    /// Returns the text.
    #[must_use]
    pub fn into_owned(self) -> String {
        self.text.into_owned()
    }
}

impl Deref for Reason {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

impl From<&'static str> for Reason {
    fn from(text: &'static str) -> Self {
        Self::new(text)
    }
}

/// [Conceals](conceal::path_variables) the values of variables that may be tokens.
impl From<String> for Reason {
    fn from(mut text: String) -> Self {
        if let Cow::Owned(concealed) = conceal::path_variables(&text) {
            text = concealed;
        }
        Self {
            text: text.into(),
            remedy: None,
        }
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> Self {
        reason.into_owned()
    }
}

impl PartialEq<&str> for Reason {
    fn eq(&self, text: &&str) -> bool {
        self.text == *text
    }
}
