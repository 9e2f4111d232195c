//! The syntax of `${NAME}` and `${NAME:-default}`, and the record of what they were replaced with.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::conceal::{self, Replacement};

/// A part of a string.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    Text(&'a str),
    /// `$${`, which stands for `${`.
    Escape,
    Variable {
        name: &'a str,
        default: Option<&'a str>,
    },
    /// The variable of this name in another form of a shell, such as `${NAME:?}`.
    Unsupported(&'a str),
}

/// Splits a string into tokens, each with its spelling.
pub(super) fn tokens(mut rest: &str) -> impl Iterator<Item = (Token<'_>, &str)> {
    std::iter::from_fn(move || {
        let first = rest.chars().next()?.len_utf8();
        let (token, length) = special_token(rest).unwrap_or_else(|| {
            let length = rest[first..].find('$').map_or(rest.len(), |at| first + at);
            (Token::Text(&rest[..length]), length)
        });
        let (spelling, after) = rest.split_at(length);
        rest = after;
        Some((token, spelling))
    })
}

/// Returns the escape or variable at the start of `text`, and its length.
fn special_token(text: &str) -> Option<(Token<'_>, usize)> {
    if text.starts_with("$${") {
        return Some((Token::Escape, "$${".len()));
    }
    let inner = text.strip_prefix("${")?;
    let is_in_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    let (name, after) = inner.split_at(inner.find(|c| !is_in_name(c))?);
    if !name.starts_with(|c: char| c.is_ascii_uppercase()) || !after.starts_with(['}', ':', '-']) {
        return None;
    }
    // A default may contain the placeholders of a template.
    let mut depth = 1;
    let end = after.find(|symbol| {
        match symbol {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        depth == 0
    })?;
    let modifier = &after[..end];
    let default = modifier.strip_prefix(":-");
    let token = if modifier.is_empty() || default.is_some_and(|text| !text.contains("${")) {
        Token::Variable { name, default }
    } else {
        Token::Unsupported(name)
    };
    Some((token, "${".len() + name.len() + end + "}".len()))
}

/// Returns the name if `text` is `${NAME}` and nothing else.
#[must_use]
pub fn whole_variable(text: &str) -> Option<&str> {
    match special_token(text)? {
        (
            Token::Variable {
                name,
                default: None,
            },
            length,
        ) if length == text.len() => Some(name),
        _ => None,
    }
}

/// Returns the name of the first variable in `text`.
pub(super) fn first_variable(text: &str) -> Option<&str> {
    tokens(text).find_map(|(token, _)| match token {
        Token::Variable { name, .. } | Token::Unsupported(name) => Some(name),
        Token::Text(_) | Token::Escape => None,
    })
}

/// Returns the string that expands to `text`.
#[must_use]
pub fn escape_variables(text: &str) -> String {
    if tokens(text).all(|(token, _)| matches!(token, Token::Text(_))) {
        text.to_owned()
    } else {
        text.replace("${", "$${")
    }
}

/// What a string of the configuration is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StringKind {
    /// Text, in which all variables are expanded.
    Text,
    /// A template, whose placeholders can be expressions.
    Template,
    /// An expression. It is never expanded, because a value could change its meaning.
    Expression,
}

/// The reason why a variable was not replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Problem {
    Unset,
    NotUtf8,
    Unsupported,
    InExpression,
}

/// A string that has variables. It has no `Debug`, because their values may be secret.
pub(super) struct Expansion {
    pub(super) written: String,
    /// The result, in which a variable with a problem stays as it was written.
    pub(super) text: String,
    /// The names of these variables.
    pub(super) problems: Vec<(String, Problem)>,
    /// The values from the environment, each with whether it is in a path or a query.
    values: Vec<(Replacement, bool)>,
    /// The name of the header whose value the string is, if any.
    pub(super) header: Option<String>,
}

