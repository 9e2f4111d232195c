//! The summaries that wait for their route to deliver or spool them.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use weida_engine::engine::{RouteEnds, SpoolContents};
use weida_engine::{AckAction, Envelope, SourceHandle, SourceMode};

use super::RETRY_DELAY;
use super::periods::{Row, Summary};

/// The most summaries that wait to be admitted. Each has passed its `transform` by then.
const MAX_BACKLOG: usize = 256;
/// The memory of a summary without its payload.
const SUMMARY_BYTES: usize = 2 * size_of::<Summary>();

#[derive(Debug)]
pub(super) struct Outbox {
    source: SourceHandle,
    /// By their numbers, which are also their tags.
    summaries: BTreeMap<u64, Summary>,
    unsent: BTreeSet<u64>,
    /// The summaries whose rows are [outdated](Row::Outdated).
    outdated: BTreeSet<u64>,
    /// The rows to delete.
    settled_rows: Vec<u64>,
    bytes: usize,
    /// Set after the route has returned a summary, because it is not running.
    next_retry: Option<Instant>,
}

const fn size(summary: &Summary) -> usize {
    SUMMARY_BYTES + summary.message.payload.len()
}

impl Outbox {
    pub(super) const fn new(source: SourceHandle) -> Self {
        Self {
            source,
            summaries: BTreeMap::new(),
            unsent: BTreeSet::new(),
            outdated: BTreeSet::new(),
            settled_rows: Vec::new(),
            bytes: 0,
            next_retry: None,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.summaries.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn next_retry(&self) -> Option<Instant> {
        self.next_retry
    }

    pub(super) fn extend(&mut self, summaries: impl IntoIterator<Item = Summary>) {
        for summary in summaries {
            self.bytes += size(&summary);
            self.unsent.insert(summary.number);
            if summary.row == Row::Outdated {
                self.outdated.insert(summary.number);
            }
            self.summaries.insert(summary.number, summary);
        }
    }

    /// Pushes the next summaries into the route that has these `ends`.
    pub(super) fn send(&mut self, ends: &RouteEnds, now: Instant) {
        self.next_retry.take_if(|at| *at <= now);
        if self.unsent.is_empty() || self.next_retry.is_some() {
            return;
        }
        // A reload may have replaced the route's configuration.
        if self.source.outstanding() == 0 {
            self.source = ends.source();
        }
        while self.source.backlog() < MAX_BACKLOG
            && let Some(number) = self.unsent.pop_first()
            && let Some(summary) = self.summaries.get(&number)
        {
            let mut message = summary.message.clone();
            // So a route that stops returns the summary, and does not store a second copy.
            message.source_mode = SourceMode::Redelivers;
            self.source.push(Some(number), message);
        }
    }

    /// Waits until the route has admitted or finished a summary.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn settle(&mut self) {
        let mut acks = Vec::new();
        self.source.acks(&mut acks).await;
        for ack in acks {
            match ack.action {
                // The route has counted a summary that it rejects.
                AckAction::Acknowledge | AckAction::Reject => self.remove(ack.tag),
                AckAction::Requeue => {
                    self.unsent.insert(ack.tag);
                    self.next_retry = Some(Instant::now() + RETRY_DELAY);
                }
            }
        }
    }

    fn remove(&mut self, number: u64) {
        let Some(summary) = self.summaries.remove(&number) else {
            return;
        };
        self.bytes -= size(&summary);
        self.unsent.remove(&number);
        self.outdated.remove(&number);
        if summary.row != Row::None {
            self.settled_rows.push(number);
        }
    }

    pub(super) fn take_settled_rows(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.settled_rows)
    }

    /// Returns the rows that must be written.
    pub(super) fn outdated_rows(&self) -> impl Iterator<Item = (u64, Envelope)> {
        let row = |number: &u64| Some((*number, self.summaries.get(number)?.message.clone()));
        self.outdated.iter().filter_map(row)
    }

    /// Records that all [`outdated_rows`](Self::outdated_rows) have been written.
    pub(super) fn mark_written(&mut self) {
        for number in std::mem::take(&mut self.outdated) {
            if let Some(summary) = self.summaries.get_mut(&number) {
                summary.row = Row::Written;
            }
        }
    }

    /// Makes the row of every summary outdated. A written one may lack the readings at QoS 0.
    pub(super) fn require_rows(&mut self) {
        for (number, summary) in &mut self.summaries {
            summary.row = Row::Outdated;
            self.outdated.insert(*number);
        }
    }

    /// Returns the summaries that the store does not have whole.
    pub(super) fn unstored(&self) -> impl Iterator<Item = &Envelope> {
        let summaries = self.summaries.values();
        let unstored = summaries.filter(|summary| summary.row != Row::Written);
        unstored.map(|summary| &summary.message)
    }

    /// Describes the rows of the summaries.
    pub(super) fn contents(&self) -> SpoolContents {
        let first = self.summaries.keys().next().map_or(0, |first| *first);
        let end = self.summaries.keys().next_back().map_or(0, |last| last + 1);
        SpoolContents {
            range: first..end,
            messages: self.summaries.len() as u64,
            bytes: (self.bytes - self.summaries.len() * SUMMARY_BYTES) as u64,
            adopted_bytes: 0,
        }
    }
}
