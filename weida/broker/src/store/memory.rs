//! A store in memory, for examples and tests.

use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{DeadLetterCause, IndexEntry, QueueStore, StoreFuture, SubscriptionRecord};
use crate::codec::{Codec as _, Message, RawCodec};

/// Maximum number of entries in a page of the index.
const PAGE_ENTRIES: usize = 4096;
/// Maximum number of dead letters. The oldest is discarded first.
const MAX_DEAD_LETTERS: usize = 1024;

/// A [`QueueStore`] in memory. It outlives a queue, but not the process.
#[derive(Debug, Default)]
pub struct MemoryStore {
    messages: Mutex<BTreeMap<u64, Arc<Message>>>,
    subscriptions: Mutex<BTreeMap<u64, SubscriptionRecord>>,
    dead_letters: Mutex<VecDeque<(Arc<Message>, DeadLetterCause)>>,
}

impl MemoryStore {
    /// Removes and returns the dead letters, oldest first. The store keeps the latest 1024.
    pub fn take_dead_letters(&self) -> Vec<(Arc<Message>, DeadLetterCause)> {
        std::mem::take(&mut *self.dead_letters.lock()).into()
    }
}

fn done<T: Send + 'static>(value: T) -> StoreFuture<'static, T> {
    Box::pin(ready(Ok(value)))
}

impl QueueStore<Message> for MemoryStore {
    fn is_durable(&self) -> bool {
        false
    }

    fn index(&self, from: u64) -> StoreFuture<'_, Vec<IndexEntry>> {
        let messages = self.messages.lock();
        let entries = messages.range(from..).map(|(seq, message)| IndexEntry {
            seq: *seq,
            topic: message.topic.clone(),
            size: RawCodec::size(message),
            received_at: message.received_at,
        });
        done(entries.take(PAGE_ENTRIES).collect())
    }

    fn append(&self, messages: Vec<(u64, Arc<Message>)>) -> StoreFuture<'_, ()> {
        self.messages.lock().extend(messages);
        done(())
    }

    fn read(&self, seqs: Vec<u64>) -> StoreFuture<'_, Vec<(u64, Arc<Message>)>> {
        let messages = self.messages.lock();
        let read = |seq| Some((seq, Arc::clone(messages.get(&seq)?)));
        done(seqs.into_iter().filter_map(read).collect())
    }

    fn remove(&self, seqs: Vec<u64>) -> StoreFuture<'_, ()> {
        let mut messages = self.messages.lock();
        for seq in seqs {
            messages.remove(&seq);
        }
        done(())
    }

    fn subscriptions(&self) -> StoreFuture<'_, Vec<Option<(u64, SubscriptionRecord)>>> {
        let subscriptions = self.subscriptions.lock().clone();
        done(subscriptions.into_iter().map(Some).collect())
    }

    fn save_subscriptions<'a>(
        &'a self,
        changes: &'a [(u64, Option<SubscriptionRecord>)],
        _sync: bool,
    ) -> StoreFuture<'a, ()> {
        let mut subscriptions = self.subscriptions.lock();
        for (id, record) in changes {
            match record {
                Some(record) => subscriptions.insert(*id, record.clone()),
                None => subscriptions.remove(id),
            };
        }
        done(())
    }

    fn dead_letter(&self, message: Arc<Message>, cause: DeadLetterCause) -> StoreFuture<'_, ()> {
        let mut dead_letters = self.dead_letters.lock();
        if dead_letters.len() >= MAX_DEAD_LETTERS {
            dead_letters.pop_front();
        }
        dead_letters.push_back((message, cause));
        done(())
    }
}
