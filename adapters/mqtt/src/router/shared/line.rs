//! Messages of one shared subscription that wait for a member, bounded like the queue of one session. [mqtt 5.5]

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use super::ShareTerms;
use crate::config::QueueFull;
use crate::session::{Keeper, MessageCopy, QueueShare, Token};

#[derive(Debug)]
pub(super) struct Line {
    copies: VecDeque<MessageCopy>,
    bytes: usize,
    /// Part of what all sessions may hold.
    share: QueueShare,
    terms: ShareTerms,
    keeper: Keeper,
    /// Numbers of kept copies: the first one given, and the one behind the last.
    numbers: Range<u64>,
}

/// How many numbers a line has.
const SPAN: u64 = 1 << 40;

/// Lines that this process began or found.
static LINES: AtomicU64 = AtomicU64::new(0);

/// Where the numbers of a new line begin: copies may come back to its head as often as others come to its end.
///
/// No other line has them, though it had the same name: its rows may still be in the store. A copy that took the place of one of them
/// and was finished before it was written would leave that row there, for the next run to find.
fn middle() -> u64 {
    let line = LINES.fetch_add(1, Ordering::Relaxed) % (u64::MAX / SPAN);
    line * SPAN + SPAN / 2
}

impl Line {
    pub(super) fn new(terms: &ShareTerms, keeper: Keeper) -> Self {
        let middle = middle();
        Self {
            copies: VecDeque::new(),
            bytes: 0,
            share: terms.budget.queue(),
            terms: terms.clone(),
            keeper,
            numbers: middle..middle,
        }
    }

    /// Puts a copy behind the others that an earlier run of the process kept.
    pub(super) fn restore(&mut self, mut copy: MessageCopy) {
        if self.copies.is_empty() {
            self.numbers.start = copy.seq;
        }
        self.numbers.end = copy.seq + 1;
        LINES.fetch_max(copy.seq / SPAN + 1, Ordering::Relaxed);
        copy.body = self.share.keep(&copy.message);
        self.count(&copy);
        self.copies.push_back(copy);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.copies.is_empty()
    }

    /// Puts a copy behind the others; false when the bound cost it. `outlives`: it has to outlive the
    /// process, and does when the token is kept.
    pub(super) fn push_back(&mut self, mut copy: MessageCopy, outlives: bool) -> (bool, Token) {
        let drops_oldest = self.drops_oldest();
        while !self.reserve(&mut copy) {
            let oldest = if drops_oldest { self.pop_front() } else { None };
            let Some(oldest) = oldest else {
                self.evict(copy);
                return (false, Token::KEPT);
            };
            self.evict(oldest);
        }
        let kept = if outlives {
            self.numbers.end += 1;
            self.keeper.take(&mut copy, self.numbers.end - 1, false)
        } else {
            self.keeper.let_go(&mut copy);
            Token::KEPT
        };
        self.copies.push_back(copy);
        (true, kept)
    }

    /// Puts a copy back that was taken out and that nobody took.
    pub(super) fn put_back(&mut self, mut copy: MessageCopy) {
        copy.body = self.share.keep(&copy.message);
        self.count(&copy);
        self.copies.push_front(copy);
    }

    /// Puts a copy in front of the others that a member did not finish, whatever the bound says, because it was taken before.
    /// What was kept for the member is kept here now.
    pub(super) fn push_front(&mut self, mut copy: MessageCopy, outlives: bool) {
        if outlives {
            self.numbers.start -= 1;
            self.keeper.take(&mut copy, self.numbers.start, false);
        } else {
            self.keeper.let_go(&mut copy);
        }
        self.put_back(copy);
    }

    pub(super) fn pop_front(&mut self) -> Option<MessageCopy> {
        let copy = self.copies.pop_front()?;
        self.bytes -= copy.message.cost();
        self.share.give_back(&copy.message);
        self.terms.metrics.share_messages.sub(1);
        Some(copy)
    }

    /// Counts a copy that nobody gets.
    pub(super) fn lose(&self, copy: MessageCopy) {
        self.count_lost();
        self.keeper.finished(&copy, false);
    }

    /// Drops a copy under the overflow policy.
    fn evict(&self, mut copy: MessageCopy) {
        if let Some(ticket) = copy.ticket.take() {
            ticket.refused();
        }
        self.lose(copy);
    }

    /// Returns whether the line is full and would drop a new copy rather than an old one.
    pub(super) fn rejects(&self, bytes: usize, may_evict: bool) -> bool {
        !(self.fits(bytes) || (may_evict && self.drops_oldest()))
    }

    /// Returns whether the line is more than half full.
    pub(super) fn is_tight(&self) -> bool {
        let limits = &self.terms.queue;
        self.copies.len() * 2 > limits.messages || self.bytes * 2 > limits.bytes
    }

    pub(super) fn mark_overdue(&mut self) {
        self.copies.iter_mut().for_each(MessageCopy::mark_overdue);
    }

    fn fits(&self, bytes: usize) -> bool {
        let limits = &self.terms.queue;
        self.copies.len() < limits.messages
            && (self.copies.is_empty() || self.bytes + bytes <= limits.bytes)
    }

    fn drops_oldest(&self) -> bool {
        matches!(
            self.terms.queue.full,
            QueueFull::DropOldest | QueueFull::DropOldestQos0First
        )
    }

    pub(super) fn count_lost(&self) {
        let policy = self.terms.queue.full;
        self.terms.metrics.queue_dropped(policy).add(1);
    }

    fn reserve(&mut self, copy: &mut MessageCopy) -> bool {
        let body = if self.fits(copy.message.cost()) {
            self.share.take(&copy.message)
        } else {
            None
        };
        let Some(body) = body else { return false };
        copy.body = body;
        self.count(copy);
        true
    }

    fn count(&mut self, copy: &MessageCopy) {
        self.bytes += copy.message.cost();
        self.terms.metrics.share_messages.add(1);
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        // The process ends: what is kept is for its next run.
        while let Some(mut copy) = self.pop_front() {
            copy.lane = None;
            self.lose(copy);
        }
    }
}
