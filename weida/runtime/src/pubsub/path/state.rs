//! The mutex-protected state of a pub/sub path: subscribers ("members"), their filters, and
//! sequence numbers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use weida_core::{Filter, GuaranteeSet, Limits};

use crate::budget::ByteBudget;
use crate::connection::{Connection, ConnectionId, SequenceCounters, uses_sequence_numbers};
use crate::pubsub::admission::AdmissionHook;
use crate::pubsub::drops::DropCause;
use crate::pubsub::index::FilterIndex;
use crate::pubsub::options::FilterOptions;
use crate::pubsub::writer::CopyWriter;

pub(super) struct PathState {
    pub(super) index: FilterIndex,
    pub(super) members: Vec<Option<PathMember>>,
    pub(super) free: Vec<u32>,
    pub(super) by_connection: HashMap<ConnectionId, u32>,
    /// Writers of connections that have unsubscribed but still have queued copies.
    pub(super) draining: HashMap<ConnectionId, Arc<CopyWriter>>,
    /// Total number of filters.
    pub(super) filters: usize,
    /// Number of attached publishers. It can briefly exceed one, because a successor may register
    /// before its predecessor is fully dropped.
    pub(super) publishers: usize,
    pub(super) hook: Option<Arc<AdmissionHook>>,
    /// Identifies the installed callback, so that results of a replaced one are detected. 0 without
    /// a callback.
    pub(super) hook_epoch: u64,
    /// Incremented per publish, to visit each member only once.
    pub(super) match_round: u64,
    /// The members that match the current publish. Reused to avoid allocations.
    pub(super) matched_members: Vec<u32>,
    /// Next sequence number per topic. Set only with an ordering guarantee.
    pub(super) numbers: Option<SequenceCounters>,
}

/// One subscribed connection at this path.
pub(super) struct PathMember {
    pub(super) connection: ConnectionId,
    pub(super) writer: Arc<CopyWriter>,
    /// The subscriber's header size limit.
    pub(super) max_header_bytes: u64,
    /// The subscriber's filters.
    pub(super) filters: HashMap<Filter, Subscription>,
    /// The last `PathState::match_round` in which one of this member's filters matched.
    pub(super) match_round: u64,
    /// Whether all filters that matched in that round are declined.
    pub(super) declined: bool,
}

/// The admission result and options of one filter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subscription {
    pub(super) declined: bool,
    pub(super) options: FilterOptions,
}

impl PathState {
    pub(super) fn new(guarantees: &GuaranteeSet, limits: &Limits) -> Self {
        Self {
            index: FilterIndex::default(),
            members: Vec::new(),
            free: Vec::new(),
            by_connection: HashMap::new(),
            draining: HashMap::new(),
            filters: 0,
            publishers: 0,
            hook: None,
            hook_epoch: 0,
            match_round: 0,
            matched_members: Vec::new(),
            numbers: uses_sequence_numbers(guarantees)
                .then(|| SequenceCounters::new(limits.max_sequence_scopes)),
        }
    }

    /// Returns the member index of `connection`, adding it if necessary.
    pub(super) fn member(&mut self, connection: &Connection, budget: &Arc<ByteBudget>) -> u32 {
        if let Some(index) = self.by_connection.get(&connection.id()) {
            return *index;
        }
        let member = PathMember {
            connection: connection.id(),
            writer: match self.draining.remove(&connection.id()) {
                Some(writer) if writer.reopen() => writer,
                Some(_) | None => CopyWriter::start(connection, budget),
            },
            max_header_bytes: connection
                .negotiated()
                .map_or(0, |negotiated| negotiated.send_max_header_bytes),
            filters: HashMap::new(),
            match_round: 0,
            declined: false,
        };
        let index = match self.free.pop() {
            Some(index) => {
                self.members[index as usize] = Some(member);
                index
            }
            None => {
                self.members.push(Some(member));
                u32::try_from(self.members.len() - 1).expect("fewer connections than u32")
            }
        };
        self.by_connection.insert(connection.id(), index);
        index
    }

    pub(super) fn remove_member(&mut self, index: u32) -> Option<PathMember> {
        let member = self.members[index as usize].take()?;
        self.by_connection.remove(&member.connection);
        self.free.push(index);
        Some(member)
    }

    /// Returns all subscriptions as pairs of connection and filter.
    pub(super) fn subscriptions(&self) -> Vec<(Connection, Filter)> {
        let members = self.members.iter().flatten();
        members
            .flat_map(|member| {
                let connection = member.writer.connection();
                let filters = member.filters.keys();
                filters.map(move |filter| (connection.clone(), filter.clone()))
            })
            .collect()
    }

    /// Installs `hook` and sets all filters to `declined`.
    pub(super) fn set_hook(&mut self, hook: Option<Arc<AdmissionHook>>, declined: bool) {
        // Epochs are unique per process, because a path can be removed and created again.
        static EPOCH: AtomicU64 = AtomicU64::new(1);
        self.hook_epoch = match &hook {
            Some(_) => EPOCH.fetch_add(1, Ordering::Relaxed),
            None => 0,
        };
        self.hook = hook;
        for (index, member) in (0..).zip(&mut self.members) {
            for (filter, known) in member.iter_mut().flat_map(|member| &mut member.filters) {
                known.declined = declined;
                self.index.set_declined(filter, index, declined);
            }
        }
    }

    /// Fills `matched_members` with the members that have a matching filter, without duplicates. A
    /// member is declined only if all its matching filters are.
    pub(super) fn find_matches(&mut self, topic: &str) {
        self.match_round += 1;
        self.matched_members.clear();
        let match_round = self.match_round;
        let matched_members = &mut self.matched_members;
        let members = &mut self.members;
        self.index.visit(topic, |entry| {
            let Some(member) = &mut members[entry.member as usize] else {
                return;
            };
            if member.match_round == match_round {
                member.declined &= entry.declined;
                return;
            }
            member.match_round = match_round;
            member.declined = entry.declined;
            matched_members.push(entry.member);
        });
    }

    /// Allocates the next sequence number of `topic` if the path has any subscriber, even if none
    /// matches. Numbering happens before fan-out, so a dropped copy appears as a gap.
    pub(super) fn allocate_sequence_number(&mut self, topic: &str) -> Option<u64> {
        let numbers = self.numbers.as_mut()?;
        if self.by_connection.is_empty() {
            return None;
        }
        numbers.allocate(topic)
    }

    /// Returns `number` to the counter after its message was rejected.
    pub(super) fn release_sequence_number(&mut self, topic: &str, number: Option<u64>) {
        if let (Some(numbers), Some(number)) = (&mut self.numbers, number) {
            numbers.release(topic, number);
        }
    }
}

impl PathMember {
    /// Returns the reason, if any, why this member cannot receive a message with a header of this
    /// size.
    pub(super) fn drop_cause(&self, header_bytes: u64) -> Option<DropCause> {
        if self.declined {
            Some(DropCause::Declined)
        } else if header_bytes > self.max_header_bytes {
            Some(DropCause::TooLarge)
        } else {
            None
        }
    }
}
