//! Commands from the admin API to the event loop.

use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use utoipa::ToSchema;
use weida_engine::config::{Diagnostic, Severity};

use crate::config::settings::Change;

/// Maximum number of queued commands.
const QUEUE_CAPACITY: usize = 8;

/// A command for the event loop.
#[derive(Debug)]
pub enum Command {
    /// Reload the configuration and send the result.
    Reload(oneshot::Sender<ReloadResult>),
    /// Drain and shut down.
    Drain {
        /// Overrides `drain_timeout`.
        timeout: Option<Duration>,
    },
}

/// Result of a reload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "result", rename_all = "lowercase")]
pub enum ReloadResult {
    /// The new configuration is active.
    Applied {
        /// Generation of the new configuration, starting at 1.
        generation: u64,
        /// Differences from the previous configuration.
        changes: Vec<Change>,
    },
    /// The configuration has not changed.
    Unchanged {
        /// Generation of the active configuration.
        generation: u64,
    },
    /// The new configuration was rejected and the previous one remains active.
    #[serde(skip_deserializing)]
    Rejected {
        /// Generation of the active configuration.
        generation: u64,
        /// Why the configuration was rejected.
        findings: Vec<Diagnostic>,
    },
}

/// A configuration error or warning.
// Describes `Diagnostic`, whose crate does not depend on utoipa.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Diagnostic)]
pub struct DiagnosticSchema {
    /// Stable code, such as `E003` or `W001`.
    pub code: String,
    /// `error` or `warning`.
    pub severity: String,
    /// File, or `$NAME` for an environment variable. Empty for the configuration as a whole.
    pub file: String,
    /// Line, starting at 1, or 0 if unknown.
    pub line: usize,
    /// Column, starting at 1, or 0 if unknown.
    pub col: usize,
    /// Dotted path of the key.
    pub path: String,
    /// Description of the problem.
    pub message: String,
    /// How to fix it.
    pub help: String,
}

impl From<Diagnostic> for DiagnosticSchema {
    fn from(diagnostic: Diagnostic) -> Self {
        let severity = match diagnostic.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        Self {
            code: diagnostic.code.to_owned(),
            severity: severity.to_owned(),
            file: diagnostic.file,
            line: diagnostic.line,
            col: diagnostic.col,
            path: diagnostic.path,
            message: diagnostic.message,
            help: diagnostic.help,
        }
    }
}

impl ReloadResult {
    /// Returns a short form for the audit log, without values or messages.
    #[must_use]
    pub fn summary(&self) -> Value {
        match self {
            Self::Applied {
                generation,
                changes,
            } => {
                let keys: Vec<_> = changes
                    .iter()
                    .map(|change| &*change.path)
                    .take(MAX_SUMMARY_ITEMS)
                    .collect();
                json!({
                    "result": "applied", "generation": generation,
                    "changes": changes.len(), "keys": keys,
                })
            }
            Self::Unchanged { generation } => {
                json!({ "result": "unchanged", "generation": generation })
            }
            Self::Rejected {
                generation,
                findings,
            } => {
                let codes: Vec<_> = findings
                    .iter()
                    .map(|diagnostic| diagnostic.code)
                    .take(MAX_SUMMARY_ITEMS)
                    .collect();
                json!({ "result": "rejected", "generation": generation, "findings": codes })
            }
        }
    }
}

/// Maximum number of keys or codes in a summary.
const MAX_SUMMARY_ITEMS: usize = 20;

/// The reason why a command was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The queue is full.
    #[error("other commands are pending; try again later")]
    Busy,
    /// The event loop has ended.
    #[error("the gateway is not accepting commands right now")]
    Closed,
}

/// The queue of commands for the event loop.
#[derive(Debug)]
pub struct CommandQueue {
    sender: mpsc::Sender<Command>,
    /// `None` once the event loop has taken it.
    receiver: Mutex<Option<mpsc::Receiver<Command>>>,
}

impl Default for CommandQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        Self {
            sender,
            receiver: Mutex::new(Some(receiver)),
        }
    }
}

impl CommandQueue {
    /// Queues a command.
    ///
    /// # Errors
    /// Fails if the queue is full or the event loop has ended.
    pub fn send(&self, command: Command) -> Result<(), CommandError> {
        self.sender.try_send(command).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => CommandError::Busy,
            mpsc::error::TrySendError::Closed(_) => CommandError::Closed,
        })
    }

    /// Takes the receiving end. Only the first call returns it.
    #[must_use]
    pub fn take_receiver(&self) -> Option<mpsc::Receiver<Command>> {
        self.receiver.lock().take()
    }
}
