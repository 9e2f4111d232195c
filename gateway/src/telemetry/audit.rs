//! The audit log of changes and rejected requests, with one JSON object per line.
//!
//! Each line contains the SHA-256 of the previous one, so that a removed or modified line is
//! detectable. A dedicated thread writes the lines, so a hung disk blocks no caller.
//!
//! # Limits
//! Up to 1024 lines are queued. Further ones are dropped, and the next written line records how
//! many. A line is at most 8 KiB.
//!
//! Anyone who reaches a listener can cause rejections, so they must not displace other records:
//!
//! - Each listener, and the admin API, writes at most 60 per minute. The next written rejection
//!   records how many were omitted.
//! - They take at most half of the queue.
//! - Once the file has half of its rotation size, they go to an overflow file with its own chain
//!   and rotation, so they never rotate an operator's action out of the log.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use tracing::warn;

use crate::config::{AuditDestination, AuditSettings};
use crate::storage::log::is_full_or_read_only;

/// Maximum number of queued lines.
const QUEUE_LINES: usize = 1024;
/// Maximum length of a line, in bytes.
const MAX_LINE_BYTES: usize = 8 << 10;
/// How long closing waits for the queued lines.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of rejections written per listener and [`MINUTE`].
const MAX_REJECTIONS: u64 = 60;
const MINUTE: Duration = Duration::from_secs(60);
/// The `prev` field of the first line.
const FIRST_PREV: &str = "";

/// A handle to the audit log.
#[derive(Debug, Default)]
pub struct AuditLog {
    writer: Mutex<Option<Writer>>,
    written: Arc<AtomicU64>,
    lost: Arc<AtomicU64>,
    /// By listener. `None` is the admin API.
    rejections: Mutex<HashMap<Option<Arc<str>>, RejectionWindow>>,
    /// The number of lines in the queue.
    queued: Arc<AtomicUsize>,
    file: Option<PathBuf>,
    /// Why the log could not be opened, or the last line could not be written.
    failure: Arc<Mutex<Option<String>>>,
}

/// The rejections of the current minute.
#[derive(Debug, Default)]
struct RejectionWindow {
    since: Option<Instant>,
    written: u64,
    omitted: u64,
}

#[derive(Debug)]
struct Line {
    fields: Map<String, Value>,
    is_rejection: bool,
}

#[derive(Debug)]
struct Writer {
    lines: SyncSender<Line>,
    /// Disconnects when the thread has written everything.
    done: Receiver<()>,
}

/// Returns the message of the alarm for `error`. A full or read-only disk has the store's alarms.
fn describe_failure(error: &io::Error) -> Option<String> {
    (!is_full_or_read_only(error)).then(|| format!("cannot write the audit log: {error}"))
}

impl AuditLog {
    /// Opens or creates the log, and starts its writer thread.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, unless the disk is full or read-only, or if the thread
    /// cannot be spawned.
    pub fn open(settings: &AuditSettings) -> io::Result<Self> {
        match ChainWriter::open_main(settings) {
            Err(error) if !is_full_or_read_only(&error) => {
                let message = format!("cannot open the file of `telemetry.audit`: {error}");
                Err(io::Error::new(error.kind(), message))
            }
            main => Self::start(settings, main),
        }
    }

    /// Like [`open`](Self::open), but fails only if the thread cannot be spawned.
    pub(crate) fn open_or_retry(settings: &AuditSettings) -> io::Result<Self> {
        Self::start(settings, ChainWriter::open_main(settings))
    }

