//! A TOML tree in which every key and value has a position.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::mask::{is_secret, mask_query, mask_urls};
use super::variables::{Expansion, Expansions, whole_variable};

/// The text of one configuration file.
pub(super) struct SourceFile {
    pub(super) name: String,
    pub(super) text: String,
    /// The position of the file among those that were read.
    index: usize,
    line_starts: Vec<usize>,
    /// The variables of all files, once they are expanded.
    pub(super) expansions: OnceLock<Arc<Expansions>>,
}

impl SourceFile {
    pub(super) fn new(name: String, text: String, index: usize) -> Arc<Self> {
        let ends = text.match_indices('\n').map(|(offset, _)| offset + 1);
        let line_starts = std::iter::once(0).chain(ends).collect();
        Arc::new(Self {
            name,
            text,
            index,
            line_starts,
            expansions: OnceLock::new(),
        })
    }

    /// Returns the 1-based number of the line that contains `offset`, and where it starts.
    pub(super) fn line(&self, offset: usize) -> (usize, usize) {
        let number = self.line_starts.partition_point(|start| *start <= offset);
        (number, self.line_starts[number - 1])
    }
}

/// Omits the text, which may contain secrets.
impl fmt::Debug for SourceFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Where a key or value was written.
#[derive(Debug, Clone, Default)]
pub(super) enum Origin {
    /// A range of bytes in a file.
    Span(Arc<SourceFile>, Range<usize>),
    /// The environment variable of this name.
    Env(Arc<str>),
    /// The file of this name as a whole.
    File(Arc<str>),
    #[default]
    Unknown,
}

impl Origin {
    pub(super) fn is_env(&self) -> bool {
        matches!(self, Self::Env(_))
    }

    /// Returns the string that starts here, if it has variables.
    pub(super) fn expansion(&self) -> Option<&Expansion> {
        match self {
            Self::Span(file, _) => file.expansions.get()?.get(self.order()),
            Self::Env(_) | Self::File(_) | Self::Unknown => None,
        }
    }

    /// Replaces the values of variables with `${NAME}` in a diagnostic about this position.
    pub(super) fn conceal(&self, text: String) -> String {
        let Self::Span(file, span) = self else {
            return text;
        };
        let Some(expansions) = file.expansions.get() else {
            return text;
        };
        let (number, start) = file.line(span.start);
        let end = file.line_starts.get(number).copied();
        let end = end.unwrap_or(file.text.len()).max(span.end);
        expansions.conceal(&text, (file.index, start + 1)..=(file.index, end))
    }

    /// Returns a key that sorts origins in reading order.
    pub(super) fn order(&self) -> (usize, usize) {
        match self {
            Self::Span(file, span) => (file.index, span.start + 1),
            Self::Env(_) => (usize::MAX, 0),
            Self::File(_) | Self::Unknown => (0, 0),
        }
    }
}

#[derive(Clone)]
pub(super) struct Node {
    pub(super) value: Value,
    pub(super) origin: Origin,
}

#[derive(Clone)]
pub(super) enum Value {
    Text(String),
    Integer(i64),
    Float(f64),
    Bool(bool),
    /// A value that no key accepts, with the name of its type.
    Unsupported(&'static str),
    Array(Vec<Node>),
    Table(Arc<Table>),
}

/// The entries of a table in file order.
#[derive(Clone, Default)]
pub(super) struct Table {
    pub(super) entries: Vec<Entry>,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) origin: Origin,
    pub(super) node: Node,
}

impl Node {
    pub(super) fn table(&self) -> Option<&Arc<Table>> {
        match &self.value {
            Value::Table(table) => Some(table),
            _ => None,
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns a copy with `${NAME}` in place of the values of variables.
    pub(super) fn as_written(&self) -> Self {
        let value = match (&self.value, self.origin.expansion()) {
            (Value::Text(_), Some(expansion)) => Value::Text(expansion.written.clone()),
            (Value::Array(items), _) => Value::Array(items.iter().map(Self::as_written).collect()),
            (Value::Table(table), _) => Value::Table(Arc::new(table.as_written())),
            (other, _) => other.clone(),
        };
        let origin = self.origin.clone();
        Self { value, origin }
    }

    /// Returns the items of an array, or else the node itself.
    pub(super) fn items(&self) -> &[Self] {
        match &self.value {
            Value::Array(items) => items,
            _ => std::slice::from_ref(self),
        }
    }

    /// Returns the tables among the [items](Self::items).
    pub(super) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.items().iter().filter_map(Self::table)
    }

    /// Returns the `name` of a table in an array, or else its index.
    pub(super) fn label(&self, index: usize) -> String {
        let entry = self.table().and_then(|table| table.get("name"));
        let name = entry.and_then(|entry| entry.node.text());
        name.map_or_else(|| index.to_string(), str::to_owned)
    }

    fn from_toml(value: &Spanned<DeValue<'_>>, file: &Arc<SourceFile>) -> Self {
        let origin = Origin::Span(Arc::clone(file), value.span());
        let convert = |item| Self::from_toml(item, file);
        let too_large = Value::Unsupported("a number that does not fit in 64 bits");
        let value = match value.get_ref() {
            DeValue::String(text) => Value::Text(text.to_string()),
            DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
                .map_or(too_large, Value::Integer),
            DeValue::Float(number) => number.as_str().parse().map_or(too_large, Value::Float),
            DeValue::Boolean(flag) => Value::Bool(*flag),
            DeValue::Datetime(_) => Value::Unsupported("a date"),
            DeValue::Array(items) => Value::Array(items.iter().map(convert).collect()),
            DeValue::Table(table) => Value::Table(Arc::new(Table::from_toml(table, file))),
        };
        Self { value, origin }
    }
}

/// Omits the content, which may be a secret.
impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.type_name())
    }
}

