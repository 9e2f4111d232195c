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

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::address_group;
use crate::config::Limits;

/// The most connections that have logged in but hold no permission.
const MAX_UNPERMITTED: usize = 256;

/// The most such connections from one address.
const MAX_UNPERMITTED_PER_ADDRESS: usize = 32;

/// The most addresses without a connection whose rate is remembered.
const MAX_IDLE_ADDRESSES: usize = 16_384;

/// The burst of the connection rates, as time at the configured rate.
const BURST: Duration = Duration::from_secs(2);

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
    /// Creates the limits of a listener.
    #[must_use]
    pub fn new(limits: &Limits) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            limits: limits.clone(),
            ..State::default()
        })))
    }

    /// Replaces the limits for future connections.
    pub fn set_limits(&self, limits: &Limits) {
        self.0.lock().limits.clone_from(limits);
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
        self.0.lock().rate.delay(Instant::now())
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
        let entry = self.addresses.entry(address).or_default();
        let now = Instant::now();
        if entry.rate.delay(now).is_some() {
            return Err(AdmitError::TooFast);
        }
        let per_second = self.limits.new_connections_per_second_per_ip.as_u32();
        entry.rate.record(per_second, now);
        if entry.connections >= self.limits.max_connections_per_ip.get() {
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
            let per_second = self.limits.new_connections_per_second.as_u32();
            self.rate.record(per_second, Instant::now());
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
        Some(connection)
    }
}

impl Schedule {
    fn record(&mut self, per_second: u32, now: Instant) {
        let start = self.0.map_or(now, |due| due.max(now));
        self.0 = Some(start + Duration::from_secs(1) / per_second);
    }

    fn delay(&self, now: Instant) -> Option<Duration> {
        self.0?.checked_duration_since(now + BURST)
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
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::config::Count;

    fn address(last: u8) -> Option<IpAddr> {
        Some([192, 0, 2, last].into())
    }

    #[tokio::test(start_paused = true)]
    async fn flood_evicts_only_its_own_connections_and_delays_no_client() {
        let admission = Admission::new(&Limits::default());
        let slow_client = admission.admit(address(1)).unwrap();
        let flood: Vec<_> = (0..5000).map(|_| admission.admit(None).unwrap()).collect();
        let open = || flood.iter().filter(|permit| !permit.is_evicted()).count();
        assert_eq!(open(), 1023);
        flood.iter().for_each(|permit| permit.logged_in(false));
        assert_eq!(open(), MAX_UNPERMITTED_PER_ADDRESS);
        assert!(!slow_client.is_evicted());
        assert_eq!(admission.accept_delay(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn address_is_rejected_only_for_its_own_clients_or_rate() {
        let admission = Admission::new(&Limits {
            max_connections_per_ip: Count::new(1),
            new_connections_per_second_per_ip: Count::new(2),
            ..Limits::default()
        });
        let silent = admission.admit(address(1)).unwrap();
        let client = admission.admit(address(1)).unwrap();
        assert!(silent.is_evicted());
        client.logged_in(true);
        for expected in [
            AdmitError::TooMany,
            AdmitError::TooMany,
            AdmitError::TooFast,
        ] {
            assert_eq!(admission.admit(address(1)).unwrap_err(), expected);
        }
        assert!(admission.admit(address(2)).is_ok());
        drop(client);
        tokio::time::advance(BURST).await;
        assert!(admission.admit(address(1)).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn budgets_hold_and_permitted_connections_stay() {
        let admission = Admission::new(&Limits {
            max_handshakes: Count::new(50),
            max_connections_per_ip: Count::new(60),
            ..Limits::default()
        });
        let mut rng = StdRng::seed_from_u64(1);
        let mut permits: Vec<(Permit, bool)> = Vec::new();
        for _ in 0..20_000 {
            let from = address(rng.random_range(0..20));
            let index = rng.random_range(0..permits.len().max(1));
            match (rng.random_range(0..8), permits.get_mut(index)) {
                (0, Some(_)) => drop(permits.swap_remove(index)),
                (1, Some((permit, false))) => drop(permit.set_address(from.unwrap())),
                (2..=4, Some((permit, is_permitted))) => {
                    *is_permitted = rng.random_bool(0.2);
                    permit.logged_in(*is_permitted);
                }
                _ => permits.extend(admission.admit(from).ok().map(|permit| (permit, false))),
            }
            permits.retain(|(permit, is_permitted)| {
                assert!(!(*is_permitted && permit.is_evicted()));
                !permit.is_evicted()
            });
            let state = admission.0.lock();
            assert!(state.pending.all.len() <= 50);
            assert!(state.unpermitted.all.len() <= MAX_UNPERMITTED);
            assert!(state.addresses.values().all(|a| a.connections <= 60));
        }
        drop(permits);
        let state = admission.0.lock();
        assert!(state.connections.is_empty() && state.pending.ranking.is_empty());
        assert!(state.unpermitted.counts.is_empty());
        assert!(state.addresses.values().all(|a| a.connections == 0));
    }
}
