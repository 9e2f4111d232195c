//! Publishes a route's messages to subjects, a stream or a bucket.
//!
//! Core NATS does not acknowledge a publish. The sink sends a `PING` after each batch. The `PONG`
//! confirms the batch, because the server reports a denied publish, or one without a subscriber,
//! before its `PONG`.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tracing::{info, warn};
use weida_engine::engine::RouteSettings;
use weida_engine::{AckOn, ConnectionState, Delivery, DropCause, Outcome, SinkHandle};
use weida_net::Disconnect;

use super::SinkSettings;
use super::inbox;
use super::outbox::Outbox;
use super::stream::{StreamOptions, StreamSession};
use crate::client::{
    Broker, Connection, ConnectionContext, ConnectionHandler, Event, ServerNotice, reason,
};
use crate::codec::{MessageRef, Subject};
use crate::routes::into_disconnect;

/// Maximum number of deliveries received from the route at once.
const BATCH_SIZE: usize = 1024;
/// Maximum number of buffered deliveries, regardless of the route's `max_in_flight`.
const MAX_BUFFERED: usize = 65_536;
/// Interval for checking a stream's unacknowledged publishes.
const TICK: Duration = Duration::from_millis(250);
/// Number of low bits in the token of a core publish that hold its position in the in-flight queue.
/// The high bits hold the number of the `PING` that follows the publish.
const POSITION_BITS: u32 = 20;

/// The sink of a route that publishes.
pub(crate) struct Publisher {
    outbox: Outbox,
    /// `None` for core subjects.
    stream: Option<StreamOptions>,
    /// Whether a core publish waits for its `PONG`.
    needs_receipt: bool,
    /// Whether every core publish must have a subscriber to count as delivered.
    needs_subscriber: bool,
    /// Decides that for each message from a path.
    settings: RouteSettings,
    inbox_prefix: Subject,
    inbox: Inbox,
}

/// The inbox at which the server reports that a core publish had no subscriber.
enum Inbox {
    /// No message has needed it on this connection.
    Unused,
    Open(Subject),
    Denied,
}

impl Publisher {
    pub(super) fn new(broker: &Broker, config: &SinkSettings, sink: SinkHandle) -> Self {
        Self {
            outbox: Outbox::new(broker, config, sink),
            stream: StreamOptions::new(broker, config),
            needs_receipt: config.route.ack_on != AckOn::Sent,
            needs_subscriber: config.needs_subscriber,
            settings: config.engine.clone(),
            inbox_prefix: broker.nats.inbox_prefix.clone(),
            inbox: Inbox::Unused,
        }
    }

    fn needs_subscriber(&self, delivery: &Delivery) -> bool {
        self.needs_subscriber || self.settings.needs_subscriber(&delivery.envelope)
    }

    /// Returns whether the next core publish has to wait for [`open_inbox`](Self::open_inbox).
    fn awaits_inbox(&self) -> bool {
        let next = self.outbox.unsent.front();
        matches!(self.inbox, Inbox::Unused) && next.is_some_and(|next| self.needs_subscriber(next))
    }

