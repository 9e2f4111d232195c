//! The loop of one connection: reads, routes, settles and writes in one place.

mod admission;
mod attaching;
mod others;

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_bridge::config::AuthMethod;
use weida_bridge::newcomers::Newcomer;
use weida_bridge::{BoxFuture, Principal};

use self::others::Brings;
use super::gate::Place;
use super::host::Host;
use super::input::Input;
use super::login;
use super::opening::Openings;
use super::outs::{Outs, Sends};
use super::seen::Seen;
use crate::amqp10::Caller;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody};
use crate::amqp10::config::{FULL_BYTES, HELD_BYTES, OUT_BYTES};
use crate::amqp10::metrics::{Closed, Refusal};
use crate::amqp10::state::{Connection, Event, LinkId, Terms};
use crate::bridge::{Inlets, Said, Settled};
use crate::metrics::add;

/// Bytes read ahead of the machine.
const CHUNK: usize = 64 << 10;
/// Longest wait for a client that does not read our last words, and for routes that take its last ones.
const FAREWELL: Duration = Duration::from_secs(2);

/// One connection with everything that belongs to it.
pub(super) struct Driver<S> {
    host: Arc<Host>,
    read: ReadHalf<S>,
    write: WriteHalf<S>,
    input: Input,
    connection: Connection,
    /// Who TLS says that it is.
    certified: Option<Caller>,
    caller: Option<Caller>,
    /// What it calls itself.
    container_id: Option<Box<str>>,
    /// Its place among the connections of the same client.
    place: Option<Place<Principal>>,
    login: Option<BoxFuture<'static, Option<Caller>>>,
    from: SocketAddr,
    /// It has to be open by then.
    open_until: Option<Instant>,
    inlets: Option<Inlets>,
    outs: Outs,
    seen: Seen,
    openings: Openings,
    /// Links that bring messages and belong to no route.
    others: BTreeMap<LinkId, Brings>,
    closed: Option<Closed>,
    /// Whether we read what the client says.
    reads: bool,
    /// Since when it has taken nothing of what waits for it.
    stalled_from: Option<Instant>,
    /// Our last words have to be read by then.
    farewell_until: Option<Instant>,
    /// What is on its way is finished, and nothing is begun.
    stops: bool,
}

