//! Lets an operator watch the messages of a route, or those that the writers of a path put there.
//!
//! The route attaches a [`Span`] to each message that a [`Tap`] samples. The span copies the start
//! of the message and reports each step over a bounded channel, without waiting. The tap assembles
//! the steps into a [`TapRecord`] in its own task. A route without a tap pays one relaxed load per
//! message.

mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use weida_engine::engine::{Span, SpanEvent};
use weida_engine::{Envelope, MessageId, Outcome, Reason, Topic, WEIDA};

use self::record::Ending;
pub(crate) use self::record::{MessageSample, TapOutcome, TapRecord, shown_header};
use super::destination::Destination;

/// The capacity of a tap's channel. A message takes three updates, and one more per failure.
const MAX_UPDATES: usize = 512;
/// The number of unfinished messages that a tap follows. It forgets the oldest beyond that.
const MAX_UNFINISHED: usize = 256;

/// The messages that a tap selects.
#[derive(Debug)]
pub(crate) enum Selector {
    All,
    /// Those whose topic matches a filter in the source's syntax. In a syntax without wildcards,
    /// the filter is a prefix.
    Topic(String),
    Message(MessageId),
    /// Those that pass the route's rules, and whose topic at its path matches this weida filter.
    AtPath(String),
}

/// The open taps of one route.
#[derive(Debug, Default)]
pub(super) struct RouteTaps {
    /// The length of `samplers`, which is cheaper to read.
    count: AtomicUsize,
    samplers: ArcSwap<Vec<Arc<Sampler>>>,
}

/// The half of a tap that the route's sources use.
#[derive(Debug)]
struct Sampler {
    selector: Selector,
    /// The number of messages that may still be sampled.
    budget: AtomicU32,
    /// The number of selected messages, sampled or not.
    selected: AtomicU64,
    updates: mpsc::Sender<(u64, Update)>,
}

#[derive(Debug)]
enum Update {
    Received(Box<TapRecord>),
    Passed(Box<MessageSample>),
    Failed(Reason),
    Ended(Box<Ending>),
}

impl RouteTaps {
    /// Opens a tap that samples `budget` messages until it is [refilled](Tap::refill).
    pub(super) fn open(self: &Arc<Self>, selector: Selector, budget: u32) -> Tap {
        Self::open_all(vec![Arc::clone(self)], selector, budget)
    }

    /// Like [`open`](Self::open), for several routes that share the budget.
    pub(super) fn open_all(routes: Vec<Arc<Self>>, selector: Selector, budget: u32) -> Tap {
        let (sender, updates) = mpsc::channel(MAX_UPDATES);
        let sampler = Arc::new(Sampler {
            selector,
            budget: budget.into(),
            selected: AtomicU64::new(0),
            updates: sender,
        });
        for taps in &routes {
            taps.samplers.rcu(|open| {
                let all = open.iter().chain([&sampler]);
                all.cloned().collect::<Vec<_>>()
            });
            taps.count.fetch_add(1, Relaxed);
        }
        Tap {
            routes,
            sampler,
            updates,
            unfinished: BTreeMap::new(),
        }
    }

    /// Wraps a message's `span` once for each tap that samples the message.
    #[inline]
    pub(super) fn observe(
        &self,
        destination: &Arc<Destination>,
        envelope: &Envelope,
        span: Option<Box<dyn Span>>,
    ) -> Option<Box<dyn Span>> {
        if self.count.load(Relaxed) == 0 {
            return span;
        }
        self.sample(destination, envelope, span)
    }

    #[cold]
    fn sample(
        &self,
        destination: &Arc<Destination>,
        envelope: &Envelope,
        mut span: Option<Box<dyn Span>>,
    ) -> Option<Box<dyn Span>> {
        for sampler in self.samplers.load().iter() {
            if matches!(sampler.selector, Selector::AtPath(_)) {
                span = Some(Box::new(PathSpan {
                    sampler: Arc::clone(sampler),
                    destination: Arc::clone(destination),
                    inner: span.take(),
                }));
            } else if let Some(number) = sampler.admit(envelope) {
                let tap_span = TapSpan::new(number, destination, sampler, span.take());
                tap_span.send(|| Update::Received(Box::new(TapRecord::new(number, envelope))));
                span = Some(Box::new(tap_span));
            }
        }
        span
    }
}

