//! Charges a session, its subscriptions, aliases and will to the account of its login.
//!
//! The sizes are close estimates from above. Filters with a common prefix share its nodes in the
//! trie. Each session is charged once for those that it uses, although others may use them too.

use weida_engine::access::account::{Account, Claim, Priority, Resource};

use super::{Journal, SMALL_BYTES, Session, message, will_to_publish};
use crate::codec::Will;

/// The memory of an idle connection and its session, with their allowances.
const SESSION_BYTES: usize = 4 << 10;
/// The memory of a subscription beside its text: in the trie, the store's index and a replay.
const FILTER_BYTES: usize = 320;
/// The memory of a node of the trie.
const LEVEL_BYTES: usize = 176;
/// The memory of a shared subscription's group.
const GROUP_BYTES: usize = 2 << 10;
/// The size of a row of a subscription beside its text. Each has a spare copy.
const FILTER_ROW_BYTES: usize = 64;
const SESSION_ROW_BYTES: usize = 128;

/// What a part of a session takes from its login's account.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cost {
    pub(crate) memory: usize,
    /// The bytes in the store, if the session is stored.
    store: usize,
}

/// What a session has been charged.
#[derive(Debug, Default)]
pub(super) struct Charges {
    total: Cost,
    subscriptions: u32,
    will_bytes: u32,
    alias_bytes: u32,
}

impl Cost {
    pub(super) const SESSION: Self = Self {
        memory: SESSION_BYTES,
        store: 2 * SESSION_ROW_BYTES,
    };

    /// Returns what a CONNECT adds, and its priority. `old_will` is the size of the will of an
    /// existing session, and `transport` the memory of the connection's TLS.
    pub(crate) fn of_connect(will: Option<&Will>, old_will: Option<usize>) -> (Self, Priority) {
        let will = will_bytes(will);
        let growth = will.saturating_sub(old_will.unwrap_or(0));
        let (session, priority) = match old_will {
            // After a restart, the will that a session had before is not known.
            Some(_) if growth == 0 || will <= SMALL_BYTES => (Self::default(), Priority::Resume),
            Some(_) => (Self::default(), Priority::of_bytes(will)),
            None => (Self::SESSION, Priority::of_bytes(will)),
        };
        let cost = Self {
            memory: session.memory + growth,
            store: session.store + growth,
        };
        (cost, priority)
    }

    /// Returns the cost of a filter that has `neighbours` before and after it in the sorted filters of
    /// its session. No other filter has a longer prefix in common with it.
    pub(crate) fn of_filter<'a>(
        filter: &[u8],
        neighbours: impl IntoIterator<Item = &'a [u8]>,
    ) -> Self {
        let common_levels = |other: &[u8]| {
            let common = filter.iter().zip(other).take_while(|(a, b)| a == b);
            common.filter(|(byte, _)| **byte == b'/').count()
        };
        let shared = neighbours.into_iter().map(common_levels).max().unwrap_or(0);
        let levels = filter.split(|byte| *byte == b'/').count() - shared;
        let mut memory = FILTER_BYTES + levels * LEVEL_BYTES + 3 * filter.len();
        if filter.starts_with(b"$share/") {
            memory += GROUP_BYTES;
        }
        Self {
            memory,
            store: 2 * (FILTER_ROW_BYTES + filter.len()),
        }
    }

    /// Checks that `account` has room. `journal` is `None` unless the session is stored.
    ///
    /// # Errors
    ///
    /// Returns the resource of which the login has used its share.
    pub(crate) fn check(
        self,
        account: &Account,
        journal: Option<&dyn Journal>,
        priority: Priority,
        store_priority: Priority,
    ) -> Result<(), Resource> {
        if self.memory > account.memory_room(priority) {
            return Err(Resource::Memory);
        }
        if self.store > account.store_room(|| journal?.space(), store_priority) {
            return Err(Resource::Store);
        }
        Ok(())
    }
}

fn will_bytes(will: Option<&Will>) -> usize {
    will.map_or(0, |will| message::cost(&will_to_publish(will.clone())))
}

impl Session {
    /// Returns the account of the session's login.
    pub(crate) fn account(&self) -> &Account {
        self.budget.account()
    }

