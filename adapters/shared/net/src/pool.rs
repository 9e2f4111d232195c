//! Chooses the server for the next connection attempt, and the time of that attempt.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use weida_engine::adapter::status::BrokerStatus;
use weida_engine::{ComponentContext, Reconnect};

use crate::diagnosis::Diagnoses;
use crate::retry_delay::RetryDelays;
use crate::{BrokerUrl, Disconnect, Retry};

/// The maximum number of servers, including discovered ones.
const MAX_SERVERS: usize = 64;
/// How long [`ServerPool::avoid`] lasts.
const AVOID_FOR: Duration = Duration::from_secs(120);

/// The servers of one broker, with failover between them. Clones share their state.
///
/// The pool keeps using a server until it fails, and tries every server once before it backs off.
/// While the broker is unreachable or rejects the login, only one of the connections that share a
/// pool dials, and the others report its result. A hundred routes therefore cause no more attempts
/// than one.
///
/// A broker may have several pools, and a reload may replace them. They agree on one server by
/// following [`BrokerStatus::preferred_address`].
#[derive(Debug, Clone)]
pub struct ServerPool {
    state: Arc<watch::Sender<PoolState>>,
    pub(crate) diagnoses: Arc<Diagnoses>,
}

/// The pools that pass their discovered servers on. It is a
/// [shared value](ComponentContext::shared).
#[derive(Default)]
struct DiscoveringPools(Mutex<Vec<DiscoveringPool>>);

struct DiscoveringPool {
    broker: Box<str>,
    configured: Vec<BrokerUrl>,
    state: Weak<watch::Sender<PoolState>>,
}

#[derive(Debug)]
struct PoolState {
    servers: Vec<Server>,
    current: usize,
    /// The broker's preferred address when the pool last read it.
    preferred: Option<String>,
    redirect: Option<Redirect>,
    /// Whether the last attempt succeeded, so that all connections may dial at once.
    is_reachable: bool,
    /// Whether a connection is dialing on behalf of the others.
    is_probing: bool,
    retry_at: Instant,
    /// A generation number that each failure increments. Attempts that started in the same
    /// generation count as one failure.
    generation: u64,
    last_failure: Option<(BrokerUrl, Disconnect)>,
    delays: RetryDelays,
}

#[derive(Debug)]
struct Server {
    url: BrokerUrl,
    avoid_until: Option<Instant>,
    /// The earliest time of the next attempt at this server.
    not_before: Instant,
    /// Whether an attempt has failed since the last success or backoff.
    has_failed: bool,
}

#[derive(Debug)]
struct Redirect {
    url: BrokerUrl,
    is_permanent: bool,
}

/// The result of waiting for permission to dial.
pub(crate) enum DialPermission {
    Dial(Attempt),
    /// The attempt of another connection failed.
    Failed(BrokerUrl, Disconnect),
}

/// Permission for one connection attempt. Dropping it lets another connection dial.
pub(crate) struct Attempt {
    pool: ServerPool,
    pub(crate) url: BrokerUrl,
    generation: u64,
    is_probe: bool,
}

impl ServerPool {
    /// Creates a pool that tries `urls` in order.
    ///
    /// # Panics
    ///
    /// Panics if `urls` is empty.
    #[must_use]
    pub fn new(urls: Vec<BrokerUrl>, reconnect: Reconnect) -> Self {
        let state = Arc::new(watch::Sender::new(PoolState::new(urls, reconnect)));
        Self {
            state,
            diagnoses: Arc::default(),
        }
    }

    /// Replaces the servers and the backoff settings, and allows an attempt immediately.
    ///
    /// # Panics
    ///
    /// Panics if `urls` is empty.
    pub fn reconfigure(&self, urls: Vec<BrokerUrl>, reconnect: Reconnect) {
        self.state.send_modify(|state| {
            *state = PoolState {
                generation: state.generation + 1,
                is_probing: state.is_probing,
                ..PoolState::new(urls, reconnect)
            };
        });
    }

    /// Adds servers that the broker has announced, up to 64 in total.
    pub fn discover(&self, urls: impl IntoIterator<Item = BrokerUrl>) {
        self.state.send_modify(|state| {
            for url in urls {
                let mut known = state.servers.iter_mut().map(|server| &mut server.url);
                let known = known.find(|known| known.host == url.host && known.port == url.port);
                if let Some(known) = known {
                    // An inherited server may now be announced inside TLS.
                    if url.configured_host.is_none() {
                        known.configured_host = None;
                    }
                } else if state.servers.len() < MAX_SERVERS {
                    debug!(%url, "discovered cluster server");
                    state.servers.push(Server::new(url));
                }
            }
        });
    }

