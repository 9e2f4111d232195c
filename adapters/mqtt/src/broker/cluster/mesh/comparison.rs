//! Repairs this shard's retained messages from those of the other shards.
//!
//! A shard sends its digests, and the other answers with the changes in the buckets that differ.
//! This happens with all shards whenever one has reconnected, because a shard that fails may have
//! sent a change to only some of them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};
use weida_bridge::cluster::{Channel, ServiceListener};

use super::MeshState;
use crate::broker::cluster::ContentFrame;
use crate::broker::cluster::frames::{self, FrameBuffer};

pub(super) const SERVICE: &str = "mqtt/retained";

/// The time between two comparisons without a reconnection, for each shard of the cluster.
const INTERVAL: Duration = Duration::from_secs(10);
/// The time limit for one frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The digests of each listener group.
type Request = Vec<(Arc<str>, Vec<u64>)>;
/// A change with the index of its group in the request, or `None` at the end.
type Response<'a> = Option<(usize, ContentFrame<'a>)>;

/// Compares with `shard` in every round. Never returns.
pub(super) async fn run(mesh: Arc<MeshState>, shard: usize) {
    let (rounds, shards) = (&mesh.peers.comparisons, mesh.network.shards() as u32);
    loop {
        let round = rounds.next(shard, INTERVAL * shards).await;
        match fetch(&mesh, mesh.network.connect(shard, SERVICE).await).await {
            Ok(()) => rounds.finish(shard, round),
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

async fn fetch(mesh: &MeshState, channel: Channel) -> io::Result<()> {
    let (groups, mut frames) = ((mesh.groups)(), frames::reader(channel));
    let digests = groups.iter();
    let digests =
        digests.map(|(name, group)| (Arc::clone(name), group.router.retained().digests()));
    let mut output = FrameBuffer::default();
    output.push(&Request::from_iter(digests));
    output.write_to(frames.get_mut()).await?;
    while let Some((group, frame)) =
        frames::decode::<Response<'_>>(timeout(FRAME_TIMEOUT, frames.next()).await?)?
    {
        let now = Instant::now();
        let change = groups
            .get(group)
            .zip(frame.into_content(Duration::ZERO, now));
        let ((_, group), content) = change.ok_or(io::ErrorKind::InvalidData)?;
        group.router.retained().apply(&content, now);
    }
    Ok(())
}

/// Answers the other shards, each of which has one request at a time, and repeats it if it fails.
pub(super) async fn accept(mesh: Arc<MeshState>, channels: ServiceListener) {
    let serve = |channel| answer(&mesh, channel).map(drop);
    channels.for_each_concurrent(None, serve).await;
}

async fn answer(mesh: &MeshState, channel: Channel) -> io::Result<()> {
    let (mut frames, mut output) = (frames::reader(channel), FrameBuffer::default());
    let request: Request = frames::decode(timeout(FRAME_TIMEOUT, frames.next()).await?)?;
    for (name, group) in (mesh.groups)() {
        let (index, mut after) = (request.iter().position(|theirs| theirs.0 == name), None);
        while let Some(index) = index
            && let Some(changes) =
                (group.router.retained()).differences(&request[index].1, &mut after)
        {
            for change in changes {
                output.push(&Response::Some((index, change.frame())));
                if output.is_full() {
                    timeout(FRAME_TIMEOUT, output.write_to(frames.get_mut())).await??;
                }
            }
            tokio::task::yield_now().await;
        }
    }
    output.push(&Response::None);
    timeout(FRAME_TIMEOUT, output.write_to(frames.get_mut())).await??;
    frames.get_mut().shutdown().await
}
