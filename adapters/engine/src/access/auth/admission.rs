//! Decides which connections a listener keeps, so that strangers cannot crowd out its clients.
//!
//! ```text
//!  admit             logged_in(true)
//! -------> Pending -----------------> Permitted
//!           |   |                       ^  |
//!           |   | logged_in(false)      |  | logged_in, after a reload
//!           |   +---------------> Unpermitted
//!           |                           |
//!           +--------> Evicted <--------+
//! ```
//!
//! Pending and unpermitted connections each have a budget. When it is full, the address with the
//! most such connections loses its oldest. A new connection therefore never waits, and a flood
//! from some addresses evicts only its own connections.
//!
//! An address can be a router with a whole fleet behind it. By default it may therefore use most of
//! the listener, as long as its connections become permitted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::address_group;
use super::limit::{LimitReached, default_share};
use crate::config::{Count, Limits};

/// The most connections that have logged in but hold no permission.
const MAX_UNPERMITTED: usize = 256;

/// The most such connections from one address.
const MAX_UNPERMITTED_PER_ADDRESS: usize = 32;

/// The most addresses without a connection whose rate is remembered.
const MAX_IDLE_ADDRESSES: usize = 16_384;

/// The burst of the connection rates, as time at the configured rate.
const BURST: Duration = Duration::from_secs(2);

/// The default rate of an address's connections that do not get a permission.
const FAILURES_PER_SECOND: usize = 200;

/// How long a limit counts as reached after it has refused a client.
const REACHED_FOR: Duration = Duration::from_mins(1);

/// The connection limits of one listener.
#[derive(Debug)]
pub struct Admission(Mutex<State>);

/// The reason for rejecting a new connection. Loopback addresses are never rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AdmitError {
    /// The address has `max_connections_per_ip` connections, and all hold a permission.
    #[error("too many connections from this address")]
    TooMany,
    /// The address exceeds `new_connections_per_second_per_ip`.
    #[error("too many new connections from this address")]
    TooFast,
}

/// A guard that counts a connection against the limits of its listener.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    number: u64,
    evicted: CancellationToken,
}

#[derive(Debug, Default)]
struct State {
    limits: Limits,
    max_sessions: usize,
    /// When each limit last refused a client.
    reached: BTreeMap<LimitReached, Instant>,
    next: u64,
    connections: FxHashMap<u64, Connection>,
    addresses: HashMap<IpAddr, Address>,
    pending: Budget,
    unpermitted: Budget,
    /// The rate at which connections get a permission.
    rate: Schedule,
}

#[derive(Debug)]
struct Connection {
    address: IpAddr,
    stage: Stage,
    evicted: CancellationToken,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Pending,
    Unpermitted,
    Permitted,
}

#[derive(Debug, Default)]
struct Address {
    connections: usize,
    rate: Schedule,
    /// The rate at which pending connections end, or log in without a permission.
    failures: Schedule,
}

/// The time by which all events so far would have happened at the configured rate.
#[derive(Debug, Default)]
struct Schedule(Option<Instant>);

/// The numbers of some evictable connections.
#[derive(Debug, Default)]
struct Budget {
    all: BTreeSet<(IpAddr, u64)>,
    counts: HashMap<IpAddr, usize>,
    /// The count and the oldest connection of each address. The last entry is evicted first.
    ranking: BTreeSet<(usize, Reverse<u64>)>,
}

