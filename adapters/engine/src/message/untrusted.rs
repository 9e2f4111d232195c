//! Safe formatting of peer-supplied text for logs.

use std::fmt;

/// The maximum number of characters shown.
const MAX_CHARS: usize = 128;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped_and_truncated() {
        assert_eq!(format!("{:?}", Untrusted("a\nb\u{1b}")), r#""a\nb\u{1b}""#);
        let long = "x".repeat(60_000);
        assert_eq!(format!("{:?}", Untrusted(&long)).len(), MAX_CHARS + 5);
    }
}
