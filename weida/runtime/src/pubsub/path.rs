//! The subscriptions at one endpoint path, and the fan-out of published messages. A *copy* is one
//! subscriber's instance of a message; its *head* is the encoded preamble and header.

use std::collections::hash_map::Entry;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use weida_core::{Error, Filter, Result, TraceContext};
use weida_protocol::{DataHeader, Extensions, FrameKind, encode_frame};

use super::NewFilter;
use super::admission::{AdmissionDecision, AdmissionHook, SubscriptionRequest};
use super::drops::DropTable;
use super::index::FilterEntry;
use super::options::FilterOptions;
use super::writer::{MessageCopy, reserve};
use crate::budget::ByteBudget;
use crate::config::RuntimeConfig;
use crate::connection::{Connection, ConnectionId};
use crate::link::SendHalf;

mod state;

use state::{PathState, Subscription};

/// Payloads up to this size are copied into the same buffer as their frame head. Larger ones are
/// shared without copying.
const ONE_CHUNK_BYTES: usize = 4 << 10;
/// Estimated size of a frame head, excluding path, topic and trace context.
const HEAD_OVERHEAD_BYTES: usize = 48;

/// The subscriptions at one path, with or without a publisher.
pub(crate) struct PathSubscriptions {
    name: Arc<str>,
    max_payload_bytes: usize,
    state: Mutex<PathState>,
}

/// Result of recording a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordResult {
    New,
    Repeated,
    /// The admission callback was replaced in the meantime and must be called again.
    Stale,
}

/// A subscriber that receives a streamed message.
pub(super) struct Recipient {
    pub(super) connection: Connection,
    pub(super) budget: Arc<ByteBudget>,
    /// The stream reserved at publish time, on transports that require it.
    pub(super) reserved: Option<SendHalf>,
}

/// A dish that receives a segment.
pub(crate) struct SegmentRecipient {
    pub(crate) connection: Connection,
    /// The byte budget of its connection.
    pub(crate) budget: Arc<ByteBudget>,
    /// The combined options of all its matching filters.
    pub(crate) options: FilterOptions,
    /// The dish's header size limit.
    pub(crate) max_header_bytes: u64,
}

/// Metadata of a published message, other than its topic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PublishMeta<'a> {
    pub(crate) trace: Option<TraceContext>,
    /// Set only together with `trace`.
    pub(crate) tracestate: Option<&'a str>,
    pub(crate) content_type: Option<&'a str>,
    pub(crate) producer: Option<[u8; 32]>,
    pub(crate) extensions: Extensions<'a>,
}

/// The result of publishing one message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// Number of copies queued, one per matching connection.
    pub copies: usize,
    /// Number of matching connections for which the copy was dropped.
    pub dropped: usize,
    /// Number of the dropped copies whose subscription the admission hook has declined.
    pub declined: usize,
}

impl PathSubscriptions {
    pub(super) fn new(name: &str, config: &RuntimeConfig) -> Arc<Self> {
        let limits = &config.limits;
        Arc::new(Self {
            name: name.into(),
            max_payload_bytes: limits.subscriber_buffer_bytes,
            state: Mutex::new(PathState::new(&config.guarantees, limits)),
        })
    }

    pub(crate) fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Returns the maximum size of a payload, or of a chunk of a streamed payload.
    pub(super) fn max_payload_bytes(&self) -> usize {
        self.max_payload_bytes
    }

    pub(crate) fn subscriber_count(&self) -> usize {
        self.state.lock().by_connection.len()
    }

    pub(crate) fn is_full(&self, payload_bytes: usize) -> bool {
        let state = self.state.lock();
        let mut members = state.members.iter().flatten();
        !state.by_connection.is_empty()
            && payload_bytes <= self.max_payload_bytes
            && !members.any(|member| member.writer.budget().has_room(payload_bytes))
    }

    pub(crate) fn lacks_memory(&self, topic: &str, payload_bytes: usize) -> bool {
        let mut state = self.state.lock();
        state.find_matches(topic);
        let matched = state.matched_members.iter();
        let mut members = matched.filter_map(|index| state.members[*index as usize].as_ref());
        members.any(|member| !member.declined && member.writer.budget().lacks_memory(payload_bytes))
    }

    pub(crate) fn filter_count(&self) -> usize {
        self.state.lock().filters
    }

