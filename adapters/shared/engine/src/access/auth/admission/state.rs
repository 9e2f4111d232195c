//! The stages of a listener's connections.
//!
//! ```text
//!          first bytes          its turn               login
//! --> New -------------> Queued --------> Handshaking -------> Permitted
//!      |                   ^                   |                 ^   | reload
//!      +-----> Silent -----+                   |                 |   v
//!                                              +-------------> Unpermitted
//! ```
//!
//! A connection can be evicted in every stage but `Permitted`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::budget::{Budget, Rank};
use super::rate::{Address, BURST, Schedule};
use super::{AdmitError, Shared};
use crate::access::auth::limit::{LimitReached, default_share};
use crate::config::{Count, Limits};

/// The most connections that have logged in but hold no permission.
pub(super) const MAX_UNPERMITTED: usize = 256;

/// The most such connections from one address.
pub(super) const MAX_UNPERMITTED_PER_ADDRESS: usize = 32;

/// The number of connections that can wait for a handshake even if no session is free.
pub(super) const MIN_WAITING: usize = 64;

/// The number of handshakes that a listener may have even if other listeners use their memory.
pub(super) const MIN_HANDSHAKES: usize = 64;

/// How long a handshake keeps its place while it has cost the gateway nothing.
pub(super) const INITIAL_PROTECTION: Duration = Duration::from_secs(2);

/// The age from which a connection does not count as failed if its login got no answer.
const MIN_PATIENCE: Duration = Duration::from_millis(900);

/// The most addresses without a connection whose rate is remembered.
const MAX_IDLE_ADDRESSES: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) limits: Limits,
    pub(super) max_sessions: usize,
    pub(super) shared: Arc<Shared>,
    /// When each limit last refused a client.
    pub(super) reached: BTreeMap<LimitReached, Instant>,
    pub(super) next: u64,
    pub(super) connections: FxHashMap<u64, Connection>,
    pub(super) addresses: HashMap<IpAddr, Address>,
    pub(super) new: Budget,
    pub(super) silent: Budget,
    pub(super) queued: Budget,
    pub(super) handshaking: Budget,
    pub(super) unpermitted: Budget,
    /// The number of handshakes and the newest queued connection of each address that has one. The
    /// first entry is next. The oldest connection would be the one that is about to give up.
    pub(super) turns: BTreeSet<(usize, Reverse<Rank>)>,
    /// Wakes each queued connection.
    pub(super) wakers: FxHashMap<u64, oneshot::Sender<()>>,
    /// The connections whose login has got no answer yet.
    pub(super) unanswered: FxHashSet<u64>,
    /// The rate at which connections get a permission.
    pub(super) rate: Schedule,
    /// The rate at which handshakes start while `rate` is near its limit.
    pub(super) starts: Schedule,
}

#[derive(Debug)]
pub(super) struct Connection {
    address: IpAddr,
    stage: Stage,
    arrived_at: Instant,
    memory: Option<HandshakeCharge>,
    pub(super) evicted: CancellationToken,
}

/// A handshake's part of the memory for all handshakes.
#[derive(Debug, Clone, Copy)]
struct HandshakeCharge {
    number: u64,
    has_input: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    New,
    Silent,
    Queued,
    Handshaking { protected_until: Instant },
    Unpermitted,
    Permitted,
}

impl State {
    pub(super) fn share(&self, configured: Option<Count<1, 1_000_000>>) -> usize {
        configured.map_or_else(|| default_share(self.max_sessions), Count::get)
    }

    pub(super) fn record_refusal(&mut self, limit: LimitReached) {
        self.reached.insert(limit, Instant::now());
    }

    /// Returns the time until `new_connections_per_second` allows another login.
    pub(super) fn rate_delay(&self) -> Option<Duration> {
        self.limits.new_connections_per_second?;
        self.rate.delay(BURST, Instant::now())
    }

