//! Whether a route's destination takes messages, and the layer that waits for it.
//!
//! Waiting is not failing: while the destination as a whole is away no attempt is started, none is counted, and the
//! route's own clock stands still ([`super::deadline`]); only a message's `expires_at` runs on. The runtime redials for
//! ever, so this file only remembers what it reports.
//!
//! | The destination | attempts | the clock |
//! | --- | --- | --- |
//! | is not connected | wait | stands still |
//! | failed so often that its breaker is not closed | a few probes | stands still |
//! | is connected and has taken nothing for [`BLOCKED_AFTER`], although somebody waits at its door | wait there | stands still, from the moment when it stopped taking |
//! | takes messages, however slowly | go | runs |

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::{FabricError, Outcome};

use super::message::Attempt;

/// A destination that takes nothing for so long is blocked; one that takes something more often is slow.
pub const BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// Whether one destination takes messages, and how long it did not.
#[derive(Debug)]
pub struct Presence {
    standing: watch::Sender<Standing>,
    absence: Mutex<Absence>,
    /// Attempts that wait until the destination takes them.
    at_door: AtomicUsize,
    /// When it took one for the last time, or the first one came to its door; milliseconds after `created`.
    quiet_since: AtomicU64,
    /// Somebody found it blocked.
    found_blocked: AtomicBool,
    created: Instant,
}

/// What who waits is told.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Standing {
    /// It is connected.
    here: bool,
    /// The time of messages passes.
    runs: bool,
}

#[derive(Debug, Default)]
struct Absence {
    /// The last absences that ended, oldest first; no two of them overlap.
    past: VecDeque<(Instant, Instant)>,
    /// Start of the absence that is going on, for whatever reason.
    since: Option<Instant>,
    gone: bool,
    /// Breakers that are not closed; after a reload there may be one of each configuration.
    tripped: usize,
    blocked: bool,
    /// How often it was reported to be there.
    visits: u64,
}

impl Absence {
    /// Takes one of the reasons up or back; `since` is when that began.
    fn settle(&mut self, since: Instant, now: Instant) {
        let away = self.gone || self.tripped > 0 || self.blocked;
        match (away, self.since) {
            (true, None) => {
                let last = self.past.back().map(|(_, end)| *end);
                self.since = Some(last.map_or(since, |end| end.max(since)));
            }
            (false, Some(since)) => {
                if self.past.len() == MAX_ABSENCES
                    && let Some((start, end)) = self.past.pop_front()
                    && let Some((next, _)) = self.past.front_mut()
                {
                    // Not forgotten: the next one is longer by as much.
                    *next = next.checked_sub(end - start).unwrap_or(start);
                }
                self.past.push_back((since, now));
                self.since = None;
            }
            (true, Some(_)) | (false, None) => {}
        }
    }
}

/// Absences remembered one by one; the earlier ones are remembered as one.
const MAX_ABSENCES: usize = 64;

/// How long the destination of one message was away in its life. Asked after each absence it is exact, however many there are.
#[derive(Clone, Debug)]
pub struct Away {
    /// What was before this is in `so_far`: the end of an absence, or the beginning of that life.
    from: Instant,
    so_far: Duration,
}

impl Away {
    /// Of a life that began then.
    #[must_use]
    pub const fn since(from: Instant) -> Self {
        Self {
            from,
            so_far: Duration::ZERO,
        }
    }
}

impl Presence {
    /// A destination that is there from the start.
    #[must_use]
    pub fn here() -> Arc<Self> {
        Self::new(Instant::now(), false)
    }

    /// A destination that has not been reached yet.
    #[must_use]
    pub fn away(now: Instant) -> Arc<Self> {
        Self::new(now, true)
    }

