//! All sessions by their key, whether a client is there or not, and what ends them. [mqtt 4.1] [mqtt 4.2]
//!
//! ```text
//!          claim                       release, expiry > 0
//! none ------------> attached ------------------------------> away
//!                     ^   |                                   | |
//!                     |   +--- release, expiry 0 ---> none <--+ | expiry, clean start, full queue
//!                     +------------------------ claim ----------+
//! ```

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use weida_bridge::adapter::ClientSession;
use weida_bridge::{Pressure, Principal};

use super::deadlines::Deadlines;
use super::key::{Hashed, TableKey};
use super::will::{DueWill, Estate, NEVER, publication};
use super::{Attachment, Budget, Ending, Journal, NoClaim, Session, Strays, Token, lock, view};
use crate::router::give_back;

const SHARDS: usize = 16;

/// All sessions of the adapter.
#[derive(Debug)]
pub(crate) struct Sessions {
    shards: [Mutex<Entries>; SHARDS],
    count: AtomicUsize,
    max: AtomicUsize,
    principals: Mutex<HashMap<Principal, usize>>,
    pub(super) deadlines: Arc<Deadlines>,
    budget: Arc<Budget>,
    journal: Arc<dyn Journal>,
    pub(super) strays: Arc<Strays>,
    max_per_principal: AtomicUsize,
    pub(super) takeovers_per_minute: AtomicU32,
    /// How long a newcomer waits for the incumbent to let go.
    pub(super) handover: Duration,
}

pub(super) type Entries = HashMap<TableKey, Entry, Hashed>;

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) session: Arc<Session>,
    pub(super) life: Life,
    pub(super) takeovers: VecDeque<Instant>,
}

#[derive(Debug)]
pub(super) enum Life {
    Attached(Arc<Attachment>),
    Away(Away),
}

impl Life {
    pub(super) fn into_away(self) -> Option<Away> {
        match self {
            Self::Attached(_) => None,
            Self::Away(away) => Some(away),
        }
    }
}

/// What is due while no client is there.
#[derive(Debug)]
pub(super) struct Away {
    /// `None` for never.
    ends_at: Option<Instant>,
    will: Option<(Instant, DueWill)>,
}

impl Away {
    pub(super) fn next(&self) -> Option<Instant> {
        let will = self.will.as_ref().map(|(at, _)| *at);
        self.ends_at.into_iter().chain(will).min()
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.ends_at.is_some_and(|at| at <= now)
    }
}

/// A session that ended and left the table; [`settle`](Self::settle) does the rest outside its locks.
#[derive(Debug)]
pub(super) struct Ended {
    session: Arc<Session>,
    will: Option<DueWill>,
    /// When nothing of it is kept.
    gone: Token,
}

impl Ended {
    /// Publishes the will: nobody can cancel it any more. In the same whole change as the end. The token says when nothing of
    /// the session is kept.
    pub(super) fn settle(self) -> Token {
        if let Some(will) = self.will {
            will.publish();
        }
        self.gone
    }

    /// The number behind all copies it ever had.
    pub(super) fn next_seq(&self) -> u64 {
        self.session.outbound().next_seq()
    }
}

impl Sessions {
    pub(crate) fn new(limits: &crate::config::Limits, journal: Arc<dyn Journal>) -> Self {
        Self {
            shards: Default::default(),
            count: AtomicUsize::new(0),
            max: limits.max_sessions.get().into(),
            principals: Mutex::default(),
            deadlines: Arc::default(),
            budget: Budget::new(limits.max_held_bytes.get()),
            strays: Strays::new(limits.max_sessions.get(), Arc::clone(&journal)),
            journal,
            max_per_principal: limits.max_sessions_per_principal.get().into(),
            takeovers_per_minute: limits.takeovers_per_minute.as_u32().into(),
            handover: Duration::from_secs(5),
        }
    }

    /// Obeys the process when it is short of memory. Before anybody has a part of the budget.
    pub(crate) fn under(mut self, pressure: Pressure) -> Self {
        self.budget = Budget::under(self.budget.max(), pressure);
        self
    }

