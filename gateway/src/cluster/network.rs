//! Carries the channels between shards from one gateway to another, over weida.
//!
//! A channel is one request, whose topic is `SHARD/SERVICE`. The reply confirms that the service
//! exists, and the two payloads are the channel's two directions. Both ends prove that they have
//! the cluster's key.
//!
//! Every gateway stays connected to all others, and reports these [`Links`] to the coordinator.

use std::collections::HashMap;
use std::fmt;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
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
use weida_bridge::cluster::{Channel, ShardDialer, ShardNetwork};
use weida_cluster::{ClusterStatus, GatewayPhase, Link, Links};

use super::address::{Addresses, unspecified};
use crate::config::ClusterConfig;
use crate::process::{RunError, fatal};

/// The most channels from one gateway to another. QUIC keeps about 40 bytes for each unused one.
const MAX_CHANNELS: u32 = 110_000;

/// The most bytes that wait for the reader of a channel.
const CHANNEL_WINDOW_BYTES: u64 = 64 << 10;

/// The time limit for connecting to a gateway, and again for opening a channel.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause after a failed attempt to connect.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// How long attempts to connect fail before that is logged. A gateway that has just handed over its
/// shards is gone before the others know.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// How long a gateway that stops waits for the delivery of its last bytes.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The time between two datagrams that test whether a gateway's port is still open.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// How long a port counts as closed after that was reported. Linux sends one report per second.
const CLOSED_TIME: Duration = Duration::from_secs(2);

/// This gateway's end of the network. Dropping it closes all connections.
pub(super) struct Transport {
    /// The address at which other gateways reach this one.
    pub(super) address: String,
    runtime: Runtime,
    dialer: Arc<Dialer>,
    _binding: Binding,
    _tasks: JoinSet<()>,
}

struct Dialer {
    /// The main runtime. The admin API dials from its own runtime, which shuts down first.
    executor: Handle,
    config: RuntimeConfig,
    tls: ClientTls,
    path: String,
    status: watch::Receiver<ClusterStatus>,
    /// The other gateways by address.
    peers: Mutex<HashMap<String, Arc<Peer>>>,
    /// The parent of each [`Peer::removed`].
    stopped: CancellationToken,
}

/// The connection to another gateway. Dropping it ends the channels that this gateway has opened.
struct Peer {
    address: String,
    url: String,
    runtime: Runtime,
    requester: Requester,
    /// It is locked during an attempt to connect.
    outage: tokio::sync::Mutex<Option<Outage>>,
    /// Set while an outage lasts that has been logged.
    is_unreachable: AtomicBool,
    /// One for each IP address that the gateway had at the last connection.
    probes: Mutex<Vec<PortProbe>>,
    removed: CancellationToken,
}

/// Detects a closed UDP port by ICMP (RFC 1122 §4.1.3.1). Unlike a timeout, this tells a process that
/// has ended from one that is busy.
struct PortProbe {
    socket: UdpSocket,
    closed_until: Instant,
}

/// Restricts each connection, as a weida listener does, until it has proved the cluster's key.
struct KeyHolders;

/// A series of failed attempts to connect.
struct Outage {
    since: Instant,
    retry_at: Instant,
}

