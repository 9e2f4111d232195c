//! Edits a text file in place, so that it keeps its owner, its access list and its mounts.
//!
//! A container may see the file but not its folder. So the lock is on the file, and the old content
//! is saved in the file, as comments, until the new content is complete:
//!
//! ```text
//! 1. old BEGIN padding copy        the content ends at BEGIN
//! 2. old BEGIN padding copy END    the content is the copy
//! 3. new ..... padding copy END    the same
//! 4. new                           after a truncation
//! ```
//!
//! Each step is synced before the next one.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use super::{folder_of, link_target, successor};

const BEGIN: &[u8] = b"\n# weida-gateway: unfinished edit; a copy of the old content follows\n";
/// It is followed by the length of the copy and a line break.
const END: &str = "\n# weida-gateway: end of the copy, bytes: ";

/// A reader waits for a writer for this many intervals.
const LOCK_ATTEMPTS: u32 = 500;
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

/// A file that is locked against readers and other writers until this is dropped. Lines that start
/// with `#` must be comments in its format.
#[derive(Debug)]
pub struct LockedFile {
    target: Target,
    content: Vec<u8>,
}

#[derive(Debug)]
enum Target {
    Existing(File),
    /// The lock is on the folder until the file exists.
    New {
        path: PathBuf,
        folder: File,
    },
}

