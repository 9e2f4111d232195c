//! The queue of messages for another shard.
//!
//! A message stays queued until that shard has reported its result, and is sent again, in order, on
//! each new channel. The queue is only in memory, so its publisher is not acknowledged before then.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tracing::warn;

use super::exchange::MAX_EXCHANGES;
use super::{Audience, Exchange};
use crate::broker::auth::ClientLogin;
use crate::broker::router::{DeliveryTicket, Message};
use crate::broker::session::ExchangeId;
use crate::codec::{Publish, QoS};

/// The size up to which at-most-once routes may fill the queue while the shard is unreachable. Their
/// retained messages then wait, and the others are dropped.
const AT_MOST_ONCE_BYTES: usize = 16 << 20;
/// The size of the queue at which publishers pause.
const CONGESTED_BYTES: usize = 32 << 20;
/// The size of the queue at which it accepts no more messages.
const MAX_BYTES: usize = 96 << 20;
/// The memory of a queued message in addition to its [cost](Forward::cost).
const ENTRY_BYTES: usize = 384;

/// A message for another shard.
#[derive(Debug)]
pub(crate) struct Forward {
    /// The listener group.
    pub(crate) group: Arc<str>,
    pub(crate) message: Arc<Message>,
    pub(crate) audience: Audience,
    pub(crate) mode: ForwardMode,
    /// The number of the publishing session.
    pub(crate) origin: Option<u64>,
    /// Whether the shard must retain the message.
    pub(crate) is_retained: bool,
    /// Whether it comes from a route that may lose it, and so need not wait for an absent shard.
    pub(crate) is_at_most_once: bool,
    /// The client that published a retained message.
    pub(crate) publisher: Option<ClientLogin>,
    /// If a message with this key is not delivered, the following ones must not overtake its retry.
    pub(crate) order_key: Option<u64>,
    /// Whether no other shard has a subscriber, so that the route retries if this one refuses it.
    pub(crate) is_exclusive: bool,
    /// The sessions that have a copy from an earlier attempt.
    pub(crate) skipped: Vec<u64>,
    /// How often the message has been passed on because its shared subscription was gone.
    pub(crate) hops: u8,
    /// Set for a client's QoS 2 message.
    pub(crate) exchange: Option<Arc<Exchange>>,
}

/// The kind of sender, which decides how a message is queued and when its result is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ForwardMode {
    /// A client. The result is known when the copies are stored.
    Client,
    /// A sender that keeps an undeliverable message. See `FanOutTracker` for the fields.
    Routed { confirm: bool, backpressure: bool },
    /// A route that waits for a reply.
    Request,
}

/// The result of a message on another shard. When several are combined, the greatest applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ForwardResult {
    #[default]
    NoSubscriber,
    /// The subscribers rejected it.
    Rejected,
    /// The queues of the subscribers are full.
    Full,
    /// The subscribers left before they acknowledged it.
    Lost,
    /// It was queued for a subscriber that does not acknowledge.
    Sent,
    /// A subscriber has it.
    Delivered,
    /// It is in the shard's store.
    Stored,
    /// The shard has not reported a result, and never will.
    Unknown,
}

/// The combined result of one message on several shards.
#[derive(Debug, Default)]
pub(crate) struct Forwarded(Mutex<ForwardedState>);

#[derive(Debug, Default)]
struct ForwardedState {
    pending: usize,
    result: ForwardResult,
    reply: Option<Box<Publish>>,
    is_congested: bool,
    waker: Option<Waker>,
}

/// One shard's part of a [`Forwarded`]. It reports its result when it is dropped.
#[derive(Debug)]
pub(super) struct ForwardedPart {
    whole: Arc<Forwarded>,
    result: ForwardResult,
}

/// The receiver of a message's result.
#[derive(Debug)]
pub(super) enum Completion {
    Waiter(ForwardedPart),
    Ticket(DeliveryTicket),
}

/// The messages for one shard.
#[derive(Debug, Default)]
pub(crate) struct Link {
    state: Mutex<State>,
    /// The exchanges that the shard can forget. This has its own lock, because an [`Exchange`] can
    /// be dropped while `state` is locked.
    released: Mutex<Vec<ExchangeId>>,
    is_up: AtomicBool,
    /// Notified when there is something to send.
    pub(crate) has_work: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// By sequence number, which starts at 1.
    entries: BTreeMap<u64, Entry>,
    last: u64,
    /// The last sequence number that was taken for the current channel.
    sent: u64,
    bytes: usize,
    /// The last unfinished message of each order key.
    last_of_key: FxHashMap<u64, u64>,
    is_closed: bool,
    /// Whether a full queue has been logged since the last channel was opened.
    has_warned: bool,
}

