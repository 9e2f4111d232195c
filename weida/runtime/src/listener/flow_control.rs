//! Samples the traffic of an accepted connection, and adjusts its [credit](crate::credit).

use std::time::Duration;

use crate::access::AcceptedConnection;
use crate::connection::Connection;
use crate::credit::{Traffic, UnreadBytes};

/// The bounds of the time between two samples of a busy connection, which is half a round trip.
const MIN_INTERVAL: Duration = Duration::from_millis(5);
const MAX_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two samples of a connection that reports no traffic.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The memory of a subscription with the longest filter.
const SUBSCRIPTION_BYTES: usize = 1 << 10;

/// Runs until it is dropped.
pub(super) async fn run(connection: &Connection, access: &AcceptedConnection) {
    let exec = connection.exec();
    let meter = access.meter();
    let mut unread = UnreadBytes::default();
    let mut previous = Traffic::default();
    let mut sampled_at = exec.now();
    let mut busy_at = sampled_at;
    let mut next_sample = None;
    loop {
        let is_woken = match next_sample {
            Some(interval) => {
                exec.sleep(interval).await;
                false
            }
            None => {
                let busy = exec.timeout(IDLE_INTERVAL, meter.wait_until_busy());
                busy.await.is_some()
            }
        };
        let stats = access.stats();
        let total = meter.traffic(&stats);
        let traffic = total.since(previous);
        let elapsed = exec.now() - sampled_at;
        previous = total;
        sampled_at += elapsed;

        let was_idle = next_sample.is_none() && !is_woken && !traffic.is_busy();
        next_sample = None;
        let Some(memory) = access.memory() else {
            continue;
        };
        if was_idle && !connection.release_receipts() {
            access.shrink_send_window();
        }
        let credit = access.grow_credit(traffic.wanted(elapsed, stats.path.rtt, meter));
        let unread_bytes = unread.update(traffic, credit) as usize;
        memory.set_overhead(unread_bytes + access.subscription_count() * SUBSCRIPTION_BYTES);
        if is_woken || traffic.is_busy() {
            busy_at = sampled_at;
        }
        // A line that a window limits is silent for most of each round trip.
        if sampled_at - busy_at < 2 * stats.path.rtt {
            next_sample = Some((stats.path.rtt / 2).clamp(MIN_INTERVAL, MAX_INTERVAL));
        }
    }
}