impl Expansion {
    /// Expands the value of `key`. `lookup` returns the value of a variable, unless it is empty.
    pub(super) fn new(
        key: &str,
        written: &str,
        kind: StringKind,
        lookup: impl Fn(&str) -> Option<OsString>,
    ) -> Self {
        let mut expansion = Self {
            written: written.to_owned(),
            text: String::new(),
            problems: Vec::new(),
            values: Vec::new(),
            header: None,
        };
        let mut at = 0;
        for (token, spelling) in tokens(written) {
            let is_expression = match kind {
                StringKind::Text => false,
                StringKind::Template => ends_in_expression(&written[..at]),
                StringKind::Expression => true,
            };
            at += spelling.len();
            match token {
                Token::Escape if !is_expression => expansion.text.push_str("${"),
                Token::Text(_) | Token::Escape => expansion.text.push_str(spelling),
                Token::Variable { name, .. } | Token::Unsupported(name) if is_expression => {
                    expansion.keep(name, spelling, Problem::InExpression);
                }
                Token::Unsupported(name) => expansion.keep(name, spelling, Problem::Unsupported),
                Token::Variable { name, default } => {
                    match (lookup(name).map(OsString::into_string), default) {
                        (Some(Ok(value)), _) => expansion.insert(key, name, value),
                        (Some(Err(_)), _) => expansion.keep(name, spelling, Problem::NotUtf8),
                        (None, Some(default)) => expansion.text.push_str(default),
                        (None, None) => expansion.keep(name, spelling, Problem::Unset),
                    }
                }
            }
        }
        expansion
    }

    fn keep(&mut self, name: &str, spelling: &str, problem: Problem) {
        self.text.push_str(spelling);
        self.problems.push((name.to_owned(), problem));
    }

    fn insert(&mut self, key: &str, name: &str, value: String) {
        self.text.push_str(&value);
        let after_scheme = self.text.split_once("://").map(|(_, rest)| rest);
        let is_in_path = key == "path" || after_scheme.is_some_and(|url| url.contains(['/', '?']));
        let written = format!("${{{name}}}");
        if is_in_path && let Some(path) = path_in(&value) {
            let value = path.to_owned();
            let written = written.clone();
            self.values.push((Replacement { value, written }, true));
        }
        self.values
            .push((Replacement { value, written }, is_in_path));
    }

    /// Returns the whole string, unless no part of it is from the environment.
    fn whole(&self) -> Option<Replacement> {
        self.values.first().map(|_| Replacement {
            value: self.text.clone(),
            written: self.written.clone(),
        })
    }

    /// Returns the ways in which a diagnostic can quote the string or one of its values.
    fn replacements(&self) -> impl Iterator<Item = Replacement> {
        let whole = self.whole();
        let values = self.values.iter().map(|(value, _)| value.clone());
        values.chain(whole).flat_map(|plain| {
            let quoted = format!("{:?}", plain.value);
            let escaped = Replacement {
                value: quoted[1..quoted.len() - 1].to_owned(),
                written: plain.written.clone(),
            };
            [plain, escaped]
        })
    }
}

/// Returns the path in a WebSocket URL or a request target. Errors show it without the rest.
fn path_in(value: &str) -> Option<&str> {
    let target = match value.split_once("://") {
        Some(("ws" | "wss", rest)) => &rest[rest.find('/')?..],
        Some(_) => return None,
        None => value,
    };
    target.split('?').next()
}

/// Returns whether the start of a template ends inside a placeholder other than `{meta.NAME}`.
fn ends_in_expression(template: &str) -> bool {
    let text = template.replace("{{", "");
    let (_, placeholder) = text.rsplit_once('{').unwrap_or(("", "}"));
    !placeholder.contains('}') && !placeholder.starts_with("meta.")
}

/// The index of a file, and the offset of a string in it.
pub(super) type Position = (usize, usize);

/// The strings of a configuration that have variables.
pub(super) struct Expansions {
    strings: BTreeMap<Position, Expansion>,
    /// The values that are concealed in the diagnostics of other lines too.
    distinct: BTreeSet<Replacement>,
    /// These two keep their values in [`conceal::IN_PATHS`] and [`conceal::IN_HEADERS`].
    _in_paths: Arc<[Replacement]>,
    _in_headers: Arc<[(String, Replacement)]>,
}

