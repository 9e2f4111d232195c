//! Templates that build the destination's name for a message.
//!
//! A template is a list of segments in the destination's syntax. Literal text is written in that
//! syntax. Placeholder values are escaped, so they cannot introduce a separator or a wildcard. Only
//! `{topic}`, `{rest}` and `{levels(..)}` expand to several segments.

use std::fmt;

use super::{NameError, TEXT, TopicSyntax, WEIDA, push_escaped};
use crate::message::headers::Headers;
use crate::message::reserved::PEER_NAME_HEADER;

/// A placeholder is an expression if it contains one of these variables or functions.
const EXPRESSION_WORDS: [&str; 14] = [
    "json",
    "cbor",
    "form",
    "query",
    "protobuf",
    "payload",
    "segments",
    "headers",
    "content_type",
    "principal",
    "received_at",
    "lookup",
    "claims",
    "hash",
];

/// A parsed name template in the destination's syntax.
///
/// | Placeholder | Value |
/// | --- | --- |
/// | `{topic}` | all segments of the source name |
/// | `{1}`, `{2}` … | the segment that the first, second … single-level wildcard matched |
/// | `{rest}` | the zero or more segments that the multi-level wildcard matched |
/// | `{meta.NAME}` | the first header of that name |
/// | `{user}` | the authenticated user name |
/// | `{peer}` | the `[[peer]]` name of the weida peer that sent the message |
/// | `{date}`, `{hour}` | themselves, in a [file path](TopicSyntax::file_path) |
/// | `{json.id}` … | the value of an expression, which the route computes |
/// | `{levels(json.path)}` … | one segment for each part of that value between `/` |
///
/// `{{` and `}}` are literal braces. In the syntax [`TEXT`], `{topic}` and `{rest}` are text as the
/// source spells it.
///
/// ```
/// use weida_engine::message::names::syntax::MQTT;
/// use weida_engine::message::names::{Captures, Template, WEIDA};
///
/// let template = Template::parse("site.{1}.{rest}", &WEIDA)?;
/// let name = template.render(&Captures::new(&MQTT, "plant/+/#", "plant/7.1/temp/a"))?;
/// assert_eq!(name, "site.7%2E1.temp.a");
/// assert!(Template::parse("site.*", &WEIDA).is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    syntax: TopicSyntax,
    text: Box<str>,
    segments: Vec<Segment>,
    keeps_trailing_slash: bool,
}

impl Template {
    /// The maximum number of segments in a template.
    pub const MAX_SEGMENTS: usize = 64;

    /// Returns whether a segment of a template's text is `{rest}` or `{levels(..)}`, and so stands
    /// for any number of levels.
    #[must_use]
    pub fn is_multi_level(segment: &str) -> bool {
        segment == "{rest}" || segment.starts_with("{levels(")
    }

    /// Parses a template in the destination's `syntax`.
    ///
    /// # Errors
    /// Fails if the template is malformed, or if its literal text alone makes the name invalid.
    pub fn parse(text: &str, syntax: &TopicSyntax) -> Result<Self, TemplateError> {
        let mut parser = Parser {
            syntax,
            segments: Vec::new(),
            parts: Vec::new(),
            literal: String::new(),
        };
        parser.run(text)?;
        let segments = parser.segments;
        let template = Self {
            syntax: *syntax,
            text: text.into(),
            segments,
            keeps_trailing_slash: false,
        };
        template.check_literals()?;
        Ok(template)
    }

    /// Returns the template `{topic}`, which maps the source name to `syntax`.
    #[must_use]
    pub fn identity(syntax: &TopicSyntax) -> Self {
        Self {
            syntax: *syntax,
            text: "{topic}".into(),
            segments: vec![Segment::Topic],
            keeps_trailing_slash: false,
        }
    }

    /// Sets whether an HTTP path that ends in `{topic}` or `{rest}` keeps the `/` at the end of the
    /// source's name. By default, that empty level is escaped like any other.
    #[must_use]
    pub const fn keep_trailing_slash(mut self, keep: bool) -> Self {
        self.keeps_trailing_slash = keep && self.syntax.is_http_path;
        self
    }

