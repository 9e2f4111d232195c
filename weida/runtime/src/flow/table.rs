//! The flows of one connection, and datagrams that came before theirs.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;
use weida_core::Limits;
use weida_protocol::split_flow_datagram;

use super::ring::{OVERHEAD_BYTES, Ring};
use crate::connection::Connection;

/// What a connection that agreed on datagrams keeps about flows, both ways.
pub(crate) struct Flows {
    /// The id of the next flow of ours; none is used twice.
    next: AtomicU64,
    inbound: Mutex<Inbound>,
    /// Told when an inbound flow ends.
    ends: Notify,
    max_flows: usize,
    queue_bytes: usize,
    early_bytes: usize,
    early_hold: Duration,
}

#[derive(Default)]
struct Inbound {
    live: HashMap<u64, Arc<Ring>>,
    /// Places taken: flows that are live, and those that ended and wait to be
    /// accepted with what they carried.
    taken: usize,
    /// Datagrams of flows that are not registered, oldest first.
    early: VecDeque<Early>,
    early_bytes: usize,
    /// Datagrams that belonged to no flow in time.
    strays: u64,
}

struct Early {
    flow: u64,
    at: Instant,
    payload: Bytes,
}

impl Inbound {
    fn pop_early(&mut self) -> Option<Early> {
        let early = self.early.pop_front()?;
        self.early_bytes -= early.payload.len() + OVERHEAD_BYTES;
        Some(early)
    }
}

/// Why a flow is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotTaken {
    /// Its id is a live flow's: a violation.
    Repeated,
    /// `max_flows` are live or wait to be accepted.
    Full,
}

