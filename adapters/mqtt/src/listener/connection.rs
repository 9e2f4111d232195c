//! Event loop of one client connection. A single task reads, decodes, routes, acknowledges and
//! writes.
//!
//! One poll function owns both directions, so their order is explicit and no channel is involved.
//! Each pass reads at most 64 KiB, handles the packets in it, and responds to the whole batch with
//! one write. Control packets never wait behind the session's queue, and a full route blocks only
//! publishes.

mod backpressure;
mod close_reason;
mod counters;
mod final_input;
mod idle;
mod memory;
mod outgoing;
mod pacing;
mod paging;
mod publish;
mod qos2;
#[cfg(feature = "scram")]
mod reauth;
mod reload;
mod send;
mod stall;
mod subscribe;
mod unacked;

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::task::unconstrained;
use tokio::time::{Instant, Sleep, sleep_until};
use tracing::{debug, info};

use super::context::ServerContext;
use super::login_watch::LoginWatch;
use super::rate::RateLimiter;
use super::stream::Stream;
use super::will;
use crate::broker::io::{ReadBuffer, WriteBuffer};
use crate::broker::session::{
    BufferCharge, CommitWaiter, ConnectionHandle, DisconnectRequest, JournalToken, Session,
    WakeList,
};
use crate::codec::{Packet, PacketId, PacketType, Publish, ReasonCode, Violation};
use crate::metrics::CloseCause;
use crate::routes::listener::SessionIngress;
use crate::state::{Connection, Event};
use backpressure::BlockedAck;
pub(crate) use close_reason::CloseReason;
use counters::LocalCounters;
use final_input::FinalInput;
pub(crate) use idle::ServedConnection;
use memory::Turns;
use outgoing::OutgoingMessages;
use pacing::Pacing;
use stall::SubscriberProgress;
pub(crate) use unacked::UnackedPublishes;

/// Maximum number of bytes to take from the session's queue and encode before writing to the
/// socket.
const BATCH_BYTES: usize = 64 << 10;
/// The same while memory is scarce.
const SMALL_BATCH_BYTES: usize = 4 << 10;
/// Reading pauses while more than this many bytes of control packets are unsent.
const MAX_CONTROL_BYTES: usize = 64 << 10;
/// Reading pauses while more than this many bytes are waiting for full routes.
const MAX_BACKLOG_BYTES: usize = 2 << 20;
/// Reading pauses while this many acknowledgements are waiting for a store commit.
const MAX_DEFERRED_ACKS: usize = 1024;
/// Polling interval while the shared memory budget blocks this connection.
const BUDGET_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an acknowledgement may be withheld before the connection is closed. A client resends
/// only after a reconnect, and may send nothing else until then.
const WITHHELD_ACK_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of packets per pass. Subscribers are woken after the pass, so the publishes of
/// one pass must fit into their queues.
const BATCH_PACKETS: usize = 256;
/// Number of passes before the task yields.
const PASSES_PER_POLL: usize = 8;

/// Driver of one client connection.
///
/// It is dropped while the connection is idle. `connection/idle.rs` must either keep a field, or
/// check that it is empty.
pub(crate) struct ConnectionDriver {
    server: Arc<ServerContext>,
    stream: Stream,
    read: ReadBuffer,
    write: WriteBuffer,
    connection: Connection,
    client_handle: Arc<ConnectionHandle>,
    login_watch: LoginWatch,
    session: Arc<Session>,
    outgoing: OutgoingMessages,
    acks: UnackedPublishes,
    handler: SessionIngress,
    /// Duplicate QoS 2 publishes whose first copy has no result yet, with their serial numbers in
    /// the acknowledgement queue.
    pending_duplicates: Vec<(PacketId, u64)>,
    /// Acknowledgements that wait for space in a subscriber's queue, oldest first.
    blocked_acks: VecDeque<BlockedAck>,
    /// Acknowledgements that wait for a store commit, in sending order.
    deferred_acks: VecDeque<(JournalToken, Packet)>,
    /// A re-authentication in progress.
    #[cfg(feature = "scram")]
    reauth: Option<Box<reauth::PendingChallenge>>,
    /// Wakes the task when a store commit completes.
    waiter: CommitWaiter,
    rate_limiter: RateLimiter,
    pacing: Pacing,
    counters: LocalCounters,
    /// Subscribers to wake after this pass.
    wakes: WakeList,
    /// Created with the first deadline. A timer that is due immediately would wake the reactor for
    /// every new client.
    timer: Option<Pin<Box<Sleep>>>,
    now: Instant,
    /// The number of passes with traffic since the last long pause, and the time of the last one.
    recent_passes: u8,
    traffic_at: Instant,
    /// Whether the read buffer may hold a complete packet.
    has_buffered_input: bool,
    /// Whether a write has failed.
    write_failed: bool,
    /// Set once the connection only processes what the client has already sent.
    final_input: Option<Box<FinalInput>>,
    /// Whether the last read found the socket empty, so that no packet from the client is unread.
    is_input_drained: bool,
    /// When an acknowledgement was first withheld on this connection.
    withheld_since: Option<Instant>,
    /// When writes to the socket started to block.
    stalled_since: Option<Instant>,
    progress: SubscriberProgress,
    /// Whether to continue after other tasks, such as the consumer of a nearly full queue.
    should_yield: bool,
    /// One bit for each cause of a rejected publish that has been logged.
    logged_causes: u32,
    /// Number of rejected filters that have been logged.
    logged_filters: u8,
    /// This connection's share of the memory budget.
    buffers: BufferCharge,
    turns: Turns,
    /// Whether reading is paused because memory is scarce and this connection holds some.
    is_over_budget: bool,
    /// Whether messages wait for room that nothing signals: those of shared subscriptions or retained
    /// ones for the session's queue, or one with a large header for the write buffer.
    has_backlog: bool,
}

