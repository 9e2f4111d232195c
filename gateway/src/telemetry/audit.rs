//! The audit log: who changed what, who was refused, one JSON object a line. Each line names the SHA-256 of the one before it, so
//! that a line that was taken out or changed shows. [gateway 11]
//!
//! A thread of its own writes: a disk that hangs holds nobody up.
//!
//! # Limits
//! 1024 lines wait for the disk; what finds no place is counted, and the next line that is written says how many there were. A line has
//! at most 8 KiB. Of refusals 60 a minute are written, and the next one says how many were not: strangers must not push out what operators
//! did.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use tracing::warn;

use crate::config::{AuditSettings, AuditTo};

/// Lines that wait for the disk.
const WAITING: usize = 1024;
/// Longest line.
const MAX_LINE: usize = 8 << 10;
/// How long an end waits for the last lines.
const LAST_LINES: Duration = Duration::from_secs(1);
/// Refusals written within [`MINUTE`].
const REFUSALS: u64 = 60;
const MINUTE: Duration = Duration::from_secs(60);
/// `prev` of the very first line.
const NOTHING: &str = "";

/// What is written down.
#[derive(Debug, Default)]
pub struct Audit {
    writer: Mutex<Option<Writer>>,
    written: Arc<AtomicU64>,
    lost: Arc<AtomicU64>,
    refusals: Mutex<Refusals>,
    file: Option<PathBuf>,
}

/// Refusals of this minute.
#[derive(Debug, Default)]
struct Refusals {
    since: Option<Instant>,
    written: u64,
    left_out: u64,
}

#[derive(Debug)]
struct Writer {
    lines: SyncSender<Map<String, Value>>,
    /// Its sender goes when the thread has written everything.
    done: Receiver<()>,
}

impl Audit {
    /// Goes on where the file ends, or begins one.
    ///
    /// # Errors
    /// When the file cannot be read or written, or no thread can be had.
    pub fn open(settings: &AuditSettings) -> io::Result<Self> {
        let (lines, waiting) = sync_channel::<Map<String, Value>>(WAITING);
        let (ends, done) = sync_channel(1);
        let (written, lost) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let mut book = match &settings.to {
            AuditTo::File(path) => Book::open(path, settings)?,
            AuditTo::Stderr => Book::on_stderr(),
        };
        let (counted, missing) = (Arc::clone(&written), Arc::clone(&lost));
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || {
                let _ends: SyncSender<()> = ends;
                let mut told = 0;
                while let Ok(mut line) = waiting.recv() {
                    let now = missing.load(Ordering::Relaxed);
                    if now > told {
                        line.insert("lost_before".into(), (now - told).into());
                    }
                    if let Err(error) = book.write(line) {
                        missing.fetch_add(1, Ordering::Relaxed);
                        warn!(code = "AUD002", err = %error, "failed to write audit log entry");
                        continue;
                    }
                    told = now;
                    counted.fetch_add(1, Ordering::Relaxed);
                }
            })?;
        Ok(Self {
            writer: Mutex::new(Some(Writer { lines, done })),
            written,
            lost,
            refusals: Mutex::default(),
            file: match &settings.to {
                AuditTo::File(path) => Some(path.clone()),
                AuditTo::Stderr => None,
            },
        })
    }

    /// Writes one line: what happened, who did it, and what else there is to say.
    pub fn note(&self, event: &str, who: &str, more: Value) {
        let mut line = Map::new();
        let now = humantime::format_rfc3339_micros(SystemTime::now());
        line.insert("ts".into(), now.to_string().into());
        line.insert("event".into(), event.into());
        line.insert("who".into(), who.into());
        if let Value::Object(more) = more {
            line.extend(more);
        }
        let writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(writer) = &*writer
            && writer.lines.try_send(line).is_err()
        {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Writes that somebody was told no, while there are not too many of them.
    pub fn refusal(&self, event: &str, who: &str, mut more: Value) {
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if refusals.since.is_none_or(|since| now >= since + MINUTE) {
            (refusals.since, refusals.written) = (Some(now), 0);
        }
        if refusals.written == REFUSALS {
            refusals.left_out += 1;
            return;
        }
        refusals.written += 1;
        let left_out = std::mem::take(&mut refusals.left_out);
        drop(refusals);
        if let Some(more) = more.as_object_mut().filter(|_| left_out > 0) {
            more.insert("left_out_before".into(), left_out.into());
        }
        self.note(event, who, more);
    }

    /// Lines written since the start.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// The newest lines, oldest first, and whether each of them names the one before it; none when they go elsewhere.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn tail(&self, count: usize) -> io::Result<(Vec<Value>, bool)> {
        let Some(path) = &self.file else {
            return Ok((Vec::new(), true));
        };
        let text = end_of(path, (count.saturating_add(1) * MAX_LINE) as u64)?;
        let lines: Vec<&str> = text.lines().collect();
        let shown = &lines[lines.len().saturating_sub(count)..];
        let values = shown
            .iter()
            .filter_map(|line| serde_json::from_str(line).ok());
        Ok((values.collect(), is_chained(shown)))
    }

    /// Waits for what is under way, and writes no more.
    pub fn close(&self) {
        let writer = self
            .writer
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(Writer { lines, done }) = writer {
            drop(lines);
            // Its sender is dropped when the thread ends.
            let _: Result<(), _> = done.recv_timeout(LAST_LINES);
        }
    }
}

