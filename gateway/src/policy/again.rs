//! What a route keeps, and the way back into it: for messages that waited on the disk, and for dead letters that an operator sends
//! again.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use weida_bridge::{Envelope, FabricError, MessageId, Outcome};

use super::crew::Crew;
use super::dead::Halt;
use super::message::{Attempt, Mark, Message};
use super::observe::ObserveLayer;
use super::spill::{Below, Spill, guarded};
use super::stop::Successor;
use crate::kept::{History, Letters, Spool};

/// Dead letters of one route on their way again at once.
const MAX_AGAIN: usize = 64;

/// What one route keeps beyond its memory.
#[derive(Debug)]
pub struct Keeping {
    /// Messages that wait on the disk; `None` where nothing does.
    pub spool: Option<Arc<Spool>>,
    /// Dead letters; `None` in a process without a store.
    pub letters: Option<Arc<Letters>>,
    /// What was delivered lately, where that is kept.
    pub history: Option<Arc<History>>,
    /// Whether one message holds the route up.
    pub halt: Arc<Halt>,
    again: OnceLock<Again>,
    successor: Successor,
    places: Arc<Semaphore>,
}

/// The stack below the filter, which a message passes once.
#[derive(Debug)]
pub(super) struct Again {
    pub(super) below: Below,
    /// The same for one whose turn has come already.
    pub(super) turn: Below,
    /// The route stops at a message that nobody takes.
    pub(super) stops: bool,
    pub(super) spill: Option<Arc<Spill>>,
    pub(super) observe: ObserveLayer,
    pub(super) crew: Arc<Crew>,
    /// Where messages live: whoever sends one again may be on another runtime.
    pub(super) runtime: Option<Handle>,
}

impl Again {
    /// Runs `work` where messages live.
    fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        let _entered = self.runtime.as_ref().map(Handle::enter);
        self.crew.spawn(work);
    }
}

impl Keeping {
    /// What a route keeps whose stack is not built yet.
    #[must_use]
    pub fn new(
        spool: Option<Arc<Spool>>,
        letters: Option<Arc<Letters>>,
        history: Option<Arc<History>>,
        halt: Arc<Halt>,
    ) -> Arc<Self> {
        Arc::new(Self {
            spool,
            letters,
            history,
            halt,
            again: OnceLock::new(),
            successor: Successor::default(),
            places: Arc::new(Semaphore::new(MAX_AGAIN)),
        })
    }

    /// The same for another configuration of the route: a message that holds it up under the old one does so still.
    #[must_use]
    pub fn after(&self, old: &Self) -> Arc<Self> {
        let (spool, letters) = (self.spool.clone(), self.letters.clone());
        Self::new(spool, letters, self.history.clone(), Arc::clone(&old.halt))
    }

    /// Where a message goes whose turn comes when another configuration is in force.
    pub(super) fn successor(&self) -> Successor {
        Arc::clone(&self.successor)
    }

    /// The configuration with `next` is in force: what holds the route up is judged by that one, and holds up nothing if that one does
    /// not stop.
    pub fn hand_over(&self, next: &Self) {
        let Some(again) = next.again.get() else {
            return;
        };
        // It has none: it was in force until now.
        let _: Result<(), Below> = self.successor.set(again.turn.clone());
        if !again.stops {
            self.halt.go_on();
        }
    }

    pub(super) fn set_again(&self, again: Again) {
        // Set once, while the stack is built.
        let _: Result<(), Again> = self.again.set(again);
    }

    /// What reads the route's spool until this configuration of it is `gone`, or the process is to `stop`; `None` where nothing is
    /// spooled.
    pub fn reader(
        &self,
        gone: CancellationToken,
        stop: CancellationToken,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let again = self.again.get()?;
        let spill = Arc::clone(again.spill.as_ref()?);
        Some(spill.read(again.below.clone(), gone, stop))
    }

