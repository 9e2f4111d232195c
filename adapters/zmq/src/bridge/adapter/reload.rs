//! Replaces the routes and access rules of a socket without closing it.
//!
//! ZeroMQ has no acknowledgements, so closing a socket would lose the messages in its queues and
//! in its connections.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;
use weida_bridge::access::acl::AclRule;
use weida_bridge::adapter::{
    Component, ComponentContext, ComponentError, PreparedReload, Reload, ReloadPlan,
};
use weida_bridge::config::{Bind, Limits};
use weida_bridge::{BoxFuture, RouteId, RouteTableError, SinkHandle, SourceHandle};

use super::{SocketRole, ZmqAdapter, max_message_bytes, socket_routes};
use crate::CurveKey;
use crate::bridge::config::settings::{Side, SocketRoutes};
use crate::bridge::listener::gate::SocketGate;
use crate::bridge::routes::forwarder::Forwarder;
use crate::bridge::socket_context::{RouteHandles, SocketContext};
use crate::bridge::{SocketPattern, ZmqSocket};

/// How long a reload waits for a socket that is still busy with an earlier reload.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The forwarder that replaces a socket's current one. A later reload overwrites it.
#[derive(Debug, Default)]
pub(crate) struct NextForwarder {
    forwarder: Mutex<Option<Forwarder>>,
    changed: Notify,
    taken: Notify,
}

impl NextForwarder {
    fn set(&self, forwarder: Forwarder) {
        *self.forwarder.lock() = Some(forwarder);
        self.changed.notify_one();
    }

    /// Waits for a reload. Cancel safe.
    pub(crate) async fn take(&self) -> Forwarder {
        loop {
            if let Some(forwarder) = self.forwarder.lock().take() {
                self.taken.notify_waiters();
                return forwarder;
            }
            self.changed.notified().await;
        }
    }
}

impl<R: SocketRole> Component<ZmqAdapter<R>> for ZmqSocket {
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, ZmqAdapter<R>>) -> Reload {
        let mut current = plan.current.clone();
        current.acl.clone_from(&plan.next.acl);
        let allowed_keys = &plan.next.instance().options.allowed_keys;
        current.instances[0]
            .options
            .allowed_keys
            .clone_from(allowed_keys);
        // A socket limit above the routes' limits is harmless, because each route enforces its own.
        let socket_fits = current.same_apart_from_routes(plan.next)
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
            plan.recreated_routes.extend(sinks);
            Reload::InPlace
        } else {
            Reload::Restart
        }
    }

    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, ZmqAdapter<R>>,
        cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        let Some((socket_context, next_forwarder)) = self
            .socket_context
            .upgrade()
            .zip(self.next_forwarder.upgrade())
        else {
            return Ok(None);
        };
        let routes = socket_routes(plan.next);
        let gate = Arc::clone(&socket_context.gate);
        // A route gets another engine if its name passes to another route, for example.
        let current = Arc::clone(&socket_context.component_context.lock().routes);
        let keeps_engine = |id| Arc::ptr_eq(&current.stats(id), &cx.routes.stats(id));
        let keeps_sources = routes.sources.iter().all(|end| keeps_engine(&end.route.id));
        // Only a socket without sinks can take all of its handles again.
        let keeps_forwarder =
            routes == socket_routes(plan.current) && (keeps_sources || !routes.sinks.is_empty());
        let routes: Box<dyn PreparedReload> = if keeps_forwarder {
            Box::new(Reattach::new(socket_context, &routes, cx)?)
        } else {
            let (forwarder, route_handles) = Forwarder::new(&socket_context, &routes, &cx)?;
            Box::new(ReplaceRoutes {
                socket_context,
                next_forwarder,
                forwarder,
                route_handles,
                cx,
            })
        };
        Ok(Some(Box::new(ReplaceAccess {
            gate,
            acl: plan.next.acl.clone(),
            allowed_keys: plan.next.instance().options.allowed_keys.clone(),
            limits: plan.next.settings.limits.clone(),
            routes,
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
        if let Some(socket_context) = self.socket_context.upgrade() {
            socket_context
                .metrics
                .refresh(&socket_context.socket.shared);
        }
    }
}

impl ZmqSocket {
    /// Replaces the ACL rules and the allowed CURVE keys of a listener.
    pub fn set_access(&self, acl: Vec<AclRule>, allowed_keys: Option<BTreeSet<CurveKey>>) {
        if let Some(socket_context) = self.socket_context.upgrade() {
            socket_context
                .gate
                .reload(acl, allowed_keys, &self.settings.limits);
        }
    }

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
    ) -> Result<Option<Box<dyn PreparedReload>>, RouteTableError> {
        match self.socket_context.upgrade() {
            Some(socket_context) => Ok(Some(Box::new(Reattach::new(socket_context, routes, cx)?))),
            None => Ok(None),
        }
    }
}

/// Replaces the access rules of a socket together with its routes.
struct ReplaceAccess {
    gate: Arc<SocketGate>,
    acl: Vec<AclRule>,
    allowed_keys: Option<BTreeSet<CurveKey>>,
    limits: Limits,
    routes: Box<dyn PreparedReload>,
}

impl PreparedReload for ReplaceAccess {
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        self.routes.before_routes()
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        self.gate.reload(self.acl, self.allowed_keys, &self.limits);
        self.routes.commit()
    }
}

