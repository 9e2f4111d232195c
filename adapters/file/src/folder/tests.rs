//! Tests of appending, repairing and deleting, in temporary folders.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use tempfile::TempDir;
use weida_engine::config::{HOUR, Size, Time};

use super::*;
use crate::config::Retention;

const LINE: &str = "{\"time\":1}\n";

struct Fixture {
    dir: TempDir,
    folder: Folder,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("archive")).unwrap();
        let folder = Folder::new(&dir.path().join("archive"), &dir.path().join("data"));
        Self { dir, folder }
    }

    fn restart(&mut self) {
        let dir = self.dir.path();
        self.folder = Folder::new(&dir.join("archive"), &dir.join("data"));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("archive").join(name)
    }

    fn write(&mut self, format: &Format, name: &str, records: &str) -> Result<(), WriteError> {
        let append = Append {
            name: name.to_owned(),
            records: records.into(),
        };
        self.folder.write(format, &[append], None).remove(0)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }
}

fn csv(header: &str) -> Format {
    let column = |name: &str| (name.to_owned(), String::new());
    Format::new(&Vec::from_iter(header.split(',').map(column)))
}

#[test]
fn record_that_a_crash_has_cut_is_removed() {
    for (format, record, lost_end) in [
        (Format::JsonLines, LINE, "}\n"),
        (csv("a,b"), "\"x\"\",\r\n\",y\r\n", "\n\",y\r\n"),
        (csv("a,b"), "\"x,\",y\r\n", ",y\r\n"),
    ] {
        let mut fixture = Fixture::new();
        fixture.write(&format, "a/log", record).unwrap();
        for cut in 0..=record.strip_suffix(lost_end).unwrap().len() {
            let whole = fixture.read("a/log");
            fs::write(fixture.path("a/log"), format!("{whole}{}", &record[..cut])).unwrap();
            fixture.restart();
            fixture.write(&format, "a/log", record).unwrap();
            assert_eq!(fixture.read("a/log"), whole + record);
        }
        for name in ["a", "a/log"] {
            assert_eq!(fixture.path(name).metadata().unwrap().mode() & 0o027, 0);
        }
    }
}

#[test]
fn json_record_whose_line_break_an_editor_has_dropped_stays() {
    for restarts in [false, true] {
        let mut fixture = Fixture::new();
        let lines = LINE.repeat(2);
        fixture.write(&Format::JsonLines, "log", &lines).unwrap();
        fs::write(fixture.path("log"), lines.trim_end()).unwrap();
        if restarts {
            fixture.restart();
        }
        fixture.write(&Format::JsonLines, "log", LINE).unwrap();
        assert_eq!(fixture.read("log"), LINE.repeat(3));
    }
}

#[test]
fn csv_file_whose_last_row_may_have_been_delivered_gets_a_successor() {
    let format = csv("a,b");
    for end in ["3,4", "3,4\r", "3,", "3,\"4\"", "\"3,4\r\n5,6\r\n"] {
        let mut fixture = Fixture::new();
        fixture.write(&format, "log", "1,2\r\n").unwrap();
        let edited = fixture.read("log") + end;
        fs::write(fixture.path("log"), &edited).unwrap();
        fixture.restart();
        fixture.write(&format, "log", "7,8\r\n").unwrap();
        assert_eq!(fixture.read("log"), edited);
        assert_eq!(fixture.read("log~2"), "a,b\r\n7,8\r\n");
    }
}

#[test]
fn other_columns_and_the_unfinished_files_of_others_get_a_successor() {
    let mut fixture = Fixture::new();
    fs::write(fixture.path("log.csv"), "a\r\nby hand").unwrap();
    for (column, record) in [("a", "1\r\n"), ("b", "2\r\n"), ("a", "3\r\n")] {
        fixture.write(&csv(column), "log.csv", record).unwrap();
    }
    assert_eq!(
        ["log.csv", "log~2.csv", "log~3.csv"].map(|name| fixture.read(name)),
        ["a\r\nby hand", "a\r\n1\r\n3\r\n", "b\r\n2\r\n"]
    );
}

#[test]
fn moved_file_is_created_again_but_a_missing_folder_is_an_outage() {
    let mut fixture = Fixture::new();
    fixture.write(&csv("a"), "log", "1\r\n").unwrap();
    fs::rename(fixture.path("log"), fixture.path("kept")).unwrap();
    fixture.write(&csv("a"), "log", "2\r\n").unwrap();
    let contents = ["kept", "log"].map(|name| fixture.read(name));
    assert_eq!(contents, ["a\r\n1\r\n", "a\r\n2\r\n"]);

    fs::remove_dir_all(fixture.path("")).unwrap();
    let result = fixture.write(&csv("a"), "a/log", "3\r\n");
    assert!(matches!(result, Err(WriteError::Outage(_))), "{result:?}");
    assert!(!fixture.path("").exists());
}

