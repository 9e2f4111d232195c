//! A store in memory, for examples and tests.

use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{
    DeadLetterCause, IndexEntry, ProducerRecord, QueueStore, StoreFuture, SubscriptionRecord,
};
use crate::message::Message;

/// Maximum number of entries in a page of the index.
const PAGE_ENTRIES: usize = 4096;
/// Maximum number of dead letters. The oldest is discarded first.
const MAX_DEAD_LETTERS: usize = 1024;

/// A [`QueueStore`] in memory. It outlives a queue, but not the process.
#[derive(Debug, Default)]
pub struct MemoryStore {
    messages: Mutex<BTreeMap<u64, Arc<Message>>>,
    subscriptions: Mutex<BTreeMap<u64, SubscriptionRecord>>,
    producers: Mutex<BTreeMap<u64, ProducerRecord>>,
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

fn save<T: Clone>(
    records: &Mutex<BTreeMap<u64, T>>,
    changes: &[(u64, Option<T>)],
) -> StoreFuture<'static, ()> {
    let mut records = records.lock();
    for (id, record) in changes {
        match record {
            Some(record) => records.insert(*id, record.clone()),
            None => records.remove(id),
        };
    }
    done(())
}

impl QueueStore<Message> for MemoryStore {
    fn is_durable(&self) -> bool {
        false
    }

    fn index(&self, from: u64) -> StoreFuture<'_, Vec<IndexEntry>> {
        let messages = self.messages.lock();
        let entries = messages.range(from..);
        let entries = entries.map(|(seq, message)| IndexEntry::of(*seq, message));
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
        save(&self.subscriptions, changes)
    }

    fn producers(&self) -> StoreFuture<'_, Vec<(u64, ProducerRecord)>> {
        done(self.producers.lock().clone().into_iter().collect())
    }

    fn save_producers<'a>(
        &'a self,
        changes: &'a [(u64, Option<ProducerRecord>)],
    ) -> StoreFuture<'a, ()> {
        save(&self.producers, changes)
    }

    fn dead_letter(
        &self,
        messages: Vec<Arc<Message>>,
        cause: DeadLetterCause,
        subscription: Option<u64>,
    ) -> StoreFuture<'_, ()> {
        let mut dead_letters = self.dead_letters.lock();
        for message in messages {
            dead_letters.push_back((Arc::new(message.to_dead_letter(subscription)), cause));
        }
        let excess = dead_letters.len().saturating_sub(MAX_DEAD_LETTERS);
        dead_letters.drain(..excess);
        done(())
    }
}
