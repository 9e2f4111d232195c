//! The event loop of one client connection. A single task reads, routes, settles and writes.

mod admission;
mod attaching;
mod memory;
mod unrouted;

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_engine::BoxFuture;
use weida_engine::access::account::{Charge, Claim, Priority, Turn};
use weida_engine::access::auth::{self, Identity, Permit};
use weida_engine::config::AuthMethod;
use weida_engine::metrics::RefusedCause;
use weida_net::accept::{Client, SessionPermit};
use weida_net::{DeadlineTimer, TlsClient};

use self::admission::Interrupt;
use self::memory::{OutputRoom, STEP_BYTES};
use self::unrouted::UnroutedLink;
use super::attach::LinkAccess;
use super::login::{self, FailedLogin};
use super::outgoing::OutgoingLinks;
use super::pending_attach::AttachTracker;
use super::registration::Registration;
use super::shared::ListenerShared;
use super::socket::{Socket, Stream};
use crate::amqp10::ClientIdentity;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody, SaslFrame};
use crate::amqp10::config::listener::{CREDIT_PAUSE_BYTES, MAX_BUFFERED_BYTES, MAX_OUTPUT_BYTES};
use crate::amqp10::io::{ReadBuffer, write_or_flush};
use crate::amqp10::metrics::CloseReason;
use crate::amqp10::routes::listener::{DeliveryResult, IncomingLinks};
use crate::amqp10::state::{Connection, ConnectionLimits, Event, LinkId, MAX_FRAME_BYTES};
use crate::metrics::add;

/// The size of unprocessed input at which the listener stops reading. A whole frame must fit.
const READ_AHEAD_BYTES: usize = MAX_FRAME_BYTES as usize;
/// The size of unwritten output at which a connection without permissions is no longer read.
const UNPERMITTED_OUTPUT_BYTES: usize = 16 << 10;
/// The size of incomplete messages above which a connection must keep sending them.
const UPLOAD_BYTES: usize = 64 << 10;
/// How long a closing connection waits for the client to read its output, and for routes to admit
/// its last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state and the socket of one client connection.
pub(super) struct Driver {
    shared: Arc<ListenerShared>,
    read: ReadHalf<Stream>,
    write: WriteHalf<Stream>,
    input: ReadBuffer,
    connection: Connection,
    /// The identity from the client's TLS certificate, if the listener accepts that as a login.
    tls_identity: Option<Identity>,
    identity: Option<ClientIdentity>,
    /// Whether another connection has taken over one of the links.
    was_displaced: bool,
    /// The container ID, which the client chooses.
    container_id: Option<Box<str>>,
    permit: Arc<Permit>,
    /// Set while the client has a permission.
    session: Option<SessionPermit>,
    /// The charge to the login's account, from the first permission on.
    memory: Option<Charge>,
    tls: Option<TlsClient>,
    output_room: OutputRoom,
    /// The login's turn to finish a message, and whether the connection waits for it.
    upload: Option<Turn>,
    awaits_upload: bool,
    /// The size of the incomplete messages, and since when the client has left it unchanged.
    upload_progress: (usize, Instant),
    /// Keeps the connection subject to revocation.
    registered: Option<auth::Registration>,
    /// Only the futures that were woken are polled, so these cost nothing per message.
    interrupts: FuturesUnordered<BoxFuture<'static, Interrupt>>,
    /// The permission that each attached link needs.
    links: BTreeMap<LinkId, LinkAccess>,
    login: Option<BoxFuture<'static, Result<Identity, FailedLogin>>>,
    peer_addr: SocketAddr,
    /// The deadline for the client's `open`.
    open_deadline: Option<Instant>,
    incoming: Option<IncomingLinks>,
    outgoing: OutgoingLinks,
    registration: Registration,
    attaches: AttachTracker,
    /// The incoming links that belong to no single route.
    unrouted: BTreeMap<LinkId, UnroutedLink>,
    close_reason: Option<CloseReason>,
    /// Whether the socket is being read.
    is_reading: bool,
    /// The time since which the client has read none of the pending output.
    stalled_since: Option<Instant>,
    /// The deadline for flushing the output of a closed connection.
    close_deadline: Option<Instant>,
    /// Whether the listener is shutting down. Deliveries in flight finish, and no new ones start.
    is_stopping: bool,
}

