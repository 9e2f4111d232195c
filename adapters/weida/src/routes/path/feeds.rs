//! The feeds of one writer. The work for a message does not depend on the readers that it does not
//! match: an index finds the others, and only a feed that was pushed to or woken is polled.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use weida_engine::adapter::RouteSpec;
use weida_engine::{Resent, Topic};

use super::feed::Feed;
use super::readers::Readers;

/// One feed for each reader that may match a topic of the writer, or has matched one. After changing
/// a feed, call [`mark`](Self::mark).
#[derive(Default)]
pub(super) struct Feeds {
    feeds: Vec<Feed>,
    /// One for each feed.
    slots: Vec<Slot>,
    readers: Arc<Readers>,
    /// The index of each feed that is not removed, by the position of its reader.
    by_reader: BTreeMap<usize, usize>,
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
    pub(super) fn update(&mut self, readers: Arc<Readers>, writer: &RouteSpec) {
        self.readers = readers;
        for feed in &mut self.feeds {
            feed.may_match = false;
            match self.readers.position_of(&feed.reader) {
                Some(position) => feed.update(&self.readers[position], writer),
                None => feed.is_removed = true,
            }
        }
        self.rebuild();
        for position in self.readers.of_writer(writer) {
            let index = self.feed_of(position, writer);
            self.feeds[index].may_match = true;
        }
        let removed = self.feeds.iter_mut().filter(|feed| feed.is_removed);
        removed.for_each(Feed::spool_remainder);
    }

    /// Forgets the removed readers that have finished, and indexes the others.
    fn rebuild(&mut self) {
        // The wakers that readers still hold have the old indices.
        self.due = Arc::default();
        self.slots.clear();
        self.by_reader.clear();
        self.busy = 0;
        for feed in std::mem::take(&mut self.feeds) {
            if !(feed.is_removed && feed.is_idle()) {
                self.push(feed);
            }
        }
    }

    /// Adds a feed that is due, and returns its index.
    fn push(&mut self, feed: Feed) -> usize {
        let index = self.feeds.len();
        let signal = Arc::new(Signal {
            index,
            is_due: AtomicBool::new(false),
            due: Arc::clone(&self.due),
        });
        signal.mark();
        let is_busy = !feed.is_idle();
        if is_busy {
            self.busy += 1;
        }
        self.slots.push(Slot {
            waker: Arc::clone(&signal).into(),
            signal,
            is_busy,
        });
        if let Some(position) = self.readers.position_of(&feed.reader) {
            self.by_reader.insert(position, index);
        }
        self.feeds.push(feed);
        index
    }

    /// Returns the index of the feed for the reader at `position`, and adds one if there is none.
    fn feed_of(&mut self, position: usize, writer: &RouteSpec) -> usize {
        match self.by_reader.get(&position) {
            Some(index) => *index,
            None => self.push(Feed::new(&self.readers[position], writer)),
        }
    }

    /// Replaces `indices` with those of the feeds that get a message.
    pub(super) fn find(
        &mut self,
        topic: &Topic,
        resent: Option<Resent>,
        writer: &RouteSpec,
        indices: &mut Vec<usize>,
    ) {
        self.readers.find(topic.as_str(), indices);
        // A message from before an edit of the writer can match a reader that has no feed yet.
        for index in indices.iter_mut() {
            *index = self.feed_of(*index, writer);
        }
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
