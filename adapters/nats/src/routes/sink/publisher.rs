//! Publishes a route's messages to subjects, a stream or a bucket.
//!
//! Core NATS does not acknowledge a publish. The sink sends a `PING` after each batch. The `PONG`
//! confirms the batch, because the server reports a denied publish, or one without a subscriber,
//! before its `PONG`.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};
use tracing::warn;
use weida_engine::{AckOn, ConnectionState, Delivery, DropCause, Outcome, SinkHandle};
use weida_net::Disconnect;

use super::SinkSettings;
use super::inbox;
use super::stream::{StreamOptions, StreamSession};
use super::writer::{Writer, deny, ping_token};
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

/// The sink of a route that publishes.
pub(crate) struct Publisher {
    sink: SinkHandle,
    writer: Writer,
    /// `None` for core subjects.
    stream: Option<StreamOptions>,
    /// Whether a core publish waits for its `PONG`.
    needs_receipt: bool,
    /// Whether every core publish must have a subscriber to count as delivered.
    needs_subscriber: bool,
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
            writer: Writer::new(broker, config, sink.completer()),
            sink,
            stream: StreamOptions::new(broker, config),
            needs_receipt: config.route.ack_on != AckOn::Sent,
            needs_subscriber: config.needs_subscriber,
            inbox_prefix: broker.nats.inbox_prefix.clone(),
            inbox: Inbox::Unused,
        }
    }

    fn needs_subscriber(&self, delivery: &Delivery) -> bool {
        self.needs_subscriber || delivery.envelope.terms.needs_subscriber()
    }

    /// Returns whether the next core publish has to wait for [`open_inbox`](Self::open_inbox).
    fn awaits_inbox(&self) -> bool {
        let next = self.writer.driver.unsent().front();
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
                Some(StreamSession::open(options, &mut self.writer, connection, context).await?)
            }
            None => None,
        };
        self.inbox = Inbox::Unused;
        if stream.is_none() && self.needs_subscriber {
            self.open_inbox(connection, context).await?;
        }
        self.set_state(ConnectionState::Connected);
        if stream.as_ref().is_some_and(StreamSession::is_bucket) {
            self.sink.request_resync();
        }
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let progress = connection.progress();
        self.writer
            .driver
            .connected(progress, &context.stop, context.drain);
        loop {
            if self.handle_events(connection, &mut stream, context)? {
                let timeout = connection.response_timeout;
                self.writer.driver.drain(reason::LAME_DUCK, timeout);
            }
            if !context.is_only_server && stream.as_ref().is_some_and(StreamSession::is_silent) {
                // The server may be cut off from the rest of its cluster.
                return Err(reason::silent("the stream stopped responding"));
            }
            match &mut stream {
                Some(stream) => stream.send(&mut self.writer, connection, &context.metrics),
                None => self.send_core(connection),
            }
            let driver = &self.writer.driver;
            if stream.is_none() && driver.in_flight.is_empty() && self.awaits_inbox() {
                self.open_inbox(connection, context).await?;
                continue;
            }
            if let Some(disconnect) = driver.drained()
                && connection.buffered() == 0
            {
                connection.progress().finish();
                return Err(disconnect.clone());
            }
            let can_receive = connection.is_writable() && driver.len() < MAX_BUFFERED;
            let room = if can_receive { BATCH_SIZE } else { 0 };
            let needs_tick = stream
                .as_ref()
                .is_some_and(|stream| stream.is_bucket() || !driver.is_empty());
            tokio::select! {
                biased;
                _ = tick.tick(), if needs_tick => {
                    if let Some(stream) = &mut stream {
                        stream.on_tick(&mut self.writer, connection);
                    }
                }
                exchanged = connection.drive_io() => exchanged?,
                waited = self.writer.driver.wait(&mut self.sink, room, None) => waited?,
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
        let writer = &mut self.writer;
        let mut is_lame_duck = false;
        while let Some(event) = connection.next_event()? {
            match (event, &mut *stream) {
                (Event::Message(reply), Some(stream)) => stream.on_reply(reply, writer)?,
                (Event::Message(reply), None) => on_core_reply(reply, writer),
                (Event::Pong(pong), Some(stream)) => stream.on_pong(pong),
                (Event::Pong(pong), None) => {
                    let unread = ping_token(pong + 1, 0);
                    while let Some(message) = writer.driver.in_flight.pop_below(unread) {
                        writer.delivered(&message.delivery);
                    }
                }
                (Event::Notice(notice), stream) => {
                    is_lame_duck |= context.record(&notice).is_err();
                    match notice {
                        ServerNotice::PublishDenied(subject) => match stream {
                            Some(stream) => {
                                deny(&mut writer.driver, &subject);
                                stream.on_denied(&subject);
                            }
                            // The permission may have been revoked in the middle of the batch, so
                            // all unconfirmed messages to this subject are failed.
                            None => while deny(&mut writer.driver, &subject) {},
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
        let unconfirmed = self.writer.driver.in_flight.len();
        while connection.is_writable()
            && !self.writer.driver.unsent().is_empty()
            && !self.awaits_inbox()
        {
            let Some(delivery) = self.writer.driver.take_unsent(0) else {
                continue;
            };
            let needs_subscriber = self.needs_subscriber(&delivery);
            let inbox = match &self.inbox {
                Inbox::Open(inbox) if needs_subscriber => Some(inbox),
                Inbox::Open(_) | Inbox::Unused | Inbox::Denied => None,
            };
            let writer = &mut self.writer;
            let token = ping_token(ping, writer.driver.in_flight.len());
            match writer.write(connection, &delivery, inbox, token) {
                Some(published) if self.needs_receipt || needs_subscriber => {
                    writer.driver.in_flight.insert(token, delivery, published);
                }
                Some(_) => writer.delivered(&delivery),
                None => {}
            }
        }
        if self.writer.driver.in_flight.len() > unconfirmed {
            connection.ping();
        }
    }
}

/// Returns a message that had no subscriber to the route. The replies of subscribers are ignored.
fn on_core_reply(reply: MessageRef<'_>, writer: &mut Writer) {
    if inbox::has_no_responders(reply)
        && let Some(token) = inbox::token(reply)
        && let Some(message) = writer.driver.in_flight.remove(token)
    {
        let subject = message.data.subject;
        let reason = format!("no responders for subject {subject}: it has no subscriber");
        let outcome = Outcome::Dropped(DropCause::NoSubscriber);
        writer.driver.fail(&message.delivery, outcome, reason);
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
        if !self.writer.driver.in_flight.is_empty() {
            connection.progress().give_up();
        }
        into_disconnect(ended)
    }

    fn set_state(&self, state: ConnectionState) {
        self.sink.set_state(state);
    }

    fn disconnected(&mut self, disconnect: &Disconnect) {
        self.writer.disconnected(disconnect.connection_end());
    }
}
