//! The handles through which an adapter receives a route's messages and reports their outcomes.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::call_limit::KeyHealth;
use super::counters::Counters;
use crate::engine::{ConnectionState, End, RouteEnds, Shared, Unroutable};
use crate::message::envelope::{Envelope, SourceMode};
use crate::message::outcome::request_failure::RequestFailure;
use crate::message::outcome::{DropCause, Outcome, Reason, Refusal, Reply};
use crate::message::remedy;
use crate::message::terms::Keeps;

/// Identifies one attempt to deliver a message. Completing it a second time has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DeliveryId {
    pub(crate) serial: u64,
    pub(crate) index: usize,
}

/// A message for the sink to send. The sink must complete it.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The ID to complete the delivery with. IDs increase in the order of delivery.
    pub id: DeliveryId,
    /// The message.
    pub envelope: Arc<Envelope>,
    /// The hash of the ordering key. Messages with the same key must be sent in order.
    pub key: u64,
    /// What the earlier calls of that key have shown.
    pub health: KeyHealth,
    /// How many earlier attempts may have reached the destination.
    pub attempt: u32,
    /// When the message times out or expires, or the route stops waiting for its reply.
    pub deadline: Option<Instant>,
}

impl Delivery {
    /// Returns when a route's timeout ends, unless the message expires before that.
    #[must_use]
    pub fn timeout_at(&self) -> Option<Instant> {
        self.deadline
            .filter(|at| Some(*at) != self.envelope.expires_at)
    }
}

/// What a sink does with the deliveries that it holds and has not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendMode {
    /// It sends them when it is ready.
    Normal,
    /// It sends them without waiting for a fuller batch, because the route is about to close.
    Flush,
    /// It returns them to the route, which an operator has paused.
    Paused,
}

/// A delivery whose reply continues as a message. See [`Engine::calls`](super::Engine::calls).
#[derive(Debug)]
pub struct Call {
    /// The delivery, which is still pending.
    pub id: DeliveryId,
    /// Completes the delivery.
    pub completer: Completer,
    /// The message.
    pub request: Arc<Envelope>,
    /// Its successful reply.
    pub reply: Box<Reply>,
}

/// Receives a route's messages and reports their outcomes.
///
/// | Outcome | The route |
/// | --- | --- |
/// | a confirmation, a reply, `Published` with copies | acknowledges the source |
/// | `Unavailable`, or `Refused` for a limit | retries with backoff, without a limit |
/// | no subscriber, unknown endpoint | follows `on_unroutable` |
/// | any other `Refused` or `Dropped` | dead-letters the message |
/// | `Uncertain` | retries, and dead-letters the message if others show that it is at fault |
/// | `Indeterminate` | resends it, and dead-letters it if it keeps ending connections on which others succeed |
///
/// The route sends several messages of one key at once. To keep them in order, a sink sends them as
/// received, and when it fails one it also fails the later ones of that key that it has not sent.
/// Unless it waits for a reply, the route does not time out a delivery, so it never sends a second
/// copy while the sink holds the first.
///
/// Dropping the handle makes all outstanding deliveries indeterminate.
#[derive(Debug)]
pub struct SinkHandle {
    completer: Completer,
}

/// Completes deliveries from any task.
#[derive(Debug, Clone)]
pub struct Completer {
    ends: RouteEnds,
}

impl SinkHandle {
    pub(crate) const fn new(ends: RouteEnds) -> Self {
        Self {
            completer: Completer { ends },
        }
    }

    /// Appends up to `max` messages to `out` and returns how many.
    ///
    /// Returns `None` once the route has been closed or a reload has replaced this sink.
    /// Outstanding deliveries can still be completed then. With `max` 0, this only waits for
    /// `None`.
    pub fn poll_recv_many(
        &mut self,
        cx: &mut Context<'_>,
        out: &mut Vec<Delivery>,
        max: usize,
    ) -> Poll<Option<usize>> {
        self.completer.ends.poll_take(cx, out, max)
    }

    /// Waits until [`poll_recv_many`](Self::poll_recv_many) is ready.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn recv_many(&mut self, out: &mut Vec<Delivery>, max: usize) -> Option<usize> {
        poll_fn(|cx| self.poll_recv_many(cx, out, max)).await
    }

    /// Returns a handle that completes deliveries from another task.
    #[must_use]
    pub fn completer(&self) -> Completer {
        self.completer.clone()
    }
}

