//! The audit log of changes and rejected requests, with one JSON object per line.
//!
//! Each line contains the SHA-256 of the previous one, so that a removed or modified line is
//! detectable. A dedicated thread writes the lines, so a hung disk blocks no caller.
//!
//! # Limits
//! Up to 1024 lines are queued. Further ones are dropped, and the next written line records how
//! many. A line is at most 8 KiB. At most 60 rejections are written per minute, so that
//! unauthenticated clients cannot displace operator actions. The next written rejection records how
//! many were omitted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use tracing::warn;

use crate::config::{AuditDestination, AuditSettings};

/// Maximum number of queued lines.
const QUEUE_LINES: usize = 1024;
/// Maximum length of a line, in bytes.
const MAX_LINE_BYTES: usize = 8 << 10;
/// How long closing waits for the queued lines.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of rejections written per [`MINUTE`].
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
    rejections: Mutex<RejectionWindow>,
    file: Option<PathBuf>,
}

/// The rejections of the current minute.
#[derive(Debug, Default)]
struct RejectionWindow {
    since: Option<Instant>,
    written: u64,
    omitted: u64,
}

#[derive(Debug)]
struct Writer {
    lines: SyncSender<Map<String, Value>>,
    /// Disconnects when the thread has written everything.
    done: Receiver<()>,
}

