//! The requests that a sink has sent, until their replies arrive or their deadlines pass.
//!
//! The first reply completes the delivery. If the requester accepts several replies, the request
//! then stays in the table as *answered*, and later replies pass directly to the source. Few
//! protocols mark the last reply, so it stays until its deadline, unless memory runs out.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::iter::once;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::connection_end::ConnectionEnd;
use crate::{Completer, DeliveryId, Outcome, Reason, Reply, ReplyQueues, ReplySender, Route};

/// How long a request waits for its reply if neither it nor its route has a timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The smallest table from which the requests that their route has given up are removed early.
const MIN_SWEEP_AT: usize = 256;
/// The memory for the answered requests of one table.
const MAX_ANSWERED_BYTES: usize = 64 << 20;
/// The memory that an answered request takes in the sink and the source. Most of it is its queue.
const ANSWERED_BYTES: usize = 2 << 10;

/// The number by which a reply names its request.
pub type RequestId = u128;

/// Returns when a request that `sink` sends `now` stops waiting for its reply.
///
/// `deadline` is that of its [`Delivery`](crate::Delivery). It does not apply if the route
/// [forwards the reply](Completer::forwards_replies), which is still wanted after the message has
/// expired, because the call has run.
#[must_use]
pub fn reply_deadline(
    sink: &Completer,
    route: &Route,
    deadline: Option<Instant>,
    now: Instant,
) -> Instant {
    match deadline {
        Some(deadline) if !sink.forwards_replies() => deadline,
        Some(_) | None => now + route.timeout.unwrap_or(DEFAULT_TIMEOUT),
    }
}

/// Returns the reply to a request whose destination only confirms it, with `confirmation`.
#[must_use]
pub fn empty_reply(confirmation: &Outcome) -> Outcome {
    Outcome::Reply(Box::new(Reply {
        achieved: confirmation.reached(),
        ..Reply::default()
    }))
}

/// A request that waits for a reply.
#[derive(Debug)]
pub struct PendingReply<T> {
    /// What the sink needs to check and convert a reply.
    pub data: T,
    route: Completer,
    delivery: DeliveryId,
    deadline: Instant,
    /// Set once the request is answered.
    later_replies: Option<ReplySender>,
}

impl<T> PendingReply<T> {
    /// Creates the entry for a delivery of `route`. See [`reply_deadline`].
    pub const fn new(route: Completer, delivery: DeliveryId, deadline: Instant, data: T) -> Self {
        Self {
            data,
            route,
            delivery,
            deadline,
            later_replies: None,
        }
    }

    /// Returns whether [`PendingReplies::forward`] has passed on a first reply.
    pub const fn is_answered(&self) -> bool {
        self.later_replies.is_some()
    }

    /// Completes the delivery.
    pub fn complete(self, outcome: Outcome) {
        self.route.complete([(self.delivery, outcome)]);
    }

    /// Completes the delivery with a failure.
    pub fn fail(self, outcome: Outcome, reason: impl Into<Reason>) {
        self.route.fail(self.delivery, outcome, reason);
    }

    /// Ends a request whose deadline has passed. The responder may have acted on it.
    pub fn time_out(self) {
        if !self.is_answered() {
            self.fail(
                Outcome::Indeterminate,
                "the responder did not reply in time",
            );
        }
    }

    fn is_awaited(&self) -> bool {
        self.route.is_pending(self.delivery)
    }
}

/// Requests by ID and by deadline.
#[derive(Debug)]
struct Requests<T> {
    by_id: BTreeMap<RequestId, PendingReply<T>>,
    deadlines: BTreeSet<(Instant, RequestId)>,
}

impl<T> Requests<T> {
    const fn new() -> Self {
        Self {
            by_id: BTreeMap::new(),
            deadlines: BTreeSet::new(),
        }
    }

    fn insert(&mut self, id: RequestId, request: PendingReply<T>) {
        self.deadlines.insert((request.deadline, id));
        self.by_id.insert(id, request);
    }

    fn remove(&mut self, id: RequestId) -> Option<PendingReply<T>> {
        let request = self.by_id.remove(&id)?;
        self.deadlines.remove(&(request.deadline, id));
        Some(request)
    }

    /// Returns the earliest deadline, and the request that has it.
    fn first(&self) -> Option<(Instant, RequestId)> {
        self.deadlines.first().copied()
    }
}

/// The requests of one reply address. They may belong to several routes.
///
/// Each route limits its open requests. Those that have failed or were cancelled stay until their deadline,
/// or until the table has doubled.
#[derive(Debug)]
pub struct PendingReplies<T> {
    unanswered: Requests<T>,
    answered: Requests<T>,
    /// Whether an answered request has ended early since there last were none.
    is_out_of_memory: bool,
    queues: ReplyQueues,
    sweep_at: usize,
    on_deadline: fn(PendingReply<T>),
}

impl<T> Default for PendingReplies<T> {
    fn default() -> Self {
        Self {
            unanswered: Requests::new(),
            answered: Requests::new(),
            is_out_of_memory: false,
            queues: ReplyQueues::default(),
            sweep_at: MIN_SWEEP_AT,
            on_deadline: PendingReply::time_out,
        }
    }
}

