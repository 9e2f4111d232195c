//! Decides who gets the store, from what each party holds. It has no state and does no I/O, so a
//! restart or a failover changes nothing.
//!
//! A party leaves as much free as it holds, up to the [`margin`]. Parties nest: the same rule divides
//! a login's share among its sessions, and the share of unacknowledged messages among routes.
//!
//! Eviction takes time, so a party has a [`Need`] while it can add less than it has to leave free.
//! [`evictions`] chooses the absent sessions and subscriptions that give way to it.

use std::cmp::Reverse;
use std::time::Duration;

use super::StoreSpace;

/// The part of the store that large parties leave free.
pub const MARGIN_PERCENT: u64 = 8;

/// The absence after which a session or subscription is deleted when its storage is needed.
pub const LONG_ABSENCE: Duration = Duration::from_hours(7 * 24);

/// Absentees that can free less than this part of the margin are not the cause of a shortage.
const MIN_GAIN_DIVISOR: u64 = 8;
/// A disk gets space back in whole files, so freeing less gains nothing there.
const MIN_DISK_GAIN_BYTES: u64 = 8 << 20;

/// Returns the bytes that large parties leave free of `capacity`.
#[must_use]
pub const fn margin(capacity: u64) -> u64 {
    capacity / 100 * MARGIN_PERCENT
}

/// Returns how much of `free` a party may add if it must then leave as much as it holds, up to `margin`.
fn available(free: u64, held: u64, margin: u64) -> u64 {
    let as_small_party = free.saturating_sub(held) / 2;
    as_small_party.max(free.saturating_sub(margin))
}

/// A user of the store, with the bytes that it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Party {
    /// A spool, a queue, or the dead letters of a route.
    Backlog {
        /// The size of its rows.
        held: u64,
    },
    /// The messages of one route that have arrived without an acknowledgement.
    Unacknowledged {
        /// The size of their rows.
        held: u64,
        /// The same for all routes.
        together: u64,
    },
    /// The sessions, retained messages and durable links of one login.
    Login {
        /// Their size. A shared payload may count for each copy.
        held: u64,
        /// Whether the claim is for a client that reads, or for a session's first bytes.
        is_essential: bool,
    },
    /// The queue of one session.
    Session {
        /// The size of its messages.
        held: u64,
        /// What its login holds.
        login: u64,
        /// See [`Login`](Self::Login).
        is_essential: bool,
    },
}

impl Party {
    const fn held(self) -> u64 {
        match self {
            Self::Backlog { held }
            | Self::Unacknowledged { held, .. }
            | Self::Login { held, .. }
            | Self::Session { held, .. } => held,
        }
    }
}

/// The notice that a party is growing in a [crowded](StoreSpace::is_crowded) store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// The party.
    pub party: Party,
    /// How long its client has been absent. It is zero for routes and queues.
    pub absent_for: Duration,
}

impl Claim {
    /// Returns the claim of a route, a queue or a connected client.
    #[must_use]
    pub const fn of_present(party: Party) -> Self {
        Self {
            party,
            absent_for: Duration::ZERO,
        }
    }
}

impl StoreSpace {
    /// Returns the size that the store can reach within its limit and on its disk.
    #[must_use]
    pub fn capacity(self) -> u64 {
        let on_disk = self.bytes.saturating_add(self.available_disk_bytes);
        on_disk.min(self.max_bytes)
    }

    /// Returns the [`margin`] of the store's capacity.
    #[must_use]
    pub fn margin(self) -> u64 {
        margin(self.capacity())
    }

    /// Returns the unused part of the store's capacity.
    #[must_use]
    pub fn free(self) -> u64 {
        self.capacity().saturating_sub(self.bytes)
    }

    /// Returns whether a [`Party::Backlog`] can have a [`need`](Self::need).
    #[must_use]
    pub fn is_crowded(self) -> bool {
        self.free() < 2 * self.margin()
    }

    /// Returns the size up to which messages for absent sites and consumers may fill the store. It is
    /// a margin below a [crowded](Self::is_crowded) store, so they never cause an eviction.
    #[must_use]
    pub fn limit_for_absent(self) -> u64 {
        self.capacity() - 3 * self.margin()
    }

    /// Returns the bytes that the dead letters of all routes may take together. Those of one route
    /// may take a margin, whatever the others hold.
    #[must_use]
    pub fn limit_for_dead_letters(self) -> u64 {
        self.capacity() / 2
    }

