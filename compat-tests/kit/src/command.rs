//! Runs short-lived commands.

use std::ffi::OsStr;

use crate::{Process, TIMEOUT};

/// Runs a command to completion, and returns its exit code, stdout and stderr.
pub async fn run_command(
    program: impl AsRef<OsStr>,
    arguments: &[&str],
    stdin: &[u8],
) -> (Option<i32>, String, String) {
    let mut process = Process::builder(program)
        .args(arguments)
        .spawn()
        .await
        .expect("the command starts");
    // A command that fails may exit without reading its input.
    let _: std::io::Result<()> = process.write_stdin(stdin);
    process.close_stdin();
    let status = process
        .wait(TIMEOUT)
        .await
        .expect("the exit status is available")
        .expect("the command ends");
    (
        status.code(),
        process.stdout().join("\n"),
        process.stderr().join("\n"),
    )
}
