//! One bound for the bytes that all sessions hold together. [mqtt 8.1] [gateway 10]
//!
//! The bounds of one session, times the sessions a site may have, are more memory than any machine
//! has. So whatever a session holds beyond [`FREE_BYTES`] (copies that wait for its client, messages
//! in front of full routes, a packet that is being read) is taken from one budget.
//!
//! All copies of a message share its content, so a large one is charged once, however many queues
//! it is in, and is given back with its last copy. A copy costs its queue a little of its own.
//!
//! Queues share the budget by need: a copy is taken while its session then keeps no more alive than an
//! eighth of what is still free of the queues' three quarters. One slow client alone may fill its own
//! queue; of many, each gets less the less there is. A client that keeps up needs no more than what it
//! may hold unasked, or room for one large message. The last quarter is for reading and answering.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use weida_bridge::pressure::{Level, Pressure};

use crate::router::Message;

/// Bytes that every holder of a [`Share`] may have without asking; a session has two, its queue and its buffers.
pub(crate) const FREE_BYTES: usize = 16 << 10;

/// A message up to here costs about as much as the keeping of its copies, so each copy is charged all of it.
const SMALL_BYTES: usize = 1 << 10;

/// What one copy of a larger one costs beside the content.
const COPY_BYTES: usize = 256;

/// Bytes held by all sessions of an adapter.
#[derive(Debug)]
pub(crate) struct Budget {
    max: AtomicUsize,
    held: AtomicUsize,
    pressure: Pressure,
}

impl Budget {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Self::under(max, Pressure::default())
    }

    /// One that shrinks when the process is short of memory.
    pub(crate) fn under(max: usize, pressure: Pressure) -> Arc<Self> {
        Arc::new(Self {
            max: max.into(),
            held: AtomicUsize::new(0),
            pressure,
        })
    }

    /// Another bound. What is held beyond it stays until its owners give it back.
    pub(super) fn bound(&self, max: usize) {
        self.max.store(max, Ordering::Relaxed);
    }

    /// Most bytes that may be held.
    pub(super) fn max(&self) -> usize {
        self.max.load(Ordering::Relaxed)
    }

    /// How short the process is of memory.
    pub(crate) const fn pressure(&self) -> &Pressure {
        &self.pressure
    }

    /// An empty part of it.
    pub(crate) fn share(self: &Arc<Self>) -> Share {
        Share {
            budget: Arc::clone(self),
            bytes: 0,
        }
    }

    /// An empty part of it for a queue.
    pub(crate) fn queue(self: &Arc<Self>) -> QueueShare {
        QueueShare {
            own: self.share(),
            alive: 0,
        }
    }

    /// Whether nobody may add to what is held.
    pub(crate) fn is_over(&self) -> bool {
        self.pressure.stops_reading() || self.is_exceeded()
    }

    /// Whether more is held than may be.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.held.load(Ordering::Relaxed) > self.max()
    }

    /// Takes `more` bytes for a queue that keeps `alive` bytes alive with them, or nothing when others need what is left.
    fn reserve(&self, more: usize, alive: usize, alone: bool) -> bool {
        let max = self.max();
        let most = match self.pressure.level() {
            Level::None => max - max / 4,
            Level::High => max / 2,
            Level::Full => 0,
        };
        let taken = self
            .held
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |held| {
                let free = most.saturating_sub(held);
                let fits = more <= free && (alone || alive <= free / 8);
                fits.then_some(held + more)
            });
        taken.is_ok()
    }
}

/// What one owner holds of a [`Budget`]; dropped, it is given back.
#[derive(Debug)]
pub(crate) struct Share {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Share {
    /// Sets what is held to what is there already; [`Budget::is_over`] then tells whether to stop.
    pub(crate) fn set(&mut self, bytes: usize) {
        let (old, new) = (charge(self.bytes), charge(bytes));
        if new > old {
            self.budget.held.fetch_add(new - old, Ordering::Relaxed);
        } else if new < old {
            self.budget.held.fetch_sub(old - new, Ordering::Relaxed);
        }
        self.bytes = bytes;
    }

    /// Whether it holds more than it may unasked, and all together too much.
    pub(crate) fn is_starved(&self) -> bool {
        self.is_charged() && self.budget.is_over()
    }