    /// Other bounds, which hold for what comes from now on.
    pub(crate) fn bound(&self, limits: &crate::config::Limits) {
        let (max, each) = (
            limits.max_sessions.get(),
            limits.max_sessions_per_principal.get(),
        );
        self.max.store(max, Ordering::Relaxed);
        self.max_per_principal.store(each, Ordering::Relaxed);
        self.takeovers_per_minute
            .store(limits.takeovers_per_minute.as_u32(), Ordering::Relaxed);
        self.budget.bound(limits.max_held_bytes.get());
    }

    /// Lets every connection look for its configuration; with other `grants`, what sessions get is judged anew.
    pub(crate) fn renew(&self, grants: bool) {
        for shard in &self.shards {
            for entry in lock(shard).values() {
                if grants {
                    entry.session.judge();
                }
                entry.session.waker().wake();
            }
        }
    }

    /// Whether there is a session with this key.
    pub(crate) fn contains(&self, key: &TableKey) -> bool {
        self.shard(key).contains_key(key)
    }

    /// What all of them may hold together.
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// Who keeps what sessions promise.
    pub(crate) fn journal(&self) -> &Arc<dyn Journal> {
        &self.journal
    }

    /// What sessions left open of QoS 2 that ended with their connections.
    pub(crate) fn strays(&self) -> &Strays {
        &self.strays
    }

    /// Sessions now, clients there or not.
    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Ends what is due, for as long as it is polled.
    pub(crate) async fn watch(&self) {
        loop {
            let (number, key) = self.deadlines.next().await;
            self.on_due(number, &key);
            // A fleet may expire at once; others get their turn between two of it.
            tokio::task::yield_now().await;
        }
    }

    fn on_due(&self, number: u64, key: &TableKey) {
        let now = Instant::now();
        let _whole = self.journal.whole();
        let mut shard = self.shard(key);
        let Some(entry) = shard.get_mut(key) else {
            return;
        };
        let Life::Away(away) = &mut entry.life else {
            return;
        };
        if entry.session.number() != number {
            return;
        }
        if away.is_over(now) || entry.session.is_over() {
            let ended = self.take(&mut shard, key);
            drop(shard);
            if let Some(ended) = ended {
                debug!(claimed_id = ?key.client_id, "session expired");
                ended.settle();
            }
            return;
        }
        let will = away.will.take_if(|(at, _)| *at <= now);
        if let Some(at) = away.next() {
            self.deadlines.set(at, number, key.clone());
        }
        let session = Arc::clone(&entry.session);
        drop(shard);
        if let Some((_, will)) = will {
            session.keeper().will(None);
            will.publish();
        }
    }

    /// Ends what was due while the process was away.
    pub(crate) fn catch_up(&self) {
        while let Some((number, key)) = self.deadlines.due(Instant::now()) {
            self.on_due(number, &key);
        }
    }

    /// Puts a session back that an earlier run of the process kept. Its client is away; what it has counts although a bound
    /// may be smaller now. Where there is one with its key, it ends.
    pub(crate) fn restore(
        &self,
        session: Arc<Session>,
        ends_at: Option<Instant>,
        will: Option<(Instant, DueWill)>,
    ) {
        session.set_persistent(true);
        let key = session.table_key.clone();
        let will = will.map(|(at, will)| (at, will.waiting()));
        let away = Away { ends_at, will };
        let next = away.next();
        let mut shard = self.shard(&key);
        if shard.contains_key(&key) {
            drop(shard);
            session.end();
            return;
        }
        self.enter(&session.key().principal);
        if let Some(at) = next {
            self.deadlines.set(at, session.number(), key.clone());
        }
        let entry = Entry {
            session,
            life: Life::Away(away),
            takeovers: VecDeque::new(),
        };
        shard.insert(key, entry);
    }

    /// Ends a session whose client is away, and takes it out of the table: in this order, and under the lock that whoever
    /// wants its key needs. The caller holds the journal's whole change, which comes before that lock.
    pub(super) fn take(&self, shard: &mut Entries, key: &TableKey) -> Option<Ended> {
        let gone = shard.get(key)?.session.end();
        let Entry { session, life, .. } = shard.remove(key)?;
        self.leave(&session.key().principal);
        let will = match life {
            Life::Attached(_) => None,
            Life::Away(away) => {
                if let Some(at) = away.next() {
                    self.deadlines.clear(at, session.number());
                }
                away.will.map(|(_, will)| will)
            }
        };
        Some(Ended {
            session,
            will,
            gone,
        })
    }

