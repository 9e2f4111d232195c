//! Carries the channels between shards from one gateway to another, over weida.
//!
//! A channel is one request, whose topic is `SHARD/SERVICE`. The reply confirms that the service
//! exists, and the two payloads are the channel's two directions. Both ends prove that they have
//! the cluster's key.
//!
//! Every gateway stays connected to all others, and reports these [`Links`] to the coordinator.

use std::collections::HashMap;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::net::{UdpSocket, lookup_host};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida::{
    AcceptedConnection, AccessPolicy, Binding, ClientTls, DeniedAccess, ErrorCode, Identity,
    IncomingRequest, Limits, PeerIdentity, ReconnectPolicy, Replier, Requester, Runtime,
    RuntimeConfig, ServerTls, TransferMeta, Trust,
};
use weida_bridge::BoxFuture;
use weida_bridge::adapter::members::{GatewayPhase, GatewayView};
use weida_bridge::cluster::{Channel, ShardDialer, ShardNetwork};
use weida_cluster::{ClusterStatus, Links};

use super::address::{Addresses, unspecified};
use crate::config::ClusterConfig;
use crate::process::{RunError, fatal};

/// The most channels from one gateway to another. QUIC keeps about 40 bytes for each unused one.
const MAX_CHANNELS: u32 = 110_000;

/// The most bytes that wait for the reader of a channel.
const CHANNEL_WINDOW_BYTES: u64 = 64 << 10;

/// The time limit for connecting to a gateway, and again for opening a channel.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between two checks of a connection, and between two attempts to connect.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// How long attempts to connect fail before that is logged. A gateway that has just handed over its
/// shards is gone before the others know.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// How long a gateway that stops waits for the delivery of its last bytes.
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
    pub(super) dialer: Arc<Dialer>,
    _binding: Binding,
    tasks: JoinSet<()>,
}

/// The connections to the other gateways.
#[derive(Debug)]
pub(super) struct Dialer {
    status: watch::Receiver<ClusterStatus>,
    /// The gateways that are not silent, by address.
    peers: Mutex<HashMap<String, Arc<Peer>>>,
}