    /// Returns whether this is the template `{topic}`.
    #[must_use]
    pub fn is_identity(&self) -> bool {
        matches!(*self.segments, [Segment::Topic])
    }

    /// Returns the template as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the syntax of the names that the template builds.
    #[must_use]
    pub const fn syntax(&self) -> &TopicSyntax {
        &self.syntax
    }

    /// Returns the highest `{n}` in the template, or 0 if it has none.
    #[must_use]
    fn highest_capture(&self) -> usize {
        self.parts()
            .map(|part| match part {
                Part::Capture(index) => *index,
                Part::Literal(_)
                | Part::Time(_)
                | Part::Topic
                | Part::Rest
                | Part::Header(_)
                | Part::Expression(_)
                | Part::User
                | Part::Peer => 0,
            })
            .max()
            .unwrap_or(0)
    }

    /// Returns whether the template uses `{rest}`.
    #[must_use]
    fn uses_rest(&self) -> bool {
        self.segments.contains(&Segment::Rest) || self.parts().any(|part| *part == Part::Rest)
    }

    /// Returns whether the template uses `{user}`, which requires an authenticated client.
    #[must_use]
    pub fn uses_user(&self) -> bool {
        self.parts().any(|part| matches!(part, Part::User))
    }

    /// Returns whether the template uses `{peer}`.
    #[must_use]
    pub fn uses_peer(&self) -> bool {
        self.parts().any(|part| matches!(part, Part::Peer))
    }

    /// Returns whether the template reads a header.
    #[must_use]
    pub fn uses_headers(&self) -> bool {
        self.parts()
            .any(|part| matches!(part, Part::Header(_) | Part::Peer))
    }

    /// Returns the name in each `{meta.NAME}`.
    pub fn header_names(&self) -> impl Iterator<Item = &str> {
        self.parts().filter_map(|part| match part {
            Part::Header(name) => Some(&**name),
            _ => None,
        })
    }

    /// Returns the text of each placeholder that is an expression.
    pub fn expressions(&self) -> impl Iterator<Item = &str> {
        self.parts().filter_map(|part| match part {
            Part::Expression(text) => Some(&**text),
            _ => None,
        })
    }

    /// Returns whether the name follows from a message's topic or content, not only from its sender.
    #[must_use]
    pub fn names_message(&self) -> bool {
        let is_whole = |segment: &Segment| matches!(segment, Segment::Topic | Segment::Rest);
        self.segments.iter().any(is_whole)
            || self.highest_capture() > 0
            || self.parts().any(|part| {
                matches!(
                    part,
                    Part::Topic | Part::Rest | Part::Header(_) | Part::Expression(_)
                )
            })
    }

    /// Returns whether every message gets the same name.
    #[must_use]
    pub fn is_static(&self) -> bool {
        self.segments.iter().all(Segment::is_literal)
    }

    /// Checks the placeholders against the filter of the route's source.
    ///
    /// # Errors
    /// Returns [`TemplateError::NoSuchCapture`] or [`TemplateError::NoRest`] if the filter lacks a
    /// wildcard that the template uses.
    pub fn check_source(&self, source: &TopicSyntax, filter: &str) -> Result<(), TemplateError> {
        let wildcards = source
            .split(filter)
            .filter(|segment| source.single_level == Some(*segment))
            .count();
        let has_rest = source
            .split(filter)
            .next_back()
            .is_some_and(|last| source.multi_level == Some(last))
            || (filter.is_empty() && source.empty_filter_is_all);
        let highest = self.highest_capture();
        if highest > wildcards {
            return Err(TemplateError::NoSuchCapture {
                index: highest,
                wildcards,
            });
        }
        if self.uses_rest() && !has_rest {
            return Err(TemplateError::NoRest);
        }
        Ok(())
    }

    /// Builds the name for one message.
    ///
    /// # Errors
    /// Fails like [`TopicSyntax::name_to`]. Also returns [`NameError::Missing`] if the message has
    /// no value for a placeholder, and [`NameError::Empty`] if the result has no segments.
    pub fn render(&self, captures: &Captures<'_>) -> Result<String, NameError> {
        self.render_within(&self.syntax, captures)
    }

