//! Stores the messages of durable links and batches writes.
//!
//! A stored message is "checked out" while a [`StoredRow`] handle to it exists. Scans skip such
//! messages, so that none is delivered twice.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tracing::warn;
use weida_engine::access::account::{Account, Charge, Claim, Priority, Resource};
use weida_engine::store::{Batch, Write};
use weida_engine::{Store, StoreError};

use super::rows::{LinkKey, TerminusId};

/// The name of a listener and one of its addresses.
pub(super) type AddressKey = (Box<str>, Box<str>);

/// The store of durable links, with its in-memory bookkeeping.
#[derive(Debug)]
pub(super) struct TerminusStore {
    pub(super) store: Arc<dyn Store>,
    state: Mutex<StoreState>,
    /// Notified when a write is queued or a message is released.
    pub(super) changed: Notify,
    /// Serializes flushes.
    writing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct StoreState {
    /// The keys of messages that are held in memory or await deletion. Scans skip them. Bounded by
    /// the number of rows.
    checked_out: BTreeSet<Bytes>,
    /// Has an entry for each terminus with messages, even after its link was deleted.
    counts: HashMap<TerminusId, Totals>,
    /// Messages that were released without being deleted.
    released: Vec<(Bytes, Arc<AddressKey>)>,
    /// The queued writes. `None` is a deletion, and the last write to a key wins.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// The callers that wait for a queued write.
    waiting: Vec<(Bytes, oneshot::Sender<Result<(), StoreError>>)>,
}

/// The stored messages of one terminus.
#[derive(Debug, Default)]
struct Totals {
    messages: u64,
    bytes: u64,
    /// They count as memory too, because a link that resumes loads all of them.
    charges: Option<[Charge; 2]>,
}

impl Totals {
    fn set_bytes(&mut self, bytes: u64) {
        self.bytes = bytes;
        for charge in self.charges.iter_mut().flatten() {
            charge.set(usize::try_from(bytes).unwrap_or(usize::MAX));
        }
    }
}

/// The result of a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushResult {
    /// No writes were queued.
    Idle,
    /// The writes are durable, or their callers got the error.
    Flushed,
    /// A deletion failed and must be retried.
    Failed,
}

/// A checked-out stored message. Dropping the handle leaves the message in the store.
#[derive(Debug)]
pub(crate) struct StoredRow {
    storage: Arc<TerminusStore>,
    key: Bytes,
    location: Arc<AddressKey>,
    bytes: u64,
    is_deleted: bool,
}

impl StoredRow {
    /// Deletes the message from the store.
    pub(crate) fn delete(mut self) {
        self.is_deleted = true;
        self.storage.delete(&self.key, self.bytes);
    }
}

impl Drop for StoredRow {
    fn drop(&mut self) {
        if !self.is_deleted {
            let mut state = self.storage.state.lock();
            state.checked_out.remove(&self.key);
            state
                .released
                .push((self.key.clone(), Arc::clone(&self.location)));
            drop(state);
            self.storage.changed.notify_one();
        }
    }
}