impl std::ops::Deref for SinkHandle {
    type Target = Completer;

    fn deref(&self) -> &Completer {
        &self.completer
    }
}

impl Drop for SinkHandle {
    fn drop(&mut self) {
        self.ends.engine().update(|shared, now| {
            shared.core.remove_sink(self.ends.epoch(), now);
        });
    }
}

impl Completer {
    /// Reports the outcomes of a batch. The route is locked while `results` is iterated, so the
    /// iterator must not call into the route.
    pub fn complete(&self, results: impl IntoIterator<Item = (DeliveryId, Outcome)>) {
        let mut results = results.into_iter().peekable();
        if results.peek().is_none() {
            return;
        }
        self.ends.engine().update(|shared, now| {
            for (id, outcome) in results {
                self.complete_one(shared, id, outcome, None, now);
            }
        });
    }

    /// Returns whether the route wants the destination's reply to a one-way message. The sink then
    /// reports a success as [`Outcome::Reply`].
    #[must_use]
    pub fn forwards_replies(&self) -> bool {
        self.ends.0.settings.forwards_replies
    }

    /// Returns when the route stops waiting for the reply to a delivery that no caller waits for. The
    /// request should expire at the destination then, or it would run in addition to its next copy.
    #[must_use]
    pub fn resends_at(&self, delivery: &Delivery) -> Option<Instant> {
        self.ends.0.settings.reply_timeout.and(delivery.deadline)
    }

    /// Returns whether a delivery may be sent again after it has found no subscriber.
    pub(crate) fn may_retry_unroutable(&self, delivery: &Delivery) -> bool {
        match delivery.envelope.terms.on_unroutable {
            Unroutable::Retry | Unroutable::Filter => true,
            Unroutable::DeadLetter | Unroutable::Drop => self.ends.0.settings.pass_through,
        }
    }

    fn complete_one(
        &self,
        shared: &mut Shared,
        id: DeliveryId,
        outcome: Outcome,
        reason: Option<Reason>,
        now: Instant,
    ) {
        let outcome = match outcome {
            Outcome::Reply(reply) if self.forwards_replies() => match reply.failure {
                None => {
                    if let Some(request) = shared.core.mark_answered(id, now) {
                        self.report_call(id, request, reply);
                    }
                    return;
                }
                Some(RequestFailure::UnknownEndpoint) => Outcome::Refused(Refusal::UnknownEndpoint),
                Some(RequestFailure::TooLarge) => Outcome::Refused(Refusal::TooLarge),
                Some(RequestFailure::Rejected) => Outcome::Refused(Refusal::Rejected),
                // The responder, or something behind it, may recover.
                Some(_) => Outcome::Uncertain,
            },
            outcome => outcome,
        };
        shared.core.complete(id, outcome, reason, now);
    }

    fn report_call(&self, id: DeliveryId, request: Arc<Envelope>, reply: Box<Reply>) {
        if let Some(calls) = self.ends.engine().0.calls.get() {
            let completer = self.clone();
            // The receiver ends only with the route.
            let _: Result<(), _> = calls.send(Call {
                id,
                completer,
                request,
                reply,
            });
        }
    }

    /// Reports that the destination has stored a batch, apart from a number of `duplicates` that it
    /// does not identify. Those count as filtered. The route is locked while `ids` is iterated.
    pub fn complete_stored(&self, ids: impl IntoIterator<Item = DeliveryId>, duplicates: u64) {
        self.ends.engine().update(|shared, now| {
            shared.core.complete_stored(ids, duplicates, now);
        });
    }

    /// Reports an outcome with a reason for the route's status and the dead letter.
    pub fn fail(&self, id: DeliveryId, outcome: Outcome, reason: impl Into<Reason>) {
        let reason = Some(reason.into().or_remedy(remedy::for_outcome(&outcome)));
        self.ends.engine().update(|shared, now| {
            self.complete_one(shared, id, outcome, reason, now);
        });
    }

