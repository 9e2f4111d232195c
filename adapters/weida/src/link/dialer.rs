//! Keeps a site connected to its hub.
//!
//! QUIC survives a short outage or a new address by itself. In a longer outage its probes become
//! rare, so the site dials again beside a silent connection, and keeps the one that answers first.
//! If UDP does not work, the packets travel over TCP until it does. Each route then moves to the
//! new connection when it has finished with the old one.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};
use weida::{
    ClientTls, DialOptions, EndpointAddr, Fingerprint, Handshake, RawConnection, Runtime, codes,
};
use weida_core::{DEFAULT_PORT, LossCause};
use weida_engine::adapter::Peers;
use weida_engine::config::LinkSettings;
use weida_engine::remedy::START_SERVER;
use weida_engine::{Backoff, BoxFuture, Reason, WeakList};

use super::clock::millis;
use super::dial_error::{DialError, is_ban};
use super::frame::{Frame, Purpose};
use super::health::ReportPacer;
use super::history::{DialHistory, UDP_TRIAL};
use super::remote::{Linked, Remote, RemoteShared, RemoteState};
use super::shares::StreamCount;
use super::silence::{SilenceDetector, Traffic};
use super::stream::LinkStream;
use crate::runtime::{RuntimeContext, link_timeout};

/// The time after the first attempt, which repeats its packets after 1 s and 3 s.
const FIRST_ATTEMPT_INTERVAL: Duration = Duration::from_secs(5);

/// Each further attempt sends two packets. After five minutes, the time between them begins to
/// grow from the first value to the second.
const MIN_ATTEMPT_INTERVAL: Duration = Duration::from_secs(3);
const MAX_ATTEMPT_INTERVAL: Duration = Duration::from_secs(30);

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(14);

/// The head start of UDP.
const TCP_DELAY: Duration = Duration::from_millis(3500);

/// TCP gives up before UDP, so that the status has both reasons.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time between attempts to return to UDP, each of which costs about 7 kB.
const MAX_UDP_INTERVAL: Duration = Duration::from_mins(30);

/// A silent connection is closed after this long.
const LOST_AFTER: Duration = Duration::from_secs(28);

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// How long the routes may take to finish their streams on a connection that is replaced.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(30);

const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
const BACKLOG_INTERVAL: Duration = Duration::from_secs(5);

/// A smaller change of the backlog is not worth a packet.
const BACKLOG_STEP: u64 = 20;

/// The timers of a connection. QUIC fixes them before the peer has said whether it is a gateway.
#[derive(Clone, Copy)]
enum Timers {
    /// Those of the runtime's endpoints, which can take the connection over.
    Plain,
    Link,
}

/// The way in which a connection has ended.
enum Ending {
    Lost,
    Banned,
    Replaced(RawConnection),
    /// It was silent over UDP, although the hub has answered this new connection at once.
    Stalled(RawConnection),
}

/// The task that dials one remote peer.
pub(crate) struct Dialer {
    runtime: Runtime,
    tls: ClientTls,
    /// The address without a path.
    address: EndpointAddr,
    first_route: EndpointAddr,
    settings: LinkSettings,
    own_key: Fingerprint,
    instance: u64,
    history: Mutex<DialHistory>,
    reloaded: Arc<Notify>,
    peers: Arc<Peers>,
    shared: Arc<RemoteShared>,
}

impl Dialer {
    fn new(context: &RuntimeContext, url: EndpointAddr) -> Self {
        let shared = Arc::new(RemoteShared {
            state: watch::Sender::new(RemoteState::Down(None)),
            sinks: WeakList::default(),
        });
        Self {
            runtime: context.runtime.clone(),
            tls: context.client_tls(),
            address: without_path(&url),
            first_route: url,
            settings: context.link.clone(),
            own_key: context.key,
            instance: rand::random(),
            history: Mutex::default(),
            reloaded: Arc::clone(&context.reloaded),
            peers: Arc::clone(&context.peers),
            shared,
        }
    }

