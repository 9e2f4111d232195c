//! Frees the driver of a connection that only waits for its client, and builds a new one when the
//! task is woken. The driver and its buffers take more memory than the rest of a client's state.
//!
//! ```text
//!          nothing in flight, and not busy
//! Active -----------------------------------> Idle
//!        <-----------------------------------
//!                 the task is woken
//! ```
//!
//! A busy connection stays active, so the cost of a new driver never limits throughput.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

use super::super::context::ServerContext;
use super::super::login_watch::LoginWatch;
use super::super::rate::RateLimiter;
use super::super::stream::Stream;
use super::counters::LocalCounters;
use super::memory::Turns;
use super::outgoing::OutgoingMessages;
use super::pacing::Pacing;
use super::stall::SubscriberProgress;
use super::{CloseReason, ConnectionDriver, UnackedPublishes};
use crate::broker::io::{ReadBuffer, WriteBuffer};
use crate::broker::session::{
    BufferCharge, CommitWaiter, ConnectionHandle, ReceiverLimits, WakeList,
};
use crate::routes::listener::SessionIngress;
use crate::state::Connection;

/// A connection is busy after this many passes with traffic and no [`BUSY_TIMEOUT`] between them.
const BUSY_PASSES: u8 = 16;
/// The time without traffic after which a connection is no longer busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// An established connection. `None` while it is polled, and after it has ended.
pub(crate) struct ServedConnection(Option<DriverState>);

enum DriverState {
    Active(Box<ConnectionDriver>),
    Idle(Box<IdleConnection>),
}

/// The fields of a [`ConnectionDriver`] that outlast an idle period.
struct IdleConnection {
    server: Arc<ServerContext>,
    stream: Stream,
    connection: Connection,
    client_handle: Arc<ConnectionHandle>,
    login_watch: LoginWatch,
    handler: SessionIngress,
    rate_limiter: RateLimiter,
    pacing: Pacing,
    timer: Option<Pin<Box<Sleep>>>,
    recent_passes: u8,
    traffic_at: Instant,
    has_recovered: bool,
    logged_causes: u32,
    logged_filters: u8,
}

impl ServedConnection {
    pub(crate) fn new(driver: ConnectionDriver) -> Self {
        Self(Some(DriverState::Active(Box::new(driver))))
    }

    /// Serves the client. Returns the driver when the connection has ended.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<(Box<ConnectionDriver>, CloseReason)> {
        let mut driver = match self.0.take() {
            Some(DriverState::Active(driver)) => driver,
            Some(DriverState::Idle(idle)) => Box::new(idle.into_driver()),
            None => return Poll::Pending,
        };
        if let Poll::Ready(close_reason) = driver.poll(cx) {
            return Poll::Ready((driver, close_reason));
        }
        self.0 = Some(if driver.is_idle() {
            DriverState::Idle(Box::new(driver.into_idle()))
        } else {
            DriverState::Active(driver)
        });
        Poll::Pending
    }
}

impl IdleConnection {
    fn into_driver(self) -> ConnectionDriver {
        let server = self.server;
        let session = Arc::clone(self.client_handle.session());
        ConnectionDriver {
            stream: self.stream,
            connection: self.connection,
            client_handle: self.client_handle,
            login_watch: self.login_watch,
            handler: self.handler,
            rate_limiter: self.rate_limiter,
            pacing: self.pacing,
            timer: self.timer,
            recent_passes: self.recent_passes,
            traffic_at: self.traffic_at,
            // Every pass starts by reading the clock.
            now: self.traffic_at,
            progress: SubscriberProgress::new(self.has_recovered),
            logged_causes: self.logged_causes,
            logged_filters: self.logged_filters,
            outgoing: OutgoingMessages::new(&session),
            acks: UnackedPublishes::new(&session, &server.metrics),
            waiter: CommitWaiter::new(server.sessions.journal()),
            buffers: BufferCharge::new(session.budget()),
            server,
            session,
            read: ReadBuffer::new(),
            write: WriteBuffer::default(),
            pending_duplicates: Vec::new(),
            blocked_acks: VecDeque::new(),
            deferred_acks: VecDeque::new(),
            #[cfg(feature = "scram")]
            reauth: None,
            counters: LocalCounters::default(),
            wakes: WakeList::default(),
            has_buffered_input: false,
            write_failed: false,
            final_input: None,
            is_input_drained: true,
            withheld_since: None,
            stalled_since: None,
            should_yield: false,
            turns: Turns::default(),
            is_over_budget: false,
            has_backlog: false,
        }
    }
}

