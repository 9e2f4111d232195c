//! Encodes a batch of changes as rows. Copies are encoded only here, once they are certain to be
//! written.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use weida_engine::store::StoreClock;
use weida_engine::store::{Batch, Write};

use super::changes::{Change, Changes, OnDisk, QueuedCopy};
use super::keys;
use super::rows::{MessageRow, QueueBody, QueueRow, encode_row};
use crate::broker::session::ContentRef;
use crate::broker::session::message::{ContentLocation, Message};
use crate::codec::SubscriptionIds;

/// The size above which a message gets a row of its own, even if its first batch has only one copy.
const LARGE_BYTES: usize = 16 << 10;
/// The same for a retained message, which every new subscriber gets.
const LARGE_RETAINED_BYTES: usize = 1 << 10;

/// Reference counts of the message rows that several copies share.
#[derive(Debug, Default)]
pub(crate) struct BodyRefCounts {
    copies: HashMap<u64, u32>,
    last: u64,
    /// Whether further copies of a message may follow in later batches.
    has_fan_out: bool,
}

impl BodyRefCounts {
    /// Returns the counts for the listeners' writer. No other writer may create shared rows, because
    /// their IDs would collide.
    pub(super) fn for_listeners() -> Self {
        Self {
            has_fan_out: true,
            ..Self::default()
        }
    }

    /// Returns whether `message` is worth a shared row for its first copy. Its location never changes,
    /// so each later copy would otherwise be encoded whole.
    fn expects_copies(&self, message: &Message) -> bool {
        let large = if message.publish().retain {
            LARGE_RETAINED_BYTES
        } else {
            LARGE_BYTES
        };
        self.has_fan_out && message.cost() > large
    }

    /// Counts a reference found while loading.
    pub(super) fn add_loaded(&mut self, body: u64) {
        *self.copies.entry(body).or_default() += 1;
        self.last = self.last.max(body);
    }

    /// Returns whether any copy references the body.
    pub(super) fn is_referenced(&self, body: u64) -> bool {
        self.copies.contains_key(&body)
    }

    /// Applies the reference count changes of a committed batch.
    pub(super) fn apply(&mut self, deltas: RefCountDeltas) {
        for (body, delta) in deltas.0 {
            let copies = self.copies.entry(body).or_default();
            *copies = copies.saturating_add_signed(delta);
            if *copies == 0 {
                self.copies.remove(&body);
            }
        }
    }
}

/// The reference count changes of one batch.
#[derive(Debug, Default)]
pub(super) struct RefCountDeltas(HashMap<u64, i32>);

impl RefCountDeltas {
    fn add(&mut self, body: u64, copies: i32) {
        *self.0.entry(body).or_default() += copies;
    }

    /// Returns the reference count after the batch.
    fn after(&self, bodies: &BodyRefCounts, body: u64) -> u32 {
        let before = bodies.copies.get(&body).copied().unwrap_or_default();
        before.saturating_add_signed(self.0.get(&body).copied().unwrap_or_default())
    }
}

/// Rows that are written atomically. `None` deletes a row.
///
/// They are sorted, because the store indexes a run of consecutive keys as one entry.
#[derive(Debug, Default)]
pub(super) struct RowBatch(BTreeMap<Bytes, Option<Bytes>>);

