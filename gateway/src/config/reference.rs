//! Derives the keys of the book's reference and of the man page, and the default values, from the
//! JSON schemas.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;
use weida_engine::adapter::{AnyAdapter, AnyEnd};
use weida_engine::config::{Section, schema};

use super::Config;
use super::schema::{TableSchema, tables};

/// One key of a table, or of a table nested in it.
struct Key<'a> {
    /// The dotted path within the table.
    path: String,
    schema: &'a Value,
    is_required: bool,
}

impl Key<'_> {
    /// Returns the default value. Returns `None` if the default is derived from other keys, an
    /// empty array or a table.
    fn default(&self) -> Option<&Value> {
        let is_shown = |value: &&Value| !value.is_object() && **value != Value::Array(Vec::new());
        self.schema.get("default").filter(is_shown)
    }
}

/// Lists the keys of a table in declaration order, each followed by the keys nested in it.
fn flatten<'a>(table: &'a Value, prefix: &str) -> Vec<Key<'a>> {
    let required = schema::table(table).and_then(|table| table["required"].as_array());
    let mut keys = Vec::new();
    for (name, schema) in schema::properties(table) {
        let is_required = required.into_iter().flatten().any(|key| key == name);
        keys.push(Key {
            path: format!("{prefix}{name}"),
            schema,
            is_required,
        });
        keys.extend(flatten(schema, &format!("{prefix}{name}.")));
    }
    keys
}

/// Describes the values that a key accepts.
fn value_type(schema: &Value) -> String {
    let choices = schema::choices(schema).into_iter();
    let mut options: Vec<String> = choices.map(|(value, _)| format!("`{value}`")).collect();
    let has_no_choices = |option: &&Value| schema::choices(option).is_empty();
    options.extend(
        schema::alternatives(schema)
            .filter(has_no_choices)
            .map(value_type),
    );
    let types = schema["type"].as_array().into_iter().flatten();
    options.extend(types.filter_map(Value::as_str).map(str::to_owned));
    if !options.is_empty() {
        return options.join(", ");
    }
    let name = schema.get("x-type").unwrap_or_else(|| &schema["type"]);
    let name = name.as_str().unwrap_or("any");
    match (name, &schema["x-range"][0], &schema["x-range"][1]) {
        (_, Value::String(min), Value::String(max)) => format!("{name}, {min} to {max}"),
        ("integer" | "number", ..) if schema.get("maximum").is_some() => {
            format!("{} to {}", schema["minimum"], schema["maximum"])
        }
        ("array", ..) => format!("array of {}", value_type(&schema["items"])),
        ("object", ..) => "table".to_owned(),
        _ => name.to_owned(),
    }
}

impl TableSchema {
    fn header(&self) -> String {
        match self.path.split_once('.') {
            None if self.repeated => format!("[[{}]]", self.path),
            _ => format!("[{}]", self.path),
        }
    }

    /// Returns the adapter's title and role between `before` and `after`, or an empty string if the
    /// table belongs to no adapter.
    fn adapter_label(&self, before: &str, after: &str) -> String {
        self.adapter.as_ref().map_or_else(String::new, |adapter| {
            format!("{before}{} {}{after}", adapter.title, adapter.role.as_str())
        })
    }
}

/// The keys that one table has for all protocols, or that one adapter adds to it.
#[derive(Debug, Clone)]
pub struct TableReference {
    /// The dotted path, such as `broker` or `route.from`.
    pub path: &'static str,
    /// The adapter that adds the keys.
    pub adapter: Option<AnyAdapter>,
    /// The keys in declaration order, each followed by the keys nested in it.
    pub keys: Vec<KeyReference>,
}

/// One key of a [`TableReference`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyReference {
    /// The dotted path within the table.
    pub path: String,
    /// The accepted values, as Markdown.
    pub value_type: String,
    /// Whether the table that holds the key must have it.
    pub is_required: bool,
    /// The default, unless it is empty or derived from other keys.
    pub default: Option<Value>,
    /// The key's JSON Schema, which has its description.
    pub schema: Value,
}