    pub(crate) fn find_filter(&self, predicate: fn(&str) -> bool) -> Option<String> {
        let state = self.state.lock();
        let members = state.members.iter().flatten();
        let mut filters = members.flat_map(|member| &member.filters);
        let found =
            filters.find(|(filter, subscription)| !subscription.declined && predicate(filter));
        found.map(|(filter, _)| filter.to_string())
    }

    /// Returns the connection of an admitted queue consumer, which tags its subscription.
    pub(crate) fn find_consumer(&self) -> Option<Connection> {
        let state = self.state.lock();
        let is_consumer = |known: &Subscription| !known.declined && known.options.tag.is_some();
        let mut members = state.members.iter().flatten();
        let found = members.find(|member| member.filters.values().any(is_consumer))?;
        Some(found.writer.connection().clone())
    }

    pub(super) fn has_filter(&self, connection: ConnectionId, filter: &str) -> bool {
        self.options(connection, filter).is_some()
    }

    pub(super) fn options(&self, connection: ConnectionId, filter: &str) -> Option<FilterOptions> {
        let state = self.state.lock();
        let member = state.members[*state.by_connection.get(&connection)? as usize].as_ref()?;
        Some(member.filters.get(filter)?.options)
    }

    /// Returns the path together with each filter of `connection`.
    pub(super) fn list(&self, connection: ConnectionId) -> Vec<(String, String)> {
        let state = self.state.lock();
        let member = state.by_connection.get(&connection);
        let member = member.and_then(|index| state.members[*index as usize].as_ref());
        let filters = member.iter().flat_map(|member| member.filters.keys());
        filters
            .map(|filter| (self.name.to_string(), filter.to_string()))
            .collect()
    }

    /// Returns the admission callback and its epoch, which changes whenever the callback is
    /// replaced.
    pub(super) fn hook(&self) -> (Option<Arc<AdmissionHook>>, u64) {
        let state = self.state.lock();
        (state.hook.clone(), state.hook_epoch)
    }

    /// Records `new_filter`, provided that the callback of `epoch` is still installed.
    pub(super) fn record(
        &self,
        connection: &Connection,
        budget: &Arc<ByteBudget>,
        new_filter: &NewFilter<'_>,
        epoch: u64,
    ) -> RecordResult {
        let NewFilter {
            filter,
            options,
            declined,
        } = *new_filter;
        let subscription = Subscription { declined, options };
        let mut state = self.state.lock();
        if state.hook_epoch != epoch {
            return RecordResult::Stale;
        }
        let index = state.member(connection, budget);
        let Some(member) = &mut state.members[index as usize] else {
            return RecordResult::Stale;
        };
        match member.filters.entry(filter.clone()) {
            Entry::Occupied(mut known) => {
                known.insert(subscription);
                state.index.set_declined(filter, index, declined);
                RecordResult::Repeated
            }
            Entry::Vacant(free) => {
                free.insert(subscription);
                let member = index;
                state.index.insert(filter, FilterEntry { member, declined });
                state.filters += 1;
                RecordResult::New
            }
        }
    }

    /// Removes a filter and returns whether the connection had it.
    pub(super) fn unsubscribe(&self, connection: ConnectionId, filter: &str) -> bool {
        let mut state = self.state.lock();
        let Some(index) = state.by_connection.get(&connection).copied() else {
            return false;
        };
        let Some(member) = &mut state.members[index as usize] else {
            return false;
        };
        let Some((filter, _)) = member.filters.remove_entry(filter) else {
            return false;
        };
        let last = member.filters.is_empty();
        state.index.remove(&filter, index);
        state.filters -= 1;
        if last
            && let Some(member) = state.remove_member(index)
            && !member.writer.close()
        {
            state.draining.insert(connection, member.writer);
        }
        true
    }

    /// Returns whether `connection` has a filter or an unwritten copy at this path.
    pub(super) fn is_used_by(&self, connection: ConnectionId) -> bool {
        let mut state = self.state.lock();
        state.by_connection.contains_key(&connection) || {
            state.draining.retain(|_, writer| !writer.has_ended());
            state.draining.contains_key(&connection)
        }
    }