    /// Dials once. Without a control stream, the hub does not take the connection for a site's.
    pub(crate) async fn dial_once(
        context: &RuntimeContext,
        url: EndpointAddr,
    ) -> Result<RawConnection, Reason> {
        Self::new(context, url)
            .attempt(Timers::Link, Handshake::Repeated)
            .await
            .map_err(|error| error.reason)
    }

    /// Returns the peer at the URL of a route, and the task that dials it.
    pub(crate) fn start(
        context: &RuntimeContext,
        url: EndpointAddr,
    ) -> (Remote, BoxFuture<'static, ()>) {
        let dialer = Self::new(context, url);
        let unused = CancellationToken::new();
        let remote = Remote {
            shared: Arc::clone(&dialer.shared),
            own_key: context.key,
            consumers: Mutex::default(),
            _dialing: unused.clone().drop_guard(),
        };
        let stop = context.stop_sinks.clone();
        let task = async move {
            tokio::select! {
                biased;
                // The runtime closes the connection when the routes have sent their last frames.
                () = stop.cancelled() => return,
                () = unused.cancelled() => {}
                () = dialer.run() => {}
            }
            if let RemoteState::Linked(linked) = &*dialer.shared.state.borrow() {
                linked.connection.close(codes::SHUTDOWN, "unused");
            }
        };
        (remote, Box::pin(task))
    }

    async fn run(&self) {
        let mut backoff = Backoff::new(
            Duration::from_millis(100),
            FIRST_ATTEMPT_INTERVAL,
            Backoff::JITTER,
        );
        let mut replacement = self.identify_peer().await;
        loop {
            let connection = match replacement.take() {
                Some(connection) => connection,
                None => self.connect(Timers::Link).await,
            };
            if !connection.has_capability() {
                connection.close(codes::SHUTDOWN, "unused");
                self.wait_while_plain().await;
                continue;
            }
            let since = Instant::now();
            let was_tunneled = connection.is_tunneled();
            let ending = self.serve(connection).await;
            self.history
                .lock()
                .record_end(since.elapsed(), was_tunneled);
            replacement = match ending {
                Ending::Lost => None,
                Ending::Banned => {
                    self.pause_after_refusal().await;
                    continue;
                }
                Ending::Replaced(next) => Some(next),
                Ending::Stalled(next) => Some(self.avoid_broken_udp(next).await),
            };
            if since.elapsed() >= FIRST_ATTEMPT_INTERVAL {
                backoff.reset();
            }
            if replacement.is_none() {
                let delay = backoff.next(&mut rand::rng());
                sleep(delay).await;
                // UDP did not work a moment ago, so it gets no head start.
                if was_tunneled && let Ok(dialed) = timeout(TCP_DELAY, self.dial_tcp()).await {
                    replacement = dialed.ok();
                }
            }
        }
    }

    async fn pause_after_refusal(&self) {
        let pause = self.history.lock().record_refusal(Instant::now());
        let pause = pause.mul_f64(rand::random_range(0.8..1.0));
        // A new configuration may trust the hub's key.
        let _: Result<(), _> = timeout(pause, self.reloaded.notified()).await;
    }

    /// Records a stall. Returns a connection over TCP if `next` would stall too, or else `next`.
    async fn avoid_broken_udp(&self, next: RawConnection) -> RawConnection {
        self.history.lock().record_stall();
        let would_stall = self.history.lock().is_udp_broken() && !next.is_tunneled();
        if would_stall
            && self.settings.tcp_fallback
            && let Ok(Ok(tunnel)) = timeout(TCP_DELAY, self.dial_tcp()).await
        {
            next.close(codes::SHUTDOWN, "unused");
            return tunnel;
        }
        next
    }

    /// Waits until the peer is known to be a gateway. Returns the connection if it suits a link.
    async fn identify_peer(&self) -> Option<RawConnection> {
        let connection = self.connect(Timers::Plain).await;
        // Only gateways serve TCP, so a tunnel always has the timers of a link.
        if connection.is_tunneled() {
            return Some(connection);
        }
        if connection.has_capability() {
            connection.close(codes::SHUTDOWN, "unused");
        } else {
            // The first route finds the connection in the runtime's pool.
            drop(connection);
            self.wait_while_plain().await;
        }
        None
    }

