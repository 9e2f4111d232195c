//! Divides the route's buffer, so that no party can keep the others out of it.

use rustc_hash::FxHashMap;

use super::sender::Sender;
use crate::engine::settings::{Overflow, RouteSettings};

/// A sender may hold this many times the room that is still free. The same factor divides the
/// spool's skipped rows.
pub(super) const SHARE_OF_FREE: usize = 3;
/// The messages that pass the backlog may take half of the buffer.
const PASSED_DIVISOR: usize = 2;
/// The backlog leaves them a quarter.
const RESERVE_DIVISOR: usize = 4;
/// The first messages of waiting keys may take a quarter.
const WAITING_DIVISOR: usize = 4;
/// A key is busy once it has a sixteenth, and then keeps up to three times that.
const BUSY_DIVISOR: usize = 16;

/// The limits of a route's buffer, and how much of it each party holds.
///
/// The buffer is limited in bytes and in messages (*slots*).
///
/// | Party | May hold |
/// | --- | --- |
/// | a site or a client | three times the room that is free, so three quarters if it is alone |
/// | the messages that pass the backlog | half of the bytes, and they use no slots |
/// | the backlog | all slots, and three quarters of the bytes while the sink has work |
/// | the first messages of waiting keys | a quarter, beyond which they wait on disk |
/// | a busy key | three sixteenths, beyond which its messages wait on disk |
///
/// A sender's share follows from the free room, so it needs no count of the senders, and always
/// leaves some room for a new one. A broker has no share, because it carries many senders. Neither
/// has the only client of a route that does not spool, nor any sender with `drop-oldest`.
#[derive(Debug, Default)]
pub(crate) struct BufferShares {
    max: Amount,
    /// A lower limit on the slots, set under memory pressure.
    slots_under_pressure: Option<usize>,
    spools_late: bool,
    drops_oldest: bool,
    /// The entries of each [counted](Sender::is_counted) sender that has any.
    senders: FxHashMap<Sender, Amount>,
    /// The entries that have passed the backlog.
    passed: Amount,
    /// The sites that had more than their share of the spool's skipped rows at the last tick.
    sites_over_quota: Vec<Sender>,
}

/// A number of messages, and their size in memory.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

impl Amount {
    pub(super) const fn add(&mut self, size: usize) {
        self.messages += 1;
        self.bytes += size;
    }

    pub(super) const fn remove(&mut self, size: usize) {
        self.messages -= 1;
        self.bytes -= size;
    }
}

/// The current use of the buffer.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Usage {
    /// The entries that count toward the buffer, including those that have passed the backlog.
    pub(super) messages: usize,
    pub(super) bytes: usize,
    /// Whether the route has had more than one sender.
    pub(super) has_several_senders: bool,
}

impl BufferShares {
    pub(super) fn configure(&mut self, settings: &RouteSettings) {
        let messages = settings.buffer_messages;
        self.max.messages = messages.saturating_add(settings.max_in_flight);
        self.max.bytes = settings.buffer_bytes;
        self.spools_late = settings.spool.takes_late();
        self.drops_oldest = settings.overflow == Overflow::DropOldest;
    }

    pub(crate) const fn set_memory_limit(&mut self, messages: Option<usize>) {
        self.slots_under_pressure = messages;
    }

    /// Counts a message that enters memory.
    #[inline]
    pub(super) fn add(&mut self, sender: Sender, size: usize) {
        if sender.is_counted() {
            self.senders.entry(sender).or_default().add(size);
        }
    }

    /// Records that a message that was [added](Self::add) passes the backlog.
    pub(super) const fn add_passed(&mut self, size: usize) {
        self.passed.add(size);
    }

    /// Undoes [`add`](Self::add), and [`add_passed`](Self::add_passed) if the message `has_passed`.
    #[inline]
    pub(super) fn remove(&mut self, sender: Sender, size: usize, has_passed: bool) {
        if has_passed {
            self.passed.remove(size);
        }
        if sender.is_counted()
            && let Some(held) = self.senders.get_mut(&sender)
        {
            held.remove(size);
            if held.messages == 0 {
                self.senders.remove(&sender);
            }
        }
    }

    /// Records which senders have more than their share of the spool's skipped rows.
    pub(super) fn set_over_quota(&mut self, mut senders: Vec<Sender>) {
        // A site keeps its messages while it waits. A device would lose them.
        senders.retain(|sender| sender.is_site());
        self.sites_over_quota = senders;
    }

    /// Returns whether a site had more than its share of the skipped rows at the last tick.
    pub(super) fn is_over_quota(&self, sender: Sender) -> bool {
        self.sites_over_quota.contains(&sender)
    }

