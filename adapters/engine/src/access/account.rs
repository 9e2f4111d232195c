//! Divides what the clients of all listeners hold among their logins.
//!
//! There is one rule: **a login may hold three quarters of what the other logins leave.** A fleet
//! that shares a login can therefore use most of a limit, but never all of it. Anonymous clients are
//! one login. Of the store, the share is seven eighths.
//!
//! The devices of a full account must still be able to connect and drain their queues, so
//! [`Priority::Essential`] may use half of the rest.
//!
//! Checking and adding are separate steps. Concurrent clients may exceed a share by one claim each.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::Principal;
use crate::store::StoreSpace;

/// A login that holds fewer bytes of memory or of the store is never refused. Others may exceed their
/// shares, for example after a limit was lowered.
const MIN_BYTES: usize = 64 << 10;
/// The part of the store that sessions can fill. Beyond it, the store itself refuses their writes.
const USABLE_STORE_PERCENT: u64 = 96;
/// A login leaves only an eighth of the store. Its longest queues stop at 70%, and the rest of its
/// share is for its other devices.
const STORE_PARTS: usize = 8;
/// The most logins that are remembered as refused, and as short of room.
const MAX_REPORTED: usize = 16;
/// How long a refusal is reported.
const REFUSED_FOR: Duration = Duration::from_mins(1);

/// Something that logins hold, and that has a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Bytes of sessions, subscriptions and wills, of the indexes of stored queues, and of the buffers
    /// of other protocols than MQTT.
    Memory,
    /// Bytes of queued MQTT messages and buffers.
    Buffers,
    /// The part of `Buffers` that belongs to packets that are still being received.
    Uploads,
    /// Bytes in the store.
    Store,
    /// The number of sessions. Listeners count them themselves.
    Sessions,
    /// The number of subscriptions.
    Subscriptions,
    /// The number of retained messages.
    Retained,
    /// Bytes of retained messages.
    RetainedBytes,
}

impl Resource {
    const COUNT: usize = Self::RetainedBytes as usize + 1;

    /// Describes the limit, with the key that raises it.
    #[must_use]
    pub const fn limit(self) -> &'static str {
        match self {
            Self::Memory => "the memory for sessions (half of `limits.memory_high`)",
            Self::Buffers | Self::Uploads => "`limits.max_held_bytes`",
            Self::Store => "the store (`store.max_bytes`)",
            Self::Sessions => "the sessions (`limits.max_sessions_per_principal`)",
            Self::Subscriptions => "`limits.max_filters_total`",
            Self::Retained => "`limits.max_retained`",
            Self::RetainedBytes => "`limits.max_retained_bytes`",
        }
    }
}

/// How much of the free room a claim may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// The login's share.
    Normal,
    /// Half of the rest too: for a session, or for a message to a client that is reading.
    Essential,
}

/// Returns how much a login may add to its `own` part of the `used` part of `limit`.
#[must_use]
pub fn room(own: usize, used: usize, limit: usize, priority: Priority) -> usize {
    room_leaving(4, own, used, limit, priority)
}

/// Like [`room`], if a normal claim leaves one of `parts` free, and an essential one half of that.
fn room_leaving(parts: usize, own: usize, used: usize, limit: usize, priority: Priority) -> usize {
    let left = limit.saturating_sub(used.saturating_sub(own));
    let kept = match priority {
        Priority::Normal => left.div_ceil(parts),
        Priority::Essential => left / (2 * parts),
    };
    // A limit of one is not divided.
    let share = (left - kept).max(left.min(1));
    share.saturating_sub(own)
}

/// The accounts of all logins of a process.
#[derive(Debug, SmartDefault)]
pub struct Accounts {
    by_login: Mutex<HashMap<Principal, Weak<Account>>>,
    #[default(AtomicUsize::new(usize::MAX))]
    max_memory: AtomicUsize,
    /// The sum of [`Resource::Memory`].
    memory: AtomicUsize,
    refused: Mutex<BTreeMap<(Principal, Resource), Instant>>,
    /// The stored sessions bound its length.
    lasting: Mutex<Vec<Weak<Principal>>>,
    short: Mutex<BTreeSet<(Principal, Resource)>>,
    became_short: Notify,
}

impl Accounts {
    /// Sets the limit of [`Resource::Memory`]. What the logins hold is kept, even above it.
    pub fn set_max_memory(&self, bytes: usize) {
        self.max_memory.store(bytes, Relaxed);
    }

