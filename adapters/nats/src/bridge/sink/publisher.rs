//! Publishes a route's messages to subjects, a stream or a bucket.
//!
//! Core NATS does not acknowledge a publish. A `PING` behind each batch shows that the server has
//! read it, because the server reports a denied publish before its `PONG`.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_bridge::{AckOn, ConnectionState, SinkHandle};

use super::outbox::Outbox;
use super::stream::{StreamOptions, StreamSession};
use crate::bridge::ended;
use crate::client::{Broker, BrokerSink, Connection, End, Event, Notice, Role, Seat};

/// The most deliveries taken from the route at once.
const BATCH: usize = 1024;
/// The most deliveries held, whatever the route's `in_flight`.
const MAX_HELD: usize = 65_536;
/// How often a stream's unanswered publishes are checked.
const TICK: Duration = Duration::from_millis(250);

/// The sink of a route that publishes.
pub(crate) struct Publisher {
    outbox: Outbox,
    /// `None` for core subjects.
    stream: Option<StreamOptions>,
    /// Whether a core publish waits for its `PONG`.
    wants_receipt: bool,
}

impl Publisher {
    pub(super) fn new(broker: &Broker, config: &BrokerSink, sink: SinkHandle) -> Self {
        Self {
            outbox: Outbox::new(broker, config, sink),
            stream: StreamOptions::new(broker, &config.to),
            wants_receipt: config.route.ack_on != AckOn::Sent,
        }
    }

    async fn run(
        &mut self,
        connection: &mut Connection,
        seat: &Seat,
        stop: &CancellationToken,
    ) -> Result<Infallible, End> {
        let mut stream = match &self.stream {
            Some(options) => Some(StreamSession::open(options, connection, seat).await?),
            None => None,
        };
        self.set_state(ConnectionState::Connected);
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stopped = pin!(stop.cancelled());
        // Set when the publisher takes no more messages, and finishes its own until `deadline`.
        let mut leaving: Option<End> = None;
        let mut deadline = pin!(sleep(Duration::ZERO));
        let mut batch = Vec::new();
        loop {
            if self.take_events(connection, &mut stream, seat)? && leaving.is_none() {
                leaving = Some(End::LAME_DUCK);
                deadline
                    .as_mut()
                    .reset(Instant::now() + connection.answer_timeout);
            }
            match &mut stream {
                Some(stream) => stream.send(&mut self.outbox, connection, &seat.metrics),
                None => self.send_core(connection),
            }
            self.outbox.report(&seat.metrics);
            let held = self.outbox.len();
            if let Some(end) = leaving.take_if(|_| held == 0 && connection.buffered() == 0) {
                return Err(end);
            }
            let takes = leaving.is_none() && connection.is_writable() && held < MAX_HELD;
            let awaits_stream = stream.is_some() && !self.outbox.in_flight.is_empty();
            let is_over = tokio::select! {
                biased;
                () = &mut stopped, if leaving.is_none() => true,
                () = &mut deadline, if leaving.is_some() => {
                    info!(remaining = held, "drain timed out with unconfirmed messages");
                    return Err(leaving.unwrap_or(End::SHUTDOWN));
                }
                _ = tick.tick(), if awaits_stream => {
                    if let Some(stream) = &mut stream {
                        stream.on_tick(&mut self.outbox, connection);
                    }
                    false
                }
                exchanged = connection.exchange() => exchanged.map(|()| false)?,
                taken = self.outbox.sink.recv_many(&mut batch, BATCH), if takes => {
                    self.outbox.unsent.extend(batch.drain(..));
                    taken.is_none()
                }
            };
            if is_over {
                leaving = Some(End::SHUTDOWN);
                deadline.as_mut().reset(Instant::now() + seat.drain);
            }
        }
    }

    /// Handles what the server has sent. Returns whether to move to another server.
    fn take_events(
        &mut self,
        connection: &mut Connection,
        stream: &mut Option<StreamSession>,
        seat: &Seat,
    ) -> Result<bool, End> {
        let outbox = &mut self.outbox;
        let mut is_lame_duck = false;
        while let Some(event) = connection.next_event()? {
            match (event, &mut *stream) {
                (Event::Message(reply), Some(stream)) => stream.on_reply(reply, outbox),
                (Event::Message(_), None) => {}
                (Event::Pong(pong), Some(stream)) => stream.on_pong(pong),
                (Event::Pong(pong), None) => {
                    let read = outbox
                        .in_flight
                        .partition_point(|message| message.token <= pong);
                    let read = outbox.in_flight.drain(..read);
                    outbox.delivered.extend(read.map(|message| message.id));
                }
                (Event::Notice(notice), stream) => {
                    is_lame_duck |= seat.record(&notice).is_err();
                    match notice {
                        Notice::MayNotPublish(subject) => {
                            outbox.deny(&subject);
                            if let Some(stream) = stream {
                                stream.on_denied(&subject);
                            }
                        }
                        Notice::MayNotSubscribe { .. } => return Err(End::NO_INBOX),
                        Notice::LameDuck | Notice::Other(_) => {}
                    }
                }
            }
        }
        Ok(is_lame_duck)
    }

    /// Writes unsent messages to core subjects while the connection has room.
    fn send_core(&mut self, connection: &mut Connection) {
        let outbox = &mut self.outbox;
        let (ping, unconfirmed) = (connection.next_ping(), outbox.in_flight.len());
        while connection.is_writable()
            && let Some(delivery) = outbox.unsent.pop_front()
        {
            match outbox.write(connection, &delivery, None, ping) {
                Some(message) if self.wants_receipt => outbox.in_flight.push_back(message),
                Some(message) => outbox.delivered.push(message.id),
                None => {}
            }
        }
        if outbox.in_flight.len() > unconfirmed {
            connection.ping();
        }
    }
}

impl Role for Publisher {
    type Connection = Connection;

    async fn serve(
        &mut self,
        mut connection: Connection,
        seat: &Seat,
        stop: &CancellationToken,
    ) -> End {
        ended(self.run(&mut connection, seat, stop).await)
    }

    fn set_state(&self, state: ConnectionState) {
        self.outbox.sink.set_state(state);
    }

    fn disconnected(&mut self, end: &End, seat: &Seat) {
        self.outbox.abandon(end, &seat.metrics);
    }
}
