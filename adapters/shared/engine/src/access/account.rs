//! Divides what the clients of all listeners hold among their logins.
//!
//! Memory has one rule: **a login is refused more only while it holds more than is free.** A thief
//! therefore stops at half of what was free, and a login that holds less is served. Anonymous clients
//! are one login. [`Priority`] has the claims that pass for longer, and a login that is refused can
//! still finish one message: an [`Upload`] if its size is known, and otherwise the one that has the
//! login's [`Turn`].
//!
//! A limit with a fixed total would stop all logins when one has filled it. So a login may hold three
//! quarters of what the others leave of it. The store has [its own rule](crate::store::shares).
//!
//! Checking and adding are separate steps. Concurrent clients may exceed a share by one claim each.

mod record_turn;
mod uploads;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use self::record_turn::RecordTurn;
pub use self::uploads::Upload;
use self::uploads::Uploads;
use crate::store::StoreSpace;
use crate::store::shares::Party;
use crate::{Principal, Untrusted};

/// The bytes that a session may hold with [`Priority::Essential`].
pub const ESSENTIAL_BYTES: usize = 16 << 10;
/// The subscriptions that a session may have with [`Priority::Essential`].
pub const ESSENTIAL_SUBSCRIPTIONS: usize = 16;
/// The most logins that are remembered as refused, and as short of room.
const MAX_REPORTED: usize = 16;
/// How long a refusal is reported.
const REFUSED_FOR: Duration = Duration::from_mins(1);

/// Something that logins hold, and that has a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Bytes of connections, sessions, subscriptions and wills, of the indexes of stored queues, and of
    /// the buffers that no other resource counts. In a refusal, the login's whole
    /// [sum](Account::memory).
    Memory,
    /// Bytes of queued MQTT messages.
    Buffers,
    /// Bytes that are reserved for [`Upload`]s. What has arrived of them is part of `Memory`.
    Uploads,
    /// The part of `Memory` that connections have encoded and not yet written.
    Output,
    /// Bytes of the messages in the send queues of ZeroMQ peers and AMQP subscribers.
    SendQueues,
    /// Bytes of the flow-control credit of weida peers, which cannot be withdrawn.
    Credit,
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
    const fn limit(self) -> &'static str {
        match self {
            Self::Memory | Self::Output | Self::SendQueues | Self::Credit => "`limits.memory_high`",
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
    /// Passes until the login holds as much memory as is free, or its share of a limit.
    Normal,
    /// For a connection, and a session's first subscriptions and bytes. Passes until the login holds
    /// three times the free memory, and may use half of the rest of a limit.
    Essential,
    /// For the connection of a stored session. Passes until memory is all but exhausted.
    Resume,
}

impl Priority {
    /// Returns the priority of a claim after which a session holds `bytes`.
    #[must_use]
    pub const fn of_bytes(bytes: usize) -> Self {
        if bytes <= ESSENTIAL_BYTES {
            Self::Essential
        } else {
            Self::Normal
        }
    }

    /// Returns the priority of a session's next subscription, if it has `count`.
    #[must_use]
    pub const fn of_subscription(count: usize) -> Self {
        if count < ESSENTIAL_SUBSCRIPTIONS {
            Self::Essential
        } else {
            Self::Normal
        }
    }
}

/// What a client needs memory for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// A connection, with its session and will.
    Connection,
    /// A subscription or an AMQP link.
    Subscription,
    /// A message from a client.
    Upload,
    /// A message for a client.
    Delivery,
    /// A retained message.
    Retained,
}

impl Claim {
    const fn description(self) -> &'static str {
        match self {
            Self::Connection => "connections",
            Self::Subscription => "subscriptions",
            Self::Upload => "messages from clients",
            Self::Delivery => "messages for clients",
            Self::Retained => "retained messages",
        }
    }
}

/// Returns how much a login may add to its `own` part of the `used` part of `limit`.
#[must_use]
pub fn room(own: usize, used: usize, limit: usize, priority: Priority) -> usize {
    let left = limit.saturating_sub(used.saturating_sub(own));
    let kept = match priority {
        Priority::Normal => left.div_ceil(4),
        Priority::Essential | Priority::Resume => left / 8,
    };
    // A limit of one is not divided.
    let share = (left - kept).max(left.min(1));
    share.saturating_sub(own)
}