    /// Leaves the peer to the routes, until one of them finds a gateway there.
    async fn wait_while_plain(&self) {
        self.shared.state.send_replace(RemoteState::Plain);
        let mut states = self.shared.state.subscribe();
        drop(
            states
                .wait_for(|state| !matches!(state, RemoteState::Plain))
                .await,
        );
    }

    /// Offers a connection to the routes until it ends.
    async fn serve(&self, connection: RawConnection) -> Ending {
        let url = &self.address;
        info!(code = "DST001", %url, transport = transport(&connection), "weida peer connected");
        let linked = Arc::new(Linked {
            connection,
            retiring: CancellationToken::new(),
            routes: TaskTracker::new(),
            streams: StreamCount::default(),
        });
        let connection = &linked.connection;
        let previous = self
            .shared
            .state
            .send_replace(RemoteState::Linked(Arc::clone(&linked)));
        let previous = match previous {
            RemoteState::Linked(previous) => Some(Retired(previous)),
            RemoteState::Down(_) | RemoteState::Plain => None,
        };
        let control = async {
            // The control stream makes the hub close the previous connection.
            if let Some(previous) = previous {
                previous.finish().await;
            }
            self.control(connection).await;
        };
        let closed = |cause: LossCause| {
            self.report_loss(&cause.to_string());
            if is_ban(&cause) {
                Ending::Banned
            } else {
                Ending::Lost
            }
        };
        let ending = tokio::select! {
            biased;
            cause = connection.closed() => closed(cause),
            () = control => closed(connection.closed().await),
            ending = self.replace_when_silent(connection) => ending.unwrap_or_else(|| {
                self.report_loss("it does not answer");
                Ending::Lost
            }),
            next = self.return_to_udp(), if connection.is_tunneled() => {
                return Ending::Replaced(next);
            }
        };
        connection.close(codes::SHUTDOWN, "replaced");
        ending
    }

