//! Applies [the division of the store](weida_engine::store::shares) to the rows of each batch.

use std::collections::BTreeMap;

use bytes::Bytes;
use weida_engine::StoreError;
use weida_engine::store::shares::{Claim, Party, margin};
use weida_engine::store::{Batch, Claims, StoreSpace, Write};
use weida_store::GroupSizes;

use super::keys::{RouteHash, Table};

/// The part of `store.max_bytes` up to which a route's dead letters may use the store's reserve.
const RESERVE_PERCENT: u64 = 1;

/// Returns the party that a row belongs to. The gateway's own state belongs to none.
pub(super) fn party_of(key: &[u8]) -> Option<&[u8]> {
    match Table::of(key)? {
        // Each spool, queue and dead-letter queue.
        Table::Spool | Table::DeadLetter | Table::ValueKey => key.get(..=size_of::<RouteHash>()),
        Table::Queue | Table::Group | Table::Body => Some(b"messages of sessions"),
        Table::Session | Table::Spare | Table::Filter | Table::Will => Some(b"sessions"),
        Table::Retained | Table::Forwarded => Some(b"retained values"),
        Table::Terminus => Some(b"durable links"),
        Table::Unsettled => Some(b"messages of durable links"),
        // Backlogs cannot drain without these rows.
        Table::Gateway
        | Table::Meta
        | Table::Source
        | Table::Subscription
        | Table::Received
        | Table::Quarantine => None,
    }
}

/// Returns how many more bytes any party may store, however much it holds.
pub(crate) fn open_room(space: StoreSpace) -> u64 {
    space.available_to(Party::Backlog { held: u64::MAX })
}

/// Returns the bytes that large parties hold beyond their share, as after the limit was lowered.
/// They do not count toward the limit, so the other parties still have room.
pub(super) fn excess(held: &GroupSizes, max_bytes: u64) -> u64 {
    let kept = margin(max_bytes) / 2;
    let sizes = held.all().map(|(_, size)| size);
    let large: u64 = sizes.filter(|size| *size > kept).sum();
    large.saturating_sub(max_bytes - kept)
}

/// Returns the size that each row of a batch has afterwards.
pub(super) fn row_sizes(batch: &Batch) -> BTreeMap<&Bytes, u64> {
    let mut sizes = BTreeMap::new();
    for write in batch.writes() {
        match write {
            Write::Put(key, value) => sizes.insert(key, (key.len() + value.len()) as u64),
            Write::Delete(key) => sizes.insert(key, 0),
        };
    }
    sizes
}

/// The bytes by which a batch grows the store and each party.
#[derive(Debug)]
pub(super) struct Growth<'a> {
    batch: &'a Batch,
    total: u64,
    parties: GroupSizes,
}

impl<'a> Growth<'a> {
    /// Returns the growth if the batch replaces and removes nothing.
    pub(super) fn at_most(batch: &'a Batch) -> Self {
        let mut parties = GroupSizes::new(party_of);
        let mut total = 0;
        for (key, size) in row_sizes(batch) {
            parties.add(key, size);
            total += size;
        }
        Self {
            batch,
            total,
            parties,
        }
    }

    /// Accounts for a row of `bytes` that the batch replaces or removes.
    pub(super) fn subtract(&mut self, key: &[u8], bytes: u64) {
        self.total = self.total.saturating_sub(bytes);
        self.parties.subtract(key, bytes);
    }

    /// Returns the growth of the store, or `None` if even a full store accepts that much.
    pub(super) fn total(&self) -> Option<u64> {
        (self.total > self.batch.allowed_growth()).then_some(self.total)
    }

    /// Sends a claim for each spool, queue and dead-letter queue that grows. Sessions send their own.
    pub(super) fn claim(&self, held: &GroupSizes, claims: &Claims) {
        for (party, growth) in self.parties.all() {
            // The names of the other parties are text in lower case.
            if matches!(Table::of(party), Some(Table::Spool | Table::DeadLetter)) {
                let held = held.get(party) + growth;
                claims.send(Claim::of_present(Party::Backlog { held }));
            }
        }
    }

    /// Checks that each party that grows stays within its share.
    ///
    /// # Errors
    /// [`StoreError::Full`] or [`StoreError::DiskFull`], depending on the nearer limit.
    pub(super) fn check_shares(
        &self,
        held: &GroupSizes,
        space: StoreSpace,
        min_free_disk: u64,
    ) -> Result<(), StoreError> {
        let may_use_reserve = self.batch.may_use_reserve();
        // Any other batch is checked even if the store does not grow. A cluster merges the batches
        // of all parties, and a full spool must not take the room that another one returns.
        let is_move = may_use_reserve && self.total().is_none();
        let is_copy = self.batch.size_limit(0) == u64::MAX;
        if is_move || is_copy {
            return Ok(());
        }
        let mut must_stay_free = 0;
        for (party, growth) in self.parties.all() {
            let size = held.get(party) + growth;
            if may_use_reserve && size <= space.max_bytes / 100 * RESERVE_PERCENT {
                continue;
            }
            let is_spool = party.starts_with(&[Table::Spool as u8]);
            must_stay_free = must_stay_free.max(space.must_stay_free(size, is_spool));
        }
        let needed = space.bytes + self.total;
        let limit = (space.max_bytes).saturating_add(excess(held, space.max_bytes));
        let bound = limit - must_stay_free;
        if must_stay_free == 0 {
            Ok(())
        } else if needed > bound {
            Err(StoreError::Full {
                needed,
                bound,
                unit: "bytes",
            })
        } else if self.total + must_stay_free > space.available_disk_bytes {
            Err(StoreError::DiskFull {
                free_bytes: space.available_disk_bytes.saturating_add(min_free_disk),
                min_free_bytes: min_free_disk.saturating_add(self.total + must_stay_free),
            })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_durable_links_leave_room_for_other_parties() {
        let mut held = GroupSizes::new(party_of);
        held.add(&Table::Unsettled.key([1; 16], 0), 96_000);
        let space = StoreSpace {
            bytes: 96_000,
            max_bytes: 100_000,
            available_disk_bytes: u64::MAX,
        };
        for (table, has_room) in [(Table::Unsettled, false), (Table::Queue, true)] {
            let batch = Batch::new().put(table.key([2; 16], 0), vec![0; 100]);
            let checked = Growth::at_most(&batch).check_shares(&held, space, 0);
            assert_eq!(checked.is_ok(), has_room, "{table:?}");
        }
    }

    #[test]
    fn disk_is_divided_like_the_size_limit() {
        let key = |route| Table::Spool.key([route; 16], 0);
        let mut held = GroupSizes::new(party_of);
        held.add(&key(1), 91_000);
        let space = StoreSpace {
            bytes: 91_000,
            max_bytes: 1 << 30,
            available_disk_bytes: 9000,
        };
        let check = |route, bytes: usize| {
            let batch = Batch::new().put(key(route), vec![0; bytes - key(route).len()]);
            Growth::at_most(&batch).check_shares(&held, space, 0)
        };
        assert_eq!(open_room(space), 1000);
        for (route, room) in [(1, 1000), (2, 4500)] {
            check(route, room).unwrap();
            let refused = check(route, room + 1);
            assert!(matches!(refused, Err(StoreError::DiskFull { .. })));
        }
    }
}
