//! Prepares a gateway's folder and command line.

use std::ffi::{OsStr, OsString};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::{CONFIG_FILE, Gateway};
use crate::split::Cut;
use crate::{Process, ProcessBuilder, Ready, SpawnError, TIMEOUT, bin, clean_command};

/// The configuration as the test has written it, if its routes are split.
const UNSPLIT_FILE: &str = "unsplit.toml";

/// The folder and the command line of a [`Gateway`]. It can start the gateway more than once.
///
/// A temporary folder is removed when the builder and all gateways that it started are dropped.
#[derive(Debug, Clone)]
#[must_use]
pub struct GatewayBuilder {
    folder: PathBuf,
    temporary: Option<Arc<TempDir>>,
    program: Option<PathBuf>,
    wrapper: Vec<OsString>,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    pub(super) token: Option<String>,
    pub(super) awaits_subscriptions: bool,
    ready_within: Duration,
    grace: Duration,
}

impl GatewayBuilder {
    pub(super) fn new(folder: PathBuf) -> Self {
        let arguments = format!("--config {CONFIG_FILE} --log-format json --log info run");
        Self {
            folder,
            temporary: None,
            program: None,
            wrapper: Vec::new(),
            arguments: to_os_strings(arguments.split(' ')),
            environment: Vec::new(),
            token: None,
            awaits_subscriptions: true,
            ready_within: TIMEOUT,
            grace: Duration::from_secs(12),
        }
    }