    /// Like [`render`](Self::render), but without the length limit of weida topics, which applies
    /// only to the hop to a plain weida peer.
    pub(crate) fn render_unbounded(&self, captures: &Captures<'_>) -> Result<String, NameError> {
        if self.syntax == WEIDA {
            self.render_within(&WEIDA.max_bytes(u16::MAX.into()), captures)
        } else {
            self.render(captures)
        }
    }

    fn render_within(
        &self,
        limits: &TopicSyntax,
        captures: &Captures<'_>,
    ) -> Result<String, NameError> {
        if self.is_identity() {
            return captures.source.name_to(limits, captures.name);
        }
        // The root path of an HTTP listener has the empty topic, which a template need not use.
        let copies_name = |segment: &Segment| matches!(segment, Segment::Topic | Segment::Rest);
        if !captures.name.is_empty() || self.segments.iter().any(copies_name) {
            captures.source.check_name(captures.name)?;
        }
        let mut out = String::with_capacity(self.text.len() + captures.name.len());
        let mut segments = 0usize;
        let mut decoded = String::new();
        for (at, segment) in self.segments.iter().enumerate() {
            match segment {
                Segment::Topic => self.push_all(captures, captures.name, &mut out, &mut segments),
                Segment::Rest => match captures.rest()? {
                    Some(rest) => self.push_all(captures, rest, &mut out, &mut segments),
                    None if captures.is_destination && self.needs_rest(at, captures) => {
                        return Err(NameError::EmptyValue);
                    }
                    None => {}
                },
                Segment::Levels(value) => {
                    decoded.clear();
                    value.append(captures, &mut decoded)?;
                    self.push_levels(&decoded, &mut out, &mut segments)?;
                }
                Segment::Parts(parts) if self.syntax.is_file_path => {
                    self.separate(&mut out, &mut segments);
                    for part in parts {
                        self.push_file_part(part, captures, &mut out)?;
                    }
                }
                Segment::Parts(parts) => {
                    decoded.clear();
                    for part in parts {
                        part.append(captures, &mut decoded)?;
                    }
                    if decoded.is_empty()
                        && captures.is_destination
                        && parts.iter().any(|part| self.needs_text(part))
                    {
                        return Err(NameError::EmptyValue);
                    }
                    self.separate(&mut out, &mut segments);
                    match decoded.as_bytes() {
                        // `encode` keeps a wildcard that is plain text in a name, as in a routing
                        // key. A payload must not produce even that.
                        [byte]
                            if self.syntax.wildcards().contains(&Some(&*decoded))
                                && parts.iter().any(|part| matches!(part, Part::Expression(_))) =>
                        {
                            push_escaped(*byte, &mut out);
                        }
                        _ => self.syntax.encode(&decoded, &mut out),
                    }
                }
            }
        }
        if self.forwards_path(captures)
            && matches!(self.segments.last(), Some(Segment::Topic | Segment::Rest))
            && captures.name.ends_with(captures.source.separator())
            && out.ends_with("/%%")
        {
            out.truncate(out.len() - "%%".len());
        }
        if segments == 0 {
            return Err(NameError::Empty);
        }
        limits.check_result(&out)?;
        Ok(out)
    }

    /// Returns whether the `{rest}` at index `at` must have a level. It may have none at the end of
    /// a topic or of a forwarded path, which maps the root of one tree to that of another.
    const fn needs_rest(&self, at: usize, captures: &Captures<'_>) -> bool {
        at + 1 < self.segments.len() || self.syntax.is_http_path && !self.forwards_path(captures)
    }

    const fn forwards_path(&self, captures: &Captures<'_>) -> bool {
        self.keeps_trailing_slash && captures.may_be_path
    }

    /// Returns whether `part` must not leave a segment empty. An empty level of the source's topic
    /// may stay one, except in a path.
    const fn needs_text(&self, part: &Part) -> bool {
        match part {
            Part::Literal(_) | Part::Time(_) | Part::Topic | Part::Rest => false,
            Part::Capture(_) => self.syntax.is_http_path,
            Part::Header(_) | Part::Expression(_) | Part::User | Part::Peer => {
                !self.syntax.escape_empty
            }
        }
    }