impl<T> PendingReplies<T> {
    /// Replaces [`PendingReply::time_out`], for a sink that collects replies until the deadline.
    #[must_use]
    pub fn on_deadline(self, on_deadline: fn(PendingReply<T>)) -> Self {
        Self {
            on_deadline,
            ..self
        }
    }

    /// Returns the number of requests that have no reply yet.
    #[must_use]
    pub fn len(&self) -> usize {
        self.unanswered.by_id.len()
    }

    /// Returns whether every request has a reply.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether a request that has its first reply may get more.
    #[must_use]
    pub fn has_answered(&self) -> bool {
        !self.answered.by_id.is_empty()
    }

    /// Returns whether a drain can end, because no route waits for a reply. This locks the routes.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.iter().any(|(_, request)| request.is_awaited())
    }

    /// Iterates over the requests that have no reply yet, by ascending ID.
    pub fn iter(&self) -> impl Iterator<Item = (RequestId, &PendingReply<T>)> {
        let requests = self.unanswered.by_id.iter();
        requests.map(|(id, request)| (*id, request))
    }

    /// Adds a request under an `id` that is not in use.
    pub fn insert(&mut self, id: RequestId, request: PendingReply<T>) {
        debug_assert!(self.get_mut(id).is_none());
        if self.len() >= self.sweep_at {
            self.remove_cancelled();
        }
        self.unanswered.insert(id, request);
    }

    /// Removes the requests for which no route waits any more. This locks the routes.
    pub fn remove_cancelled(&mut self) {
        let cancelled = self.iter().filter(|(_, request)| !request.is_awaited());
        for id in Vec::from_iter(cancelled.map(|(id, _)| id)) {
            self.remove(id);
        }
        self.sweep_at = MIN_SWEEP_AT.max(2 * self.len());
    }

    /// Returns a request, which may be answered.
    pub fn get_mut(&mut self, id: RequestId) -> Option<&mut PendingReply<T>> {
        let unanswered = self.unanswered.by_id.get_mut(&id);
        unanswered.or_else(|| self.answered.by_id.get_mut(&id))
    }

    /// Takes out a request, without completing it.
    pub fn remove(&mut self, id: RequestId) -> Option<PendingReply<T>> {
        let unanswered = self.unanswered.remove(id);
        unanswered.or_else(|| self.answered.remove(id))
    }

    /// Passes on a reply that others may follow. Returns `false` if the request is unknown, or if
    /// its requester is gone or too slow.
    pub fn forward(&mut self, id: RequestId, mut reply: Reply) -> bool {
        let answered = self.answered.by_id.get(&id);
        if let Some(sender) = answered.and_then(|request| request.later_replies.as_ref()) {
            let is_sent = sender.send(reply);
            if sender.is_closed() {
                self.answered.remove(id);
            }
            return is_sent;
        }
        let Some(mut request) = self.unanswered.remove(id) else {
            return false;
        };
        request.later_replies = Some(self.queues.open(&mut reply));
        let outcome = Outcome::Reply(Box::new(reply));
        request.route.complete([(request.delivery, outcome)]);
        self.free_memory();
        self.answered.insert(id, request);
        true
    }

    /// Ends the answered request with the earliest deadline, if there is no memory for another.
    fn free_memory(&mut self) {
        let Some((_, oldest)) = self.answered.first() else {
            self.is_out_of_memory = false;
            return;
        };
        let requests = self.answered.by_id.len();
        if requests * ANSWERED_BYTES < MAX_ANSWERED_BYTES {
            return;
        }
        self.answered.remove(oldest);
        if !std::mem::replace(&mut self.is_out_of_memory, true) {
            warn!(
                requests,
                "no memory for more answered requests, the oldest get no further replies"
            );
        }
    }

    /// Waits until the requester of the oldest answered request stops reading, and removes that
    /// request. This is for a sink whose drain waits for later replies.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn remove_abandoned(&mut self) {
        let Some((_, oldest)) = self.answered.first() else {
            return pending().await;
        };
        if let Some(sender) = &self.answered.by_id[&oldest].later_replies {
            sender.closed().await;
        }
        self.remove(oldest);
    }

    /// Returns when [`expire`](Self::expire) must be called next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.first().map(|(deadline, _)| deadline)
    }

    fn first(&self) -> Option<(Instant, RequestId)> {
        let firsts = [self.unanswered.first(), self.answered.first()];
        firsts.into_iter().flatten().min()
    }

    /// Ends the requests whose deadline has passed.
    pub fn expire(&mut self, now: Instant) {
        while let Some((deadline, id)) = self.first()
            && deadline <= now
            && let Some(request) = self.remove(id)
        {
            (self.on_deadline)(request);
        }
    }

    /// Ends all requests, because their reply address is gone with the connection.
    pub fn disconnected(&mut self, end: ConnectionEnd) {
        for (_, request) in self.iter() {
            end.report(&request.route, once(request.delivery));
        }
        self.unanswered = Requests::new();
        self.answered = Requests::new();
    }
}
