//! Errors and warnings about a configuration.
//!
//! ```text
//! gateway.toml:4:1: error[E003]: unknown key `bnid`
//!     4 | bnid = "127.0.0.1:1883"
//!       | ^^^^
//!       = help: did you mean `bind`?
//! ```

use std::borrow::Borrow;
use std::fmt;
use std::ops::Range;

use serde::Serialize;

use super::mask::{mask_line, mask_urls};
use super::tree::{Origin, SourceFile};

/// The number of diagnostics that are stored. The rest are only counted.
const MAX_STORED: usize = 1000;
/// The number of diagnostics that [`Diagnostics::to_text`] prints.
const MAX_PRINTED: usize = 100;

/// The position of a key or value. The default refers to the configuration as a whole.
///
/// All locations compare equal, so that moving a line does not count as a change on reload.
#[derive(Debug, Clone, Default)]
pub struct Location {
    pub(super) origin: Origin,
    pub(super) path: String,
    /// Whether an excerpt must end after the key.
    pub(super) secret: bool,
    /// Whether the source line must not be quoted at all.
    pub(super) hidden: bool,
}

impl Location {
    pub(super) fn new(origin: &Origin, path: String) -> Self {
        Self {
            origin: origin.clone(),
            path,
            ..Self::default()
        }
    }

    /// Creates a location from its text form, for a configuration that another process has read.
    #[must_use]
    pub fn described(origin: &str, path: &str) -> Self {
        Self::new(&Origin::File(origin.into()), path.to_owned())
    }

    /// Returns whether the key comes from an environment variable.
    #[must_use]
    pub fn is_override(&self) -> bool {
        self.origin.is_env()
    }

    /// Returns the dotted path of the key, such as `route.readings.to.queue`.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Keeps diagnostics from quoting the source line, which may contain a secret.
    #[must_use]
    pub const fn without_excerpt(mut self) -> Self {
        self.hidden = true;
        self
    }

    /// Narrows the location of a string to the bytes `range` of `text`, which is a part of that
    /// string. The location stays as it is if the file spells `text` with escape sequences.
    #[must_use]
    pub fn narrowed(mut self, text: &str, range: Range<usize>) -> Self {
        if let Origin::Span(file, span) = &mut self.origin
            && let Some(offset) = file.text.get(span.clone()).and_then(|raw| raw.find(text))
        {
            let start = span.start + offset;
            *span = start + range.start..start + range.end;
        }
        self
    }
}

impl PartialEq for Location {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Location {}

/// Formats as `FILE:LINE`, `FILE` or `$VARIABLE`.
impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Origin::Span(file, span) => write!(f, "{}:{}", file.name, file.line(span.start).0),
            Origin::Env(name) => write!(f, "${name}"),
            Origin::File(name) => f.write_str(name),
            Origin::Unknown => Ok(()),
        }
    }
}

/// Whether a diagnostic prevents the configuration from loading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The configuration is rejected.
    Error,
    /// The configuration loads, except with `check --strict`.
    Warning,
}

/// One error or warning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    /// A stable code such as `E003` or `W001`, listed in `docs/reference/configuration/codes.md`.
    pub code: &'static str,
    /// Whether this is an error or a warning.
    pub severity: Severity,
    /// The file, or `$NAME` for an environment variable.
    pub file: String,
    /// The 1-based line, or 0 if there is none.
    pub line: usize,
    /// The 1-based column in characters, or 0 if there is none.
    pub col: usize,
    /// The dotted path of the key. Empty for the configuration as a whole.
    pub path: String,
    /// A description of the problem.
    pub message: String,
    /// A suggested fix.
    pub help: String,
    #[serde(skip)]
    excerpt: Option<Excerpt>,
    #[serde(skip)]
    order: (usize, usize),
    #[serde(skip)]
    is_unavailable: bool,
}

/// A source line without secrets or control characters, and the part of it to underline.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Excerpt {
    line: String,
    indent: String,
    width: usize,
}

impl Excerpt {
    fn new(file: &SourceFile, span: &Range<usize>, secret: bool) -> Self {
        let text = file.text.as_str();
        let start = text.floor_char_boundary(span.start);
        let line_start = file.line(start).1;
        let line = text[line_start..].lines().next().unwrap_or_default();
        let end = span.end.min(line_start + line.len());
        let end = text.floor_char_boundary(end).max(start);
        let line = if secret { &text[line_start..end] } else { line };
        let is_control = |letter: char| letter.is_control() && letter != '\t';
        let visible = line.replace(is_control, "\u{fffd}");
        let blank = |letter| if letter == '\t' { '\t' } else { ' ' };
        Self {
            line: mask_line(&visible) + if secret { " = (hidden)" } else { "" },
            indent: text[line_start..start].chars().map(blank).collect(),
            width: text[start..end].chars().count().max(1),
        }
    }
}