impl Value {
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Text(_) => "a string",
            Self::Integer(_) => "a whole number",
            Self::Float(_) => "a decimal number",
            Self::Bool(_) => "a boolean",
            Self::Unsupported(name) => name,
            Self::Array(_) => "an array",
            Self::Table(_) => "a table",
        }
    }

    /// Returns a string, number or boolean as unquoted text.
    pub(super) fn scalar(&self) -> Option<String> {
        match self {
            Self::Text(text) => Some(text.clone()),
            Self::Integer(number) => Some(number.to_string()),
            Self::Float(number) => Some(number.to_string()),
            Self::Bool(flag) => Some(flag.to_string()),
            Self::Unsupported(_) | Self::Array(_) | Self::Table(_) => None,
        }
    }

    /// Converts the value to JSON. With `masked`, secrets and URL passwords are hidden.
    pub(super) fn to_json(&self, masked: bool) -> serde_json::Value {
        let item = |node: &Node| node.value.to_json(masked);
        let member = |entry: &Entry| {
            let value = match entry.node.text() {
                Some(text) if whole_variable(text).is_some() => text.into(),
                _ if masked && is_secret(&entry.key) => "***".into(),
                Some(path) if masked && entry.key == "path" => mask_query(path).into(),
                _ => item(&entry.node),
            };
            (entry.key.clone(), value)
        };
        match self {
            Self::Text(text) if masked => mask_urls(text).into(),
            Self::Text(text) => text.as_str().into(),
            Self::Integer(number) => (*number).into(),
            Self::Float(number) => (*number).into(),
            Self::Bool(flag) => (*flag).into(),
            Self::Unsupported(_) => serde_json::Value::Null,
            Self::Array(items) => items.iter().map(item).collect(),
            Self::Table(table) => table.entries.iter().map(member).collect(),
        }
    }
}

impl Entry {
    pub(super) fn new(key: &str, value: Value, origin: &Origin) -> Self {
        let origin = origin.clone();
        Self {
            key: key.to_owned(),
            origin: origin.clone(),
            node: Node { value, origin },
        }
    }
}

impl Table {
    pub(super) fn from_toml(table: &DeTable<'_>, file: &Arc<SourceFile>) -> Self {
        let entries = table.iter().map(|(key, value)| Entry {
            key: key.get_ref().to_string(),
            origin: Origin::Span(Arc::clone(file), key.span()),
            node: Node::from_toml(value, file),
        });
        let mut entries: Vec<Entry> = entries.collect();
        entries.sort_by_key(|entry| entry.origin.order());
        Self { entries }
    }

    /// See [`Node::as_written`].
    pub(super) fn as_written(&self) -> Self {
        let entries = self.entries.iter().map(|entry| Entry {
            key: entry.key.clone(),
            origin: entry.origin.clone(),
            node: entry.node.as_written(),
        });
        let entries = entries.collect();
        Self { entries }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.key == key)
    }

    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.key == key)
    }

    /// Returns the entry for `key`, which is an empty table if it was absent.
    pub(super) fn get_or_insert(&mut self, key: &str, origin: &Origin) -> &mut Entry {
        let index = self.entries.iter().position(|entry| entry.key == key);
        let index = index.unwrap_or(self.entries.len());
        if index == self.entries.len() {
            let empty = Value::Table(Arc::default());
            self.entries.push(Entry::new(key, empty, origin));
        }
        &mut self.entries[index]
    }

    /// Returns the entries for `key`, `key_file` and `key_env`.
    pub(super) fn secret_forms(&self, key: &str) -> Vec<&Entry> {
        let form = |suffix: &&str| self.get(&format!("{key}{suffix}"));
        ["", "_file", "_env"].iter().filter_map(form).collect()
    }

    /// Returns the entry at a dotted path.
    pub(super) fn find(&self, path: &str) -> Option<&Entry> {
        match path.split_once('.') {
            Some((key, rest)) => self.get(key)?.node.table()?.find(rest),
            None => self.get(path),
        }
    }

    pub(super) fn find_mut(&mut self, path: &str) -> Option<&mut Entry> {
        match path.split_once('.') {
            Some((key, rest)) => self.table_mut(key)?.find_mut(rest),
            None => self.get_mut(path),
        }
    }

    fn table_mut(&mut self, key: &str) -> Option<&mut Self> {
        match &mut self.get_mut(key)?.node.value {
            Value::Table(table) => Some(Arc::make_mut(table)),
            _ => None,
        }
    }

    /// Removes the entry at a dotted path, and the tables that this leaves empty.
    pub(super) fn remove(&mut self, path: &str) -> Option<Entry> {
        let Some((key, rest)) = path.split_once('.') else {
            let index = self.entries.iter().position(|entry| entry.key == path)?;
            return Some(self.entries.remove(index));
        };
        let inner = self.table_mut(key)?;
        let entry = inner.remove(rest)?;
        if inner.entries.is_empty() {
            self.remove(key);
        }
        Some(entry)
    }
}

/// Joins two dotted paths, either of which may be empty.
pub(super) fn join(path: &str, key: &str) -> String {
    if path.is_empty() || key.is_empty() {
        format!("{path}{key}")
    } else {
        format!("{path}.{key}")
    }
}

/// Splits a dotted path into the path of the table, which may be empty, and the key.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('.').unwrap_or(("", path))
}
