//! How a connection gets its session: a new one, the one it left, or one it takes over. [mqtt 4.2] [mqtt 4.7]
//!
//! A newcomer is authenticated and authorised completely before it comes here, so a refused one never disturbs the
//! incumbent. Claims of one key are serialised by the key's shard; the last one wins.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tracing::info;
use weida_bridge::SessionKey;

use super::attachment::Link;
use super::table::{Away, Ended, Entry, Life};
use super::will::Estate;
use super::{Attachment, Ending, Keeper, Outbound, Session, Sessions, TableKey, Token};
use crate::config::QueueLimits;
use crate::metrics::ListenerMetrics;
use crate::router::Router;
use crate::store::keys::{Lane, StoredKey};

const WINDOW: Duration = Duration::from_secs(60);

/// A client that is let in and has no session yet.
#[derive(Debug)]
pub(crate) struct Newcomer {
    pub(crate) table_key: TableKey,
    pub(crate) key: SessionKey,
    /// Whatever there is of an older session ends.
    pub(crate) clean_start: bool,
    /// A session that is new goes on when its connection ends.
    pub(crate) survives: bool,
    pub(crate) link: Link,
    pub(crate) home: Home,
}

/// What a new session takes from the listener where it begins.
#[derive(Debug)]
pub(crate) struct Home {
    pub(crate) queue: QueueLimits,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) router: Weak<Router>,
    /// Sessions that outlive their connections outlive the process too.
    pub(crate) durable: bool,
    /// What a session that does not leaves open of QoS 2 is remembered for its client.
    pub(crate) remembers_repeats: bool,
}

/// Why a session may not begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoClaim {
    /// Another principal owns the ClientID: 0x85.
    OtherPrincipal,
    /// The key changes hands too often; the newest address is banned for it: 0x8A.
    Flapping,
    /// The incumbent did not let go in time: 0x89.
    Busy,
    /// A bound of sessions is reached: 0x97.
    Limit,
}

/// A session that is held by a connection; dropped, the connection lets go and its estate is dealt with. A connection that was not
/// [let in](Self::enter) leaves nothing.
#[derive(Debug)]
pub(crate) struct Claim {
    sessions: Arc<Sessions>,
    key: TableKey,
    pub(crate) attached: Arc<Attachment>,
    /// What is left if the connection ends now.
    pub(crate) estate: Estate,
    /// A connection was ended for it.
    pub(crate) took_over: bool,
    /// The session is older than the connection.
    pub(crate) resumed: bool,
    /// When nothing of a session is kept that ended for it.
    gone: Token,
    standing: Standing,
}

/// Whether the client was told that it has the session.
#[derive(Debug)]
enum Standing {
    Entered,
    /// Not yet; what was due until it came, when the session is older.
    Waits(Option<Away>),
}

impl Claim {
    /// Says how the session goes on, and what is left when the connection ends. CONNACK waits for the token.
    pub(crate) fn begin(&mut self, estate: Estate) -> Token {
        let session = self.attached.session();
        let _whole = session.journal().whole();
        session.set_persistent(estate.expiry_secs > 0);
        let will = session.keeper().will(estate.will.as_deref());
        let life = self.attached.life(estate.expiry_secs, None);
        let lives = session.keeper().lives(&life);
        self.estate = estate;
        self.gone.max(will).max(lives)
    }

    /// The client is in: what was due while it was away is not any more.
    pub(crate) fn enter(&mut self) {
        self.standing = Standing::Entered;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let estate = std::mem::take(&mut self.estate);
        let (sessions, key, attached) = (&self.sessions, &self.key, &self.attached);
        match std::mem::replace(&mut self.standing, Standing::Entered) {
            Standing::Entered => sessions.release(key, attached, estate),
            Standing::Waits(None) => sessions.release(key, attached, Estate::default()),
            Standing::Waits(Some(before)) => sessions.give_up(key, attached, before),
        }
    }
}

/// How one try to get the key ended.
enum Attempt {
    Got {
        attached: Arc<Attachment>,
        /// What was due of a session that is older.
        before: Option<Away>,
        /// When nothing of a session is kept that ended for it.
        gone: Token,
    },
    Occupied(Arc<Attachment>),
}

impl Sessions {
    /// Takes the session of `newcomer`'s key, ending an incumbent of the same principal first.
    ///
    /// # Cancel safety
    ///
    /// Dropped before it returns it has at most ended an incumbent.
    pub(crate) async fn claim(self: &Arc<Self>, newcomer: &Newcomer) -> Result<Claim, NoClaim> {
        let deadline = Instant::now() + self.handover;
        let mut takeovers = VecDeque::new();
        let mut took_over = false;
        loop {
            let incumbent = match self.attempt(newcomer, &mut takeovers)? {
                Attempt::Occupied(incumbent) => incumbent,
                Attempt::Got {
                    attached,
                    before,
                    gone,
                } => {
                    let claim = Claim {
                        sessions: Arc::clone(self),
                        key: newcomer.table_key.clone(),
                        attached,
                        estate: Estate::default(),
                        took_over,
                        resumed: before.is_some(),
                        gone,
                        standing: Standing::Waits(before),
                    };
                    return Ok(claim);
                }
            };
            info!(
                claimed_id = ?newcomer.key.foreign_id,
                principal = %newcomer.key.principal,
                old_address = %incumbent.caller(),
                new_address = %newcomer.link.caller,
                "session taken over"
            );
            took_over = true;
            incumbent.end(Ending::TakenOver);
            let released = incumbent.released().cancelled();
            timeout_at(deadline, released)
                .await
                .map_err(|_| NoClaim::Busy)?;
        }
    }

