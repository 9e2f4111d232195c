//! Makes a route wait instead of storing rows without a field that it used to store.

use weida_engine::Reason;
use weida_engine::adapter::{Incident, IncidentKind};

use super::Writer;
use crate::codec::table::quote_all;
use crate::remedy::RESTORE_COLUMN;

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
