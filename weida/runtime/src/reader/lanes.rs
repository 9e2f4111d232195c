//! Reads payloads concurrently, and returns them in order.
//!
//! Transfers that must keep their order form a *lane*. Only the first one of a lane is read. The
//! others wait unread, so the stream limit and the flow-control window of their connection bound
//! them, and they use no capacity that other lanes need.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use super::fair_queue::ReadPermit;
use super::payload::{Payload, PayloadError};
use crate::connection::ConnectionId;
use crate::transfer::IncomingTransfer;

/// Number of concurrent reads at which a reader is full.
const MAX_READING: usize = 64;
/// The payloads behind an idle one are read up to this many times the size limit.
const READ_AHEAD_PAYLOADS: usize = 4;
/// The most transfers that are read ahead in one lane.
const READ_AHEAD_TRANSFERS: usize = 256;

/// The earlier transfers of its connection that a transfer must not overtake.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReadOrder {
    /// None of them, as for a request.
    Any,
    /// Those with the same topic. Transfers without a topic count as one topic.
    Topic,
    /// All of them.
    Connection,
}

/// A transfer that a [`PayloadReader`] has read.
#[derive(Debug)]
#[non_exhaustive]
pub struct ReadTransfer<T> {
    /// The transfer. Dropping it stops the stream if it was not read to its end.
    pub transfer: IncomingTransfer,
    /// The payload.
    pub payload: Result<Bytes, PayloadError>,
    /// The value that was passed to [`PayloadReader::start`].
    pub context: T,
}

/// A reader of the payloads of many transfers at one path. A large payload holds up only the
/// transfers that must not overtake it.
pub struct PayloadReader<T> {
    reading: FuturesUnordered<BoxFuture<'static, Read<T>>>,
    /// For each lane that is being read or is `ready`, the transfers behind its first.
    lanes: HashMap<LaneKey, VecDeque<(Payload, T)>>,
    /// The transfers that have become the first of their lanes or need memory, and are not being read.
    ready: VecDeque<Read<T>>,
    hasher: RandomState,
}

type LaneKey = (ConnectionId, u64);

/// The first transfer of a lane, or one that needs no order.
struct Read<T> {
    payload: Payload,
    context: T,
    lane: Option<LaneKey>,
    /// The next transfer of the lane inherits this.
    permit: Option<ReadPermit>,
}

impl<T> Default for PayloadReader<T> {
    fn default() -> Self {
        Self {
            reading: FuturesUnordered::new(),
            lanes: HashMap::new(),
            ready: VecDeque::new(),
            hasher: RandomState::new(),
        }
    }
}

