//! Detects a silent server by the bytes that arrive.
//!
//! async-nats counts only complete operations, so its own pings would end every download that takes
//! three intervals.

use std::time::Duration;

use async_nats::Client;
use futures_util::FutureExt;
use tokio::task::unconstrained;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::handle::ClientHandle;

/// The ping interval that keeps the library from pinging.
pub(super) const NEVER: Duration = Duration::from_secs(365 * 24 * 3600);
const MAX_UNANSWERED_PINGS: u32 = 2;

pub(super) struct Keepalive {
    client: ClientHandle,
    ticks: Interval,
    /// The bytes that had arrived at the last tick.
    received_bytes: u64,
    unanswered_pings: u32,
}

impl Keepalive {
    pub(super) fn new(client: ClientHandle, interval: Duration) -> Self {
        let mut ticks = interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            client,
            ticks,
            received_bytes: 0,
            unanswered_pings: 0,
        }
    }

    /// Sends pings until the server has been silent for too long. Cancel safe.
    pub(super) async fn expired(&mut self) {
        loop {
            self.ticks.tick().await;
            let bytes = self.client.received().bytes;
            if std::mem::replace(&mut self.received_bytes, bytes) != bytes {
                self.unanswered_pings = 0;
            }
            if self.unanswered_pings >= MAX_UNANSWERED_PINGS {
                return;
            }
            self.unanswered_pings += 1;
            // If the library's queue is full, what is in it takes the place of the ping.
            unconstrained(ping(self.client.client())).now_or_never();
        }
    }
}

/// Sends a `PING`, which the library does on request only as part of draining a subscription.
async fn ping(client: &Client) -> Option<()> {
    let mut subscription = client.subscribe(client.new_inbox()).await.ok()?;
    subscription.drain().await.ok()
}
