//! Topic syntaxes, and the reversible mapping between them.
//!
//! A name is a list of segments, and each syntax escapes segments in its own way.
//! [`TopicSyntax::encode`] and [`TopicSyntax::decode`] are inverses, so a name that is mapped to
//! another syntax and back is unchanged:
//!
//! ```text
//! name --split--> segments --decode (source)--> text --encode (target)--> join --> name
//! ```
//!
//! An *escape sequence* is `%`, then `25` zero or more times, then the upper-case hex code of a
//! reserved byte. Encoding writes each reserved byte as `%HH`, and adds one `25` to each existing
//! escape sequence. Decoding removes one `25`, or yields the byte if there is none. All other text
//! is unchanged, so `100%` and `%41` are ordinary text.
//!
//! [`syntax`] defines the syntaxes of the built-in adapters.

use std::fmt;

use weida_core::wildcards::Wildcards;

use crate::message::outcome::DropCause;

mod cover;
mod overlap_index;
mod reserved;
pub mod syntax;
mod template;

pub use cover::{MappedFilter, PostFilter};
pub use overlap_index::OverlapIndex;
pub use reserved::{ReservedNameError, ReservedNames};
pub use template::{Captures, Template, TemplateError};

/// The syntax of weida topics: the separator `.`, the wildcards `*` and a final `#`, and at most
/// 256 bytes. See `docs/internals/wire-protocol.md#topics-and-filters`.
pub const WEIDA: TopicSyntax = TopicSyntax::new('.')
    .single_level("*")
    .multi_level("#")
    .reserve_whole(&["*", "#"])
    .empty_filter_is_all()
    .wildcards_alone()
    .max_bytes(256);

/// The syntax of a [`Template`] for text that is not a name. It has no levels and escapes nothing.
pub const TEXT: TopicSyntax = TopicSyntax {
    reserved: 0,
    ..TopicSyntax::new('/')
};

/// A protocol's topic syntax: its separator, wildcards, reserved bytes and length limit.
///
/// ```
/// use weida_engine::message::names::{TopicSyntax, WEIDA};
///
/// let slashes = TopicSyntax::new('/').single_level("+").multi_level("#");
/// let slashes = slashes.reserve("+#\0").refuse_empty();
/// assert_eq!(slashes.name_to(&WEIDA, "plant/7/temp")?, "plant.7.temp");
/// assert_eq!(slashes.name_to(&WEIDA, "v1.0/x")?, "v1%2E0.x");
/// assert_eq!(WEIDA.name_to(&slashes, "v1%2E0.x")?, "v1.0/x");
/// assert!(slashes.name_to(&WEIDA, "").is_err());
/// # Ok::<(), weida_engine::NameError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TopicSyntax {
    separator: u8,
    single_level: Option<&'static str>,
    multi_level: Option<&'static str>,
    multi_level_matches_parent: bool,
    /// Bit n is set if byte n is reserved anywhere in a segment.
    reserved: u128,
    /// Bit n is set if byte n is reserved when it is the whole segment.
    reserved_whole: u128,
    refuse_empty: bool,
    escape_empty: bool,
    empty_filter_is_all: bool,
    wildcards_alone: bool,
    wildcards_skip_dollar: bool,
    is_http_path: bool,
    is_file_path: bool,
    max_bytes: usize,
}

impl TopicSyntax {
    /// Creates a syntax with this separator, which is escaped inside a segment.
    ///
    /// # Panics
    /// Panics if the separator is `%` or is not ASCII.
    #[must_use]
    pub const fn new(separator: char) -> Self {
        assert!(
            separator.is_ascii() && separator != '%',
            "the separator must be an ASCII character other than %"
        );
        Self {
            separator: separator as u8,
            single_level: None,
            multi_level: None,
            multi_level_matches_parent: true,
            reserved: 1 << (separator as u8),
            reserved_whole: 0,
            refuse_empty: false,
            escape_empty: false,
            empty_filter_is_all: false,
            wildcards_alone: false,
            wildcards_skip_dollar: false,
            is_http_path: false,
            is_file_path: false,
            max_bytes: usize::MAX,
        }
    }

    /// Sets the wildcard that matches exactly one segment.
    #[must_use]
    pub const fn single_level(mut self, wildcard: &'static str) -> Self {
        self.single_level = Some(wildcard);
        self
    }

