//! Selects dead letters for a replay or a discard, and reads them a page at a time.

use std::ops::Range;

use super::{DeadLetterQueue, DeadLetterUsage};
use crate::storage::row::{DeadLetterRow, MessageRow};

/// The most rows in one page of a selection.
const PAGE_ROWS: usize = 256;
/// Selected numbers that differ by at most this much share a read, which includes the rows between
/// them.
const MAX_GAP: u64 = 8;

/// The dead letters that were not indexed when they were selected.
#[derive(Clone, Debug)]
pub(crate) struct Unindexed {
    numbers: Range<u64>,
    group: Option<u64>,
    /// How many they are, as far as that is known.
    pub(crate) messages: usize,
}

impl Unindexed {
    /// Leaves out the dead letters after the number `newest`.
    pub(crate) fn up_to(mut self, newest: u64) -> Self {
        self.numbers.end = self.numbers.end.min(newest.saturating_add(1));
        let left = self.numbers.end.saturating_sub(self.numbers.start);
        self.messages = self.messages.min(left.try_into().unwrap_or(usize::MAX));
        self
    }
}

/// A selected dead letter that has been read.
#[derive(Debug)]
pub(crate) struct SelectedDeadLetter {
    pub(crate) number: u64,
    pub(crate) usage: DeadLetterUsage,
    pub(crate) message: MessageRow<'static>,
}

impl DeadLetterQueue {
    /// Selects all dead letters, or those in one of the [`groups`](Self::groups). Returns the numbers
    /// of the indexed ones, and a cursor for the rest.
    pub(crate) fn select(&self, group: Option<u64>) -> (Vec<u64>, Option<Unindexed>) {
        let index = self.index.lock();
        let rows = index.rows.iter();
        let members = rows.filter(|(_, usage)| group.is_none_or(|group| usage.group == group));
        let rest = index.tail_start().map(|start| Unindexed {
            numbers: start..index.next_number,
            group,
            messages: index.tail_messages(group),
        });
        (members.map(|(number, _)| *number).collect(), rest)
    }

    /// Reads the first of the sorted `numbers`, and removes those from the slice. Returns `None` if
    /// it is empty. Rows that the store fails to read are left out.
    pub(crate) async fn next_listed(
        &self,
        numbers: &mut &[u64],
    ) -> Option<Vec<SelectedDeadLetter>> {
        let candidates = &numbers[..numbers.len().min(PAGE_ROWS)];
        let is_near = |previous: &u64, next: &u64| next.abs_diff(*previous) <= MAX_GAP;
        let near = candidates.chunk_by(is_near).next()?;
        let range = *near.first()?..near.last()?.saturating_add(1);
        let scanned = self.scan_rows(range.clone(), PAGE_ROWS).await;
        let (mut rows, end) = scanned.unwrap_or((Vec::new(), range.end));
        let covered = near.partition_point(|number| *number < end);
        *numbers = &numbers[covered.max(1)..];
        rows.retain(|(number, _)| near.binary_search(number).is_ok());
        Some(self.describe(rows))
    }

    /// Reads the next dead letters of `rest`. Returns `None` at its end, or if the store fails.
    pub(crate) async fn next_unindexed(
        &self,
        rest: &mut Unindexed,
    ) -> Option<Vec<SelectedDeadLetter>> {
        if rest.numbers.is_empty() {
            return None;
        }
        let (rows, end) = self.scan_rows(rest.numbers.clone(), PAGE_ROWS).await.ok()?;
        rest.numbers.start = end;
        let mut page = self.describe(rows);
        page.retain(|letter| rest.group.is_none_or(|group| letter.usage.group == group));
        Some(page)
    }

    fn describe(&self, rows: Vec<(u64, DeadLetterRow<'static>)>) -> Vec<SelectedDeadLetter> {
        let index = self.index.lock();
        let describe = |(number, row): (u64, DeadLetterRow<'static>)| {
            let indexed = index.rows.get(&number).copied();
            SelectedDeadLetter {
                number,
                usage: indexed.unwrap_or_else(|| index.usage(&row)),
                message: row.message,
            }
        };
        rows.into_iter().map(describe).collect()
    }

    /// Removes dead letters, and returns how many of them existed.
    pub async fn discard_all(&self, numbers: Vec<u64>) -> usize {
        self.discard_selected(numbers, None).await
    }

    /// Removes the dead letters of a [selection](Self::select), and returns how many there were.
    pub(crate) async fn discard_selected(
        &self,
        numbers: Vec<u64>,
        rest: Option<Unindexed>,
    ) -> usize {
        let mut found = Vec::new();
        for number in numbers {
            found.extend(self.usage(number).await.map(|usage| (number, usage)));
        }
        let mut discarded = self.discard(found).await;
        if let Some(mut rest) = rest {
            while let Some(page) = self.next_unindexed(&mut rest).await {
                let found = page.into_iter().map(|letter| (letter.number, letter.usage));
                discarded += self.discard(found.collect()).await;
            }
        }
        self.refill().await;
        discarded
    }

    async fn discard(&self, mut found: Vec<(u64, DeadLetterUsage)>) -> usize {
        found.retain(|(number, usage)| self.take(*number, *usage));
        let numbers = found.iter().map(|(number, _)| *number);
        self.remove_rows(numbers.collect()).await;
        found.len()
    }
}