/// Replaces the routes of a PULL or PUSH socket, or the engines that any socket feeds.
struct ReplaceRoutes {
    socket_context: Arc<SocketContext>,
    next_forwarder: Arc<NextForwarder>,
    forwarder: Forwarder,
    route_handles: RouteHandles,
    cx: ComponentContext,
}

impl PreparedReload for ReplaceRoutes {
    /// Stops a PULL socket from reading until `commit`. During the reload, both the old and the new
    /// route may be closed, and a closed route discards its input.
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        let (pattern, next_forwarder) = (self.socket_context.config.pattern, &self.next_forwarder);
        Box::pin(async move {
            if pattern == SocketPattern::Pull {
                let taken = next_forwarder.taken.notified();
                next_forwarder.set(Forwarder::Idle);
                let _: Result<(), _> = timeout(SWITCH_TIMEOUT, taken).await;
            }
        })
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        let this = *self;
        *this.socket_context.component_context.lock() = this.cx;
        this.socket_context
            .update_routes(|routes| *routes = this.route_handles);
        this.next_forwarder.set(this.forwarder);
        Box::pin(ready(()))
    }
}

/// Attaches a socket to the new handles of its unchanged routes. A route gets new handles when
/// the component at its other end is replaced.
struct Reattach {
    socket_context: Arc<SocketContext>,
    sources: Vec<SourceHandle>,
    sinks: Vec<(RouteId, SinkHandle)>,
    cx: ComponentContext,
}

impl Reattach {
    fn new(
        socket_context: Arc<SocketContext>,
        routes: &SocketRoutes,
        cx: ComponentContext,
    ) -> Result<Self, RouteTableError> {
        let sources = routes.sources.iter().map(|end| cx.source(&end.route.id));
        let sources = sources.collect::<Result<_, _>>()?;
        let mut sinks = Vec::new();
        for end in &routes.sinks {
            match cx.sink(&end.route.id) {
                Ok(sink) => sinks.push((end.route.id.clone(), sink)),
                // The reload did not replace this route's handles, so the socket keeps the current
                // ones.
                Err(RouteTableError::SinkTaken) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self {
            socket_context,
            sources,
            sinks,
            cx,
        })
    }
}

impl PreparedReload for Reattach {
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        self.socket_context.update_routes(|routes| {
            // The forwarder's source handles stay valid. The new handles are only used to report
            // the socket's connection state.
            routes.sources = std::mem::take(&mut self.sources);
            for (route, sink) in &self.sinks {
                routes.sinks.insert(route.clone(), sink.completer());
            }
        });
        self.socket_context
            .next_sinks
            .lock()
            .extend(self.sinks.drain(..));
        Box::pin(ready(()))
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        *self.socket_context.component_context.lock() = self.cx;
        Box::pin(ready(()))
    }
}