/// Whether each line names the digest of the one before it.
#[must_use]
pub fn is_chained(lines: &[&str]) -> bool {
    lines.windows(2).all(|two| {
        let next: Option<Value> = serde_json::from_str(two[1]).ok();
        next.is_some_and(|next| next["prev"] == digest(two[0]))
    })
}

fn digest(line: &str) -> String {
    Sha256::digest(line)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// At most so many bytes of the end of a file, from the first whole line on.
fn end_of(path: &Path, most: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let start = length.saturating_sub(most);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(most).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    Ok(match (start, text.find('\n')) {
        (0, _) | (_, None) => text,
        (_, Some(end)) => text[end + 1..].to_owned(),
    })
}

/// Where lines are written, each with the digest of the one before it.
#[derive(Debug)]
struct Book {
    to: To,
    prev: String,
}

#[derive(Debug)]
enum To {
    File(Files),
    /// Past the log: nobody may filter it there, and no line of it is left out.
    Stderr,
}

/// The file and those before it.
#[derive(Debug)]
struct Files {
    path: PathBuf,
    file: File,
    bytes: u64,
    rotate_bytes: u64,
    /// The length at which it is rotated next.
    rotate_at: u64,
    keep: usize,
}

impl Book {
    fn on_stderr() -> Self {
        Self {
            to: To::Stderr,
            prev: NOTHING.to_owned(),
        }
    }

    fn open(path: &Path, settings: &AuditSettings) -> io::Result<Self> {
        let text = match end_of(path, 2 * MAX_LINE as u64) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error),
        };
        let last = text.lines().last().map(digest);
        let torn = !text.is_empty() && !text.ends_with('\n');
        let mut file = append(path)?;
        if torn {
            // The process was killed in the middle of a line: the next one begins its own.
            file.write_all(b"\n")?;
        }
        Ok(Self {
            to: To::File(Files {
                path: path.to_owned(),
                bytes: file.metadata()?.len(),
                file,
                rotate_bytes: settings.rotate_bytes,
                rotate_at: settings.rotate_bytes,
                keep: settings.keep,
            }),
            prev: last.unwrap_or_else(|| NOTHING.to_owned()),
        })
    }

    fn write(&mut self, mut line: Map<String, Value>) -> io::Result<()> {
        line.insert("prev".into(), self.prev.as_str().into());
        if matches!(self.to, To::Stderr) {
            // Lines of the log stand beside it.
            line.insert("code".into(), "AUD001".into());
        }
        let mut text = Value::Object(line.clone()).to_string();
        if text.len() > MAX_LINE {
            let short = ["ts", "event", "who", "prev", "code"];
            line.retain(|key, _| short.contains(&key.as_str()));
            line.insert("truncated".into(), text.len().into());
            text = Value::Object(line).to_string();
        }
        let digest = digest(&text);
        text.push('\n');
        // In one piece: a line that is half there would break the chain for whoever reads it.
        match &mut self.to {
            To::File(files) => files.write(text.as_bytes())?,
            To::Stderr => io::stderr().lock().write_all(text.as_bytes())?,
        }
        self.prev = digest;
        Ok(())
    }
}

