//! The file in `conf.d` that holds the sites of `sites add`.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use toml::{Table, Value};
use weida_engine::config::NamedPeer;
use weida_engine::config::files::{LockedFile, folder_of, text_file};

const NAME: &str = "added-sites.toml";
const HEADER: &str = "# `weida-gateway sites` rewrites this file, and does not keep comments.\n\n";

/// The file, locked against other `sites` commands. It need not exist.
pub(super) struct SitesFile {
    folder: PathBuf,
    _lock: Option<File>,
}

impl SitesFile {
    /// Locks the file that belongs to the configuration in `main_file`.
    pub(super) fn lock(main_file: &Path) -> Self {
        // Loading reports a missing folder, and some file systems have no locks. The command reads
        // the files while it has this lock, so it cannot be on one of them.
        let lock =
            File::open(folder_of(main_file)).and_then(|folder| folder.lock().map(|()| folder));
        Self {
            folder: main_file.with_file_name("conf.d"),
            _lock: lock.ok(),
        }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.folder.join(NAME)
    }

    /// Replaces the entry `old` with `new`. Fails if another file has `old`.
    pub(super) fn replace(
        &self,
        old: Option<&NamedPeer>,
        new: Option<&NamedPeer>,
    ) -> io::Result<()> {
        // The gateway may run as another user, and keys are public.
        if !self.folder.exists() {
            fs::create_dir(&self.folder)?;
            fs::set_permissions(&self.folder, Permissions::from_mode(0o755))?;
        }
        let file = LockedFile::open(&self.path())?;
        let text = text_file::decode(file.content())?;
        let mut document: Table = text.parse().map_err(io::Error::other)?;
        let mut peers = match document.remove("peer") {
            Some(Value::Array(peers)) => peers,
            Some(_) | None => Vec::new(),
        };
        if let Some(old) = old {
            let is_old = |peer: &Value| peer.get("name").and_then(Value::as_str) == Some(&old.name);
            let index = peers.iter().position(is_old);
            peers.remove(index.ok_or_else(|| io::Error::other("the site is in another file"))?);
        }
        if !peers.is_empty() {
            document.insert("peer".to_owned(), peers.into());
        }
        let added = new.map(entry).unwrap_or_default();
        file.save(format!("{HEADER}{document}\n{added}").as_bytes(), 0o644)
    }
}

/// Formats a `[[peer]]` table. Valid names need no escapes.
pub(super) fn entry(peer: &NamedPeer) -> String {
    let NamedPeer {
        name, key, groups, ..
    } = peer;
    let keys = match peer.second_key {
        Some(second) => format!(r#"["{key}", "{second}"]"#),
        None => format!(r#""{key}""#),
    };
    format!("[[peer]]\nname = {name:?}\nkey = {keys}\ngroups = {groups:?}\n")
}
