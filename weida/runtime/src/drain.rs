//! The ways in which a runtime ends: lingering, draining and closing at once.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::OnceCell;
use weida_core::codes;

use crate::dial::Connector;
use crate::dispatch::ConnectionRegistry;
use crate::exec::Ending;
use crate::link::SendHalf;
use crate::pool::ConnectionPool;
use crate::shared::RuntimeShared;

/// The connections and sockets of a runtime. They outlive its last handle while it lingers.
pub(crate) struct RuntimeParts {
    pub(crate) shared: Arc<RuntimeShared>,
    pub(crate) connections: Arc<ConnectionRegistry>,
    pub(crate) pool: Arc<ConnectionPool>,
    /// Set when [`Ending::end`] has completed.
    ended: OnceCell<()>,
    /// Set when [`linger`] has begun.
    is_lingering: AtomicBool,
}

impl RuntimeParts {
    pub(crate) fn new(shared: Arc<RuntimeShared>) -> Self {
        let connections = ConnectionRegistry::new(&shared);
        let pool = ConnectionPool::new(Connector::new(&connections));
        Self {
            shared,
            connections,
            pool,
            ended: OnceCell::new(),
            is_lingering: AtomicBool::new(false),
        }
    }

    /// Returns whether something that was sent has not reached its peer yet, and still can.
    pub(crate) fn has_undelivered(&self) -> bool {
        let shared = &self.shared;
        if shared.stop.is_cancelled() {
            return false;
        }
        // A message moves from a sender to the receipts, so check in this order.
        if !shared.senders.is_empty() || shared.pending_writes.count() > 0 {
            return true;
        }
        let mut connections = self.connections.all().into_iter();
        // Lingering takes the receipts out of their connections, and another thread may drop the
        // last handle meanwhile.
        connections.any(|connection| connection.has_pending_receipts())
            || self.is_lingering.load(Ordering::SeqCst)
    }

    /// Closes all connections and bindings without waiting.
    pub(crate) fn close_now(&self) {
        self.shared.stop_admission();
        self.shared.stop.cancel();
        for connection in self.connections.all() {
            connection.close(codes::SHUTDOWN, "runtime shut down");
        }
        for binding in self.shared.bindings() {
            binding.close_now();
        }
        self.pool.connector.sockets.close_now();
    }
}

impl Ending for RuntimeParts {
    fn end(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let end = || async {
                if self.has_undelivered() {
                    linger(&self, self.shared.config.linger).await;
                }
                self.close_now();
            };
            // The last handle and the Tokio runtime can both end this runtime.
            self.ended.get_or_init(end).await;
        })
    }
}

/// Waits for the accepted requests and then lingers, both within `linger`.
pub(crate) async fn shutdown(runtime: &RuntimeParts) {
    let shared = &runtime.shared;
    let limit = shared.config.linger;
    let start = shared.exec.now();
    let requests = finish_requests(runtime, limit).await;
    if requests > 0 {
        tracing::warn!(requests, linger = ?limit, "shut down with unanswered requests");
    }
    linger(runtime, limit.saturating_sub(shared.exec.now() - start)).await;
}

/// Refuses new requests, and waits for the accepted ones and for the answers that the application
/// awaits. Returns how many accepted requests are left.
///
/// Everything else keeps working meanwhile, because a handler may send and receive to find its reply.
async fn finish_requests(runtime: &RuntimeParts, limit: Duration) -> u64 {
    let shared = &runtime.shared;
    shared.refuse_requests();
    // All connections of a listener have the same table.
    let mut seen = HashSet::new();
    for connection in runtime.connections.all() {
        if seen.insert(Arc::as_ptr(connection.table()).addr()) {
            connection.table().refuse_queued_requests();
        }
    }
    shared.requests.close();
    shared.awaited_answers.close();
    let is_done = || shared.requests.is_empty() && shared.awaited_answers.is_empty();
    if !is_done() {
        let answered = async {
            while !is_done() {
                shared.requests.wait().await;
                if !shared.awaited_answers.is_empty() {
                    shared.awaited_answers.wait().await;
                    shared.exec.delay(NEXT_CALL_TIME).await;
                }
            }
        };
        let answered = shared.stop.run_until_cancelled(answered);
        shared.exec.timeout(limit, answered).await;
    }
    shared.requests.len() as u64
}

/// Delivers what was sent for at most `limit`, logs what is left, and closes.
async fn linger(runtime: &RuntimeParts, limit: Duration) {
    let shared = &runtime.shared;
    runtime.is_lingering.store(true, Ordering::SeqCst);
    let start = shared.exec.now();
    // An outbox may still need a connection, which a draining runtime would not open.
    shared.senders.close();
    if !shared.stop.is_cancelled() {
        shared.exec.timeout(limit, shared.senders.wait()).await;
    }
    let remaining = limit.saturating_sub(shared.exec.now() - start);
    let messages = deliver(runtime, remaining).await.outstanding;
    if messages > 0 {
        let linger = shared.config.linger;
        tracing::warn!(messages, ?linger, "shut down with undelivered messages");
    }
    close(runtime, shared.config.shutdown_timeout).await;
}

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
    /// with their connection, plus messages for disconnected peers and unanswered requests.
    pub outstanding: u64,
}

/// Waits for the accepted requests, stops accepting new work, waits until the peers have
/// acknowledged all finished transfers, then closes all connections.
pub(crate) async fn drain(runtime: &RuntimeParts, limit: Duration) -> Drained {
    let shared = &runtime.shared;
    let start = shared.exec.now();
    let unanswered = finish_requests(runtime, limit).await;
    let remaining = limit.saturating_sub(shared.exec.now() - start);
    let mut drained = deliver(runtime, remaining).await;
    drained.outstanding += unanswered;
    let remaining = limit.saturating_sub(shared.exec.now() - start);
    let remaining = remaining.min(shared.config.shutdown_timeout);
    close(runtime, remaining.max(CLOSE_FLUSH_TIMEOUT)).await;
    drained
}

/// Stops accepting new work, and waits until the peers have acknowledged all finished transfers.
async fn deliver(runtime: &RuntimeParts, limit: Duration) -> Drained {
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
    let mut pending: FuturesUnordered<_> = streams.iter().map(SendHalf::delivered).collect();
    let wait = async {
        while let Some(is_delivered) = pending.next().await {
            if is_delivered {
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
        shared.exec.delay(PROCESSING_TIME.min(remaining)).await;
    }
    drained
}

/// Time for which a drain keeps connections open after the last receipt. A receipt covers only the
/// transport, and weida 0.1.0-alpha.11 discards streams that it has not processed when the
/// connection closes.
const PROCESSING_TIME: Duration = Duration::from_millis(100);

/// Time in which a caller that has got an answer can make its next call, such as reading the payload.
const NEXT_CALL_TIME: Duration = Duration::from_millis(10);

/// Minimum time for sending close frames, even after the drain deadline. Without them the peer
/// would keep a dead connection until its next keep-alive.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum time that a shutdown waits for handshakes in progress. The client may already consider
/// such a handshake complete, but QUIC cannot carry the SHUTDOWN code until both sides do (RFC 9000
/// §10.2.3).
pub(crate) const HANDSHAKE_GRACE: Duration = Duration::from_millis(250);

/// Closes all connections with SHUTDOWN and releases the ports.
pub(crate) async fn close(runtime: &RuntimeParts, mut limit: Duration) {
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
