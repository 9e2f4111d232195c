//! Runs the connections of one route in the shared reconnect loop.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_net::{BrokerUrl, Connector, Disconnect, DisconnectKind, Link, keep_connected};

use super::broker::Broker;
use super::role::{Connect, Role, Seat};
use crate::metrics::BrokerMetrics;

/// A connection that lasted this long is replaced without delay.
const STABLE: Duration = Duration::from_secs(5);

/// Connects one route to its broker.
pub(crate) struct RouteConnector {
    broker: Arc<Broker>,
    /// Names the broker and the subject, stream or bucket, for the route's status.
    target: String,
    seat: Seat,
}

impl RouteConnector {
    pub(crate) fn new(
        broker: Arc<Broker>,
        target: String,
        metrics: BrokerMetrics,
        drain: Duration,
        stop: CancellationToken,
    ) -> Self {
        let seat = Seat {
            metrics: Arc::new(metrics),
            stop,
            drain,
            alone: true,
        };
        Self {
            broker,
            target,
            seat,
        }
    }

    /// Keeps `role` connected until shutdown, or until its route is closed.
    pub(crate) async fn run(self, role: impl Role) {
        let (pool, stop) = (self.broker.pool.clone(), self.seat.stop.clone());
        let status = self.seat.metrics.status.connection();
        keep_connected(&mut Running { route: self, role }, &pool, status, &stop).await;
    }
}

struct Running<R> {
    route: RouteConnector,
    role: R,
}

impl<R: Role> Connector for Running<R> {
    type Connection = R::Connection;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<R::Connection, Disconnect> {
        tokio::select! {
            biased;
            connected = self.route.broker.connect(url, &self.route.seat.metrics) => connected,
            never = self.role.idle() => match never {},
        }
    }

    async fn serve(&mut self, connection: R::Connection, link: Link<'_>) -> Disconnect {
        let opened = Instant::now();
        self.route.seat.alone = !self.route.broker.pool.has_alternative(link.url);
        let disconnect = tokio::select! {
            biased;
            () = link.status.reconnect_requested() => Disconnect::REQUESTED,
            disconnect = self.role.serve(connection, &self.route.seat) => disconnect,
        };
        if disconnect.kind != DisconnectKind::Shutdown {
            // Before the messages in flight are completed, so that the route does not resend yet.
            self.disconnected(link.url, &disconnect);
        }
        self.role.disconnected(&disconnect, &self.route.seat);
        if disconnect.kind == DisconnectKind::LameDuck {
            self.route.broker.pool.avoid(link.url);
        }
        disconnect.with_progress(opened.elapsed() >= STABLE)
    }

    fn disconnected(&mut self, _url: &BrokerUrl, disconnect: &Disconnect) {
        self.role
            .set_state(disconnect.route_state(&self.route.target));
    }

    fn version(&self, connection: &R::Connection) -> Option<String> {
        Some(connection.facts().version.to_string())
    }

    async fn idle(&mut self) {
        match self.role.idle().await {}
    }
}
