//! The datagram flows of one connection, and a buffer for "early" datagrams, which arrived before
//! their FLOW header. See `docs/internals/wire-protocol.md#flows-and-datagrams`.

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use weida_core::Limits;
use weida_protocol::split_flow_datagram;

use super::Connection;
use super::datagram_queue::{DatagramQueue, OVERHEAD_BYTES};
use crate::exec::YieldEvery;
use crate::link::Link;

/// Number of datagrams read before yielding to other tasks.
const BATCH: u32 = 64;

/// Flow state of a connection that negotiated datagrams.
pub(crate) struct FlowTable {
    /// ID of the next outgoing flow. IDs are never reused.
    next: AtomicU64,
    inbound: Mutex<InboundFlows>,
    /// Notified when an inbound flow ends.
    flow_ended: Notify,
    max_flows: usize,
    queue_bytes: usize,
    early_bytes: usize,
    early_hold: Duration,
}

#[derive(Default)]
struct InboundFlows {
    live: HashMap<u64, Arc<DatagramQueue>>,
    /// Number of flows that count against `max_flows`: open flows, plus ended flows that the
    /// application has not accepted yet. Each holds a `FlowPermit`.
    permits: usize,
    /// Datagrams of flows that are not registered, oldest first.
    early: VecDeque<EarlyDatagram>,
    early_bytes: usize,
    /// Number of datagrams discarded because their flow was not registered in time.
    unmatched_datagrams: u64,
}

struct EarlyDatagram {
    flow: u64,
    received_at: Instant,
    payload: Bytes,
}

impl InboundFlows {
    fn pop_early(&mut self) -> Option<EarlyDatagram> {
        let early = self.early.pop_front()?;
        self.early_bytes -= early.payload.len() + OVERHEAD_BYTES;
        Some(early)
    }
}

/// Error from registering an inbound flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegisterError {
    /// The ID belongs to an open flow, which is a protocol violation.
    DuplicateId,
    /// `max_flows` flows are open or waiting to be accepted.
    Full,
}

impl FlowTable {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            next: AtomicU64::new(0),
            inbound: Mutex::default(),
            flow_ended: Notify::new(),
            max_flows: limits.max_flows,
            queue_bytes: limits.flow_queue_bytes,
            early_bytes: limits.flow_early_bytes,
            early_hold: limits.flow_early_hold,
        }
    }

    /// Returns the maximum number of inbound flows.
    pub(crate) fn max_flows(&self) -> usize {
        self.max_flows
    }

    /// Allocates an ID for an outgoing flow.
    pub(crate) fn next_id(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn is_live(&self, flow: u64) -> bool {
        self.inbound.lock().live.contains_key(&flow)
    }

    /// Registers an inbound flow and moves its early datagrams into the returned queue, which
    /// signals `reader`.
    pub(crate) fn register(
        &self,
        flow: u64,
        reader: Arc<Notify>,
        now: Instant,
    ) -> Result<Arc<DatagramQueue>, RegisterError> {
        let mut inbound = self.inbound.lock();
        if inbound.live.contains_key(&flow) {
            return Err(RegisterError::DuplicateId);
        }
        if inbound.permits >= self.max_flows {
            return Err(RegisterError::Full);
        }
        inbound.permits += 1;
        let queue = Arc::new(DatagramQueue::with_notify(self.queue_bytes, reader));
        for _ in 0..inbound.early.len() {
            let Some(early) = inbound.pop_early() else {
                break;
            };
            if now.saturating_duration_since(early.received_at) > self.early_hold {
                inbound.unmatched_datagrams += 1;
            } else if early.flow == flow {
                queue.push(early.payload);
            } else {
                inbound.early_bytes += early.payload.len() + OVERHEAD_BYTES;
                inbound.early.push_back(early);
            }
        }
        inbound.live.insert(flow, Arc::clone(&queue));
        Ok(queue)
    }

    /// Frees the ID of an ended flow. Its permit is released separately.
    pub(crate) fn remove(&self, flow: u64) {
        self.inbound.lock().live.remove(&flow);
        self.flow_ended.notify_waiters();
    }

    /// Waits until no inbound flow has the ID `flow`.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn wait_until_ended(&self, flow: u64) {
        loop {
            let mut flow_ended = pin!(self.flow_ended.notified());
            // Register before checking, to avoid a lost wakeup.
            flow_ended.as_mut().enable();
            if !self.is_live(flow) {
                return;
            }
            flow_ended.await;
        }
    }

    /// Releases the permit of a registered flow.
    fn release_permit(&self) {
        self.inbound.lock().permits -= 1;
    }

    /// Routes a datagram to its flow. The payload is copied, so that it does not keep the packet
    /// buffer alive.
    pub(crate) fn route(&self, datagram: &[u8], now: Instant) {
        let mut inbound = self.inbound.lock();
        let Some((flow, payload)) = split_flow_datagram(datagram) else {
            inbound.unmatched_datagrams += 1;
            return;
        };
        let payload = Bytes::copy_from_slice(payload);
        if let Some(queue) = inbound.live.get(&flow) {
            return queue.push(payload);
        }
        let received_at = now;
        inbound.early_bytes += payload.len() + OVERHEAD_BYTES;
        inbound.early.push_back(EarlyDatagram {
            flow,
            received_at,
            payload,
        });
        let expired = |early: &EarlyDatagram| {
            now.saturating_duration_since(early.received_at) > self.early_hold
        };
        while inbound.early_bytes > self.early_bytes || inbound.early.front().is_some_and(expired) {
            if inbound.pop_early().is_none() {
                break;
            }
            inbound.unmatched_datagrams += 1;
        }
    }

    /// Returns the number of datagrams discarded because their flow was not registered in time.
    pub(crate) fn unmatched_datagrams(&self) -> u64 {
        self.inbound.lock().unmatched_datagrams
    }

    /// Discards the early datagrams when the connection closes, and returns the total number of
    /// datagrams that matched no flow.
    pub(crate) fn close(&self) -> u64 {
        let mut inbound = self.inbound.lock();
        while inbound.pop_early().is_some() {
            inbound.unmatched_datagrams += 1;
        }
        std::mem::take(&mut inbound.unmatched_datagrams)
    }
}

