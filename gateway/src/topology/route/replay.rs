//! Sends dead letters and delivered messages through a route again.

use std::collections::hash_map::{Entry, HashMap};
use std::future::poll_fn;
use std::task::Poll;

use tokio::time::Instant;
use weida_bridge::engine::RouteEnds;
use weida_bridge::{Envelope, MessageId, Outcome, SourceHandle};

use crate::persistence::{DeadLetterQueue, DeadLetterUsage, RouteStorage};

/// Maximum number of replayed messages in the route at once.
const WINDOW: usize = 64;

/// The stored messages to send again, by number.
#[derive(Debug)]
pub(super) enum Replay {
    /// If any routes are listed, the messages enter each of those instead.
    DeadLetters(Vec<u64>, Vec<RouteEnds>),
    History(Vec<u64>),
}

impl Replay {
    /// Sends the messages in order, and returns when the route has finished with them.
    ///
    /// A dead letter is removed once it is delivered or has become a new dead letter, in every
    /// route that does not filter it out.
    pub(super) async fn run(self, storage: &RouteStorage, ends: &RouteEnds) {
        let sources = match &self {
            Self::DeadLetters(_, routes) if !routes.is_empty() => {
                let source = |route: &RouteEnds| match route.engine().id() == ends.engine().id() {
                    true => route.replay_source(),
                    false => route.source(),
                };
                routes.iter().map(source).collect()
            }
            Self::DeadLetters(..) | Self::History(_) => vec![ends.replay_source()],
        };
        let mut window = ReplayWindow {
            dead_letters: storage.dead_letters(),
            sources,
            in_flight: HashMap::new(),
        };
        let (Self::DeadLetters(numbers, _) | Self::History(numbers)) = &self;
        for &number in numbers {
            let envelope = match &self {
                Self::DeadLetters(..) => window.take_dead_letter(storage, number).await,
                // A destination that deduplicates by ID would drop the message otherwise.
                Self::History(_) => storage.delivered(number).await.map(|envelope| Envelope {
                    id: MessageId::next_replay(),
                    ..envelope
                }),
            };
            let Some(mut envelope) = envelope else {
                continue;
            };
            envelope.received_at = Instant::now();
            envelope.expires_at = None;
            for source in &mut window.sources {
                source.push(Some(number), envelope.clone());
            }
            window.wait_for(WINDOW - 1).await;
        }
        window.wait_for(0).await;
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
    /// The number of routes that have not finished with it.
    pending: usize,
    /// Whether a route has delivered it or stored it again.
    is_handled: bool,
    /// Whether a route that accepted it has done neither.
    has_failed: bool,
}

impl ReplayWindow<'_> {
    async fn take_dead_letter(&mut self, storage: &RouteStorage, number: u64) -> Option<Envelope> {
        let envelope = storage.read_dead_letter(number).await?;
        let dead_letter = ReplayedDeadLetter {
            usage: self.dead_letters.unindex(number)?,
            pending: self.sources.len(),
            is_handled: false,
            has_failed: false,
        };
        self.in_flight.insert(number, dead_letter);
        Some(envelope)
    }

    async fn wait_for(&mut self, outstanding: usize) {
        let mut acks = Vec::new();
        let is_behind = |source: &SourceHandle| source.outstanding() > outstanding;
        while self.sources.iter().any(is_behind) {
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
                let is_handled = ack.outcome.reached().is_some() || is_dead_lettered;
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
