//! What a server says beside messages, read from its words: there are no codes. [nats 8]

use std::borrow::Cow;

/// Something a server refused or announced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Notice {
    /// We may not publish to this subject. The connection stays.
    MayNotPublish(Box<str>),
    /// We may not subscribe to this. The connection stays, and the subscription is silent.
    MayNotSubscribe {
        subject: Box<str>,
        queue: Option<Box<str>>,
    },
    /// It will close soon: time to go elsewhere.
    LameDuck,
    /// Anything else.
    Other(Box<str>),
}

impl Notice {
    /// Reads the text of `-ERR`. The same words in 2.9 and in 2.15.
    pub(super) fn of_error(text: &str) -> Self {
        let Some(denied) = text.strip_prefix("Permissions Violation for ") else {
            return Self::Other(text.into());
        };
        let read = if let Some(rest) = denied.strip_prefix("Publish to ") {
            quoted(rest).map(|(subject, _)| Self::MayNotPublish(subject.into()))
        } else if let Some(rest) = denied.strip_prefix("Subscription to ") {
            quoted(rest).map(|(subject, rest)| {
                let queue = rest.trim_start().strip_prefix("using queue ");
                Self::MayNotSubscribe {
                    subject: subject.into(),
                    queue: queue.and_then(quoted).map(|(queue, _)| queue.into()),
                }
            })
        } else {
            None
        };
        read.unwrap_or_else(|| Self::Other(text.into()))
    }
}

/// The text between the first two quotes, and what follows. Servers write a backslash before quotes and backslashes.
fn quoted(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let inner = text.strip_prefix('"')?;
    let mut escaped = false;
    for (at, char) in inner.char_indices() {
        match char {
            '"' if !escaped => {
                let (word, rest) = (&inner[..at], &inner[at + 1..]);
                let word = match word.contains('\\') {
                    true => Cow::Owned(unescape(word)),
                    false => Cow::Borrowed(word),
                };
                return Some((word, rest));
            }
            _ => escaped = char == '\\' && !escaped,
        }
    }
    None
}

/// Reverses Go's `%q` for the characters that a subject can contain.
fn unescape(mut text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    while let Some((before, escape)) = text.split_once('\\') {
        out.push_str(before);
        let mut chars = escape.chars();
        let (kind, rest) = (chars.next(), chars.as_str());
        let digits = match kind {
            Some('u') => 4,
            Some('U') => 8,
            _ => 0,
        };
        let (code, rest) = rest.split_at_checked(digits).unwrap_or(("", rest));
        let code = u32::from_str_radix(code, 16).ok();
        out.extend(code.and_then(char::from_u32).or(kind));
        text = rest;
    }
    out + text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Captured from nats-server 2.9.10 and 2.15.1.
    #[test]
    fn nats_8_a_denied_subject_is_read_from_the_servers_words() {
        let subscribe = |subject: &str, queue: Option<&str>| Notice::MayNotSubscribe {
            subject: subject.into(),
            queue: queue.map(Into::into),
        };
        for (text, notice) in [
            (
                r#"Permissions Violation for Publish to "a.b""#,
                Notice::MayNotPublish("a.b".into()),
            ),
            (
                r#"Permissions Violation for Subscription to "a.>""#,
                subscribe("a.>", None),
            ),
            (
                r#"Permissions Violation for Subscription to "a.>" using queue "gw""#,
                subscribe("a.>", Some("gw")),
            ),
            (
                r#"Permissions Violation for Publish to "a\"\\b""#,
                Notice::MayNotPublish(r#"a"\b"#.into()),
            ),
            (
                r#"Permissions Violation for Publish to "a\u00a0b""#,
                Notice::MayNotPublish("a\u{a0}b".into()),
            ),
            ("Slow Consumer", Notice::Other("Slow Consumer".into())),
            (
                "Permissions Violation for Publish to a",
                Notice::Other("Permissions Violation for Publish to a".into()),
            ),
        ] {
            assert_eq!(Notice::of_error(text), notice);
        }
    }
}
