//! Where lines go: to stderr, and while the gateway runs through a thread of their own. Whoever reads the log may stop reading, and no
//! message waits for that. [gateway 14]
//!
//! # Limits
//! [`MAX_WAITING_BYTES`] wait, and as many are being written. A line that finds no room is left out and counted.

use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const MAX_WAITING_BYTES: usize = 1 << 20;
/// How long the end of the process waits for the last lines.
const LAST_LINES: Duration = Duration::from_millis(500);

static LINES: Mutex<Lines> = Mutex::new(Lines {
    has_thread: false,
    is_writing: false,
    waiting: Vec::new(),
    left_out: 0,
});
static CHANGED: Condvar = Condvar::new();

struct Lines {
    has_thread: bool,
    is_writing: bool,
    waiting: Vec<u8>,
    left_out: u64,
}

/// Takes one whole line with each write.
pub(super) struct Sink;

impl Write for Sink {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut lines = lock();
        if !lines.has_thread {
            io::stderr().write_all(line)?;
        } else if lines.waiting.len() + line.len() > MAX_WAITING_BYTES {
            lines.left_out += 1;
        } else {
            lines.waiting.extend_from_slice(line);
            CHANGED.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Nobody who logs waits for stderr. Dropped, it gives the last lines their time.
#[must_use]
pub(crate) struct Background(());

impl Background {
    /// Without a thread, lines are written as before.
    pub(crate) fn start() -> Self {
        let mut lines = lock();
        let thread = std::thread::Builder::new().name("log".to_owned());
        // Never joined: it may hang in a write for as long as the process lives.
        lines.has_thread = lines.has_thread || thread.spawn(write_on).is_ok();
        Self(())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let is_behind = |it: &mut Lines| it.is_writing || !it.waiting.is_empty();
        drop(CHANGED.wait_timeout_while(lock(), LAST_LINES, is_behind));
    }
}

/// Lines that found no room since the start.
pub(super) fn left_out() -> u64 {
    lock().left_out
}

fn write_on() {
    loop {
        let lines = CHANGED.wait_while(lock(), |it| it.waiting.is_empty());
        let mut lines = lines.unwrap_or_else(PoisonError::into_inner);
        let batch = std::mem::take(&mut lines.waiting);
        lines.is_writing = true;
        drop(lines);
        // Nobody is left to tell when stderr is gone.
        let _: io::Result<()> = io::stderr().write_all(&batch);
        lock().is_writing = false;
        CHANGED.notify_all();
    }
}

fn lock() -> MutexGuard<'static, Lines> {
    LINES.lock().unwrap_or_else(PoisonError::into_inner)
}
