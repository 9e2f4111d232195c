//! Runs child processes in tests: waits until they are ready, records their output, and stops them
//! on drop.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::transcript::Transcript;
use crate::wait::{eventually, eventually_some};
use crate::{TIMEOUT, clean_command};

mod binary;

pub use binary::{MissingBin, bin};

/// A running child process whose output is recorded.
///
/// Dropping it sends SIGTERM, then SIGKILL after a grace period, and reaps the process. If the test
/// is panicking, the output is printed. By default, the process runs in a new temporary directory.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    stdin: Option<ChildStdin>,
    readers: Vec<JoinHandle<()>>,
    transcript: Transcript,
    grace: Duration,
    /// A temporary working directory, removed after the process has ended.
    dir: Option<Arc<TempDir>>,
    cwd: PathBuf,
}

/// A builder for a [`Process`], returned by [`Process::builder`].
#[must_use]
pub struct ProcessBuilder {
    program: OsString,
    args: Vec<OsString>,
    envs: Vec<(OsString, OsString)>,
    cwd: Option<PathBuf>,
    dir: Option<Arc<TempDir>>,
    ready: Ready,
    ready_within: Duration,
    grace: Duration,
}

/// The condition under which a started process counts as ready.
pub enum Ready {
    /// The process is ready as soon as it has started.
    Started,
    /// A line of stdout or stderr contains this text.
    Line(String),
    /// A TCP connection to this address succeeds.
    Port(SocketAddr),
    /// This function returns `true` for the output so far.
    Check(Box<dyn FnMut(&Transcript) -> bool + Send>),
}

impl Process {
    /// Returns a builder for running `program`. Arguments are not interpreted by a shell.
    pub fn builder(program: impl AsRef<OsStr>) -> ProcessBuilder {
        ProcessBuilder {
            program: program.as_ref().to_owned(),
            args: Vec::new(),
            envs: Vec::new(),
            cwd: None,
            dir: None,
            ready: Ready::Started,
            ready_within: TIMEOUT,
            grace: Duration::from_secs(3),
        }
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the working directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.cwd
    }

    /// Returns the recorded output. Lines are labelled `out` for stdout and `err` for stderr.
    #[must_use]
    pub const fn transcript(&self) -> &Transcript {
        &self.transcript
    }

    /// Returns the lines written to stdout so far.
    #[must_use]
    pub fn stdout(&self) -> Vec<String> {
        self.transcript.frames(OUT)
    }

    /// Returns the lines written to stderr so far.
    #[must_use]
    pub fn stderr(&self) -> Vec<String> {
        self.transcript.frames(ERR)
    }

    /// Waits for a line of stdout or stderr that contains `text`. Returns `None` on timeout.
    pub async fn wait_for_line(&self, text: &str, timeout: Duration) -> Option<String> {
        eventually_some(
            || {
                let found = self
                    .transcript
                    .find(|entry| entry.side != HARNESS && entry.frame.contains(text));
                std::future::ready(found.map(|entry| entry.frame))
            },
            timeout,
        )
        .await
    }

    /// Writes to the process's stdin.
    ///
    /// # Errors
    ///
    /// Fails if stdin is closed.
    pub fn write_stdin(&mut self, bytes: &[u8]) -> io::Result<()> {
        let stdin = self.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        stdin.write_all(bytes)?;
        stdin.flush()
    }

