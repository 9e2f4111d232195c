//! Sends dead letters and delivered messages through a route again.

use std::collections::hash_map::{Entry, HashMap};
use std::future::poll_fn;
use std::task::Poll;

use tokio::time::Instant;
use weida_bridge::engine::RouteEnds;
use weida_bridge::{Envelope, MessageId, Outcome, SourceHandle};

use crate::storage::{DeadLetterQueue, DeadLetterUsage, RouteStorage};

/// Maximum number of replayed messages in the route at once.
const MAX_IN_FLIGHT: usize = 64;

/// The stored messages to send again, by number.
#[derive(Debug)]
pub(super) enum Replay {
    DeadLetters {
        numbers: Vec<u64>,
        /// If this is not empty, the messages are sent through each of these routes instead of
        /// their own.
        routes: Vec<RouteEnds>,
        /// Whether the route's own `when` decides on the messages.
        applies_when: bool,
    },
    History(Vec<u64>),
}

impl Replay {
    /// Sends the messages in order, and returns when all of them have an outcome.
    ///
    /// A dead letter is removed once every route that does not filter it out has delivered it or
    /// dead-lettered it again, or if its own route's `when` now excludes it.
    pub(super) async fn run(self, storage: &RouteStorage, ends: &RouteEnds) {
        let (Self::DeadLetters { numbers, .. } | Self::History(numbers)) = &self;
        let sources = match &self {
            Self::DeadLetters { routes, .. } if !routes.is_empty() => {
                let source = |route: &RouteEnds| match route.engine().id() == ends.engine().id() {
                    true => route.replay_source(),
                    false => route.source(),
                };
                routes.iter().map(source).collect()
            }
            Self::DeadLetters { .. } | Self::History(_) => {
                vec![ends.replay_source()]
            }
        };
        let mut window = ReplayWindow {
            dead_letters: storage.dead_letters(),
            sources,
            in_flight: HashMap::new(),
        };
        for &number in numbers {
            let envelope = match &self {
                Self::DeadLetters { applies_when, .. } => {
                    window
                        .take_dead_letter(storage, number, *applies_when)
                        .await
                }
                Self::History(_) => storage.read_delivered(number).await,
            };
            let Some(mut envelope) = envelope else {
                continue;
            };
            envelope.pin_arrival();
            if matches!(self, Self::History(_)) {
                // A destination that deduplicates by ID would drop the message otherwise.
                envelope.id = MessageId::next_replay();
            }
            envelope.received_at = Instant::now();
            envelope.expires_at = None;
            for source in &mut window.sources {
                source.push(Some(number), envelope.clone());
            }
            window.wait_until_at_most(MAX_IN_FLIGHT - 1).await;
        }
        window.wait_until_at_most(0).await;
    }
}

struct ReplayWindow<'a> {
    dead_letters: &'a DeadLetterQueue,
    sources: Vec<SourceHandle>,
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
    /// Whether the replay evaluates the route's `when` for this message.
    awaits_when: bool,
}

impl ReplayWindow<'_> {
    async fn take_dead_letter(
        &mut self,
        storage: &RouteStorage,
        number: u64,
        applies_when: bool,
    ) -> Option<Envelope> {
        let envelope = storage.read_dead_letter(number).await?;
        let dead_letter = ReplayedDeadLetter {
            usage: self.dead_letters.unindex(number)?,
            pending: self.sources.len(),
            is_handled: false,
            has_failed: false,
            awaits_when: applies_when,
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
                    || dead_letter.awaits_when && ack.outcome == Outcome::Filtered;
                let is_filtered =
                    ack.outcome == Outcome::Filtered || ack.outcome.had_no_subscribers();
                dead_letter.is_handled |= is_handled;
                dead_letter.has_failed |= !is_handled && !is_filtered;
                dead_letter.pending -= 1;
                if dead_letter.pending > 0 {
                    continue;
                }
                let dead_letter = entry.remove();
                if dead_letter.has_failed || !dead_letter.is_handled {
                    self.dead_letters.restore(ack.tag, dead_letter.usage);
                } else {
                    completed.push(ack.tag);
                }
            }
            self.dead_letters.remove_rows(completed).await;
        }
    }
}
