//! The two forms of a backup: a folder, or an archive on stdout or stdin. Both have the fingerprint
//! of the gateway's key, and neither has the key.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, stdin, stdout};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use tempfile::TempDir;
use weida_store::is_needed_to_open;

use super::ownership::Owner;
use super::{Exit, terminal};
use crate::config::Config;
use crate::process::identity;
use crate::storage::log::tools::{Progress, Snapshot};
use crate::storage::log::{archive, create_private_dir};

const FINGERPRINT_FILE: &str = "fingerprint";

/// Returns whether an argument names stdin or stdout instead of a folder.
pub(super) fn is_stream(argument: &Path) -> bool {
    argument.as_os_str() == "-"
}

/// Returns the fingerprint of the gateway's key, if that can be read.
fn own_fingerprint(config: &Config) -> Option<String> {
    let key = identity::load(&config.settings.identity).ok()?;
    Some(key.fingerprint().ok()?.to_string())
}

/// Creates a temporary folder. The default is not `/tmp`, which may be read-only or in memory.
pub(super) fn temporary_folder(config: &Config) -> Result<TempDir, Exit> {
    let parent = std::env::var_os("TMPDIR");
    let parent = parent.map_or_else(|| config.gateway.data_dir.clone(), PathBuf::from);
    create_private_dir(&parent)
        .and_then(|()| TempDir::with_prefix_in("temporary-backup-", &parent))
        .map_err(|error| {
            let parent = parent.display();
            terminal::fail_with(format!("cannot create a folder in {parent}: {error}"))
        })
}

/// Completes a backup whose `rows` have been copied to `folder`.
pub(super) fn finish_folder(config: &Config, folder: &Path, rows: u64) -> Exit {
    let file = folder.join(FINGERPRINT_FILE);
    match std::fs::write(&file, own_fingerprint(config).unwrap_or_default()) {
        Ok(()) => terminal::out(format!("copied {rows} records to {}", folder.display())),
        Err(error) => terminal::fail_with(format!("cannot write {}: {error}", file.display())),
    }
}

/// Writes an archive to stdout. Unlike with other output, a closed pipe is an error.
pub(super) fn write_stream(config: &Config, snapshot: &Snapshot, progress: Progress<'_>) -> Exit {
    if stdout().is_terminal() {
        return terminal::usage(
            "a terminal would damage the backup; redirect the output, and use `exec` without `-t`",
        );
    }
    let fingerprint = own_fingerprint(config).unwrap_or_default();
    match archive::pack(
        snapshot,
        &fingerprint,
        BufWriter::new(stdout().lock()),
        progress,
    ) {
        Ok(rows) => {
            terminal::note(format!("copied {rows} records"));
            Exit::Success
        }
        Err(error) => terminal::fail_with(format!("cannot write the backup: {error}")),
    }
}

/// A backup that has not been read yet.
pub(super) enum BackupSource {
    Stdin,
    Folder(PathBuf),
    /// A folder with the files that root has opened, because the gateway's user may be unable to.
    Opened(PathBuf, Vec<(OsString, File)>),
}

impl BackupSource {
    /// Opens the backup that `argument` names, and then gives up root's rights for those of the
    /// gateway's user.
    pub(super) fn open_and_become_owner(config: &Config, argument: &Path) -> Result<Self, Exit> {
        let owner = Owner::of(config);
        let source = if is_stream(argument) {
            Self::Stdin
        } else if owner.is_some() {
            let files = open_files(argument).map_err(|error| cannot_read(argument, &error))?;
            Self::Opened(argument.to_owned(), files)
        } else {
            Self::Folder(argument.to_owned())
        };
        owner.map_or(Ok(()), Owner::assume)?;
        Ok(source)
    }