    fn new(now: Instant, gone: bool) -> Arc<Self> {
        Arc::new(Self {
            standing: watch::Sender::new(Standing {
                here: !gone,
                runs: !gone,
            }),
            absence: Mutex::new(Absence {
                since: gone.then_some(now),
                gone,
                ..Absence::default()
            }),
            at_door: AtomicUsize::new(0),
            quiet_since: AtomicU64::new(0),
            found_blocked: AtomicBool::new(false),
            created: now,
        })
    }

    /// Records that the destination came or went; saying the same twice changes nothing.
    pub fn set(&self, here: bool, now: Instant) {
        let mut absence = self.lock();
        absence.visits += u64::from(here);
        if here && absence.gone {
            // It could take nothing meanwhile, and that is counted already.
            self.quiet_since.store(self.stamp(now), Ordering::Relaxed);
        }
        absence.gone = !here;
        absence.settle(now, now);
        self.tell(&absence);
    }

    /// Records that a breaker opened, or that it closed again; each says so once.
    pub(super) fn trip(&self, tripped: bool, now: Instant) {
        let mut absence = self.lock();
        absence.tripped = match tripped {
            true => absence.tripped + 1,
            false => absence.tripped.saturating_sub(1),
        };
        absence.settle(now, now);
        self.tell(&absence);
    }

    /// Which stay of the destination this is; for [`Presence::leaves`].
    #[must_use]
    pub fn visit(&self) -> u64 {
        self.lock().visits
    }

    /// Records that the destination said goodbye during `visit`. It counts as away until it is reported again; when it was
    /// reported since, the goodbye is old news and changes nothing.
    pub fn leaves(&self, visit: u64, now: Instant) {
        let mut absence = self.lock();
        if absence.visits == visit && !absence.gone {
            absence.gone = true;
            absence.settle(now, now);
            self.tell(&absence);
        }
    }

    /// An attempt waits until the destination takes it.
    pub(super) fn knock(&self) {
        if self.at_door.load(Ordering::Relaxed) == 0 {
            let now = self.stamp(Instant::now());
            self.quiet_since.store(now, Ordering::Relaxed);
        }
        self.at_door.fetch_add(1, Ordering::Relaxed);
    }

    /// The destination took an attempt that waited.
    pub(super) fn took(&self, now: Instant) {
        let quiet = self.quiet_since.swap(self.stamp(now), Ordering::Relaxed);
        self.at_door.fetch_sub(1, Ordering::Relaxed);
        let since = self.created + Duration::from_millis(quiet);
        let was_blocked = now.saturating_duration_since(since) >= BLOCKED_AFTER;
        if was_blocked || self.found_blocked.load(Ordering::Relaxed) {
            // Also when nobody asked while it was so.
            self.unblock(Some(since), now);
        }
    }

    /// An attempt gave up waiting.
    pub(super) fn turned_away(&self) {
        let was_last = self.at_door.fetch_sub(1, Ordering::Relaxed) == 1;
        if was_last && self.found_blocked.load(Ordering::Relaxed) {
            self.unblock(None, Instant::now());
        }
    }

    fn unblock(&self, since: Option<Instant>, now: Instant) {
        let mut absence = self.lock();
        if let Some(since) = since.filter(|_| !absence.blocked) {
            absence.blocked = true;
            absence.settle(since, now);
        }
        absence.blocked = false;
        self.found_blocked.store(false, Ordering::Relaxed);
        absence.settle(now, now);
        self.tell(&absence);
    }

    /// Whether the destination is connected and takes nothing. From the first one who asks on, the clock of all stands still.
    pub fn is_blocked(&self, now: Instant) -> bool {
        let quiet = self.quiet_since.load(Ordering::Relaxed);
        let since = self.created + Duration::from_millis(quiet);
        let waits = self.at_door.load(Ordering::Relaxed) > 0;
        if !waits || now.saturating_duration_since(since) < BLOCKED_AFTER {
            return false;
        }
        let mut absence = self.lock();
        // It may have taken one since.
        if self.quiet_since.load(Ordering::Relaxed) != quiet || absence.gone {
            return false;
        }
        absence.blocked = true;
        self.found_blocked.store(true, Ordering::Relaxed);
        absence.settle(since, now);
        self.tell(&absence);
        true
    }

