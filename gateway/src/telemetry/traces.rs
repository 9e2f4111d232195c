//! Recorded traces: the gateway's own spans for a message that is sampled, sent to a collector by OTLP. [gateway 6.2]
//!
//! ```text
//! the sender's span
//!   receive       read from its source, until the route took it
//!     process     in the route, until its source may be settled
//!       send      at the destination; the next hop's parent
//! ```
//!
//! Handing a context on needs nothing of this: without a collector, and for a context that is not sampled, no byte of it changes.
//!
//! # Limits
//! [`MAX_WAITING_SPANS`] wait for the collector. What finds no room is dropped and counted; no message ever waits for a span.

mod collector;
mod export;
mod spans;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwapOption;
use rand::Rng as _;
use tokio::sync::Notify;
use tokio::time::Instant;
use weida_bridge::engine::Span;
use weida_bridge::{Envelope, Outcome, RouteId, Topic, Trace};
use weida_core::TraceContext;
use weida_core::trace::FLAG_SAMPLED;

use crate::config::{Otlp, RouteConfig};

/// Spans that wait for the collector.
pub const MAX_WAITING_SPANS: usize = 2048;
/// So many leave at once; fewer wait a moment for others.
const BATCH_SPANS: usize = 512;

/// The recording of one process.
#[derive(Debug, Default)]
pub struct Tracer {
    /// `None`: nothing is recorded.
    config: ArcSwapOption<Otlp>,
    waiting: Mutex<Batch>,
    has_batch: Notify,
    exported: AtomicU64,
    no_room: AtomicU64,
    not_taken: AtomicU64,
}

/// Hops that have ended.
#[derive(Debug, Default)]
struct Batch {
    hops: Vec<(Hop, Ending)>,
    spans: usize,
}

impl Tracer {
    /// Records for this collector from now on, or for none.
    pub fn configure(&self, config: Option<&Otlp>) {
        if self.config.load().as_deref() != config {
            self.config.store(config.cloned().map(Arc::new));
        }
    }

    /// What became of spans so far, by the label of the metric.
    #[must_use]
    pub fn counts(&self) -> [(&'static str, u64); 3] {
        [
            ("exported", &self.exported),
            ("queue_full", &self.no_room),
            ("not_taken", &self.not_taken),
        ]
        .map(|(result, count)| (result, count.load(Ordering::Relaxed)))
    }

    fn queue(&self, hop: Hop, ending: Ending) {
        let spans = ending.spans();
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.spans + spans > MAX_WAITING_SPANS {
            self.no_room.fetch_add(spans as u64, Ordering::Relaxed);
            return;
        }
        waiting.spans += spans;
        waiting.hops.push((hop, ending));
        if waiting.spans >= BATCH_SPANS {
            self.has_batch.notify_one();
        }
    }

    fn take(&self) -> Batch {
        std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The recording of one route.
#[derive(Debug)]
pub struct Recorder {
    tracer: Arc<Tracer>,
    route: RouteId,
    /// `messaging.system` of its source and of its destination.
    systems: [&'static str; 2],
}

impl Recorder {
    /// For the messages of this route.
    #[must_use]
    pub fn new(tracer: &Arc<Tracer>, route: &RouteConfig) -> Self {
        Self {
            tracer: Arc::clone(tracer),
            route: route.route.id.clone(),
            systems: [
                route
                    .from
                    .as_ref()
                    .map_or("weida", |from| from.adapter.system),
                route.to.adapter.system,
            ],
        }
    }

    /// Begins the spans of a message that is sampled, and makes the last of them the parent of whatever comes behind the gateway.
    pub fn begin(&self, envelope: &mut Envelope) -> Option<Box<dyn Span>> {
        let sample_ratio = self.tracer.config.load().as_ref()?.sample_ratio;
        let came = envelope.trace.as_deref();
        let parent = came.and_then(|it| TraceContext::parse_traceparent(&it.parent).ok());
        let mut random = rand::rng();
        let (trace_id, flags) = match parent {
            Some(parent) if parent.is_sampled() => (parent.trace_id, parent.flags),
            None if random.random_bool(sample_ratio) => (random.random(), FLAG_SAMPLED),
            _ => return None,
        };
        let span_ids = [(); 3].map(|()| random.random_range(1..=u64::MAX).to_be_bytes());
        let onward = TraceContext::new(trace_id, span_ids[2], flags)?;
        let state = parent.and(came).and_then(|it| it.state.clone());
        envelope.trace = Some(Box::new(Trace {
            parent: onward.to_traceparent(),
            state: state.clone(),
        }));
        let hop = Hop {
            onward,
            state,
            parent_id: parent.map(|it| it.span_id),
            span_ids,
            route: self.route.clone(),
            systems: self.systems,
            topic: envelope.topic.clone(),
            payload_bytes: envelope.payload.len(),
            received_at: envelope.received_at,
            taken_at: Instant::now(),
        };
        let tracer = Arc::clone(&self.tracer);
        Some(Box::new(Recording { tracer, hop }))
    }
}

/// The spans of one message that is on its way.
#[derive(Debug)]
struct Recording {
    tracer: Arc<Tracer>,
    hop: Hop,
}

impl Span for Recording {
    fn end(self: Box<Self>, outcome: &Outcome, attempts: u32, sent_at: Option<Instant>) {
        let is_sent = *outcome != Outcome::Filtered;
        let taken_at = self.hop.taken_at;
        let ending = Ending {
            outcome: spans::outcome(outcome),
            attempts,
            sent_at: is_sent.then(|| sent_at.map_or(taken_at, |at| at.max(taken_at))),
            at: Instant::now(),
        };
        self.tracer.queue(self.hop, ending);
    }
}

/// One message through one route; made into spans by the exporter, away from the way of messages.
#[derive(Debug)]
struct Hop {
    onward: TraceContext,
    state: Option<String>,
    parent_id: Option<[u8; 8]>,
    /// Of receive, process and send.
    span_ids: [[u8; 8]; 3],
    route: RouteId,
    systems: [&'static str; 2],
    topic: Topic,
    payload_bytes: usize,
    received_at: Instant,
    taken_at: Instant,
}

#[derive(Debug)]
struct Ending {
    /// The level that it reached, or the cause for which it reached none.
    outcome: Result<&'static str, &'static str>,
    attempts: u32,
    /// `None`: it was not meant to leave.
    sent_at: Option<Instant>,
    at: Instant,
}

impl Ending {
    fn spans(&self) -> usize {
        2 + usize::from(self.sent_at.is_some())
    }
}