    /// Takes a folder as it is, or writes the backup to a temporary one.
    pub(super) fn receive(self, config: &Config) -> Result<Backup, Exit> {
        match self {
            Self::Stdin => Backup::unpack_stdin(config),
            Self::Folder(folder) => Ok(Backup::in_folder(folder)),
            Self::Opened(name, files) => {
                let temporary = temporary_folder(config)?;
                for (file_name, mut file) in files {
                    let copy = File::create_new(temporary.path().join(file_name));
                    let copied = copy.and_then(|mut copy| io::copy(&mut file, &mut copy));
                    copied.map_err(|error| cannot_read(&name, &error))?;
                }
                let copy = Backup::in_folder(temporary.path().to_owned());
                Ok(Backup {
                    name,
                    _temporary: Some(temporary),
                    ..copy
                })
            }
        }
    }
}

/// Opens the files of the backup in `folder`. A link could lead to what only root may read.
fn open_files(folder: &Path) -> io::Result<Vec<(OsString, File)>> {
    let mut options = File::options();
    options.read(true);
    options.custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed());
    let mut files = Vec::new();
    for entry in folder.read_dir()? {
        let name = entry?.file_name();
        if name == FINGERPRINT_FILE || is_needed_to_open(&name.to_string_lossy()) {
            let file = options.open(folder.join(&name))?;
            files.push((name, file));
        }
    }
    Ok(files)
}

fn cannot_read(folder: &Path, error: &io::Error) -> Exit {
    let folder = folder.display();
    terminal::fail_with(format!(
        "cannot copy the backup at {folder}: {error}; nothing was changed"
    ))
}

/// A backup to restore.
pub(super) struct Backup {
    pub(super) folder: PathBuf,
    /// The folder that errors name. It differs from `folder` if that is a copy.
    pub(super) name: PathBuf,
    /// Empty if it is unknown.
    fingerprint: String,
    _temporary: Option<TempDir>,
}

impl Backup {
    fn in_folder(folder: PathBuf) -> Self {
        let fingerprint = weida_engine::config::files::read_text(&folder.join(FINGERPRINT_FILE));
        Self {
            name: folder.clone(),
            folder,
            fingerprint: fingerprint.unwrap_or_default(),
            _temporary: None,
        }
    }

    fn unpack_stdin(config: &Config) -> Result<Self, Exit> {
        if stdin().is_terminal() {
            return Err(terminal::usage(
                "stdin is a terminal; redirect it from the backup, and use `exec -i` without `-t`",
            ));
        }
        let temporary = temporary_folder(config)?;
        let folder = temporary.path().join("store");
        let fingerprint = archive::unpack(stdin().lock(), &folder).map_err(|error| {
            terminal::fail_with(format!(
                "cannot unpack the backup on stdin: {error}; nothing was changed"
            ))
        })?;
        Ok(Self {
            name: folder.clone(),
            folder,
            fingerprint,
            _temporary: Some(temporary),
        })
    }

    /// Warns if this gateway lacks the key of the one that wrote the backup.
    pub(super) fn check_key(&self, config: &Config) {
        let problem = match own_fingerprint(config) {
            None => "is missing or unreadable",
            Some(own) if self.fingerprint.is_empty() || own == self.fingerprint => return,
            Some(_) => "differs from the one that the backup was made with",
        };
        terminal::note(format!(
            "warning: the gateway's key in {} {problem}. With another key, weida peers do not \
             recognize this gateway, and its sessions and consumers at brokers may stay behind. \
             Put the original key and `gateway.id` back before you start it",
            config.settings.identity.key_file.display()
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weida_store::{Directory, Import, Options};

    use super::*;

    #[test]
    fn copy_of_an_interrupted_backup_does_not_open() {
        let backup = tempfile::tempdir().unwrap();
        let directory = Arc::new(Directory::new(backup.path()));
        let mut import = Import::begin(directory, Options::default(), || Ok(())).unwrap();
        import.put([(&b"key"[..], &b"value"[..])]).unwrap();
        drop(import);

        let copy = tempfile::tempdir().unwrap();
        for (name, mut file) in open_files(backup.path()).unwrap() {
            let mut target = File::create_new(copy.path().join(name)).unwrap();
            io::copy(&mut file, &mut target).unwrap();
        }
        assert!(Snapshot::open(copy.path()).is_err());
    }
}
