//! Event loop of one connection to a broker. A single task reads, routes, acknowledges and writes.
//!
//! Most wakeups are for a message, and take one *message round*. A *control round* also handles the
//! timers, the subscriptions, a retirement and the shutdown. It runs when one of those has woken the
//! task, or while one of them waits for messages to move.
//!
//! State that outlives the connection is borrowed from [`ClientSession`].

mod backlog;
mod echo_test;
mod inbound;
mod outbound;
mod reload;
mod retained_set;
mod retirement;
mod timers;

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tracing::{info, warn};

use self::backlog::BacklogWatch;
use self::echo_test::HeldMessages;
use self::retirement::RetirementWatch;
use super::close_reason::CloseReason;
use super::dialect::{Dialect, StateMessage};
use super::handshake::AcceptedConnection;
use super::reload::Updates;
use super::session::ClientSession;
use super::subscriptions::{BrokerSubscriber, SubscriberOptions};
use crate::broker::io::{ReadBuffer, WriteBuffer};
use crate::broker::session::{CommitWaiter, JournalToken};
use crate::codec::{Packet, PacketType, ReasonCode, Suback, TopicFilter};
use crate::config::QosCap;
use crate::config::client::Broker;
use crate::routes::client::{PublishDefect, SubscriptionStatus};
use crate::routes::window::SenderWindow;
use crate::state::{ClientConnection, NegotiatedParams, ServerEvent};
use weida_engine::BoxFuture;
use weida_engine::adapter::status::ConnectionStatus;
use weida_net::{DisconnectKind, OpenConnection, Progress, WakeFilter};

/// Maximum number of bytes to encode before writing to the socket.
const BATCH_BYTES: usize = 64 << 10;
/// Reading pauses while more than this many bytes of control packets are unsent.
const MAX_CONTROL_BYTES: usize = 64 << 10;
/// Reading pauses at this many unacknowledged messages, or at twice our Receive Maximum if that is
/// more. MQTT 3.1.1 has no Receive Maximum, and some brokers exceed it.
const UNACKED_LIMIT: usize = 4096;
/// Number of loop iterations before the task yields.
const ROUNDS_PER_POLL: usize = 8;
/// How often the transfer of an incomplete packet is recorded as progress.
const SLOW_PACKET: Duration = Duration::from_secs(1);
/// A session has no backlog if the broker answers a ping, but has sent no message for this long.
const DRAINED_AFTER: Duration = Duration::from_secs(10);

