//! Charges a connection's buffers to the memory budget, and keeps unfinished packets from
//! occupying it.

use std::time::Duration;

use tokio::time::Instant;
use tracing::info;
use weida_engine::access::account::Turn;

use super::{BATCH_BYTES, BUDGET_POLL_INTERVAL, CloseReason, ConnectionDriver};
use crate::broker::session::{FREE_BYTES, SMALL_BYTES};
use crate::codec::{ReasonCode, pending_packet_bytes, pending_topic};
use crate::metrics::CloseCause;

/// Memory charged for each unacknowledged publish of the client.
const EXCHANGE_BYTES: usize = 16;
/// Granularity of the memory accounting for a connection's buffers.
const ACCOUNTING_STEP_BYTES: usize = 8 << 10;
/// An unfinished packet is stalled if it takes longer than this to grow by a [`MIN_GROWTH`]th.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The required rate is proportional to the memory that the packet occupies, so a trickle of bytes
/// does not keep a large one alive.
const MIN_GROWTH: usize = 64;
/// The longest time that a large packet waits for room. Offline sessions can occupy it forever, and
/// a connection that is not read does not notice that its client is gone.
const ROOM_TIMEOUT: Duration = Duration::from_secs(600);

/// The progress of a packet of which more bytes than the allowance have been read.
#[derive(Debug)]
pub(super) struct UnfinishedPacket {
    /// The buffered bytes when the packet last made progress.
    bytes: usize,
    since: Instant,
    /// When the packet began to wait for room.
    waiting_since: Option<Instant>,
}

impl UnfinishedPacket {
    /// Returns when the driver has to check the packet again.
    pub(super) fn deadline(&self, now: Instant) -> Instant {
        (self.since + STALL_TIMEOUT).max(now + BUDGET_POLL_INTERVAL)
    }
}

impl ConnectionDriver {
    /// Charges this connection's buffers to the memory budget, and pauses reading while it is
    /// exhausted or has no room for the rest of a large packet. Connections with small buffers are
    /// never affected.
    pub(super) fn charge_budget(&mut self) -> Result<(), CloseReason> {
        let aliases = self.connection.alias_bytes().saturating_sub(SMALL_BYTES);
        if aliases > 0 && !self.session.charge_aliases(aliases) {
            return Err(CloseReason::with_code(
                CloseCause::Limit,
                ReasonCode::QuotaExceeded,
            ));
        }
        self.read.shrink();
        let read = self.read.bytes.len();
        let in_transport = match self.stalled_since {
            Some(_) => self.stream.max_unsent_bytes(),
            None => 0,
        };
        let buffered = read
            + in_transport
            + self.write.copied_bytes()
            + self.handler.backlog_bytes()
            + self.connection.unacknowledged() * EXCHANGE_BYTES;
        // The last pass that found the buffers empty has released everything, and ended any pause.
        if buffered == 0 && self.share.is_unused() {
            return Ok(());
        }
        // Rounded, so that the shared counter does not change with every packet.
        let step = if buffered > FREE_BYTES {
            ACCOUNTING_STEP_BYTES
        } else {
            SMALL_BYTES
        };
        self.share.set(buffered.next_multiple_of(step));
        let is_unfinished = read > self.share.allowance() && !self.has_buffered_input;
        self.share
            .set_unfinished(if is_unfinished { read } else { 0 });
        let total = if is_unfinished {
            pending_packet_bytes(&self.read.bytes).unwrap_or(0)
        } else {
            0
        };
        let is_waiting = !self.admit_packet(read, total);
        // A pause that the client did not cause must not count as a stall. But if the budget stays
        // exhausted, the unfinished packets themselves may occupy it.
        let was_over_budget = std::mem::take(&mut self.is_over_budget);
        let is_starved = self.share.is_starved();
        let is_held_back = if is_starved {
            self.is_paused() || !was_over_budget
        } else {
            self.is_paused() || is_waiting
        };
        self.is_over_budget = is_starved || is_waiting;
        if !is_unfinished {
            self.unfinished = None;
            return Ok(());
        }
        let waiting_since = self.check_wait_for_room(is_waiting)?;
        let previous = self
            .unfinished
            .as_ref()
            .map(|packet| (packet.bytes, packet.since));
        if let Some((bytes, since)) = previous
            && !is_held_back
            && read.saturating_sub(bytes) < bytes / MIN_GROWTH
        {
            return if self.now < since + STALL_TIMEOUT {
                Ok(())
            } else {
                self.close_if_memory_is_scarce()
            };
        }
        self.unfinished = Some(UnfinishedPacket {
            bytes: read,
            since: self.now,
            waiting_since,
        });
        if previous.is_some_and(|(bytes, _)| bytes > BATCH_BYTES) {
            return Ok(());
        }
        self.authorize_unfinished()
    }

