//! Starts and stops one listener with its routes.

use std::fmt;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};
use weida_bridge::ComponentContext;
use weida_bridge::adapter::ComponentError;
use weida_net::ServerTls;

use super::config::{Config, DurableTerminus, bare};
use super::grants::Grants;
use super::io::{Gate, Host, accept};
use super::metrics::ListenerMetrics;
use super::termini::Termini;
use crate::bridge::{Inlet, Outflow, Questions};
use crate::error::RunError;

/// An AMQP 1.0 listener with its routes.
pub struct Server {
    host: Arc<Host>,
    tls: Option<ServerTls>,
    termini: Option<Arc<Termini>>,
    drain: Duration,
}

impl Server {
    /// Reads the certificates and takes the route ends from `cx`.
    ///
    /// # Errors
    ///
    /// Fails if a TLS file is unusable, or if `cx` lacks one of the route ends.
    pub fn new(config: Config, cx: &ComponentContext) -> Result<Self, ComponentError> {
        let listener = config.listener;
        let tls = listener.common.tls.as_ref();
        let tls = tls.map(|files| ServerTls::load(files, &[])).transpose()?;
        let (ingress, egress) = (config.ingress.into_iter(), config.egress.into_iter());
        let inlets = ingress.map(|route| Inlet::new(route, cx).map(Arc::new));
        let outlets = egress.map(|route| Outflow::new(route, cx).map(Arc::new));
        let stores = listener.options.amqp.durable_terminus == DurableTerminus::Store;
        let host = Host {
            questions: Arc::new(Questions::new()),
            attachments: Arc::default(),
            termini: config.termini.clone().filter(|_| stores),
            gate: Gate::new(&listener),
            grants: Grants(config.acl),
            metrics: Arc::new(ListenerMetrics::new(&listener.name, &cx.metrics)),
            cx: cx.clone(),
            inlets: inlets.collect::<Result<_, _>>()?,
            outlets: outlets.collect::<Result<_, _>>()?,
            config: listener,
        };
        Ok(Self {
            host: Arc::new(host),
            tls,
            termini: config.termini,
            drain: config.drain_timeout,
        })
    }

    /// Returns the listener's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Arc<ListenerMetrics> {
        &self.host.metrics
    }

    /// Returns the listener's certificates, for reloading them.
    #[must_use]
    pub const fn tls(&self) -> Option<&ServerTls> {
        self.tls.as_ref()
    }

    /// Serves the clients of `socket` until `stop`, and lets them finish what is in flight. Returns
    /// the number of connections that had to be aborted.
    ///
    /// # Errors
    ///
    /// Fails if the socket stops accepting or a task panics.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts all connections and tasks.
    pub async fn run(
        self,
        socket: TcpListener,
        stop: CancellationToken,
    ) -> Result<usize, RunError> {
        let (host, stop) = (self.host, stop.child_token());
        // An aborted predecessor has not counted its sessions down.
        host.metrics.sessions.set(0);
        let mut tasks = JoinSet::new();
        for outlet in host.outlets.iter().filter(|outlet| !outlet.moves()) {
            tasks.spawn(Arc::clone(outlet).copy(Arc::clone(&host.metrics), stop.clone()));
        }
        // These tasks outlive the connections, whose last settlements must still be stored.
        let closed = CancellationToken::new();
        if let Some(termini) = self.termini {
            review_links(&host, &termini);
            for outlet in host.outlets.iter().filter(|outlet| outlet.can_keep()) {
                let orphans = Arc::clone(outlet)
                    .look_after(Arc::clone(&host.config.name), Arc::clone(&termini));
                let closed = closed.clone();
                tasks.spawn(async move {
                    closed.run_until_cancelled(orphans).await;
                });
            }
            let closed = closed.clone();
            tasks.spawn(async move { termini.keep(closed).await });
        }
        let mut result = accept(host, self.tls, socket, &stop, self.drain).await;
        stop.cancel();
        closed.cancel();
        while let Some(ended) = tasks.join_next().await {
            if let Err(error) = ended {
                error!(%error, "route task panicked");
                result = Err(RunError::Panicked);
            }
        }
        result
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Server")
            .field(&self.host.config.name)
            .finish_non_exhaustive()
    }
}

/// Ends the durable links that this configuration no longer keeps, and warns of those that their
/// clients can no longer resume.
fn review_links(host: &Host, termini: &Termini) {
    let listener = &*host.config.name;
    termini.give_up(listener, |principal| host.keeps(principal));
    for link in termini
        .links()
        .iter()
        .filter(|link| *link.listener == *listener)
    {
        let (address, principal) = (&*link.address, &*link.principal);
        let mut outlets = host.outlets.iter().filter(|outlet| outlet.can_keep());
        let reason = if !outlets.any(|outlet| bare(&outlet.config.address) == bare(address)) {
            "no route serves the link's address"
        } else if !host.may_read(principal, address) {
            "the client's credentials or its ACL rule for this address were removed"
        } else {
            continue;
        };
        warn!(
            code = "AMQ004",
            listener,
            address,
            principal,
            reason,
            messages = link.messages,
            "durable link holds messages that its client cannot receive"
        );
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::auth::Logins;
    use weida_bridge::config::Diagnostics;
    use weida_bridge::config::testing::section;
    use weida_bridge::{BoxFuture, MemoryFabric};

    use super::*;
    use crate::amqp10::config::ListenerSettings;

    #[derive(Debug)]
    struct Ann;

    impl Logins for Ann {
        fn verify<'a>(&'a self, _user: &'a str, _password: &'a [u8]) -> BoxFuture<'a, bool> {
            Box::pin(std::future::ready(false))
        }

        fn contains(&self, user: &str) -> bool {
            user == "ann"
        }
    }

    #[test]
    fn amqp_8_who_cannot_come_back_is_known() {
        let rule = section("principals = ['user:*']\nsubscribe = ['out']");
        let config = Config {
            listener: ListenerSettings::new("amqp"),
            ingress: Vec::new(),
            egress: Vec::new(),
            acl: Vec::from_iter(rule.parse(&mut Diagnostics::default())),
            drain_timeout: Duration::ZERO,
            termini: None,
        };
        let mut cx = MemoryFabric::new().context();
        cx.logins = Arc::new(Ann);
        let server = Server::new(config, &cx).unwrap();
        for (principal, address, expected) in [
            ("user:ann", "out", true),
            ("user:ann", "/out", true),
            ("user:ann", "secret", false),
            ("user:bob", "out", false),
            ("anonymous", "out", false),
            // A rule may name its subject, which is not stored.
            ("cert:00", "out", true),
        ] {
            let may_read = server.host.may_read(principal, address);
            assert_eq!(may_read, expected, "{principal} {address}");
        }
    }
}
