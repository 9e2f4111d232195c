//! Shows `${NAME}` in place of the value of a variable.
//!
//! A variable in the path of a URL or in a header is often a token. Running routes and their peers
//! repeat such a path in many texts, and a header travels on through other routes. So the process
//! keeps one list of each kind of value.

use std::borrow::Cow;

use crate::WeakList;

/// A shorter value would also be found in unrelated words and numbers.
const MIN_DISTINCT_BYTES: usize = 8;

/// The values in the paths of the configurations that are loaded, with one slice for each.
pub(crate) static IN_PATHS: WeakList<[Replacement]> = WeakList::new();
/// The names and whole values of the headers that have variables in those configurations.
pub(crate) static IN_HEADERS: WeakList<[(String, Replacement)]> = WeakList::new();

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

/// Returns `text` with `${NAME}` for each value of at least eight bytes that a variable has put into
/// a `path` key, or into the path or query of a URL.
#[must_use]
pub fn path_variables(text: &str) -> Cow<'_, str> {
    let lists = IN_PATHS.to_vec();
    replace(text, lists.iter().flat_map(|list| list.iter()))
}

/// Returns the value of a header as the configuration spells it, if that has a variable. A value of
/// at least eight bytes is also recognized under another name, which a protocol may have given it.
#[must_use]
pub fn header_variables<'a>(name: &str, value: &'a str) -> Cow<'a, str> {
    let lists = IN_HEADERS.to_vec();
    let mut headers = lists.iter().flat_map(|list| list.iter());
    let found = headers.find(|(own_name, own)| {
        own.value == value && (own.is_distinct() || own_name.eq_ignore_ascii_case(name))
    });
    found.map_or(Cow::Borrowed(value), |(_, own)| own.written.clone().into())
}
