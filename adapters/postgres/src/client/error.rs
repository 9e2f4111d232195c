//! Sorts errors into the failure classes of `docs/guides/delivery.md`.

use std::error::Error as _;

use tokio_postgres::error::{DbError, SqlState};
use weida_engine::remedy;
use weida_net::{Disconnect, DisconnectKind};

/// The most characters of a server's message that are quoted. It may repeat a long value.
const MAX_MESSAGE_CHARS: usize = 300;

pub(crate) const LOST: Disconnect = Disconnect::new(
    DisconnectKind::Lost,
    "the connection to the server was lost",
);
pub(crate) const READ_ONLY: Disconnect =
    Disconnect::new(DisconnectKind::Refused, "the server is read-only").with_remedy(
        "Add the primary server to `url`, or turn off `default_transaction_read_only`.",
    );
pub(crate) const SILENT: Disconnect =
    Disconnect::new(DisconnectKind::Stalled, "the server stopped answering");

/// The reason why a request has failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The server has refused it, and the connection is still usable.
    Refused(Box<ServerError>),
    /// The connection must be replaced.
    Disconnected(Disconnect),
}

/// An error response.
#[derive(Debug)]
pub(crate) struct ServerError {
    pub(crate) class: ErrorClass,
    /// The server's words and the SQLSTATE.
    pub(crate) text: String,
    /// What an operator can do about it.
    pub(crate) remedy: Option<&'static str>,
    /// Whether `text` may quote a value of the row.
    pub(crate) is_about_value: bool,
    pub(crate) violation: Option<UniqueViolation>,
}

/// The unique index that a row has violated.
#[derive(Debug)]
pub(crate) struct UniqueViolation {
    pub(crate) schema: String,
    pub(crate) table: String,
    pub(crate) index: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// A value does not fit its type.
    BadValue,
    /// No row can be written now.
    Outage,
    /// A row breaks a constraint or a limit. Later rows show whether all would.
    Constraint,
    /// A row or the table may be at fault.
    Uncertain,
}

impl ErrorClass {
    fn of(code: &SqlState) -> Self {
        match *code {
            // This one is in class 22, but no row is at fault.
            SqlState::SEQUENCE_GENERATOR_LIMIT_EXCEEDED => Self::Uncertain,
            // PostgreSQL (12 to 18) gives the first code to every row once an `integer` key has used
            // up its numbers, and the second to a single value that is too long for an index.
            SqlState::NUMERIC_VALUE_OUT_OF_RANGE | SqlState::PROGRAM_LIMIT_EXCEEDED => {
                Self::Constraint
            }
            SqlState::UNDEFINED_TABLE
            | SqlState::INVALID_SCHEMA_NAME
            | SqlState::LOCK_NOT_AVAILABLE
            | SqlState::T_R_DEADLOCK_DETECTED
            | SqlState::T_R_SERIALIZATION_FAILURE
            | SqlState::IDLE_IN_TRANSACTION_SESSION_TIMEOUT
            | SqlState::DISK_FULL => Self::Outage,
            _ if code.code().starts_with("22") => Self::BadValue,
            _ if code.code().starts_with("23") => Self::Constraint,
            _ => Self::Uncertain,
        }
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        let text = describe(&error);
        let Some(response) = error.as_db_error() else {
            return Self::Disconnected(LOST.with_detail(text));
        };
        if *response.code() == SqlState::READ_ONLY_SQL_TRANSACTION {
            // After a failover, the same name or the next URL leads to the new primary.
            return Self::Disconnected(READ_ONLY.with_detail(text));
        }
        let class = ErrorClass::of(response.code());
        if !ends_session(response) {
            let violation = unique_violation(response);
            return Self::Refused(Box::new(ServerError {
                class,
                text,
                remedy: remedy(response.code()),
                is_about_value: response.code().code().starts_with("22"),
                violation,
            }));
        }
        let kind = match class {
            ErrorClass::Outage => DisconnectKind::Refused,
            ErrorClass::BadValue | ErrorClass::Constraint | ErrorClass::Uncertain => {
                DisconnectKind::Lost
            }
        };
        let disconnect = Disconnect::new(kind, "the server closed the connection");
        Self::Disconnected(
            disconnect
                .with_detail(text)
                .or_remedy(remedy(response.code())),
        )
    }
}

