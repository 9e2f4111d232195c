//! Decides when the store needs the room of absent sessions, and how much of it.

use weida_engine::store::StoreSpace;

/// The free part of the store below which spools are about to stop.
const MIN_FREE_PERCENT: u64 = 9;
/// Freeing less does not help a store that is limited by its disk.
const MIN_DISK_RELIEF_BYTES: u64 = 8 << 20;

/// Tells a store that its users are filling from one that is only small, such as after its limit was
/// lowered.
#[derive(Debug, Default)]
pub(super) struct StoreDemand {
    /// The last reading without demand, from which growth counts.
    baseline: Option<StoreSpace>,
}

impl StoreDemand {
    /// Takes a reading. Returns whether the store is nearly full and has grown.
    pub(super) fn update(&mut self, space: StoreSpace) -> bool {
        if let Some(baseline) = self.baseline
            && is_nearly_full(space)
            && baseline.max_bytes == space.max_bytes
            && baseline.bytes <= space.bytes
        {
            // Bookkeeping makes any store grow a little.
            let (size, _) = size_and_free(space);
            return space.bytes - baseline.bytes > size / 200;
        }
        self.baseline = Some(space);
        false
    }
}

pub(super) fn is_nearly_full(space: StoreSpace) -> bool {
    let (size, free) = size_and_free(space);
    free < size / 100 * MIN_FREE_PERCENT
}

/// Returns the least that is worth freeing.
pub(super) fn relief_bytes(space: StoreSpace) -> u64 {
    let (size, _) = size_and_free(space);
    // The store's own users stop earlier. So another program has filled the disk, and would take
    // whatever is freed.
    if space.available_disk_bytes < size / 50 {
        return u64::MAX;
    }
    // On a crowded disk the store can be tiny, and a part of it makes no difference.
    (size / 100).max(MIN_DISK_RELIEF_BYTES.min(space.max_bytes / 100))
}

/// Returns the bytes that the store can hold, and how many of them are free.
fn size_and_free(space: StoreSpace) -> (u64, u64) {
    let below_limit = space.max_bytes.saturating_sub(space.bytes);
    let free = below_limit.min(space.available_disk_bytes);
    (space.bytes + free, free)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn space(bytes: u64, max_bytes: u64, available_disk_bytes: u64) -> StoreSpace {
        StoreSpace {
            bytes,
            max_bytes,
            available_disk_bytes,
        }
    }

    #[test]
    fn only_growth_of_a_nearly_full_store_is_demand() {
        let mut demand = StoreDemand::default();
        for (bytes, max_bytes, expected) in [
            (100, 2000, false),
            (950, 2000, false),
            (950, 1000, false),
            (951, 1000, false),
            (960, 1000, true),
            (800, 1000, false),
            (940, 1000, true),
            (920, 1000, true),
        ] {
            let is_demand = demand.update(space(bytes, max_bytes, u64::MAX));
            assert_eq!(is_demand, expected, "{bytes} of {max_bytes}");
        }
    }

    #[test]
    fn disk_that_another_program_fills_is_no_reason_to_evict() {
        let relief = |bytes, available| relief_bytes(space(bytes, 1_000_000_000, available));
        assert_eq!(relief(1_000_000_000, 1 << 40), 10_000_000);
        assert_eq!(relief(1_000_000, 50_000), MIN_DISK_RELIEF_BYTES);
        assert_eq!(relief(500_000_000, 0), u64::MAX);
    }
}