    pub(super) fn in_temporary_folder() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder can be created");
        let builder = Self::new(folder.path().to_owned());
        Self {
            temporary: Some(Arc::new(folder)),
            ..builder
        }
    }

    /// Writes `gateway.toml`.
    pub fn config(self, text: &str) -> Self {
        self.write(CONFIG_FILE, text);
        self
    }

    /// Sets the binary. By default, [`bin`] locates it.
    pub fn program(mut self, program: impl Into<PathBuf>) -> Self {
        self.program = Some(program.into());
        self
    }

    /// Runs the gateway through a command, which receives the binary and its arguments as further
    /// arguments and must `exec` them.
    pub fn wrapper<A: AsRef<OsStr>>(mut self, command: impl IntoIterator<Item = A>) -> Self {
        self.wrapper = to_os_strings(command);
        self
    }

    /// Replaces the arguments, which default to
    /// `--config gateway.toml --log-format json --log info run`.
    ///
    /// This implies [`skip_subscription_wait`](Self::skip_subscription_wait).
    pub fn arguments<A: AsRef<OsStr>>(mut self, arguments: impl IntoIterator<Item = A>) -> Self {
        self.arguments = to_os_strings(arguments);
        self.skip_subscription_wait()
    }

    /// Makes [`start`](Self::start) skip [`Gateway::wait_for_subscriptions`]. Use it if a broker
    /// accepts connections but stays silent, or if the test plays the broker itself.
    pub fn skip_subscription_wait(mut self) -> Self {
        self.awaits_subscriptions = false;
        self
    }

    /// Sets an environment variable for the gateway and for [`command`](Self::command).
    pub fn env(mut self, key: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.environment
            .push((key.as_ref().to_owned(), value.as_ref().to_owned()));
        self
    }

    /// Makes the fixture call the admin API over TCP with this bearer token.
    pub fn token(mut self, token: &str) -> Self {
        self.token = Some(token.to_owned());
        self
    }

    /// Sets how long the start may take. The default is [`TIMEOUT`].
    pub fn ready_within(mut self, timeout: Duration) -> Self {
        self.ready_within = timeout;
        self
    }

    /// Sets the time between SIGTERM and SIGKILL on drop. The default is 12 s.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Returns the path of a file in the gateway's folder.
    #[must_use]
    pub fn path(&self, file: &str) -> PathBuf {
        self.folder.join(file)
    }

    /// Writes a file in the gateway's folder. Only its owner can read it, so it may hold a secret.
    ///
    /// With `WEIDA_SPLIT`, the routes in `gateway.toml` are [split](crate::split).
    pub fn write(&self, file: &str, text: &str) {
        if file == CONFIG_FILE
            && let Some(cut) = Cut::from_env()
        {
            self.write_unchanged(UNSPLIT_FILE, text);
            self.write_unchanged(file, &cut.apply(text));
        } else {
            self.write_unchanged(file, text);
        }
    }

    fn write_unchanged(&self, file: &str, text: &str) {
        let path = self.path(file);
        std::fs::write(&path, text)
            .and_then(|()| std::fs::set_permissions(&path, Permissions::from_mode(0o600)))
            .unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    }

    /// Replaces `from`, which must occur in the configuration file, with `to`.
    pub fn edit(&self, from: &str, to: &str) {
        let read = |file| std::fs::read_to_string(self.path(file));
        let text = read(UNSPLIT_FILE).or_else(|_| read(CONFIG_FILE));
        let text = text.expect("the configuration file exists");
        assert!(text.contains(from), "{from} is not in {text}");
        self.write(CONFIG_FILE, &text.replace(from, to));
    }

    /// Returns a command of the binary that uses this gateway's folder, configuration and
    /// environment. `arguments` is split at spaces.
    #[must_use]
    pub fn command(&self, arguments: &str) -> Command {
        let mut command = clean_command(self.binary());
        command
            .args(["--config", CONFIG_FILE])
            .args(arguments.split(' '))
            .envs(self.environment.iter().cloned())
            .current_dir(&self.folder)
            .stdin(Stdio::null());
        command
    }

    /// Runs a [`command`](Self::command) that must succeed, and returns its stdout.
    pub fn stdout_of(&self, arguments: &str) -> String {
        let output = self.command(arguments).output().expect("the binary starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("the output is UTF-8")
    }

    /// Starts the gateway, and waits until it logs that it is ready, or until `quickstart --json`
    /// prints its addresses. With the default arguments, it also
    /// [waits for subscriptions](Gateway::wait_for_subscriptions).
    pub async fn start(&self) -> Gateway {
        let started = self.try_start().await;
        started.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`start`](Self::start), but returns the failure.
    ///
    /// # Errors
    ///
    /// Fails if the gateway exits or is not ready in time.
    pub async fn try_start(&self) -> Result<Gateway, SpawnError> {
        let marker = if self.is_quickstart() {
            "\"schema\""
        } else {
            "LIF001"
        };
        let ready = Ready::Line(marker.to_owned());
        let process = self.process().ready(ready).spawn().await?;
        let entry = process
            .transcript()
            .find(|entry| entry.frame.contains(marker));
        let line = entry.expect("the line was recorded").frame;
        // Boxed to keep the futures of the tests small.
        Ok(Box::pin(Gateway::attach(process, self.clone(), &line)).await)
    }

    /// Returns the bare process, for a gateway that will not log that it is ready: one that fails
    /// or waits, or whose log level is above `info`.
    pub fn process(&self) -> ProcessBuilder {
        let mut process = match self.wrapper.split_first() {
            Some((wrapper, rest)) => Process::builder(wrapper).args(rest).arg(self.binary()),
            None => Process::builder(self.binary()),
        };
        for (key, value) in &self.environment {
            process = process.env(key, value);
        }
        process
            .args(&self.arguments)
            .current_dir(&self.folder)
            .keep_dir(self.temporary.clone())
            .ready_within(self.ready_within)
            .grace(self.grace)
    }

    pub(super) fn is_quickstart(&self) -> bool {
        self.arguments.iter().any(|word| word == "quickstart")
    }

    fn binary(&self) -> PathBuf {
        match &self.program {
            Some(program) => program.clone(),
            None => bin("weida-gateway").unwrap_or_else(|error| panic!("{error}")),
        }
    }
}

fn to_os_strings<A: AsRef<OsStr>>(words: impl IntoIterator<Item = A>) -> Vec<OsString> {
    words
        .into_iter()
        .map(|word| word.as_ref().to_owned())
        .collect()
}
