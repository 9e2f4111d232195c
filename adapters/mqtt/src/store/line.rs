//! The order of promises, and up to where they are kept.
//!
//! ```text
//!         kept        last
//!  ... x x | . x . . . |        x kept, . not yet
//! ```
//!
//! A promise is kept when its change is on the disk, or when nothing of it is needed any more.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

/// Positions given and kept, and who waits for them.
///
/// # Limits
///
/// One position for each gathered change that somebody waits for, and one waker for each who waits.
#[derive(Debug, Default)]
pub(super) struct Line {
    last: u64,
    /// Those that are not kept yet.
    open: BTreeSet<u64>,
    /// By position and waiter.
    waiting: BTreeMap<(u64, u64), Waker>,
}

impl Line {
    /// The next position.
    pub(super) fn next(&mut self) -> u64 {
        self.last += 1;
        self.open.insert(self.last);
        self.last
    }

    /// Everything up to here is kept.
    fn kept(&self) -> u64 {
        self.open.first().map_or(self.last, |open| open - 1)
    }

    /// The change at this position is on the disk, or not needed any more.
    pub(super) fn keep(&mut self, position: u64, woken: &mut Woken) {
        if !self.open.remove(&position) {
            return;
        }
        let kept = self.kept();
        while let Some(first) = self.waiting.first_entry()
            && first.key().0 <= kept
        {
            woken.0.push(first.remove());
        }
    }

    pub(super) fn is_kept(&self, position: u64) -> bool {
        position <= self.kept()
    }

    /// Whether everything up to `position` is kept. If not, `waiter` is woken when it is, or was to be woken earlier anyway:
    /// `at` says where.
    pub(super) fn poll(
        &mut self,
        position: u64,
        waiter: u64,
        at: &mut u64,
        cx: &Context<'_>,
    ) -> Poll<()> {
        let kept = self.kept();
        if position <= kept {
            return Poll::Ready(());
        }
        if *at <= kept || position < *at {
            self.waiting.remove(&(*at, waiter));
            *at = position;
        }
        let waker = self.waiting.entry((*at, waiter));
        waker
            .and_modify(|waker| waker.clone_from(cx.waker()))
            .or_insert_with(|| cx.waker().clone());
        Poll::Pending
    }

    /// The waiter is gone.
    pub(super) fn forget(&mut self, at: u64, waiter: u64) {
        self.waiting.remove(&(at, waiter));
    }

    #[cfg(test)]
    pub(super) fn size(&self) -> usize {
        self.open.len() + self.waiting.len()
    }
}

/// Whoever waited for what is kept now; wake them without the lock.
#[derive(Debug, Default)]
#[must_use = "the wakers must be invoked"]
pub(super) struct Woken(Vec<Waker>);

impl Woken {
    pub(super) fn wake(self) {
        self.0.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    fn is_kept(line: &mut Line, position: u64) -> bool {
        let cx = Context::from_waker(Waker::noop());
        line.poll(position, 0, &mut 0, &cx).is_ready()
    }

    fn keep(line: &mut Line, position: u64) {
        let mut woken = Woken::default();
        line.keep(position, &mut woken);
        woken.wake();
    }

    #[test]
    fn a_position_is_kept_with_all_before_it() {
        let mut line = Line::default();
        let (a, b, c) = (line.next(), line.next(), line.next());
        assert!(!is_kept(&mut line, a));
        keep(&mut line, b);
        assert!(!is_kept(&mut line, b), "an earlier position is outstanding");
        keep(&mut line, a);
        assert!(is_kept(&mut line, b) && !is_kept(&mut line, c));
        keep(&mut line, a);
        keep(&mut line, c);
        assert!(is_kept(&mut line, c));
    }

    #[derive(Default)]
    struct Count(AtomicU32);

    impl std::task::Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Each waits at one place, is woken there once, and leaves nothing when it goes.
    #[test]
    fn those_who_wait_are_woken_once_and_forgotten() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let cx = Context::from_waker(&waker);
        let mut line = Line::default();
        let (a, b, c) = (line.next(), line.next(), line.next());
        let mut at = 0;
        for position in [c, b, b, c] {
            assert!(line.poll(position, 7, &mut at, &cx).is_pending());
        }
        assert_eq!((at, line.waiting.len()), (b, 1));
        keep(&mut line, a);
        assert_eq!(count.0.load(Ordering::Relaxed), 0);
        keep(&mut line, b);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert!(line.poll(b, 7, &mut at, &cx).is_ready());
        assert!(line.poll(c, 7, &mut at, &cx).is_pending());
        line.forget(at, 7);
        assert_eq!(line.size(), 1, "only the outstanding position remains");
    }
}
