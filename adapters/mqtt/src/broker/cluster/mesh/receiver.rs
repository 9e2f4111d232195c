//! Accepts the channels of other shards, delivers their messages, and sends the results.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::hash::BuildHasher as _;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::OwnedMutexGuard;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};
use tracing::debug;
use weida_bridge::BoxFuture;
use weida_bridge::cluster::{Channel, LatestChannels, ServiceListener};

use super::MeshState;
use super::delivery::{self, ChannelState, DeliveryState, Outcome};
use super::wire::{self, ReceiverFrame, SenderFrame};
use crate::broker::GroupHandle;
use crate::broker::cluster::frames::{self, FrameBuffer, FrameReader};
use crate::broker::cluster::{ForwardMode, ForwardResult, PublishFrame};
use crate::broker::io::PauseBudget;
use crate::broker::router::SinkWaker;
use crate::broker::session::{CommitWaiter, JournalToken, StoreHealth, WakeList};

/// How long a shard that stops waits for the results of the messages that it has received.
const FINISH_TIMEOUT: Duration = Duration::from_millis(250);
/// The most messages that are delivered before their subscribers are woken.
const BATCH_MESSAGES: usize = 128;
/// The number of undelivered messages that are remembered for the messages that follow them.
const MAX_FAILURES: usize = 16_384;

/// The messages that another shard has delivered here, on any channel.
#[derive(Default)]
struct Received {
    /// The [`MeshState::id`] of that shard, and its last sequence number.
    last: (u64, u64),
    /// The series in its last ping.
    series: u64,
    /// Commits when all of them are stored.
    commit: JournalToken,
}

/// Serves the latest channel of each shard until the mesh stops.
pub(super) async fn accept(mesh: Arc<MeshState>, mut channels: ServiceListener) {
    let latest = Arc::new(LatestChannels::new(mesh.network.shards(), wire::VERSION));
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = mesh.stop.cancelled() => break,
            Some(ended) = tasks.join_next() => {
                if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
                    std::panic::resume_unwind(panic);
                }
            }
            Some(channel) = channels.recv() => {
                tasks.spawn(serve(Arc::clone(&mesh), Arc::clone(&latest), channel));
            }
        }
    }
    drop(channels);
    let finished = async { while tasks.join_next().await.is_some() {} };
    // The senders repeat the remaining messages at the next owner.
    let _: Result<(), _> = timeout(FINISH_TIMEOUT, finished).await;
}

async fn serve(mesh: Arc<MeshState>, latest: Arc<LatestChannels<Received>>, channel: Channel) {
    let Some(accepted) = latest.accept(channel).await else {
        return;
    };
    let mut inbound = InboundChannel {
        shard: accepted.shard,
        received: accepted.state,
        groups: Vec::new(),
        store: CommitWaiter::new(&mesh.journal),
        state: Arc::new(ChannelState {
            pauses: Mutex::new(PauseBudget::new(Instant::now())),
            output: Mutex::default(),
        }),
        uncommitted: VecDeque::new(),
        waiting: FuturesUnordered::new(),
        failures: BTreeMap::new(),
        mesh,
    };
    let served = inbound.run(frames::reader(accepted.channel));
    if let Some(Err(error)) = accepted.replaced.run_until_cancelled(served).await {
        debug!(shard = accepted.shard, %error, "channel from another shard has ended");
    }
}

/// The receiving end of one channel.
struct InboundChannel {
    mesh: Arc<MeshState>,
    shard: usize,
    received: OwnedMutexGuard<Received>,
    /// The listener groups, each with a waker for when undelivered messages should be retried.
    groups: Vec<(Arc<str>, GroupHandle, Arc<SinkWaker>)>,
    store: CommitWaiter,
    state: Arc<ChannelState>,
    /// Results that only wait for the store.
    uncommitted: VecDeque<(JournalToken, u64, ForwardResult)>,
    /// Results that wait for subscribers, each with its sequence number and its topic's hash. The
    /// sender's queue bounds their number.
    waiting: FuturesUnordered<BoxFuture<'static, ((u64, u64), Outcome)>>,
    /// The results of the last messages that were not delivered, with their topics' hashes.
    failures: BTreeMap<u64, (ForwardResult, u64)>,
}

impl InboundChannel {
    /// Runs until the channel fails, or until the mesh has stopped and all results are sent.
    async fn run(&mut self, mut frames: FrameReader<Channel>) -> io::Result<()> {
        let mut stopped = std::pin::pin!(self.mesh.stop.clone().cancelled_owned());
        let (logged, mut next) = (Arc::clone(&self.mesh.peers.interest.versions.requested), 0);
        let (mut output, mut is_open) = (FrameBuffer::default(), true);
        while is_open || !(self.uncommitted.is_empty() && self.waiting.is_empty()) {
            let mut has_more = false;
            tokio::select! {
                biased;
                () = &mut stopped, if is_open => is_open = false,
                version = logged.wait(next) => {
                    next = version + 1;
                    self.state.send(&ReceiverFrame::FiltersChanged(self.mesh.peers.clock()));
                }
                result = poll_fn(|cx| self.poll_step(&mut frames, is_open, cx)) => {
                    has_more = result?;
                }
            }
            if self.mesh.journal.is_fenced() {
                return Ok(());
            }
            std::mem::swap(&mut output, &mut *self.state.output.lock());
            output.write_to(frames.get_mut()).await?;
            if has_more {
                // Lets the subscribers run before the next batch.
                tokio::task::yield_now().await;
            }
        }
        frames.get_mut().shutdown().await
    }

