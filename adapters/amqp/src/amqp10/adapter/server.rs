//! Starts and stops one listener with its routes.

use std::fmt;
use std::net::TcpListener;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};
use weida_engine::ComponentContext;
use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{ComponentError, Incident};
use weida_engine::config::Limits;
use weida_net::ServerTls;
use weida_net::accept::SessionCounter;

use crate::amqp10::config::listener::{Config, DurableTerminus, strip_slash};
use crate::amqp10::listener::{ListenerShared, accept};
use crate::amqp10::metrics::ListenerMetrics;
use crate::amqp10::routes::listener::{IncomingAddress, OutgoingAddress, PendingRequests};
use crate::amqp10::termini::TerminusRegistry;
use crate::error::RunError;

/// An AMQP 1.0 listener with its routes.
pub struct Server {
    shared: Arc<ListenerShared>,
    termini: Option<Arc<TerminusRegistry>>,
    drain: Duration,
}

/// A handle that changes the ACL rules and the connection limits of a running listener.
#[derive(Debug, Clone)]
pub struct AccessHandle(Weak<ListenerShared>);

impl AccessHandle {
    pub(crate) fn incidents(&self, listener: &Arc<str>) -> Vec<Incident> {
        let Some(shared) = self.0.upgrade() else {
            return Vec::new();
        };
        let metrics = &shared.metrics;
        let name = metrics.slow_subscriber.name();
        let missed = metrics.copies_dropped.get();
        vec![
            Incident::slow_subscriber(Arc::clone(listener), name.as_deref(), missed),
            metrics.id_conflicts.incident(Arc::clone(listener)),
        ]
    }

    /// Applies new rules and limits. Each connection detaches the links that it may no longer use.
    pub fn reload(&self, acl: Vec<AclRule>, limits: &Limits) {
        let Some(shared) = self.0.upgrade() else {
            return;
        };
        shared
            .admission
            .set_limits(limits, shared.config.max_sessions());
        if *shared.acl.borrow() != acl {
            shared.acl.send_replace(acl);
            if let Some(termini) = &shared.termini {
                validate_durable_links(&shared, termini);
            }
        }
    }
}

impl Server {
    /// Reads the certificates, and takes the routes' sources and sinks from `cx`.
    ///
    /// # Errors
    ///
    /// Fails if a TLS file is unusable, or if `cx` lacks the source or sink of a configured route.
    pub fn new(config: Config, cx: &ComponentContext) -> Result<Self, ComponentError> {
        let listener = config.listener;
        let tls = listener.common.tls.as_ref();
        let tls = tls.map(|files| ServerTls::load_or_refuse(files, &[]));
        let ingress = config.ingress.into_iter();
        let egress = config.egress.into_iter();
        let incoming = ingress.map(|route| IncomingAddress::new(route, cx).map(Arc::new));
        let metrics = Arc::new(ListenerMetrics::new(&listener.name, &cx.metrics));
        let outgoing = egress.map(|route| OutgoingAddress::new(route, cx, &metrics).map(Arc::new));
        let termini = if listener.options.amqp.durable_terminus == DurableTerminus::Store {
            config.termini.clone()
        } else {
            None
        };
        let shared = ListenerShared {
            requests: Arc::new(PendingRequests::new()),
            temporary: Arc::default(),
            attachments: Arc::default(),
            termini,
            admission: cx.security().admission(
                &listener.name,
                &listener.limits,
                listener.max_sessions(),
            ),
            tls,
            sessions: SessionCounter::default(),
            acl: watch::Sender::new(config.acl),
            cx: cx.clone(),
            incoming: incoming.collect::<Result<_, _>>()?,
            outgoing: outgoing.collect::<Result<_, _>>()?,
            metrics,
            config: listener,
        };
        Ok(Self {
            shared: Arc::new(shared),
            termini: config.termini,
            drain: config.drain_timeout,
        })
    }

