//! Writes what sessions promise, in groups, and leaves out what is over before it is written. [mqtt 12.2]
//!
//! While one group is on its way to the disk the next one gathers. A copy that its client acknowledges in that time leaves
//! the gathering group as if it had never been there, and whoever published it need not wait for the disk.
//!
//! A store that fails is asked with next to nothing until it works again, so that what comes meanwhile can still be left out.
//! A store that is full is first given what makes room, then what clients need to come and fetch their messages.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::store::Batch;
use weida_bridge::{Store, StoreError};

use super::changes::{Changes, Pending, Waiting, Waits, Which};
use super::clock::Clock;
use super::group::{Bodies, Group};
use super::keys;
use super::line::Woken;
use super::rows::{SeenRow, millis, seal};
use crate::codec::QoS;
use crate::metrics::StoreMetrics;
use crate::router::Message;
use crate::session::{Condition, Content, CopyKey, MessageCopy, Token};

/// How long a change waits that may be over soon, or that nobody waits for.
const PATIENCE: Duration = Duration::from_millis(4);

/// How long one call of the store may take before it is made again.
const CALL: Duration = Duration::from_secs(30);

/// How long the writer leaves a store alone that refused.
const PAUSE: Duration = Duration::from_millis(200);

/// A full store is offered everything again after so many pauses, though nothing made room.
const PAUSES: u32 = 10;

/// Longest and shortest time between two signs of life in the store.
const BEATS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The writer of all sessions of the adapter.
#[derive(Debug)]
pub(crate) struct Writer {
    store: Arc<dyn Store>,
    state: Mutex<State>,
    /// Held to read by whoever makes several changes that are one: no group closes between them.
    pub(super) whole: RwLock<()>,
    work: Notify,
    clock: Clock,
    /// Where it says that the process lives.
    seen: Bytes,
    condition: AtomicU8,
    metrics: Option<StoreMetrics>,
}

#[derive(Debug)]
struct State {
    pending: Pending,
    /// When the gathering group closes; `None` when nothing was told since the last one.
    due: Option<Instant>,
    /// How often the store hears that we live.
    beat: Duration,
    written_at: Instant,
}

/// Who waits for a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum For {
    /// Nobody.
    Nobody,
    /// A publisher.
    Messages,
    /// Whoever has the session.
    Sessions,
}

impl Writer {
    pub(super) fn new(store: Arc<dyn Store>, clock: Clock) -> Self {
        Self {
            store,
            state: Mutex::new(State {
                pending: Pending::default(),
                due: None,
                beat: BEATS.1,
                written_at: Instant::now(),
            }),
            whole: RwLock::default(),
            work: Notify::new(),
            clock,
            seen: keys::last_seen(),
            condition: AtomicU8::new(0),
            metrics: None,
        }
    }

    /// Returns an independent writer on the same store, for the listeners.
    pub(super) fn for_listeners(&self, metrics: &MetricsScope) -> Self {
        Self {
            metrics: Some(StoreMetrics::new(metrics)),
            ..Self::new(Arc::clone(&self.store), self.clock)
        }
    }

    /// Returns an independent writer on the same store, for one broker.
    pub(super) fn for_broker(&self) -> Self {
        Self {
            seen: keys::brokers_seen(),
            ..Self::new(Arc::clone(&self.store), self.clock)
        }
    }

    pub(super) const fn clock(&self) -> &Clock {
        &self.clock
    }

    pub(super) const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// The moment of a time that stands in a row; one before this process began is its beginning.
    pub(crate) fn moment(&self, millis: u64) -> Instant {
        self.clock.instant(millis)
    }

    /// Sets or removes a row. `fresh`: there is none yet, as far as the teller knows.
    pub(super) fn put(&self, key: Bytes, value: Option<Bytes>, who: For, fresh: bool) -> Token {
        let mut woken = Woken::default();
        let mut state = self.state();
        let lines = &mut state.pending.lines;
        let token = match who {
            For::Nobody => Token::KEPT,
            For::Messages => Token::message(lines.messages.next()),
            For::Sessions => Token::session(lines.sessions.next()),
        };
        let waits = Waits::of(token);
        state.pending.put(key, value, waits, fresh, &mut woken);
        self.told(state, who == For::Nobody, woken);
        token
    }

