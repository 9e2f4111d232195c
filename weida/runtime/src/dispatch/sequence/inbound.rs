//! Deduplicates and orders messages by sequence number before they reach their endpoint queue.
//!
//! Messages are numbered per *scope*: a combination of producer, path and topic. A stream's *head*
//! is its preamble and header. See `docs/internals/wire-protocol.md#sequence-numbers`.

use std::time::Duration;

use weida_core::{Limits, OrderingMode, PeerIdentity};

use super::Sequencer;
use super::dedup::DedupCache;
use super::release::{Releaser, ScopeQueues};
use super::reorder::ReorderBuffer;
use crate::dispatch::ServedConnection;
use crate::dispatch::by_path::deliver_by_path;
use crate::exec::poll_once;
use crate::scopes::ScopeTable;
use crate::transfer::{Gap, IncomingTransfer};

/// Receive-side sequence state of one connection.
pub(super) struct InboundSequence {
    ordering: OrderingState,
    /// Set if bounded deduplication was negotiated.
    dedup: Option<DedupCache>,
    /// Messages that are in order but wait for queue capacity.
    pub(super) queues: ScopeQueues,
    /// Reusable buffer for the scope key.
    scope_key: Vec<u8>,
    start: ScopeStart,
}

enum OrderingState {
    /// The next expected number per scope.
    Detect(ScopeTable<u64>),
    Reassemble(ReorderBuffer<IncomingTransfer>),
}

/// How the first sequence number of a path is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScopeStart {
    /// New scopes wait for number 0.
    Zero,
    /// A message was lost before its scope was known, and it may have been some scope's number 0.
    /// New scopes no longer wait for number 0; existing ones still do.
    Missed,
    /// A scope starts at the first number received.
    FirstSeen,
}

impl ScopeStart {
    /// Records that a number was lost, or was counted in a topic's scope instead of its path's.
    fn mark_missed(&mut self) {
        if *self == Self::Zero {
            *self = Self::Missed;
        }
    }

    /// Returns whether the existing scopes should stop waiting for number 0, because a number was
    /// missed. Returns `true` at most once.
    fn should_skip_zero(&mut self) -> bool {
        let skip = *self == Self::Missed;
        if skip {
            *self = Self::FirstSeen;
        }
        skip
    }
}

impl InboundSequence {
    pub(super) fn new(
        mode: OrderingMode,
        window: Option<Duration>,
        limits: &Limits,
        streams: usize,
    ) -> Self {
        let max_scopes = limits.max_sequence_scopes;
        // Each buffered message holds a stream. Leave one stream free, so that the missing message,
        // or one that overflows the buffer, can still arrive.
        let max_held = limits.max_reorder_hold.min(streams.saturating_sub(1));
        Self {
            ordering: match mode {
                OrderingMode::PerProducerReassemble => {
                    OrderingState::Reassemble(ReorderBuffer::new(max_scopes, max_held))
                }
                _ => OrderingState::Detect(ScopeTable::new(max_scopes)),
            },
            dedup: window.map(|window| DedupCache::new(window, limits.max_dedup_entries)),
            queues: ScopeQueues::new(),
            scope_key: Vec::new(),
            start: ScopeStart::Zero,
        }
    }

    /// Returns the total allocated capacity of all tables.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        let ordering = match &self.ordering {
            OrderingState::Detect(scopes) => scopes.capacity(),
            OrderingState::Reassemble(buffer) => buffer.capacity(),
        };
        let dedup = self.dedup.as_ref().map_or(0, DedupCache::capacity);
        ordering + dedup + self.queues.capacity() + self.scope_key.capacity()
    }

    #[cfg(test)]
    pub(super) fn deduplicates(&self) -> bool {
        self.dedup.is_some()
    }
}

/// The scope of a sequence number: producer, path and topic.
///
/// The producer is the connection's peer unless the header names another. As in the released
/// `weida` crate (alpha.11), each topic is a separate scope although a pusher numbers per path, so
/// topics on numbered pushes appear as gaps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SequenceScope<'a> {
    pub(crate) producer: Option<&'a [u8; 32]>,
    pub(crate) path: &'a str,
    pub(crate) topic: Option<&'a str>,
}

impl SequenceScope<'_> {
    /// Writes the unique key of this scope to `scope_key`. Returns whether the producer is the peer
    /// itself.
    fn write_key(&self, peer: Option<&PeerIdentity>, scope_key: &mut Vec<u8>) -> bool {
        scope_key.clear();
        let peer_key = peer.and_then(PeerIdentity::key);
        // A header that names the peer's own key is equivalent to one that names no producer.
        let is_from_peer =
            |producer: &[u8; 32]| peer_key.is_some_and(|peer_key| peer_key.as_bytes() == producer);
        let other = self.producer.filter(|producer| !is_from_peer(producer));
        scope_key.push(u8::from(other.is_some()));
        scope_key.extend_from_slice(other.map_or(&[], |producer| &producer[..]));
        scope_key.extend_from_slice(&(self.path.len() as u64).to_be_bytes());
        scope_key.extend_from_slice(self.path.as_bytes());
        if let Some(topic) = self.topic {
            scope_key.push(1);
            scope_key.extend_from_slice(topic.as_bytes());
        }
        other.is_none()
    }
}