    /// Sets the final wildcard that matches zero or more remaining segments.
    #[must_use]
    pub const fn multi_level(mut self, wildcard: &'static str) -> Self {
        self.multi_level = Some(wildcard);
        self
    }

    /// Keeps a leading wildcard from subscribing to names that start with `$` (`[MQTT-4.7.2-1]`).
    #[must_use]
    pub const fn wildcards_skip_dollar(mut self) -> Self {
        self.wildcards_skip_dollar = true;
        self
    }

    /// Marks the names as the paths of an HTTP server. Such a server may merge `//` and ignore the
    /// case of a path, and may read `_` and `.` in a header name as `-`.
    #[must_use]
    pub const fn http_path(mut self) -> Self {
        self.is_http_path = true;
        self
    }

    /// Returns whether the names are [HTTP paths](Self::http_path).
    #[must_use]
    pub const fn is_http_path(&self) -> bool {
        self.is_http_path
    }

    /// Marks the names as the paths of files. In a [`Template`], `{topic}` and `{rest}` can then share
    /// a segment with other text, such as an extension. `{date}` and `{hour}` stay in the name for
    /// the sink to fill in, so all other braces are escaped.
    #[must_use]
    pub const fn file_path(mut self) -> Self {
        self.is_file_path = true;
        self.reserve("{}").escape_empty()
    }

    /// Returns whether a subscriber to `filter` receives `name`.
    #[must_use]
    pub fn subscription_matches(&self, filter: &str, name: &str) -> bool {
        filter.is_empty() && self.empty_filter_is_all || self.rules().matches(filter, name)
    }

    /// Makes the multi-level wildcard require at least one segment.
    #[must_use]
    pub const fn multi_level_needs_segment(mut self) -> Self {
        self.multi_level_matches_parent = false;
        self
    }

    /// Reserves bytes that must be escaped in a segment, in addition to the separator.
    ///
    /// # Panics
    /// Panics if a byte is not ASCII, or is `%`, a digit or an upper-case hex letter.
    #[must_use]
    pub const fn reserve(mut self, bytes: &'static str) -> Self {
        let bytes = bytes.as_bytes();
        let mut at = 0;
        while at < bytes.len() {
            self.reserved |= reservable(bytes[at]);
            at += 1;
        }
        self
    }