impl Sampler {
    /// Returns the message's number if it is selected and within the budget.
    fn admit(&self, envelope: &Envelope) -> Option<u64> {
        let topic = &envelope.topic;
        let is_selected = match &self.selector {
            Selector::All => true,
            Selector::Topic(prefix) if topic.syntax().wildcards() == [None; 2] => {
                topic.as_str().starts_with(prefix)
            }
            Selector::Topic(filter) | Selector::AtPath(filter) => {
                topic.syntax().matches(filter, topic.as_str())
            }
            Selector::Message(id) => envelope.id == *id,
        };
        let number = is_selected.then(|| self.selected.fetch_add(1, Relaxed) + 1)?;
        let spend = |budget: u32| budget.checked_sub(1);
        self.budget.fetch_update(Relaxed, Relaxed, spend).ok()?;
        Some(number)
    }
}

/// Waits until a message has passed its writer's rules, because only then is its topic at the path
/// known. If the tap samples it, a [`TapSpan`] takes over.
#[derive(Debug)]
struct PathSpan {
    sampler: Arc<Sampler>,
    destination: Arc<Destination>,
    inner: Option<Box<dyn Span>>,
}

impl PathSpan {
    fn sample(&mut self, envelope: &Envelope) {
        let Destination { route, sink, .. } = &*self.destination;
        let Ok(name) = route.destination_name(envelope, &sink.reserved) else {
            return;
        };
        let at_path = Envelope {
            topic: Topic::new(&WEIDA, name),
            ..envelope.clone()
        };
        let Some(number) = self.sampler.admit(&at_path) else {
            return;
        };
        let span = TapSpan::new(number, &self.destination, &self.sampler, self.inner.take());
        span.send(|| {
            let mut record = TapRecord::new(number, &at_path);
            record.writer = Some(route.name.to_string());
            Update::Received(Box::new(record))
        });
        self.inner = Some(Box::new(span));
    }
}

impl Span for PathSpan {
    fn record(&mut self, event: SpanEvent<'_>) {
        let passed = match &event {
            SpanEvent::Passed(envelope) => Some(*envelope),
            SpanEvent::Failed(_) | SpanEvent::Spooled => None,
        };
        if let Some(inner) = &mut self.inner {
            inner.record(event);
        }
        // The new span misses this event, so its record has no output that repeats the input.
        if let Some(envelope) = passed {
            self.sample(envelope);
        }
    }

    fn end(self: Box<Self>, outcome: &Outcome, attempts: u32, sent_at: Option<Instant>) {
        if let Some(inner) = self.inner {
            inner.end(outcome, attempts, sent_at);
        }
    }
}

/// Reports the steps of one message to one tap. It holds no copy of the message, so a message that
/// waits in the route costs no more than before.
#[derive(Debug)]
struct TapSpan {
    number: u64,
    destination: Arc<Destination>,
    updates: mpsc::Sender<(u64, Update)>,
    last_failure: Option<Reason>,
    is_spooled: bool,
    has_ended: bool,
    inner: Option<Box<dyn Span>>,
}

impl TapSpan {
    fn new(
        number: u64,
        destination: &Arc<Destination>,
        sampler: &Sampler,
        inner: Option<Box<dyn Span>>,
    ) -> Self {
        Self {
            number,
            destination: Arc::clone(destination),
            updates: sampler.updates.clone(),
            last_failure: None,
            is_spooled: false,
            has_ended: false,
            inner,
        }
    }

    /// Sends an update, unless the tap is closed or behind.
    fn send(&self, update: impl FnOnce() -> Update) {
        if let Ok(permit) = self.updates.try_reserve() {
            permit.send((self.number, update()));
        }
    }
}

