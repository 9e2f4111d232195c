//! The adapter's whole public face: make, bind, run.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida_bridge::{DeliveryClass, Fabric, Pattern};

use super::config::{Config, Side, SocketConfig, SocketPattern};
use super::demand::Subscriptions;
use super::door::{Door, Judge};
use super::error::{BindError, ConfigError, RunError};
use super::grants::Grant;
use super::intake::{Intake, OVERHEAD_BYTES};
use super::metrics::SocketMetrics;
use super::publisher::Publisher;
use super::puller::Puller;
use super::pusher::Pusher;
use super::reload::{NextJob, ReloadHandle};
use super::requests::Requests;
use super::sink::{Sink, Sinks};
use super::station::{RouteEnds, Station};
use super::subscriber::Subscriber;
use super::workers::Workers;
use crate::context::{Context, lock};
use crate::endpoint::{Endpoint, Role};
use crate::engine::listen::open_tcp;
use crate::error::Error;
use crate::options::{DuplicatePolicy, SocketOptions};
use crate::socket::handle::Handle;
use crate::zmtp::SocketType;

/// Longest that a closed socket goes on sending, whatever its `linger`: clients are told in the last second of a drain.
const LAST_LINGER: Duration = Duration::from_secs(1);

/// ZeroMQ sockets with their routes, ready to be bound.
#[derive(Debug)]
pub struct ZmqAdapter {
    works: Vec<Work>,
    drain: Duration,
}

/// One socket and what it does.
#[derive(Debug)]
struct Work {
    station: Arc<Station>,
    job: Job,
    next: Arc<NextJob>,
}

#[derive(Debug)]
pub(super) enum Job {
    /// Configured, and no route uses it: it is served all the same, so that its peers see who is there.
    Idle,
    Subscriber(Box<Subscriber>),
    Publisher(Box<Publisher>),
    Puller(Box<Puller>),
    Pusher(Box<Pusher>),
    Requests(Box<Requests>),
    Workers(Box<Workers>),
}

impl ZmqAdapter {
    /// Checks everything and opens nothing.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with the first reason found.
    pub fn new(config: Config, fabric: Arc<dyn Fabric>) -> Result<Self, ConfigError> {
        config.check()?;
        let grants: Arc<[Grant]> = config.grants.clone().into();
        let mut works = Vec::new();
        for socket in &config.sockets {
            let station = Arc::new(station(&config, socket, &fabric, &grants)?);
            let (job, ends) = job(&config, &station, &*fabric)?;
            station.update_routes(|routes| *routes = ends);
            let next = Arc::default();
            works.push(Work { station, job, next });
        }
        Ok(Self {
            works,
            drain: config.drain_timeout,
        })
    }

    /// Counters of every socket, by name. They outlive the adapter.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<SocketMetrics>)> {
        let of = |work: &Work| {
            let station = &work.station;
            (
                Arc::clone(&station.config.name),
                Arc::clone(&station.metrics),
            )
        };
        self.works.iter().map(of).collect()
    }

    /// Returns a handle that replaces the routes of `socket`.
    #[must_use]
    pub fn reload_handle(&self, socket: &str) -> Option<ReloadHandle> {
        let mut works = self.works.iter();
        let work = works.find(|work| *work.station.config.name == *socket)?;
        Some(ReloadHandle {
            station: Arc::downgrade(&work.station),
            next: Arc::downgrade(&work.next),
        })
    }

    /// Binds every listener and begins to connect everything else; nothing is taken from peers yet.
    ///
    /// # Errors
    ///
    /// [`BindError`] for the first endpoint that cannot be used; nothing stays bound then.
    pub async fn bind(self) -> Result<Bound, BindError> {
        self.bind_with(|_| None).await
    }

    /// As [`bind`](Self::bind), with sockets that listen already: `given` is asked for each endpoint.
    ///
    /// # Errors
    ///
    /// As [`bind`](Self::bind).
    #[expect(
        clippy::unused_async,
        reason = "the shape all adapters share; it needs the runtime around it"
    )]
    pub async fn bind_with(
        mut self,
        mut given: impl FnMut(&str) -> Option<std::net::TcpListener>,
    ) -> Result<Bound, BindError> {
        let mut bound = Vec::new();
        for work in &mut self.works {
            match &mut work.job {
                Job::Subscriber(job) => job.open(),
                Job::Publisher(job) => job.open(),
                _ => {}
            }
            let station = &work.station;
            let failed = |endpoint: &str| {
                let (socket, endpoint) = (Arc::clone(&station.config.name), endpoint.to_owned());
                move |source| BindError {
                    socket,
                    endpoint,
                    source,
                }
            };
            for endpoint in &station.config.bind {
                let at = match given(endpoint) {
                    Some(listener) => station.socket.bind_listener(listener),
                    None => station.socket.bind(endpoint),
                };
                let at = at.map_err(failed(endpoint))?;
                info!(
                    listener = &*station.config.name,
                    at = at.as_str(),
                    "listening"
                );
                bound.push(BoundAddr {
                    socket: Arc::clone(&station.config.name),
                    at: at.as_str().to_owned(),
                });
            }
            for endpoint in &station.config.connect {
                let connected = station.socket.connect(endpoint, None);
                connected.map_err(failed(endpoint))?;
            }
        }
        Ok(Bound {
            adapter: self,
            bound,
        })
    }

    /// Binds, serves, drains, returns.
    ///
    /// # Errors
    ///
    /// [`RunError`] when an endpoint cannot be used or a task ends by itself.
    ///
    /// # Cancel safety
    ///
    /// Dropped, every connection is cut and every task ends.
    pub async fn run(self, stop: CancellationToken) -> Result<Drained, RunError> {
        self.bind().await?.run(stop).await
    }
}

