//! A topic in the syntax of its source protocol.

use std::borrow::Cow;
use std::fmt;
use std::hash::Hasher as _;
use std::sync::Arc;

use rustc_hash::FxHasher;

use crate::message::names::syntax::STORED;
use crate::message::names::{NameError, TopicSyntax, WEIDA};

/// A topic, subject or routing key, exactly as its source named it. Cloning is cheap.
///
/// The sink translates it once, with [`Route::destination_name`](crate::Route::destination_name).
#[derive(Clone)]
pub struct Topic {
    name: Arc<str>,
    syntax: &'static TopicSyntax,
}

impl Topic {
    /// Creates a topic. The name is validated when it is translated.
    #[must_use]
    pub fn new(syntax: &'static TopicSyntax, name: impl Into<Arc<str>>) -> Self {
        Self {
            name: name.into(),
            syntax,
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

    /// Translates the name to another syntax.
    ///
    /// # Errors
    /// See [`TopicSyntax::name_to`].
    pub fn to_syntax(&self, target: &TopicSyntax) -> Result<String, NameError> {
        self.syntax.unbounded().name_to(target, &self.name)
    }

    /// Returns a hash of the topic's levels, which is the same in every syntax.
    #[inline]
    pub(crate) fn hash_levels(&self) -> u64 {
        let mut hasher = FxHasher::default();
        if self.name.as_bytes().contains(&b'%') {
            let mut decoded = String::new();
            for level in self.syntax.split(&self.name) {
                decoded.clear();
                self.syntax.decode(level, &mut decoded);
                hasher.write(decoded.as_bytes());
            }
        } else {
            let separator = self.syntax.rules().separator;
            for level in self.name.as_bytes().split(|byte| *byte == separator) {
                hasher.write(level);
            }
        }
        hasher.finish()
    }

    /// Returns the first letter of a syntax in [`STORED`], and the name in that syntax. A topic of
    /// any other syntax is translated to weida's.
    #[must_use]
    pub fn to_stored(&self) -> (u8, Cow<'_, str>) {
        let name = Cow::Borrowed(self.as_str());
        if let Some((label, _)) = STORED.iter().find(|(_, syntax)| *syntax == self.syntax) {
            return (label.as_bytes()[0], name);
        }
        let translated = self.to_syntax(&WEIDA.unbounded());
        (b'w', translated.map_or(name, Cow::Owned))
    }

    /// Reverses [`to_stored`](Self::to_stored). Returns `None` if the letter is unknown.
    #[must_use]
    pub fn from_stored(letter: u8, name: &str) -> Option<Self> {
        let mut syntaxes = STORED.iter();
        let (_, syntax) = syntaxes.find(|(label, _)| label.as_bytes()[0] == letter)?;
        Some(Self::new(syntax, name))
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
    }
}

impl Eq for Topic {}

impl fmt::Debug for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_of_another_syntax_is_stored_as_a_weida_topic() {
        const PIPES: TopicSyntax = TopicSyntax::new('|');
        let topic = Topic::new(&PIPES, "a|b.c");
        assert_eq!(topic.to_stored(), (b'w', "a.b%2Ec".into()));
    }

    #[test]
    fn topic_has_one_hash_in_every_spelling() {
        let names = ["a/b", "a.b", "ab", "a/b/", "a//b", "v1.0/a b/*", "100%/%2E"];
        let hashes = names.map(|name| {
            let topic = Topic::new(STORED[1].1, name);
            for (label, syntax) in STORED {
                let translated = Topic::new(syntax, topic.to_syntax(syntax).unwrap());
                assert_eq!(
                    translated.hash_levels(),
                    topic.hash_levels(),
                    "{name} {label}"
                );
            }
            topic.hash_levels()
        });
        assert_eq!(std::collections::HashSet::from(hashes).len(), names.len());
    }

    #[test]
    fn first_letters_identify_the_syntaxes() {
        let letters = STORED.map(|(label, _)| label.as_bytes()[0]);
        assert_eq!(&letters, b"wmnaz");
    }
}