impl Sequencer {
    /// Delivers a numbered one-way transfer in order, or discards it as a duplicate. In every mode,
    /// a transfer whose queue is full waits behind the others of its scope, so that delivery does
    /// not reorder them.
    ///
    /// `has_endpoint` is whether an endpoint receives on its path. A transfer that will be rejected
    /// still advances an existing scope, so that later ones do not wait for it. It never creates a
    /// scope, so unknown paths cannot fill the table.
    pub(crate) fn receive(
        &self,
        connection: &ServedConnection,
        scope: SequenceScope<'_>,
        number: u64,
        mut transfer: IncomingTransfer,
        has_endpoint: bool,
    ) {
        let mut inbound = self.inbound.lock();
        let InboundSequence {
            ordering,
            dedup,
            queues,
            scope_key,
            start,
        } = &mut *inbound;
        let is_from_peer = scope.write_key(connection.peer().as_ref(), scope_key);
        if has_endpoint
            && let Some(dedup) = dedup
            && dedup.check_duplicate(scope_key, number, connection.exec().now())
        {
            drop(inbound);
            return discard(connection, transfer);
        }
        let mut releaser = Releaser::new(connection, queues);
        match ordering {
            OrderingState::Detect(scopes) if has_endpoint => {
                transfer.set_sequence(number, detect_gap(scopes, scope_key, number));
                releaser.deliver(scope_key, transfer);
            }
            OrderingState::Reassemble(buffer)
                if has_endpoint || buffer.contains_scope(scope_key) =>
            {
                transfer.set_sequence(number, None);
                if scope.topic.is_some() {
                    // The sender may count this message in the scope of its path.
                    start.mark_missed();
                }
                // Streams can arrive out of order, so the first message received need not be the
                // first one sent. A peer numbers each path from 0. For other scopes the start is
                // unknown, and the first number received defines it.
                let from_zero = is_from_peer && scope.topic.is_none() && *start == ScopeStart::Zero;
                if from_zero {
                    releaser.reorder(buffer, scope_key, 0, number, transfer);
                } else {
                    releaser.reorder(buffer, scope_key, number, number, transfer);
                }
                if start.should_skip_zero() {
                    releaser.skip_zero(buffer);
                }
            }
            OrderingState::Detect(_) | OrderingState::Reassemble(_) => {
                start.mark_missed();
                drop(inbound);
                // This normally rejects the transfer, unless an endpoint was registered in the
                // meantime.
                if let Some(pending) = deliver_by_path(connection, transfer) {
                    connection.deliver_later(pending.deliver());
                }
                return;
            }
        }
        let tasks = releaser.into_tasks();
        drop(inbound);
        tasks.spawn(connection);
    }

    /// Skips the number of a message that was rejected before sequencing, so that later ones do not
    /// wait for it.
    pub(crate) fn skip(
        &self,
        connection: &ServedConnection,
        scope: SequenceScope<'_>,
        number: u64,
    ) {
        self.update(connection, |state, releaser| {
            if let OrderingState::Reassemble(buffer) = &mut state.ordering {
                scope.write_key(connection.peer().as_ref(), &mut state.scope_key);
                if !buffer.contains_scope(&state.scope_key) {
                    state.start.mark_missed();
                }
                buffer.skip_number(&state.scope_key, number, |scope, released| {
                    releaser.release(scope, released)
                });
            }
        });
    }

    /// Records that a stream ended before its head was complete, possibly losing a number.
    pub(crate) fn on_head_lost(&self, connection: &ServedConnection) {
        self.update(connection, |state, releaser| {
            state.start.mark_missed();
            if let OrderingState::Reassemble(buffer) = &mut state.ordering
                && state.start.should_skip_zero()
            {
                releaser.skip_zero(buffer);
            }
        });
    }

    /// Delivers all buffered messages, with their gaps, after the connection has closed.
    pub(crate) fn release_all(&self, connection: &ServedConnection) {
        self.update(connection, |state, releaser| {
            if let OrderingState::Reassemble(buffer) = &mut state.ordering {
                buffer.release_all(|scope, released| releaser.release(scope, released));
            }
        });
    }

    /// Runs `f` under the lock, then spawns the delivery tasks that it created.
    fn update(
        &self,
        connection: &ServedConnection,
        f: impl FnOnce(&mut InboundSequence, &mut Releaser<'_>),
    ) {
        let mut inbound = self.inbound.lock();
        let mut queues = std::mem::take(&mut inbound.queues);
        let mut releaser = Releaser::new(connection, &mut queues);
        f(&mut inbound, &mut releaser);
        let tasks = releaser.into_tasks();
        inbound.queues = queues;
        drop(inbound);
        tasks.spawn(connection);
    }

    /// Drops all buffered messages. This breaks the reference cycle between them and their
    /// connection.
    pub(crate) fn abandon(&self) {
        let mut inbound = self.inbound.lock();
        let mut buffered = Vec::new();
        if let OrderingState::Reassemble(buffer) = &mut inbound.ordering {
            buffer.release_all(|_, released| buffered.push(released.item));
        }
        drop(inbound);
        drop(buffered);
    }
}

/// Advances the expected number of a scope and returns the gap before `number`, if any.
fn detect_gap(scopes: &mut ScopeTable<u64>, scope_key: &[u8], number: u64) -> Option<Gap> {
    // A new scope starts at the first number received.
    let id = scopes.get_or_insert(scope_key, || number)?;
    let expected = scopes.get_mut(id);
    let gap = (number > *expected).then_some(Gap {
        expected: *expected,
        seen: number,
    });
    if number >= *expected {
        *expected = number.saturating_add(1);
    }
    gap
}

/// Reads a duplicate to its end and discards it, so that its sender gets a normal receipt.
fn discard(connection: &ServedConnection, mut duplicate: IncomingTransfer) {
    connection.shared().count_suppressed_duplicate();
    let mut rest =
        Box::pin(async move { while let Ok(Some(_)) = duplicate.read_chunk(usize::MAX).await {} });
    if poll_once(rest.as_mut()).is_pending() {
        connection.shared().tasks.spawn(rest);
    }
}
