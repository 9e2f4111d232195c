//! The task that delivers a queue's messages to one consumer, and reads its reports.

use std::hash::{BuildHasher as _, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};
use weida::{Acknowledgement, Consumer, Cursors, Error, REFUSED_LEVEL, ReportMode, codes};
use weida_bridge::engine::Rows;
use weida_bridge::{DropCause, Envelope, Outcome};

use super::Queue;
use super::sink::QUEUE_HEADER;
use super::state::{ConsumerKey, Verdict, Work};
use crate::errors::SendFailure;
use crate::routes::headers::{EncodedMetadata, encode_queued, gateway_required_failure};
use crate::routes::sink::write_payload;

/// Maximum number of deliveries on their way from the writer to the reader of reports.
const HANDOFF: usize = 256;
/// How long to wait for the report of a transfer that the consumer has stopped.
const STOP_REPORT_WAIT: Duration = Duration::from_millis(250);

/// A consumer that is attached to its queue. Dropping it requeues its messages.
pub(super) struct ConsumerTask {
    pub(super) queue: Arc<Queue>,
    pub(super) consumer: Consumer,
    pub(super) key: ConsumerKey,
    pub(super) wake: Arc<Notify>,
}

/// A delivery that has been written, or has ended before that.
enum Sent {
    /// Holds the report and the size of the transfer.
    Written(Cursors, u64),
    Ended(Ending),
}

enum Ending {
    Settled(Verdict),
    /// The message must be dead-lettered.
    Rejected(DropCause, String),
}

impl ConsumerTask {
    /// Runs until the consumer has unsubscribed and reported on its messages, or is gone.
    pub(super) async fn run(self) {
        let (sent, written) = mpsc::channel(HANDOFF);
        let evicted = async {
            self.wait_for(|| self.queue.state.lock().is_evicted(self.key).then_some(()))
                .await;
            let reason = "the subscription was deleted, or resumed on another connection";
            self.consumer.close(codes::CANCELED, reason);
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
        let hasher = RandomState::new();
        let next_batch = || match self.queue.state.lock().take_work(self.key) {
            Work::Deliver(batch) => Some(Some(batch)),
            Work::Finish => Some(None),
            Work::Wait => None,
        };
        while let Some(mut batch) = self.wait_for(next_batch).await {
            if !self.queue.load_messages(&mut batch).await {
                return;
            }
            for (seq, envelope) in batch {
                let result = match envelope {
                    Some(envelope) => self.write(&envelope, &hasher).await,
                    None => self.unsent(Ending::Settled(Verdict::Damaged)),
                };
                if sent.send((seq, result)).await.is_err() || self.consumer.is_connection_lost() {
                    return;
                }
            }
        }
    }

    /// Ends a delivery that the consumer never saw, and that therefore used none of its credit.
    fn unsent(&self, ending: Ending) -> Sent {
        self.queue.state.lock().refund(self.key);
        Sent::Ended(ending)
    }

    async fn write(&self, envelope: &Envelope, hasher: &RandomState) -> Sent {
        if envelope.is_expired(Instant::now()) {
            self.queue.metrics.expired.inc();
            return self.unsent(Ending::Settled(Verdict::Done));
        }
        let mut encoded = encode_queued(envelope);
        if self.consumer.has_capability() {
            let key = envelope.ordering_key.as_deref();
            let key = key.unwrap_or_else(|| envelope.topic.as_str().as_bytes());
            encoded.set_ordering(hasher.hash_one(key), None);
        } else if encoded.meta.needs_capability {
            return self.unsent(Ending::from(gateway_required_failure(envelope)));
        }
        let EncodedMetadata { meta, prefix } = encoded;
        let bytes =
            (prefix.as_ref().map_or(0, |prefix| prefix.len()) + envelope.payload.len()) as u64;
        let meta = meta
            .with_content_len(bytes)
            .with_report([Acknowledgement::Processed.into(), REFUSED_LEVEL])
            .with_report_mode(ReportMode::FinalOnly);
        let mut transfer = match self.consumer.open(meta).await {
            Ok(transfer) => transfer,
            // Usually the header is too large for this consumer. Another one may accept it.
            Err(Error::LimitExceeded(None)) if !envelope.headers.is_empty() => {
                return self.unsent(Ending::Settled(Verdict::Requeued));
            }
            Err(_) => return self.unsent(Ending::Settled(Verdict::Released)),
        };
        let cursors = transfer.cursors();
        let written = write_payload(&mut transfer, prefix, envelope.payload.clone()).await;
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
            Sent::Ended(ending) => return ending,
        };
        while cursors.offset(Acknowledgement::Processed.into()) < Some(bytes) {
            if cursors.changed().await.is_none() {
                return self.ending(&cursors);
            }
        }
        self.queue.metrics.acknowledged.inc();
        Ending::Settled(Verdict::Done)
    }

    /// Interprets a report that did not cover the payload.
    fn ending(&self, cursors: &Cursors) -> Ending {
        self.queue.metrics.returned.inc();
        match cursors.offset(REFUSED_LEVEL) {
            Some(code) => SendFailure::from_code(code).into(),
            None if !self.consumer.is_connection_lost() => Ending::Settled(Verdict::Requeued),
            // A gateway never closes a connection because of a message, so an unstable link must
            // not make its messages look like poison.
            None if self.consumer.has_capability() => Ending::Settled(Verdict::Released),
            None => Ending::Settled(Verdict::Lost),
        }
    }

