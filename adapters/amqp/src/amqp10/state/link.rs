//! The state of receiving and sending link endpoints. [AMQP10 2.6]

use std::collections::VecDeque;

use bytes::Bytes;

use crate::amqp10::codec::{
    Condition, DeliveryState, Flow, Role, SenderSettleMode, Source, Target, Transfer,
};

/// The message size from which the read buffer is shared instead of copied.
const ZERO_COPY_THRESHOLD: usize = 4 << 10;
/// The size up to which the frames of an incomplete message are joined.
const BLOCK_BYTES: usize = 64 << 10;

/// A received message. It must be settled, even if it is pre-settled, to replenish credit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The delivery ID within the session.
    pub id: u32,
    /// Whether the sender pre-settled it.
    pub settled: bool,
    /// The message format. It is 0 for standard AMQP messages.
    pub format: u32,
    /// The encoded sections.
    pub message: Bytes,
    /// The size of the message if it was [discarded](super::Connection::discard_above). `message`
    /// is then empty.
    pub discarded_bytes: Option<usize>,
}

/// The delivery tag of a message on a durable link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryTag {
    /// The tag: at most 32 bytes, and unique within the link.
    pub bytes: Bytes,
    /// Whether the client has the delivery in its unsettled state from an earlier attachment.
    pub resumed: bool,
}

/// The local parameters of a link.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkParams {
    /// The source in our `attach`.
    pub source: Option<Source>,
    /// The target in our `attach`.
    pub target: Option<Target>,
    /// The maximum size of an encoded message. It is 0 on a sending link, which announces no limit.
    pub max_message_bytes: usize,
    /// The maximum number of unsettled messages on a receiving link.
    pub credit: u32,
    /// The settlement mode in our `attach`.
    pub snd_settle_mode: SenderSettleMode,
}

/// One link of a session.
#[derive(Debug)]
pub(super) enum Link {
    /// One peer has sent `attach`, and the other has not responded.
    Attaching {
        name: Box<str>,
        /// The peer's role.
        role: Role,
        max_message_bytes: u64,
        /// The sender's `initial-delivery-count`.
        delivery_count: u32,
    },
    /// We are the receiver.
    Receiver(ReceiverLink),
    /// We are the sender.
    Sender(SenderLink),
    /// We have sent `detach`. The peer's frames are discarded until it responds.
    Detaching,
}

/// A receiving link endpoint.
#[derive(Debug)]
pub(super) struct ReceiverLink {
    pub(super) name: Box<str>,
    /// The link's `delivery-count`.
    pub(super) delivery_count: u32,
    /// The remaining link credit.
    pub(super) credit: u32,
    /// The number of deliveries that the caller has not settled.
    unsettled: u32,
    window: u32,
    /// The largest `window` so far. Transfers that it allowed may still be in transit.
    peak_window: u32,
    /// Whether credit is withdrawn permanently. Transfers in flight are still accepted.
    stopped: bool,
    /// Like `stopped`, but only until the route accepts messages again.
    pub(super) paused: bool,
    pub(super) max_message_bytes: usize,
    partial: Option<PartialMessage>,
    /// The size above which a message's content is discarded.
    pub(super) discard_threshold: usize,
    /// Whether up to another window of transfers is accepted without credit. RabbitMQ 3 does not
    /// subtract the transfers in transit from new credit.
    pub(super) tolerates_overdraft: bool,
}

/// A partially received message.
#[derive(Debug)]
struct PartialMessage {
    id: u32,
    settled: bool,
    format: u32,
    /// The content so far. A single growing buffer would take up to twice its size, and leave as
    /// much again to the allocator.
    blocks: Vec<Vec<u8>>,
    /// The total size of `blocks`.
    bytes: usize,
    /// The number of bytes received, if the message is being discarded.
    discarded_bytes: Option<usize>,
}