    /// Returns how many messages fit into an empty buffer.
    pub(super) fn slots(&self) -> usize {
        let limit = self.slots_under_pressure.unwrap_or(usize::MAX);
        self.max.messages.min(limit)
    }

    /// Returns whether a message of `size` bytes fits, regardless of its sender.
    pub(super) fn has_capacity(&self, size: usize, usage: Usage) -> bool {
        // An empty route admits a message of any size, which would otherwise wait forever.
        let fits = self.is_empty(usage) || usage.bytes + size <= self.max.bytes;
        fits && self.free(usage).messages > 0
    }

    /// Returns whether a sender has to leave the rest of the buffer to the others.
    pub(super) fn exceeds_share(&self, sender: Sender, usage: Usage) -> bool {
        // Without a spool, a share would only make the buffer of a single client smaller.
        let limits_clients = self.spools_late || usage.has_several_senders;
        let has_share = sender.is_site() || (sender.is_client() && limits_clients);
        // Dropping always makes room.
        if !has_share || self.drops_oldest {
            return false;
        }
        if self.is_over_quota(sender) {
            return true;
        }
        let free = self.free(usage);
        let max_bytes = free.bytes.saturating_mul(SHARE_OF_FREE);
        let max_messages = free.messages.saturating_mul(SHARE_OF_FREE);
        // A sender's total includes entries that do not count toward the buffer, so it matters
        // only once the buffer as a whole is this full. That also saves most lookups.
        let has_many_bytes = usage.bytes > max_bytes;
        let has_many_messages = self.used_slots(usage) > max_messages;
        if !(has_many_bytes || has_many_messages) {
            return false;
        }
        let held = self.held_by(sender);
        (has_many_bytes && held.bytes > max_bytes)
            || (has_many_messages && held.messages > max_messages)
    }

    /// Returns whether there is room for a message that passes the backlog.
    pub(super) fn can_pass(&self, sender: Sender, size: usize, usage: Usage) -> bool {
        let free = (self.max.bytes / PASSED_DIVISOR).saturating_sub(self.passed.bytes);
        let free = free.min(self.free(usage).bytes);
        let is_within_share = sender.is_at_most_once()
            || self.held_by(sender).bytes <= free.saturating_mul(SHARE_OF_FREE) + size;
        size <= free
            && is_within_share
            && self.passed.messages < self.slots_under_pressure.unwrap_or(usize::MAX)
    }

    /// Returns the bytes that the backlog may still take.
    pub(super) fn room_for_backlog(&self, is_sink_idle: bool, usage: Usage) -> usize {
        let free = self.free(usage).bytes;
        // At an idle sink, the reserve could keep out the only messages that can be sent.
        if self.spools_late && !is_sink_idle {
            free.saturating_sub(self.max.bytes / RESERVE_DIVISOR)
        } else {
            free
        }
    }

    /// Returns how many messages of `size` bytes may be read from the spool.
    pub(super) fn rows_to_read(&self, size: usize, is_sink_idle: bool, usage: Usage) -> usize {
        let fitting = self.room_for_backlog(is_sink_idle, usage) / size;
        let rows = fitting.min(self.free(usage).messages);
        // An empty route reads a row even if it is larger than the buffer.
        if self.is_empty(usage) {
            rows.max(1)
        } else {
            rows
        }
    }

    /// Returns whether the buffer is beyond its bytes, or by `extra_slots` beyond its slots.
    pub(super) fn is_overdrawn(&self, extra_slots: usize, usage: Usage) -> bool {
        usage.bytes > self.max.bytes
            || self.used_slots(usage) >= self.slots().saturating_add(extra_slots)
    }

    /// Returns whether the first messages of the waiting keys exceed their share.
    pub(super) fn exceeds_waiting_share(&self, waiting: Amount) -> bool {
        waiting.messages > (self.slots() / WAITING_DIVISOR).max(1)
            || waiting.bytes > self.max.bytes / WAITING_DIVISOR
    }

    /// Returns how many queued messages of `size` bytes make a key busy, at least 1.
    pub(super) fn of_busy_key(&self, size: usize) -> usize {
        let fitting = self.slots().min(self.max.bytes / size.max(1));
        (fitting / BUSY_DIVISOR).max(1)
    }

    const fn used_slots(&self, usage: Usage) -> usize {
        usage.messages.saturating_sub(self.passed.messages)
    }

    fn free(&self, usage: Usage) -> Amount {
        Amount {
            messages: self.slots().saturating_sub(self.used_slots(usage)),
            bytes: self.max.bytes.saturating_sub(usage.bytes),
        }
    }

    /// Returns whether the buffer holds only messages that have passed the backlog.
    const fn is_empty(&self, usage: Usage) -> bool {
        usage.bytes <= self.passed.bytes
    }