    /// Returns the account of a login. It exists for as long as a handle does.
    pub fn get(self: &Arc<Self>, login: &Principal) -> Arc<Account> {
        let mut by_login = self.by_login.lock();
        if let Some(account) = by_login.get(login).and_then(Weak::upgrade) {
            return account;
        }
        let account = Arc::new(Account {
            accounts: Arc::clone(self),
            login: login.clone(),
            held: Default::default(),
        });
        by_login.insert(login.clone(), Arc::downgrade(&account));
        account
    }

    /// Records for the alarm that `login` has used its share of `resource`. This never waits.
    pub fn record_refusal(&self, login: &Principal, resource: Resource) {
        let Some(mut refused) = self.refused.try_lock() else {
            return;
        };
        let key = (login.clone(), resource);
        if refused.len() < MAX_REPORTED || refused.contains_key(&key) {
            refused.insert(key, Instant::now());
        }
    }

    /// Returns some of the logins that were refused in the last minute, with the resource.
    pub fn refusals(&self) -> Vec<(Principal, Resource)> {
        let mut refused = self.refused.lock();
        refused.retain(|_, at| at.elapsed() < REFUSED_FOR);
        let mut lasting = self.lasting.lock();
        lasting.retain(|login| login.strong_count() > 0);
        let logins = lasting.iter().filter_map(Weak::upgrade).take(MAX_REPORTED);
        let mut all =
            BTreeSet::from_iter(logins.map(|login| (Principal::clone(&login), Resource::Memory)));
        all.extend(refused.keys().cloned());
        all.into_iter().collect()
    }

    /// Waits until logins have [reported a shortage](Account::report_shortage), and returns them.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next_shortages(&self) -> BTreeSet<(Principal, Resource)> {
        self.became_short.notified().await;
        std::mem::take(&mut *self.short.lock())
    }
}

/// What one login holds. Each holder subtracts what it has added.
#[derive(Debug)]
pub struct Account {
    accounts: Arc<Accounts>,
    login: Principal,
    held: [AtomicUsize; Resource::COUNT],
}

impl Account {
    /// Returns the login.
    #[must_use]
    pub const fn login(&self) -> &Principal {
        &self.login
    }

    /// Returns how much of `resource` the login holds.
    #[must_use]
    pub fn held(&self, resource: Resource) -> usize {
        self.held[resource as usize].load(Relaxed)
    }

    /// Records that one holder has changed from `old` to `new`, even above the login's share.
    #[inline]
    pub fn resize(&self, resource: Resource, old: usize, new: usize) {
        if old == new {
            return;
        }
        // The sum wraps too, which subtracts.
        let change = new.wrapping_sub(old);
        self.held[resource as usize].fetch_add(change, Relaxed);
        if resource == Resource::Memory {
            self.accounts.memory.fetch_add(change, Relaxed);
        }
    }

    /// Returns how many bytes of [`Resource::Memory`] the login may add.
    #[must_use]
    pub fn memory_room(&self, priority: Priority) -> usize {
        let own = self.held(Resource::Memory);
        if own < MIN_BYTES {
            return usize::MAX;
        }
        let used = self.accounts.memory.load(Relaxed);
        room(own, used, self.accounts.max_memory.load(Relaxed), priority)
    }

    /// Returns whether the login has used less than half of its share of [`Resource::Memory`].
    #[must_use]
    pub fn has_spare_memory(&self) -> bool {
        self.memory_room(Priority::Normal) > self.held(Resource::Memory)
    }

    /// Reports a refusal of [`Resource::Memory`] for as long as the result is kept.
    #[must_use]
    pub fn record_lasting_refusal(&self) -> Arc<Principal> {
        let login = Arc::new(self.login().clone());
        self.accounts.lasting.lock().push(Arc::downgrade(&login));
        login
    }

    /// Returns how many bytes the login may add to the store. Spools and queues count like other
    /// logins. A full store sets no bound here, because it refuses the sender, which then keeps its
    /// message.
    pub fn store_room(
        &self,
        space: impl FnOnce() -> Option<StoreSpace>,
        priority: Priority,
    ) -> usize {
        let own = self.held(Resource::Store);
        if own < MIN_BYTES {
            return usize::MAX;
        }
        let Some(space) = space() else {
            return usize::MAX;
        };
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let on_disk = space.bytes.saturating_add(space.available_disk_bytes);
        let limit = size(on_disk.min(space.max_bytes) / 100 * USABLE_STORE_PERCENT);
        let used = size(space.bytes);
        if used >= limit {
            return usize::MAX;
        }
        // Each copy of a message is charged in full, although the store has its payload once.
        room_leaving(STORE_PARTS, own.min(used), used, limit, priority)
    }

