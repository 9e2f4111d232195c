//! Writes log lines to stderr, on a background thread while the gateway runs, so that a blocked log
//! reader cannot delay messages.
//!
//! # Limits
//! Up to [`MAX_QUEUED_BYTES`] are queued, in addition to the batch being written. Further lines are
//! dropped and counted.

use std::io::{self, Write};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::journal::with_priority;

const MAX_QUEUED_BYTES: usize = 1 << 20;
/// How long process exit waits for the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static QUEUE: Mutex<LineQueue> = Mutex::new(LineQueue {
    has_thread: false,
    is_writing: false,
    bytes: Vec::new(),
    dropped: 0,
});
static CHANGED: Condvar = Condvar::new();

struct LineQueue {
    has_thread: bool,
    is_writing: bool,
    bytes: Vec<u8>,
    dropped: u64,
}

/// Creates a [`LogWriter`] for each event.
pub(super) struct LogWriters;

impl MakeWriter<'_> for LogWriters {
    type Writer = LogWriter;

    fn make_writer(&self) -> LogWriter {
        LogWriter(Level::INFO)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> LogWriter {
        LogWriter(*metadata.level())
    }
}

/// The writer for the events of one level. Each `write` call must be one complete line.
pub(super) struct LogWriter(Level);

impl Write for LogWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = &*with_priority(self.0, event);
        let mut queue = QUEUE.lock();
        if !queue.has_thread {
            io::stderr().write_all(line)?;
        } else if queue.bytes.len() + line.len() > MAX_QUEUED_BYTES {
            queue.dropped += 1;
        } else {
            queue.bytes.extend_from_slice(line);
            CHANGED.notify_all();
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A guard that moves log output to a background thread. Dropping it waits briefly for the queued
/// lines.
#[must_use]
pub(crate) struct BackgroundWriter(());

impl BackgroundWriter {
    /// Starts the thread. If that fails, lines are still written synchronously.
    pub(crate) fn start() -> Self {
        let mut queue = QUEUE.lock();
        let thread = std::thread::Builder::new().name("log".to_owned());
        // The thread is never joined, because it may block in a write forever.
        queue.has_thread = queue.has_thread || thread.spawn(write_loop).is_ok();
        Self(())
    }
}

impl Drop for BackgroundWriter {
    fn drop(&mut self) {
        let has_unwritten_lines =
            |queue: &mut LineQueue| queue.is_writing || !queue.bytes.is_empty();
        CHANGED.wait_while_for(&mut QUEUE.lock(), has_unwritten_lines, FLUSH_TIMEOUT);
    }
}

/// Returns the number of lines dropped since startup because the queue was full.
pub(super) fn dropped() -> u64 {
    QUEUE.lock().dropped
}

fn write_loop() {
    loop {
        let mut queue = QUEUE.lock();
        CHANGED.wait_while(&mut queue, |queue| queue.bytes.is_empty());
        let batch = std::mem::take(&mut queue.bytes);
        queue.is_writing = true;
        drop(queue);
        // A failure of stderr cannot be reported.
        let _: io::Result<()> = io::stderr().write_all(&batch);
        QUEUE.lock().is_writing = false;
        CHANGED.notify_all();
    }
}
