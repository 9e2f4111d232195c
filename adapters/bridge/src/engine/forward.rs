//! The handle that passes a route's messages on to the engine of another shard.
//!
//! An engine with [`RouteSettings::forwards`](super::RouteSettings::forwards) stands in for a route
//! that runs on shard 0. Its sources use ordinary handles. It only buffers their messages, in one
//! sequence, and reports to them the outcomes that shard 0 returns.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use serde::{Deserialize, Serialize};

use super::state::RouteCore;
use super::{AckAction, ConnectionState, DeliveryId, Engine, Instant};
use crate::message::envelope::Envelope;
use crate::message::outcome::{DropCause, Outcome, Reason};

/// A message or notice for the route on shard 0.
#[derive(Debug)]
pub enum ForwardedItem {
    /// A message, as its source pushed it.
    Message(ForwardHeader, Arc<Envelope>),
    /// The source of this message, which is in flight, has enabled `spool_when_slow`.
    SpoolWhenSlow(Arc<Envelope>),
    /// Messages that ended here.
    Discarded(DiscardedMessages),
}

/// The instructions for the route on shard 0 that accompany a message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ForwardHeader {
    /// The ID to complete the message with.
    pub id: DeliveryId,
    /// The arguments of [`SourceHandle::reject`](super::SourceHandle::reject).
    pub rejection: Option<(DropCause, Reason)>,
    /// Whether the message comes from a [replay source](super::RouteEnds::replay_source).
    pub is_replay: bool,
    /// See [`SourceHandle::set_spool_when_slow`](super::SourceHandle::set_spool_when_slow).
    pub spool_when_slow: bool,
}

/// Messages that ended in a forwarding engine, for the counters of the route on shard 0.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiscardedMessages {
    /// Their outcome.
    pub outcome: Outcome,
    /// Their number.
    pub messages: u64,
    /// The size of their payloads.
    pub bytes: u64,
}

/// Receives the messages of a forwarding engine, under all of its configurations.
#[derive(Debug)]
pub struct ForwardHandle(Engine);

impl Engine {
    /// Returns the number of messages that a closed forwarding engine has lost, or may have lost.
    /// The route on shard 0 has not counted them.
    #[must_use]
    pub fn lost_unforwarded(&self) -> u64 {
        self.lock().core.lost_unforwarded()
    }
}

impl ForwardHandle {
    /// Creates the handle, which starts disconnected. An engine must have only one.
    #[must_use]
    pub fn new(engine: Engine) -> Self {
        let handle = Self(engine);
        handle.disconnected(false);
        handle
    }

    /// Waits until there is an item to forward.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn ready(&self) {
        poll_fn(|cx| self.poll(cx, |core, _| core.has_forwarded())).await;
    }

    /// Appends at least one item to the empty `out`, and at most `max` messages.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn recv_many(&self, out: &mut Vec<ForwardedItem>, max: usize) {
        let mut take = |core: &mut RouteCore, now| {
            core.take_forwarded(out, max, now);
            !out.is_empty()
        };
        poll_fn(|cx| self.poll(cx, &mut take)).await;
    }

    fn poll(
        &self,
        cx: &Context<'_>,
        is_ready: impl FnOnce(&mut RouteCore, Instant) -> bool,
    ) -> Poll<()> {
        let is_ready = self.0.update(|shared, now| {
            if is_ready(&mut shared.core, now) {
                return true;
            }
            match shared.core.is_closed() {
                true => shared.next_sink = Some(cx.waker().clone()),
                false => shared.sink = Some((cx.waker().clone(), true)),
            }
            false
        });
        match is_ready {
            Some(true) => return Poll::Ready(()),
            Some(false) => {}
            None => cx.waker().wake_by_ref(),
        }
        Poll::Pending
    }

    /// Reports the results of the route on shard 0 to the sources.
    pub fn complete(&self, results: impl IntoIterator<Item = (DeliveryId, AckAction, Outcome)>) {
        self.0.update(|shared, now| {
            for (id, action, outcome) in results {
                shared.core.complete_forwarded(id, action, outcome, now);
            }
        });
    }

    /// Refuses the queued messages whose publishers wait for an acknowledgement, as if the route
    /// were full. The others stay queued, because no source could send them again.
    pub fn refuse_queued(&self) {
        self.0
            .update(|shared, now| shared.core.refuse_forwarded(now));
    }

    /// Records that the route on shard 0 is reachable, and so applies the overflow policy itself.
    pub fn connected(&self) {
        let state = ConnectionState::Connected;
        self.0
            .update(|shared, now| shared.core.set_forward_state(state, now));
    }

    /// Queues the messages in flight again. If they `may_have_arrived`, the at-most-once messages
    /// among them end as indeterminate.
    pub fn disconnected(&self, may_have_arrived: bool) {
        let state = ConnectionState::Reconnecting("the route's shard is not connected".into());
        self.0.update(|shared, now| {
            shared.core.set_forward_state(state, now);
            shared.core.requeue_forwarded(may_have_arrived, now);
        });
    }
}