    /// Closes the process's stdin.
    pub fn close_stdin(&mut self) {
        self.stdin = None;
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited or the signal cannot be sent.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.child.try_wait()?.is_some() {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the process has already exited",
            ));
        }
        self.transcript
            .note(HARNESS, format!("SIG{}", signal.name()));
        // The child has not been reaped, so its PID cannot have been reused. Every shell has a
        // `kill` builtin.
        let sent = Command::new("/bin/sh")
            .args([
                "-c",
                r#"kill -s "$1" "$2""#,
                "kill",
                signal.name(),
                &self.pid().to_string(),
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()?;
        if sent.success() {
            Ok(())
        } else {
            Err(io::Error::other("the signal was not sent"))
        }
    }

    /// Waits for the process to exit. Returns `None` on timeout.
    ///
    /// # Errors
    ///
    /// Fails if the exit status cannot be queried.
    pub async fn wait(&mut self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.child.try_wait()? {
                self.join_readers(OUTPUT_AFTER_EXIT);
                return Ok(Some(status));
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the process is running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends SIGTERM and waits for the process to exit. Sends SIGKILL after `timeout`.
    ///
    /// # Errors
    ///
    /// Fails if the process has already exited or cannot be signalled.
    pub async fn stop(&mut self, timeout: Duration) -> io::Result<ExitStatus> {
        self.signal(Signal::Term)?;
        if let Some(status) = self.wait(timeout).await? {
            return Ok(status);
        }
        self.kill()
    }

    /// Kills the process with SIGKILL and reaps it.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be killed or reaped.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        self.transcript.note(HARNESS, "SIGKILL");
        self.child.kill()?;
        let status = self.child.wait()?;
        self.join_readers(OUTPUT_AFTER_KILL);
        Ok(status)
    }

    /// Returns the peak resident set size in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited or `/proc` is unavailable.
    pub fn peak_resident_bytes(&self) -> io::Result<u64> {
        self.status_kib("VmHWM:").map(|kib| kib * 1024)
    }

    /// Returns the current resident set size in bytes.
    ///
    /// # Errors
    ///
    /// See [`peak_resident_bytes`](Self::peak_resident_bytes).
    pub fn resident_bytes(&self) -> io::Result<u64> {
        self.status_kib("VmRSS:").map(|kib| kib * 1024)
    }

    /// Returns the CPU time of all threads. Uses `schedstat`, which has nanosecond resolution.
    ///
    /// # Errors
    ///
    /// See [`peak_resident_bytes`](Self::peak_resident_bytes).
    pub fn cpu_time(&self) -> io::Result<Duration> {
        let mut total = Duration::ZERO;
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.pid()))? {
            let text = std::fs::read_to_string(thread?.path().join("schedstat"))?;
            let run = text.split(' ').next().and_then(|word| word.parse().ok());
            total += Duration::from_nanos(run.unwrap_or(0));
        }
        Ok(total)
    }

    fn status_kib(&self, key: &str) -> io::Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let line = status.lines().find_map(|line| line.strip_prefix(key));
        line.and_then(|rest| rest.trim().strip_suffix("kB")?.trim().parse().ok())
            .ok_or_else(|| {
                io::Error::new(
                    io::ErrorKind::NotFound,
                    "the process has no memory statistics",
                )
            })
    }

    fn join_readers(&mut self, max_wait: Duration) {
        // Limit the wait, because a grandchild may keep the pipes open.
        let mut polls_left = max_wait.as_millis() / POLL_INTERVAL.as_millis();
        for reader in self.readers.drain(..) {
            while !reader.is_finished() && polls_left > 0 {
                std::thread::park_timeout(POLL_INTERVAL);
                polls_left -= 1;
            }
            if reader.is_finished() {
                let _: Result<(), _> = reader.join(); // ignore a panicked reader
            }
        }
    }

    fn terminate(&mut self) {
        self.stdin = None;
        if matches!(self.child.try_wait(), Ok(None)) && self.signal(Signal::Term).is_ok() {
            // Resume the process, because a stopped process cannot handle SIGTERM.
            let _: io::Result<()> = self.signal(Signal::Cont);
            let mut polls_left = self.grace.as_millis() / POLL_INTERVAL.as_millis();
            while polls_left > 0 && matches!(self.child.try_wait(), Ok(None)) {
                std::thread::park_timeout(POLL_INTERVAL);
                polls_left -= 1;
            }
        }
        let _: io::Result<()> = self.child.kill(); // fails if it has already exited
        let _: io::Result<ExitStatus> = self.child.wait();
        self.join_readers(OUTPUT_AFTER_KILL);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.terminate();
        self.transcript.print_if_panicking();
        if let Some(dir) = self.dir.take().and_then(Arc::into_inner)
            && let Err(error) = dir.close()
        {
            self.transcript.note(
                HARNESS,
                format!("failed to remove the working directory: {error}"),
            );
        }
    }
}

