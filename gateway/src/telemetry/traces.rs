//! Records spans for sampled messages, and exports them to a collector with OTLP.
//!
//! ```text
//! the sender's span
//!   receive       from reading at the source until the route accepts the message
//!     process     in the route, until the source can be acknowledged
//!       send      at the destination; the parent of the next hop
//! ```
//!
//! Trace context is propagated without this module. If there is no collector, or the context is not
//! sampled, it is forwarded unchanged.
//!
//! # Limits
//! Up to [`MAX_QUEUED_SPANS`] are queued for export. Further spans are dropped and counted, so
//! tracing never delays a message.

mod collector;
mod export;
mod spans;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::Notify;
use tokio::time::Instant;
use weida_core::TraceContext;
use weida_core::trace::FLAG_SAMPLED;
use weida_engine::engine::Span;
use weida_engine::{Envelope, Outcome, RouteId, Topic, Trace};

use crate::config::{Otlp, RouteConfig};

/// Maximum number of spans queued for export.
pub const MAX_QUEUED_SPANS: usize = 2048;
/// Number of queued spans that triggers an immediate export.
const BATCH_SPANS: usize = 512;

/// The span queue and export settings of the process.
#[derive(Debug, Default)]
pub struct Tracer {
    /// `None` disables recording.
    config: ArcSwapOption<Otlp>,
    /// Whether `config` is set, which is cheaper to read for every message.
    is_enabled: AtomicBool,
    queued: Mutex<SpanBatch>,
    has_batch: Notify,
    exported: AtomicU64,
    queue_full: AtomicU64,
    rejected: AtomicU64,
}

/// Completed hops that are waiting for export.
#[derive(Debug, Default)]
struct SpanBatch {
    hops: Vec<(Hop, HopResult)>,
    spans: usize,
}

impl Tracer {
    /// Sets the collector, or disables recording.
    pub fn configure(&self, config: Option<&Otlp>) {
        if self.config.load().as_deref() != config {
            self.config.store(config.cloned().map(Arc::new));
            self.is_enabled.store(config.is_some(), Ordering::Relaxed);
        }
    }

    /// Returns the number of spans per result, with the metric's label values.
    #[must_use]
    pub fn counts(&self) -> [(&'static str, u64); 3] {
        [
            ("exported", &self.exported),
            ("queue_full", &self.queue_full),
            ("not_taken", &self.rejected),
        ]
        .map(|(result, count)| (result, count.load(Ordering::Relaxed)))
    }

    fn queue(&self, hop: Hop, result: HopResult) {
        let spans = result.spans();
        let mut queued = self.queued.lock();
        if queued.spans + spans > MAX_QUEUED_SPANS {
            self.queue_full.fetch_add(spans as u64, Ordering::Relaxed);
            return;
        }
        queued.spans += spans;
        queued.hops.push((hop, result));
        if queued.spans >= BATCH_SPANS {
            self.has_batch.notify_one();
        }
    }

    fn take(&self) -> SpanBatch {
        std::mem::take(&mut *self.queued.lock())
    }
}

/// Starts the spans of one route's messages.
#[derive(Debug)]
pub struct RouteTracer {
    tracer: Arc<Tracer>,
    route: RouteId,
    /// The `messaging.system` of the source and of the destination.
    systems: [&'static str; 2],
    /// Whether the route reads a path, whose writer has already decided what is sampled.
    is_reader: bool,
}

impl RouteTracer {
    /// Creates the recorder for a route.
    #[must_use]
    pub fn new(tracer: &Arc<Tracer>, route: &RouteConfig) -> Self {
        Self {
            tracer: Arc::clone(tracer),
            route: route.route.name.clone(),
            systems: [
                route
                    .from
                    .as_ref()
                    .map_or("weida", |from| from.adapter.system),
                route.to.adapter.system,
            ],
            is_reader: route.is_reader(),
        }
    }

    /// Starts the spans of a message if it is sampled, and sets its `send` span as the parent for
    /// the next hop.
    pub fn start_spans(&self, envelope: &mut Envelope) -> Option<Box<dyn Span>> {
        if !self.tracer.is_enabled.load(Ordering::Relaxed) {
            return None;
        }
        let sample_ratio = self.tracer.config.load().as_ref()?.sample_ratio;
        let incoming = envelope.trace.as_deref();
        let parent = incoming.and_then(|trace| TraceContext::parse_traceparent(&trace.parent).ok());
        let mut random = rand::rng();
        let (trace_id, flags) = match parent {
            Some(parent) if parent.is_sampled() => (parent.trace_id, parent.flags),
            None if !self.is_reader && random.random_bool(sample_ratio) => {
                (random.random(), FLAG_SAMPLED)
            }
            _ => return None,
        };
        let span_ids = [(); 3].map(|()| random.random_range(1..=u64::MAX).to_be_bytes());
        let outgoing = TraceContext::new(trace_id, span_ids[2], flags)?;
        let state = parent.and(incoming).and_then(|trace| trace.state.clone());
        envelope.trace = Some(Box::new(Trace {
            parent: outgoing.to_traceparent(),
            state: state.clone(),
        }));
        let hop = Hop {
            outgoing,
            state,
            parent_id: parent.map(|context| context.span_id),
            span_ids,
            route: self.route.clone(),
            systems: self.systems,
            topic: envelope.topic.clone(),
            payload_bytes: envelope.payload.len(),
            received_at: envelope.received_at,
            accepted_at: Instant::now(),
        };
        let tracer = Arc::clone(&self.tracer);
        Some(Box::new(MessageSpans { tracer, hop }))
    }
}

/// The open spans of one message in flight.
#[derive(Debug)]
struct MessageSpans {
    tracer: Arc<Tracer>,
    hop: Hop,
}

impl Span for MessageSpans {
    fn end(self: Box<Self>, outcome: &Outcome, attempts: u32, sent_at: Option<Instant>) {
        let is_sent = *outcome != Outcome::Filtered;
        let accepted_at = self.hop.accepted_at;
        let result = HopResult {
            outcome: spans::outcome(outcome),
            attempts,
            sent_at: is_sent.then(|| sent_at.map_or(accepted_at, |at| at.max(accepted_at))),
            at: Instant::now(),
        };
        self.tracer.queue(self.hop, result);
    }
}

/// One message's passage through one route. The exporter converts it to spans, off the data path.
#[derive(Debug)]
struct Hop {
    outgoing: TraceContext,
    state: Option<String>,
    parent_id: Option<[u8; 8]>,
    /// The IDs of the receive, process and send spans.
    span_ids: [[u8; 8]; 3],
    route: RouteId,
    systems: [&'static str; 2],
    topic: Topic,
    payload_bytes: usize,
    received_at: Instant,
    accepted_at: Instant,
}

#[derive(Debug)]
struct HopResult {
    /// The acknowledgement level that the message reached, or the cause of its failure.
    outcome: Result<&'static str, &'static str>,
    attempts: u32,
    /// `None` if the message was filtered.
    sent_at: Option<Instant>,
    at: Instant,
}

impl HopResult {
    fn spans(&self) -> usize {
        if self.sent_at.is_some() { 3 } else { 2 }
    }
}
