//! Charges the memory of weida peers to the accounts of their logins.
//!
//! Keys cost nothing, so all keys that only `peer:*` admits share one account, as anonymous peers do.
//! When such an account is used up, the key that holds most is disconnected for one that holds much
//! less.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use slab::Slab;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida::Fingerprint;
use weida::relay::{MIN_WINDOW_BYTES, MessageSize, PeerMemory, SharedCharge, Upload};
use weida_engine::access::account::{Account, Charge, Claim, ESSENTIAL_BYTES, Priority, Resource};
use weida_engine::{Pressure, Principal};

/// What an idle connection takes from its account, besides its credit.
const CONNECTION_BYTES: usize = 32 << 10;
const MIN_CREDIT_BYTES: usize = MIN_WINDOW_BYTES as usize;
/// A key gives way if it holds more than this many times what another one needs. So the peers of a
/// fleet, which all hold about the same, do not disconnect each other.
const GIVE_WAY_RATIO: usize = 2;
/// The time that a disconnected peer gets to free its memory, before the next one is looked for.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);
/// The room that must be left for the metadata of a message, and for its other copies.
const QUEUE_MARGIN_BYTES: usize = 64 << 10;

/// The logins of all weida listeners. It is a [shared value](weida_engine::ComponentContext::shared).
#[derive(Default)]
pub(super) struct PeerLogins {
    by_principal: Mutex<HashMap<Principal, Weak<Login>>>,
    /// The bytes that are reserved for incomplete messages. The measured memory shows them only when
    /// they have arrived.
    uploads: AtomicUsize,
    is_turn_taken: AtomicBool,
    last_upload_id: AtomicU64,
}

/// The connections that share an account.
struct Login {
    logins: Arc<PeerLogins>,
    account: Arc<Account>,
    pressure: Pressure,
    holders: Mutex<Slab<Arc<Holder>>>,
    /// The message that was queued last, so that its other copies are not charged again.
    last_message: Mutex<(u64, Weak<Charge>)>,
    uploads: AtomicUsize,
    last_eviction: Mutex<Option<Instant>>,
}

/// One connection's part of a login.
struct Holder {
    key: Option<Fingerprint>,
    /// What it holds, with the full size of the messages that it shares.
    bytes: AtomicUsize,
    /// The ID of its upload that has the turn, or 0.
    turn: AtomicU64,
    evicted: CancellationToken,
}

/// The account of one connection.
pub(super) struct ConnectionMemory {
    login: Arc<Login>,
    holder: Arc<Holder>,
    index: usize,
    /// Whether any number of keys share the login.
    is_shared: bool,
    credit: Mutex<Charge>,
    overhead: Mutex<Charge>,
    _connection: Charge,
}

impl PeerLogins {
    /// Charges a new connection of `key` to `account`. Returns `None` if that has no room.
    pub(super) fn connect(
        self: &Arc<Self>,
        account: Arc<Account>,
        key: Option<Fingerprint>,
        pressure: &Pressure,
    ) -> Option<ConnectionMemory> {
        let login = self.login(account, pressure);
        let account = &login.account;
        let bytes = CONNECTION_BYTES + MIN_CREDIT_BYTES;
        let holder = Arc::new(Holder {
            key,
            bytes: AtomicUsize::new(bytes),
            turn: AtomicU64::new(0),
            evicted: CancellationToken::new(),
        });
        let has_room = account.admit_memory(Claim::Connection, bytes, Priority::Essential);
        if !has_room && !login.evict_for(&holder, bytes) {
            return None;
        }
        let index = login.holders.lock().insert(Arc::clone(&holder));
        Some(ConnectionMemory {
            holder,
            index,
            is_shared: key.is_none() || *account.login() == unnamed_keys(),
            credit: Mutex::new(account.charge(Resource::Credit, MIN_CREDIT_BYTES)),
            overhead: Mutex::new(account.charge(Resource::Memory, 0)),
            _connection: account.charge(Resource::Memory, CONNECTION_BYTES),
            login,
        })
    }

    fn login(self: &Arc<Self>, account: Arc<Account>, pressure: &Pressure) -> Arc<Login> {
        let mut by_principal = self.by_principal.lock();
        let entry = by_principal.entry(account.login().clone()).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let login = Arc::new(Login {
                logins: Arc::clone(self),
                account,
                pressure: pressure.clone(),
                holders: Mutex::default(),
                last_message: Mutex::default(),
                uploads: AtomicUsize::new(0),
                last_eviction: Mutex::default(),
            });
            *entry = Arc::downgrade(&login);
            login
        })
    }
}

