//! `weida consume --exec`: runs a command for one message.

use std::io::ErrorKind;
use std::process::Stdio;

use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use weida::Message;

use crate::exit::CliError;
use crate::text::{Escaped, status};

/// The exit codes with which a shell reports a command that it cannot run, or cannot find.
const CANNOT_RUN: [i32; 2] = [126, 127];

/// Runs `command`, and acknowledges or requeues `message`. Returns whether the command has succeeded.
///
/// If this is cancelled, the shell is killed and the message is requeued.
pub(crate) async fn handle(command: &str, message: Message) -> Result<bool, CliError> {
    let topic = message.topic().unwrap_or_default();
    let mut child = Command::new("/bin/sh")
        .args(["-c", command])
        // A variable cannot hold that character.
        .env("WEIDA_TOPIC", topic.replace('\0', "\u{fffd}"))
        .stdin(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| CliError::io("start /bin/sh", error))?;
    let stdin = child.stdin.take();
    let payload = message.payload();
    let write = async move {
        match stdin {
            Some(mut stdin) => stdin.write_all(payload).await,
            None => Ok(()),
        }
    };
    // A command need not read its input, so only its exit status counts.
    let exited = tokio::select! {
        Err(error) = write => match error.kind() {
            ErrorKind::BrokenPipe => child.wait().await,
            _ => Err(error),
        },
        exited = child.wait() => exited,
    };
    let exit = exited.map_err(|error| CliError::io("run the command", error))?;
    if exit.success() {
        message.ack_pipelined();
        return Ok(true);
    }
    status!(
        "requeued: the command failed on '{}' ({exit})",
        Escaped(topic)
    );
    message.requeue();
    if exit.code().is_some_and(|code| CANNOT_RUN.contains(&code)) {
        return Err(CliError::usage(
            "the shell cannot run the command of --exec",
        ));
    }
    Ok(false)
}