/// The parts of a connection that remain after its session has been released.
pub(crate) struct ReleasedConnection {
    pub(crate) stream: Stream,
    pub(crate) write: WriteBuffer,
    pub(crate) connection: Connection,
    pub(crate) handler: SessionIngress,
    pub(crate) acks: UnackedPublishes,
}

impl ConnectionDriver {
    /// Queues CONNACK as the first packet.
    pub(crate) fn send_connack(&mut self, connack: &Packet) -> Result<(), CloseReason> {
        self.send_control(connack)
    }

    /// Returns the messages in flight to the session, and publishes `will` if given.
    ///
    /// Afterwards another connection may take over the session.
    pub(crate) fn release(mut self, will: Option<Publish>) -> ReleasedConnection {
        self.report_discarded();
        // This queues the copies that wait for memory, which are older than the will.
        self.pacing = Pacing::default();
        if let Some(will) = will {
            let _transaction = self.session.journal().atomic_batch();
            self.session.persister().save_will(None);
            will::publish(
                &self.server,
                &self.client_handle,
                &mut self.handler,
                will,
                Instant::now(),
            );
        }
        drop(self.outgoing);
        ReleasedConnection {
            stream: self.stream,
            write: self.write,
            connection: self.connection,
            handler: self.handler,
            acks: self.acks,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        self.login_watch.poll(&self.client_handle, cx);
        self.session.waker().register(cx.waker());
        let polled = self.poll_passes(cx);
        let in_flight = self.outgoing.in_flight.len();
        self.client_handle
            .in_flight
            .store(in_flight, Ordering::Relaxed);
        match polled {
            Err(close_reason) => {
                self.publish_results();
                let ended_itself = close_reason.cause != CloseCause::TakenOver;
                self.client_handle
                    .ended_itself
                    .store(ended_itself, Ordering::Relaxed);
                Poll::Ready(close_reason)
            }
            Ok(()) => Poll::Pending,
        }
    }

    /// Wakes the subscribers and updates the metrics, for the packets that a pass has handled.
    fn publish_results(&mut self) {
        self.wakes.wake();
        self.counters.flush(&self.server.metrics);
        self.acks.report();
    }

    /// Returns whether a step waits for something other than the client's next packet or a route.
    fn has_deferred_work(&self) -> bool {
        self.has_backlog
            || self.final_input.is_some()
            || !self.deferred_acks.is_empty()
            || !self.blocked_acks.is_empty()
            || !self.pending_duplicates.is_empty()
    }

    /// Runs passes until no work is left. On `Ok`, a waker is registered for the next event.
    fn poll_passes(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        let journal = Arc::clone(self.session.persister().journal());
        for _ in 0..PASSES_PER_POLL {
            self.now = Instant::now();
            match self.client_handle.close_reason() {
                None => {}
                Some(DisconnectRequest::TakenOver) => self.start_final_input(),
                Some(request) => return Err(request.into()),
            }
            if journal.is_fenced() {
                // The gateway is about to close all connections.
                return Ok(());
            }
            self.apply_reload()?;
            let transaction = journal.atomic_batch();
            let read = self.poll_input(cx)?;
            if self.final_input.is_some() {
                self.handler.set_ending();
            }
            let acks = &mut self.acks.queue;
            self.handler.report_window(acks.len());
            let settle = |serial, verdict| acks.settle(serial, verdict);
            self.handler.poll_settled(cx, self.now, settle);
            self.poll_blocked_acks(cx);
            self.poll_pacing(cx);
            if !self.outgoing.finished.is_empty() {
                self.progress.unacknowledged_since = None;
            }
            self.outgoing.settle();
            self.acknowledge()?;
            if !self.deferred_acks.is_empty() {
                self.send_deferred_acks(cx)?;
            }
            let is_batch_full = self.final_input.is_none() && self.encode_outgoing(cx)?;
            drop(transaction);
            self.publish_results();
            if journal.is_fenced() {
                // The process was paused during this pass.
                self.write = WriteBuffer::default();
                return Ok(());
            }
            let written = self.poll_output(cx);
            if read || written {
                self.record_traffic();
            }
            self.charge_budget(cx)?;
            self.check_timers()?;
            self.page_out_in_flight(cx);
            if self.should_yield {
                self.should_yield = false;
                cx.waker().wake_by_ref();
                return Ok(());
            }
            // The socket wakes the task only after a read has found it empty.
            let has_more = ((read || written) && (is_batch_full || self.has_deferred_work()))
                || (!self.is_input_drained && self.fill(cx)?);
            if !has_more {
                self.shrink_input();
                self.arm_timer(cx);
                return Ok(());
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    /// Reads once, unless input is buffered already. Returns whether there is input to decode.
    fn fill(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        self.is_input_drained = false;
        if self.is_paused() {
            return Ok(false);
        }
        if !self.has_buffered_input {
            match self.poll_read(cx) {
                Poll::Pending => {
                    self.is_input_drained = true;
                    return Ok(false);
                }
                // A transport protocol error, such as an invalid WebSocket frame.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    debug!(
                        parent: &self.client_handle.span(),
                        %error,
                        "closing connection: transport protocol error"
                    );
                    return Err(CloseReason::with_code(
                        CloseCause::Malformed,
                        ReasonCode::MalformedPacket,
                    ));
                }
                Poll::Ready(Ok(1..)) => self.client_handle.activity.touch(self.now),
                Poll::Ready(Ok(0) | Err(_)) => return Err(CloseReason::LOST),
            }
        }
        self.has_buffered_input = true;
        Ok(true)
    }

    /// Handles the packets of one read. Returns whether it made progress.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        if !self.fill(cx)? {
            return Ok(false);
        }
        for _ in 0..BATCH_PACKETS {
            if self.is_paused() {
                break;
            }
            let now = self.now.into_std();
            let outgoing = &mut self.outgoing;
            let finished = |packet_id| {
                outgoing.acknowledged(packet_id, ReasonCode::Success);
            };
            let pubacks = self
                .connection
                .take_pubacks(&mut self.read.bytes, now, finished);
            self.counters.pubacks_in += pubacks;
            if self.read.bytes.is_empty() {
                self.has_buffered_input = false;
                break;
            }
            let received = self.connection.receive(&mut self.read.bytes, now);
            let event = received.map_err(|violation| self.on_violation(violation))?;
            let Some(event) = event else {
                self.has_buffered_input = false;
                break;
            };
            self.turns.finish_packet();
            self.on_event(event)?;
        }
        Ok(true)
    }