/// Opens the TCP socket of an endpoint for [`ZmqAdapter::bind_with`]: whoever keeps a copy of it keeps the address, whatever becomes
/// of the adapter. `None` for an endpoint that is no TCP address.
///
/// # Errors
///
/// What the system says, or what is wrong with the endpoint.
pub fn listen_at(
    endpoint: &str,
    options: &SocketOptions,
) -> Result<Option<std::net::TcpListener>, Error> {
    match Endpoint::parse(endpoint, Role::Bind)? {
        Endpoint::Tcp(tcp) => open_tcp(&tcp, endpoint, options).map(|(listener, _)| Some(listener)),
        Endpoint::Ipc(_) | Endpoint::Inproc(_) => Ok(None),
    }
}

/// Sockets that are open and wait for [`run`](Self::run).
#[derive(Debug)]
pub struct Bound {
    adapter: ZmqAdapter,
    bound: Vec<BoundAddr>,
}

/// Where one socket accepts peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BoundAddr {
    /// The socket's name.
    pub socket: Arc<str>,
    /// The endpoint, with the port that the system gave.
    pub at: String,
}

impl BoundAddr {
    /// The address of a TCP endpoint.
    #[must_use]
    pub fn ip(&self) -> Option<SocketAddr> {
        self.at.strip_prefix("tcp://")?.parse().ok()
    }
}

/// How a stop went.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Drained {
    /// Connections that were cut before everything for them was sent.
    pub cut_connections: usize,
}

impl Bound {
    /// Bound endpoints, in the order of the configuration.
    #[must_use]
    pub fn local_addrs(&self) -> &[BoundAddr] {
        &self.bound
    }

    /// Counters of every socket, by name.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<SocketMetrics>)> {
        self.adapter.metrics()
    }

    /// Serves until `stop`, then drains and reports. [zmq 17.3 L12]
    ///
    /// Stop order: nothing more is taken from peers, what routes still owe them is awaited, what is queued for them is sent
    /// within `linger`, then whatever is left is cut.
    ///
    /// # Errors
    ///
    /// [`RunError::Ended`] when the task of a socket ends by itself; the others are drained first.
    ///
    /// # Cancel safety
    ///
    /// Dropped, every connection is cut and every task ends.
    pub async fn run(self, stop: CancellationToken) -> Result<Drained, RunError> {
        let ZmqAdapter { works, drain } = self.adapter;
        let stop = stop.child_token();
        let stations: Vec<_> = works.iter().map(|it| Arc::clone(&it.station)).collect();
        let deadline = Arc::new(OnceLock::new());
        let mut working = JoinSet::new();
        let mut watching = JoinSet::new();
        for Work { station, job, next } in works {
            watching.spawn(async move { station.watch().await });
            let deadline = Arc::clone(&deadline);
            // The first who asks after the stop sets the end for all.
            let until = move || *deadline.get_or_init(|| Instant::now() + drain);
            working.spawn(job.run_with_reloads(next, stop.clone(), until));
        }
        let mut verdict = Ok(());
        loop {
            let ended = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(ended) = working.join_next(), if !working.is_empty() => ended,
                Some(ended) = watching.join_next(), if !watching.is_empty() => ended,
            };
            // A route that nobody serves any more would look idle for ever.
            let panicked = ended.as_ref().err().map(tracing::field::display);
            error!(panicked, "socket task exited unexpectedly");
            verdict = Err(RunError::Ended);
            stop.cancel();
        }
        let until = *deadline.get_or_init(|| Instant::now() + drain);
        let _late: Result<(), _> = tokio::time::timeout_at(until, async {
            while working.join_next().await.is_some() {}
        })
        .await;
        working.shutdown().await;
        let mut drained = Drained::default();
        let mut closing = JoinSet::new();
        for station in stations {
            let linger = station.config.options.linger.min(LAST_LINGER);
            closing.spawn(async move { station.context.shutdown(linger).await });
        }
        while let Some(cut) = closing.join_next().await {
            drained.cut_connections += cut.unwrap_or_default();
        }
        verdict.map(|()| drained)
    }
}

