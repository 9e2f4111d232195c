//! Charges a connection's buffers, and decides how much it may read.
//!
//! A packet of more than 16 KiB is read only in its turn, which it shares with the large messages of
//! all listeners. The turn lasts until the routes and subscribers have taken the message.

use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;
use weida_engine::access::account::{Priority, Upload};
use weida_engine::access::auth::address_group;
use weida_net::TlsClient;

use super::{BATCH_BYTES, CloseReason, ConnectionDriver};
use crate::broker::io::MIN_READ_BYTES;
use crate::broker::session::{BufferSizes, FREE_BYTES, SMALL_BYTES};
use crate::codec::{ReasonCode, pending_packet_bytes, pending_topic};
use crate::metrics::CloseCause;

/// Memory charged for each unacknowledged publish of the client.
const EXCHANGE_BYTES: usize = 16;
/// While memory is scarce, reading pauses if more than this many bytes wait for full routes.
const MAX_SCARCE_BACKLOG_BYTES: usize = 4 << 10;
/// How often a packet below the minimum rate checks whether others need its memory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The turns of one connection. Most connections never need one and allocate nothing.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The packet that is being received.
    current: Option<Box<LargePacket>>,
    /// Those of complete messages that still wait for a route or a subscriber, oldest first.
    finished: VecDeque<Upload>,
    /// Whether the decoder was told to discard the payload of the incomplete packet.
    is_denied: bool,
}

#[derive(Debug)]
struct LargePacket {
    upload: Upload,
    /// The buffered bytes at the last pass.
    received: usize,
}

impl Turns {
    /// Records that a packet has been decoded.
    pub(super) fn finish_packet(&mut self) {
        self.is_denied = false;
        if let Some(packet) = self.current.take() {
            self.finished.push_back(packet.upload);
        }
    }

    /// Returns whether a packet waits for its turn.
    pub(super) fn is_waiting(&self) -> bool {
        let packet = self.current.as_ref();
        packet.is_some_and(|packet| packet.upload.deadline().is_none())
    }

    /// Returns when the driver has to check the rate of the packet.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let deadline = self.current.as_ref()?.upload.deadline()?;
        Some(deadline.max(now + CHECK_INTERVAL))
    }

    /// Ends the turns of the messages that no longer wait, if `waiting` bytes still do. Returns how
    /// many of those have a turn.
    fn release(&mut self, waiting: usize) -> usize {
        let mut reserved: usize = self.finished.iter().map(Upload::bytes).sum();
        // A waiting message is a little smaller than its packet, so the sizes cannot be compared
        // exactly.
        while reserved > 2 * waiting
            && let Some(oldest) = self.finished.pop_front()
        {
            reserved -= oldest.bytes();
        }
        reserved.min(waiting)
    }
}