impl Driver {
    pub(super) fn new(
        shared: Arc<ListenerShared>,
        client: Client<Socket>,
        open_deadline: Instant,
    ) -> Self {
        let Client {
            address: peer_addr,
            permit,
            stream,
            tls,
        } = client;
        let config = &shared.config;
        // A client may attach a link to every address, on one session or on one session each.
        let links =
            u16::try_from(shared.incoming.len() + shared.outgoing.len()).unwrap_or(u16::MAX);
        let anonymous = config.common.auth.contains(&AuthMethod::Anonymous);
        let certificate = match &tls {
            Some(tls) if config.common.auth.contains(&AuthMethod::ClientCert) => tls.certificate(),
            _ => None,
        };
        let tls_identity = certificate.map(|certificate| certificate.identity());
        let interrupts = FuturesUnordered::new();
        interrupts.push(permit.evicted().map(|()| Interrupt::Evicted).boxed());
        if let Some(tls) = tls.clone() {
            interrupts.push(Box::pin(async move {
                Interrupt::Certificate(tls.rejected().await)
            }));
        }
        let container_id = config.options.amqp.container_id.as_deref();
        let limits = ConnectionLimits {
            container_id: container_id.unwrap_or("weida-gateway").into(),
            mechanisms: login::mechanisms(&config.common.auth, tls_identity.is_some()),
            anonymous,
            idle_timeout: config.options.amqp.idle_timeout.get(),
            channel_max: ConnectionLimits::default().channel_max.max(links),
            handle_max: ConnectionLimits::default().handle_max.max(links.into()),
            max_partial_bytes: config.max_encoded_bytes().saturating_mul(2),
            // Leave a margin for the bytes of one more read.
            window_bytes: (MAX_BUFFERED_BYTES - CREDIT_PAUSE_BYTES) / 4 * 3,
            ..ConnectionLimits::default()
        };
        let (read, write) = tokio::io::split(stream);
        Self {
            read,
            write,
            input: ReadBuffer::new(),
            connection: Connection::new(limits, Instant::now()),
            identity: None,
            was_displaced: false,
            tls_identity,
            container_id: None,
            permit: Arc::new(permit),
            session: None,
            memory: None,
            tls,
            output_room: OutputRoom::default(),
            upload: None,
            awaits_upload: false,
            upload_progress: (0, Instant::now()),
            registered: None,
            interrupts,
            links: BTreeMap::new(),
            login: None,
            peer_addr,
            open_deadline: Some(open_deadline),
            incoming: None,
            outgoing: OutgoingLinks::new(),
            registration: Registration::default(),
            attaches: AttachTracker::default(),
            unrouted: BTreeMap::new(),
            close_reason: None,
            is_reading: true,
            stalled_since: None,
            close_deadline: None,
            is_stopping: false,
            shared,
        }
    }