impl Job {
    /// Runs until `stop`. At a reload, the current job finishes before the next one starts.
    async fn run_with_reloads(
        mut self,
        next: Arc<NextJob>,
        stop: CancellationToken,
        until: impl Fn() -> Instant + Clone + Send + Sync + 'static,
    ) {
        loop {
            let replaced = stop.child_token();
            let mut running = pin!(self.run(replaced.clone(), &stop, until.clone()));
            self = tokio::select! {
                biased;
                job = next.take() => job,
                _ = &mut running => return,
            };
            replaced.cancel();
            if let (Some(previous), Self::Pusher(job)) = (running.await, &mut self) {
                job.take_over(previous);
            }
        }
    }

    /// Runs until `stop`, which a reload or `shutdown` cancels. Returns a pusher for the next job
    /// to take over.
    async fn run(
        self,
        stop: CancellationToken,
        shutdown: &CancellationToken,
        until: impl Fn() -> Instant + Send + Sync + 'static,
    ) -> Option<Pusher> {
        match self {
            Self::Idle => stop.cancelled().await,
            Self::Subscriber(job) => job.run(stop).await,
            Self::Publisher(job) => job.run(stop).await,
            Self::Puller(job) => job.run(stop, shutdown).await,
            Self::Pusher(mut job) => {
                job.run(stop).await;
                return Some(*job);
            }
            Self::Requests(job) => job.run(stop, until).await,
            Self::Workers(job) => job.run(stop, until).await,
        }
        None
    }
}

impl Config {
    /// Finds what [`ZmqAdapter::new`] would refuse, without a fabric: pairs that are none, promises that nobody keeps, messages
    /// that two want, options that do not go together. [zmq 17.2]
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with the first reason found.
    pub fn check(&self) -> Result<(), ConfigError> {
        check(self)?;
        for socket in &self.sockets {
            let checked = options(socket).validate(socket.pattern.socket_type());
            checked.map_err(|source| ConfigError::Socket {
                socket: Arc::clone(&socket.name),
                source,
            })?;
        }
        Ok(())
    }
}

fn check(config: &Config) -> Result<(), ConfigError> {
    for (at, socket) in config.sockets.iter().enumerate() {
        if config.sockets[..at].iter().any(|it| it.name == socket.name) {
            let socket = Arc::clone(&socket.name);
            return Err(ConfigError::Twice { socket });
        }
    }
    let mut taken: Vec<&Arc<str>> = Vec::new();
    let ingress = config
        .ingress
        .iter()
        .map(|end| (&end.route, &end.socket, true));
    let egress = config
        .egress
        .iter()
        .map(|end| (&end.route, &end.socket, false));
    for (route, name, is_source) in ingress.chain(egress) {
        let id = || route.id.clone();
        let Some(socket) = config.sockets.iter().find(|it| it.name == *name) else {
            return Err(ConfigError::NoSocket {
                route: id(),
                socket: Arc::clone(name),
            });
        };
        let (fits, role): (&[Pattern], _) = match (is_source, route.is_request) {
            (true, false) => (&[Pattern::Publish, Pattern::Push], "a source of messages"),
            (true, true) => (&[Pattern::Request], "a source of requests"),
            (false, false) => (
                &[Pattern::Subscribe, Pattern::Pull],
                "a destination of messages",
            ),
            (false, true) => (&[Pattern::Reply], "a destination of requests"),
        };
        if !fits.contains(&socket.pattern.joins()) {
            return Err(ConfigError::Role {
                route: id(),
                socket: socket.pattern.as_str(),
                role,
            });
        }
        if route.delivery != DeliveryClass::AtMostOnce {
            return Err(ConfigError::Promise { route: id() });
        }
        if socket.pattern.has_one_taker() {
            if taken.contains(&name) {
                return Err(ConfigError::Taken {
                    route: id(),
                    socket: Arc::clone(name),
                });
            }
            taken.push(name);
        }
    }
    Ok(())
}

