//! The messages of one receiving link, from their transfer to their outcome.
//!
//! ```text
//!               route suspended              nothing left at the sink
//!   Consuming ──────────────────> Recalling ──────────────────────────> Suspended
//!       ^                             │                                     │
//!       └─────── route resumed ───────┴─────────────────────────────────────┘
//! ```
//!
//! A recall takes back the messages that have not reached the sink. They are released together and
//! in order, after those at the sink have finished. Another consumer can then continue without
//! overtaking them. The link also recalls messages whose locks would expire before their turn.
//!
//! At a RabbitMQ queue, recalled messages return with the end of the session instead. A quorum
//! queue without a delivery limit puts a released message at its back, as RabbitMQ 4.2 does.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use weida_engine::{
    Ack, AckAction, AckTag, ConnectionState, DropCause, HeaderNames, SourceHandle, SourceKind,
    SourceMode,
};
use weida_net::DeadlineTimer;

use super::NodeReader;
use crate::amqp10::client::{BrokerConnection, ClientError};
use crate::amqp10::codec::{DeliveryState, Message, Value};
use crate::amqp10::routes::client::prefetch::{MessageLock, Prefetch};
use crate::amqp10::routes::client::replies::ReplySender;
use crate::amqp10::routes::client::streams::StreamKind;
use crate::amqp10::routes::client::{ServeEnd, adapt_to_broker};
use crate::amqp10::routes::intake::decode;
use crate::amqp10::routes::mapping::{
    JMS_REPLY_TO, ReplyTo, disposition, encode_message, rejected,
};
use crate::amqp10::state::{Delivery, Event, LinkId};
use crate::metrics::{add, gauge_value};
use crate::stream::{StreamPosition, Verdict};
use crate::unread;

/// The time without a transfer after which withdrawn credit may be restored. A transfer under the
/// old credit would overtake the released messages. A flow with `echo` cannot replace this wait,
/// because the answer is optional.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// The timeout for delivering a reply if the route has no timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The session window of a route with a smaller share of the memory. It holds 16 frames.
const MIN_WINDOW_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReceiveState {
    Consuming,
    /// Credit is withdrawn, and messages at the sink are finishing.
    Recalling,
    /// Credit is withdrawn, and every message has been returned.
    Suspended,
}

/// A delivery that the broker still holds for this link.
struct UnsettledEntry {
    /// The delivery, without its message.
    delivery: Delivery,
    bytes: usize,
    lock: Option<MessageLock>,
    /// Whether it stays unsettled until the route has finished with it.
    is_kept: bool,
}

/// One receiving link with its messages.
pub(super) struct ReceivingLink<'a> {
    reader: &'a NodeReader,
    source: SourceHandle,
    link: LinkId,
    position: &'a mut StreamPosition,
    /// The kind of stream that the address may be. If set, a suspended route detaches the link,
    /// because an idle one would remain the single active consumer of a RabbitMQ queue. Any other
    /// address may be a subscription that ends with its link.
    stream: Option<StreamKind>,
    state: ReceiveState,
    /// Until when transfers under the withdrawn credit may still arrive.
    quiet_at: Option<Instant>,
    prefetch: Prefetch,
    /// Whether the link is recalling its messages because their locks would expire.
    is_overdue: bool,
    unsettled: BTreeMap<AckTag, UnsettledEntry>,
    unsettled_bytes: usize,
    /// Messages to release when the recall is complete.
    recalled: Vec<AckTag>,
    /// Requests in the route, with the address for their reply and the JMS code for its kind.
    requests: BTreeMap<AckTag, (ReplyTo, Option<u8>)>,
    replies: ReplySender,
    next_tag: AckTag,
}

impl<'a> ReceivingLink<'a> {
    pub(super) fn new(
        reader: &'a NodeReader,
        link: LinkId,
        position: &'a mut StreamPosition,
    ) -> Self {
        Self {
            source: reader.source.fork(),
            link,
            position,
            stream: reader
                .stream
                .filter(|kind| *kind == StreamKind::EventHub || !reader.config.route.is_request),
            state: ReceiveState::Consuming,
            quiet_at: None,
            prefetch: Prefetch::new(reader.config.from.credit.as_u32(), reader.stream.is_none()),
            is_overdue: false,
            unsettled: BTreeMap::new(),
            unsettled_bytes: 0,
            recalled: Vec::new(),
            requests: BTreeMap::new(),
            replies: ReplySender::new(&reader.link_name),
            next_tag: 0,
            reader,
        }
    }

