//! What an operator asks of the main loop, by the admin pages: the loop does it in its turn and answers.

use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use utoipa::ToSchema;

use crate::config::Finding;
use crate::config::settings::Change;

/// Orders that may wait; more are turned away.
const WAITING: usize = 8;

/// One order.
#[derive(Debug)]
pub enum Order {
    /// Read the configuration again.
    Reload(oneshot::Sender<Reloaded>),
    /// Drain and end.
    Drain {
        /// In so much time, instead of `drain_timeout`.
        within: Option<Duration>,
    },
}

/// Result of a reload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(tag = "result", rename_all = "lowercase")]
pub enum Reloaded {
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
    Rejected {
        /// Generation of the active configuration.
        generation: u64,
        /// Why the configuration was rejected.
        findings: Vec<Finding>,
    },
}

impl Reloaded {
    /// What stays of it: no values, which may be many, and no texts.
    #[must_use]
    pub fn summary(&self) -> Value {
        match self {
            Self::Applied {
                generation,
                changes,
            } => {
                let keys: Vec<_> = changes.iter().map(|it| &*it.path).take(SHOWN).collect();
                json!({ "result": "applied", "generation": generation, "changes": changes.len(), "keys": keys })
            }
            Self::Unchanged { generation } => {
                json!({ "result": "unchanged", "generation": generation })
            }
            Self::Rejected {
                generation,
                findings,
            } => {
                let codes: Vec<_> = findings.iter().map(|it| it.code).take(SHOWN).collect();
                json!({ "result": "rejected", "generation": generation, "findings": codes })
            }
        }
    }
}

/// Keys and codes that a summary has.
const SHOWN: usize = 20;

/// Why an order was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    /// Too many wait already.
    #[error("other commands are pending; try again later")]
    Busy,
    /// The process is ending, or has not begun.
    #[error("the gateway is not accepting commands right now")]
    Closed,
}

/// The way to the main loop.
#[derive(Debug)]
pub struct Orders {
    sender: mpsc::Sender<Order>,
    /// Taken by the main loop.
    receiver: Mutex<Option<mpsc::Receiver<Order>>>,
}

impl Default for Orders {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(WAITING);
        Self {
            sender,
            receiver: Mutex::new(Some(receiver)),
        }
    }
}

impl Orders {
    /// Hands an order over.
    ///
    /// # Errors
    /// When nobody will do it.
    pub fn give(&self, order: Order) -> Result<(), OrderError> {
        self.sender.try_send(order).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => OrderError::Busy,
            mpsc::error::TrySendError::Closed(_) => OrderError::Closed,
        })
    }

    /// Where the main loop hears them; once.
    #[must_use]
    pub fn take(&self) -> Option<mpsc::Receiver<Order>> {
        let mut receiver = self.receiver.lock().unwrap_or_else(PoisonError::into_inner);
        receiver.take()
    }
}
