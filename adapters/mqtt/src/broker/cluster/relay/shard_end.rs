//! The state of a listener in a shard: the front ends that relay clients to it.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weida_bridge::cluster::{ServiceListener, ShardNetwork, shard_of};

use super::{with_more_handshakes, without_rates};
use crate::broker::session::{ConnectionHandle, DisconnectRequest};
use crate::config::Limits;

/// The state of a listener in a shard.
#[derive(Debug)]
pub(crate) struct ShardEnd {
    network: Arc<ShardNetwork>,
    service: String,
    index: usize,
    /// The front ends that have an open channel, by ID.
    front_ends: Mutex<HashMap<u64, Weak<RelayedConnections>>>,
}

/// The connections that one front end relays.
#[derive(Debug)]
pub(crate) struct RelayedConnections {
    /// Cancelled when the shard or the front end shuts down.
    pub(crate) stop: CancellationToken,
    /// Set when the front end shuts down.
    ack_timeout: OnceLock<Duration>,
    closers: Mutex<HashMap<u64, oneshot::Sender<DisconnectRequest>>>,
}

/// The entry of one connection in [`RelayedConnections`], which is removed on drop.
#[derive(Debug)]
pub(crate) struct RelayedConnection {
    connections: Arc<RelayedConnections>,
    number: u64,
    closed: oneshot::Receiver<DisconnectRequest>,
}

impl ShardEnd {
    pub(super) fn new(network: Arc<ShardNetwork>, service: String, index: usize) -> Self {
        Self {
            network,
            service,
            index,
            front_ends: Mutex::default(),
        }
    }

    /// Offers the listener to the front ends.
    pub(crate) fn listen(&self) -> ServiceListener {
        self.network.listen(self.index, &self.service)
    }

    pub(super) fn owns(&self, client_id: &str) -> bool {
        shard_of(client_id.as_bytes(), self.network.shards()) == self.index
    }

    /// Returns the connections of a front end. `stop` is cancelled when the shard shuts down.
    pub(crate) fn connections(
        &self,
        front_end: u64,
        stop: &CancellationToken,
    ) -> Arc<RelayedConnections> {
        let mut front_ends = self.front_ends.lock();
        front_ends.retain(|_, connections| connections.strong_count() > 0);
        let known = front_ends.get(&front_end).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let connections = Arc::new(RelayedConnections {
                stop: stop.child_token(),
                ack_timeout: OnceLock::new(),
                closers: Mutex::default(),
            });
            front_ends.insert(front_end, Arc::downgrade(&connections));
            connections
        })
    }

    /// Returns the limits for the shard's admission. A login continues after its front end has
    /// evicted the connection, so the shard needs its own bound.
    pub(crate) fn admission_limits(&self, limits: &Limits) -> Limits {
        let front_ends = self.front_ends.lock().len().max(1);
        without_rates(with_more_handshakes(limits, front_ends))
    }
}

impl RelayedConnections {
    pub(crate) fn insert(self: Arc<Self>, number: u64) -> RelayedConnection {
        let (closer, closed) = oneshot::channel();
        self.closers.lock().insert(number, closer);
        RelayedConnection {
            connections: self,
            number,
            closed,
        }
    }

    /// Asks all connections to close once they have acknowledged their publishes in flight.
    pub(crate) fn shut_down(&self, ack_timeout: Duration) {
        self.ack_timeout.get_or_init(|| ack_timeout);
        self.stop.cancel();
    }

    /// Asks a connection to close, unless it has ended.
    pub(crate) fn close(&self, number: u64, request: DisconnectRequest) {
        if let Some(closer) = self.closers.lock().remove(&number) {
            let _: Result<(), DisconnectRequest> = closer.send(request);
        }
    }
}

impl RelayedConnection {
    /// Waits until the front end or a shutdown closes the connection, and tells its driver.
    pub(crate) async fn close_on_request(&mut self, client: &Weak<ConnectionHandle>) {
        let request = tokio::select! {
            biased;
            Ok(request) = &mut self.closed => request,
            () = self.connections.stop.cancelled() => {
                if let Some(ack_timeout) = self.connections.ack_timeout.get() {
                    if let Some(client) = client.upgrade() {
                        client.drain();
                    }
                    Box::pin(sleep(*ack_timeout)).await;
                }
                DisconnectRequest::Shutdown
            }
        };
        if let Some(client) = client.upgrade() {
            client.close(request);
        }
    }
}

impl Drop for RelayedConnection {
    fn drop(&mut self) {
        self.connections.closers.lock().remove(&self.number);
    }
}
