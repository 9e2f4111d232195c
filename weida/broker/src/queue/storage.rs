//! The task that loads a queue from the store, and then keeps the store up to date.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use super::Queue;
use crate::codec::Codec;
use crate::state::{Changes, GroupId, Overflow, QueueState, subscription_path};
use crate::store::{DeadLetterCause, StoreError};

/// How long acknowledgements are collected before they are written. After a crash, the messages
/// that were acknowledged in this time are delivered again.
const SAVE_DELAY: Duration = Duration::from_millis(50);
/// How long to wait after the store has failed.
const STORE_RETRY: Duration = Duration::from_millis(500);
/// Interval between checks for expired messages and subscriptions.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long consumers wait for a store that does not take the overflow of their subscriptions.
const OVERFLOW_WAIT: Duration = Duration::from_secs(5);
/// Minimum interval between two log lines about full subscriptions.
const OVERFLOW_LOG_INTERVAL: Duration = Duration::from_secs(60);

impl<C: Codec> Queue<C> {
    /// Loads the queue, and keeps its store up to date until `stop` is cancelled and all changes
    /// are written. Call this once, and cancel `stop` after [`serve`](Self::serve) has returned.
    ///
    /// # Cancel safety
    /// Dropping the future is like a crash: recently acknowledged messages stay in the store.
    pub async fn run(&self, stop: CancellationToken) {
        let is_provisional = self.store.has_provisional_times();
        if stop.run_until_cancelled(self.load()).await.is_none() {
            return;
        }
        self.update(|state, _| state.resume_appends());
        self.loaded.cancel();
        let overflow = stop.run_until_cancelled(Box::pin(self.relieve_full_subscriptions()));
        let correction = async {
            if is_provisional {
                let correcting = Box::pin(self.correct_times());
                let _: Option<()> = stop.run_until_cancelled(correcting).await;
            }
        };
        tokio::join!(
            self.append(&stop),
            self.maintain(&stop),
            overflow,
            stop.run_until_cancelled(self.retry_requeued()),
            correction
        );
        self.save().await;
        self.update(|state, _| {
            state.fail_appends();
            // Dropping the sender fails the commits that still wait.
            *self.next_commit.lock() = watch::Sender::new(None);
        });
    }

    /// Delivers each requeued message when its backoff has ended.
    async fn retry_requeued(&self) {
        loop {
            let next = self.update(|state, now| state.retry_due(now));
            let earlier = self.has_earlier_retry.notified();
            match next {
                Some(at) => _ = timeout_at(at, earlier).await,
                None => earlier.await,
            }
        }
    }

    async fn load(&self) {
        let subscriptions = if self.has_subscriptions {
            self.retry(|| self.store.subscriptions()).await
        } else {
            Vec::new()
        };
        let producers = self.retry(|| self.store.producers()).await;
        self.update(|state, now| {
            for (id, record) in producers {
                state.restore_producer(id, record);
            }
            for subscription in subscriptions {
                match subscription {
                    Some((id, row)) => state.restore_subscription(id, row, now),
                    None => state.subscription_lost(),
                }
            }
        });
        self.subscriptions.send_replace(());
        let mut from = 0;
        loop {
            let page = self.retry(|| self.store.index(from)).await;
            let mut state = self.state.lock();
            let Some(last) = page.last() else {
                let messages = state.restored();
                if messages > 0 {
                    warn!(
                        code = "QUE006",
                        path = &*self.path,
                        messages,
                        "keeping the messages of an unknown subscription for new subscriptions"
                    );
                }
                return;
            };
            from = last.seq + 1;
            page.into_iter().for_each(|entry| state.restore(entry));
        }
    }

    /// Reads the index again once its times are final.
    async fn correct_times(&self) {
        while self.store.has_provisional_times() {
            sleep(EXPIRY_INTERVAL).await;
        }
        let mut from = 0;
        loop {
            let page = self.retry(|| self.store.index(from)).await;
            let Some(last) = page.last() else {
                return;
            };
            from = last.seq + 1;
            self.state.lock().correct_times(&page);
        }
    }

