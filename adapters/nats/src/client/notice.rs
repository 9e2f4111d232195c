//! Parses the errors and announcements of a server. They have no codes, only text.

use std::borrow::Cow;

/// An error or announcement from the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ServerNotice {
    /// A publish to this subject was denied. The connection stays open.
    PublishDenied(Box<str>),
    /// A subscription was denied. The connection stays open, and the subscription receives nothing.
    SubscribeDenied {
        subject: Box<str>,
        queue: Option<Box<str>>,
    },
    /// The server is in lame duck mode and will close the connection soon.
    LameDuck,
    /// Anything else.
    Other(Box<str>),
}

impl ServerNotice {
    /// Parses the text of `-ERR`. The wording is the same from 2.9 to 2.15.
    pub(super) fn from_error(text: &str) -> Self {
        let Some(denied) = text.strip_prefix("Permissions Violation for ") else {
            return Self::Other(text.into());
        };
        let parsed = if let Some(rest) = denied.strip_prefix("Publish to ") {
            quoted(rest).map(|(subject, _)| Self::PublishDenied(subject.into()))
        } else if let Some(rest) = denied.strip_prefix("Subscription to ") {
            quoted(rest).map(|(subject, rest)| {
                let queue = rest.trim_start().strip_prefix("using queue ");
                Self::SubscribeDenied {
                    subject: subject.into(),
                    queue: queue.and_then(quoted).map(|(queue, _)| queue.into()),
                }
            })
        } else {
            None
        };
        parsed.unwrap_or_else(|| Self::Other(text.into()))
    }
}

/// Splits off a leading quoted string. Servers escape quotes and backslashes with a backslash.
fn quoted(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let inner = text.strip_prefix('"')?;
    let mut escaped = false;
    for (index, char) in inner.char_indices() {
        match char {
            '"' if !escaped => {
                let word = &inner[..index];
                let rest = &inner[index + 1..];
                let word = if word.contains('\\') {
                    Cow::Owned(unescape(word))
                } else {
                    Cow::Borrowed(word)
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
        let kind = chars.next();
        let rest = chars.as_str();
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
    fn permission_violations_are_parsed() {
        let subscribe = |subject: &str, queue: Option<&str>| ServerNotice::SubscribeDenied {
            subject: subject.into(),
            queue: queue.map(Into::into),
        };
        for (text, notice) in [
            (
                r#"Permissions Violation for Publish to "a.b""#,
                ServerNotice::PublishDenied("a.b".into()),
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
                ServerNotice::PublishDenied(r#"a"\b"#.into()),
            ),
            (
                r#"Permissions Violation for Publish to "a\u00a0b""#,
                ServerNotice::PublishDenied("a\u{a0}b".into()),
            ),
            ("Slow Consumer", ServerNotice::Other("Slow Consumer".into())),
            (
                "Permissions Violation for Publish to a",
                ServerNotice::Other("Permissions Violation for Publish to a".into()),
            ),
        ] {
            assert_eq!(ServerNotice::from_error(text), notice);
        }
    }
}