    /// Runs the control stream. Never returns: a hub that ends it is about to close the connection.
    async fn control(&self, connection: &RawConnection) {
        let purpose = Purpose::Control {
            instance: self.instance,
            keep_alive: millis(self.settings.keep_alive.get()),
        };
        let opening = [Frame::Open {
            path: String::new(),
            purpose,
        }];
        let Ok(mut stream) = LinkStream::open(connection, &opening).await else {
            return pending().await;
        };
        let mut samples = interval(BACKLOG_INTERVAL);
        samples.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reported = 0;
        let mut checks = interval(HEALTH_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pacer = ReportPacer::new(Instant::now());
        loop {
            tokio::select! {
                frame = stream.next_frame() => match frame {
                    Ok(Frame::Reloaded) => self.shared.state.send_modify(|_| {}),
                    Ok(_) | Err(_) => return pending().await,
                },
                now = checks.tick() => {
                    if let Some(health) = self.peers.health()
                        && pacer.admit(&health, now)
                    {
                        stream.send(&Frame::Health(health));
                    }
                }
                _ = samples.tick() => {
                    let backlog = self.backlog();
                    if backlog.abs_diff(reported) >= BACKLOG_STEP || backlog == 0 && reported > 0 {
                        stream.send(&Frame::Backlog(backlog));
                        reported = backlog;
                    }
                }
            }
        }
    }

    fn backlog(&self) -> u64 {
        let sinks = self.shared.sinks.to_vec();
        let counters = sinks.iter().map(|sink| sink.counters());
        counters
            .map(|counters| counters.queued + counters.in_flight)
            .sum()
    }

    /// Dials whenever `connection` is silent. Returns `None` if nothing answers for too long.
    async fn replace_when_silent(&self, connection: &RawConnection) -> Option<Ending> {
        let mut detector = SilenceDetector::new(Traffic::of(connection)?);
        loop {
            wait_for_silence(connection, &mut detector, true).await?;
            let silent_at = Instant::now();
            tokio::select! {
                biased;
                answered = wait_for_silence(connection, &mut detector, false) => answered?,
                next = self.connect(Timers::Link) => {
                    // Keeping the old connection saves sending its messages a second time.
                    if detector.sample(Traffic::of(connection)?, Duration::ZERO) {
                        if !connection.is_tunneled() && is_prompt(&next, silent_at.elapsed()) {
                            return Some(Ending::Stalled(next));
                        }
                        return Some(Ending::Replaced(next));
                    }
                    next.close(codes::SHUTDOWN, "unused");
                }
                () = sleep(LOST_AFTER) => return None,
            }
        }
    }

    async fn return_to_udp(&self) -> RawConnection {
        // Where handshakes prove nothing, each return interrupts the routes for some seconds.
        let first = if self.history.lock().is_udp_broken() {
            UDP_TRIAL
        } else {
            FIRST_ATTEMPT_INTERVAL
        };
        let mut backoff = Backoff::new(first, MAX_UDP_INTERVAL, Backoff::JITTER);
        loop {
            let delay = backoff.next(&mut rand::rng());
            sleep(delay).await;
            let dial = self.dial_udp(Timers::Link, Handshake::Repeated);
            match timeout(TCP_DELAY, dial).await {
                Ok(Ok(next)) if next.has_capability() => return next,
                Ok(Ok(next)) => next.close(codes::SHUTDOWN, "unused"),
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }

    /// Starts overlapping attempts until one succeeds.
    async fn connect(&self, timers: Timers) -> RawConnection {
        let since = Instant::now();
        let mut backoff = Backoff::default();
        let mut attempts = FuturesUnordered::new();
        attempts.push(self.attempt(timers, Handshake::Repeated));
        let mut next_at = since + FIRST_ATTEMPT_INTERVAL;
        loop {
            tokio::select! {
                Some(result) = attempts.next() => match result {
                    Ok(connection) => return connection,
                    Err(error) if error.is_refusal => {
                        self.report_failure(error.reason);
                        attempts.clear();
                        self.pause_after_refusal().await;
                        attempts.push(self.attempt(timers, Handshake::Repeated));
                        // This attempt runs alone, because it is likely to be refused too.
                        next_at = Instant::now() + ATTEMPT_TIMEOUT;
                    }
                    Err(error) => {
                        self.report_failure(error.reason);
                        if attempts.is_empty() {
                            // A peer that refuses at once is often just restarting.
                            next_at = next_at.min(Instant::now() + backoff.next(&mut rand::rng()));
                        }
                    }
                },
                () = sleep_until(next_at) => {
                    attempts.push(self.attempt(timers, Handshake::Once));
                    let interval = (since.elapsed() / 100).min(MAX_ATTEMPT_INTERVAL);
                    next_at = Instant::now() + interval.max(MIN_ATTEMPT_INTERVAL);
                }
            }
        }
    }

    /// Dials over UDP, and over TCP too if that fails or takes long.
    async fn attempt(
        &self,
        timers: Timers,
        handshake: Handshake,
    ) -> Result<RawConnection, DialError> {
        let mut udp = pin!(async {
            timeout(ATTEMPT_TIMEOUT, self.dial_udp(timers, handshake))
                .await
                .unwrap_or_else(|_| {
                    Err(DialError::new(Reason::advised(
                        "no answer over UDP",
                        START_SERVER,
                    )))
                })
        });
        if !self.settings.tcp_fallback {
            return udp.await;
        }
        let tcp = pin!(async {
            timeout(TCP_TIMEOUT, self.dial_tcp())
                .await
                .unwrap_or_else(|_| Err(DialError::new(Reason::advised("no answer", START_SERVER))))
        });
        let first = match timeout(TCP_DELAY, &mut udp).await {
            Ok(dialed) => Either::Left((dialed, tcp)),
            Err(_) => select(udp, tcp).await,
        };
        match first {
            Either::Left((Ok(connection), _)) | Either::Right((Ok(connection), _)) => {
                Ok(connection)
            }
            Either::Left((Err(error), _)) if error.is_from_hub => Err(error),
            // Another server may have the UDP port, or only the proxy can resolve the name.
            Either::Left((Err(error), tcp)) => tcp.await.map_err(|tcp| error.and_over_tcp(&tcp)),
            Either::Right((Err(error), _)) if error.is_refusal => Err(error),
            Either::Right((Err(error), udp)) => udp.await.map_err(|udp| udp.and_over_tcp(&error)),
        }
    }

    async fn dial_udp(
        &self,
        timers: Timers,
        handshake: Handshake,
    ) -> Result<RawConnection, DialError> {
        let runtime = &self.runtime;
        let dialed = match timers {
            Timers::Plain => {
                runtime
                    .dial_shared(&self.first_route, &self.tls, handshake)
                    .await
            }
            Timers::Link => {
                runtime
                    .dial(&self.address, &self.tls, &self.options(handshake))
                    .await
            }
        };
        dialed.map_err(|error| DialError::of(&error, self.own_key))
    }

    async fn dial_tcp(&self) -> Result<RawConnection, DialError> {
        let port = self.address.port.unwrap_or(DEFAULT_PORT);
        let socket = weida_net::dial_link(&self.address.host, port, &self.settings)
            .await
            .map_err(|error| DialError::new(error.to_reason()))?;
        let dialed = self
            .runtime
            .dial_tunnel(
                &self.address,
                &self.tls,
                &self.options(Handshake::Repeated),
                socket,
            )
            .await;
        dialed.map_err(|error| DialError::of(&error, self.own_key))
    }

    fn options(&self, handshake: Handshake) -> DialOptions {
        let keep_alive = self.settings.keep_alive.get();
        DialOptions::new(keep_alive, link_timeout(keep_alive), handshake)
    }

    fn report_loss(&self, cause: &str) {
        warn!(code = "DST003", url = %self.address, %cause,
            "weida peer connection lost, reconnecting");
        let reason = format!("is disconnected: {cause}");
        self.shared
            .state
            .send_replace(RemoteState::Down(Some(reason.into())));
    }

    /// Shows and logs each distinct failure once, unless there still is a connection.
    fn report_failure(&self, error: Reason) {
        let reason = error.map_text(|text| format!("is unreachable: {text}"));
        self.shared
            .state
            .send_if_modified(move |state| match state {
                RemoteState::Down(known) if known.as_ref() != Some(&reason) => {
                    warn!(code = "DST002", url = %self.address, err = %error, remedy = error.remedy(),
                        "failed to connect to weida peer, retrying");
                    *known = Some(reason);
                    true
                }
                RemoteState::Down(_) | RemoteState::Plain | RemoteState::Linked(_) => false,
            });
    }
}

/// Returns the address that all routes to one peer have in common.
pub(crate) fn without_path(url: &EndpointAddr) -> EndpointAddr {
    EndpointAddr {
        path: "/".to_owned(),
        ..url.clone()
    }
}

/// A connection that has been replaced. Dropping this closes it.
struct Retired(Arc<Linked>);

impl Retired {
    /// Waits until the routes have finished their streams.
    async fn finish(self) {
        let linked = &self.0;
        linked.retiring.cancel();
        linked.routes.close();
        tokio::select! {
            () = linked.routes.wait() => {}
            _ = linked.connection.closed() => {}
            () = sleep(RETIRE_TIMEOUT) => {}
        }
    }
}

impl Drop for Retired {
    fn drop(&mut self) {
        self.0.connection.close(codes::SHUTDOWN, "replaced");
    }
}

/// Returns the name of a connection's transport.
pub(crate) fn transport(connection: &RawConnection) -> &'static str {
    if connection.is_tunneled() {
        "tcp"
    } else {
        "udp"
    }
}

/// Returns whether a connection that took this long was established without a lost packet.
fn is_prompt(connection: &RawConnection, took: Duration) -> bool {
    let head_start = if connection.is_tunneled() {
        TCP_DELAY
    } else {
        Duration::ZERO
    };
    let stats = connection.stats();
    stats.is_some_and(|stats| took < head_start + SAMPLE_INTERVAL + 3 * stats.path.min_rtt)
}

/// Waits until the connection is silent, or until it no longer is.
async fn wait_for_silence(
    connection: &RawConnection,
    detector: &mut SilenceDetector,
    is_silent: bool,
) -> Option<()> {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        if detector.sample(Traffic::of(connection)?, SAMPLE_INTERVAL) == is_silent {
            return Some(());
        }
    }
}