    /// Returns the start of the rendered name that the route's configuration fixes, as whole
    /// segments that each end in a separator.
    ///
    /// These are the template's leading literal segments. If `{topic}` comes next and the message
    /// matches the source filter, the filter's leading literal segments follow.
    #[must_use]
    pub fn literal_prefix(&self, captures: &Captures<'_>) -> String {
        let Captures {
            source,
            filter,
            name,
            ..
        } = *captures;
        let mut prefix = String::new();
        for segment in &self.segments {
            match segment {
                Segment::Parts(parts) => match &**parts {
                    [] => self.syntax.encode("", &mut prefix),
                    [Part::Literal(text)] => self.syntax.encode(text, &mut prefix),
                    _ => break,
                },
                Segment::Topic if !filter.is_empty() && source.matches(filter, name) => {
                    let is_literal = |text: &&str| {
                        source.single_level != Some(*text) && source.multi_level != Some(*text)
                    };
                    for text in source.split(filter).take_while(is_literal) {
                        source.map_segment(&self.syntax, text, &mut prefix);
                        prefix.push(self.syntax.separator());
                    }
                    break;
                }
                Segment::Topic | Segment::Rest | Segment::Levels(_) => break,
            }
            prefix.push(self.syntax.separator());
        }
        prefix
    }

    fn push_all(
        &self,
        captures: &Captures<'_>,
        name: &str,
        out: &mut String,
        segments: &mut usize,
    ) {
        for segment in captures.source.split(name) {
            self.separate(out, segments);
            let start = out.len();
            captures.source.map_segment(&self.syntax, segment, out);
            if self.syntax.is_http_path && out.len() == start {
                out.push_str("%%");
            }
        }
    }

    fn push_file_part(
        &self,
        part: &Part,
        captures: &Captures<'_>,
        out: &mut String,
    ) -> Result<(), NameError> {
        let mut text = String::new();
        part.append(captures, &mut text)?;
        match part {
            Part::Time(_) => out.push_str(&text),
            Part::Topic | Part::Rest => self.push_all(captures, &text, out, &mut 0),
            Part::Literal(_)
            | Part::Capture(_)
            | Part::Header(_)
            | Part::Expression(_)
            | Part::User
            | Part::Peer => self.syntax.encode(&text, out),
        }
        Ok(())
    }

    fn push_levels(
        &self,
        value: &str,
        out: &mut String,
        segments: &mut usize,
    ) -> Result<(), NameError> {
        for level in value.split('/') {
            if matches!(level, "" | "." | "..") || self.syntax.wildcards().contains(&Some(level)) {
                return Err(NameError::InvalidLevel);
            }
            self.separate(out, segments);
            self.syntax.encode(level, out);
        }
        Ok(())
    }

    fn separate(&self, out: &mut String, segments: &mut usize) {
        if *segments > 0 {
            out.push(self.syntax.separator());
        }
        *segments += 1;
    }

    fn parts(&self) -> impl Iterator<Item = &Part> {
        self.segments.iter().flat_map(|segment| match segment {
            Segment::Parts(parts) => &**parts,
            Segment::Levels(value) => std::slice::from_ref(value),
            Segment::Topic | Segment::Rest => &[],
        })
    }

    fn check_literals(&self) -> Result<(), TemplateError> {
        let mut encoded = String::new();
        for (at, segment) in self.segments.iter().enumerate() {
            if at > 0 {
                encoded.push(self.syntax.separator());
            }
            if let Segment::Parts(parts) = segment {
                let mut decoded = String::new();
                for part in parts {
                    if let Part::Literal(text) = part {
                        decoded.push_str(text);
                    }
                }
                self.syntax.encode(&decoded, &mut encoded);
            }
        }
        if self.is_static() || encoded.len() > self.syntax.max_bytes {
            self.syntax
                .check_result(&encoded)
                .map_err(TemplateError::Name)?;
        }
        Ok(())
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The values for a template's placeholders: a message's name, the filter that it matched, its
/// headers and its sender.
#[derive(Debug, Clone, Copy)]
pub struct Captures<'a> {
    source: &'a TopicSyntax,
    filter: &'a str,
    name: &'a str,
    headers: Option<&'a Headers>,
    set_headers: Option<&'a Headers>,
    values: Option<&'a Headers>,
    user: Option<&'a str>,
    is_destination: bool,
    may_be_path: bool,
}

impl<'a> Captures<'a> {
    /// Creates captures for a `name` in the `source` syntax and the `filter` that matched it.
    #[must_use]
    pub const fn new(source: &'a TopicSyntax, filter: &'a str, name: &'a str) -> Self {
        Self {
            source,
            filter,
            name,
            headers: None,
            set_headers: None,
            values: None,
            user: None,
            is_destination: false,
            may_be_path: true,
        }
    }