#[derive(Debug)]
struct Entry {
    forward: Arc<Forward>,
    /// The previous message with the same order key.
    follows: Option<u64>,
    bytes: usize,
    completion: Option<Completion>,
}

impl Forward {
    /// Returns the approximate size of the message and its audience in bytes.
    fn cost(&self) -> usize {
        self.message.cost() + self.audience.cost()
    }

    /// Returns whether the message waits while the shard is unreachable.
    pub(super) fn is_reliable(&self) -> bool {
        self.mode != ForwardMode::Request
            && (self.is_retained || self.message.publish().qos != QoS::AtMostOnce)
    }
}

impl Forwarded {
    pub(super) fn add_part(self: &Arc<Self>) -> ForwardedPart {
        self.0.lock().pending += 1;
        ForwardedPart {
            whole: Arc::clone(self),
            result: ForwardResult::Unknown,
        }
    }

    /// Returns whether the publisher should pause until the result is known.
    pub(crate) fn is_congested(&self) -> bool {
        self.0.lock().is_congested
    }

    /// Polls for the results of all shards, or for the first reply to a request.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<(ForwardResult, Option<Box<Publish>>)> {
        let mut state = self.0.lock();
        if state.pending == 0 || state.reply.is_some() {
            return Poll::Ready((state.result, state.reply.take()));
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Waits for [`poll`](Self::poll). This method is cancel safe.
    pub(crate) async fn wait(&self) -> (ForwardResult, Option<Box<Publish>>) {
        std::future::poll_fn(|cx| self.poll(cx)).await
    }
}

impl Drop for ForwardedPart {
    fn drop(&mut self) {
        let mut state = self.whole.0.lock();
        (state.pending, state.result) = (state.pending - 1, state.result.max(self.result));
        if state.pending == 0 || state.reply.is_some() {
            state.waker.take().into_iter().for_each(Waker::wake);
        }
    }
}

impl Completion {
    fn finish(self, result: ForwardResult, reply: Option<Box<Publish>>) {
        match self {
            Self::Waiter(mut part) => {
                part.result = result;
                if reply.is_some() {
                    part.whole.0.lock().reply = reply;
                }
            }
            Self::Ticket(ticket) => ticket.forwarded(result),
        }
    }
}

impl Link {
    /// Returns whether there is a channel to the shard.
    pub(super) fn is_up(&self) -> bool {
        self.is_up.load(Ordering::Relaxed)
    }

    /// Returns whether the queue is filling up.
    pub(super) fn is_congested(&self) -> bool {
        self.state.lock().bytes >= CONGESTED_BYTES
    }

    /// Returns whether all messages are finished or wait for stalled subscribers.
    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().bytes == 0
    }

    /// Returns the sequence number of the last message that was queued.
    pub(crate) fn last(&self) -> u64 {
        self.state.lock().last
    }

    /// Queues a message. If the queue is full, the result is [`ForwardResult::Unknown`].
    pub(super) fn push(&self, forward: Forward, mut completion: Option<Completion>) {
        let mut state = self.state.lock();
        if forward.is_at_most_once && !self.is_up() {
            let mut finish = |result| completion.take().map(|done| done.finish(result, None));
            if state.bytes < AT_MOST_ONCE_BYTES {
                finish(ForwardResult::Sent);
            } else if !forward.is_retained {
                finish(ForwardResult::Full);
                return;
            }
        }
        if state.bytes >= CONGESTED_BYTES
            && let Some(Completion::Waiter(part)) = &completion
        {
            part.whole.0.lock().is_congested = true;
        }
        let is_full = state.bytes >= MAX_BYTES;
        if is_full && !std::mem::replace(&mut state.has_warned, true) {
            warn!("the queue for another shard is full, refusing its messages");
        }
        if is_full || state.is_closed {
            return;
        }
        let (sequence, bytes) = (state.last + 1, forward.cost() + ENTRY_BYTES);
        let key = forward.order_key;
        let entry = Entry {
            follows: key.and_then(|key| state.last_of_key.insert(key, sequence)),
            forward: Arc::new(forward),
            bytes,
            completion,
        };
        (state.last, state.bytes) = (sequence, state.bytes + bytes);
        state.entries.insert(sequence, entry);
        if state.sent + 1 == sequence {
            self.has_work.notify_one();
        }
    }