    /// Reserves bytes that must be escaped only when they are a whole segment.
    ///
    /// # Panics
    /// Panics if an entry is not a single byte that [`reserve`](Self::reserve) accepts.
    #[must_use]
    pub const fn reserve_whole(mut self, segments: &'static [&'static str]) -> Self {
        let mut at = 0;
        while at < segments.len() {
            let segment = segments[at].as_bytes();
            assert!(
                segment.len() == 1,
                "a reserved segment must be one byte long"
            );
            self.reserved_whole |= reservable(segment[0]);
            at += 1;
        }
        self
    }

    /// Makes the empty name invalid.
    #[must_use]
    pub const fn refuse_empty(mut self) -> Self {
        self.refuse_empty = true;
        self
    }

    /// Encodes an empty segment as `%%`, for protocols that do not allow empty segments.
    #[must_use]
    pub const fn escape_empty(mut self) -> Self {
        self.escape_empty = true;
        self
    }

    /// Makes the empty filter match every name, instead of only the empty name.
    #[must_use]
    pub const fn empty_filter_is_all(mut self) -> Self {
        self.empty_filter_is_all = true;
        self
    }

    /// Rejects filter segments that mix a wildcard with other bytes. Names may still contain them.
    #[must_use]
    pub const fn wildcards_alone(mut self) -> Self {
        self.wildcards_alone = true;
        self
    }

    /// Sets the maximum length of names and filters, in bytes.
    #[must_use]
    pub const fn max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Returns the same syntax without a length limit.
    #[must_use]
    pub const fn unbounded(self) -> Self {
        self.max_bytes(usize::MAX)
    }

    /// Maps a name from this syntax to `target`.
    ///
    /// # Errors
    /// Returns [`NameError::Empty`] if the name is empty and either syntax forbids that,
    /// [`NameError::Reserved`] for an unescaped reserved byte, and [`NameError::TooLong`] if either
    /// length limit is exceeded.
    pub fn name_to(&self, target: &Self, name: &str) -> Result<String, NameError> {
        let has_same_levels = self.separator == target.separator && !target.escape_empty;
        if has_same_levels && has_none_of(self.special_bytes(target) & !(1 << self.separator), name)
        {
            self.check_result(name)?;
            target.check_result(name)?;
            return Ok(name.to_owned());
        }
        self.check_name(name)?;
        let mut out = String::with_capacity(name.len() + 8);
        for (at, segment) in self.split(name).enumerate() {
            if at > 0 {
                out.push(char::from(target.separator));
            }
            self.map_segment(target, segment, &mut out);
        }
        target.check_result(&out)?;
        Ok(out)
    }

    /// Maps a filter from this syntax to `target`. Wildcards are translated, and literal segments
    /// are mapped like names.
    ///
    /// The result may match more names than the original. [`TopicSyntax::cover`] also returns the
    /// check that the subscriber then has to apply.
    ///
    /// # Errors
    /// Fails like [`name_to`](Self::name_to). Also returns [`NameError::NoWildcard`] if the target
    /// lacks a wildcard, and [`NameError::MultiLevelNotLast`] if the multi-level wildcard is not
    /// the last segment.
    pub fn filter_to(&self, target: &Self, filter: &str) -> Result<String, NameError> {
        self.cover(target, filter).map(|cover| cover.filter)
    }

    /// Returns whether `name` is in encoded form. Other names change when they are mapped to
    /// another syntax and back.
    #[must_use]
    pub fn is_canonical(&self, name: &str) -> bool {
        self.split(name).all(|segment| {
            let raw_empty = self.escape_empty && segment.is_empty();
            let raw_whole = segment.len() == 1 && self.is_reserved_whole(segment.as_bytes()[0]);
            let raw_byte = segment.bytes().any(|byte| self.is_reserved(byte));
            !raw_empty && !raw_whole && !raw_byte
        })
    }

    /// Appends the encoded form of one segment to `out`.
    pub fn encode(&self, segment: &str, out: &mut String) {
        if self.escape_empty {
            if segment.is_empty() {
                return out.push_str("%%");
            }
            if let Some(nested) = nested_empty(segment) {
                out.push_str("%25");
                return out.push_str(&segment[segment.len() - nested * 2 - 1..]);
            }
        }
        if let [byte] = segment.as_bytes()
            && self.is_reserved_whole(*byte)
        {
            return push_escaped(*byte, out);
        }
        let bytes = segment.as_bytes();
        let mut copied = 0;
        let mut at = 0;
        while at < bytes.len() {
            let byte = bytes[at];
            if byte == b'%' {
                if let Some(escape) = self.escape_at(bytes, at) {
                    out.push_str(&segment[copied..=at]);
                    out.push_str("25");
                    copied = at + 1;
                    at = escape.end;
                    continue;
                }
            } else if self.is_reserved(byte) {
                out.push_str(&segment[copied..at]);
                push_escaped(byte, out);
                copied = at + 1;
            }
            at += 1;
        }
        out.push_str(&segment[copied..]);
    }

    /// Appends the decoded text of one segment to `out`.
    pub fn decode(&self, segment: &str, out: &mut String) {
        if self.escape_empty
            && let Some(nested) = nested_empty(segment)
        {
            if nested > 0 {
                out.push('%');
                out.push_str(&segment[3..]);
            }
            return;
        }
        self.decode_part(segment, true, out);
    }

    /// Decodes a whole segment or a part of one. The rules for whole segments apply only if `whole`
    /// is set.
    fn decode_part(&self, segment: &str, whole: bool, out: &mut String) {
        let bytes = segment.as_bytes();
        let mut copied = 0;
        let mut at = 0;
        while let Some(found) = find_percent(&bytes[at..]) {
            at += found;
            let Some(escape) = self
                .escape_at(bytes, at)
                .filter(|run| whole || self.is_reserved(run.byte))
            else {
                at += 1;
                continue;
            };
            if escape.nested == 0 {
                out.push_str(&segment[copied..at]);
                out.push(char::from(escape.byte));
                copied = escape.end;
            } else {
                out.push_str(&segment[copied..=at]);
                copied = at + 3;
            }
            at = escape.end;
        }
        out.push_str(&segment[copied..]);
    }

    /// Returns whether `filter` matches `name`, both in this syntax.
    ///
    /// A multi-level wildcard that is not the last segment is treated as literal text.
    #[must_use]
    pub fn matches(&self, filter: &str, name: &str) -> bool {
        let rules = Wildcards {
            skips_dollar: false,
            ..self.rules()
        };
        filter.is_empty() && self.empty_filter_is_all || rules.matches(filter, name)
    }

    /// Returns the rules by which subscriptions match names and each other.
    #[must_use]
    pub const fn rules(&self) -> Wildcards {
        Wildcards {
            separator: self.separator,
            single_level: self.single_level,
            multi_level: self.multi_level,
            multi_level_matches_parent: self.multi_level_matches_parent,
            skips_dollar: self.wildcards_skip_dollar,
        }
    }

    /// Splits a name or filter into segments. The empty name has one empty segment.
    pub fn split<'a>(&self, name: &'a str) -> std::str::Split<'a, char> {
        name.split(char::from(self.separator))
    }

    /// Returns whether `filter` may match a name that starts with the whole segments of `prefix`.
    #[must_use]
    pub fn may_match_prefix(&self, filter: &str, prefix: &str) -> bool {
        let segments = prefix.split_terminator(self.separator());
        filter.is_empty()
            || (self.split(filter).zip(segments))
                .take_while(|(pattern, _)| Some(*pattern) != self.multi_level)
                .all(|(pattern, segment)| Some(pattern) == self.single_level || pattern == segment)
    }

    /// Returns the single-level and the multi-level wildcard, if the syntax has them.
    #[must_use]
    pub const fn wildcards(&self) -> [Option<&'static str>; 2] {
        [self.single_level, self.multi_level]
    }

    /// Returns the character between segments.
    #[must_use]
    pub const fn separator(&self) -> char {
        self.separator as char
    }

    /// Returns the maximum length of names and filters, in bytes.
    #[must_use]
    pub const fn max_len(&self) -> usize {
        self.max_bytes
    }

    /// Returns a bit for each byte that the mapping to `target` may change or reject.
    const fn special_bytes(&self, target: &Self) -> u128 {
        self.reserved | target.reserved | target.reserved_whole | (1 << b'%')
    }

    fn map_segment(&self, target: &Self, segment: &str, out: &mut String) {
        // Most segments need no escaping in either syntax and can be copied directly.
        if !segment.is_empty() && has_none_of(self.special_bytes(target), segment) {
            return out.push_str(segment);
        }
        let mut decoded = String::with_capacity(segment.len());
        self.decode(segment, &mut decoded);
        target.encode(&decoded, out);
    }

    fn check_name(&self, name: &str) -> Result<(), NameError> {
        self.check_result(name)?;
        let mut allowed = 1u128 << self.separator;
        if self.is_file_path {
            allowed |= (1 << b'{') | (1 << b'}');
        }
        match name
            .bytes()
            .find(|byte| *byte < 128 && (self.reserved & !allowed) & (1 << *byte) != 0)
        {
            Some(byte) => Err(NameError::Reserved { byte }),
            None => Ok(()),
        }
    }

    fn check_result(&self, name: &str) -> Result<(), NameError> {
        if name.is_empty() && self.refuse_empty {
            return Err(NameError::Empty);
        }
        if name.len() > self.max_bytes {
            return Err(NameError::TooLong {
                got_bytes: name.len(),
                max_bytes: self.max_bytes,
            });
        }
        Ok(())
    }

    const fn is_reserved(&self, byte: u8) -> bool {
        byte < 128 && self.reserved & (1 << byte) != 0
    }

    const fn is_reserved_whole(&self, byte: u8) -> bool {
        byte < 128 && self.reserved_whole & (1 << byte) != 0
    }

    /// Parses the escape sequence that starts at the `%` at offset `at`.
    fn escape_at(&self, segment: &[u8], at: usize) -> Option<EscapeSequence> {
        let mut hex = at + 1;
        let mut nested = 0;
        while segment.get(hex..hex + 2) == Some(b"25") {
            hex += 2;
            nested += 1;
        }
        let [high, low] = *segment.get(hex..hex + 2)? else {
            return None;
        };
        let byte = upper_hex(high)? << 4 | upper_hex(low)?;
        let end = hex + 2;
        let whole = at == 0 && end == segment.len();
        (self.is_reserved(byte) || (whole && self.is_reserved_whole(byte)))
            .then_some(EscapeSequence { nested, byte, end })
    }
}

