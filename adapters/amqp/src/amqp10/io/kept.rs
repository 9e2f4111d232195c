//! A link whose messages outlive it: each is written down first, then sent, and forgotten when its client has settled it. [amqp 8]

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use weida_bridge::{BoxFuture, StoreError};

use crate::amqp10::codec::{DeliveryState, ErrorBody, Value};
use crate::amqp10::state::{LinkId, Tag};
use crate::amqp10::termini::{Attachment, Found, Lease, Row};
use crate::bridge::{Outflow, Owed, Said};

/// Messages of a link that are written down at once, or wait for credit after that.
const MAX_AHEAD: usize = 128;
/// What a delivery takes in the map of those that are unsettled: its tag, and that nothing is known of it.
const ENTRY_BYTES: usize = 11;
/// Room for the rest of an attach.
const ATTACH_BYTES: usize = 4 << 10;

/// One such link.
pub(super) struct Kept {
    pub(super) outlet: Arc<Outflow>,
    lease: Lease,
    /// Until everything here has ended nobody else has the link.
    _attachment: Option<Arc<Attachment>>,
    /// Written down, and to be sent next.
    pub(super) ready: VecDeque<Ready>,
    /// On the way to the disk.
    pub(super) writing: usize,
    /// The client said only a part of what it has, so that nobody knows what is new to it.
    is_partial: bool,
    /// Tells it from a later link under the same handle.
    pub(super) number: u64,
}

/// What is sent next.
pub(super) enum Ready {
    /// A message.
    Message(Box<Owed>, Tag),
    /// One that the client has settled while it was away: it may forget it.
    Over(Tag),
}

impl Ready {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Message(owed, _) => owed.bytes(),
            Self::Over(_) => 0,
        }
    }
}

/// A message was written down, or not.
pub(super) struct Written {
    pub(super) link: LinkId,
    pub(super) kept: u64,
    pub(super) owed: Owed,
    pub(super) tag: Tag,
    pub(super) result: Result<Row, StoreError>,
}

/// Our side of a link that goes on.
#[derive(Debug, Default)]
pub(super) struct Unsettled {
    /// The deliveries that we have not forgotten; nothing for a client that did not ask.
    pub(super) map: Option<Value>,
    /// There are more.
    pub(super) is_partial: bool,
}

/// What a client says of its link's earlier life.
#[derive(Debug, Clone, Copy)]
pub(super) struct Earlier<'a> {
    pub(super) unsettled: Option<&'a Value>,
    pub(super) is_partial: bool,
    /// Largest frame that it takes.
    pub(super) frame_bytes: usize,
}

impl Kept {
    /// Compares what both sides know. `settled` gets what the client has settled meanwhile. [AMQP10 2.6.13]
    pub(super) fn new(
        outlet: Arc<Outflow>,
        (lease, attachment): (Lease, Option<Arc<Attachment>>),
        found: Vec<Found>,
        earlier: Earlier<'_>,
        number: u64,
        mut settled: impl FnMut(Owed, &Said),
    ) -> (Self, Unsettled) {
        let theirs = earlier.unsettled.map(known);
        let mut ready = VecDeque::new();
        let mut ours = Vec::new();
        for found in found {
            let name = name(found.number);
            let Some(owed) = outlet.found(found) else {
                continue;
            };
            ours.push((Value::Binary(name.clone()), Value::Null));
            let known = theirs.as_ref().and_then(|it| it.get(&name));
            let resumed = known.is_some();
            let tag = Tag { name, resumed };
            match known {
                Some(Some(said)) => {
                    settled(owed, said);
                    ready.push_back(Ready::Over(tag));
                }
                // Silence in half a map says nothing: it stays where it is until the client says the rest.
                None if earlier.is_partial => {}
                Some(None) | None => ready.push_back(Ready::Message(Box::new(owed), tag)),
            }
        }
        let fits = earlier.frame_bytes.saturating_sub(ATTACH_BYTES) / ENTRY_BYTES;
        let is_partial = theirs.is_some() && ours.len() > fits;
        ours.truncate(fits);
        let kept = Self {
            outlet,
            lease,
            _attachment: attachment,
            ready,
            writing: 0,
            is_partial: earlier.is_partial,
            number,
        };
        let map = theirs.map(|_| Value::Map(ours));
        (kept, Unsettled { map, is_partial })
    }

    /// Whether the link wants a new message, with this credit.
    pub(super) fn wants(&self, credit: u32) -> bool {
        let ahead = self.ready.len() + self.writing;
        !self.is_partial && ahead < MAX_AHEAD && ahead < credit as usize
    }

    /// Writes a message down before it is sent.
    pub(super) fn write(&mut self, link: LinkId, owed: Owed) -> BoxFuture<'static, Written> {
        let (number, written) = self.lease.put(|place| owed.row(place));
        self.writing += 1;
        let kept = self.number;
        let tag = Tag {
            name: name(number),
            resumed: false,
        };
        Box::pin(async move {
            let result = written.await;
            Written {
                link,
                kept,
                owed,
                tag,
                result,
            }
        })
    }

    /// Its client ended the link, and not only this attachment of it.
    pub(super) fn end(self) {
        self.lease.end();
    }
}

impl Unsettled {
    /// What a client is told when the store takes no message.
    pub(super) fn refused(error: &StoreError) -> ErrorBody {
        use crate::amqp10::codec::Condition::{InternalError, ResourceLimitExceeded};
        match error.kind() {
            "full" => ErrorBody::new(ResourceLimitExceeded, "the message store is full"),
            _ => ErrorBody::new(InternalError, "the message store is unavailable"),
        }
    }
}

/// The tag of a message is its number.
fn name(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// What a client knows of deliveries, and what it says of those that are over for it.
fn known(map: &Value) -> HashMap<Bytes, Option<Said>> {
    let Value::Map(pairs) = map else {
        return HashMap::new();
    };
    let entries = pairs.iter().filter_map(|(tag, state)| match tag {
        Value::Binary(tag) => Some((tag.clone(), said(state))),
        _ => None,
    });
    entries.collect()
}

/// The end of a delivery; nothing while it has none. [AMQP10 3.4]
fn said(state: &Value) -> Option<Said> {
    let Value::Described(both) = state else {
        return None;
    };
    let flag = |at: usize| match &both.1 {
        Value::List(fields) => fields.get(at) == Some(&Value::Boolean(true)),
        _ => false,
    };
    let state = match &both.0 {
        Value::Ulong(0x24) => DeliveryState::Accepted,
        Value::Ulong(0x25) => DeliveryState::Rejected(None),
        Value::Ulong(0x26) => DeliveryState::Released,
        Value::Ulong(0x27) => DeliveryState::Modified {
            delivery_failed: flag(0),
            undeliverable_here: flag(1),
        },
        Value::Symbol(name) => match &**name {
            "amqp:accepted:list" => DeliveryState::Accepted,
            "amqp:rejected:list" => DeliveryState::Rejected(None),
            "amqp:released:list" => DeliveryState::Released,
            "amqp:modified:list" => DeliveryState::Modified {
                delivery_failed: flag(0),
                undeliverable_here: flag(1),
            },
            _ => return None,
        },
        _ => return None,
    };
    Some(Said::Settled(Some(state)))
}
