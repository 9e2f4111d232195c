//! Another configuration for a running adapter: prepared as a whole, then in force at once. [gateway 7.4]
//!
//! A listener whose address stays keeps its socket and its clients. Connections go on and take the new configuration up with
//! their next packet; what waits in front of a route waits in front of its successor.

use std::fmt;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_bridge::Fabric;

use super::plan::{Change, Core, Open};
use super::{BoundAddr, Served};
use crate::bridge::{Egress, IngressRoutes};
use crate::config::{Config, ConfigError, Limits};
use crate::error::BindError;
use crate::io::{Host, Listener, Opened, Site};
use crate::metrics::ListenerMetrics;

/// Gives a running adapter other configurations.
#[derive(Clone, Debug)]
pub struct Renewer(Arc<Core>);

/// Why another configuration is not taken; the old one goes on.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RenewalError {
    /// It is refused, or has something that only a restart changes.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
}

/// A configuration that can take the place of the running one. Dropped, it changes nothing.
pub struct Renewal {
    core: Arc<Core>,
    hosts: Vec<Host<IngressRoutes>>,
    /// Sockets of those whose address is new, by their place.
    opened: Vec<Option<Opened>>,
    egress: Vec<Egress>,
    limits: Limits,
}

impl Renewer {
    pub(super) fn new(core: &Arc<Core>) -> Self {
        Self(Arc::clone(core))
    }

    /// Counters of the listeners of now, by name.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<ListenerMetrics>)> {
        let open = self.0.open();
        let hosts = open.iter().map(|it| it.site.now());
        let each = hosts.map(|host| (Arc::clone(&host.name), Arc::clone(&host.metrics)));
        each.collect()
    }

    /// Addresses of the listeners of now, in the order of their configuration.
    #[must_use]
    pub fn local_addrs(&self) -> Vec<BoundAddr> {
        self.0.local_addrs()
    }

    /// Validates a configuration, reads its files and binds its new addresses. `fabric` has its
    /// routes. The sink of an unchanged route is already taken.
    ///
    /// # Errors
    ///
    /// Why it cannot be; nothing has changed then.
    pub fn prepare(&self, config: &Config, fabric: &dyn Fabric) -> Result<Renewal, RenewalError> {
        config.check()?;
        let mut refused = Vec::new();
        let hosts = self.0.hosts(config, fabric, &mut refused);
        let egress = self.0.egress(config, fabric, &mut refused);
        if !refused.is_empty() {
            return Err(ConfigError { refused }.into());
        }
        let mut opened = Vec::new();
        for host in &hosts {
            let stays = self.0.open().iter().any(|it| stays(it, host));
            opened.push(match stays {
                true => None,
                false => Some(Opened::new(&host.config)?),
            });
        }
        Ok(Renewal {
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

impl Renewal {
    /// Puts it into force. False when the adapter does not run any more.
    ///
    /// # Cancel safety
    ///
    /// Dropped, it changes nothing, or everything when it was polled to its end.
    pub async fn commit(self) -> bool {
        let core = &self.core;
        let Ok(place) = core.changes.reserve().await else {
            return false;
        };
        core.gate.bound(self.limits.clone());
        core.sessions.bound(&self.limits);
        let (messages, bytes) = (self.limits.max_retained, self.limits.max_retained_bytes);
        core.retained.bound(messages, bytes);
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
                    let (closing, at) = (CancellationToken::new(), opened.at.clone());
                    change.listeners.push(Served {
                        listener: Listener::new(Arc::clone(&site), opened, closing.clone()),
                        closing: closing.clone(),
                    });
                    Open { site, at, closing }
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
        true
    }
}

impl fmt::Debug for Renewal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewal")
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}