impl ConnectionDriver {
    /// Reads once, as much as the memory allows.
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if let Some(tls) = self.client_handle.tls() {
            tls.set_has_turn(self.turns.current.is_some());
        }
        let max_packet_bytes = match &self.turns.current {
            Some(packet) => packet.upload.bytes(),
            None if self.read.is_small() || self.buffers.may_read_ahead() => {
                return self.read.poll_fill(&mut self.stream, cx);
            }
            None => self.max_bytes_without_turn(),
        };
        self.read
            .poll_fill_packet(&mut self.stream, cx, max_packet_bytes)
    }

    /// Returns whether a TLS record waits for memory, with any PINGREQ behind it.
    pub(super) fn is_record_waiting(&self) -> bool {
        self.client_handle.tls().is_some_and(TlsClient::is_waiting)
    }

    fn max_bytes_without_turn(&self) -> usize {
        if self.buffers.account().memory_room(Priority::Essential) > 0 {
            FREE_BYTES
        } else {
            MIN_READ_BYTES
        }
    }

    /// Charges this connection's buffers, and pauses reading while there is no memory for more.
    /// Connections with small buffers are never paused.
    pub(super) fn charge_budget(&mut self, cx: &Context<'_>) -> Result<(), CloseReason> {
        let aliases = self.connection.alias_bytes().saturating_sub(SMALL_BYTES);
        if aliases > 0 && !self.session.charge_aliases(aliases) {
            return Err(out_of_memory());
        }
        let waiting = self.handler.backlog_bytes() + self.pacing.held_bytes();
        let mut uploads = self.turns.release(waiting);
        self.is_over_budget = waiting > MAX_SCARCE_BACKLOG_BYTES && !self.buffers.may_read_ahead();
        self.read.shrink();
        let read = self.read.bytes.len();
        if read >= MIN_READ_BYTES && !self.has_buffered_input {
            self.update_turn(cx)?;
        }
        if self.turns.current.is_some() && !self.turns.is_waiting() {
            uploads += read;
        }
        let exchanges = self.connection.unacknowledged() * EXCHANGE_BYTES;
        self.buffers.set(BufferSizes {
            input: read + waiting + exchanges - uploads,
            uploads,
            output: self.write.copied_bytes(),
        });
        Ok(())
    }

    /// Frees the part of the read buffer that is not in use, before the task waits.
    pub(super) fn shrink_input(&mut self) {
        if self.turns.current.is_none() || self.turns.is_waiting() {
            self.read.shrink_to_fit();
        }
    }

    /// Asks for the turn of the incomplete packet if it needs one, and checks its rate.
    fn update_turn(&mut self, cx: &Context<'_>) -> Result<(), CloseReason> {
        if self.turns.current.is_none() {
            self.ask_for_turn()?;
        }
        let was_paused = self.is_paused();
        let Some(packet) = &mut self.turns.current else {
            return Ok(());
        };
        let is_waiting = packet.upload.poll_turn(cx).is_pending();
        if is_waiting || !was_paused {
            self.progress.uploading_at = Some(self.now);
        }
        if is_waiting {
            // A client that blocks in its write does not read meanwhile.
            self.stalled_since = self.stalled_since.and(Some(self.now));
            return Ok(());
        }
        let received = self.read.bytes.len();
        let before = std::mem::replace(&mut packet.received, received);
        let upload = &mut packet.upload;
        upload.record_progress(received.saturating_sub(before), self.now);
        if was_paused {
            upload.record_pause(self.now);
        }
        // This pause does count against the packet, because it may itself hold the memory.
        let pressure = self.session.budget().pressure();
        self.is_over_budget |= pressure.stops_reading();
        if upload.is_too_slow(self.now) && (pressure.refuses_sessions() || upload.is_wanted()) {
            info!(
                parent: &self.client_handle.span(),
                bytes = received,
                "closing connection: an unfinished packet has stalled and memory is scarce"
            );
            // Release it now, so that the next stalled connection is closed only if that is necessary.
            self.turns.current = None;
            return Err(out_of_memory());
        }
        Ok(())
    }

    /// Queues the incomplete packet for a turn, unless it is small or would be refused anyway.
    fn ask_for_turn(&mut self) -> Result<(), CloseReason> {
        let total = pending_packet_bytes(&self.read.bytes).unwrap_or(0);
        if total <= self.max_bytes_without_turn() {
            return Ok(());
        }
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
        let is_denied = total > BATCH_BYTES
            && pending_topic(&self.read.bytes)
                .is_some_and(|topic| !access.may_publish(&topic) && !access.is_route_reply(&topic));
        // The decoder keeps a packet whose properties are large too. That one takes a turn after all.
        if is_denied && !self.turns.is_denied {
            self.turns.is_denied = true;
            self.connection.discard_payload(BATCH_BYTES);
            self.has_buffered_input = true;
            return Ok(());
        }
        // The payload of a larger packet is discarded as it arrives.
        let bytes = total.min(self.server.config.max_packet_bytes());
        let address = address_group(self.client_handle.peer_addr().ip());
        self.turns.current = Some(Box::new(LargePacket {
            upload: Upload::new(self.buffers.account(), address, bytes),
            received: self.read.bytes.len(),
        }));
        Ok(())
    }
}

fn out_of_memory() -> CloseReason {
    CloseReason::with_code(CloseCause::Limit, ReasonCode::QuotaExceeded)
}
