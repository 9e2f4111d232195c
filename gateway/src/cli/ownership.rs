//! Lets root change the store of a gateway that runs as another user.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use super::terminal;
use crate::config::Config;

/// The starts of the names that commands create in the data folder, besides the store.
const CREATED: [&str; 3] = ["lock", "gateway.id", "cluster-"];

/// A guard that gives the files that root has created to the gateway's user when it is dropped,
/// whether or not the command has succeeded.
#[must_use]
pub(super) struct OwnerGuard {
    data_dir: PathBuf,
    store: PathBuf,
}

impl OwnerGuard {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            data_dir: config.gateway.data_dir.clone(),
            store: config.store.path.clone(),
        }
    }

    fn give_back(&self) -> io::Result<()> {
        // The store may be a link or a mount point, with an owner of its own.
        if let Some(owner) = unprivileged(&self.store) {
            give(&self.store.canonicalize()?, &owner)?;
        }
        let Some(owner) = unprivileged(&self.data_dir) else {
            return Ok(());
        };
        for entry in self.data_dir.read_dir()? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_created = CREATED.iter().any(|start| name.starts_with(start));
            if is_created || self.store.starts_with(entry.path()) {
                give(&entry.path(), &owner)?;
            }
        }
        Ok(())
    }
}

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        if rustix::process::geteuid().is_root()
            && let Err(error) = self.give_back()
        {
            terminal::note(format!(
                "warning: root still owns files in {}: {error}; give them to the gateway's user \
                 with `chown -R`",
                self.data_dir.display()
            ));
        }
    }
}

/// Returns the metadata of a folder that exists and does not belong to root.
fn unprivileged(folder: &Path) -> Option<Metadata> {
    folder.metadata().ok().filter(|folder| folder.uid() != 0)
}

/// Gives root's files at and below `path` the owner and group of `owner`. It follows no link.
fn give(path: &Path, owner: &Metadata) -> io::Result<()> {
    let file = path.symlink_metadata()?;
    if file.is_dir() {
        for entry in path.read_dir()? {
            give(&entry?.path(), owner)?;
        }
    }
    if file.uid() == 0 {
        lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}
