//! Merges configuration files and environment overrides into one tree.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use toml::de::DeTable;
use weida_core::text_file;

use super::expand::Expander;
use super::tree::{Entry, Node, Origin, SourceFile, Table, Value, join};
use super::variables::{Expansions, StringKind};
use super::{Context, Diagnostics, Location, Section};
use crate::report;

/// A configuration that is being assembled.
#[derive(Debug)]
pub struct Document {
    root: Section,
    files: Vec<Arc<SourceFile>>,
}

impl Document {
    /// Creates an empty document. Diagnostics without a position name `main_file`.
    #[must_use]
    pub fn new(main_file: &Path) -> Self {
        let root = Section {
            origin: Origin::File(main_file.display().to_string().into()),
            ..Section::default()
        };
        let files = Vec::new();
        Self { root, files }
    }

    /// Returns the top-level table.
    #[must_use]
    pub fn root(&self) -> &Section {
        &self.root
    }

    /// Adds a file. Top-level arrays are concatenated, tables are merged, and a value that two
    /// files set is an error. After a syntax error (E002), the readable part is still added.
    pub fn add_file(&mut self, path: &Path, bytes: &[u8], out: &mut Diagnostics) {
        let (text, has_invalid_bytes) = text_file::decode_lossy(bytes);
        let name = path.display().to_string();
        let file = SourceFile::new(name, text.into_owned(), self.files.len());
        self.files.push(Arc::clone(&file));
        let at = |span| Location::new(&Origin::Span(Arc::clone(&file), span), String::new());
        // TOML allows no other encoding in comments either.
        if has_invalid_bytes && let Some(offset) = file.text.find(char::REPLACEMENT_CHARACTER) {
            let location = at(offset..offset);
            return out.error("E002", location, "invalid UTF-8", "save the file as UTF-8");
        }
        let (table, errors) = DeTable::parse_recoverable(&file.text);
        for error in errors {
            let span = error.span().unwrap_or_default();
            let help = syntax_help(&file, span.start, error.message());
            out.error("E002", at(span), error.message(), help);
        }
        let table = Table::from_toml(table.get_ref(), &file);
        merge(Arc::make_mut(&mut self.root.table), &table, "", out);
    }

    /// Replaces `${NAME}` in the strings of the files. Call this once, after the last file and before
    /// the overrides. [`Section::check_variables`] reports the problems.
    ///
    /// `kind_of` gets the keys that lead to a string, without the names of the tables in arrays.
    pub fn expand_variables(&mut self, context: &Context, kind_of: fn(&[&str]) -> StringKind) {
        let mut expander = Expander {
            context,
            kind_of,
            keys: Vec::new(),
            found: BTreeMap::new(),
        };
        expander.table(Arc::make_mut(&mut self.root.table));
        let expansions = Arc::new(Expansions::new(expander.found));
        for file in &self.files {
            file.expansions.get_or_init(|| Arc::clone(&expansions));
        }
    }

    /// Sets a key from the environment variable `variable`.
    ///
    /// `words` is the key's path in upper case. An item of an array of tables is selected by its
    /// `name`. The value is converted to the key's type when the table is parsed. U+FFFD in it
    /// stands for bytes that are not UTF-8, and is an error.
    pub fn add_override(
        &mut self,
        variable: &str,
        words: &[&str],
        value: &str,
        out: &mut Diagnostics,
    ) {
        let origin = Origin::Env(variable.into());
        let keys: Vec<String> = words.iter().map(|word| word.to_ascii_lowercase()).collect();
        if value.contains(char::REPLACEMENT_CHARACTER) {
            let location = Location::new(&origin, keys.join("."));
            let help = "set the variable to UTF-8 text";
            return out.error("E014", location, "the value is not UTF-8", help);
        }
        let table = Arc::make_mut(&mut self.root.table);
        if let Err((message, help)) = set(table, &keys, value, &origin) {
            let location = Location::new(&origin, keys.join("."));
            out.error("E014", location, message, help);
        }
    }
}

