//! The environment of child processes.

use std::ffi::OsStr;
use std::process::Command;

/// Returns a command that inherits neither the user's proxy nor the user's settings for the
/// programs of this workspace. Settings for tests, such as `WEIDA_LONG`, are inherited.
pub fn clean_command(program: impl AsRef<OsStr>) -> Command {
    const NAMES: [&str; 7] = [
        "ALL_PROXY",
        "HTTPS_PROXY",
        "HTTP_PROXY",
        "NO_PROXY",
        "RUST_LOG",
        "WEIDA_FROM_PASSWORD",
        "WEIDA_TO_PASSWORD",
    ];
    let mut command = Command::new(program);
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy().to_ascii_uppercase();
        if name.starts_with("WEIDA_GATEWAY_") || NAMES.contains(&name.as_str()) {
            command.env_remove(variable);
        }
    }
    command
}
