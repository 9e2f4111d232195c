//! `ordering`: which messages of a route wait for each other. The lanes begin in front of the queue, so that order is the order of
//! the calls, and a message keeps its lane until its end, retries included (`gateway.md` 8, 9).
//!
//! | `ordering` | lanes |
//! | --- | --- |
//! | `none` | none: messages leave side by side |
//! | `per-key` | `in_flight` of them; a key always has the same one |
//! | `total` | one |

use std::future::{Future, poll_fn};
use std::hash::{BuildHasher, RandomState};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Waker};

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;
use weida_bridge::Envelope;

use super::deadline::DeadlineLayer;
use super::message::Mark;
use super::presence::Presence;
use super::rate::{self, CATCH_UP, Member, Pace};
use crate::config::valid::Ordering;

/// A place in the line of a semaphore.
pub(super) type Acquiring =
    Pin<Box<dyn Future<Output = Result<OwnedSemaphorePermit, AcquireError>> + Send>>;

/// The lanes of one route.
#[derive(Debug)]
pub struct Lanes {
    /// One permit each: one message is on its way, the others wait in the order in which they came.
    lanes: Box<[Arc<Semaphore>]>,
    hasher: RandomState,
    /// Held while a message takes its place in several lines, so that all of them have one order: else the one in front here could
    /// wait for the one behind it there.
    lining_up: Mutex<()>,
    /// Those of configurations before, until what is in them has ended.
    earlier: Mutex<Vec<Arc<Semaphore>>>,
}

impl Lanes {
    /// Lanes for messages of which `in_flight` may be at the destination at once; none where order is nobody's wish. What comes
    /// here stays behind what is in the lanes of the configuration `before`.
    #[must_use]
    pub fn new(
        ordering: Ordering,
        in_flight: usize,
        before: Option<&Arc<Self>>,
    ) -> Option<Arc<Self>> {
        let count = match ordering {
            Ordering::None => return None,
            Ordering::PerKey => in_flight.max(1),
            Ordering::Total => 1,
        };
        if let Some(same) = before.filter(|it| it.lanes.len() == count) {
            return Some(Arc::clone(same));
        }
        let mut earlier = Vec::new();
        if let Some(before) = before {
            earlier.extend(before.lanes.iter().cloned());
            earlier.extend(before.earlier().iter().cloned());
        }
        Some(Arc::new(Self {
            lanes: (0..count).map(|_| Arc::new(Semaphore::new(1))).collect(),
            hasher: RandomState::new(),
            lining_up: Mutex::new(()),
            earlier: Mutex::new(earlier),
        }))
    }

    /// Whether two messages wait for each other, be it because their keys share a lane.
    #[cfg(test)]
    pub(super) fn are_one(&self, one: &Envelope, other: &Envelope) -> bool {
        Arc::ptr_eq(self.of(one), self.of(other))
    }

    /// Whether messages of one key wait for each other and for no others.
    pub(super) fn are_several(&self) -> bool {
        self.lanes.len() > 1
    }

    fn earlier(&self) -> MutexGuard<'_, Vec<Arc<Semaphore>>> {
        self.earlier.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the lanes of configurations before are empty; nobody enters them any more.
    async fn earlier_ones_end(&self) {
        let earlier = self.earlier().clone();
        if earlier.is_empty() {
            return;
        }
        // Its turn comes after all that waited there, and before whoever still comes to one of them: they share a room.
        let lines: Vec<_> = earlier
            .into_iter()
            .map(|lane| in_line(lane.acquire_owned()))
            .collect();
        for line in lines {
            drop(line.await);
        }
        self.earlier().clear();
    }

    fn of(&self, envelope: &Envelope) -> &Arc<Semaphore> {
        let key = envelope.ordering_key.as_deref();
        let key = key.unwrap_or(envelope.topic.as_str().as_bytes());
        let hash = self.hasher.hash_one(key) % self.lanes.len() as u64;
        // Less than the number of lanes, which is a `usize`.
        &self.lanes[usize::try_from(hash).unwrap_or(0)]
    }
}

/// What stands between the room of a route and its destination: the lane of a message, and the route's pace.
#[derive(Debug, Default)]
pub struct Way {
    /// Which messages wait for each other.
    pub lanes: Option<Arc<Lanes>>,
    /// How fast they go.
    pub pace: Option<Arc<Pace>>,
    /// The same, for a route that never waits.
    own: Option<Member>,
    /// How fast all routes of their tenant go.
    pub tenant: OnceLock<Member>,
    /// Who comes so late that no attempt can end in time.
    pub(super) deadline: OnceLock<DeadlineLayer>,
    /// Nobody uses up the pace while this destination is away.
    pub presence: Option<Arc<Presence>>,
    /// One message of the route asks for its turn, the others wait behind it until it has left: so the routes of a tenant take turns,
    /// and what waited for a destination that takes nothing does not leave together.
    front: tokio::sync::Mutex<()>,
}

impl Way {
    /// A way without a tenant.
    #[must_use]
    pub fn new(
        lanes: Option<Arc<Lanes>>,
        pace: Option<Arc<Pace>>,
        presence: &Arc<Presence>,
    ) -> Self {
        Self {
            lanes,
            own: pace.as_ref().map(Pace::join),
            pace,
            presence: Some(Arc::clone(presence)),
            ..Self::default()
        }
    }