    /// Makes an empty value an error, because the name addresses something.
    pub(crate) const fn for_destination(mut self) -> Self {
        self.is_destination = true;
        self
    }

    /// Sets whether the name may be the path of an HTTP request.
    pub(crate) const fn may_be_path(mut self, may_be_path: bool) -> Self {
        self.may_be_path = may_be_path;
        self
    }

    /// Adds the headers that `{meta.NAME}` reads.
    #[must_use]
    pub const fn headers(mut self, headers: &'a Headers) -> Self {
        self.headers = Some(headers);
        self
    }

    /// Adds the route's own headers, which `{meta.NAME}` reads in preference to the message's.
    pub(crate) const fn set_headers(mut self, headers: &'a Headers) -> Self {
        self.set_headers = Some(headers);
        self
    }

    /// Adds the values of the template's expressions, by their text.
    #[must_use]
    pub const fn values(mut self, values: &'a Headers) -> Self {
        self.values = Some(values);
        self
    }

    /// Adds the authenticated user name. Never pass a client ID, which is not authenticated.
    #[must_use]
    pub const fn user(mut self, user: Option<&'a str>) -> Self {
        self.user = user;
        self
    }

    /// Appends the decoded segment that the `index`-th single-level wildcard matched, counted
    /// from 1.
    fn single_level_match(&self, index: usize, out: &mut String) -> Result<(), NameError> {
        let wildcard = self
            .source
            .single_level
            .ok_or(NameError::Missing { placeholder: "n" })?;
        let mut seen = 0;
        for (pattern, segment) in self
            .source
            .split(self.filter)
            .zip(self.source.split(self.name))
        {
            if pattern == wildcard {
                seen += 1;
                if seen == index {
                    self.source.decode(segment, out);
                    return Ok(());
                }
            }
        }
        Err(NameError::Missing { placeholder: "n" })
    }

    /// Returns the text that the multi-level wildcard matched, or `None` if it matched no segment.
    fn rest(&self) -> Result<Option<&'a str>, NameError> {
        if self.filter.is_empty() && self.source.empty_filter_is_all {
            return Ok(Some(self.name));
        }
        let before = self.source.split(self.filter).count() - 1;
        if self.source.multi_level.is_none()
            || self.source.split(self.filter).next_back() != self.source.multi_level
        {
            return Err(NameError::Missing {
                placeholder: "rest",
            });
        }
        let mut left = self.name;
        for at in 0..before {
            match left.find(self.source.separator()) {
                Some(end) => left = &left[end + 1..],
                None if at + 1 == before => return Ok(None),
                None => {
                    return Err(NameError::Missing {
                        placeholder: "rest",
                    });
                }
            }
        }
        Ok(Some(left))
    }
}

