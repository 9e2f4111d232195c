//! One publisher path: who holds which filters, and what a publish does.

use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use weida_core::{Error, Filter, Result, TraceContext};
use weida_protocol::{DataHeader, Extensions, FrameKind, encode_frame};

use super::admission::{Hook, SubscriptionRequest, Verdict};
use super::budget::Budget;
use super::index::Holder;
use super::writer::{Copy, reserve};
use super::{DropCause, DropTable, FilterTerms, Wanted};
use crate::config::RuntimeConfig;
use crate::connection::{Connection, ConnectionId, SendHalf};

mod state;

use state::{Held, State};

/// Payloads up to this size share one allocation with their frame head, so
/// that a copy is one chunk; larger ones stay the caller's own buffer.
const ONE_CHUNK_BYTES: usize = 4 << 10;
/// Head bytes beside path, topic and trace: preamble, keys, lengths, numbers.
const HEAD_ROOM_BYTES: usize = 48;

/// The subscriptions at one path, with or without a publisher.
pub(crate) struct Path {
    name: Arc<str>,
    max_payload_bytes: usize,
    state: Mutex<State>,
}

/// What recording a filter came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kept {
    New,
    Repeated,
    /// The hook changed while it was asked; ask the new one.
    Stale,
}

/// One subscriber a streamed publish goes to.
pub(super) struct Recipient {
    pub(super) connection: Connection,
    pub(super) budget: Arc<Budget>,
    /// Its stream, where that must be there already.
    pub(super) reserved: Option<SendHalf>,
}

/// One dish a segment goes to.
pub(crate) struct Listening {
    pub(crate) connection: Connection,
    /// What waits for it, over all its paths.
    pub(crate) budget: Arc<Budget>,
    /// Those of all its filters that match.
    pub(crate) terms: FilterTerms,
    /// The largest frame header it reads.
    pub(crate) max_header_bytes: u64,
}

/// What a publisher says of a message beside its topic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Said<'a> {
    pub(crate) trace: Option<TraceContext>,
    /// Beside the trace only.
    pub(crate) tracestate: Option<&'a str>,
    pub(crate) content_type: Option<&'a str>,
    pub(crate) extensions: Extensions<'a>,
    /// Only subscribers that share the private capability get a copy.
    pub(crate) needs_capability: bool,
}

/// What became of one message at its publisher.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// Copies queued, one for each connection that wanted it.
    pub copies: usize,
    /// Copies that a connection wanted and did not get; each counted by cause.
    pub dropped: usize,
}

impl Path {
    pub(super) fn new(name: &str, config: &RuntimeConfig) -> Arc<Self> {
        let limits = &config.limits;
        Arc::new(Self {
            name: name.into(),
            max_payload_bytes: limits.subscriber_buffer_bytes,
            state: Mutex::new(State::new(&config.guarantees, limits)),
        })
    }

    pub(crate) fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Largest payload, or chunk of a streamed one, that fits a subscriber.
    pub(super) fn max_payload_bytes(&self) -> usize {
        self.max_payload_bytes
    }

    pub(crate) fn subscriber_count(&self) -> usize {
        self.lock().by_connection.len()
    }

    pub(crate) fn filter_count(&self) -> usize {
        self.lock().filters
    }

    // === subscriptions ===

    pub(super) fn holds(&self, connection: ConnectionId, filter: &str) -> bool {
        let state = self.lock();
        let member = state.by_connection.get(&connection);
        member
            .and_then(|at| state.members[*at as usize].as_ref())
            .is_some_and(|member| member.filters.contains_key(filter))
    }

    /// The installed hook, and the installation it belongs to.
    pub(super) fn hook(&self) -> (Option<Arc<Hook>>, u64) {
        let state = self.lock();
        (state.hook.clone(), state.hook_epoch)
    }

    /// Records `wanted`, with the answer that the hook of `epoch` gave.
    pub(super) fn record(
        &self,
        connection: &Connection,
        budget: &Arc<Budget>,
        wanted: &Wanted<'_>,
        epoch: u64,
    ) -> Kept {
        let Wanted {
            filter,
            terms,
            declined,
        } = *wanted;
        let held = Held { declined, terms };
        let mut state = self.lock();
        if state.hook_epoch != epoch {
            return Kept::Stale;
        }
        let at = state.member(connection, budget);
        let Some(member) = &mut state.members[at as usize] else {
            return Kept::Stale;
        };
        match member.filters.entry(filter.clone()) {
            Entry::Occupied(mut known) => {
                known.insert(held);
                state.index.set_declined(filter, at, declined);
                Kept::Repeated
            }
            Entry::Vacant(free) => {
                free.insert(held);
                let member = at;
                state.index.insert(filter, Holder { member, declined });
                state.filters += 1;
                Kept::New
            }
        }
    }

