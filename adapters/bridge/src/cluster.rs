//! Connects the components of a cluster's shards to each other, and describes the log that
//! replicates their stores. This module needs the `cluster` feature.
//!
//! A shard is a set of components and routes with its own store, which one gateway runs at a time.
//! A component offers a named service with [`ShardNetwork::listen`], and the components of other
//! shards open byte streams to it with [`ShardNetwork::connect`]. Both ends are gateways of the same
//! cluster, and trust each other. See `docs/decisions/0062-shards.md`.

mod latest;
mod log;
#[cfg(feature = "test-util")]
pub mod testing;

use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::sleep;

pub use self::latest::{AcceptedChannel, LatestChannels};
pub use self::log::{ANY_SEQUENCE, LogError, LogPart, LogSpec, MAX_RECORD_BYTES, ReplicatedLog};
use crate::BoxFuture;

/// The most shards of a cluster.
pub const MAX_SHARDS: usize = 64;

/// The shard that runs the components and routes that must exist only once.
pub const PRIMARY_SHARD: usize = 0;

/// The most bytes that a channel within the process buffers in each direction.
const LOCAL_BUFFER_BYTES: usize = 64 << 10;

/// The most channels that wait to be accepted by one service.
const BACKLOG: usize = 1024;

/// The pause before a service that is not available is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the shard of `key` among `shards`. Stored data depends on it, so it must never change.
#[must_use]
pub fn shard_of(key: &[u8], shards: usize) -> usize {
    let digest = Sha256::digest(key);
    u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]) as usize % shards
}

/// The place of a component in a cluster with several shards.
#[derive(Debug, Clone)]
pub struct ClusterContext {
    /// The network that connects the shards.
    pub network: Arc<ShardNetwork>,
    /// The component's shard. It is `None` for a front end, which is a listener that has no sessions
    /// or routes and relays each client to its shard.
    pub shard: Option<Shard>,
}

/// One ownership of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard {
    /// The number of the shard, from 0.
    pub index: usize,
    /// A number that is higher for each new owner of the shard.
    pub epoch: u64,
}

/// The traits of a [`Channel`].
pub trait ChannelIo: AsyncRead + AsyncWrite + Send + Sync + Unpin + fmt::Debug {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin + fmt::Debug> ChannelIo for T {}

/// An ordered byte stream between two components, with its own flow control.
///
/// It ends or fails when the other end is dropped, and within a few seconds if the other gateway
/// becomes unreachable. Data arrives completely if the writer is shut down before it is dropped.
pub type Channel = Box<dyn ChannelIo>;

/// Opens channels to other gateways, which pass them to [`ShardNetwork::service`].
pub trait ShardDialer: Send + Sync + fmt::Debug {
    /// Makes one attempt, in bounded time. Returns `None` if no other gateway offers the service.
    fn dial<'a>(&'a self, shard: usize, service: &'a str) -> BoxFuture<'a, Option<Channel>>;

    /// Returns whether the attempts to connect to the shard's owner keep failing.
    fn is_unreachable(&self, _shard: usize) -> bool {
        false
    }
}

/// The queues of the offered services, by shard and name.
type Services = Mutex<HashMap<(usize, String), mpsc::Sender<Channel>>>;

/// The receiver of a service's channels. Dropping it withdraws the offer, and ends the channels
/// that have not been received.
#[derive(Debug)]
pub struct ServiceListener {
    channels: mpsc::Receiver<Channel>,
    services: Arc<Services>,
}

impl ServiceListener {
    /// Waits for the next channel. Returns `None` if a later offer has replaced this one.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn recv(&mut self) -> Option<Channel> {
        self.channels.recv().await
    }
}

impl Stream for ServiceListener {
    type Item = Channel;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Channel>> {
        self.channels.poll_recv(cx)
    }
}

impl Drop for ServiceListener {
    fn drop(&mut self) {
        // A sender that has reserved a slot can still queue a channel. That channel stays open for
        // as long as any sender of the queue exists.
        self.channels.close();
        self.services.lock().retain(|_, sender| !sender.is_closed());
    }
}

