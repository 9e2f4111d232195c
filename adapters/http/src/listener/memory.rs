//! Makes large bodies take turns for memory, with those of all other listeners.

use std::future::{pending, poll_fn};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use weida_engine::access::account::{Account, Charge, Resource, Upload};
use weida_engine::access::auth::address_group;

use super::server::FREE_BODY_BYTES;

/// How often a body below the minimum rate checks whether others wait.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The memory of one body, until its request is answered.
#[derive(Debug)]
pub(super) struct BodyMemory {
    charge: Charge,
    address: IpAddr,
    /// The largest size that the body can reach, also when it is decompressed.
    max_bytes: usize,
    /// `None` while the body is small.
    upload: Option<Upload>,
}

impl BodyMemory {
    pub(super) fn new(account: &Arc<Account>, address: IpAddr, max_bytes: usize) -> Self {
        Self {
            charge: account.charge(Resource::Memory, 0),
            address: address_group(Some(address)),
            max_bytes,
            upload: None,
        }
    }

    /// Waits until the body may have `bytes`. Every turn ends, at the latest when its route's wait
    /// does, so this needs no timeout.
    pub(super) async fn wait_for_room(&mut self, bytes: usize) {
        if bytes > FREE_BODY_BYTES {
            let queue = || Upload::new(self.charge.account(), self.address, self.max_bytes);
            let upload = self.upload.get_or_insert_with(queue);
            poll_fn(|cx| upload.poll_turn(cx)).await;
        }
    }

    /// Returns whether the body has taken a turn in [`wait_for_room`](Self::wait_for_room).
    pub(super) const fn has_turn(&self) -> bool {
        self.upload.is_some()
    }

    /// Records that the body has grown to `bytes`.
    pub(super) fn grow_to(&mut self, bytes: usize) {
        let growth = bytes.saturating_sub(FREE_BODY_BYTES + self.charge.amount());
        self.charge.set(self.charge.amount() + growth);
        if let Some(upload) = &mut self.upload {
            upload.record_progress(growth, Instant::now());
        }
    }

    /// Completes when the body is below the minimum rate while others wait for its memory.
    pub(super) async fn given_up(&self) {
        let Some(upload) = &self.upload else {
            return pending().await;
        };
        let mut next = upload.deadline().unwrap_or_else(Instant::now);
        loop {
            sleep_until(next).await;
            if upload.is_wanted() {
                return;
            }
            next = Instant::now() + CHECK_INTERVAL;
        }
    }
}