    /// A connection lets go of its session, which ends or goes on without a client.
    pub(super) fn release(&self, key: &TableKey, attached: &Arc<Attachment>, mut estate: Estate) {
        let session = attached.session();
        let whole = session.journal().whole();
        let owned = |will| DueWill::new(Arc::clone(attached), will);
        if session.is_over() {
            estate.expiry_secs = 0;
        }
        // A connection that was never served has left nothing; others did this before.
        let shared = session.outbound().leave(VecDeque::new(), VecDeque::new());
        give_back(shared);
        let due = estate.will_due_at_once().map(owned);
        if estate.expiry_secs == 0 {
            session.end();
            let mut shard = self.shard(key);
            if shard
                .get(key)
                .is_some_and(|it| it.session.number() == session.number())
            {
                // The history of the key goes with the newcomer that read it, or ends here.
                shard.remove(key);
                self.leave(&session.key().principal);
            }
        } else {
            let now = Instant::now();
            let delay = estate.will_delay();
            let will = estate.will.take().filter(|_| !estate.will_stays);
            if will.is_none() && !estate.will_stays {
                session.keeper().will(None);
            }
            let away = Away {
                ends_at: estate.expiry().map(|expiry| now + expiry),
                will: will.map(|will| (now + delay, owned(publication(*will)).waiting())),
            };
            self.go_on_without(key, attached, away, estate.expiry_secs);
        }
        if let Some(will) = due {
            will.publish();
        }
        drop(whole);
        attached.released().cancel();
    }

    /// The session goes on, and its client is away.
    fn go_on_without(&self, key: &TableKey, attached: &Attachment, away: Away, expiry_secs: u32) {
        let (session, now) = (attached.session(), Instant::now());
        session.set_persistent(true);
        session.stall();
        let mut next = away.next();
        let mut shard = self.shard(key);
        let outbound = session.outbound();
        if outbound.is_over() {
            // Its queue overflowed a moment ago. It is not kept any more, and ends when others had their turn.
            next = Some(now);
        } else {
            let left = Some((now, outbound.sent()));
            session.keeper().lives(&attached.life(expiry_secs, left));
        }
        drop(outbound);
        if let Some(entry) = shard.get_mut(key) {
            entry.life = Life::Away(away);
            if let Some(at) = next {
                self.deadlines.set(at, session.number(), key.clone());
            }
        }
    }

    /// A connection that was refused in the end lets go of a session that is older than itself: everything is due as it was before.
    pub(super) fn give_up(&self, key: &TableKey, attached: &Arc<Attachment>, before: Away) {
        let session = attached.session();
        let whole = session.journal().whole();
        give_back(session.outbound().leave(VecDeque::new(), VecDeque::new()));
        let now = Instant::now();
        // A moment that passed meanwhile is dealt with at once, and after a restart too.
        let left = |at: Instant| {
            let millis = at.saturating_duration_since(now).as_millis();
            u32::try_from(millis.div_ceil(1000)).unwrap_or(NEVER).max(1)
        };
        let will = before.will.as_ref();
        let will = will.map(|(at, will)| will.as_said(left(*at)));
        session.keeper().will(will.as_ref());
        let expiry_secs = before.ends_at.map_or(NEVER, left);
        self.go_on_without(key, attached, before, expiry_secs);
        drop(whole);
        attached.released().cancel();
    }

    /// Says goodbye to every connected client.
    pub(crate) fn end_connections(&self, ending: Ending) {
        self.end_some(ending, |_| true);
    }

    /// Says goodbye to the clients of one listener.
    pub(crate) fn end_connections_at(&self, listener: &str) {
        self.end_some(Ending::Shutdown, |it| &*it.shown().listener == listener);
    }

    fn end_some(&self, ending: Ending, meant: impl Fn(&Attachment) -> bool) {
        for shard in &self.shards {
            for entry in lock(shard).values() {
                if let Life::Attached(attached) = &entry.life
                    && meant(attached)
                {
                    attached.end(ending);
                }
            }
        }
    }