    fn on_violation(&self, violation: Violation) -> CloseReason {
        let _span = self.client_handle.span().entered();
        CloseReason::violation(violation, &self.server.metrics)
    }

    fn on_event(&mut self, event: Event) -> Result<(), CloseReason> {
        let count = |packet| self.server.metrics.packets_in(packet).add(1);
        match &event {
            Event::Publish(_) | Event::TooLarge { .. } | Event::PublishRejected { .. } => {
                self.counters.publishes_in += 1;
            }
            Event::Acknowledged {
                packet: PacketType::PubAck,
                ..
            } => self.counters.pubacks_in += 1,
            Event::Acknowledged { packet, .. } | Event::Unmatched { packet, .. } => count(*packet),
            Event::Received { .. } => count(PacketType::PubRec),
            Event::Released { .. } => count(PacketType::PubRel),
            Event::Subscribe(_) => count(PacketType::Subscribe),
            Event::Unsubscribe(_) => count(PacketType::Unsubscribe),
            Event::Reply(Packet::Pingresp) => count(PacketType::Pingreq),
            Event::Auth(_) => count(PacketType::Auth),
            Event::Disconnect(_) => count(PacketType::Disconnect),
            _ => {}
        }
        if let Some(input) = &mut self.final_input
            && input.is_discarding()
            && let Event::Publish(publish) | Event::TooLarge { publish, .. } = &event
        {
            input.discard(publish);
            return Ok(());
        }
        match event {
            Event::Publish(publish) => self.on_publish(publish, None),
            Event::TooLarge {
                publish,
                payload_bytes,
            } => self.on_publish(publish, Some(payload_bytes)),
            Event::PublishRejected {
                packet_id,
                qos,
                violation,
            } => self.on_publish_refused(packet_id, qos, violation),
            Event::Acknowledged {
                packet_id, reason, ..
            } => {
                self.on_acknowledged(packet_id, reason);
                Ok(())
            }
            Event::Received { packet_id } => self.on_received(packet_id),
            Event::Released { packet_id } => self.on_released(packet_id),
            Event::Subscribe(subscribe) => self.on_subscribe(&subscribe),
            Event::Unsubscribe(unsubscribe) => self.on_unsubscribe(&unsubscribe),
            Event::Reply(packet) => self.send_control(&packet),
            #[cfg(feature = "scram")]
            Event::Auth(auth) => self.on_auth(auth),
            Event::Disconnect(disconnect) => Err(CloseReason::from(&disconnect)),
            // An unmatched acknowledgement, which is legal after an expiry, or a second CONNECT,
            // which the state machine has already rejected.
            _ => Ok(()),
        }
    }

