//! Reloads a running server.
//!
//! A listener whose address is unchanged keeps its socket and its clients. A connection switches to
//! the new configuration with its next packet, and messages that wait for a route keep their order.

use std::fmt;
use std::sync::Arc;

use weida_bridge::ComponentContext;
use weida_bridge::adapter::ComponentError;

use super::MqttServer;
use super::state::{ListenerHandle, ReloadTasks, ServerState};
use crate::bridge::{Egress, IngressRoutes};
use crate::config::{Config, Limits};
use crate::io::{BoundSocket, ListenerState, ServerContext};

/// A configuration that can replace the active one. Dropping it changes nothing.
pub struct PreparedConfig {
    core: Arc<ServerState>,
    hosts: Vec<ServerContext<IngressRoutes>>,
    /// The newly bound socket of each listener whose address changed.
    sockets: Vec<Option<BoundSocket>>,
    egress: Vec<Egress>,
    limits: Limits,
}

impl MqttServer {
    /// Reads the files of the next configuration, binds its new addresses, and takes its route ends
    /// from `cx`. A route whose sink is already taken keeps running as it is.
    ///
    /// # Errors
    ///
    /// Fails like [`new`](Self::new), or if a change needs a restart.
    pub fn prepare(
        &self,
        config: &Config,
        cx: &ComponentContext,
    ) -> Result<PreparedConfig, ComponentError> {
        let hosts = self.0.hosts(config, cx)?;
        let egress = self.0.egress(config, cx)?;
        let mut sockets = Vec::new();
        for host in &hosts {
            let unchanged = self
                .0
                .listeners()
                .iter()
                .any(|handle| is_unchanged(handle, host));
            sockets.push(match unchanged {
                true => None,
                false => Some(BoundSocket::new(&host.config, None)?),
            });
        }
        Ok(PreparedConfig {
            core: Arc::clone(&self.0),
            hosts,
            sockets,
            egress,
            limits: config.limits.clone(),
        })
    }
}

/// Returns whether `handle` is the same listener at the same address.
fn is_unchanged(handle: &ListenerHandle, host: &ServerContext<IngressRoutes>) -> bool {
    let current = handle.site.current();
    current.name == host.name && current.config.bind == host.config.bind
}

impl PreparedConfig {
    /// Activates the configuration, unless the server has stopped.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: it applies either everything or nothing.
    pub async fn apply(self) {
        let core = &self.core;
        let Ok(permit) = core.changes.reserve().await else {
            return;
        };
        core.gate.set_limits(self.limits.clone());
        core.sessions.set_limits(&self.limits);
        let (messages, bytes) = (self.limits.max_retained, self.limits.max_retained_bytes);
        core.retained.set_limits(messages.get(), bytes.get());
        let mut change = ReloadTasks {
            egress: self.egress,
            ..ReloadTasks::default()
        };
        let mut listeners = core.listeners();
        let mut previous = std::mem::take(&mut *listeners);
        let mut acl_changed = false;
        for (host, socket) in self.hosts.into_iter().zip(self.sockets) {
            let index = previous
                .iter()
                .position(|handle| handle.site.current().name == host.name);
            let old = index.map(|index| previous.remove(index));
            if let Some(old) = &old {
                acl_changed |= old.site.current().acl != host.acl;
            }
            listeners.push(match (old, socket) {
                (Some(old), None) => {
                    old.site.replace(host);
                    old
                }
                (old, Some(socket)) => {
                    let site = match old {
                        // Clients connected to the old address stay connected.
                        Some(old) => {
                            old.closing.cancel();
                            old.site.replace(host);
                            old.site
                        }
                        None => ListenerState::new(host),
                    };
                    let (handle, task) = ListenerHandle::new(site, socket);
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
            core.sessions
                .close_listener_connections(&removed.site.current().name);
        }
        permit.send(change);
        core.sessions.notify_reload(acl_changed);
    }
}

impl fmt::Debug for PreparedConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedConfig")
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}