impl<T: Send + 'static> PayloadReader<T> {
    /// Returns whether the reader holds no transfer.
    pub fn is_empty(&self) -> bool {
        self.reading.is_empty() && self.ready.is_empty()
    }

    /// Returns whether the caller may only [`start`](Self::start) a transfer of a peer that has no
    /// other one in the reader. See [`FairQueue::pop_for`](super::FairQueue::pop_for).
    pub fn is_full(&self) -> bool {
        self.reading.len() + self.ready.len() >= MAX_READING
    }

    /// Starts to read a transfer of at most `max_bytes`. Returns it at once if it is complete and
    /// need not wait for an earlier one. Otherwise [`next`](Self::next) returns it later.
    ///
    /// A transfer that waits for an earlier one releases its `permit`.
    pub fn start(
        &mut self,
        transfer: IncomingTransfer,
        order: ReadOrder,
        permit: Option<ReadPermit>,
        max_bytes: usize,
        context: T,
    ) -> Option<ReadTransfer<T>> {
        let topic = transfer.meta().topic.as_deref().unwrap_or_default();
        let lane = match order {
            ReadOrder::Any => None,
            ReadOrder::Topic => Some((transfer.connection(), self.hasher.hash_one(topic))),
            ReadOrder::Connection => Some((transfer.connection(), 0)),
        };
        let mut payload = Payload::new(transfer, max_bytes);
        if let Some(waiting) = lane.and_then(|lane| self.lanes.get_mut(&lane)) {
            payload.transfer.detach_from_packet();
            waiting.push_back((payload, context));
            return None;
        }
        if payload.read_available() {
            return Some(finish(payload, context));
        }
        self.lanes.extend(lane.map(|lane| (lane, VecDeque::new())));
        self.continue_reading(Read {
            payload,
            context,
            lane,
            permit,
        });
        None
    }

    /// Returns the next transfer that has been read, or `None` if none is being read. The transfers
    /// that have waited for an earlier one are read only if the caller `has_capacity`.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self, has_capacity: bool) -> Option<ReadTransfer<T>> {
        self.next_if(|_| has_capacity).await
    }

    /// Like [`next`](Self::next), but asks `has_capacity` for each transfer, with its context.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next_if(&mut self, has_capacity: impl Fn(&T) -> bool) -> Option<ReadTransfer<T>> {
        loop {
            while let Some(mut read) = self.take_ready(&has_capacity) {
                if read.payload.read_available() {
                    return Some(self.advance_lane(read));
                }
                self.continue_reading(read);
            }
            let read = self.reading.next().await?;
            if read.payload.result.is_some() {
                return Some(self.advance_lane(read));
            }
            if read.payload.needs_memory() {
                // It continues only while the caller has capacity.
                self.ready.push_back(read);
                continue;
            }
            self.read_ahead(&read);
            self.continue_reading(read);
        }
    }

    fn take_ready(&mut self, has_capacity: impl Fn(&T) -> bool) -> Option<Read<T>> {
        let mut ready = self.ready.iter();
        let index = ready.position(|read| has_capacity(&read.context))?;
        self.ready.remove(index)
    }

    fn continue_reading(&self, mut read: Read<T>) {
        self.reading.push(Box::pin(async move {
            read.payload.read_until_idle().await;
            read
        }));
    }

    /// Reads the transfers behind one that gets no data. If the peer sends them concurrently, they
    /// may be using up the flow-control window that it needs.
    fn read_ahead(&mut self, idle: &Read<T>) {
        let waiting = idle.lane.and_then(|lane| self.lanes.get_mut(&lane));
        let mut budget = idle.payload.max_bytes.saturating_mul(READ_AHEAD_PAYLOADS);
        // Reading a stream to its end returns its credit, so empty payloads need a bound too.
        for (payload, _) in waiting.into_iter().flatten().take(READ_AHEAD_TRANSFERS) {
            if budget == 0 {
                return;
            }
            payload.read_ahead();
            budget = budget.saturating_sub(payload.len());
        }
    }

    /// Finishes a transfer, and makes the next one of its lane ready.
    fn advance_lane(&mut self, read: Read<T>) -> ReadTransfer<T> {
        if let Some(lane) = read.lane
            && let Some(waiting) = self.lanes.get_mut(&lane)
        {
            if read.payload.result == Some(Err(PayloadError::Stalled)) {
                // These must not overtake the resend of the stalled one. A sender that reads no
                // reports resends none of them.
                for (payload, _) in waiting.iter_mut() {
                    if !payload.transfer.meta().report.is_empty() {
                        payload.result = Some(Err(PayloadError::Stalled));
                    }
                }
            }
            match waiting.pop_front() {
                Some((payload, context)) => self.ready.push_back(Read {
                    payload,
                    context,
                    lane: read.lane,
                    permit: read.permit,
                }),
                None => drop(self.lanes.remove(&lane)),
            }
        }
        finish(read.payload, read.context)
    }
}

fn finish<T>(payload: Payload, context: T) -> ReadTransfer<T> {
    let (transfer, payload) = payload.finish();
    ReadTransfer {
        transfer,
        payload,
        context,
    }
}

impl<T> fmt::Debug for PayloadReader<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PayloadReader")
            .field("reading", &self.reading.len())
            .finish_non_exhaustive()
    }
}
