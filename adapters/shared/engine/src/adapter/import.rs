//! The interface between `weida-gateway import` and the adapters that convert the configuration of
//! other programs.

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weida_core::text_file::NotUtf8;

use super::setup::toml_string;
use crate::config::{MIB, files};

/// Maximum size of a file to convert.
const MAX_FILE_BYTES: u64 = 64 * MIB;
/// Maximum length of a generated name, which leaves room for a suffix.
const MAX_NAME_BYTES: usize = 48;

/// A converter for the configuration of another program.
#[derive(Debug, Clone, Copy)]
pub struct Importer {
    /// The name on the command line.
    pub name: &'static str,
    /// What the file is, for `--help`.
    pub about: &'static str,
    /// Converts the file at an absolute path.
    pub convert: fn(&Path) -> Result<Conversion, ImportError>,
}

/// The reason why nothing could be converted.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// A file or folder could not be read.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        /// The file or folder.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// The input is invalid.
    #[error("{0}")]
    Invalid(Note),
}

/// Reads a text file to convert, with one of the decoders of [`text_file`](files::text_file).
///
/// # Errors
///
/// Fails if it is not a readable file of at most 64 MiB, or if `decode` rejects a line.
pub fn read_text(
    path: &Path,
    decode: fn(&[u8]) -> Result<Cow<'_, str>, NotUtf8>,
) -> Result<String, ImportError> {
    let bytes = files::read_small(path, MAX_FILE_BYTES).map_err(|error| ImportError::Read {
        path: path.into(),
        error,
    })?;
    let invalid = |NotUtf8 { line }| {
        let file = path.into();
        let message = "this line is not UTF-8; save the file as UTF-8";
        ImportError::Invalid(Origin { file, line }.note(message))
    };
    decode(&bytes).map(Cow::into_owned).map_err(invalid)
}

/// A line of an input file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The file.
    pub file: Arc<Path>,
    /// The line number, starting at 1.
    pub line: usize,
}

impl Origin {
    /// Creates a note about this line.
    pub fn note(&self, message: impl Into<String>) -> Note {
        Note {
            origin: self.clone(),
            message: message.into(),
        }
    }
}

/// A setting that was not converted, or that behaves differently after the conversion.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    /// Where the setting is.
    pub origin: Origin,
    /// What differs, and what to do about it.
    pub message: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Origin { file, line } = &self.origin;
        write!(f, "{}:{line}: {}", file.display(), self.message)
    }
}

/// The result of a conversion.
#[derive(Debug, Clone, Default)]
pub struct Conversion {
    /// The tables of the configuration, each after its header, such as `[[route]]`.
    pub tables: Vec<(&'static str, Table)>,
    /// What was not converted.
    pub notes: Vec<Note>,
    names: Vec<String>,
}

impl Conversion {
    /// Returns a valid name for a listener, broker or route that resembles `wanted` and is unused.
    pub fn unique_name(&mut self, wanted: &str) -> String {
        let words = wanted.split(|symbol: char| !symbol.is_ascii_alphanumeric());
        let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
        let mut base = words.join("-").to_ascii_lowercase();
        if !base.starts_with(|symbol: char| symbol.is_ascii_alphabetic()) {
            base.insert_str(0, "imported-");
        }
        base.truncate(MAX_NAME_BYTES);
        let base = base.trim_end_matches('-');
        let mut name = base.to_owned();
        let mut number = 1;
        while self.names.contains(&name) {
            number += 1;
            name = format!("{base}-{number}");
        }
        self.names.push(name.clone());
        name
    }
}

/// The entries of a TOML table, in the order in which they were set. A key may be dotted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table(Vec<(String, String)>);

impl Table {
    /// Sets `key` to a number, a boolean, an inline table or other literal TOML.
    pub fn set(&mut self, key: &str, value: impl fmt::Display) -> &mut Self {
        match self.0.iter_mut().find(|(known, _)| known == key) {
            Some((_, old)) => *old = value.to_string(),
            None => self.0.push((key.to_owned(), value.to_string())),
        }
        self
    }

    /// Sets `key` to a string.
    pub fn text(&mut self, key: &str, value: impl fmt::Display) -> &mut Self {
        self.set(key, toml_string(&value.to_string()))
    }

    /// Sets `key` to an array of strings.
    pub fn list(&mut self, key: &str, items: &[impl AsRef<str>]) -> &mut Self {
        let items: Vec<_> = items
            .iter()
            .map(|item| toml_string(item.as_ref()))
            .collect();
        self.set(key, format!("[{}]", items.join(", ")))
    }

    /// Returns the value of `key`, as TOML.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        let entry = self.0.iter().find(|(known, _)| known == key);
        entry.map(|(_, value)| value.as_str())
    }

    /// Returns one `key = value` for each entry.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(key, value)| format!("{key} = {value}"))
    }
}

/// Formats an inline table.
impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{ {} }}", self.lines().collect::<Vec<_>>().join(", "))
    }
}