impl PartialMessage {
    fn append(&mut self, part: &[u8]) {
        self.bytes += part.len();
        match self.blocks.last_mut() {
            Some(last) if last.len() + part.len() <= last.capacity().max(BLOCK_BYTES) => {
                last.extend_from_slice(part);
            }
            Some(_) | None => self.blocks.push(part.to_vec()),
        }
    }

    /// Removes the blocks, and returns their content in one buffer.
    fn join(&mut self) -> Vec<u8> {
        let mut blocks = self.blocks.drain(..);
        let mut joined = blocks.next().unwrap_or_default();
        joined.reserve_exact(self.bytes.saturating_sub(joined.len()));
        for block in blocks {
            joined.extend_from_slice(&block);
        }
        joined
    }
}

/// An error that closes a link: its condition and description.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LinkError(pub(super) Condition, pub(super) &'static str);

impl ReceiverLink {
    pub(super) fn new(name: Box<str>, delivery_count: u32, params: &LinkParams) -> Self {
        Self {
            name,
            delivery_count,
            credit: params.credit,
            unsettled: 0,
            window: params.credit,
            peak_window: params.credit,
            stopped: false,
            paused: false,
            tolerates_overdraft: false,
            max_message_bytes: params.max_message_bytes,
            partial: None,
            discard_threshold: usize::MAX,
        }
    }

    /// Returns whether the next frame starts a new delivery.
    pub(super) const fn is_between_deliveries(&self) -> bool {
        self.partial.is_none()
    }

    /// Returns the buffered size of the incomplete message.
    pub(super) fn partial_bytes(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| partial.bytes)
    }

    /// Processes one transfer frame. Returns the message if the frame completes it.
    pub(super) fn on_transfer(
        &mut self,
        transfer: &Transfer,
        mut part: Bytes,
    ) -> Result<Option<Delivery>, LinkError> {
        let mut partial = match self.partial.take() {
            Some(partial) => partial,
            None => self.begin_delivery(transfer)?,
        };
        if transfer.aborted {
            return Ok(None);
        }
        // Any frame of a delivery may settle it. [AMQP10 2.7.5]
        partial.settled |= transfer.settled == Some(true);
        let before = partial.discarded_bytes.unwrap_or(partial.bytes);
        let size = before.saturating_add(part.len());
        if size > self.max_message_bytes {
            let description = "message exceeds the link's max-message-size";
            return Err(LinkError(Condition::MessageSizeExceeded, description));
        }
        if size > self.discard_threshold {
            partial.discarded_bytes = Some(size);
            partial.blocks.clear();
            partial.bytes = 0;
            part = Bytes::new();
        }
        if transfer.more {
            partial.append(&part);
            self.partial = Some(partial);
            return Ok(None);
        }
        let message = if partial.bytes > 0 {
            partial.append(&part);
            Bytes::from(partial.join())
        } else if part.len() < ZERO_COPY_THRESHOLD {
            // Without a copy, a short message would pin the whole read buffer.
            Bytes::copy_from_slice(&part)
        } else {
            part
        };
        self.unsettled += 1;
        Ok(Some(Delivery {
            id: partial.id,
            settled: partial.settled,
            format: partial.format,
            message,
            discarded_bytes: partial.discarded_bytes,
        }))
    }

    fn begin_delivery(&mut self, transfer: &Transfer) -> Result<PartialMessage, LinkError> {
        let may_overdraw =
            self.tolerates_overdraft && self.unsettled < self.peak_window.saturating_mul(2);
        if self.credit == 0 && !may_overdraw {
            let description = "received a transfer without link credit";
            return Err(LinkError(Condition::TransferLimitExceeded, description));
        }
        if transfer.resume {
            let description = "cannot resume a delivery: the link has no unsettled state";
            return Err(LinkError(Condition::NotAllowed, description));
        }
        let (Some(id), Some(_)) = (transfer.delivery_id, &transfer.delivery_tag) else {
            let description =
                "the first transfer of a message requires delivery-id and delivery-tag";
            return Err(LinkError(Condition::InvalidField, description));
        };
        self.credit = self.credit.saturating_sub(1);
        self.delivery_count = self.delivery_count.wrapping_add(1);
        Ok(PartialMessage {
            id,
            settled: false,
            format: transfer.message_format.unwrap_or(0),
            blocks: Vec::new(),
            bytes: 0,
            discarded_bytes: None,
        })
    }

    /// Records a settled delivery. Returns whether a `flow` frame should be sent.
    pub(super) fn release(&mut self) -> bool {
        self.unsettled = self.unsettled.saturating_sub(1);
        self.replenish()
    }

    /// Changes the maximum number of unsettled messages. Returns whether a `flow` frame should be
    /// sent.
    pub(super) fn set_window(&mut self, window: u32) -> bool {
        self.window = window;
        self.peak_window = self.peak_window.max(window);
        let free = window.saturating_sub(self.unsettled);
        let has_excess = self.credit > free;
        self.credit = self.credit.min(free);
        has_excess || self.replenish()
    }

    /// Returns the credit to announce.
    pub(super) const fn granted(&self) -> u32 {
        if self.stopped || self.paused {
            0
        } else {
            self.credit
        }
    }

    /// Stops granting credit.
    pub(super) const fn stop(&mut self) {
        self.stopped = true;
    }

    /// Replenishes credit once half of the window can be granted. Returns whether it did.
    pub(super) fn replenish(&mut self) -> bool {
        if self.stopped || self.paused {
            return false;
        }
        let free = self.window.saturating_sub(self.unsettled);
        let should_grant = free.saturating_sub(self.credit) >= self.window.div_ceil(2);
        if should_grant {
            self.credit = free;
        }
        should_grant
    }
}