    /// Returns whether `amount` fits into `room`, for a holder that cannot make room itself. Records
    /// a refusal, and reports a shortage a little earlier.
    pub fn admit(&self, resource: Resource, amount: usize, room: usize) -> bool {
        if amount.saturating_add(self.held(resource) / 16) > room {
            self.report_shortage(resource);
        }
        if amount > room {
            self.record_refusal(resource);
        }
        amount <= room
    }

    /// Like [`admit`](Self::admit), for `bytes` of [`Resource::Memory`].
    pub fn admit_memory(&self, bytes: usize, priority: Priority) -> bool {
        self.admit(Resource::Memory, bytes, self.memory_room(priority))
    }

    /// Returns a charge of `amount`, even above the login's share.
    pub fn charge(self: &Arc<Self>, resource: Resource, amount: usize) -> Charge {
        self.resize(resource, 0, amount);
        Charge {
            account: Arc::clone(self),
            resource,
            amount,
        }
    }

    /// Charges the memory of a new connection. Returns `None` and records the refusal if the login
    /// has no room for it.
    pub fn charge_connection(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        let has_room = self.admit_memory(bytes, Priority::Essential);
        has_room.then(|| self.charge(Resource::Memory, bytes))
    }

    /// Asks the stored sessions of removed and banned logins to give way. This never waits.
    pub fn report_shortage(&self, resource: Resource) {
        if let Some(mut short) = self.accounts.short.try_lock()
            && short.len() < MAX_REPORTED
            && short.insert((self.login().clone(), resource))
        {
            self.accounts.became_short.notify_one();
        }
    }

    /// Calls [`Accounts::record_refusal`] for this login.
    pub fn record_refusal(&self, resource: Resource) {
        self.accounts.record_refusal(self.login(), resource);
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let mut by_login = self.accounts.by_login.lock();
        // The login may have a new account already.
        let is_dropped = |account: &Weak<Self>| account.strong_count() == 0;
        if by_login.get(&self.login).is_some_and(is_dropped) {
            by_login.remove(&self.login);
        }
    }
}

/// One holder's part of an [`Account`], refunded on drop.
#[derive(Debug)]
#[must_use = "dropping this refunds the amount"]
pub struct Charge {
    account: Arc<Account>,
    resource: Resource,
    amount: usize,
}

impl Charge {
    /// Returns the account that is charged.
    #[must_use]
    pub const fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Returns the charged amount.
    #[must_use]
    pub const fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the amount, even above the login's share.
    pub fn set(&mut self, amount: usize) {
        self.account.resize(self.resource, self.amount, amount);
        self.amount = amount;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn fill(account: &Account, priority: Priority) -> usize {
        while account.memory_room(priority) >= MIB {
            account.resize(Resource::Memory, 0, MIB);
        }
        account.held(Resource::Memory) / MIB
    }

    #[test]
    fn each_login_gets_three_quarters_of_what_the_others_leave() {
        let accounts = Arc::<Accounts>::default();
        accounts.set_max_memory(64 * MIB);
        let logins = ["a", "b", "c"].map(|name| accounts.get(&Principal::user(name)));
        let held = logins.each_ref().map(|login| fill(login, Priority::Normal));
        assert_eq!(held, [48, 12, 3]);
        logins[1].resize(Resource::Memory, 12 * MIB, 0);
        logins[2].resize(Resource::Memory, 3 * MIB, 0);
        assert_eq!(fill(&logins[0], Priority::Essential), 56);

        accounts.set_max_memory(MIB);
        assert_eq!(fill(&logins[1], Priority::Normal), 1, "the minimum");
        let same = accounts.get(&Principal::user("a"));
        assert!(Arc::ptr_eq(&same, &logins[0]));
        drop((logins, same));
        assert!(accounts.by_login.lock().is_empty());
    }

    #[test]
    fn shared_payloads_do_not_fill_an_account_while_the_store_has_room() {
        let account = Arc::<Accounts>::default().get(&Principal::anonymous());
        account.resize(Resource::Store, 0, 5000 * MIB);
        let room = |bytes| {
            let space = StoreSpace {
                bytes,
                max_bytes: 1000,
                available_disk_bytes: u64::MAX,
            };
            account.store_room(|| Some(space), Priority::Normal)
        };
        assert_eq!([20, 840, 960].map(room), [820, 0, usize::MAX]);
    }
}
