//! What `run`, `bridge` and `quickstart` have in common.
//!
//! | | Outside a container | In the image |
//! | --- | --- | --- |
//! | State folder | In `$STATE_DIRECTORY` if it is set | In the volume, which is `$STATE_DIRECTORY` |
//! | Admin socket | In the state folder | The same, and other commands find it without arguments |
//! | Default address | Loopback | All interfaces, where the admin API needs a token |

use std::fs;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rand::Rng as _;
use weida_engine::config::Context;

use crate::config::{self, IMAGE_VARIABLE};

/// The name of the admin token's file, beside the configuration.
pub(super) const TOKEN_FILE: &str = "admin_token";

/// Holds the path of the configuration that runs in this container. Unlike the volume, this folder
/// is not shared with other containers, and it is writable even with `--read-only`.
const RUNNING_FILE: &str = "/dev/shm/weida-gateway.config";

/// Returns whether this process runs in the container image.
pub(super) fn is_in_image() -> bool {
    std::env::var_os(IMAGE_VARIABLE).is_some_and(|name| !name.is_empty())
}

/// Returns the folder `name` in `$STATE_DIRECTORY` if that is set, and otherwise `fallback`.
///
/// State that exists only in `fallback` stays in use. A new folder would mean a new gateway ID,
/// which abandons the sessions at the brokers.
pub(super) fn state_folder(name: &str, fallback: PathBuf) -> PathBuf {
    let Some(state) = config::state_directory(&Context::default()) else {
        return fallback;
    };
    let folder = state.join(name);
    let has_state = |folder: &Path| folder.join(config::DEFAULT_FILE).exists();
    if has_state(&fallback) && !has_state(&folder) {
        fallback
    } else {
        folder
    }
}

/// Returns the interface to listen on by default.
pub(super) fn default_ip() -> IpAddr {
    if is_in_image() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::LOCALHOST.into()
    }
}

/// Creates a random [`TOKEN_FILE`] in `folder`, unless there is one.
pub(super) fn ensure_token(folder: &Path) -> io::Result<()> {
    let path = folder.join(TOKEN_FILE);
    if path.try_exists()? {
        return Ok(());
    }
    crate::storage::log::create_private_dir(folder)?;
    let [high, low]: [u128; 2] = rand::rng().random();
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    writeln!(file, "{high:032x}{low:032x}")?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    Ok(())
}

/// Lets the health check and other commands in the container find the gateway of `file`.
pub(super) fn announce(file: &Path) {
    if is_in_image()
        && let Ok(file) = std::path::absolute(file)
    {
        // Without it, they only need `--config`.
        let _: io::Result<()> = fs::write(RUNNING_FILE, file.as_os_str().as_bytes());
    }
}

/// Returns the file that was last passed to [`announce`] in this container.
pub(super) fn announced() -> Option<PathBuf> {
    let path = is_in_image().then(|| fs::read(RUNNING_FILE).ok())??;
    Some(std::ffi::OsStr::from_bytes(&path).into())
}
