//! Reloads a running server.
//!
//! A listener whose address is unchanged keeps its socket and its clients. A connection switches to
//! the new configuration with its next packet, and messages that wait for a route keep their order.

use std::fmt;
use std::sync::Arc;

use weida_bridge::ComponentContext;
use weida_bridge::adapter::ComponentError;

use super::MqttServer;
use super::plan::{Change, Core, Open};
use crate::bridge::{Egress, IngressRoutes};
use crate::config::{Config, Limits};
use crate::io::{Host, Opened, Site};

/// A configuration that can replace the active one. Dropping it changes nothing.
pub struct PreparedConfig {
    core: Arc<Core>,
    hosts: Vec<Host<IngressRoutes>>,
    /// The socket of each host whose address is new.
    opened: Vec<Option<Opened>>,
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
        let mut opened = Vec::new();
        for host in &hosts {
            let stays = self.0.open().iter().any(|open| stays(open, host));
            opened.push(match stays {
                true => None,
                false => Some(Opened::new(&host.config, None)?),
            });
        }
        Ok(PreparedConfig {
            core: Arc::clone(&self.0),
            hosts,
            opened,
            egress,
            limits: config.limits.clone(),
        })
    }
}

/// Whether the listener is open where it is to be.
fn stays(open: &Open, host: &Host<IngressRoutes>) -> bool {
    let now = open.site.now();
    now.name == host.name && now.config.bind == host.config.bind
}

impl PreparedConfig {
    /// Activates the configuration, unless the server has stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropped, it changes nothing, or everything when it was polled to its end.
    pub async fn apply(self) {
        let core = &self.core;
        let Ok(place) = core.changes.reserve().await else {
            return;
        };
        core.gate.bound(self.limits.clone());
        core.sessions.bound(&self.limits);
        let (messages, bytes) = (self.limits.max_retained, self.limits.max_retained_bytes);
        core.retained.bound(messages.get(), bytes.get());
        let mut change = Change {
            egress: self.egress,
            ..Change::default()
        };
        let mut open = core.open();
        let mut before = std::mem::take(&mut *open);
        let mut regranted = false;
        for (host, opened) in self.hosts.into_iter().zip(self.opened) {
            let at = before.iter().position(|it| it.site.now().name == host.name);
            let old = at.map(|at| before.remove(at));
            if let Some(old) = &old {
                regranted |= old.site.now().grants != host.grants;
            }
            open.push(match (old, opened) {
                (Some(old), None) => {
                    old.site.renew(host);
                    old
                }
                (old, Some(opened)) => {
                    let site = match old {
                        // Who is connected at the old address stays.
                        Some(old) => {
                            old.closing.cancel();
                            old.site.renew(host);
                            old.site
                        }
                        None => Site::new(host),
                    };
                    let (open, served) = Open::new(site, opened);
                    change.listeners.push(served);
                    open
                }
                // Its socket was there when this was prepared, and only this takes one away.
                (None, None) => continue,
            });
        }
        drop(open);
        for gone in &before {
            gone.closing.cancel();
            core.sessions.end_connections_at(&gone.site.now().name);
        }
        place.send(change);
        core.sessions.renew(regranted);
    }
}

impl fmt::Debug for PreparedConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedConfig")
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}