impl LockedFile {
    /// Waits for the lock, and reads the file. It need not exist. An interrupted edit is undone.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read and written, or if its folder does not exist.
    pub fn open(path: &Path) -> io::Result<Self> {
        let path = link_target(path);
        loop {
            match File::options().read(true).write(true).open(&path) {
                Ok(file) => {
                    lock(&file);
                    // An editor may have replaced the file meanwhile.
                    if fs::metadata(&path)?.ino() == file.metadata()?.ino() {
                        return Self::read(file);
                    }
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    let folder = File::open(folder_of(&path))?;
                    lock(&folder);
                    if !path.exists() {
                        return Ok(Self {
                            target: Target::New { path, folder },
                            content: Vec::new(),
                        });
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn read(mut file: File) -> io::Result<Self> {
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                "not a regular file",
            ));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let length = bytes.len();
        let content = committed(bytes);
        if content.len() != length {
            overwrite(&file, &content)?;
        }
        Ok(Self {
            target: Target::Existing(file),
            content,
        })
    }

    /// Returns the content, which is empty if there is no file.
    #[must_use]
    pub fn content(&self) -> &[u8] {
        &self.content
    }

    /// Replaces the content. A new file gets `new_mode`, and root gives it to the folder's owner.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. Readers then get the old content, as after a crash.
    pub fn save(self, content: &[u8], new_mode: u32) -> io::Result<()> {
        match self.target {
            Target::New { path, folder } => {
                successor(&path, content, new_mode)?.persist(&path)?;
                folder.sync_all()
            }
            Target::Existing(file) => {
                let mut length = self.content.len() as u64;
                for part in backup(&self.content, content.len()) {
                    let written = file.write_all_at(&part, length);
                    if let Err(error) = written.and_then(|()| file.sync_all()) {
                        // If this fails too, readers skip the partial copy.
                        let _: io::Result<()> = file.set_len(self.content.len() as u64);
                        return Err(error);
                    }
                    length += part.len() as u64;
                }
                overwrite(&file, content)
            }
        }
    }
}

fn lock(file: &File) {
    // Some file systems have no locks.
    let _: io::Result<()> = file.lock();
}

/// Waits until no [`LockedFile`] is open for `file`, and keeps it so until `file` is closed.
///
/// # Errors
///
/// Fails with [`ErrorKind::TimedOut`] after five seconds.
pub fn lock_for_reading(file: &File) -> io::Result<()> {
    for _ in 0..LOCK_ATTEMPTS {
        match file.try_lock_shared() {
            #[expect(clippy::disallowed_methods, reason = "reading the file blocks too")]
            Err(TryLockError::WouldBlock) => sleep(LOCK_INTERVAL),
            // Some file systems have no locks.
            Ok(()) | Err(TryLockError::Error(_)) => return Ok(()),
        }
    }
    let problem = "another process has locked the file; try again when it has finished";
    Err(io::Error::new(ErrorKind::TimedOut, problem))
}

fn overwrite(file: &File, content: &[u8]) -> io::Result<()> {
    file.write_all_at(content, 0)?;
    file.sync_all()?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}

/// Returns what steps 1 and 2 append to `old`. The copy starts behind the new content.
fn backup(old: &[u8], new_length: usize) -> [Vec<u8>; 2] {
    let mut first = BEGIN.to_vec();
    first.resize(BEGIN.len() + new_length.saturating_sub(old.len()), b'\n');
    let start = first.len();
    for line in old.split_inclusive(|byte| *byte == b'\n') {
        first.push(b'#');
        first.extend(line);
    }
    let end = format!("{END}{}\n", first.len() - start);
    [first, end.into_bytes()]
}

/// Returns the content of a file with these `bytes`. If an edit was interrupted, that is the content
/// before the edit.
#[must_use]
pub fn committed(mut bytes: Vec<u8>) -> Vec<u8> {
    if let Some(copy) = complete_copy(&bytes) {
        let lines = copy.split_inclusive(|byte| *byte == b'\n');
        return lines.flat_map(|line| &line[1..]).copied().collect();
    }
    if let Some(length) = bytes.windows(BEGIN.len()).position(|part| part == BEGIN) {
        bytes.truncate(length);
    }
    bytes
}

fn complete_copy(bytes: &[u8]) -> Option<&[u8]> {
    let bytes = bytes.strip_suffix(b"\n")?;
    let last_line = bytes.iter().rposition(|byte| *byte == b'\n')?;
    let (before, end) = bytes.split_at(last_line);
    let length = str::from_utf8(end).ok()?.strip_prefix(END)?.parse().ok()?;
    before.get(before.len().checked_sub(length)?..)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    fn save(path: &Path, content: &[u8], new_mode: u32) {
        let file = LockedFile::open(path).unwrap();
        file.save(content, new_mode).unwrap();
    }

    #[test]
    fn edited_file_keeps_its_inode_owner_mode_and_link() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        let link = folder.path().join("link");
        symlink("file", &link).unwrap();
        let access = || {
            let file = fs::metadata(&file).unwrap();
            (file.mode() & 0o777, file.ino(), file.uid(), file.gid())
        };
        save(&link, b"the first text", 0o640);
        assert_eq!(access().0, 0o640);
        // Only root can do this. Any other user checks the rest.
        let _: io::Result<()> = chown(&file, Some(1), Some(2));
        let before = access();
        save(&link, b"second", 0o600);
        assert_eq!(access(), before);
        assert_eq!(fs::read(&file).unwrap(), b"second");
        assert!(link.is_symlink());
    }

    #[test]
    fn edit_that_stops_after_any_byte_leaves_the_old_content() {
        let long = "carl:3\n".repeat(20);
        for old in ["", "ann:1\n\n# note\nbob:2", "ann:1\nbob:2\n"].map(str::as_bytes) {
            for new in ["", "bob:2\n", &long].map(str::as_bytes) {
                let mut bytes = [old, &backup(old, new.len()).concat()].concat();
                // Before that, the file has only gained a part of a comment.
                for length in old.len() + BEGIN.len()..=bytes.len() {
                    assert_eq!(committed(bytes[..length].to_vec()), old);
                }
                for (index, byte) in new.iter().enumerate() {
                    bytes[index] = *byte;
                    assert_eq!(committed(bytes.clone()), old);
                }
            }
        }
    }

    #[test]
    fn writer_undoes_an_interrupted_edit_and_keeps_readers_out() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let old = b"ann:1\n";
        fs::write(
            &file,
            [b"bob:1\n".to_vec(), backup(old, 6).concat()].concat(),
        )
        .unwrap();
        let locked = LockedFile::open(file.path()).unwrap();
        assert_eq!(locked.content(), old);
        assert_eq!(fs::read(&file).unwrap(), old);
        let path = file.path().to_owned();
        let reader = std::thread::spawn(move || super::super::read_small(&path, 99).unwrap());
        #[expect(clippy::disallowed_methods, reason = "the reader has to meet the lock")]
        sleep(LOCK_INTERVAL * 5);
        locked.save(b"carl:3\n", 0o600).unwrap();
        assert_eq!(reader.join().unwrap(), b"carl:3\n");
    }
}
