//! `weida consume --exec`: runs a command for each message.
//!
//! Each command has its own process group, which ends before its message is requeued at shutdown.
//! Otherwise another worker could run the same job at the same time.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{sleep, timeout};
use weida::Message;

use crate::exit::CliError;
use crate::text::{Escaped, status};

/// The exit codes with which a shell reports a command that it cannot run, or cannot find.
const CANNOT_RUN: [i32; 2] = [126, 127];
/// The time between SIGTERM and SIGKILL. It is well below the 10 s that `docker stop` waits.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a process group is checked while it ends.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Kills its process group when its input is closed.
const WATCHDOG_SCRIPT: &str = "read line; kill -s KILL 0";

/// Runs one command at a time.
#[derive(Default)]
pub(crate) struct CommandRunner {
    running: Option<(Job, Message)>,
}

impl CommandRunner {
    /// Runs `command`, and acknowledges or requeues `message`. Returns whether the command has
    /// succeeded.
    ///
    /// If this is cancelled, the command keeps running until [`stop`](Self::stop).
    pub(crate) async fn run(&mut self, command: &str, message: Message) -> Result<bool, CliError> {
        let job = Job::start(command, &message);
        let job = job.map_err(|error| CliError::io("start the command", error))?;
        let (job, _) = self.running.insert((job, message));
        let exited = job.shell.wait().await;
        let exit = exited.map_err(|error| CliError::io("run the command", error))?;
        let (mut job, message) = self.running.take().expect("it was set above");
        // The processes that a finished command has left in the background may continue.
        let _: io::Result<()> = job.watchdog.start_kill();
        if exit.success() {
            message.ack_pipelined();
            return Ok(true);
        }
        status!(
            "requeued: the command failed on '{}' ({exit})",
            Escaped(message.topic().unwrap_or_default())
        );
        message.requeue();
        if exit.code().is_some_and(|code| CANNOT_RUN.contains(&code)) {
            return Err(CliError::usage(
                "the shell cannot run the command of --exec",
            ));
        }
        Ok(false)
    }

    /// Ends the running command, if there is one, and then requeues its message.
    pub(crate) async fn stop(self) {
        if let Some((job, message)) = self.running {
            job.terminate().await;
            // A command that was told to stop may exit with 0 although it has not finished.
            message.requeue();
        }
    }
}

/// The processes of one command.
struct Job {
    shell: Child,
    /// Leads the group, and kills it if this process dies, as after SIGKILL or SIGHUP.
    watchdog: Child,
    _watchdog_input: Option<ChildStdin>,
    group: Pid,
}

impl Job {
    fn start(command: &str, message: &Message) -> io::Result<Self> {
        // Unlike a pipe, a file has the whole payload even if this process ends first.
        let mut input = anonymous_file()?;
        input.write_all(message.payload())?;
        input.rewind()?;
        let mut watchdog = Command::new("/bin/sh")
            .args(["-c", WATCHDOG_SCRIPT])
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let group = watchdog.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let group = group.expect("a child has an ID until it is awaited");
        let topic = message.topic().unwrap_or_default();
        let shell = Command::new("/bin/sh")
            .args(["-c", command])
            // A variable cannot hold that character.
            .env("WEIDA_TOPIC", topic.replace('\0', "\u{fffd}"))
            .stdin(input)
            .process_group(group.as_raw_nonzero().get())
            .spawn()?;
        Ok(Self {
            shell,
            _watchdog_input: watchdog.stdin.take(),
            watchdog,
            group,
        })
    }

    /// Sends SIGTERM to the group, and SIGKILL if it has not ended within [`STOP_TIMEOUT`].
    async fn terminate(mut self) {
        let group = self.group;
        // Signalling fails only if no process is left that this user may signal.
        let _: Result<(), _> = kill_process_group(group, Signal::TERM);
        let ended = async {
            // A child stays in its group until it is awaited.
            drop(tokio::join!(self.shell.wait(), self.watchdog.wait()));
            while test_kill_process_group(group).is_ok() {
                sleep(STOP_POLL_INTERVAL).await;
            }
        };
        if timeout(STOP_TIMEOUT, ended).await.is_err() {
            let _: Result<(), _> = kill_process_group(group, Signal::KILL);
        }
    }
}

#[cfg(target_os = "linux")]
fn anonymous_file() -> io::Result<File> {
    use rustix::fs::{MemfdFlags, memfd_create};
    // A container may have no writable folder.
    Ok(memfd_create("payload", MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn anonymous_file() -> io::Result<File> {
    tempfile::tempfile()
}
