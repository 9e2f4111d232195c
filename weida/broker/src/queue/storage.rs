//! The task that loads a queue from the store, and then keeps the store up to date.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use super::Queue;
use crate::codec::Codec;
use crate::state::{Changes, QueueState};
use crate::store::StoreError;

/// How long acknowledgements are collected before they are written. After a crash, the messages
/// that were acknowledged in this time are delivered again.
const SAVE_DELAY: Duration = Duration::from_millis(50);
/// How long to wait after the store has failed.
const STORE_RETRY: Duration = Duration::from_millis(500);
/// Interval between checks for expired subscriptions.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

impl<C: Codec> Queue<C> {
    /// Loads the queue, and keeps its store up to date until `stop` is cancelled and all changes
    /// are written. Call this once, and cancel `stop` after [`serve`](Self::serve) has returned.
    ///
    /// # Cancel safety
    /// Dropping the future is like a crash: recently acknowledged messages stay in the store.
    pub async fn run(&self, stop: CancellationToken) {
        if stop.run_until_cancelled(self.load()).await.is_none() {
            return;
        }
        self.update(|state, _| state.resume_appends());
        self.loaded.cancel();
        tokio::join!(self.append(&stop), self.maintain(&stop));
        self.save().await;
        self.update(|state, _| {
            state.fail_appends();
            // Dropping the sender fails the commits that still wait.
            *self.next_commit.lock() = watch::Sender::new(None);
        });
    }

    async fn load(&self) {
        let subscriptions = self.retry(|| self.store.subscriptions()).await;
        self.update(|state, now| {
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
            for row in &page {
                state.restore(row.seq, &row.topic, row.size, row.received_at);
            }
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
                Some((rows.last()?.0 + 1, rows, next_commit()))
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
        let (mut checked_at, mut dropped) = (Instant::now(), 0);
        loop {
            if !self.save().await {
                let _: Option<()> = stop.run_until_cancelled(sleep(STORE_RETRY)).await;
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                now = expiry.tick(), if self.has_subscriptions => {
                    let elapsed = now.saturating_duration_since(checked_at);
                    checked_at = now;
                    self.expire(elapsed, &mut dropped);
                }
                () = self.has_changes.notified() => sleep(SAVE_DELAY).await,
            }
        }
    }

    /// Expires subscriptions, and logs the losses since `dropped` was last updated.
    fn expire(&self, elapsed: Duration, dropped: &mut u64) {
        let dropped_now = |state: &QueueState<C>, now| state.totals(now).dropped;
        let (messages, expired) = self.update(|state, now| {
            let messages = dropped_now(state, now) - *dropped;
            let expired = state.expire(elapsed, now);
            *dropped = dropped_now(state, now);
            (messages, expired)
        });
        if messages > 0 {
            warn!(
                code = "QUE003",
                path = &*self.path,
                messages,
                "full subscriptions without an active consumer lost their oldest messages"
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
    }

    /// Writes the changes since the last call, and returns whether that succeeded.
    async fn save(&self) -> bool {
        let mut changes: Changes = self.state.lock().take_changes();
        let released = std::mem::take(&mut changes.released);
        if !released.is_empty() {
            // After a failure, the messages are at worst delivered again.
            let _: Result<(), _> = self.store.remove(released).await;
        }
        let (rows, sync) = (&changes.subscriptions, !changes.waiters.is_empty());
        let is_written = rows.is_empty() || self.store.save_subscriptions(rows, sync).await.is_ok();
        let (_, bytes) = self.update(|state, _| {
            state.saved(changes, is_written);
            state.size()
        });
        self.store.set_stored_bytes(bytes);
        is_written
    }
}
