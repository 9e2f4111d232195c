//! One task per connection: reads, decodes, routes, acknowledges and writes in one place.
//!
//! A single poll function owns both directions, so their order is visible and nothing passes a
//! channel. One pass reads at most 64 KiB, handles every packet in it, and answers the whole
//! batch with one write. The control lane is never behind the queue of the session, and a full
//! route stops publishes only.

mod end;
mod exchange;
mod held;
mod publish;
#[cfg(feature = "scram")]
mod reauth;
mod recall;
mod renew;
mod room;
mod send;
mod stall;
mod subscribe;
mod tally;
mod undecided;

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};
use tracing::{debug, info};

use super::host::Host;
use super::intake::{Intake, Intakes};
use super::rate::Pace;
use super::read::ReadBuffer;
use super::stream::Stream;
use super::will;
use super::write::WriteBuffer;
use crate::codec::{Packet, PacketId, PacketType, Publish, ReasonCode};
use crate::metrics::Closed;
use crate::session::{Attachment, Reader, Session, Share, Token, Waiter, Wakes};
use crate::state::{Connection, Event};
pub(crate) use end::End;
use held::Held;
use room::Waiting;
use stall::Progress;
use tally::Tally;
pub(crate) use undecided::Undecided;

/// Bytes encoded ahead of the socket, and taken from the session's queue at once.
const BATCH_BYTES: usize = 64 << 10;
/// Unsent control packets beyond which nothing more is read from this client.
const CONTROL_BYTES: usize = 64 << 10;
/// Bytes parked in front of full routes beyond which nothing more is read from this client.
const PARKED_BYTES: usize = 2 << 20;
/// Answers that wait for what they promise beyond which nothing more is read from this client.
const PROMISED: usize = 1024;
/// What remembering one unfinished publish of the client costs.
const EXCHANGE_BYTES: usize = 16;
/// The connection's buffers are accounted in steps of this.
const ACCOUNT_BYTES: usize = 8 << 10;
/// How often a client that is not read for the bound of all looks whether it may be again.
const CRAMPED: Duration = Duration::from_millis(100);
/// How long a publish whose end is unknown keeps its place in the client's window. The client sends it again only after a
/// reconnect, and one that waits for the answer sends nothing else.
const UNANSWERED: Duration = Duration::from_secs(20);
/// Packets handled in one pass. What they publish must find room in queues whose readers are woken behind them.
const BATCH_PACKETS: usize = 256;
/// Passes before other tasks get their turn.
const ROUNDS: usize = 8;

/// A connected client.
pub(crate) struct Driver<I: Intakes> {
    host: Arc<Host<I>>,
    stream: Stream,
    read: ReadBuffer,
    write: WriteBuffer,
    connection: Connection,
    attached: Arc<Attachment>,
    session: Arc<Session>,
    held: Held,
    acks: Undecided,
    intake: I::Intake,
    /// Repeated QoS 2 messages whose first copy somebody else still decides, with their places in the line of acknowledgements.
    repeated: Vec<(PacketId, u64)>,
    /// Acknowledgements that wait for room in somebody's queue, the oldest first.
    waiting: VecDeque<Waiting>,
    /// Answers that promise what is not kept yet, in order.
    promised: VecDeque<(Token, Packet)>,
    /// A client that is proving again who it is.
    #[cfg(feature = "scram")]
    asked: Option<Box<reauth::Asked>>,
    /// Whoever tells when things are kept knows this connection by it.
    waiter: Waiter,
    pace: Pace,
    tally: Tally,
    /// Receivers of what the client publishes in this pass.
    wakes: Wakes,
    /// Made with the first deadline: one that is due at once would wake the reactor for each client that comes.
    timer: Option<Pin<Box<Sleep>>>,
    now: Instant,
    /// The read buffer may hold a whole packet.
    undecoded: bool,
    /// The client does not read any more: a write failed.
    deaf: bool,
    /// This pass found the socket empty: everything that the client said is heard.
    heard_out: bool,
    /// Since when some publish is not acknowledged and never will be on this connection.
    unanswered_since: Option<Instant>,
    /// Since when bytes wait for a socket that takes none.
    stalled_since: Option<Instant>,
    progress: Progress,
    /// A queue this client fills is nearly full: let its reader run.
    tight: bool,
    /// A bit for each cause of a refused publish that is in the log already.
    told: u32,
    /// Refused filters that are in the log already.
    told_filters: u8,
    /// This connection's buffers, as part of what all may hold.
    share: Share,
    /// More is held by all than may be, and this connection adds to it: it is not read.
    cramped: bool,
    /// Something waits for the client that its queue could not take yet.
    starved: bool,
}

