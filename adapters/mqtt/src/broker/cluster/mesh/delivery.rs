//! Delivers a message from another shard, under the same rules as one that was published here.
//! All publishers of that shard share one budget for pauses.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use weida_bridge::BoxFuture;

use crate::broker::GroupHandle;
use crate::broker::cluster::{
    ForwardMode, ForwardOptions, ForwardResult, Forwarded, PublishFrame, Scope,
};
use crate::broker::io::PauseBudget;
use crate::broker::router::{
    FanOutResult, FanOutTracker, Message, OVERDUE_AFTER, PublishContext, QueueOutcomes, Settlement,
    SettlementStatus, SinkWaker,
};
use crate::broker::session::{
    BlockedPublish, BlockedPublishSlot, CommitWaiter, JournalToken, WakeList,
};
use crate::codec::{Publish, QoS};
use crate::config::QueueFull;

/// Set in the session numbers of other shards, so that No Local cannot confuse them with ours.
const FOREIGN_SESSION: u64 = 1 << 63;

/// How long a request without an expiry waits for its reply.
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a received message.
pub(super) enum DeliveryState {
    /// The result is valid when the token has committed.
    Done(ForwardResult, JournalToken),
    Replied(Box<Publish>),
    Waiting(BoxFuture<'static, Self>),
    /// The copies are stored, and no subscriber has acknowledged one in time.
    Slow(BoxFuture<'static, Self>),
    /// Only these sessions still delay it, and they have stalled.
    Stalled(Vec<u64>, BoxFuture<'static, Self>),
}

struct ReceivedMessage<'a> {
    group: &'a GroupHandle,
    message: Arc<Message>,
    scope: Scope<'a>,
    origin: Option<u64>,
    mode: ForwardMode,
    hops: u8,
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
    pauses: &Arc<Mutex<PauseBudget>>,
    wakes: &mut WakeList,
) -> (DeliveryState, JournalToken) {
    let (commit, header, now) = (JournalToken::COMMITTED, &*frame.header, Instant::now());
    let Some(content) = frame.content.into_content(Duration::ZERO, now) else {
        return (DeliveryState::Done(ForwardResult::Rejected, commit), commit);
    };
    let (retained, mut floor) = (group.router.retained(), ForwardResult::NoSubscriber);
    if content.is_retained {
        if retained.is_outdated_will(&content.message) {
            return (DeliveryState::Done(floor, commit), commit);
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
        message: content.message,
        scope: Scope::Forwarded(&header.audience),
        origin: header.origin.map(|number| number | FOREIGN_SESSION),
        mode: header.mode,
        hops: header.hops,
        commit,
        floor,
        now,
    };
    let progress = match header.mode {
        ForwardMode::Client => delivery.for_client(pauses, wakes),
        ForwardMode::Routed {
            confirm,
            backpressure,
        } => {
            let waker = Arc::default();
            let mut tracker = FanOutTracker::new(&waker, confirm, backpressure);
            tracker.skip(header.skipped.clone());
            delivery.for_route(tracker, Arc::clone(&waker), wakes)
        }
        ForwardMode::Request => delivery.for_request(),
    };
    (progress, delivery.commit)
}

impl ReceivedMessage<'_> {
    /// Queues the copies. Also returns those that were passed on to other shards, because their
    /// shared subscription has no members here any more.
    fn publish(&mut self, context: PublishContext<'_>) -> (FanOutResult, Vec<Forwarded>) {
        let (router, message) = (&self.group.router, &self.message);
        let context = PublishContext {
            origin: self.origin,
            forward: ForwardOptions {
                scope: self.scope,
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
                .filter(|_| self.mode != ForwardMode::Request)?;
            // Read this before the filters, because a shard becomes known after they are stored.
            let unknown = remote.unknown_shard().filter(|_| needs_ack);
            let shard = remote.shard_for(filter, false).or(unknown)?;
            let hops = self.hops.saturating_add(1);
            let (forwarded, commit) = remote.pass_on(shard, filter, message, self.mode, hops);
            self.commit = self.commit.max(commit);
            Some(forwarded)
        });
        let passed_on = passed_on.collect();
        (result, passed_on)
    }

    /// Delays the result, and so the publisher, where a local publisher would have to wait.
    fn for_client(
        &mut self,
        pauses: &Arc<Mutex<PauseBudget>>,
        wakes: &mut WakeList,
    ) -> DeliveryState {
        let (blocked, mut behind) = (BlockedPublishSlot::new(), Vec::new());
        let needs_ack = self.message.publish().qos != QoS::AtMostOnce;
        let may_pause = pauses.lock().allows_pause(self.now);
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
        let (blocked, mut commit, now) = (blocked.into_inner(), self.commit, self.now);
        if blocked.is_none() && behind.is_empty() {
            return DeliveryState::Done(result, commit);
        }
        let pauses = Arc::clone(pauses);
        DeliveryState::Waiting(Box::pin(async move {
            for subscriber in behind {
                subscriber.wait(now).await;
                pauses.lock().charge(now, Instant::now());
            }
            if let Some(blocked) = blocked {
                let unblocked = poll_fn(|cx| blocked.poll_unblocked(cx));
                if timeout_at(now + BlockedPublish::MAX_WAIT, unblocked)
                    .await
                    .is_err()
                {
                    blocked.abandon();
                }
                commit = commit.max(blocked.commit());
            }
            DeliveryState::Done(result, commit)
        }))
    }

    /// Waits for the subscribers like a route's sink on this shard.
    fn for_route(
        &mut self,
        tracker: FanOutTracker<'_>,
        waker: Arc<SinkWaker>,
        wakes: &mut WakeList,
    ) -> DeliveryState {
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
            return DeliveryState::Done(result, commit);
        }
        let mut store = CommitWaiter::new(&self.group.journal);
        DeliveryState::Waiting(Box::pin(async move {
            floor = floor.max(combined(passed_on).await);
            let Some(settlement) = settlement else {
                return DeliveryState::Done(floor.max(result), commit);
            };
            // A slow subscriber no longer delays the route, so the copies must be stored by then.
            poll_fn(|cx| store.poll(commit, cx)).await;
            let copies = RoutedCopies {
                settlement,
                waker,
                placements,
                floor,
            };
            copies.settle(now + OVERDUE_AFTER).await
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
            return DeliveryState::Done(ForwardResult::NoSubscriber, JournalToken::COMMITTED);
        };
        let deadline = message.expires_at();
        let deadline = deadline.unwrap_or_else(|| self.now + DEFAULT_REQUEST_TIMEOUT);
        DeliveryState::Waiting(Box::pin(async move {
            match timeout_at(deadline, pending.reply()).await {
                Ok(reply) => DeliveryState::Replied(reply),
                Err(_) => DeliveryState::Done(ForwardResult::Sent, JournalToken::COMMITTED),
            }
        }))
    }
}

async fn combined(passed_on: Vec<Forwarded>) -> ForwardResult {
    let mut result = ForwardResult::NoSubscriber;
    for forwarded in passed_on {
        result = result.max(forwarded.await.0);
    }
    result
}

/// The stored copies of a routed message, which wait for their subscribers.
struct RoutedCopies {
    settlement: Arc<Settlement>,
    waker: Arc<SinkWaker>,
    placements: QueueOutcomes,
    /// The result if no subscriber acknowledges.
    floor: ForwardResult,
}

impl RoutedCopies {
    /// Waits for the responsive subscribers. After `deadline`, one acknowledgement is enough unless
    /// a subscriber applies backpressure.
    async fn settle(self, deadline: Instant) -> DeliveryState {
        let status = self.settlement.status();
        let settled = self.wait_until(|status| !status.is_awaited());
        if status.any_congested() || status.any_shared() {
            settled.await;
        } else if timeout_at(deadline, settled).await.is_err()
            && self.result() < ForwardResult::Sent
        {
            return DeliveryState::Slow(Box::pin(async move {
                self.wait_until(|status| !status.is_awaited()).await;
                self.finish()
            }));
        }
        self.finish()
    }

    /// Returns the result, or waits for the stalled subscribers if no other has the message.
    fn finish(self) -> DeliveryState {
        if !self.settlement.status().is_open() || self.result() >= ForwardResult::Sent {
            return DeliveryState::Done(self.result(), JournalToken::COMMITTED);
        }
        let sessions = self.settlement.overdue_sessions();
        let result = async move {
            self.wait_until(|status| status.any_acked() || !status.is_open())
                .await;
            DeliveryState::Done(self.result(), JournalToken::COMMITTED)
        };
        DeliveryState::Stalled(sessions, Box::pin(result))
    }

    fn result(&self) -> ForwardResult {
        routed_result(self.floor, self.placements, self.settlement.status())
    }

    async fn wait_until(&self, condition: impl Fn(SettlementStatus) -> bool) {
        poll_fn(|cx| {
            self.waker.register(cx.waker());
            match condition(self.settlement.status()) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }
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
