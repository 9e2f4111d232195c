//! Merges the rows of one statement that have the same key, because it cannot change a row twice.
//!
//! The result must be that of writing them one by one, also if one of them would fail. So a value is
//! overwritten here only if a cast shows whether its column would have taken it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::row::Row;
use super::table::{Column, Table};

type Value<'a> = Option<&'a str>;

/// The rows of one statement, with at most one for each key, in the order of their first messages.
pub(super) struct MergedRows<'a, 't> {
    table: &'t Table,
    key_positions: &'t [usize],
    may_merge: bool,
    /// The number of each key's row.
    numbers: HashMap<Vec<Value<'a>>, usize>,
    /// For each row and then for each column, the last message that names it, or else the first.
    sources: Vec<&'a Row>,
    /// For each column, the values that later ones have replaced.
    overwritten: Vec<Vec<Value<'a>>>,
}

impl<'a, 't> MergedRows<'a, 't> {
    pub(super) fn new(table: &'t Table, key_positions: &'t [usize]) -> Self {
        // A generated column or a further unique index could refuse a row between two updates.
        let may_merge = table.hides_overwrites
            && table.indexes.len() == 1
            && !table.columns.iter().any(|column| column.is_generated);
        Self {
            table,
            key_positions,
            may_merge,
            numbers: HashMap::new(),
            sources: Vec::new(),
            overwritten: vec![Vec::new(); table.columns.len()],
        }
    }

    /// Adds a row. Returns `false` if it needs a later statement.
    pub(super) fn add(&mut self, row: &'a Row) -> bool {
        let columns = &self.table.columns;
        let key = Vec::from_iter(self.key_positions.iter().map(|at| row.value(*at)));
        let next_number = self.numbers.len();
        let number = match self.numbers.entry(key) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                entry.insert(next_number);
                self.sources.extend(std::iter::repeat_n(row, columns.len()));
                return true;
            }
        };
        let sources = &mut self.sources[number * columns.len()..][..columns.len()];
        let may_replace = |at: usize| may_replace(&columns[at], at, sources[at], row);
        if !self.may_merge || !row.positions().all(may_replace) {
            return false;
        }
        for at in row.positions() {
            let old = sources[at].value(at);
            if old.is_some() && old != row.value(at) {
                self.overwritten[at].push(old);
            }
            sources[at] = row;
        }
        true
    }

    pub(super) fn rows(&self) -> usize {
        self.numbers.len()
    }

    /// Returns each row's value for a column.
    pub(super) fn values(&self, position: usize) -> Vec<Value<'a>> {
        let rows = self.sources.chunks(self.table.columns.len());
        rows.map(|sources| sources[position].value(position))
            .collect()
    }

    /// Returns the columns that have overwritten values, with those. The server must cast them.
    pub(super) fn into_overwritten(self) -> Vec<(&'t Column, Vec<Value<'a>>)> {
        let all = self.table.columns.iter().zip(self.overwritten);
        all.filter(|(_, values)| !values.is_empty()).collect()
    }
}

/// Returns whether `new` may replace what `old` has for a column, without hiding a failure of `old`.
fn may_replace(column: &Column, position: usize, old: &Row, new: &Row) -> bool {
    let takes_null = !column.is_required && column.safe_bytes != Some(0);
    if !old.names(position) {
        // As a new row, `old` would have got the default or NULL.
        return takes_null || column.has_default && !column.is_serial;
    }
    match old.value(position) {
        value if value == new.value(position) => true,
        Some(value) => column
            .safe_bytes
            .is_none_or(|limit| limit > 0 && value.len() <= limit),
        None => takes_null,
    }
}
