//! One connection to a broker, one task: reads, routes, acknowledges and writes in one place, as the listener's driver does.
//!
//! What outlives the connection is borrowed from [`Memory`].

mod inbound;
mod outbound;
mod time;

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tracing::{info, warn};

use super::end::End;
use super::memory::Memory;
use super::plan::{Options, Plan, Standing};
use crate::codec::{Packet, PacketType, ReasonCode, Suback};
use crate::config::QosCap;
use crate::io::{ReadBuffer, WriteBuffer};
use crate::session::{Token, Waiter};
use crate::state::{ClientConnection, Granted, ServerEvent};
use weida_bridge::status::ConnectionStatus;
use weida_net::{DisconnectKind, Link};

/// Bytes encoded ahead of the socket.
const BATCH_BYTES: usize = 64 << 10;
/// Unsent control packets beyond which nothing more is read.
const CONTROL_BYTES: usize = 64 << 10;
/// Passes before other tasks get their turn.
const ROUNDS: usize = 8;

/// A connection on which CONNACK came.
pub(super) struct Opened<S> {
    pub(super) stream: S,
    /// May hold what came behind CONNACK.
    pub(super) read: ReadBuffer,
    pub(super) connection: ClientConnection,
    pub(super) granted: Granted,
}

/// An open connection.
pub(super) struct Driver<'a, S> {
    memory: &'a mut Memory,
    status: &'a ConnectionStatus,
    stream: S,
    read: ReadBuffer,
    write: WriteBuffer,
    connection: ClientConnection,
    granted: Granted,
    plan: Plan,
    /// Acknowledgements in their order, from the first one on that waits for the store.
    unsaid: VecDeque<(Packet, Token)>,
    /// Waits for the store.
    waiter: Waiter,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    stopping: bool,
    timer: Pin<Box<Sleep>>,
    now: Instant,
    /// The read buffer may hold a whole packet.
    undecoded: bool,
    /// This pass found the socket empty: everything that the broker said is heard.
    heard_out: bool,
    /// Since when requests wait for their answer, or for the next one.
    requested_at: Option<Instant>,
    /// The last sign that work goes on, or the moment the oldest of it began.
    moved_at: Instant,
    /// Whether the routes have been told that the broker does not acknowledge.
    is_broker_slow: bool,
    /// When we last acknowledged a message, or the oldest unacknowledged one arrived.
    acked_at: Instant,
    /// Whether it has been reported that the routes hold up the broker.
    is_backpressured: bool,
    /// When a message was first left for the broker to redeliver.
    requeued_at: Option<Instant>,
    /// The deadline and reason of a planned disconnect.
    closing: Option<(Instant, End)>,
    /// The number of messages that matched no route.
    unmatched: u64,
    /// When messages go again that the broker refused for now.
    try_again_at: Option<Instant>,
    /// Something was settled on this connection.
    progress: bool,
    /// Every filter was answered once, and somebody was told.
    subscribed: bool,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Driver<'a, S> {
    pub(super) fn new(memory: &'a mut Memory, opened: Opened<S>, link: Link<'a>) -> Self {
        let Opened {
            stream,
            read,
            connection,
            granted,
        } = opened;
        let now = Instant::now();
        let broker = Arc::clone(&memory.broker);
        let options = Options {
            no_local: broker.options.mqtt.no_local,
            retain_as_published: broker.options.mqtt.retain_as_published,
            retain_sync: broker.options.mqtt.retain_sync,
            lower_qos: broker.options.mqtt.qos_cap == QosCap::Lower,
        };
        let mut plan = Plan::new(Arc::clone(&memory.subscriptions), options, granted);
        memory.connect(&granted, now);
        plan.open(&memory.filters.removed());
        // No Local matters only to a connection that also publishes.
        let can_replace = granted.shared && granted.subscription_ids;
        if can_replace && !broker.options.mqtt.no_local && !memory.ends.sinks.is_empty() {
            plan.replace(memory.filters.replace_no_local());
        }
        memory.try_again();
        memory.ends.opened(&granted);
        let waiter = Waiter::new(memory.record.keeper().journal());
        let mut this = Self {
            memory,
            status: link.status,
            stream,
            undecoded: !read.bytes.is_empty(),
            read,
            write: WriteBuffer::default(),
            connection,
            granted,
            plan,
            unsaid: VecDeque::new(),
            waiter,
            stop: Box::pin(link.shutdown.clone().cancelled_owned()),
            stopping: false,
            timer: Box::pin(sleep_until(now)),
            now,
            heard_out: false,
            requested_at: None,
            moved_at: now,
            is_broker_slow: false,
            acked_at: now,
            is_backpressured: false,
            requeued_at: None,
            closing: None,
            unmatched: 0,
            try_again_at: None,
            progress: false,
            subscribed: false,
        };
        // Recalled messages must be known before the broker redelivers them.
        this.poll_routes(&mut Context::from_waker(Waker::noop()));
        this.say_available(true);
        this
    }

    /// Serves the connection until it ends.
    ///
    /// # Cancel safety
    ///
    /// Dropped, the connection is cut; what it has not finished stays in [`Memory`].
    pub(super) async fn serve(&mut self) -> End {
        poll_fn(|cx| match self.poll_rounds(cx) {
            Err(end) => Poll::Ready(end),
            Ok(()) => Poll::Pending,
        })
        .await
    }

    /// Whether something was settled: the next connection may resend at once.
    pub(super) const fn was_useful(&self) -> bool {
        self.progress
    }

    /// The last words: writes what is left of them and gives the socket back to be closed.
    pub(super) fn farewell(mut self, end: &End) -> (S, WriteBuffer) {
        // The last batch that was read may not have reached its routes.
        self.poll_routes(&mut Context::from_waker(Waker::noop()));
        if end.kind == DisconnectKind::Shutdown {
            self.say_available(false);
        }
        let on_wire = self.memory.outbox.on_wire().try_into().unwrap_or(i64::MAX);
        self.memory.metrics.status.in_flight().dec_by(on_wire);
        if let Some(last) = end.say.and_then(|reason| self.connection.close(reason)) {
            // It fits every broker, and one that is not there any more does not read it.
            let _: Result<usize, _> = self.connection.write(&last, self.write.control());
        }
        (self.stream, self.write)
    }

    /// Passes until nothing moves; `Ok` means that a waker is set for whatever comes next.
    fn poll_rounds(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        for _ in 0..ROUNDS {
            self.now = Instant::now();
            if !self.stopping && self.stop.as_mut().poll(cx).is_ready() {
                self.stopping = true;
            }
            let paused = self.is_paused();
            let read = self.poll_input(cx)?;
            let routed = self.poll_routes(cx);
            self.acknowledge()?;
            self.say_kept(cx)?;
            // What the clock asks for is written in this pass: nothing else may wake the next one.
            self.check_time()?;
            self.subscribe(cx)?;
            self.fill(cx)?;
            let written = self.poll_output(cx)?;
            if self.stopping && self.is_done() {
                return Err(End::planned(&weida_net::Disconnect::SHUTDOWN));
            }
            let is_flushed = self.memory.outbox.on_wire() == 0;
            if let Some((_, end)) = self
                .closing
                .take_if(|(at, _)| is_flushed || *at <= self.now)
            {
                return Err(end);
            }
            let resumed = paused && !self.is_paused();
            if !(read || routed || written || resumed) {
                self.sleep(cx);
                return Ok(());
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    /// Whether everything that was begun is finished.
    fn is_done(&self) -> bool {
        let Memory {
            outbox,
            inbox,
            ends,
            ..
        } = &*self.memory;
        let said = self.unsaid.is_empty() && self.write.pending_bytes() == 0;
        outbox.unfinished() == 0 && inbox.len() == 0 && ends.is_idle() && said
    }

    /// Whether the broker is not read now. Each reason ends by itself or by the broker's reads.
    fn is_paused(&self) -> bool {
        let most =
            usize::from(self.memory.broker.options.mqtt.receive_maximum.as_u16()).max(64) * 16;
        let sources = &self.memory.ends.sources;
        // The acknowledgements of our own messages are behind the broker's messages.
        (sources.is_full() && self.memory.outbox.on_wire() == 0)
            || sources.blocked_until().is_some()
            || self.write.control_bytes() > CONTROL_BYTES
            || self.memory.inbox.len() + self.unsaid.len() >= most
    }

    /// Decodes what is there, or reads once and decodes that. True when something moved.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Result<bool, End> {
        self.heard_out = false;
        if self.is_paused() {
            return Ok(false);
        }
        if !self.undecoded {
            match self.read.poll_fill(&mut self.stream, cx) {
                Poll::Pending => {
                    self.heard_out = true;
                    return Ok(false);
                }
                Poll::Ready(Ok(0)) => return Err(End::LOST),
                Poll::Ready(Err(error)) => return Err(End::LOST.because(&error)),
                Poll::Ready(Ok(_)) => {}
            }
        }
        self.undecoded = true;
        while !self.is_paused() {
            let now = self.now.into_std();
            let received = self.connection.receive(&mut self.read.bytes, now);
            let Some(event) = received.map_err(End::violation)? else {
                self.undecoded = false;
                break;
            };
            self.on_event(event)?;
        }
        Ok(true)
    }

    fn on_event(&mut self, event: ServerEvent) -> Result<(), End> {
        let packet = match &event {
            ServerEvent::Publish(_)
            | ServerEvent::TooLarge { .. }
            | ServerEvent::Repeated { .. } => PacketType::Publish,
            ServerEvent::Release(_) => PacketType::PubRel,
            ServerEvent::Acknowledged(packet, _) => *packet,
            ServerEvent::Suback(_) => PacketType::Suback,
            ServerEvent::Unsuback(_) => PacketType::Unsuback,
            ServerEvent::Alive(_) => PacketType::Pingresp,
            ServerEvent::Disconnect(_) => PacketType::Disconnect,
            // The handshake is over; a second one is refused by the machine.
            ServerEvent::Accepted(_) | ServerEvent::Refused(_) => return Ok(()),
        };
        self.memory.metrics.packets_in(packet).add(1);
        match event {
            ServerEvent::Publish(publish) => {
                self.on_publish(publish, None);
                Ok(())
            }
            ServerEvent::TooLarge {
                publish,
                payload_bytes,
            } => {
                self.on_publish(publish, Some(payload_bytes));
                Ok(())
            }
            ServerEvent::Repeated { packet_id, qos } => self.on_repeated(packet_id, qos),
            ServerEvent::Release(packet_id) => {
                let (known, kept) = self.memory.inbox.release(packet_id);
                let pubcomp = self.connection.complete(packet_id, known);
                self.answer_after(kept, pubcomp)
            }
            ServerEvent::Acknowledged(packet, ack) => self.on_acknowledged(packet, &ack),
            ServerEvent::Suback(suback) => self.on_suback(&suback),
            ServerEvent::Unsuback(unsuback) => {
                for filter in self.plan.on_unsuback(unsuback.packet_id) {
                    let no_local = self.memory.broker.options.mqtt.no_local;
                    self.memory.filters.unsubscribed(&filter, no_local);
                }
                self.requested_at = self.plan.is_waiting().then_some(self.now);
                self.tell_standings();
                Ok(())
            }
            ServerEvent::Alive(after) => {
                if let Some(after) = after {
                    self.memory.metrics.status.set_rtt(after);
                }
                let plan = &self.plan;
                let retained = &mut self.memory.retained;
                let gone = retained.on_answer(|id, topic| plan.is_read(id, topic));
                self.clear_retained(gone);
                Ok(())
            }
            ServerEvent::Disconnect(disconnect) => Err(End::told(disconnect)),
            ServerEvent::Accepted(_) | ServerEvent::Refused(_) => Ok(()),
        }
    }

    fn on_suback(&mut self, suback: &Suback) -> Result<(), End> {
        for code in &suback.codes {
            self.memory.metrics.suback(*code);
        }
        let fits = self.plan.on_suback(suback, self.now);
        self.requested_at = self.plan.is_waiting().then_some(self.now);
        fits.map_err(|misfit| {
            warn!(%misfit, "unexpected SUBACK from broker");
            End::new(
                DisconnectKind::ProtocolError,
                "the broker sent an unexpected SUBACK",
            )
            .saying(ReasonCode::ProtocolError)
        })?;
        self.tell_standings();
        Ok(())
    }

    /// Writes the requests whose turn has come, once it is written down what they leave at the broker.
    fn subscribe(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        let kept = self.memory.filters.synced();
        if self.is_kept(kept, cx) {
            self.request()?;
        }
        Ok(())
    }

    fn request(&mut self) -> Result<(), End> {
        while let Some(packet) = self.plan.next_packet() {
            self.answer(&packet)?;
            self.requested_at.get_or_insert(self.now);
        }
        if !self.subscribed {
            // Without a single filter there is nothing to wait for.
            self.tell_standings();
        }
        Ok(())
    }

    /// Once everything is answered: says how each source stands.
    fn tell_standings(&mut self) {
        if !self.plan.is_answered() {
            return;
        }
        self.subscribed = true;
        for filter in self.plan.refused() {
            self.memory.filters.refused(filter);
        }
        self.memory.sort_filters();
        for (source, standing) in self.plan.standings() {
            self.memory.ends.subscribed(source, standing, &self.granted);
            if let Standing::Refused(why) = standing {
                info!(source, reason = why, "route cannot subscribe at the broker");
            }
        }
    }

    fn is_kept(&mut self, token: Token, cx: &mut Context<'_>) -> bool {
        self.waiter.poll(token, cx).is_ready()
    }

    /// Answers once `token` is kept, and not before the answers that came earlier. [MQTT5 4.6]
    fn answer_after(&mut self, token: Token, packet: Packet) -> Result<(), End> {
        if token == Token::KEPT && self.unsaid.is_empty() {
            return self.answer(&packet);
        }
        self.unsaid.push_back((packet, token));
        Ok(())
    }

    /// Says what waited for the store.
    fn say_kept(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        while let Some(token) = self.unsaid.front().map(|(_, token)| *token)
            && self.is_kept(token, cx)
            && let Some((packet, _)) = self.unsaid.pop_front()
        {
            self.answer(&packet)?;
        }
        Ok(())
    }

    /// Writes a packet on the control lane.
    fn answer(&mut self, packet: &Packet) -> Result<(), End> {
        let written = self.connection.write(packet, self.write.control());
        if let Err(error) = written {
            warn!(%error, "failed to write control packet");
            return Err(End::new(
                DisconnectKind::ProtocolError,
                "the broker's Maximum Packet Size is too small",
            ));
        }
        let metrics = &self.memory.metrics;
        metrics.packets_out(packet.packet_type()).add(1);
        Ok(())
    }

    fn poll_output(&mut self, cx: &mut Context<'_>) -> Result<bool, End> {
        match self.write.poll_write(&mut self.stream, cx) {
            Poll::Ready(Ok(0)) => match Pin::new(&mut self.stream).poll_flush(cx) {
                Poll::Ready(Err(error)) => Err(End::LOST.because(&error)),
                Poll::Ready(Ok(())) | Poll::Pending => Ok(false),
            },
            Poll::Ready(Ok(_)) => Ok(true),
            Poll::Ready(Err(error)) => Err(End::LOST.because(&error)),
            Poll::Pending => Ok(false),
        }
    }
}
