//! Carries the channels between shards from one gateway to another, over weida.
//!
//! A channel is one request, whose topic is `SHARD/SERVICE`. The reply confirms that the service
//! exists, and the two payloads are the channel's two directions. Both ends prove that they have
//! the cluster's key.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida::{
    Binding, ClientTls, ErrorCode, Identity, IncomingRequest, Limits, ReconnectPolicy, Replier,
    Requester, Runtime, RuntimeConfig, ServerTls, TransferMeta, Trust,
};
use weida_bridge::BoxFuture;
use weida_bridge::cluster::{Channel, ShardDialer, ShardNetwork};
use weida_cluster::{ClusterStatus, GatewayPhase};

use super::address::Addresses;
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
}

/// The connection to another gateway. Dropping it ends the channels that this gateway has opened.
struct Peer {
    url: String,
    runtime: Runtime,
    requester: Requester,
    /// It is locked during an attempt to connect.
    outage: tokio::sync::Mutex<Option<Outage>>,
    /// Set while an outage lasts that has been logged.
    is_unreachable: AtomicBool,
    removed: CancellationToken,
}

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
        let listener = runtime.listener();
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
        });
        network.set_dialer(Arc::<Dialer>::clone(&dialer));
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(replier, Arc::clone(network)));
        tasks.spawn(warn_of_shared_address(dialer.status.clone()));
        tasks.spawn(Arc::clone(&dialer).disconnect_former_members());
        Ok(Self {
            address: advertise.to_string(),
            runtime,
            dialer,
            _binding: binding,
            _tasks: tasks,
        })
    }

    /// Delivers the data of the channels that were shut down, and closes all connections.
    pub(super) async fn close(self) {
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

/// Warns if another gateway has this one's address. Connections to it would succeed, but end here.
async fn warn_of_shared_address(mut status: watch::Receiver<ClusterStatus>) {
    let mut address = None;
    let is_shared = |status: &ClusterStatus| {
        let mut gateways = status.gateways.iter();
        let Some(own) = gateways.clone().find(|gateway| gateway.is_self) else {
            return false;
        };
        address.clone_from(&own.address);
        gateways.any(|other| {
            other.state == GatewayPhase::Active
                && other.address == own.address
                && other.name != own.name
        })
    };
    if status.wait_for(is_shared).await.is_ok() {
        warn!(
            code = "CLU021",
            address, "another gateway has the same address; set `cluster.advertise` on each"
        );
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
    fn owner(&self, shard: usize) -> Option<(String, Arc<Peer>)> {
        let status = self.status.borrow();
        let shard = status.shards.get(shard).filter(|shard| !shard.is_local)?;
        let address = shard.owner_address.clone()?;
        let mut peers = self.peers.lock();
        if !peers.contains_key(&address) {
            // A runtime of its own can close the connection while channels still use it.
            let runtime = Runtime::with_handle(self.executor.clone(), self.config.clone());
            let peer = Peer {
                url: format!("weida://{address}{}", self.path),
                requester: runtime.requester(self.tls.clone()),
                runtime,
                outage: tokio::sync::Mutex::default(),
                is_unreachable: AtomicBool::new(false),
                removed: CancellationToken::new(),
            };
            peers.insert(address.clone(), Arc::new(peer));
        }
        let peer = Arc::clone(peers.get(&address)?);
        Some((address, peer))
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
            let (address, peer) = self.owner(shard)?;
            let dial = async {
                peer.connect(&address).await?;
                let channel = peer.open(format!("{shard}/{service}"));
                timeout(DIAL_TIMEOUT, channel).await.ok()?.ok()
            };
            peer.removed.run_until_cancelled(dial).await?
        })
    }

    fn is_unreachable(&self, shard: usize) -> bool {
        (self.owner(shard)).is_some_and(|(_, peer)| peer.is_unreachable.load(Ordering::Relaxed))
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

impl Peer {
    /// Connects if necessary. Concurrent callers share one attempt.
    async fn connect(&self, address: &str) -> Option<()> {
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
