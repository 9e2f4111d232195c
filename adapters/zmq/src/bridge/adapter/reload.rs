//! Replaces the routes and access rules of a socket without closing it.
//!
//! ZeroMQ has no acknowledgements, so closing a socket would lose the messages in its queues and
//! in its connections.
//!
//! A reload in place has three steps (see `docs/internals/design.md#startup-and-reload`):
//!
//! 1. `prepare_reload` takes the handles of the next routes. It may fail, and does not touch the
//!    running socket.
//! 2. `before_routes` reports the connection state to those handles. A socket that receives like
//!    PULL stops reading if its source changes.
//! 3. `commit` switches the access rules, and passes the handles to the socket's task.
//!
//! The task's receiving half is replaced as a whole, through [`NextSource`]. Its sending half only
//! gains outputs, and keeps each until it closes, so that a removed route can still drain.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;

use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{
    Component, ComponentContext, ComponentError, Incident, PreparedReload, Reload, ReloadPlan,
    Reloadable,
};
use weida_engine::config::{Bind, Limits};
use weida_engine::{BoxFuture, RouteTableError, SourceHandle};

use super::{SocketRole, ZmqAdapter, max_message_bytes, socket_routes};
use crate::CurveKey;
use crate::bridge::config::check::current_allowed_keys;
use crate::bridge::config::settings::{Side, SinkRoute, SocketRoutes, SocketSettings};
use crate::bridge::listener::gate::SocketGate;
use crate::bridge::output::RouteOutput;
use crate::bridge::routes::forwarder::{NextSource, SourceForwarder};
use crate::bridge::socket_context::SocketContext;
use crate::bridge::{SocketPattern, ZmqSocket};

/// Returns whether `plan` changes anything but the routes, the ACL rules and the allowed keys.
fn changes_socket_settings<R: SocketRole>(plan: &ReloadPlan<'_, ZmqAdapter<R>>) -> bool {
    // Copy over what may differ and compare the rest, so that a new setting restarts by default.
    let mut current = plan.current.clone();
    current.acl.clone_from(&plan.next.acl);
    let next_keys = &plan.next.instance().options.allowed_keys;
    let options = &mut current.instances[0].options;
    options.allowed_keys.clone_from(next_keys);
    !current.same_apart_from_routes(plan.next)
}

impl<R: SocketRole> Reloadable<ZmqAdapter<R>> for ZmqSocket {
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, ZmqAdapter<R>>) -> Reload {
        if changes_socket_settings::<R>(plan) {
            return Reload::Restart;
        }
        // A publisher's limit binds only its outputs, and its subscriptions follow the routes.
        let pattern = self.settings.pattern;
        if matches!(pattern, SocketPattern::Pub | SocketPattern::XPub) {
            return Reload::InPlace;
        }
        // A socket limit above the routes' limits is harmless, because each route enforces its own.
        if max_message_bytes(plan.next) > self.settings.max_message_bytes {
            return Reload::Restart;
        }
        let current = socket_routes(plan.current);
        let next = socket_routes(plan.next);
        // A pipeline or a subscriber can switch to different routes too. Other sockets have state
        // that depends on theirs, such as open requests.
        let stays_pipeline = current.is_pipeline(pattern) && next.is_pipeline(pattern);
        let stays_subscriber =
            pattern.has_topics() && !current.sources.is_empty() && !next.sources.is_empty();
        if current == next || stays_pipeline || stays_subscriber {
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
        // A closed socket has nothing to reload.
        let Some(socket_context) = self.socket_context.upgrade() else {
            return Ok(None);
        };
        let Some(next_source) = self.next_source.upgrade() else {
            return Ok(None);
        };
        let allowed_keys = current_allowed_keys(&plan.next.instance().options)?;
        let routes = socket_routes(plan.next);
        let gate = Arc::clone(&socket_context.gate);
        let keeps_source = routes.sources == socket_routes(plan.current).sources;
        let source = if keeps_source {
            None
        } else {
            Some(ReplaceSource {
                next_source,
                forwarder: SourceForwarder::new(&socket_context, &routes, &cx)?,
                is_pipeline: routes.is_pipeline(socket_context.config.pattern),
            })
        };
        let max_bytes = max_message_bytes(plan.next);
        let routes = ReplaceRoutes::new(socket_context, &routes, source, max_bytes, cx)?;
        Ok(Some(Box::new(ReplaceAccess {
            gate,
            acl: plan.next.acl.clone(),
            allowed_keys,
            limits: plan.next.settings.limits.clone(),
            routes: Box::new(routes),
        })))
    }
}