    /// Returns how much of the store must stay free after a write that leaves `held` bytes in one spool
    /// or queue, or else in one route's dead letters or one table of the listeners.
    #[must_use]
    pub fn must_stay_free(self, held: u64, is_spool: bool) -> u64 {
        // A working spool or queue drains until it has room again. The others can stay large while
        // they work, so they must outlast a full spool.
        if is_spool {
            held.min(self.margin())
        } else {
            held.min(self.margin() / 2)
        }
    }

    /// Returns the least that absentees must be able to free before any of them loses something.
    #[must_use]
    pub fn min_gain(self) -> u64 {
        let bytes = self.margin() / MIN_GAIN_DIVISOR;
        if self.capacity() < self.max_bytes {
            bytes.max(MIN_DISK_GAIN_BYTES)
        } else {
            bytes
        }
    }

    /// Returns how many bytes `party` may add.
    ///
    /// Logins have no limit in the last half of the margin. There the store itself refuses their
    /// messages, so that the senders keep them.
    #[must_use]
    pub fn available_to(self, party: Party) -> u64 {
        let is_of_login = matches!(party, Party::Login { .. } | Party::Session { .. });
        if is_of_login && self.free() <= self.margin() / 2 {
            return u64::MAX;
        }
        self.share_of(party)
    }

    fn share_of(self, party: Party) -> u64 {
        let free = self.free();
        let full_margin = self.margin();
        match party {
            Party::Backlog { held } => available(free, held, full_margin),
            Party::Unacknowledged { held, together } => {
                // These take at most half of what everything else leaves.
                let for_all = free.saturating_sub(together) / 2;
                available(for_all, held, margin(together + for_all))
            }
            Party::Login { held, is_essential } => {
                // Connected clients must outlast a full spool, and still stop before the store does.
                let kept = if is_essential {
                    full_margin / 4 * 3
                } else {
                    full_margin
                };
                // The store has a shared payload once.
                available(free, held.min(self.bytes), kept)
            }
            Party::Session {
                held,
                login,
                is_essential,
            } => {
                let for_login = self.share_of(Party::Login {
                    held: login,
                    is_essential,
                });
                if is_essential {
                    for_login
                } else {
                    available(for_login, held, full_margin)
                }
            }
        }
    }

    /// Returns the need of a party that will soon be refused.
    #[must_use]
    pub fn need(self, claim: Claim) -> Option<Need> {
        // The store's own users stop earlier, so the limit was lowered or the disk was filled.
        if self.free() == 0 {
            return None;
        }
        let held = claim.party.held();
        let wanted = held.min(self.margin());
        let for_party = wanted.saturating_sub(self.share_of(claim.party));
        // Many small parties can use up the margin before any of them is short.
        let for_all = (self.margin() / 4 * 3).saturating_sub(self.free());
        let missing = for_party.max(for_all);
        (missing > 0).then(|| Need {
            missing,
            held,
            absent_for: claim.absent_for,
            min_gain: self.min_gain(),
        })
    }
}

/// Returns how many bytes of memory a session's queue may add to the `held` ones, if its login may
/// add `for_login`. It leaves as much as it holds to the login's other clients.
#[must_use]
pub fn memory_available(for_login: u64, held: u64) -> u64 {
    available(for_login, held, u64::MAX)
}

/// What a party lacks, in bytes of the store or of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Need {
    /// The bytes that are missing.
    pub missing: u64,
    /// The bytes that the party holds.
    pub held: u64,
    /// How long its client has been absent.
    pub absent_for: Duration,
    /// See [`StoreSpace::min_gain`].
    pub min_gain: u64,
}

impl Need {
    /// Returns the need of a party that holds `held` bytes and may add `available`, if that is less
    /// than both what it holds and `margin`.
    #[must_use]
    pub fn new(available: u64, held: u64, margin: u64) -> Option<Self> {
        let wanted = held.min(margin);
        (available < wanted).then(|| Self {
            missing: wanted - available,
            held,
            absent_for: Duration::ZERO,
            min_gain: margin / MIN_GAIN_DIVISOR,
        })
    }
}

/// The owner of an [`Absentee`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// A login that was removed or banned.
    Revoked,
    /// A client without a login.
    Anonymous,
    /// Any other login.
    Login,
}