impl Transport {
    /// Accepts channels for the services of `network`, and becomes its dialer.
    pub(super) async fn start(
        cluster: &ClusterConfig,
        Addresses {
            bind,
            mut advertise,
        }: Addresses,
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

        let dialer = Arc::new(Dialer {
            executor: Handle::current(),
            config,
            tls: ClientTls::new(trust).with_identity(identity.clone()),
            path,
            status,
            peers: Mutex::default(),
            stopped: CancellationToken::new(),
        });
        network.set_dialer(Arc::<Dialer>::clone(&dialer));
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(replier, Arc::clone(network)));
        tasks.spawn(Arc::clone(&dialer).disconnect_former_members());
        Ok(Self {
            address: advertise.to_string(),
            runtime,
            dialer,
            _binding: binding,
            _tasks: tasks,
        })
    }

    pub(super) fn links(&self) -> Arc<dyn Links> {
        Arc::<Dialer>::clone(&self.dialer)
    }

    /// Delivers the data of the channels that were shut down, and closes all connections.
    pub(super) async fn close(self) {
        self.dialer.stopped.cancel();
        let peers = std::mem::take(&mut *self.dialer.peers.lock());
        let runtimes = peers.values().map(|peer| peer.runtime.clone());
        let runtimes = runtimes.chain([self.runtime.clone()]);
        let drains = Vec::from_iter(runtimes.map(|runtime| runtime.drain(CLOSE_TIMEOUT)));
        join_all(drains).await;
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.dialer.stopped.cancel();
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

impl PortProbe {
    fn new(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind((unspecified(address.ip()), 0))?;
        socket.connect(address)?;
        socket.set_nonblocking(true)?;
        let closed_until = Instant::now();
        Ok(Self {
            socket,
            closed_until,
        })
    }

    /// Sends a byte, which QUIC ignores. The call fails if an earlier one was refused.
    fn send(&mut self) {
        if (self.socket.send(&[0])).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        {
            self.closed_until = Instant::now() + CLOSED_TIME;
        }
    }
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
        match reserve(&request, &network) {
            Some(permit) => drop(replies.spawn(confirm(request, permit))),
            None => request.refuse(ErrorCode::Rejected).await,
        }
    }
}

/// Reserves a slot in the backlog of the requested service.
fn reserve(
    request: &IncomingRequest,
    network: &ShardNetwork,
) -> Option<mpsc::OwnedPermit<Channel>> {
    let (shard, service) = request.meta().topic.as_deref()?.split_once('/')?;
    let backlog = network.service(shard.parse().ok()?, service)?;
    backlog.try_reserve_owned().ok()
}

async fn confirm(mut request: IncomingRequest, permit: mpsc::OwnedPermit<Channel>) {
    let reader = request.take_body();
    if let Ok(Ok(writer)) = timeout(DIAL_TIMEOUT, request.reply(TransferMeta::default())).await {
        permit.send(Box::new(tokio::io::join(reader, writer)));
    }
}

impl Dialer {
    /// Returns the gateway that owns `shard`, unless that is this one.
    fn owner(&self, shard: usize) -> Option<Arc<Peer>> {
        let status = self.status.borrow();
        let shard = status.shards.get(shard).filter(|shard| !shard.is_local)?;
        Some(self.peer(shard.owner_address.as_ref()?))
    }

    fn peer(&self, address: &str) -> Arc<Peer> {
        let mut peers = self.peers.lock();
        let peer = peers.entry(address.to_owned()).or_insert_with(|| {
            // A runtime of its own can close the connection while channels still use it.
            let runtime = Runtime::with_handle(self.executor.clone(), self.config.clone());
            let peer = Arc::new(Peer {
                address: address.to_owned(),
                url: format!("weida://{address}{}", self.path),
                requester: runtime.requester(self.tls.clone()),
                runtime,
                outage: tokio::sync::Mutex::default(),
                is_unreachable: AtomicBool::new(false),
                probes: Mutex::default(),
                removed: self.stopped.child_token(),
            });
            self.executor.spawn(Arc::clone(&peer).watch());
            peer
        });
        Arc::clone(peer)
    }

    /// Ends the channels to a gateway as soon as it is silent and has lost its shards.
    async fn disconnect_former_members(self: Arc<Self>) {
        let mut status = self.status.clone();
        while status.changed().await.is_ok() {
            let status = status.borrow_and_update();
            let gateways = status.gateways.iter();
            let live = gateways.filter(|gateway| gateway.state != GatewayPhase::Silent);
            let owners = status.shards.iter().map(|shard| &shard.owner_address);
            let addresses = live.map(|gateway| &gateway.address).chain(owners).flatten();
            self.retain_peers(|address| addresses.clone().any(|known| known == address));
        }
    }