    /// Queues a control packet for writing.
    fn send_control(&mut self, packet: &Packet) -> Result<(), CloseReason> {
        let written = self.connection.write(packet, self.write.control());
        if let Err(error) = written {
            // The packet is too large for the client even without its optional properties.
            debug!(
                parent: &self.client_handle.span(),
                %error,
                "control packet exceeds the client's maximum packet size"
            );
            return Err(CloseReason::with_code(
                CloseCause::ProtocolError,
                ReasonCode::PacketTooLarge,
            ));
        }
        match packet.packet_type() {
            PacketType::PubAck => self.counters.pubacks_out += 1,
            other => self.server.metrics.packets_out(other).add(1),
        }
        Ok(())
    }

    /// Sends `packet` once `token` is committed.
    fn send_after_commit(
        &mut self,
        token: JournalToken,
        packet: Packet,
    ) -> Result<(), CloseReason> {
        // If it is already committed, send it now so that it precedes later packets.
        if self.deferred_acks.is_empty()
            && (token == JournalToken::COMMITTED || self.session.journal().is_committed(token))
        {
            return self.send_control(&packet);
        }
        self.deferred_acks.push_back((token, packet));
        Ok(())
    }

    fn send_deferred_acks(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        while let Some(packet) = self.waiter.next_committed(&mut self.deferred_acks, cx) {
            self.send_control(&packet)?;
        }
        Ok(())
    }

    /// Returns whether reading is paused. Each condition clears, or ends in a timeout, without
    /// further input from the client, so a pause cannot deadlock.
    fn is_paused(&self) -> bool {
        let final_input = self.final_input.as_deref();
        self.turns.is_waiting()
            || self.write.control_bytes() > MAX_CONTROL_BYTES
            || self.deferred_acks.len() >= MAX_DEFERRED_ACKS
            || (self.must_publishes_wait() && !final_input.is_some_and(FinalInput::is_discarding))
    }

    /// Returns whether another publish would exceed a limit.
    fn must_publishes_wait(&self) -> bool {
        self.is_over_budget
            || self.handler.is_full()
            || self.handler.backlog_bytes() > MAX_BACKLOG_BYTES
            || self.acks.queue.len() >= self.max_unacknowledged()
            || self.rate_limiter.paused_until().is_some()
            || self.pacing.is_paused()
    }

    /// Returns the number of unacknowledged publishes at which reading pauses. This bounds clients
    /// that have no Receive Maximum or ignore it.
    fn max_unacknowledged(&self) -> usize {
        self.server
            .mqtt()
            .receive_maximum
            .get()
            .saturating_mul(16)
            .max(1024)
    }