    /// Takes the next messages to send, with their sequence numbers and those that they follow.
    /// Returns the sequence number up to which all messages have been taken.
    pub(crate) fn take(
        &self,
        max_bytes: usize,
        batch: &mut Vec<(u64, Option<u64>, Arc<Forward>)>,
    ) -> u64 {
        let state = &mut *self.state.lock();
        let (mut bytes, mut sent) = (0, state.last);
        for (sequence, entry) in state.entries.range(state.sent + 1..) {
            batch.push((*sequence, entry.follows, Arc::clone(&entry.forward)));
            bytes += entry.forward.cost();
            if bytes >= max_bytes {
                sent = *sequence;
                break;
            }
        }
        state.sent = sent;
        sent
    }

    /// Queues the ID of a finished exchange.
    pub(super) fn release(&self, id: ExchangeId) {
        let mut released = self.released.lock();
        if released.len() < MAX_EXCHANGES {
            released.push(id);
            self.has_work.notify_one();
        }
    }

    pub(crate) fn take_released(&self) -> Vec<ExchangeId> {
        std::mem::take(&mut self.released.lock())
    }

    /// Reports the result of a message, and the reply if it is a request.
    pub(crate) fn finish(&self, sequence: u64, result: ForwardResult, reply: Option<Box<Publish>>) {
        let completion = self.state.lock().remove(sequence, result);
        if let Some(completion) = completion {
            completion.finish(result, reply);
        }
    }

    /// Reports that the copies of a message are stored, and that their subscribers are slow.
    pub(crate) fn mark_slow(&self, sequence: u64) {
        let mut state = self.state.lock();
        let entry = state.entries.get_mut(&sequence);
        if let Some(Completion::Ticket(ticket)) = entry.and_then(|entry| entry.completion.as_mut())
        {
            ticket.release_route();
        }
    }

    /// Reports that only stalled subscribers have a message. Their queues limit the number of
    /// such messages, so they no longer count against this queue.
    pub(crate) fn mark_stalled(&self, sequence: u64, shard: usize, sessions: Vec<u64>) {
        let state = &mut *self.state.lock();
        if let Some(entry) = state.entries.get_mut(&sequence) {
            state.bytes -= std::mem::take(&mut entry.bytes);
            entry.completion = match entry.completion.take() {
                Some(Completion::Ticket(ticket)) => ticket
                    .into_overdue_on(shard, sessions)
                    .map(Completion::Ticket),
                other => other,
            };
        }
    }

    /// Starts a new channel, on which all unfinished messages are sent again.
    pub(crate) fn set_up(&self) {
        let mut state = self.state.lock();
        (state.sent, state.has_warned) = (0, false);
        self.is_up.store(true, Ordering::Relaxed);
    }

    /// Ends the channel. Unreliable messages are dropped, and QoS 0 publishers and at-most-once
    /// routes stop waiting.
    pub(crate) fn set_down(&self) {
        self.is_up.store(false, Ordering::Relaxed);
        let (mut state, mut dropped) = (self.state.lock(), Vec::new());
        for (sequence, entry) in &mut state.entries {
            if !entry.forward.is_reliable() {
                dropped.push(*sequence);
            } else if entry.forward.is_at_most_once {
                if let Some(completion) = entry.completion.take() {
                    completion.finish(ForwardResult::Sent, None);
                }
            } else if entry.forward.message.publish().qos == QoS::AtMostOnce {
                let is_waiter = |completion: &mut _| matches!(completion, Completion::Waiter(_));
                drop(entry.completion.take_if(is_waiter));
            }
        }
        for sequence in dropped {
            if let Some(completion) = state.remove(sequence, ForwardResult::Lost) {
                completion.finish(ForwardResult::Lost, None);
            }
        }
    }

    /// Ends all messages with [`ForwardResult::Unknown`], now and in future. Returns their number.
    pub(crate) fn close(&self) -> usize {
        let mut state = self.state.lock();
        (state.is_closed, state.bytes) = (true, 0);
        std::mem::take(&mut state.entries).len()
    }
}

impl State {
    fn remove(&mut self, sequence: u64, result: ForwardResult) -> Option<Completion> {
        let entry = self.entries.remove(&sequence)?;
        self.bytes -= entry.bytes;
        // A chain ends at a failure. Otherwise it would keep failing while messages overlap.
        if let Some(key) = entry.forward.order_key
            && (result < ForwardResult::Sent || self.last_of_key.get(&key) == Some(&sequence))
        {
            self.last_of_key.remove(&key);
        }
        entry.completion
    }
}
