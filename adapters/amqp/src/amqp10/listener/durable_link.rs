//! A durable outgoing link. Each message is stored before it is sent, and deleted when the client
//! settles it.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use weida_engine::{BoxFuture, StoreError};

use crate::amqp10::codec::{DeliveryState, ErrorBody, Value};
use crate::amqp10::routes::listener::{DeliveryResult, OutgoingAddress, UnsettledDelivery};
use crate::amqp10::state::{DeliveryTag, LinkId};
use crate::amqp10::termini::{Attachment, LinkLease, StoredMessage, StoredRow};

/// The maximum number of messages per link that are being stored or wait for credit.
const MAX_QUEUED_MESSAGES: usize = 128;
/// The size of an entry in the `unsettled` map: a delivery tag and a null state.
const ENTRY_BYTES: usize = 11;
/// The allowance for the other fields of an `attach` frame.
const ATTACH_BYTES: usize = 4 << 10;

/// The state of an attached durable link.
pub(super) struct DurableLink {
    pub(super) address: Arc<OutgoingAddress>,
    lease: LinkLease,
    /// Prevents another connection from acquiring the link until this state is dropped.
    _attachment: Option<Arc<Attachment>>,
    /// Stored messages that are ready to send.
    pub(super) ready: VecDeque<ReadyTransfer>,
    /// The number of writes in progress.
    pub(super) writing: usize,
    /// Whether the client's `unsettled` map was incomplete. No new message may be sent then.
    is_incomplete: bool,
    /// Distinguishes this link from a later one with the same handle.
    pub(super) generation: u64,
}

/// The next transfer on a durable link.
pub(super) enum ReadyTransfer {
    /// A stored message, or one that a full store had no room for.
    Message(Box<UnsettledDelivery>, DeliveryTag),
    /// A delivery that the client completed before it reconnected. Settling it lets the client
    /// forget it.
    Settle(DeliveryTag),
}

impl ReadyTransfer {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Message(delivery, _) => delivery.bytes(),
            Self::Settle(_) => 0,
        }
    }
}

/// The result of storing a message.
pub(super) struct StoreWrite {
    pub(super) link: LinkId,
    pub(super) generation: u64,
    pub(super) delivery: UnsettledDelivery,
    pub(super) tag: DeliveryTag,
    pub(super) result: Result<StoredRow, StoreError>,
}

/// The local unsettled state, for the response to a resuming `attach`.
#[derive(Debug, Default)]
pub(super) struct LocalUnsettled {
    /// The `unsettled` map, or `None` if the client sent no map.
    pub(super) map: Option<Value>,
    /// Whether the map was truncated.
    pub(super) is_incomplete: bool,
}

/// The client's unsettled state, from its `attach`.
#[derive(Debug, Clone, Copy)]
pub(super) struct RemoteUnsettled<'a> {
    pub(super) unsettled: Option<&'a Value>,
    pub(super) is_incomplete: bool,
    /// The largest frame that the client accepts.
    pub(super) frame_bytes: usize,
}

