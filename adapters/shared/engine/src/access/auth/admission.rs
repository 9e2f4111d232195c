//! Decides which connections a listener keeps, so that strangers cannot crowd out its clients.
//!
//! At most `max_handshakes` connections are between their first byte and their login. Further ones
//! wait unread, which costs no processor time, whereas a refused client would soon be back. A
//! handshake loses its place to one of them only if its address has the most, and either has more
//! than its share or keeps the gateway waiting.
//!
//! Silent, waiting and unpermitted connections have budgets too. When one is full, the address with
//! the most such connections loses its oldest, so a flood evicts only its own connections.
//!
//! The handshakes of all listeners also share a budget of [memory].
//!
//! An address can be a router with a whole fleet behind it. By default it may therefore use most of
//! the listener, as long as its connections become permitted.

mod budget;
mod memory;
mod rate;
mod state;

use std::cmp::Reverse;
use std::convert::Infallible;
use std::future::pending;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use self::memory::{FREE_INPUT_BYTES, HandshakeMemory};
use self::rate::Address;
use self::state::{INITIAL_PROTECTION, MAX_UNPERMITTED, MIN_WAITING, State};
use super::limit::LimitReached;
use super::login::{LoginError, address_group};
use super::pacer::Pacer;
use crate::access::sockets::{SocketLimits, SocketMemory};
use crate::config::Limits;

/// The time without a first byte after which a connection counts as silent.
const SILENT_AFTER: Duration = Duration::from_secs(5);

/// How long a handshake keeps its place after a key exchange or a successful check. A
/// microcontroller can need many seconds for its part of TLS.
const WORK_PROTECTION: Duration = Duration::from_secs(10);

/// How long a handshake keeps its place during the check of its login, which ends sooner.
const CHECK_PROTECTION: Duration = Duration::from_mins(2);

/// How often waiting handshakes and checks look for a turn that has become due.
const QUEUE_INTERVAL: Duration = Duration::from_millis(50);

/// The number of unanswered logins, and the wait, from which the end of a client's input means that
/// it has left. A script may close its half of the connection and still read the answer.
const BUSY_CHECKS: usize = 16;
const BUSY_AFTER: Duration = Duration::from_millis(100);

/// How long a limit counts as reached after it has refused a client.
const REACHED_FOR: Duration = Duration::from_mins(1);

/// The connection limits of one listener.
#[derive(Debug)]
pub struct Admission {
    state: Mutex<State>,
    /// Held by the one queued connection that runs the queue's timer.
    timer: tokio::sync::Mutex<()>,
    key_exchanges: Pacer,
}

/// What the listeners of a process share.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// The number of connections, which share the open files of the process.
    connections: AtomicUsize,
    handshakes: HandshakeMemory,
    pub(super) sockets: Arc<SocketMemory>,
}

/// The reason for rejecting a new connection. Loopback addresses are never rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AdmitError {
    /// The address has `max_connections_per_ip` connections, and all hold a permission.
    #[error("too many connections from this address")]
    TooMany,
    /// The address exceeds `new_connections_per_second_per_ip`.
    #[error("too many new connections from this address")]
    TooFast,
}

/// A guard that counts a connection against the limits of its listener.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    number: u64,
    evicted: CancellationToken,
}

/// Charges what a connection receives before its login to the memory for handshakes.
#[derive(Debug)]
pub struct InputMeter {
    admission: Arc<Admission>,
    number: u64,
    bytes: usize,
}

impl InputMeter {
    /// Records that `bytes` were read, which can evict this connection or others. Returns `false` if
    /// the handshake has ended, and the meter is no longer needed.
    pub fn record(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        self.bytes <= FREE_INPUT_BYTES
            || self
                .admission
                .state
                .lock()
                .charge_input(self.number, self.bytes)
    }
}

impl Admission {
    /// Creates limits that raise no alarm. Listeners use
    /// [`Security::admission`](super::Security::admission).
    #[must_use]
    pub fn new(limits: &Limits, max_sessions: usize) -> Arc<Self> {
        Self::in_process(limits, max_sessions, Arc::default())
    }

