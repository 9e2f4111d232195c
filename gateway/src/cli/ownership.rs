//! Lets root change the store of a gateway that runs as another user.
//!
//! That user can replace any name in the data folder with a link at any moment. So root becomes
//! that user before it writes there, and the kernel then allows only what the gateway may do
//! itself.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::{Gid, Uid, User, geteuid, setgid, setuid};

use super::{Exit, terminal};
use crate::config::Config;

/// The user of a gateway's files, where root runs a command for another user's gateway.
#[derive(Debug)]
pub(super) struct Owner {
    uid: Uid,
    /// The group of the files, for a user without an account.
    gid: Gid,
}

impl Owner {
    /// Returns `None` unless this process is root's, and the gateway's files are not.
    pub(super) fn of(config: &Config) -> Option<Self> {
        if !geteuid().is_root() {
            return None;
        }
        let file = of_user(&config.gateway.data_dir).or_else(|| of_user(&config.store.path))?;
        Some(Self {
            uid: Uid::from_raw(file.uid()),
            gid: Gid::from_raw(file.gid()),
        })
    }

    /// Makes the process this user's for the rest of its life.
    pub(super) fn assume(self) -> Result<(), Exit> {
        self.set_ids().map_err(|error| {
            terminal::fail_with(format!(
                "cannot become user {}, who owns the gateway's data: {error}; run this command as \
                 that user",
                self.uid
            ))
        })
    }

    fn set_ids(&self) -> io::Result<()> {
        let account = User::from_uid(self.uid).ok().flatten();
        let gid = account.as_ref().map_or(self.gid, |account| account.gid);
        // macOS keeps the groups of a user in its directory service.
        #[cfg(not(target_vendor = "apple"))]
        match account {
            Some(account) => nix::unistd::initgroups(&std::ffi::CString::new(account.name)?, gid)?,
            None => nix::unistd::setgroups(&[])?,
        }
        setgid(gid)?;
        Ok(setuid(self.uid)?)
    }
}

/// Makes a process of root that of the gateway's user, if that is another one.
pub(super) fn become_owner(config: &Config) -> Result<(), Exit> {
    Owner::of(config).map_or(Ok(()), Owner::assume)
}

/// Returns the file of another user than root that decides where `folder` is: the folder, the one
/// that it will be created in, or a link on the way.
fn of_user(folder: &Path) -> Option<Metadata> {
    let folder = std::path::absolute(folder).ok()?;
    let mut existing = folder
        .ancestors()
        .filter(|path| path.symlink_metadata().is_ok());
    let nearest = existing.next()?;
    let own = [nearest.symlink_metadata(), nearest.metadata()];
    let above = existing.flat_map(Path::symlink_metadata);
    let links = above.filter(Metadata::is_symlink);
    let mut files = own.into_iter().flatten().chain(links);
    files.find(|file| file.uid() != 0)
}
