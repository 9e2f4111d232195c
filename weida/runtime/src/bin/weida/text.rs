//! Status lines on stderr, and escaping of untrusted text.

use std::fmt;
use std::io::Write;

use crate::args::DialArgs;

/// Prints a line to stderr. Unlike `eprintln!`, it does not panic if stderr is closed.
macro_rules! status {
    ($($text:tt)*) => {
        $crate::text::to_stderr(format_args!($($text)*))
    };
}
pub(crate) use status;

/// Writes a line to stderr with a single write, ignoring errors.
pub(crate) fn to_stderr(line: fmt::Arguments<'_>) {
    let _: std::io::Result<()> = std::io::stderr()
        .lock()
        .write_all(format!("{line}\n").as_bytes());
}

/// Formats text with control characters escaped, so that it cannot inject terminal escape
/// sequences.
pub(crate) struct Escaped<'a>(pub(crate) &'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            // Bidirectional controls reorder what follows them on screen.
            let reorders = matches!(
                c,
                '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
            );
            if c.is_control() || reorders {
                write!(f, "{}", c.escape_unicode())?;
            } else {
                write!(f, "{c}")?;
            }
        }
        Ok(())
    }
}

/// Suggests the weida spelling of a topic that uses MQTT's `/` separator. A `/` is valid in a weida
/// topic, so text that also contains a `.` gets no suggestion.
pub(crate) fn suggest_topic(text: &str) -> Option<String> {
    if !text.contains('/') || text.contains('.') {
        return None;
    }
    let segments = text
        .split('/')
        .map(|segment| if segment == "+" { "*" } else { segment });
    let dotted = segments.collect::<Vec<_>>().join(".");
    let dotted = Escaped(&dotted);
    Some(format!(
        "segments are separated by '.': did you mean '{dotted}'?"
    ))
}

/// Prints the suggestion from [`suggest_topic`], if any, unless the output is JSON.
pub(crate) fn print_topic_hint(option: &str, text: &str, dial: &DialArgs) {
    if let Some(suggestion) = suggest_topic(text)
        && !dial.json
    {
        status!("{option} '{}': {suggestion}", Escaped(text));
    }
}

#[cfg(test)]
mod tests {
    use super::{Escaped, suggest_topic};

    #[test]
    fn suggests_dots_for_mqtt_style_topics() {
        let dotted = |text| {
            suggest_topic(text)
                .and_then(|suggestion| Some(suggestion.rsplit_once(" mean ")?.1.to_owned()))
        };
        assert_eq!(dotted("cmd/7/open").as_deref(), Some("'cmd.7.open'?"));
        assert_eq!(dotted("plant/+/#").as_deref(), Some("'plant.*.#'?"));
        assert_eq!(
            (suggest_topic("plant.7"), suggest_topic("files.a/b")),
            (None, None)
        );
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(Escaped("plant.7.ä").to_string(), "plant.7.ä");
        assert_eq!(
            Escaped("a\u{1b}]0;owned\u{7}").to_string(),
            "a\\u{1b}]0;owned\\u{7}"
        );
        assert_eq!(Escaped("a\nb\u{202e}c").to_string(), "a\\u{a}b\\u{202e}c");
    }
}