impl Diagnostic {
    fn new(code: &'static str, severity: Severity, at: &Location, texts: [String; 2]) -> Self {
        let [message, help] = texts.map(|text| at.origin.conceal(text));
        let (file, line, excerpt) = match &at.origin {
            Origin::Span(file, span) => {
                let excerpt = Excerpt::new(file, span, at.secret);
                (file.name.clone(), file.line(span.start).0, Some(excerpt))
            }
            _ => (at.to_string(), 0, None),
        };
        let indent = excerpt.as_ref().map(|excerpt| excerpt.indent.len());
        Self {
            code,
            severity,
            file,
            line,
            col: indent.map_or(0, |indent| indent + 1),
            path: at.path.clone(),
            message: mask_urls(&message),
            help,
            excerpt: if at.hidden { None } else { excerpt },
            order: at.origin.order(),
            is_unavailable: false,
        }
    }

    /// Returns whether this was reported with [`Diagnostics::unavailable`].
    #[must_use]
    pub const fn is_unavailable(&self) -> bool {
        self.is_unavailable
    }

    fn to_text(&self, colors: bool) -> String {
        let paint = |style: &str, text: &str| {
            if colors && !text.is_empty() {
                format!("\x1b[{style}m{text}\x1b[0m")
            } else {
                text.to_owned()
            }
        };
        let label = match self.severity {
            Severity::Error => paint("1;31", &format!("error[{}]", self.code)),
            Severity::Warning => paint("1;33", &format!("warning[{}]", self.code)),
        };
        let position = match (self.file.as_str(), self.line) {
            ("", _) => String::new(),
            (file, 0) => format!("{file}: "),
            (file, line) => format!("{file}:{line}:{}: ", self.col),
        };
        let mut text = format!("{}{label}: {}\n", paint("1", &position), self.message);
        if let Some(excerpt) = &self.excerpt {
            let carets = paint("1;31", &"^".repeat(excerpt.width));
            text += &format!("{:>5} | {}\n", self.line, excerpt.line);
            text += &format!("      | {}{carets}\n", excerpt.indent);
        }
        format!("{text}      = {} {}\n", paint("1", "help:"), self.help)
    }
}

/// The errors and warnings of one configuration, in the order of files and lines.
#[derive(Debug, Clone, Default)]
pub struct Diagnostics {
    entries: Vec<Diagnostic>,
    errors: usize,
    warnings: usize,
    is_lenient: bool,
}

impl Diagnostics {
    /// Creates a list in which [`unavailable`](Self::unavailable) adds warnings.
    #[must_use]
    pub fn lenient() -> Self {
        Self {
            is_lenient: true,
            ..Self::default()
        }
    }

    /// Returns whether the list was created with [`lenient`](Self::lenient).
    #[must_use]
    pub const fn is_lenient(&self) -> bool {
        self.is_lenient
    }

    /// Reports that the machine lacks something that a correct configuration names, such as a
    /// readable file. This is an error, unless the list is [`lenient`](Self::lenient). The part that
    /// needs it must then admit no client.
    pub fn unavailable(
        &mut self,
        code: &'static str,
        location: impl Borrow<Location>,
        message: impl Into<String>,
        help: impl Into<String>,
    ) {
        let severity = if self.is_lenient {
            Severity::Warning
        } else {
            Severity::Error
        };
        let texts = [message.into(), help.into()];
        self.insert(Diagnostic {
            is_unavailable: true,
            ..Diagnostic::new(code, severity, location.borrow(), texts)
        });
    }

    /// Adds an error. `message` describes the problem, and `help` the fix.
    pub fn error(
        &mut self,
        code: &'static str,
        location: impl Borrow<Location>,
        message: impl Into<String>,
        help: impl Into<String>,
    ) {
        let texts = [message.into(), help.into()];
        self.add(code, Severity::Error, location.borrow(), texts);
    }