    /// Replaces the charge `old` with `new`, even above the login's share.
    pub(super) fn recharge(&self, old: Cost, new: Cost) {
        let total = &mut self.charges.lock().total;
        let before = *total;
        total.memory = (total.memory + new.memory).saturating_sub(old.memory);
        total.store = (total.store + new.store).saturating_sub(old.store);
        let account = self.account();
        account.resize(Resource::Memory, before.memory, total.memory);
        if self.persister.is_durable() {
            account.resize(Resource::Store, before.store, total.store);
        }
    }

    /// Returns what `filter` adds to the cost of the session's other filters.
    pub(crate) fn filter_cost(&self, filter: &[u8]) -> Cost {
        Cost::of_filter(filter, self.subscriptions().neighbours(filter))
    }

    /// Charges a new subscription.
    pub(crate) fn charge_filter(&self, filter: &[u8]) {
        let cost = self.filter_cost(filter);
        self.recharge(Cost::default(), cost);
        self.charges.lock().subscriptions += 1;
        self.account().resize(Resource::Subscriptions, 0, 1);
    }

    /// Undoes [`charge_filter`](Self::charge_filter).
    pub(crate) fn refund_filter(&self, filter: &[u8]) {
        let cost = self.filter_cost(filter);
        self.recharge(cost, Cost::default());
        let count = &mut self.charges.lock().subscriptions;
        if *count > 0 {
            *count -= 1;
            self.account().resize(Resource::Subscriptions, 1, 0);
        }
    }

    /// Charges the will of a new connection in place of the previous one. The charge stays after the
    /// will is published, so that the client can connect again even if the account is full.
    pub(crate) fn charge_will(&self, will: Option<&Will>) {
        self.charge_will_bytes(will_bytes(will));
    }

    pub(crate) fn charge_will_bytes(&self, bytes: usize) {
        let new = u32::try_from(bytes).unwrap_or(u32::MAX);
        let old = std::mem::replace(&mut self.charges.lock().will_bytes, new);
        let cost = |bytes: u32| Cost {
            memory: bytes as usize,
            store: bytes as usize,
        };
        self.recharge(cost(old), cost(new));
    }

    /// Charges the topic aliases of the session's connection. Returns `false` if they have grown beyond
    /// the login's share. Like that of a will, the charge stays for the next connection.
    pub(crate) fn charge_aliases(&self, bytes: usize) -> bool {
        let growth = bytes.saturating_sub(self.charges.lock().alias_bytes as usize);
        if growth == 0 {
            return true;
        }
        if !self
            .account()
            .admit_memory(Claim::Upload, growth, Priority::Essential)
        {
            return false;
        }
        self.charges.lock().alias_bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.recharge(
            Cost::default(),
            Cost {
                memory: growth,
                store: 0,
            },
        );
        true
    }

    pub(crate) fn charged_will_bytes(&self) -> usize {
        self.charges.lock().will_bytes as usize
    }

    /// Returns the memory of the session without its queue.
    pub(crate) fn own_memory(&self) -> u64 {
        self.charges.lock().total.memory as u64
    }

    /// Refunds everything, when the session ends or is dropped.
    pub(super) fn refund_all(&self) {
        let charges = std::mem::take(&mut *self.charges.lock());
        let account = self.account();
        account.resize(Resource::Memory, charges.total.memory, 0);
        account.resize(Resource::Subscriptions, charges.subscriptions as usize, 0);
        if self.persister.is_durable() {
            account.resize(Resource::Store, charges.total.store, 0);
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.refund_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::session::Subscriptions;
    use crate::codec::TopicFilter;

    fn cost(subscriptions: &Subscriptions, filter: &str) -> usize {
        let filter = filter.as_bytes();
        Cost::of_filter(filter, subscriptions.neighbours(filter)).memory
    }

    #[test]
    fn cost_of_filters_does_not_depend_on_their_order() {
        let texts = [
            "a/b/c", "a/b/d", "a/b", "a/b-/c", "a/#", "a", "x/b/c", "a/b/c/+",
        ];
        let total = |order: &mut dyn Iterator<Item = &&str>| {
            let mut subscriptions = Subscriptions::default();
            let mut total = 0;
            for text in order {
                let filter = TopicFilter::parse(text).unwrap();
                let before = cost(&subscriptions, text);
                subscriptions.insert(&filter);
                assert_eq!(cost(&subscriptions, text), before);
                total += before;
            }
            total
        };
        let together = total(&mut texts.iter());
        assert_eq!(together, total(&mut texts.iter().rev()));
        let apart = texts.iter().map(|text| total(&mut std::iter::once(text)));
        assert!(together < apart.sum());
    }
}
