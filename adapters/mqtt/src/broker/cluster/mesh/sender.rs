//! Sends the messages of one link, and applies the results that come back.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::io::{AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;
use weida_bridge::cluster::Channel;

use super::wire::{self, ReceiverFrame, SenderFrame};
use super::{MeshState, SERVICE};
use crate::broker::cluster::ForwardResult;
use crate::broker::cluster::frames::{self, FrameBuffer};
use crate::broker::session::CommitWaiter;

/// The pause after a channel has ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// Keeps a channel to `shard` open. Never returns.
pub(super) async fn run(mesh: Arc<MeshState>, shard: usize) {
    let link = mesh.peers.link(shard);
    loop {
        let (read, write) = tokio::io::split(mesh.network.connect(shard, SERVICE).await);
        link.set_up();
        mesh.peers.comparisons.request();
        let ((logged, versions), confirmed) = (watch::channel(0), AtomicU64::new(0));
        let Err(error) = tokio::select! {
            // The last results of a shard that has stopped must be read before a write fails.
            biased;
            result = receive(&mesh, shard, read, &logged) => result,
            result = confirm(&mesh, shard, versions, &confirmed) => result,
            result = send(&mesh, shard, write, &confirmed) => result,
        };
        link.set_down();
        debug!(shard, %error, "channel to another shard has ended");
        sleep(RECONNECT_DELAY).await;
    }
}

/// Lets publishers continue when the messages that were set aside are stored. Never returns.
pub(super) async fn release(mesh: Arc<MeshState>, shard: usize) {
    let (link, mut store) = (mesh.peers.link(shard), CommitWaiter::new(&mesh.journal));
    loop {
        link.has_aside.notified().await;
        let (messages, commit) = link.take_aside();
        poll_fn(|cx| store.poll(commit, cx)).await;
        messages.into_iter().for_each(|number| link.release(number));
    }
}

/// Reads the filter log for each of the shard's `versions`, and then has it `confirmed`.
async fn confirm(
    mesh: &MeshState,
    shard: usize,
    mut versions: watch::Receiver<u64>,
    confirmed: &AtomicU64,
) -> io::Result<Infallible> {
    loop {
        versions.changed().await.map_err(io::Error::other)?;
        let (version, reads) = (*versions.borrow_and_update(), &mesh.peers.reads);
        reads.wait(reads.request()).await;
        confirmed.store(version, Ordering::Relaxed);
        mesh.peers.link(shard).has_work.notify_one();
    }
}

async fn send(
    mesh: &MeshState,
    shard: usize,
    mut io: WriteHalf<Channel>,
    confirmed: &AtomicU64,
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
        let (commit, needs_ping) = link.take(frames::BATCH_BYTES, &mut batch);
        mesh.wait_for_store(commit).await;
        if needs_ping {
            frames.push(&SenderFrame::Ping);
        }
        for (sequence, follows, forward) in batch.drain(..) {
            let frame = forward.frame(sequence, follows);
            frames.push(&SenderFrame::Publish(Box::new(frame)));
        }
        if let version @ 1.. = confirmed.swap(0, Ordering::Relaxed) {
            frames.push(&SenderFrame::Confirm(version));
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

async fn receive(
    mesh: &MeshState,
    shard: usize,
    io: ReadHalf<Channel>,
    logged: &watch::Sender<u64>,
) -> io::Result<Infallible> {
    let (link, mut frames) = (mesh.peers.link(shard), frames::reader(io));
    loop {
        match frames::decode(frames.next().await)? {
            ReceiverFrame::Pong(is_full) => link.set_present(is_full),
            ReceiverFrame::Version(version, clock) => {
                mesh.peers.observe(clock);
                logged.send_replace(version);
            }
            ReceiverFrame::Result(sequence, result) => link.finish(sequence, result, None),
            ReceiverFrame::Reply(sequence, row) => {
                let reply = row.into_publish().map(|(reply, _)| Box::new(reply));
                link.finish(sequence, ForwardResult::Delivered, reply);
            }
            ReceiverFrame::Slow(sequence) => link.mark_slow(sequence),
            ReceiverFrame::Stalled(sequence, sessions) => link.mark_stalled(sequence, sessions),
            ReceiverFrame::Retry => mesh.notify_routes(),
        }
    }
}