    /// Withdraws one filter; whether it was held.
    pub(super) fn withdraw(&self, connection: ConnectionId, filter: &str) -> bool {
        let mut state = self.lock();
        let Some(at) = state.by_connection.get(&connection).copied() else {
            return false;
        };
        let Some(member) = &mut state.members[at as usize] else {
            return false;
        };
        let Some((filter, _)) = member.filters.remove_entry(filter) else {
            return false;
        };
        let last = member.filters.is_empty();
        state.index.remove(&filter, at);
        state.filters -= 1;
        if last
            && let Some(member) = state.forget(at)
            && !member.writer.leave()
        {
            state.leaving.insert(connection, member.writer);
        }
        true
    }

    /// Whether `connection` has a filter or an unwritten copy here.
    pub(super) fn concerns(&self, connection: ConnectionId) -> bool {
        let mut state = self.lock();
        state.by_connection.contains_key(&connection) || {
            state.leaving.retain(|_, writer| !writer.is_over());
            state.leaving.contains_key(&connection)
        }
    }

    /// Forgets everything of a connection that is gone. `[weida S17-26]`
    pub(super) fn drop_connection(&self, connection: ConnectionId) {
        let mut state = self.lock();
        if let Some(writer) = state.leaving.remove(&connection) {
            writer.abandon();
        }
        let Some(at) = state.by_connection.get(&connection).copied() else {
            return;
        };
        let Some(member) = state.forget(at) else {
            return;
        };
        state.filters -= member.filters.len();
        for filter in member.filters.keys() {
            state.index.remove(filter, at);
        }
        drop(state);
        member.writer.abandon();
    }

    /// Whether nothing needs this path to be remembered.
    pub(super) fn is_idle(&self) -> bool {
        let state = self.lock();
        state.by_connection.is_empty() && state.leaving.is_empty() && state.publishers == 0
    }

    // === publisher ===

    /// A publisher serves this path from now on.
    pub(super) fn attach(&self) {
        self.lock().publishers += 1;
    }

    /// It no longer does. Its decisions go with it.
    pub(super) fn detach(&self) {
        let mut state = self.lock();
        state.publishers = state.publishers.saturating_sub(1);
        if state.publishers == 0 {
            state.install(None, false);
        }
    }

    /// Installs `hook` and asks it about every filter already held. Until it
    /// answered for one, that one's copies are declined. Returns those it
    /// refuses to have here at all. `[weida PS-16]`
    pub(super) fn admit(&self, hook: Hook) -> Vec<(Connection, Filter)> {
        let mut refused = Vec::new();
        let hook = Arc::new(hook);
        let (epoch, held) = {
            let mut state = self.lock();
            state.install(Some(Arc::clone(&hook)), true);
            (state.hook_epoch, state.held())
        };
        for (connection, filter) in held {
            let verdict = ask(&hook, &connection, &self.name, &filter);
            let declined = verdict != Verdict::Record;
            let mut state = self.lock();
            if state.hook_epoch != epoch {
                return Vec::new(); // a later hook replaced this one
            }
            let id = connection.id();
            let Some(at) = state.by_connection.get(&id).copied() else {
                continue;
            };
            let member = state.members[at as usize].as_mut();
            let Some(known) = member.and_then(|member| member.filters.get_mut(&filter)) else {
                continue;
            };
            known.declined = declined;
            state.index.set_declined(&filter, at, declined);
            drop(state);
            if verdict == Verdict::Refuse {
                refused.push((connection, filter));
            }
        }
        refused
    }