impl Flows {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            next: AtomicU64::new(0),
            inbound: Mutex::default(),
            ends: Notify::new(),
            max_flows: limits.max_flows,
            queue_bytes: limits.flow_queue_bytes,
            early_bytes: limits.flow_early_bytes,
            early_hold: limits.flow_early_hold,
        }
    }

    /// How many inbound flows may be live.
    pub(crate) fn max(&self) -> usize {
        self.max_flows
    }

    /// An id for a flow of this side.
    pub(crate) fn next_id(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn is_live(&self, flow: u64) -> bool {
        self.lock().live.contains_key(&flow)
    }

    /// Registers an inbound flow, and gives it what came before it. What arrives
    /// wakes `reader`.
    pub(super) fn register(
        &self,
        flow: u64,
        reader: Arc<Notify>,
        now: Instant,
    ) -> Result<Arc<Ring>, NotTaken> {
        let mut inbound = self.lock();
        if inbound.live.contains_key(&flow) {
            return Err(NotTaken::Repeated);
        }
        if inbound.taken >= self.max_flows {
            return Err(NotTaken::Full);
        }
        inbound.taken += 1;
        let ring = Arc::new(Ring::waking(self.queue_bytes, reader));
        for _ in 0..inbound.early.len() {
            let Some(early) = inbound.pop_early() else {
                break;
            };
            if now.saturating_duration_since(early.at) > self.early_hold {
                inbound.strays += 1;
            } else if early.flow == flow {
                ring.push(early.payload);
            } else {
                inbound.early_bytes += early.payload.len() + OVERHEAD_BYTES;
                inbound.early.push_back(early);
            }
        }
        inbound.live.insert(flow, Arc::clone(&ring));
        Ok(ring)
    }

    /// An inbound flow is over; its id is free. Its place may be needed longer.
    pub(super) fn forget(&self, flow: u64) {
        self.lock().live.remove(&flow);
        self.ends.notify_waiters();
    }

    /// Waits until no inbound flow has the id `flow`.
    ///
    /// # Cancel safety
    ///
    /// Safe.
    pub(super) async fn ended(&self, flow: u64) {
        loop {
            let mut ends = pin!(self.ends.notified());
            // Registered before looking, or it could end in between.
            ends.as_mut().enable();
            if !self.is_live(flow) {
                return;
            }
            ends.await;
        }
    }

    /// The place of a flow that was registered is free.
    fn give_back(&self) {
        self.lock().taken -= 1;
    }

    /// Takes a datagram to its flow. The payload is copied, so that it does not
    /// keep the packet it came in.
    pub(super) fn take(&self, datagram: &[u8], now: Instant) {
        let mut inbound = self.lock();
        let Some((flow, payload)) = split_flow_datagram(datagram) else {
            inbound.strays += 1;
            return;
        };
        let payload = Bytes::copy_from_slice(payload);
        if let Some(ring) = inbound.live.get(&flow) {
            return ring.push(payload);
        }
        let at = now;
        inbound.early_bytes += payload.len() + OVERHEAD_BYTES;
        inbound.early.push_back(Early { flow, at, payload });
        let expired = |early: &Early| now.saturating_duration_since(early.at) > self.early_hold;
        while inbound.early_bytes > self.early_bytes || inbound.early.front().is_some_and(expired) {
            if inbound.pop_early().is_none() {
                break;
            }
            inbound.strays += 1;
        }
    }

    /// Datagrams so far that belonged to no flow in time.
    pub(crate) fn strays(&self) -> u64 {
        self.lock().strays
    }

    /// The connection is gone: how many datagrams belonged to no flow.
    pub(crate) fn close(&self) -> u64 {
        let mut inbound = self.lock();
        while inbound.pop_early().is_some() {
            inbound.strays += 1;
        }
        std::mem::take(&mut inbound.strays)
    }

    fn lock(&self) -> MutexGuard<'_, Inbound> {
        self.inbound.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A place among the flows a connection may have here: it lasts as long as the
/// flow, and as long as that waits to be accepted. `[weida INV-14]`
pub(super) struct FlowPlace(Connection);

impl FlowPlace {
    /// The place that registering a flow on `connection` took.
    pub(super) fn taken(connection: &Connection) -> Arc<Self> {
        Arc::new(Self(connection.clone()))
    }
}

impl Drop for FlowPlace {
    fn drop(&mut self) {
        if let Some(flows) = self.0.flows() {
            flows.give_back();
        }
    }
}

impl fmt::Debug for Flows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flows")
            .field("live", &self.lock().live.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flows() -> Flows {
        Flows::new(&Limits {
            max_flows: 2,
            flow_early_bytes: 3 * (OVERHEAD_BYTES + 1),
            ..Limits::default()
        })
    }

    /// Held for the header that comes late, up to the bound and the time, and
    /// for nobody else.
    #[test]
    fn wire_15_2_what_overtook_its_header_is_adopted() {
        let (flows, start) = (flows(), Instant::now());
        for datagram in [b"\x01a", b"\x02b", b"\x01c", b"\x01d"] {
            flows.take(datagram, start);
        }
        let now = start + Duration::from_millis(900);
        let ring = flows.register(1, Arc::default(), now).unwrap();
        assert_eq!(
            [ring.try_pop(), ring.try_pop(), ring.try_pop()],
            [Some("c".into()), Some("d".into()), None]
        );
        let late = start + Duration::from_millis(1100);
        let ring = flows.register(2, Arc::default(), late).unwrap();
        assert_eq!(
            (ring.try_pop(), flows.close()),
            (None, 2),
            "a exceeded the size limit and b expired"
        );
    }

    #[test]
    fn wire_15_2_nothing_is_made_of_a_truncated_id() {
        let (flows, now) = (flows(), Instant::now());
        for datagram in [&b""[..], b"\x40", b"\xC0\x00"] {
            flows.take(datagram, now);
        }
        assert_eq!(flows.close(), 3);
    }

    #[test]
    fn wire_15_1_ids_are_live_once_and_free_again() {
        let (flows, now) = (flows(), Instant::now());
        drop(flows.register(7, Arc::default(), now).unwrap());
        assert_eq!(
            flows.register(7, Arc::default(), now).unwrap_err(),
            NotTaken::Repeated
        );
        drop(flows.register(8, Arc::default(), now).unwrap());
        assert_eq!(
            flows.register(9, Arc::default(), now).unwrap_err(),
            NotTaken::Full
        );
        flows.forget(7);
        assert_eq!(
            flows.register(7, Arc::default(), now).unwrap_err(),
            NotTaken::Full,
            "the ended flow has not been accepted yet"
        );
        flows.give_back();
        drop(flows.register(7, Arc::default(), now).unwrap());
        assert!(flows.is_live(7) && !flows.is_live(9));
    }

    #[test]
    fn inv_14_a_flood_for_no_flow_is_bounded() {
        let (flows, now) = (flows(), Instant::now());
        for _ in 0..10_000 {
            flows.take(b"\x05", now);
        }
        assert_eq!(flows.lock().early.len(), 3);
        assert_eq!(flows.close(), 10_000);
    }
}
