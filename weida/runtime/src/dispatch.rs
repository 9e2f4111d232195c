//! Accepts the streams that a peer opens and routes them to the endpoint at their path. A stream's
//! *head* is its preamble and header.
//!
//! ```text
//! accept_loop ─▶ inbound_stream ─▶ order ─▶ frames ─▶ data ─▶ sequence ─▶ delivery ─▶ endpoint queue
//!                (reads the head)                     (looks up the path in `table`)
//! ```

use std::future::Future;
use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use tokio_util::task::TaskTracker;

use crate::connection::Connection;

mod accept_loop;
mod accept_stream;
mod backlog;
mod by_path;
mod consumer;
mod data;
mod delivery;
mod flows;
mod frames;
mod inbound_stream;
mod incoming;
mod order;
mod pair_slot;
mod registry;
mod sequence;
mod table;

pub use consumer::{Consumer, ConsumerId, CreditGrant};
pub(crate) use delivery::EndpointReceiver;
pub use incoming::Incoming;
pub(crate) use pair_slot::PairSlot;
pub(crate) use registry::ConnectionRegistry;
use sequence::Sequencer;
pub(crate) use table::{EndpointHandler, EndpointTable, PathRegistration};

/// A cloneable handle to a [`Connection`] and the state for dispatching its inbound streams.
#[derive(Clone)]
pub(crate) struct ServedConnection(Arc<DispatchState>);

struct DispatchState {
    connection: Connection,
    table: Arc<EndpointTable>,
    /// Set on first use after HELLO. `None` without an ordering guarantee.
    sequence: OnceLock<Option<Box<Sequencer>>>,
    /// Whether a subscription to a path without a publisher has been logged.
    logged_missing_publisher: AtomicBool,
    /// Tasks that still deliver inbound messages. Closed when the accept loop ends.
    undelivered: TaskTracker,
}

impl ServedConnection {
    pub(crate) fn new(connection: Connection, table: Arc<EndpointTable>) -> Self {
        Self(Arc::new(DispatchState {
            connection,
            table,
            sequence: OnceLock::new(),
            logged_missing_publisher: AtomicBool::new(false),
            undelivered: TaskTracker::new(),
        }))
    }

    /// Returns the endpoints served on this connection: the listener's, or on a dialed connection
    /// its own table, which is empty until a subscriber registers a path.
    pub(crate) fn table(&self) -> &Arc<EndpointTable> {
        &self.0.table
    }

    /// Returns the endpoint that receives the peer's transfers and flows at `path`.
    /// A path that the access policy hides has none.
    fn endpoint(&self, path: &str) -> Option<EndpointHandler> {
        match self.access() {
            Some(access) if access.denies(path, false) => None,
            Some(_) | None => self.table().get(path),
        }
    }

    /// Waits until the connection is closed and all its messages are delivered or discarded. The
    /// connection counts against its binding's limits until then.
    pub(crate) async fn wait_until_delivered(&self) {
        self.0.undelivered.wait().await;
    }

    /// Returns the state for numbered messages, if an ordering guarantee was negotiated.
    fn sequence(&self) -> Option<&Sequencer> {
        let guarantees = &self.negotiated()?.guarantees;
        let sequence = self.0.sequence.get_or_init(|| {
            let limits = &self.shared().config.limits;
            let streams = self.link().guaranteed_inbound_streams(limits);
            Sequencer::negotiated(guarantees, limits, streams)
        });
        sequence.as_deref()
    }

    /// Runs `delivery` in a task that outlives the accept loop and that `wait_until_delivered`
    /// awaits.
    fn deliver_later(&self, delivery: impl Future<Output = ()> + Send + 'static) {
        let stop = self.shared().stop.clone();
        let undelivered = self.0.undelivered.token();
        self.shared().tasks.spawn(async move {
            stop.run_until_cancelled(delivery).await;
            drop(undelivered);
        });
    }
}

impl Deref for ServedConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0.connection
    }
}
