//! Runs the transaction of a batch, and compares the rows that a unique index has skipped with the
//! stored ones.
//!
//! The server reports only how many rows a statement has skipped. A row that was inserted can
//! differ from its message too, because of a trigger. So a difference counts only if its statement
//! has inserted nothing. Otherwise the batch is rolled back, to be written in parts.

use std::iter::zip;
use std::time::Duration;

use weida_engine::Reason;

use crate::client::connection::Connection;
use crate::client::error::{ErrorClass, Failure};
use crate::codec::comparison::{Comparison, can_search};
use crate::codec::row::Row;
use crate::codec::statement::Statement;
use crate::codec::table::{Index, Table};
use crate::remedy::KEEP_DIFFERING_ROWS;

/// The rows of a batch that a unique index has skipped.
#[derive(Debug, Default)]
pub(super) struct Skipped {
    /// The number of all of them.
    pub(super) rows: u64,
    /// Those that are not known to be duplicates, by their position in the batch, in order.
    pub(super) differing: Vec<(usize, Reason)>,
}

/// One batch on its way to a table.
pub(super) struct Transaction<'a> {
    pub(super) connection: &'a Connection,
    pub(super) table: &'a Table,
    pub(super) rows: &'a [&'a Row],
    /// See [`weida_engine::Route::arrival_columns`].
    pub(super) arrival_columns: &'a [String],
    /// The time for each answer.
    pub(super) limit: Duration,
}

impl Transaction<'_> {
    /// Runs the `statements` of the rows. Returns `None` if they must be written in smaller
    /// batches, which never happens to a single row.
    ///
    /// # Cancel safety
    /// The connection must not be used after this future was dropped.
    pub(super) async fn write(
        &self,
        statements: &[Statement<'_>],
    ) -> Result<Option<Skipped>, Failure> {
        let result = self.insert_and_compare(statements).await;
        match &result {
            Ok(Some(_)) => self.connection.commit(self.limit).await?,
            Ok(None) | Err(Failure::Refused(_)) => self.connection.roll_back(self.limit).await?,
            Err(Failure::Disconnected(_)) => {}
        }
        result
    }

    /// Compares the only row, which has failed because it violates `index`.
    pub(super) async fn compare_refused(&self, index: &Index) -> Result<Skipped, Failure> {
        let result = match self.connection.begin(&[], self.limit).await {
            Ok(_) => self.compare_alone(&[index]).await,
            Err(failure) => Err(failure),
        };
        if !matches!(result, Err(Failure::Disconnected(_))) {
            self.connection.roll_back(self.limit).await?;
        }
        result
    }

    async fn insert_and_compare(
        &self,
        statements: &[Statement<'_>],
    ) -> Result<Option<Skipped>, Failure> {
        let counts = self.connection.begin(statements, self.limit).await?;
        let mut skipped = Skipped::default();
        let mut end = 0;
        for (statement, count) in zip(statements, counts) {
            let start = end;
            end += statement.rows;
            if count == 0 {
                continue;
            }
            // The rows of one statement fill the same indexes.
            let rows = &self.rows[start..end];
            let indexes = self.table.indexes.iter();
            let indexes = Vec::from_iter(indexes.filter(|index| rows[0].fills(index, self.table)));
            if self.rows.len() == 1 {
                return self.compare_alone(&indexes).await.map(Some);
            }
            let positions = match self.compare(rows, &indexes).await {
                Ok(positions) if positions.is_empty() || count == rows.len() as u64 => positions,
                Err(failure) if !may_concern_a_row(&failure) => return Err(failure),
                Ok(_) | Err(_) => return Ok(None),
            };
            skipped.rows += count;
            let differing = positions.into_iter().map(|at| (start + at, self.differs()));
            skipped.differing.extend(differing);
        }
        skipped.differing.sort_by_key(|(position, _)| *position);
        Ok(Some(skipped))
    }

    /// Compares the only row, which was skipped. The transaction has nothing to commit, so it does
    /// not matter if an error aborts it.
    async fn compare_alone(&self, indexes: &[&Index]) -> Result<Skipped, Failure> {
        let reason = match self.compare(self.rows, indexes).await {
            Ok(positions) => positions.first().map(|_| self.differs()),
            Err(Failure::Refused(error)) if error.class != ErrorClass::Outage => {
                Some(Reason::from(format!(
                    "{} has a row with the same key, and comparing the two failed: {}",
                    self.table.sql_name(),
                    error.text
                )))
            }
            Err(failure) => return Err(failure),
        };
        Ok(Skipped {
            rows: 1,
            differing: Vec::from_iter(reason.map(|reason| (0, reason))),
        })
    }

    /// Returns the positions of the `rows` that differ from the stored row with their key.
    async fn compare(&self, rows: &[&Row], indexes: &[&Index]) -> Result<Vec<usize>, Failure> {
        let mut definitions = Vec::new();
        for &index in indexes {
            if can_search(index, self.table)
                && let Some(definition) = self.connection.definition(index).await?
            {
                definitions.push((index, definition));
            }
        }
        match Comparison::new(rows, self.table, &definitions, self.arrival_columns) {
            Some(comparison) => self.connection.compare(&comparison, self.limit).await,
            None => Ok(Vec::new()),
        }
    }

    fn differs(&self) -> Reason {
        let table = self.table.sql_name();
        Reason::from(format!(
            "{table} has a row with the same key, but other values"
        ))
        .with_remedy(KEEP_DIFFERING_ROWS)
    }
}

fn may_concern_a_row(failure: &Failure) -> bool {
    matches!(failure, Failure::Refused(error) if error.class != ErrorClass::Outage)
}
