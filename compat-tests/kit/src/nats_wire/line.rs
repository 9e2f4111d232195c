//! Tokenizes NATS control lines.

use std::fmt;

use bytes::Bytes;

use super::Violation;

/// The unparsed, single-line JSON argument of CONNECT or INFO.
#[derive(Clone, PartialEq, Eq)]
pub struct Json(Bytes);

impl Json {
    /// Wraps the text of a JSON object.
    ///
    /// # Errors
    ///
    /// Returns [`Violation::Arguments`] if the text is not enclosed in braces or contains a line
    /// break.
    pub fn new(text: impl Into<Bytes>) -> Result<Self, Violation> {
        let text = text.into();
        let is_object = text.first() == Some(&b'{') && text.last() == Some(&b'}');
        if is_object && !text.iter().any(|byte| matches!(byte, b'\r' | b'\n')) {
            Ok(Self(text))
        } else {
            Err(Violation::Arguments)
        }
    }

    /// Returns the text.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // CONNECT can contain passwords.
        write!(f, "Json({} bytes)", self.0.len())
    }
}

/// A control line without its terminator, split into the operation name and its arguments.
pub(super) struct Line<'a> {
    verb: &'a [u8],
    rest: &'a [u8],
}

impl<'a> Line<'a> {
    pub(super) fn new(line: &'a [u8]) -> Self {
        let end = line.iter().position(|byte| is_blank(*byte));
        let (verb, rest) = line.split_at(end.unwrap_or(line.len()));
        Self { verb, rest }
    }

    /// Compares the operation name case-insensitively, as nats-server does.
    pub(super) fn is(&self, verb: &str) -> bool {
        self.verb.eq_ignore_ascii_case(verb.as_bytes())
    }

    /// Returns `op` if the line has no arguments.
    pub(super) fn without_arguments<T>(&self, op: T) -> Result<T, Violation> {
        if self.rest.iter().all(|byte| is_blank(*byte)) {
            Ok(op)
        } else {
            Err(Violation::Arguments)
        }
    }

    pub(super) fn json(&self) -> Result<Json, Violation> {
        Json::new(Bytes::copy_from_slice(self.text()))
    }

    /// Returns the arguments as trimmed text.
    pub(super) fn text(&self) -> &'a [u8] {
        self.rest.trim_ascii()
    }

    /// Splits the arguments into at most `N` tokens, padded with `None`.
    pub(super) fn words<const N: usize>(&self) -> Result<[Option<&'a str>; N], Violation> {
        let mut words = [None; N];
        let found = self.rest.split(|byte| is_blank(*byte));
        let mut slots = words.iter_mut();
        for word in found.filter(|word| !word.is_empty()) {
            let slot = slots.next().ok_or(Violation::Arguments)?;
            *slot = Some(std::str::from_utf8(word).map_err(|_| Violation::InvalidToken)?);
        }
        Ok(words)
    }
}

const fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// Checks a subject, queue group or subscription ID.
pub(super) fn token(word: &str) -> Result<String, Violation> {
    if word.bytes().any(|byte| byte.is_ascii_control()) {
        Err(Violation::InvalidToken)
    } else {
        Ok(word.to_owned())
    }
}

/// Parses a decimal number of at most nine digits.
pub(super) fn number(word: &str) -> Result<usize, Violation> {
    let digits = word.len() <= 9 && word.bytes().all(|byte| byte.is_ascii_digit());
    if !digits {
        return Err(Violation::Arguments);
    }
    word.parse().map_err(|_| Violation::Arguments)
}

/// The header length and total length of the body that follows a control line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BodyLengths {
    pub(super) header_bytes: Option<usize>,
    pub(super) total_bytes: usize,
}

impl BodyLengths {
    pub(super) fn payload(total: &str) -> Result<Self, Violation> {
        Ok(Self {
            header_bytes: None,
            total_bytes: number(total)?,
        })
    }

    pub(super) fn with_headers(headers: &str, total: &str) -> Result<Self, Violation> {
        let header_bytes = number(headers)?;
        let total_bytes = number(total)?;
        if header_bytes <= total_bytes {
            Ok(Self {
                header_bytes: Some(header_bytes),
                total_bytes,
            })
        } else {
            Err(Violation::HeaderPastEnd)
        }
    }
}