impl AuditLog {
    /// Opens or creates the log, and starts its writer thread.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, or the thread cannot be spawned.
    pub fn open(settings: &AuditSettings) -> io::Result<Self> {
        let (lines, queue) = sync_channel::<Map<String, Value>>(QUEUE_LINES);
        let (done_tx, done) = sync_channel(1);
        let (written, lost) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let mut chain = match &settings.to {
            AuditDestination::File(path) => ChainWriter::open(path, settings)?,
            AuditDestination::Stderr => ChainWriter::stderr(),
        };
        let (written_count, lost_count) = (Arc::clone(&written), Arc::clone(&lost));
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || {
                let _done_tx: SyncSender<()> = done_tx;
                let mut reported = 0;
                while let Ok(mut line) = queue.recv() {
                    let lost_total = lost_count.load(Ordering::Relaxed);
                    if lost_total > reported {
                        line.insert("lost_before".into(), (lost_total - reported).into());
                    }
                    if let Err(error) = chain.write(line) {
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
            file: match &settings.to {
                AuditDestination::File(path) => Some(path.clone()),
                AuditDestination::Stderr => None,
            },
        })
    }

    /// Records an event, the principal that caused it, and the fields of `details`.
    pub fn record(&self, event: &str, principal: &str, details: Value) {
        let mut line = Map::new();
        let now = humantime::format_rfc3339_micros(SystemTime::now());
        line.insert("ts".into(), now.to_string().into());
        line.insert("event".into(), event.into());
        line.insert("who".into(), principal.into());
        if let Value::Object(details) = details {
            line.extend(details);
        }
        let writer = self.writer.lock();
        if let Some(writer) = &*writer
            && writer.lines.try_send(line).is_err()
        {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records a rejected request, subject to the rate limit.
    pub fn record_rejection(&self, event: &str, principal: &str, mut details: Value) {
        let mut rejections = self.rejections.lock();
        let now = Instant::now();
        if rejections.since.is_none_or(|since| now >= since + MINUTE) {
            (rejections.since, rejections.written) = (Some(now), 0);
        }
        if rejections.written == MAX_REJECTIONS {
            rejections.omitted += 1;
            return;
        }
        rejections.written += 1;
        let omitted = std::mem::take(&mut rejections.omitted);
        drop(rejections);
        if let Some(details) = details.as_object_mut().filter(|_| omitted > 0) {
            details.insert("left_out_before".into(), omitted.into());
        }
        self.record(event, principal, details);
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
    format!("{:x}", Sha256::digest(line))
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
mod tests {
    use serde_json::json;

    use super::*;

    fn settings(path: &Path, rotate_bytes: u64) -> AuditSettings {
        AuditSettings {
            to: AuditDestination::File(path.to_owned()),
            rotate_bytes,
            keep: 2,
        }
    }

    /// The chain continues across restarts, and a modified or missing line breaks it.
    #[test]
    fn modified_or_missing_line_breaks_the_chain() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        for run in 0..2 {
            let audit = AuditLog::open(&settings(&path, 1 << 20)).unwrap();
            for number in 0..3 {
                audit.record("reload", "uid 0", json!({ "run": run, "number": number }));
            }
            audit.close();
            assert_eq!(audit.written(), 3);
        }
        let text = fs::read_to_string(&path).unwrap();
        let mut lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 6);
        assert!(is_chained(&lines));
        let changed = lines[2].replace("uid 0", "uid 1");
        let mut forged = lines.clone();
        forged[2] = &changed;
        assert!(!is_chained(&forged));
        lines.remove(3);
        assert!(!is_chained(&lines));
    }

    #[test]
    fn rotation_deletes_the_oldest_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        let audit = AuditLog::open(&settings(&path, 1)).unwrap();
        for number in 0..5 {
            audit.record("test", "absent", json!({ "number": number }));
        }
        audit.close();
        let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
        let all = ["audit.jsonl.2", "audit.jsonl.1", "audit.jsonl"]
            .map(read)
            .concat();
        let lines: Vec<&str> = all.lines().collect();
        assert!(lines.len() == 3 && is_chained(&lines), "{all}");
        assert!(!folder.path().join("audit.jsonl.3").exists());
        let (last, is_intact) = audit.tail(10).unwrap();
        assert_eq!((last[0]["number"].as_u64(), is_intact), (Some(4), true));
    }

    /// A file that was moved away is recreated without rotating the older ones. If rotation fails,
    /// writing continues.
    #[test]
    fn log_survives_a_moved_file_and_a_failed_rotation() {
        let folder = tempfile::tempdir().unwrap();
        let path_of = |name: &str| folder.path().join(name);
        let read = |name: &str| fs::read_to_string(path_of(name)).unwrap();
        let path = path_of("audit.jsonl");
        let mut chain = ChainWriter::open(&path, &settings(&path, 1)).unwrap();
        let mut write = |number: u64| {
            let line = json!({ "number": number }).as_object().cloned().unwrap();
            chain.write(line).unwrap();
        };
        write(0);
        write(1);
        let first = read("audit.jsonl.1");
        fs::rename(&path, path_of("moved")).unwrap();
        write(2);
        assert_eq!(read("audit.jsonl.1"), first);
        let all = ["audit.jsonl.1", "moved", "audit.jsonl"].map(read).concat();
        let lines: Vec<&str> = all.lines().collect();
        assert!(lines.len() == 3 && is_chained(&lines), "{all}");
        // Renaming onto a non-empty directory fails.
        fs::create_dir_all(path_of("audit.jsonl.2/full")).unwrap();
        write(3);
        assert_eq!(read("audit.jsonl").lines().count(), 2);
        assert_eq!(read("audit.jsonl.1"), first);
    }

    /// Rejections are rate limited while other events are not, and a torn line does not damage the
    /// next one.
    #[test]
    fn rejections_are_rate_limited() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        fs::write(&path, "{\"event\":\"sta").unwrap();
        let audit = AuditLog::open(&settings(&path, 1 << 20)).unwrap();
        for _ in 0..MAX_REJECTIONS + 40 {
            audit.record_rejection("refused", "absent", json!({}));
        }
        audit.record("reload", "uid 0", json!({}));
        audit.close();
        assert_eq!(audit.written(), MAX_REJECTIONS + 1);
        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len() as u64, MAX_REJECTIONS + 2);
        assert!(is_chained(&lines[..2]), "the chain includes the torn line");
    }

    #[test]
    fn oversized_line_is_truncated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        let audit = AuditLog::open(&settings(&path, 1 << 20)).unwrap();
        audit.record("test", "absent", json!({ "path": "x".repeat(100_000) }));
        audit.close();
        let text = fs::read_to_string(&path).unwrap();
        assert!(
            text.len() < MAX_LINE_BYTES && text.contains("truncated"),
            "{text}"
        );
    }
}
