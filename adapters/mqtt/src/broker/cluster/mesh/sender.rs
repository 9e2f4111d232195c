//! Sends the messages of one link, and applies the filters and results that come back.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use weida_bridge::cluster::Channel;

use super::wire::{self, FrameBuffer, PublishFrame, ReceiverFrame, SenderFrame};
use super::{MeshState, SERVICE};
use crate::broker::cluster::ForwardResult;
use crate::broker::session::{CommitWaiter, JournalToken, StoreHealth};

/// The size of the messages in one write.
const BATCH_BYTES: usize = 64 << 10;

/// The pause after a channel has ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// How often a message that waits for the store checks whether the store is still healthy.
const HEALTH_INTERVAL: Duration = Duration::from_millis(100);

/// A version of the filters, which is confirmed after the message with the given sequence number.
/// The earlier messages were matched against older filters.
type PendingConfirmation = Mutex<Option<(u64, u64)>>;

/// Keeps a channel to `shard` open until the mesh stops.
pub(super) async fn run(mesh: Arc<MeshState>, shard: usize) {
    let link = mesh.peers.link(shard);
    let reconnect = async {
        loop {
            let (read, write) = tokio::io::split(mesh.network.connect(shard, SERVICE).await);
            link.set_up();
            let confirmation = PendingConfirmation::default();
            let Err(error) = tokio::select! {
                // The last results of a shard that has stopped must be read before a write fails.
                biased;
                result = receive(&mesh, shard, read, &confirmation) => result,
                result = send(&mesh, shard, write, &confirmation) => result,
            };
            link.set_down();
            debug!(shard, %error, "channel to another shard has ended");
            sleep(RECONNECT_DELAY).await;
        }
    };
    let _: Option<Infallible> = mesh.stop.run_until_cancelled(reconnect).await;
}

async fn send(
    mesh: &MeshState,
    shard: usize,
    mut io: WriteHalf<Channel>,
    confirmation: &PendingConfirmation,
) -> io::Result<Infallible> {
    let (link, mut frames, mut batch) =
        (mesh.peers.link(shard), FrameBuffer::default(), Vec::new());
    io.write_u8(wire::VERSION).await?;
    frames.push(&SenderFrame::Hello {
        shard: mesh.shard.index,
        epoch: mesh.shard.epoch,
        id: mesh.id,
    });
    frames.write_to(&mut io).await?;
    loop {
        let sent = link.take(BATCH_BYTES, &mut batch);
        let exchanges = batch.iter().flat_map(|(.., forward)| &forward.exchange);
        let commits = exchanges.map(|exchange| exchange.commit());
        if let Some(commit) = commits.reduce(JournalToken::max) {
            wait_for_store(mesh, commit).await;
        }
        let now = Instant::now();
        for (sequence, follows, forward) in batch.drain(..) {
            let frame = PublishFrame::new(sequence, follows, &forward, now);
            frames.push(&SenderFrame::Publish(Box::new(frame)));
        }
        let due = confirmation.lock().take_if(|(_, after)| *after <= sent);
        if let Some((version, _)) = due {
            frames.push(&SenderFrame::Confirm(version));
        }
        let released = link.take_released();
        if !released.is_empty() {
            frames.push(&SenderFrame::Release(released));
        }
        // An old retained message would get a new version, and replace those of the next owner.
        if mesh.journal.is_fenced() {
            return std::future::pending().await;
        }
        match frames.is_empty() {
            true => link.has_work.notified().await,
            false => frames.write_to(&mut io).await?,
        }
    }
}

/// Waits until the IDs of QoS 2 exchanges are stored, so that the next owner of this shard would
/// repeat them. A full or failing store does not block the link.
async fn wait_for_store(mesh: &MeshState, commit: JournalToken) {
    let mut store = CommitWaiter::new(&mesh.journal);
    while mesh.journal.health() == StoreHealth::Healthy {
        let committed = poll_fn(|cx| store.poll(commit, cx));
        if timeout(HEALTH_INTERVAL, committed).await.is_ok() {
            return;
        }
    }
}

async fn receive(
    mesh: &MeshState,
    shard: usize,
    io: ReadHalf<Channel>,
    confirmation: &PendingConfirmation,
) -> io::Result<Infallible> {
    let (link, mut frames) = (mesh.peers.link(shard), wire::reader(io));
    let (mut changes, mut is_first) = (Vec::new(), true);
    loop {
        match wire::decode(frames.next().await)? {
            ReceiverFrame::Filters(more) => changes.extend(more),
            ReceiverFrame::Version(version, clock) => {
                mesh.peers.observe(clock);
                let replaces_all = std::mem::take(&mut is_first);
                mesh.peers
                    .apply(shard, &std::mem::take(&mut changes), replaces_all);
                mesh.notify_routes();
                // A pending confirmation keeps its position, so that new filters cannot delay it.
                let mut pending = confirmation.lock();
                *pending = Some((
                    version,
                    pending.map_or_else(|| link.last(), |(_, after)| after),
                ));
                link.has_work.notify_one();
            }
            ReceiverFrame::Result(sequence, result) => link.finish(sequence, result, None),
            ReceiverFrame::Reply(sequence, row) => {
                let reply = row.into_publish().map(|(reply, _)| Box::new(reply));
                link.finish(sequence, ForwardResult::Delivered, reply);
            }
            ReceiverFrame::Slow(sequence) => link.mark_slow(sequence),
            ReceiverFrame::Stalled(sequence, sessions) => {
                link.mark_stalled(sequence, shard, sessions)
            }
            ReceiverFrame::Retry => mesh.notify_routes(),
        }
    }
}
