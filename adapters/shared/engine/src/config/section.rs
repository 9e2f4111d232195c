//! One table of the configuration as it was written.

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::mask::is_secret;
use super::schema::KnownKey;
use super::tree::{Entry, Node, Origin, Table, Value, join, split};
use super::{Config, Diagnostics, Location};
use crate::report;

/// The context for interpreting the values of a configuration.
#[derive(Clone, Default)]
pub struct Context {
    /// The folder that relative paths start from.
    pub folder: PathBuf,
    /// Whether a secret may be written in the file.
    pub allow_inline_secrets: bool,
    /// Whether an unreadable secret file is only a warning. See [`Diagnostics::unavailable`].
    pub is_lenient: bool,
    /// The variables that `*_env` keys refer to. Others are read from the process environment.
    pub environment: Vec<(String, String)>,
    /// Lists the keys of all tables, to suggest where a misplaced key belongs.
    pub known_keys: Option<Arc<dyn Fn() -> Vec<KnownKey> + Send + Sync>>,
}

impl Context {
    /// Returns the value of an environment variable, unless it is unset or empty.
    #[must_use]
    pub fn variable(&self, name: &str) -> Option<String> {
        self.raw_variable(name)?.into_string().ok()
    }

    /// Like [`variable`](Self::variable), also for a value that is not UTF-8.
    pub(super) fn raw_variable(&self, name: &str) -> Option<OsString> {
        let given = self.environment.iter().find(|(key, _)| key == name);
        let value = given.map(|(_, value)| value.into());
        let value = value.or_else(|| std::env::var_os(name));
        value.filter(|value| !value.is_empty())
    }

    /// Resolves a path. It may start with `${CREDENTIALS_DIRECTORY}` even in an override, whose other
    /// variables are not expanded.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        if let Ok(rest) = path.strip_prefix("${CREDENTIALS_DIRECTORY}")
            && let Some(folder) = self.variable("CREDENTIALS_DIRECTORY")
        {
            return Path::new(&folder).join(rest);
        }
        self.folder.join(path)
    }
}

/// Omits the environment, which may contain secrets.
impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Context").field(&self.folder).finish()
    }
}

/// A table as it was written, with the position of every key and value.
///
/// Methods take dotted paths such as `tls.cert_file`. A section is cheap to clone. All sections
/// compare equal, so that a reload compares parsed values only.
#[derive(Clone, Default)]
pub struct Section {
    pub(super) table: Arc<Table>,
    pub(super) origin: Origin,
    /// The path with the names of array items: `route.readings.from`.
    pub(super) path: Arc<str>,
    /// The path without the names of array items: `route.from`.
    pub(super) kind: Arc<str>,
    /// Help texts suggest only keys of this protocol.
    pub(super) protocol: Option<&'static str>,
    pub(super) context: Arc<Context>,
}

impl PartialEq for Section {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Section {}

impl fmt::Debug for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Section").field(&self.path).finish()
    }
}

impl Section {
    /// Finds an entry. A secret is also found under its `_file` and `_env` forms.
    fn entry(&self, path: &str) -> Option<&Entry> {
        self.table.find(path).or_else(|| {
            let form = |suffix| self.table.find(&format!("{path}{suffix}"));
            let entry = form("_file").or_else(|| form("_env"))?;
            is_secret(split(path).1).then_some(entry)
        })
    }

    fn node(&self, path: &str) -> Option<&Node> {
        self.table.find(path).map(|entry| &entry.node)
    }

    /// Returns whether the key is set. A secret counts in any of its three forms.
    #[must_use]
    pub fn has(&self, path: &str) -> bool {
        self.entry(path).is_some()
    }

    /// Returns whether the value is a table.
    #[must_use]
    pub fn is_table(&self, path: &str) -> bool {
        self.node(path).and_then(Node::table).is_some()
    }

    /// Returns the value if it is a string.
    #[must_use]
    pub fn text(&self, path: &str) -> Option<&str> {
        self.node(path)?.text()
    }

    /// Returns a single string, or the strings of an array.
    #[must_use]
    pub fn texts(&self, path: &str) -> Vec<&str> {
        let items = self.node(path).map(Node::items).unwrap_or_default();
        items.iter().filter_map(Node::text).collect()
    }

