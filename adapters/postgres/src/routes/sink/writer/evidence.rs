//! Finds out whether a row that breaks a constraint or a limit is at fault, or the table.
//!
//! The row is set aside as a *suspect* while later rows are written. If one of those is stored and
//! the suspect then fails again, it is rejected. Otherwise its failure is uncertain, and the route
//! waits.

use std::time::Duration;

use tokio::time::timeout;
use weida_engine::{Outcome, Reason, Refusal};
use weida_net::Disconnect;

use super::Writer;
use crate::routes::sink::outbox::Batch;
use crate::routes::sink::transaction::Skipped;

/// The most later rows that are tried.
const MAX_WITNESSES: usize = 16;
/// How long a row that fails for the first time waits for a later one.
const WITNESS_WAIT: Duration = Duration::from_secs(1);

impl Writer {
    /// Handles a row that has broken a constraint alone.
    pub(super) fn suspect(&mut self, batch: Batch, reason: Reason) {
        for (delivery, row) in batch {
            if Some(delivery.id) <= self.outbox.last_retried_suspect {
                let reason = reason
                    .clone()
                    .map_text(|text| format!("{text} (a later row was stored)"));
                self.handle
                    .fail(delivery.id, Outcome::Refused(Refusal::Rejected), reason);
            } else {
                self.outbox.suspects.push((delivery, row, reason.clone()));
            }
        }
        if self.outbox.suspects.len() > MAX_WITNESSES {
            self.return_suspects();
        }
    }

    /// Acknowledges a batch, and retries the suspects if it has stored a row.
    pub(super) fn committed(&mut self, batch: Batch, skipped: Skipped) {
        if self.outbox.suspects.is_empty() || skipped.rows >= batch.len() as u64 {
            return self.acknowledge(batch, skipped);
        }
        if self.config.key.is_empty() {
            self.acknowledge(batch, skipped);
        } else {
            // A suspect may be stored after all, and must not replace a newer value.
            self.outbox.put_back(batch);
        }
        let suspects = self.outbox.suspects.drain(..);
        let suspects: Batch = suspects.map(|(delivery, row, _)| (delivery, row)).collect();
        self.outbox.last_retried_suspect = suspects.last().map(|(delivery, _)| delivery.id);
        self.outbox.put_back(suspects);
        self.batch_size.record_refusal(1);
    }

    /// Returns the suspects to the route, unless a later message is here or arrives soon.
    pub(super) async fn wait_for_witness(&mut self) -> Result<(), Disconnect> {
        let Some((first, ..)) = self.outbox.suspects.first() else {
            return Ok(());
        };
        let wait = match first.attempt {
            0 => WITNESS_WAIT,
            _ => Duration::ZERO,
        };
        match timeout(wait, self.wait_for_message()).await {
            Ok(result) => result?,
            Err(_) => self.return_suspects(),
        }
        Ok(())
    }

    /// Reports the first suspect of each key as uncertain, and returns the rest of that key.
    fn return_suspects(&mut self) {
        while !self.outbox.suspects.is_empty() {
            let (first, _, reason) = self.outbox.suspects.remove(0);
            self.handle
                .fail(first.id, Outcome::Uncertain, reason.clone());
            self.return_unsent(|later| later.key == first.key, &reason);
        }
    }
}
