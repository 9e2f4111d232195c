//! Route sources and sinks on an AMQP 0-9-1 broker.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `source` | consumes a queue |
//! | `reply_publisher` | publishes the replies to requests from a queue |
//! | `sink` | publishes to an exchange |
//! | `requests` | receives the replies to requests that a sink published |
//! | `headers` | converts between message properties and headers |

mod headers;
mod reply_publisher;
mod requests;
mod sink;
mod source;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use weida_engine::{Backoff, ConnectionState};

pub(crate) use self::reply_publisher::ReplyPublisher;
pub(crate) use self::sink::ExchangePublisher;
pub(crate) use self::source::{HistoryRow, QueueConsumer};
use crate::amqp091::{ClientError, Connection, ConnectionSnapshot};

/// Longest delay before a failed channel is opened again.
const MAX_REOPEN_DELAY: Duration = Duration::from_secs(5);

/// A route's handle to a connection, which other routes may share.
struct SharedConnection {
    snapshot: watch::Receiver<ConnectionSnapshot>,
    /// The generation of the connection that `next` returned last.
    generation: u64,
    /// The delay before a failed channel is opened again.
    backoff: Backoff,
}

impl SharedConnection {
    fn new(snapshot: watch::Receiver<ConnectionSnapshot>) -> Self {
        Self {
            snapshot,
            generation: 0,
            backoff: Backoff::new(Backoff::BASE, MAX_REOPEN_DELAY, Backoff::JITTER),
        }
    }

    /// Waits for a usable connection, and reports the connection state until there is one.
    ///
    /// Returns `None` on shutdown.
    async fn next(
        &mut self,
        stop: &CancellationToken,
        report: impl Fn(ConnectionState),
    ) -> Option<Arc<Connection>> {
        while !stop.is_cancelled() {
            let current = self.snapshot.borrow_and_update().clone();
            if let Some(connection) = current.usable() {
                self.generation = current.generation;
                return Some(Arc::clone(connection));
            }
            report(current.state);
            stop.run_until_cancelled(self.snapshot.changed())
                .await?
                .ok()?;
        }
        None
    }

    /// Waits for the connection's next state. Fails if the connection has ended.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    async fn changed(&mut self) -> Result<ConnectionState, ClientError> {
        self.snapshot
            .changed()
            .await
            .map_err(|_closed| ClientError::Lost)?;
        let snapshot = self.snapshot.borrow();
        if snapshot.connection.is_some() && snapshot.generation == self.generation {
            Ok(snapshot.state.clone())
        } else {
            Err(ClientError::Lost)
        }
    }

    /// Returns whether the gateway itself closed the connection that `next` returned last.
    fn was_closed(&self) -> bool {
        self.snapshot.borrow().closed_generation == self.generation
    }

    /// Returns the open connection.
    fn current(&self) -> Result<Arc<Connection>, ClientError> {
        self.snapshot
            .borrow()
            .connection
            .clone()
            .ok_or(ClientError::Lost)
    }

    /// Waits for the next backoff delay, or until `stop`.
    async fn back_off(&mut self, stop: &CancellationToken) {
        let delay = sleep(self.backoff.next(&mut rand::rng()));
        stop.run_until_cancelled(delay).await;
    }
}

/// Sleeps until `deadline`, or forever if it is `None`.
async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns the state of a route whose channel failed. `action` names the queue or exchange.
fn failure_state(action: &str, error: &ClientError) -> ConnectionState {
    let reason = error.to_reason(action);
    match error.code() {
        // Access refused, not found, or declared with other properties: an operator has to act.
        Some(403 | 404 | 406) if !error.lacks_replica() => ConnectionState::Failed(reason),
        Some(_) | None => ConnectionState::Reconnecting(reason),
    }
}
