//! Hides secrets in text that is shown to the user.
//!
//! Each hidden character becomes one `*`, so that the carets below an excerpt stay aligned.

use std::ops::Range;

use super::variables::{tokens, whole_variable};

const SECRET_SUFFIXES: [&str; 7] = [
    "password",
    "passwd",
    "token",
    "secret",
    "secret_key",
    "api_key",
    "seed",
];

/// Returns whether the value of `key` is probably a secret, even if the key is misspelled.
#[must_use]
pub fn is_secret(key: &str) -> bool {
    // The key can be the name of a header.
    let key = key.to_ascii_lowercase().replace('-', "_");
    matches!(
        key.as_str(),
        "pass" | "pwd" | "authorization" | "proxy_authorization" | "cookie"
    ) || SECRET_SUFFIXES.iter().any(|suffix| {
        let max_typos = suffix.len() / 4;
        let is_close_in_length = key.chars().count().abs_diff(suffix.len()) <= max_typos;
        key.ends_with(suffix)
            || (is_close_in_length && strsim::damerau_levenshtein(&key, suffix) <= max_typos)
    })
}

/// Returns whether `NAME=VALUE` in a query names a database or a unit, and so is not a secret.
#[must_use]
pub fn is_public_parameter(parameter: &str) -> bool {
    // Some servers also separate parameters with `;`.
    !parameter.contains([';', '?', '#'])
        && matches!(
            parameter.split_once('='),
            Some(("db" | "bucket" | "org" | "precision", _))
        )
}

/// Returns whether `text` matches `[A-Z_][A-Z0-9_]*`, as environment variables usually do.
pub(super) fn is_variable_name(text: &str) -> bool {
    let is_initial = |c: char| c.is_ascii_uppercase() || c == '_';
    let is_valid = |c: char| is_initial(c) || c.is_ascii_digit();
    text.starts_with(is_initial) && text.chars().all(is_valid)
}

/// Replaces each of `secrets` in `text` with `***`. A secret of fewer than four bytes is skipped,
/// because it would be found in ordinary words.
#[must_use]
pub fn redact<'a>(text: &str, secrets: impl IntoIterator<Item = &'a str>) -> String {
    let mut secrets = Vec::from_iter(secrets.into_iter().filter(|secret| secret.len() >= 4));
    secrets.sort_unstable_by_key(|secret| std::cmp::Reverse(secret.len()));
    let replace = |text: String, secret| text.replace(secret, "***");
    secrets.into_iter().fold(text.to_owned(), replace)
}

/// Hides the password of every URL in `text`, the path and query of an HTTP URL, and the query of a
/// WebSocket URL. [Public parameters](is_public_parameter) and `${NAME}` stay.
#[must_use]
pub fn mask_urls(text: &str) -> String {
    let mut chars: Vec<char> = text.chars().collect();
    for index in 0..chars.len() {
        if !chars[index..].starts_with(&[':', '/', '/']) {
            continue;
        }
        if let Some(password) = url_password(&chars, index + 3) {
            chars[password].fill('*');
        }
        let starts: &[char] = match chars[..index] {
            [.., 'h', 't', 't', 'p'] | [.., 'h', 't', 't', 'p', 's'] => &['/', '?'],
            [.., 'w', 's'] | [.., 'w', 's', 's'] => &['?'],
            _ => continue,
        };
        let url = chars[index + 3..].iter_mut();
        let url = url.take_while(|c| !c.is_whitespace() && !matches!(**c, '"' | '\'' | '`'));
        let target = Vec::from_iter(url.skip_while(|c| !starts.contains(c)));
        let masked = mask_target(&String::from_iter(target.iter().map(|c| **c)));
        for (symbol, shown) in target.into_iter().zip(masked.chars()).skip(1) {
            *symbol = shown;
        }
    }
    with_variables(text, &chars)
}

/// Returns `masked`, in which each `${NAME}` of `text` is visible again.
fn with_variables(text: &str, masked: &[char]) -> String {
    let mut masked = masked.iter();
    let mut result = String::with_capacity(text.len());
    for (_, spelling) in tokens(text) {
        let is_variable = whole_variable(spelling).is_some();
        for (original, shown) in spelling.chars().zip(&mut masked) {
            result.push(if is_variable { original } else { *shown });
        }
    }
    result
}

