//! The task that delivers a queue's messages to one consumer, and reads its reports.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use weida::extension_keys::{DELIVERY_COUNT, MISSED, REDELIVERED};
use weida::{
    Acknowledgement, Consumer, Cursors, Error, REFUSED_LEVEL, RETRY_LEVEL, ReportMode, codes,
};
use weida_core::Fingerprint;

use crate::budget::{ReadAhead, Reservation};
use crate::codec::{Codec, Outgoing, RefusalAction};
use crate::queue::Queue;
use crate::state::{ConsumerKey, GroupId, MAX_BACKOFF, Notice, Takeover, Verdict, Work};
use crate::store::DeadLetterCause;

/// Maximum number of deliveries on their way from the writer to the reader of reports.
const HANDOFF: usize = 256;
/// How long to wait for the report of a transfer that the consumer has stopped.
const STOP_REPORT_WAIT: Duration = Duration::from_millis(250);
/// How long an evicted consumer may take to settle its deliveries.
const EVICTION_GRACE: Duration = Duration::from_secs(2);

/// A consumer that is attached to its queue. Dropping it requeues its messages.
pub(super) struct ConsumerTask<C: Codec> {
    pub(super) queue: Arc<Queue<C>>,
    pub(super) outlet: Outlet<C::Message>,
    pub(super) key: ConsumerKey,
    pub(super) group: GroupId,
    pub(super) wake: Arc<Notify>,
}

/// The way to a consumer.
pub(super) enum Outlet<M> {
    Peer(Consumer),
    Local(mpsc::Sender<LocalDelivery<M>>),
}

/// A message for a [`LocalConsumer`](crate::LocalConsumer).
#[derive(Debug)]
#[non_exhaustive]
pub struct LocalDelivery<M> {
    /// The message.
    pub message: Arc<M>,
    /// Acknowledges the message, or refuses it with a code for [`Codec::refusal_action`]. Dropping
    /// this returns the message without counting an attempt.
    pub result: oneshot::Sender<Result<(), u64>>,
    /// The message's part of the queue's [`ReadBudget`](crate::ReadBudget). Drop this when the
    /// message has left the memory, and without waiting for further messages.
    pub memory: Reservation,
}

/// A delivery that has been written, or has ended before that.
enum Sent {
    /// Holds the report and the size of the transfer.
    Written(Cursors, u64),
    Local(oneshot::Receiver<Result<(), u64>>),
    Ended(Ending),
}

enum Ending {
    Settled(Verdict),
    /// The message must be dead-lettered.
    Rejected(DeadLetterCause),
}

impl<C: Codec> ConsumerTask<C> {
    /// Runs until the consumer has unsubscribed and reported on its messages, or is gone.
    pub(super) async fn run(self) {
        let (sent, written) = mpsc::channel(HANDOFF);
        let evicted = async {
            self.wait_for(|| self.queue.state.lock().is_evicted(self.key).then_some(()))
                .await;
            let Outlet::Peer(consumer) = &self.outlet else {
                return;
            };
            let reason = "another consumer has taken over, or the subscription was deleted";
            consumer.close(codes::CANCELED, reason);
            // Closing ends the reports. They must count as losses, or a message that crashes its
            // consumer would never be dead-lettered.
            sleep(EVICTION_GRACE).await;
        };
        tokio::select! {
            biased;
            () = evicted => {}
            _ = async { tokio::join!(biased; self.write_all(sent), self.settle_all(written)) } => {}
        }
    }

