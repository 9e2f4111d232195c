//! Deduplication of incoming QoS 2 messages.
//!
//! A message is forwarded on its first PUBLISH, and its packet identifier is remembered across
//! connections until PUBREL. If the connection closes while routes are still processing the
//! message, the result is recorded later.

use std::collections::{HashMap, HashSet};

use weida_engine::access::account::Priority;

use super::{JournalToken, Persister, QueueReservation, Reservation};
use crate::codec::{PacketId, ReasonCode};

/// The unreleased QoS 2 packet identifiers of one session.
#[derive(Debug, Default)]
pub(crate) struct InboundQos2 {
    open: HashMap<PacketId, Qos2State>,
    /// The identifiers that are persisted.
    persisted: HashSet<PacketId>,
    /// Commit token of the latest change.
    last_commit: JournalToken,
    persister: Persister,
    /// Memory charged for the identifiers, also while the client is offline.
    reservation: Option<Reservation>,
    /// The charge for the rows of `persisted`, which cost as much as empty queued messages.
    rows: Option<QueueReservation>,
}

/// Memory charged per identifier.
const BYTES_PER_ID: usize = 16;
/// The stored identifiers that a session may have even if the account of its login is full.
const MIN_ROWS: usize = 8;
/// The capacity of a table that is not worth freeing.
const KEPT_CAPACITY: usize = 64;

/// The state of an incoming QoS 2 message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Qos2State {
    /// Forwarded; the result is outstanding.
    Pending,
    /// Delivered to local subscribers, but the routes' result is unknown. A duplicate is forwarded
    /// to the routes only.
    Unconfirmed,
    /// Acknowledged with this PUBREC code; waiting for PUBREL.
    Accepted(ReasonCode),
    /// Rejected after its connection closed. The duplicate receives this code, which frees the
    /// identifier.
    Rejected(ReasonCode),
}

/// The session has reached its limit of open identifiers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TooManyPacketIds;

impl InboundQos2 {
    pub(crate) fn new(persister: Persister, reservation: Reservation) -> Self {
        Self {
            persister,
            rows: Some(reservation.budget.queue_reservation()),
            reservation: Some(reservation),
            ..Self::default()
        }
    }

    /// Creates the state for messages from an external broker. The broker's send window bounds the
    /// size.
    pub(crate) fn for_broker(persister: Persister) -> Self {
        Self {
            persister,
            ..Self::default()
        }
    }

    /// Restores identifiers from the store. Their results are unknown.
    pub(crate) fn restore(&mut self, ids: &[PacketId]) {
        for packet_id in ids {
            self.persisted.insert(*packet_id);
            self.open.insert(*packet_id, Qos2State::Unconfirmed);
            self.update_reservation();
        }
    }

    fn update_reservation(&mut self) {
        if let Some(reservation) = &mut self.reservation {
            reservation.set(self.open.len() * BYTES_PER_ID);
        }
        if let Some(rows) = &mut self.rows {
            rows.set_stored(self.persisted.len(), 0);
        }
    }

    /// Returns whether the memory budget or the login's account forbids another identifier.
    fn is_starved(&self) -> bool {
        if self.persisted.len() >= MIN_ROWS
            && let Some(rows) = &self.rows
            && !rows.may_store(0, &**self.persister.journal(), Priority::Essential)
        {
            return true;
        }
        self.reservation
            .as_ref()
            .is_some_and(Reservation::is_starved)
    }

    /// Persists the identifier before the message is delivered, so that duplicates are detected
    /// after a crash.
    pub(crate) fn persist(&mut self, packet_id: PacketId) -> JournalToken {
        if self.persister.is_durable() {
            self.persisted.insert(packet_id);
            self.update_reservation();
            self.last_commit = self.persister.save_packet_id(packet_id);
        }
        self.last_commit
    }

    /// Returns whether the identifier is persisted.
    pub(crate) fn is_persisted(&self, packet_id: PacketId) -> bool {
        self.persisted.contains(&packet_id)
    }

    /// Returns the commit token of the latest change. PUBREC and PUBCOMP wait for it.
    pub(crate) fn last_commit(&self) -> JournalToken {
        self.last_commit
    }

    /// Releases all identifiers when the session ends.
    pub(crate) fn end(&mut self) {
        for packet_id in std::mem::take(&mut self.open).into_keys() {
            self.remove(packet_id);
        }
    }

    fn remove(&mut self, packet_id: PacketId) {
        self.open.remove(&packet_id);
        if self.persisted.remove(&packet_id) {
            self.last_commit = self.persister.delete_packet_id(packet_id);
        }
        self.update_reservation();
        // Spare capacity is not charged.
        let capacity = KEPT_CAPACITY.max(2 * self.open.len());
        self.open.shrink_to(capacity);
        self.persisted.shrink_to(capacity);
    }

    /// Opens an identifier. If it is already open, returns its state; the message must then not be
    /// delivered to subscribers again.
    pub(crate) fn begin(
        &mut self,
        packet_id: PacketId,
        max: usize,
    ) -> Result<Option<Qos2State>, TooManyPacketIds> {
        let state = self.open.get(&packet_id).copied();
        match state {
            Some(Qos2State::Unconfirmed) => drop(self.open.insert(packet_id, Qos2State::Pending)),
            Some(Qos2State::Rejected(_)) => self.remove(packet_id),
            Some(Qos2State::Pending | Qos2State::Accepted(_)) => {}
            None if self.open.len() >= max || self.is_starved() => return Err(TooManyPacketIds),
            None => {
                self.open.insert(packet_id, Qos2State::Pending);
                self.update_reservation();
            }
        }
        Ok(state)
    }

