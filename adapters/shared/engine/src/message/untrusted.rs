//! Safe formatting of peer-supplied text for logs and terminals.

use std::fmt;

/// The maximum number of characters shown.
const MAX_CHARS: usize = 128;
/// The maximum number of characters of a name that [`escape_name`] keeps.
const MAX_NAME_CHARS: usize = 512;

/// Peer-supplied text whose `Debug` output is quoted, escaped and truncated.
///
/// ```
/// assert_eq!(format!("{:?}", weida_engine::Untrusted("a\nb")), r#""a\nb""#);
/// ```
#[derive(Clone, Copy)]
pub struct Untrusted<'a>(pub &'a str);

impl fmt::Debug for Untrusted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.char_indices().nth(MAX_CHARS) {
            None => write!(f, "{:?}", self.0),
            Some((end, _)) => write!(f, "{:?}...", &self.0[..end]),
        }
    }
}

/// Returns whether a terminal displays `symbol` as a character. Control characters, line breaks and
/// the marks that change the direction of text are not displayed.
#[must_use]
pub const fn is_printable(symbol: char) -> bool {
    let is_format = matches!(symbol, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(symbol, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    !matches!(symbol, '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}') && !is_format
}

/// Replaces the characters that are not [printable](is_printable) with escapes such as `\n`.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for symbol in text.chars() {
        if is_printable(symbol) {
            escaped.push(symbol);
        } else {
            escaped.extend(symbol.escape_default());
        }
    }
    escaped
}

/// Like [`escape`], for a name within a sentence. It also escapes spaces and quotes, so that the
/// name can neither end its quotation nor read as a sentence of its own, and truncates it.
#[must_use]
pub fn escape_name(name: &str) -> String {
    let mut escaped = String::new();
    for symbol in name.chars().take(MAX_NAME_CHARS) {
        if !is_printable(symbol) || symbol.is_whitespace() || matches!(symbol, '"' | '\\' | '`') {
            // TOML has the same escape, so the name can be copied into the configuration.
            escaped += &format!("\\u{:04X}", u32::from(symbol));
        } else {
            escaped.push(symbol);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_text_stays_on_its_line_and_a_name_stays_one_word() {
        assert_eq!(escape("ä\n\u{85}\u{202e} b"), r"ä\n\u{85}\u{202e} b");
        assert_eq!(escape_name("/a\" fix:\n"), r"/a\u0022\u0020fix:\u000A");
    }

    #[test]
    fn text_is_escaped_and_truncated() {
        assert_eq!(format!("{:?}", Untrusted("a\nb\u{1b}")), r#""a\nb\u{1b}""#);
        let long = "x".repeat(60_000);
        assert_eq!(format!("{:?}", Untrusted(&long)).len(), MAX_CHARS + 5);
    }
}