    fn stamp(&self, now: Instant) -> u64 {
        let after = now.saturating_duration_since(self.created);
        u64::try_from(after.as_millis()).unwrap_or(u64::MAX)
    }

    /// Tells who waits what is known now. Under the lock, so that the last word said is the last thing known; and the duration
    /// is settled before anybody can wake up and ask for it.
    fn tell(&self, absence: &Absence) {
        let standing = Standing {
            here: !absence.gone,
            runs: absence.since.is_none(),
        };
        self.standing
            .send_if_modified(|old| std::mem::replace(old, standing) != standing);
    }

    /// Whether it is there now.
    #[must_use]
    pub fn is_here(&self) -> bool {
        self.standing.borrow().here
    }

    /// Whether the time of messages passes.
    #[must_use]
    pub fn runs(&self) -> bool {
        self.standing.borrow().runs
    }

    /// How long it was away in a life that lasts until `now`, all absences together.
    #[must_use]
    pub fn away_in(&self, life: &mut Away, now: Instant) -> Duration {
        let absence = self.lock();
        let ended = absence.past.iter().rev();
        for (start, end) in ended.take_while(|(_, end)| *end > life.from) {
            life.so_far += *end - (*start).max(life.from);
        }
        // No later one begins before that.
        let last = absence.past.back().map_or(life.from, |(_, end)| *end);
        life.from = life.from.max(last);
        let running = absence.since.map_or(Duration::ZERO, |since| {
            now.saturating_duration_since(since.max(life.from))
        });
        life.so_far + running
    }

    /// Since when it takes nothing; `None` while it does.
    #[must_use]
    pub fn away_since(&self) -> Option<Instant> {
        self.lock().since
    }

    /// Waits until it is there.
    ///
    /// # Cancel safety
    /// Nothing is lost when dropped.
    pub async fn arrived(&self) {
        self.changed_from(false).await;
    }

    /// Waits until it comes or goes.
    pub(crate) async fn changed_from(&self, was_here: bool) {
        let mut standing = self.standing.subscribe();
        // The sender lives in `self`, so the wait cannot fail.
        let changed = standing.wait_for(|now| now.here != was_here).await;
        let _: Result<(), watch::error::RecvError> = changed.map(|_| ());
    }

