//! Delivers a message from another shard, under the same rules as one that was published here.
//! All publishers of that shard share one budget for pauses.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use weida_bridge::BoxFuture;

use super::wire::ReceiverFrame;
use crate::broker::GroupHandle;
use crate::broker::cluster::frames::FrameBuffer;
use crate::broker::cluster::{
    ForwardMode, ForwardOptions, ForwardResult, Forwarded, Header, PublishFrame, Scope,
};
use crate::broker::io::PauseBudget;
use crate::broker::router::{
    FanOutResult, FanOutTracker, Message, OVERDUE_AFTER, PublishContext, QueueOutcomes, Settlement,
    SettlementStatus, SinkWaker,
};
use crate::broker::session::{
    BlockedPublish, BlockedPublishSlot, CommitWaiter, JournalToken, WakeList,
};
use crate::broker::store::rows::MessageRow;
use crate::codec::QoS;
use crate::config::QueueFull;

/// Set in the session numbers of other shards, so that No Local cannot confuse them with ours.
const FOREIGN_SESSION: u64 = 1 << 63;

/// How long a request without an expiry waits for its reply.
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A result, which is valid when the token has committed.
pub(super) type Outcome = (ForwardResult, JournalToken);

/// The state of a received message.
pub(super) enum DeliveryState {
    Done(Outcome),
    /// The copies are queued, and the result waits for their subscribers.
    Waiting(BoxFuture<'static, Outcome>),
}

/// The state that the messages of one channel share.
pub(super) struct ChannelState {
    pub(super) pauses: Mutex<PauseBudget>,
    /// The frames for the other shard.
    pub(super) output: Mutex<FrameBuffer>,
}

impl ChannelState {
    pub(super) fn send(&self, frame: &ReceiverFrame<'_>) {
        self.output.lock().push(frame);
    }
}

struct ReceivedMessage<'a> {
    group: &'a GroupHandle,
    channel: &'a Arc<ChannelState>,
    sequence: u64,
    header: &'a Header,
    message: Arc<Message>,
    /// The store commit that covers the copies.
    commit: JournalToken,
    /// The result if there is no subscriber.
    floor: ForwardResult,
    now: Instant,
}

/// Retains a message if necessary and queues its copies. Also returns their store commit.
pub(super) fn deliver(
    group: &GroupHandle,
    frame: PublishFrame<'_>,
    channel: &Arc<ChannelState>,
    wakes: &mut WakeList,
) -> (DeliveryState, JournalToken) {
    let (commit, header, now) = (JournalToken::COMMITTED, &*frame.header, Instant::now());
    let Some(content) = frame.content.into_content(Duration::ZERO, now) else {
        let rejected = DeliveryState::Done((ForwardResult::Rejected, commit));
        return (rejected, commit);
    };
    let (retained, mut floor) = (group.router.retained(), ForwardResult::NoSubscriber);
    if content.is_retained {
        if retained.is_outdated_will(&content.message) {
            return (DeliveryState::Done((floor, commit)), commit);
        }
        // A route on the publisher's shard may still be forwarding a client's deletion.
        if header.mode == ForwardMode::Client && content.message.publish().payload.is_empty() {
            retained.record_forwarded_deletion(content.message.topic());
        }
        retained.apply(&content, now);
        floor = ForwardResult::Delivered;
    }
    let mut delivery = ReceivedMessage {
        group,
        channel,
        sequence: frame.sequence,
        header,
        message: content.message,
        commit,
        floor,
        now,
    };
    let progress = match header.mode {
        ForwardMode::Client => delivery.for_client(wakes),
        ForwardMode::Routed {
            confirm,
            backpressure,
        } => delivery.for_route(confirm, backpressure, wakes),
        ForwardMode::Request => delivery.for_request(),
    };
    (progress, delivery.commit)
}