impl fmt::Debug for TopicSyntax {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicSyntax")
            .field("separator", &char::from(self.separator))
            .field("single_level", &self.single_level)
            .field("multi_level", &self.multi_level)
            .finish_non_exhaustive()
    }
}

/// The error for a name or filter that cannot be mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The name is empty, and the syntax does not allow that.
    #[error("the name is empty")]
    Empty,
    /// The name exceeds the length limit.
    #[error("the name is {got_bytes} bytes long; the limit is {max_bytes}")]
    TooLong {
        /// The length of the name.
        got_bytes: usize,
        /// The limit of the syntax.
        max_bytes: usize,
    },
    /// The name contains an unescaped reserved byte.
    #[error("byte {byte:#04x} is not allowed in a name")]
    Reserved {
        /// The byte.
        byte: u8,
    },
    /// The target syntax cannot express a wildcard.
    #[error("the target protocol has no equivalent for this wildcard")]
    NoWildcard,
    /// The multi-level wildcard is not the last segment.
    #[error("a multi-level wildcard must be the last segment")]
    MultiLevelNotLast,
    /// A filter segment mixes a wildcard with other bytes.
    #[error("a wildcard must be a whole segment")]
    WildcardInSegment,
    /// The message's values leave a segment of the template empty.
    #[error("a placeholder is empty, so the name would address something else")]
    EmptyValue,
    /// The value of `{levels(..)}` has a level that is empty, a wildcard, `.` or `..`.
    #[error("a level of the value is empty, a wildcard, `.` or `..`")]
    InvalidLevel,
    /// The message has no value for a placeholder of the template.
    #[error("the template uses {{{placeholder}}}, but the message has no value for it")]
    Missing {
        /// The placeholder, without braces; `meta` for any header.
        placeholder: &'static str,
    },
}

