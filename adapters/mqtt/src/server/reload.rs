//! Reloads a running server.
//!
//! A listener whose address is unchanged keeps its socket and its clients. A connection switches to
//! the new configuration with its next packet, and messages that wait for a route keep their order.

use std::fmt;
use std::sync::Arc;

use weida_engine::ComponentContext;
use weida_engine::adapter::ComponentError;
use weida_net::PreparedTls;

use super::MqttServer;
use super::state::{ListenerHandle, ReloadTasks, ServerState};
use crate::config::Config;
use crate::listener::{
    BoundSocket, ListenerState, ServerContext, reauthorize_retained, reauthorize_sessions,
};
use crate::routes::listener::Egress;

/// A configuration that can replace the active one. Dropping it changes nothing.
pub struct PreparedConfig {
    server: Arc<ServerState>,
    contexts: Vec<ServerContext>,
    /// The newly bound socket of each listener whose address changed.
    sockets: Vec<Option<BoundSocket>>,
    egress: Vec<Egress>,
    certificates: Vec<PreparedTls>,
    config: Config,
}

impl MqttServer {
    /// Reads the files of the next configuration, binds its new addresses, and takes the routes'
    /// source and sink handles from `cx`. A route whose sink is already taken keeps running
    /// unchanged.
    ///
    /// # Errors
    ///
    /// Fails like [`new`](Self::new), or if a change needs a restart.
    pub fn prepare(
        &self,
        config: &Config,
        cx: &ComponentContext,
    ) -> Result<PreparedConfig, ComponentError> {
        let mut certificates = Vec::new();
        let contexts = self.0.contexts(config, cx, &mut certificates)?;
        let egress = self.0.egress(config, cx)?;
        let mut sockets = Vec::new();
        for context in &contexts {
            let unchanged = self
                .0
                .listeners()
                .iter()
                .any(|handle| is_unchanged(handle, context));
            sockets.push(if unchanged {
                None
            } else {
                Some(BoundSocket::new(context, None, cx)?)
            });
        }
        Ok(PreparedConfig {
            server: Arc::clone(&self.0),
            contexts,
            sockets,
            egress,
            certificates,
            config: config.clone(),
        })
    }
}

/// Returns whether `handle` is the same listener at the same address.
fn is_unchanged(handle: &ListenerHandle, context: &ServerContext) -> bool {
    let current = handle.state.current();
    current.name == context.name && current.config.bind == context.config.bind
}

impl PreparedConfig {
    /// Activates the configuration, unless the server has stopped.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: it applies either everything or nothing.
    pub async fn apply(self) {
        let server = &self.server;
        let Ok(permit) = server.changes.reserve().await else {
            return;
        };
        server.shared.configure(&self.config);
        self.certificates.into_iter().for_each(PreparedTls::commit);
        let mut change = ReloadTasks {
            egress: self.egress,
            ..ReloadTasks::default()
        };
        let mut listeners = server.listeners();
        let mut previous = std::mem::take(&mut *listeners);
        let mut acl_changed = false;
        for (context, socket) in self.contexts.into_iter().zip(self.sockets) {
            context
                .admission
                .set_limits(&context.limits, context.config.max_sessions());
            let index = previous
                .iter()
                .position(|handle| handle.state.current().name == context.name);
            let old = index.map(|index| previous.remove(index));
            if let Some(old) = &old {
                acl_changed |= old.state.current().acl != context.acl;
            }
            listeners.push(match (old, socket) {
                (Some(old), None) => {
                    old.state.replace(context);
                    old
                }
                (old, Some(socket)) => {
                    let state = match old {
                        // Clients connected to the old address stay connected.
                        Some(old) => {
                            old.closing.cancel();
                            old.state.replace(context);
                            old.state
                        }
                        None => ListenerState::new(context),
                    };
                    let (handle, task) = ListenerHandle::new(state, socket);
                    change.listeners.push(task);
                    handle
                }
                // Unreachable: `prepare` saw this listener, and only `apply` removes listeners.
                (None, None) => continue,
            });
        }
        drop(listeners);
        for removed in &previous {
            removed.closing.cancel();
            server
                .sessions
                .close_listener_connections(&removed.state.current().name);
        }
        permit.send(change);
        let contexts = server.current_contexts();
        if acl_changed || !previous.is_empty() {
            reauthorize_sessions(&contexts);
        }
        // A password file may have changed even if the ACL has not.
        reauthorize_retained(&contexts);
        for session in server.sessions.all() {
            session.waker().wake();
        }
    }
}

impl fmt::Debug for PreparedConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedConfig")
            .field("contexts", &self.contexts)
            .finish_non_exhaustive()
    }
}
