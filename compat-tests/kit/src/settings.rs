//! Settings that all end-to-end tests share.

use std::path::PathBuf;
use std::time::Duration;

/// The time limit for one step. It only ends a hung test, so it is generous.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether `WEIDA_LONG` is set, which runs the same assertions with larger workloads.
pub fn is_long() -> bool {
    std::env::var_os("WEIDA_LONG").is_some()
}

/// Returns the folder into which `compat-tests/install` puts the peers.
pub(crate) fn cache_folder() -> PathBuf {
    let env_path = |name| std::env::var_os(name).map(PathBuf::from);
    let home = || env_path("HOME").unwrap_or_default().join(".cache");
    env_path("XDG_CACHE_HOME")
        .unwrap_or_else(home)
        .join("weida")
}