impl DurableLink {
    /// Reconciles the stored messages with the client's unsettled state. Calls `settled` for each
    /// delivery for which the client reports an outcome. [AMQP10 2.6.13]
    pub(super) fn new(
        address: Arc<OutgoingAddress>,
        (lease, attachment): (LinkLease, Option<Arc<Attachment>>),
        stored: Vec<StoredMessage>,
        remote: RemoteUnsettled<'_>,
        generation: u64,
        mut on_settled: impl FnMut(UnsettledDelivery, &DeliveryResult),
    ) -> (Self, LocalUnsettled) {
        let remote_states = remote.unsettled.map(parse_unsettled);
        let mut ready = VecDeque::new();
        let mut local_states = Vec::new();
        for stored in stored {
            let tag_bytes = delivery_tag(stored.number);
            let delivery = UnsettledDelivery::from(stored);
            local_states.push((Value::Binary(tag_bytes.clone()), Value::Null));
            let remote_state = remote_states
                .as_ref()
                .and_then(|states| states.get(&tag_bytes));
            let resumed = remote_state.is_some();
            let tag = DeliveryTag {
                bytes: tag_bytes,
                resumed,
            };
            match remote_state {
                Some(Some(disposition)) => {
                    on_settled(delivery, disposition);
                    ready.push_back(ReadyTransfer::Settle(tag));
                }
                // Absence from an incomplete map proves nothing, so the message stays in the store.
                None if remote.is_incomplete => {}
                Some(None) | None => {
                    ready.push_back(ReadyTransfer::Message(Box::new(delivery), tag))
                }
            }
        }
        let max_entries = remote.frame_bytes.saturating_sub(ATTACH_BYTES) / ENTRY_BYTES;
        let is_incomplete = remote_states.is_some() && local_states.len() > max_entries;
        local_states.truncate(max_entries);
        let link = Self {
            address,
            lease,
            _attachment: attachment,
            ready,
            writing: 0,
            is_incomplete: remote.is_incomplete,
            generation,
        };
        let map = remote_states.map(|_| Value::Map(local_states));
        (link, LocalUnsettled { map, is_incomplete })
    }

    /// Returns whether the link can accept another message from its route, given its `credit`.
    pub(super) fn can_accept(&self, credit: u32) -> bool {
        let queued = self.ready.len() + self.writing;
        !self.is_incomplete && queued < MAX_QUEUED_MESSAGES && queued < credit as usize
    }

    /// Starts to store a message.
    pub(super) fn write(
        &mut self,
        link: LinkId,
        delivery: UnsettledDelivery,
    ) -> BoxFuture<'static, StoreWrite> {
        let (number, written) = self
            .lease
            .put(|location, clock| delivery.row(location, clock));
        self.writing += 1;
        let generation = self.generation;
        let tag = DeliveryTag {
            bytes: delivery_tag(number),
            resumed: false,
        };
        Box::pin(async move {
            let result = written.await;
            StoreWrite {
                link,
                generation,
                delivery,
                tag,
                result,
            }
        })
    }

    /// Deletes the terminus, because the client closed the link.
    pub(super) fn close(self) {
        self.lease.close();
    }
}

impl LocalUnsettled {
    /// Returns the error to send to a client after a store failure.
    pub(super) fn store_error(error: &StoreError) -> ErrorBody {
        use crate::amqp10::codec::Condition::{InternalError, ResourceLimitExceeded};
        match error.kind() {
            "full" => ErrorBody::new(ResourceLimitExceeded, "the message store is full"),
            _ => ErrorBody::new(InternalError, "the message store is unavailable"),
        }
    }
}

/// Returns the delivery tag for a message number.
fn delivery_tag(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// Parses an `unsettled` map into delivery tags and their outcomes, if any.
fn parse_unsettled(map: &Value) -> HashMap<Bytes, Option<DeliveryResult>> {
    let Value::Map(pairs) = map else {
        return HashMap::new();
    };
    let entries = pairs.iter().filter_map(|(tag, state)| match tag {
        Value::Binary(tag) => Some((tag.clone(), parse_outcome(state))),
        _ => None,
    });
    entries.collect()
}

/// Parses a terminal delivery state. Returns `None` for any other state. [AMQP10 3.4]
fn parse_outcome(state: &Value) -> Option<DeliveryResult> {
    let Value::Described(described) = state else {
        return None;
    };
    let flag = |index: usize| match &described.1 {
        Value::List(fields) => fields.get(index) == Some(&Value::Boolean(true)),
        _ => false,
    };
    let state = match described.0.as_descriptor()? {
        0x24 => DeliveryState::Accepted,
        0x25 => DeliveryState::Rejected(None),
        0x26 => DeliveryState::Released,
        0x27 => DeliveryState::Modified {
            delivery_failed: flag(0),
            undeliverable_here: flag(1),
        },
        _ => return None,
    };
    Some(DeliveryResult::Settled(Some(state)))
}
