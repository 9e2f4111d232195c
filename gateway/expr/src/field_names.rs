//! Recognizes the names of fields that were written after a dot, although CEL needs brackets for
//! them, as in `json.DS18B20-1`.

/// The words that cannot follow a dot.
const KEYWORDS: [&str; 4] = ["in", "true", "false", "null"];

/// A field that needs brackets.
pub(crate) struct UnquotedField<'a> {
    /// The path before the field, such as `json.a`.
    pub(crate) owner: &'a str,
    pub(crate) name: &'a str,
}

/// Returns the field that the byte `at` of an expression belongs to or touches, if it needs
/// brackets.
pub(crate) fn unquoted_at(text: &str, at: usize) -> Option<UnquotedField<'_>> {
    let is_in_path = |char| is_in_name(char) || matches!(char, '.' | '?');
    let start = text[..at].trim_end_matches(is_in_path).len();
    let end = text.len() - text[at..].trim_start_matches(is_in_path).len();
    let mut segments = text[start..end].split('.');
    let variable = segments.next().filter(|name| is_identifier(name))?;
    let mut dot = start + variable.len();
    for segment in segments {
        let next_dot = dot + 1 + segment.len();
        let name = segment.trim_start_matches('?');
        if !is_identifier(name) {
            let is_name = name.ends_with(char::is_alphanumeric) && name.chars().all(is_in_name);
            let owner = &text[start..dot];
            return (is_name && (dot..=next_dot).contains(&at))
                .then_some(UnquotedField { owner, name });
        }
        dot = next_dot;
    }
    None
}

/// Returns the name that the missing `field` is the start of in the expression `text`. CEL reads
/// `json.pm2-5` as a subtraction.
pub(crate) fn with_hyphen<'a>(text: &'a str, field: &str) -> Option<&'a str> {
    let at = text.find(&format!(".{field}-"))?;
    let name = unquoted_at(text, at)?.name;
    let after_hyphen = name.get(field.len() + 1..)?;
    after_hyphen
        .starts_with(|char: char| char.is_ascii_digit())
        .then_some(name)
}

/// Returns whether `name` can follow a dot.
pub(crate) fn is_identifier(name: &str) -> bool {
    name.starts_with(|char: char| !char.is_ascii_digit())
        && name
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || char == '_')
        && !KEYWORDS.contains(&name)
}

fn is_in_name(char: char) -> bool {
    char.is_alphanumeric() || matches!(char, '_' | '-' | ':')
}