/// Returns the contents of the book's configuration reference.
#[must_use]
pub fn reference(adapters: &[AnyAdapter]) -> Vec<TableReference> {
    let describe = |key: Key<'_>| KeyReference {
        value_type: value_type(key.schema),
        is_required: key.is_required,
        default: key.default().cloned(),
        schema: key.schema.clone(),
        path: key.path,
    };
    let describe_table = |table: TableSchema| TableReference {
        keys: Vec::from_iter(flatten(&table.schema, "").into_iter().map(describe)),
        path: table.path,
        adapter: table.adapter,
    };
    tables(adapters).into_iter().map(describe_table).collect()
}

/// One key as the manual page shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyDoc {
    /// The path, such as `limits.max_sessions`.
    pub path: String,
    /// The description, type and default as plain text.
    pub description: String,
}

/// Returns all keys in the order of the reference.
#[must_use]
pub fn keys(adapters: &[AnyAdapter]) -> Vec<KeyDoc> {
    let mut docs = Vec::new();
    for table in tables(adapters) {
        let protocol = table.adapter_label("", ": ");
        for key in flatten(&table.schema, &format!("{}.", table.path)) {
            let meaning = schema::description(key.schema);
            let value = value_type(key.schema);
            let default = key.default().map(|value| format!(" Default: {value}."));
            let path = key.path;
            let default = default.unwrap_or_default();
            let description =
                format!("{protocol}{meaning} Value: {value}.{default}").replace('`', "");
            docs.push(KeyDoc { path, description });
        }
    }
    docs
}

/// Returns a commented-out configuration file that shows every fixed default.
#[must_use]
pub fn default_file(adapters: &[AnyAdapter]) -> String {
    let mut file =
        "# Every key with a fixed default. To change one, copy its line without the `#`.\n"
            .to_owned();
    for table in tables(adapters) {
        let line = |key: &Key<'_>| Some(format!("# {} = {}\n", key.path, key.default()?));
        let lines: String = flatten(&table.schema, "").iter().filter_map(line).collect();
        if !lines.is_empty() {
            file += &format!(
                "\n# {}{}\n{lines}",
                table.header(),
                table.adapter_label(" # ", "")
            );
        }
    }
    file
}

/// A key that the configuration does not set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DefaultKey {
    /// The path of the key.
    pub path: String,
    /// The key's default value.
    pub value: Value,
}

/// Returns the fixed defaults that apply to the tables of a configuration.
#[must_use]
pub fn defaults(config: &Config) -> Vec<DefaultKey> {
    let mut defaults = Vec::new();
    for table in tables(&config.loaded.input.adapters) {
        let keys = flatten(&table.schema, "");
        for section in sections_of(&table, config) {
            for key in keys.iter().filter(|key| !section.has(&key.path)) {
                // If a nested table is absent, its feature may be disabled, and then its defaults
                // do not apply.
                let parent = key.path.rsplit_once('.').map(|(parent, _)| parent);
                let applies = !table.repeated || parent.is_none_or(|parent| section.has(parent));
                if applies && let Some(value) = key.default() {
                    defaults.push(DefaultKey {
                        path: section.key(&key.path).path().to_owned(),
                        value: value.clone(),
                    });
                }
            }
        }
    }
    defaults
}

/// Returns the sections of the configuration to which the schema `table` applies.
fn sections_of(table: &TableSchema, config: &Config) -> Vec<Section> {
    let matches_adapter = |adapter: &AnyAdapter| {
        table
            .adapter
            .as_ref()
            .is_none_or(|table_adapter| table_adapter == adapter)
    };
    let end_section = |end: &AnyEnd| matches_adapter(&end.adapter).then(|| end.section.clone());
    let routes = config
        .routes
        .iter()
        .filter(|route| route.from.is_some() || route.period().is_some());
    match table.path {
        path if !table.repeated => vec![config.loaded.root.section(path)],
        "acl" => config.acl.iter().map(|rule| rule.section.clone()).collect(),
        "route" => routes.map(|route| route.section.clone()).collect(),
        "route.from" => routes
            .flat_map(|route| &route.from)
            .filter_map(end_section)
            .collect(),
        "route.to" => routes.filter_map(|route| end_section(&route.to)).collect(),
        path => {
            let instances = config
                .instances
                .iter()
                .filter(|instance| matches_adapter(&instance.adapter));
            let instances = instances.filter(|instance| instance.adapter.role.as_str() == path);
            instances.map(|instance| instance.section.clone()).collect()
        }
    }
}