    fn retain_peers(&self, keep: impl Fn(&str) -> bool) {
        let mut peers = self.peers.lock();
        for (_, peer) in peers.extract_if(|address, _| !keep(address)) {
            peer.removed.cancel();
        }
    }
}

impl ShardDialer for Dialer {
    fn dial<'a>(&'a self, shard: usize, service: &'a str) -> BoxFuture<'a, Option<Channel>> {
        Box::pin(async move {
            let peer = self.owner(shard)?;
            let dial = async {
                peer.connect().await?;
                let channel = peer.open(format!("{shard}/{service}"));
                timeout(DIAL_TIMEOUT, channel).await.ok()?.ok()
            };
            peer.removed.run_until_cancelled(dial).await?
        })
    }

    fn is_unreachable(&self, shard: usize) -> bool {
        (self.owner(shard)).is_some_and(|peer| peer.is_unreachable.load(Ordering::Relaxed))
    }
}

impl Links for Dialer {
    fn link(&self, address: &str) -> Link {
        let (peer, now) = (self.peer(address), Instant::now());
        let closed_until = peer
            .probes
            .lock()
            .iter()
            .map(|probe| probe.closed_until)
            .min();
        match closed_until {
            Some(until) if now < until => Link::Closed,
            _ if peer.requester.peer_count() > 0 => Link::Up,
            _ => Link::Down,
        }
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

impl Peer {
    /// Stays connected and probes the port, until the peer is removed.
    async fn watch(self: Arc<Self>) {
        let connect = async {
            loop {
                self.connect().await;
                sleep(RECONNECT_DELAY).await;
            }
        };
        let probe = async {
            loop {
                self.probes.lock().iter_mut().for_each(PortProbe::send);
                sleep(PROBE_INTERVAL).await;
            }
        };
        let both = Box::pin(async { tokio::join!(connect, probe) });
        self.removed.run_until_cancelled(both).await;
    }

    /// Connects if necessary. Concurrent callers share one attempt.
    async fn connect(&self) -> Option<()> {
        let address = self.address.as_str();
        let mut outage = self.outage.lock().await;
        if self.requester.peer_count() > 0 {
            return Some(());
        }
        let now = Instant::now();
        if outage.as_ref().is_some_and(|outage| now < outage.retry_at) {
            return None;
        }
        self.requester.disconnect(&self.url);
        let attempt = Box::pin(self.requester.connect(&self.url));
        let error = match timeout(DIAL_TIMEOUT, attempt).await {
            Ok(Ok(())) => {
                *outage = None;
                let found = timeout(DIAL_TIMEOUT, lookup_host(address)).await;
                let probes = found.into_iter().flatten().flatten().map(PortProbe::new);
                *self.probes.lock() = probes.collect::<Result<_, _>>().unwrap_or_default();
                if self.is_unreachable.swap(false, Ordering::Relaxed) {
                    info!(code = "CLU022", address, "gateway is reachable again");
                }
                return Some(());
            }
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => "no response".to_owned(),
        };
        let outage = outage.get_or_insert(Outage {
            since: now,
            retry_at: now,
        });
        outage.retry_at = Instant::now() + RECONNECT_DELAY;
        if outage.since.elapsed() >= QUIET_TIME
            && !self.is_unreachable.swap(true, Ordering::Relaxed)
        {
            warn!(
                code = "CLU021",
                address,
                error,
                "cannot reach another gateway; if it is running, allow UDP to its address, or set \
                 its `cluster.bind` and `cluster.advertise`"
            );
        }
        None
    }

    async fn open(&self, topic: String) -> weida::Result<Channel> {
        let meta = TransferMeta::default().with_topic(topic);
        let (writer, reply) = self.requester.open(meta).await?;
        Ok(Box::new(tokio::io::join(reply.recv().await?, writer)))
    }
}

#[cfg(test)]
mod tests;