    /// Returns the error that keeps lines from being written, until a line is written.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    fn start(settings: &AuditSettings, main: io::Result<ChainWriter>) -> io::Result<Self> {
        let (lines, queue) = sync_channel::<Line>(QUEUE_LINES);
        let (done_tx, done) = sync_channel(1);
        let written = Arc::<AtomicU64>::default();
        let lost = Arc::<AtomicU64>::default();
        let failure = Arc::new(Mutex::new(main.as_ref().err().and_then(describe_failure)));
        let last_failure = Arc::clone(&failure);
        // Without a writer, each line tries to open one.
        let mut main = main.ok();
        let written_count = Arc::clone(&written);
        let lost_count = Arc::clone(&lost);
        let queued = Arc::<AtomicUsize>::default();
        let queued_count = Arc::clone(&queued);
        let writer_settings = settings.clone();
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || {
                let _done_tx: SyncSender<()> = done_tx;
                let mut reported = 0;
                let mut overflow = None;
                while let Ok(Line {
                    fields: mut line,
                    is_rejection,
                }) = queue.recv()
                {
                    queued_count.fetch_sub(1, Ordering::Relaxed);
                    let lost_total = lost_count.load(Ordering::Relaxed);
                    if lost_total > reported {
                        line.insert("lost_before".into(), (lost_total - reported).into());
                    }
                    let chain = main.take();
                    let chain = chain.map_or_else(|| ChainWriter::open_main(&writer_settings), Ok);
                    let chain = chain.map(|chain| main.insert(chain));
                    let result = chain.and_then(|chain| match chain.overflow_path() {
                        Some(path) if is_rejection => overflow
                            .take()
                            .map_or_else(|| ChainWriter::open(&path, &writer_settings), Ok)
                            .and_then(|chain| overflow.insert(chain).write(line)),
                        _ => chain.write(line),
                    });
                    *last_failure.lock() = result.as_ref().err().and_then(describe_failure);
                    if let Err(error) = result {
                        lost_count.fetch_add(1, Ordering::Relaxed);
                        warn!(code = "AUD002", err = %error, "failed to write audit log entry");
                        continue;
                    }
                    reported = lost_total;
                    written_count.fetch_add(1, Ordering::Relaxed);
                }
            })?;
        Ok(Self {
            writer: Mutex::new(Some(Writer { lines, done })),
            written,
            lost,
            rejections: Mutex::default(),
            queued,
            failure,
            file: match &settings.to {
                AuditDestination::File(path) => Some(path.clone()),
                AuditDestination::Stderr => None,
            },
        })
    }

    /// Records an event, the principal that caused it, and the fields of `details`.
    pub fn record(&self, event: &str, principal: &str, details: Value) {
        self.enqueue(event, principal, details, false);
    }

    fn enqueue(&self, event: &str, principal: &str, details: Value, is_rejection: bool) {
        let mut line = Map::new();
        let now = humantime::format_rfc3339_micros(SystemTime::now());
        line.insert("ts".into(), now.to_string().into());
        line.insert("event".into(), event.into());
        line.insert("who".into(), principal.into());
        if let Value::Object(details) = details {
            line.extend(details);
        }
        let writer = self.writer.lock();
        let Some(writer) = &*writer else { return };
        let is_crowded = self.queued.fetch_add(1, Ordering::Relaxed) >= QUEUE_LINES / 2;
        let line = Line {
            fields: line,
            is_rejection,
        };
        if (is_rejection && is_crowded) || writer.lines.try_send(line).is_err() {
            self.queued.fetch_sub(1, Ordering::Relaxed);
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records a request that `listener`, or else the admin API, has rejected. The rate limit
    /// applies.
    pub fn record_rejection(
        &self,
        listener: Option<&Arc<str>>,
        principal: &str,
        mut details: Value,
    ) {
        let mut windows = self.rejections.lock();
        let rejections = windows.entry(listener.cloned()).or_default();
        let now = Instant::now();
        if rejections.since.is_none_or(|since| now >= since + MINUTE) {
            rejections.since = Some(now);
            rejections.written = 0;
        }
        if rejections.written == MAX_REJECTIONS {
            rejections.omitted += 1;
            return;
        }
        rejections.written += 1;
        let omitted = std::mem::take(&mut rejections.omitted);
        drop(windows);
        if omitted > 0
            && let Some(details) = details.as_object_mut()
        {
            details.insert("left_out_before".into(), omitted.into());
        }
        let event = listener.map_or("admin-refused", |_| "refused");
        self.enqueue(event, principal, details, true);
    }

    /// Returns the number of lines written since startup.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Returns the last `count` lines, oldest first, and whether their hash chain is intact.
    /// Returns no lines if the log goes to stderr.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn tail(&self, count: usize) -> io::Result<(Vec<Value>, bool)> {
        let Some(path) = &self.file else {
            return Ok((Vec::new(), true));
        };
        let text = read_tail(path, (count.saturating_add(1) * MAX_LINE_BYTES) as u64)?;
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(count)..];
        let values = last
            .iter()
            .filter_map(|line| serde_json::from_str(line).ok());
        Ok((values.collect(), is_chained(last)))
    }

    /// Waits briefly for the queued lines, and stops the writer.
    pub fn close(&self) {
        let writer = self.writer.lock().take();
        if let Some(Writer { lines, done }) = writer {
            drop(lines);
            // The sender of `done` is dropped when the writer thread ends.
            let _: Result<(), _> = done.recv_timeout(CLOSE_TIMEOUT);
        }
    }
}

/// Returns whether each line contains the digest of the previous one.
#[must_use]
pub fn is_chained(lines: &[&str]) -> bool {
    lines.windows(2).all(|pair| {
        let next: Option<Value> = serde_json::from_str(pair[1]).ok();
        next.is_some_and(|next| next["prev"] == digest(pair[0]))
    })
}

fn digest(line: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(line))
}

/// Reads up to `max_bytes` from the end of a file, starting at the first complete line.
fn read_tail(path: &Path, max_bytes: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let start = length.saturating_sub(max_bytes);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(max_bytes).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    Ok(match (start, text.find('\n')) {
        (0, _) | (_, None) => text,
        (_, Some(end)) => text[end + 1..].to_owned(),
    })
}