/// The connection to another gateway. Dropping it ends the channels that this gateway has opened.
#[derive(Debug)]
struct Peer {
    /// A runtime of its own can close the connection while channels still use it.
    runtime: Runtime,
    requester: Requester,
    /// Set while an outage lasts that has been logged.
    is_unreachable: AtomicBool,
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
    /// Accepts channels for the services of `network`, and becomes its dialer.
    pub(super) async fn start(
        cluster: &ClusterConfig,
        (bind, mut advertise): Addresses,
        identity: &Identity,
        network: &Arc<ShardNetwork>,
        status: watch::Receiver<ClusterStatus>,
    ) -> Result<Self, RunError> {
        let config = runtime_config(cluster.lease.get());
        let trust = Trust::pin(identity.fingerprint().map_err(fatal)?);
        let path = format!("/cluster/{}", cluster.name);
        let runtime = Runtime::new(config.clone()).map_err(fatal)?;
        let listener = runtime.listener().with_access_policy(Arc::new(KeyHolders));
        let replier = listener.replier(&path).map_err(fatal)?;
        let tls = ServerTls::new(identity.clone()).require_client(trust.clone());
        let binding = listener.bind_quic(bind, tls).await.map_err(|error| {
            RunError::fatal(format!("cannot bind `cluster.bind`, {bind}: {error}"))
        })?;
        let bound_port = binding.local_addr().port();
        advertise.port.get_or_insert(bound_port);

        let tls = ClientTls::new(trust).with_identity(identity.clone());
        let peers = Mutex::default();
        let dialer = Arc::new(Dialer { status, peers });
        network.set_dialer(Arc::<Dialer>::clone(&dialer));
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(replier, Arc::clone(network)));
        tasks.spawn(Arc::clone(&dialer).follow_members(config, tls, path));
        Ok(Self {
            address: advertise.to_string(),
            runtime,
            dialer,
            _binding: binding,
            tasks,
        })
    }

    /// Delivers the data of the channels that were shut down, and closes all connections.
    pub(super) async fn close(mut self) {
        self.tasks.shutdown().await;
        let peers = std::mem::take(&mut *self.dialer.peers.lock());
        let runtimes = peers.values().map(|peer| peer.runtime.clone());
        let runtimes = runtimes.chain([self.runtime.clone()]);
        let drains = Vec::from_iter(runtimes.map(|runtime| runtime.drain(CLOSE_TIMEOUT)));
        join_all(drains).await;
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.dialer.retain_peers(|_| false);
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
            max_concurrent_bidi_streams: MAX_CHANNELS,
            max_concurrent_uni_streams: 16,
            stream_receive_window: CHANNEL_WINDOW_BYTES,
            // Stalled channels must not use up the window of the connection.
            connection_receive_window: 2 * u64::from(MAX_CHANNELS) * CHANNEL_WINDOW_BYTES,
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

/// Passes the channels that other gateways open to their services.
async fn accept(replier: Replier, network: Arc<ShardNetwork>) {
    // The backlogs of the services bound these tasks.
    let mut replies = JoinSet::new();
    while let Ok(request) = replier.accept().await {
        while replies.try_join_next().is_some() {}
        let backlog = (request.meta().topic.as_deref()).and_then(|topic| {
            let (shard, service) = topic.split_once('/')?;
            network.service(shard.parse().ok()?, service)
        });
        match backlog.and_then(|backlog| backlog.try_reserve_owned().ok()) {
            Some(permit) => drop(replies.spawn(confirm(request, permit))),
            None => request.refuse(ErrorCode::Rejected).await,
        }
    }
}

async fn confirm(mut request: IncomingRequest, permit: mpsc::OwnedPermit<Channel>) {
    let reader = request.take_body();
    if let Ok(Ok(writer)) = timeout(DIAL_TIMEOUT, request.reply(TransferMeta::default())).await {
        permit.send(Box::new(tokio::io::join(reader, writer)));
    }
}

impl Dialer {
    fn peer(&self, address: &str) -> Option<Arc<Peer>> {
        self.peers.lock().get(address).cloned()
    }

    /// Returns the gateway that owns `shard`, unless that is this one.
    fn owner(&self, shard: usize) -> Option<Arc<Peer>> {
        let gateways = &self.status.borrow().gateways;
        let is_owner = |other: &&GatewayView| !other.is_self && other.shards.contains(&shard);
        self.peer(gateways.iter().find(is_owner)?.address.as_ref()?)
    }

    /// Connects to each gateway that joins, and ends the channels to it as soon as it is silent.
    async fn follow_members(self: Arc<Self>, config: RuntimeConfig, tls: ClientTls, path: String) {
        let (mut status, mut tasks) = (self.status.clone(), JoinSet::new());
        while status.changed().await.is_ok() {
            let mut live = status.borrow_and_update().gateways.clone();
            live.retain(|gateway| !gateway.is_self && gateway.state != GatewayPhase::Silent);
            let live = Vec::from_iter(live.into_iter().filter_map(|gateway| gateway.address));
            self.retain_peers(|address| live.contains(address));
            while tasks.try_join_next().is_some() {}
            for address in live.into_iter().filter(|new| self.peer(new).is_none()) {
                let runtime = Runtime::with_handle(Handle::current(), config.clone());
                let peer = Arc::new(Peer {
                    requester: runtime.requester(tls.clone()),
                    runtime,
                    is_unreachable: AtomicBool::new(false),
                    targets: Mutex::default(),
                    probe: Notify::new(),
                    closed_at: Mutex::default(),
                    removed: CancellationToken::new(),
                });
                self.peers.lock().insert(address.clone(), Arc::clone(&peer));
                let url = format!("weida://{address}{path}");
                tasks.spawn(Box::pin(async move {
                    let both = async { tokio::join!(peer.connect(&address, &url), peer.probe()) };
                    peer.removed.run_until_cancelled(both).await;
                }));
            }
        }
    }

    fn retain_peers(&self, keep: impl Fn(&String) -> bool) {
        for (_, peer) in self.peers.lock().extract_if(|address, _| !keep(address)) {
            peer.removed.cancel();
        }
    }
}

impl ShardDialer for Dialer {
    fn dial<'a>(&'a self, shard: usize, service: &'a str) -> BoxFuture<'a, Option<Channel>> {
        Box::pin(async move {
            let peer = self.owner(shard).filter(|peer| peer.is_connected())?;
            let open = async {
                let meta = TransferMeta::default().with_topic(format!("{shard}/{service}"));
                let (writer, reply) = peer.requester.open(meta).await.ok()?;
                Some(Box::new(tokio::io::join(reply.recv().await.ok()?, writer)) as Channel)
            };
            let open = timeout(DIAL_TIMEOUT, open);
            peer.removed.run_until_cancelled(open).await?.ok()?
        })
    }

    fn is_unreachable(&self, shard: usize) -> bool {
        (self.owner(shard)).is_some_and(|peer| peer.is_unreachable.load(Ordering::Relaxed))
    }
}

impl Links for Dialer {
    fn is_connected(&self, address: &str) -> bool {
        self.peer(address).is_some_and(|peer| peer.is_connected())
    }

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
                    if self.is_unreachable.swap(false, Ordering::Relaxed) {
                        info!(code = "CLU022", address, "gateway is reachable again");
                    }
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(_elapsed) => "no response".to_owned(),
            };
            if connected_at.elapsed() >= QUIET_TIME
                && !self.is_unreachable.swap(true, Ordering::Relaxed)
            {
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
