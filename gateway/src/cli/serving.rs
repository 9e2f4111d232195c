//! What `run`, `bridge` and `quickstart` have in common.
//!
//! | | Outside a container | In the image |
//! | --- | --- | --- |
//! | State folder | In `$STATE_DIRECTORY` if it is set | In the volume, which is `$STATE_DIRECTORY` |
//! | Admin socket | In the state folder | The same, and other commands find it without arguments |

use std::fs;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rand::RngExt as _;
use weida_engine::config::{Context, Secret};
use weida_net::percent_encode;
use zeroize::Zeroizing;

use super::ports::reachable;
use crate::config::{self, IMAGE_VARIABLE, SYSTEM_FILE, token_digest};
use crate::hints;

/// The name of the admin token's file, beside the configuration.
pub(super) const TOKEN_FILE: &str = "admin_token";

/// Holds the path of the configuration that runs in this container.
const RUNNING_FILE: &str = "weida-gateway.config";
/// Holds the admin address of that configuration, whose port the system may have chosen.
const ADDRESS_FILE: &str = "weida-gateway.address";

/// Returns the path of a file in `$RUNTIME_DIRECTORY`, or else in `/dev/shm`. Unlike the volume, that
/// folder is not shared with other containers, and it is writable even with `--read-only`.
fn runtime_file(name: &str) -> PathBuf {
    let folder = std::env::var_os("RUNTIME_DIRECTORY").unwrap_or_else(|| "/dev/shm".into());
    Path::new(&folder).join(name)
}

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

/// Returns `admin.token` if it is a plain token. Returns `None` if it holds token digests, which a
/// client cannot authenticate with.
pub(super) fn client_token(token: &Secret) -> Option<Zeroizing<String>> {
    let mut bytes = token.expose().bytes();
    let is_token =
        token_digest(token).is_none() && bytes.all(|byte| byte.is_ascii_graphic() && byte != b':');
    is_token.then(|| Zeroizing::new(token.expose().to_owned()))
}

/// Returns the lines that lead to the dashboard at `address`.
///
/// At a terminal, the link signs in. A browser does not send its fragment to the server. Any other
/// output may be a log, so it names only the token's file.
pub(super) fn dashboard_lines(
    address: SocketAddr,
    token: Option<&Secret>,
    is_terminal: bool,
) -> String {
    let mut text = format!("  Dashboard  http://{}/", reachable(address));
    if is_terminal && let Some(token) = token.and_then(client_token) {
        text += &format!("#token={}", percent_encode(&token));
    }
    text.push('\n');
    if !address.ip().is_loopback() {
        text += &format!("  Listens on {address}\n");
    }
    if let Some(file) = token.and_then(Secret::path) {
        text += &format!("  Token in   {}\n", file.display());
    }
    text
}

/// Lets other commands find the gateway of `file`: those that it prints, in any working directory,
/// and those in its container, such as the health check.
pub(super) fn announce(file: &Path) {
    let Ok(file) = std::path::absolute(file) else {
        return;
    };
    let named = Some(&*file).filter(|file| *file != Path::new(SYSTEM_FILE));
    hints::configure(|invocation| invocation.set_config(named));
    if is_in_image() {
        // Without it, they only need `--config`.
        let _: io::Result<()> = fs::write(runtime_file(RUNNING_FILE), file.as_os_str().as_bytes());
    }
}

/// Returns the file that was last passed to [`announce`] in this container.
pub(super) fn announced() -> Option<PathBuf> {
    let path = is_in_image().then(|| fs::read(runtime_file(RUNNING_FILE)).ok())??;
    Some(std::ffi::OsStr::from_bytes(&path).into())
}

/// Lets the health check find the admin API if a read-only volume cannot have its socket.
pub(super) fn announce_admin(address: SocketAddr) {
    if is_in_image() {
        // Without it, the health check needs the socket.
        let _: io::Result<()> = fs::write(runtime_file(ADDRESS_FILE), address.to_string());
    }
}

/// Returns the address that the gateway of `file` has passed to [`announce_admin`].
pub(super) fn announced_admin(file: &Path) -> Option<SocketAddr> {
    if announced()? != file {
        return None;
    }
    weida_engine::config::files::read_text(&runtime_file(ADDRESS_FILE))
        .ok()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_the_token() {
        let folder = tempfile::tempdir().unwrap();
        ensure_token(folder.path()).unwrap();
        let file = folder.path().join(TOKEN_FILE);
        let token = fs::read_to_string(&file).unwrap();
        let secret = Secret::from_file(&file);
        let address = "127.0.0.1:7480".parse().unwrap();
        let link = dashboard_lines(address, Some(&secret), true);
        assert!(link.starts_with(&format!(
            "  Dashboard  http://127.0.0.1:7480/#token={token}"
        )));
        assert_eq!(
            dashboard_lines(address, Some(&secret), false),
            format!(
                "  Dashboard  http://127.0.0.1:7480/\n  Token in   {}\n",
                file.display()
            )
        );
    }
}