impl Files {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.bytes >= self.rotate_at
            && let Err(error) = self.rotate()
        {
            // Better a long file than none.
            warn!(code = "AUD002", err = %error, "failed to rotate the audit log, continuing in the same file");
            self.rotate_at = self.bytes.saturating_add(self.rotate_bytes);
        }
        if let Err(error) = self.file.write_all(line) {
            // Nothing can be done about a disk that does not even give back.
            let _: io::Result<()> = self.file.set_len(self.bytes);
            return Err(error);
        }
        self.bytes += line.len() as u64;
        Ok(())
    }

    /// `audit.jsonl` becomes `audit.jsonl.1`, and so on; the oldest one goes.
    fn rotate(&mut self) -> io::Result<()> {
        let numbered = |number: usize| {
            let mut path = self.path.clone().into_os_string();
            path.push(format!(".{number}"));
            PathBuf::from(path)
        };
        let known = |done: io::Result<()>| match done {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
        // Somebody may have moved it away, or it was renamed and no new one could be made: then the old ones stay as they are.
        if fs::exists(&self.path)? {
            for number in (1..self.keep).rev() {
                known(fs::rename(numbered(number), numbered(number + 1)))?;
            }
            known(match self.keep {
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
            to: AuditTo::File(path.to_owned()),
            rotate_bytes,
            keep: 2,
        }
    }

    /// The chain goes on over restarts and from one file to the next, and a line that is changed or missing breaks it.
    #[test]
    fn gateway_11_a_gap_in_the_audit_log_shows() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        for run in 0..2 {
            let audit = Audit::open(&settings(&path, 1 << 20)).unwrap();
            for number in 0..3 {
                audit.note("reload", "uid 0", json!({ "run": run, "number": number }));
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
    fn gateway_11_audit_files_are_rotated_and_the_oldest_goes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        let audit = Audit::open(&settings(&path, 1)).unwrap();
        for number in 0..5 {
            audit.note("test", "nobody", json!({ "number": number }));
        }
        audit.close();
        let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
        let all = ["audit.jsonl.2", "audit.jsonl.1", "audit.jsonl"]
            .map(read)
            .concat();
        let lines: Vec<&str> = all.lines().collect();
        assert!(lines.len() == 3 && is_chained(&lines), "{all}");
        assert!(!folder.path().join("audit.jsonl.3").exists());
        let (shown, whole) = audit.tail(10).unwrap();
        assert_eq!((shown[0]["number"].as_u64(), whole), (Some(4), true));
    }

    /// A file that was moved away is begun anew, and those before it stay; one that cannot be rotated goes on.
    #[test]
    fn gateway_11_the_audit_log_outlives_its_files() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let read = |name: &str| fs::read_to_string(at(name)).unwrap();
        let path = at("audit.jsonl");
        let mut book = Book::open(&path, &settings(&path, 1)).unwrap();
        let mut write = |number: u64| {
            let line = json!({ "number": number }).as_object().cloned().unwrap();
            book.write(line).unwrap();
        };
        write(0);
        write(1);
        let first = read("audit.jsonl.1");
        fs::rename(&path, at("moved")).unwrap();
        write(2);
        assert_eq!(read("audit.jsonl.1"), first);
        let all = ["audit.jsonl.1", "moved", "audit.jsonl"].map(read).concat();
        let lines: Vec<&str> = all.lines().collect();
        assert!(lines.len() == 3 && is_chained(&lines), "{all}");
        // Nothing can be renamed to a folder that has something in it.
        fs::create_dir_all(at("audit.jsonl.2/full")).unwrap();
        write(3);
        assert_eq!(read("audit.jsonl").lines().count(), 2);
        assert_eq!(read("audit.jsonl.1"), first);
    }

    /// Whoever is refused again and again does not push out what operators did, and a line that was cut off costs no other.
    #[test]
    fn gateway_10_refusals_of_a_minute_are_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        fs::write(&path, "{\"event\":\"sta").unwrap();
        let audit = Audit::open(&settings(&path, 1 << 20)).unwrap();
        for _ in 0..REFUSALS + 40 {
            audit.refusal("refused", "nobody", json!({}));
        }
        audit.note("reload", "uid 0", json!({}));
        audit.close();
        assert_eq!(audit.written(), REFUSALS + 1);
        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len() as u64, REFUSALS + 2);
        assert!(is_chained(&lines[..2]), "the chain includes the torn line");
    }

    /// What somebody put into a request fills no disk.
    #[test]
    fn gateway_10_an_audit_line_is_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        let audit = Audit::open(&settings(&path, 1 << 20)).unwrap();
        audit.note("test", "nobody", json!({ "path": "x".repeat(100_000) }));
        audit.close();
        let text = fs::read_to_string(&path).unwrap();
        assert!(
            text.len() < MAX_LINE && text.contains("truncated"),
            "{text}"
        );
    }
}
