//! Compares changes with a bucket before they are written.
//!
//! A change that is [`Resent`] or catches up is written only if the bucket lacks it. In a two-way
//! mirror, every change is compared with what the bucket's own clients wrote, and the later one
//! wins. That write is conditional, because a client can change the key in between.
//!
//! A change stays among the unsent messages while its key is read, and later messages with the same
//! ordering key wait behind it. If the key cannot be read, the change is written.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde_json::json;
use tokio::time::Instant;
use weida_engine::{Delivery, DeliveryId, Envelope, Outcome, Resent};

use super::writer::Writer;
use crate::client::{Connection, StoredMessage, parse_response};
use crate::codec::{HeaderList, PublishRef, Subject};
use crate::routes::kv::{self, KeyChange};
use crate::routes::topic::VIA;

/// The number of conditional writes of one change, after which it is written regardless.
const MAX_CONFLICTS: u32 = 8;

/// The lookups of one connection.
#[derive(Debug, Clone)]
pub(super) struct Lookups {
    /// The subject for `STREAM.MSG.GET` requests, or `None` if publishing to it is not permitted.
    get_subject: Option<Subject>,
    /// Whether a route watches the bucket, and so forwards the values that were written there.
    is_two_way: bool,
    /// The reply token and the deadline of each lookup, or `None` once the value may be written.
    states: HashMap<DeliveryId, Option<(u64, Instant)>>,
}

impl Lookups {
    pub(super) fn new(get_subject: Option<Subject>, is_two_way: bool) -> Self {
        Self {
            get_subject,
            is_two_way,
            states: HashMap::new(),
        }
    }

    /// Returns whether the unsent message at `index` must wait, and starts its lookup if needed.
    /// `reply` is the inbox and an unused token.
    pub(super) fn must_wait(
        &mut self,
        index: usize,
        writer: &mut Writer,
        connection: &mut Connection,
        reply: (&Subject, u64),
    ) -> bool {
        let driver = &writer.driver;
        let (Some(subject), Some(delivery)) = (&self.get_subject, driver.unsent().get(index))
        else {
            return false;
        };
        let envelope = &*delivery.envelope;
        if !is_repeated(envelope) && two_way_time(envelope, self.is_two_way).is_none() {
            return false;
        }
        if let Some(state) = self.states.get(&delivery.id) {
            return state.is_some();
        }
        // The lookup must see the earlier writes.
        let mut in_flight = driver.in_flight.iter();
        if in_flight.any(|message| message.delivery.key == delivery.key) {
            return true;
        }
        let Some(key) = writer.encoder.stored_subject(&delivery.envelope) else {
            return false;
        };
        let query = json!({ "last_by_subj": key }).to_string();
        let sent = connection.publish(PublishRef {
            subject,
            reply: Some(reply),
            headers: &HeaderList::new(),
            payload: query.as_bytes(),
        });
        let deadline = Instant::now() + connection.response_timeout;
        self.states
            .insert(delivery.id, sent.ok().map(|()| (reply.1, deadline)));
        sent.is_ok()
    }

    /// Handles a response to the inbox. Returns `false` if it does not belong to a lookup.
    pub(super) fn on_response(&mut self, token: u64, payload: &[u8], writer: &mut Writer) -> bool {
        let mut states = self.states.iter_mut();
        let found = states.find(|(_, state)| state.is_some_and(|(other, _)| other == token));
        let Some((&id, state)) = found else {
            return false;
        };
        *state = None;
        let stored = StoredMessage::from_response(parse_response(payload));
        let mut unsent = writer.driver.unsent().iter();
        let index = unsent.position(|delivery| delivery.id == id);
        let (Ok(stored), Some(index)) = (stored, index) else {
            return true;
        };
        let Some(delivery) = writer.driver.unsent_mut(index) else {
            return true;
        };
        let is_resent = Resent::of(&delivery.envelope).is_some();
        let is_delivered = match compare(&delivery.envelope, stored.as_ref(), self.is_two_way) {
            Comparison::Needed => {
                let is_timed = two_way_time(&delivery.envelope, self.is_two_way).is_some();
                if is_timed && delivery.attempt < MAX_CONFLICTS {
                    let revision = stored.map_or(0, |stored| stored.revision);
                    kv::add_number(
                        Arc::make_mut(&mut delivery.envelope),
                        kv::REPLACES,
                        revision,
                    );
                }
                return true;
            }
            // The source remembers the keys that it has delivered.
            Comparison::Present => !is_resent,
            Comparison::Superseded => false,
        };
        match writer.driver.take_unsent(index) {
            Some(delivery) if is_delivered => writer.delivered(&delivery),
            Some(delivery) => writer.driver.complete(&delivery, Outcome::Filtered),
            None => {}
        }
        self.states.remove(&id);
        true
    }

