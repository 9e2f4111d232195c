//! Builds the query that tells a duplicate from another row with the same key.
//!
//! The server compares the values, after it has converted them as it does for an insert. So `10`
//! and `10.0` are one number, and `21.456` equals what `numeric(4,1)` has stored for it.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::row::Row;
use super::statement::unnest;
use super::table::{Column, Index, Table, TypeKind, quote};

/// The texts that PostgreSQL turns into the current time or date.
const CLOCK_VALUES: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

/// What a unique index holds, in SQL.
#[derive(Debug, Deserialize)]
pub(crate) struct IndexDefinition {
    keys: Vec<String>,
    condition: Option<String>,
    /// The expression of each generated column of the table.
    generated: BTreeMap<String, String>,
}

impl IndexDefinition {
    /// Returns the definition of an index, if it follows from its columns.
    pub(crate) fn of_plain(index: &Index) -> Option<Self> {
        (index.is_plain && index.inputs == index.columns).then(|| Self {
            keys: index.columns.iter().map(|name| quote(name)).collect(),
            condition: None,
            generated: BTreeMap::new(),
        })
    }
}

/// A query for the rows whose key belongs to a stored row with other values. It returns their
/// positions, from 0, as a JSON array.
#[derive(Debug)]
pub(crate) struct Comparison<'a> {
    pub(crate) sql: String,
    /// For each row, one digit for each column: 1 if it is compared. This is the first parameter.
    pub(crate) masks: Vec<String>,
    /// The further parameters.
    pub(crate) values: Vec<Vec<Option<&'a str>>>,
}

/// Returns whether the user may look a row up by `index`.
pub(crate) fn can_search(index: &Index, table: &Table) -> bool {
    let may_read = |name: &String| {
        table
            .column(name)
            .is_some_and(|found| found.allows("SELECT"))
    };
    index.columns.iter().chain(&index.inputs).all(may_read)
}

impl<'a> Comparison<'a> {
    /// Compares `rows`, which fill all `indexes`, in the columns that each names, apart from the
    /// `arrival_columns`. Returns `None` if that leaves nothing.
    pub(crate) fn new(
        rows: &[&'a Row],
        table: &Table,
        indexes: &[(&Index, IndexDefinition)],
        arrival_columns: &[String],
    ) -> Option<Self> {
        let positions = Vec::from_iter((0..table.columns.len()).filter(|position| {
            table.columns[*position].allows("SELECT") && rows.iter().any(|row| row.names(*position))
        }));
        let left_out = Vec::from_iter(
            arrival_columns
                .iter()
                .filter_map(|name| table.position(name)),
        );
        let mut aliases = String::new();
        let mut lists = String::new();
        let mut conditions = Vec::new();
        for (position, number) in positions.iter().zip(1..) {
            let column = &table.columns[*position];
            aliases += &format!(",c{position}");
            lists += &format!(",({})::{}", unnest(column, number + 1), column.stored_type);
            if !left_out.contains(position) {
                let is_equal = is_equal(column, &format!("v.c{position}"));
                conditions.push(format!("(substr(v.mask,{number},1)='0' OR {is_equal})"));
            }
        }
        if conditions.is_empty() || indexes.is_empty() {
            return None;
        }
        let keys = indexes
            .iter()
            .map(|(index, definition)| has_key(table, index, definition));
        let sql = format!(
            "SELECT coalesce(json_agg(v.n-1),'[]')::text \
             FROM (SELECT generate_subscripts($1,1),unnest($1){lists}) v(n,mask{aliases}) \
             WHERE NOT (SELECT bool_or({conditions}) FROM {name} t WHERE {keys})",
            conditions = conditions.join(" AND "),
            name = table.sql_name(),
            keys = Vec::from_iter(keys).join(" OR "),
        );
        let mask_of = |row: &&Row| {
            let digit = |at: &usize| {
                if is_written(row, *at, table) {
                    '1'
                } else {
                    '0'
                }
            };
            positions.iter().map(digit).collect()
        };
        let values_of = |at: &usize| Vec::from_iter(rows.iter().map(|row| row.value(*at)));
        Some(Self {
            sql,
            masks: rows.iter().map(mask_of).collect(),
            values: positions.iter().map(values_of).collect(),
        })
    }
}

/// Returns whether a row has a value or NULL for a column, and leaves it not to the clock.
fn is_written(row: &Row, position: usize, table: &Table) -> bool {
    let is_time = matches!(
        table.columns[position].kind,
        TypeKind::Timestamp | TypeKind::Date | TypeKind::TimeOfDay
    );
    let is_clock = |value: &str| {
        CLOCK_VALUES
            .iter()
            .any(|word| value.eq_ignore_ascii_case(word))
    };
    row.names(position) && !(is_time && row.value(position).is_some_and(is_clock))
}

/// Returns the condition that the stored row has `value` in a column.
fn is_equal(column: &Column, value: &str) -> String {
    let cast = match (column.kind, column.is_array) {
        // `json` has no `=`.
        (TypeKind::Json, false) => "::jsonb",
        (TypeKind::Json, true) => "::jsonb[]",
        (TypeKind::Other, _) if !column.has_equality => "::text",
        _ => "",
    };
    let name = quote(&column.name);
    format!("t.{name}{cast} IS NOT DISTINCT FROM {value}{cast}")
}

/// Returns the condition that the stored row has the new row's entry in an index.
fn has_key(table: &Table, index: &Index, definition: &IndexDefinition) -> String {
    let new_row = index.inputs.iter().filter_map(|name| {
        let position = table.position(name)?;
        Some(format!("v.c{position} AS {}", quote(name)))
    });
    let mut new_row = Vec::from_iter(new_row).join(",");
    for name in &index.columns {
        if let Some(expression) = definition.generated.get(name) {
            new_row = format!(
                "*,{expression} AS {} FROM (SELECT {new_row}) x",
                quote(name)
            );
        }
    }
    let keys = definition.keys.iter().zip(1..).map(|(key, number)| {
        // A key's names refer to the stored row, except inside this query.
        let new = format!("(SELECT {key} FROM (SELECT {new_row}) x)");
        if index.is_temporal && number == definition.keys.len() {
            format!("({key})&&{new}")
        } else if index.matches_nulls {
            format!("(({key})={new} OR ({key}) IS NULL AND {new} IS NULL)")
        } else {
            format!("({key})={new}")
        }
    });
    let condition = definition.condition.iter().map(|sql| format!("({sql})"));
    Vec::from_iter(keys.chain(condition)).join(" AND ")
}