/// Returns the login of the keys that no rule and no `[[peer]]` names.
pub(super) fn unnamed_keys() -> Principal {
    Principal::key("peer", "*")
}

impl Login {
    /// Returns the largest connection of the key that holds most, and the bytes of all keys. Each
    /// anonymous connection counts as a key.
    fn largest(&self, claimant: &Holder) -> Option<(Arc<Holder>, usize, usize)> {
        let holders = self.holders.lock();
        let open = || {
            let all = holders.iter().map(|(_, holder)| holder);
            all.filter(|holder| !holder.evicted.is_cancelled())
        };
        let mut by_key = HashMap::<Fingerprint, usize>::new();
        for holder in open() {
            if let Some(key) = holder.key {
                *by_key.entry(key).or_default() += holder.bytes();
            }
        }
        let of_key = |holder: &Holder| {
            let sum = holder.key.and_then(|key| by_key.get(&key).copied());
            sum.unwrap_or_else(|| holder.bytes())
        };
        let largest = open().max_by_key(|holder| (of_key(holder), holder.bytes()))?;
        Some((Arc::clone(largest), of_key(largest), of_key(claimant)))
    }

    /// Disconnects the key that holds most, if that is much more than the key of `claimant` would hold
    /// with `bytes`. Returns whether it did.
    fn evict_for(&self, claimant: &Holder, bytes: usize) -> bool {
        let Some((largest, most, own)) = self.largest(claimant) else {
            return false;
        };
        let gives_way = most > GIVE_WAY_RATIO * own.saturating_add(bytes);
        if gives_way {
            largest.evicted.cancel();
        }
        gives_way
    }

    /// Limits the rate of the searches that messages cause.
    fn may_evict(&self) -> bool {
        let mut last = self.last_eviction.lock();
        let is_due = last.is_none_or(|at| at.elapsed() >= EVICTION_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        let mut by_principal = self.logins.by_principal.lock();
        // The principal may have a new login already.
        let principal = self.account.login();
        let is_dropped = |login: &Weak<Self>| login.strong_count() == 0;
        if by_principal.get(principal).is_some_and(is_dropped) {
            by_principal.remove(principal);
        }
    }
}

impl Holder {
    fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    fn set(&self, charge: &mut Charge, bytes: usize) {
        resize(&self.bytes, charge.amount(), bytes);
        charge.set(bytes);
    }
}

/// Changes one part of `sum` from `old` to `new`.
fn resize(sum: &AtomicUsize, old: usize, new: usize) {
    // The sum wraps too, which subtracts.
    sum.fetch_add(new.wrapping_sub(old), Relaxed);
}

impl ConnectionMemory {
    /// Returns the signal that the connection has to give way.
    pub(super) fn evicted(&self) -> &CancellationToken {
        &self.holder.evicted
    }

    /// Returns whether a queue that has `queued` bytes may take a message of `bytes`, which costs the
    /// account `cost`. If not, looks for a key that has to give way.
    fn admits_copy(&self, queued: usize, bytes: usize, cost: usize) -> bool {
        if queued + bytes <= ESSENTIAL_BYTES {
            return true;
        }
        let priority = Priority::of_bytes(queued);
        let login = &self.login;
        let fits = login.account.admit_memory(Claim::Delivery, cost, priority);
        if !fits && self.is_shared && login.may_evict() {
            login.evict_for(&self.holder, bytes);
        }
        fits
    }
}

impl PeerMemory for ConnectionMemory {
    fn credit_room(&self) -> usize {
        // A connection leaves some for the others of its login.
        let room = self.login.account.credit_room();
        room.saturating_sub(self.credit.lock().amount() / 4)
    }

    fn set_credit(&self, bytes: usize) {
        self.holder
            .set(&mut self.credit.lock(), MIN_CREDIT_BYTES + bytes);
    }