    /// Forgets the lookup of a written change, and returns whether the write is conditional. If so,
    /// it prepares `delivery` for another comparison after a conflict.
    pub(super) fn on_written(&mut self, delivery: &mut Delivery) -> bool {
        let is_conditional = self.states.remove(&delivery.id).is_some()
            && delivery.envelope.headers.get(kv::REPLACES).is_some();
        if is_conditional {
            let envelope = Arc::make_mut(&mut delivery.envelope);
            envelope.headers.retain(|name, _| name != kv::REPLACES);
            delivery.attempt += 1;
        }
        is_conditional
    }

    pub(super) fn on_denied(&mut self, subject: &str) {
        self.get_subject.take_if(|get| get.as_str() == subject);
    }

    /// Ends the lookups that have timed out, and forgets those of messages that have left.
    pub(super) fn on_tick(&mut self, writer: &Writer, now: Instant) {
        let unsent = writer.driver.unsent().iter();
        let unsent: HashSet<_> = unsent.map(|delivery| delivery.id).collect();
        self.states.retain(|id, state| {
            state.take_if(|(_, deadline)| *deadline <= now);
            unsent.contains(id)
        });
    }
}

/// How a change relates to the last message of its key.
#[derive(Debug, PartialEq, Eq)]
enum Comparison {
    Needed,
    /// The bucket already has the change.
    Present,
    /// A client of the bucket has made a change that takes precedence.
    Superseded,
}

fn is_repeated(envelope: &Envelope) -> bool {
    Resent::of(envelope).is_some() || envelope.headers.get(kv::CATCH_UP).is_some()
}

/// Returns the time of a change between two buckets that mirror each other.
fn two_way_time(envelope: &Envelope, is_two_way: bool) -> Option<u64> {
    is_two_way.then(|| kv::number(envelope, kv::TIME)).flatten()
}

fn compare(envelope: &Envelope, stored: Option<&StoredMessage>, is_two_way: bool) -> Comparison {
    let is_value = KeyChange::of(envelope) == KeyChange::Put;
    let Some(stored) = stored else {
        return if is_value || !is_repeated(envelope) {
            Comparison::Needed
        } else {
            Comparison::Present
        };
    };
    let Ok(headers) = &stored.headers else {
        return Comparison::Needed;
    };
    let is_equal = match KeyChange::from_stored(headers) {
        KeyChange::Put => is_value && stored.payload == envelope.payload,
        KeyChange::Delete | KeyChange::Purge => !is_value,
    };
    let is_resent = Resent::of(envelope).is_some();
    let is_older = kv::number(envelope, kv::CATCH_UP).is_some_and(|time| time <= stored.timestamp);
    // A newer write of the same value is needed, because it restarts the bucket's TTL.
    if is_equal && (is_resent || is_older) {
        return Comparison::Present;
    }
    let is_superseded = match two_way_time(envelope, is_two_way) {
        _ if headers.get(VIA).is_some() => false,
        Some(time) => (time, &envelope.payload) <= (stored.timestamp, &stored.payload),
        // A change that a client made in a two-way bucket is on its way to the source.
        None => (is_two_way && is_resent) || (is_older && !is_value),
    };
    if is_superseded {
        Comparison::Superseded
    } else {
        Comparison::Needed
    }
}
