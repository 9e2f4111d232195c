//! Copies the bans from the owner of shard 0 to the other gateways.
//!
//! The owner sends a version byte, and then the whole list as a length-delimited frame, at once and
//! after each change. Every other shard stores the list too, so that its next owner has the bans even
//! while shard 0 is unavailable.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::codec::LengthDelimitedCodec;
use weida_bridge::Store;
use weida_bridge::cluster::{Channel, PRIMARY_SHARD, ShardNetwork};
use weida_bridge::store::Batch;

use crate::monitor::{BANS_KEY, GatewayState};

const SERVICE: &str = "admin/bans";
const VERSION: u8 = 1;
/// The size limit of the list.
const MAX_FRAME_BYTES: usize = 64 << 20;
/// The pause before a gateway connects to the owner again.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// Sends the bans to each gateway that connects, until `shard` is removed.
pub(crate) async fn publish(shard: Arc<GatewayState>, network: Arc<ShardNetwork>) {
    let (mut channels, mut senders) = (network.listen(PRIMARY_SHARD, SERVICE), JoinSet::new());
    while let Some(Some(channel)) = shard.removed.run_until_cancelled(channels.recv()).await {
        while senders.try_join_next().is_some() {}
        senders.spawn(send(channel, shard.bans().watch_row()));
    }
}

async fn send(mut channel: Channel, mut rows: watch::Receiver<Option<Bytes>>) -> io::Result<()> {
    channel.write_u8(VERSION).await?;
    loop {
        let row = rows.borrow_and_update().clone();
        if let Some(row) = row {
            let length = u32::try_from(row.len()).map_err(io::Error::other)?;
            channel.write_u32(length).await?;
            channel.write_all(&row).await?;
            channel.flush().await?;
        }
        tokio::select! {
            Ok(()) = rows.changed() => {}
            // The other gateway sends nothing, so this is the end of the channel.
            _ = channel.read_u8() => return Ok(()),
        }
    }
}

/// Writes each change of the bans to the store of a shard other than 0, until that is closed.
pub(crate) async fn store(mut rows: watch::Receiver<Option<Bytes>>, store: Arc<dyn Store>) {
    rows.mark_changed();
    while rows.changed().await.is_ok() {
        let row = rows.borrow_and_update().clone();
        let Ok(stored) = store.get(BANS_KEY).await else {
            return;
        };
        if let Some(row) = row.filter(|row| Some(row) != stored.as_ref()) {
            let batch = Batch::new().put(BANS_KEY, row).without_size_limit();
            // After a failure, the next owner gets the previous list until it reaches shard 0.
            drop(async { store.batch(batch).await?.await }.await);
        }
    }
}

/// Applies the bans of each owner of shard 0. They stay active between two owners. Never returns.
pub(crate) async fn follow(state: Arc<GatewayState>, network: Arc<ShardNetwork>) {
    loop {
        let mut channel = network.connect(PRIMARY_SHARD, SERVICE).await;
        if matches!(channel.read_u8().await, Ok(VERSION)) {
            let mut frames = LengthDelimitedCodec::builder()
                .max_frame_length(MAX_FRAME_BYTES)
                .new_read(channel);
            while let Some(Ok(row)) = frames.next().await {
                state.bans().set_copy(row.freeze(), true).await;
            }
        }
        sleep(RECONNECT_DELAY).await;
    }
}
