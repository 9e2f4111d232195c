//! Carries the claims of growing parties to the components whose clients can give way.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::StoreSpace;
use super::shares::Claim;

/// The most claims that wait for a receiver.
const MAX_CLAIMS: usize = 256;
/// How long a report of abandoned subscriptions holds. The queues repeat it every second.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);
/// A smaller loss of capacity than this part of the margin is noise.
const LOSS_DIVISOR: u64 = 64;
/// A smaller growth than this part of the margin may be bookkeeping.
const GROWTH_DIVISOR: u64 = 16;

/// The claims on one store, and what its evicting components have to know about each other.
#[derive(Debug)]
pub struct Claims {
    sender: broadcast::Sender<Claim>,
    capacity: Mutex<CapacityWatch>,
    subscriptions_reported_at: Mutex<Option<Instant>>,
}

/// Tells a store that its users are filling from one whose limit or disk is shrinking.
#[derive(Debug, Default)]
struct CapacityWatch {
    /// The reading with which later ones are compared.
    reference: Option<StoreSpace>,
    /// The smallest size of the store since it lost capacity, until it has grown again.
    size_at_loss: Option<u64>,
}

impl Default for Claims {
    fn default() -> Self {
        Self {
            sender: broadcast::Sender::new(MAX_CLAIMS),
            capacity: Mutex::default(),
            subscriptions_reported_at: Mutex::default(),
        }
    }
}

impl Claims {
    /// Passes a claim to all receivers. This never waits.
    pub fn send(&self, claim: Claim) {
        // Without a receiver, nothing can give way.
        let _: Result<usize, _> = self.sender.send(claim);
    }

    /// Returns a receiver for the claims from now on.
    #[must_use]
    pub fn subscribe(&self) -> ClaimReceiver {
        ClaimReceiver(self.sender.subscribe())
    }

    /// Takes a reading, and returns whether absentees may be evicted. After the limit was lowered or
    /// another program has taken disk space, they may not until the store has grown again.
    pub fn observe(&self, space: StoreSpace) -> bool {
        let watch = &mut *self.capacity.lock();
        let margin = space.margin();
        let has_lost = match watch.reference {
            // At a start, only a store that is fuller than its users make it shows a loss.
            None => space.free() < margin / 2,
            Some(reference) => {
                // The store's own files take up to twice its size from the disk.
                let own = 2 * space.bytes.abs_diff(reference.bytes);
                reference.capacity().saturating_sub(space.capacity()) > own + margin / LOSS_DIVISOR
            }
        };
        let is_outdated = watch.reference.is_none_or(|reference| {
            space.bytes.abs_diff(reference.bytes) > margin / GROWTH_DIVISOR
                || space.capacity() > reference.capacity()
        });
        if has_lost || is_outdated {
            watch.reference = Some(space);
        }
        if has_lost {
            watch.size_at_loss = Some(space.bytes);
        }
        let size = watch.size_at_loss.map(|size| size.min(space.bytes));
        watch.size_at_loss = size.filter(|size| space.bytes - size <= margin / GROWTH_DIVISOR);
        watch.size_at_loss.is_none()
    }

    /// Records whether queues have abandoned subscriptions whose deletion is worthwhile.
    pub fn set_has_abandoned_subscriptions(&self, has_any: bool) {
        *self.subscriptions_reported_at.lock() = has_any.then(Instant::now);
    }

    /// Returns whether there are such subscriptions, which go before the messages of anonymous sessions.
    pub fn has_abandoned_subscriptions(&self) -> bool {
        let reported_at = *self.subscriptions_reported_at.lock();
        reported_at.is_some_and(|at| at.elapsed() < REPORT_LIFETIME)
    }
}

/// The receiving end of [`Claims`]. It skips the claims that it has fallen behind on, because a party
/// repeats its claim while it grows.
#[derive(Debug)]
pub struct ClaimReceiver(broadcast::Receiver<Claim>);

impl ClaimReceiver {
    /// Waits for the next claim. Returns `None` once the store is gone.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Claim> {
        loop {
            match self.0.recv().await {
                Ok(claim) => return Some(claim),
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return None,
            }
        }
    }

    /// Removes and returns the claims that have arrived.
    pub fn take_all(&mut self) -> Vec<Claim> {
        let attempts = 0..=self.0.len().min(MAX_CLAIMS);
        attempts.filter_map(|_| self.0.try_recv().ok()).collect()
    }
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
    fn lowered_limit_evicts_nothing_until_the_store_grows() {
        let claims = Claims::default();
        for (bytes, max_bytes, may_evict) in [
            (450_000, 1_000_000, true),
            (450_100, 500_000, false),
            (451_000, 500_000, false),
            (455_000, 500_000, true),
        ] {
            let space = space(bytes, max_bytes, u64::MAX);
            assert_eq!(claims.observe(space), may_evict, "{space:?}");
        }
    }

    #[test]
    fn disk_that_another_program_fills_gradually_evicts_nothing() {
        let [by_store, by_other] = [(); 2].map(|()| Claims::default());
        for step in 0..500 {
            let available = 500_000 - step * 1000;
            assert!(by_store.observe(space(450_000 + step * 700, 10_000_000, available)));
            let may_evict = by_other.observe(space(450_000 + step * 100, 10_000_000, available));
            assert!(!may_evict || step < 10, "{step}");
        }
    }
}