    /// Whether there is neither a lane nor a pace to wait for.
    pub(super) fn is_free(&self) -> bool {
        self.lanes.is_none() && self.pace.is_none() && self.tenant.get().is_none()
    }

    /// Keeps the order of several lines while it lives.
    pub(super) fn line_up(&self) -> Option<MutexGuard<'_, ()>> {
        let lanes = self.lanes.as_ref()?;
        Some(
            lanes
                .lining_up
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        )
    }

    /// Puts a message behind the others of its lane, now.
    pub(super) fn queue(&self, envelope: &Envelope) -> Turn {
        let lane = self.lanes.as_ref().map(|lanes| lanes.of(envelope));
        Turn(lane.map(|lane| in_line(Arc::clone(lane).acquire_owned())))
    }

    /// Waits until it is the message's turn in its lane.
    pub(super) async fn come(&self, turn: Turn) -> Option<OwnedSemaphorePermit> {
        // A lane is never closed.
        let lane = turn.0?.await.ok();
        if let Some(lanes) = &self.lanes {
            lanes.earlier_ones_end().await;
        }
        lane
    }

    /// Waits until the pace lets a message go that could go otherwise: it has its place at the destination, and that is there.
    pub(super) async fn go(&self) -> Going<'_> {
        let paces = [self.pace.as_deref(), self.tenant.get().map(|it| &*it.pace)];
        if paces.iter().all(Option::is_none) {
            return Going(None);
        }
        // Boxed: every message that waits for room would carry this too.
        Box::pin(self.go_at(paces)).await
    }

    /// Waits for a turn of the route's pace and of its tenant's.
    async fn go_at<'a>(&'a self, paces: [Option<&'a Pace>; 2]) -> Going<'a> {
        let asked = Instant::now();
        let front = self.front.lock().await;
        loop {
            if let Some(presence) = &self.presence {
                presence.arrived().await;
            }
            let [route, tenant] = paces;
            // That of the tenant last, and for a moment only: others wait for it.
            let (turn, of_tenant) = (turn(route, asked).await, turn(tenant, asked).await);
            if self.presence.as_ref().is_none_or(|it| it.is_here()) {
                of_tenant.into_iter().for_each(rate::Turn::go);
                return Going(Some(AtFront {
                    _front: front,
                    turn,
                    tenant,
                    since: Instant::now(),
                }));
            }
        }
    }

    /// Whether a message may go at once; for a route that never waits.
    pub(super) fn may_go(&self, now: Instant) -> bool {
        let own = self.own.as_ref();
        own.into_iter()
            .chain(self.tenant.get())
            .all(|it| it.may_go(now))
    }

    /// Whether the message has less time left than an attempt takes: it would be cut, and the next one as well.
    pub(super) fn is_too_late(&self, envelope: &Envelope) -> bool {
        let deadline = self.deadline.get();
        deadline.is_some_and(|it| it.is_too_late(envelope))
    }
}

/// A message whose turn has come, in front of all others of its route. Dropped, it did not leave.
#[must_use]
pub(super) struct Going<'a>(Option<AtFront<'a>>);

struct AtFront<'a> {
    _front: tokio::sync::MutexGuard<'a, ()>,
    turn: Option<rate::Turn<'a>>,
    tenant: Option<&'a Pace>,
    since: Instant,
}

impl Going<'_> {
    /// Sees a message to its end; the next one may go as soon as the destination has this one.
    pub(super) async fn follow<F: Future>(mut self, mark: Mark, attempts: F) -> F::Output {
        let mut attempts = pin!(attempts);
        poll_fn(|cx| {
            let polled = attempts.as_mut().poll(cx);
            if self.0.is_some() && (polled.is_ready() || mark.is_attempting()) {
                let front = self.0.take().filter(|_| mark.attempts() > 0);
                front.into_iter().for_each(AtFront::leaves);
            }
            polled
        })
        .await
    }
}

impl AtFront<'_> {
    fn leaves(self) {
        self.turn.into_iter().for_each(rate::Turn::go);
        let now = Instant::now();
        // Its place in that pace is long gone: others of the tenant had it, or nobody.
        if let Some(tenant) = self.tenant.filter(|_| now > self.since + CATCH_UP) {
            tenant.left(now);
        }
    }
}

async fn turn(pace: Option<&Pace>, asked: Instant) -> Option<rate::Turn<'_>> {
    match pace {
        Some(pace) => Some(pace.turn(asked).await),
        None => None,
    }
}

/// The place of a message in its lane. Given up, the next one moves on.
pub(super) struct Turn(Option<Acquiring>);

/// Takes the place in a semaphore's line now, whoever polls on later.
pub(super) fn in_line(
    acquiring: impl Future<Output = Result<OwnedSemaphorePermit, AcquireError>> + Send + 'static,
) -> Acquiring {
    // A task that has used up its budget would be sent away without a place.
    let mut acquiring: Acquiring = Box::pin(unconstrained(acquiring));
    let mut nobody = Context::from_waker(Waker::noop());
    match acquiring.as_mut().poll(&mut nobody) {
        std::task::Poll::Ready(permit) => Box::pin(std::future::ready(permit)),
        std::task::Poll::Pending => acquiring,
    }
}
