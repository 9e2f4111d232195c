//! Route sources and sinks on an AMQP 0-9-1 broker.
//!
//! | Module | Job |
//! | --- | --- |
//! | `source` | consumes a queue |
//! | `side_publisher` | publishes the replies to requests from a queue |
//! | `sink` | publishes to an exchange |
//! | `requests` | receives the replies to requests that a sink published |
//! | `properties` | converts between message properties and headers |

mod properties;
mod requests;
mod side_publisher;
mod sink;
mod source;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use weida_bridge::{Backoff, ConnectionState};

pub(crate) use self::side_publisher::SidePublisher;
pub(crate) use self::sink::Sink;
pub(crate) use self::source::Source;
use crate::amqp091::{Connection, Fault, LinkState};

/// Longest delay before a failed channel is opened again.
const MAX_REOPEN_DELAY: Duration = Duration::from_secs(5);

/// A route's use of a connection that several routes share.
struct SharedConnection {
    link: watch::Receiver<LinkState>,
    /// The generation of the connection that `next` returned last.
    generation: u64,
    /// The delay before a failed channel is opened again.
    backoff: Backoff,
}

impl SharedConnection {
    fn new(link: watch::Receiver<LinkState>) -> Self {
        Self {
            link,
            generation: 0,
            backoff: Backoff::new(Backoff::BASE, MAX_REOPEN_DELAY, Backoff::JITTER),
        }
    }

    /// Waits for a usable connection, and reports the link's state until there is one.
    ///
    /// Returns `None` on shutdown.
    async fn next(
        &mut self,
        stop: &CancellationToken,
        report: impl Fn(ConnectionState),
    ) -> Option<Arc<Connection>> {
        while !stop.is_cancelled() {
            let current = self.link.borrow_and_update().clone();
            if let Some(connection) = current.usable() {
                self.generation = current.generation;
                return Some(Arc::clone(connection));
            }
            report(current.state);
            stop.run_until_cancelled(self.link.changed()).await?.ok()?;
        }
        None
    }

    /// Waits for the connection's next state. Fails if the connection has ended.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    async fn changed(&mut self) -> Result<ConnectionState, Fault> {
        self.link.changed().await.map_err(|_closed| Fault::Lost)?;
        let link = self.link.borrow();
        match link.connection.is_some() && link.generation == self.generation {
            true => Ok(link.state.clone()),
            false => Err(Fault::Lost),
        }
    }

    /// Returns the open connection.
    fn current(&self) -> Result<Arc<Connection>, Fault> {
        self.link.borrow().connection.clone().ok_or(Fault::Lost)
    }

    /// Waits for the next backoff delay, or until `stop`.
    async fn back_off(&mut self, stop: &CancellationToken) {
        let delay = sleep(self.backoff.next(&mut rand::rng()));
        stop.run_until_cancelled(delay).await;
    }
}

/// Sleeps until `deadline`, or for ever if there is none.
async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns the state of a route whose channel failed. `action` names the queue or exchange.
fn failure_state(action: &str, fault: &Fault) -> ConnectionState {
    let reason = format!("cannot {action}: {fault}").into();
    match fault.code() {
        // Access refused, not found, or declared with other properties: an operator has to act.
        Some(403 | 404 | 406) => ConnectionState::Failed(reason),
        Some(_) | None => ConnectionState::Reconnecting(reason),
    }
}