/// The accounts of all logins of a process.
#[derive(Debug, SmartDefault)]
pub struct Accounts {
    by_login: Mutex<HashMap<Principal, Weak<Account>>>,
    /// The value of `memory` at which no memory is free.
    #[default(AtomicUsize::new(usize::MAX))]
    max_memory: AtomicUsize,
    /// The memory that counts as free until the next measurement, whatever is charged.
    min_free: AtomicUsize,
    /// See [`Self::unshared_memory`].
    memory: AtomicUsize,
    /// The [`Resource::Credit`] of all logins. The measured memory does not show it until it is used.
    credit: AtomicUsize,
    refused_claims: Mutex<BTreeMap<Claim, Instant>>,
    refused: Mutex<BTreeMap<(Principal, Resource), Instant>>,
    /// The stored sessions bound its length.
    lasting: Mutex<Vec<Weak<Principal>>>,
    short: Mutex<BTreeSet<(Principal, Resource)>>,
    became_short: Notify,
    uploads: Mutex<Uploads>,
}

impl Accounts {
    /// Sets the bytes of memory for all logins, until the free memory is
    /// [measured](Self::set_free_memory).
    pub fn set_max_memory(&self, bytes: usize) {
        self.max_memory.store(bytes, Relaxed);
    }

    /// Records that `bytes` are free. Until the next call, charges take away up to three quarters
    /// of that, and refunds add to it.
    pub fn set_free_memory(&self, bytes: usize) {
        self.set_max_memory(self.unshared_memory().saturating_add(bytes));
        // Charges are estimates, and a burst of high ones must not stop the other logins. More than
        // a quarter would let essential claims pass until they have taken more than their share.
        self.min_free.store(bytes / 4, Relaxed);
        self.uploads.lock().start_turns(self.free_memory());
    }

    /// Sets the most bytes that all [`Upload`]s reserve together, beside one very large message.
    pub fn set_max_upload_bytes(&self, bytes: usize) {
        let mut uploads = self.uploads.lock();
        uploads.max_bytes = bytes;
        uploads.start_turns(self.free_memory());
    }

    /// Returns the bytes that all logins hold, without the queued messages that they may share.
    #[must_use]
    pub fn unshared_memory(&self) -> usize {
        self.memory.load(Relaxed)
    }

    fn free_memory(&self) -> usize {
        let max = self.max_memory.load(Relaxed);
        let free = max.saturating_sub(self.unshared_memory());
        let free = free.max(self.min_free.load(Relaxed));
        // The smallest windows of a large fleet must not stop the other logins.
        free.saturating_sub(self.credit.load(Relaxed)).max(free / 8)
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
            is_turn_taken: AtomicBool::new(false),
            is_turn_wanted: AtomicBool::new(false),
            is_record_turn_taken: AtomicBool::new(false),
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

    /// Describes the refusals of the last minute, by the login that is their cause. For memory, that
    /// is the login that holds most.
    pub fn problems(&self) -> BTreeMap<Principal, Vec<String>> {
        let mut problems = BTreeMap::<Principal, Vec<String>>::new();
        let mut short_of_memory = Vec::new();
        for (login, resource) in self.refusals() {
            let name = format!("{:?}", Untrusted(login.as_str()));
            if resource == Resource::Memory {
                short_of_memory.push(name);
            } else {
                let limit = resource.limit();
                let problem = format!("the login {name} has used its share of {limit}");
                problems.entry(login).or_default().push(problem);
            }
        }
        if !short_of_memory.is_empty()
            && let Some(largest) = self.largest()
        {
            let problem = format!(
                "the login {:?} holds the most memory, {} MiB, and {} MiB are free below \
                 `limits.memory_high`; refused {} of {}",
                Untrusted(largest.login.as_str()),
                largest.memory() >> 20,
                self.free_memory() >> 20,
                self.refused_claims().join(", "),
                short_of_memory.join(", "),
            );
            let login = largest.login.clone();
            problems.entry(login).or_default().push(problem);
        }
        problems
    }

    fn largest(&self) -> Option<Arc<Account>> {
        // Dropping an account takes the lock.
        let all = Vec::from_iter(self.by_login.lock().values().filter_map(Weak::upgrade));
        all.into_iter().max_by_key(|account| account.memory())
    }

    fn refused_claims(&self) -> Vec<&'static str> {
        let mut refused = self.refused_claims.lock();
        refused.retain(|_, at| at.elapsed() < REFUSED_FOR);
        let mut claims = BTreeSet::from_iter(refused.keys().copied());
        if !self.lasting.lock().is_empty() {
            claims.insert(Claim::Subscription);
        }
        claims.into_iter().map(Claim::description).collect()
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
    is_turn_taken: AtomicBool,
    is_turn_wanted: AtomicBool,
    is_record_turn_taken: AtomicBool,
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
        if matches!(resource, Resource::Memory | Resource::RetainedBytes) {
            self.accounts.memory.fetch_add(change, Relaxed);
        }
        if resource == Resource::Credit {
            self.accounts.credit.fetch_add(change, Relaxed);
        }
    }