    /// Serves the client until it disconnects or `stop` is cancelled. After `stop`, deliveries in
    /// flight have `drain` to finish.
    pub(super) async fn run(mut self, stop: &CancellationToken, drain: Duration) -> CloseReason {
        let mut is_counted = false;
        let mut drain_deadline = None;
        // The TLS layer may buffer written bytes.
        let mut unflushed = false;
        let mut stopped = pin!(stop.cancelled());
        let mut timer = DeadlineTimer::default();
        let close_reason = loop {
            if self.open_deadline.is_none() && !std::mem::replace(&mut is_counted, true) {
                self.shared.metrics.sessions.inc();
            }
            self.receive();
            self.charge_account();
            self.connection.set_full(self.is_full());
            let pending_bytes = self.connection.output().len();
            if self.connection.is_closed() && pending_bytes == 0 && !unflushed {
                break self.close_reason.unwrap_or(CloseReason::Handshake);
            }
            if self.connection.is_closed() {
                let until = Instant::now() + CLOSE_TIMEOUT;
                self.close_deadline.get_or_insert(until);
            } else if drain_deadline.is_some() && self.is_idle() {
                self.close_forced("the gateway is shutting down", CloseReason::Shutdown);
                continue;
            }
            self.outgoing.refresh(&self.connection);
            if pending_bytes < MAX_OUTPUT_BYTES && self.outgoing.has_drain_request(&self.connection)
            {
                // Send the available messages before draining the remaining credit.
                let has_room = self.output_room.has_room();
                let next = match drain_deadline {
                    // `unconstrained` keeps tokio's cooperative budget from making a route with
                    // messages look empty.
                    None => unconstrained(poll_fn(|cx| self.outgoing.poll_next(has_room, cx)))
                        .now_or_never(),
                    Some(_) => None,
                };
                match next {
                    Some(next) => self.outgoing.send(next, &mut self.connection, &self.shared),
                    None => self.outgoing.drain(&mut self.connection),
                }
                continue;
            }
            self.stalled_since = match pending_bytes {
                0 => None,
                _ => self.stalled_since.or_else(|| Some(Instant::now())),
            };
            self.update_upload();
            let deadline = self.next_deadline(drain_deadline);
            self.is_reading = self.can_read(pending_bytes) && !self.awaits_upload;
            let may_send = pending_bytes < MAX_OUTPUT_BYTES && drain_deadline.is_none();
            let can_write = pending_bytes > 0 || unflushed;
            self.registration.set_load(self.outgoing.load());
            if let Some(addresses) = self.outgoing.changed_addresses() {
                self.registration.set_addresses(addresses);
            }
            tokio::select! {
                biased;
                () = &mut stopped, if drain_deadline.is_none() => {
                    drain_deadline = Some(Instant::now() + drain);
                    self.stop();
                }
                () = self.registration.disconnect_requested() => {
                    self.close_forced("connection closed by an administrator", CloseReason::Admin);
                }
                Some(interrupt) = self.interrupts.next() => {
                    if let Some(close_reason) = self.on_interrupt(interrupt) {
                        break close_reason;
                    }
                }
                identity = poll_login(&mut self.login), if self.login.is_some() => {
                    self.login = None;
                    self.finish_login(identity);
                }
                () = poll_incoming(&mut self.incoming) => self.settle_all(),
                written = write_or_flush(&mut self.write, self.connection.output()),
                    if can_write =>
                {
                    match written {
                        Ok(1..) => {
                            unflushed = true;
                            self.stalled_since = None;
                            self.connection.wrote(Instant::now());
                        }
                        Ok(0) if pending_bytes == 0 => unflushed = false,
                        Ok(0) | Err(_) => break self.close_reason.unwrap_or(CloseReason::Lost),
                    }
                }
                completed = self.attaches.next() => match completed {
                    Some(completed) => self.finish_attach(completed),
                    None => self.detach_stolen_links(),
                },
                next = poll_fn(|cx| {
                    // Checked at each poll, because one message wakes all its subscribers.
                    let may_send = may_send && self.output_room.poll_room(cx);
                    self.outgoing.poll_next(may_send, cx)
                }) => {
                    self.outgoing.send(next, &mut self.connection, &self.shared);
                    while self.connection.output().len() < MAX_OUTPUT_BYTES
                        && let Some(next) =
                            poll_fn(|cx| self.outgoing.poll_next(may_send, cx)).now_or_never()
                    {
                        self.outgoing.send(next, &mut self.connection, &self.shared);
                    }
                }
                read = self.input.fill(&mut self.read), if self.is_reading => {
                    match read {
                        Ok(1..) => self.registration.record_activity(),
                        Ok(0) | Err(_) => break self.close_reason.unwrap_or(CloseReason::Lost),
                    }
                }
                () = timer.sleep_until(deadline) => {
                    if let Some(close_reason) = self.check_time(drain_deadline) {
                        break close_reason;
                    }
                }
            }
        };
        // An unfinished login must not keep its turn while the connection closes.
        self.login = None;
        if is_counted {
            self.shared.metrics.sessions.dec();
        }
        // Only a connection that failed suggests that one of its unsettled messages is a poison
        // message.
        let result = match close_reason {
            CloseReason::Client | CloseReason::Shutdown | CloseReason::Admin => {
                DeliveryResult::Detached
            }
            CloseReason::Lost | CloseReason::Violation | CloseReason::Handshake => {
                DeliveryResult::Lost
            }
        };
        self.outgoing.detach_all(&result);
        // Other connections may now take over this one's links, once their pending store writes
        // complete.
        self.attaches.release_all();

        // Bounded, so that a client that does not read cannot delay the task.
        let shutdown = timeout(CLOSE_TIMEOUT, self.write.shutdown());
        let admitted = async {
            if let Some(incoming) = &mut self.incoming {
                incoming.finish(CLOSE_TIMEOUT).await;
            }
        };
        let stored = self.outgoing.finish(CLOSE_TIMEOUT);
        let _: (Result<std::io::Result<()>, _>, (), ()) = tokio::join!(shutdown, admitted, stored);
        debug!(closed = close_reason.as_str(), "connection closed");
        close_reason
    }