impl NameError {
    /// Returns the cause under which the message is counted.
    #[must_use]
    pub const fn cause(&self) -> DropCause {
        match self {
            Self::TooLong { .. } => DropCause::NameTooLong,
            Self::Empty
            | Self::Reserved { .. }
            | Self::NoWildcard
            | Self::MultiLevelNotLast
            | Self::WildcardInSegment
            | Self::EmptyValue
            | Self::InvalidLevel
            | Self::Missing { .. } => DropCause::BadName,
        }
    }
}

/// Returns whether `text` matches `pattern`, in which `any` matches any sequence of characters.
pub(crate) fn glob(pattern: &str, any: char, text: &str) -> bool {
    let Some((leading, last)) = pattern.rsplit_once(any) else {
        return pattern == text;
    };
    let (first, middle) = leading.split_once(any).unwrap_or((leading, ""));
    let Some(rest) = text.strip_prefix(first) else {
        return false;
    };
    // The earliest match of each part leaves the most text for the parts after it.
    let mut parts = middle.split(any);
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

#[derive(Debug, Clone, Copy)]
struct EscapeSequence {
    nested: usize,
    byte: u8,
    end: usize,
}

/// Returns k if `segment` is `%`, then `25` k times, then `%`. This is the escape sequence for an
/// empty segment, at nesting depth k.
fn nested_empty(segment: &str) -> Option<usize> {
    let inner = segment.strip_prefix('%')?.strip_suffix('%')?;
    (inner.len() % 2 == 0 && inner.as_bytes().chunks(2).all(|pair| pair == b"25"))
        .then_some(inner.len() / 2)
}

const fn reservable(byte: u8) -> u128 {
    assert!(
        byte.is_ascii() && byte != b'%' && !matches!(byte, b'0'..=b'9' | b'A'..=b'F'),
        "characters used in percent-encoding cannot be reserved"
    );
    1 << byte
}

const fn upper_hex(digit: u8) -> Option<u8> {
    match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'A'..=b'F' => Some(digit - b'A' + 10),
        _ => None,
    }
}

fn push_escaped(byte: u8, out: &mut String) {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    out.push('%');
    out.push(char::from(HEX[usize::from(byte >> 4)]));
    out.push(char::from(HEX[usize::from(byte & 15)]));
}

/// Returns whether no byte of `text` has its bit set in `bytes`.
fn has_none_of(bytes: u128, text: &str) -> bool {
    text.bytes()
        .all(|byte| byte >= 128 || bytes & (1 << byte) == 0)
}

fn find_percent(bytes: &[u8]) -> Option<usize> {
    bytes.iter().position(|byte| *byte == b'%')
}

#[cfg(test)]
mod tests;
