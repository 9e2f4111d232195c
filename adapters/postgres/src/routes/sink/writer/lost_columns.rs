//! Makes a route wait instead of storing rows without a field that it used to store.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weida_engine::Reason;
use weida_engine::adapter::source_state::LastSeenRow;
use weida_engine::adapter::{ComponentContext, Incident, IncidentKind, RouteEndSpec};

use super::Writer;
use crate::codec::table::quote_all;
use crate::config::SinkConfig;
use crate::remedy::RESTORE_COLUMN;
use crate::state::filled_columns::FilledColumns;

/// Keeps a route's [`FilledColumns`] in the store, so that a restart does not end its wait.
pub(super) struct FilledColumnsRow {
    row: LastSeenRow,
    broker: String,
    table: String,
    is_loaded: bool,
}

#[derive(Serialize, Deserialize)]
struct Record {
    broker: String,
    table: String,
    columns: BTreeSet<String>,
}

impl FilledColumnsRow {
    pub(super) fn new(cx: &ComponentContext, end: &RouteEndSpec<SinkConfig>) -> Self {
        Self {
            row: LastSeenRow::new(cx, &end.spec.route.id, "postgres"),
            broker: end.instance.to_string(),
            table: end.config.table.clone(),
            is_loaded: false,
        }
    }

    /// Adds the columns of earlier runs, unless those wrote to another table.
    pub(super) async fn load_once(&mut self, filled: &mut FilledColumns) {
        if !self.is_loaded
            && let Some(record) = self.row.load::<Record>().await
            && record.broker == self.broker
            && record.table == self.table
        {
            record.columns.iter().for_each(|name| filled.record(name));
        }
        self.is_loaded = true;
    }

    pub(super) async fn save_changes(&mut self, filled: &mut FilledColumns) {
        if let Some(columns) = filled.take_change() {
            let record = Record {
                broker: self.broker.clone(),
                table: self.table.clone(),
                columns: columns.clone(),
            };
            self.row.save(&record).await;
        }
    }
}

impl Writer {
    /// Waits until the table changes or a reload runs, and keeps the alarm raised meanwhile.
    pub(super) fn wait_for_lost_columns(&mut self) {
        let reason = Reason::from(format!(
            "messages have fields whose columns in the table {} were renamed or dropped: {}",
            self.last_table.sql_name(),
            quote_all(&self.last_table.lost_columns, ", ")
        ))
        .with_remedy(RESTORE_COLUMN);
        self.wait_for_table(&reason);
        let mut omissions = self.omissions.lock();
        let incident = omissions.lost_fields.get_or_insert_with(|| Incident {
            kind: IncidentKind::ColumnLost,
            subject: self.route.name.as_str().into(),
            message: reason,
            count: 0,
        });
        incident.count += 1;
    }
}