    /// Makes the discovered servers of `broker` outlast the reloads that keep its URLs.
    ///
    /// Call this on a new pool. It takes the servers of the pool that it replaces, which still
    /// exists while a reload is prepared.
    pub fn inherit_discovered(&self, broker: &str, cx: &ComponentContext) {
        let configured = self.urls();
        let pools = cx.shared::<DiscoveringPools>();
        let mut pools = pools.0.lock();
        pools.retain(|pool| pool.state.strong_count() > 0);
        for pool in pools.iter() {
            if *pool.broker == *broker
                && pool.configured == configured
                && let Some(state) = pool.state.upgrade()
            {
                let servers = &state.borrow().servers;
                self.discover(servers.iter().map(|server| server.url.clone()));
            }
        }
        pools.push(DiscoveringPool {
            broker: broker.into(),
            configured,
            state: Arc::downgrade(&self.state),
        });
    }

    /// Returns the configured servers, followed by the discovered ones.
    #[must_use]
    pub fn urls(&self) -> Vec<BrokerUrl> {
        let servers = &self.state.borrow().servers;
        servers.iter().map(|server| server.url.clone()).collect()
    }

    /// Sends the next attempts to `url`. A temporary redirect ends when an attempt fails.
    pub fn redirect(&self, url: BrokerUrl, is_permanent: bool) {
        let redirect = Some(Redirect { url, is_permanent });
        self.state.send_modify(|state| state.redirect = redirect);
    }

    /// Returns to the configured servers, even after a permanent redirect.
    pub fn clear_redirect(&self) {
        self.state.send_modify(|state| state.redirect = None);
    }

    /// Prefers other servers to `url` for two minutes, because it hangs or is shutting down.
    pub fn avoid(&self, url: &BrokerUrl) {
        self.state.send_modify(|state| {
            if let Some(server) = state.servers.iter_mut().find(|server| server.url == *url) {
                server.avoid_until = Some(Instant::now() + AVOID_FOR);
            }
        });
    }

    /// Moves on from `url`, which accepts connections but does not work, and does not dial it again
    /// for `pause`.
    pub fn fail_over(&self, url: &BrokerUrl, pause: Duration) {
        self.state.send_modify(|state| {
            let is_temporary = |redirect: &mut Redirect| !redirect.is_permanent;
            state.redirect.take_if(is_temporary);
            if let Some(index) = state.position(url) {
                state.servers[index].not_before = Instant::now() + pause;
                if state.current == index {
                    state.current = (index + 1) % state.servers.len();
                }
            }
        });
    }

    /// Returns whether the pool has a server other than `url` that is not being avoided.
    #[must_use]
    pub fn has_alternative(&self, url: &BrokerUrl) -> bool {
        let state = self.state.borrow();
        let mut servers = state.servers.iter();
        servers.any(|server| server.url != *url && !server.is_avoided())
    }

    pub(crate) fn settings(&self) -> Reconnect {
        self.state.borrow().delays.settings
    }

    /// Cancels the delay before the next attempt, and restarts the backoff.
    pub(crate) fn retry_now(&self) {
        let now = Instant::now();
        self.state.send_modify(|state| {
            state.retry_at = now;
            state.delays.reset();
            for server in &mut state.servers {
                server.not_before = now;
            }
        });
    }

    /// Waits until the caller may dial, or until another connection's attempt fails. Cancel safe.
    pub(crate) async fn wait_to_dial(&self, broker: &BrokerStatus) -> DialPermission {
        let mut changes = self.state.subscribe();
        let first_generation = changes.borrow().generation;
        loop {
            let mut permission = None;
            let mut wake_at = None;
            self.state.send_if_modified(|state| {
                let due_at = state.due_at();
                let is_due = due_at <= Instant::now();
                if is_due && (state.is_reachable || !state.is_probing) {
                    state.is_probing |= !state.is_reachable;
                    state.follow(broker.preferred_address());
                    permission = Some(DialPermission::Dial(Attempt {
                        pool: self.clone(),
                        url: state.select_server(),
                        generation: state.generation,
                        is_probe: !state.is_reachable,
                    }));
                } else if state.generation != first_generation
                    && let Some((url, failure)) = state.last_failure.clone()
                {
                    permission = Some(DialPermission::Failed(url, failure));
                } else if !is_due {
                    wake_at = Some(due_at);
                }
                false
            });
            if let Some(permission) = permission {
                return permission;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
            }
        }
    }
}