    fn held_by(&self, sender: Sender) -> Amount {
        self.senders.get(&sender).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng};

    use super::*;
    use crate::engine::settings::SpoolPlan;

    const BYTES: usize = 10_000;

    /// The buffer of a route that spools, and its messages.
    #[derive(Default)]
    struct Buffer {
        shares: BufferShares,
        messages: Vec<(Sender, usize, bool)>,
    }

    impl Buffer {
        fn new(slots: usize) -> Self {
            let mut buffer = Self::default();
            buffer.shares.configure(&RouteSettings {
                buffer_messages: slots,
                max_in_flight: 0,
                buffer_bytes: BYTES,
                spool: SpoolPlan::DEFAULT,
                ..RouteSettings::default()
            });
            buffer
        }

        fn usage(&self) -> Usage {
            Usage {
                messages: self.messages.len(),
                bytes: self.messages.iter().map(|(_, size, _)| size).sum(),
                has_several_senders: false,
            }
        }

        /// Adds a message if the shares allow it, and returns whether they did.
        fn offer(&mut self, sender: Sender, size: usize, passes: bool) -> bool {
            let usage = self.usage();
            let fits = if passes {
                self.shares.can_pass(sender, size, usage)
            } else {
                self.shares.has_capacity(size, usage) && !self.shares.exceeds_share(sender, usage)
            };
            if fits {
                self.shares.add(sender, size);
                if passes {
                    self.shares.add_passed(size);
                }
                self.messages.push((sender, size, passes));
            }
            fits
        }

        /// Adds messages until one is refused, and returns their number.
        fn fill(&mut self, sender: Sender, size: usize, passes: bool) -> usize {
            let offers = 0..BYTES;
            let accepted = offers.take_while(|_| self.offer(sender, size, passes));
            accepted.count()
        }

        fn remove(&mut self, at: usize) {
            let (sender, size, has_passed) = self.messages.swap_remove(at);
            self.shares.remove(sender, size, has_passed);
        }
    }

    #[test]
    fn each_site_leaves_a_quarter_of_what_it_found() {
        // The slots limit the first buffer, and the bytes the second.
        for (slots, size) in [(100, 1), (1000, 100)] {
            let mut buffer = Buffer::new(slots);
            let taken = [1, 2, 3].map(|site| buffer.fill(Sender::site(site), size, false));
            assert_eq!(taken, [76, 19, 4]);
            assert_eq!(Buffer::new(slots).fill(Sender::default(), size, false), 100);
        }
    }

    #[test]
    fn backlog_and_messages_that_pass_it_leave_each_other_room() {
        let mut buffer = Buffer::new(10);
        let rows = |is_sink_idle| {
            buffer
                .shares
                .rows_to_read(1250, is_sink_idle, buffer.usage())
        };
        assert_eq!([rows(false), rows(true)], [6, 8]);
        assert_eq!(buffer.fill(Sender::default(), 100, true), 50);
        assert_eq!(buffer.fill(Sender::default(), 100, false), 10);
    }

    #[test]
    fn only_a_site_waits_for_its_skipped_rows() {
        let mut buffer = Buffer::new(10);
        let senders = vec![Sender::site(1), Sender::default()];
        buffer.shares.set_over_quota(senders);
        assert!(!buffer.offer(Sender::site(1), 1, false));
        assert!(buffer.offer(Sender::site(2), 1, false));
        assert!(!buffer.shares.is_over_quota(Sender::default()));
    }

    #[test]
    fn limits_hold_and_all_room_returns() {
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let slots = random.random_range(1..40);
            let mut buffer = Buffer::new(slots);
            for _ in 0..300 {
                let sender = Sender::site(random.random_range(0..4));
                let size = random.random_range(1..BYTES / 10);
                if !buffer.offer(sender, size, random.random_bool(0.4)) {
                    buffer.remove(random.random_range(0..buffer.messages.len()));
                }
                let passed = buffer.messages.iter().filter(|(.., passes)| *passes);
                let passed: Vec<usize> = passed.map(|(_, size, _)| *size).collect();
                assert!(buffer.usage().bytes <= BYTES, "seed {seed}");
                assert!(passed.iter().sum::<usize>() <= BYTES / 2, "seed {seed}");
                assert!(buffer.messages.len() - passed.len() <= slots, "seed {seed}");
            }
            while !buffer.messages.is_empty() {
                buffer.remove(0);
            }
            assert!(buffer.shares.senders.is_empty(), "seed {seed}");
            assert_eq!(buffer.shares.passed, Amount::default(), "seed {seed}");
            assert!(
                buffer.offer(Sender::site(0), 2 * BYTES, false),
                "seed {seed}"
            );
        }
    }
}
