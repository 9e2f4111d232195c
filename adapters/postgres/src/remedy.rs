//! The SQL statements and changes that make a table suit its route.

use crate::codec::table::{Mismatch, quote, quote_all};
use crate::config::SinkConfig;

pub(crate) const KEEP_DIFFERING_ROWS: &str = "To update the stored row, set `to.key` and replay \
    the dead letter. To store both, add the column that tells them apart to the unique index.";
pub(crate) const RESTORE_COLUMN: &str = "Restore the column. To continue without the field, or \
    after changing the route, run `weida-gateway reload`.";
pub(crate) const READ_TIME: &str =
    "Convert the text with `timestamp(text, format, zone)` in `to.columns`.";

/// Returns what an operator can do about a `mismatch` of the table with the quoted name `table`.
pub(crate) fn for_mismatch(mismatch: &Mismatch, table: &str, config: &SinkConfig) -> String {
    match mismatch {
        Mismatch::NoTable => create_table(table, config),
        Mismatch::NoColumn(name) => format!(
            "correct the name, or run: ALTER TABLE {table} ADD {};",
            definition(name, config)
        ),
        Mismatch::SameColumn(_) => "give the columns shorter names".to_owned(),
        Mismatch::Generated(_) => "remove it from `to.columns` and `to.key`".to_owned(),
        Mismatch::SerialKey(_) => "fill it in `to.columns`, or choose another key".to_owned(),
        Mismatch::NoIndex(columns) => format!("CREATE UNIQUE INDEX ON {table} ({columns});"),
    }
}

fn create_table(table: &str, config: &SinkConfig) -> String {
    let mut parts = Vec::from_iter(config.columns.keys().map(|name| definition(name, config)));
    let mut advice = "adjust the types";
    if parts.is_empty() {
        advice = "add a column for each JSON field to keep";
        parts.extend(config.key.iter().map(|name| definition(name, config)));
        parts.push("created_at timestamptz DEFAULT clock_timestamp()".to_owned());
    }
    if !config.key.is_empty() {
        parts.push(format!("PRIMARY KEY ({})", quote_all(&config.key, ", ")));
    }
    format!(
        "{advice}, and run: CREATE TABLE {table} ({});",
        parts.join(", ")
    )
}

/// Suggests a column. Unless its expression shows the type, that is `text`, which takes any value.
fn definition(name: &str, config: &SinkConfig) -> String {
    let expression = config.columns.get(name).map_or("", |text| text.trim());
    let call = expression
        .strip_suffix(')')
        .and_then(|call| call.split_once('('));
    let outermost = match call {
        Some((function, arguments)) if !arguments.contains(").") => function,
        Some(_) | None => expression,
    };
    let type_name = match outermost {
        "received_at" | "timestamp" => "timestamptz",
        "json" | "cbor" | "protobuf" | "headers" => "jsonb",
        "payload" | "bytes" => "bytea",
        "segments" => "text[]",
        "int" | "size" => "bigint",
        "double" => "double precision",
        "bool" | "has" => "boolean",
        _ => "text",
    };
    format!("{} {type_name}", quote(name))
}
