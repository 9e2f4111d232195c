//! Builds the statements that write a batch of rows, in order.
//!
//! A statement has one parameter per column, which is an array with the text of each row's value.
//! Neighbouring rows share a statement if that has the same result as writing them one by one.

use std::iter::zip;

use super::merge::MergedRows;
use super::row::Row;
use super::table::{Column, Index, Table, TypeKind, quote, quote_all};

/// One SQL statement with its parameters.
#[derive(Debug)]
pub(crate) struct Statement<'a> {
    pub(crate) sql: String,
    pub(crate) parameters: Vec<Vec<Option<&'a str>>>,
    /// The positions in the table of the columns that the statement writes.
    pub(crate) positions: Vec<usize>,
    /// The number of messages that it writes.
    pub(crate) rows: usize,
    /// Whether the statement skips the rows whose key exists.
    pub(crate) skips_duplicates: bool,
    /// Whether the statement has a copy of a column's default, or has merged rows. A migration could
    /// make either wrong without an error.
    pub(crate) trusts_catalogue: bool,
}

/// How the rows of one statement use a column.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    is_named: bool,
    is_absent: bool,
    is_null: bool,
}

impl Usage {
    fn with(self, row: &Row, position: usize) -> Self {
        let is_named = row.names(position);
        Self {
            is_named: self.is_named || is_named,
            is_absent: self.is_absent || !is_named,
            is_null: self.is_null || is_named && row.value(position).is_none(),
        }
    }
}

/// Whether rows with and without a column can share a statement. Those without it pass NULL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Absence {
    /// They can, because no value has the same effect as NULL.
    IsNull,
    /// The statement replaces NULL with the default or the stored value, so no row may mean NULL.
    IsReplaced,
    /// They cannot.
    Separates,
}

impl Absence {
    fn of(column: &Column, table: &Table, is_upsert: bool) -> Self {
        let is_indexed = |index: &Index| index.inputs.contains(&column.name);
        let can_copy_default = column.default.is_some() && !column.is_serial;
        let separates = if is_upsert {
            column.has_trigger || !column.allows("SELECT")
        } else {
            // The filled indexes decide what is a duplicate.
            table.indexes.iter().any(is_indexed)
        };
        if separates || column.has_default && !can_copy_default {
            Self::Separates
        } else if is_upsert || column.has_default {
            Self::IsReplaced
        } else {
            Self::IsNull
        }
    }

    const fn allows(self, usage: Usage) -> bool {
        match self {
            Self::IsNull => true,
            Self::IsReplaced => !(usage.is_absent && usage.is_null),
            Self::Separates => !(usage.is_absent && usage.is_named),
        }
    }
}

/// A column that a statement names.
struct Target<'a> {
    column: &'a Column,
    /// Whether NULL stands for a row without the column, and must be replaced.
    is_optional: bool,
}

impl Target<'_> {
    /// Returns the default that the statement has to repeat.
    fn default(&self) -> Option<&str> {
        if self.is_optional {
            self.column.default.as_deref()
        } else {
            None
        }
    }
}

/// Returns the statements that insert `rows`, or update those that exist if there is a `key`.
pub(crate) fn statements<'a>(
    rows: &[&'a Row],
    table: &Table,
    key: &[String],
) -> Vec<Statement<'a>> {
    let key = Vec::from_iter(key.iter().map(|name| table.column_name(name)));
    let key_positions = Vec::from_iter(key.iter().filter_map(|name| table.position(name)));
    let absence = |column| Absence::of(column, table, !key.is_empty());
    let absences = Vec::from_iter(table.columns.iter().map(absence));
    let mut statements = Vec::new();
    let mut rest = rows;
    while !rest.is_empty() {
        let mut merged = (!key.is_empty()).then(|| MergedRows::new(table, &key_positions));
        let mut usages = vec![Usage::default(); absences.len()];
        let mut next = usages.clone();
        let mut count = 0;
        for row in rest {
            for (position, usage) in usages.iter().enumerate() {
                next[position] = usage.with(row, position);
            }
            let fits = zip(&absences, &next).all(|(absence, usage)| absence.allows(*usage));
            if !fits || merged.as_mut().is_some_and(|merged| !merged.add(row)) {
                break;
            }
            std::mem::swap(&mut usages, &mut next);
            count += 1;
        }
        let (run, later) = rest.split_at(count);
        let positions = (0..usages.len()).filter(|position| usages[*position].is_named);
        let targets = Vec::from_iter(positions.clone().map(|position| Target {
            column: &table.columns[position],
            is_optional: usages[position].is_absent && absences[position] == Absence::IsReplaced,
        }));
        let values_of = |position| match &merged {
            Some(merged) => merged.values(position),
            None => Vec::from_iter(run.iter().map(|row| row.value(position))),
        };
        let (sql, skips_duplicates) = if key.is_empty() {
            insert(table, &targets, run[0])
        } else {
            (upsert(table, &targets, &key), false)
        };
        statements.push(Statement {
            sql,
            parameters: positions.clone().map(values_of).collect(),
            positions: positions.collect(),
            rows: run.len(),
            skips_duplicates,
            trusts_catalogue: targets.iter().any(|target| target.default().is_some())
                || merged
                    .as_ref()
                    .is_some_and(|merged| merged.rows() < run.len()),
        });
        statements.extend(merged.and_then(cast_overwritten));
        rest = later;
    }
    statements
}