    /// Delivers a batch of messages if the channel `is_open`, and collects the frames to send.
    /// Returns whether the batch was full.
    fn poll_step(
        &mut self,
        frames: &mut FrameReader<Channel>,
        is_open: bool,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        let (mesh, mut wakes, mut count) = (Arc::clone(&self.mesh), WakeList::default(), 0);
        let transaction = mesh.journal.atomic_batch();
        while is_open
            && count < BATCH_MESSAGES
            && let Poll::Ready(item) = frames.poll_next_unpin(cx)
        {
            count += 1;
            match frames::decode(item)? {
                SenderFrame::Publish(frame) => self.on_publish(*frame, &mut wakes),
                SenderFrame::Ping {
                    id,
                    series,
                    confirmed,
                } => {
                    self.received.series = series;
                    if self.received.last.0 != id {
                        self.received.last = (id, 0);
                    }
                    if confirmed.id == mesh.id {
                        let versions = &mesh.peers.interest.versions;
                        versions.finish(self.shard, confirmed.version);
                    }
                    let is_full = mesh.journal.health() == StoreHealth::Full;
                    self.state.send(&ReceiverFrame::Pong(is_full));
                }
            }
        }
        drop((transaction, wakes));
        while let Poll::Ready(Some((key, (result, commit)))) = self.waiting.poll_next_unpin(cx) {
            self.finish(key, result, commit);
        }
        while let Some(&(commit, sequence, result)) = self.uncommitted.front()
            && self.store.poll(commit, cx).is_ready()
        {
            self.uncommitted.pop_front();
            self.state.send(&ReceiverFrame::Result(sequence, result));
        }
        for (_, _, waker) in &self.groups {
            waker.register(cx.waker());
            if waker.take_retry() {
                self.state.send(&ReceiverFrame::Retry);
            }
        }
        match count < BATCH_MESSAGES && self.state.output.lock().is_empty() {
            true => Poll::Pending,
            false => Poll::Ready(Ok(count == BATCH_MESSAGES)),
        }
    }

    fn on_publish(&mut self, frame: PublishFrame<'_>, wakes: &mut WakeList) {
        let (sequence, is_routed) = (frame.sequence, frame.header.mode != ForwardMode::Client);
        let topic = FxBuildHasher.hash_one(&frame.content.0.topic);
        let (key, is_once) = ((sequence, topic), frame.header.is_once);
        let mesh = Arc::clone(&self.mesh);
        let link = mesh.peers.link(self.shard);
        if is_once && !link.set_received(self.received.series, frame.generation, sequence) {
            // The copies may have come from an earlier owner, and may not be stored yet.
            return self.finish(key, ForwardResult::Delivered, link.save_positions());
        }
        if sequence <= self.received.last.1 && !is_routed && !frame.is_late {
            // The result was lost with the previous channel.
            return self.finish(key, ForwardResult::Delivered, self.received.commit);
        }
        self.received.last.1 = self.received.last.1.max(sequence);
        if let Some(failure) = self.blocking_failure(&frame, topic) {
            return self.finish(key, failure, JournalToken::COMMITTED);
        }
        let Some(index) = self.group(&frame.header.group) else {
            return self.finish(key, ForwardResult::NoSubscriber, JournalToken::COMMITTED);
        };
        let (_, group, waker) = &self.groups[index];
        let sinks = group.router.waiting_sinks();
        let version = sinks.version();
        let (progress, commit) = delivery::deliver(group, frame, &self.state, wakes);
        if is_routed
            && !matches!(progress, DeliveryState::Done((result, _)) if result >= ForwardResult::Sent)
        {
            sinks.wait(version, waker);
        }
        self.received.commit = self.received.commit.max(commit);
        if is_once && commit != JournalToken::COMMITTED {
            // This is in the same atomic batch as the copies.
            link.save_positions();
        }
        match progress {
            DeliveryState::Done((result, commit)) => self.finish(key, result, commit),
            DeliveryState::Waiting(outcome) => {
                self.waiting
                    .push(Box::pin(async move { (key, outcome.await) }));
            }
        }
    }

    /// Returns the result of an undelivered message whose retry `frame` must not overtake.
    ///
    /// The route retries a message only if no shard has delivered it. So it is refused only if it
    /// goes to no other shard, or if its subscribers are those that could not take the earlier one.
    fn blocking_failure(&self, frame: &PublishFrame<'_>, topic: u64) -> Option<ForwardResult> {
        let &(failure, failed_topic) = self.failures.get(&frame.follows?)?;
        let header = &frame.header;
        let is_blocked = match failed_topic == topic {
            true => header.is_exclusive || header.audience.assigned.is_empty(),
            false => header.is_exclusive && failure != ForwardResult::NoSubscriber,
        };
        is_blocked.then_some(failure)
    }

    /// Returns the index of a listener group. A reload may have added it.
    fn group(&mut self, name: &str) -> Option<usize> {
        let known = self.groups.iter().position(|group| *group.0 == *name);
        known.or_else(|| {
            let mut groups = (self.mesh.groups)().into_iter();
            let (name, group) = groups.find(|group| *group.0 == *name)?;
            self.groups
                .push((name, group, Arc::new(SinkWaker::remote())));
            Some(self.groups.len() - 1)
        })
    }

    fn finish(
        &mut self,
        (sequence, topic): (u64, u64),
        result: ForwardResult,
        commit: JournalToken,
    ) {
        // A rejected message is not retried, so later ones may follow it.
        if result < ForwardResult::Sent && result != ForwardResult::Rejected {
            self.failures.insert(sequence, (result, topic));
            if self.failures.len() > MAX_FAILURES {
                self.failures.pop_first();
            }
        }
        match commit {
            JournalToken::COMMITTED => self.state.send(&ReceiverFrame::Result(sequence, result)),
            _ => self.uncommitted.push_back((commit, sequence, result)),
        }
    }
}