impl Expansions {
    pub(super) fn new(strings: BTreeMap<Position, Expansion>) -> Self {
        let values = strings.values().flat_map(|string| &string.values);
        let values = values.filter(|(value, _)| value.is_distinct());
        let in_paths = values.clone().filter(|(_, is_in_path)| *is_in_path);
        let in_paths = BTreeSet::from_iter(in_paths.map(|(value, _)| value.clone()));
        let in_paths = Arc::from_iter(in_paths);
        conceal::IN_PATHS.push(&in_paths);
        let header = |string: &Expansion| string.header.clone().zip(string.whole());
        let in_headers = BTreeSet::from_iter(strings.values().filter_map(header));
        let in_headers = Arc::from_iter(in_headers);
        conceal::IN_HEADERS.push(&in_headers);
        Self {
            distinct: values.map(|(value, _)| value.clone()).collect(),
            _in_paths: in_paths,
            _in_headers: in_headers,
            strings,
        }
    }

    pub(super) fn get(&self, position: Position) -> Option<&Expansion> {
        self.strings.get(&position)
    }

    /// Replaces the values of variables in a diagnostic about the strings in `line`.
    pub(super) fn conceal(&self, text: &str, line: RangeInclusive<Position>) -> String {
        let strings = self.strings.range(line);
        let own = Vec::from_iter(strings.flat_map(|(_, string)| string.replacements()));
        conceal::replace(text, self.distinct.iter().chain(&own)).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(written: &str, kind: StringKind) -> (String, Vec<Problem>) {
        let lookup = |name: &str| match name {
            "SITE_2" => Some("north".into()),
            "NESTED" => Some("${SITE_2}\"".into()),
            _ => None,
        };
        let Expansion { text, problems, .. } = Expansion::new("key", written, kind, lookup);
        (text, problems.iter().map(|(_, problem)| *problem).collect())
    }

    #[test]
    fn variables_are_expanded_once_and_other_dollars_stay() {
        let others = "$SYS/$share $SITE_2 ${1} ${topic} ${Site} ${_A} ${} ä$ ${SITE_2";
        for (written, expected) in [
            ("a/${SITE_2}${SITE_2}/ü", "a/northnorth/ü"),
            ("${SITE_2:-x} ${NONE:-a:b} ${NONE:-}", "north a:b "),
            ("${NONE:-{topic}}/${SITE_2:-{1}}", "{topic}/north"),
            (
                "$${SITE_2} $${topic} $$${SITE_2}",
                "${SITE_2} ${topic} $${SITE_2}",
            ),
            ("${NESTED}", "${SITE_2}\""),
            (others, others),
        ] {
            let expected = (expected.to_owned(), Vec::new());
            assert_eq!(expand(written, StringKind::Text), expected);
            let escaped = escape_variables(written);
            assert_eq!(expand(&escaped, StringKind::Text).0, written);
        }
    }

    #[test]
    fn path_in_a_variable_is_concealed_without_its_host_and_query() {
        for (key, value) in [("url", "wss://host/T0KEN-42?a"), ("path", "/T0KEN-42?a=b")] {
            let lookup = |_: &str| Some(value.into());
            let expansion = Expansion::new(key, "${HOOK}", StringKind::Text, lookup);
            let _registered = Expansions::new(BTreeMap::from([((0, 0), expansion)]));
            let shown = conceal::path_variables("host:443/T0KEN-42?a=***");
            assert!(!shown.contains("T0KEN"), "{shown}");
        }
    }

    #[test]
    fn variable_with_a_problem_stays_as_written() {
        for (written, kind, problem) in [
            ("${NONE}", StringKind::Text, Problem::Unset),
            ("${SITE_2:x}", StringKind::Text, Problem::Unsupported),
            ("${SITE_2-x}", StringKind::Text, Problem::Unsupported),
            ("${NONE:-${SITE_2}}", StringKind::Text, Problem::Unsupported),
            ("'${SITE_2}'", StringKind::Expression, Problem::InExpression),
            (
                "{1}/{json['${SITE_2}']}",
                StringKind::Template,
                Problem::InExpression,
            ),
        ] {
            assert_eq!(expand(written, kind), (written.to_owned(), vec![problem]));
        }
        let template = expand("{1}{{${SITE_2}}}{meta.${SITE_2}}", StringKind::Template);
        assert_eq!(template.0, "{1}{{north}}{meta.north}");
    }
}
