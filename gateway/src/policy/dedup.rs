//! `dedup`: a message whose id was delivered a moment ago is not delivered again (`gateway.md` 8).
//!
//! Its source is told what it wants to hear only when that is true: while the first message with an id is on its way, the others wait
//! for its end, and take its place when it failed. Ids count per sender and topic, so that nobody can silence somebody else by using up
//! his ids: behind a broker, which is one sender, topics are all that tells publishers apart.
//! Those that wait have not reached the route's room yet and have a small one of their own; who finds it full is told "not now".

use std::collections::{HashMap, VecDeque};
use std::future::{Future, poll_fn};
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use futures_util::future::Either;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::{Envelope, FabricError, Outcome, Refusal};

use super::admission::{Permits, Room};
use super::message::Message;
use super::stats::RouteStats;
use crate::config::valid;

/// Two hashes with keys of their own: nobody outside can make two ids one.
type Id = (u64, u64);

/// Copies of one route that wait for the first message with their id.
const MAX_COPIES: usize = 1024;
/// Their payloads and headers together; a larger one waits alone.
const MAX_COPIES_BYTES: usize = 4 << 20;

/// The ids that one route has seen.
#[derive(Debug)]
pub struct Seen {
    terms: valid::Dedup,
    hashers: [RandomState; 2],
    table: Mutex<Table>,
    copies: Arc<Room>,
    stats: Arc<RouteStats>,
}

#[derive(Debug, Default)]
struct Table {
    ids: HashMap<Id, Fate>,
    /// Delivered ones, oldest first.
    delivered: VecDeque<(Instant, Id)>,
}

#[derive(Debug)]
enum Fate {
    /// Cancelled at its end.
    OnItsWay(CancellationToken),
    Delivered,
}

/// What a message hears about its id.
enum Claimed {
    First(Claim),
    /// Ask again when that is over.
    After(CancellationToken),
    Again,
}

impl Seen {
    /// Nothing seen yet.
    #[must_use]
    pub fn new(terms: valid::Dedup, stats: Arc<RouteStats>) -> Arc<Self> {
        Arc::new(Self {
            terms,
            hashers: [RandomState::new(), RandomState::new()],
            table: Mutex::default(),
            copies: Room::new(MAX_COPIES, MAX_COPIES_BYTES),
            stats,
        })
    }

    /// The id of a message, if it has one.
    fn id(&self, envelope: &Envelope) -> Option<Id> {
        let id = envelope.meta.get(&self.terms.header)?;
        let session = envelope.session.as_deref();
        let sender = session.map(|it| (&it.listener, &it.principal));
        let [one, other] = self.hashers.each_ref().map(|hasher| {
            let mut hasher = hasher.build_hasher();
            (sender, envelope.topic.as_str(), id).hash(&mut hasher);
            if let Some(peer) = &envelope.peer {
                peer.hash(&mut hasher);
            }
            hasher.finish()
        });
        Some((one, other))
    }

    fn claim(self: &Arc<Self>, id: Id, now: Instant) -> Claimed {
        let mut table = self.lock();
        table.forget(now, &self.terms);
        match table.ids.get(&id) {
            Some(Fate::Delivered) => return Claimed::Again,
            Some(Fate::OnItsWay(over)) => return Claimed::After(over.clone()),
            None => {}
        }
        let over = CancellationToken::new();
        table.ids.insert(id, Fate::OnItsWay(over.clone()));
        Claimed::First(Claim {
            seen: Arc::clone(self),
            id,
            over,
            delivered: false,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// Forgets what is too old, and the oldest beyond the bound. What is on its way is bounded by the route's room.
    fn forget(&mut self, now: Instant, terms: &valid::Dedup) {
        while let Some((at, id)) = self.delivered.front().copied() {
            let is_old = now.saturating_duration_since(at) >= terms.window;
            if !is_old && self.delivered.len() <= terms.entries {
                return;
            }
            self.delivered.pop_front();
            self.ids.remove(&id);
        }
    }
}

/// The first message with an id, on its way.
struct Claim {
    seen: Arc<Seen>,
    id: Id,
    over: CancellationToken,
    delivered: bool,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut table = self.seen.lock();
        if self.delivered {
            table.ids.insert(self.id, Fate::Delivered);
            table.delivered.push_back((Instant::now(), self.id));
        } else {
            table.ids.remove(&self.id);
        }
        drop(table);
        self.over.cancel();
    }
}

/// Builds [`Dedup`] services.
#[derive(Clone, Debug)]
pub struct DedupLayer(pub Option<Arc<Seen>>);

impl<S> Layer<S> for DedupLayer {
    type Service = Dedup<S>;

    fn layer(&self, inner: S) -> Dedup<S> {
        Dedup {
            seen: self.0.clone(),
            inner,
        }
    }
}

/// Lets the first message with an id pass.
#[derive(Clone, Debug)]
pub struct Dedup<S> {
    seen: Option<Arc<Seen>>,
    inner: S,
}

type Answer = Result<Outcome, FabricError>;

impl<S> Service<Message> for Dedup<S>
where
    S: Service<Message, Response = Outcome, Error = FabricError> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Either<S::Future, Pin<Box<dyn Future<Output = Answer> + Send>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, message: Message) -> Self::Future {
        let known = self.seen.as_ref();
        let known = known.and_then(|seen| Some((Arc::clone(seen), seen.id(&message.envelope)?)));
        let Some((seen, id)) = known else {
            return Either::Left(self.inner.call(message));
        };
        match seen.claim(id, Instant::now()) {
            Claimed::First(claim) => {
                // Called now, not when somebody polls: order is the order of the calls.
                let going = self.inner.call(message);
                Either::Right(Box::pin(follow(claim, going)))
            }
            Claimed::Again => {
                seen.stats.duplicate_suppressed();
                Either::Right(Box::pin(std::future::ready(Ok(Outcome::Filtered))))
            }
            Claimed::After(over) => {
                let Some(room) = seen.copies.hold(&message.envelope) else {
                    let full = Outcome::Refused(Refusal::QueueFull);
                    return Either::Right(Box::pin(std::future::ready(Ok(full))));
                };
                let clone = self.inner.clone();
                let inner = std::mem::replace(&mut self.inner, clone);
                Either::Right(Box::pin(wait((seen, id, over), room, inner, message)))
            }
        }
    }
}

async fn follow(mut claim: Claim, going: impl Future<Output = Answer>) -> Answer {
    let answer = going.await;
    claim.delivered = matches!(&answer, Ok(outcome) if outcome.reached().is_some());
    answer
}

async fn wait<S>(
    (seen, id, mut over): (Arc<Seen>, Id, CancellationToken),
    room: Permits,
    mut inner: S,
    message: Message,
) -> Answer
where
    S: Service<Message, Response = Outcome, Error = FabricError>,
{
    loop {
        over.cancelled().await;
        match seen.claim(id, Instant::now()) {
            Claimed::After(next) => over = next,
            Claimed::Again => {
                seen.stats.duplicate_suppressed();
                return Ok(Outcome::Filtered);
            }
            Claimed::First(claim) => {
                poll_fn(|cx| inner.poll_ready(cx)).await?;
                // From here on it has the room of every message.
                drop(room);
                return follow(claim, inner.call(message)).await;
            }
        }
    }
}