impl ReceivedMessage<'_> {
    /// Queues the copies. Also returns those that were passed on to other shards, because their
    /// shared subscription has no members here any more.
    fn publish(&mut self, context: PublishContext<'_>) -> (FanOutResult, Vec<Forwarded>) {
        let (router, message, header) = (&self.group.router, &self.message, self.header);
        let context = PublishContext {
            origin: header.origin.map(|number| number | FOREIGN_SESSION),
            forward: ForwardOptions {
                scope: Scope::Forwarded(&header.audience),
                mark: header.mark,
                ..context.forward
            },
            ..context
        };
        let result = router.publish(message.topic().as_bytes(), context, || Arc::clone(message));
        self.commit = self.commit.max(result.commit);
        let needs_ack = message.publish().qos != QoS::AtMostOnce;
        let passed_on = result.missed_shares.iter().filter_map(|filter| {
            let remote = router
                .remote()
                .filter(|_| header.mode != ForwardMode::Request)?;
            // Read this before the filters, because a shard becomes known after they are stored.
            let unknown = remote.unknown_shard().filter(|_| needs_ack);
            let shard = remote.shard_for(filter, false).or(unknown)?;
            let hops = header.hops.saturating_add(1);
            let (forwarded, commit) = remote.pass_on(shard, filter, message, header.mode, hops);
            self.commit = self.commit.max(commit);
            Some(forwarded)
        });
        let passed_on = passed_on.collect();
        (result, passed_on)
    }

    /// Delays the result, and so the publisher, where a local publisher would have to wait.
    fn for_client(&mut self, wakes: &mut WakeList) -> DeliveryState {
        let (blocked, mut behind) = (BlockedPublishSlot::new(), Vec::new());
        let needs_ack = self.message.publish().qos != QoS::AtMostOnce;
        let may_pause = self.channel.pauses.lock().allows_pause(self.now);
        let (delivered, passed_on) = self.publish(PublishContext {
            blocked_slot: needs_ack.then_some(&blocked),
            behind: may_pause.then_some(&mut behind),
            wakes: Some(wakes),
            ..PublishContext::default()
        });
        let result = match delivered.matched + passed_on.len() {
            0 => self.floor,
            _ => ForwardResult::Delivered,
        };
        let (blocked, commit, now) = (blocked.into_inner(), self.commit, self.now);
        if blocked.is_none() && behind.is_empty() {
            return DeliveryState::Done((result, commit));
        }
        let channel = Arc::clone(self.channel);
        DeliveryState::Waiting(Box::pin(async move {
            for subscriber in behind {
                subscriber.wait(now).await;
                channel.pauses.lock().charge(now, Instant::now());
            }
            if let Some(blocked) = blocked {
                let unblocked = poll_fn(|cx| blocked.poll_unblocked(cx));
                if timeout_at(now + BlockedPublish::MAX_WAIT, unblocked)
                    .await
                    .is_err()
                {
                    blocked.abandon();
                }
            }
            (result, commit)
        }))
    }

    /// Waits for the subscribers like a route's sink on this shard.
    fn for_route(
        &mut self,
        confirm: bool,
        backpressure: bool,
        wakes: &mut WakeList,
    ) -> DeliveryState {
        let waker = Arc::<SinkWaker>::default();
        let mut tracker = FanOutTracker::new(&waker, confirm, backpressure);
        tracker.skip(self.header.skipped.clone());
        let (_, passed_on) = self.publish(PublishContext {
            tracker: Some(&tracker),
            wakes: Some(wakes),
            ..PublishContext::default()
        });
        let (placements, settlement) = tracker.finish();
        let (commit, now) = (self.commit, self.now);
        let mut floor = match placements.stored {
            0 => self.floor,
            _ if commit == JournalToken::COMMITTED => ForwardResult::Delivered,
            _ => ForwardResult::Stored,
        };
        let result = routed_result(floor, placements, SettlementStatus::default());
        if placements.full > 0 && (result >= ForwardResult::Sent || placements.confirming > 0) {
            let dropped = self.group.metrics.queue_dropped(QueueFull::DropNewest);
            dropped.add(placements.full as u64);
        }
        if settlement.is_none() && passed_on.is_empty() {
            return DeliveryState::Done((result, commit));
        }
        let mut store = CommitWaiter::new(&self.group.journal);
        let (channel, sequence) = (Arc::clone(self.channel), self.sequence);
        DeliveryState::Waiting(Box::pin(async move {
            for forwarded in passed_on {
                floor = floor.max(forwarded.await.0);
            }
            let Some(settlement) = settlement else {
                return (floor.max(result), commit);
            };
            // A slow subscriber no longer delays the route, so the copies must be stored by then.
            poll_fn(|cx| store.poll(commit, cx)).await;
            let result = || routed_result(floor, placements, settlement.status());
            let settled = || wait_until(&settlement, &waker, |status| !status.is_awaited());
            // After the deadline, one acknowledgement is enough unless a subscriber applies
            // backpressure.
            if settlement.status().any_congested() || settlement.status().any_shared() {
                settled().await;
            } else if timeout_at(now + OVERDUE_AFTER, settled()).await.is_err()
                && result() < ForwardResult::Sent
            {
                channel.send(&ReceiverFrame::Slow(sequence));
                settled().await;
            }
            if settlement.status().is_open() && result() < ForwardResult::Sent {
                let sessions = settlement.overdue_sessions();
                channel.send(&ReceiverFrame::Stalled(sequence, sessions));
                let has_ended = |status: SettlementStatus| status.any_acked() || !status.is_open();
                wait_until(&settlement, &waker, has_ended).await;
            }
            (result(), JournalToken::COMMITTED)
        }))
    }

    /// Waits for the first reply from a session that has received the request.
    fn for_request(&mut self) -> DeliveryState {
        let (replies, message) = (&self.group.replies, Arc::clone(&self.message));
        let address = replies.address_of(&message.publish().properties.message);
        let pending = address.and_then(|address| {
            replies.open(address, || {
                let mut receivers = Vec::new();
                self.publish(PublishContext {
                    receivers: Some(&mut receivers),
                    ..PublishContext::default()
                });
                receivers
            })
        });
        let Some(pending) = pending else {
            return DeliveryState::Done((ForwardResult::NoSubscriber, JournalToken::COMMITTED));
        };
        let deadline = message.expires_at();
        let deadline = deadline.unwrap_or_else(|| self.now + DEFAULT_REQUEST_TIMEOUT);
        let (channel, sequence) = (Arc::clone(self.channel), self.sequence);
        DeliveryState::Waiting(Box::pin(async move {
            if let Ok(reply) = timeout_at(deadline, pending.reply()).await {
                let row = Box::new(MessageRow::new(&reply, None));
                channel.send(&ReceiverFrame::Reply(sequence, row));
            }
            // The other shard ignores this after a reply.
            (ForwardResult::Sent, JournalToken::COMMITTED)
        }))
    }
}

async fn wait_until(
    settlement: &Settlement,
    waker: &SinkWaker,
    condition: fn(SettlementStatus) -> bool,
) {
    poll_fn(|cx| {
        waker.register(cx.waker());
        match condition(settlement.status()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}

/// Returns the best result that a copy has had so far.
fn routed_result(
    floor: ForwardResult,
    placements: QueueOutcomes,
    status: SettlementStatus,
) -> ForwardResult {
    let results = [
        (ForwardResult::Delivered, status.any_acked()),
        (
            ForwardResult::Sent,
            placements.sent > 0 || status.any_sent(),
        ),
        (ForwardResult::Lost, status.any_lost()),
        (
            ForwardResult::Full,
            placements.full + placements.dropped > 0,
        ),
        (ForwardResult::Rejected, status.any_rejected()),
    ];
    let best = results.into_iter().find(|(_, applies)| *applies);
    best.map_or(floor, |(result, _)| result.max(floor))
}
