//! Detects that another gateway's process has ended, so that a standby need not wait for the lease.
//!
//! Every gateway stays connected to all others over weida, and both ends prove that they have the
//! cluster's key. A connection carries no messages. It shows that an address leads to a gateway,
//! because a closed port at a wrong address would prove nothing.

use std::collections::HashMap;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::net::{UdpSocket, lookup_host};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida::{
    AcceptedConnection, AccessPolicy, Binding, ClientTls, DeniedAccess, Identity, Limits,
    PeerIdentity, ReconnectPolicy, Requester, Runtime, RuntimeConfig, ServerTls, Trust,
};
use weida_cluster::{ClusterStatus, PortProbe};
use weida_engine::BoxFuture;
use weida_engine::adapter::members::GatewayPhase;

use super::address::{Addresses, unspecified};
use crate::process::{RunError, fatal};

/// The time limit for connecting to a gateway.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between two checks of a connection, and between two attempts to connect.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// How long attempts to connect fail before that is logged. A gateway that has just stopped is gone
/// before the others know.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// How long a gateway that stops waits for its connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The time between two datagrams of a probe. Linux sends a machine one ICMP error per second, for
/// the first datagram that arrives, so the probe competes with the packets of QUIC.
const PROBE_INTERVAL: Duration = Duration::from_millis(1);

/// How long a probe lasts, and how long a port counts as closed after that was reported.
const PROBE_TIME: Duration = Duration::from_millis(1200);

/// This gateway's end of the network. Dropping it closes all connections.
pub(super) struct Transport {
    /// The address at which other gateways reach this one.
    pub(super) address: String,
    runtime: Runtime,
    pub(super) peers: Arc<Peers>,
    _binding: Binding,
    tasks: JoinSet<()>,
}

/// The connections to the other gateways.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// The gateways that are not silent.
    by_address: Mutex<HashMap<String, Arc<Peer>>>,
}

/// The connection to another gateway.
#[derive(Debug)]
struct Peer {
    /// A runtime of its own closes the connection when the peer is dropped.
    runtime: Runtime,
    requester: Requester,
    /// The socket addresses that the gateway had at the last connection.
    targets: Mutex<Vec<SocketAddr>>,
    /// Starts a probe of these addresses.
    probe: Notify,
    /// When the last probe that found all of them closed has ended.
    closed_at: Mutex<Option<Instant>>,
    removed: CancellationToken,
}

/// Restricts each connection, as a weida listener does, until it has proved the cluster's key.
struct KeyHolders;

impl Transport {
    /// Accepts connections, and connects to the gateways that appear in `status`.
    pub(super) async fn start(
        lease: Duration,
        (bind, mut advertise): Addresses,
        identity: &Identity,
        status: watch::Receiver<ClusterStatus>,
    ) -> Result<Self, RunError> {
        let config = runtime_config(lease);
        let trust = Trust::pin(identity.fingerprint().map_err(fatal)?);
        let runtime = Runtime::new(config.clone()).map_err(fatal)?;
        let listener = runtime.listener().with_access_policy(Arc::new(KeyHolders));
        let tls = ServerTls::new(identity.clone()).require_client(trust.clone());
        let binding = listener.bind_quic(bind, tls).await.map_err(|error| {
            RunError::fatal(format!("cannot bind `cluster.bind`, {bind}: {error}"))
        })?;
        let bound_port = binding.local_addr().port();
        advertise.port.get_or_insert(bound_port);

        let tls = ClientTls::new(trust).with_identity(identity.clone());
        let peers = Arc::<Peers>::default();
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&peers).follow_members(status, config, tls));
        Ok(Self {
            address: advertise.to_string(),
            runtime,
            peers,
            _binding: binding,
            tasks,
        })
    }

    /// Closes all connections, and notifies the other gateways.
    pub(super) async fn close(mut self) {
        self.tasks.shutdown().await;
        let peers = std::mem::take(&mut *self.peers.by_address.lock());
        let runtimes = peers.values().map(|peer| peer.runtime.clone());
        let runtimes = runtimes.chain([self.runtime.clone()]);
        let drains = Vec::from_iter(runtimes.map(|runtime| runtime.drain(CLOSE_TIMEOUT)));
        join_all(drains).await;
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.peers.retain(|_| false);
    }
}

impl AccessPolicy for KeyHolders {
    fn accept(&self, connection: AcceptedConnection) -> BoxFuture<'static, ()> {
        connection.set_permitted(true);
        Box::pin(pending())
    }

    fn is_visible(&self, _peer: Option<&PeerIdentity>, _path: &str) -> bool {
        true
    }

    fn on_denied(&self, _denied: &DeniedAccess<'_>) {}
}

