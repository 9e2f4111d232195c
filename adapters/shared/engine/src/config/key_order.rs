//! Adds the order of the keys to a schema.

use std::sync::Arc;

use serde_json::Value;

use super::schema::{of, properties, table, table_mut};
use super::tree::{Entry, Origin, Table, Value as Toml};
use super::{Config, Diagnostics, Reader, Section};

/// Like [`of`], but each table also lists its keys in declaration order, as `x-order`.
#[must_use]
pub fn ordered_schema<T: Config>() -> Value {
    // A schema sorts its keys. Serde reveals their order when it reads an empty table.
    fn skeleton(schema: &Value) -> Arc<Table> {
        let nested = properties(schema).filter(|(_, inner)| table(inner).is_some());
        let entries = nested.map(|(key, inner)| {
            let mut entry = Entry::new(key, Toml::Table(skeleton(inner)), &Origin::Unknown);
            if inner["type"] == "array" {
                entry.node.value = Toml::Array(vec![entry.node.clone()]);
            }
            entry
        });
        let entries = entries.collect();
        Arc::new(Table { entries })
    }

    fn annotate(schema: &mut Value, skeleton: &Table, reader: &Reader) {
        let Some(schema) = table_mut(schema) else {
            return;
        };
        schema["x-order"] = reader.fields(skeleton).into();
        for entry in &skeleton.entries {
            for inner in entry.node.tables() {
                annotate(&mut schema["properties"][&entry.key], inner, reader);
            }
        }
    }

    let mut schema = of::<T>();
    let section = Section {
        table: skeleton(&schema),
        ..Section::default()
    };
    let mut reader = section.reader();
    reader.read::<T>(&mut Diagnostics::default());
    annotate(&mut schema, &section.table, &reader);
    schema
}
