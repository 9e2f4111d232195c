//! Batches of writes and ranges of keys.

use bytes::{BufMut, Bytes, BytesMut};

/// The number of bytes by which a row may exceed the one that it replaces in a full store.
const ALLOWED_GROWTH_BYTES: u64 = 1024;

/// A list of writes that are applied atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    writes: Vec<Write>,
    bytes: usize,
    may_use_reserve: bool,
    ignores_size_limit: bool,
    defers_sync: bool,
}

/// One write of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Sets the value of a key.
    Put(Bytes, Bytes),
    /// Removes a key.
    Delete(Bytes),
}

impl Batch {
    /// Creates an empty batch.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            writes: Vec::new(),
            bytes: 0,
            may_use_reserve: false,
            ignores_size_limit: false,
            defers_sync: false,
        }
    }

    /// Lets the batch use part of the store's free-space reserve, and exceed its size limit by one
    /// sixteenth. This is for rare, bounded writes that would block other work while they wait.
    #[must_use]
    pub const fn with_reserve(mut self) -> Self {
        self.may_use_reserve = true;
        self
    }

    /// Like [`with_reserve`](Self::with_reserve), but exceeds the size limit by any amount. This is
    /// for copies of rows that another store has already accepted.
    #[must_use]
    pub const fn without_size_limit(mut self) -> Self {
        self.ignores_size_limit = true;
        self.with_reserve()
    }

    /// Returns whether the batch may use the store's reserve.
    #[must_use]
    pub const fn may_use_reserve(&self) -> bool {
        self.may_use_reserve
    }

    /// Lets the batch's commit token resolve before the batch is synced. A power failure within a
    /// second may then undo it. This is for writes on which no acknowledgement depends.
    #[must_use]
    pub const fn with_deferred_sync(mut self) -> Self {
        self.defers_sync = true;
        self
    }

    /// Returns whether the batch's commit token may resolve before the batch is synced.
    #[must_use]
    pub const fn defers_sync(&self) -> bool {
        self.defers_sync
    }

    /// Returns the size limit that applies to this batch in a store of `max_bytes`.
    #[must_use]
    pub const fn size_limit(&self, max_bytes: u64) -> u64 {
        if self.ignores_size_limit {
            u64::MAX
        } else if self.may_use_reserve {
            max_bytes.saturating_add(max_bytes / 16)
        } else {
            max_bytes
        }
    }

    /// Returns the number of bytes by which this batch may grow a full store. This lets a dead
    /// letter replace its slightly smaller spooled message. It is zero unless the batch removes a
    /// row and may use the reserve.
    #[must_use]
    pub fn allowed_growth(&self) -> u64 {
        let removes = self
            .writes
            .iter()
            .any(|write| matches!(write, Write::Delete(_)));
        if self.may_use_reserve && removes {
            ALLOWED_GROWTH_BYTES
        } else {
            0
        }
    }

    /// Adds a write.
    #[must_use]
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.push(Write::Put(key.into(), value.into()));
        self
    }

    /// Adds a removal.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        self.push(Write::Delete(key.into()));
        self
    }

    /// Adds a write or removal in place.
    pub fn push(&mut self, write: Write) {
        self.bytes += match &write {
            Write::Put(key, value) => key.len() + value.len(),
            Write::Delete(key) => key.len(),
        };
        self.writes.push(write);
    }

    /// Returns the writes in order.
    #[must_use]
    pub fn writes(&self) -> &[Write] {
        &self.writes
    }

    /// Consumes the batch and returns its writes.
    #[must_use]
    pub fn into_writes(self) -> Vec<Write> {
        self.writes
    }

    /// Returns the number of writes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.writes.len()
    }

    /// Returns whether the batch has no writes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns the total size of all keys and values.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// A half-open range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive start.
    pub start: Bytes,
    /// The exclusive end, or `None` for no upper bound.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// Returns the range of all keys.
    #[must_use]
    pub const fn all() -> Self {
        Self {
            start: Bytes::new(),
            end: None,
        }
    }

    /// Returns the range of keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        // To get the next prefix in byte order, drop trailing 0xff bytes and increment the last
        // byte.
        let last_index = start.iter().rposition(|byte| *byte != 0xff);
        let end = last_index.map(|last| {
            let mut end = start[..=last].to_vec();
            end[last] += 1;
            Bytes::from(end)
        });
        Self { start, end }
    }

    /// Returns the part of this range after `key`, to continue a scan.
    #[must_use]
    pub fn after(&self, key: &[u8]) -> Self {
        let mut start = BytesMut::with_capacity(key.len() + 1);
        start.put_slice(key);
        start.put_u8(0);
        Self {
            start: start.freeze().max(self.start.clone()),
            end: self.end.clone(),
        }
    }

    /// Returns whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && self.end.as_ref().is_none_or(|end| *key < **end)
    }
}