impl Component for ZmqSocket {
    fn incidents(&self) -> Vec<Incident> {
        let socket = self.socket_context.upgrade();
        socket.map_or_else(Vec::new, |socket| socket.incidents())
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
        let Some(socket_context) = self.socket_context.upgrade() else {
            return Ok(None);
        };
        let max_bytes = self.settings.max_message_bytes;
        let routes = ReplaceRoutes::new(socket_context, routes, None, max_bytes, cx)?;
        Ok(Some(Box::new(routes)))
    }
}

/// Replaces the access rules of a socket together with its routes.
struct ReplaceAccess {
    gate: Arc<SocketGate>,
    acl: Vec<AclRule>,
    allowed_keys: Option<BTreeSet<CurveKey>>,
    limits: Limits,
    routes: Box<ReplaceRoutes>,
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

/// Replaces the receiving half of a socket.
struct ReplaceSource {
    next_source: Arc<NextSource>,
    forwarder: SourceForwarder,
    /// See [`SocketRoutes::is_pipeline`].
    is_pipeline: bool,
}

/// Attaches a socket to the handles that its routes have in the next configuration.
struct ReplaceRoutes {
    socket_context: Arc<SocketContext>,
    /// `None` if the socket feeds the same engines in the same way. Its handles then stay valid.
    source: Option<ReplaceSource>,
    /// The handles through which the socket reports its connection state.
    status_handles: Vec<SourceHandle>,
    /// The outputs of the routes that have new sink handles.
    outputs: Vec<RouteOutput>,
    /// All routes that write to the socket.
    sinks: Vec<SinkRoute>,
    cx: ComponentContext,
}

impl ReplaceRoutes {
    fn new(
        socket_context: Arc<SocketContext>,
        routes: &SocketRoutes,
        source: Option<ReplaceSource>,
        max_message_bytes: usize,
        cx: ComponentContext,
    ) -> Result<Self, RouteTableError> {
        let socket = SocketSettings {
            max_message_bytes,
            ..SocketSettings::clone(&socket_context.config)
        };
        let status_handles = routes
            .sources
            .iter()
            .map(|end| cx.source(&end.route.id))
            .collect::<Result<_, _>>()?;
        let mut outputs = Vec::new();
        for end in &routes.sinks {
            match RouteOutput::new(end.clone(), &socket, &cx) {
                Ok(output) => outputs.push(output),
                // The reload did not replace this route's handles, so the socket keeps the current
                // ones.
                Err(RouteTableError::SinkTaken) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self {
            socket_context,
            source,
            status_handles,
            outputs,
            sinks: routes.sinks.clone(),
            cx,
        })
    }
}

impl PreparedReload for ReplaceRoutes {
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        let status_handles = std::mem::take(&mut self.status_handles);
        self.socket_context
            .attach_routes(status_handles, &self.outputs);
        if let Some(source) = &self.source
            && source.is_pipeline
        {
            // Stop reading until `commit`. During the reload, both the old and the new route may be
            // closed, and a closed route discards its input.
            Box::pin(source.next_source.pause())
        } else {
            Box::pin(ready(()))
        }
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        let socket_context = self.socket_context;
        *socket_context.component_context.lock() = self.cx;
        *socket_context.next_sinks.lock() = Some(self.sinks);
        socket_context.added_outputs.lock().extend(self.outputs);
        if let Some(source) = self.source {
            source.next_source.set(source.forwarder);
        }
        // A PUB socket must repeat its subscriptions, because a route may now have another source.
        socket_context.reloaded.notify_one();
        Box::pin(ready(()))
    }
}
