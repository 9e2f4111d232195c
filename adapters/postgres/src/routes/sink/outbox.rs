//! The messages that a sink has received and not yet written.

use std::collections::VecDeque;

use weida_engine::{Delivery, DeliveryId, Envelope, Reason};

use crate::codec::row::{Row, RowError};
use crate::state::batch_size::MAX_ROWS;

/// The rows of one transaction, with their messages.
pub(super) type Batch = Vec<(Delivery, Row)>;

/// A queue in which messages become rows. It holds only about one batch of those, because they
/// are copies that the route's buffer does not count.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    rows: VecDeque<(Delivery, Row)>,
    row_bytes: usize,
    /// The messages that follow `rows`.
    pub(super) unconverted: VecDeque<Delivery>,
    /// The messages that could not be converted.
    pub(super) unfit: Vec<(Delivery, RowError)>,
    /// The rows that have broken a constraint and wait for a later row, with their errors.
    pub(super) suspects: Vec<(Delivery, Row, Reason)>,
    /// The last suspect that has returned to `rows` after a later row was stored.
    pub(super) last_retried_suspect: Option<DeliveryId>,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.unconverted.is_empty() && self.unfit.is_empty()
    }

    /// Returns whether the rows are less than a batch of `max_bytes`.
    pub(super) fn has_room(&self, max_bytes: usize) -> bool {
        self.rows.len() + self.unfit.len() < MAX_ROWS && self.row_bytes < max_bytes
    }

    /// Returns whether a row that was received after `id` has a field without a column.
    pub(super) fn has_unknown_field_after(&self, id: Option<DeliveryId>) -> bool {
        self.rows
            .iter()
            .any(|(delivery, row)| row.has_unknown_field && Some(delivery.id) > id)
    }

    /// Converts messages while there is room.
    pub(super) fn convert(
        &mut self,
        max_bytes: usize,
        to_row: impl Fn(&Envelope) -> Result<Row, RowError>,
    ) {
        while self.has_room(max_bytes)
            && let Some(delivery) = self.unconverted.pop_front()
        {
            match to_row(&delivery.envelope) {
                Ok(row) => {
                    self.row_bytes += row.bytes();
                    self.rows.push_back((delivery, row));
                }
                Err(error) => self.unfit.push((delivery, error)),
            }
        }
    }

    /// Takes the first rows. The last of them may exceed `max_bytes`.
    pub(super) fn pop(&mut self, max_rows: usize, max_bytes: usize) -> Batch {
        let mut batch = Vec::with_capacity(max_rows.min(self.rows.len()));
        let mut bytes = 0;
        while batch.len() < max_rows
            && bytes < max_bytes
            && let Some((delivery, row)) = self.rows.pop_front()
        {
            bytes += row.bytes();
            batch.push((delivery, row));
        }
        self.row_bytes -= bytes;
        batch
    }

    /// Undoes [`pop`](Self::pop).
    pub(super) fn put_back(&mut self, batch: Batch) {
        for (delivery, row) in batch.into_iter().rev() {
            self.row_bytes += row.bytes();
            self.rows.push_front((delivery, row));
        }
    }

    /// Undoes all conversions, because the table has changed.
    pub(super) fn discard_rows(&mut self) {
        let converted = self.rows.drain(..).map(|(delivery, _)| delivery);
        let unfit = self.unfit.drain(..).map(|(delivery, _)| delivery);
        let suspects = self.suspects.drain(..).map(|(delivery, ..)| delivery);
        self.unconverted
            .extend(converted.chain(unfit).chain(suspects));
        self.last_retried_suspect = None;
        self.unconverted
            .make_contiguous()
            .sort_by_key(|delivery| delivery.id);
        self.row_bytes = 0;
    }

    /// Removes the selected messages, and returns their IDs in order.
    pub(super) fn remove(&mut self, is_selected: impl Fn(&Delivery) -> bool) -> Vec<DeliveryId> {
        let mut removed = Vec::new();
        let mut keeps = |delivery: &Delivery| {
            if is_selected(delivery) {
                removed.push(delivery.id);
                return false;
            }
            true
        };
        self.rows.retain(|(delivery, _)| keeps(delivery));
        self.unfit.retain(|(delivery, _)| keeps(delivery));
        self.suspects.retain(|(delivery, ..)| keeps(delivery));
        self.unconverted.retain(keeps);
        self.row_bytes = self.rows.iter().map(|(_, row)| row.bytes()).sum();
        removed.sort_unstable();
        removed
    }
}
