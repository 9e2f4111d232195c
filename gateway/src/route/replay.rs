//! Sends dead letters through a route again.

use std::collections::hash_map::{Entry, HashMap};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::engine::RouteEnds;
use weida_engine::{Envelope, Outcome, SourceHandle};

use crate::storage::{DeadLetterQueue, DeadLetterUsage, RouteStorage, Unindexed};

/// Maximum number of replayed messages in the route at once.
const MAX_IN_FLIGHT: usize = 64;
/// Fewer are in the route if that many of the latest one would exceed this size.
const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;

/// The dead letters to send again, by number.
#[derive(Debug)]
pub(super) struct Replay {
    pub(super) numbers: Vec<u64>,
    /// The dead letters that follow `numbers`.
    pub(super) rest: Option<Unindexed>,
    /// If this is not empty, the messages are sent through each of these routes instead of their
    /// own.
    pub(super) routes: Vec<RouteEnds>,
    /// Whether the route's own `when` decides on the messages.
    pub(super) applies_when: bool,
}

impl Replay {
    /// Sends the messages in order, and returns when all of them have an outcome.
    ///
    /// A dead letter is removed once every route that does not filter it out has delivered it or
    /// dead-lettered it again, or if its own route's `when` now excludes it.
    pub(super) async fn run(self, storage: &RouteStorage, ends: &RouteEnds) {
        let source = |route: &RouteEnds| {
            if route.engine().id() == ends.engine().id() {
                route.replay_source()
            } else {
                route.source()
            }
        };
        let sources = if self.routes.is_empty() {
            vec![ends.replay_source()]
        } else {
            self.routes.iter().map(source).collect()
        };
        let mut window = ReplayWindow {
            dead_letters: storage.dead_letters(),
            sources,
            applies_when: self.applies_when,
            in_flight: HashMap::new(),
        };
        for number in self.numbers {
            window.send(storage, number).await;
        }
        if let Some(mut rest) = self.rest {
            while let Some(page) = window.dead_letters.next_page(&mut rest).await {
                for (number, usage) in page {
                    // The readers of a removed filter are looked up only for indexed dead letters.
                    if !usage.lacks_payload && !usage.has_removed_filter {
                        window.send(storage, number).await;
                    }
                }
            }
        }
        window.wait_until_at_most(0).await;
    }
}

struct ReplayWindow<'a> {
    dead_letters: &'a DeadLetterQueue,
    sources: Vec<SourceHandle>,
    applies_when: bool,
    /// The dead letters being replayed. Their rows remain until every route has reported an
    /// outcome.
    in_flight: HashMap<u64, ReplayedDeadLetter>,
}

struct ReplayedDeadLetter {
    usage: DeadLetterUsage,
    /// The number of routes that have not reported an outcome yet.
    pending: usize,
    /// Whether any route has delivered the message or dead-lettered it again.
    is_handled: bool,
    /// Whether any route reported an outcome other than delivered, dead-lettered or filtered.
    has_failed: bool,
    /// Whether any route has dead-lettered the message again.
    is_dead_lettered: bool,
}

impl ReplayWindow<'_> {
    async fn send(&mut self, storage: &RouteStorage, number: u64) {
        let Some(mut envelope) = self.take_dead_letter(storage, number).await else {
            return;
        };
        envelope.pin_arrival();
        envelope.received_at = Instant::now();
        envelope.prior_age = Duration::ZERO;
        envelope.clear_expiry();
        for source in &mut self.sources {
            source.push(Some(number), envelope.clone());
        }
        let fitting = MAX_IN_FLIGHT_BYTES / envelope.payload.len().max(1);
        self.wait_until_at_most(fitting.clamp(1, MAX_IN_FLIGHT) - 1)
            .await;
    }

    async fn take_dead_letter(&mut self, storage: &RouteStorage, number: u64) -> Option<Envelope> {
        let row = self.dead_letters.read(number).await.ok()??;
        let envelope = storage.envelope(row.message.clone())?;
        let dead_letter = ReplayedDeadLetter {
            usage: self.dead_letters.take_row(number, &row)?,
            pending: self.sources.len(),
            is_handled: false,
            has_failed: false,
            is_dead_lettered: false,
        };
        self.in_flight.insert(number, dead_letter);
        Some(envelope)
    }

    async fn wait_until_at_most(&mut self, outstanding: usize) {
        let mut acks = Vec::new();
        let exceeds_limit = |source: &SourceHandle| source.outstanding() > outstanding;
        while self.sources.iter().any(exceeds_limit) {
            poll_fn(|cx| {
                let mut poll = Poll::Pending;
                for source in &mut self.sources {
                    if source.poll_acks(cx, &mut acks).is_ready() {
                        poll = Poll::Ready(());
                    }
                }
                poll
            })
            .await;
            let mut completed = Vec::new();
            for ack in acks.drain(..) {
                let Entry::Occupied(mut entry) = self.in_flight.entry(ack.tag) else {
                    continue;
                };
                let dead_letter = entry.get_mut();
                let is_dead_lettered = matches!(ack.outcome, Outcome::DeadLettered(_));
                let is_handled = ack.outcome.reached().is_some()
                    || is_dead_lettered
                    || self.applies_when && ack.outcome == Outcome::Filtered;
                let is_filtered =
                    ack.outcome == Outcome::Filtered || ack.outcome.had_no_subscribers();
                dead_letter.is_handled |= is_handled;
                dead_letter.has_failed |= !is_handled && !is_filtered;
                dead_letter.is_dead_lettered |= is_dead_lettered;
                dead_letter.pending -= 1;
                if dead_letter.pending > 0 {
                    continue;
                }
                let dead_letter = entry.remove();
                let stays = dead_letter.has_failed || !dead_letter.is_handled;
                if stays || dead_letter.is_dead_lettered {
                    self.dead_letters.count_failed_replay();
                }
                if stays {
                    self.dead_letters.restore(ack.tag, dead_letter.usage);
                } else {
                    completed.push(ack.tag);
                }
            }
            self.dead_letters.remove_rows(completed).await;
        }
    }
}