/// The error for an invalid template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TemplateError {
    /// `{` without `}`, or `}` without `{`.
    #[error("unmatched brace at byte {at}")]
    Brace {
        /// Byte offset in the template.
        at: usize,
    },
    /// An unknown placeholder.
    #[error("unknown placeholder {{{word}}}")]
    Unknown {
        /// The text between the braces.
        word: String,
    },
    /// A placeholder for several segments shares a segment with other text.
    #[error(
        "{{{word}}} can expand to several segments, so it cannot share a segment with other text"
    )]
    NotAlone {
        /// The placeholder.
        word: &'static str,
    },
    /// Literal text contains a wildcard or a reserved byte.
    #[error("segment {segment:?} contains a wildcard or a character that is not allowed in a name")]
    Literal {
        /// The segment as written.
        segment: String,
    },
    /// More segments than [`Template::MAX_SEGMENTS`].
    #[error("the template has more than {max} segments")]
    TooManySegments {
        /// The limit.
        max: usize,
    },
    /// The literal text alone makes the name invalid.
    #[error("the template does not produce a valid name")]
    Name(#[source] NameError),
    /// The source filter has too few single-level wildcards for `{n}`.
    #[error(
        "the template uses {{{index}}}, but the source filter has {wildcards} single-level \
         wildcard(s)"
    )]
    NoSuchCapture {
        /// The placeholder's number.
        index: usize,
        /// The number of single-level wildcards in the filter.
        wildcards: usize,
    },
    /// The template uses `{rest}`, but the source filter has no multi-level wildcard.
    #[error(
        "the template uses {{rest}}, but the source filter does not end in a multi-level wildcard"
    )]
    NoRest,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Segment {
    Topic,
    Rest,
    Levels(Part),
    Parts(Vec<Part>),
}