/// Returns the statement that fails if a value that was merged away does not fit its column.
fn cast_overwritten<'a>(merged: MergedRows<'a, '_>) -> Option<Statement<'a>> {
    let mut casts = Vec::new();
    let mut parameters = Vec::new();
    for (column, values) in merged.into_overwritten() {
        parameters.push(values);
        let values = unnest(column, parameters.len());
        let type_name = &column.stored_type;
        casts.push(format!(
            "(SELECT count(c::{type_name}) FROM (SELECT {values}) v(c))"
        ));
    }
    (!casts.is_empty()).then(|| Statement {
        sql: format!("SELECT {}", casts.join(",")),
        parameters,
        positions: Vec::new(),
        rows: 0,
        skips_duplicates: false,
        trusts_catalogue: false,
    })
}

/// Inserts rows that fill the same indexes as `first`. Also returns whether it skips duplicates.
fn insert(table: &Table, targets: &[Target<'_>], first: &Row) -> (String, bool) {
    let mut sql = if targets.iter().any(|target| target.is_optional) {
        format!(
            "{} SELECT {} FROM (SELECT {}) v({})",
            insert_into(table, targets),
            new_values(targets),
            values(targets),
            aliases(targets),
        )
    } else {
        format!("{} SELECT {}", insert_into(table, targets), values(targets))
    };
    let conflict = conflict_target(first, table);
    if let Some(conflict) = &conflict {
        sql += &format!(" ON CONFLICT{conflict} DO NOTHING");
    }
    (sql, conflict.is_some())
}

fn aliases(targets: &[Target<'_>]) -> String {
    Vec::from_iter((0..targets.len()).map(|number| format!("c{number}"))).join(",")
}

/// Returns the select list that turns the [`aliases`] into the values of a new row.
fn new_values(targets: &[Target<'_>]) -> String {
    let values = targets.iter().enumerate().map(|(number, target)| {
        let type_name = &target.column.type_name;
        match target.default() {
            Some(default) => format!("coalesce(c{number},({default})::{type_name})"),
            None => format!("c{number}"),
        }
    });
    Vec::from_iter(values).join(",")
}

fn insert_into(table: &Table, targets: &[Target<'_>]) -> String {
    let names = quote_all(targets.iter().map(|target| &target.column.name), ",");
    let mut sql = format!("INSERT INTO {} AS t({names})", table.sql_name());
    if targets.iter().any(|target| target.column.is_serial) {
        sql += " OVERRIDING SYSTEM VALUE";
    }
    sql
}

/// Returns the select list that turns the parameters into rows.
fn values(targets: &[Target<'_>]) -> String {
    let values = zip(targets, 1..).map(|(target, number)| unnest(target.column, number));
    Vec::from_iter(values).join(",")
}

/// Returns the expression that turns the parameter `number` into the values of a column.
pub(super) fn unnest(column: &Column, number: usize) -> String {
    // The types without a time zone would ignore an offset. The transaction's zone is UTC.
    let cast = match (column.kind, column.is_array) {
        (TypeKind::Timestamp, false) => "timestamptz",
        (TypeKind::Timestamp, true) => "timestamptz[]",
        _ if column.type_name == "time without time zone" => "timetz AT TIME ZONE 'UTC'",
        _ => &column.type_name,
    };
    format!("unnest(${number})::{cast}")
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
/// So does a concurrent writer if a column is optional, because the new row no longer shows which
/// of its values the message had.
///
/// A trigger can suppress an update, as `suppress_redundant_updates_trigger` does, so a row that
/// was not updated may exist. Locking it shows that, and overlooks the rows that this statement has
/// changed, that were just deleted, or that row-level security protects.
fn upsert(table: &Table, targets: &[Target<'_>], key: &[String]) -> String {
    let mut matches = Vec::new();
    let mut updates = Vec::new();
    let mut late_updates = Vec::new();
    for (number, target) in targets.iter().enumerate() {
        let column = target.column;
        let name = quote(&column.name);
        let is_key = key.contains(&column.name);
        if is_key {
            matches.push(format!("t.{name}=v.c{number}"));
        }
        // A message with only the key still runs the table's update triggers, if the server
        // allows assigning to the key.
        let is_assignable = !column.is_serial && column.allows("UPDATE");
        if target.is_optional {
            updates.push(format!("{name}=coalesce(v.c{number},t.{name})"));
        } else if !is_key || (targets.len() == key.len() && is_assignable) {
            updates.push(format!("{name}=v.c{number}"));
            late_updates.push(format!("{name}=excluded.{name}"));
        }
    }
    let target = table.sql_name();
    let matches = matches.join(" AND ");
    let (existing, is_new, action) = if updates.is_empty() {
        let select = format!("SELECT v.n FROM {target} t,v WHERE {matches}");
        (select, "true".to_owned(), "NOTHING".to_owned())
    } else {
        let updates = updates.join(",");
        let update =
            format!("UPDATE {target} t SET {updates} FROM v WHERE {matches} RETURNING v.n");
        let is_new =
            format!("NOT EXISTS(SELECT FROM {target} t WHERE {matches} FOR NO KEY UPDATE)");
        (
            update,
            is_new,
            format!("UPDATE SET {}", late_updates.join(",")),
        )
    };
    let mut sql = format!(
        "WITH v(n,{aliases}) AS (SELECT generate_subscripts($1,1),{values}),\
         u AS ({existing}) \
         {insert} SELECT {new_values} FROM v WHERE CASE WHEN n NOT IN (TABLE u) THEN {is_new} END",
        aliases = aliases(targets),
        values = values(targets),
        insert = insert_into(table, targets),
        new_values = new_values(targets),
    );
    if !targets.iter().any(|target| target.is_optional) {
        sql += &format!(" ON CONFLICT({}) DO {action}", quote_all(key, ","));
    }
    sql
}
