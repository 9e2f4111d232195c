use std::sync::mpsc::RecvTimeoutError;

use serde_json::json;
use weida_testkit::TIMEOUT;

use super::*;

impl AuditLog {
    /// Like [`close`](Self::close), but also waits for a writer that exceeds `CLOSE_TIMEOUT`.
    pub(crate) fn close_and_wait(&self) {
        let Writer { lines, done } = self.writer.lock().take().unwrap();
        drop(lines);
        assert_ne!(done.recv_timeout(TIMEOUT), Err(RecvTimeoutError::Timeout));
    }
}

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
        audit.close_and_wait();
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
    audit.close_and_wait();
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

/// A listener's rejections are rate limited while other events are not, and a torn line does
/// not damage the next one.
#[test]
fn rejections_are_rate_limited() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit.jsonl");
    fs::write(&path, "{\"event\":\"sta").unwrap();
    let audit = AuditLog::open(&settings(&path, 1 << 20)).unwrap();
    for _ in 0..MAX_REJECTIONS + 40 {
        audit.record_rejection(Some(&"devices".into()), "absent", json!({}));
    }
    audit.record_rejection(None, "absent", json!({}));
    audit.record("reload", "uid 0", json!({}));
    audit.close_and_wait();
    assert_eq!(audit.written(), MAX_REJECTIONS + 2);
    let text = fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len() as u64, MAX_REJECTIONS + 3);
    assert!(is_chained(&lines[..2]), "the chain includes the torn line");
}

#[test]
fn rejections_do_not_rotate_other_events_out() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit.jsonl");
    let audit = AuditLog::open(&settings(&path, 1024)).unwrap();
    audit.record("reload", "uid 0", json!({}));
    for number in 0..MAX_REJECTIONS {
        audit.record_rejection(None, "absent", json!({ "number": number }));
    }
    audit.close_and_wait();
    assert_eq!(audit.tail(100).unwrap().0[0]["event"], "reload");
    let overflow = fs::read_to_string(folder.path().join("audit.jsonl.rejections")).unwrap();
    assert!(overflow.contains("\"number\":59"), "{overflow}");
}

#[test]
fn oversized_line_is_truncated() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit.jsonl");
    let audit = AuditLog::open(&settings(&path, 1 << 20)).unwrap();
    audit.record("test", "absent", json!({ "path": "x".repeat(100_000) }));
    audit.close_and_wait();
    let text = fs::read_to_string(&path).unwrap();
    assert!(
        text.len() < MAX_LINE_BYTES && text.contains("truncated"),
        "{text}"
    );
}