    /// Creates the limits of a listener that is one of several.
    pub(super) fn in_process(
        limits: &Limits,
        max_sessions: usize,
        shared: Arc<Shared>,
    ) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State {
                limits: limits.clone(),
                max_sessions,
                shared,
                ..State::default()
            }),
            timer: tokio::sync::Mutex::default(),
            key_exchanges: Pacer::default(),
        })
    }

    /// Replaces the limits for future connections.
    pub fn set_limits(&self, limits: &Limits, max_sessions: usize) {
        let mut state = self.state.lock();
        state.limits.clone_from(limits);
        state.max_sessions = max_sessions;
    }

    /// Returns the most sessions that one principal may have at the listener.
    pub fn max_per_principal(&self) -> usize {
        let state = self.state.lock();
        state.share(state.limits.max_sessions_per_principal)
    }

    /// Returns the limits for the kernel's buffers of a new socket.
    pub fn socket_limits(&self) -> SocketLimits {
        let state = self.state.lock();
        state
            .shared
            .sockets
            .limits(state.limits.session_memory, state.max_sessions)
    }

    /// Records that the listener has refused a client at a limit that it checks itself.
    pub fn record_refusal(&self, limit: LimitReached) {
        self.state.lock().record_refusal(limit);
    }

    /// Returns the limits that have refused a client in the last minute.
    pub(super) fn reached_limits(&self) -> Vec<LimitReached> {
        let mut state = self.state.lock();
        state.reached.retain(|_, at| at.elapsed() < REACHED_FOR);
        state.reached.keys().copied().collect()
    }

    /// Counts a new connection, and evicts another one if that exceeds a budget.
    /// `address` is `None` on a Unix socket.
    ///
    /// # Errors
    /// Fails if the address exceeds one of its own limits.
    pub fn admit(self: &Arc<Self>, address: Option<IpAddr>) -> Result<Permit, AdmitError> {
        let evicted = CancellationToken::new();
        let mut state = self.state.lock();
        let number = state.next;
        state.next += 1;
        state.insert(number, address_group(address), evicted.clone())?;
        Ok(Permit {
            admission: Arc::clone(self),
            number,
            evicted,
        })
    }

    /// Evicts a connection that has logged in but holds no permission, to free its session.
    /// Returns whether there was one.
    pub fn evict_one(&self) -> bool {
        let mut state = self.state.lock();
        let victim = state.unpermitted.victim();
        victim
            .inspect(|(_, Reverse(victim))| state.evict(*victim))
            .is_some()
    }

    /// Returns the most connections that can be open beyond the listener's sessions.
    pub fn max_evictable(&self) -> usize {
        self.state.lock().limits.max_handshakes.get() + MIN_WAITING + MAX_UNPERMITTED
    }

    /// Returns how long the listener should leave new connections in the kernel's backlog, because
    /// of `new_connections_per_second`.
    ///
    /// Only connections that got a permission count, so a flood does not delay other clients.
    pub fn accept_delay(&self) -> Option<Duration> {
        self.state.lock().rate_delay()
    }

    /// Grants the turns that become due as time passes.
    async fn run_timer(&self) -> Infallible {
        let _timer = self.timer.lock().await;
        loop {
            self.state.lock().grant_turns();
            sleep(QUEUE_INTERVAL).await;
        }
    }
}

impl Permit {
    /// Waits for `first_bytes`, and then until the handshake may start. Returns false if the
    /// connection is evicted, or if `closed` completes while it is queued. The caller bounds the
    /// time.
    ///
    /// # Cancel safety
    /// After cancelling this method, the caller must close the connection.
    pub async fn wait_for_turn(&self, first_bytes: impl Future, closed: impl Future) -> bool {
        let state = &self.admission.state;
        let mut first_bytes = pin!(self.evicted.run_until_cancelled(first_bytes));
        if timeout(SILENT_AFTER, &mut first_bytes).await.is_err() {
            state.lock().mark_silent(self.number);
            first_bytes.await;
        }
        let Some(turn) = state.lock().request_turn(self.number) else {
            return !self.is_evicted();
        };
        tokio::select! {
            biased;
            turn = turn => turn.is_ok(),
            _ = closed => false,
            never = self.admission.run_timer() => match never {},
        }
    }