impl<S: AsyncRead + AsyncWrite + Send + 'static> Driver<S> {
    pub(super) fn new(
        host: Arc<Host>,
        stream: S,
        certified: Option<Caller>,
        from: SocketAddr,
        open_until: Instant,
    ) -> Self {
        let config = &host.config;
        // A client may want a link to every address, on one session or on one session each.
        let links = u16::try_from(host.inlets.len() + host.outlets.len()).unwrap_or(u16::MAX);
        let anonymous = config.common.auth.contains(&AuthMethod::Anonymous);
        let terms = Terms {
            container_id: config
                .options
                .amqp
                .container_id
                .as_deref()
                .unwrap_or("weida-gateway")
                .into(),
            mechanisms: login::mechanisms(&config.common.auth, certified.is_some()),
            anonymous,
            max_frame_bytes: config.options.amqp.max_frame_size.as_u32(),
            idle_timeout: config.options.amqp.idle_timeout.get(),
            channel_max: Terms::default().channel_max.max(links),
            handle_max: Terms::default().handle_max.max(links.into()),
            max_partial_bytes: config.max_encoded_bytes().saturating_mul(2),
            // What is read at once may come on top.
            ahead_bytes: (HELD_BYTES - FULL_BYTES) / 4 * 3,
            ..Terms::default()
        };
        let (read, write) = tokio::io::split(stream);
        Self {
            read,
            write,
            input: Input::new(),
            connection: Connection::new(terms, Instant::now()),
            // Without a login nobody is anybody.
            caller: anonymous.then(Caller::anonymous),
            certified,
            container_id: None,
            place: None,
            login: None,
            from,
            open_until: Some(open_until),
            inlets: None,
            outs: Outs::new(),
            seen: Seen::default(),
            openings: Openings::new(),
            others: BTreeMap::new(),
            closed: None,
            reads: true,
            stalled_from: None,
            farewell_until: None,
            stops: false,
            host,
        }
    }

    /// Serves the client until it goes, or until `stop`; then what is on its way has the drain to finish.
    pub(super) async fn run(
        mut self,
        newcomer: Newcomer,
        (stop, drain): (CancellationToken, Duration),
    ) -> Closed {
        let mut newcomer = Some(newcomer);
        let mut stopping = None;
        // TLS may hold back the end of what was written.
        let mut unflushed = false;
        let closed = loop {
            if self.open_until.is_none() && newcomer.take().is_some() {
                self.host.metrics.sessions.inc();
            }
            self.receive();
            self.connection.set_full(self.is_full());
            let waits = self.connection.output().len();
            if self.connection.is_over() && waits == 0 && !unflushed {
                break self.closed.unwrap_or(Closed::Handshake);
            }
            if self.connection.is_over() {
                let until = Instant::now() + FAREWELL;
                self.farewell_until.get_or_insert(until);
            } else if stopping.is_some() && self.is_done() {
                self.goodbye("the gateway is shutting down", Closed::Shutdown);
                continue;
            }
            self.outs.refresh(&self.connection);
            if waits < OUT_BYTES && self.outs.is_drained(&self.connection) {
                // What is there now goes first; only then is the rest of the credit given up.
                let next = match stopping {
                    // Not told "later" because of what this task did before.
                    None => unconstrained(poll_fn(|cx| self.outs.poll_next(Sends::Anything, cx)))
                        .now_or_never(),
                    Some(_) => None,
                };
                match next {
                    Some(next) => self.outs.send(next, &mut self.connection, &self.host),
                    None => self.outs.drain(&mut self.connection),
                }
                continue;
            }
            self.stalled_from = match waits {
                0 => None,
                _ => self.stalled_from.or_else(|| Some(Instant::now())),
            };
            let due = self.next_deadline(stopping);
            self.reads = waits < OUT_BYTES
                && self.input.bytes.len()
                    < CHUNK.max(self.host.config.options.amqp.max_frame_size.get())
                && self.held_bytes() < HELD_BYTES
                && !self.connection.is_over();
            let sends = match stopping {
                _ if waits >= OUT_BYTES => Sends::Nothing,
                Some(_) => Sends::Begun,
                None => Sends::Anything,
            };
            self.input.make_room();
            self.seen.holds(self.outs.load());
            tokio::select! {
                biased;
                () = stop.cancelled(), if stopping.is_none() => {
                    stopping = Some(Instant::now() + drain);
                    self.stop();
                }
                () = self.seen.ended() => self.goodbye("connection closed by an administrator", Closed::Admin),
                () = displaced(&mut newcomer), if newcomer.is_some() => {
                    self.refused(Refusal::Limit);
                    break Closed::Handshake;
                }
                caller = poll_login(&mut self.login), if self.login.is_some() => {
                    self.login = None;
                    self.logged_in(caller);
                }
                () = poll_inlets(&mut self.inlets) => self.settle_all(),
                written = put(&mut self.write, self.connection.output()), if waits > 0 || unflushed => {
                    match written {
                        Ok(1..) => {
                            (unflushed, self.stalled_from) = (true, None);
                            self.connection.wrote(Instant::now());
                        }
                        Ok(0) if waits == 0 => unflushed = false,
                        Ok(0) | Err(_) => break self.closed.unwrap_or(Closed::Lost),
                    }
                }
                answer = self.openings.next() => match answer {
                    Some(answer) => self.attached(answer),
                    None => self.give_over(),
                },
                next = poll_fn(|cx| self.outs.poll_next(sends, cx)) => {
                    self.outs.send(next, &mut self.connection, &self.host);
                    while self.connection.output().len() < OUT_BYTES
                        && let Some(next) = poll_fn(|cx| self.outs.poll_next(sends, cx)).now_or_never()
                    {
                        self.outs.send(next, &mut self.connection, &self.host);
                    }
                }
                read = self.read.read_buf(&mut self.input.bytes), if self.reads => {
                    match read {
                        Ok(count @ 1..) => {
                            self.input.came(count);
                            self.seen.heard();
                        }
                        Ok(0) | Err(_) => break self.closed.unwrap_or(Closed::Lost),
                    }
                }
                () = sleep_until(due) => {
                    if let Some(closed) = self.check_time(stopping) {
                        break closed;
                    }
                }
            }
        };
        if newcomer.is_none() {
            self.host.metrics.sessions.dec();
        }
        // Only a connection that failed can point to a poison message.
        self.outs.end(
            match closed {
                Closed::Client | Closed::Shutdown | Closed::Admin => &Said::Detached,
                Closed::Lost | Closed::Violation | Closed::Handshake => &Said::Lost,
            },
            &self.host,
        );
        // From here on others may have its links, as far as nothing of them is being written.
        self.openings.end();
        let Self {
            write,
            inlets,
            outs,
            host,
            ..
        } = &mut self;
        // A client that does not read keeps nobody waiting.
        let last = timeout(FAREWELL, write.shutdown());
        let rest = async {
            if let Some(inlets) = inlets {
                inlets.finish(FAREWELL).await;
            }
        };
        let kept = outs.finish(FAREWELL, host);
        let _: (Result<std::io::Result<()>, _>, (), ()) = tokio::join!(last, rest, kept);
        debug!(closed = closed.as_str(), "connection closed");
        closed
    }

    fn held_bytes(&self) -> usize {
        self.inlets.as_ref().map_or(0, Inlets::held_bytes)
    }

    /// Whether the client may only use up its windows. What it may still send has to fit as well, however many sessions it has.
    fn is_full(&self) -> bool {
        let held = self.held_bytes();
        let coming = self.connection.ahead_bytes(None);
        held >= FULL_BYTES || (held > 0 && held.saturating_add(coming) >= HELD_BYTES)
    }

    /// When a client that takes nothing of what waits for it is given up.
    fn stalled_until(&self) -> Option<Instant> {
        let idle = self.host.config.options.amqp.idle_timeout.get();
        self.stalled_from.map(|from| from + idle)
    }

    /// Whether everything that was begun is finished.
    fn is_done(&self) -> bool {
        self.inlets.as_ref().is_none_or(Inlets::is_idle) && self.outs.unsettled() == 0
    }

    /// Begins nothing any more: what no route has taken is its sender's again.
    fn stop(&mut self) {
        self.stops = true;
        self.connection.stop();
        if let Some(inlets) = &mut self.inlets {
            inlets.recall();
        }
    }

    fn goodbye(&mut self, why: &str, closed: Closed) {
        let error = ErrorBody::new(Condition::ConnectionForced, why);
        self.connection.close(Some(error));
        self.closed.get_or_insert(closed);
    }

    fn next_deadline(&self, stopping: Option<Instant>) -> Instant {
        let stopping = stopping.filter(|_| !self.connection.is_over());
        let connection = self.connection.next_deadline();
        [
            self.open_until,
            stopping,
            connection,
            self.stalled_until(),
            self.farewell_until,
        ]
        .into_iter()
        .flatten()
        .min()
        .unwrap_or_else(|| Instant::now() + FAREWELL)
    }

    /// Does what is due; the reason when the connection ends over it.
    fn check_time(&mut self, stopping: Option<Instant>) -> Option<Closed> {
        let now = Instant::now();
        if self.open_until.is_some_and(|until| until <= now) {
            self.refused(Refusal::NotAuthenticated);
            return Some(Closed::Handshake);
        }
        if self.farewell_until.is_some_and(|until| until <= now) {
            return Some(self.closed.unwrap_or(Closed::Lost));
        }
        if self.stalled_until().is_some_and(|until| until <= now) {
            debug!("closing connection: client stopped reading");
            return Some(self.closed.unwrap_or(Closed::Lost));
        }
        if stopping.is_some_and(|until| until <= now) {
            self.goodbye("the gateway is shutting down", Closed::Shutdown);
        }
        if !self.reads {
            self.connection.excuse(now);
        }
        if let Err(violation) = self.connection.check_time(now) {
            debug!(%violation, "client timed out");
            self.closed.get_or_insert(Closed::Violation);
        }
        None
    }

    /// Hands what came to the machine, and does what it says.
    fn receive(&mut self) {
        let now = Instant::now();
        loop {
            match self.connection.receive(&mut self.input.bytes, now) {
                Ok(Some(event)) => self.on_event(event, now),
                Ok(None) => return,
                Err(violation) => {
                    info!(%violation, from = %self.from, "client violated the AMQP protocol");
                    self.host.gate.violated(self.from.ip(), now);
                    self.refused(Refusal::Malformed);
                    self.closed.get_or_insert(Closed::Violation);
                    return;
                }
            }
        }
    }

    fn on_event(&mut self, event: Event, now: Instant) {
        match event {
            Event::Login {
                mechanism,
                response,
            } => self.on_login(mechanism, response, now),
            Event::Opened(open) => self.on_open(&open),
            Event::Attached(link, attach) => self.on_attach(link, attach),
            Event::Delivered(link, delivery) => {
                self.host.metrics.received.inc();
                if self.stops && !delivery.settled {
                    self.host.metrics.released.inc();
                    let state = DeliveryState::Released;
                    self.connection.settle(link, &delivery, state);
                } else if let Some(brings) = self.others.get(&link).copied() {
                    self.sort(link, brings, delivery);
                } else if let Some(inlets) = &mut self.inlets {
                    inlets.offer(link, delivery, now);
                }
            }
            Event::Grown(link) => {
                if let Some(inlets) = self.inlets.as_mut().filter(|_| !self.stops) {
                    inlets.grown(link, &mut self.connection, now);
                }
            }
            Event::Part(link, part) => {
                if let Some(inlets) = &mut self.inlets {
                    inlets.part(link, part);
                }
            }
            // Looked at before every wait. And sessions are the clients' own here.
            Event::Credit(_) | Event::Left => {}
            Event::Settled(link, id, state) => {
                self.outs
                    .settled(link, id, &Said::Settled(state), &self.host);
            }
            Event::Detached(link) => {
                let ended = self.connection.is_ended(link);
                self.openings.close(link, ended);
                self.others.remove(&link);
                if self.outs.has(link) {
                    self.outs.detach(link, ended, &Said::Detached, &self.host);
                } else if let Some(inlets) = &mut self.inlets {
                    inlets.detach(link);
                }
            }
            Event::Closed(error) => {
                debug!(?error, "client closed the connection");
                self.closed.get_or_insert(Closed::Client);
            }
        }
    }

    fn settle_all(&mut self) {
        while let Some(settled) = self.inlets.as_mut().and_then(Inlets::next_settled) {
            self.settle(settled);
        }
        if let Some(inlets) = &mut self.inlets {
            inlets.update_credit(&mut self.connection);
        }
    }

    fn settle(&mut self, settled: Settled) {
        let Settled {
            link,
            delivery,
            state,
            reply,
        } = settled;
        let metrics = &self.host.metrics;
        if let Some((address, message)) = reply
            && !self.outs.reply(&address, message)
        {
            metrics.reply_undeliverable.inc();
        }
        add(&metrics.released, state == DeliveryState::Released);
        self.connection.settle(link, &delivery, state);
    }
}

/// Waits until somebody else needs the place.
///
/// # Cancel safety
/// Safe.
async fn displaced(newcomer: &mut Option<Newcomer>) {
    match newcomer {
        Some(newcomer) => newcomer.displaced().await,
        None => pending().await,
    }
}

/// Writes some of it; flushes when there is nothing.
///
/// # Cancel safety
/// Safe.
async fn put<W: AsyncWrite + Unpin>(write: &mut W, out: &mut BytesMut) -> std::io::Result<usize> {
    match out.is_empty() {
        true => write.flush().await.map(|()| 0),
        false => write.write_buf(out).await,
    }
}

async fn poll_login(login: &mut Option<BoxFuture<'static, Option<Caller>>>) -> Option<Caller> {
    match login {
        Some(login) => login.await,
        None => pending().await,
    }
}

async fn poll_inlets(inlets: &mut Option<Inlets>) {
    match inlets {
        Some(inlets) => poll_fn(|cx| inlets.poll(cx)).await,
        None => pending().await,
    }
}