    /// Calls `check` whenever the state signals this consumer, until it returns a value.
    async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        loop {
            let signalled = self.wake.notified();
            match check() {
                Some(value) => return value,
                None => signalled.await,
            }
        }
    }

    /// Writes the assigned messages in order, until the consumer has unsubscribed or is gone.
    async fn write_all(&self, sent: mpsc::Sender<(u64, Sent)>) {
        let reads = ReadAhead::new(self.queue.delivery_budget.lock().clone());
        let next_batch = || {
            let mut state = self.queue.state.lock();
            match state.take_work(self.key, reads.batch_bytes()) {
                Work::Deliver(batch, notices) => Some(Some((batch, notices))),
                Work::Finish => Some(None),
                Work::Wait => None,
            }
        };
        while let Some((mut batch, notices)) = self.wait_for(next_batch).await {
            let Some(memory) = self.load(&mut batch, &reads).await else {
                return;
            };
            for ((seq, message), notice) in batch.into_iter().zip(notices) {
                let result = match message {
                    Some(message) => self.write(&message, notice, memory.clone()).await,
                    None => self.unsent(Ending::Settled(Verdict::Damaged)),
                };
                if sent.send((seq, result)).await.is_err() || self.is_gone() {
                    return;
                }
            }
        }
    }

    /// Reads the messages of a batch that are not cached. Damaged ones stay `None`. Returns `None`
    /// if the store fails, or if the consumer unsubscribes while it waits for memory.
    async fn load(
        &self,
        batch: &mut [(u64, Option<Arc<C::Message>>)],
        reads: &ReadAhead,
    ) -> Option<Reservation> {
        let missing = batch.iter().filter(|(_, message)| message.is_none());
        let seqs: Vec<u64> = missing.map(|(seq, _)| *seq).collect();
        if seqs.is_empty() {
            return Some(Reservation::default());
        }
        let bytes = self.queue.state.lock().bytes_of(&seqs);
        let has_left = || (!self.queue.state.lock().is_subscribed(self.key)).then_some(());
        let memory = tokio::select! {
            biased;
            memory = reads.reserve(bytes) => memory,
            () = self.wait_for(has_left) => return None,
        };
        for (row, stored) in self.queue.store.read(seqs).await.ok()? {
            if let Some((_, message)) = batch.iter_mut().find(|(seq, _)| *seq == row) {
                *message = Some(stored);
            }
        }
        Some(memory)
    }

    /// Ends a delivery that the consumer never saw, and that therefore used none of its credit.
    fn unsent(&self, ending: Ending) -> Sent {
        self.queue.state.lock().refund(self.key);
        Sent::Ended(ending)
    }

    async fn write(&self, message: &Arc<C::Message>, notice: Notice, memory: Reservation) -> Sent {
        if C::expires_at(message).is_some_and(|at| at <= Instant::now()) {
            self.queue.counters.expired.fetch_add(1, Relaxed);
            return self.unsent(Ending::Settled(Verdict::Skipped));
        }
        match &self.outlet {
            Outlet::Peer(consumer) => self.transfer(consumer, message, notice, memory).await,
            Outlet::Local(deliveries) => {
                let (result, settled) = oneshot::channel();
                let delivery = LocalDelivery {
                    message: Arc::clone(message),
                    result,
                    memory,
                };
                // A failure drops the delivery, which returns it.
                drop(deliveries.send(delivery).await);
                Sent::Local(settled)
            }
        }
    }

    fn is_gone(&self) -> bool {
        match &self.outlet {
            Outlet::Peer(consumer) => consumer.is_connection_lost(),
            Outlet::Local(deliveries) => deliveries.is_closed(),
        }
    }

    async fn transfer(
        &self,
        consumer: &Consumer,
        message: &C::Message,
        notice: Notice,
        memory: Reservation,
    ) -> Sent {
        let Some(outgoing) = C::encode(message) else {
            return self.unsent(Ending::Rejected(DeadLetterCause::Unencodable));
        };
        let Outgoing { mut meta, payload } = outgoing;
        for (key, value, default) in [
            (REDELIVERED, notice.is_redelivery.into(), 0),
            (DELIVERY_COUNT, notice.redeliveries + 1, 1),
            (MISSED, notice.missed, 0),
        ] {
            if value != default {
                // This fails only if the codec has set the key itself.
                let _: Result<(), _> = meta.extensions.insert(key, &u64::into(value));
            }
        }
        let bytes = payload.len() as u64;
        let meta = meta
            .with_content_len(bytes)
            .with_report([
                Acknowledgement::Processed.into(),
                REFUSED_LEVEL,
                RETRY_LEVEL,
            ])
            .with_report_mode(ReportMode::FinalOnly);
        let mut transfer = match consumer.open(meta).await {
            Ok(transfer) => transfer,
            // Usually the header is too large for this consumer. Another one may accept it.
            Err(Error::LimitExceeded(None)) if C::has_headers(message) => {
                return self.unsent(Ending::Settled(Verdict::Misfit));
            }
            Err(_) => return self.unsent(Ending::Settled(Verdict::Released)),
        };
        let cursors = transfer.cursors();
        let written = transfer.write_chunk(memory.attach(payload)).await;
        match (written.and_then(|()| transfer.finish()), cursors) {
            (Ok(_receipt), Some(cursors)) => Sent::Written(cursors, bytes),
            // A consumer that stops the stream may still report why.
            (Err(_), Some(mut cursors)) => {
                let _: Result<_, _> = timeout(STOP_REPORT_WAIT, cursors.changed()).await;
                Sent::Ended(self.ending(&cursors))
            }
            (_, None) => Sent::Ended(Ending::Settled(Verdict::Released)),
        }
    }

    /// Waits for the result of a delivery.
    async fn report(&self, sent: Sent) -> Ending {
        let (mut cursors, bytes) = match sent {
            Sent::Written(cursors, bytes) => (cursors, bytes),
            Sent::Local(settled) => return self.local_ending(settled.await.ok()),
            Sent::Ended(ending) => return ending,
        };
        while cursors.offset(Acknowledgement::Processed.into()) < Some(bytes) {
            if cursors.changed().await.is_none() {
                return self.ending(&cursors);
            }
        }
        self.queue.counters.acknowledged.fetch_add(1, Relaxed);
        Ending::Settled(Verdict::Done)
    }

    fn local_ending(&self, result: Option<Result<(), u64>>) -> Ending {
        // A local consumer has a fixed prefetch count, and grants no credit.
        self.queue.state.lock().refund(self.key);
        let counters = &self.queue.counters;
        let (counter, ending) = match result {
            Some(Ok(())) => (&counters.acknowledged, Ending::Settled(Verdict::Done)),
            Some(Err(code)) => (&counters.returned, refusal::<C>(code)),
            None => (&counters.returned, Ending::Settled(Verdict::Interrupted)),
        };
        counter.fetch_add(1, Relaxed);
        ending
    }

    /// Interprets a report that did not cover the payload.
    fn ending(&self, cursors: &Cursors) -> Ending {
        self.queue.counters.returned.fetch_add(1, Relaxed);
        if let Some(millis) = cursors.offset(RETRY_LEVEL) {
            return Ending::Settled(Verdict::RequeuedAfter(Duration::from_millis(millis)));
        }
        match cursors.offset(REFUSED_LEVEL) {
            Some(code) => refusal::<C>(code),
            None if !self.is_gone() => Ending::Settled(Verdict::Requeued),

            None => Ending::Settled(Verdict::Lost),
        }
    }

    /// Settles the deliveries as their reports arrive, until the writer has ended and none is left.
    ///
    /// A consumer that returns a message is paused with a backoff, so that one that cannot work
    /// leaves the messages to the others.
    async fn settle_all(&self, mut written: mpsc::Receiver<(u64, Sent)>) {
        let mut waiting = FuturesUnordered::new();
        let mut arrived = Vec::new();
        let mut ended = Vec::new();
        let mut pause = pin!(sleep(Duration::ZERO));
        let mut is_writing = true;
        let mut is_paused = false;
        let mut pauses = 0;
        while is_writing || !waiting.is_empty() {
            tokio::select! {
                biased;
                count = written.recv_many(&mut arrived, HANDOFF), if is_writing => {
                    is_writing = count > 0;
                    for (seq, sent) in arrived.drain(..) {
                        waiting.push(Either::Left(self.report(sent).map(move |end| (seq, end))));
                    }
                }
                Some(first) = waiting.next() => {
                    ended.push(first);
                    ended.extend(std::iter::from_fn(|| waiting.next().now_or_never().flatten()));
                    self.queue.update(|state, now| {
                        let (first, longest) = state.limits.backoff;
                        let mut has_returned = false;
                        for (seq, ending) in ended.drain(..) {
                            let cause = match ending {
                                Ending::Rejected(cause) => cause,
                                Ending::Settled(verdict) => {
                                    match verdict {
                                        Verdict::Done => {
                                            pauses = 0;
                                            // The success of a probe ends a long pause.
                                            if is_paused && pause.deadline() > now + first {
                                                pause.as_mut().reset(now + first);
                                            }
                                        }
                                        Verdict::Rejected | Verdict::Skipped | Verdict::Damaged => {}
                                        Verdict::Requeued | Verdict::RequeuedAfter(_)
                                            if state.is_known_to_fail(self.key, seq) => {}
                                        _ => has_returned = true,
                                    }
                                    match state.settle(self.key, seq, verdict, now) {
                                        Some(attempts) => poison(verdict, attempts),
                                        None => continue,
                                    }
                                }
                            };
                            let stored = self.dead_letter(seq, cause);
                            waiting.push(Either::Right(Box::pin(stored.map(move |end| (seq, end)))));
                        }
                        if has_returned && !std::mem::replace(&mut is_paused, true) {
                            let delay = first.saturating_mul(1 << pauses.min(20)).min(longest);
                            let end = now + delay.min(MAX_BACKOFF);
                            let probe_at = state.probe_deadline(self.key, now);
                            pause.as_mut().reset(probe_at.map_or(end, |at| at.min(end)));
                            pauses += 1;
                        }
                        state.set_paused(self.key, is_paused);
                    });
                }
                () = &mut pause, if is_paused => {
                    is_paused = false;
                    self.queue.update(|state, _| state.set_paused(self.key, false));
                }
            }
        }
    }

    async fn dead_letter(&self, seq: u64, cause: DeadLetterCause) -> Ending {
        let _permit = self.queue.dead_letter_permits.acquire().await;
        let stored = self.queue.dead_letter(vec![seq], cause, self.group).await;
        Ending::Settled(match stored {
            Some(0) => Verdict::Damaged,
            Some(_) if matches!(cause, DeadLetterCause::Rejected(_)) => Verdict::Rejected,
            Some(_) => Verdict::Skipped,
            None => Verdict::Released,
        })
    }
}

