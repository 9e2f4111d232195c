//! Accepts the channels of other shards, delivers their messages, and sends the results.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::hash::BuildHasher as _;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use rustc_hash::{FxBuildHasher, FxHashMap};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};
use weida_bridge::BoxFuture;
use weida_bridge::cluster::{Channel, ServiceListener};

use super::MeshState;
use super::delivery::{self, DeliveryState};
use super::wire::{self, ReceiverFrame, SenderFrame};
use crate::broker::GroupHandle;
use crate::broker::cluster::frames::{self, FrameBuffer, FrameReader};
use crate::broker::cluster::{ForwardMode, ForwardResult, PublishFrame};
use crate::broker::io::PauseBudget;
use crate::broker::router::SinkWaker;
use crate::broker::session::{CommitWaiter, JournalToken, StoreHealth, WakeList};
use crate::broker::store::rows::MessageRow;

/// The time limit for the first frame of a channel.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shard that stops waits for the results of the messages that it has received.
const FINISH_TIMEOUT: Duration = Duration::from_millis(250);
/// The most messages that are delivered before their subscribers are woken.
const BATCH_MESSAGES: usize = 128;
/// The number of undelivered messages that are remembered for the messages that follow them.
const MAX_FAILURES: usize = 16_384;

/// The last message that one owner of another shard has delivered here, on any channel.
#[derive(Debug, Default)]
struct LinkPosition {
    sequence: u64,
    /// Commits when all messages up to `sequence` are stored.
    commit: JournalToken,
}

/// The current owner of another shard.
#[derive(Debug, Default)]
struct RemoteOwner {
    epoch: u64,
    id: u64,
    position: Arc<Mutex<LinkPosition>>,
    task: Option<AbortHandle>,
}