    /// What is shown of every session.
    pub(crate) fn list(&self) -> Vec<ClientSession> {
        let mut all = Vec::with_capacity(self.len());
        for shard in &self.shards {
            let held: Vec<_> = lock(shard)
                .values()
                .map(|entry| {
                    let attached = match &entry.life {
                        Life::Attached(attached) => Some(Arc::clone(attached)),
                        Life::Away(_) => None,
                    };
                    (Arc::clone(&entry.session), attached)
                })
                .collect();
            // Outside the lock: whoever logs in does not wait for a look.
            let each = held.iter();
            all.extend(each.map(|(session, client)| view::of(session, client.as_deref())));
        }
        all
    }

    /// Disconnects the session with this number, and deletes it if it is to be `purged`. Returns
    /// whether that changed anything.
    pub(crate) fn kill(&self, number: u64, purged: bool) -> bool {
        let mut killed = false;
        for shard in &self.shards {
            let _whole = self.journal.whole();
            let mut shard = lock(shard);
            let found = shard
                .iter()
                .filter(|(_, entry)| entry.session.number() == number);
            let keys: Vec<TableKey> = found.map(|(key, _)| key.clone()).collect();
            let mut ended = Vec::new();
            for key in &keys {
                match shard.get(key).map(|entry| &entry.life) {
                    Some(Life::Attached(attached)) => attached.end(Ending::Killed { purged }),
                    Some(Life::Away(_)) if purged => ended.extend(self.take(&mut shard, key)),
                    Some(Life::Away(_)) | None => continue,
                }
                killed = true;
            }
            drop(shard);
            for ended in ended {
                ended.settle();
            }
        }
        killed
    }

    /// The process stops. Sessions that live no longer than it end here, and their wills go out; the others stay as they are
    /// kept.
    pub(crate) fn end_all(&self) {
        for shard in &self.shards {
            let (mut ended, mut wills) = (Vec::new(), Vec::new());
            let _whole = self.journal.whole();
            let mut shard = lock(shard);
            let mut over = Vec::new();
            for (key, entry) in &mut *shard {
                let Life::Away(away) = &mut entry.life else {
                    continue;
                };
                if !entry.session.keeper().keeps() {
                    over.push(key.clone());
                } else if let Some((_, will)) =
                    away.will.take_if(|(_, will)| will.is_due_on_shutdown())
                {
                    wills.push((Arc::clone(&entry.session), will));
                }
            }
            for key in &over {
                ended.extend(self.take(&mut shard, key));
            }
            drop(shard);
            for ended in ended {
                ended.settle();
            }
            for (session, will) in wills {
                session.keeper().will(None);
                will.publish();
            }
        }
    }

    pub(super) fn shard(&self, key: &TableKey) -> MutexGuard<'_, Entries> {
        lock(&self.shards[key.shard(SHARDS)])
    }

    /// Counts one more session.
    pub(super) fn admit(&self, principal: Principal) -> Result<(), NoClaim> {
        let max = match self.budget.pressure().refuses_sessions() {
            true => 0,
            false => self.max.load(Ordering::Relaxed),
        };
        if self.count.fetch_add(1, Ordering::Relaxed) >= max {
            self.count.fetch_sub(1, Ordering::Relaxed);
            return Err(NoClaim::Limit);
        }
        if principal.is_anonymous() {
            return Ok(());
        }
        let mut principals = lock(&self.principals);
        let sessions = principals.entry(principal).or_default();
        if *sessions >= self.max_per_principal.load(Ordering::Relaxed) {
            self.count.fetch_sub(1, Ordering::Relaxed);
            return Err(NoClaim::Limit);
        }
        *sessions += 1;
        Ok(())
    }

    /// Counts a session that is there already, whatever the bounds say.
    fn enter(&self, principal: &Principal) {
        self.count.fetch_add(1, Ordering::Relaxed);
        if !principal.is_anonymous() {
            *lock(&self.principals).entry(principal.clone()).or_default() += 1;
        }
    }

    fn leave(&self, principal: &Principal) {
        self.count.fetch_sub(1, Ordering::Relaxed);
        let mut principals = lock(&self.principals);
        if let Some(sessions) = principals.get_mut(principal) {
            *sessions -= 1;
            if *sessions == 0 {
                principals.remove(principal);
            }
        }
    }
}