/// A stored session or subscription whose client is absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absentee {
    /// Its owner.
    pub owner: Owner,
    /// How long its client has been absent.
    pub absent_for: Duration,
    /// The bytes that it can give up. A shared payload counts for each copy.
    pub held: u64,
    /// Its part of the bytes that are freed if all absentees that [may lose](Self::may_lose_to) do so. A
    /// payload stays in the store for as long as any other session has a copy.
    pub gain: u64,
}

impl Absentee {
    /// Returns whether it has to give way to a party that has been absent for that long.
    #[must_use]
    pub fn may_lose_to(&self, absence: Duration) -> bool {
        let is_eligible = self.owner == Owner::Anonymous || self.may_be_deleted();
        self.owner == Owner::Revoked || (is_eligible && self.absent_for > absence)
    }

    /// Returns whether it is deleted if it has to give way.
    #[must_use]
    pub fn may_be_deleted(&self) -> bool {
        self.owner == Owner::Revoked || self.absent_for >= LONG_ABSENCE
    }
}

/// What an [`Absentee`] loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Eviction {
    /// It is deleted with its messages.
    Delete,
    /// It loses its oldest messages, of at least this many bytes.
    DropOldest(u64),
}

/// Chooses the absentees that give way to `need`, by their index. Shared payloads may free less than
/// expected, so ask again once the store has shrunk.
///
/// Revoked absentees are deleted first, and then those of a [`LONG_ABSENCE`], the longest absent first.
/// Then the largest anonymous ones lose their oldest messages, while together they hold more than the
/// party. Only a revoked one gives way to a party that has been absent for as long, such as itself.
#[must_use]
pub fn evictions(need: Need, absentees: &[Absentee]) -> Vec<(usize, Eviction)> {
    let candidates = absentees.iter().enumerate();
    let (deletable, anonymous): (Vec<_>, Vec<_>) = candidates
        .filter(|(_, one)| one.gain > 0 && one.may_lose_to(need.absent_for))
        .partition(|(_, one)| one.may_be_deleted());
    let gain_of = |group: &[(usize, &Absentee)]| group.iter().map(|(_, one)| one.gain).sum::<u64>();
    let anonymous_bytes = gain_of(&anonymous);
    let mut gain = gain_of(&deletable);
    if anonymous_bytes > need.held {
        gain += anonymous_bytes;
    }
    if gain < need.min_gain {
        return Vec::new();
    }
    if !deletable.is_empty() {
        return delete_first(deletable, need.missing);
    }
    let bytes = need.missing.min(anonymous_bytes.saturating_sub(need.held));
    // Sessions that share their payloads free them only together.
    let copies: u64 = anonymous.iter().map(|(_, one)| one.held).sum();
    shorten_largest(anonymous, bytes * (copies / anonymous_bytes.max(1)))
}

fn delete_first(mut absentees: Vec<(usize, &Absentee)>, bytes: u64) -> Vec<(usize, Eviction)> {
    absentees.sort_by_key(|(_, one)| (one.owner != Owner::Revoked, Reverse(one.absent_for)));
    let mut evictions = Vec::new();
    let mut freed = 0;
    for (index, absentee) in absentees {
        if freed >= bytes {
            break;
        }
        freed += absentee.gain;
        evictions.push((index, Eviction::Delete));
    }
    evictions
}

/// Cuts the largest queues down to one size, so that they lose `bytes` together.
fn shorten_largest(absentees: Vec<(usize, &Absentee)>, bytes: u64) -> Vec<(usize, Eviction)> {
    let sizes = Vec::from_iter(absentees.iter().map(|(_, one)| one.held));
    let total: u64 = sizes.iter().sum();
    let level = fair_share(sizes, total.saturating_sub(bytes));
    absentees
        .into_iter()
        .filter(|(_, one)| one.held > level)
        .map(|(index, one)| (index, Eviction::DropOldest(one.held - level)))
        .collect()
}

/// Returns the size to which the largest of `sizes` can grow, or must shrink, for all to fill `total`.
#[must_use]
pub fn fair_share(mut sizes: Vec<u64>, mut total: u64) -> u64 {
    sizes.sort_unstable();
    let mut others = sizes.len() as u64;
    for size in sizes {
        if others == 1 || size > total / others {
            return total / others;
        }
        total -= size;
        others -= 1;
    }
    total
}

#[cfg(test)]
mod tests;