/// Driver of an established broker connection.
pub(super) struct BrokerDriver<'a, S> {
    session: &'a mut ClientSession,
    status: &'a ConnectionStatus,
    updates: &'a Updates,
    stream: S,
    progress: Progress,
    /// When the last packet was complete, or the arrival of the next one was last reported.
    received_at: Instant,
    /// When the progress of an upload was last reported to the routes.
    upload_reported_at: Instant,
    read: ReadBuffer,
    write: WriteBuffer,
    connection: ClientConnection,
    granted: NegotiatedParams,
    dialect: Dialect,
    state_message: Option<StateMessage>,
    subscriber: BrokerSubscriber,
    /// Yields the filters to unsubscribe, once the other sessions have subscribed.
    handover: Option<BoxFuture<'static, Vec<TopicFilter>>>,
    backlog: BacklogWatch,
    retirement: RetirementWatch,
    held: Option<HeldMessages>,
    /// The latest time until which resent values wait for the broker's retained set.
    delay_limit: Option<Instant>,
    /// Acknowledgements in sending order. The first one is waiting for a store commit.
    deferred_acks: VecDeque<(JournalToken, Packet)>,
    /// Wakes the task when a store commit completes.
    waiter: CommitWaiter,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    stopping: bool,
    /// Whether the next round is a control round.
    control: WakeFilter,
    timer: Pin<Box<Sleep>>,
    now: Instant,
    /// Whether the read buffer may hold a complete packet.
    has_buffered_input: bool,
    /// Whether the last read found the socket empty, so that no packet from the broker is unread.
    is_input_drained: bool,
    /// Start of the wait for the next SUBACK or UNSUBACK.
    requested_at: Option<Instant>,
    /// Time of the broker's last acknowledgement, or of the oldest publish in flight if that is
    /// later.
    last_progress_at: Instant,
    /// Whether the routes have been notified that the broker has stopped acknowledging.
    is_broker_slow: bool,
    /// When we last acknowledged a message, or the oldest unacknowledged one arrived.
    acked_at: Instant,
    /// Whether backpressure from the routes has been reported.
    is_backpressured: bool,
    /// The window of an MQTT 3.1.1 broker.
    broker_window: SenderWindow,
    /// Keeps the alarm raised while that backpressure stops other routes too.
    shared_stall: Option<Arc<Instant>>,
    /// When a message was first left for the broker to redeliver.
    requeued_at: Option<Instant>,
    /// The deadline and reason of a planned disconnect.
    closing: Option<(Instant, CloseReason)>,
    /// The number of messages that matched no route.
    unmatched: u64,
    /// When to retry the messages that the broker rejected temporarily.
    retry_at: Option<Instant>,
    /// Whether any message has been acknowledged on this connection.
    made_progress: bool,
    /// Whether the results of the initial subscriptions have been reported to the routes.
    subscribed: bool,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'a, S> {
    pub(super) fn new(
        session: &'a mut ClientSession,
        accepted: AcceptedConnection<S>,
        progress: Progress,
        state_message: Option<StateMessage>,
        open: OpenConnection<'a>,
        updates: &'a Updates,
    ) -> Self {
        let AcceptedConnection {
            stream,
            read,
            connection,
            granted,
            dialect,
        } = accepted;
        let now = Instant::now();
        let broker = Arc::clone(&session.broker);
        let options = SubscriberOptions {
            no_local: broker.mqtt().no_local,
            retain_sync: broker.mqtt().retain_sync,
            lower_qos: broker.mqtt().qos_cap == QosCap::Lower,
        };
        let mut subscriber =
            BrokerSubscriber::new(Arc::clone(&session.subscriptions), options, granted);
        session.connect(&granted, dialect, now);
        session.endpoints.on_connected(&granted);
        session.endpoints.sinks.resync.connected(now);
        session.endpoints.sinks.request_resync(now);
        let sources = &mut session.endpoints.sources;
        sources.poll_resync(&Context::from_waker(Waker::noop()));
        subscriber.want_retained(&sources.start_resync(true));
        let mut stale = session.filters.removed();
        let handover = session.handover.delay(&mut stale);
        let may_be_artemis = may_be_artemis(&granted, &broker);
        if may_be_artemis {
            stale.clear();
        }
        subscriber.subscribe_all(&stale);
        // No Local matters only to a connection that also publishes.
        let can_replace = (granted.shared && granted.subscription_ids) || !granted.version.is_v5();
        let has_no_local = dialect.has_no_local(broker.mqtt());
        if can_replace && !has_no_local && !session.endpoints.sinks.is_empty() {
            subscriber.replace(session.filters.replace_no_local(granted.version.is_v5()));
        }
        session.retry_rejected();
        let waiter = CommitWaiter::new(session.outbox_store.persister().journal());
        let mut driver = Self {
            retirement: RetirementWatch::new(&session.retirement),
            session,
            status: open.status,
            updates,
            stream,
            progress,
            received_at: now,
            has_buffered_input: !read.bytes.is_empty(),
            read,
            write: WriteBuffer::default(),
            connection,
            granted,
            dialect,
            state_message,
            subscriber,
            handover,
            backlog: BacklogWatch::new(may_be_artemis, now),
            held: None,
            shared_stall: None,
            delay_limit: None,
            deferred_acks: VecDeque::new(),
            waiter,
            stop: Box::pin(open.shutdown.clone().cancelled_owned()),
            stopping: false,
            control: WakeFilter::default(),
            timer: Box::pin(sleep_until(now)),
            now,
            is_input_drained: false,
            requested_at: None,
            last_progress_at: now,
            upload_reported_at: now,
            is_broker_slow: false,
            acked_at: now,
            is_backpressured: false,
            broker_window: SenderWindow::default(),
            requeued_at: None,
            closing: None,
            unmatched: 0,
            retry_at: None,
            made_progress: false,
            subscribed: false,
        };
        // Process the messages that were withdrawn from removed routes before the broker redelivers
        // them.
        driver.poll_routes(&mut Context::from_waker(Waker::noop()));
        driver.start_retained_set();
        driver.publish_state(true);
        driver
    }

    /// Serves the connection until it ends.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Unfinished exchanges remain in [`ClientSession`].
    pub(super) async fn serve(&mut self) -> CloseReason {
        poll_fn(|cx| match self.poll_rounds(cx) {
            Err(close_reason) => Poll::Ready(close_reason),
            Ok(()) => Poll::Pending,
        })
        .await
    }

    /// Returns whether any message was acknowledged, in which case the reconnect backoff is reset.
    pub(super) const fn made_progress(&self) -> bool {
        self.made_progress
    }

    /// Encodes the final packets, and returns the stream and the unsent bytes for the caller to
    /// flush and close.
    pub(super) fn into_closing_parts(mut self, close_reason: &CloseReason) -> (S, WriteBuffer) {
        self.release_held();
        // The last batch that was read may not have reached its routes.
        self.poll_routes(&mut Context::from_waker(Waker::noop()));
        if close_reason.kind == DisconnectKind::Shutdown {
            self.publish_state(false);
        }
        let in_flight = self.session.outbox.on_wire().try_into().unwrap_or(i64::MAX);
        self.session.metrics.status.in_flight().dec_by(in_flight);
        if let Some(disconnect) = close_reason
            .send_code
            .and_then(|reason| self.connection.close(reason))
        {
            // DISCONNECT fits any Maximum Packet Size, so encoding cannot fail.
            let _: Result<usize, _> = self.connection.write(&disconnect, self.write.control());
        }
        (self.stream, self.write)
    }

    /// Runs rounds until no work is left. On `Ok`, a waker is registered for the next event.
    fn poll_rounds(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        for _ in 0..ROUNDS_PER_POLL {
            self.now = Instant::now();
            let has_more = match self.control.take_wakeup(cx).cloned() {
                None => self.message_round(cx)?,
                Some(waker) => self.control_round(cx, &mut Context::from_waker(&waker))?,
            };
            if !has_more {
                return Ok(());
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    /// Moves messages and acknowledgements. Returns whether another round is needed.
    fn message_round(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        self.receive(cx)?;
        self.encode_outgoing(cx)?;
        let is_batch_full = self.write.pending_bytes() >= BATCH_BYTES;
        let has_written = self.poll_output(cx)?;
        if !self.is_steady() {
            self.control.mark_ready();
            return Ok(true);
        }
        Ok((has_written && is_batch_full) || (!self.is_input_drained && self.fill(cx)?))
    }

    /// Like [`message_round`](Self::message_round), and takes all other steps, which wake `control`.
    fn control_round(
        &mut self,
        cx: &mut Context<'_>,
        control: &mut Context<'_>,
    ) -> Result<bool, CloseReason> {
        if !self.stopping && self.stop.as_mut().poll(control).is_ready() {
            self.release_held();
            self.stopping = true;
            self.leave_shared_subscriptions();
        }
        let was_paused = self.is_paused();
        let has_received = self.receive(cx)?;
        // These come before the write, because nothing else may wake the task to send their packets.
        self.check_timers()?;
        self.poll_retirement(control)?;
        self.poll_resync(control);
        self.subscribe(control)?;
        self.encode_outgoing(cx)?;
        let has_written = self.poll_output(cx)?;
        self.check_closing()?;
        let has_more = has_received || has_written || (was_paused && !self.is_paused());
        if has_more || !self.is_steady() {
            self.control.mark_ready();
        }
        if !has_more {
            self.arm_timer(control);
        }
        Ok(has_more)
    }

    /// Returns whether no control step waits for messages to move, and no deadline follows from them
    /// except the one that [`arm_timer`](Self::arm_timer) allows for.
    fn is_steady(&self) -> bool {
        let is_ending = self.stopping || self.closing.is_some() || self.retirement.has_begun();
        let is_subscribing = !self.subscribed
            || !self.subscriber.is_idle()
            || !self.backlog.is_idle()
            || self.session.retained.is_receiving_set();
        let has_deadline = self.requeued_at.is_some()
            || self.retry_at.is_some()
            || self.backpressure_at().is_some()
            || self.retained_set_deadline().is_some()
            || self.echo_test_deadline().is_some()
            || !self.session.endpoints.requests.is_idle();
        !(is_ending || is_subscribing || has_deadline || self.is_paused())
    }

    /// Ends the connection once a shutdown or a planned disconnect has nothing left to wait for.
    fn check_closing(&mut self) -> Result<(), CloseReason> {
        if self.stopping && self.is_done() && self.updates.filters_to_leave.lock().is_empty() {
            return Err(CloseReason::planned(&weida_net::Disconnect::SHUTDOWN));
        }
        let is_flushed = self.session.outbox.on_wire() == 0;
        match self
            .closing
            .take_if(|(at, _)| is_flushed || *at <= self.now)
        {
            Some((_, close_reason)) => Err(close_reason),
            None => Ok(()),
        }
    }

    /// Passes the broker's packets on, and queues the acknowledgements that are due. Returns whether
    /// it made progress.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        let has_read = self.poll_input(cx)?;
        let has_routed = self.poll_routes(cx);
        self.acknowledge()?;
        self.send_deferred_acks(cx)?;
        Ok(has_read || has_routed)
    }

    /// Ends the shared subscriptions of the routes that a reload has removed with their broker.
    fn leave_shared_subscriptions(&mut self) {
        let mut filters = self.updates.filters_to_leave.lock();
        // Artemis has one queue for the group, which gives no share to a disconnected member.
        // UNSUBSCRIBE could delete it.
        if self.granted.is_artemis {
            filters.clear();
        }
        self.subscriber.queue_unsubscribe(&filters);
    }

    /// Returns whether no message is in flight in either direction.
    fn is_done(&self) -> bool {
        let ClientSession {
            outbox,
            inbox,
            endpoints,
            ..
        } = &*self.session;
        let is_flushed = self.deferred_acks.is_empty() && self.write.pending_bytes() == 0;
        outbox.unfinished() == 0 && inbox.len() == 0 && endpoints.is_idle() && is_flushed
    }

    /// Returns whether this is an added session that has no routes and no backlog any more.
    fn is_obsolete(&self) -> bool {
        self.session.handover.is_spare
            && self.session.filters.is_empty()
            && self.session.retry_queue.is_empty()
            && self.requeued_at.is_none()
            && self.acked_at + DRAINED_AFTER <= self.now
            && self.is_done()
    }

    /// Returns whether reading is paused. Each condition can clear without further input from the
    /// broker, so a pause cannot deadlock.
    fn is_paused(&self) -> bool {
        let window = usize::from(self.session.broker.mqtt().receive_maximum.as_u16());
        let max_unacked = UNACKED_LIMIT.max(2 * window);
        let sources = &self.session.endpoints.sources;
        // Keep reading while our own messages are in flight: their acknowledgements are queued
        // behind the broker's messages.
        (sources.is_full() && self.session.outbox.on_wire() == 0)
            || sources.blocked_until().is_some()
            || self.write.control_bytes() > MAX_CONTROL_BYTES
            || self.session.inbox.len() + self.deferred_acks.len() >= max_unacked
    }

    /// Reads once, unless input is buffered already. Returns whether there is input to decode.
    fn fill(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        self.is_input_drained = false;
        if self.is_paused() {
            return Ok(false);
        }
        if !self.has_buffered_input {
            match self.read.poll_fill(&mut self.stream, cx) {
                Poll::Pending => {
                    self.is_input_drained = true;
                    return Ok(false);
                }
                Poll::Ready(Ok(0)) => return Err(CloseReason::LOST),
                Poll::Ready(Err(error)) => return Err(CloseReason::LOST.with_detail(&error)),
                Poll::Ready(Ok(_)) => {}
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
        while !self.is_paused() {
            let now = self.now.into_std();
            let received = self.connection.receive(&mut self.read.bytes, now);
            let Some(event) = received.map_err(CloseReason::violation)? else {
                self.has_buffered_input = false;
                break;
            };
            self.received_at = self.now;
            if matches!(event, ServerEvent::Publish(_)) {
                self.postpone_request_timeout();
            }
            self.on_event(event)?;
        }
        self.read.shrink();
        if self.received_at + SLOW_PACKET <= self.now {
            // The broker's answers wait behind a large message.
            self.received_at = self.now;
            self.last_progress_at = self.now;
            self.postpone_request_timeout();
            self.session.endpoints.sources.report_progress();
        }
        Ok(true)
    }

    /// Keeps the routes from showing as blocked while their messages leave over a slow line.
    fn report_upload(&mut self) {
        let sent_at = self.progress.last_sent();
        if sent_at.is_some_and(|at| at >= self.upload_reported_at + SLOW_PACKET) {
            self.upload_reported_at = self.now;
            self.session.endpoints.sinks.report_progress();
        }
    }

    /// Restarts the wait for a SUBACK, which follows the messages that the broker has queued.
    const fn postpone_request_timeout(&mut self) {
        if let Some(requested_at) = &mut self.requested_at {
            *requested_at = self.now;
        }
    }

    fn on_event(&mut self, event: ServerEvent) -> Result<(), CloseReason> {
        let packet = match &event {
            ServerEvent::Publish(_)
            | ServerEvent::TooLarge { .. }
            | ServerEvent::Malformed { .. }
            | ServerEvent::Duplicate { .. } => PacketType::Publish,
            ServerEvent::Release(_) => PacketType::PubRel,
            ServerEvent::Acknowledged(packet, _) => *packet,
            ServerEvent::Suback(_) => PacketType::Suback,
            ServerEvent::Unsuback(_) => PacketType::Unsuback,
            ServerEvent::Pong(_) => PacketType::Pingresp,
            ServerEvent::Disconnect(_) => PacketType::Disconnect,
            // The state machine rejects a second CONNACK.
            ServerEvent::Accepted(_) | ServerEvent::Refused(_) => return Ok(()),
        };
        self.session.metrics.packets_in(packet).add(1);
        match event {
            ServerEvent::Publish(publish) => self.on_arrival(publish, None),
            ServerEvent::TooLarge {
                publish,
                payload_bytes,
            } => self.on_arrival(publish, Some(PublishDefect::Skipped(payload_bytes))),
            ServerEvent::Malformed { publish, violation } => {
                self.on_arrival(publish, Some(PublishDefect::Malformed(violation)))
            }
            ServerEvent::Duplicate { packet_id, qos } => self.on_repeated(packet_id, qos),
            ServerEvent::Release(packet_id) => {
                let (is_known, token) = self.session.inbox.release(packet_id);
                let pubcomp = self.connection.complete(packet_id, is_known);
                self.send_after_commit(token, pubcomp)
            }
            ServerEvent::Acknowledged(packet, ack) => self.on_acknowledged(packet, &ack),
            ServerEvent::Suback(suback) => self.on_suback(&suback),
            ServerEvent::Unsuback(unsuback) => {
                let mut codes = unsuback.codes.iter();
                for filter in self.subscriber.on_unsuback(unsuback.packet_id) {
                    self.retirement.on_unsuback(&filter, codes.next());
                    self.updates
                        .filters_to_leave
                        .lock()
                        .retain(|other| *other != filter);
                    let no_local = self.dialect.has_no_local(self.session.broker.mqtt());
                    self.session.filters.unsubscribed(&filter, no_local);
                    if self.subscriber.covered().any(|(own, _)| *own == filter) {
                        self.session.filters.refused(&filter);
                    }
                }
                self.requested_at = self.subscriber.is_waiting().then_some(self.now);
                self.report_subscription_status();
                Ok(())
            }
            ServerEvent::Pong(rtt) => {
                if let Some(rtt) = rtt {
                    self.session.metrics.status.set_rtt(rtt);
                }
                // The steps below take every earlier message as seen.
                self.release_held();
                self.on_pingresp();
                self.retirement.on_pingresp();
                self.end_period();
                if self.is_obsolete() {
                    Err(CloseReason::planned(&weida_net::Disconnect::SHUTDOWN))
                } else {
                    Ok(())
                }
            }
            ServerEvent::Disconnect(disconnect) => Err(CloseReason::from_disconnect(disconnect)),
            ServerEvent::Accepted(_) | ServerEvent::Refused(_) => Ok(()),
        }
    }

    fn on_suback(&mut self, suback: &Suback) -> Result<(), CloseReason> {
        if self.on_echo_test_suback(suback)? {
            return Ok(());
        }
        // A retained message means something else after the SUBACK than before it.
        self.release_held();
        for code in &suback.codes {
            self.session.metrics.suback(*code);
        }
        if self.session.retained.is_receiving_set() {
            self.session.retained.restart_quiet_period(self.now);
        }
        let result = self.subscriber.on_suback(suback, self.now);
        self.requested_at = self.subscriber.is_waiting().then_some(self.now);
        result.map_err(|error| {
            warn!(misfit = %error, "unexpected SUBACK from broker");
            CloseReason::new(
                DisconnectKind::ProtocolError,
                "the broker sent an unexpected SUBACK",
            )
            .with_send_code(ReasonCode::ProtocolError)
        })?;
        self.report_subscription_status();
        Ok(())
    }

    /// Sends the next SUBSCRIBE and UNSUBSCRIBE packets once their filters are committed to the
    /// store.
    fn subscribe(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        if let Some(handover) = &mut self.handover
            && let Poll::Ready(stale) = handover.as_mut().poll(cx)
        {
            self.handover = None;
            if !self.backlog.is_subscribing() {
                self.subscriber.queue_unsubscribe(&stale);
            }
        }
        self.watch_backlog()?;
        let token = self.session.filters.commit_token();
        if self.is_committed(token, cx) {
            let was_idle = self.subscriber.is_idle();
            self.send_subscription_requests()?;
            if !was_idle && self.subscriber.is_idle() {
                // All requests were for ended filters, so no SUBACK will wake the backlog's watch.
                cx.waker().wake_by_ref();
            }
        }
        Ok(())
    }

    fn send_subscription_requests(&mut self) -> Result<(), CloseReason> {
        while let Some(packet) = self.subscriber.next_packet() {
            self.send_control(&packet)?;
            self.requested_at.get_or_insert(self.now);
        }
        if !self.subscribed {
            // With no filters, no SUBACK will arrive.
            self.report_subscription_status();
        }
        Ok(())
    }

    /// Reports each source's subscription status to its route once all requests are acknowledged.
    fn report_subscription_status(&mut self) {
        if !self.subscriber.is_idle() {
            return;
        }
        self.subscribed = true;
        if self.subscriber.refused().next().is_none() {
            self.session.handover.subscribed.cancel();
        }
        for filter in self.subscriber.refused() {
            self.session.filters.refused(filter);
        }
        self.session.update_filter_history();
        for (source, status) in self.subscriber.statuses() {
            self.session
                .endpoints
                .subscribed(source, status, &self.granted);
            if let SubscriptionStatus::Refused(reason) = status {
                info!(
                    source,
                    reason = reason.reason,
                    "route cannot subscribe at the broker"
                );
            }
        }
    }

    fn is_committed(&mut self, token: JournalToken, cx: &mut Context<'_>) -> bool {
        self.waiter.poll(token, cx).is_ready()
    }

    /// Sends an acknowledgement once `token` is committed, after all earlier acknowledgements.
    /// [MQTT5 4.6]
    fn send_after_commit(
        &mut self,
        token: JournalToken,
        packet: Packet,
    ) -> Result<(), CloseReason> {
        if token == JournalToken::COMMITTED && self.deferred_acks.is_empty() {
            return self.send_control(&packet);
        }
        self.deferred_acks.push_back((token, packet));
        Ok(())
    }

    /// Sends the deferred acknowledgements whose store commits have completed.
    fn send_deferred_acks(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        while let Some(packet) = self.waiter.next_committed(&mut self.deferred_acks, cx) {
            self.send_control(&packet)?;
        }
        Ok(())
    }

    /// Queues a control packet for writing.
    fn send_control(&mut self, packet: &Packet) -> Result<(), CloseReason> {
        let written = self.connection.write(packet, self.write.control());
        if let Err(error) = written {
            warn!(%error, "failed to write control packet");
            return Err(CloseReason::new(
                DisconnectKind::ProtocolError,
                "the broker's Maximum Packet Size is too small",
            ));
        }
        let metrics = &self.session.metrics;
        metrics.packets_out(packet.packet_type()).add(1);
        Ok(())
    }

    /// Writes as much as the socket takes. Returns whether it made progress.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        let pending_bytes = self.write.pending_bytes();
        if let Poll::Ready(Err(error)) = self.write.poll_flush(&mut self.stream, cx) {
            return Err(CloseReason::LOST.with_detail(&error));
        }
        self.report_upload();
        Ok(self.write.pending_bytes() < pending_bytes)
    }
}

/// Returns whether the broker may be Artemis. That is recognized only on MQTT 5, which it speaks
/// unless another version is set.
fn may_be_artemis(granted: &NegotiatedParams, broker: &Broker) -> bool {
    granted.is_artemis || broker.mqtt().version.name_before_5().is_some()
}
