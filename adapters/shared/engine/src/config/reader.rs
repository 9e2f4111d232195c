//! Parses a table into structs and reports every problem in it.

use std::cell::{OnceCell, RefCell};
use std::sync::Arc;

use serde_json::Value as Json;

use super::de::{Error, InvalidNode, NodeDeserializer, Problem, Progress, id};
use super::schema::{self, KnownKey};
use super::tree::{Entry, Node, Table, Value, join};
use super::{Config, Diagnostics, Location, Section, advice, hints, nearest};

/// The number of invalid values in one table after which parsing gives up.
const MAX_RETRIES: usize = 200;

/// Reads the structs that share one table.
#[derive(Debug, Default)]
pub struct Reader {
    section: Section,
    progress: RefCell<Progress>,
    /// Generates the schemas of the structs that were read. Only errors need them.
    schemas: Vec<fn() -> Json>,
    /// Missing keys that are reported only if no unknown key turns out to be a misspelling.
    missing: Vec<(Location, String, String)>,
    known_keys: OnceCell<Vec<KnownKey>>,
}

impl Reader {
    pub(super) fn new(section: Section) -> Self {
        Self {
            section,
            ..Self::default()
        }
    }

    /// Marks keys as known, because the caller reads them in another way.
    pub fn skip(&mut self, keys: &[&'static str]) {
        let fields = &mut self.progress.get_mut().fields;
        let table = &*self.section.table;
        fields.entry(id(table)).or_default().extend(keys);
    }

    /// Reads the keys that `T` has.
    ///
    /// An invalid value is reported and replaced by its default. Returns `None` only if a
    /// required key is missing or invalid.
    pub fn read<T: Config>(&mut self, out: &mut Diagnostics) -> Option<T> {
        self.schemas.push(schema::of::<T>);
        let root = Node {
            value: Value::Table(Arc::clone(&self.section.table)),
            origin: self.section.origin.clone(),
        };
        let schema = OnceCell::new();
        let mut value = None;
        for _ in 0..MAX_RETRIES {
            let result = T::deserialize(NodeDeserializer {
                node: &root,
                path: &self.section.path,
                parent: None,
                context: &self.section.context,
                progress: &self.progress,
            });
            let Error {
                problem,
                invalid_node,
            } = match result {
                Ok(parsed) => {
                    value = Some(parsed);
                    break;
                }
                Err(error) => error,
            };
            let can_retry = invalid_node.is_some();
            let invalid_node =
                invalid_node.unwrap_or_else(|| InvalidNode::new(&root, &self.section.path, false));
            self.report(
                &problem,
                &invalid_node,
                schema.get_or_init(schema::of::<T>),
                out,
            );
            if !can_retry || !self.progress.get_mut().dropped.insert(invalid_node.id) {
                break;
            }
        }
        out.extend(std::mem::take(&mut self.progress.get_mut().diagnostics));
        value
    }

    /// Returns the fields of the structs that `table` was read into.
    pub(super) fn fields(&self, table: &Table) -> Vec<&'static str> {
        let progress = self.progress.borrow();
        progress.fields.get(&id(table)).cloned().unwrap_or_default()
    }

    fn report(
        &mut self,
        problem: &Problem,
        invalid_node: &InvalidNode,
        root: &Json,
        out: &mut Diagnostics,
    ) {
        let schema = invalid_node.keys.iter().fold(root, |outer, key| {
            schema::table(outer).map_or(&outer["additionalProperties"], |table| {
                &table["properties"][key]
            })
        });
        let (Problem::Missing(first), Value::Table(table)) = (problem, &invalid_node.value) else {
            let Section { kind, protocol, .. } = &self.section;
            let guess = hints::help_for(kind, &invalid_node.keys.join("."), *protocol);
            return advice::report_value(problem, invalid_node, schema, guess, out);
        };
        // Serde names only the first missing key. The schema has the others.
        let schema = schema::table(schema).unwrap_or(schema);
        let required = schema::items(&schema["required"]);
        for key in required.filter_map(Json::as_str).chain([*first]) {
            let is_secret = schema["properties"][key]["x-type"] == "secret";
            if table.get(key).is_some() || (is_secret && !table.secret_forms(key).is_empty()) {
                continue;
            }
            let outer = &invalid_node.location;
            let location = Location::new(&outer.origin, join(&outer.path, key));
            let message = format!("`{key}` is missing");
            let help = advice::missing(key, &schema["properties"][key]);
            let is_similar = |entry: &Entry| nearest(&entry.key, [key]).is_some();
            if table.entries.iter().any(is_similar) {
                self.missing.push((location, message, help));
            } else {
                out.error("E009", location, message, help);
            }
        }
    }

