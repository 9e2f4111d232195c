//! A topic in the syntax of its source protocol.

use std::fmt;
use std::sync::Arc;

use crate::message::names::{NameError, TopicSyntax, WEIDA};

/// A topic, subject or routing key, exactly as its source named it. Cloning is cheap.
///
/// The sink translates it once, with [`Route::destination_name`](crate::Route::destination_name).
#[derive(Clone)]
pub struct Topic {
    name: Arc<str>,
    syntax: &'static TopicSyntax,
    is_mapped: bool,
}

impl Topic {
    /// Creates a topic. The name is validated when it is translated.
    #[must_use]
    pub fn new(syntax: &'static TopicSyntax, name: impl Into<Arc<str>>) -> Self {
        Self {
            name: name.into(),
            syntax,
            is_mapped: false,
        }
    }

    /// Creates a weida topic that the route's template has already been applied to. Earlier builds
    /// stored messages for weida destinations in this form.
    #[must_use]
    pub fn mapped(name: impl Into<Arc<str>>) -> Self {
        Self {
            is_mapped: true,
            ..Self::new(&WEIDA, name)
        }
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.name
    }

    /// Returns the syntax of the name.
    #[must_use]
    pub const fn syntax(&self) -> &'static TopicSyntax {
        self.syntax
    }

    /// Returns whether the topic was created by [`mapped`](Self::mapped).
    #[must_use]
    pub const fn is_mapped(&self) -> bool {
        self.is_mapped
    }

    /// Translates the name to another syntax.
    ///
    /// # Errors
    /// See [`TopicSyntax::name_to`].
    pub fn to_syntax(&self, target: &TopicSyntax) -> Result<String, NameError> {
        self.syntax.unbounded().name_to(target, &self.name)
    }
}

impl Default for Topic {
    /// Returns the empty weida topic.
    fn default() -> Self {
        Self::new(&WEIDA, Arc::default())
    }
}

impl PartialEq for Topic {
    fn eq(&self, other: &Self) -> bool {
        (Arc::ptr_eq(&self.name, &other.name) || self.name == other.name)
            && (std::ptr::eq(self.syntax, other.syntax) || self.syntax == other.syntax)
            && self.is_mapped == other.is_mapped
    }
}

impl Eq for Topic {}

impl fmt::Debug for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}