impl TerminusStore {
    pub(super) fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            state: Mutex::default(),
            changed: Notify::new(),
            writing: tokio::sync::Mutex::default(),
        }
    }

    /// Stores a message. It is durable once the future resolves. A full `account` fails like a full
    /// store.
    pub(super) async fn put(
        self: Arc<Self>,
        key: Bytes,
        value: Bytes,
        location: Arc<AddressKey>,
        account: Arc<Account>,
    ) -> Result<StoredRow, StoreError> {
        let bytes = value.len() as u64;
        let in_store = account.store_room(|| self.store.space(), Priority::Normal);
        let fits = account.admit(Resource::Store, value.len(), in_store)
            && account.admit_memory(Claim::Delivery, value.len(), Priority::Normal);
        if !fits {
            return Err(StoreError::Full {
                needed: bytes,
                bound: in_store.min(account.memory_room(Priority::Normal)) as u64,
                unit: "bytes",
            });
        }
        self.add_to_totals(&key, bytes);
        if let Some(id) = TerminusId::from_row(&key) {
            self.charge(id, &account);
        }
        let row = self.check_out(key.clone(), location, bytes);
        let written = match self.store.put(key, value).await {
            Ok(token) => token.await,
            Err(error) => Err(error),
        };
        match written {
            Ok(()) => Ok(row),
            Err(error) => {
                // The write may have succeeded anyway. Delete it, because the message will be
                // redelivered.
                row.delete();
                Err(error)
            }
        }
    }

    /// Checks out a loaded message that is not [checked out](Self::checked_out) yet.
    pub(super) fn check_out(
        self: &Arc<Self>,
        key: Bytes,
        location: Arc<AddressKey>,
        bytes: u64,
    ) -> StoredRow {
        self.state.lock().checked_out.insert(key.clone());
        StoredRow {
            storage: Arc::clone(self),
            key,
            location,
            bytes,
            is_deleted: false,
        }
    }

    /// Returns the checked-out keys from `first` on that start with `prefix`. Call this before
    /// scanning the store, so that rows that are deleted meanwhile are skipped.
    pub(super) fn checked_out(&self, first: &Bytes, prefix: &[u8]) -> BTreeSet<Bytes> {
        let state = self.state.lock();
        let checked_out = state.checked_out.range::<Bytes, _>(first..);
        let checked_out = checked_out.take_while(|key| key.starts_with(prefix));
        checked_out.cloned().collect()
    }

    /// Adds a message of `bytes` to the totals of its terminus.
    pub(super) fn add_to_totals(&self, key: &[u8], bytes: u64) {
        if let Some(id) = TerminusId::from_row(key) {
            let mut state = self.state.lock();
            let totals = state.counts.entry(id).or_default();
            totals.messages += 1;
            totals.set_bytes(totals.bytes + bytes);
        }
    }

    /// Charges the messages of a terminus to `account` until the last one is deleted.
    pub(super) fn charge(&self, id: TerminusId, account: &Arc<Account>) {
        if let Some(totals) = self.state.lock().counts.get_mut(&id)
            && totals.charges.is_none()
        {
            let resources = [Resource::Store, Resource::Memory];
            totals.charges = Some(resources.map(|resource| account.charge(resource, 0)));
            totals.set_bytes(totals.bytes);
        }
    }

    /// Returns the number of messages and bytes of a terminus.
    pub(super) fn totals(&self, id: TerminusId) -> (u64, u64) {
        self.state
            .lock()
            .counts
            .get(&id)
            .map_or((0, 0), |totals| (totals.messages, totals.bytes))
    }

    /// Queues the deletion of a message.
    pub(super) fn delete(&self, key: &Bytes, bytes: u64) {
        if let Some(id) = TerminusId::from_row(key) {
            let mut state = self.state.lock();
            if let Some(totals) = state.counts.get_mut(&id) {
                totals.messages = totals.messages.saturating_sub(1);
                totals.set_bytes(totals.bytes.saturating_sub(bytes));
                if totals.messages == 0 {
                    state.counts.remove(&id);
                }
            }
        }
        self.enqueue(key.clone(), None);
    }

    /// Takes the messages that were released since the last call.
    pub(super) fn take_released(&self) -> Vec<(Bytes, Arc<AddressKey>)> {
        std::mem::take(&mut self.state.lock().released)
    }

    /// Queues a write, or a deletion if `value` is `None`.
    pub(super) fn enqueue(&self, key: Bytes, value: Option<Bytes>) {
        self.state.lock().writes.insert(key, value);
        self.changed.notify_one();
    }

    /// Queues a write, and waits until it is durable.
    pub(super) async fn write(&self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        let (done, written) = oneshot::channel();
        {
            let mut state = self.state.lock();
            state.writes.insert(key.clone(), Some(value));
            state.waiting.push((key, done));
        }
        self.changed.notify_one();
        written.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Commits the queued writes.
    pub(super) async fn flush(&self) -> FlushResult {
        let _one_at_a_time = self.writing.lock().await;
        let (writes, waiting) = {
            let mut state = self.state.lock();
            (
                std::mem::take(&mut state.writes),
                std::mem::take(&mut state.waiting),
            )
        };
        if writes.is_empty() {
            return FlushResult::Idle;
        }
        let mut removed = Vec::new();
        let mut written = Vec::new();
        for (key, value) in writes {
            match value {
                None => removed.push(key),
                Some(value) => written.push((key, value)),
            }
        }
        let mut outcome = FlushResult::Flushed;
        // Delete in a separate batch, which succeeds even if the store is full.
        let mut batch = Batch::new();
        // The loss of a message's removal only causes a duplicate. An operator may have deleted a link.
        if removed.iter().all(|key| LinkKey::from_row(key).is_none()) {
            batch = batch.with_deferred_sync();
        }
        for key in &removed {
            batch.push(Write::Delete(key.clone()));
        }
        let result = self.commit(batch).await;
        {
            let mut state = self.state.lock();
            for key in removed {
                if result.is_ok() {
                    state.checked_out.remove(&key);
                } else {
                    // Retry, or the message would be redelivered after a restart. A newer write
                    // wins.
                    state.writes.entry(key).or_insert(None);
                }
            }
        }
        if let Err(error) = result {
            warn!(%error, "failed to delete settled messages from the store");
            outcome = FlushResult::Failed;
        }
        // If the batch fails, write the rows individually, so that a new row that does not fit
        // cannot fail the update of an existing one.
        let mut batch = Batch::new();
        if waiting.is_empty() {
            batch = batch.with_deferred_sync();
        }
        for (key, value) in &written {
            batch.push(Write::Put(key.clone(), value.clone()));
        }
        let batch_succeeded = self.commit(batch).await.is_ok();
        let mut failed = HashMap::new();
        for (key, value) in written {
            if !batch_succeeded {
                let one = Batch::new().put(key.clone(), value);
                if let Err(error) = self.commit(one).await {
                    warn!(row = ?key, %error, "failed to write durable link record");
                    failed.insert(key, error);
                }
            }
        }
        for (key, done) in waiting {
            let result = failed
                .get(&key)
                .map_or(Ok(()), |error| Err(error.duplicate()));
            let _: Result<(), _> = done.send(result); // the caller may be gone
        }
        outcome
    }

    async fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        if batch.is_empty() {
            Ok(())
        } else {
            self.store.batch(batch).await?.await
        }
    }
}