impl Admission {
    /// Creates limits that raise no alarm. Listeners use
    /// [`Security::admission`](super::Security::admission).
    #[must_use]
    pub fn new(limits: &Limits, max_sessions: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            limits: limits.clone(),
            max_sessions,
            ..State::default()
        })))
    }

    /// Replaces the limits for future connections.
    pub fn set_limits(&self, limits: &Limits, max_sessions: usize) {
        let mut state = self.0.lock();
        state.limits.clone_from(limits);
        state.max_sessions = max_sessions;
    }

    /// Returns the most sessions that one principal may have at the listener.
    pub fn max_per_principal(&self) -> usize {
        let state = self.0.lock();
        state.share(state.limits.max_sessions_per_principal)
    }

    /// Records that the listener has refused a client at a limit that it checks itself.
    pub fn record_refusal(&self, limit: LimitReached) {
        self.0.lock().record_refusal(limit);
    }

    /// Returns the limits that have refused a client in the last minute.
    pub(super) fn reached_limits(&self) -> Vec<LimitReached> {
        let mut state = self.0.lock();
        state.reached.retain(|_, at| at.elapsed() < REACHED_FOR);
        state.reached.keys().copied().collect()
    }

    /// Counts a new connection as pending, and evicts another one if that exceeds a budget.
    /// `address` is `None` on a Unix socket.
    ///
    /// # Errors
    /// Fails if the address exceeds one of its own limits.
    pub fn admit(self: &Arc<Self>, address: Option<IpAddr>) -> Result<Permit, AdmitError> {
        let evicted = CancellationToken::new();
        let mut state = self.0.lock();
        let number = state.next;
        state.next += 1;
        state.insert(number, address_group(address), evicted.clone())?;
        Ok(Permit {
            admission: Arc::clone(self),
            number,
            evicted,
        })
    }

    /// Evicts a connection that has logged in but holds no permission, to free its session.
    /// Returns whether there was one.
    pub fn evict_one(&self) -> bool {
        let mut state = self.0.lock();
        let victim = state.unpermitted.victim();
        victim.inspect(|victim| state.evict(*victim)).is_some()
    }

    /// Returns the most connections that can be open without a permission.
    pub fn max_evictable(&self) -> usize {
        self.0.lock().limits.max_handshakes.get() + MAX_UNPERMITTED
    }

    /// Returns how long the listener should leave new connections in the kernel's backlog.
    ///
    /// Only connections that got a permission count, so a flood does not delay other clients.
    pub fn accept_delay(&self) -> Option<Duration> {
        self.0.lock().rate.delay(BURST, Instant::now())
    }
}

impl Permit {
    /// Returns a future that completes when the connection is evicted. The caller must then close
    /// it. A connection that holds a permission is never evicted.
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub fn evicted(&self) -> WaitForCancellationFutureOwned {
        self.evicted.clone().cancelled_owned()
    }

    /// Returns whether the connection has been evicted.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.evicted.is_cancelled()
    }

    /// Counts a pending connection against the address that a trusted proxy has reported.
    ///
    /// # Errors
    /// Fails like [`Admission::admit`]. The caller must then close the connection.
    pub fn set_address(&self, address: IpAddr) -> Result<(), AdmitError> {
        let mut state = self.admission.0.lock();
        match state.remove(self.number) {
            Some(old) => state.insert(self.number, address_group(Some(address)), old.evicted),
            None => Ok(()),
        }
    }

    /// Records that the client has logged in, or that a reload has changed its permissions.
    pub fn logged_in(&self, has_permission: bool) {
        let stage = if has_permission {
            Stage::Permitted
        } else {
            Stage::Unpermitted
        };
        self.admission.0.lock().advance(self.number, stage);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.admission.0.lock().remove(self.number);
    }
}

impl State {
    fn share(&self, configured: Option<Count<1, 1_000_000>>) -> usize {
        configured.map_or_else(|| default_share(self.max_sessions), Count::get)
    }

    fn record_refusal(&mut self, limit: LimitReached) {
        self.reached.insert(limit, Instant::now());
    }