    /// Runs the part of a handshake that needs public-key operations, without delaying connected
    /// clients. Addresses take turns. Call this once the client's complete hello has arrived.
    ///
    /// # Cancel safety
    /// This method is as cancel safe as `exchange`.
    pub async fn exchange_keys<T>(&self, exchange: impl Future<Output = T>) -> T {
        let address = {
            let mut state = self.admission.state.lock();
            state.protect(self.number, WORK_PROTECTION);
            state.address_of(self.number)
        };
        // An evicted connection has no address. It must not use the turns of any client.
        let address = address.unwrap_or_else(|| Ipv4Addr::UNSPECIFIED.into());
        self.admission
            .key_exchanges
            .run_for(address, exchange)
            .await
    }

    /// Keeps the handshake's place while `login` checks the client's credentials.
    ///
    /// The check waits while its address has started too many that have not succeeded. Counting
    /// refusals is not enough: an attacker can take the lack of a quick answer for one, and leave.
    ///
    /// # Errors
    /// Fails like `login`, or if `closed` completes while many logins are waiting.
    ///
    /// # Cancel safety
    /// After cancelling this method, the caller must close the connection.
    pub async fn check<T>(
        &self,
        login: impl Future<Output = Result<T, LoginError>>,
        closed: impl Future,
    ) -> Result<T, LoginError> {
        let state = &self.admission.state;
        let login = pin!(login);
        let login = async {
            while !self.try_start_check() {
                // Boxed, because few logins wait here.
                Box::pin(sleep(QUEUE_INTERVAL)).await;
            }
            login.await
        };
        let mut has_waited = false;
        let abandoned = async {
            has_waited = true;
            state.lock().unanswered.insert(self.number);
            state.lock().protect(self.number, CHECK_PROTECTION);
            sleep(BUSY_AFTER).await;
            closed.await;
            if state.lock().unanswered.len() < BUSY_CHECKS {
                pending::<()>().await;
            }
        };
        let result = tokio::select! {
            biased;
            result = login => result,
            () = abandoned => Err(LoginError::Unavailable("the client left while its login waited")),
        };
        if result.is_ok() {
            self.refund_check();
        }
        if has_waited {
            let mut state = state.lock();
            if !matches!(result, Err(LoginError::Unavailable(_))) {
                state.unanswered.remove(&self.number);
            }
            let protection = if result.is_ok() {
                WORK_PROTECTION
            } else {
                INITIAL_PROTECTION
            };
            state.protect(self.number, protection);
        }
        result
    }

    fn try_start_check(&self) -> bool {
        let mut state = self.admission.state.lock();
        state
            .limited_address(self.number)
            .is_none_or(Address::count_check)
    }

    fn refund_check(&self) {
        let mut state = self.admission.state.lock();
        if let Some(address) = state.limited_address(self.number) {
            address.refund_check();
        }
    }

    /// Returns a future that completes when the connection is evicted. The caller must then close
    /// it. A connection that holds a permission is never evicted.
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub fn evicted(&self) -> WaitForCancellationFutureOwned {
        self.evicted.clone().cancelled_owned()
    }

    /// Returns a meter for the connection's input. The listener must record all reads with one meter.
    #[must_use]
    pub fn input_meter(&self) -> InputMeter {
        InputMeter {
            admission: Arc::clone(&self.admission),
            number: self.number,
            bytes: 0,
        }
    }

    /// Returns whether the connection has been evicted.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.evicted.is_cancelled()
    }

    /// Counts a new connection against the address that a trusted proxy has reported.
    ///
    /// # Errors
    /// Fails like [`Admission::admit`]. The caller must then close the connection.
    pub fn set_address(&self, address: IpAddr) -> Result<(), AdmitError> {
        let mut state = self.admission.state.lock();
        match state.remove(self.number) {
            Some(old) => state.insert(self.number, address_group(Some(address)), old.evicted),
            None => Ok(()),
        }
    }

    /// Records that the client has logged in, or that a reload has changed its permissions.
    pub fn logged_in(&self, has_permission: bool) {
        self.admission
            .state
            .lock()
            .log_in(self.number, has_permission);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.remove(self.number);
        state.grant_turns();
    }
}

#[cfg(test)]
mod tests;
