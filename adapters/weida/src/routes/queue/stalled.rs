//! Decides which queues of sites give up their oldest messages, so that the other sites keep
//! getting theirs. A site that makes progress never does.

use std::time::Duration;

use weida_engine::store::StoreSpace;
use weida_engine::store::shares::fair_share;

/// How long a site may make no progress before its full queue gives way.
const STALLED_AFTER: Duration = Duration::from_mins(1);
/// The same for a site without a connection while the store is full, which stops all sites.
const ABSENT_AFTER: Duration = Duration::from_secs(10);
/// The part of `limits.memory_high` that the indexes of those queues share.
const INDEX_PERCENT: u64 = 25;
/// The size that a stored message has besides its payload, topic and headers. Its entry in the
/// index is about as large.
pub(super) const ROW_OVERHEAD: u64 = 192;

/// The state of a site's queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct SiteQueue {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) stalled_for: Duration,
    /// How long the site is known to have had no connection.
    pub(super) absent_for: Duration,
    /// Whether a route has messages that the queue has refused.
    pub(super) is_refusing: bool,
}

impl SiteQueue {
    const fn stored_bytes(&self) -> u64 {
        self.bytes + self.messages * ROW_OVERHEAD
    }
}

/// Returns the argument of [`give_way`](weida_broker::Queue::give_way) for each queue.
pub(super) fn limits(
    queues: &[SiteQueue],
    space: StoreSpace,
    memory_high: Option<u64>,
) -> Vec<Option<u64>> {
    let is_store_full = space.is_crowded();
    let is_stalled = |queue: &SiteQueue| {
        let is_in_the_way = is_store_full && queue.absent_for >= ABSENT_AFTER;
        queue.stalled_for
            >= if is_in_the_way {
                ABSENT_AFTER
            } else {
                STALLED_AFTER
            }
    };
    let stalled = queues.iter().filter(|queue| is_stalled(queue));
    let counts = stalled.clone().map(|queue| queue.messages).collect();
    let index_bytes = memory_high.unwrap_or(u64::MAX) / 100 * INDEX_PERCENT;
    let max_messages = fair_share(counts, index_bytes / ROW_OVERHEAD);
    let sizes = stalled.map(SiteQueue::stored_bytes).collect();
    let share = fair_share(sizes, space.limit_for_absent());
    let limit = |queue: &SiteQueue| {
        let counted = queue.bytes as f64 / queue.stored_bytes().max(1) as f64;
        let mean_size = queue.bytes.div_ceil(queue.messages.max(1));
        let limit = ((share as f64 * counted) as u64).min(max_messages.saturating_mul(mean_size));
        // The store may refuse a queue that is below its share, which then has to shrink first.
        if is_store_full && queue.is_refusing {
            limit.min(queue.bytes - queue.bytes / 16)
        } else {
            limit
        }
    };
    queues
        .iter()
        .map(|queue| is_stalled(queue).then(|| limit(queue)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn space(bytes: u64, max_bytes: u64) -> StoreSpace {
        StoreSpace {
            bytes,
            max_bytes,
            available_disk_bytes: u64::MAX,
        }
    }

    fn queue(bytes: u64, seconds: u64, has_consumer: bool) -> SiteQueue {
        SiteQueue {
            messages: 0,
            bytes,
            stalled_for: Duration::from_secs(seconds),
            absent_for: Duration::from_secs(if has_consumer { 0 } else { seconds }),
            is_refusing: false,
        }
    }

    #[test]
    fn stalled_sites_share_three_quarters_and_the_largest_give_way() {
        let queues = [
            queue(50, 60, false),
            queue(400, 60, true),
            queue(360, 900, false),
            queue(10, 59, false),
        ];
        assert_eq!(
            limits(&queues, space(820, 1000), None),
            [Some(355), Some(355), Some(355), None]
        );
    }

    #[test]
    fn indexes_of_stalled_sites_share_a_quarter_of_the_memory() {
        let queues = [1000, 2000].map(|messages| SiteQueue {
            messages,
            ..queue(10 * messages, 60, false)
        });
        let memory = Some(4 * 1000 * ROW_OVERHEAD);
        assert_eq!(limits(&queues, space(0, 1 << 30), memory), [Some(5000); 2]);
    }

    #[test]
    fn slow_site_may_reconnect_while_the_store_is_full() {
        let reconnecting = SiteQueue {
            absent_for: Duration::from_secs(2),
            ..queue(160, 30, false)
        };
        assert_eq!(limits(&[reconnecting], space(920, 1000), None), [None]);
    }

    #[test]
    fn full_store_shrinks_the_queue_of_an_absent_site_but_not_of_a_slow_one() {
        let queues = [
            queue(160, 10, false),
            queue(160, 9, false),
            queue(160, 59, true),
        ];
        let queues = queues.map(|queue| SiteQueue {
            is_refusing: true,
            ..queue
        });
        assert_eq!(
            limits(&queues, space(920, 1000), None),
            [Some(150), None, None]
        );
    }
}
