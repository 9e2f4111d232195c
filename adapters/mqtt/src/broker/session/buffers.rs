//! Charges the buffers of a connection, and tells it when to keep them small.
//!
//! Input and output may each take an eighth of the budget. While there is room, a connection reads
//! ahead and writes in large batches. Otherwise it reads one packet at a time and writes in small
//! batches, so that it adds only a few KiB. No connection waits for the buffers of another, except
//! to copy a very large header.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use weida_engine::access::account::{Account, Priority, Resource, room};

use super::MemoryBudget;

/// The part of the budget for each direction.
const BUDGET_DIVISOR: usize = 8;
/// The granularity of the charge, which keeps small messages away from the shared counters.
const STEP_BYTES: usize = 2 << 10;

/// The sizes of one connection's buffers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BufferSizes {
    /// Read and not passed on, without `uploads`.
    pub(crate) input: usize,
    /// Read in a turn, and not passed on.
    pub(crate) uploads: usize,
    /// Encoded and not written.
    pub(crate) output: usize,
}

/// One connection's part of a [`MemoryBudget`], released on drop.
#[derive(Debug)]
pub(crate) struct BufferCharge {
    budget: Arc<MemoryBudget>,
    charged: BufferSizes,
}

impl BufferCharge {
    pub(crate) fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            charged: BufferSizes::default(),
        }
    }

    pub(crate) fn account(&self) -> &Arc<Account> {
        self.budget.account()
    }

    /// Records the sizes, even above the limits.
    pub(crate) fn set(&mut self, sizes: BufferSizes) {
        let rounded = |bytes| bytes / STEP_BYTES * STEP_BYTES;
        let new = BufferSizes {
            input: rounded(sizes.input),
            uploads: rounded(sizes.uploads),
            output: rounded(sizes.output),
        };
        let old = std::mem::replace(&mut self.charged, new);
        if old == new {
            return;
        }
        let resize = |total: &AtomicUsize, old: usize, new: usize| {
            // The sum wraps too, which subtracts.
            total.fetch_add(new.wrapping_sub(old), Relaxed);
        };
        resize(&self.budget.shared.input_bytes, old.input, new.input);
        resize(&self.budget.shared.output_bytes, old.output, new.output);
        let sum = |sizes: BufferSizes| sizes.input + sizes.uploads + sizes.output;
        let account = self.account();
        account.resize(Resource::Memory, sum(old), sum(new));
        account.resize(Resource::Output, old.output, new.output);
    }

    /// Returns whether the connection may read beyond the current packet.
    pub(crate) fn may_read_ahead(&self) -> bool {
        self.budget.shared.input_bytes.load(Relaxed) < self.limit() && self.has_memory()
    }

    /// Returns whether the connection may encode a large batch.
    pub(crate) fn may_write_ahead(&self) -> bool {
        self.has_output_room() && self.has_memory()
    }

    /// Returns whether the login has left some of its share of the memory for output.
    pub(crate) fn has_output_room(&self) -> bool {
        let own = self.account().held(Resource::Output);
        let used = self.budget.shared.output_bytes.load(Relaxed);
        room(own.min(used), used, self.limit(), Priority::Normal) > 0
    }

    fn limit(&self) -> usize {
        self.budget.shared.quota.limit() / BUDGET_DIVISOR
    }

    fn has_memory(&self) -> bool {
        !self.budget.pressure().refuses_sessions()
            && self.account().memory_room(Priority::Essential) > 0
    }
}

impl Drop for BufferCharge {
    fn drop(&mut self) {
        self.set(BufferSizes::default());
    }
}
