//! Channels of which a service serves one for each shard, so that messages stay in order.
//!
//! The sender starts with four big-endian 64-bit numbers: the version of the service's protocol,
//! its shard, its epoch and the number of the attempt. The receiver replies with one byte when it
//! has stopped serving that shard's previous channel.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{Channel, RETRY_DELAY, Shard, ShardNetwork};

/// The time limit for the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest channel from each shard to one service, with a state `S` that passes to the next.
#[derive(Debug)]
pub struct LatestChannels<S> {
    version: u64,
    shards: Box<[Mutex<Latest<S>>]>,
}

#[derive(Debug, Default)]
struct Latest<S> {
    /// The epoch and the number of the attempt.
    attempt: (u64, u64),
    replaced: CancellationToken,
    state: Arc<tokio::sync::Mutex<S>>,
}

/// A channel that [`LatestChannels`] has accepted.
#[derive(Debug)]
pub struct AcceptedChannel<S> {
    /// The shard that has opened it.
    pub shard: usize,
    /// The channel, after the handshake.
    pub channel: Channel,
    /// The shard's next channel waits until this is dropped.
    pub state: OwnedMutexGuard<S>,
    /// Cancelled when the shard opens another channel.
    pub replaced: CancellationToken,
}

impl ShardNetwork {
    /// Opens a channel from the shard `from` to a service that uses [`LatestChannels`] with the
    /// same `version`. Waits for as long as no gateway accepts it.
    ///
    /// # Cancel safety
    /// This method is cancel safe, but may have ended the previous channel.
    pub async fn connect_from(
        &self,
        from: Shard,
        shard: usize,
        service: &str,
        version: u64,
    ) -> Channel {
        static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
        loop {
            let mut channel = self.connect(shard, service).await;
            let attempt = ATTEMPTS.fetch_add(1, Ordering::Relaxed);
            let hello = [version, from.index as u64, from.epoch, attempt].map(u64::to_be_bytes);
            let handshake = async {
                channel.write_all(hello.as_flattened()).await?;
                channel.flush().await?;
                channel.read_u8().await
            };
            if let Ok(Ok(_)) = timeout(HANDSHAKE_TIMEOUT, handshake).await {
                return channel;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

impl<S: Default> LatestChannels<S> {
    /// Creates the state for `shards` shards that use `version` of the service's protocol.
    #[must_use]
    pub fn new(shards: usize, version: u64) -> Self {
        let shards = (0..shards).map(|_| Mutex::default()).collect();
        Self { version, shards }
    }

    /// Performs the handshake of [`ShardNetwork::connect_from`], in bounded time. Returns `None` if
    /// that fails, or if the shard has opened a later channel.
    ///
    /// # Cancel safety
    /// This method is cancel safe, but may have ended the previous channel.
    pub async fn accept(&self, channel: Channel) -> Option<AcceptedChannel<S>> {
        let accepted = timeout(HANDSHAKE_TIMEOUT, self.handshake(channel)).await;
        accepted.ok()?.ok()
    }

    async fn handshake(&self, mut channel: Channel) -> io::Result<AcceptedChannel<S>> {
        let version = channel.read_u64().await?;
        let shard = channel.read_u64().await? as usize;
        let attempt = (channel.read_u64().await?, channel.read_u64().await?);
        let Some(latest) = self.shards.get(shard).filter(|_| version == self.version) else {
            warn!(version, "another gateway runs an incompatible release");
            return Err(io::ErrorKind::InvalidData.into());
        };
        let replaced = CancellationToken::new();
        let state = {
            let mut latest = latest.lock();
            // Epochs start again if the shard's log is lost, so only an open channel counts.
            if attempt < latest.attempt && latest.state.try_lock().is_err() {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            latest.attempt = attempt;
            std::mem::replace(&mut latest.replaced, replaced.clone()).cancel();
            Arc::clone(&latest.state)
        };
        let state = state.lock_owned().await;
        channel.write_u8(0).await?;
        channel.flush().await?;
        Ok(AcceptedChannel {
            shard,
            channel,
            state,
            replaced,
        })
    }
}