    /// The connections subscribed here.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        let state = self.lock();
        let members = state.members.iter().flatten();
        members
            .map(|member| member.writer.connection().clone())
            .collect()
    }

    /// Who wants segments of `topic`, and on which terms. `[wire 15.4]`
    pub(crate) fn audience(&self, topic: &str) -> Vec<Listening> {
        let mut state = self.lock();
        state.collect(topic);
        let heard = state.hits.iter().filter_map(|at| {
            let member = state.members[*at as usize].as_ref()?;
            if member.declined {
                return None;
            }
            let matching = member.filters.iter();
            let matching =
                matching.filter(|(filter, held)| !held.declined && filter.matches(topic));
            let terms = matching
                .map(|(_, held)| held.terms)
                .reduce(FilterTerms::and)?;
            Some(Listening {
                connection: member.writer.connection().clone(),
                budget: Arc::clone(member.writer.budget()),
                terms,
                max_header_bytes: member.max_header_bytes,
            })
        });
        heard.collect()
    }

    /// Queues one copy per matching subscriber; returns how many, and how many
    /// were not.
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`], before anything is queued.
    pub(crate) fn publish(
        &self,
        topic: &str,
        payload: Bytes,
        said: &Said<'_>,
        drops: &DropTable,
    ) -> Result<Published> {
        check_topic(topic)?;
        if payload.len() > self.max_payload_bytes {
            return Err(Error::LimitExceeded(None));
        }
        let mut state = self.lock();
        state.collect(topic);
        let sequence = state.take_number(topic);
        let mut published = Published::default();
        if state.hits.is_empty() {
            return Ok(published);
        }
        let payload_bytes = payload.len();
        let length = Some(payload_bytes as u64);
        let encoded = self.encode(topic, length, said, sequence, payload);
        let (header_bytes, chunks) = encoded.inspect_err(|_| state.give_back(topic, sequence))?;
        let copy = Copy::shared(chunks, payload_bytes);
        for at in &state.hits {
            let Some(member) = &state.members[*at as usize] else {
                continue;
            };
            let sent = match member.refuses(header_bytes) {
                None if said.needs_capability && !member.writer.connection().has_capability() => {
                    Err(DropCause::TooLarge)
                }
                None => member.writer.push(&copy),
                Some(cause) => Err(cause),
            };
            match sent {
                Ok(()) => published.copies += 1,
                Err(cause) => {
                    published.dropped += 1;
                    drops.count(topic, cause);
                }
            }
        }
        Ok(published)
    }

    /// The frame head of a streamed publish and the subscribers it goes to,
    /// fixed now.
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`] for a topic above its cap.
    pub(super) fn open(
        &self,
        topic: &str,
        trace: Option<TraceContext>,
        drops: &DropTable,
    ) -> Result<(Bytes, Vec<Recipient>)> {
        check_topic(topic)?;
        let mut state = self.lock();
        state.collect(topic);
        let sequence = state.take_number(topic);
        let said = Said {
            trace,
            ..Said::default()
        };
        let encoded = self.encode(topic, None, &said, sequence, Bytes::new());
        let (header_bytes, [head, _]) =
            encoded.inspect_err(|_| state.give_back(topic, sequence))?;
        let mut targets = Vec::with_capacity(state.hits.len());
        for at in &state.hits {
            let Some(member) = &state.members[*at as usize] else {
                continue;
            };
            let reserved = match member.refuses(header_bytes) {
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

    /// The frame of one message, and its header's length. Encoded once, shared
    /// by all copies. `[weida PS-11]`
    fn encode(
        &self,
        topic: &str,
        content_len: Option<u64>,
        said: &Said<'_>,
        sequence: Option<u64>,
        payload: Bytes,
    ) -> Result<(u64, [Bytes; 2])> {
        let trace = said.trace.map(|trace| trace.to_traceparent());
        let header = DataHeader {
            content_len,
            content_type: said.content_type,
            topic: Some(topic),
            traceparent: trace.as_deref(),
            tracestate: said.tracestate,
            sequence,
            extensions: said.extensions,
            ..DataHeader::addressed(&self.name)
        };
        let joined = payload.len() <= ONE_CHUNK_BYTES;
        let head_room =
            HEAD_ROOM_BYTES + self.name.len() + topic.len() + trace.as_ref().map_or(0, String::len);
        let body_room = if joined { payload.len() } else { 0 };
        let mut frame = BytesMut::with_capacity(head_room + body_room);
        encode_frame(FrameKind::Data, &header, &mut frame)
            .map_err(|_| Error::LimitExceeded(None))?;
        // Magic, kind and a length of one byte, or two above 63.
        let preamble_bytes = if frame.len() <= 3 + 63 { 3 } else { 4 };
        let header_bytes = (frame.len() - preamble_bytes) as u64;
        if joined {
            frame.extend_from_slice(&payload);
            return Ok((header_bytes, [frame.freeze(), Bytes::new()]));
        }
        Ok((header_bytes, [frame.freeze(), payload]))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Path {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Path")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// What a hook is asked about `filter` of `connection`: proved facts only.
pub(super) fn ask(hook: &Hook, connection: &Connection, path: &str, filter: &str) -> Verdict {
    let (peer, chain) = (connection.peer(), connection.chain());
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
