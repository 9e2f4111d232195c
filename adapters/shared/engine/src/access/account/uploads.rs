//! Makes large messages from clients take turns for memory.
//!
//! If many messages grew at once, they would fill the memory before any is complete. So a listener
//! reads a large message only after its whole size has been reserved. Until then, it stays in the
//! socket and at the client.
//!
//! ```text
//!          room for its size               dropped
//! Waiting -------------------> Reading -------------> the next one has its turn
//! ```
//!
//! Logins take turns, and within a login its addresses do. One login reserves at most three quarters
//! of what the others leave. Messages that would take much of the limit are read one at a time, beside
//! the limit, so that they do not hold up the others.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use smart_default::SmartDefault;
use tokio::time::Instant;

use super::{Account, Claim, Priority, Resource, room};

/// Turns take at most this part of the free memory.
const FREE_DIVISOR: usize = 2;
/// Messages above this part of the limit are read one at a time. A smaller one fits into the quarter
/// that another login leaves.
const OUTSIZE_DIVISOR: usize = 8;
/// How far a message may be behind or ahead of the minimum rate.
const SLACK: Duration = Duration::from_secs(10);
/// The minimum rate is 1 kB/s, or higher if the message would take longer than [`MAX_DURATION`].
const MAX_TIME_PER_BYTE: Duration = Duration::from_millis(1);
const MAX_DURATION: Duration = Duration::from_mins(10);

/// The turns of all listeners.
#[derive(Debug, SmartDefault)]
pub(super) struct Uploads {
    #[default(usize::MAX)]
    pub(super) max_bytes: usize,
    regular: Lane,
    outsize: Lane,
}

impl Uploads {
    /// Starts as many turns as fit, if `free` bytes of memory are free.
    pub(super) fn start_turns(&mut self, free: usize) {
        self.regular.start(self.max_bytes.min(free / FREE_DIVISOR));
        self.outsize.start(0);
    }

    const fn lane(&mut self, is_outsize: bool) -> &mut Lane {
        if is_outsize {
            &mut self.outsize
        } else {
            &mut self.regular
        }
    }
}

/// Messages that wait for the same memory. The listeners' sessions bound its tables.
#[derive(Debug, Default)]
struct Lane {
    reserved: usize,
    /// The logins that have a waiting message.
    logins: BTreeMap<LoginKey, Login>,
    /// The same logins, in the order of their next turns.
    order: BTreeMap<u64, LoginKey>,
    next_number: u64,
}

/// The memory address of a login's [`Account`].
type LoginKey = usize;

/// A message's place among those of its login: a round, in which each client address has one
/// message, and a serial number.
type Position = (u64, u64);

#[derive(Debug)]
struct Login {
    account: Arc<Account>,
    /// The key in [`Lane::order`].
    place: u64,
    waiting: BTreeMap<Position, Waiter>,
    /// The first round in which an address has no message yet.
    next_rounds: HashMap<IpAddr, u64>,
}

#[derive(Debug)]
struct Waiter {
    bytes: usize,
    waker: Option<Waker>,
}

fn key_of(account: &Arc<Account>) -> LoginKey {
    Arc::as_ptr(account).addr()
}

impl Lane {
    const fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    fn push(&mut self, account: &Arc<Account>, address: IpAddr, bytes: usize) -> Position {
        let number = self.number();
        let key = key_of(account);
        let login = self.logins.entry(key).or_insert_with(|| {
            self.order.insert(number, key);
            Login {
                account: Arc::clone(account),
                place: number,
                waiting: BTreeMap::new(),
                next_rounds: HashMap::new(),
            }
        });
        // Most of these addresses no longer wait.
        if login.next_rounds.len() > 2 * login.waiting.len() {
            login.next_rounds.clear();
        }
        let current = login.waiting.keys().next().map_or(0, |(round, _)| *round);
        let next = login.next_rounds.entry(address).or_default();
        let round = current.max(*next);
        *next = round + 1;
        let waiter = Waiter { bytes, waker: None };
        login.waiting.insert((round, number), waiter);
        (round, number)
    }

    /// Removes a message. Returns `None` if it no longer waits.
    fn remove(&mut self, key: LoginKey, position: Position) -> Option<Waiter> {
        let login = self.logins.get_mut(&key)?;
        let waiter = login.waiting.remove(&position)?;
        if login.waiting.is_empty() {
            self.order.remove(&login.place);
            self.logins.remove(&key);
        }
        Some(waiter)
    }

