//! JSON Schemas of configuration tables, from which help texts and the configuration reference are
//! generated.

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use super::tree::join;

/// A key that is valid in some table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownKey {
    /// The dotted path of the table, such as `route.from`.
    pub table: String,
    /// The key.
    pub key: String,
    /// The protocol that has the key, or `None` for all.
    pub protocol: Option<&'static str>,
    /// Whether the top-level table is an array of tables.
    pub repeated: bool,
}

/// Returns the schema of `T` without references and without `null`, which TOML lacks. Each
/// secret also has its `_env` and `_file` forms.
#[must_use]
pub fn of<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    let mut schema = settings.into_generator().into_root_schema_for::<T>();
    schema.remove("$schema");
    schema.remove("title");
    let mut schema = schema.to_value();
    simplify(&mut schema);
    schema
}

fn simplify(schema: &mut Value) {
    let Some(object) = schema.as_object_mut() else {
        return;
    };
    object.retain(|_, value| !value.is_null());
    for keyword in ["type", "enum", "anyOf"] {
        if let Some(Value::Array(items)) = object.get_mut(keyword) {
            items.retain(|item| !item.is_null() && *item != "null" && item["type"] != "null");
        }
    }
    if let Some(Value::Array(types)) = object.get("type")
        && let [only] = &types[..]
    {
        object.insert("type".to_owned(), only.clone());
    }
    let is_single = |options: &Value| options.get(1).is_none();
    if object.get("anyOf").is_some_and(is_single) {
        let options = object.remove("anyOf").unwrap_or_default();
        for (keyword, value) in options[0].as_object().into_iter().flatten() {
            object.entry(keyword).or_insert_with(|| value.clone());
        }
        return simplify(schema);
    }
    for (keyword, value) in object.iter_mut() {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(keys)) => keys.values_mut().for_each(simplify),
            ("anyOf" | "oneOf", Value::Array(options)) => options.iter_mut().for_each(simplify),
            ("items" | "additionalProperties", inner) => simplify(inner),
            _ => {}
        }
    }
    let secrets = properties(schema).filter(|(_, key)| key["x-type"] == "secret");
    for name in secrets.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        for (suffix, holder) in [
            ("env", "An environment variable"),
            ("file", "A private file"),
        ] {
            let description = format!("{holder} that contains `{name}`.");
            schema["properties"][format!("{name}_{suffix}")] =
                json!({ "type": "string", "x-form-of": name, "description": description });
        }
        if let Some(Value::Array(required)) = schema.get_mut("required") {
            required.retain(|key| *key != name);
        }
    }
}

/// Returns the items of an array, or none for another value.
pub(super) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Returns the alternatives of a schema, which may be none.
pub fn alternatives(schema: &Value) -> impl Iterator<Item = &Value> {
    items(&schema["anyOf"]).chain(items(&schema["oneOf"]))
}

/// Returns the schema of the table that a key holds, directly, in an array or as an alternative.
#[must_use]
pub fn table(schema: &Value) -> Option<&Value> {
    if schema.get("properties").is_some() {
        return Some(schema);
    }
    let item = schema.get("items").into_iter();
    item.chain(alternatives(schema)).find_map(table)
}

/// Like [`table`], for modification.
pub fn table_mut(schema: &mut Value) -> Option<&mut Value> {
    if schema.get("properties").is_some() {
        return Some(schema);
    }
    let mut keywords = schema.as_object_mut()?.iter_mut();
    keywords.find_map(|(keyword, value)| match (keyword.as_str(), value) {
        ("items", item) => table_mut(item),
        ("anyOf" | "oneOf", Value::Array(options)) => options.iter_mut().find_map(table_mut),
        _ => None,
    })
}

/// Returns the keys of a table with their schemas, in declaration order if that is known.
pub fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let table = table(schema).unwrap_or(&Value::Null);
    let mut keys = Vec::from_iter(table["properties"].as_object().into_iter().flatten());
    keys.sort_by_key(|(key, inner)| {
        let field = inner["x-form-of"].as_str().unwrap_or(key);
        items(&table["x-order"]).position(|name| name == field)
    });
    keys.into_iter()
}

/// Returns the fixed values that a key accepts, each with its description.
#[must_use]
pub fn choices(schema: &Value) -> Vec<(&Value, &str)> {
    let description = schema["description"].as_str().unwrap_or_default();
    let mut found = Vec::from_iter(items(&schema["enum"]).map(|value| (value, "")));
    found.extend(schema.get("const").map(|value| (value, description)));
    found.extend(alternatives(schema).flat_map(choices));
    found
}

/// Returns the description of a key on one line.
#[must_use]
pub fn description(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_default();
    Vec::from_iter(text.split_whitespace()).join(" ")
}

/// Returns a valid value in TOML syntax, with `"..."` for a free-form string.
#[must_use]
pub fn example(schema: &Value) -> String {
    let is_scalar = |value: &&Value| !value.is_object() && !value.is_array();
    let default = schema.get("default").filter(is_scalar);
    let choice = choices(schema).first().map(|(value, _)| *value);
    if let Some(value) = default.or(choice).or_else(|| schema["examples"].get(0)) {
        return value.to_string();
    }
    match schema["type"].as_str() {
        Some("boolean") => "true".to_owned(),
        Some("integer" | "number") => schema["minimum"].as_u64().unwrap_or(0).max(1).to_string(),
        Some("array") => format!("[{}]", example(&schema["items"])),
        Some("object") => {
            let mut keys = Vec::from_iter(items(&schema["required"]).filter_map(Value::as_str));
            if keys.is_empty() {
                keys.push(properties(schema).next().map_or("name", |(key, _)| key));
            }
            let entry = |key: &&str| format!("{key} = {}", example(&schema["properties"][key]));
            let entries: Vec<String> = keys.iter().map(entry).collect();
            format!("{{ {} }}", entries.join(", "))
        }
        _ => alternatives(schema)
            .next()
            .map_or_else(|| "\"...\"".to_owned(), example),
    }
}

/// Lists the keys of a table and of its nested tables as pairs of table path and key.
#[must_use]
pub fn keys(schema: &Value, path: &str) -> Vec<(String, String)> {
    let with_nested = |(key, inner): (&String, &Value)| {
        std::iter::once((path.to_owned(), key.clone())).chain(keys(inner, &join(path, key)))
    };
    properties(schema).flat_map(with_nested).collect()
}
