//! `check --connect`: compares each route with the catalogue, and suggests the SQL that is missing.

mod trial;

use weida_engine::adapter::status::NOT_CONNECTED;
use weida_engine::adapter::{ComponentError, ProbeResult, RouteEndSpec};
use weida_engine::config::BrokerConfig;

use crate::client::connect::Server;
use crate::client::connection::Connection;
use crate::client::error::Failure;
use crate::codec::table::{Column, Mismatch, Table, quote, quote_all};
use crate::config::SinkConfig;
use crate::remedy;

/// The functions whose time does not advance within a statement, as PostgreSQL (12 to 18) prints them.
const BATCH_CLOCKS: [&str; 5] = [
    "now()",
    "CURRENT_TIMESTAMP",
    "LOCALTIMESTAMP",
    "transaction_timestamp()",
    "statement_timestamp()",
];

pub(super) async fn probe(
    broker: &BrokerConfig,
    sinks: &[RouteEndSpec<SinkConfig>],
) -> Vec<ProbeResult> {
    let of_server = |result| ProbeResult {
        route: None,
        result,
    };
    let (connection, summary) = match connect(broker).await {
        Ok(connected) => connected,
        Err(error) => return vec![of_server(Err(error))],
    };
    let mut results = vec![of_server(Ok(summary))];
    for sink in sinks {
        let found = probe_table(&connection, &sink.config).await;
        results.extend(found.into_iter().map(|result| ProbeResult {
            route: Some(sink.spec.route.name.clone()),
            result,
        }));
    }
    results
}

/// Connects to the first address that accepts writes, and describes it.
async fn connect(broker: &BrokerConfig) -> Result<(Connection, String), ComponentError> {
    let server = Server::new(broker)?;
    let mut failure = ComponentError::new(NOT_CONNECTED);
    for url in server.urls() {
        match server.connect(&url).await {
            Ok(connection) => {
                let version = connection.version.as_deref().unwrap_or("server");
                let summary = format!("PostgreSQL {version} at {url}");
                return Ok((connection, summary));
            }
            Err(error) => {
                failure = error
                    .diagnose(&url, server.expected_server())
                    .await
                    .probe_error(&url)
            }
        }
    }
    Err(failure)
}

/// Returns the problems of a route's table, or else a summary.
async fn probe_table(
    connection: &Connection,
    config: &SinkConfig,
) -> Vec<Result<String, ComponentError>> {
    let name = quote_all(config.table_path(), ".");
    let explain = |mismatch: Mismatch| {
        let error = ComponentError::new(format!("the table {name} {mismatch}"));
        error.with_help(remedy::for_mismatch(&mismatch, &name, config))
    };
    let table = match connection.table(&name).await {
        Ok(Some(table)) => table,
        Ok(None) => return vec![Err(explain(Mismatch::NoTable))],
        Err(Failure::Disconnected(disconnect)) => return vec![Err(disconnect.into())],
        Err(Failure::Refused(error)) => {
            let message = format!("the table {name} cannot be used: {}", error.text);
            let help = "give the user access with `GRANT USAGE ON SCHEMA`";
            return vec![Err(ComponentError::new(message).with_help(help))];
        }
    };
    let mut problems = Vec::from_iter(table.check(config).err().map(explain));
    let config = &with_column_names(config, &table);
    problems.extend(missing_permissions(&table, config));
    problems.extend(missing_values(&table, config));
    if table.lacks_partitions {
        let name = table.sql_name();
        let error = ComponentError::new(format!("the table {name} has no partition"));
        problems
            .push(error.with_help(format!("add one with `CREATE TABLE … PARTITION OF {name}`")));
    }
    if problems.is_empty() {
        let is_filled = |at: &usize| {
            let column = &table.columns[*at];
            may_fill(column, config) && column.allows("INSERT")
        };
        let filled = Vec::from_iter((0..table.columns.len()).filter(is_filled));
        problems.extend(trial::run(connection, &table, config, &filled).await.err());
    }
    if problems.is_empty() {
        let notes = std::iter::once(summary(&table, config));
        return notes.chain(shared_times(&table, config)).map(Ok).collect();
    }
    problems.into_iter().map(Err).collect()
}

/// Returns `config` with the table's spelling of each column.
fn with_column_names(config: &SinkConfig, table: &Table) -> SinkConfig {
    let columns = config.columns.iter();
    let columns = columns.map(|(name, text)| (table.column_name(name), text.clone()));
    SinkConfig {
        columns: columns.collect(),
        key: Vec::from_iter(config.key.iter().map(|name| table.column_name(name))).into(),
        ..config.clone()
    }
}

fn may_fill(column: &Column, config: &SinkConfig) -> bool {
    if config.columns.is_empty() {
        column.takes_field()
    } else {
        config.columns.contains_key(&column.name)
    }
}

