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
use weida_bridge::{BoxFuture, RouteTableError, SourceHandle};

use super::{SocketRole, ZmqAdapter, max_message_bytes, socket_routes};
use crate::CurveKey;
use crate::bridge::ZmqSocket;
use crate::bridge::config::settings::{Side, SocketRoutes};
use crate::bridge::listener::gate::SocketGate;
use crate::bridge::routes::forwarder::SourceForwarder;
use crate::bridge::routes::sink::output::RouteOutput;
use crate::bridge::socket_context::SocketContext;

/// How long a reload waits for a socket that is still busy with an earlier reload.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The source that replaces a socket's current one. A later reload overwrites it.
#[derive(Debug, Default)]
pub(crate) struct NextSource {
    source: Mutex<Option<SourceForwarder>>,
    changed: Notify,
    taken: Notify,
}

impl NextSource {
    fn set(&self, source: SourceForwarder) {
        *self.source.lock() = Some(source);
        self.changed.notify_one();
    }

    /// Waits for a reload. Cancel safe.
    pub(crate) async fn take(&self) -> SourceForwarder {
        loop {
            if let Some(source) = self.source.lock().take() {
                self.taken.notify_waiters();
                return source;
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
        let routes = [plan.current, plan.next].map(socket_routes);
        let is_pipeline = |routes: &SocketRoutes| routes.is_pipeline(self.settings.pattern);
        if socket_fits && (routes[0] == routes[1] || routes.iter().all(is_pipeline)) {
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
        let upgraded = (self.socket_context.upgrade(), self.next_source.upgrade());
        let (Some(socket_context), Some(next_source)) = upgraded else {
            return Ok(None);
        };
        let routes = socket_routes(plan.next);
        let gate = Arc::clone(&socket_context.gate);
        let keeps_source = routes.sources == socket_routes(plan.current).sources;
        let source = (!keeps_source).then(|| SourceForwarder::new(&socket_context, &routes, &cx));
        let routes = ReplaceRoutes {
            source: source.transpose()?.map(|source| (next_source, source)),
            ..ReplaceRoutes::new(socket_context, &routes, cx)?
        };
        Ok(Some(Box::new(ReplaceAccess {
            gate,
            acl: plan.next.acl.clone(),
            allowed_keys: plan.next.instance().options.allowed_keys.clone(),
            limits: plan.next.settings.limits.clone(),
            routes: Box::new(routes),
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
        let Some(socket_context) = self.socket_context.upgrade() else {
            return Ok(None);
        };
        let routes = ReplaceRoutes::new(socket_context, routes, cx)?;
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

/// Attaches a socket to the handles that its routes have in the next configuration.
struct ReplaceRoutes {
    socket_context: Arc<SocketContext>,
    /// `None` if the socket feeds the same engines in the same way. Its handles then stay valid.
    source: Option<(Arc<NextSource>, SourceForwarder)>,
    is_pipeline: bool,
    /// The handles through which the socket reports its connection state.
    sources: Vec<SourceHandle>,
    /// The outputs of the routes that have new sink handles.
    outputs: Vec<RouteOutput>,
    cx: ComponentContext,
}

impl ReplaceRoutes {
    fn new(
        socket_context: Arc<SocketContext>,
        routes: &SocketRoutes,
        cx: ComponentContext,
    ) -> Result<Self, RouteTableError> {
        let sources = routes.sources.iter().map(|end| cx.source(&end.route.id));
        let sources = sources.collect::<Result<_, _>>()?;
        let mut outputs = Vec::new();
        for end in &routes.sinks {
            match RouteOutput::new(end.clone(), &socket_context.config, &cx) {
                Ok(output) => outputs.push(output),
                // The reload did not replace this route's handles, so the socket keeps the current
                // ones.
                Err(RouteTableError::SinkTaken) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self {
            is_pipeline: routes.is_pipeline(socket_context.config.pattern),
            socket_context,
            source: None,
            sources,
            outputs,
            cx,
        })
    }
}

impl PreparedReload for ReplaceRoutes {
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        let sources = std::mem::take(&mut self.sources);
        self.socket_context.attach_routes(sources, &self.outputs);
        let source = if self.is_pipeline {
            self.source.as_ref()
        } else {
            None
        };
        let next_source = source.map(|(next_source, _)| Arc::clone(next_source));
        Box::pin(async move {
            // Stop reading until `commit`. During the reload, both the old and the new route may be
            // closed, and a closed route discards its input.
            if let Some(next_source) = next_source {
                let taken = next_source.taken.notified();
                next_source.set(SourceForwarder::Idle);
                let _: Result<(), _> = timeout(SWITCH_TIMEOUT, taken).await;
            }
        })
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        let socket_context = self.socket_context;
        *socket_context.component_context.lock() = self.cx;
        socket_context.added_outputs.lock().extend(self.outputs);
        if let Some((next_source, source)) = self.source {
            next_source.set(source);
        }
        socket_context.reloaded.notify_one();
        Box::pin(ready(()))
    }
}