#[test]
fn links_and_taken_names_fail_only_their_own_records() {
    let mut fixture = Fixture::new();
    symlink(fixture.dir.path(), fixture.path("up")).unwrap();
    symlink(fixture.dir.path().join("x"), fixture.path("link")).unwrap();
    fixture.write(&Format::JsonLines, "a/b", LINE).unwrap();
    for name in ["up/x", "link", "a", "a/b/c", &"n".repeat(300)] {
        let result = fixture.write(&Format::JsonLines, name, LINE);
        assert!(matches!(result, Err(WriteError::Name(_))), "{result:?}");
    }
    assert!(!fixture.dir.path().join("x").exists());
}

#[test]
fn store_keeps_its_whole_limit_on_a_shared_disk() {
    let fixture = Fixture::new();
    let check = |max_bytes| {
        let store = StoreFolder {
            path: fixture.dir.path().join("data/store"),
            max_bytes,
            min_free_bytes: 0,
        };
        fixture.folder.check(1, Some(&store))
    };
    check(1).unwrap();
    assert!(matches!(check(u64::MAX), Err(Outage::ReservedForStore)));
    assert!(matches!(
        fixture.folder.check(u64::MAX, None),
        Err(Outage::Io(_))
    ));
}

#[test]
fn sweep_deletes_only_the_gateways_own_files_oldest_first() {
    let mut fixture = Fixture::new();
    let now = SystemTime::now();
    let kilobyte = LINE.repeat(100);
    let names = ["foreign", "replaced", "old/1", "2", "3", "4"];
    fs::write(fixture.path("foreign"), &kilobyte).unwrap();
    for name in names {
        fixture.write(&Format::JsonLines, name, &kilobyte).unwrap();
    }
    fs::write(fixture.path("replaced"), "{\"time\":2}\n".repeat(1000)).unwrap();
    for (hours, name) in (0..).zip(names.iter().rev()) {
        let file = File::open(fixture.path(name)).unwrap();
        file.set_modified(now - Duration::from_secs(3600 * hours))
            .unwrap();
    }
    fixture.restart();
    for (max_age, max_bytes, expected) in [
        (None, None, "foreign replaced old/1 2 3 4"),
        (Some(Time::new(2 * HOUR)), None, "foreign replaced 2 3 4"),
        (None, Some(Size::new(2500)), "foreign replaced 3 4"),
    ] {
        let limits = Retention { max_age, max_bytes };
        let now = now - Duration::from_secs(60);
        fixture.folder.sweep(limits, now).unwrap();
        let left = names.into_iter().filter(|name| fixture.path(name).exists());
        assert_eq!(Vec::from_iter(left).join(" "), expected);
    }
    assert!(!fixture.path("old").exists());
}

#[test]
fn files_on_a_disk_that_is_mounted_late_are_remembered_and_removed_ones_are_not() {
    let mut fixture = Fixture::new();
    let limits = |max_age| Retention {
        max_age,
        max_bytes: None,
    };
    let later = SystemTime::now() + Duration::from_secs(7200);
    for name in ["old", "today", "removed"] {
        fixture.write(&Format::JsonLines, name, LINE).unwrap();
    }
    fs::remove_file(fixture.path("removed")).unwrap();
    fixture.folder.sweep(limits(None), later).unwrap();
    let mut listed = 0;
    fixture.folder.ledger.read(|_| listed += 1).unwrap();
    assert_eq!(listed, 2);

    // The gateway starts on the empty mount point, and writes a name there that the disk has too.
    let [folder, disk, hidden] =
        ["archive", "disk", "hidden"].map(|name| fixture.dir.path().join(name));
    fs::rename(&folder, &disk).unwrap();
    fs::create_dir(&folder).unwrap();
    fixture.restart();
    let other = "{\"time\":2}\n";
    fixture.write(&Format::JsonLines, "today", other).unwrap();
    fixture.folder.sweep(limits(None), later).unwrap();

    fs::rename(&folder, hidden).unwrap();
    fs::rename(&disk, &folder).unwrap();
    let one_hour = limits(Some(Time::new(HOUR)));
    fixture.folder.sweep(one_hour, later).unwrap();
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
}