fn names<'a>(columns: impl IntoIterator<Item = &'a Column>) -> String {
    quote_all(columns.into_iter().map(|column| &column.name), ", ")
}

fn summary(table: &Table, config: &SinkConfig) -> String {
    let is_filled = |column: &Column| may_fill(column, config) && column.allows("INSERT");
    let filled = names(table.columns.iter().filter(|column| is_filled(column)));
    let mut text = format!("the table {} accepts {filled}", table.sql_name());
    if !config.key.is_empty() {
        return format!(
            "{text}; rows are updated by {}",
            quote_all(&config.key, ", ")
        );
    }
    let mut skips_rows = false;
    for index in &table.indexes {
        let mut inputs = index.inputs.iter().filter_map(|name| table.column(name));
        if index.is_unique && inputs.all(is_filled) {
            let columns = quote_all(&index.columns, ", ");
            text += &format!("; a row that repeats {columns} is skipped");
            skips_rows = true;
        }
    }
    let is_unread = |column: &Column| is_filled(column) && !column.allows("SELECT");
    if skips_rows && table.columns.iter().any(is_unread) {
        text += &format!(
            ", even if its values differ; to dead-letter it then, run: GRANT SELECT ON {} TO {};",
            table.sql_name(),
            quote(&table.user)
        );
    } else if skips_rows {
        text += ", or dead-lettered if its values differ";
    }
    text
}

/// Warns of each column of a unique index whose default is one time for a whole batch. Two rows of
/// one device then fail their batch, which is split until they are apart.
fn shared_times(table: &Table, config: &SinkConfig) -> Vec<String> {
    let is_serial = |name: &String| table.column(name).is_some_and(|column| column.is_serial);
    let warning = |column: &Column| {
        let default = column.default.as_deref()?;
        let clock = BATCH_CLOCKS
            .iter()
            .find(|clock| default.contains(**clock))?;
        let is_in_key = table.indexes.iter().any(|index| {
            index.is_unique
                && index.inputs.contains(&column.name)
                && !index.inputs.iter().any(is_serial)
        });
        let is_set = config.columns.contains_key(&column.name) || config.key.contains(&column.name);
        if !is_in_key || is_set {
            return None;
        }
        let name = quote(&column.name);
        Some(format!(
            "warning: {name} is part of a unique index, and its default `{clock}` is the same for \
             all rows of a batch, which makes a backlog slow; run: ALTER TABLE {} ALTER {name} SET \
             DEFAULT clock_timestamp();",
            table.sql_name()
        ))
    };
    table.columns.iter().filter_map(warning).collect()
}

fn missing_permissions(table: &Table, config: &SinkConfig) -> Vec<ComponentError> {
    let name = table.sql_name();
    let user = quote(&table.user);
    let lacks = |what: String| {
        ComponentError::new(format!("the user {user} lacks the permission {what}"))
            .with_help(format!("GRANT {what} TO {user};"))
    };
    let (mut filled, others): (Vec<_>, Vec<_>) = table
        .columns
        .iter()
        .partition(|column| may_fill(column, config));
    // A grant for some columns is enough for messages that have only those fields.
    if config.columns.is_empty() && filled.iter().any(|column| column.allows("INSERT")) {
        filled.retain(|column| column.allows("INSERT") || config.key.contains(&column.name));
    }
    let mut missing = vec!["INSERT"];
    if !config.key.is_empty() {
        missing.extend(["SELECT", "UPDATE"]);
    }
    missing.retain(|&privilege| {
        let is_needed =
            |column: &Column| privilege != "UPDATE" || !config.key.contains(&column.name);
        filled
            .iter()
            .any(|column| is_needed(column) && !column.allows(privilege))
    });
    let mut problems = Vec::new();
    if !missing.is_empty() {
        problems.push(lacks(format!("{} ON {name}", missing.join(", "))));
    }
    for sequence in others.iter().flat_map(|column| &column.denied_sequence) {
        problems.push(lacks(format!("USAGE ON SEQUENCE {sequence}")));
    }
    if table.has_row_security && !table.has_policies {
        let message = format!("the row-level security of {name} permits no insert");
        let help = format!("CREATE POLICY gateway ON {name} TO {user} USING (true);");
        problems.push(ComponentError::new(message).with_help(help));
    }
    problems
}

/// Reports the required columns that get a value neither from the route nor from the table.
fn missing_values(table: &Table, config: &SinkConfig) -> Option<ComponentError> {
    let is_missing =
        |column: &&Column| column.is_required && !column.has_default && !may_fill(column, config);
    let missing = names(table.columns.iter().filter(is_missing));
    if missing.is_empty() || table.has_triggers {
        return None;
    }
    let message = format!(
        "a new row of {} needs a value for {missing}",
        table.sql_name()
    );
    Some(ComponentError::new(message).with_help("add it to `to.columns`, or give it a default"))
}
