//! Lets root change the store of a gateway that runs as another user.
//!
//! That user can replace any name in the data folder with a link at any moment. So each file is opened
//! once, relative to its open folder, and is examined and changed only through that descriptor.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, Mode, OFlags, open, openat};
use rustix::io::Errno;

use super::{Exit, terminal};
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
    /// Fails for root if a link of another user could redirect the command's writes.
    pub(super) fn new(config: &Config) -> Result<Self, Exit> {
        let data_dir = config.gateway.data_dir.clone();
        let store = config.store.path.clone();
        if rustix::process::geteuid().is_root()
            && let Some(link) = find_foreign_link(&data_dir, &store)
        {
            return Err(terminal::fail_with(format!(
                "{} is a user's symbolic link to a place that this user does not own, so nothing \
                 was changed; run this command as the gateway's user, or `chown -h root` the link \
                 if you trust it",
                link.display()
            )));
        }
        Ok(Self { data_dir, store })
    }

    fn give_back(&self) -> io::Result<()> {
        // The store may be a link or a mount point, with an owner of its own.
        if let Some((store, owner)) = open_unprivileged(&self.store) {
            give_contents(&store, &owner)?;
        }
        let Some((folder, owner)) = open_unprivileged(&self.data_dir) else {
            return Ok(());
        };
        for name in names(&folder)? {
            if is_created(&name) || self.store.starts_with(self.data_dir.join(&name)) {
                give(&folder, &name, &owner)?;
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

fn is_created(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    CREATED.iter().any(|start| name.starts_with(start))
}

/// Returns a user's link to a place that is not that user's, on the way to the files that commands
/// write or among them.
fn find_foreign_link(data_dir: &Path, store: &Path) -> Option<PathBuf> {
    let is_foreign_link = |path: &Path| {
        let metadata = path.symlink_metadata();
        metadata.is_ok_and(|link| {
            // A user may move the data to another disk, and gains nothing from root's writes there.
            let has_same_owner = || path.metadata().is_ok_and(|end| end.uid() == link.uid());
            link.is_symlink() && link.uid() != 0 && !has_same_owner()
        })
    };
    let entries = |folder: &Path| folder.read_dir().into_iter().flatten().flatten();
    let mut ancestors = store.ancestors().chain(data_dir.ancestors());
    if let Some(link) = ancestors.find(|path| is_foreign_link(path)) {
        return Some(link.to_owned());
    }
    let created = entries(data_dir).filter(|entry| is_created(&entry.file_name()));
    let mut pending = Vec::from_iter(created.chain(entries(store)));
    while let Some(entry) = pending.pop() {
        let path = entry.path();
        if is_foreign_link(&path) {
            return Some(path);
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            pending.extend(entries(&path));
        }
    }
    None
}

/// Opens a folder that exists and does not belong to root.
fn open_unprivileged(path: &Path) -> Option<(File, Metadata)> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let folder = File::from(open(path, flags, Mode::empty()).ok()?);
    let metadata = folder.metadata().ok()?;
    (metadata.uid() != 0).then_some((folder, metadata))
}

fn names(folder: &File) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(folder)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

fn give_contents(folder: &File, owner: &Metadata) -> io::Result<()> {
    for name in names(folder)? {
        give(folder, &name, owner)?;
    }
    Ok(())
}

/// Gives root's files at and below `name` the owner and group of `owner`. It follows no link.
fn give(folder: &File, name: &OsStr, owner: &Metadata) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match openat(folder, name, flags, Mode::empty()) {
        Ok(file) => File::from(file),
        // A symbolic link or a socket.
        Err(Errno::LOOP | Errno::NXIO) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        give_contents(&file, owner)?;
    } else if metadata.nlink() > 1 {
        // Its other name may be anywhere.
        return Ok(());
    }
    if metadata.uid() == 0 {
        fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{chown, lchown, symlink};

    use super::*;

    #[test]
    fn link_is_found_unless_it_is_roots_or_leads_to_its_owners_files() {
        for name in ["store", "store/a/segment", "gateway.id", "cluster-a/copy"] {
            let data = tempfile::tempdir().unwrap();
            let link = data.path().join(name);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            symlink("missing", &link).unwrap();
            let find = || find_foreign_link(data.path(), &data.path().join("store"));
            if rustix::process::geteuid().is_root() {
                assert_eq!(find(), None);
                lchown(&link, Some(54_321), None).unwrap();
            }
            assert_eq!(find(), Some(link.clone()));
            let end = link.with_file_name("missing");
            fs::create_dir(&end).unwrap();
            if rustix::process::geteuid().is_root() {
                assert_eq!(find(), Some(link));
                chown(&end, Some(54_321), None).unwrap();
            }
            assert_eq!(find(), None);
        }
    }

    #[test]
    fn files_of_root_are_given_back_but_not_through_a_link() {
        const USER: u32 = 54_321;
        let root = tempfile::tempdir().unwrap();
        let path = |name| root.path().join(name);
        fs::create_dir_all(path("data/store")).unwrap();
        fs::create_dir(path("etc")).unwrap();
        // Only root can give a file away, and the guard does nothing for other users.
        if chown(path("data"), Some(USER), Some(USER)).is_err() {
            return;
        }
        for file in ["data/store/segment", "etc/passwd", "etc/shadow"] {
            fs::write(path(file), "").unwrap();
        }
        symlink(path("etc"), path("data/store/soft")).unwrap();
        fs::hard_link(path("etc/shadow"), path("data/store/hard")).unwrap();
        drop(OwnerGuard {
            data_dir: path("data"),
            store: path("data/store"),
        });
        let owner = |name| path(name).metadata().unwrap().uid();
        assert_eq!(["data/store", "data/store/segment"].map(owner), [USER; 2]);
        assert_eq!(["etc", "etc/passwd", "etc/shadow"].map(owner), [0; 3]);
    }
}
