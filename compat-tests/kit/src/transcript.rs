//! A timestamped log of a test's events, printed when the test fails.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A shared log of one test. Clones write to the same log.
///
/// It keeps the last [`Transcript::MAX_ENTRIES`] entries, each truncated to
/// [`Transcript::MAX_FRAME_BYTES`].
#[derive(Clone)]
pub struct Transcript {
    inner: Arc<Inner>,
}

struct Inner {
    name: String,
    started: Instant,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    retained: VecDeque<Entry>,
    evicted: u64,
}

/// One line of a transcript.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Time since the transcript was created.
    pub elapsed: Duration,
    /// The source of the entry, such as `client`, or `err` for stderr.
    pub side: String,
    /// The recorded text.
    pub frame: String,
}

impl Transcript {
    /// Maximum number of entries.
    pub const MAX_ENTRIES: usize = 20_000;
    /// Maximum size of an entry's text.
    pub const MAX_FRAME_BYTES: usize = 4096;

    /// Creates an empty transcript with `name` as its heading.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        let inner = Inner {
            name: name.into(),
            started: Instant::now(),
            entries: Mutex::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Records `frame`, a line of text, under the source label `side`.
    pub fn note(&self, side: &str, frame: impl Into<String>) {
        let mut frame: String = frame.into();
        if frame.len() > Self::MAX_FRAME_BYTES {
            let mut end = Self::MAX_FRAME_BYTES;
            while !frame.is_char_boundary(end) {
                end -= 1;
            }
            frame.truncate(end);
            frame.push('…');
        }
        let mut entries = self.lock();
        if entries.retained.len() >= Self::MAX_ENTRIES {
            entries.retained.pop_front();
            entries.evicted += 1;
        }
        // Read the clock under the lock, so that timestamps are monotonic.
        let elapsed = self.inner.started.elapsed();
        entries.retained.push_back(Entry {
            elapsed,
            side: side.to_owned(),
            frame,
        });
    }

    /// Returns all retained entries.
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        self.lock().retained.iter().cloned().collect()
    }

    /// Returns the text of all entries with the source label `side`, in order.
    #[must_use]
    pub fn frames(&self, side: &str) -> Vec<String> {
        self.lock()
            .retained
            .iter()
            .filter(|entry| entry.side == side)
            .map(|entry| entry.frame.clone())
            .collect()
    }

    /// Returns the first entry that matches `predicate`.
    #[must_use]
    pub fn find(&self, predicate: impl Fn(&Entry) -> bool) -> Option<Entry> {
        self.lock()
            .retained
            .iter()
            .find(|entry| predicate(entry))
            .cloned()
    }

    #[expect(
        clippy::print_stderr,
        reason = "prints the transcript of a failing test"
    )]
    pub(crate) fn print_if_panicking(&self) {
        if std::thread::panicking() {
            eprintln!("{self}");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.inner
            .entries
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.lock();
        writeln!(f, "--- transcript of {} ---", self.inner.name)?;
        if entries.evicted > 0 {
            writeln!(f, "({} earlier entries are gone)", entries.evicted)?;
        }
        for Entry {
            elapsed,
            side,
            frame,
        } in &entries.retained
        {
            writeln!(
                f,
                "{:>10.3} ms  {side:<12} {frame}",
                elapsed.as_secs_f64() * 1000.0
            )?;
        }
        write!(f, "--- end of {} ---", self.inner.name)
    }
}

impl fmt::Debug for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transcript")
            .field("name", &self.inner.name)
            .field("entries", &self.lock().retained.len())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn display_shows_time_side_and_text() {
        let transcript = Transcript::new("a test");
        transcript.note("client", "CONNECT");
        tokio::time::advance(Duration::from_millis(1500)).await;
        transcript.note("server", "20 02 ff");
        assert_eq!(
            transcript.to_string(),
            "--- transcript of a test ---\n     0.000 ms  client       CONNECT\n  \
             1500.000 ms  server       \
             20 02 ff\n--- end of a test ---"
        );
        assert_eq!(transcript.frames("server"), ["20 02 ff"]);
    }

    #[test]
    fn entries_and_their_size_are_bounded() {
        let transcript = Transcript::new("bounded");
        for number in 0..Transcript::MAX_ENTRIES + 3 {
            transcript.note("a", number.to_string());
        }
        assert_eq!(transcript.entries().len(), Transcript::MAX_ENTRIES);
        assert_eq!(transcript.entries()[0].frame, "3");
        assert!(
            transcript
                .to_string()
                .contains("(3 earlier entries are gone)")
        );
        transcript.note("b", "é".repeat(Transcript::MAX_FRAME_BYTES));
        assert!(transcript.frames("b")[0].len() <= Transcript::MAX_FRAME_BYTES + '…'.len_utf8());
    }
}
