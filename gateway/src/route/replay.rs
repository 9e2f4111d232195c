//! Sends dead letters through a route again.

use std::collections::hash_map::{Entry, HashMap};
use std::future::poll_fn;
use std::iter::repeat_n;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::engine::{RouteEnds, ValueTracker as _};
use weida_engine::{Engine, Outcome, SourceHandle};

use crate::storage::{DeadLetterUsage, Freshness, RouteStorage, SelectedDeadLetter, Unindexed};

/// The next page of dead letters is read while the routes have fewer than this many.
const WINDOW_MESSAGES: usize = 256;
/// The same for their size in bytes.
const WINDOW_BYTES: usize = 4 << 20;

/// What a replay does to a value at the destination that is newer than a dead letter of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewerValues {
    /// The value stays, and so does the dead letter.
    Keep,
    Overwrite,
}

/// The numbers of the dead letters that were selected for a replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplayCounts {
    pub(crate) queued: usize,
    /// Those that stay, because the destination has a newer value of their key.
    pub(crate) superseded: usize,
    /// The queued ones for which that is unknown.
    pub(crate) unchecked: usize,
}

/// The dead letters to send again, by number.
#[derive(Debug)]
pub(super) struct Replay {
    /// Sorted.
    pub(super) numbers: Vec<u64>,
    /// The dead letters that follow `numbers`.
    pub(super) rest: Option<Unindexed>,
    /// If this is not empty, the messages are sent through each of these routes instead of their
    /// own.
    pub(super) routes: Vec<RouteEnds>,
    /// Whether the route's own `when` decides on the messages.
    pub(super) applies_when: bool,
    /// Whether the destination has values by key, of which the replay must not overwrite newer ones.
    pub(super) keeps_newer_values: bool,
}

impl Replay {
    /// Counts what the replay would do now in the route of `engine`.
    pub(super) async fn count(&self, storage: &RouteStorage, engine: &Engine) -> ReplayCounts {
        let selected = self.numbers.len() + self.rest.as_ref().map_or(0, |rest| rest.messages);
        let mut superseded = 0;
        let mut unchecked = 0;
        if self.keeps_newer_values {
            let dead_letters = storage.dead_letters();
            let mut count_page = |page: Vec<SelectedDeadLetter>| {
                for letter in page {
                    match current_freshness(letter, storage, engine) {
                        Freshness::Current => {}
                        Freshness::Superseded => superseded += 1,
                        Freshness::Unknown => unchecked += 1,
                    }
                }
            };
            let mut numbers = self.numbers.as_slice();
            while let Some(page) = dead_letters.next_listed(&mut numbers).await {
                count_page(page);
            }
            if let Some(mut rest) = self.rest.clone() {
                while let Some(page) = dead_letters.next_unindexed(&mut rest).await {
                    count_page(page);
                }
            }
        }
        ReplayCounts {
            queued: selected.saturating_sub(superseded),
            superseded,
            unchecked,
        }
    }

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
        let dead_letters = storage.dead_letters();
        let mut window = ReplayWindow {
            storage,
            sources,
            applies_when: self.applies_when,
            keeps_newer_values: self.keeps_newer_values,
            in_flight: HashMap::new(),
            bytes: 0,
        };
        let mut numbers = self.numbers.as_slice();
        while let Some(page) = dead_letters.next_listed(&mut numbers).await {
            window.send(page).await;
        }
        if let Some(mut rest) = self.rest {
            while let Some(mut page) = dead_letters.next_unindexed(&mut rest).await {
                // The readers of a removed filter are looked up only for indexed dead letters.
                page.retain(|letter| {
                    !letter.usage.lacks_payload && !letter.usage.has_removed_filter
                });
                window.send(page).await;
            }
        }
        while !window.in_flight.is_empty() {
            window.handle_acks().await;
        }
        dead_letters.refill().await;
    }
}

