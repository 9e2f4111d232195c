//! What one route delivered lately, for `routes replay` (`store.replay_window`).
//!
//! It is a help and no promise: what the store refuses is left out, and when the store is full the oldest of it goes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weida_bridge::store::Batch;
use weida_bridge::{Envelope, StoreError};

use super::keys::Table;
use super::row::{MessageRow, open, seal};
use super::shelf::Shelf;

/// Rows of one look at the store. A row may be as large as a message.
const PAGE: usize = 32;
/// How often it is looked for what is too old.
const LOOK: Duration = Duration::from_secs(1);
/// Pause between two pages that make room for others.
const PAGES_APART: Duration = Duration::from_millis(20);
/// Messages that one replay sends again.
const MAX_REPLAY: usize = 100_000;

/// The delivered messages of one route.
#[derive(Debug)]
pub(crate) struct History {
    shelf: Arc<Shelf>,
    window: Duration,
    /// Breaks ties between messages of one millisecond.
    next: AtomicU64,
    /// Bytes of its rows.
    held: AtomicU64,
    /// There was no room for the last message.
    is_full: AtomicBool,
}

impl History {
    pub(crate) fn new(shelf: Arc<Shelf>, window: Duration) -> Arc<Self> {
        Arc::new(Self {
            shelf,
            window,
            next: AtomicU64::new(0),
            held: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
        })
    }

    /// Bytes that it has on the disk.
    pub(crate) fn held(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    /// Counts a row that an earlier run of the process left.
    pub(crate) fn found(&self, key: &[u8], value: &[u8]) {
        self.held.fetch_add(size(key, value), Ordering::Relaxed);
    }

    /// Number of a message that was delivered at `millis`: its time, and what tells it from others of that time.
    fn number(&self, millis: u64) -> u64 {
        let tie = self.next.fetch_add(1, Ordering::Relaxed);
        (millis << TIE_BITS) | (tie & ((1 << TIE_BITS) - 1))
    }

    /// Keeps delivered messages, unless the store is short of space.
    pub(crate) async fn keep(&self, messages: &[Arc<Envelope>]) {
        for chunk in messages.chunks(PAGE * 8) {
            if self.shelf.is_short() {
                return;
            }
            let (mut batch, mut bytes) = (Batch::new(), 0);
            let now = self.shelf.clock.millis(Instant::now());
            for envelope in chunk {
                let key = Table::History.key(self.shelf.hash, self.number(now));
                let value = seal(&key, &MessageRow::new(envelope, &self.shelf));
                bytes += size(&key, &value);
                batch = batch.put(key, value);
            }
            if self.shelf.help(batch).await.is_err() {
                return self.is_full.store(true, Ordering::Relaxed);
            }
            self.held.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Removes what is older than the window, and the oldest of all while the store is full. Never ends.
    pub(crate) async fn clean(self: Arc<Self>) {
        loop {
            sleep(LOOK).await;
            let old = self.since(self.window);
            while self.remove_below(old).await == PAGE {}
            if self.is_full.swap(false, Ordering::Relaxed) {
                self.remove_below(u64::MAX).await;
            }
            // Whoever waits has seen the room before all of it is gone.
            while self.shelf.is_short() && self.remove_below(u64::MAX).await > 0 {
                sleep(PAGES_APART).await;
            }
        }
    }

    /// The first number of messages delivered in the last `time`.
    fn since(&self, time: Duration) -> u64 {
        let now = self.shelf.clock.millis(Instant::now());
        let time = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        now.saturating_sub(time) << TIE_BITS
    }

    /// Removes the oldest page of what is below `number`; says how many there were.
    async fn remove_below(&self, number: u64) -> usize {
        let range = Table::History.numbers(self.shelf.hash, 0, number);
        let rows = self.shelf.read(range, PAGE).await.unwrap_or_default();
        let count = rows.len();
        if count > 0 {
            let bytes: u64 = rows.iter().map(|(key, value)| size(key, value)).sum();
            self.shelf
                .remove(rows.into_iter().map(|(key, _)| key))
                .await;
            let less = |held: u64| Some(held.saturating_sub(bytes));
            // It always has a next value.
            let _: Result<u64, u64> =
                self.held
                    .fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
        }
        count
    }

    /// Numbers of the messages delivered in the last `time`, oldest first, at most [`MAX_REPLAY`].
    pub(crate) async fn numbers(&self, time: Duration) -> Vec<u64> {
        let mut range = Table::History.numbers(self.shelf.hash, self.since(time), u64::MAX);
        let mut numbers = Vec::new();
        while numbers.len() < MAX_REPLAY {
            let rows = self.shelf.read(range.clone(), PAGE).await;
            let rows: Vec<(Bytes, Bytes)> = rows.unwrap_or_default();
            let Some((last, _)) = rows.last() else { break };
            range = range.after(last);
            let found = rows.iter().filter_map(|(key, _)| Table::History.parse(key));
            numbers.extend(found.map(|(_, number)| number));
        }
        numbers
    }

    /// One of them, if it is still there.
    pub(crate) async fn read(&self, number: u64) -> Result<Option<MessageRow>, StoreError> {
        let key = Table::History.key(self.shelf.hash, number);
        let Some(value) = self.shelf.get(key.clone()).await? else {
            return Ok(None);
        };
        open(&key, &value).map(Some)
    }
}

const fn size(key: &[u8], value: &[u8]) -> u64 {
    key.len() as u64 + value.len() as u64
}

/// Messages of one millisecond that are told apart.
const TIE_BITS: u32 = 20;