    async fn retry<T, F: Future<Output = Result<T, StoreError>>>(&self, read: impl Fn() -> F) -> T {
        loop {
            match read().await {
                Ok(value) => return value,
                Err(error) => error!(
                    code = "QUE002", path = &*self.path, err = %error,
                    "failed to load a queue from the store, retrying"
                ),
            }
            sleep(STORE_RETRY).await;
        }
    }

    /// Writes new messages. Those that arrive during one sync share the next.
    async fn append(&self, stop: &CancellationToken) {
        let next_commit =
            || std::mem::replace(&mut *self.next_commit.lock(), watch::Sender::new(None));
        loop {
            let batch = self.update(|state, _| {
                let rows = state.take_pending();
                let Some((last, _)) = rows.last() else {
                    // Only resends wait, and the writes of their originals have ended.
                    if self.next_commit.lock().receiver_count() > 0 {
                        next_commit().send_replace(Some(true));
                    }
                    return None;
                };
                Some((last + 1, rows, next_commit()))
            });
            let Some((end, rows, commit)) = batch else {
                match stop.run_until_cancelled(self.has_appends.notified()).await {
                    Some(()) => continue,
                    None => return,
                }
            };
            if self.store.append(rows).await.is_ok() {
                commit.send_replace(Some(true));
                let (_, bytes) = self.update(|state, _| {
                    state.commit(end);
                    state.size()
                });
                self.store.set_stored_bytes(bytes);
                continue;
            }
            self.update(|state, _| {
                state.fail_appends();
                commit.send_replace(Some(false));
                next_commit().send_replace(Some(false));
            });
            if stop.run_until_cancelled(sleep(STORE_RETRY)).await.is_none() {
                return;
            }
            self.update(|state, _| state.resume_appends());
        }
    }

    /// Removes settled messages, saves the positions of subscriptions, and expires them.
    async fn maintain(&self, stop: &CancellationToken) {
        let mut expiry = interval(EXPIRY_INTERVAL);
        expiry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut checked_at = Instant::now();
        let mut dropped = 0;
        loop {
            if !self.save().await {
                let _: Option<()> = stop.run_until_cancelled(sleep(STORE_RETRY)).await;
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                _ = expiry.tick() => {
                    let now = Instant::now();
                    let elapsed = now.saturating_duration_since(checked_at);
                    checked_at = now;
                    self.expire(elapsed, &mut dropped);
                }
                () = self.has_changes.notified() => sleep(SAVE_DELAY).await,
            }
        }
    }

    /// Expires messages and subscriptions, and logs the losses since `dropped` was last updated.
    fn expire(&self, elapsed: Duration, dropped: &mut u64) {
        let dropped_now = |state: &QueueState<C>, now| state.totals(now).dropped;
        let (lost, expired, evicted) = self.update(|state, now| {
            let stale = state.expire_messages(now) as u64;
            self.counters.expired.fetch_add(stale, Relaxed);
            let expired = state.expire(elapsed, now);
            let before = std::mem::replace(dropped, dropped_now(state, now));
            (*dropped - before, expired, state.take_evicted())
        });
        let ended = expired.iter().chain(&evicted);
        let messages = lost.saturating_sub(ended.map(|info| info.stats.messages).sum());
        if messages > 0 {
            warn!(
                code = "QUE003",
                path = &*self.path,
                messages,
                "dropped messages that were damaged, or the oldest of a full subscription"
            );
        }
        for info in expired {
            self.subscriptions.send_replace(());
            warn!(
                code = "QUE004",
                path = &*self.path,
                name = ?info.name,
                peer = info.owner.to_string(),
                messages = info.stats.messages,
                "durable subscription expired"
            );
        }
        for info in evicted {
            self.subscriptions.send_replace(());
            self.counters.evicted_subscriptions.fetch_add(1, Relaxed);
            warn!(
                code = "QUE011",
                path = &*self.path,
                name = ?info.name,
                peer = info.owner.to_string(),
                messages = info.stats.messages,
                "evicted a durable subscription that had no consumer for seven days"
            );
        }
    }