impl Span for TapSpan {
    fn record(&mut self, event: SpanEvent<'_>) {
        match event {
            SpanEvent::Passed(envelope) => {
                self.send(|| {
                    let sample = match self.destination.preview(envelope) {
                        Ok(preview) => MessageSample::output(&self.destination, &preview),
                        // The sink fails in the same way, and that becomes the outcome.
                        Err(_) => MessageSample::unnamed(envelope),
                    };
                    Update::Passed(sample.into())
                });
            }
            SpanEvent::Failed(reason) if self.last_failure.as_ref() == Some(reason) => {}
            SpanEvent::Failed(reason) => {
                self.send(|| Update::Failed(reason.clone()));
                self.last_failure = Some(reason.clone());
            }
            SpanEvent::Spooled => self.is_spooled = true,
        }
        if let Some(inner) = &mut self.inner {
            inner.record(event);
        }
    }

    fn end(mut self: Box<Self>, outcome: &Outcome, attempts: u32, sent_at: Option<Instant>) {
        self.send(|| {
            let ending = if self.is_spooled {
                Ending::plain(TapOutcome::Spooled)
            } else {
                Ending::new(outcome, self.destination.route.is_request)
            };
            Update::Ended(Box::new(Ending { attempts, ..ending }))
        });
        self.has_ended = true;
        if let Some(inner) = self.inner.take() {
            inner.end(outcome, attempts, sent_at);
        }
    }
}

impl Drop for TapSpan {
    fn drop(&mut self) {
        if !self.has_ended {
            self.send(|| Update::Ended(Box::new(Ending::plain(TapOutcome::NotAdmitted))));
        }
    }
}

/// An open tap. Dropping it closes the tap.
#[derive(Debug)]
pub(crate) struct Tap {
    routes: Vec<Arc<RouteTaps>>,
    sampler: Arc<Sampler>,
    updates: mpsc::Receiver<(u64, Update)>,
    unfinished: BTreeMap<u64, Unfinished>,
}

#[derive(Debug)]
struct Unfinished {
    record: TapRecord,
    /// Whether the record was already returned as [`TapOutcome::Waiting`].
    is_reported: bool,
}

impl Tap {
    /// Lets the route sample up to `budget` further messages.
    pub(crate) fn refill(&self, budget: u32) {
        self.sampler.budget.store(budget, Relaxed);
    }

    /// Returns the next message that has finished, or that has had no outcome for `max_wait`. The
    /// latter is returned a second time when it finishes.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn next(&mut self, max_wait: Duration) -> TapRecord {
        loop {
            let oldest = self.unfinished.values_mut().find(|open| !open.is_reported);
            let overdue = async {
                let Some(open) = oldest else {
                    return std::future::pending().await;
                };
                sleep_until(open.record.received_at + max_wait).await;
                open.is_reported = true;
                open.record.clone()
            };
            let (number, update) = tokio::select! {
                biased;
                Some(update) = self.updates.recv() => update,
                record = overdue => return record,
            };
            if let Some(record) = self.apply(number, update) {
                return record;
            }
        }
    }

    /// Applies an update, and returns the record if that finished it.
    fn apply(&mut self, number: u64, update: Update) -> Option<TapRecord> {
        match update {
            Update::Received(record) => {
                if self.unfinished.len() >= MAX_UNFINISHED {
                    self.unfinished.pop_first();
                }
                let open = Unfinished {
                    record: *record,
                    is_reported: false,
                };
                self.unfinished.insert(number, open);
            }
            Update::Passed(output) => {
                self.unfinished.get_mut(&number)?.record.output = Some(*output);
            }
            Update::Failed(reason) => {
                self.unfinished.get_mut(&number)?.record.reason = Some(reason.into());
            }
            Update::Ended(ending) => {
                return Some(self.unfinished.remove(&number)?.record.finish(*ending));
            }
        }
        None
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        for taps in &self.routes {
            taps.count.fetch_sub(1, Relaxed);
            taps.samplers.rcu(|open| {
                let others = open.iter().filter(|one| !Arc::ptr_eq(one, &self.sampler));
                others.cloned().collect::<Vec<_>>()
            });
        }
    }
}
