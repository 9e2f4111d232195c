//! Shows `${NAME}` in place of the value of a variable.
//!
//! A variable in the path of a URL is often a token. Running routes and their peers repeat such a
//! path in many texts, so the process keeps one list of these values.

use std::borrow::Cow;
use std::sync::{Arc, Weak};

use parking_lot::RwLock;

/// A shorter value would also be found in unrelated words and numbers.
const MIN_DISTINCT_BYTES: usize = 8;

/// The values in the paths of the configurations that are loaded.
static IN_PATHS: RwLock<Vec<Weak<[Replacement]>>> = RwLock::new(Vec::new());

/// A text that variables have produced, and the way in which the file spells it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Replacement {
    pub(crate) value: String,
    pub(crate) written: String,
}

impl Replacement {
    /// Returns whether the value is unlikely to occur by chance.
    pub(crate) const fn is_distinct(&self) -> bool {
        self.value.len() >= MIN_DISTINCT_BYTES
    }

    /// Returns whether the value comes between `before` and the rest of `text`. A short value must
    /// be a whole word.
    fn starts(&self, before: &str, text: &str) -> bool {
        text.strip_prefix(&self.value).is_some_and(|after| {
            self.is_distinct()
                || !before.ends_with(char::is_alphanumeric)
                    && !after.starts_with(char::is_alphanumeric)
        })
    }
}

/// Applies the replacements in one pass. The longest value wins.
pub(crate) fn replace<'a, 'r>(
    text: &'a str,
    replacements: impl IntoIterator<Item = &'r Replacement>,
) -> Cow<'a, str> {
    let occurs = |entry: &&Replacement| !entry.value.is_empty() && text.contains(&entry.value);
    let present = Vec::from_iter(replacements.into_iter().filter(occurs));
    if present.is_empty() {
        return Cow::Borrowed(text);
    }
    let mut result = String::with_capacity(text.len());
    let mut at = 0;
    while let Some(next) = text[at..].chars().next() {
        let (before, rest) = text.split_at(at);
        let matching = present.iter().filter(|entry| entry.starts(before, rest));
        if let Some(entry) = matching.max_by_key(|entry| entry.value.len()) {
            result.push_str(&entry.written);
            at += entry.value.len();
        } else {
            result.push(next);
            at += next.len_utf8();
        }
    }
    Cow::Owned(result)
}

/// Makes [`path_variables`] apply `replacements` for as long as they exist.
pub(crate) fn register(replacements: &Arc<[Replacement]>) {
    if !replacements.is_empty() {
        let mut lists = IN_PATHS.write();
        lists.retain(|list| list.strong_count() > 0);
        lists.push(Arc::downgrade(replacements));
    }
}

/// Returns `text` with `${NAME}` for each value of at least eight bytes that a variable has put into
/// a `path` key, or into the path or query of a URL.
#[must_use]
pub fn path_variables(text: &str) -> Cow<'_, str> {
    let lists = Vec::from_iter(IN_PATHS.read().iter().filter_map(Weak::upgrade));
    replace(text, lists.iter().flat_map(|list| list.iter()))
}
