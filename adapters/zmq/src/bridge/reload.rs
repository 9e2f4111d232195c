//! Replaces the routes of a socket without closing it.
//!
//! ZeroMQ has no acknowledgements, so closing a socket would lose the messages in its queues and
//! in its connections.

use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;
use weida_bridge::adapter::{
    Component, ComponentContext, ComponentError, PreparedReload, Reload, ReloadPlan,
};
use weida_bridge::config::Bind;
use weida_bridge::{BoxFuture, FabricError, RouteId, SinkHandle, SourceHandle};

use super::adapter::{SocketRole, Zmq, max_message_bytes, socket_routes};
use super::job::Job;
use super::settings::{Side, SocketRoutes};
use super::station::{RouteEnds, Station};
use super::{SocketPattern, ZmqSocket};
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

impl<R: SocketRole> Component<Zmq<R>> for ZmqSocket {
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, Zmq<R>>) -> Reload {
        // A larger size limit than the routes need does no harm, because each enforces its own.
        let socket_fits = plan.current.same_apart_from_routes(plan.next)
            && max_message_bytes(plan.next) <= self.settings.max_message_bytes;
        let routes = socket_routes(plan.next);
        if !socket_fits {
            Reload::Restart
        } else if routes == socket_routes(plan.current) {
            Reload::InPlace
        } else if matches!(
            self.settings.pattern,
            SocketPattern::Pull | SocketPattern::Push
        ) {
            let sinks = routes.sinks.into_iter().map(|sink| sink.route.id);
            plan.renewed.extend(sinks);
            Reload::InPlace
        } else {
            Reload::Restart
        }
    }

    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, Zmq<R>>,
        cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        let Some((station, next_job)) = self.station.upgrade().zip(self.next_job.upgrade()) else {
            return Ok(None);
        };
        let routes = socket_routes(plan.next);
        if routes == socket_routes(plan.current) {
            return Ok(self.reattach(&routes, cx)?);
        }
        let (job, ends) = Job::new(&station, &routes, &cx)?;
        Ok(Some(Box::new(ReplaceRoutes {
            station,
            next_job,
            job,
            ends,
            cx,
        })))
    }

    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        let named = |address: &Bind| (Arc::clone(&self.settings.name), address.clone());
        match self.settings.side {
            Side::Listener(_) => self.addresses().iter().map(named).collect(),
            Side::Broker => Vec::new(),
        }
    }

    fn refresh_metrics(&self) {
        if let Some(station) = self.station.upgrade() {
            station.metrics.refresh(&station.socket.shared);
        }
    }
}

impl ZmqSocket {
    /// Prepares to attach the socket to the handles that its unchanged `routes` have in `cx`.
    /// Returns `None` if the socket is closed.
    ///
    /// # Errors
    ///
    /// Fails if `cx` lacks one of the routes.
    pub fn reattach(
        &self,
        routes: &SocketRoutes,
        cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, FabricError> {
        match self.station.upgrade() {
            Some(station) => Ok(Some(Box::new(Reattach::new(station, routes, cx)?))),
            None => Ok(None),
        }
    }
}

/// Gives a PULL or PUSH socket other routes.
struct ReplaceRoutes {
    station: Arc<Station>,
    next_job: Arc<NextJob>,
    job: Job,
    ends: RouteEnds,
    cx: ComponentContext,
}

impl PreparedReload for ReplaceRoutes {
    /// Stops reading, because a closed route discards its input. The old route may close during
    /// the reload, and the new one may be closed until then.
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        let (pattern, next_job) = (self.station.config.pattern, &self.next_job);
        Box::pin(async move {
            if pattern == SocketPattern::Pull {
                let taken = next_job.taken.notified();
                next_job.set(Job::Idle);
                let _: Result<(), _> = timeout(SWITCH_TIMEOUT, taken).await;
            }
        })
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        let this = *self;
        *lock(&this.station.gateway) = this.cx;
        this.station.update_routes(|routes| *routes = this.ends);
        this.next_job.set(this.job);
        Box::pin(ready(()))
    }
}

/// Attaches a socket to the new handles of its unchanged routes. A route gets new handles when
/// the component at its other end is replaced.
struct Reattach {
    station: Arc<Station>,
    sources: Vec<SourceHandle>,
    sinks: Vec<(RouteId, SinkHandle)>,
    cx: ComponentContext,
}

impl Reattach {
    fn new(
        station: Arc<Station>,
        routes: &SocketRoutes,
        cx: ComponentContext,
    ) -> Result<Self, FabricError> {
        let sources = routes.sources.iter().map(|end| cx.source(&end.route.id));
        let sources = sources.collect::<Result<_, _>>()?;
        let mut sinks = Vec::new();
        for end in &routes.sinks {
            match cx.sink(&end.route.id) {
                Ok(sink) => sinks.push((end.route.id.clone(), sink)),
                // The route keeps its handles.
                Err(FabricError::SinkTaken) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self {
            station,
            sources,
            sinks,
            cx,
        })
    }
}

impl PreparedReload for Reattach {
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        self.station.update_routes(|routes| {
            // The job's source handles stay valid. These only report the socket's state.
            routes.sources = std::mem::take(&mut self.sources);
            for (route, sink) in &self.sinks {
                routes.sinks.insert(route.clone(), sink.completer());
            }
        });
        lock(&self.station.next_sinks).extend(self.sinks.drain(..));
        Box::pin(ready(()))
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        *lock(&self.station.gateway) = self.cx;
        Box::pin(ready(()))
    }
}