impl Attempt {
    /// Records a success, which `broker` must already show.
    pub(crate) fn record_success(self, broker: &BrokerStatus) {
        self.pool.state.send_modify(|state| {
            state.preferred = broker.preferred_address();
            state.is_reachable = true;
            if let Some(index) = state.position(&self.url) {
                state.servers[index].avoid_until = None;
            }
            state.retry_at = Instant::now();
            state.start_pass();
            state.last_failure = None;
            state.delays.reset();
        });
    }

    /// Records a failure, and returns the time until the pool allows the next attempt.
    pub(crate) fn record_failure(self, failure: &Disconnect) -> Duration {
        if failure.retry == Retry::Now {
            return Duration::ZERO;
        }
        let now = Instant::now();
        self.pool.state.send_modify(|state| {
            if state.generation != self.generation {
                return;
            }
            state.generation += 1;
            state.is_reachable = false;
            state.last_failure = Some((self.url.clone(), failure.clone()));
            state.redirect.take_if(|redirect| !redirect.is_permanent);
            let index = state.position(&self.url).unwrap_or(state.current);
            state.current = (index + 1) % state.servers.len();
            state.servers[index].has_failed = true;
            // A long delay protects one server, and need not keep the pool from the others.
            let is_per_server =
                state.redirect.is_none() && matches!(failure.retry, Retry::Slow | Retry::After(_));
            if is_per_server {
                state.servers[index].not_before = now + state.delays.next(failure.retry);
            }
            state.retry_at = now;
            let is_untried = |server: &Server| !server.has_failed && server.not_before <= now;
            if state.redirect.is_some() || !state.servers.iter().any(is_untried) {
                state.start_pass();
                if !is_per_server {
                    state.retry_at += state.delays.next(failure.retry);
                }
            }
        });
        let retry_at = self.pool.state.borrow().due_at();
        retry_at.saturating_duration_since(now)
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if self.is_probe {
            self.pool
                .state
                .send_modify(|state| state.is_probing = false);
        }
    }
}

impl PoolState {
    fn new(urls: Vec<BrokerUrl>, reconnect: Reconnect) -> Self {
        assert!(!urls.is_empty(), "a broker needs at least one URL");
        Self {
            servers: urls.into_iter().map(Server::new).collect(),
            current: 0,
            preferred: None,
            redirect: None,
            is_reachable: false,
            is_probing: false,
            retry_at: Instant::now(),
            generation: 0,
            last_failure: None,
            delays: RetryDelays::new(reconnect),
        }
    }

    fn position(&self, url: &BrokerUrl) -> Option<usize> {
        self.servers.iter().position(|server| server.url == *url)
    }

    /// Moves to the broker's preferred address if that has changed. Following it only once lets the
    /// pool move on when the address fails.
    fn follow(&mut self, preferred: Option<String>) {
        if preferred != self.preferred {
            let mut addresses = self.servers.iter().map(|server| server.url.to_string());
            let index = addresses.position(|address| Some(address) == preferred);
            self.current = index.unwrap_or(self.current);
            self.preferred = preferred;
        }
    }

    fn start_pass(&mut self) {
        for server in &mut self.servers {
            server.has_failed = false;
        }
    }

    /// Returns the earliest time of the next attempt.
    fn due_at(&self) -> Instant {
        if self.redirect.is_some() {
            return self.retry_at;
        }
        let first = self.servers.iter().map(|server| server.not_before).min();
        first.map_or(self.retry_at, |first| first.max(self.retry_at))
    }

    /// Returns the server to dial. An avoided server is used only if the others have failed, or
    /// were avoided after it.
    fn select_server(&mut self) -> BrokerUrl {
        if let Some(redirect) = &self.redirect {
            return redirect.url.clone();
        }
        let count = self.servers.len();
        let now = Instant::now();
        let order = (0..count).map(|offset| (self.current + offset) % count);
        let preferred = order.min_by_key(|index| {
            let server = &self.servers[*index];
            (
                server.not_before > now,
                server.has_failed,
                server.avoid_until.filter(|until| *until > now),
            )
        });
        self.current = preferred.unwrap_or(self.current);
        self.servers[self.current].url.clone()
    }
}

impl Server {
    fn new(url: BrokerUrl) -> Self {
        Self {
            url,
            avoid_until: None,
            not_before: Instant::now(),
            has_failed: false,
        }
    }

    fn is_avoided(&self) -> bool {
        self.avoid_until.is_some_and(|until| until > Instant::now())
    }
}