    /// Returns whether the buffers have room. A client without permissions gets small ones.
    fn can_read(&self, pending_bytes: usize) -> bool {
        let (max_input, max_output) = match (&self.session, self.open_deadline) {
            (Some(_), _) => (READ_AHEAD_BYTES, MAX_OUTPUT_BYTES),
            (None, None) => (READ_AHEAD_BYTES, UNPERMITTED_OUTPUT_BYTES),
            (None, Some(_)) => (SaslFrame::MAX_BYTES, UNPERMITTED_OUTPUT_BYTES),
        };
        let buffered = self.buffered_bytes();
        pending_bytes < max_output
            && self.input.bytes.len() < max_input
            && buffered < MAX_BUFFERED_BYTES
            && (buffered + pending_bytes < STEP_BYTES
                || !self.is_account_full(Claim::Upload, Priority::Essential))
            && !self.connection.is_closed()
    }

    fn buffered_bytes(&self) -> usize {
        self.incoming
            .as_ref()
            .map_or(0, IncomingLinks::buffered_bytes)
    }

    /// Returns whether the session windows must stay closed. The bytes that the open windows of all
    /// sessions still allow count toward the limit.
    fn is_full(&self) -> bool {
        let buffered = self.buffered_bytes();
        let granted = self.connection.window_bytes(None);
        buffered >= CREDIT_PAUSE_BYTES
            || (buffered > 0 && buffered.saturating_add(granted) >= MAX_BUFFERED_BYTES)
            || (buffered > 0 && self.is_account_full(Claim::Upload, Priority::Normal))
    }

    /// Returns the deadline for a client that sends nothing more of an incomplete message.
    fn upload_deadline(&self) -> Option<Instant> {
        let idle = self.shared.config.options.amqp.idle_timeout.get();
        let (bytes, since) = self.upload_progress;
        let is_large = bytes > UPLOAD_BYTES || (bytes > 0 && self.upload.is_some());
        let is_due = is_large && self.is_reading && !self.is_full();
        is_due.then(|| since + idle)
    }

    /// Returns the deadline for a client that reads none of its pending output.
    fn stall_deadline(&self) -> Option<Instant> {
        let idle = self.shared.config.options.amqp.idle_timeout.get();
        self.stalled_since.map(|since| since + idle)
    }

    /// Returns whether no delivery is in flight in either direction.
    fn is_idle(&self) -> bool {
        self.incoming.as_ref().is_none_or(IncomingLinks::is_idle) && self.outgoing.unsettled() == 0
    }

    /// Starts the shutdown: withdraws credit, and releases the messages that no sink has received.
    fn stop(&mut self) {
        self.is_stopping = true;
        self.connection.stop_receiving();
        if let Some(incoming) = &mut self.incoming {
            incoming.recall();
        }
    }

    fn close_forced(&mut self, description: &str, close_reason: CloseReason) {
        let error = ErrorBody::new(Condition::ConnectionForced, description);
        self.connection.close(Some(error));
        self.close_reason.get_or_insert(close_reason);
    }

    fn next_deadline(&self, mut drain_deadline: Option<Instant>) -> Instant {
        if self.connection.is_closed() {
            drain_deadline = None;
        }
        let connection = self.connection.next_deadline();
        [
            self.open_deadline,
            drain_deadline,
            connection,
            self.stall_deadline(),
            self.upload_deadline(),
            self.close_deadline,
        ]
        .into_iter()
        .flatten()
        .min()
        .unwrap_or_else(|| Instant::now() + CLOSE_TIMEOUT)
    }

