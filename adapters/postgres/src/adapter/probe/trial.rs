//! Asks the server whether it would take a route's rows, without writing one.
//!
//! `EXPLAIN` runs no trigger and uses no number of a sequence. It fails for what the catalogue does
//! not show plainly, such as a view that cannot be written, or a rule beside `to.key`.

use weida_engine::adapter::ComponentError;

use crate::client::connection::{ANSWER_TIMEOUT, Connection};
use crate::client::error::{ErrorClass, Failure};
use crate::codec::row::Row;
use crate::codec::statement::statements;
use crate::codec::table::{Column, Table, quote};
use crate::config::SinkConfig;

/// Tries a route that fills the columns at the positions `filled`.
pub(super) async fn run(
    connection: &Connection,
    table: &Table,
    config: &SinkConfig,
    filled: &[usize],
) -> Result<(), ComponentError> {
    let name = table.sql_name();
    if filled.is_empty() {
        let error = ComponentError::new(format!("no field can fill a column of {name}"));
        return Err(error.with_help("add a column, or set `to.columns`"));
    }
    let mut result = explain(connection, table, config, filled).await;
    // Messages need not have the fields of the columns that a view computes.
    if table.is_view && config.columns.is_empty() {
        for position in filled.chunks(1) {
            if matches!(result, Err(Failure::Refused(_))) {
                result = explain(connection, table, config, position).await;
            }
        }
    }
    let result = match result {
        Ok(()) => used_up_column(connection, table, filled).await,
        Err(failure) => Err(failure),
    };
    match result {
        Ok(None) => Ok(()),
        Ok(Some(column)) => {
            let column = quote(&column.name);
            let message = format!("the column {column} of {name} has used up its numbers");
            Err(ComponentError::new(message)
                .with_help("change the column and its sequence to `bigint`"))
        }
        Err(Failure::Refused(error)) => {
            let message = format!("cannot write to {name}: {}", error.text);
            let help = match error.class {
                ErrorClass::Outage => "try again when the table is available",
                ErrorClass::BadValue | ErrorClass::Constraint | ErrorClass::Uncertain => {
                    "change the table, or `to.table`, `to.columns` or `to.key`"
                }
            };
            Err(ComponentError::new(message).with_help(error.remedy.unwrap_or(help)))
        }
        Err(Failure::Disconnected(disconnect)) => Err(disconnect.into()),
    }
}

async fn explain(
    connection: &Connection,
    table: &Table,
    config: &SinkConfig,
    positions: &[usize],
) -> Result<(), Failure> {
    let row = Row::of_nulls(positions);
    let mut statements = statements(&[&row], table, &config.key);
    for statement in &mut statements {
        statement.sql.insert_str(0, "EXPLAIN ");
    }
    let result = connection.begin(&statements, ANSWER_TIMEOUT).await;
    roll_back(connection, result).await.map(drop)
}

/// Returns a column that the route leaves to a sequence which has no further number for it.
async fn used_up_column<'a>(
    connection: &Connection,
    table: &'a Table,
    filled: &[usize],
) -> Result<Option<&'a Column>, Failure> {
    for (position, column) in table.columns.iter().enumerate() {
        let default = column.default.as_deref().unwrap_or_default();
        if let Some(sequence) = column.sequence
            && default.starts_with("nextval(")
            && !filled.contains(&position)
        {
            let max = match column.type_name.as_str() {
                "smallint" => i16::MAX.into(),
                "integer" => i32::MAX.into(),
                _ => i64::MAX,
            };
            connection.begin(&[], ANSWER_TIMEOUT).await?;
            let result = connection.is_used_up(sequence, max).await;
            if roll_back(connection, result).await? {
                return Ok(Some(column));
            }
        }
    }
    Ok(None)
}

async fn roll_back<T>(connection: &Connection, result: Result<T, Failure>) -> Result<T, Failure> {
    if !matches!(result, Err(Failure::Disconnected(_))) {
        connection.roll_back(ANSWER_TIMEOUT).await?;
    }
    result
}
