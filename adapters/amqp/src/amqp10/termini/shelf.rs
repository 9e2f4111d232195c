//! Messages on the disk, and who in this process has them. [amqp 8]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tracing::warn;
use weida_bridge::store::{Batch, Write};
use weida_bridge::{Store, StoreError};

use super::rows::TerminusId;

/// A listener and one of its addresses.
pub(super) type Place = (Box<str>, Box<str>);

/// The rows of links.
#[derive(Debug)]
pub(super) struct Shelf {
    pub(super) store: Arc<dyn Store>,
    state: Mutex<State>,
    /// There is something to write, or somebody let go of a message.
    pub(super) orders: Notify,
    /// One writes after the other.
    writing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// Messages that somebody in this process has: whoever looks for those of a terminus passes them over. No more than there are
    /// rows.
    taken: BTreeSet<Bytes>,
    /// How many messages each terminus has, and their bytes.
    counts: HashMap<TerminusId, (u64, u64)>,
    /// Messages that somebody let go of.
    left: Vec<(Bytes, Arc<Place>)>,
    /// What is to be written; of several words about a row the last one holds.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// Who waits for it.
    waiting: Vec<(Bytes, oneshot::Sender<Result<(), StoreError>>)>,
}

/// What came of what was to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wrote {
    /// There was nothing.
    Nothing,
    /// It is safe, or whoever waited for it knows better.
    Something,
    /// Something is to be tried again.
    Failed,
}

/// A message that the store answers for. Dropped, it stays there for the next life of its link.
#[derive(Debug)]
pub(crate) struct Row {
    shelf: Arc<Shelf>,
    key: Bytes,
    place: Arc<Place>,
    bytes: u64,
    is_over: bool,
}

impl Row {
    /// Nobody needs the message any more.
    pub(crate) fn forget(mut self) {
        self.is_over = true;
        self.shelf.forget(&self.key, self.bytes);
    }
}

impl Drop for Row {
    fn drop(&mut self) {
        if !self.is_over {
            let mut state = self.shelf.lock();
            state.taken.remove(&self.key);
            state.left.push((self.key.clone(), Arc::clone(&self.place)));
            drop(state);
            self.shelf.orders.notify_one();
        }
    }
}

impl Shelf {
    pub(super) fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            state: Mutex::default(),
            orders: Notify::new(),
            writing: tokio::sync::Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes a message down; it is safe when this resolves.
    pub(super) async fn put(
        self: Arc<Self>,
        key: Bytes,
        value: Bytes,
        place: Arc<Place>,
    ) -> Result<Row, StoreError> {
        let bytes = value.len() as u64;
        self.count(&key, bytes);
        let row = self.take(key.clone(), place, bytes);
        let written = match self.store.put(key, value).await {
            Ok(token) => token.await,
            Err(error) => Err(error),
        };
        match written {
            Ok(()) => Ok(row),
            Err(error) => {
                // It may be there all the same, and somebody else has the message now.
                row.forget();
                Err(error)
            }
        }
    }

    /// A message that was found, and that nobody [has](Self::taken).
    pub(super) fn take(self: &Arc<Self>, key: Bytes, place: Arc<Place>, bytes: u64) -> Row {
        self.lock().taken.insert(key.clone());
        Row {
            shelf: Arc::clone(self),
            key,
            place,
            bytes,
            is_over: false,
        }
    }

    /// The messages from `first` on that somebody has, as far as they begin with `prefix`. Asked before the store: what is not among
    /// them stays where it is.
    pub(super) fn taken(&self, first: &Bytes, prefix: &[u8]) -> BTreeSet<Bytes> {
        let state = self.lock();
        let taken = state.taken.range::<Bytes, _>(first..);
        let taken = taken.take_while(|key| key.starts_with(prefix));
        taken.cloned().collect()
    }

    /// There is one more message of so many bytes.
    pub(super) fn count(&self, key: &[u8], bytes: u64) {
        if let Some(id) = TerminusId::from_row(key) {
            let mut state = self.lock();
            let (messages, all) = state.counts.entry(id).or_default();
            (*messages, *all) = (*messages + 1, *all + bytes);
        }
    }

    /// How many messages a terminus has, and their bytes.
    pub(super) fn counted(&self, id: TerminusId) -> (u64, u64) {
        self.lock().counts.get(&id).copied().unwrap_or_default()
    }

    /// Removes a message soon.
    pub(super) fn forget(&self, key: &Bytes, bytes: u64) {
        if let Some(id) = TerminusId::from_row(key) {
            let mut state = self.lock();
            if let Some((messages, all)) = state.counts.get_mut(&id) {
                (*messages, *all) = (messages.saturating_sub(1), all.saturating_sub(bytes));
                if *messages == 0 {
                    state.counts.remove(&id);
                }
            }
        }
        self.order(key.clone(), None);
    }

    /// Messages that somebody let go of since the last time.
    pub(super) fn left(&self) -> Vec<(Bytes, Arc<Place>)> {
        std::mem::take(&mut self.lock().left)
    }

    /// Writes or removes a row soon, after what was ordered before.
    pub(super) fn order(&self, key: Bytes, value: Option<Bytes>) {
        self.lock().writes.insert(key, value);
        self.orders.notify_one();
    }

    /// The same, and waits until it is safe.
    pub(super) async fn write(&self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        let (done, written) = oneshot::channel();
        {
            let mut state = self.lock();
            state.writes.insert(key.clone(), Some(value));
            state.waiting.push((key, done));
        }
        self.orders.notify_one();
        written.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Writes what was ordered.
    pub(super) async fn write_down(&self) -> Wrote {
        let _one_at_a_time = self.writing.lock().await;
        let (writes, waiting) = {
            let mut state = self.lock();
            (
                std::mem::take(&mut state.writes),
                std::mem::take(&mut state.waiting),
            )
        };
        if writes.is_empty() {
            return Wrote::Nothing;
        }
        let (mut removed, mut written) = (Vec::new(), Vec::new());
        for (key, value) in writes {
            match value {
                None => removed.push(key),
                Some(value) => written.push((key, value)),
            }
        }
        let mut wrote = Wrote::Something;
        // By themselves: a full store still lets go.
        let mut batch = Batch::new();
        for key in &removed {
            batch.push(Write::Delete(key.clone()));
        }
        let result = self.commit(batch).await;
        {
            let mut state = self.lock();
            for key in removed {
                if result.is_ok() {
                    state.taken.remove(&key);
                } else {
                    // Forgotten, it would be delivered again after a restart. A newer word holds.
                    state.writes.entry(key).or_insert(None);
                }
            }
        }
        if let Err(error) = result {
            warn!(%error, "failed to delete settled messages from the store");
            wrote = Wrote::Failed;
        }
        // One after the other where not all have room, so that a new row costs no old one its place.
        let mut batch = Batch::new();
        for (key, value) in &written {
            batch.push(Write::Put(key.clone(), value.clone()));
        }
        let all = self.commit(batch).await.is_ok();
        let mut failed = HashMap::new();
        for (key, value) in written {
            if !all {
                let one = Batch::new().put(key.clone(), value);
                if let Err(error) = self.commit(one).await {
                    warn!(row = ?key, %error, "failed to write durable link record");
                    failed.insert(key, error);
                }
            }
        }
        for (key, done) in waiting {
            let result = failed.get(&key).map_or(Ok(()), |error| Err(error.again()));
            let _: Result<(), _> = done.send(result); // nobody waits any more
        }
        wrote
    }

    async fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        match batch.is_empty() {
            true => Ok(()),
            false => self.store.batch(batch).await?.await,
        }
    }
}