    /// Waits until the time of messages stands still, or passes again.
    pub(super) async fn clock_changed_from(&self, ran: bool) {
        let mut standing = self.standing.subscribe();
        let changed = standing.wait_for(|now| now.runs != ran).await;
        let _: Result<(), watch::error::RecvError> = changed.map(|_| ());
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Absence> {
        self.absence.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Puts a [`Gate`] in front of a service.
#[derive(Clone, Debug)]
pub struct GateLayer(pub Arc<Presence>);

impl<S> Layer<S> for GateLayer {
    type Service = Gate<S>;

    fn layer(&self, inner: S) -> Gate<S> {
        Gate {
            presence: Arc::clone(&self.0),
            inner,
        }
    }
}

/// Holds an attempt back until the destination is there.
///
/// It stands outside the attempt timeout, so that waiting for a redial never looks like a slow attempt, and inside
/// the concurrency limit, so that at most `in_flight` messages leave at once when the destination returns.
#[derive(Clone, Debug)]
pub struct Gate<S> {
    presence: Arc<Presence>,
    inner: S,
}

impl<S> Service<Attempt> for Gate<S>
where
    S: Service<Attempt, Response = Outcome, Error = FabricError> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Pin<Box<dyn Future<Output = Result<Outcome, FabricError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        if self.presence.is_here() {
            return Box::pin(self.pass(attempt));
        }
        let clone = self.clone();
        let mut gate = std::mem::replace(self, clone);
        attempt.mark.waiting();
        Box::pin(async move {
            gate.presence.arrived().await;
            gate.pass(attempt).await
        })
    }
}

impl<S: Service<Attempt>> Gate<S> {
    fn pass(
        &mut self,
        attempt: Attempt,
    ) -> impl Future<Output = Result<S::Response, S::Error>> + use<S> {
        let mark = attempt.mark.clone();
        mark.goes_to(&self.presence);
        mark.attempting();
        self.inner.call(attempt).inspect(move |_| mark.waiting())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Absences add up, and repeating a report changes nothing.
    #[tokio::test(start_paused = true)]
    async fn r8_absences_add_up() {
        let presence = Presence::here();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let away = |from, now| presence.away_in(&mut Away::since(from), now).as_secs();
        presence.set(true, start);
        assert_eq!(away(start, start), 0);
        presence.set(false, at(1));
        presence.set(false, at(2));
        assert_eq!(away(start, at(4)), 3);
        assert_eq!(away(at(3), at(4)), 1);
        presence.set(true, at(5));
        presence.set(true, at(9));
        assert_eq!(away(start, at(20)), 4);
        assert_eq!(away(at(6), at(20)), 0);
        assert!(presence.away_since().is_none());
    }

    /// A destination that comes and goes a thousand times was away for all of it: for who watches, and for who was on the disk.
    #[tokio::test(start_paused = true)]
    async fn r8_no_absence_is_forgotten() {
        let presence = Presence::here();
        let start = Instant::now();
        let mut watched = Away::since(start);
        let mut later = Away::since(start + Duration::from_secs(3000));
        for round in 0..1000 {
            let gone = start + Duration::from_secs(4 * round + 1);
            presence.set(false, gone);
            presence.set(true, gone + Duration::from_secs(1));
            let now = gone + Duration::from_secs(3);
            assert_eq!(presence.away_in(&mut watched, now).as_secs(), round + 1);
            if round >= 750 {
                assert_eq!(presence.away_in(&mut later, now).as_secs(), round - 749);
            }
        }
        let now = start + Duration::from_secs(4000);
        let mut unwatched = Away::since(start);
        assert_eq!(presence.away_in(&mut unwatched, now).as_secs(), 1000);
    }

    /// Whoever comes last, what is told is what is known: a wait must not go on for a destination that is there.
    #[test]
    fn r8_what_is_told_is_what_is_known() {
        let presence = &Presence::here();
        let both = &std::sync::Barrier::new(2);
        let now = Instant::now();
        for _ in 0..5000 {
            let visit = presence.visit();
            std::thread::scope(|threads| {
                threads.spawn(move || {
                    both.wait();
                    presence.leaves(visit, now);
                });
                both.wait();
                presence.set(true, now);
            });
            assert_eq!(presence.is_here(), presence.away_since().is_none());
        }
    }

    /// A goodbye holds for the stay it was said in, and a later arrival is not undone by it.
    #[tokio::test(start_paused = true)]
    async fn r8_an_old_goodbye_changes_nothing() {
        let presence = Presence::away(Instant::now());
        presence.set(true, Instant::now());
        let first = presence.visit();
        presence.leaves(first, Instant::now());
        assert!(!presence.is_here() && presence.away_since().is_some());
        presence.set(true, Instant::now());
        presence.leaves(first, Instant::now());
        assert!(presence.is_here() && presence.away_since().is_none());
    }

    /// A waiter wakes when the destination comes, not before.
    #[tokio::test(start_paused = true)]
    async fn r8_a_waiter_wakes_when_the_destination_returns() {
        let presence = Presence::away(Instant::now());
        let waiter = presence.arrived();
        tokio::pin!(waiter);
        assert!(
            tokio::time::timeout(Duration::from_secs(60), &mut waiter)
                .await
                .is_err()
        );
        presence.set(true, Instant::now());
        tokio::time::timeout(Duration::from_millis(1), waiter)
            .await
            .unwrap();
    }
}