    /// A copy waits for its client, which may be quick when it is `soon`.
    pub(super) fn waits(
        &self,
        to: CopyKey,
        copy: &MessageCopy,
        from: Option<CopyKey>,
        soon: bool,
    ) -> Token {
        let waiting = Waiting {
            message: Arc::clone(&copy.message),
            qos: copy.qos,
            retain: copy.retain,
            subscription_ids: copy.subscription_ids.clone(),
            share: copy.share.as_ref().map(|share| share.stored()),
            from: None,
        };
        let mut state = self.state();
        let token = Token::message(state.pending.lines.messages.next());
        state.pending.wait(to, waiting, from, token);
        // QoS 2 is not sent before it is kept, so nothing is gained by waiting.
        let patient = soon && copy.qos == QoS::AtLeastOnce;
        self.told(state, patient, Woken::default());
        token
    }

    /// The client has a QoS 2 message. PUBREL waits for it; the publisher does not wait any more.
    pub(super) fn client_has(&self, key: CopyKey, message: &Arc<Message>) -> Token {
        let mut woken = Woken::default();
        let mut state = self.state();
        let token = Token::session(state.pending.lines.sessions.next());
        state.pending.receive(key, message, token, &mut woken);
        self.told(state, false, woken);
        token
    }

    /// A copy is finished: acknowledged, expired, dropped.
    pub(super) fn over(&self, key: CopyKey, content: Content) {
        let mut woken = Woken::default();
        let mut state = self.state();
        if state.pending.finish(key, content, &mut woken) {
            return self.told(state, true, woken);
        }
        drop(state);
        woken.wake();
    }

    /// A session that lives so long without its client has one now.
    pub(super) fn serves(&self, expiry: Duration) {
        let beat = (expiry / 4).clamp(BEATS.0, BEATS.1);
        let mut state = self.state();
        if beat < state.beat {
            state.beat = beat;
            drop(state);
            self.work.notify_one();
        }
    }

    /// Something changed: the group closes soon, or when it suits.
    fn told(&self, mut state: MutexGuard<'_, State>, patient: bool, woken: Woken) {
        let now = Instant::now();
        let due = if patient { now + PATIENCE } else { now };
        let sooner = state.due.is_none_or(|at| due < at);
        if sooner {
            state.due = Some(due);
        }
        drop(state);
        woken.wake();
        if sooner {
            self.work.notify_one();
        }
    }

    pub(super) fn condition(&self) -> Condition {
        match self.condition.load(Ordering::Relaxed) {
            0 => Condition::Well,
            1 => Condition::Full,
            _ => Condition::Failing,
        }
    }

    pub(super) fn is_kept(&self, token: Token) -> bool {
        let state = self.state();
        let lines = &state.pending.lines;
        lines.messages.is_kept(token.messages) && lines.sessions.is_kept(token.sessions)
    }

    /// Ready when everything is kept that `token` stands for.
    pub(super) fn poll(
        &self,
        token: Token,
        waiter: u64,
        at: &mut Token,
        cx: &Context<'_>,
    ) -> Poll<()> {
        let mut state = self.state();
        let lines = &mut state.pending.lines;
        let messages = &mut lines.messages;
        if messages
            .poll(token.messages, waiter, &mut at.messages, cx)
            .is_pending()
        {
            return Poll::Pending;
        }
        let sessions = &mut lines.sessions;
        sessions.poll(token.sessions, waiter, &mut at.sessions, cx)
    }

    /// Somebody waits no longer.
    pub(super) fn forget(&self, waiter: u64, at: Token) {
        let mut state = self.state();
        let lines = &mut state.pending.lines;
        lines.messages.forget(at.messages, waiter);
        lines.sessions.forget(at.sessions, waiter);
    }

    /// Writes groups until `stop`, then what is left.
    ///
    /// # Errors
    /// [`StoreError::Closed`] when the store is over for good: nothing that is promised could be kept any more.
    ///
    /// # Cancel safety
    /// Dropped, it leaves changes unwritten; nobody was told that they are kept.
    pub(crate) async fn run(
        &self,
        mut bodies: Bodies,
        stop: CancellationToken,
    ) -> Result<(), StoreError> {
        loop {
            let (due, beat) = self.next();
            tokio::select! {
                biased;
                () = sleep_until(due.unwrap_or(beat)) => {}
                () = self.work.notified() => continue,
                () = stop.cancelled() => {
                    if due.is_none() {
                        return Ok(());
                    }
                }
            }
            if let Err(error) = self.write(Which::All, &mut bodies).await {
                self.recover(error, &mut bodies).await?;
            }
        }
    }