    /// Subscribes to the inbox. This discards the server's other replies, so nothing may be in flight.
    async fn open_inbox(
        &mut self,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<(), Disconnect> {
        self.inbox = match inbox::subscribe(&self.inbox_prefix, connection, context).await {
            Err(disconnect) if disconnect.needs_operator => {
                warn!(
                    reason = disconnect.reason,
                    "cannot detect whether messages have a subscriber"
                );
                Inbox::Denied
            }
            subscribed => Inbox::Open(subscribed?),
        };
        Ok(())
    }

    async fn run(
        &mut self,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<Infallible, Disconnect> {
        let mut stream = match &self.stream {
            Some(options) => {
                Some(StreamSession::open(options, &mut self.outbox, connection, context).await?)
            }
            None => None,
        };
        self.inbox = Inbox::Unused;
        if stream.is_none() && self.needs_subscriber {
            self.open_inbox(connection, context).await?;
        }
        self.set_state(ConnectionState::Connected);
        if stream.as_ref().is_some_and(StreamSession::is_bucket) {
            self.outbox.sink.request_resync();
        }
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stopped = pin!(context.stop.cancelled());
        // Set when the publisher stops receiving messages and drains until `deadline`.
        let mut draining: Option<Disconnect> = None;
        let mut deadline = pin!(sleep(Duration::ZERO));
        let uploads = connection
            .progress()
            .report_uploads(self.outbox.sink.completer());
        let mut uploads = pin!(uploads);
        let mut batch = Vec::new();
        loop {
            if self.handle_events(connection, &mut stream, context)? && draining.is_none() {
                draining = Some(reason::LAME_DUCK);
                deadline
                    .as_mut()
                    .reset(Instant::now() + connection.response_timeout);
            }
            if !context.is_only_server && stream.as_ref().is_some_and(StreamSession::is_silent) {
                // The server may be cut off from the rest of its cluster.
                return Err(reason::silent("the stream stopped responding"));
            }
            match &mut stream {
                Some(stream) => stream.send(&mut self.outbox, connection, &context.metrics),
                None => self.send_core(connection),
            }
            if stream.is_none() && self.outbox.in_flight.is_empty() && self.awaits_inbox() {
                self.open_inbox(connection, context).await?;
                continue;
            }
            self.outbox.report(&context.metrics);
            let buffered = self.outbox.len();
            if let Some(disconnect) =
                draining.take_if(|_| buffered == 0 && connection.buffered() == 0)
            {
                connection.progress().finish();
                return Err(disconnect);
            }
            let can_receive =
                draining.is_none() && connection.is_writable() && buffered < MAX_BUFFERED;
            let needs_tick = stream
                .as_ref()
                .is_some_and(|stream| stream.is_bucket() || buffered > 0);
            let is_stopping = tokio::select! {
                biased;
                () = &mut stopped, if draining.is_none() => true,
                () = &mut deadline, if draining.is_some() => {
                    info!(remaining = buffered, "drain timed out with unconfirmed messages");
                    return Err(draining.unwrap_or(Disconnect::SHUTDOWN));
                }
                _ = tick.tick(), if needs_tick => {
                    if let Some(stream) = &mut stream {
                        stream.on_tick(&mut self.outbox, connection);
                    }
                    false
                }
                never = &mut uploads => match never {},
                exchanged = connection.drive_io() => exchanged.map(|()| false)?,
                received = self.outbox.sink.recv_many(&mut batch, BATCH_SIZE), if can_receive => {
                    self.outbox.unsent.extend(batch.drain(..));
                    received.is_none()
                }
            };
            if is_stopping {
                draining = Some(Disconnect::SHUTDOWN);
                deadline.as_mut().reset(Instant::now() + context.drain);
            }
        }
    }

    /// Handles the events received from the server. Returns whether to move to another server.
    fn handle_events(
        &mut self,
        connection: &mut Connection,
        stream: &mut Option<StreamSession>,
        context: &ConnectionContext,
    ) -> Result<bool, Disconnect> {
        let outbox = &mut self.outbox;
        let mut is_lame_duck = false;
        while let Some(event) = connection.next_event()? {
            match (event, &mut *stream) {
                (Event::Message(reply), Some(stream)) => stream.on_reply(reply, outbox)?,
                (Event::Message(reply), None) => on_core_reply(reply, outbox),
                (Event::Pong(pong), Some(stream)) => stream.on_pong(pong),
                (Event::Pong(pong), None) => {
                    let read = outbox
                        .in_flight
                        .partition_point(|message| message.token >> POSITION_BITS <= pong);
                    let read = outbox.in_flight.drain(..read);
                    outbox.delivered.extend(read.map(|message| message.id));
                }
                (Event::Notice(notice), stream) => {
                    is_lame_duck |= context.record(&notice).is_err();
                    match notice {
                        ServerNotice::PublishDenied(subject) => match stream {
                            Some(stream) => {
                                outbox.deny(&subject);
                                stream.on_denied(&subject);
                            }
                            // The permission may have been revoked in the middle of the batch, so
                            // all unconfirmed messages to this subject are failed.
                            None => while outbox.deny(&subject) {},
                        },
                        ServerNotice::SubscribeDenied { .. } => return Err(reason::NO_INBOX),
                        ServerNotice::LameDuck | ServerNotice::Other(_) => {}
                    }
                }
            }
        }
        Ok(is_lame_duck)
    }

    /// Writes unsent messages to core subjects while the write buffer has space.
    fn send_core(&mut self, connection: &mut Connection) {
        let ping = connection.next_ping();
        let unconfirmed = self.outbox.in_flight.len();
        while connection.is_writable()
            && !self.awaits_inbox()
            && let Some(delivery) = self.outbox.unsent.pop_front()
        {
            let needs_subscriber = self.needs_subscriber(&delivery);
            let inbox = match &self.inbox {
                Inbox::Open(inbox) if needs_subscriber => Some(inbox),
                Inbox::Open(_) | Inbox::Unused | Inbox::Denied => None,
            };
            let outbox = &mut self.outbox;
            let token = (ping << POSITION_BITS) | outbox.in_flight.len() as u64;
            match outbox.write(connection, &delivery, inbox, token) {
                Some(message) if self.needs_receipt || needs_subscriber => {
                    outbox.in_flight.push_back(message)
                }
                Some(message) => outbox.delivered.push(message.id),
                None => {}
            }
        }
        if self.outbox.in_flight.len() > unconfirmed {
            connection.ping();
        }
    }
}

/// Returns a message that had no subscriber to the route. The replies of subscribers are ignored.
fn on_core_reply(reply: MessageRef<'_>, outbox: &mut Outbox) {
    let in_flight = &mut outbox.in_flight;
    if inbox::has_no_responders(reply)
        && let Some(token) = inbox::token(reply)
        && let Ok(position) = in_flight.binary_search_by_key(&token, |message| message.token)
        && let Some(message) = in_flight.remove(position)
    {
        let reason = format!(
            "no responders for subject {}: it has no subscriber",
            message.subject
        );
        outbox.return_to_route(
            &message,
            Outcome::Dropped(DropCause::NoSubscriber),
            &reason.into(),
        );
    }
}

impl ConnectionHandler for Publisher {
    type Connection = Connection;

    async fn serve(
        &mut self,
        mut connection: Connection,
        context: &ConnectionContext,
    ) -> Disconnect {
        let ended = self.run(&mut connection, context).await;
        if !self.outbox.in_flight.is_empty() {
            connection.progress().give_up();
        }
        into_disconnect(ended)
    }

    fn set_state(&self, state: ConnectionState) {
        self.outbox.sink.set_state(state);
    }

    fn disconnected(&mut self, disconnect: &Disconnect, context: &ConnectionContext) {
        self.outbox.abandon(disconnect, &context.metrics);
    }
}
