//! Remembers which columns a route has filled, to notice when one of them disappears.

use std::collections::BTreeSet;

use crate::codec::table::Table;

/// The names of the columns in which a route has stored a value.
#[derive(Debug, Default)]
pub(crate) struct FilledColumns {
    names: BTreeSet<String>,
    /// Whether a reload has run since the catalogue was last read.
    accepts_loss: bool,
    has_changed: bool,
}

impl FilledColumns {
    pub(crate) fn record(&mut self, name: &str) {
        if !self.names.contains(name) {
            self.names.insert(name.to_owned());
            self.has_changed = true;
        }
    }

    /// Returns the names, if they may have changed since the last call.
    pub(crate) fn take_change(&mut self) -> Option<&BTreeSet<String>> {
        std::mem::take(&mut self.has_changed).then_some(&self.names)
    }

    /// Makes the route continue without the columns that the table lacks when it is read next.
    pub(crate) const fn accept_loss(&mut self) {
        self.accepts_loss = true;
    }

    /// Returns the filled columns that `table` lacks.
    pub(crate) fn lost_in(&mut self, table: &Table) -> Vec<String> {
        let is_lost = |name: &String| table.position(name).is_none();
        if std::mem::take(&mut self.accepts_loss) {
            self.names.retain(|name| !is_lost(name));
            self.has_changed = true;
        }
        let lost = self.names.iter().filter(|name| is_lost(name));
        lost.cloned().collect()
    }
}