    /// Returns whether the rest of a packet of `total` bytes may be read. That needs room in the
    /// budget, and either room in the login's account or its turn.
    fn admit_packet(&mut self, received: usize, total: usize) -> bool {
        self.share.admit_packet(received, total);
        // A packet that waits for the budget must not keep the turn from the one that has room.
        if total == 0 || self.share.is_waiting() || self.share.is_starved() {
            self.turn = None;
            return !self.share.is_waiting();
        }
        self.share.account().admit_upload(received, &mut self.turn)
    }

    /// Returns when the unfinished packet began to wait for room, or fails after [`ROOM_TIMEOUT`].
    fn check_wait_for_room(&self, is_waiting: bool) -> Result<Option<Instant>, CloseReason> {
        if !is_waiting {
            return Ok(None);
        }
        let packet = self.unfinished.as_ref();
        let since = packet.and_then(|packet| packet.waiting_since);
        let since = since.unwrap_or(self.now);
        if self.now < since + ROOM_TIMEOUT {
            return Ok(Some(since));
        }
        info!(
            parent: &self.client_handle.span(),
            "closing connection: no memory has become free for a large packet"
        );
        Err(CloseReason::with_code(
            CloseCause::Limit,
            ReasonCode::QuotaExceeded,
        ))
    }

    /// Avoids buffering a large packet that would be refused anyway.
    fn authorize_unfinished(&mut self) -> Result<(), CloseReason> {
        let access = self.client_handle.access();
        if access.is_empty() {
            info!(
                parent: &self.client_handle.span(),
                "closing connection: large packet from a client without permissions"
            );
            return Err(CloseReason::with_code(
                CloseCause::NotAuthorized,
                ReasonCode::NotAuthorized,
            ));
        }
        if self.read.bytes.len() > BATCH_BYTES
            && pending_topic(&self.read.bytes)
                .is_some_and(|topic| !access.may_publish(&topic) && !access.is_route_reply(&topic))
        {
            self.connection.discard_payload(BATCH_BYTES);
            self.has_buffered_input = true;
        }
        Ok(())
    }

    /// Closes a connection whose packet has stalled, if other clients need the memory. Waiting
    /// cannot free it.
    fn close_if_memory_is_scarce(&mut self) -> Result<(), CloseReason> {
        let keeps_turn_from_others = self.turn.as_ref().is_some_and(Turn::is_wanted);
        if !keeps_turn_from_others && !self.share.crowds_out_others() {
            return Ok(());
        }
        info!(
            parent: &self.client_handle.span(),
            bytes = self.read.bytes.len(),
            "closing connection: an unfinished packet has stalled and memory is scarce"
        );
        // Release it now, so that the next stalled connection is closed only if that is necessary.
        self.admit_packet(0, 0);
        self.share.set_unfinished(0);
        self.share.set(0);
        Err(CloseReason::with_code(
            CloseCause::Limit,
            ReasonCode::QuotaExceeded,
        ))
    }
}