    /// When the gathering group closes, and when the store hears of us at the latest.
    fn next(&self) -> (Option<Instant>, Instant) {
        let state = self.state();
        (state.due, state.written_at + state.beat)
    }

    /// Goes on until everything that gathered is written.
    async fn recover(&self, mut error: StoreError, bodies: &mut Bodies) -> Result<(), StoreError> {
        warn!(err = %error, "failed to write sessions to the store, delaying acknowledgements");
        let mut pauses = 0;
        loop {
            if matches!(error, StoreError::Closed) {
                return Err(error);
            }
            let full = is_refusal(&error);
            self.condition
                .store(if full { 1 } else { 2 }, Ordering::Relaxed);
            sleep(PAUSE).await;
            pauses += 1;
            let eased = if full {
                self.make_room(bodies).await
            } else {
                self.write(Which::Nothing, bodies).await
            };
            let written = match eased {
                Ok(any) if any || !full || pauses % PAUSES == 0 => {
                    self.write(Which::All, bodies).await
                }
                Ok(_) => continue,
                Err(error) => Err(error),
            };
            match written {
                Ok(_) => break,
                Err(again) => error = again,
            }
        }
        self.condition.store(0, Ordering::Relaxed);
        info!("session store recovered");
        Ok(())
    }

    /// Gives a full store what it takes: true when that was anything.
    async fn make_room(&self, bodies: &mut Bodies) -> Result<bool, StoreError> {
        for which in [Which::Small, Which::Lives, Which::Removals] {
            match self.write(which, bodies).await {
                Err(error) if is_refusal(&error) => {}
                written => return written,
            }
        }
        Ok(false)
    }

    /// Writes one group; true when there was anything in it but the sign of life.
    async fn write(&self, which: Which, bodies: &mut Bodies) -> Result<bool, StoreError> {
        let (changes, is_time) = self.close(which);
        let any = !changes.is_empty();
        if !any && !is_time && which != Which::Nothing {
            return Ok(false);
        }
        let (mut group, counted) = Group::new(&changes, bodies, &self.clock);
        let key = self.seen.clone();
        let seen = SeenRow {
            at: self.clock.millis(Instant::now()),
            wall: Some(millis(SystemTime::now())),
            beat: u64::try_from(self.state().beat.as_millis()).unwrap_or(u64::MAX),
        };
        let value = seal(&key, &seen);
        group.put(key, value);
        let (closed, rows) = (Instant::now(), group.len());
        let written = write(&*self.store, group.batch()).await;
        let mut woken = Woken::default();
        let mut state = self.state();
        match &written {
            Ok(()) => {
                if let Some(metrics) = &self.metrics {
                    metrics.commits.observe(closed.elapsed().as_secs_f64());
                    metrics.rows.observe(rows as f64);
                }
                state.pending.written(&changes, &mut woken);
                state.written_at = Instant::now();
                drop(state);
                bodies.apply(counted);
            }
            Err(error) => {
                state.pending.release();
                let changes = Arc::into_inner(changes).unwrap_or_default();
                let refused = is_refusal(error);
                state.pending.put_back(changes, refused, &mut woken);
                drop(state);
            }
        }
        woken.wake();
        written.map(|()| any)
    }

    /// Takes the changes of a group out; whether it is time for a sign of life.
    fn close(&self, which: Which) -> (Arc<Changes>, bool) {
        let _closing = self.whole.write().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state();
        state.due = None;
        let is_time = state.written_at.elapsed() >= state.beat;
        (state.pending.close(which), is_time)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether the store certainly wrote nothing: it has no room.
const fn is_refusal(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Full { .. } | StoreError::DiskFull { .. } | StoreError::TooLarge { .. }
    )
}

async fn write(store: &dyn Store, batch: Batch) -> Result<(), StoreError> {
    let written = timeout(CALL, async { store.batch(batch).await?.await }).await;
    written.unwrap_or_else(|_| Err(StoreError::Io(std::io::ErrorKind::TimedOut.into())))
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