impl From<Failure> for Disconnect {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Disconnected(disconnect) => disconnect,
            Failure::Refused(error) => {
                Self::new(DisconnectKind::Refused, "the server refused a query")
                    .with_detail(error.text)
                    .or_remedy(error.remedy)
            }
        }
    }
}

/// Returns what an operator can do about an error of a login or a write.
pub(super) fn remedy(code: &SqlState) -> Option<&'static str> {
    Some(match *code {
        SqlState::INVALID_PASSWORD => remedy::CORRECT_LOGIN,
        SqlState::INVALID_AUTHORIZATION_SPECIFICATION => {
            "Check `username`, and what the server's `pg_hba.conf` demands for this address: a \
             rule, TLS (`sslmode`) or a client certificate."
        }
        SqlState::INVALID_CATALOG_NAME => "Create the database, or correct its name in `url`.",
        SqlState::TOO_MANY_CONNECTIONS => remedy::RAISE_CONNECTION_LIMIT,
        SqlState::INSUFFICIENT_PRIVILEGE => {
            "Give the user the permission, or a policy if the table has row-level security. \
             `weida-gateway check --connect` prints a missing GRANT."
        }
        SqlState::UNDEFINED_TABLE | SqlState::INVALID_SCHEMA_NAME => {
            "Create the table, or correct `to.table`."
        }
        SqlState::LOCK_NOT_AVAILABLE => {
            "Find the blocker with `SELECT pid, pg_blocking_pids(pid) FROM pg_stat_activity`."
        }
        SqlState::DISK_FULL | SqlState::OUT_OF_MEMORY => "Free disk space or memory at the server.",
        SqlState::QUERY_CANCELED => {
            "Speed up the table's triggers, or raise the user's `statement_timeout`."
        }
        SqlState::SEQUENCE_GENERATOR_LIMIT_EXCEEDED => {
            "Change the sequence and its column to `bigint`."
        }
        SqlState::NUMERIC_VALUE_OUT_OF_RANGE => {
            "Give the column a wider type, such as `bigint` for a key that has used up its \
             numbers, or convert the value in `to.columns`."
        }
        SqlState::PROGRAM_LIMIT_EXCEEDED => {
            "If a value is too long for an index, index its `md5()`, or shorten it in `to.columns`."
        }
        SqlState::FOREIGN_KEY_VIOLATION => {
            "Add the row that the message refers to, or exclude such messages with `when`."
        }
        // A row without a partition has this code too.
        SqlState::CHECK_VIOLATION => {
            "Change the check or add the missing partition, or exclude such messages with `when`."
        }
        _ if code.code().starts_with("22") => {
            "Change the column's type, or convert the value in `to.columns`."
        }
        _ if code.code().starts_with("23") => {
            "Change the table or `to.columns`, or exclude such messages with `when`."
        }
        _ => return None,
    })
}

fn ends_session(response: &DbError) -> bool {
    // PgBouncer sends only the field that a server would translate.
    let untranslated = response
        .parsed_severity()
        .map(|severity| severity.to_string());
    untranslated
        .as_deref()
        .unwrap_or_else(|| response.severity())
        != "ERROR"
}

fn unique_violation(response: &DbError) -> Option<UniqueViolation> {
    // PostgreSQL 18 reports a key `WITHOUT OVERLAPS` as an exclusion constraint.
    if ![SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION].contains(response.code()) {
        return None;
    }
    Some(UniqueViolation {
        schema: response.schema()?.to_owned(),
        table: response.table()?.to_owned(),
        index: response.constraint()?.to_owned(),
    })
}

/// Describes an error on one line. The server's detail is left out, because it repeats the row.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    let Some(response) = error.as_db_error() else {
        return error.source().unwrap_or(error).to_string();
    };
    let message = String::from_iter(response.message().chars().take(MAX_MESSAGE_CHARS));
    let message = message.replace(char::is_control, " ");
    format!("{message} (SQLSTATE {})", response.code().code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bad_value_is_the_fault_of_its_row() {
        for (codes, expected) in [
            ("22001 22008 22P02", ErrorClass::BadValue),
            ("42P01 55P03 40P01 53100", ErrorClass::Outage),
            ("23502 23505 23514 22003 54000", ErrorClass::Constraint),
            ("2200H 42501 42703 P0001", ErrorClass::Uncertain),
        ] {
            for code in codes.split(' ') {
                assert_eq!(
                    ErrorClass::of(&SqlState::from_code(code)),
                    expected,
                    "{code}"
                );
            }
        }
    }
}
