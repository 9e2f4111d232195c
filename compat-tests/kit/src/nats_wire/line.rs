//! One control line, cut into its words.

use std::fmt;

use bytes::Bytes;

use super::Violation;

/// The JSON of CONNECT or INFO: one line, not read here.
#[derive(Clone, PartialEq, Eq)]
pub struct Json(Bytes);

impl Json {
    /// Takes an object written without line ends.
    ///
    /// # Errors
    ///
    /// [`Violation::Arguments`] for anything that does not begin with a brace or would end the line.
    pub fn new(text: impl Into<Bytes>) -> Result<Self, Violation> {
        let text = text.into();
        let whole = text.first() == Some(&b'{') && text.last() == Some(&b'}');
        match whole && !text.iter().any(|byte| matches!(byte, b'\r' | b'\n')) {
            true => Ok(Self(text)),
            false => Err(Violation::Arguments),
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
        // CONNECT holds passwords.
        write!(f, "Json({} bytes)", self.0.len())
    }
}

/// A line without its end: the operation and what follows it.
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

    /// Operations are read in any case, as servers do.
    pub(super) fn is(&self, verb: &str) -> bool {
        self.verb.eq_ignore_ascii_case(verb.as_bytes())
    }

    /// The line holds the operation and nothing else.
    pub(super) fn alone<T>(&self, op: T) -> Result<T, Violation> {
        match self.rest.iter().all(|byte| is_blank(*byte)) {
            true => Ok(op),
            false => Err(Violation::Arguments),
        }
    }

    pub(super) fn json(&self) -> Result<Json, Violation> {
        Json::new(Bytes::copy_from_slice(self.text()))
    }

    /// What follows the operation, without the blanks around it.
    pub(super) fn text(&self) -> &'a [u8] {
        self.rest.trim_ascii()
    }

    /// At most `N` words; `None` for those that are not there.
    pub(super) fn words<const N: usize>(&self) -> Result<[Option<&'a str>; N], Violation> {
        let mut words = [None; N];
        let found = self.rest.split(|byte| is_blank(*byte));
        let mut places = words.iter_mut();
        for word in found.filter(|word| !word.is_empty()) {
            let place = places.next().ok_or(Violation::Arguments)?;
            *place = Some(std::str::from_utf8(word).map_err(|_| Violation::BadWord)?);
        }
        Ok(words)
    }
}

const fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// Checks a subject, queue group or subscription ID.
pub(super) fn word(word: &str) -> Result<String, Violation> {
    match word.bytes().any(|byte| byte.is_ascii_control()) {
        true => Err(Violation::BadWord),
        false => Ok(word.to_owned()),
    }
}

/// A count: digits and nothing else, and few enough of them.
pub(super) fn number(word: &str) -> Result<usize, Violation> {
    let digits = word.len() <= 9 && word.bytes().all(|byte| byte.is_ascii_digit());
    let number = word.parse().ok().filter(|_| digits);
    number.ok_or(Violation::Arguments)
}

/// How much follows a line: the header block, and all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Announced {
    pub(super) header_bytes: Option<usize>,
    pub(super) total_bytes: usize,
}

impl Announced {
    pub(super) fn payload(total: &str) -> Result<Self, Violation> {
        Ok(Self {
            header_bytes: None,
            total_bytes: number(total)?,
        })
    }

    pub(super) fn with_headers(headers: &str, total: &str) -> Result<Self, Violation> {
        let (header_bytes, total_bytes) = (number(headers)?, number(total)?);
        match header_bytes <= total_bytes {
            true => Ok(Self {
                header_bytes: Some(header_bytes),
                total_bytes,
            }),
            false => Err(Violation::HeaderPastEnd),
        }
    }
}
