//! Sends a radio's segments and datagrams to the joined dishes. See
//! `docs/internals/wire-protocol.md#segments`.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weida_core::{Error, Result};
use weida_protocol::segment_datagram;

use super::copy::{CopyParams, LAYERS, SegmentCopy};
use super::dish_flow::DishFlow;
use super::drops::{DishCounters, DishDrops, DropRecorder};
use super::segment::{Segment, SegmentTerms};
use super::topics::{SenderId, TopicTable};
use crate::connection::{Connection, ConnectionId, WeakConnection};
use crate::pubsub::{DropCause, DropTable, PathSubscriptions, SegmentRecipient, check_topic};

/// The sending side of one radio.
pub(crate) struct Transmitter {
    path: Arc<PathSubscriptions>,
    sender: SenderId,
    drops: Arc<DropTable>,
    state: Mutex<State>,
}

struct State {
    topics: TopicTable,
    /// Drop counters per dish connection, created on first use.
    dishes: HashMap<ConnectionId, DishEntry>,
}

struct DishEntry {
    connection: WeakConnection,
    counters: Arc<DishCounters>,
}

impl Transmitter {
    pub(crate) fn new(path: &Arc<PathSubscriptions>, max_topics: usize) -> Self {
        Self {
            path: Arc::clone(path),
            sender: SenderId::next(),
            drops: Arc::new(DropTable::new(max_topics)),
            state: Mutex::new(State {
                topics: TopicTable::new(max_topics),
                dishes: HashMap::new(),
            }),
        }
    }

    pub(crate) fn drops(&self) -> &Arc<DropTable> {
        &self.drops
    }

    /// Opens the next segment of `topic` for all joined dishes and supersedes the previous one.
    pub(crate) fn segment(&self, topic: &str, terms: SegmentTerms) -> Result<Segment> {
        check_topic(topic)?;
        let mut state = self.state.lock();
        let State { topics, dishes } = &mut *state;
        let topic = topics.get_or_insert(topic)?;
        let number = topic.next_segment(self.sender);
        let recipients = self.path.segment_recipients(topic.name());
        let copies: Vec<_> = recipients
            .into_iter()
            .filter_map(|recipient| {
                let drops = self.drop_recorder(dishes, &recipient, topic.name());
                self.copy(recipient, terms, drops)
            })
            .collect();
        topic.track(self.sender, &copies);
        let segment = Segment::new(self.path.name(), topic.name(), number, copies);
        self.sweep(dishes);
        Ok(segment)
    }

    fn copy(
        &self,
        recipient: SegmentRecipient,
        terms: SegmentTerms,
        drops: DropRecorder,
    ) -> Option<Arc<SegmentCopy>> {
        let SegmentRecipient {
            connection,
            budget,
            options,
            max_header_bytes,
        } = recipient;
        if connection.link().is_closed() {
            return None;
        }
        let now = connection.exec().now();
        let max_age = [terms.max_age, options.max_age].into_iter().flatten().min();
        Some(SegmentCopy::new(CopyParams {
            budget,
            drops,
            // An expiry time that overflows means no expiry.
            expires: max_age.and_then(|max_age| now.checked_add(max_age)),
            max_layer: options.max_layer.unwrap_or(LAYERS - 1),
            max_header_bytes,
            priority: terms.priority,
            follows_upstream: terms.follows_upstream,
            connection,
        }))
    }

    /// Sends a single-datagram segment to all joined dishes and returns the number of copies.
    pub(crate) fn datagram(&self, topic: &str, payload: &[u8]) -> Result<usize> {
        check_topic(topic)?;
        let mut state = self.state.lock();
        let State { topics, dishes } = &mut *state;
        let topic = topics.get_or_insert(topic)?;
        let number = topic.next_segment(self.sender);
        let datagram = segment_datagram(number, payload).map_err(|_| Error::LimitExceeded(None))?;
        let recipients = self.path.segment_recipients(topic.name());
        let is_joined = |id: &ConnectionId| {
            recipients
                .iter()
                .any(|recipient| recipient.connection.id() == *id)
        };
        topic.flows.retain(|id, _| is_joined(id));
        let mut copies = 0;
        for recipient in &recipients {
            let drops = self.drop_recorder(dishes, recipient, topic.name());
            let connection = &recipient.connection;
            let sent = match connection.flows() {
                None => Err(DropCause::NoDatagrams),
                Some(_) => {
                    let new = || DishFlow::new(self.path.name(), drops.clone());
                    let flow = topic.flows.entry(connection.id()).or_insert_with(new);
                    flow.send(connection, datagram.clone())
                }
            };
            match sent {
                Ok(()) => copies += 1,
                Err(cause) => drops.count(cause),
            }
        }
        self.sweep(dishes);
        Ok(copies)
    }

    /// Returns the drop counters of each joined connection.
    pub(crate) fn dish_drops(&self) -> Vec<DishDrops> {
        let mut state = self.state.lock();
        let joined = self.path.connections();
        let dishes = &mut state.dishes;
        let counts = joined.iter().map(|connection| {
            let dish = dishes.entry(connection.id());
            dish.or_insert_with(|| DishEntry::new(connection))
                .counters
                .counts()
        });
        counts.collect()
    }

    fn drop_recorder(
        &self,
        dishes: &mut HashMap<ConnectionId, DishEntry>,
        recipient: &SegmentRecipient,
        topic: &Arc<str>,
    ) -> DropRecorder {
        let dish = dishes
            .entry(recipient.connection.id())
            .or_insert_with(|| DishEntry::new(&recipient.connection));
        DropRecorder {
            topic: Arc::clone(topic),
            drops: Arc::clone(&self.drops),
            dish: Some(Arc::clone(&dish.counters)),
        }
    }

    /// Removes the entries of closed connections if there may be any.
    fn sweep(&self, dishes: &mut HashMap<ConnectionId, DishEntry>) {
        if dishes.len() > self.path.subscriber_count() {
            let live = |dish: &DishEntry| {
                dish.connection
                    .upgrade()
                    .is_some_and(|connection| connection.is_live())
            };
            dishes.retain(|_, dish| live(dish));
        }
    }
}

impl DishEntry {
    fn new(connection: &Connection) -> Self {
        Self {
            connection: connection.downgrade(),
            counters: Arc::new(DishCounters::new(connection.peer())),
        }
    }
}