/// Hides a path and its query, except the public parameters and the separators around them.
fn mask_target(target: &str) -> String {
    let hide = |text: &str| "*".repeat(text.chars().count());
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    if !query.split('&').any(is_public_parameter) {
        return hide(target);
    }
    let parameters = query.split('&').map(|parameter| {
        if is_public_parameter(parameter) {
            parameter.to_owned()
        } else {
            hide(parameter)
        }
    });
    format!("{}?{}", hide(path), Vec::from_iter(parameters).join("&"))
}

/// Hides the query in the value of a `path` key, except the public parameters and those whose value
/// is one placeholder or variable. A `?` in a placeholder does not start a query.
///
/// ```
/// use weida_engine::config::mask_query;
///
/// assert_eq!(mask_query("/{a ? b : c}?key=1&to=2"), "/{a ? b : c}?***");
/// assert_eq!(mask_query("/a?key=1&on={a && b}&id=2{1}"), "/a?***&on={a && b}&***");
/// ```
#[must_use]
pub fn mask_query(path: &str) -> String {
    let Some((path, query)) = path.split_once(outside_placeholders('?')) else {
        return path.to_owned();
    };
    let parameters = query.split(outside_placeholders('&')).map(|parameter| {
        let (_, value) = parameter.split_once('=').unwrap_or_default();
        let is_placeholder = value.starts_with('{')
            && !value.starts_with("{{")
            && value.find('}') == Some(value.len() - 1);
        if is_placeholder || whole_variable(value).is_some() || is_public_parameter(parameter) {
            parameter
        } else {
            "***"
        }
    });
    let mut parameters = Vec::from_iter(parameters);
    parameters.dedup();
    format!("{path}?{}", parameters.join("&"))
}

/// Returns a pattern for `str::find` or `str::split` that matches `separator` in a template, except
/// inside a placeholder.
pub fn outside_placeholders(separator: char) -> impl FnMut(char) -> bool {
    let mut is_inside = false;
    move |symbol| {
        // The second brace of `{{` ends what the first has begun.
        is_inside = match symbol {
            '{' => !is_inside,
            '}' => false,
            _ => is_inside,
        };
        symbol == separator && !is_inside
    }
}

/// Hides URL passwords and the values of secret keys in a line of TOML, which may be invalid.
pub(super) fn mask_line(line: &str) -> String {
    let mut chars: Vec<char> = mask_urls(line).chars().collect();
    for index in 0..chars.len() {
        if !matches!(chars[index], '=' | ':') {
            continue;
        }
        let before = chars[..index].iter().rev();
        let key: Vec<char> = before
            .skip_while(|c| matches!(c, ' ' | '\t' | '"' | '\''))
            .take_while(|c| c.is_alphanumeric() || matches!(c, '_' | '-'))
            .copied()
            .collect();
        let key: String = key.iter().rev().collect();
        let Some(value) = value_after(&chars, index + 1) else {
            continue;
        };
        // A secret may have been pasted in place of the name of its variable.
        let is_pasted = key.strip_suffix("_env").is_some_and(is_secret)
            && !is_variable_name(&String::from_iter(&chars[value.clone()]));
        if is_secret(&key) || is_pasted {
            chars[value].fill('*');
        }
    }
    with_variables(line, &chars)
}

/// Finds a value up to its closing quote, or to the end of a line that lacks the quote.
fn value_after(line: &[char], from: usize) -> Option<Range<usize>> {
    let start = (from..line.len()).find(|index| !matches!(line[*index], ' ' | '\t'))?;
    let quote = line[start];
    let (first, ends) = match quote {
        '"' | '\'' if line[start..].starts_with(&[quote; 3]) => (start + 3, ['\n'; 3]),
        '"' | '\'' => (start + 1, [quote; 3]),
        _ => (start, [',', '}', ' ']),
    };
    let end = (first..line.len()).find(|index| {
        let escaped = quote == '"' && line[index - 1] == '\\';
        ends.contains(&line[*index]) && !escaped
    });
    Some(first..end.unwrap_or(line.len()))
}

/// Finds the password in `user:password@host`.
fn url_password(line: &[char], start: usize) -> Option<Range<usize>> {
    let ends = |index: &usize| matches!(line[*index], '"' | '\'' | '`' | '/' | ' ');
    let end = (start..line.len()).find(ends).unwrap_or(line.len());
    let at = (start..end).rev().find(|index| line[*index] == '@')?;
    let colon = (start..at).find(|index| line[*index] == ':')?;
    // A weida address has a public key fingerprint in the same place.
    let is_fingerprint = line[start..colon].iter().copied().eq("sha256".chars());
    (!is_fingerprint).then_some(colon + 1..at)
}
