//! The listeners' whole public face: make, bind, run.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use weida_bridge::Fabric;

use super::certificates::Certificates;
use super::config::{Config, ConfigError, ListenerConfig, Refused, bare};
use super::grants::Grants;
use super::io::{Gate, Host, Listener};
use super::metrics::ListenerMetrics;
use super::termini::Termini;
use crate::bridge::{Inlet, Outflow, Questions};
use crate::error::{BindError, RunError};

/// AMQP 1.0 listeners with their routes, ready to be bound.
///
/// ```no_run
/// use std::sync::Arc;
/// use tokio_util::sync::CancellationToken;
/// use weida_amqp::amqp10::Listeners;
/// use weida_amqp::amqp10::config::{AuthMethod, Config, ListenerConfig};
/// use weida_bridge::Fabric;
///
/// # async fn demo(fabric: Arc<dyn Fabric>, stop: CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
/// let mut listener = ListenerConfig::new("amqp", "127.0.0.1:5672".parse()?);
/// listener.auth = vec![AuthMethod::Anonymous];
/// let config = Config { listeners: vec![listener], ..Config::default() };
/// Listeners::new(config, fabric)?.run(stop).await?;
/// # Ok(()) }
/// ```
pub struct Listeners {
    hosts: Vec<(Arc<Host>, Option<Certificates>)>,
    termini: Option<Arc<Termini>>,
    drain: Duration,
}

impl Listeners {
    /// Checks everything and opens nothing: ranges, routes, certificates.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason found.
    pub fn new(config: Config, fabric: Arc<dyn Fabric>) -> Result<Self, ConfigError> {
        config.check()?;
        let mut refused = Vec::new();
        let mut hosts = Vec::new();
        for listener in &config.listeners {
            let made = host(&config, listener, &fabric, &mut refused);
            hosts.push(made);
        }
        match refused.is_empty() {
            true => Ok(Self {
                hosts,
                termini: config.termini,
                drain: config.drain_timeout,
            }),
            false => Err(ConfigError { refused }),
        }
    }

    /// Counters of every listener, by name. They outlive the listeners.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<ListenerMetrics>)> {
        let of = |host: &Arc<Host>| ((*host.config.name).into(), Arc::clone(&host.metrics));
        self.hosts.iter().map(|(host, _)| of(host)).collect()
    }

    /// What the TLS listeners show; read again, it is other certificates for whoever comes then.
    #[must_use]
    pub fn certificates(&self) -> Vec<Certificates> {
        let shown = self.hosts.iter().filter_map(|(_, tls)| tls.clone());
        shown.collect()
    }

    /// Binds every listener; none accepts yet.
    ///
    /// # Errors
    ///
    /// [`BindError`] for the first address that cannot be bound; nothing stays bound then.
    pub async fn bind(self) -> Result<Bound, BindError> {
        self.bind_with(|_| None).await
    }

    /// As [`bind`](Self::bind), with sockets that listen already: `given` is asked for the one of each listener, by name.
    ///
    /// # Errors
    ///
    /// As [`bind`](Self::bind).
    pub async fn bind_with(
        self,
        mut given: impl FnMut(&str) -> Option<std::net::TcpListener>,
    ) -> Result<Bound, BindError> {
        let mut listeners = Vec::new();
        let metrics = self.metrics();
        let (mut copying, mut kept) = (Vec::new(), Vec::new());
        for (host, tls) in self.hosts {
            if let Some(termini) = &self.termini {
                // The configuration may have been another one.
                termini.give_up(&host.config.name, |principal| host.keeps(principal));
                let can_read = |address: &str| {
                    let mut outlets = host.outlets.iter();
                    outlets.any(|it| it.can_keep() && bare(&it.config.address) == bare(address))
                };
                for link in termini.links() {
                    let (address, principal) = (&*link.address, &*link.principal);
                    if *link.listener != *host.config.name {
                        continue;
                    }
                    let reason = if !can_read(address) {
                        "no route serves the link's address"
                    } else if !host.may_read(principal, address) {
                        "the client's credentials or its grant for this address were removed"
                    } else {
                        continue;
                    };
                    warn!(code = "AMQ004", listener = %link.listener, address, principal, reason,
                        messages = link.messages, "durable link holds messages that its client cannot receive");
                }
                kept.extend(host.outlets.iter().filter(|it| it.can_keep()).cloned());
            }
            let copied = host.outlets.iter().filter(|it| !it.moves());
            copying.extend(copied.map(|it| (Arc::clone(it), Arc::clone(&host.metrics))));
            let socket = given(&host.config.name);
            let listener = Listener::bind(host, tls, socket).await?;
            info!(listener = listener.name(), addr = %listener.at(), "listening");
            listeners.push(listener);
        }
        Ok(Bound {
            listeners,
            copying,
            kept,
            termini: self.termini,
            metrics,
            drain: self.drain,
        })
    }

    /// Binds, serves, drains, returns.
    ///
    /// # Errors
    ///
    /// [`RunError`] when a listener cannot be bound or stops by itself.
    pub async fn run(self, stop: CancellationToken) -> Result<Drained, RunError> {
        self.bind().await?.run(stop).await
    }
}