    /// Handles expired deadlines. Returns the reason if the connection must end.
    fn check_time(&mut self, drain_deadline: Option<Instant>) -> Option<CloseReason> {
        let now = Instant::now();
        if self.open_deadline.is_some_and(|until| until <= now) {
            self.record_rejection(RefusedCause::NotAuthenticated);
            return Some(CloseReason::Handshake);
        }
        if self.close_deadline.is_some_and(|until| until <= now) {
            return Some(self.close_reason.unwrap_or(CloseReason::Lost));
        }
        if self.stall_deadline().is_some_and(|until| until <= now) {
            debug!("closing connection: client stopped reading");
            return Some(self.close_reason.unwrap_or(CloseReason::Lost));
        }
        if self.upload_deadline().is_some_and(|until| until <= now) {
            debug!("closing connection: client stopped inside a message");
            return Some(self.close_reason.unwrap_or(CloseReason::Lost));
        }
        if drain_deadline.is_some_and(|until| until <= now) {
            self.close_forced("the gateway is shutting down", CloseReason::Shutdown);
        }
        if !self.is_reading {
            self.connection.reset_idle_timer(now);
        }
        if let Err(violation) = self.connection.check_time(now) {
            debug!(%violation, "client timed out");
            self.close_reason.get_or_insert(CloseReason::Violation);
        }
        None
    }

    /// Feeds the received bytes to the state machine, and handles its events.
    fn receive(&mut self) {
        let now = Instant::now();
        loop {
            match self.connection.receive(&mut self.input.bytes, now) {
                Ok(Some(event)) => self.on_event(event, now),
                Ok(None) => {
                    if let Some(cause) = self.connection.take_failed_handshake() {
                        self.record_rejection(cause);
                    }
                    return;
                }
                Err(violation) => {
                    info!(%violation, from = %self.peer_addr, "client violated the AMQP protocol");
                    self.record_rejection(RefusedCause::Malformed);
                    self.close_reason.get_or_insert(CloseReason::Violation);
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
            } => self.on_login(mechanism, response),
            Event::Opened(open) => self.on_open(&open),
            Event::Attached(link, attach) => self.on_attach(link, attach),
            Event::Delivered(link, delivery) => {
                self.shared.metrics.received.inc();
                let bytes = delivery.discarded_bytes.unwrap_or(delivery.message.len());
                self.registration.record_message(bytes);
                if self.is_stopping && !delivery.settled {
                    self.shared.metrics.released.inc();
                    let state = DeliveryState::Released;
                    self.connection.settle(link, &delivery, state);
                } else if let Some(kind) = self.unrouted.get(&link).cloned() {
                    self.dispatch_unrouted(link, &kind, delivery);
                } else if let Some(incoming) = &mut self.incoming {
                    incoming.offer(link, delivery, now);
                }
            }
            // The loop checks credit before every wait, and `SessionEnded` occurs only on dialed
            // connections.
            Event::Credit(_) | Event::SessionEnded => {}
            Event::Settled(link, id, state) => {
                self.outgoing
                    .on_settled(link, id, &DeliveryResult::Settled(state));
            }
            Event::Detached(link) => {
                let is_closed = self.connection.is_link_closed(link);
                self.attaches.release(link, is_closed);
                self.unrouted.remove(&link);
                self.links.remove(&link);
                if self.outgoing.contains(link) {
                    self.outgoing
                        .detach(link, is_closed, &DeliveryResult::Detached);
                } else if let Some(incoming) = &mut self.incoming {
                    incoming.detach(link);
                }
                for receiver in self.outgoing.delete_temporary(link) {
                    let description = "the temporary queue was deleted";
                    let error = ErrorBody::new(Condition::ResourceDeleted, description);
                    self.connection.detach(receiver, Some(error));
                }
            }
            Event::Closed(error) => {
                debug!(?error, "client closed the connection");
                self.close_reason.get_or_insert(CloseReason::Client);
            }
        }
    }

    fn settle_all(&mut self) {
        let Some(incoming) = &mut self.incoming else {
            return;
        };
        let metrics = &self.shared.metrics;
        while let Some(settled) = incoming.next_settled() {
            if let Some((address, message)) = settled.reply
                && !(self.shared.temporary.find(&address)).is_some_and(|queue| queue.push(message))
            {
                metrics.reply_undeliverable.inc();
            }
            add(&metrics.released, settled.state == DeliveryState::Released);
            self.connection
                .settle(settled.link, &settled.delivery, settled.state);
        }
        incoming.update_credit(&mut self.connection);
    }
}

async fn poll_login<T>(login: &mut Option<BoxFuture<'static, T>>) -> T {
    match login {
        Some(login) => login.await,
        None => pending().await,
    }
}

async fn poll_incoming(incoming: &mut Option<IncomingLinks>) {
    match incoming {
        Some(incoming) => poll_fn(|cx| incoming.poll(cx)).await,
        None => pending().await,
    }
}