    fn set_overhead(&self, bytes: usize) {
        let login = &self.login;
        let account = &login.account;
        let mut overhead = self.overhead.lock();
        let growth = bytes.saturating_sub(overhead.amount());
        let is_refused = growth > 0
            && bytes > ESSENTIAL_BYTES
            && !account.admit_memory(Claim::Connection, growth, Priority::Essential);
        self.holder.set(&mut overhead, bytes);
        if is_refused && !login.evict_for(&self.holder, 0) {
            self.holder.evicted.cancel();
        }
        // The charges are estimates, and strangers may have found memory that they miss.
        if self.is_shared
            && login.pressure.stops_reading()
            && account.memory_room(Priority::Essential) == 0
            && login.may_evict()
            && let Some((largest, ..)) = login.largest(&self.holder)
        {
            account.record_memory_refusal(Claim::Connection);
            largest.evicted.cancel();
        }
    }

    fn has_queue_room(&self, queued: usize, bytes: usize) -> bool {
        self.admits_copy(queued, bytes, bytes + QUEUE_MARGIN_BYTES)
    }

    fn try_queue(&self, queued: usize, message: &MessageSize) -> Option<SharedCharge> {
        let account = &self.login.account;
        let mut last = self.login.last_message.lock();
        let (last_id, last_charge) = &*last;
        let paid = if *last_id == message.id() {
            last_charge.upgrade()
        } else {
            None
        };
        let unpaid_bytes = if paid.is_some() { 0 } else { message.bytes() };
        let cost = unpaid_bytes + MessageSize::COPY_BYTES;
        if !self.admits_copy(queued, message.bytes(), cost) {
            return None;
        }
        let shared = paid.unwrap_or_else(|| {
            let charge = Arc::new(account.charge(Resource::SendQueues, message.bytes()));
            *last = (message.id(), Arc::downgrade(&charge));
            charge
        });
        account.resize(Resource::SendQueues, 0, MessageSize::COPY_BYTES);
        resize(&self.holder.bytes, 0, message.bytes());
        Some(shared)
    }

    fn dequeue(&self, bytes: usize) {
        let account = &self.login.account;
        account.resize(Resource::SendQueues, MessageSize::COPY_BYTES, 0);
        resize(&self.holder.bytes, bytes, 0);
    }

    fn upload(&self) -> Box<dyn Upload> {
        Box::new(Reservation {
            id: self.login.logins.last_upload_id.fetch_add(1, Relaxed) + 1,
            login: Arc::clone(&self.login),
            holder: Arc::clone(&self.holder),
            charge: self.login.account.charge(Resource::Memory, 0),
        })
    }
}

impl Drop for ConnectionMemory {
    fn drop(&mut self) {
        self.login.holders.lock().remove(self.index);
    }
}

/// The memory for an incomplete message.
struct Reservation {
    id: u64,
    login: Arc<Login>,
    holder: Arc<Holder>,
    charge: Charge,
}

impl Reservation {
    fn fits(&self, growth: usize) -> bool {
        let login = &self.login;
        // A fleet in which each peer has a login must fit too, and one login leaves some to the others.
        let reserved = login.logins.uploads.load(Relaxed) + login.uploads.load(Relaxed);
        reserved.saturating_add(growth) <= login.account.free_memory()
            && growth <= login.account.memory_room(Priority::Normal)
    }

    fn set(&mut self, bytes: usize) {
        let old = self.charge.amount();
        resize(&self.login.logins.uploads, old, bytes);
        resize(&self.login.uploads, old, bytes);
        self.holder.set(&mut self.charge, bytes);
        if bytes < old && self.holder.turn.load(Relaxed) == self.id {
            self.holder.turn.store(0, Relaxed);
            self.login.logins.is_turn_taken.store(false, Relaxed);
        }
    }
}

impl Upload for Reservation {
    fn try_resize(&mut self, bytes: usize) -> bool {
        let growth = bytes.saturating_sub(self.charge.amount());
        let fits = growth == 0 || self.fits(growth);
        if fits {
            self.set(bytes);
        }
        fits
    }

    fn try_resize_in_turn(&mut self, bytes: usize) -> bool {
        if self.try_resize(bytes) {
            return true;
        }
        // An earlier message of the connection passes too, because it may be filling the window that
        // the one with the turn needs.
        if self.id > self.holder.turn.load(Relaxed) {
            if self.login.logins.is_turn_taken.swap(true, Relaxed) {
                return false;
            }
            self.holder.turn.store(self.id, Relaxed);
        }
        self.set(bytes);
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests;