    fn attempt(
        &self,
        newcomer: &Newcomer,
        takeovers: &mut VecDeque<Instant>,
    ) -> Result<Attempt, NoClaim> {
        let key = &newcomer.table_key;
        let now = Instant::now();
        let _whole = self.journal().whole();
        let mut shard = self.shard(key);
        let mut ended = None;
        if let Some(entry) = shard.get_mut(key) {
            let over = match &entry.life {
                Life::Attached(_) => false,
                // Due, and not dealt with yet.
                Life::Away(away) => away.is_over(now) || entry.session.is_over(),
            };
            if !over && entry.session.key().principal != newcomer.key.principal {
                return Err(NoClaim::OtherPrincipal);
            }
            match &entry.life {
                Life::Attached(incumbent) => {
                    *takeovers = self.record(&entry.takeovers, now)?;
                    return Ok(Attempt::Occupied(Arc::clone(incumbent)));
                }
                Life::Away(away) if !over && !newcomer.clean_start => {
                    if let Some(at) = away.next() {
                        self.deadlines.clear(at, entry.session.number());
                    }
                    let attached = Attachment::new(Arc::clone(&entry.session), &newcomer.link);
                    let now = Life::Attached(Arc::clone(&attached));
                    let before = std::mem::replace(&mut entry.life, now).into_away();
                    if !takeovers.is_empty() {
                        entry.takeovers = std::mem::take(takeovers);
                    }
                    return Ok(Attempt::Got {
                        attached,
                        before,
                        gone: Token::KEPT,
                    });
                }
                Life::Away(_) => ended = self.take(&mut shard, key),
            }
        }
        if let Err(full) = self.admit(newcomer.key.principal.clone()) {
            drop(shard);
            if let Some(ended) = ended {
                ended.settle();
            }
            return Err(full);
        }
        let first_seq = ended.as_ref().map_or(0, Ended::next_seq);
        let session = self.begin(newcomer, first_seq);
        let attached = Attachment::new(session, &newcomer.link);
        let entry = Entry {
            session: Arc::clone(attached.session()),
            life: Life::Attached(Arc::clone(&attached)),
            takeovers: std::mem::take(takeovers),
        };
        shard.insert(key.clone(), entry);
        drop(shard);
        Ok(Attempt::Got {
            attached,
            before: None,
            gone: ended.map_or(Token::KEPT, Ended::settle),
        })
    }

    /// A new session; its copies are numbered from `first_seq` on, so that none of them is taken for one of the session that
    /// ended for it.
    fn begin(&self, newcomer: &Newcomer, first_seq: u64) -> Arc<Session> {
        let kept = newcomer.survives && newcomer.home.durable;
        // A hash, so only for those who need it.
        let stored =
            (kept || newcomer.home.remembers_repeats).then(|| StoredKey::of(&newcomer.key));
        let lane = stored.filter(|_| kept).map(Lane::Session);
        let mut session = self.session(&newcomer.table_key, &newcomer.key, &newcomer.home, lane);
        session.start_at(first_seq);
        match stored {
            // They are kept in the rows that are this session's now.
            Some(stored) if kept => self.strays.forget(stored, self.strays.take(stored)),
            Some(stored) => session.received().inherit(&self.strays, stored),
            None => {}
        }
        Arc::new(session)
    }

    /// A session that is in no table yet.
    pub(crate) fn session(
        &self,
        table_key: &TableKey,
        key: &SessionKey,
        home: &Home,
        lane: Option<Lane>,
    ) -> Session {
        let keeper = Keeper::new(Arc::clone(self.journal()), lane);
        let metrics = Arc::clone(&home.metrics);
        let share = self.budget().queue();
        Session::new(
            key.clone(),
            table_key.clone(),
            Outbound::new(home.queue, metrics, share, keeper.clone()),
            Weak::clone(&home.router),
            Arc::clone(&self.deadlines),
            keeper,
            self.budget().share(),
        )
    }

    /// The history with this takeover in it, or the verdict that it is one too many.
    fn record(&self, past: &VecDeque<Instant>, now: Instant) -> Result<VecDeque<Instant>, NoClaim> {
        let recent = |at: &&Instant| now.saturating_duration_since(**at) < WINDOW;
        let mut takeovers: VecDeque<Instant> = past.iter().filter(recent).copied().collect();
        if takeovers.len() >= self.takeovers_per_minute.load(Ordering::Relaxed) as usize {
            return Err(NoClaim::Flapping);
        }
        takeovers.push_back(now);
        Ok(takeovers)
    }
}