    /// Removes the filters and queued copies of a closed connection.
    pub(super) fn drop_connection(&self, connection: ConnectionId) {
        let mut state = self.state.lock();
        if let Some(writer) = state.draining.remove(&connection) {
            writer.abandon();
        }
        let Some(index) = state.by_connection.get(&connection).copied() else {
            return;
        };
        let Some(member) = state.remove_member(index) else {
            return;
        };
        state.filters -= member.filters.len();
        for filter in member.filters.keys() {
            state.index.remove(filter, index);
        }
        drop(state);
        member.writer.abandon();
    }

    /// Returns whether the path has no publisher, subscriber or queued copy.
    pub(super) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.by_connection.is_empty() && state.draining.is_empty() && state.publishers == 0
    }

    /// Records that a publisher serves this path.
    pub(super) fn attach(&self) {
        self.state.lock().publishers += 1;
    }

    /// Records that a publisher has left, and removes its admission callback.
    pub(super) fn detach(&self) {
        let mut state = self.state.lock();
        state.publishers = state.publishers.saturating_sub(1);
        if state.publishers == 0 {
            state.set_hook(None, false);
        }
    }

    /// Installs `hook` and applies it to all existing filters, which are declined until their call
    /// returns. Returns the filters that it rejects.
    pub(super) fn install_admission_hook(&self, hook: AdmissionHook) -> Vec<(Connection, Filter)> {
        let mut refused = Vec::new();
        let hook = Arc::new(hook);
        let (epoch, existing) = {
            let mut state = self.state.lock();
            state.set_hook(Some(Arc::clone(&hook)), true);
            (state.hook_epoch, state.subscriptions())
        };
        for (connection, filter) in existing {
            let decision = call_hook(&hook, &connection, &self.name, &filter);
            let declined = decision != AdmissionDecision::Record;
            let mut state = self.state.lock();
            if state.hook_epoch != epoch {
                return Vec::new(); // a later hook replaced this one
            }
            let id = connection.id();
            let Some(index) = state.by_connection.get(&id).copied() else {
                continue;
            };
            let member = state.members[index as usize].as_mut();
            let Some(known) = member.and_then(|member| member.filters.get_mut(&filter)) else {
                continue;
            };
            known.declined = declined;
            state.index.set_declined(&filter, index, declined);
            drop(state);
            if decision == AdmissionDecision::Refuse {
                refused.push((connection, filter));
            }
        }
        refused
    }

    /// Returns the subscribed connections.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        let state = self.state.lock();
        let members = state.members.iter().flatten();
        members
            .map(|member| member.writer.connection().clone())
            .collect()
    }

    /// Returns the dishes with a filter that matches `topic`.
    pub(crate) fn segment_recipients(&self, topic: &str) -> Vec<SegmentRecipient> {
        let mut state = self.state.lock();
        state.find_matches(topic);
        let recipients = state.matched_members.iter().filter_map(|index| {
            let member = state.members[*index as usize].as_ref()?;
            if member.declined {
                return None;
            }
            let matching = member.filters.iter();
            let matching = matching
                .filter(|(filter, subscription)| !subscription.declined && filter.matches(topic));
            let options = matching
                .map(|(_, subscription)| subscription.options)
                .reduce(FilterOptions::merge)?;
            Some(SegmentRecipient {
                connection: member.writer.connection().clone(),
                budget: Arc::clone(member.writer.budget()),
                options,
                max_header_bytes: member.max_header_bytes,
            })
        });
        recipients.collect()
    }

    /// Queues one copy per matching subscriber.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`], without queueing anything, if the topic, payload or
    /// metadata is too large.
    pub(crate) fn publish(
        &self,
        topic: &str,
        payload: Bytes,
        meta: &PublishMeta<'_>,
        drops: &DropTable,
    ) -> Result<Published> {
        check_topic(topic)?;
        if payload.len() > self.max_payload_bytes {
            return Err(Error::LimitExceeded(None));
        }
        let mut state = self.state.lock();
        state.find_matches(topic);
        let sequence = state.allocate_sequence_number(topic);
        let mut published = Published::default();
        if state.matched_members.is_empty() {
            return Ok(published);
        }
        let payload_bytes = payload.len();
        let length = Some(payload_bytes as u64);
        let encoded = self.encode(topic, length, meta, sequence, payload);
        let (header_bytes, chunks) =
            encoded.inspect_err(|_| state.release_sequence_number(topic, sequence))?;
        let copy = MessageCopy::shared(chunks, payload_bytes);
        for index in &state.matched_members {
            let Some(member) = &state.members[*index as usize] else {
                continue;
            };
            let sent = match member.drop_cause(header_bytes) {
                None => member.writer.push(&copy),
                Some(cause) => Err(cause),
            };
            match sent {
                Ok(()) => published.copies += 1,
                Err(cause) => {
                    published.dropped += 1;
                    if member.declined {
                        published.declined += 1;
                    }
                    drops.count(topic, cause);
                }
            }
        }
        Ok(published)
    }

    /// Returns the frame head and the recipients for a streamed message.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if the topic is too long.
    pub(super) fn open(
        &self,
        topic: &str,
        trace: Option<TraceContext>,
        drops: &DropTable,
    ) -> Result<(Bytes, Vec<Recipient>)> {
        check_topic(topic)?;
        let mut state = self.state.lock();
        state.find_matches(topic);
        let sequence = state.allocate_sequence_number(topic);
        let meta = PublishMeta {
            trace,
            ..PublishMeta::default()
        };
        let encoded = self.encode(topic, None, &meta, sequence, Bytes::new());
        let (header_bytes, [head, _]) =
            encoded.inspect_err(|_| state.release_sequence_number(topic, sequence))?;
        let mut targets = Vec::with_capacity(state.matched_members.len());
        for index in &state.matched_members {
            let Some(member) = &state.members[*index as usize] else {
                continue;
            };
            let reserved = match member.drop_cause(header_bytes) {
                None => reserve(member.writer.connection()),
                Some(cause) => Err(cause),
            };
            match reserved {
                Ok(reserved) => targets.push(Recipient {
                    connection: member.writer.connection().clone(),
                    budget: Arc::clone(member.writer.budget()),
                    reserved,
                }),
                Err(cause) => drops.count(topic, cause),
            }
        }
        Ok((head, targets))
    }

    /// Encodes a message once for all copies. Returns the header length and the chunks.
    fn encode(
        &self,
        topic: &str,
        content_len: Option<u64>,
        meta: &PublishMeta<'_>,
        sequence: Option<u64>,
        payload: Bytes,
    ) -> Result<(u64, [Bytes; 2])> {
        let trace = meta.trace.map(|trace| trace.to_traceparent());
        let header = DataHeader {
            content_len,
            content_type: meta.content_type,
            topic: Some(topic),
            traceparent: trace.as_deref(),
            tracestate: meta.tracestate,
            sequence,
            producer: meta.producer,
            extensions: meta.extensions,
            ..DataHeader::addressed(&self.name)
        };
        let single_chunk = payload.len() <= ONE_CHUNK_BYTES;
        let head_capacity = HEAD_OVERHEAD_BYTES
            + self.name.len()
            + topic.len()
            + trace.as_ref().map_or(0, String::len);
        let body_capacity = if single_chunk { payload.len() } else { 0 };
        let mut frame = BytesMut::with_capacity(head_capacity + body_capacity);
        encode_frame(FrameKind::Data, &header, &mut frame)
            .map_err(|_| Error::LimitExceeded(None))?;
        // Magic, kind, and a length of one byte, or two bytes above 63.
        let preamble_bytes = if frame.len() <= 3 + 63 { 3 } else { 4 };
        let header_bytes = (frame.len() - preamble_bytes) as u64;
        if single_chunk {
            frame.extend_from_slice(&payload);
            return Ok((header_bytes, [frame.freeze(), Bytes::new()]));
        }
        Ok((header_bytes, [frame.freeze(), payload]))
    }
}

/// Calls `hook` for `filter` with the authenticated identity of `connection`.
pub(super) fn call_hook(
    hook: &AdmissionHook,
    connection: &Connection,
    path: &str,
    filter: &str,
) -> AdmissionDecision {
    let peer = connection.peer();
    let chain = connection.chain();
    let request = SubscriptionRequest {
        peer: peer.as_ref(),
        peer_chain: chain.as_ref(),
        path,
        filter,
    };
    hook.decide(&request)
}

pub(crate) fn check_topic(topic: &str) -> Result<()> {
    if topic.len() > weida_core::topic::MAX_TOPIC_BYTES {
        return Err(Error::LimitExceeded(None));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