impl std::fmt::Debug for Listeners {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listeners")
            .field("listeners", &self.hosts.len())
            .finish_non_exhaustive()
    }
}

/// Listeners that are bound and wait for [`run`](Self::run).
pub struct Bound {
    listeners: Vec<Listener>,
    copying: Vec<(Arc<Outflow>, Arc<ListenerMetrics>)>,
    /// Addresses whose messages may wait for clients in the store.
    kept: Vec<Arc<Outflow>>,
    termini: Option<Arc<Termini>>,
    metrics: Vec<(Arc<str>, Arc<ListenerMetrics>)>,
    drain: Duration,
}

/// Where one listener is bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BoundAddr {
    /// The listener's name.
    pub listener: Box<str>,
    /// Where it is reached, with the port that the system gave.
    pub at: SocketAddr,
}

/// How a stop went.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Drained {
    /// Connections that were cut at the deadline.
    pub cut_connections: usize,
}

impl Bound {
    /// Bound addresses, in the order of the configuration.
    #[must_use]
    pub fn local_addrs(&self) -> Vec<BoundAddr> {
        let addr = |listener: &Listener| BoundAddr {
            listener: listener.name().into(),
            at: listener.at(),
        };
        self.listeners.iter().map(addr).collect()
    }

    /// Counters of every listener, by name.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<ListenerMetrics>)> {
        self.metrics.clone()
    }

    /// Serves until `stop`, then lets every client finish what it began, says goodbye, and reports.
    ///
    /// # Errors
    ///
    /// [`RunError`] when a listener stops by itself; the others are drained first.
    ///
    /// # Cancel safety
    ///
    /// Dropped, every connection is cut and every task ends.
    pub async fn run(self, stop: CancellationToken) -> Result<Drained, RunError> {
        let stop = stop.child_token();
        let mut serving = JoinSet::new();
        let mut copying = JoinSet::new();
        for listener in self.listeners {
            serving.spawn(listener.run(stop.clone(), self.drain));
        }
        for (outlet, metrics) in self.copying {
            copying.spawn(outlet.copy(metrics, stop.clone()));
        }
        // Beyond the connections: what they settled last has to be written down as well.
        let over = CancellationToken::new();
        if let Some(termini) = self.termini {
            for outlet in self.kept {
                let looking = outlet.look_after(Arc::clone(&termini));
                let over = over.clone();
                copying.spawn(async move {
                    over.run_until_cancelled(looking).await;
                });
            }
            let over = over.clone();
            copying.spawn(async move { termini.keep(over).await });
        }
        let mut drained = Drained::default();
        let mut verdict = Ok(());
        while let Some(ended) = serving.join_next().await {
            // One that stops by itself takes the others with it.
            stop.cancel();
            match ended {
                Ok(Ok(cut)) => drained.cut_connections += cut,
                Ok(Err(error)) => verdict = Err(error),
                Err(error) => {
                    error!(%error, "listener task panicked");
                    verdict = Err(RunError::Panicked);
                }
            }
        }
        over.cancel();
        while let Some(ended) = copying.join_next().await {
            if let Err(error) = ended {
                error!(%error, "route task panicked");
                verdict = Err(RunError::Panicked);
            }
        }
        verdict.map(|()| drained)
    }
}

