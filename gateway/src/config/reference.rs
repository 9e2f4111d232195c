//! The reference page, the manual's keys and the defaults, all generated from the schemas.

use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;
use weida_bridge::adapter::AnyAdapter;
use weida_bridge::config::legacy::{self, Change};
use weida_bridge::config::{Section, schema};

use super::Loaded;
use super::schema::{TableSchema, tables};

/// One key of a table, or of a table nested in it.
struct Key<'a> {
    /// The dotted path within the table.
    path: String,
    schema: &'a Value,
    is_required: bool,
}

impl Key<'_> {
    /// Returns the default, unless it is derived, empty or a table.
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
    let choices = schema::choices(schema);
    let mut options: Vec<String> = choices
        .iter()
        .map(|(value, _)| format!("`{value}`"))
        .collect();
    let is_open = |option: &&Value| schema::choices(option).is_empty();
    options.extend(schema::alternatives(schema).filter(is_open).map(value_type));
    let types = schema["type"].as_array().into_iter().flatten();
    options.extend(types.filter_map(Value::as_str).map(str::to_owned));
    if !options.is_empty() {
        return options.join(", ");
    }
    let name = schema["x-type"]
        .as_str()
        .or(schema["type"].as_str())
        .unwrap_or("any");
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

    fn title(&self) -> String {
        let Some(adapter) = &self.adapter else {
            return format!("### `{}`", self.header());
        };
        match self.path.split_once('.') {
            Some((_, end)) => format!("#### `{end}`: {} {}", adapter.title, adapter.role.as_str()),
            None => format!("#### `{}`: {}", self.header(), adapter.title),
        }
    }
}

/// Returns the Markdown tables of all keys, followed by the keys of earlier versions.
#[must_use]
pub fn reference(adapters: &[AnyAdapter]) -> String {
    let mut page = String::new();
    for table in tables(adapters) {
        let keys = flatten(&table.schema, "");
        if keys.is_empty() {
            continue;
        }
        page += &format!("\n{}\n\n", table.title());
        if table.adapter.is_none() {
            let description = schema::description(&table.schema);
            page += &format!("{description}\n\n");
        }
        page += "| Key | Value | Default | Meaning |\n| --- | --- | --- | --- |\n";
        for key in keys
            .iter()
            .filter(|key| key.schema.get("x-form-of").is_none())
        {
            let Key {
                path,
                schema,
                is_required,
            } = key;
            let name = match schema["x-type"] == "secret" {
                true => format!("`{path}_env`, `{path}_file`, `{path}`"),
                false => format!("`{path}`"),
            };
            let default = match key.default() {
                _ if *is_required => "required".to_owned(),
                default => default
                    .map(|value| format!("`{value}`"))
                    .unwrap_or_default(),
            };
            let meaning = schema::description(schema).replace('|', "\\|");
            page += &format!(
                "| {name} | {} | {default} | {meaning} |\n",
                value_type(schema)
            );
        }
    }
    page += "\n### Keys of earlier versions\n\nOld names still work. An obsolete key is ignored \
             with warning W020.\n\n| Table | Old | Now |\n| --- | --- | --- |\n";
    for legacy::Row {
        table,
        protocols,
        key,
        change,
    } in legacy::rows()
    {
        let (old, now) = match change {
            Change::Renamed(new) => (format!("`{key}`"), format!("`{new}`")),
            Change::Value(old, new) => (format!("`{key}`: `{old}`"), format!("`{new}`")),
            Change::Obsolete(reason) => (format!("`{key}`"), format!("Obsolete: {reason}.")),
            Change::Mistake(_) => continue,
        };
        let table = match (*table, protocols.join(", ").as_str()) {
            ("", _) => "top level".to_owned(),
            (table, "") => format!("`{table}`"),
            (table, protocols) => format!("`{table}` ({protocols})"),
        };
        page += &format!("| {table} | {old} | {now} |\n");
    }
    page
}

/// One key as the manual page shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPage {
    /// The path, such as `limits.max_sessions`.
    pub path: String,
    /// The description, type and default as plain text.
    pub about: String,
}

/// Returns all keys in the order of the reference.
#[must_use]
pub fn keys(adapters: &[AnyAdapter]) -> Vec<KeyPage> {
    let mut pages = Vec::new();
    for table in tables(adapters) {
        let protocol = table
            .adapter
            .map(|adapter| format!("{} {}: ", adapter.title, adapter.role.as_str()));
        let protocol = protocol.unwrap_or_default();
        for key in flatten(&table.schema, &format!("{}.", table.path)) {
            let (meaning, value) = (schema::description(key.schema), value_type(key.schema));
            let default = key
                .default()
                .map(|value| format!(" Default: {value}."))
                .unwrap_or_default();
            let about = format!("{protocol}{meaning} Value: {value}.{default}").replace('`', "");
            pages.push(KeyPage {
                path: key.path,
                about,
            });
        }
    }
    pages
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
        let protocol = table
            .adapter
            .as_ref()
            .map(|adapter| format!(" # {} {}", adapter.title, adapter.role.as_str()));
        if !lines.is_empty() {
            file += &format!(
                "\n# {}{}\n{lines}",
                table.header(),
                protocol.unwrap_or_default()
            );
        }
    }
    file
}

/// A key that the configuration does not set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DefaultKey {
    /// The path of the key.
    pub path: String,
    /// Its default.
    pub value: Value,
}

/// Returns the fixed defaults that apply to the tables of a configuration.
#[must_use]
pub fn defaults(loaded: &Loaded) -> Vec<DefaultKey> {
    let mut defaults = Vec::new();
    for table in tables(&loaded.input.adapters) {
        let keys = flatten(&table.schema, "");
        for section in sections_of(&table, loaded) {
            for key in keys.iter().filter(|key| !section.has(&key.path)) {
                // A nested table that is absent may switch a whole feature off.
                let parent = key.path.rsplit_once('.').map(|(parent, _)| parent);
                let applies = !table.repeated || parent.is_none_or(|parent| section.has(parent));
                let path = section.key(&key.path).path().to_owned();
                let value = key.default().filter(|_| applies).cloned();
                defaults.extend(value.map(|value| DefaultKey { path, value }));
            }
        }
    }
    defaults
}

/// Returns the written tables that `table` describes.
fn sections_of(table: &TableSchema, loaded: &Loaded) -> Vec<Section> {
    if !table.repeated {
        return vec![loaded.root.section(table.path)];
    }
    let own = loaded.tables.iter().filter(|(path, adapter, _)| {
        *path == table.path && (table.adapter.is_none() || table.adapter == *adapter)
    });
    own.map(|(_, _, section)| section.clone()).collect()
}