/// Writes lines, and adds the digest of the previous line to each.
#[derive(Debug)]
struct ChainWriter {
    output: Output,
    prev: String,
}

#[derive(Debug)]
enum Output {
    File(RotatingFile),
    /// Written directly to stderr, bypassing the log filter and rate limit.
    Stderr,
}

/// A log file with size-based rotation.
#[derive(Debug)]
struct RotatingFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    rotate_bytes: u64,
    /// The file size that triggers the next rotation.
    rotate_at: u64,
    keep: usize,
}

impl ChainWriter {
    fn stderr() -> Self {
        Self {
            output: Output::Stderr,
            prev: FIRST_PREV.to_owned(),
        }
    }

    fn open_main(settings: &AuditSettings) -> io::Result<Self> {
        match &settings.to {
            AuditDestination::File(path) => Self::open(path, settings),
            AuditDestination::Stderr => Ok(Self::stderr()),
        }
    }

    fn open(path: &Path, settings: &AuditSettings) -> io::Result<Self> {
        let text = match read_tail(path, 2 * MAX_LINE_BYTES as u64) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error),
        };
        let last = text.lines().last().map(digest);
        let torn = !text.is_empty() && !text.ends_with('\n');
        let mut file = append(path)?;
        if torn {
            // The process was killed in the middle of a line, so terminate it.
            file.write_all(b"\n")?;
        }
        Ok(Self {
            output: Output::File(RotatingFile {
                path: path.to_owned(),
                bytes: file.metadata()?.len(),
                file,
                rotate_bytes: settings.rotate_bytes,
                rotate_at: settings.rotate_bytes,
                keep: settings.keep,
            }),
            prev: last.unwrap_or_else(|| FIRST_PREV.to_owned()),
        })
    }

    /// Returns the file for rejections, if this one has no room left for them.
    fn overflow_path(&self) -> Option<PathBuf> {
        match &self.output {
            Output::File(file) if file.bytes >= file.rotate_bytes / 2 => {
                Some(file.path.with_added_extension("rejections"))
            }
            Output::File(_) | Output::Stderr => None,
        }
    }

    fn write(&mut self, mut line: Map<String, Value>) -> io::Result<()> {
        line.insert("prev".into(), self.prev.as_str().into());
        if matches!(self.output, Output::Stderr) {
            // Distinguishes audit lines from other log lines.
            line.insert("code".into(), "AUD001".into());
        }
        let mut text = Value::Object(line.clone()).to_string();
        if text.len() > MAX_LINE_BYTES {
            let short = ["ts", "event", "who", "prev", "code"];
            line.retain(|key, _| short.contains(&key.as_str()));
            line.insert("truncated".into(), text.len().into());
            text = Value::Object(line).to_string();
        }
        let digest = digest(&text);
        text.push('\n');
        // Use a single write, because a partial line would break the chain.
        match &mut self.output {
            Output::File(file) => file.write(text.as_bytes())?,
            Output::Stderr => io::stderr().lock().write_all(text.as_bytes())?,
        }
        self.prev = digest;
        Ok(())
    }
}

impl RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.bytes >= self.rotate_at
            && let Err(error) = self.rotate()
        {
            // Keep writing to an oversized file instead of losing entries.
            warn!(
                code = "AUD002", err = %error,
                "failed to rotate the audit log, continuing in the same file"
            );
            self.rotate_at = self.bytes.saturating_add(self.rotate_bytes);
        }
        if let Err(error) = self.file.write_all(line) {
            // Remove the partial line, if possible.
            let _: io::Result<()> = self.file.set_len(self.bytes);
            return Err(error);
        }
        self.bytes += line.len() as u64;
        Ok(())
    }

    /// Renames `audit.jsonl` to `audit.jsonl.1` and so on, and deletes the oldest file.
    fn rotate(&mut self) -> io::Result<()> {
        let numbered = |number: usize| {
            let mut path = self.path.clone().into_os_string();
            path.push(format!(".{number}"));
            PathBuf::from(path)
        };
        let ignore_missing = |result: io::Result<()>| match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
        // The file may have been moved away, or an earlier rotation may have failed to create it.
        // Leave the older files alone in that case.
        if fs::exists(&self.path)? {
            for number in (1..self.keep).rev() {
                ignore_missing(fs::rename(numbered(number), numbered(number + 1)))?;
            }
            ignore_missing(match self.keep {
                0 => fs::remove_file(&self.path),
                _ => fs::rename(&self.path, numbered(1)),
            })?;
        }
        self.file = append(&self.path)?;
        self.bytes = self.file.metadata()?.len();
        self.rotate_at = self.rotate_bytes;
        Ok(())
    }
}

fn append(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).append(true);
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

#[cfg(test)]
mod tests;
