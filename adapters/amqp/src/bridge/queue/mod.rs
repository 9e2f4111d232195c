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
use tokio::time::{Instant, sleep_until};
use weida_bridge::{Backoff, ConnectionState};

pub(crate) use self::side_publisher::SidePublisher;
pub(crate) use self::sink::{Sink, stores};
pub(crate) use self::source::Source;
use crate::amqp091::{Connection, Fault, LinkState};

/// Longest delay before a failed channel is opened again.
const MAX_REOPEN_DELAY: Duration = Duration::from_secs(5);

fn reopen_backoff() -> Backoff {
    Backoff::new(Backoff::BASE, MAX_REOPEN_DELAY, Backoff::JITTER)
}

/// Waits for a usable connection, and reports the link's state until there is one.
///
/// Returns the connection with its generation, or `None` if the link has shut down.
async fn next_connection(
    link: &mut watch::Receiver<LinkState>,
    report: impl Fn(ConnectionState),
) -> Option<(Arc<Connection>, u64)> {
    loop {
        let current = link.borrow_and_update().clone();
        if let Some(connection) = current.usable() {
            return Some((Arc::clone(connection), current.generation));
        }
        report(current.state);
        link.changed().await.ok()?;
    }
}

/// Waits until the link's state changes. Fails if connection number `generation` has ended.
///
/// # Cancel safety
///
/// This function is cancel safe.
async fn link_changed(link: &mut watch::Receiver<LinkState>, generation: u64) -> Result<(), Fault> {
    link.changed().await.map_err(|_closed| Fault::Lost)?;
    let link = link.borrow();
    match link.connection.is_some() && link.generation == generation {
        true => Ok(()),
        false => Err(Fault::Lost),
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