impl RowBatch {
    /// Encodes `changes` and computes their effect on the reference counts.
    pub(super) fn new(
        changes: &Changes,
        bodies: &mut BodyRefCounts,
        clock: &StoreClock,
    ) -> (Self, RefCountDeltas) {
        let mut rows = Self::default();
        let mut deltas = RefCountDeltas::default();
        let mut queued = Vec::new();
        let mut released = Vec::new();
        for (row_id, entry) in changes {
            let key = row_id.key();
            let value = match &entry.change {
                Change::Queued(copy) => {
                    queued.push((key, copy));
                    continue;
                }
                Change::Put(value) => Some(value.clone()),
                Change::Delete => None,
                Change::Received(content) => {
                    released.push((content, entry.disk));
                    Some(released_row(&key))
                }
                Change::Finished(content, _) => {
                    released.push((content, entry.disk));
                    None
                }
            };
            if let Some(spare) = keys::spare_of(&key) {
                rows.0.insert(spare, value.clone());
            }
            rows.0.insert(key, value);
        }
        rows.write_copies(queued, bodies, &mut deltas, clock);
        // Release references after adding the new ones, so that a body that is still in use is not
        // deleted.
        for (content, disk) in released {
            let stored = match content {
                ContentRef::Released => None,
                ContentRef::Message(message) => message.stored(),
                ContentRef::Stored(stored) => Some(*stored),
            };
            let Some(ContentLocation::Shared(body)) = stored else {
                continue;
            };
            // Only rows that are known to exist were counted.
            if disk == OnDisk::Yes {
                deltas.add(body, -1);
            }
            if deltas.after(bodies, body) == 0 {
                rows.0.insert(keys::body(body), None);
            }
        }
        (rows, deltas)
    }

    fn write_copies(
        &mut self,
        queued: Vec<(Bytes, &QueuedCopy)>,
        bodies: &mut BodyRefCounts,
        deltas: &mut RefCountDeltas,
        clock: &StoreClock,
    ) {
        let mut seen = HashSet::new();
        let mut shared = HashSet::new();
        for (_, copy) in &queued {
            let message = Arc::as_ptr(&copy.message);
            if !seen.insert(message) {
                shared.insert(message);
            }
        }
        for (key, copy) in queued {
            let message = &copy.message;
            let stored = message.store_as(|| {
                if !shared.contains(&Arc::as_ptr(message)) && !bodies.expects_copies(message) {
                    return ContentLocation::Inline;
                }
                bodies.last += 1;
                ContentLocation::Shared(bodies.last)
            });
            let body = match stored {
                ContentLocation::Inline => QueueBody::Own(Box::new(message_row(message, clock))),
                ContentLocation::Shared(body) => {
                    if deltas.after(bodies, body) == 0 {
                        let key = keys::body(body);
                        let row = encode_row(&key, &message_row(message, clock));
                        self.0.insert(key, Some(row));
                    }
                    deltas.add(body, 1);
                    QueueBody::Shared(body)
                }
            };
            let row = QueueRow {
                qos: copy.qos.bits(),
                retain: copy.retain,
                subscription_ids: ids(&copy.subscription_ids),
                share: copy.share.map(|share| Bytes::copy_from_slice(&share.0)),
                body,
            };
            let value = encode_row(&key, &row);
            self.0.insert(key, Some(value));
        }
    }

    pub(super) fn delete(&mut self, key: Bytes) {
        self.0.insert(key, None);
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn into_batch(self) -> Batch {
        let mut batch = Batch::new();
        for (key, value) in self.0 {
            batch.push(match value {
                Some(value) => Write::Put(key, value),
                None => Write::Delete(key),
            });
        }
        batch
    }
}

fn released_row(key: &[u8]) -> Bytes {
    let row = QueueRow {
        qos: 2,
        retain: false,
        subscription_ids: Vec::new(),
        share: None,
        body: QueueBody::Released,
    };
    encode_row(key, &row)
}

/// Converts a message to its row.
pub(super) fn message_row<'a>(message: &'a Message, clock: &StoreClock) -> MessageRow<'a> {
    let expires_at = message.expiry_timestamp(clock);
    let expires_at = expires_at.map(|millis| UNIX_EPOCH + Duration::from_millis(millis));
    MessageRow {
        has_timeout: message.has_timeout,
        ..MessageRow::new(message.publish(), expires_at)
    }
}

fn ids(ids: &SubscriptionIds) -> Vec<u32> {
    ids.as_slice().iter().map(|id| id.get()).collect()
}