    /// Adds a warning. `message` describes the problem, and `help` the fix.
    pub fn warning(
        &mut self,
        code: &'static str,
        location: impl Borrow<Location>,
        message: impl Into<String>,
        help: impl Into<String>,
    ) {
        let texts = [message.into(), help.into()];
        self.add(code, Severity::Warning, location.borrow(), texts);
    }

    fn add(&mut self, code: &'static str, severity: Severity, at: &Location, texts: [String; 2]) {
        match self.entries.len() {
            MAX_STORED.. => self.count(severity),
            _ => self.insert(Diagnostic::new(code, severity, at, texts)),
        }
    }

    fn count(&mut self, severity: Severity) {
        match severity {
            Severity::Error => self.errors += 1,
            Severity::Warning => self.warnings += 1,
        }
    }

    fn insert(&mut self, diagnostic: Diagnostic) {
        if self.entries.contains(&diagnostic) {
            return;
        }
        self.count(diagnostic.severity);
        if self.entries.len() < MAX_STORED {
            let precedes = |entry: &Diagnostic| entry.order <= diagnostic.order;
            let index = self.entries.partition_point(precedes);
            self.entries.insert(index, diagnostic);
        }
    }

    /// Adds a warning with the position and the help of `error`.
    pub fn warn_instead(&mut self, error: &Diagnostic, code: &'static str, message: String) {
        self.insert(Diagnostic {
            code,
            severity: Severity::Warning,
            message,
            ..error.clone()
        });
    }

    /// Adds the diagnostics of `other`.
    pub fn extend(&mut self, other: Self) {
        let is_error = |entry: &&Diagnostic| entry.severity == Severity::Error;
        let stored_errors = other.entries.iter().filter(is_error).count();
        self.errors += other.errors - stored_errors;
        self.warnings += other.warnings - (other.entries.len() - stored_errors);
        for entry in other.entries {
            self.insert(entry);
        }
    }

    /// Removes the diagnostics for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&Diagnostic) -> bool) {
        for entry in self.entries.extract_if(.., |entry| !keep(entry)) {
            match entry.severity {
                Severity::Error => self.errors -= 1,
                Severity::Warning => self.warnings -= 1,
            }
        }
    }

    /// Returns the diagnostics, at most 1000.
    #[must_use]
    pub fn entries(&self) -> &[Diagnostic] {
        &self.entries
    }

    /// Returns an iterator over the diagnostics.
    pub fn iter(&self) -> impl Iterator<Item = &Diagnostic> {
        self.entries.iter()
    }

    /// Returns whether there are neither errors nor warnings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns whether there is an error.
    #[must_use]
    pub fn has_errors(&self) -> bool {
        self.errors > 0
    }

    /// Returns the number of errors.
    #[must_use]
    pub fn error_count(&self) -> usize {
        self.errors
    }

    /// Returns the number of warnings.
    #[must_use]
    pub fn warning_count(&self) -> usize {
        self.warnings
    }

    /// Turns the warnings into errors.
    #[must_use]
    pub fn strict(mut self) -> Self {
        for entry in &mut self.entries {
            entry.severity = Severity::Error;
        }
        self.errors += std::mem::take(&mut self.warnings);
        self
    }

    /// Replaces the help of each diagnostic with the result of `change`.
    #[must_use]
    pub fn map_help(mut self, change: impl Fn(&str) -> String) -> Self {
        for entry in &mut self.entries {
            entry.help = change(&entry.help);
        }
        self
    }

    /// Formats the first 100 diagnostics with source excerpts, and counts the rest.
    #[must_use]
    pub fn to_text(&self, colors: bool) -> String {
        let printed = self.entries.iter().take(MAX_PRINTED);
        let text: String = printed.map(|entry| entry.to_text(colors)).collect();
        match (self.errors + self.warnings).saturating_sub(MAX_PRINTED) {
            0 => text,
            more => format!("{text}and {more} more\n"),
        }
    }

    /// Formats the diagnostics as a JSON array of [`Diagnostic`] objects.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(&self.entries).unwrap_or_default()
    }
}

/// Returns the candidate that is most similar to `word`, if it is at most two edits away.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_ascii_lowercase();
    let distance = |other: &str| strsim::damerau_levenshtein(&word, &other.to_ascii_lowercase());
    candidates
        .into_iter()
        .map(|candidate| (distance(candidate), candidate))
        // Two edits turn a short word into an unrelated one.
        .filter(|(distance, candidate)| *distance <= ((candidate.len() + 1) / 3).min(2))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}