fn runtime_config(lease: Duration) -> RuntimeConfig {
    let idle_timeout = (lease / 4).clamp(Duration::from_secs(2), Duration::from_secs(30));
    let defaults = RuntimeConfig::default();
    RuntimeConfig {
        limits: Limits {
            keep_alive: idle_timeout / 8,
            idle_timeout,
            ..Limits::default()
        },
        // All gateways have the same key.
        max_connections_per_peer: defaults.max_connections,
        reconnect: ReconnectPolicy::never(),
        ..defaults
    }
}

impl Peers {
    fn peer(&self, address: &str) -> Option<Arc<Peer>> {
        self.by_address.lock().get(address).cloned()
    }

    /// Connects to each gateway that joins, and disconnects as soon as it is silent.
    async fn follow_members(
        self: Arc<Self>,
        mut status: watch::Receiver<ClusterStatus>,
        config: RuntimeConfig,
        tls: ClientTls,
    ) {
        let mut tasks = JoinSet::new();
        while status.changed().await.is_ok() {
            let mut live = status.borrow_and_update().gateways.clone();
            live.retain(|gateway| !gateway.is_self && gateway.state != GatewayPhase::Silent);
            let live = Vec::from_iter(live.into_iter().filter_map(|gateway| gateway.address));
            self.retain(|address| live.contains(address));
            while tasks.try_join_next().is_some() {}
            for address in live.into_iter().filter(|new| self.peer(new).is_none()) {
                let runtime = Runtime::with_handle(Handle::current(), config.clone());
                let peer = Arc::new(Peer {
                    requester: runtime.requester(tls.clone()),
                    runtime,
                    targets: Mutex::default(),
                    probe: Notify::new(),
                    closed_at: Mutex::default(),
                    removed: CancellationToken::new(),
                });
                self.by_address
                    .lock()
                    .insert(address.clone(), Arc::clone(&peer));
                let url = format!("weida://{address}/cluster");
                tasks.spawn(Box::pin(async move {
                    let both = async { tokio::join!(peer.connect(&address, &url), peer.probe()) };
                    peer.removed.run_until_cancelled(both).await;
                }));
            }
        }
    }

    fn retain(&self, keep: impl Fn(&String) -> bool) {
        for (_, peer) in self
            .by_address
            .lock()
            .extract_if(|address, _| !keep(address))
        {
            peer.removed.cancel();
        }
    }
}

impl PortProbe for Peers {
    fn is_closed(&self, address: &str) -> bool {
        let peer = self.peer(address).inspect(|peer| peer.probe.notify_one());
        let closed_at = peer.and_then(|peer| *peer.closed_at.lock());
        closed_at.is_some_and(|at| at.elapsed() < PROBE_TIME)
    }
}

impl Peer {
    fn is_connected(&self) -> bool {
        self.requester.peer_count() > 0
    }

    /// Stays connected. Never returns.
    async fn connect(&self, address: &str, url: &str) {
        let mut connected_at = Instant::now();
        let mut is_outage_logged = false;
        loop {
            while self.is_connected() {
                sleep(RECONNECT_DELAY).await;
                connected_at = Instant::now();
            }
            self.requester.disconnect(url);
            let error = match timeout(DIAL_TIMEOUT, self.requester.connect(url)).await {
                Ok(Ok(())) => {
                    let found = timeout(DIAL_TIMEOUT, lookup_host(address)).await;
                    *self.targets.lock() = found.into_iter().flatten().flatten().collect();
                    if is_outage_logged {
                        is_outage_logged = false;
                        info!(code = "CLU022", address, "gateway is reachable again");
                    }
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(_elapsed) => "no response".to_owned(),
            };
            if connected_at.elapsed() >= QUIET_TIME && !is_outage_logged {
                is_outage_logged = true;
                warn!(
                    code = "CLU021",
                    address,
                    error,
                    "cannot reach another gateway; if it is running, allow UDP to its address, or \
                     set its `cluster.bind` and `cluster.advertise`"
                );
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Tests on request whether the gateway's port is closed. Unlike a timeout, this tells a process
    /// that has ended from one that is busy. Never returns.
    async fn probe(&self) {
        loop {
            self.probe.notified().await;
            let targets = self.targets.lock().clone();
            let refusals = try_join_all(targets.into_iter().map(wait_for_refusal));
            if matches!(timeout(PROBE_TIME, refusals).await, Ok(Ok(all)) if !all.is_empty()) {
                *self.closed_at.lock() = Some(Instant::now());
            }
        }
    }
}

/// Sends single bytes, which QUIC ignores, until ICMP reports a closed port (RFC 1122 §4.1.3.1).
async fn wait_for_refusal(target: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind((unspecified(target.ip()), 0)).await?;
    socket.connect(target).await?;
    let is_refusal = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
    while !socket.send(&[0]).await.is_err_and(is_refusal) {
        sleep(PROBE_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