/// What is left of a connection when its session was given back.
pub(crate) struct Remains<N> {
    pub(crate) stream: Stream,
    pub(crate) write: WriteBuffer,
    pub(crate) connection: Connection,
    pub(crate) intake: N,
    pub(crate) undecided: Undecided,
}

impl<I: Intakes> Driver<I> {
    pub(crate) fn new(
        host: Arc<Host<I>>,
        stream: Stream,
        read: ReadBuffer,
        connection: Connection,
        attached: Arc<Attachment>,
    ) -> Self {
        let now = Instant::now();
        let session = Arc::clone(attached.session());
        let intake = host.intakes.open(&attached);
        let undecoded = !read.bytes.is_empty();
        let held = Held::new(&session);
        if let Some(peer) = connection.peer() {
            session.outbound().read_by(Reader {
                window: peer.send_window.into(),
                version: peer.version,
                max_packet_bytes: usize::try_from(peer.max_packet_bytes).unwrap_or(usize::MAX),
            });
        }
        let share = host.sessions.budget().share();
        let waiter = Waiter::new(host.sessions.journal());
        Self {
            pace: Pace::new(attached.access().rate(), now),
            intake,
            held,
            acks: Undecided::new(&session, &host.metrics),
            host,
            stream,
            read,
            write: WriteBuffer::default(),
            connection,
            attached,
            session,
            repeated: Vec::new(),
            waiting: VecDeque::new(),
            promised: VecDeque::new(),
            tally: Tally::default(),
            wakes: Wakes::default(),
            #[cfg(feature = "scram")]
            asked: None,
            waiter,
            timer: None,
            now,
            undecoded,
            deaf: false,
            heard_out: false,
            unanswered_since: None,
            stalled_since: None,
            progress: Progress::default(),
            tight: false,
            share,
            told: 0,
            told_filters: 0,
            cramped: false,
            starved: false,
        }
    }

    /// Puts the CONNACK in front of everything else.
    pub(crate) fn greet(&mut self, connack: &Packet) -> Result<(), End> {
        self.answer(connack)
    }

    /// Serves the client until the connection ends.
    ///
    /// # Cancel safety
    ///
    /// Dropped, the connection is cut; [`release`](Self::release) still gives the session back.
    pub(crate) async fn serve(&mut self) -> End {
        poll_fn(|cx| self.poll(cx)).await
    }

    /// Gives the session back what it has in flight, and publishes the will when it is due at once.
    ///
    /// After this the session may go to another connection.
    pub(crate) fn release(mut self, will: Option<Publish>) -> Remains<I::Intake> {
        if let Some(will) = will {
            let _whole = self.session.journal().whole();
            self.session.keeper().will(None);
            will::publish(
                &self.host,
                &self.attached,
                &mut self.intake,
                will,
                Instant::now(),
            );
        }
        drop(self.held);
        Remains {
            stream: self.stream,
            write: self.write,
            connection: self.connection,
            intake: self.intake,
            undecided: self.acks,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        self.session.waker().register(cx.waker());
        let polled = self.poll_rounds(cx);
        self.wakes.wake();
        self.tally.report(&self.host.metrics);
        self.acks.report();
        let in_flight = self.held.in_flight.len();
        self.attached.in_flight.store(in_flight, Ordering::Relaxed);
        match polled {
            Err(end) => Poll::Ready(end),
            Ok(()) => Poll::Pending,
        }
    }

    /// Passes until nothing moves; `Ok` means that a waker is set for whatever comes next.
    fn poll_rounds(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        let journal = Arc::clone(self.session.keeper().journal());
        for _ in 0..ROUNDS {
            self.now = Instant::now();
            if let Some(ending) = self.attached.ending() {
                return Err(ending.into());
            }
            self.renew()?;
            let paused = self.is_paused();
            let whole = journal.whole();
            let read = self.poll_input(cx)?;
            let acks = &mut self.acks.line;
            let settle = |serial, verdict| acks.settle(serial, verdict);
            self.intake.poll_settled(cx, self.now, settle);
            self.poll_room(cx);
            if !self.held.finished.is_empty() {
                self.progress.unacknowledged_since = None;
            }
            self.held.settle();
            self.acknowledge()?;
            self.keep_promises(cx)?;
            if !self.deaf {
                self.fill(cx)?;
            }
            drop(whole);
            self.wakes.wake();
            self.tally.report(&self.host.metrics);
            self.acks.report();
            let written = self.poll_output(cx)?;
            self.account()?;
            self.check_time()?;
            if self.tight {
                // The queue's reader shares our workers: give it its turn before more comes in.
                self.tight = false;
                cx.waker().wake_by_ref();
                return Ok(());
            }
            // A pause that ended in this pass left the socket unpolled: look at it again.
            let resumed = paused && !self.is_paused();
            if !(read || written || resumed) {
                return self.sleep(cx);
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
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
                // The transport's own rules were broken, and it has a goodbye of its own for that.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    debug!(%error, "closing connection: transport protocol error");
                    return Err(End::told(Closed::Malformed, ReasonCode::MalformedPacket));
                }
                Poll::Ready(Ok(0) | Err(_)) => return Err(End::LOST),
                Poll::Ready(Ok(_)) => self.attached.activity.heard(self.now),
            }
        }
        self.undecoded = true;
        for _ in 0..BATCH_PACKETS {
            if self.is_paused() {
                break;
            }
            let now = self.now.into_std();
            let held = &mut self.held;
            let finished = |packet_id| {
                held.acknowledged(packet_id, ReasonCode::Success);
            };
            let pubacks = self
                .connection
                .take_pubacks(&mut self.read.bytes, now, finished);
            self.tally.pubacks_in += pubacks;
            let received = self.connection.receive(&mut self.read.bytes, now);
            let event = received.map_err(|v| End::violation(v, &self.host.metrics))?;
            let Some(event) = event else {
                self.undecoded = false;
                break;
            };
            self.on_event(event)?;
        }
        Ok(true)
    }