/// Counts against `max_flows` while a flow is open or waiting to be accepted.
pub(crate) struct FlowPermit(Connection);

impl FlowPermit {
    /// Wraps the permit that `FlowTable::register` acquired on `connection`.
    pub(crate) fn adopt(connection: &Connection) -> Arc<Self> {
        Arc::new(Self(connection.clone()))
    }
}

impl Drop for FlowPermit {
    fn drop(&mut self) {
        if let Some(flows) = self.0.flows() {
            flows.release_permit();
        }
    }
}

/// Reads the datagrams of a QUIC connection until it closes.
pub(crate) async fn read_datagrams(connection: Connection) {
    let (Link::Quic(quic), Some(flows)) = (connection.link(), connection.flows()) else {
        return;
    };
    let mut batch = YieldEvery::new(BATCH);
    while let Ok(datagram) = quic.read_datagram().await {
        flows.route(&datagram, connection.exec().now());
        batch.tick().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flows() -> FlowTable {
        FlowTable::new(&Limits {
            max_flows: 2,
            flow_early_bytes: 3 * (OVERHEAD_BYTES + 1),
            ..Limits::default()
        })
    }

    /// Early datagrams are kept within the size and time limits, and only for their own flow.
    #[test]
    fn early_datagrams_are_delivered_when_the_flow_registers() {
        let flows = flows();
        let start = Instant::now();
        for datagram in [b"\x01a", b"\x02b", b"\x01c", b"\x01d"] {
            flows.route(datagram, start);
        }
        let now = start + Duration::from_millis(900);
        let queue = flows.register(1, Arc::default(), now).unwrap();
        assert_eq!(
            [queue.try_pop(), queue.try_pop(), queue.try_pop()],
            [Some("c".into()), Some("d".into()), None]
        );
        let late = start + Duration::from_millis(1100);
        let queue = flows.register(2, Arc::default(), late).unwrap();
        assert_eq!(
            (queue.try_pop(), flows.close()),
            (None, 2),
            "a exceeded the size limit and b expired"
        );
    }

    #[test]
    fn datagram_with_a_truncated_id_is_discarded() {
        let flows = flows();
        let now = Instant::now();
        for datagram in [&b""[..], b"\x40", b"\xC0\x00"] {
            flows.route(datagram, now);
        }
        assert_eq!(flows.close(), 3);
    }

    #[test]
    fn flow_id_is_reusable_after_the_flow_ends() {
        let flows = flows();
        let now = Instant::now();
        drop(flows.register(7, Arc::default(), now).unwrap());
        assert_eq!(
            flows.register(7, Arc::default(), now).err(),
            Some(RegisterError::DuplicateId)
        );
        drop(flows.register(8, Arc::default(), now).unwrap());
        assert_eq!(
            flows.register(9, Arc::default(), now).err(),
            Some(RegisterError::Full)
        );
        flows.remove(7);
        assert_eq!(
            flows.register(7, Arc::default(), now).err(),
            Some(RegisterError::Full),
            "the ended flow has not been accepted yet"
        );
        flows.release_permit();
        drop(flows.register(7, Arc::default(), now).unwrap());
        assert!(flows.is_live(7) && !flows.is_live(9));
    }

    #[test]
    fn datagrams_for_an_unknown_flow_are_bounded() {
        let flows = flows();
        let now = Instant::now();
        for _ in 0..10_000 {
            flows.route(b"\x05", now);
        }
        assert_eq!(flows.inbound.lock().early.len(), 3);
        assert_eq!(flows.close(), 10_000);
    }
}
