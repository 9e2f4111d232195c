//! Counts the spool of the route that carries dead letters to `dead_letter.to` as dead letters.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_engine::Counters;
use weida_engine::adapter::DeadLetterOverflow;
use weida_engine::engine::{DeadLetter, Engine, RouteEnds};

use super::DeadLetterQueue;
use super::index::ROW_OVERHEAD_BYTES;
use crate::plan::DeadLetterBounds;
use crate::storage::spool::{Spool, SpoolPage};

/// An eviction interrupts the carrying route, so it removes up to this part of the spool at once.
const EVICTED_DIVISOR: u64 = 64;
/// An eviction chooses from this many pages, of at most this many rows and bytes.
const PAGES: u64 = 8;
const PAGE_ROWS: usize = 1024;
const PAGE_BYTES: usize = 256 << 10;
/// How long the carrying route may take to write its messages in memory to its spool.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(2);

impl DeadLetterQueue {
    pub(in crate::storage) fn set_carrier(&self, carrier: Option<&Arc<RouteEnds>>) {
        *self.carrier.lock() = carrier.map_or_else(Weak::new, Arc::downgrade);
    }

    /// Returns the size of the dead letters that wait in carrying routes, with or without this queue's.
    pub(super) fn carried_bytes(&self, includes_own: bool) -> u64 {
        let carrier_of = |queue: &Self| queue.carrier.lock().upgrade();
        // The readers of a path share their writer's route.
        let mut carriers = HashMap::new();
        for queue in self.queues_of_store() {
            carriers.extend(carrier_of(&queue).map(|route| (route.engine().id().clone(), route)));
        }
        if !includes_own && let Some(own) = carrier_of(self) {
            carriers.remove(own.engine().id());
        }
        let sizes = carriers
            .values()
            .map(|route| size(&route.engine().counters()));
        sizes.sum()
    }

    /// Evicts dead letters in the `spool` of a full `carrier` for a `new` one, if the policy evicts.
    pub(in crate::storage) async fn evict_carried(
        &self,
        new: &DeadLetter,
        bounds: DeadLetterBounds,
        carrier: &Engine,
        spool: &Spool,
    ) {
        let on_full = match new.row {
            Some(_) => bounds.on_full_if_spooled.unwrap_or(bounds.on_full),
            None => bounds.on_full,
        };
        let evicts = match on_full {
            DeadLetterOverflow::DropOldest | DeadLetterOverflow::EvictLargestTopic => true,
            DeadLetterOverflow::Block | DeadLetterOverflow::Refuse => false,
        };
        // A dead letter without an acknowledgement must not displace one that had one.
        if !evicts || new.envelope.is_kept_while_room() {
            return;
        }
        let _evicting = self.evicting_carried.lock().await;
        while self.is_carrier_full(bounds, &carrier.counters()) {
            let lock = carrier.lock_spool();
            if timeout(UNLOAD_TIMEOUT, lock.unload()).await.is_err() {
                return;
            }
            let first = spool.read_page(0, PAGE_ROWS, PAGE_BYTES).await;
            let mut page = first.unwrap_or_default();
            if on_full == DeadLetterOverflow::EvictLargestTopic {
                add_later_pages(&mut page, spool).await;
                keep_largest_topic(&mut page);
            }
            let rows = (carrier.counters().queued / EVICTED_DIVISOR).max(1);
            page.truncate(usize::try_from(rows).unwrap_or(usize::MAX));
            if page.is_empty() {
                return;
            }
            let messages = page.len() as u64;
            let bytes = page.iter().map(|(_, row)| row.spooled_bytes() as u64).sum();
            spool
                .remove(page.into_iter().map(|(seq, _)| seq).collect())
                .await;
            carrier.forget_spooled(messages, bytes);
            let mut index = self.index.lock();
            index.evicted += messages;
            index.last_eviction = Some(Instant::now());
        }
    }

    fn is_carrier_full(&self, bounds: DeadLetterBounds, carrier: &Counters) -> bool {
        let limits = self.bounds_by_room(bounds);
        let is_full =
            carrier.queued >= limits.max_messages as u64 || size(carrier) >= limits.max_bytes;
        is_full && carrier.spooled > 0
    }

    /// Returns `None` while the carrying route, which has these counters, is within the limits of the
    /// dead letters. Otherwise returns the limits for those that stay in this queue.
    pub(crate) fn bounds_if_full(
        &self,
        mut bounds: DeadLetterBounds,
        carrier: &Counters,
    ) -> Option<DeadLetterBounds> {
        if !self.is_carrier_full(bounds, carrier) {
            return None;
        }
        // The spool has taken the share of dead letters, so only the minimum of each route is left.
        let (messages, bytes) = self.counted_size();
        if bounds.has_default_bytes
            && let Some(space) = self.store.space()
        {
            bounds.max_bytes = bounds.max_bytes.min(space.margin()).max(bytes);
        }
        if bounds.has_default_messages {
            bounds.max_messages = bounds.max_messages.max(messages);
        }
        bounds.has_default_bytes = false;
        bounds.has_default_messages = false;
        Some(bounds)
    }
}

/// Adds pages from all parts of the spool to its first one. No index has the topics of a spool.
async fn add_later_pages(rows: &mut SpoolPage, spool: &Spool) {
    let (Some(&(first, _)), Some(last)) = (rows.first(), spool.last_row().await) else {
        return;
    };
    for part in 1..PAGES {
        let unread = rows.last().map_or(first, |(seq, _)| seq + 1);
        let from = unread.max(first + last.saturating_sub(first) / PAGES * part);
        let page = spool.read_page(from, PAGE_ROWS, PAGE_BYTES).await;
        rows.extend(page.unwrap_or_default());
    }
}

/// Keeps only the rows of the topic that takes the most space among them.
fn keep_largest_topic(rows: &mut SpoolPage) {
    let mut sizes = HashMap::<&str, u64>::new();
    for (_, row) in &*rows {
        *sizes.entry(&row.topic).or_default() += row.spooled_bytes() as u64 + ROW_OVERHEAD_BYTES;
    }
    let largest = sizes.into_iter().max_by_key(|(_, bytes)| *bytes);
    let largest = largest.map(|(topic, _)| topic.to_owned());
    rows.retain(|(_, row)| largest.as_deref() == Some(&*row.topic));
}

const fn size(carrier: &Counters) -> u64 {
    carrier.queued_bytes + carrier.queued * ROW_OVERHEAD_BYTES
}