    fn on_event(&mut self, event: Event) -> Result<(), End> {
        let count = |packet| self.host.metrics.packets_in(packet).add(1);
        match &event {
            Event::Publish(_) | Event::TooLarge { .. } | Event::PublishRefused { .. } => {
                self.tally.publishes_in += 1;
            }
            Event::Acknowledged {
                packet: PacketType::PubAck,
                ..
            } => self.tally.pubacks_in += 1,
            Event::Acknowledged { packet, .. } | Event::Unmatched { packet, .. } => count(*packet),
            Event::Received { .. } => count(PacketType::PubRec),
            Event::Released { .. } => count(PacketType::PubRel),
            Event::Subscribe(_) => count(PacketType::Subscribe),
            Event::Unsubscribe(_) => count(PacketType::Unsubscribe),
            Event::Answer(Packet::Pingresp) => count(PacketType::Pingreq),
            Event::Auth(_) => count(PacketType::Auth),
            Event::Disconnect(_) => count(PacketType::Disconnect),
            _ => {}
        }
        match event {
            Event::Publish(publish) => self.on_publish(publish, None),
            Event::TooLarge {
                publish,
                payload_bytes,
            } => self.on_publish(publish, Some(payload_bytes)),
            Event::PublishRefused {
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
            Event::Answer(packet) => self.answer(&packet),
            #[cfg(feature = "scram")]
            Event::Auth(auth) => self.on_auth(auth),
            Event::Disconnect(disconnect) => Err(End::from(&disconnect)),
            // Legal after an expiry, or a second CONNECT that the machine already refused.
            _ => Ok(()),
        }
    }

    /// Writes a packet on the control lane.
    fn answer(&mut self, packet: &Packet) -> Result<(), End> {
        let written = self.connection.write(packet, self.write.control());
        if let Err(error) = written {
            // Too large for the client even without its optional parts: it cannot be served.
            debug!(%error, "control packet exceeds the client's maximum packet size");
            return Err(End::told(Closed::ProtocolError, ReasonCode::PacketTooLarge));
        }
        match packet.packet_type() {
            PacketType::PubAck => self.tally.pubacks_out += 1,
            other => self.host.metrics.packets_out(other).add(1),
        }
        Ok(())
    }

    /// Writes `packet` once what it promises is kept.
    fn answer_after(&mut self, token: Token, packet: Packet) -> Result<(), End> {
        // What is kept by now goes out in its turn, in front of what is sent behind it.
        if self.promised.is_empty()
            && (token == Token::KEPT || self.session.journal().is_kept(token))
        {
            return self.answer(&packet);
        }
        self.promised.push_back((token, packet));
        Ok(())
    }

    fn keep_promises(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        while let Some((token, _)) = self.promised.front()
            && self.waiter.poll(*token, cx).is_ready()
            && let Some((_, packet)) = self.promised.pop_front()
        {
            self.answer(&packet)?;
        }
        Ok(())
    }

    /// Whether this client is not read now. Each reason ends by itself or by the client's reads.
    fn is_paused(&self) -> bool {
        self.cramped
            || self.write.control_bytes() > CONTROL_BYTES
            || self.intake.is_full()
            || self.intake.parked_bytes() > PARKED_BYTES
            || self.acks.line.len() >= self.max_unacknowledged()
            || self.promised.len() >= PROMISED
            || self.pace.paused_until().is_some()
    }

    /// Counts this connection's buffers among those of all; whoever holds next to nothing is never affected.
    ///
    /// A client whose large packet is half here cannot give anything back by waiting: when such packets are what fills the bound, it is
    /// the one that goes. A process that is short of memory only lets it wait.
    fn account(&mut self) -> Result<(), End> {
        let held = self.read.bytes.len()
            + self.write.pending_bytes()
            + self.intake.parked_bytes()
            + self.connection.unacknowledged() * EXCHANGE_BYTES;
        // In steps, so that what all share is not touched with every packet.
        self.share.set(held.next_multiple_of(ACCOUNT_BYTES));
        let budget = self.host.sessions.budget();
        self.cramped = self.share.is_charged() && budget.is_over();
        if self.cramped && budget.is_exceeded() && self.read.bytes.len() > BATCH_BYTES {
            info!(
                bytes = self.read.bytes.len(),
                "closing connection: limits.max_held_bytes exceeded"
            );
            return Err(End::told(Closed::Limit, ReasonCode::QuotaExceeded));
        }
        Ok(())
    }

    /// 5.0 has the quota and is disconnected beyond it; 3.1.1 has none, so it is not read.
    fn max_unacknowledged(&self) -> usize {
        self.host
            .config
            .options
            .mqtt
            .receive_maximum
            .get()
            .saturating_mul(16)
            .max(1024)
    }

    fn poll_output(&mut self, cx: &mut Context<'_>) -> Result<bool, End> {
        if self.deaf {
            // What the client said before it went is still heard: a DISCONNECT among it spares its will.
            self.write = WriteBuffer::default();
            let over = self.heard_out || self.is_paused();
            return if over { Err(End::LOST) } else { Ok(true) };
        }
        match self.write.poll_write(&mut self.stream, cx) {
            Poll::Ready(Ok(0)) => self.poll_flush(cx).map(|()| false),
            Poll::Ready(Ok(_)) => {
                self.stalled_since = None;
                Ok(true)
            }
            Poll::Ready(Err(_)) => {
                self.deaf = true;
                Ok(true)
            }
            Poll::Pending => {
                self.stalled_since.get_or_insert(self.now);
                Ok(false)
            }
        }
    }

    /// TLS and WebSocket hold bytes back that were written.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        use tokio::io::AsyncWrite;
        match Pin::new(&mut self.stream).poll_flush(cx) {
            Poll::Ready(Err(_)) => Err(End::LOST),
            Poll::Ready(Ok(())) => {
                self.stalled_since = None;
                Ok(())
            }
            Poll::Pending => {
                self.stalled_since.get_or_insert(self.now);
                Ok(())
            }
        }
    }

