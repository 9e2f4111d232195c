//! Feeds the messages of a core subscription into a route, and sends replies to requesters.
//!
//! A server disconnects a slow consumer, so reading pauses only briefly, for the spool. Messages
//! that fit neither the route nor the backlog are dropped and counted.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::adapter::RouteEndSpec;
use weida_engine::{
    Ack, AckTag, ConnectionState, DropCause, Outcome, Refusal, Route, SourceHandle, SourceMode,
    Untrusted,
};
use weida_net::{Disconnect, DisconnectKind, SourceStart};

use super::convert::Converter;
use super::later_replies::LaterReplies;
use crate::client::{
    Connection, ConnectionContext, ConnectionHandler, Event, ServerNotice, subscribe_denied,
};
use crate::codec::{HeaderList, MessageRef, PublishRef, QueueGroup, Subject, matches};
use crate::config::SourceConfig;
use crate::metrics::BrokerMetrics;
use crate::routes::reply::{from_failure, from_reply};
use crate::routes::topic::is_inbox;

/// Replies are dropped while the write buffer exceeds this size, which means that the server is not
/// reading.
const MAX_BUFFERED_REPLIES: usize = 64 << 20;

/// The size from which one message can keep a slow line busy for seconds.
const LARGE_MESSAGE_BYTES: usize = 16 << 10;

/// How long a queue subscription stays open at a server in lame duck mode, so that its replacement
/// can propagate through the cluster first.
const HANDOVER: Duration = Duration::from_secs(1);

/// How long a burst may wait at the server for the spool. The server's `write_deadline` is 10 s.
const MAX_SPOOL_WAIT: Duration = Duration::from_secs(2);

/// The source of a route that reads core subjects.
pub(crate) struct SubjectSource {
    /// One subscription each. The index of a subject is its subscription ID.
    subjects: Vec<Subject>,
    queue: Option<QueueGroup>,
    /// Maximum number of messages in the backlog. `max_bytes` limits their total size.
    max_messages: usize,
    max_bytes: usize,
    route: Route,
    converter: Converter,
    source: SourceHandle,
    /// Whether the backlog was still full after the route was last polled.
    is_full: bool,
    /// When the backlog first filled up after it was last empty.
    filled_at: Option<Instant>,
    /// The reply subjects of open requests. They stay valid on the next connection.
    reply_subjects: HashMap<AckTag, Subject>,
    next_tag: AckTag,
    acks: Vec<Ack>,
    /// Replies and errors that have not been written yet.
    replies: Vec<(Subject, Outcome)>,
    later_replies: Arc<LaterReplies>,
    /// The old connection to a server in lame duck mode. It is read until the new connection has
    /// subscribed.
    previous: Option<(Connection, Arc<BrokerMetrics>)>,
    /// Cancelled when the gateway retires.
    retiring: CancellationToken,
    /// Holds back the sinks at this broker until the subscriptions exist.
    start: Arc<SourceStart>,
}

impl SubjectSource {
    pub(super) fn new(
        endpoint: &RouteEndSpec<SourceConfig>,
        converter: Converter,
        source: SourceHandle,
        later_replies: Arc<LaterReplies>,
        retiring: CancellationToken,
        start: Arc<SourceStart>,
    ) -> Self {
        Self {
            subjects: endpoint.config.distinct_subjects(),
            queue: endpoint.config.queue.clone(),
            max_messages: endpoint.spec.settings.buffer_messages,
            max_bytes: endpoint
                .spec
                .settings
                .buffer_bytes
                .min(source.settings().window_bytes),
            route: endpoint.spec.route.clone(),
            converter,
            source,
            is_full: false,
            filled_at: None,
            reply_subjects: HashMap::new(),
            next_tag: 0,
            acks: Vec::new(),
            replies: Vec::new(),
            later_replies,
            previous: None,
            retiring,
            start,
        }
    }