    /// Returns `new_connections_per_second` if logins have used half of its burst. Handshakes then
    /// start at that rate, or all queued ones would start before the first is counted. Failed logins
    /// alone never cause this.
    fn start_rate(&self) -> Option<usize> {
        let per_second = self.limits.new_connections_per_second?;
        self.rate.delay(BURST / 2, Instant::now())?;
        Some(per_second.get())
    }

    fn rate_allows_start(&self) -> bool {
        self.start_rate().is_none()
            || (self.rate_delay().is_none()
                && self.starts.delay(BURST / 2, Instant::now()).is_none())
    }

    pub(super) fn insert(
        &mut self,
        number: u64,
        address: IpAddr,
        evicted: CancellationToken,
    ) -> Result<(), AdmitError> {
        if !address.is_loopback() {
            self.count_address(address)?;
        }
        while let Some(victim) = self.excess_waiter(address) {
            self.record_refusal(LimitReached::Handshakes);
            self.evict(victim);
        }
        let connection = Connection {
            address,
            stage: Stage::New,
            arrived_at: Instant::now(),
            memory: None,
            evicted,
        };
        self.connections.insert(number, connection);
        self.shared.connections.fetch_add(1, Ordering::Relaxed);
        self.set_listed(number, true);
        Ok(())
    }

    fn count_address(&mut self, address: IpAddr) -> Result<(), AdmitError> {
        if self.addresses.len() >= self.connections.len() + MAX_IDLE_ADDRESSES {
            self.addresses.retain(|_, entry| entry.connections > 0);
        }
        let max_connections = self.share(self.limits.max_connections_per_ip);
        let entry = self.addresses.entry(address).or_default();
        if !entry.count_attempt(&self.limits, max_connections) {
            self.record_refusal(LimitReached::AddressRate);
            return Err(AdmitError::TooFast);
        }
        if entry.connections >= max_connections {
            self.record_refusal(LimitReached::Address);
            let budgets = [
                &self.unpermitted,
                &self.silent,
                &self.queued,
                &self.new,
                &self.handshaking,
            ];
            let victim = budgets.iter().find_map(|budget| budget.first(address));
            self.evict(victim.ok_or(AdmitError::TooMany)?);
        }
        self.addresses.entry(address).or_default().connections += 1;
        Ok(())
    }

    /// Returns a connection before its handshake that must give way to a new one from `address`.
    fn excess_waiter(&self, address: IpAddr) -> Option<Rank> {
        let max = self.limits.max_handshakes.get();
        if self.new.count(address) + self.silent.count(address) >= max {
            return self
                .silent
                .first(address)
                .or_else(|| self.new.first(address));
        }
        let budgets = [&self.new, &self.silent, &self.queued];
        let waiting: usize = budgets.iter().map(|budget| budget.len()).sum();
        let has_room = waiting + self.handshaking.len() < max || waiting < MIN_WAITING.min(max);
        if has_room || self.has_free_session() {
            return None;
        }
        let (_, Reverse(victim)) = budgets.into_iter().filter_map(Budget::victim).max()?;
        Some(victim)
    }

    /// Returns whether a waiting connection can use the file and the memory of an unused session.
    fn has_free_session(&self) -> bool {
        let in_process = self.shared.connections.load(Ordering::Relaxed);
        self.connections.len() < self.max_sessions
            && in_process < default_share(self.limits.max_sessions.get())
    }

    pub(super) fn mark_silent(&mut self, number: u64) {
        self.set_stage(number, Stage::Silent);
        if self.silent.len() > self.limits.max_handshakes.get()
            && let Some((_, Reverse(victim))) = self.silent.victim()
        {
            self.record_refusal(LimitReached::Handshakes);
            self.evict(victim);
        }
    }