    /// Records the result. `None` frees the identifier after a rejection was sent.
    pub(crate) fn resolve(&mut self, packet_id: PacketId, state: Option<Qos2State>) {
        match state {
            Some(state) => drop(self.open.insert(packet_id, state)),
            None => self.remove(packet_id),
        }
    }

    /// Records a result that arrived after its connection closed.
    ///
    /// Does nothing if a duplicate was resolved in the meantime. Reopening the identifier would
    /// make the next message look like a duplicate.
    pub(crate) fn resolve_late(&mut self, packet_id: PacketId, state: Qos2State) {
        if let Some(open @ Qos2State::Pending) = self.open.get_mut(&packet_id) {
            *open = state;
        }
    }

    /// Records that no result will arrive.
    pub(crate) fn abandon(&mut self, packet_id: PacketId) {
        self.resolve_late(packet_id, Qos2State::Unconfirmed);
    }

    /// Returns the result of a message that another task is processing, or `None` while it is
    /// pending. A rejection is returned only once.
    pub(crate) fn take_result(&mut self, packet_id: PacketId) -> Option<Qos2State> {
        match self.open.get(&packet_id).copied() {
            Some(Qos2State::Pending) => None,
            Some(rejected @ Qos2State::Rejected(_)) => {
                self.remove(packet_id);
                Some(rejected)
            }
            Some(state) => Some(state),
            None => Some(Qos2State::Unconfirmed),
        }
    }

    /// Handles PUBREL and returns whether the identifier was known. An unconfirmed message counts,
    /// because PUBREC may have been sent before a restart.
    pub(crate) fn release(&mut self, packet_id: PacketId) -> bool {
        let known = matches!(
            self.open.get(&packet_id),
            Some(Qos2State::Accepted(_) | Qos2State::Unconfirmed)
        );
        if known {
            self.remove(packet_id);
        }
        known
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u16) -> PacketId {
        PacketId::new(id).unwrap()
    }

    #[test]
    fn inbound_qos2_state_transitions() {
        let accepted = Qos2State::Accepted(ReasonCode::Success);
        let mut inbound = InboundQos2::default();
        assert_eq!(inbound.begin(id(1), 64), Ok(None), "new");
        assert!(!inbound.release(id(1)), "PUBREC has not been sent yet");
        assert_eq!(inbound.begin(id(1), 64), Ok(Some(Qos2State::Pending)));
        inbound.resolve(id(1), Some(accepted));
        assert_eq!(inbound.begin(id(1), 64), Ok(Some(accepted)), "a repeat");
        assert!(inbound.release(id(1)));
        assert!(!inbound.release(id(1)), "unknown now");
        assert_eq!(inbound.begin(id(1), 64), Ok(None), "the next message");
        inbound.resolve(id(1), None);
        assert_eq!(
            inbound.begin(id(1), 64),
            Ok(None),
            "a rejection frees the identifier"
        );
        inbound.abandon(id(1));
        assert_eq!(inbound.begin(id(1), 64), Ok(Some(Qos2State::Unconfirmed)));
        assert_eq!(inbound.take_result(id(1)), None, "pending again");
    }

    #[test]
    fn abandon_affects_only_pending_identifiers() {
        let accepted = Qos2State::Accepted(ReasonCode::Success);
        let mut inbound = InboundQos2::default();
        for n in 1..=3 {
            inbound.begin(id(n), 64).unwrap();
        }
        inbound.resolve(id(1), Some(accepted));
        inbound.release(id(1));
        inbound.abandon(id(1));
        assert_eq!(inbound.begin(id(1), 64), Ok(None));
        inbound.resolve(id(2), Some(accepted));
        inbound.abandon(id(2));
        assert_eq!(inbound.begin(id(2), 64), Ok(Some(accepted)));
        inbound.abandon(id(3));
        assert_eq!(inbound.begin(id(3), 64), Ok(Some(Qos2State::Unconfirmed)));
    }

    #[test]
    fn identifiers_are_bounded_but_duplicates_pass() {
        let mut inbound = InboundQos2::default();
        for n in 1..=64 {
            assert_eq!(inbound.begin(id(n), 64), Ok(None));
        }
        assert_eq!(inbound.begin(id(65), 64), Err(TooManyPacketIds));
        assert!(inbound.begin(id(64), 64).is_ok());
        assert_eq!(inbound.len(), 64);
    }

    /// 3.1.1 has no Receive Maximum, so only the memory budget bounds the identifiers.
    #[test]
    fn open_identifiers_are_charged_to_the_budget() {
        let budget = crate::broker::session::MemoryBudget::new(1 << 10);
        let mut inbound = InboundQos2::new(Persister::default(), budget.reservation());
        let first_rejected = (1..=u16::MAX).find(|n| inbound.begin(id(*n), usize::MAX).is_err());
        assert_eq!(
            first_rejected,
            Some(1090),
            "1024 in the free allowance, 64 in the budget, and one above it"
        );
        inbound.end();
        assert!(!budget.is_exhausted());
    }

    #[test]
    fn late_rejection_is_reported_once() {
        let rejected = Qos2State::Rejected(ReasonCode::QuotaExceeded);
        let mut inbound = InboundQos2::default();
        inbound.begin(id(3), 64).unwrap();
        inbound.resolve_late(id(3), rejected);
        assert_eq!(inbound.begin(id(3), 64), Ok(Some(rejected)));
        assert_eq!(inbound.len(), 0);
    }
}