    fn check_time(&mut self) -> Result<(), End> {
        let now = self.now;
        self.check_progress()?;
        self.pace.tick(now);
        if self
            .stalled_since
            .is_some_and(|since| now >= since + self.host.config.options.mqtt.write_stall.get())
        {
            return Err(End::told(Closed::WriteStall, ReasonCode::UnspecifiedError));
        }
        if self
            .unanswered_since
            .is_some_and(|since| now >= since + UNANSWERED)
        {
            info!("closing connection so that the client resends unacknowledged messages");
            return Err(End::told(Closed::Unanswered, ReasonCode::UnspecifiedError));
        }
        // While we do not read it, a client's silence is ours: its pings may wait in the socket.
        if self.heard_out
            && let Some(violation) = self.connection.on_timeout(now.into_std())
        {
            self.host.metrics.keepalive_timeouts.add(1);
            return Err(End::violation(violation, &self.host.metrics));
        }
        Ok(())
    }

    /// Sets the timer to the next deadline. It only ever has to move earlier: a deadline that
    /// moved later is found out when the old one fires.
    fn sleep(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        let paused = self.is_paused();
        if self.undecoded && !paused {
            cx.waker().wake_by_ref();
            return Ok(());
        }
        let silence = match self.connection.next_deadline() {
            Some(at) if !paused => Some(Instant::from_std(at)),
            Some(_) => Some(self.now + Duration::from_secs(1)),
            None => None,
        };
        let stall = self
            .stalled_since
            .map(|since| since + self.host.config.options.mqtt.write_stall.get());
        let others = [
            stall,
            self.progress_deadline(),
            self.unanswered_since.map(|since| since + UNANSWERED),
            self.intake.give_up_at(),
            self.waiting.front().map(|waiting| waiting.until),
            self.pace.paused_until(),
            (self.cramped || self.starved).then(|| self.now + CRAMPED),
        ];
        let Some(next) = others.into_iter().chain([silence]).flatten().min() else {
            return Ok(());
        };
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep_until(next)));
        if timer.is_elapsed() || next < timer.deadline() {
            timer.as_mut().reset(next);
        }
        if timer.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
        Ok(())
    }
}