fn refusal<C: Codec>(code: u64) -> Ending {
    match C::refusal_action(code) {
        RefusalAction::DeadLetter => Ending::Rejected(DeadLetterCause::Rejected(code)),
        RefusalAction::Discard => Ending::Settled(Verdict::Rejected),
        RefusalAction::Release => Ending::Settled(Verdict::Released),
    }
}

fn poison(verdict: Verdict, attempts: u32) -> DeadLetterCause {
    if verdict == Verdict::Lost {
        DeadLetterCause::ConnectionsLost(attempts)
    } else {
        DeadLetterCause::Requeued(attempts)
    }
}

impl<C: Codec> Drop for ConsumerTask<C> {
    fn drop(&mut self) {
        self.queue.update(|state, _| state.detach(self.key));
    }
}

pub(super) fn log_takeover(
    path: &str,
    consumed: &str,
    takeover: Option<(Takeover, Fingerprint)>,
    instance: Option<&str>,
) {
    match takeover {
        Some((Takeover::Replaced, peer)) => info!(
            code = "QUE008", path, consumed, %peer, ?instance,
            "a consumer replaced an earlier connection with the same key and name"
        ),
        Some((Takeover::Standby, peer)) => warn!(
            code = "QUE009", path, consumed, %peer, ?instance,
            "two running consumers share a key and name; the earlier one is on standby"
        ),
        None => {}
    }
}
