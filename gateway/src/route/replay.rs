//! Sends dead letters and delivered messages through a route again.

use std::collections::HashMap;

use tokio::time::Instant;
use weida_bridge::engine::Ends;
use weida_bridge::{Envelope, MessageId, Outcome, SourceHandle};

use crate::kept::{Letters, RouteStorage, Usage};

/// The most replayed messages that are in the route at once.
const WINDOW: usize = 64;

/// The stored messages to send again, by number.
#[derive(Debug)]
pub(super) enum Replay {
    /// With another route's ends, they enter that route as new messages.
    DeadLetters(Vec<u64>, Option<Ends>),
    History(Vec<u64>),
}

impl Replay {
    /// Sends the messages in order, and returns when the route has finished with them.
    ///
    /// A dead letter is removed once it is delivered or has become a new dead letter.
    pub(super) async fn run(self, storage: &RouteStorage, ends: &Ends) {
        let source = match &self {
            Self::DeadLetters(_, Some(other)) => other.source(),
            Self::DeadLetters(_, None) | Self::History(_) => ends.replay_source(),
        };
        let mut window = Window {
            letters: storage.letters(),
            source,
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
            window.source.push(Some(number), envelope);
            window.wait_for(WINDOW - 1).await;
        }
        window.wait_for(0).await;
    }
}

struct Window<'a> {
    letters: &'a Letters,
    source: SourceHandle,
    /// The dead letters that are in the route. Their rows stay until they have an outcome.
    taken: HashMap<u64, Usage>,
}

impl Window<'_> {
    async fn take_letter(&mut self, storage: &RouteStorage, number: u64) -> Option<Envelope> {
        let envelope = storage.letter(number).await?;
        self.taken.insert(number, self.letters.free(number)?);
        Some(envelope)
    }

    async fn wait_for(&mut self, outstanding: usize) {
        let mut acks = Vec::new();
        while self.source.outstanding() > outstanding {
            self.source.acks(&mut acks).await;
            let mut done = Vec::new();
            for ack in acks.drain(..) {
                let Some(usage) = self.taken.remove(&ack.tag) else {
                    continue;
                };
                let is_new_letter = matches!(ack.outcome, Outcome::DeadLettered(_));
                if ack.outcome.reached().is_some() || is_new_letter {
                    done.push(ack.tag);
                } else {
                    self.letters.restore(ack.tag, usage);
                }
            }
            self.letters.remove_rows(done).await;
        }
    }
}
