//! Moves rows between spools, under new numbers. No engine may use those spools meanwhile.

use weida_engine::StoreError;
use weida_engine::engine::SpoolContents;
use weida_engine::store::Batch;

use super::keys::Table;
use super::route_storage::RouteStorage;
use super::row::{MessageRow, decode_or_quarantine, encode_row};
use super::spool::{SpoolPage, row_number};

/// The most rows that are renumbered in one write, and the size above which fewer are.
const MOVE_ROWS: u64 = 1024;
const MOVE_BYTES: u64 = 1 << 20;

impl RouteStorage {
    /// Returns the numbers and the count of the spool's rows, without their size.
    pub(crate) async fn spool_extent(&self) -> Result<SpoolContents, StoreError> {
        let all = Table::Spool.range(self.store.hash, 0, u64::MAX);
        let first = self.store.scan(all.clone(), 1).await?.pop();
        let summary = self.store.summarize(all).await?;
        let first = first.and_then(|(key, _)| row_number(&key));
        let last = summary.last_key.and_then(|key| row_number(&key));
        Ok(SpoolContents {
            range: first.unwrap_or(0)..last.map_or(0, |last| last + 1),
            messages: summary.entries,
            bytes: 0,
            adopted_bytes: 0,
        })
    }

    /// Reads the last rows below `end`, oldest first, and lowers `end` past them. Returns `None` if
    /// there are none. Damaged rows are quarantined, and an undecodable one is an error.
    pub(crate) async fn read_spool_backward(
        &self,
        end: &mut u64,
    ) -> Result<Option<SpoolPage>, StoreError> {
        let store = &self.store;
        let mut span = MOVE_ROWS;
        let rows = loop {
            let range = Table::Spool.range(store.hash, end.saturating_sub(span), *end);
            let summary = store.summarize(range.clone()).await?;
            if summary.entries == 0 {
                let rest = store.summarize(Table::Spool.range(store.hash, 0, *end));
                match rest.await?.last_key.and_then(|key| row_number(&key)) {
                    Some(last) => *end = last + 1,
                    None => return Ok(None),
                }
            } else if summary.value_bytes > MOVE_BYTES && span > 1 {
                span /= 2;
            } else {
                break store.scan(range, usize::MAX).await?;
            }
        };
        *end = end.saturating_sub(span);
        let mut page = SpoolPage::new();
        for (key, value) in rows {
            if let Some(number) = row_number(&key)
                && let Some(row) = decode_or_quarantine(store, key, value).await?
            {
                page.push((number, row));
            }
        }
        Ok(Some(page))
    }

    /// Deletes rows from the spool of `from`, and writes them to this one with consecutive numbers
    /// that start at `first`. This is atomic, ignores size limits, and does not wait for a sync.
    pub(crate) async fn move_rows(
        &self,
        from: &Self,
        rows: Vec<(u64, MessageRow<'_>)>,
        first: u64,
    ) -> Result<(), StoreError> {
        let mut batch = Batch::new().without_size_limit().with_deferred_sync();
        for (number, _) in &rows {
            batch = batch.delete(Table::Spool.key(from.store.hash, *number));
        }
        for (number, (_, row)) in (first..).zip(rows) {
            let key = Table::Spool.key(self.store.hash, number);
            batch = batch.put(key.clone(), encode_row(&key, &row));
        }
        self.store.write(batch).await
    }
}