impl ProcessBuilder {
    /// Adds an argument.
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.args.push(arg.as_ref().to_owned());
        self
    }

    /// Adds arguments.
    pub fn args<A: AsRef<OsStr>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args
            .extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    /// Sets an environment variable. Others are inherited as with [`clean_command`].
    pub fn env(mut self, key: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.envs
            .push((key.as_ref().to_owned(), value.as_ref().to_owned()));
        self
    }

    /// Sets the working directory, instead of a temporary one.
    pub fn current_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.cwd = Some(dir.into());
        self
    }

    /// Keeps the temporary directory given to `current_dir` until the process has ended.
    pub(crate) fn keep_dir(mut self, dir: Option<Arc<TempDir>>) -> Self {
        self.dir = dir;
        self
    }

    /// Sets the readiness condition. The default is [`Ready::Started`].
    pub fn ready(mut self, ready: Ready) -> Self {
        self.ready = ready;
        self
    }

    /// Sets how long the process may take to become ready. The default is [`TIMEOUT`].
    pub fn ready_within(mut self, timeout: Duration) -> Self {
        self.ready_within = timeout;
        self
    }

    /// Sets the time between SIGTERM and SIGKILL on drop. The default is 3 s.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Starts the process and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot start, exits, or is not ready in time. The error includes its
    /// output.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the process.
    pub async fn spawn(self) -> Result<Process, SpawnError> {
        let name = Path::new(&self.program)
            .file_name()
            .map_or_else(|| self.program.to_string_lossy(), OsStr::to_string_lossy)
            .into_owned();
        let start = |source| SpawnError::Start {
            program: name.clone(),
            source,
        };
        let dir = match self.cwd {
            Some(_) => self.dir,
            None => Some(Arc::new(TempDir::with_prefix("weida-kit-").map_err(start)?)),
        };
        let cwd = match (&self.cwd, &dir) {
            (Some(cwd), _) => cwd.clone(),
            (None, Some(dir)) => dir.path().to_owned(),
            (None, None) => PathBuf::from("."),
        };
        let transcript = Transcript::new(&name);
        let mut child = clean_command(&self.program)
            .args(&self.args)
            .envs(self.envs)
            .current_dir(&cwd)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(start)?;
        let stdin = child.stdin.take();
        let mut readers = Vec::new();
        readers.extend(
            child
                .stdout
                .take()
                .map(|pipe| spawn_recorder(pipe, OUT, transcript.clone())),
        );
        readers.extend(
            child
                .stderr
                .take()
                .map(|pipe| spawn_recorder(pipe, ERR, transcript.clone())),
        );
        transcript.note(HARNESS, format!("pid {}", child.id()));
        let mut process = Process {
            name,
            child,
            stdin,
            readers,
            transcript,
            grace: self.grace,
            dir,
            cwd,
        };
        process
            .wait_until_ready(self.ready, self.ready_within)
            .await?;
        Ok(process)
    }
}