    /// What removes old messages from the history until this configuration of the route is `gone`, or the process is to `stop`; `None`
    /// where there is none.
    pub fn cleaner(
        &self,
        gone: CancellationToken,
        stop: CancellationToken,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let history = Arc::clone(self.history.as_ref()?);
        Some(async move {
            tokio::select! {
                () = gone.cancelled() => {}
                () = stop.cancelled() => {}
                () = history.clean() => {}
            }
        })
    }

    /// Sends what was delivered in the last `time` again, as new messages in their order; says how many there are.
    pub async fn replay_since(self: &Arc<Self>, time: Duration) -> usize {
        let (Some(history), Some(again)) = (&self.history, self.again.get()) else {
            return 0;
        };
        let numbers = history.numbers(time).await;
        let (count, this) = (numbers.len(), Arc::clone(self));
        again.run(async move {
            for number in numbers {
                let place = Arc::clone(&this.places).acquire_owned().await;
                let Some(history) = &this.history else { return };
                // One that is gone meanwhile, or cannot be read, is not sent.
                if let Ok(Some(mut envelope)) = history.read(number).await {
                    // It arrived before, and a destination that remembers its id would take this one for a repetition.
                    envelope.id = MessageId::anew();
                    this.send(envelope, async move |_outcome| drop(place));
                }
            }
        });
        count
    }

    /// Sends a message on its way as a new one; `ended` hears what became of it.
    fn send<F>(
        &self,
        mut envelope: Envelope,
        ended: impl FnOnce(Result<Outcome, FabricError>) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(again) = self.again.get() else {
            return;
        };
        let now = Instant::now();
        envelope.received_at = now;
        envelope.expires_at = None;
        let life = again.observe.ledger.born(envelope.payload.len());
        let mark = Mark::new(now);
        let attempt = Attempt::first(Message {
            envelope,
            mark: mark.clone(),
        });
        // Not asked whether it is ready: full dead letters must not keep one of them from leaving. It waits for room inside.
        let passing = again.below.clone().call(attempt);
        let watched = Box::pin(guarded(passing, Arc::clone(&again.crew)));
        let followed = again.observe.follow(life, mark, None, watched);
        again
            .crew
            .follow(now, async move { ended(followed.await).await });
    }

    /// Sends dead letters on their way again, as new messages without the time that they spent; says how many there are of these
    /// numbers. One that fails again is a new dead letter, one that is cut stays the old one.
    #[must_use]
    pub fn replay(self: &Arc<Self>, numbers: Vec<u64>) -> usize {
        let (Some(letters), Some(again)) = (&self.letters, self.again.get()) else {
            return 0;
        };
        let known = letters.numbers();
        let numbers: Vec<u64> = numbers
            .into_iter()
            .filter(|number| known.binary_search(number).is_ok())
            .collect();
        let count = numbers.len();
        let this = Arc::clone(self);
        again.run(async move {
            for number in numbers {
                let place = Arc::clone(&this.places).acquire_owned().await;
                let Some(letters) = &this.letters else { return };
                // A row that cannot be read now is a dead letter as before.
                let Ok(Some(row)) = letters.read(number).await else {
                    continue;
                };
                let shelf = letters.shelf();
                let envelope = row.message.envelope(shelf.route.clone(), &shelf.clock);
                let Some((envelope, bytes)) = envelope.zip(letters.free(number)) else {
                    continue;
                };
                let letters = Arc::clone(letters);
                this.send(envelope, async move |outcome| {
                    if has_ended(&outcome) {
                        letters.forget(number).await;
                    } else {
                        letters.back(number, bytes);
                    }
                    drop(place);
                });
            }
        });
        count
    }
}

/// Whether the old dead letter is needed no more: its message arrived, or is a new one.
fn has_ended(result: &Result<Outcome, FabricError>) -> bool {
    result.as_ref().is_ok_and(|outcome| {
        outcome.reached().is_some() || matches!(outcome, Outcome::DeadLettered(_))
    })
}
