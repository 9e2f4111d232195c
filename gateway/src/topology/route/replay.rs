//! Sends dead letters and delivered messages through a route again.

use std::collections::hash_map::{Entry, HashMap};
use std::future::poll_fn;
use std::task::Poll;

use tokio::time::Instant;
use weida_bridge::engine::Ends;
use weida_bridge::{Envelope, MessageId, Outcome, SourceHandle};

use crate::persistence::{Letters, RouteStorage, Usage};

/// The most replayed messages that are in the route at once.
const WINDOW: usize = 64;

/// The stored messages to send again, by number.
#[derive(Debug)]
pub(super) enum Replay {
    /// If any routes are listed, the messages enter each of those instead.
    DeadLetters(Vec<u64>, Vec<Ends>),
    History(Vec<u64>),
}

impl Replay {
    /// Sends the messages in order, and returns when the route has finished with them.
    ///
    /// A dead letter is removed once it is delivered or has become a new dead letter, in every
    /// route that does not filter it out.
    pub(super) async fn run(self, storage: &RouteStorage, ends: &Ends) {
        let sources = match &self {
            Self::DeadLetters(_, routes) if !routes.is_empty() => {
                let source = |route: &Ends| match route.engine().id() == ends.engine().id() {
                    true => route.replay_source(),
                    false => route.source(),
                };
                routes.iter().map(source).collect()
            }
            Self::DeadLetters(..) | Self::History(_) => vec![ends.replay_source()],
        };
        let mut window = Window {
            letters: storage.letters(),
            sources,
            taken: HashMap::new(),
        };
        let (Self::DeadLetters(numbers, _) | Self::History(numbers)) = &self;
        for &number in numbers {
            let envelope = match &self {
                Self::DeadLetters(..) => window.take_letter(storage, number).await,
                // A destination that remembers the old ID would drop it as a duplicate.
                Self::History(_) => storage.delivered(number).await.map(|envelope| Envelope {
                    id: MessageId::anew(),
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

struct Window<'a> {
    letters: &'a Letters,
    sources: Vec<SourceHandle>,
    /// The dead letters that are in a route. Their rows stay until they have all their outcomes.
    taken: HashMap<u64, TakenLetter>,
}

struct TakenLetter {
    usage: Usage,
    /// The number of routes that have not finished with it.
    pending: usize,
    /// Whether a route has delivered it or stored it again.
    is_taken: bool,
    /// Whether a route should have done so, and has not.
    has_failed: bool,
}

impl Window<'_> {
    async fn take_letter(&mut self, storage: &RouteStorage, number: u64) -> Option<Envelope> {
        let envelope = storage.letter(number).await?;
        let letter = TakenLetter {
            usage: self.letters.free(number)?,
            pending: self.sources.len(),
            is_taken: false,
            has_failed: false,
        };
        self.taken.insert(number, letter);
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
            let mut done = Vec::new();
            for ack in acks.drain(..) {
                let Entry::Occupied(mut entry) = self.taken.entry(ack.tag) else {
                    continue;
                };
                let letter = entry.get_mut();
                let is_new_letter = matches!(ack.outcome, Outcome::DeadLettered(_));
                let is_taken = ack.outcome.reached().is_some() || is_new_letter;
                let is_unwanted = ack.outcome == Outcome::Filtered || ack.outcome.reached_nobody();
                letter.is_taken |= is_taken;
                letter.has_failed |= !is_taken && !is_unwanted;
                letter.pending -= 1;
                if letter.pending > 0 {
                    continue;
                }
                let letter = entry.remove();
                if letter.has_failed || !letter.is_taken {
                    self.letters.restore(ack.tag, letter.usage);
                } else {
                    done.push(ack.tag);
                }
            }
            self.letters.remove_rows(done).await;
        }
    }
}
