//! Replaces the routes of a socket without closing it.
//!
//! ZeroMQ has no acknowledgements, so closing a socket would lose the messages in its queues and
//! in its connections.

use std::sync::{Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;
use weida_bridge::{BoxFuture, Fabric, FabricError};

use super::adapter::{Job, job};
use super::config::{Config, SocketPattern};
use super::error::ConfigError;
use super::station::Station;
use crate::context::lock;

/// How long a reload waits for a socket that is still busy with an earlier reload.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The job that replaces a socket's current one. A later reload overwrites it.
#[derive(Debug, Default)]
pub(super) struct NextJob {
    job: Mutex<Option<Job>>,
    changed: Notify,
    taken: Notify,
}

impl NextJob {
    fn set(&self, job: Job) {
        *lock(&self.job) = Some(job);
        self.changed.notify_one();
    }

    /// Waits for a reload. Cancel safe.
    pub(super) async fn take(&self) -> Job {
        loop {
            if let Some(job) = lock(&self.job).take() {
                self.taken.notify_waiters();
                return job;
            }
            self.changed.notified().await;
        }
    }
}

/// A change to a socket's routes. Await it before the new routes are activated, and call its result
/// afterwards. Dropping it without polling it changes nothing.
pub type RouteSwitch = BoxFuture<'static, Box<dyn FnOnce() + Send>>;

/// A handle that gives an open socket other routes. It does not keep the socket open.
#[derive(Debug, Clone)]
pub struct ReloadHandle {
    pub(super) station: Weak<Station>,
    pub(super) next: Weak<NextJob>,
}

impl ReloadHandle {
    /// Prepares to replace the routes of a PULL or PUSH socket with those in `config`. The socket
    /// keeps its options and grants. Returns `None` for other sockets, or if the adapter has ended.
    ///
    /// # Errors
    ///
    /// Fails if `config` is invalid or `fabric` lacks one of the routes.
    pub fn replace_routes(
        &self,
        config: &Config,
        fabric: &dyn Fabric,
    ) -> Result<Option<RouteSwitch>, ConfigError> {
        let Some((station, next)) = self.station.upgrade().zip(self.next.upgrade()) else {
            return Ok(None);
        };
        if !matches!(
            station.config.pattern,
            SocketPattern::Pull | SocketPattern::Push
        ) {
            return Ok(None);
        }
        config.check()?;
        let (job, ends) = job(config, &station, fabric)?;
        Ok(Some(Box::pin(async move {
            // A closed route discards its input. The old route may close during the reload, and
            // the new one may be closed until then.
            if station.config.pattern == SocketPattern::Pull {
                let taken = next.taken.notified();
                next.set(Job::Idle);
                let _: Result<(), _> = timeout(SWITCH_TIMEOUT, taken).await;
            }
            let start: Box<dyn FnOnce() + Send> = Box::new(move || {
                station.update_routes(|routes| *routes = ends);
                next.set(job);
            });
            start
        })))
    }

    /// Prepares to attach the socket to its unchanged routes in `fabric`. A route gets new ends
    /// when the adapter at its other end is replaced. `config` is the socket's current one.
    ///
    /// # Errors
    ///
    /// Fails if `fabric` lacks one of the routes.
    pub fn reattach(
        &self,
        config: &Config,
        fabric: &dyn Fabric,
    ) -> Result<RouteSwitch, ConfigError> {
        let (mut sources, mut sinks) = (Vec::new(), Vec::new());
        for end in &config.ingress {
            let route = end.route.id.clone();
            let source = fabric.source(&route);
            sources.push(source.map_err(|source| ConfigError::Fabric { route, source })?);
        }
        for end in &config.egress {
            let route = end.route.id.clone();
            match fabric.sink(&route) {
                Ok(sink) => sinks.push((route, sink)),
                // The route keeps its ends.
                Err(FabricError::SinkTaken) => {}
                Err(source) => return Err(ConfigError::Fabric { route, source }),
            }
        }
        let station = self.station.upgrade();
        Ok(Box::pin(async move {
            if let Some(station) = station {
                station.update_routes(|routes| {
                    // The job's source handles stay valid. These only report the socket's state.
                    routes.sources = sources;
                    for (route, sink) in &sinks {
                        routes.sinks.insert(route.clone(), sink.completer());
                    }
                });
                lock(&station.next_sinks).extend(sinks);
            }
            let nothing: Box<dyn FnOnce() + Send> = Box::new(|| ());
            nothing
        }))
    }
}