    /// Receives until the link ends. After `stop`, messages at the sink have `drain` to finish.
    ///
    /// Returns `None` if it detached the link because the route is suspended, or to read a stream
    /// from another offset.
    pub(super) async fn run(
        &mut self,
        connection: &mut BrokerConnection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Option<ServeEnd>, ClientError> {
        let mut drain_deadline = None;
        let mut acks = Vec::new();
        let mut partial_bytes = 0;
        let window_bytes = self.source.settings().window_bytes.max(MIN_WINDOW_BYTES);
        connection.machine().limit_windows(window_bytes);
        self.apply_window(connection);
        let mut stopped = pin!(stop.cancelled());
        let mut timer = DeadlineTimer::default();
        loop {
            let now = Instant::now();
            for ack in acks.drain(..) {
                self.on_ack(&ack, connection, now);
            }
            if self.lock_deadline().is_some_and(|deadline| deadline <= now) {
                self.is_overdue |= self.prefetch.on_overdue(self.unsettled.len());
                self.apply_window(connection);
            }
            self.update_state(drain_deadline.is_some(), connection, now);
            while let Some(event) = connection.receive()? {
                match event {
                    Event::Delivered(link, delivery) if link == self.link => {
                        if self.halts_at(&delivery) {
                            return Ok(Some(ServeEnd::Halted));
                        }
                        if self.on_delivery(delivery, connection, now) == Verdict::Restart {
                            connection.machine().detach(self.link, None);
                            return Ok(None);
                        }
                    }
                    Event::Detached(link) if link == self.link => {
                        return Err(connection.take_detach_error());
                    }
                    event => self.replies.on_event(&event, connection),
                }
            }
            let before =
                std::mem::replace(&mut partial_bytes, connection.machine().partial_bytes());
            if partial_bytes > before {
                self.source.report_progress();
            }
            self.send_replies(connection, now);
            connection.machine().set_full(self.is_full());
            // Credit is renewed in batches, so half of the window may be all that the peer has.
            let has_credit = self.unsettled.len() < self.prefetch.window() as usize / 2;
            self.source.report_room(has_credit && !self.is_full());
            let is_idle = self.state == ReceiveState::Suspended
                && self.source.outstanding() == 0
                && self.replies.len() == 0;
            if drain_deadline.is_some_and(|until| is_idle || until <= now) {
                debug!(unsettled = self.unsettled.len(), "source drained");
                return Ok(Some(ServeEnd::Stopped));
            }
            let is_consuming = self.state == ReceiveState::Consuming;
            if is_idle && self.stream.is_some() || is_consuming && self.position.check_time(now) {
                connection.machine().detach(self.link, None);
                // RabbitMQ 4 requeues the messages at the detach, and RabbitMQ 3 only with the
                // session.
                if self.returns_with_session() {
                    connection.restart_session().await?;
                }
                return Ok(None);
            }
            let position_deadline = if is_consuming {
                self.position.deadline()
            } else {
                None
            };
            let deadline = self
                .replies
                .next_deadline()
                .into_iter()
                .chain(drain_deadline)
                .chain(self.lock_deadline())
                .chain(self.quiet_at)
                .chain(position_deadline)
                .min();
            tokio::select! {
                biased;
                () = &mut stopped, if drain_deadline.is_none() => {
                    drain_deadline = Some(Instant::now() + drain);
                }
                () = self.source.acks(&mut acks) => {}
                progress = connection.poll_io() => progress?,
                () = timer.sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => {}
            }
            self.accept_admitted(connection);
        }
    }

    /// Returns whether recalled messages stay unsettled until the session ends.
    fn returns_with_session(&self) -> bool {
        self.stream == Some(StreamKind::RabbitMq) && self.state != ReceiveState::Consuming
    }

    /// Returns whether the session window must not be extended. What it already allows takes the
    /// other half of the route's window.
    fn is_full(&self) -> bool {
        self.unsettled_bytes >= self.source.settings().window_bytes / 2
    }

    /// Reports a delivery that this link will never settle. See [`unread`].
    fn leave_at_broker(&self, bytes: usize) {
        let route = &self.reader.config.route.name;
        let reason = unread::left_at_broker(bytes);
        warn!(%route, reason, "message is undeliverable");
        self.reader.metrics.set_problem(route, Some(&reason));
        self.reader
            .set_state(ConnectionState::Reconnecting(reason.into()));
    }

    fn apply_window(&self, connection: &mut BrokerConnection) {
        let window = self.prefetch.window();
        connection.machine().set_credit_window(self.link, window);
    }

    /// Returns when the oldest message has used up most of its lock.
    fn lock_deadline(&self) -> Option<Instant> {
        self.prefetch
            .deadline(self.unsettled.values().next()?.lock?)
    }

    /// Withdraws or restores credit, and releases recalled messages.
    fn update_state(&mut self, is_stopping: bool, connection: &mut BrokerConnection, now: Instant) {
        // Only a new link reads the released messages of a stream again.
        let must_reread = self.state != ReceiveState::Consuming
            && self.position.is_known()
            && self.stream.is_some();
        let must_reattach = must_reread || self.returns_with_session();
        self.quiet_at.take_if(|at| *at <= now);
        self.is_overdue &= self.source.outstanding() > 0;
        let must_wait = must_reattach || self.is_overdue || self.quiet_at.is_some();
        let may_consume = !is_stopping && !self.source.is_suspended() && !must_wait;
        if self.state != ReceiveState::Consuming && (may_consume || self.source.outstanding() == 0)
        {
            // The broker may still hold transfers for this link if the session window is closed or a
            // message is incomplete. Releasing reopens the window, and the wait starts again.
            let is_full = self.is_full() && !self.recalled.is_empty();
            if is_full || connection.machine().partial_bytes() > 0 {
                self.release_recalled(connection);
                self.quiet_at = Some(now + QUIET_TIME);
            }
        }
        let should_consume = may_consume && self.quiet_at.is_none();
        let next = match self.state {
            _ if should_consume => ReceiveState::Consuming,
            ReceiveState::Consuming | ReceiveState::Recalling if self.source.outstanding() > 0 => {
                ReceiveState::Recalling
            }
            ReceiveState::Consuming | ReceiveState::Recalling | ReceiveState::Suspended => {
                ReceiveState::Suspended
            }
        };
        let previous = std::mem::replace(&mut self.state, next);
        if previous == ReceiveState::Consuming && next != ReceiveState::Consuming {
            connection.machine().withdraw_credit(self.link);
            self.quiet_at = Some(now + QUIET_TIME);
            self.source.recall();
        }
        if next != ReceiveState::Recalling {
            self.release_recalled(connection);
        }
        if previous != ReceiveState::Consuming && next == ReceiveState::Consuming {
            connection.machine().restore_credit(self.link);
        }
    }

    fn release_recalled(&mut self, connection: &mut BrokerConnection) {
        let mut recalled = std::mem::take(&mut self.recalled);
        recalled.sort_unstable();
        for tag in recalled {
            self.settle(tag, DeliveryState::Released, connection);
        }
    }

    /// Returns whether the route has to halt because a message is too large, and reports it.
    fn halts_at(&self, delivery: &Delivery) -> bool {
        let reader = self.reader;
        if !reader.config.stops_at_oversize {
            return false;
        }
        let Some(bytes) = delivery.discarded_bytes else {
            return false;
        };
        let route = &reader.config.route.name;
        let address = &reader.config.address;
        let reason = format!("address {address:?}: a message of {bytes} bytes is too large");
        warn!(%route, reason, "message is undeliverable");
        reader.metrics.set_problem(route, Some(&reason));
        reader.set_state(ConnectionState::Failed(reason.into()));
        true
    }

    /// Hands a message to the route, unless it only shows the position in a stream.
    fn on_delivery(
        &mut self,
        mut delivery: Delivery,
        connection: &mut BrokerConnection,
        now: Instant,
    ) -> Verdict {
        let reader = self.reader;
        let tag = self.next_tag;
        self.next_tag += 1;
        // Event Hubs may send an event settled, but keeps it for the next link all the same.
        let is_event =
            self.stream == Some(StreamKind::EventHub) && !reader.config.is_at_most_once();
        // The transfer was in flight when the credit was withdrawn.
        let is_returned = self.state != ReceiveState::Consuming && (!delivery.settled || is_event);
        let mut lock = None;
        let mut is_kept = false;
        if is_returned {
            self.quiet_at = Some(now + QUIET_TIME);
        } else {
            let message = decode(&delivery);
            let in_stream = self.stream.zip(message.as_ref().ok());
            let located = in_stream.and_then(|(kind, message)| kind.locate(message));
            let verdict = self.position.on_delivery(tag, located, now);
            if verdict != Verdict::Forward {
                // Not `accepted`: a message that was moved to another queue can have an offset too.
                connection
                    .machine()
                    .settle(self.link, &delivery, DeliveryState::Released);
                return verdict;
            }
            if let (Ok(message), None) = (&message, reader.stream) {
                if !delivery.settled {
                    lock = MessageLock::of(message, self.unsettled.len(), now);
                }
                if self.prefetch.on_delivery(lock.is_some()) {
                    self.apply_window(connection);
                }
            }
            let jms_kind = message.as_ref().ok().and_then(jms_reply_kind);
            let intake = reader.intake();
            let mut converted = intake.read((&delivery, message), now);
            if is_event {
                converted.0.source_mode = SourceMode::Redelivers;
            }
            if self.stream.is_some() {
                converted.0.source_kind = SourceKind::Log;
            }
            is_kept = converted.0.is_kept_by_source();
            let reply_to = intake.push(&mut self.source, tag, converted);
            self.requests
                .extend(reply_to.map(|reply_to| (tag, (reply_to, jms_kind))));
        }
        let bytes = std::mem::take(&mut delivery.message).len();
        self.unsettled_bytes += bytes;
        self.unsettled.insert(
            tag,
            UnsettledEntry {
                delivery,
                bytes,
                lock,
                is_kept,
            },
        );
        reader.metrics.prefetch_used.inc();
        match self.state {
            ReceiveState::Recalling if is_returned => self.recalled.push(tag),
            ReceiveState::Suspended if is_returned => {
                self.settle(tag, DeliveryState::Released, connection)
            }
            ReceiveState::Consuming | ReceiveState::Recalling | ReceiveState::Suspended => {}
        }
        Verdict::Forward
    }

    fn on_ack(&mut self, ack: &Ack, connection: &mut BrokerConnection, now: Instant) {
        let reply_to = self.requests.remove(&ack.tag);
        if ack.action == AckAction::Requeue {
            return self.recalled.push(ack.tag);
        }
        let Some((reply_to, jms_kind)) = reply_to else {
            return self.settle(ack.tag, disposition(ack), connection);
        };
        let until = now + self.reader.config.route.timeout.unwrap_or(REPLY_TIMEOUT);
        let mut reply = reply_to.message(&ack.outcome);
        adapt_to_broker(&mut reply, connection.product(), &HeaderNames::default());
        let node = (reply_to.address, jms_kind);
        self.replies
            .push(ack.tag, node, encode_message(&reply), until);
    }

    /// Accepts at-most-once messages as soon as the route has admitted them.
    fn accept_admitted(&mut self, connection: &mut BrokerConnection) {
        if !self.reader.config.is_at_most_once() || self.state != ReceiveState::Consuming {
            return;
        }
        // Limit the number of pending replies, which grows if requesters do not receive them.
        let credit = self.reader.config.from.credit.get();
        let admitted = self.unsettled.len().saturating_sub(self.source.backlog());
        let admitted = self.unsettled.iter().take(admitted);
        let due = admitted.filter(|(_, entry)| !entry.is_kept);
        for tag in Vec::from_iter(due.map(|(tag, _)| *tag)) {
            if self.requests.len() + self.replies.len() >= credit + self.unsettled.len() {
                break;
            }
            self.settle(tag, DeliveryState::Accepted, connection);
        }
    }

    fn send_replies(&mut self, connection: &mut BrokerConnection, now: Instant) {
        self.replies.check_time(now);
        self.replies.advance(connection);
        while let Some((tag, is_delivered)) = self.replies.next_finished() {
            add(&self.reader.metrics.reply_undeliverable, !is_delivered);
            // A requester that is gone is no reason to repeat its request.
            self.settle(tag, DeliveryState::Accepted, connection);
        }
    }

    fn settle(&mut self, tag: AckTag, mut state: DeliveryState, connection: &mut BrokerConnection) {
        let Some(UnsettledEntry {
            mut delivery,
            bytes,
            lock,
            ..
        }) = self.unsettled.remove(&tag)
        else {
            return;
        };
        self.unsettled_bytes -= bytes;
        if state != DeliveryState::Released {
            self.position.on_finished(tag);
            if let Some(lock) = lock {
                let unsettled = self.unsettled.len();
                self.is_overdue |= self.prefetch.on_finished(lock, unsettled, Instant::now());
                // Settling grants credit, which must be within the new window.
                self.apply_window(connection);
            }
        }
        let reader = self.reader;
        let metrics = &reader.metrics;
        metrics.prefetch_used.dec();
        if let Some(unread_bytes) = delivery.discarded_bytes
            && state == DeliveryState::Accepted
        {
            // A stream keeps the payload anyway, and a requester gets an error.
            let is_stream = self.stream.is_some() && self.position.is_known();
            let may_drop = reader.config.is_at_most_once() || reader.config.route.is_request;
            if !is_stream && !may_drop && !delivery.settled {
                // This returns the delivery's credit, and sends no outcome.
                delivery.settled = true;
                connection.machine().settle(self.link, &delivery, state);
                return self.leave_at_broker(unread_bytes);
            }
            state = rejected(DropCause::TooLarge);
        }
        add(&metrics.nacked, state != DeliveryState::Accepted);
        if state == DeliveryState::Released && self.returns_with_session() {
            return;
        }
        connection.machine().settle(self.link, &delivery, state);
    }
}

fn jms_reply_kind(request: &Message) -> Option<u8> {
    match request.message_annotations.get(JMS_REPLY_TO)? {
        Value::Byte(code) => u8::try_from(*code).ok(),
        _ => None,
    }
}

impl Drop for ReceivingLink<'_> {
    /// The broker redelivers what is still unsettled.
    fn drop(&mut self) {
        self.source.reset();
        let unsettled = self.unsettled.len();
        self.reader
            .metrics
            .prefetch_used
            .dec_by(gauge_value(unsettled));
        self.reader.metrics.settle_stale.inc_by(unsettled as u64);
    }
}