/// A sending link endpoint.
#[derive(Debug)]
pub(super) struct SenderLink {
    pub(super) name: Box<str>,
    pub(super) delivery_count: u32,
    pub(super) credit: u32,
    /// Whether the receiver has requested a drain.
    pub(super) drain: bool,
    pub(super) unsettled: usize,
    pub(super) max_message_bytes: u64,
    pub(super) sending: VecDeque<PendingTransfer>,
}

/// An outgoing message that the session window has not let through completely.
#[derive(Debug)]
pub(super) struct PendingTransfer {
    pub(super) id: u32,
    pub(super) settled: bool,
    pub(super) has_started: bool,
    pub(super) remaining: Bytes,
    /// An explicit delivery tag. The default is the delivery ID.
    pub(super) tag: Option<DeliveryTag>,
}

impl SenderLink {
    pub(super) const fn new(name: Box<str>, max_message_bytes: u64) -> Self {
        Self {
            name,
            delivery_count: 0,
            credit: 0,
            drain: false,
            unsettled: 0,
            max_message_bytes,
            sending: VecDeque::new(),
        }
    }

    /// Returns the bytes of the messages that wait for the session window.
    pub(super) fn unsent_bytes(&self) -> usize {
        let messages = self.sending.iter();
        messages.map(|message| message.remaining.len()).sum()
    }

    /// Applies the receiver's credit, which is relative to its `delivery-count`.
    pub(super) fn grant(&mut self, flow: &Flow) {
        // Deliveries that the receiver has not seen yet have already used some of the credit.
        let in_flight = self
            .delivery_count
            .wrapping_sub(flow.delivery_count.unwrap_or(0));
        let credit = flow.link_credit.unwrap_or(0);
        self.credit = match i32::try_from(in_flight) {
            Ok(_) => credit.saturating_sub(in_flight),
            // A count that is ahead of the local one is invalid, so ignore the difference.
            Err(_) => credit,
        };
        self.drain = flow.drain;
    }
}

/// Returns whether `state` is an outcome.
pub(super) const fn is_terminal(state: &DeliveryState) -> bool {
    !matches!(
        state,
        DeliveryState::Received { .. } | DeliveryState::Transactional
    )
}