    /// Returns the current mode and its changes, for a sink that holds deliveries back by choice.
    #[must_use]
    pub fn send_modes(&self) -> watch::Receiver<SendMode> {
        self.ends.engine().0.send_modes.subscribe()
    }

    /// Returns whether the route is [paused](SendMode::Paused).
    #[must_use]
    pub fn is_paused(&self) -> bool {
        *self.ends.engine().0.send_modes.borrow() == SendMode::Paused
    }

    /// Completes a delivery that must not be sent, because its deadline has passed or the route is
    /// paused, and returns whether it did. A sink calls this before it sends a delivery that it has
    /// held back.
    #[must_use]
    pub fn end_if_unwanted(&self, delivery: &Delivery) -> bool {
        if self.is_paused() {
            self.fail(delivery.id, Outcome::Unavailable, "the route was paused");
            return true;
        }
        if delivery.deadline.is_none_or(|at| Instant::now() < at) {
            return false;
        }
        let outcome = match delivery.timeout_at() {
            Some(_) => Outcome::Dropped(DropCause::Expired),
            None => Outcome::Expired,
        };
        self.fail(
            delivery.id,
            outcome,
            "the route's timeout ended while the destination was busy",
        );
        true
    }

    /// Takes back deliveries that were in flight when the gateway itself closed the connection, for
    /// example after a protocol error in the other direction.
    ///
    /// The route resends them as after [`Outcome::Indeterminate`], but does not suspect them of
    /// having ended the connection. The route is locked while `ids` is iterated.
    pub fn interrupt(&self, ids: impl IntoIterator<Item = DeliveryId>) {
        self.ends.engine().update(|shared, now| {
            for id in ids {
                shared.core.interrupt(id, now);
            }
        });
    }

    /// Like [`interrupt`](Self::interrupt), for every delivery that has no outcome yet.
    pub fn interrupt_all(&self) {
        self.ends.engine().update(|shared, now| {
            shared.core.abandon_deliveries(self.ends.epoch(), now);
        });
    }

    /// Returns whether the route still waits for the outcome of a delivery. It does not after a
    /// request has timed out or was cancelled.
    #[must_use]
    pub fn is_pending(&self, id: DeliveryId) -> bool {
        self.ends.engine().lock().core.is_pending(id)
    }

