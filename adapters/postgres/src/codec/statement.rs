//! Builds the statements that write a batch of rows, in order.
//!
//! A statement has one parameter per column, which is an array with the text of each row's value.
//! Neighbouring rows share a statement if that has the same result as writing them one by one.

use std::collections::HashSet;

use super::row::Row;
use super::table::{Column, Index, Table, TypeKind, quote, quote_all};

/// One SQL statement with its parameters.
#[derive(Debug)]
pub(crate) struct Statement<'a> {
    pub(crate) sql: String,
    pub(crate) parameters: Vec<Vec<Option<&'a str>>>,
    pub(crate) rows: usize,
    /// Whether the rows that the statement does not insert are duplicates.
    pub(crate) skips_duplicates: bool,
}

/// Returns the statements that insert `rows`, or update those that exist if there is a `key`.
pub(crate) fn statements<'a>(
    rows: &[&'a Row],
    table: &Table,
    key: &[String],
) -> Vec<Statement<'a>> {
    let key_positions = Vec::from_iter(key.iter().filter_map(|name| table.position(name)));
    // In the other columns, no value has the same effect as NULL.
    let absence_matters = Vec::from_iter(table.columns.iter().map(|column| {
        let is_indexed = |index: &Index| index.columns.contains(&column.name);
        !key.is_empty() || column.has_default || table.indexes.iter().any(is_indexed)
    }));
    let shape = |row: &'a Row| {
        row.positions()
            .filter(|position| absence_matters[*position])
    };
    let key_of = |row: &'a Row| Vec::from_iter(key_positions.iter().map(|at| row.value(*at)));
    let mut statements = Vec::new();
    let mut rest = rows;
    while let Some(first) = rest.first() {
        let mut keys = HashSet::new();
        // A statement cannot change a row twice.
        let neighbours = rest.iter().take_while(|row| {
            shape(row).eq(shape(first)) && (key.is_empty() || keys.insert(key_of(row)))
        });
        let (run, later) = rest.split_at(neighbours.count());
        statements.push(statement(run, table, key));
        rest = later;
    }
    statements
}

fn statement<'a>(rows: &[&'a Row], table: &Table, key: &[String]) -> Statement<'a> {
    let mut is_named = vec![false; table.columns.len()];
    for position in rows.iter().flat_map(|row| row.positions()) {
        is_named[position] = true;
    }
    let positions = (0..is_named.len()).filter(|position| is_named[*position]);
    let columns = Vec::from_iter(positions.clone().map(|position| &table.columns[position]));
    let values_of = |position| Vec::from_iter(rows.iter().map(|row| row.value(position)));
    let mut skips_duplicates = false;
    let sql = if key.is_empty() {
        let mut sql = format!(
            "{} SELECT {}",
            insert_into(table, &columns),
            values(&columns)
        );
        if let Some(target) = conflict_target(rows[0], table) {
            sql += &format!(" ON CONFLICT{target} DO NOTHING");
            skips_duplicates = true;
        }
        sql
    } else {
        upsert(table, &columns, key)
    };
    Statement {
        sql,
        parameters: positions.map(values_of).collect(),
        rows: rows.len(),
        skips_duplicates,
    }
}

fn insert_into(table: &Table, columns: &[&Column]) -> String {
    let names = quote_all(columns.iter().map(|column| &column.name), ",");
    let mut sql = format!("INSERT INTO {} AS t({names})", table.sql_name());
    if columns.iter().any(|column| column.is_serial) {
        sql += " OVERRIDING SYSTEM VALUE";
    }
    sql
}

/// Returns the select list that turns the parameters into rows.
fn values(columns: &[&Column]) -> String {
    let values = columns.iter().zip(1..).map(|(column, number)| {
        // The types without a time zone would ignore an offset. The transaction's zone is UTC.
        let cast = match (column.kind, column.is_array) {
            (TypeKind::Timestamp, false) => "timestamptz",
            (TypeKind::Timestamp, true) => "timestamptz[]",
            _ if column.type_name == "time without time zone" => "timetz AT TIME ZONE 'UTC'",
            _ => &column.type_name,
        };
        format!("unnest(${number})::{cast}")
    });
    Vec::from_iter(values).join(",")
}

/// Returns a target for `ON CONFLICT` that covers only indexes which `row` fills.
///
/// It may cover only some of those. The sink recognizes the other duplicates by their errors.
fn conflict_target(row: &Row, table: &Table) -> Option<String> {
    let indexes = &table.indexes;
    if table.has_rules || indexes.iter().any(|index| !index.is_immediate) {
        return None;
    }
    let filled = Vec::from_iter(indexes.iter().filter(|index| row.fills(index, table)));
    // To name an index, the user must be allowed to read its columns in the new row.
    let may_read = |name: &String| {
        !table.has_row_security
            && table
                .column(name)
                .is_some_and(|column| column.allows("SELECT"))
    };
    let named = filled
        .iter()
        .find(|index| index.can_be_named() && index.columns.iter().all(may_read));
    let fills_all = !filled.is_empty() && filled.len() == indexes.len();
    if fills_all && (filled.len() > 1 || named.is_none()) {
        return Some(String::new());
    }
    Some(format!("({})", quote_all(&named?.columns, ",")))
}

/// Updates the rows that exist, and inserts the others.
///
/// `ON CONFLICT` alone would first build a complete new row. That fails if the message omits a
/// required column, and uses up a number of each sequence. Here it only covers concurrent writers.
/// If two rows spell one key differently, it fails the statement, and the sink splits the batch.
fn upsert(table: &Table, columns: &[&Column], key: &[String]) -> String {
    let mut aliases = Vec::new();
    let mut matches = Vec::new();
    let mut updates = Vec::new();
    let mut late_updates = Vec::new();
    for (number, column) in columns.iter().enumerate() {
        let name = quote(&column.name);
        let is_key = key.contains(&column.name);
        aliases.push(format!("c{number}"));
        if is_key {
            matches.push(format!("t.{name}=v.c{number}"));
        }
        // A message with only the key still runs the table's update triggers, if the server
        // allows assigning to the key.
        let is_assignable = !column.is_serial && column.allows("UPDATE");
        if !is_key || (columns.len() == key.len() && is_assignable) {
            updates.push(format!("{name}=v.c{number}"));
            late_updates.push(format!("{name}=excluded.{name}"));
        }
    }
    let target = table.sql_name();
    let matches = matches.join(" AND ");
    let (existing, action) = if updates.is_empty() {
        let select = format!("SELECT v.n FROM {target} t,v WHERE {matches}");
        (select, "NOTHING".to_owned())
    } else {
        let updates = updates.join(",");
        let update =
            format!("UPDATE {target} t SET {updates} FROM v WHERE {matches} RETURNING v.n");
        (update, format!("UPDATE SET {}", late_updates.join(",")))
    };
    format!(
        "WITH v(n,{aliases}) AS (SELECT generate_subscripts($1,1),{values}),\
         u AS ({existing}) \
         {insert} SELECT {aliases} FROM v WHERE n NOT IN (TABLE u) \
         ON CONFLICT({key}) DO {action}",
        aliases = aliases.join(","),
        values = values(columns),
        insert = insert_into(table, columns),
        key = quote_all(key, ","),
    )
}