    /// Writes as much as the socket takes. Returns whether it made progress.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> bool {
        if self.write_failed {
            self.write = WriteBuffer::default();
            return false;
        }
        let pending_bytes = self.write.pending_bytes();
        let part_bytes = (!self.stream.is_raw_socket()).then(|| self.batch_bytes());
        let flushed = self
            .write
            .poll_flush_in_parts(&mut self.stream, cx, part_bytes);
        if matches!(flushed, Poll::Ready(Err(_))) {
            self.write_failed = true;
            self.start_final_input();
            return true;
        }
        let has_written = self.write.pending_bytes() < pending_bytes;
        let has_resumed =
            (has_written || flushed.is_ready()) && self.stalled_since.take().is_some();
        if has_resumed {
            self.report_upload();
        }
        if flushed.is_pending() {
            self.stalled_since.get_or_insert(self.now);
        }
        has_written || has_resumed
    }

    /// Reports to the route of the oldest copy in flight that the client has read further bytes.
    fn report_upload(&self) {
        let mut in_flight = self.outgoing.in_flight.iter();
        if let Some(ticket) = in_flight.find_map(|entry| entry.copy.ticket.as_ref()) {
            ticket.report_progress();
        }
    }

    fn check_timers(&mut self) -> Result<(), CloseReason> {
        let now = self.now;
        self.check_final_input()?;
        self.check_progress()?;
        self.rate_limiter.tick(now);
        if self
            .stalled_since
            .is_some_and(|since| now >= since + self.server.mqtt().write_stall.get())
        {
            return Err(CloseReason::with_code(
                CloseCause::WriteStall,
                ReasonCode::UnspecifiedError,
            ));
        }
        if self
            .withheld_since
            .is_some_and(|since| now >= since + WITHHELD_ACK_TIMEOUT)
        {
            info!(
                parent: &self.client_handle.span(),
                "closing connection so that the client resends unacknowledged messages"
            );
            return Err(CloseReason::with_code(
                CloseCause::Unanswered,
                ReasonCode::UnspecifiedError,
            ));
        }
        // The first bytes after a wait for memory may be too few for a TLS record or a packet.
        if self.is_over_budget || self.turns.is_waiting() || self.is_record_waiting() {
            self.connection.restart_keep_alive(now.into_std());
        }
        // A keep-alive timeout counts only if the socket is drained. Otherwise a PINGREQ may be
        // waiting unread.
        if self.is_input_drained
            && let Some(violation) = self.connection.on_timeout(now.into_std())
        {
            self.server.metrics.keepalive_timeouts.add(1);
            return Err(self.on_violation(violation));
        }
        Ok(())
    }

    /// Returns the earliest time at which a pass is due.
    fn next_deadline(&self, is_paused: bool) -> Option<Instant> {
        let now = self.now;
        let mut next = match self.connection.next_deadline() {
            Some(at) if !is_paused && !self.is_record_waiting() => Some(Instant::from_std(at)),
            Some(_) => Some(now + Duration::from_secs(1)),
            None => None,
        };
        let mut include = |deadline: Option<Instant>| {
            if let Some(at) = deadline {
                next = Some(next.map_or(at, |earliest| earliest.min(at)));
            }
        };
        let write_stall = self.server.mqtt().write_stall.get();
        include(self.stalled_since.map(|since| since + write_stall));
        include(self.busy_until());
        include(self.final_input.as_deref().map(FinalInput::deadline));
        include(self.progress_deadline());
        include(self.turns.deadline(now));
        include(self.withheld_since.map(|at| at + WITHHELD_ACK_TIMEOUT));
        include(self.handler.drop_deadline());
        include(self.blocked_acks.front().map(|blocked| blocked.deadline));
        include(self.rate_limiter.paused_until());
        include((self.is_over_budget || self.has_backlog).then(|| now + BUDGET_POLL_INTERVAL));
        next
    }

    /// Arms the timer for the next deadline. The timer only moves earlier: a postponed deadline is
    /// picked up when the old one fires.
    fn arm_timer(&mut self, cx: &mut Context<'_>) {
        let paused = self.is_paused();
        if self.has_buffered_input && !paused {
            cx.waker().wake_by_ref();
            return;
        }
        let Some(next) = self.next_deadline(paused) else {
            return;
        };
        let timer = match &mut self.timer {
            Some(timer) if !timer.is_elapsed() && timer.deadline() <= next => return,
            Some(timer) => {
                timer.as_mut().reset(next);
                timer
            }
            None => self.timer.insert(Box::pin(sleep_until(next))),
        };
        // This is the timer's only poll, so it has to register even if the task's budget is used up.
        if pin!(unconstrained(timer)).poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}