    /// Returns whether the sink receives no more messages, because the route has been closed or a
    /// reload has replaced the sink.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.ends.has_ended(&self.ends.engine().lock())
    }

    /// Increments the `attempt` count of a message's next delivery. Call this before reporting
    /// `Unavailable` for a message that a consumer received and failed to process.
    pub fn count_attempt(&self, id: DeliveryId) {
        self.ends.engine().lock().core.count_attempt(id);
    }

    /// Marks the keys of these deliveries as silent until their next answer. Call this before
    /// reporting the outcome of a call that has timed out.
    pub fn record_timeout(&self, deliveries: &[Delivery]) {
        let mut shared = self.ends.engine().lock();
        for delivery in deliveries {
            shared.core.record_timeout(delivery.id);
        }
    }

    /// Sets the [lowest health](super::CallRoom::lowest) of the keys for which the sink can start
    /// a call. The route holds back the others, and failing keys like silent ones.
    pub fn set_lowest_health(&self, lowest: KeyHealth) {
        self.ends
            .edit_sink(|sink| sink.lowest_health = Some(lowest));
    }

    /// Returns whether the route's source has [room](super::SourceHandle::report_room) for further
    /// messages, and the route would take them.
    #[must_use]
    pub fn has_source_room(&self) -> bool {
        self.ends.engine().lock().core.has_source_room()
    }

    /// Exempts deliveries that a stalled consumer holds, so that they do not block other
    /// messages.
    ///
    /// They stay pending, but no longer count toward the route's limits, and later messages of
    /// their keys may overtake them. The route spools them if it can, which acknowledges their
    /// source. The sink must bound their number and size.
    ///
    /// A reload, and a suspected poison message, still wait for their outcomes.
    pub fn exempt_from_limits(&self, ids: &[DeliveryId]) {
        self.ends.engine().update(|shared, now| {
            for &id in ids {
                shared.core.exempt_from_limits(id, now);
            }
        });
    }

    /// Reports the state of the connection to the destination.
    pub fn set_state(&self, state: ConnectionState) {
        self.ends.set_state(End::Sink, state);
    }

    /// Asks the source to send its state again, because the destination may have lost it. See
    /// [`resync`](crate::message::resync).
    pub fn request_resync(&self) {
        self.ends.engine().0.resync.request();
    }

    /// Waits until the route has a source that holds state.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn stateful_source(&self) {
        self.ends.engine().0.resync.stateful_source().await;
    }

    /// Ends the backoff of all waiting messages, because a subscriber has appeared or capacity is
    /// free.
    pub fn retry_now(&self) {
        let engine = self.ends.engine();
        engine.update(|shared, now| shared.core.shorten_waits(Duration::ZERO, now));
    }

    /// Like [`retry_now`](Self::retry_now), but only for these [keys](Delivery::key). The route is
    /// locked while `keys` is iterated.
    pub fn retry_keys_now(&self, keys: impl IntoIterator<Item = u64>) {
        self.ends.engine().update(|shared, now| {
            for key in keys {
                shared.core.retry_key_now(key, now);
            }
        });
    }

    /// Returns how many messages wait, in memory or in the spool, because a delivery with this
    /// [key](Delivery::key) has failed.
    #[must_use]
    pub fn waiting(&self, key: u64) -> u64 {
        self.ends.engine().lock().core.waiting(key)
    }

    /// Reports that the destination has received a further part of the messages in flight, so that
    /// the status does not show a slow line as blocked or idle. It has no effect on an idle route.
    pub fn report_progress(&self) {
        let now = Instant::now();
        self.ends.engine().lock().core.record_sink_progress(now);
    }

    /// Reports whether any consumer could take messages now. If so, messages that wait for a
    /// different consumer move to the spool, so that they do not fill the source's flow control
    /// window.
    pub fn set_has_consumers(&self, any: bool) {
        self.ends.edit_sink(|sink| sink.has_consumers = Some(any));
    }

    /// Reports whether messages arrive in the order in which they are sent, which is the default.
    /// If not, a route with an explicit `ordering` sends one message per key at a time.
    pub fn set_preserves_order(&self, preserves: bool) {
        self.ends.edit_sink(|sink| sink.preserves_order = preserves);
    }

    /// Limits each key to one message in flight, for a protocol that cannot pipeline. The later
    /// messages of a slow key then wait in the route's buffer, where they do not delay other keys.
    pub fn limit_to_one_per_key(&self) {
        self.ends.edit_sink(|sink| sink.is_one_per_key = true);
    }

    /// Sets whether the sink takes only as much as its line holds. If so, the route's whole buffer
    /// may be in flight, and not only `max_in_flight` messages.
    pub fn set_has_own_window(&self, has_own_window: bool) {
        self.ends
            .edit_sink(|sink| sink.has_own_window = has_own_window);
    }

    /// Sets what the readers of the sink's path do with the messages that the route does not keep.
    pub fn set_keeping_readers(&self, readers: Option<super::KeepingReaders>) {
        self.ends.edit_sink(|sink| sink.keeping_readers = readers);
    }

    /// Returns the route's counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.ends.engine().counters()
    }

    /// Dead-letters a message that the sink took responsibility for and cannot deliver after all.
    ///
    /// Returns `DeadLettered`, `Dropped` if the route keeps no dead letters, or `Unavailable` if
    /// the caller should keep the message and try again later.
    ///
    /// # Cancel safety
    /// The message may still be dead-lettered after the future is dropped.
    pub async fn dead_letter(
        &self,
        mut envelope: Envelope,
        cause: DropCause,
        reason: impl Into<Reason>,
    ) -> Outcome {
        if !envelope.is_best_effort() {
            envelope.source_mode = SourceMode::Redelivers;
        }
        // The sink has taken over the message, so its dead letter is like any other.
        envelope.terms.kept_as = Keeps::Acknowledged;
        let mut source = self.ends.replay_source();
        source.reject(Some(0), envelope, cause, reason);
        let mut acks = Vec::new();
        loop {
            source.acks(&mut acks).await;
            if let Some(ack) = acks.pop() {
                return ack.outcome;
            }
        }
    }
}