    /// Starts turns within `limit`. An empty lane takes a message of any size.
    fn start(&mut self, limit: usize) {
        let mut after = 0;
        while let Some((&place, &key)) = self.order.range(after + 1..).next() {
            after = place;
            let login = &self.logins[&key];
            let Some((&position, waiter)) = login.waiting.first_key_value() else {
                continue;
            };
            let bytes = waiter.bytes;
            if self.reserved > 0 {
                if !has_share(&login.account, bytes, self.reserved, limit) {
                    continue;
                }
                // Smaller messages do not pass this one, or it might wait for ever.
                if self.reserved + bytes > limit {
                    return;
                }
            }
            self.reserved += bytes;
            login.account.resize(Resource::Uploads, 0, bytes);
            if let Some(waker) = self.remove(key, position).and_then(|waiter| waiter.waker) {
                waker.wake();
            }
            self.move_to_back(key);
        }
    }

    fn move_to_back(&mut self, key: LoginKey) {
        let place = self.number();
        if let Some(login) = self.logins.get_mut(&key) {
            self.order.remove(&login.place);
            self.order.insert(place, key);
            login.place = place;
        }
    }
}

/// Returns whether a login may add `bytes` to its part of the `reserved` bytes.
fn has_share(account: &Account, bytes: usize, reserved: usize, limit: usize) -> bool {
    let own = account.held(Resource::Uploads).min(reserved);
    // A login without room still finishes one message at a time.
    own == 0
        || (bytes <= room(own, reserved, limit, Priority::Normal)
            && account.admit_memory(Claim::Upload, bytes, Priority::Essential))
}

/// A large message from a client, from its header until its memory is free or counted elsewhere.
/// Dropping it ends the wait or the turn.
///
/// The reservation is not part of the login's sum. The listener charges the bytes as they arrive.
#[derive(Debug)]
#[must_use = "dropping this ends the turn"]
pub struct Upload {
    account: Arc<Account>,
    bytes: usize,
    is_outsize: bool,
    position: Position,
    /// When the message falls below the minimum rate. `None` until the turn has been seen to start.
    deadline: Option<Instant>,
}

impl Upload {
    /// Queues a message of at most `bytes` from a client whose address belongs to the
    /// [group](crate::access::auth::address_group) `address`.
    pub fn new(account: &Arc<Account>, address: IpAddr, bytes: usize) -> Self {
        let accounts = &account.accounts;
        let mut uploads = accounts.uploads.lock();
        let is_outsize = bytes > uploads.max_bytes / OUTSIZE_DIVISOR;
        let lane = uploads.lane(is_outsize);
        let position = lane.push(account, address, bytes);
        uploads.start_turns(accounts.free_memory());
        Self {
            account: Arc::clone(account),
            bytes,
            is_outsize,
            position,
            deadline: None,
        }
    }

    /// Returns the size for which the message has asked.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Polls until the message has its turn.
    pub fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.deadline.is_some() {
            return Poll::Ready(());
        }
        let mut uploads = self.account.accounts.uploads.lock();
        let logins = &mut uploads.lane(self.is_outsize).logins;
        let login = logins.get_mut(&key_of(&self.account));
        if let Some(waiter) = login.and_then(|login| login.waiting.get_mut(&self.position)) {
            waiter.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        self.deadline = Some(Instant::now() + SLACK);
        Poll::Ready(())
    }

    /// Returns when the message falls below the minimum rate, unless more of it arrives. Returns
    /// `None` until [`poll_turn`](Self::poll_turn) has completed.
    #[must_use]
    pub const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Records that `bytes` more have arrived.
    pub fn record_progress(&mut self, bytes: usize, now: Instant) {
        let count = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX);
        let per_byte = MAX_TIME_PER_BYTE.min(MAX_DURATION / count(self.bytes).max(1));
        if let Some(deadline) = &mut self.deadline {
            let earliest = now.checked_sub(SLACK).unwrap_or(now);
            *deadline = (earliest.max(*deadline) + per_byte * count(bytes)).min(now + SLACK);
        }
    }

    /// Records that the listener has not been reading, which does not count against the client.
    pub fn record_pause(&mut self, now: Instant) {
        self.deadline = self.deadline.and(Some(now + SLACK));
    }

    /// Returns whether the message has its turn and is below the minimum rate.
    #[must_use]
    pub fn is_too_slow(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Returns whether other messages wait for the memory of this one.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        let mut uploads = self.account.accounts.uploads.lock();
        !uploads.lane(self.is_outsize).logins.is_empty()
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let accounts = &self.account.accounts;
        let mut uploads = accounts.uploads.lock();
        let lane = uploads.lane(self.is_outsize);
        if lane.remove(key_of(&self.account), self.position).is_none() {
            lane.reserved -= self.bytes;
            self.account.resize(Resource::Uploads, self.bytes, 0);
        }
        uploads.start_turns(accounts.free_memory());
    }
}

#[cfg(test)]
mod tests;