/// Serves the latest channel of each shard until the mesh stops.
pub(super) async fn accept(mesh: Arc<MeshState>, mut channels: ServiceListener) {
    let mut senders = Vec::from_iter((0..mesh.network.shards()).map(|_| RemoteOwner::default()));
    let (mut greetings, mut tasks) = (FuturesUnordered::new(), JoinSet::new());
    loop {
        tokio::select! {
            () = mesh.stop.cancelled() => break,
            Some(channel) = channels.recv() => {
                greetings.push(timeout(HELLO_TIMEOUT, greet(channel)));
            }
            Some(greeting) = greetings.next() => {
                let Ok(Some((shard, epoch, id, frames))) = greeting else { continue };
                let Some(sender) = senders.get_mut(shard) else { continue };
                // The epoch can also fall, if the shard's log was lost. The owner with the higher
                // one has then stopped.
                let is_connected = sender.task.as_ref().is_some_and(|task| !task.is_finished());
                if epoch < sender.epoch && is_connected {
                    continue;
                }
                if sender.id != id {
                    (sender.epoch, sender.id, sender.position) = (epoch, id, Arc::default());
                }
                sender.task.iter().for_each(AbortHandle::abort);
                let receiver = InboundChannel::new(&mesh, shard, &sender.position);
                sender.task = Some(tasks.spawn(receiver.run(frames)));
            }
            Some(ended) = tasks.join_next() => {
                if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
    drop((channels, greetings));
    let finished = async { while tasks.join_next().await.is_some() {} };
    // The senders repeat the remaining messages at the next owner.
    let _: Result<(), _> = timeout(FINISH_TIMEOUT, finished).await;
}

/// Reads the sender's shard, epoch and ID.
async fn greet(mut channel: Channel) -> Option<(usize, u64, u64, FrameReader<Channel>)> {
    let version = channel.read_u8().await.ok()?;
    if version != wire::VERSION {
        warn!(version, "another shard runs an incompatible release");
        return None;
    }
    let mut frames = frames::reader(channel);
    match frames::decode(frames.next().await).ok()? {
        SenderFrame::Hello { shard, epoch, id } => Some((shard, epoch, id, frames)),
        SenderFrame::Publish(_) | SenderFrame::Confirm(_) | SenderFrame::Ping => None,
    }
}

/// Identifies a received message until its result is sent.
#[derive(Debug, Clone, Copy)]
struct MessageKey {
    sequence: u64,
    /// A hash of the topic.
    topic: u64,
}

/// The state of one channel.
struct InboundChannel {
    mesh: Arc<MeshState>,
    shard: usize,
    position: Arc<Mutex<LinkPosition>>,
    /// The listener groups, each with a waker for when undelivered messages should be retried.
    groups: Vec<(Arc<str>, GroupHandle, Arc<SinkWaker>)>,
    store: CommitWaiter,
    pauses: Arc<Mutex<PauseBudget>>,
    /// Results that only wait for the store.
    uncommitted: VecDeque<(JournalToken, u64, ForwardResult)>,
    /// Results that wait for subscribers. The sender's queue bounds their number.
    waiting: FuturesUnordered<BoxFuture<'static, (MessageKey, DeliveryState)>>,
    /// The results of the last messages that were not delivered, with their topics' hashes.
    failures: FxHashMap<u64, (ForwardResult, u64)>,
    /// The keys of `failures`, oldest first.
    failure_order: VecDeque<u64>,
    output: FrameBuffer,
}

impl InboundChannel {
    fn new(mesh: &Arc<MeshState>, shard: usize, position: &Arc<Mutex<LinkPosition>>) -> Self {
        Self {
            mesh: Arc::clone(mesh),
            shard,
            position: Arc::clone(position),
            groups: Vec::new(),
            store: CommitWaiter::new(&mesh.journal),
            pauses: Arc::new(Mutex::new(PauseBudget::new(Instant::now()))),
            uncommitted: VecDeque::new(),
            waiting: FuturesUnordered::new(),
            failures: FxHashMap::default(),
            failure_order: VecDeque::new(),
            output: FrameBuffer::default(),
        }
    }

    async fn run(mut self, mut frames: FrameReader<Channel>) {
        if let Err(error) = self.serve(&mut frames).await {
            debug!(shard = self.shard, %error, "channel from another shard has ended");
        }
    }

    async fn serve(&mut self, frames: &mut FrameReader<Channel>) -> io::Result<()> {
        let mut stopped = std::pin::pin!(self.mesh.stop.clone().cancelled_owned());
        let mut versions = self.mesh.peers.interest.versions.requested.subscribe();
        versions.mark_changed();
        self.pong();
        loop {
            let has_more = tokio::select! {
                biased;
                () = &mut stopped => break,
                Ok(()) = versions.changed() => {
                    let (version, clock) = (*versions.borrow_and_update(), self.mesh.peers.clock());
                    self.output.push(&ReceiverFrame::Version(version, clock));
                    false
                }
                result = poll_fn(|cx| self.poll_step(frames, cx)) => result?,
            };
            if self.mesh.journal.is_fenced() {
                return Ok(());
            }
            self.output.write_to(frames.get_mut()).await?;
            if has_more {
                // Lets the subscribers run before the next batch.
                tokio::task::yield_now().await;
            }
        }
        while !(self.uncommitted.is_empty() && self.waiting.is_empty()) {
            poll_fn(|cx| {
                self.poll_results(cx);
                match self.output.is_empty() {
                    true => Poll::Pending,
                    false => Poll::Ready(()),
                }
            })
            .await;
            self.output.write_to(frames.get_mut()).await?;
        }
        frames.get_mut().shutdown().await
    }

    fn pong(&mut self) {
        let is_full = self.mesh.journal.health() == StoreHealth::Full;
        self.output.push(&ReceiverFrame::Pong(is_full));
    }

    /// Delivers a batch of messages, and collects the frames to send. Returns whether the batch was
    /// full.
    fn poll_step(
        &mut self,
        frames: &mut FrameReader<Channel>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        let (mesh, position) = (Arc::clone(&self.mesh), Arc::clone(&self.position));
        let (versions, mut wakes, mut count) =
            (&mesh.peers.interest.versions, WakeList::default(), 0);
        let mut position = position.lock();
        let transaction = mesh.journal.atomic_batch();
        while count < BATCH_MESSAGES
            && let Poll::Ready(item) = frames.poll_next_unpin(cx)
        {
            count += 1;
            match frames::decode(item)? {
                SenderFrame::Publish(frame) => self.on_publish(*frame, &mut position, &mut wakes),
                SenderFrame::Confirm(version) => versions.finish(self.shard, version),
                SenderFrame::Ping => self.pong(),
                SenderFrame::Hello { .. } => Err(io::Error::from(io::ErrorKind::InvalidData))?,
            }
        }
        drop((transaction, position, wakes));
        self.poll_results(cx);
        for (_, _, waker) in &self.groups {
            waker.register(cx.waker());
            if waker.take_retry() {
                self.output.push(&ReceiverFrame::Retry);
            }
        }
        match count < BATCH_MESSAGES && self.output.is_empty() {
            true => Poll::Pending,
            false => Poll::Ready(Ok(count == BATCH_MESSAGES)),
        }
    }

    fn poll_results(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some((key, progress))) = self.waiting.poll_next_unpin(cx) {
            if let DeliveryState::Done(_, commit) = progress {
                let mut position = self.position.lock();
                position.commit = position.commit.max(commit);
            }
            self.advance(key, progress);
        }
        while let Some(&(commit, sequence, result)) = self.uncommitted.front()
            && self.store.poll(commit, cx).is_ready()
        {
            self.uncommitted.pop_front();
            self.output.push(&ReceiverFrame::Result(sequence, result));
        }
    }

    fn on_publish(
        &mut self,
        frame: PublishFrame<'_>,
        position: &mut LinkPosition,
        wakes: &mut WakeList,
    ) {
        let (sequence, is_routed) = (frame.sequence, frame.header.mode != ForwardMode::Client);
        let topic = FxBuildHasher.hash_one(&frame.content.0.topic);
        let (key, mesh) = (MessageKey { sequence, topic }, Arc::clone(&self.mesh));
        let (link, is_once) = (mesh.peers.link(self.shard), frame.header.is_once);
        if is_once && !link.set_received(sequence) {
            // The copies may have come from an earlier owner, and may not be stored yet.
            return self.finish(key, ForwardResult::Delivered, link.save_positions());
        }
        if sequence <= position.sequence && !is_routed {
            // The result was lost with the previous channel.
            return self.finish(key, ForwardResult::Delivered, position.commit);
        }
        position.sequence = position.sequence.max(sequence);
        if let Some(failure) = self.blocking_failure(&frame, topic) {
            return self.finish(key, failure, JournalToken::COMMITTED);
        }
        let Some(index) = self.group(&frame.header.group) else {
            return self.finish(key, ForwardResult::NoSubscriber, JournalToken::COMMITTED);
        };
        let (_, group, waker) = &self.groups[index];
        let sinks = group.router.waiting_sinks();
        let version = sinks.version();
        let (progress, commit) = delivery::deliver(group, frame, &self.pauses, wakes);
        position.commit = position.commit.max(commit);
        if is_once && commit != JournalToken::COMMITTED {
            // This is in the same atomic batch as the copies.
            link.save_positions();
        }
        if is_routed
            && !matches!(progress, DeliveryState::Done(result, _) if result >= ForwardResult::Sent)
        {
            sinks.wait(version, waker);
        }
        self.advance(key, progress);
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

    fn advance(&mut self, key: MessageKey, progress: DeliveryState) {
        let sequence = key.sequence;
        let next = match progress {
            DeliveryState::Done(result, commit) => return self.finish(key, result, commit),
            DeliveryState::Replied(reply) => {
                let row = Box::new(MessageRow::new(&reply, None));
                return self.output.push(&ReceiverFrame::Reply(sequence, row));
            }
            DeliveryState::Waiting(next) => next,
            DeliveryState::Slow(next) => {
                self.output.push(&ReceiverFrame::Slow(sequence));
                next
            }
            DeliveryState::Stalled(sessions, next) => {
                self.output
                    .push(&ReceiverFrame::Stalled(sequence, sessions));
                next
            }
        };
        self.waiting
            .push(Box::pin(async move { (key, next.await) }));
    }

    fn finish(&mut self, key: MessageKey, result: ForwardResult, commit: JournalToken) {
        let sequence = key.sequence;
        // A rejected message is not retried, so later ones may follow it.
        if result < ForwardResult::Sent && result != ForwardResult::Rejected {
            if self.failure_order.len() == MAX_FAILURES
                && let Some(oldest) = self.failure_order.pop_front()
            {
                self.failures.remove(&oldest);
            }
            self.failures.insert(sequence, (result, key.topic));
            self.failure_order.push_back(sequence);
        }
        match commit {
            JournalToken::COMMITTED => self.output.push(&ReceiverFrame::Result(sequence, result)),
            _ => self.uncommitted.push_back((commit, sequence, result)),
        }
    }
}