impl ConnectionDriver {
    pub(crate) fn new(
        server: Arc<ServerContext>,
        stream: Stream,
        read: ReadBuffer,
        connection: Connection,
        client_handle: Arc<ConnectionHandle>,
        login_watch: LoginWatch,
    ) -> Self {
        let now = Instant::now();
        let idle = IdleConnection {
            handler: server.routes.open(&client_handle),
            rate_limiter: RateLimiter::new(client_handle.access().rate(), now),
            server,
            stream,
            connection,
            client_handle,
            login_watch,
            pacing: Pacing::default(),
            timer: None,
            recent_passes: 0,
            traffic_at: now,
            has_recovered: false,
            logged_causes: 0,
            logged_filters: 0,
        };
        let mut driver = idle.into_driver();
        driver.has_buffered_input = !read.bytes.is_empty();
        driver.read = read;
        driver.outgoing.connect();
        if let Some(peer) = driver.connection.peer() {
            driver.session.outbound().set_receiver(ReceiverLimits {
                window: peer.send_window.into(),
                version: peer.version,
                max_packet_bytes: usize::try_from(peer.max_packet_bytes).unwrap_or(usize::MAX),
            });
        }
        driver
    }

    /// Counts a pass that has read or written.
    pub(super) fn record_traffic(&mut self) {
        if self.now >= self.traffic_at + BUSY_TIMEOUT {
            self.recent_passes = 0;
        }
        self.recent_passes = self.recent_passes.saturating_add(1);
        self.traffic_at = self.now;
    }

    /// Returns when a busy connection becomes idle, unless it has more traffic.
    pub(super) fn busy_until(&self) -> Option<Instant> {
        let until = self.traffic_at + BUSY_TIMEOUT;
        (self.recent_passes >= BUSY_PASSES && self.now < until).then_some(until)
    }

    /// Returns whether [`into_idle`](Self::into_idle) loses nothing and is worth its cost.
    fn is_idle(&self) -> bool {
        #[cfg(feature = "scram")]
        if self.reauth.is_some() {
            return false;
        }
        self.busy_until().is_none()
            && !self.has_deferred_work()
            && self.is_input_drained
            && self.read.bytes.is_empty()
            && self.write.pending_bytes() == 0
            && self.outgoing.is_empty()
            && self.acks.queue.len() == 0
            && self.handler.is_idle()
            && self.withheld_since.is_none()
            && self.stalled_since.is_none()
            && !(self.has_buffered_input || self.write_failed || self.is_over_budget)
    }

    /// Drops the buffers. The socket, the timer and the session keep the task's waker.
    fn into_idle(mut self) -> IdleConnection {
        self.connection.shrink_to_fit();
        self.handler.shrink();
        self.outgoing.free();
        IdleConnection {
            server: self.server,
            stream: self.stream,
            connection: self.connection,
            client_handle: self.client_handle,
            login_watch: self.login_watch,
            handler: self.handler,
            rate_limiter: self.rate_limiter,
            pacing: self.pacing,
            timer: self.timer,
            recent_passes: self.recent_passes,
            traffic_at: self.traffic_at,
            has_recovered: self.progress.has_recovered,
            logged_causes: self.logged_causes,
            logged_filters: self.logged_filters,
        }
    }
}
