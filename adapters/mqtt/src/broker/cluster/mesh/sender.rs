//! Sends the messages of one link, and applies the results that come back.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::time::sleep;
use tracing::debug;
use weida_bridge::cluster::Channel;

use super::wire::{self, ReceiverFrame, SenderFrame};
use super::{MeshState, SERVICE};
use crate::broker::cluster::ForwardResult;
use crate::broker::cluster::frames::{self, FrameBuffer};
use crate::broker::session::{CommitWaiter, JournalToken};

/// The pause after a channel has ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// Keeps a channel to `shard` open. Never returns.
pub(super) async fn run(mesh: Arc<MeshState>, shard: usize) {
    let link = mesh.peers.link(shard);
    loop {
        let channel = (mesh.network).connect_from(mesh.shard, shard, SERVICE, wire::VERSION);
        let (read, write) = tokio::io::split(channel.await);
        link.set_up();
        mesh.peers.comparisons.request();
        let Err(error) = tokio::select! {
            // The last results of a shard that has stopped must be read before a write fails.
            biased;
            result = receive(&mesh, shard, read) => result,
            result = send(&mesh, shard, write) => result,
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

async fn send(
    mesh: &MeshState,
    shard: usize,
    mut io: WriteHalf<Channel>,
) -> io::Result<Infallible> {
    let (link, mut frames, mut batch) =
        (mesh.peers.link(shard), FrameBuffer::default(), Vec::new());
    loop {
        if let Some(confirmed) = link.take_ping() {
            let (id, series) = (mesh.id, link.series());
            frames.push(&SenderFrame::Ping {
                id,
                series,
                confirmed,
            });
        }
        let commit = link.take(frames::BATCH_BYTES, &mut batch);
        for message in batch.drain(..) {
            frames.push(&SenderFrame::Publish(Box::new(message.frame())));
        }
        // An old retained message would get a new version, and replace those of the next owner.
        if mesh.journal.is_fenced() {
            return std::future::pending().await;
        }
        if !frames.is_empty() {
            frames.write_to(&mut io).await?;
            continue;
        }
        tokio::select! {
            biased;
            () = link.has_work.notified() => {}
            () = mesh.wait_for_store(commit), if commit != JournalToken::COMMITTED => {}
        }
    }
}

async fn receive(mesh: &MeshState, shard: usize, io: ReadHalf<Channel>) -> io::Result<Infallible> {
    let (link, mut frames) = (mesh.peers.link(shard), frames::reader(io));
    loop {
        match frames::decode(frames.next().await)? {
            ReceiverFrame::Pong(is_full) => link.set_present(is_full),
            ReceiverFrame::FiltersChanged(clock) => {
                mesh.peers.observe(clock);
                mesh.peers.interest.has_changes.notify_one();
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