    fn insert(
        &mut self,
        number: u64,
        address: IpAddr,
        evicted: CancellationToken,
    ) -> Result<(), AdmitError> {
        if !address.is_loopback() {
            self.count_address(address)?;
        }
        if self.pending.all.len() >= self.limits.max_handshakes.get()
            && let Some(victim) = self.pending.victim()
        {
            self.record_refusal(LimitReached::Handshakes);
            self.evict(victim);
        }
        self.pending.set(address, number, true);
        let connection = Connection {
            address,
            stage: Stage::Pending,
            evicted,
        };
        self.connections.insert(number, connection);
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
            let victim = self.unpermitted.oldest(address);
            let victim = victim.or_else(|| self.pending.oldest(address));
            self.evict(victim.ok_or(AdmitError::TooMany)?);
        }
        self.addresses.entry(address).or_default().connections += 1;
        Ok(())
    }

    fn advance(&mut self, number: u64, stage: Stage) {
        let Some(connection) = self.connections.get_mut(&number) else {
            return;
        };
        let address = connection.address;
        let previous = std::mem::replace(&mut connection.stage, stage);
        if let Some(budget) = self.budget(previous) {
            budget.set(address, number, false);
        }
        if stage == Stage::Unpermitted {
            if previous == Stage::Pending {
                self.count_failure(address);
            }
            let victim = if self.unpermitted.count(address) >= MAX_UNPERMITTED_PER_ADDRESS {
                self.unpermitted.oldest(address)
            } else {
                let is_full = self.unpermitted.all.len() >= MAX_UNPERMITTED;
                if is_full {
                    self.unpermitted.victim()
                } else {
                    None
                }
            };
            if let Some(victim) = victim {
                self.evict(victim);
            }
            self.unpermitted.set(address, number, true);
        } else if previous == Stage::Pending {
            let per_second = self.limits.new_connections_per_second.get();
            self.rate.record(per_second, Instant::now());
        }
    }

    fn count_failure(&mut self, address: IpAddr) {
        if let Some(entry) = self.addresses.get_mut(&address) {
            entry.failures.record(FAILURES_PER_SECOND, Instant::now());
        }
    }

    const fn budget(&mut self, stage: Stage) -> Option<&mut Budget> {
        match stage {
            Stage::Pending => Some(&mut self.pending),
            Stage::Unpermitted => Some(&mut self.unpermitted),
            Stage::Permitted => None,
        }
    }

    fn evict(&mut self, number: u64) {
        if let Some(connection) = self.remove(number) {
            connection.evicted.cancel();
        }
    }

    fn remove(&mut self, number: u64) -> Option<Connection> {
        let connection = self.connections.remove(&number)?;
        if let Some(budget) = self.budget(connection.stage) {
            budget.set(connection.address, number, false);
        }
        if let Some(address) = self.addresses.get_mut(&connection.address) {
            address.connections -= 1;
        }
        if connection.stage == Stage::Pending {
            self.count_failure(connection.address);
        }
        Some(connection)
    }
}

impl Address {
    /// Counts a new connection toward the address's rate. Returns false if it comes too early.
    fn count_attempt(&mut self, limits: &Limits, max_connections: usize) -> bool {
        let now = Instant::now();
        if let Some(per_second) = limits.new_connections_per_second_per_ip {
            return self.rate.try_record(per_second.get(), BURST, now);
        }
        // A fleet connects all at once after an outage. Beyond that burst, one address must not use
        // up the listener's rate, at which every other client would wait.
        let per_second = default_share(limits.new_connections_per_second.get());
        let burst = BURST + time_for(max_connections, per_second);
        self.failures.delay(BURST, now).is_none() && self.rate.try_record(per_second, burst, now)
    }
}

/// Returns the time that some events take at a rate.
const fn time_for(events: usize, per_second: usize) -> Duration {
    Duration::from_nanos((events as u64).saturating_mul(1_000_000_000) / per_second as u64)
}

impl Schedule {
    fn record(&mut self, per_second: usize, now: Instant) {
        let start = self.0.map_or(now, |due| due.max(now));
        self.0 = Some(start + time_for(1, per_second));
    }

    fn try_record(&mut self, per_second: usize, burst: Duration, now: Instant) -> bool {
        let is_due = self.delay(burst, now).is_none();
        if is_due {
            self.record(per_second, now);
        }
        is_due
    }

    fn delay(&self, burst: Duration, now: Instant) -> Option<Duration> {
        self.0?.checked_duration_since(now + burst)
    }
}

impl Budget {
    fn count(&self, address: IpAddr) -> usize {
        self.counts.get(&address).copied().unwrap_or(0)
    }

    fn oldest(&self, address: IpAddr) -> Option<u64> {
        let mut own = self.all.range((address, 0)..=(address, u64::MAX));
        own.next().map(|(_, number)| *number)
    }

    fn victim(&self) -> Option<u64> {
        self.ranking.last().map(|(_, oldest)| oldest.0)
    }

    /// Adds a connection that is absent, or removes one that is present.
    fn set(&mut self, address: IpAddr, number: u64, is_member: bool) {
        let mut count = self.counts.remove(&address).unwrap_or(0);
        if let Some(oldest) = self.oldest(address) {
            self.ranking.remove(&(count, Reverse(oldest)));
        }
        if is_member {
            count += usize::from(self.all.insert((address, number)));
        } else {
            count -= usize::from(self.all.remove(&(address, number)));
        }
        if let Some(oldest) = self.oldest(address) {
            self.ranking.insert((count, Reverse(oldest)));
            self.counts.insert(address, count);
        }
    }
}

#[cfg(test)]
mod tests;
