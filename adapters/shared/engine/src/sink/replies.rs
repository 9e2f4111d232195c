//! The requests that a sink has sent, until their replies arrive or their deadlines pass.
//!
//! The first reply completes the delivery. If the requester accepts several replies, the request
//! then stays in the table as *answered*, and later replies pass directly to the source.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::pending;
use std::iter::once;
use std::time::Duration;

use tokio::time::Instant;

use super::connection_end::ConnectionEnd;
use crate::{Completer, DeliveryId, Outcome, Reason, Reply, ReplyQueues, ReplySender, Route};

/// How long a request waits for its reply if neither it nor its route has a timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The smallest table from which the requests that their route has given up are removed early.
const MIN_SWEEP_AT: usize = 256;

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

/// The requests of one reply address. They may belong to several routes.
///
/// Each route limits its open requests. Those that have failed or were cancelled stay until their deadline,
/// or until the table has doubled.
#[derive(Debug)]
pub struct PendingReplies<T> {
    requests: BTreeMap<RequestId, PendingReply<T>>,
    deadlines: BTreeSet<(Instant, RequestId)>,
    /// The answered requests, oldest first.
    answered: VecDeque<RequestId>,
    max_answered: usize,
    queues: ReplyQueues,
    sweep_at: usize,
    on_deadline: fn(PendingReply<T>),
}

impl<T> Default for PendingReplies<T> {
    fn default() -> Self {
        Self::with_max_answered(0)
    }
}

impl<T> PendingReplies<T> {
    /// Creates a table that keeps the `max_answered` most recently answered requests open for
    /// [later replies](Self::forward).
    #[must_use]
    pub fn with_max_answered(max_answered: usize) -> Self {
        Self {
            requests: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            answered: VecDeque::new(),
            max_answered,
            queues: ReplyQueues::default(),
            sweep_at: MIN_SWEEP_AT,
            on_deadline: PendingReply::time_out,
        }
    }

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
        self.requests.len() - self.answered.len()
    }

    /// Returns whether every request has a reply.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether a request that has its first reply may get more.
    #[must_use]
    pub fn has_answered(&self) -> bool {
        !self.answered.is_empty()
    }

    /// Returns whether a drain can end, because no route waits for a reply. This locks the routes.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.iter().any(|(_, request)| request.is_awaited())
    }

    /// Iterates over the requests that have no reply yet, by ascending ID.
    pub fn iter(&self) -> impl Iterator<Item = (RequestId, &PendingReply<T>)> {
        let requests = self.requests.iter().map(|(id, request)| (*id, request));
        requests.filter(|(_, request)| !request.is_answered())
    }

    /// Adds a request under an `id` that is not in use.
    pub fn insert(&mut self, id: RequestId, request: PendingReply<T>) {
        debug_assert!(!self.requests.contains_key(&id));
        if self.len() >= self.sweep_at {
            self.remove_cancelled();
        }
        self.deadlines.insert((request.deadline, id));
        self.requests.insert(id, request);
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
        self.requests.get_mut(&id)
    }

    /// Takes out a request, without completing it.
    pub fn remove(&mut self, id: RequestId) -> Option<PendingReply<T>> {
        let request = self.requests.remove(&id)?;
        self.deadlines.remove(&(request.deadline, id));
        if request.is_answered() {
            self.answered.retain(|other| *other != id);
        }
        Some(request)
    }

    /// Passes on a reply that others may follow. Returns `false` if the request is unknown, or if
    /// its requester is gone or too slow.
    pub fn forward(&mut self, id: RequestId, mut reply: Reply) -> bool {
        let Some(request) = self.requests.get_mut(&id) else {
            return false;
        };
        if let Some(sender) = &request.later_replies {
            let is_sent = sender.send(reply);
            if sender.is_closed() {
                self.remove(id);
            }
            return is_sent;
        }
        request.later_replies = Some(self.queues.open(&mut reply));
        let outcome = Outcome::Reply(Box::new(reply));
        request.route.complete([(request.delivery, outcome)]);
        self.answered.push_back(id);
        if self.answered.len() > self.max_answered {
            self.remove(self.answered[0]);
        }
        true
    }

    /// Waits until the requester of the oldest answered request stops reading, and removes that
    /// request. This is for a sink whose drain waits for later replies.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn remove_abandoned(&mut self) {
        let Some(&oldest) = self.answered.front() else {
            return pending().await;
        };
        if let Some(sender) = &self.requests[&oldest].later_replies {
            sender.closed().await;
        }
        self.remove(oldest);
    }

    /// Returns when [`expire`](Self::expire) must be called next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Ends the requests whose deadline has passed.
    pub fn expire(&mut self, now: Instant) {
        while let Some(&(deadline, id)) = self.deadlines.first()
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
        self.requests.clear();
        self.deadlines.clear();
        self.answered.clear();
    }
}