    /// Whether it holds more than it may unasked.
    pub(crate) fn is_charged(&self) -> bool {
        charge(self.bytes) > 0
    }
}

const fn charge(bytes: usize) -> usize {
    bytes.saturating_sub(FREE_BYTES)
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// What one queue holds of a [`Budget`].
#[derive(Debug)]
pub(crate) struct QueueShare {
    /// What its copies cost themselves.
    own: Share,
    /// That, and all the content that they keep alive.
    alive: usize,
}

impl QueueShare {
    /// Takes a copy of `message`, or nothing when others need what is left.
    #[must_use = "dropping this releases the reserved bytes"]
    pub(crate) fn take(&mut self, message: &Message) -> Option<Body> {
        let alive = self.alive + message.cost();
        let (own, content) = parts(message);
        let new = self.own.bytes + own;
        let mut body = Body::default();
        if alive > FREE_BYTES {
            let more = charge(new) - charge(self.own.bytes);
            let (budget, alone) = (&self.own.budget, self.alive == 0);
            let reserve = |content| budget.reserve(more + content, charge(alive), alone);
            body = message.charged.take(budget, content, reserve)?;
        }
        // Its own part is reserved already.
        self.own.bytes = new;
        self.alive = alive;
        Some(body)
    }

    /// Takes a copy that was taken before, whatever others need.
    #[must_use = "dropping this releases the reserved bytes"]
    pub(crate) fn keep(&mut self, message: &Message) -> Body {
        let (own, content) = parts(message);
        self.alive += message.cost();
        self.own.set(self.own.bytes + own);
        if self.alive <= FREE_BYTES {
            return Body::default();
        }
        let budget = &self.own.budget;
        let reserve = |content| {
            budget.held.fetch_add(content, Ordering::Relaxed);
            true
        };
        let body = message.charged.take(budget, content, reserve);
        body.unwrap_or_default()
    }

    /// A copy of `message` left; its content is given back with its [`Body`].
    pub(crate) fn give_back(&mut self, message: &Message) {
        self.alive = self.alive.saturating_sub(message.cost());
        let own = self.own.bytes.saturating_sub(parts(message).0);
        self.own.set(own);
    }

    /// All copies left.
    pub(crate) fn clear(&mut self) {
        self.alive = 0;
        self.own.set(0);
    }
}

/// What a copy of a message costs itself, and what all of them share.
fn parts(message: &Message) -> (usize, usize) {
    match message.cost() {
        cost if cost <= SMALL_BYTES => (cost, 0),
        cost => (COPY_BYTES, cost),
    }
}

/// One copy's part in the content of its message. The last one gives it back to the budget.
#[derive(Debug, Clone, Default)]
pub(crate) struct Body {
    _content: Option<Arc<Charge>>,
}

/// Whether the content of a message is charged, and to whom it goes back.
#[derive(Debug, Default)]
pub(crate) struct Charged(Mutex<Weak<Charge>>);

#[derive(Debug)]
struct Charge {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Charged {
    /// A part in `bytes` of content. `reserve` is asked for all of them, or for none when others hold the content already.
    fn take(
        &self,
        budget: &Arc<Budget>,
        bytes: usize,
        reserve: impl FnOnce(usize) -> bool,
    ) -> Option<Body> {
        if bytes == 0 {
            return reserve(0).then(Body::default);
        }
        let mut charged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(charge) = charged.upgrade() {
            return reserve(0).then_some(Body {
                _content: Some(charge),
            });
        }
        let charge = reserve(bytes).then(|| {
            Arc::new(Charge {
                budget: Arc::clone(budget),
                bytes,
            })
        })?;
        *charged = Arc::downgrade(&charge);
        Some(Body {
            _content: Some(charge),
        })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.held.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::codec::Publish;

    const KIB: usize = 1024;

    /// A message that costs so much.
    fn message(cost: usize) -> Arc<Message> {
        let overhead = Message::new(Publish::default(), Instant::now()).cost();
        let publish = Publish {
            payload: vec![0; cost - overhead].into(),
            ..Publish::default()
        };
        Arc::new(Message::new(publish, Instant::now()))
    }

    /// However many never read, one that keeps up finds room; alone a session may have much.
    #[test]
    fn gateway_10_slow_sessions_share_and_leave_room() {
        let budget = Budget::new(4096 * KIB);
        let small = message(KIB);
        let fill = |queue: &mut QueueShare| {
            while queue.take(&small).is_some() {}
            queue.alive
        };
        let mut slow: Vec<_> = (0..1000).map(|_| budget.queue()).collect();
        let first = fill(&mut slow[0]);
        assert!((350 * KIB..360 * KIB).contains(&first), "{first}");
        let last = slow.iter_mut().map(fill).last().unwrap();
        assert_eq!(last, FREE_BYTES, "the free allowance");
        let charged = budget.held.load(Ordering::Relaxed);
        assert!(charged <= 3072 * KIB, "{charged}");
        drop(slow);
        assert_eq!(budget.held.load(Ordering::Relaxed), 0);
        let most = message(3071 * KIB);
        let whole = budget.queue().take(&most);
        assert!(whole.is_some(), "one message may need all of it");
        assert!(budget.queue().take(&message(64 * KIB)).is_none());
        assert!(budget.queue().take(&small).is_some());
    }

    /// However many subscribers a large message has, it is there once.
    #[test]
    fn mqtt_8_1_a_shared_content_is_charged_once() {
        let budget = Budget::new(4096 * KIB);
        let large = message(KIB * KIB);
        let mut queues: Vec<_> = (0..1000).map(|_| budget.queue()).collect();
        let take = |queue: &mut QueueShare| queue.take(&large);
        let mut copies: Vec<_> = queues.iter_mut().filter_map(take).collect();
        assert_eq!(copies.len(), 1000);
        assert_eq!(budget.held.load(Ordering::Relaxed), KIB * KIB);
        let last = copies.pop();
        drop(copies);
        assert_eq!(budget.held.load(Ordering::Relaxed), KIB * KIB);
        drop(last);
        assert_eq!(budget.held.load(Ordering::Relaxed), 0);
        // Of others one slow client keeps no more alive than its part, though somebody else has them too.
        let (mut fast, mut slow) = (budget.queue(), budget.queue());
        let taken = (0..100).map(|_| {
            let message = message(100 * KIB);
            let _passes = fast.take(&message);
            fast.give_back(&message);
            slow.take(&message)
        });
        let held: Vec<_> = taken.flatten().collect();
        assert!((2..8).contains(&held.len()), "{}", held.len());
    }

    #[test]
    fn what_is_there_is_counted_even_above_the_bound() {
        let budget = Budget::new(10);
        let mut share = budget.share();
        share.set(FREE_BYTES + 11);
        assert!(budget.is_over() && share.is_charged());
        share.set(FREE_BYTES + 10);
        assert!(!budget.is_over());
        share.set(FREE_BYTES);
        assert!(!share.is_charged());
        drop(share);
        let mut queue = budget.queue();
        let bodies = [1, 2].map(|_| queue.keep(&message(20 * KIB)));
        assert!(budget.is_over());
        drop(bodies);
        queue.clear();
        assert_eq!(budget.held.load(Ordering::Relaxed), 0);
    }
}