    /// Dead-letters or drops the messages by which subscriptions exceed their limits.
    async fn relieve_full_subscriptions(&self) {
        let mut logged_at: Option<Instant> = None;
        loop {
            let room = if self.limits().drop_oldest || !self.store.keeps_dead_letters() {
                None
            } else {
                Some(self.store.overflow_room())
            };
            let Some((id, seqs)) = self.update(|state, _| state.take_overflow(room)) else {
                self.has_overflow.notified().await;
                continue;
            };
            let count = seqs.len() as u64;
            let fate = if room.is_none() {
                Overflow::Dropped
            } else if self.dead_letter_overflow(seqs, id).await {
                Overflow::DeadLettered
            } else {
                Overflow::Failed
            };
            self.update(|state, _| state.end_overflow(id, fate));
            match fate {
                Overflow::Dropped => {}
                Overflow::Failed => sleep(STORE_RETRY).await,
                Overflow::DeadLettered => {
                    self.counters.overflowed.fetch_add(count, Relaxed);
                    if logged_at.is_none_or(|at| at.elapsed() >= OVERFLOW_LOG_INTERVAL) {
                        logged_at = Some(Instant::now());
                        warn!(
                            code = "QUE007",
                            path = &*self.path,
                            subscription = subscription_path(id),
                            "a full queue or subscription is dead-lettering its oldest messages"
                        );
                    }
                }
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns whether the store has taken the messages. A full store may wait for an operator.
    async fn dead_letter_overflow(&self, seqs: Vec<u64>, id: GroupId) -> bool {
        let mut stored = pin!(self.dead_letter(seqs, DeadLetterCause::SubscriptionFull, id));
        loop {
            match timeout(OVERFLOW_WAIT, &mut stored).await {
                Ok(count) => return count.is_some(),
                Err(_) => self.update(|state, _| state.recall_overflow()),
            }
        }
    }

    /// Hands messages of a group to the dead letters of the store. Returns the number of those that
    /// were not damaged, or `None` if the store has failed.
    pub(crate) async fn dead_letter(
        &self,
        seqs: Vec<u64>,
        cause: DeadLetterCause,
        group: GroupId,
    ) -> Option<usize> {
        let bytes = self.state.lock().bytes_of(&seqs);
        let budget = self.dead_letter_budget.lock().clone();
        let _memory = budget.reserve(bytes).await;
        let mut rows = self.store.read(seqs).await.ok()?;
        rows.sort_unstable_by_key(|(seq, _)| *seq);
        let messages: Vec<Arc<C::Message>> = rows.into_iter().map(|(_, message)| message).collect();
        let count = messages.len();
        let subscription = self.has_subscriptions.then_some(group);
        let stored = self.store.dead_letter(messages, cause, subscription);
        stored.await.ok().map(|()| count)
    }

    /// Writes the changes since the last call, and returns whether that succeeded.
    async fn save(&self) -> bool {
        let mut changes: Changes = self.state.lock().take_changes();
        // A message is the only record of its number until then. After a failure, a resend is at
        // worst stored twice.
        if !changes.producers.is_empty() {
            let _: Result<(), _> = self.store.save_producers(&changes.producers).await;
        }
        let released = std::mem::take(&mut changes.released);
        if !released.is_empty() {
            // After a failure, the messages are at worst delivered again.
            let _: Result<(), _> = self.store.remove(released).await;
        }
        let rows = &changes.subscriptions;
        let sync = !changes.waiters.is_empty();
        let is_written = rows.is_empty() || self.store.save_subscriptions(rows, sync).await.is_ok();
        let (_, bytes) = self.update(|state, _| {
            state.saved(changes, is_written);
            state.size()
        });
        self.store.set_stored_bytes(bytes);
        is_written
    }
}