/// The services of the shards that this process runs, and the way to those of other processes.
#[derive(Debug)]
pub struct ShardNetwork {
    shards: usize,
    services: Arc<Services>,
    dialer: OnceLock<Arc<dyn ShardDialer>>,
    /// For each shard, its own connection to the log of [`LogPart::Filters`]. They must be set
    /// before a shard starts, or the shard cannot confirm subscriptions.
    pub filter_logs: OnceLock<Vec<Arc<dyn ReplicatedLog>>>,
}

impl ShardNetwork {
    /// Creates a network that reaches only this process, until it has a dialer.
    #[must_use]
    pub fn new(shards: usize) -> Arc<Self> {
        Arc::new(Self {
            shards,
            services: Arc::default(),
            dialer: OnceLock::new(),
            filter_logs: OnceLock::new(),
        })
    }

    /// Sets the way to other gateways. Later calls have no effect.
    pub fn set_dialer(&self, dialer: Arc<dyn ShardDialer>) {
        self.dialer.get_or_init(|| dialer);
    }

    /// See [`ShardDialer::is_unreachable`].
    #[must_use]
    pub fn is_unreachable(&self, shard: usize) -> bool {
        (self.dialer.get()).is_some_and(|dialer| dialer.is_unreachable(shard))
    }

    /// Returns the number of shards.
    #[must_use]
    pub const fn shards(&self) -> usize {
        self.shards
    }

    /// Offers a service until the listener is dropped. This replaces an earlier offer.
    #[must_use]
    pub fn listen(&self, shard: usize, service: &str) -> ServiceListener {
        let ((sender, channels), services) = (mpsc::channel(BACKLOG), Arc::clone(&self.services));
        services.lock().insert((shard, service.to_owned()), sender);
        ServiceListener { channels, services }
    }

    /// Returns the queue of a service that this process offers. Do not keep it after sending.
    #[must_use]
    pub fn service(&self, shard: usize, service: &str) -> Option<mpsc::Sender<Channel>> {
        let key = (shard, service.to_owned());
        self.services.lock().get(&key).cloned()
    }

    /// Opens a channel to a service, waiting for as long as no gateway offers it.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The service may get a channel that has already ended.
    pub async fn connect(&self, shard: usize, service: &str) -> Channel {
        loop {
            if let Some(queue) = self.service(shard, service) {
                let (ours, theirs) = tokio::io::duplex(LOCAL_BUFFER_BYTES);
                if queue.send(Box::new(theirs)).await.is_ok() {
                    return Box::new(ours);
                }
            } else if let Some(dialer) = self.dialer.get()
                && let Some(channel) = dialer.dial(shard, service).await
            {
                return channel;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn shards_of_keys_do_not_change() {
        // SHA-256 of "abc" starts with 0xba7816bf (FIPS 180-4).
        assert_eq!(shard_of(b"abc", 64), 0x3f);
        assert_eq!(shard_of(b"abc", 7), 0xba78_16bf % 7);
    }

    #[tokio::test(start_paused = true)]
    async fn channel_ends_if_it_is_queued_just_after_its_service_has_stopped() {
        let network = ShardNetwork::new(1);
        let listener = network.listen(0, "echo");
        let slot = network.service(0, "echo").unwrap().try_reserve_owned();
        drop(listener);
        let (mut ours, theirs) = tokio::io::duplex(1);
        slot.unwrap().send(Box::new(theirs));
        let ended = tokio::time::timeout(RETRY_DELAY, ours.read_u8()).await;
        ended.unwrap().unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn connect_waits_for_the_next_owner() {
        let network = ShardNetwork::new(2);
        drop(network.listen(1, "echo"));
        let _other_shard = network.listen(0, "echo");
        let next_owner = async {
            sleep(Duration::from_secs(20)).await;
            network.listen(1, "echo").recv().await.unwrap()
        };
        let (mut client, mut server) = tokio::join!(network.connect(1, "echo"), next_owner);
        client.write_u8(7).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 7);
    }
}