    /// Returns the keys of the table in file order.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.table.entries.iter().map(|entry| entry.key.as_str())
    }

    /// Returns the files that the `*_file` keys of this table and its nested tables name.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        let mut tables = vec![&*self.table];
        let mut files = Vec::new();
        while let Some(table) = tables.pop() {
            for entry in &table.entries {
                tables.extend(entry.node.table().map(|table| &**table));
                if entry.key.ends_with("_file")
                    && let Some(path) = entry.node.text()
                {
                    files.push(self.context.resolve(path.as_ref()));
                }
            }
        }
        files
    }

    /// Returns the location of the table.
    #[must_use]
    pub fn location(&self) -> Location {
        Location::new(&self.origin, self.path.to_string())
    }

    fn locate(&self, path: &str, pick: impl Fn(&Entry) -> &Origin) -> Location {
        let full_path = join(&self.path, path);
        match (self.entry(path), path.rsplit_once('.')) {
            (Some(entry), _) => Location::new(pick(entry), full_path),
            (None, Some((parent, _))) => Location::new(&self.key(parent).origin, full_path),
            (None, None) => Location::new(&self.origin, full_path),
        }
    }

    /// Returns the location of a key, or of the nearest enclosing table if it is absent.
    #[must_use]
    pub fn key(&self, path: &str) -> Location {
        self.locate(path, |entry| &entry.origin)
    }

    /// Returns the location of a value, or of the nearest enclosing table if it is absent.
    #[must_use]
    pub fn value(&self, path: &str) -> Location {
        self.locate(path, |entry| &entry.node.origin)
    }

    /// Returns the location of an array item, or of the value if there is no such item.
    #[must_use]
    pub fn item(&self, path: &str, index: usize) -> Location {
        self.locate(path, |entry| {
            &entry.node.items().get(index).unwrap_or(&entry.node).origin
        })
    }

    /// Returns a nested table, which is empty if the value is absent or not a table.
    #[must_use]
    pub fn section(&self, path: &str) -> Self {
        let table = self.node(path).and_then(Node::table);
        Self {
            table: table.cloned().unwrap_or_default(),
            origin: self.key(path).origin,
            path: join(&self.path, path).into(),
            kind: join(&self.kind, path).into(),
            protocol: self.protocol,
            context: Arc::clone(&self.context),
        }
    }

    /// Returns the tables of an array. A single table counts as an array of one.
    #[must_use]
    pub fn sections(&self, path: &str) -> Vec<Self> {
        let array = self.section(path);
        let items = self.node(path).map(Node::items).unwrap_or_default();
        let section = |(index, item): (usize, &Node)| {
            Some(Self {
                table: Arc::clone(item.table()?),
                origin: item.origin.clone(),
                path: join(&array.path, &item.label(index)).into(),
                ..array.clone()
            })
        };
        items.iter().enumerate().filter_map(section).collect()
    }

    /// Resolves a path against the folder of the configuration file.
    #[must_use]
    pub fn resolve_path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.context.resolve(path.as_ref())
    }

    /// Returns a copy that interprets its values in another context.
    #[must_use]
    pub fn with_context(&self, context: Context) -> Self {
        Self {
            context: Arc::new(context),
            ..self.clone()
        }
    }

    /// Returns a copy whose errors suggest only keys of `protocol`.
    #[must_use]
    pub fn with_protocol(&self, protocol: &'static str) -> Self {
        Self {
            protocol: Some(protocol),
            ..self.clone()
        }
    }

    /// Returns a copy without these keys.
    #[must_use]
    pub fn without(&self, paths: &[&str]) -> Self {
        let mut section = self.clone();
        for path in paths.iter().filter(|path| self.table.find(path).is_some()) {
            Arc::make_mut(&mut section.table).remove(path);
        }
        section
    }

    /// Returns a copy in which `suffix` is appended to the text at `path`, if there is one.
    #[must_use]
    pub fn with_suffix(&self, path: &str, suffix: &str) -> Self {
        let mut section = self.clone();
        if let Some(entry) = Arc::make_mut(&mut section.table).find_mut(path)
            && let Value::Text(text) = &mut entry.node.value
        {
            text.push_str(suffix);
        }
        section
    }

    /// Returns a copy in which the table at `path` has the further `key` with this `text`.
    #[must_use]
    pub fn with_text(&self, path: &str, key: &str, text: &str) -> Self {
        let mut section = self.clone();
        if let Some(entry) = Arc::make_mut(&mut section.table).find_mut(path)
            && let Value::Table(table) = &mut entry.node.value
        {
            let origin = entry.node.origin.clone();
            Arc::make_mut(table).entries.push(Entry {
                key: key.to_owned(),
                origin: origin.clone(),
                node: Node {
                    value: Value::Text(text.to_owned()),
                    origin,
                },
            });
        }
        section
    }

    /// Returns a table at the same position that has only these texts, each under a dotted path.
    #[must_use]
    pub fn with_only(&self, texts: &[(&str, &str)]) -> Self {
        fn insert(table: &mut Table, path: &str, text: &str, origin: &Origin) {
            let Some((key, rest)) = path.split_once('.') else {
                let value = Value::Text(text.to_owned());
                return table.entries.push(Entry::new(path, value, origin));
            };
            if let Value::Table(inner) = &mut table.get_or_insert(key, origin).node.value {
                insert(Arc::make_mut(inner), rest, text, origin);
            }
        }

        let mut table = Table::default();
        for (path, text) in texts {
            insert(&mut table, path, text, &self.origin);
        }
        Self {
            table: Arc::new(table),
            ..self.clone()
        }
    }

    /// Reports error E045 for each of these keys that is set, because it has no effect on
    /// `subject`, such as "a source without acknowledgements".
    pub fn reject(&self, paths: &[&str], subject: &str, out: &mut Diagnostics) {
        for path in paths {
            if let Some(entry) = self.entry(path) {
                let key = join(split(path).0, &entry.key);
                report!(out, error "E045" at self.key(path), "`{key}` has no effect on {subject}";
                    help: "remove `{key}`");
            }
        }
    }

    /// Parses the table and reports unknown keys. See [`Reader::read`](super::Reader::read).
    pub fn parse<T: Config>(&self, out: &mut Diagnostics) -> Option<T> {
        let mut reader = self.reader();
        let value = reader.read(out);
        reader.finish(out);
        value
    }

    /// Converts the table to JSON, with secrets and URL passwords hidden.
    #[must_use]
    pub fn to_json(&self) -> serde_json::Value {
        Value::Table(Arc::clone(&self.table)).to_json(true)
    }

    /// Like [`to_json`](Self::to_json), with `${NAME}` in place of the values of variables.
    #[must_use]
    pub fn to_written_json(&self) -> serde_json::Value {
        Value::Table(Arc::new(self.table.as_written())).to_json(true)
    }

    /// Like [`values`](Self::values), with `${NAME}` in place of the values of variables.
    #[must_use]
    pub fn written_values(&self) -> Vec<(Location, serde_json::Value)> {
        values(&self.table, &self.path, |node| {
            node.as_written().value.to_json(false)
        })
    }

    /// Lists every value that is not a table, with its location. Secrets are not hidden.
    #[must_use]
    pub fn values(&self) -> Vec<(Location, serde_json::Value)> {
        values(&self.table, &self.path, |node| node.value.to_json(false))
    }
}

fn values(
    table: &Table,
    path: &str,
    to_json: fn(&Node) -> serde_json::Value,
) -> Vec<(Location, serde_json::Value)> {
    let mut found = Vec::new();
    for entry in &table.entries {
        let path = join(path, &entry.key);
        let items = entry.node.items();
        if let Some(inner) = entry.node.table() {
            found.extend(values(inner, &path, to_json));
        } else if !items.is_empty() && entry.node.tables().count() == items.len() {
            for (index, inner) in entry.node.tables().enumerate() {
                found.extend(values(
                    inner,
                    &join(&path, &items[index].label(index)),
                    to_json,
                ));
            }
        } else {
            found.push((Location::new(&entry.origin, path), to_json(&entry.node)));
        }
    }
    found
}