    /// Reports the keys that none of the structs has.
    pub fn finish(self, out: &mut Diagnostics) {
        let mut misspelled = Vec::new();
        self.check_keys(&self.section.table, "", &mut misspelled, out);
        for (location, message, help) in self.missing {
            if !misspelled.contains(&location.path) {
                out.error("E009", location, message, help);
            }
        }
    }

    /// Reports unknown keys in the table at `path` within the section. Adds the key that each was
    /// probably meant to be to `misspelled`.
    fn check_keys(
        &self,
        table: &Table,
        path: &str,
        misspelled: &mut Vec<String>,
        out: &mut Diagnostics,
    ) {
        let progress = self.progress.borrow();
        let Some(fields) = progress.fields.get(&id(table)) else {
            return;
        };
        for entry in &table.entries {
            let key_path = join(path, &entry.key);
            if fields.contains(&entry.key.as_str()) {
                for inner in entry.node.tables() {
                    self.check_keys(inner, &key_path, misspelled, out);
                }
            } else if !progress.secrets.contains(&id(&entry.node)) {
                let (help, intended) = self.unknown_key_help(entry, table, path, fields);
                let secret = intended.as_deref() == Some("password_env");
                misspelled.extend(intended.map(|key| join(&self.section.path, &join(path, &key))));
                let location = Location {
                    secret,
                    ..Location::new(&entry.origin, join(&self.section.path, &key_path))
                };
                let is_override = entry.origin.is_env();
                let code = if is_override { "E014" } else { "E003" };
                out.error(code, location, format!("unknown key `{}`", entry.key), help);
            }
        }
    }

    /// Returns the help for an unknown key, and the key that was probably meant.
    fn unknown_key_help(
        &self,
        entry: &Entry,
        table: &Table,
        path: &str,
        fields: &[&str],
    ) -> (String, Option<String>) {
        let kind = join(&self.section.kind, path);
        if let Some(help) = hints::help_for(&kind, &entry.key, self.section.protocol) {
            return (help.to_owned(), help.split('`').nth(1).map(str::to_owned));
        }
        let known = self.known_keys.get_or_init(|| self.list_known_keys());
        let current_table_keys = known
            .iter()
            .filter(|known| known.protocol == Some(advice::CURRENT_TABLE));
        let (in_table, nested): (Vec<_>, Vec<_>) =
            current_table_keys.partition(|known| known.table == kind);
        let in_table = in_table.iter().map(|known| known.key.as_str());
        // A second `[[route]]` is fine, but a second value for a key is not.
        let is_table = entry.node.tables().next().is_some();
        let is_free = |key: &&str| is_table || table.get(key).is_none();
        let candidates = fields.iter().copied().chain(in_table).filter(is_free);
        if let Some(key) = nearest(&entry.key, candidates) {
            return (format!("did you mean `{key}`?"), Some(key.to_owned()));
        }
        let misplaced = |key: &str| advice::misplaced(key, &kind, &self.section, known);
        // A key may be both misspelled and outside its nested table.
        let help = misplaced(&entry.key).or_else(|| {
            let mut keys = nested.iter().map(|known| known.key.as_str());
            let key =
                keys.find(|key| *key != entry.key && nearest(&entry.key, [*key]).is_some())?;
            Some(format!("rename it to `{key}`, and {}", misplaced(key)?))
        });
        let help = help.unwrap_or_else(|| match fields {
            [] => "remove it".to_owned(),
            _ => format!("remove it; the keys here are {}", fields.join(", ")),
        });
        (help, None)
    }

    /// Lists the keys of the structs that were read, followed by those of the configuration.
    fn list_known_keys(&self) -> Vec<KnownKey> {
        let Section { kind, context, .. } = &self.section;
        let keys = |schema: &fn() -> Json| schema::keys(&schema(), kind);
        let to_known_key = |(table, key)| KnownKey {
            table,
            key,
            protocol: Some(advice::CURRENT_TABLE),
            repeated: false,
        };
        let current_table_keys = self.schemas.iter().flat_map(keys).map(to_known_key);
        let others = context.known_keys.iter().flat_map(|list| list());
        current_table_keys.chain(others).collect()
    }
}

impl Section {
    /// Returns a reader, for a table whose keys are spread over several structs.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(self.clone())
    }
}