/// Returns the freshness of a dead letter under the route's current configuration. After an edit, it
/// may get another key than the one that was tracked.
fn current_freshness(
    letter: SelectedDeadLetter,
    storage: &RouteStorage,
    engine: &Engine,
) -> Freshness {
    let values = &storage.dead_letters().values;
    let freshness = values.freshness(letter.number, &letter.message);
    let tracked_key = letter.message.value_key().map(|(key, _)| key);
    if freshness == Freshness::Superseded {
        return freshness;
    }
    let envelope = storage.envelope(letter.message);
    let Some(mut envelope) = envelope.filter(|envelope| values.replaces_value(envelope)) else {
        return Freshness::Current;
    };
    if let Some(filter) = engine.filter() {
        // A message that fails here fails in the replay too, and overwrites nothing.
        let _: Result<(), _> = filter.apply(&mut envelope, Some(engine.id()));
    }
    if values.key(&envelope) == tracked_key {
        freshness
    } else {
        Freshness::Unknown
    }
}

struct ReplayWindow<'a> {
    storage: &'a RouteStorage,
    sources: Vec<SourceHandle>,
    applies_when: bool,
    keeps_newer_values: bool,
    /// The dead letters being replayed. Their rows remain until every route has reported an
    /// outcome.
    in_flight: HashMap<u64, ReplayedDeadLetter>,
    /// The total size of those.
    bytes: usize,
}

struct ReplayedDeadLetter {
    usage: DeadLetterUsage,
    bytes: usize,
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
    /// Sends a page of dead letters, and waits until there is room for another.
    async fn send(&mut self, page: Vec<SelectedDeadLetter>) {
        // All leave the queue before the wait. A discard would otherwise miss the copies in `page`.
        for letter in page {
            self.push(letter);
        }
        while self.in_flight.len() >= WINDOW_MESSAGES || self.bytes >= WINDOW_BYTES {
            self.handle_acks().await;
        }
    }

    fn push(&mut self, letter: SelectedDeadLetter) {
        let SelectedDeadLetter {
            number,
            usage,
            message,
        } = letter;
        let values = &self.storage.dead_letters().values;
        if self.keeps_newer_values && values.freshness(number, &message) == Freshness::Superseded {
            return;
        }
        let bytes = message.size();
        let Some(mut envelope) = self.storage.envelope(message) else {
            return;
        };
        if !self.storage.dead_letters().take(number, usage) {
            return;
        }
        let dead_letter = ReplayedDeadLetter {
            usage,
            bytes,
            pending: self.sources.len(),
            is_handled: false,
            has_failed: false,
            is_dead_lettered: false,
        };
        self.in_flight.insert(number, dead_letter);
        self.bytes += bytes;
        envelope.pin_arrival();
        envelope.received_at = Instant::now();
        envelope.prior_age = Duration::ZERO;
        envelope.clear_expiry();
        envelope.set_keeps_newer_value(self.keeps_newer_values);
        let copies = repeat_n(envelope, self.sources.len());
        for (source, copy) in self.sources.iter_mut().zip(copies) {
            source.push(Some(number), copy);
        }
    }

    /// Waits for the routes, and deletes the rows that they have finished with in one write.
    async fn handle_acks(&mut self) {
        let dead_letters = self.storage.dead_letters();
        let mut acks = Vec::new();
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
        for ack in acks {
            let Entry::Occupied(mut entry) = self.in_flight.entry(ack.tag) else {
                continue;
            };
            let dead_letter = entry.get_mut();
            let is_dead_lettered = matches!(ack.outcome, Outcome::DeadLettered(_));
            let is_handled = ack.outcome.reached().is_some()
                || is_dead_lettered
                || self.applies_when && ack.outcome == Outcome::Filtered;
            let is_filtered = ack.outcome == Outcome::Filtered || ack.outcome.had_no_subscribers();
            dead_letter.is_handled |= is_handled;
            dead_letter.has_failed |= !is_handled && !is_filtered;
            dead_letter.is_dead_lettered |= is_dead_lettered;
            dead_letter.pending -= 1;
            if dead_letter.pending > 0 {
                continue;
            }
            let dead_letter = entry.remove();
            self.bytes -= dead_letter.bytes;
            let stays = dead_letter.has_failed || !dead_letter.is_handled;
            if stays || dead_letter.is_dead_lettered {
                dead_letters.count_failed_replay();
            }
            if stays {
                dead_letters.restore(ack.tag, dead_letter.usage);
            } else {
                completed.push(ack.tag);
            }
        }
        dead_letters.remove_rows(completed).await;
    }
}