impl Process {
    async fn wait_until_ready(
        &mut self,
        mut ready: Ready,
        within: Duration,
    ) -> Result<(), SpawnError> {
        let deadline = Instant::now() + within;
        loop {
            // Checked first, because a process may print the expected line and exit at once.
            let exit_status = self.child.try_wait().ok().flatten();
            if exit_status.is_some() {
                self.join_readers(OUTPUT_AFTER_EXIT);
            }
            let is_ready = match &mut ready {
                Ready::Started => true,
                Ready::Line(text) => self
                    .transcript
                    .find(|entry| entry.side != HARNESS && entry.frame.contains(&*text))
                    .is_some(),
                Ready::Port(addr) => TcpStream::connect(*addr).await.is_ok(),
                Ready::Check(check) => check(&self.transcript),
            };
            if is_ready {
                return Ok(());
            }
            let text = || self.transcript.to_string();
            if let Some(status) = exit_status {
                let program = self.name.clone();
                let transcript = self.transcript.to_string();
                return Err(SpawnError::Exited {
                    program,
                    status,
                    transcript,
                });
            }
            if Instant::now() >= deadline {
                return Err(SpawnError::NotReady {
                    program: self.name.clone(),
                    within,
                    transcript: text(),
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl fmt::Debug for ProcessBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProcessBuilder")
            .field("program", &self.program)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Ready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started => f.write_str("Started"),
            Self::Line(text) => f.debug_tuple("Line").field(text).finish(),
            Self::Port(addr) => f.debug_tuple("Port").field(addr).finish(),
            Self::Check(_) => f.write_str("Check"),
        }
    }
}

/// A Unix signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// SIGTERM.
    Term,
    /// SIGINT.
    Int,
    /// SIGHUP.
    Hup,
    /// SIGQUIT.
    Quit,
    /// SIGSTOP.
    Stop,
    /// SIGCONT.
    Cont,
    /// SIGKILL.
    Kill,
}

impl Signal {
    const fn name(self) -> &'static str {
        match self {
            Self::Term => "TERM",
            Self::Int => "INT",
            Self::Hup => "HUP",
            Self::Quit => "QUIT",
            Self::Stop => "STOP",
            Self::Cont => "CONT",
            Self::Kill => "KILL",
        }
    }
}

/// Error returned when a process does not become ready.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SpawnError {
    /// The process could not be started, usually because it is not installed.
    #[error("{program} cannot be started")]
    Start {
        /// File name of the program.
        program: String,
        /// The cause.
        source: io::Error,
    },
    /// The process exited before it was ready.
    #[error("{program} ended before it was ready: {status}\n{transcript}")]
    Exited {
        /// File name of the program.
        program: String,
        /// The exit status.
        status: ExitStatus,
        /// The process's output.
        transcript: String,
    },
    /// The process did not become ready in time and was stopped.
    #[error("{program} is not ready after {within:?}\n{transcript}")]
    NotReady {
        /// File name of the program.
        program: String,
        /// The timeout.
        within: Duration,
        /// The process's output.
        transcript: String,
    },
}

fn spawn_recorder(
    pipe: impl Read + Send + 'static,
    side: &'static str,
    transcript: Transcript,
) -> JoinHandle<()> {
    std::thread::spawn(move || {
        let mut lines = BufReader::new(pipe);
        let mut line = Vec::new();
        // Limit the line length, so that output without line breaks cannot exhaust memory.
        while let Ok(1..) = lines.by_ref().take(64 * 1024).read_until(b'\n', &mut line) {
            let text = String::from_utf8_lossy(&line);
            transcript.note(side, text.trim_end_matches(['\n', '\r']));
            line.clear();
        }
    })
}

/// Waits until no process with this PID exists. Returns `false` on timeout.
#[must_use = "returns whether the process is gone"]
pub async fn wait_for_exit(pid: u32, timeout: Duration) -> bool {
    eventually(|| !Path::new(&format!("/proc/{pid}")).exists(), timeout).await
}

const OUT: &str = "out";
const ERR: &str = "err";
/// The transcript label of entries that this harness adds, such as the signals that it sends.
const HARNESS: &str = "kit";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for the last output of a process that has exited, on which tests assert.
const OUTPUT_AFTER_EXIT: Duration = Duration::from_secs(5);
/// The same for a killed process, which is more likely to leave children behind.
const OUTPUT_AFTER_KILL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
