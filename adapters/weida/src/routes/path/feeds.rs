//! The feeds of one writer. The work for a message does not depend on the readers that it does not
//! match: an index finds the others, and only a feed that was pushed to or woken is polled.

use std::collections::HashMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use weida_engine::adapter::RouteSpec;
use weida_engine::{Resent, Topic};

use super::Readers;
use super::feed::Feed;
use super::index::FilterTree;

/// One feed for each reader of a path. After changing one, call [`mark`](Self::mark).
#[derive(Default)]
pub(super) struct Feeds {
    feeds: Vec<Feed>,
    /// One for each feed.
    slots: Vec<Slot>,
    filters: FilterTree,
    due: Arc<Due>,
    /// The feeds that are being polled. It is kept for its allocation.
    polled: Vec<usize>,
    /// The number of slots with `is_busy`.
    busy: usize,
}

struct Slot {
    signal: Arc<Signal>,
    waker: Waker,
    /// Whether the feed had unfinished messages when it was last polled.
    is_busy: bool,
}

/// The feeds that have to be polled, each once, and the task that polls them.
#[derive(Default)]
struct Due {
    indices: Mutex<Vec<usize>>,
    task: AtomicWaker,
}

/// The waker of one feed.
struct Signal {
    index: usize,
    is_due: AtomicBool,
    due: Arc<Due>,
}

impl Signal {
    fn mark(&self) {
        if !self.is_due.swap(true, Ordering::AcqRel) {
            self.due.indices.lock().push(self.index);
        }
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.mark();
        self.due.task.wake();
    }
}

impl Feeds {
    /// Follows a reload, which has added, changed or removed readers.
    pub(super) fn update(&mut self, readers: &Readers, writer: &RouteSpec) {
        for feed in &mut self.feeds {
            feed.is_removed = true;
        }
        let engines = self.feeds.iter().map(|feed| feed.reader.route.engine_key());
        let positions: HashMap<_, usize> = engines.zip(0..).collect();
        for reader in readers {
            match positions.get(&reader.route.engine_key()) {
                Some(index) => self.feeds[*index].update(reader, writer),
                None => self.feeds.push(Feed::new(reader, writer)),
            }
        }
        self.rebuild();
        let removed = self.feeds.iter_mut().filter(|feed| feed.is_removed);
        removed.for_each(Feed::spool_remainder);
    }

    /// Forgets the removed readers that have finished, and indexes the others.
    fn rebuild(&mut self) {
        self.feeds
            .retain(|feed| !(feed.is_removed && feed.is_idle()));
        self.filters = FilterTree::default();
        // The wakers that readers still hold have the old indices.
        self.due = Arc::default();
        self.slots.clear();
        for (index, feed) in self.feeds.iter().enumerate() {
            for filter in &feed.reader.filters {
                self.filters.insert(filter, index);
            }
            let signal = Arc::new(Signal {
                index,
                is_due: AtomicBool::new(false),
                due: Arc::clone(&self.due),
            });
            self.slots.push(Slot {
                waker: Arc::clone(&signal).into(),
                signal,
                is_busy: !feed.is_idle(),
            });
        }
        self.busy = self.slots.iter().filter(|slot| slot.is_busy).count();
        self.mark_all();
    }

    /// Replaces `indices` with those of the feeds that get a message.
    pub(super) fn find(&self, topic: &Topic, resent: Option<Resent>, indices: &mut Vec<usize>) {
        self.filters.find(topic.as_str(), indices);
        indices.retain(|index| self.feeds[*index].wants(resent));
    }

    /// Includes a feed in the next [`poll`](Self::poll).
    pub(super) fn mark(&self, index: usize) {
        self.slots[index].signal.mark();
    }

    pub(super) fn mark_all(&self) {
        self.slots.iter().for_each(|slot| slot.signal.mark());
    }

    /// Returns whether no feed had unfinished messages at the last [`poll`](Self::poll).
    pub(super) const fn are_idle(&self) -> bool {
        self.busy == 0
    }

    /// Calls `poll_feed` for each feed that is due. Returns `Ready` if the caller must call again.
    pub(super) fn poll(
        &mut self,
        cx: &Context<'_>,
        mut poll_feed: impl FnMut(&mut Feed, &mut Context<'_>) -> Poll<()>,
    ) -> Poll<()> {
        self.due.task.register(cx.waker());
        std::mem::swap(&mut self.polled, &mut self.due.indices.lock());
        let mut progress = Poll::Pending;
        let mut has_finished = false;
        for index in self.polled.drain(..) {
            let feed = &mut self.feeds[index];
            let slot = &mut self.slots[index];
            slot.signal.is_due.store(false, Ordering::SeqCst);
            if poll_feed(feed, &mut Context::from_waker(&slot.waker)).is_ready() {
                slot.signal.mark();
                progress = Poll::Ready(());
            }
            match (
                std::mem::replace(&mut slot.is_busy, !feed.is_idle()),
                slot.is_busy,
            ) {
                (false, true) => self.busy += 1,
                (true, false) => self.busy -= 1,
                (false, false) | (true, true) => {}
            }
            has_finished |= feed.is_removed && !slot.is_busy;
        }
        if has_finished {
            self.rebuild();
            return Poll::Ready(());
        }
        progress
    }
}

impl Deref for Feeds {
    type Target = [Feed];

    fn deref(&self) -> &[Feed] {
        &self.feeds
    }
}

impl DerefMut for Feeds {
    fn deref_mut(&mut self) -> &mut [Feed] {
        &mut self.feeds
    }
}