    /// Serves the subscription until shutdown.
    async fn run(
        &mut self,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<(), Disconnect> {
        let mut is_subscribed = !self.retiring.is_cancelled();
        if is_subscribed {
            let subscribed = self.subscribe(connection, context).await;
            // The server will deny the subscription again, so the sinks need not wait for it.
            if subscribed.as_ref().is_err_and(|error| error.needs_operator) {
                self.start.release();
            }
            subscribed?;
        }
        self.start.release();
        let mut retiring = pin!(self.retiring.clone().cancelled_owned());
        self.set_state(ConnectionState::Connected);
        let mut stopped = pin!(context.stop.cancelled());
        let mut handover = pin!(sleep(HANDOVER));
        loop {
            let now = Instant::now();
            while let Some(event) = connection.next_event()? {
                match event {
                    Event::Message(message) => self.receive(message, now, &context.metrics),
                    Event::Pong(_) => {}
                    Event::Notice(notice) => {
                        context.record(&notice)?;
                        if let ServerNotice::SubscribeDenied { subject, .. } = notice {
                            return Err(subscribe_denied(&subject));
                        }
                    }
                }
            }
            let arriving = connection.incomplete_message();
            if arriving.is_some_and(|head| head.total_bytes >= LARGE_MESSAGE_BYTES) {
                self.source.report_progress();
            }
            self.write_replies(connection, &context.metrics);
            let resume_at = self.spool_wait(now);
            tokio::select! {
                biased;
                () = &mut stopped => return Ok(()),
                () = &mut retiring, if is_subscribed => {
                    is_subscribed = false;
                    self.unsubscribe(connection, context).await?;
                }
                () = self.source.acks(&mut self.acks) => self.queue_replies(),
                Some(reply) = self.later_replies.next() => self.replies.push(reply),
                () = &mut handover, if self.previous.is_some() => {
                    self.close_previous(context).await;
                }
                exchanged = poll_previous(&mut self.previous) => self.read_previous(exchanged),
                () = sleep_until(resume_at.unwrap_or(now)), if resume_at.is_some() => {}
                exchanged = connection.drive_io(), if resume_at.is_none() => {
                    exchanged?;
                    self.limit_backlog(&context.metrics);
                }
            }
        }
    }

    /// Returns until when reading pauses, so that a burst can be written to a spool.
    fn spool_wait(&mut self, now: Instant) -> Option<Instant> {
        if self.source.backlog() == 0 {
            self.filled_at = None;
        }
        if !self.is_backlog_full() || !self.source.settings().spools_bursts() {
            return None;
        }
        let until = *self.filled_at.get_or_insert(now) + MAX_SPOOL_WAIT;
        (now < until).then_some(until)
    }

    fn is_backlog_full(&self) -> bool {
        self.source.backlog() >= self.max_messages || self.source.backlog_bytes() >= self.max_bytes
    }

    /// Subscribes, and takes over from the connection to a server in lame duck mode.
    async fn subscribe(
        &mut self,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<(), Disconnect> {
        let metrics = &*context.metrics;
        for (sid, subject) in self.subjects.iter().enumerate() {
            connection.subscribe(subject, self.queue.as_ref(), sid);
        }
        // Outside a queue group both connections receive each message. Servers forward messages to
        // each other asynchronously, so one that is in transit between them now can be missed.
        let both_receive = self.previous.is_some() && self.queue.is_none();
        let receive = |message: MessageRef<'_>| {
            if !both_receive {
                self.receive(message, Instant::now(), metrics);
            }
        };
        context.ping(connection, receive).await?;
        if both_receive && self.close_previous(context).await {
            context.ping(connection, |_| {}).await?;
        }
        Ok(())
    }

    /// Closes the previous connection. Returns `true` if all of its messages in transit were
    /// received.
    async fn close_previous(&mut self, context: &ConnectionContext) -> bool {
        match self.previous.take() {
            Some((mut previous, _)) => self.unsubscribe(&mut previous, context).await.is_ok(),
            None => false,
        }
    }

    /// Ends the subscription and receives the messages that are in transit.
    async fn unsubscribe(
        &mut self,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<(), Disconnect> {
        // Unsubscribe in reverse order. `is_duplicate` skips messages that an earlier subscription
        // matches, so the earlier subscriptions must end last.
        for sid in (0..self.subjects.len()).rev() {
            connection.unsubscribe(sid);
        }
        let receive =
            |message: MessageRef<'_>| self.receive(message, Instant::now(), &context.metrics);
        context.ping(connection, receive).await
    }

    /// Unsubscribes, and waits until the route has all messages and all replies are sent.
    async fn drain(
        &mut self,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<(), Disconnect> {
        self.close_previous(context).await;
        self.unsubscribe(connection, context).await?;
        loop {
            while connection.next_event()?.is_some() {}
            self.write_replies(connection, &context.metrics);
            if self.source.backlog() + self.source.outstanding() == 0 {
                return context.ping(connection, |_| {}).await;
            }
            tokio::select! {
                () = self.source.acks(&mut self.acks) => self.queue_replies(),
                Some(reply) = self.later_replies.next() => self.replies.push(reply),
                exchanged = connection.drive_io() => exchanged?,
            }
        }
    }

    /// Returns whether an earlier subscription also receives this message. In a queue group, the
    /// server already picks only one of the subscriptions that match.
    fn is_duplicate(&self, message: MessageRef<'_>) -> bool {
        if self.subjects.len() == 1 || self.queue.is_some() {
            return false;
        }
        let subject = String::from_utf8_lossy(message.subject);
        let mut earlier = self.subjects.iter().take(message.sid().unwrap_or(0));
        earlier.any(|filter| matches(filter.as_str(), &subject))
    }

    fn receive(&mut self, message: MessageRef<'_>, now: Instant, metrics: &BrokerMetrics) {
        if self.is_duplicate(message) {
            return;
        }
        let reply_subject = self
            .route
            .is_request
            .then(|| reply_subject(&self.route, message))
            .flatten();
        let is_one_way = self.route.is_request && message.reply.is_none();
        // A wide filter also matches the replies of other responders.
        if is_one_way && is_inbox(message.subject, &self.route.replies.prefixes) {
            return self.discard(message, &Outcome::Filtered);
        }
        if self.route.is_request && !is_one_way && reply_subject.is_none() {
            metrics.no_reply_subject.inc();
            let outcome = Outcome::Dropped(DropCause::BadName);
            return self.discard(message, &outcome);
        }
        if self.is_full {
            let outcome = Outcome::Dropped(DropCause::QueueFull);
            self.discard(message, &outcome);
            metrics.slow_consumer.inc();
            if self.replies.len() < self.max_messages {
                self.replies
                    .extend(reply_subject.map(|subject| (subject, outcome)));
            }
            return;
        }
        let Some(mut converted) = self.converter.convert_core(message, now, metrics) else {
            return;
        };
        // A request may be retried if the route allows it.
        if reply_subject.is_none() {
            converted.envelope.source_mode = SourceMode::Unacknowledged;
        }
        converted.envelope.accepts_several_replies = reply_subject.is_some();
        converted.envelope.is_one_way = is_one_way;
        let tag = reply_subject.is_some().then(|| {
            self.next_tag += 1;
            self.next_tag
        });
        self.reply_subjects.extend(tag.zip(reply_subject));
        converted.offer(&mut self.source, tag);
    }

    fn discard(&self, message: MessageRef<'_>, outcome: &Outcome) {
        self.source
            .discard(message.subject, message.payload.len(), outcome);
    }

    /// Applies the backlog's bounds. Call it after the route has had a chance to admit messages.
    fn limit_backlog(&mut self, metrics: &BrokerMetrics) {
        let max_messages = self.max_messages;
        if self.source.backlog() > max_messages {
            metrics
                .slow_consumer
                .inc_by(self.source.shed(max_messages) as u64);
        }
        self.is_full = self.is_backlog_full();
    }

    fn queue_replies(&mut self) {
        for ack in self.acks.drain(..) {
            let Some(subject) = self.reply_subjects.remove(&ack.tag) else {
                continue;
            };
            if let Outcome::Reply(first) = &ack.outcome
                && let Some(more) = first.more.take()
            {
                self.later_replies.add(subject.clone(), more);
            }
            // A filtered request, such as the echo on a two-way bridge, is meant for another
            // responder. An error would overtake its reply.
            if ack.outcome != Outcome::Filtered {
                self.replies.push((subject, ack.outcome));
            }
        }
    }

    fn write_replies(&mut self, connection: &mut Connection, metrics: &BrokerMetrics) {
        for (subject, outcome) in self.replies.drain(..) {
            if connection.buffered() > MAX_BUFFERED_REPLIES {
                metrics.reply_undeliverable.inc();
                continue;
            }
            let mut send = |headers: &HeaderList, payload: &[u8]| {
                let subject = &subject;
                let reply = None;
                connection.publish(PublishRef {
                    subject,
                    reply,
                    headers,
                    payload,
                })
            };
            let error = match &outcome {
                Outcome::Reply(reply) if send(&from_reply(reply), &reply.payload).is_ok() => {
                    continue;
                }
                Outcome::Reply(_) => from_failure(&Outcome::Refused(Refusal::TooLarge)),
                failure => from_failure(failure),
            };
            if send(&error, b"").is_err() {
                metrics.reply_undeliverable.inc();
            }
        }
    }

    /// Receives the messages in the previous connection's read buffer.
    fn read_previous(&mut self, exchanged: Result<(), Disconnect>) {
        let (Some((mut connection, metrics)), Ok(())) = (self.previous.take(), exchanged) else {
            return;
        };
        self.limit_backlog(&metrics);
        let now = Instant::now();
        loop {
            match connection.next_event() {
                Ok(Some(Event::Message(message))) => self.receive(message, now, &metrics),
                Ok(Some(Event::Pong(_) | Event::Notice(_))) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
        self.write_replies(&mut connection, &metrics);
        self.previous = Some((connection, metrics));
    }
}

/// Polls the previous connection, if there is one. Cancel safe.
async fn poll_previous(
    previous: &mut Option<(Connection, Arc<BrokerMetrics>)>,
) -> Result<(), Disconnect> {
    match previous {
        Some((connection, _)) => connection.drive_io().await,
        None => pending().await,
    }
}

/// Returns the subject for the reply, unless it is a system subject or the route rejects it.
///
/// The requester chooses this subject, so it could have the gateway call a system API or write to a
/// bucket. Requests that the server itself sends get their replies below `$SYS._INBOX`.
fn reply_subject(route: &Route, message: MessageRef<'_>) -> Option<Subject> {
    let reply = std::str::from_utf8(message.reply?).ok()?;
    if reply.starts_with('$') && !reply.starts_with("$SYS._INBOX.") {
        // Every message from a stream has such a subject, and a reply would acknowledge it.
        if !reply.starts_with("$JS.ACK.") {
            warn!(
                reply = ?Untrusted(reply),
                "request ignored: its reply subject is a system subject"
            );
        }
        return None;
    }
    route.check_reply_address(reply, reply).ok()?;
    Subject::parse(reply).ok()
}

impl ConnectionHandler for SubjectSource {
    type Connection = Connection;

    async fn serve(
        &mut self,
        mut connection: Connection,
        context: &ConnectionContext,
    ) -> Disconnect {
        if let Err(disconnect) = self.run(&mut connection, context).await {
            if disconnect.kind == DisconnectKind::LameDuck {
                self.previous = Some((connection, Arc::clone(&context.metrics)));
                self.read_previous(Ok(()));
            } else if disconnect.kind == DisconnectKind::Lost
                && let Some(head) = connection.incomplete_message()
            {
                let subject = String::from_utf8_lossy(head.subject);
                let reason = format!(
                    "the connection ended in a message of {} bytes to {:?}; if the line is slow, \
                     raise `write_deadline` in the server's configuration",
                    head.total_bytes,
                    Untrusted(&subject)
                );
                self.source.report_gap(None, reason);
            }
            return disconnect;
        }
        if timeout(context.drain, self.drain(&mut connection, context))
            .await
            .is_err()
        {
            let remaining = self.source.backlog().max(self.source.outstanding());
            info!(remaining, "drain timed out with messages in flight");
        }
        Disconnect::SHUTDOWN
    }

    async fn idle(&mut self) -> Infallible {
        loop {
            tokio::select! {
                biased;
                () = self.source.acks(&mut self.acks) => self.queue_replies(),
                exchanged = poll_previous(&mut self.previous) => self.read_previous(exchanged),
            }
        }
    }

    fn set_state(&self, state: ConnectionState) {
        self.source.set_state(state);
    }
}
