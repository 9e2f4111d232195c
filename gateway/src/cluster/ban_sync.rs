//! Copies the bans from the owner of shard 0 to the other gateways.
//!
//! The owner sends a version byte, and then the whole list as a length-delimited frame, at once and
//! after each change.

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
use weida_bridge::cluster::{Channel, PRIMARY_SHARD, ShardNetwork};

use crate::monitor::GatewayState;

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

/// Applies the bans of each owner of shard 0. They stay active between two owners. Never returns.
pub(crate) async fn follow(state: Arc<GatewayState>, network: Arc<ShardNetwork>) {
    loop {
        let mut channel = network.connect(PRIMARY_SHARD, SERVICE).await;
        if matches!(channel.read_u8().await, Ok(VERSION)) {
            let mut frames = LengthDelimitedCodec::builder()
                .max_frame_length(MAX_FRAME_BYTES)
                .new_read(channel);
            while let Some(Ok(row)) = frames.next().await {
                state.bans().set_copy(row.freeze()).await;
            }
        }
        sleep(RECONNECT_DELAY).await;
    }
}