    /// Returns the listener's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Arc<ListenerMetrics> {
        &self.shared.metrics
    }

    /// Returns a handle for reloading the listener's ACL rules and connection limits.
    #[must_use]
    pub fn access(&self) -> AccessHandle {
        AccessHandle(Arc::downgrade(&self.shared))
    }

    /// Returns the listener's certificates, for reloading them.
    #[must_use]
    pub fn tls(&self) -> Option<&ServerTls> {
        self.shared.tls.as_ref()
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
        let shared = self.shared;
        let stop = stop.child_token();
        // If the previous run of this listener was aborted, it did not decrement the gauge.
        shared.metrics.sessions.set(0);
        let mut tasks = JoinSet::new();
        for sink in shared.outgoing.iter().filter(|sink| !sink.is_queue()) {
            tasks.spawn(Arc::clone(sink).run_fan_out(stop.clone()));
        }
        // These tasks outlive the connections, whose last settlements must still be stored.
        let closed = CancellationToken::new();
        if let Some(termini) = self.termini {
            validate_durable_links(&shared, &termini);
            termini.charge_links(&shared.config.name, |login| shared.account(login));
            for sink in shared
                .outgoing
                .iter()
                .filter(|sink| sink.supports_durable())
            {
                let orphans = Arc::clone(sink)
                    .run_stored(Arc::clone(&shared.config.name), Arc::clone(&termini));
                let closed = closed.clone();
                tasks.spawn(async move {
                    closed.run_until_cancelled(orphans).await;
                });
            }
            let closed = closed.clone();
            tasks.spawn(async move { termini.run(closed).await });
        }
        let mut result = accept(shared, socket, &stop, self.drain).await;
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
            .field(&self.shared.config.name)
            .finish_non_exhaustive()
    }
}

/// Deletes the durable links that this configuration no longer allows, and warns about those that
/// their clients can no longer resume.
fn validate_durable_links(shared: &ListenerShared, termini: &TerminusRegistry) {
    let listener = &*shared.config.name;
    termini.delete_disallowed(listener, |principal| shared.allows_durable_links(principal));
    for link in termini
        .links()
        .iter()
        .filter(|link| *link.listener == *listener)
    {
        let address = &*link.address;
        let principal = &*link.principal;
        let mut outgoing = shared
            .outgoing
            .iter()
            .filter(|sink| sink.supports_durable());
        let reason =
            if !outgoing.any(|sink| strip_slash(&sink.config.address) == strip_slash(address)) {
                "no route serves the link's address"
            } else if !shared.may_read(principal, address) {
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
    use weida_engine::MemoryRouteTable;
    use weida_engine::access::auth::testing::Users;
    use weida_engine::config::testing::section;
    use weida_engine::config::{AuthMethod, Diagnostics};

    use super::*;
    use crate::amqp10::config::listener::ListenerSettings;

    #[test]
    fn may_read_reflects_logins_and_acl() {
        let rule = section("principals = ['user:*']\nsubscribe = ['out']");
        let mut listener = ListenerSettings::new("amqp");
        listener.common.auth = vec![AuthMethod::Password];
        let config = Config {
            listener,
            ingress: Vec::new(),
            egress: Vec::new(),
            acl: Vec::from_iter(rule.parse(&mut Diagnostics::default())),
            drain_timeout: Duration::ZERO,
            termini: None,
        };
        let cx = MemoryRouteTable::new().context();
        cx.security()
            .set_authenticator(Arc::new(Users::new(&[("ann", "pw")])));
        let server = Server::new(config, &cx).unwrap();
        for (principal, address, expected) in [
            ("user:ann", "out", true),
            ("user:ann", "/out", true),
            ("user:ann", "secret", false),
            ("user:bob", "out", false),
            ("anonymous", "out", false),
            // An ACL rule may match the certificate's subject, which is not stored.
            ("cert:00", "out", true),
        ] {
            let may_read = server.shared.may_read(principal, address);
            assert_eq!(may_read, expected, "{principal} {address}");
        }
    }
}
