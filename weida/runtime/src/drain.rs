//! Graceful drain and immediate shutdown of a runtime.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use weida_core::codes;

use crate::guard::RuntimeGuard;
use crate::link::SendHalf;

/// The result of a drain.
///
/// The counts cover transfers that were finished but unacknowledged when the drain began, and
/// messages that were waiting in an outbox. They describe the transport only and do not imply that
/// the peer's application processed anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drained {
    /// Number of transfers that the peer's transport fully acknowledged before the deadline.
    pub delivered: u64,
    /// Number of transfers that were unacknowledged at the deadline, rejected by the peer, or lost
    /// with their connection, plus messages for disconnected peers.
    pub outstanding: u64,
}

/// Stops accepting new work, waits until the peers have acknowledged all finished transfers, then
/// closes all connections.
pub(crate) async fn drain(runtime: &RuntimeGuard, limit: Duration) -> Drained {
    let shared = &runtime.shared;
    let start = shared.exec.now();
    let abandoned_before = shared.pending_writes.abandoned();
    shared.stop_admission();
    let mut drained = Drained::default();
    // Published and outbox messages count as finished once they are queued, but have a receipt only
    // after they are written.
    shared
        .exec
        .timeout(limit, shared.pending_writes.wait_until_empty())
        .await;
    drained.outstanding += shared.pending_writes.count() as u64;
    drained.outstanding += shared.pending_writes.abandoned() - abandoned_before;
    let mut streams: Vec<SendHalf> = Vec::new();
    for connection in runtime.connections.all() {
        let (receipts, evicted) = connection.take_receipts();
        drained.outstanding += evicted;
        streams.extend(receipts);
    }
    let total = streams.len() as u64;
    // Wait concurrently, so that one unresponsive peer does not hide the other receipts.
    let mut pending: FuturesUnordered<_> = streams.iter().map(SendHalf::acknowledged).collect();
    let wait = async {
        while let Some(receipt) = pending.next().await {
            if receipt.is_ok() {
                drained.delivered += 1;
            }
        }
    };
    let remaining = limit.saturating_sub(shared.exec.now() - start);
    shared.exec.timeout(remaining, wait).await;
    drained.outstanding += total - drained.delivered;
    drop(pending);
    drop(streams);
    if drained.delivered > 0 {
        let remaining = limit.saturating_sub(shared.exec.now() - start);
        shared.exec.sleep(LINGER.min(remaining)).await;
    }
    let remaining = limit.saturating_sub(shared.exec.now() - start);
    let remaining = remaining.min(shared.config.shutdown_timeout);
    close(runtime, remaining.max(CLOSE_FLUSH_TIMEOUT)).await;
    drained
}

/// Time for which a drain keeps connections open after the last receipt. A receipt covers only the
/// transport, and weida 0.1.0-alpha.11 discards streams that it has not processed when the
/// connection closes.
const LINGER: Duration = Duration::from_millis(100);

/// Minimum time for sending close frames, even after the drain deadline. Without them the peer
/// would keep a dead connection until its next keep-alive.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum time that a shutdown waits for handshakes in progress. The client may already consider
/// such a handshake complete, but QUIC cannot carry the SHUTDOWN code until both sides do (RFC 9000
/// §10.2.3).
pub(crate) const HANDSHAKE_GRACE: Duration = Duration::from_millis(250);

/// Closes all connections with SHUTDOWN and releases the ports.
pub(crate) async fn close(runtime: &RuntimeGuard, mut limit: Duration) {
    let shared = &runtime.shared;
    let bindings = shared.bindings();
    shared.stop_admission();
    shared.stop.cancel();
    let handshakes_done = async {
        for binding in &bindings {
            binding.handshakes_done().await;
        }
    };
    shared
        .exec
        .timeout(HANDSHAKE_GRACE.min(limit), handshakes_done)
        .await;
    let connections = runtime.connections.all();
    if connections.is_empty() {
        // With no connections, no peer waits for a close. Shorten the wait, because a pending
        // connection attempt would keep its QUIC endpoint busy for three seconds.
        limit = limit.min(CLOSE_FLUSH_TIMEOUT);
    }
    for connection in &connections {
        connection.close(codes::SHUTDOWN, "runtime shut down");
    }
    let idle = async {
        for binding in &bindings {
            binding.close_now();
            binding.wait_idle().await;
        }
        runtime.pool.connector.sockets.close_and_wait().await;
    };
    shared.exec.timeout(limit, idle).await;
    for binding in &bindings {
        binding.close_now();
        binding.release_address();
    }
    runtime.pool.connector.sockets.free_ports();
}