fn syntax_help(file: &SourceFile, offset: usize, message: &str) -> String {
    let mut lines = file.text[file.line(offset).1..].lines();
    let header = lines.next().and_then(|line| line.trim().strip_prefix('['));
    match header.map(|rest| rest.trim_matches(['[', ']'])) {
        Some(name) if message.contains("duplicate") => format!(
            "to define several of these tables, start each with `[[{name}]]`; otherwise merge \
             the two definitions of `{name}`"
        ),
        None if message.contains("duplicate") => {
            "remove one of the two, or add the missing table header above this line".to_owned()
        }
        _ => "write each setting as `key = value`, with strings in double quotes, below a table \
              header such as `[gateway]` or `[[route]]`"
            .to_owned(),
    }
}

fn merge(into: &mut Table, from: &Table, path: &str, out: &mut Diagnostics) {
    for entry in &from.entries {
        let Some(present) = into.get_mut(&entry.key) else {
            into.entries.push(entry.clone());
            continue;
        };
        let key_path = join(path, &entry.key);
        match (&mut present.node.value, &entry.node.value) {
            (Value::Table(into), Value::Table(from)) => {
                merge(Arc::make_mut(into), from, &key_path, out);
            }
            (Value::Array(into), Value::Array(from)) if path.is_empty() => {
                into.extend(from.iter().cloned());
            }
            _ => {
                let first = Location::new(&present.origin, String::new());
                report!(out, error "E010" at Location::new(&entry.origin, key_path),
                    "`{}` is already set at {first}", entry.key;
                    help: "remove one of the two; files do not override each other");
            }
        }
    }
}

/// The message and the help for an override that cannot be applied.
type Rejection = (String, String);

/// Applies one override.
fn set(table: &mut Table, keys: &[String], value: &str, origin: &Origin) -> Result<(), Rejection> {
    let malformed = |message: &str| {
        let help = "end the variable's name with `TABLE__KEY`, or with `TABLE__NAME__KEY` for a \
                    table that has a name";
        Err((message.to_owned(), help.to_owned()))
    };
    let [key, rest @ ..] = keys else {
        return malformed("the variable names a table, not a key");
    };
    let is_new = table.get(key).is_none();
    let entry = table.get_or_insert(key, origin);
    let has_tables = !is_new && entry.node.tables().next().is_some();
    match (&mut entry.node.value, rest) {
        (_, []) if !has_tables => {
            *entry = Entry::new(key, Value::Text(value.to_owned()), origin);
            Ok(())
        }
        (Value::Table(inner), _) => set(Arc::make_mut(inner), rest, value, origin),
        (Value::Array(items), [name, rest @ ..]) if has_tables => {
            set(named(items, key, name)?, rest, value, origin)
        }
        (_, []) => malformed(&format!("`{key}` is an array of tables")),
        _ => malformed(&format!("`{key}` is not a table")),
    }
}

/// Finds the table whose name is `word` when it is spelled as part of a variable name.
fn named<'a>(items: &'a mut [Node], key: &str, word: &str) -> Result<&'a mut Table, Rejection> {
    let spell = |name: &str| name.to_ascii_uppercase().replace(['-', '.'], "_");
    let name = |(index, item): (usize, &Node)| spell(&item.label(index));
    let names: Vec<String> = items.iter().enumerate().map(name).collect();
    let word = word.to_ascii_uppercase();
    let mut matching = (0..names.len()).filter(|index| names[*index] == word);
    let first = matching.next().and_then(|index| items.get_mut(index));
    match (first.map(|item| &mut item.value), matching.next()) {
        (Some(Value::Table(table)), None) => Ok(Arc::make_mut(table)),
        (Some(_), Some(_)) => Err((
            format!("the names of several `[[{key}]]` tables are spelled {word} in a variable"),
            "rename one of these tables".to_owned(),
        )),
        _ => Err((
            format!("no `[[{key}]]` is named {word}"),
            format!("use one of these names: {}", names.join(", ")),
        )),
    }
}
