//! The deviations from RFC 8259 that the JSON of devices has.

/// Returns the text of a payload that is read as JSON or as a number, or `None` if it is not UTF-8.
///
/// Windows programs often write a byte order mark, which a parser may ignore (RFC 8259 §8.1).
/// Firmware in C often sends a line break, or the zero bytes that end its string or fill its buffer.
///
/// ```
/// assert_eq!(weida_engine::message::json::text(b"21.5\r\n\0\0"), Some("21.5"));
/// ```
#[must_use]
pub fn text(payload: &[u8]) -> Option<&str> {
    let text = str::from_utf8(payload).ok()?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    Some(text.trim_end_matches(['\0', '\r', '\n']))
}

/// Returns whether `payload` is JSON, with the deviations that this module accepts.
#[must_use]
pub fn is_json(payload: &[u8]) -> bool {
    let parses = |text: &str| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok();
    let Some(text) = text(payload) else {
        return false;
    };
    parses(text) || replace_non_finite(text, "0").is_some_and(|finite| parses(&finite))
}

/// Replaces the numbers that are not finite, as C and Python print them for a broken sensor.
/// Returns `None` if there are none.
///
/// ```
/// use weida_engine::message::json::replace_non_finite;
///
/// let replaced = replace_non_finite(r#"[nan, "\" nan", -Infinity, 1e9]"#, "null");
/// assert_eq!(replaced.unwrap(), r#"[null, "\" nan", null, 1e9]"#);
/// ```
#[must_use]
pub fn replace_non_finite(text: &str, replacement: &str) -> Option<String> {
    let is_in_number = |char: char| char.is_ascii_alphanumeric() || matches!(char, '+' | '-' | '.');
    let mut out = String::new();
    let mut copied = 0;
    let mut rest = text;
    while let Some(start) = rest.find(|char| char == '"' || is_in_number(char)) {
        rest = &rest[start..];
        if let Some(string) = rest.strip_prefix('"') {
            rest = after_string(string)?;
            continue;
        }
        let at = text.len() - rest.len();
        let (word, after) = rest.split_at(rest.find(|c| !is_in_number(c)).unwrap_or(rest.len()));
        if word.parse::<f64>().is_ok_and(|number| !number.is_finite()) {
            out.push_str(&text[copied..at]);
            out.push_str(replacement);
            copied = at + word.len();
        }
        rest = after;
    }
    (copied > 0).then(|| out + &text[copied..])
}

/// Returns the text after the first quote that no backslash escapes.
fn after_string(text: &str) -> Option<&str> {
    let mut bytes = text.bytes().enumerate();
    loop {
        match bytes.next()? {
            (at, b'"') => return Some(&text[at + 1..]),
            (_, b'\\') => _ = bytes.next(),
            _ => {}
        }
    }
}