    /// Settles the deliveries as their reports arrive, until the writer has ended and none is left.
    ///
    /// A consumer that returns a message is paused with a backoff. Other consumers can take the
    /// message at once, and a single one does not use up its attempts in a tight loop.
    async fn settle_all(&self, mut written: mpsc::Receiver<(u64, Sent)>) {
        let mut waiting = FuturesUnordered::new();
        let (mut arrived, mut ended) = (Vec::new(), Vec::new());
        let mut pause = pin!(sleep(Duration::ZERO));
        let (mut is_writing, mut is_paused, mut pauses) = (true, false, 0);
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
                        let (mut has_returned, (first, longest)) = (false, state.limits.backoff);
                        for (seq, ending) in ended.drain(..) {
                            let (cause, reason) = match ending {
                                Ending::Rejected(cause, reason) => (cause, reason),
                                Ending::Settled(verdict) => {
                                    match verdict {
                                        Verdict::Done | Verdict::Damaged => pauses = 0,
                                        Verdict::Released | Verdict::Requeued | Verdict::Lost => {
                                            has_returned = true;
                                        }
                                    }
                                    match state.settle(self.key, seq, verdict, now) {
                                        Some(attempts) => poison(verdict, attempts),
                                        None => continue,
                                    }
                                }
                            };
                            let stored = self.queue.dead_letter(seq, cause, reason);
                            waiting.push(Either::Right(Box::pin(stored.map(move |end| (seq, end)))));
                        }
                        if has_returned && !std::mem::replace(&mut is_paused, true) {
                            let delay = first.saturating_mul(1 << pauses.min(20)).min(longest);
                            pause.as_mut().reset(now + delay);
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
}

fn poison(verdict: Verdict, attempts: u32) -> (DropCause, String) {
    let reason = match verdict == Verdict::Lost {
        true => format!("{attempts} connections of consumers ended with this message in flight"),
        false => format!("consumers failed to process this message {attempts} times"),
    };
    (DropCause::AttemptsExhausted, reason)
}

impl From<SendFailure> for Ending {
    fn from(failure: SendFailure) -> Self {
        match failure {
            SendFailure::Final(Outcome::Refused(refusal), reason) => {
                Self::Rejected(refusal.cause(), reason)
            }
            SendFailure::Final(Outcome::Dropped(cause), reason) => Self::Rejected(cause, reason),
            SendFailure::Final(Outcome::Expired, _) => Self::Settled(Verdict::Done),
            SendFailure::Final(..)
            | SendFailure::Unavailable(_)
            | SendFailure::Uncertain(_)
            | SendFailure::Draining
            | SendFailure::Lost => Self::Settled(Verdict::Released),
        }
    }
}

impl Drop for ConsumerTask {
    fn drop(&mut self) {
        self.queue.update(|state, _| state.detach(self.key));
    }
}

impl Queue {
    /// Reads the messages of `batch` that are `None`. Damaged ones stay `None`. Returns `false` if
    /// the store is closed.
    async fn load_messages(&self, batch: &mut [(u64, Option<Arc<Envelope>>)]) -> bool {
        let missing = batch.iter().filter(|(_, envelope)| envelope.is_none());
        let seqs: Vec<u64> = missing.map(|(seq, _)| *seq).collect();
        if seqs.is_empty() {
            return true;
        }
        let Ok(rows) = self.store.spool().read(Rows::List(seqs)).await else {
            return false;
        };
        for row in rows {
            if let Some((_, envelope)) = batch.iter_mut().find(|(seq, _)| *seq == row.seq) {
                *envelope = row.envelope.map(Arc::new);
            }
        }
        true
    }

    /// Hands a message to the dead letters of the queue's first route.
    async fn dead_letter(&self, seq: u64, cause: DropCause, reason: String) -> Ending {
        let _permit = self.dead_letter_permits.acquire().await;
        let (mut batch, route) = ([(seq, None)], self.routes.lock().first().cloned());
        let (true, Some(route)) = (self.load_messages(&mut batch).await, route) else {
            return Ending::Settled(Verdict::Released);
        };
        let [(_, Some(envelope))] = batch else {
            return Ending::Settled(Verdict::Damaged);
        };
        let mut envelope = Arc::unwrap_or_clone(envelope);
        (envelope.at_most_once, envelope.redeliverable) = (false, true);
        // The message arrived at the queue in this form, so a replay must not change it.
        envelope.original = weida_bridge::Original::Unavailable;
        // At the size limit, the message's own headers take precedence.
        let _: Result<(), _> = envelope.headers.push(QUEUE_HEADER, &*self.path);
        let (mut source, mut acks) = (route.replay_source(), Vec::new());
        source.reject(Some(0), envelope, cause, format!("{}: {reason}", self.path));
        while source.outstanding() > 0 {
            source.acks(&mut acks).await;
        }
        let is_kept = |ack: &weida_bridge::Ack| {
            let outcome = &ack.outcome;
            matches!(
                outcome,
                Outcome::Unavailable | Outcome::Dropped(DropCause::StoreFull)
            )
        };
        Ending::Settled(match acks.iter().any(is_kept) {
            true => Verdict::Released,
            false => Verdict::Done,
        })
    }
}