    /// Returns the bytes of memory that the login holds at all listeners.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.held(Resource::Memory)
            + self.held(Resource::Buffers)
            + self.held(Resource::SendQueues)
            + self.held(Resource::Credit)
            + self.held(Resource::RetainedBytes)
    }

    /// Returns the bytes of memory that are free for all logins.
    #[must_use]
    pub fn free_memory(&self) -> usize {
        self.accounts.free_memory()
    }

    /// Returns how much [`Resource::Credit`] the login may add. It never returns, so one login gets
    /// at most a quarter of what would be free without any, and all together a third.
    #[must_use]
    pub fn credit_room(&self) -> usize {
        let weighted = self.held(Resource::Credit) + 2 * self.accounts.credit.load(Relaxed);
        let room = self.free_memory().saturating_sub(weighted) / 4;
        room.min(self.memory_room(Priority::Normal) / 2)
    }

    /// Returns how many bytes of memory the login may add.
    #[must_use]
    pub fn memory_room(&self, priority: Priority) -> usize {
        self.room_beside(self.memory(), priority)
    }

    /// Like [`memory_room`](Self::memory_room), if the login held no [`Resource::Buffers`].
    #[must_use]
    pub fn memory_room_without_buffers(&self, priority: Priority) -> usize {
        let own = self.memory().saturating_sub(self.held(Resource::Buffers));
        self.room_beside(own, priority)
    }

    fn room_beside(&self, own: usize, priority: Priority) -> usize {
        let free = self.accounts.free_memory();
        let factor = match priority {
            Priority::Normal => 1,
            Priority::Essential => 3,
            Priority::Resume => 15,
        };
        let max = free.saturating_mul(factor);
        max.saturating_sub(own).min(free)
    }

    /// Returns whether a client may read more of an incomplete message, of which it has `bytes`.
    /// If the login has no room, one of its clients gets the `turn`, and the others have to ask again
    /// later. Drop the turn at the end of the message.
    pub fn admit_upload(self: &Arc<Self>, bytes: usize, turn: &mut Option<Turn>) -> bool {
        if self.memory_room(Priority::of_bytes(bytes)) > 0 {
            *turn = None;
            return true;
        }
        if turn.is_none() {
            let is_taken = self.is_turn_taken.swap(true, Relaxed);
            self.is_turn_wanted.store(is_taken, Relaxed);
            if is_taken {
                self.record_memory_refusal(Claim::Upload);
                return false;
            }
            *turn = Some(Turn(Arc::clone(self)));
        }
        true
    }

    /// Reports a refusal of memory for subscriptions for as long as the result is kept.
    #[must_use]
    pub fn record_lasting_refusal(&self) -> Arc<Principal> {
        let login = Arc::new(self.login().clone());
        self.accounts.lasting.lock().push(Arc::downgrade(&login));
        login
    }

    /// Returns how many bytes the login may add to the store, by [`StoreSpace::available_to`].
    pub fn store_room(
        &self,
        space: impl FnOnce() -> Option<StoreSpace>,
        priority: Priority,
    ) -> usize {
        let login = Party::Login {
            held: self.held(Resource::Store) as u64,
            is_essential: priority != Priority::Normal,
        };
        let bytes = space().map_or(u64::MAX, |space| space.available_to(login));
        usize::try_from(bytes).unwrap_or(usize::MAX)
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

    /// Like [`admit`](Self::admit), for `bytes` of memory.
    pub fn admit_memory(&self, claim: Claim, bytes: usize, priority: Priority) -> bool {
        let fits = self.admit(Resource::Memory, bytes, self.memory_room(priority));
        if !fits {
            self.record_memory_refusal(claim);
        }
        fits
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
        let has_room = self.admit_memory(Claim::Connection, bytes, Priority::Essential);
        has_room.then(|| self.charge(Resource::Memory, bytes))
    }

    /// Asks stored sessions whose clients are absent to give way. This never waits.
    pub fn report_shortage(&self, resource: Resource) {
        if let Some(mut short) = self.accounts.short.try_lock()
            && short.len() < MAX_REPORTED
            && short.insert((self.login().clone(), resource))
        {
            self.accounts.became_short.notify_one();
        }
    }

    /// Ends the wait of [`Accounts::next_shortages`], for a holder that keeps the details itself.
    pub fn request_eviction(&self) {
        self.accounts.became_short.notify_one();
    }

    /// Calls [`Accounts::record_refusal`] for this login.
    pub fn record_refusal(&self, resource: Resource) {
        self.accounts.record_refusal(self.login(), resource);
    }

    /// Records for the alarm that the login was refused memory. This never waits.
    pub fn record_memory_refusal(&self, claim: Claim) {
        if let Some(mut refused) = self.accounts.refused_claims.try_lock() {
            refused.insert(claim, Instant::now());
        }
        self.record_refusal(Resource::Memory);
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

/// The right to finish one message, although its login has no room. It ends on drop.
#[derive(Debug)]
pub struct Turn(Arc<Account>);

impl Turn {
    /// Returns whether another client has had to wait for this turn.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.0.is_turn_wanted.load(Relaxed)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.is_turn_taken.store(false, Relaxed);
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
        while account.admit_memory(Claim::Connection, MIB, priority) {
            account.resize(Resource::Memory, 0, MIB);
        }
        account.held(Resource::Memory) / MIB
    }

    #[test]
    fn login_stops_when_it_holds_as_much_as_is_free() {
        let accounts = Arc::<Accounts>::default();
        accounts.set_max_memory(64 * MIB);
        let logins = ["a", "b", "c"].map(|name| accounts.get(&Principal::user(name)));
        let held = logins.each_ref().map(|login| fill(login, Priority::Normal));
        assert_eq!(held, [32, 16, 8]);
        logins[1].resize(Resource::Memory, 16 * MIB, 0);
        logins[2].resize(Resource::Memory, 8 * MIB, 0);
        assert_eq!(fill(&logins[0], Priority::Essential), 48);
        assert_eq!(fill(&logins[0], Priority::Resume), 60);
        drop(logins);
        assert!(accounts.by_login.lock().is_empty());
    }

    #[test]
    fn burst_between_two_measurements_leaves_a_quarter_of_the_free_memory() {
        let accounts = Arc::<Accounts>::default();
        accounts.set_free_memory(64 * MIB);
        let thief = accounts.get(&Principal::user("thief"));
        assert_eq!(fill(&thief, Priority::Essential), 48);
    }

    #[test]
    fn only_measured_memory_is_scarce_and_the_largest_login_is_named() {
        let accounts = Arc::<Accounts>::default();
        let [fleet, office] = ["fleet", "office"].map(|name| accounts.get(&Principal::user(name)));
        accounts.set_free_memory(64 * MIB);
        let _estimate = fleet.charge(Resource::Memory, 500 * MIB);
        assert_eq!(office.memory_room(Priority::Normal), 16 * MIB);
        accounts.set_free_memory(60 * MIB);
        let _queued = office.charge(Resource::Buffers, 59 * MIB);
        assert!(office.admit_memory(Claim::Delivery, MIB, Priority::Normal));
        assert!(accounts.problems().is_empty());

        let _retained = office.charge(Resource::RetainedBytes, MIB);
        assert!(!office.admit_memory(Claim::Subscription, 1, Priority::Normal));
        let problem = "the login \"user:fleet\" holds the most memory, 500 MiB, and 59 MiB are free \
                       below `limits.memory_high`; refused subscriptions of \"user:office\"";
        let expected = [(Principal::user("fleet"), vec![problem.to_owned()])];
        assert_eq!(accounts.problems(), BTreeMap::from(expected));
    }

    #[test]
    fn login_without_room_finishes_one_message_at_a_time() {
        let accounts = Arc::<Accounts>::default();
        accounts.set_max_memory(0);
        let account = accounts.get(&Principal::anonymous());
        let [mut first, mut second] = [None, None];
        assert!(account.admit_upload(MIB, &mut first));
        assert!(!first.as_ref().unwrap().is_wanted());
        assert!(!account.admit_upload(MIB, &mut second));
        assert!(account.admit_upload(2 * MIB, &mut first));
        assert!(first.take().unwrap().is_wanted());
        assert!(account.admit_upload(MIB, &mut second));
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
        assert_eq!([20, 920, 960].map(room), [900, 0, usize::MAX]);
    }
}