impl Segment {
    fn is_literal(&self) -> bool {
        match self {
            Self::Parts(parts) => parts.iter().all(|part| matches!(part, Part::Literal(_))),
            Self::Topic | Self::Rest | Self::Levels(_) => false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    /// Literal text in decoded form.
    Literal(Box<str>),
    /// `{date}` or `{hour}`, with its braces.
    Time(&'static str),
    /// `{topic}` in the syntax [`TEXT`], or in a file path.
    Topic,
    /// `{rest}` in the syntax [`TEXT`], or in a file path.
    Rest,
    Capture(usize),
    Header(Box<str>),
    Expression(Box<str>),
    User,
    Peer,
}

impl Part {
    fn append(&self, captures: &Captures<'_>, out: &mut String) -> Result<(), NameError> {
        let missing = |placeholder| move || NameError::Missing { placeholder };
        match self {
            Self::Literal(text) => out.push_str(text),
            Self::Time(placeholder) => out.push_str(placeholder),
            Self::Topic => out.push_str(captures.name),
            Self::Rest => out.push_str(captures.rest()?.unwrap_or_default()),
            Self::Capture(index) => captures.single_level_match(*index, out)?,
            Self::Header(name) => {
                let mut sources = captures.set_headers.into_iter().chain(captures.headers);
                let value = sources.find_map(|headers| headers.resolve(name));
                out.push_str(&value.ok_or_else(missing("meta"))?);
            }
            Self::Expression(text) => {
                let value = captures.values.and_then(|values| values.get(text));
                out.push_str(value.ok_or_else(missing("expression"))?);
            }
            Self::User => out.push_str(captures.user.ok_or_else(missing("user"))?),
            Self::Peer => {
                let name = captures
                    .headers
                    .and_then(|headers| headers.get(PEER_NAME_HEADER));
                out.push_str(name.ok_or_else(missing("peer"))?);
            }
        }
        Ok(())
    }
}

fn is_expression(placeholder: &str) -> bool {
    let mut words = placeholder.split(|char: char| !char.is_ascii_alphanumeric() && char != '_');
    !placeholder.contains('{') && words.any(|word| EXPRESSION_WORDS.contains(&word))
}

/// Splits a template into segments. `parts` and `literal` hold the current segment.
struct Parser<'s> {
    syntax: &'s TopicSyntax,
    segments: Vec<Segment>,
    parts: Vec<RawPart>,
    literal: String,
}

enum RawPart {
    Literal(String),
    Value(Part),
    MultiSegment(&'static str, Segment),
}

impl Parser<'_> {
    fn run(&mut self, text: &str) -> Result<(), TemplateError> {
        let mut chars = text.char_indices().peekable();
        while let Some((at, char)) = chars.next() {
            match char {
                '{' | '}' if chars.peek().is_some_and(|(_, next)| *next == char) => {
                    chars.next();
                    self.literal.push(char);
                }
                '{' => {
                    let end = text[at..].find('}').ok_or(TemplateError::Brace { at })? + at;
                    self.placeholder(&text[at + 1..end])?;
                    while chars.next_if(|(next, _)| *next <= end).is_some() {}
                }
                '}' => return Err(TemplateError::Brace { at }),
                char if char == self.syntax.separator() && *self.syntax != TEXT => {
                    self.end_segment()?
                }
                char => self.literal.push(char),
            }
        }
        self.end_segment()
    }

    fn placeholder(&mut self, word: &str) -> Result<(), TemplateError> {
        self.end_literal();
        let unknown = || TemplateError::Unknown {
            word: word.to_owned(),
        };
        let is_text = *self.syntax == TEXT;
        if let Some(call) = word.strip_prefix("levels(") {
            let expression = call.strip_suffix(')');
            let expression = expression.filter(|text| !is_text && !text.contains('{'));
            let levels = Segment::Levels(Part::Expression(expression.ok_or_else(unknown)?.into()));
            self.parts.push(RawPart::MultiSegment("levels(..)", levels));
            return Ok(());
        }
        let is_file = self.syntax.is_file_path;
        let part = match word {
            "date" if is_file => RawPart::Value(Part::Time("{date}")),
            "hour" if is_file => RawPart::Value(Part::Time("{hour}")),
            "topic" if is_text || is_file => RawPart::Value(Part::Topic),
            "rest" if is_text || is_file => RawPart::Value(Part::Rest),
            "topic" => RawPart::MultiSegment("topic", Segment::Topic),
            "rest" => RawPart::MultiSegment("rest", Segment::Rest),
            "user" => RawPart::Value(Part::User),
            "peer" => RawPart::Value(Part::Peer),
            _ => match word.strip_prefix("meta.") {
                Some(name) if !name.is_empty() && !name.contains('{') => {
                    RawPart::Value(Part::Header(name.into()))
                }
                Some(_) => return Err(unknown()),
                None if is_expression(word) => RawPart::Value(Part::Expression(word.into())),
                None => {
                    let plain =
                        word.bytes().all(|byte| byte.is_ascii_digit()) && !word.starts_with('0');
                    if !plain {
                        return Err(unknown());
                    }
                    let index = word.parse::<usize>().map_err(|_| unknown())?;
                    RawPart::Value(Part::Capture(index))
                }
            },
        };
        self.parts.push(part);
        Ok(())
    }

    fn end_literal(&mut self) {
        if !self.literal.is_empty() {
            self.parts
                .push(RawPart::Literal(std::mem::take(&mut self.literal)));
        }
    }

    fn end_segment(&mut self) -> Result<(), TemplateError> {
        self.end_literal();
        if self.segments.len() >= Template::MAX_SEGMENTS {
            return Err(TemplateError::TooManySegments {
                max: Template::MAX_SEGMENTS,
            });
        }
        let raw = std::mem::take(&mut self.parts);
        let alone = raw.len() <= 1;
        let mut parts = Vec::with_capacity(raw.len());
        for part in raw {
            match part {
                RawPart::MultiSegment(_, segment) if alone => {
                    self.segments.push(segment);
                    return Ok(());
                }
                RawPart::MultiSegment(word, _) => return Err(TemplateError::NotAlone { word }),
                RawPart::Value(part) => parts.push(part),
                RawPart::Literal(text) => {
                    parts.push(Part::Literal(self.decode_literal(text, alone)?))
                }
            }
        }
        self.segments.push(Segment::Parts(parts));
        Ok(())
    }

    fn decode_literal(&self, text: String, whole: bool) -> Result<Box<str>, TemplateError> {
        let syntax = self.syntax;
        let wildcard = whole
            && (syntax.single_level == Some(text.as_str())
                || syntax.multi_level == Some(text.as_str()));
        if wildcard || text.bytes().any(|byte| syntax.is_reserved(byte)) {
            return Err(TemplateError::Literal { segment: text });
        }
        let mut decoded = String::with_capacity(text.len());
        if whole {
            syntax.decode(&text, &mut decoded);
        } else {
            syntax.decode_part(&text, false, &mut decoded);
        }
        Ok(decoded.into())
    }
}