    /// Starts a handshake, or queues the connection and returns the signal of its turn.
    pub(super) fn request_turn(&mut self, number: u64) -> Option<oneshot::Receiver<()>> {
        if self.turns.is_empty() && self.has_free_place() && self.rate_allows_start() {
            self.start_handshake(number);
            return None;
        }
        if !self.connections.contains_key(&number) {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        self.wakers.insert(number, sender);
        self.set_stage(number, Stage::Queued);
        self.grant_turns();
        Some(receiver)
    }

    fn has_free_place(&self) -> bool {
        let count = self.handshaking.len();
        count < self.limits.max_handshakes.get()
            && (count < MIN_HANDSHAKES
                || self.shared.handshakes.has_room(self.limits.session_memory))
    }

    /// Starts the handshakes of queued connections for as long as there are places.
    pub(super) fn grant_turns(&mut self) {
        while let Some(&(own, Reverse(next))) = self.turns.first()
            && self.rate_allows_start()
        {
            // Otherwise, an address could queue thousands of guesses before the first has failed.
            let address = self.addresses.get(&self.connections[&next.number].address);
            if address.is_some_and(|address| address.fails_too_often(&self.limits)) {
                self.record_refusal(LimitReached::AddressRate);
                self.evict(next);
                continue;
            }
            if !self.has_free_place()
                && let Some((most, Reverse(victim))) = self.handshaking.victim()
            {
                if most <= own + 1 && Instant::now() < victim.time {
                    return;
                }
                self.record_refusal(LimitReached::Handshakes);
                self.evict(victim);
            }
            self.start_handshake(next.number);
        }
    }

    fn start_handshake(&mut self, number: u64) {
        if let Some(per_second) = self.start_rate() {
            self.starts.record(per_second, Instant::now());
        }
        if let Some(connection) = self.connections.get_mut(&number) {
            connection.memory.get_or_insert_with(|| HandshakeCharge {
                number: self.shared.handshakes.start(),
                has_input: false,
            });
        }
        let protected_until = Instant::now() + INITIAL_PROTECTION;
        self.set_stage(number, Stage::Handshaking { protected_until });
        if let Some(turn) = self.wakers.remove(&number) {
            // If the client has just left, dropping its permit frees the place.
            let _: Result<(), ()> = turn.send(());
        }
    }

    /// Charges the `bytes` that a connection has received so far. Returns whether it is still in its
    /// handshake.
    pub(super) fn charge_input(&mut self, number: u64, bytes: usize) -> bool {
        let Some(connection) = self.connections.get_mut(&number) else {
            return false;
        };
        let Some(charge) = &mut connection.memory else {
            return false;
        };
        charge.has_input = true;
        let has_evicted = self.shared.handshakes.charge_input(
            connection.address,
            charge.number,
            &connection.evicted,
            bytes,
            self.limits.session_memory,
        );
        if has_evicted {
            self.record_refusal(LimitReached::HandshakeMemory);
        }
        true
    }

    fn refund_handshake(&mut self, number: u64) {
        if let Some(connection) = self.connections.get_mut(&number)
            && let Some(charge) = connection.memory.take()
        {
            self.shared.handshakes.finish();
            if charge.has_input {
                self.shared
                    .handshakes
                    .refund_input(connection.address, charge.number);
            }
        }
    }

    /// Lets a handshake keep its place for `duration` from now.
    pub(super) fn protect(&mut self, number: u64, duration: Duration) {
        let stage = self
            .connections
            .get(&number)
            .map(|connection| connection.stage);
        if matches!(stage, Some(Stage::Handshaking { .. })) {
            let protected_until = Instant::now() + duration;
            self.set_stage(number, Stage::Handshaking { protected_until });
        }
    }

    pub(super) fn address_of(&self, number: u64) -> Option<IpAddr> {
        Some(self.connections.get(&number)?.address)
    }

    /// Returns the address of a handshake, if the default rate of failures applies to it.
    pub(super) fn limited_address(&mut self, number: u64) -> Option<&mut Address> {
        let connection = self.connections.get(&number)?;
        if self.limits.new_connections_per_second_per_ip.is_some()
            || !matches!(connection.stage, Stage::Handshaking { .. })
        {
            return None;
        }
        self.addresses.get_mut(&connection.address)
    }

    pub(super) fn log_in(&mut self, number: u64, has_permission: bool) {
        let Some(connection) = self.connections.get(&number) else {
            return;
        };
        let address = connection.address;
        let is_first = !matches!(connection.stage, Stage::Permitted | Stage::Unpermitted);
        self.refund_handshake(number);
        // This also keeps a connection without a permission from evicting itself.
        self.set_stage(number, Stage::Permitted);
        if !has_permission {
            if is_first {
                self.count_failure(address);
            }
            if let Some(victim) = self.excess_unpermitted(address) {
                self.evict(victim);
            }
            self.set_stage(number, Stage::Unpermitted);
        } else if is_first && let Some(per_second) = self.limits.new_connections_per_second {
            self.rate.record(per_second.get(), Instant::now());
        }
        self.grant_turns();
    }

    fn excess_unpermitted(&self, address: IpAddr) -> Option<Rank> {
        if self.unpermitted.count(address) >= MAX_UNPERMITTED_PER_ADDRESS {
            return self.unpermitted.first(address);
        }
        let (_, Reverse(victim)) = self.unpermitted.victim()?;
        (self.unpermitted.len() >= MAX_UNPERMITTED).then_some(victim)
    }

    fn count_failure(&mut self, address: IpAddr) {
        if let Some(entry) = self.addresses.get_mut(&address) {
            entry.count_failure();
        }
    }

    fn set_stage(&mut self, number: u64, stage: Stage) {
        self.set_listed(number, false);
        if let Some(connection) = self.connections.get_mut(&number) {
            connection.stage = stage;
        }
        self.set_listed(number, true);
    }

    /// Adds a connection to the budget of its stage or removes it, and updates `turns`.
    fn set_listed(&mut self, number: u64, is_listed: bool) {
        let Some(connection) = self.connections.get(&number) else {
            return;
        };
        let address = connection.address;
        let previous_turn = self.turn_of(address);
        let (budget, time) = match connection.stage {
            Stage::New => (&mut self.new, connection.arrived_at),
            Stage::Silent => (&mut self.silent, connection.arrived_at),
            Stage::Queued => (&mut self.queued, connection.arrived_at),
            Stage::Handshaking { protected_until } => (&mut self.handshaking, protected_until),
            Stage::Unpermitted => (&mut self.unpermitted, connection.arrived_at),
            Stage::Permitted => return,
        };
        budget.set(address, Rank { time, number }, is_listed);
        if let Some(turn) = previous_turn {
            self.turns.remove(&turn);
        }
        if let Some(turn) = self.turn_of(address) {
            self.turns.insert(turn);
        }
    }

    fn turn_of(&self, address: IpAddr) -> Option<(usize, Reverse<Rank>)> {
        let newest = self.queued.last(address)?;
        Some((self.handshaking.count(address), Reverse(newest)))
    }

    pub(super) fn evict(&mut self, victim: Rank) {
        if let Some(connection) = self.remove(victim.number) {
            connection.evicted.cancel();
        }
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Connection> {
        self.set_listed(number, false);
        self.wakers.remove(&number);
        self.refund_handshake(number);
        let is_unanswered = self.unanswered.remove(&number);
        let connection = self.connections.remove(&number)?;
        self.shared.connections.fetch_sub(1, Ordering::Relaxed);
        if let Some(address) = self.addresses.get_mut(&connection.address) {
            address.connections -= 1;
        }
        // A client that has waited for the gateway in vain has not failed. Counting it would lock
        // out a fleet behind one address while the gateway is overloaded.
        let has_failed = match connection.stage {
            Stage::New | Stage::Silent => true,
            Stage::Handshaking { .. } => {
                !is_unanswered || connection.arrived_at.elapsed() < MIN_PATIENCE
            }
            Stage::Queued | Stage::Unpermitted | Stage::Permitted => false,
        };
        if has_failed {
            self.count_failure(connection.address);
        }
        Some(connection)
    }
}