impl std::fmt::Debug for Bound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bound")
            .field("at", &self.local_addrs())
            .finish_non_exhaustive()
    }
}

/// One listener with its share of the routes.
fn host(
    config: &Config,
    listener: &ListenerConfig,
    fabric: &Arc<dyn Fabric>,
    refused: &mut Vec<Refused>,
) -> (Arc<Host>, Option<Certificates>) {
    let tls = listener.tls.as_ref().and_then(|files| {
        let read = Certificates::read(files).map_err(|source| {
            let listener = listener.name.clone();
            refused.push(Refused::Tls { listener, source });
        });
        read.ok()
    });
    let mut inlets = Vec::new();
    for route in config
        .ingress
        .iter()
        .filter(|it| it.listener == listener.name)
    {
        match Inlet::new(route.clone(), &**fabric) {
            Ok(inlet) => inlets.push(Arc::new(inlet)),
            Err(source) => refused.push(Refused::Fabric {
                route: route.route.id.as_str().into(),
                source,
            }),
        }
    }
    let mut outlets = Vec::new();
    for route in config
        .egress
        .iter()
        .filter(|it| it.listener == listener.name)
    {
        match Outflow::new(route.clone(), &**fabric) {
            Ok(outlet) => outlets.push(Arc::new(outlet)),
            Err(source) => refused.push(Refused::Fabric {
                route: route.route.id.as_str().into(),
                source,
            }),
        }
    }
    if listener.durable_terminus && config.termini.is_none() {
        refused.push(Refused::Listener {
            listener: listener.name.clone(),
            why: "durable_terminus requires a store",
        });
    }
    let host = Host {
        questions: Arc::new(Questions::new()),
        attachments: Arc::default(),
        termini: config.termini.clone().filter(|_| listener.durable_terminus),
        gate: Gate::new(listener),
        grants: Grants::new(&config.grants, &listener.name),
        metrics: Arc::default(),
        fabric: Arc::clone(fabric),
        inlets,
        outlets,
        config: listener.clone(),
    };
    (Arc::new(host), tls)
}

#[cfg(test)]
mod tests {
    use weida_bridge::{BoxFuture, MemoryFabric};

    use super::*;
    use crate::amqp10::config::{AuthMethod, Grant, Logins};

    #[derive(Debug)]
    struct Ann;

    impl Logins for Ann {
        fn verify<'a>(&'a self, _user: &'a str, _password: &'a [u8]) -> BoxFuture<'a, bool> {
            Box::pin(std::future::ready(false))
        }

        fn may_know(&self, user: &str) -> bool {
            user == "ann"
        }
    }

    /// Messages that are kept for somebody without a login or a grant are told of. [amqp 8]
    #[test]
    fn amqp_8_who_cannot_come_back_is_known() {
        let mut listener = ListenerConfig::new("amqp", "127.0.0.1:0".parse().unwrap());
        listener.auth = vec![AuthMethod::Password];
        listener.logins = Some(Arc::new(Ann));
        let grant = Grant {
            who: vec!["user:*".into()],
            subscribe: vec!["out".into()],
            ..Grant::default()
        };
        let config = Config {
            listeners: vec![listener],
            grants: vec![grant],
            ..Config::default()
        };
        let listeners = Listeners::new(config, Arc::new(MemoryFabric::new())).unwrap();
        let (host, _) = &listeners.hosts[0];
        for (principal, address, expected) in [
            ("user:ann", "out", true),
            ("user:ann", "/out", true),
            ("user:ann", "secret", false),
            ("user:bob", "out", false),
            ("anonymous", "out", false),
            // Its grant may know it by its subject.
            ("cert:00", "out", true),
        ] {
            let may = host.may_read(principal, address);
            assert_eq!(may, expected, "{principal} {address}");
        }
    }
}
