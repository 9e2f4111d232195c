//! The receive buffers of a dish: a queue for streamed segments, and flows for datagrams. See
//! `docs/internals/wire-protocol.md#segments`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use weida_core::codes;
use weida_protocol::split_segment_datagram;

use crate::connection::Connection;
use crate::flow::IncomingFlow;
use crate::queue::{EndpointQueue, PushError};
use crate::transfer::IncomingTransfer;

/// A segment received by a dish.
#[derive(Debug)]
#[non_exhaustive]
pub enum Received {
    /// One layer of a streamed segment. [`IncomingTransfer::meta`] has the topic, segment number
    /// and layer. Each layer is received separately.
    Segment(IncomingTransfer),
    /// A complete single-datagram segment.
    #[non_exhaustive]
    Datagram {
        /// The segment's topic.
        topic: Arc<str>,
        /// The segment's number within its topic.
        segment: u64,
        /// The segment's payload.
        payload: Bytes,
    },
}

/// Buffers everything that a dish receives.
pub(crate) struct DishInbox {
    segments: EndpointQueue<IncomingTransfer>,
    flows: Mutex<OpenFlows>,
    /// Notified when any flow has a datagram.
    notify: Arc<Notify>,
    /// Whether the next receive checks datagrams before streams.
    datagrams_first: AtomicBool,
    stale: AtomicU64,
    overflow: AtomicU64,
}

#[derive(Default)]
struct OpenFlows {
    open: Vec<TopicFlow>,
    /// Index of the flow to check first.
    next_index: usize,
    closed: bool,
}

struct TopicFlow {
    flow: IncomingFlow,
    topic: Arc<str>,
}

impl DishInbox {
    pub(crate) fn new(max_segments: usize) -> Self {
        Self {
            segments: EndpointQueue::new(max_segments),
            flows: Mutex::default(),
            notify: Arc::default(),
            datagrams_first: AtomicBool::new(false),
            stale: AtomicU64::new(0),
            overflow: AtomicU64::new(0),
        }
    }

    /// Returns the notifier that this dish's flows signal.
    pub(crate) fn notifier(&self) -> &Arc<Notify> {
        &self.notify
    }

    /// Queues one layer of a current segment, or drops it if the queue is full.
    pub(crate) fn push_segment(&self, transfer: IncomingTransfer) {
        let meta = transfer.meta();
        if meta.topic.is_none() || meta.segment.is_none() {
            return transfer.refuse(codes::UNSUPPORTED);
        }
        match self.segments.try_push(transfer) {
            Ok(()) => {}
            Err(PushError::Full(transfer)) => {
                self.overflow.fetch_add(1, Ordering::Relaxed);
                transfer.refuse(codes::CANCELED);
            }
            Err(PushError::Closed(transfer)) => transfer.refuse(codes::UNKNOWN_ENDPOINT),
        }
    }

    /// Adds a flow, which must have a topic.
    pub(crate) fn add_flow(&self, mut flow: IncomingFlow) {
        flow.release_permit();
        let mut flows = self.flows.lock();
        if flows.closed {
            return flow.stop(codes::UNKNOWN_ENDPOINT);
        }
        let topic = flow.info().topic.as_deref().unwrap_or_default().into();
        // `max_flows` bounds only open flows. Evict an ended but unread one, so that a peer cannot
        // accumulate them.
        let max = flow
            .connection()
            .flows()
            .map_or(0, |flows| flows.max_flows());
        let same_connection =
            |entry: &&TopicFlow| entry.flow.connection().is_same(flow.connection());
        if flows.open.iter().filter(same_connection).count() >= max
            && let Some(index) = flows.open.iter().position(|entry| {
                entry.flow.connection().is_same(flow.connection()) && entry.flow.has_ended()
            })
        {
            let ended = flows.open.remove(index);
            let unread = std::iter::from_fn(|| ended.flow.try_recv()).count();
            self.overflow.fetch_add(unread as u64, Ordering::Relaxed);
        }
        flows.open.push(TopicFlow { flow, topic });
        drop(flows);
        // The flow may already contain datagrams that arrived before its header.
        self.notify.notify_one();
    }

    pub(crate) fn count_stale(&self) {
        self.stale.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn stale(&self) -> u64 {
        self.stale.load(Ordering::Relaxed)
    }

    /// Returns the number of streams and datagrams dropped because a buffer was full.
    pub(crate) fn overflow(&self) -> u64 {
        let flows = self.flows.lock();
        let dropped = flows.open.iter().map(|entry| entry.flow.stats().overflow);
        self.overflow.load(Ordering::Relaxed) + dropped.sum::<u64>()
    }

    /// Returns the next segment without waiting, alternating between streams and datagrams.
    pub(crate) fn try_next(&self) -> Option<Received> {
        let datagrams_first = self.datagrams_first.fetch_xor(true, Ordering::Relaxed);
        let segment = || self.segments.try_pop().map(Received::Segment);
        if datagrams_first {
            self.try_datagram().or_else(segment)
        } else {
            segment().or_else(|| self.try_datagram())
        }
    }

    /// Waits for the next segment. Returns `None` once the inbox is closed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn next(&self) -> Option<Received> {
        loop {
            let mut notified = pin!(self.notify.notified());
            notified.as_mut().enable();
            if let Some(received) = self.try_next() {
                return Some(received);
            }
            tokio::select! {
                biased;
                segment = self.segments.pop() => return segment.map(Received::Segment),
                () = notified => {}
            }
        }
    }

    fn try_datagram(&self) -> Option<Received> {
        let mut flows = self.flows.lock();
        for _ in 0..flows.open.len() {
            let index = flows.next_index.checked_rem(flows.open.len())?;
            let entry = &flows.open[index];
            while let Some(datagram) = entry.flow.try_recv() {
                if let Some(received) = self.decode_if_fresh(entry, datagram) {
                    flows.next_index = index + 1;
                    drop(flows);
                    // Notifications coalesce, so pass one on to the next reader.
                    self.notify.notify_one();
                    return Some(received);
                }
            }
            if entry.flow.is_drained() {
                let drained = flows.open.remove(index);
                self.overflow
                    .fetch_add(drained.flow.stats().overflow, Ordering::Relaxed);
            } else {
                flows.next_index = index + 1;
            }
        }
        None
    }

    /// Decodes a datagram segment. Returns `None` if it is malformed or stale.
    fn decode_if_fresh(&self, entry: &TopicFlow, datagram: Bytes) -> Option<Received> {
        let connection: &Connection = entry.flow.connection();
        let Some((segment, payload)) = split_segment_datagram(datagram) else {
            connection.shared().count_stray_datagrams(1);
            return None;
        };
        let path = &entry.flow.info().endpoint;
        let topic = &entry.topic;
        if !connection
            .latest_segments()
            .accept(path, Some(topic), segment, 0)
        {
            self.count_stale();
            return None;
        }
        Some(Received::Datagram {
            topic: Arc::clone(topic),
            segment,
            payload,
        })
    }

    /// Closes the inbox and rejects everything in it.
    pub(crate) fn close(&self) {
        for transfer in self.segments.close() {
            transfer.refuse(codes::UNKNOWN_ENDPOINT);
        }
        let open = {
            let mut flows = self.flows.lock();
            flows.closed = true;
            std::mem::take(&mut flows.open)
        };
        for entry in open {
            entry.flow.stop(codes::UNKNOWN_ENDPOINT);
        }
    }
}