fn station(
    config: &Config,
    socket: &SocketConfig,
    fabric: &Arc<dyn Fabric>,
    grants: &Arc<[Grant]>,
) -> Result<Station, ConfigError> {
    let is_listener = matches!(socket.side, Side::Listener(_));
    let metrics = Arc::new(SocketMetrics::new(is_listener, Instant::now()));
    let context = Context::new();
    let door = match &socket.side {
        Side::Broker => None,
        Side::Listener(auth) => {
            let door = Arc::new(Door {
                listener: Arc::clone(&socket.name),
                pattern: socket.pattern,
                auth: auth.clone(),
                grants: Arc::clone(grants),
                limits: config.limits,
                pressure: fabric.pressure(),
                metrics: Arc::clone(&metrics),
                socket: OnceLock::new(),
            });
            context.set_zap_handler(Judge(Arc::clone(&door)));
            Some(door)
        }
    };
    let kind = socket.pattern.socket_type();
    let handle = Handle::new(&context, kind, options(socket)).map_err(|source| {
        let socket = Arc::clone(&socket.name);
        ConfigError::Socket { socket, source }
    })?;
    // `Station::dial_again` retries refused endpoints, so a refusal must not end the socket's task.
    lock(&handle.shared.core).owner_reconnects = true;
    // Subscribers and PULL peers send no messages that a route could dead-letter.
    lock(&handle.shared.core).truncates = !matches!(kind, SocketType::XPub | SocketType::Push);
    metrics.reads(&handle.shared);
    if let Some(door) = door {
        let _: Result<(), _> = door.socket.set(Arc::downgrade(&handle.shared)); // there is one
    }
    Ok(Station {
        config: socket.clone(),
        early_events: Mutex::new(Some(handle.monitor(u32::MAX))),
        socket: handle,
        metrics,
        fabric: Arc::clone(fabric),
        grants: Arc::clone(grants),
        routes: Mutex::default(),
        next_sinks: Arc::default(),
        context,
        known: Mutex::new(HashMap::new()),
    })
}

/// The options as configured, with those that the bridge decides itself.
fn options(socket: &SocketConfig) -> SocketOptions {
    let mut options = socket.options.clone();
    options.max_message_bytes = (socket.max_message_bytes + OVERHEAD_BYTES) as u64;
    if let Side::Listener(auth) = &socket.side {
        options.security = auth.security();
        // With a domain the handler is asked for NULL too.
        "weida".clone_into(&mut options.zap_domain);
    }
    match socket.pattern {
        // Nobody gets a message before his subscription is allowed.
        SocketPattern::Pub | SocketPattern::XPub => options.xpub_manual = true,
        // Work for somebody who is not there would wait for him while others are idle.
        SocketPattern::Push | SocketPattern::Dealer | SocketPattern::Req => {
            options.immediate = true
        }
        // Whoever proves the same key may take its id over; a claim alone takes nothing. [weida S8-34]
        SocketPattern::Router | SocketPattern::Rep => {
            options.router_duplicate = DuplicatePolicy::HandoverIfSameKey;
        }
        _ => {}
    }
    options
}

/// Attaches to the routes of a socket.
pub(super) fn job(
    config: &Config,
    station: &Arc<Station>,
    fabric: &dyn Fabric,
) -> Result<(Job, RouteEnds), ConfigError> {
    let socket = &station.config;
    let ingress = config
        .ingress
        .iter()
        .filter(|end| end.socket == socket.name);
    let intakes = ingress.map(|end| Intake::new(end.clone(), socket, fabric));
    let mut intakes = intakes.collect::<Result<Vec<_>, _>>()?;
    let egress = config.egress.iter().filter(|end| end.socket == socket.name);
    let sinks = egress.map(|end| Sink::new(end.clone(), socket, fabric));
    let sinks = sinks.collect::<Result<Vec<_>, _>>()?;
    let ends = RouteEnds {
        sources: intakes.iter().map(|intake| intake.source.fork()).collect(),
        sinks: sinks
            .iter()
            .map(|sink| (sink.config.route.id.clone(), sink.handle.completer()))
            .collect(),
    };
    let sinks = Sinks::new(sinks, &station.next_sinks);
    let station = Arc::clone(station);
    let job = match station.config.pattern.joins() {
        Pattern::Publish if !intakes.is_empty() => {
            Job::Subscriber(Box::new(Subscriber::new(station, intakes)))
        }
        // Also without a route: whoever subscribes hears that nothing comes.
        Pattern::Subscribe => {
            let routes = sinks.routes.iter().map(|it| &it.config);
            let subscriptions = Subscriptions::new(config.limits, routes);
            Job::Publisher(Box::new(Publisher {
                station,
                sinks,
                subscriptions,
            }))
        }
        Pattern::Push => match intakes.pop() {
            Some(intake) => Job::Puller(Box::new(Puller { station, intake })),
            None => Job::Idle,
        },
        Pattern::Pull => Job::Pusher(Box::new(Pusher { station, sinks })),
        Pattern::Request => match intakes.pop() {
            Some(intake) => Job::Requests(Box::new(Requests {
                station,
                intake,
                pending: HashMap::new(),
            })),
            None => Job::Idle,
        },
        Pattern::Reply if !sinks.routes.is_empty() => {
            Job::Workers(Box::new(Workers::new(station, sinks)))
        }
        _ => Job::Idle,
    };
    Ok((job, ends))
}
