//! Runs the connections of one route in the shared reconnect loop.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_net::{
    BrokerUrl, Connector, Disconnect, DisconnectKind, ExpectedServer, OpenConnection, SinkStart,
    keep_connected, when_woken,
};

use super::broker::{Broker, Connect};
use super::handler::{ConnectionContext, ConnectionHandler};
use crate::metrics::BrokerMetrics;

/// A connection that lasted this long is replaced without delay.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// Connects one route to its broker.
pub(crate) struct RouteConnector {
    broker: Arc<Broker>,
    /// Names the broker and the subject, stream or bucket, for the route's status.
    target: String,
    context: ConnectionContext,
    /// `None` unless the route publishes.
    sink_start: Option<SinkStart>,
}

impl RouteConnector {
    pub(crate) fn new(
        broker: Arc<Broker>,
        target: String,
        metrics: BrokerMetrics,
        drain: Duration,
        sink_start: Option<SinkStart>,
        stop: CancellationToken,
    ) -> Self {
        let context = ConnectionContext {
            metrics: Arc::new(metrics),
            stop,
            drain,
            is_only_server: true,
        };
        Self {
            broker,
            target,
            context,
            sink_start,
        }
    }
}

/// A [`ConnectionHandler`] of any type.
pub(crate) trait RouteHandler: Send {
    /// Keeps the handler connected until shutdown, or until its route is closed.
    fn run(self: Box<Self>, route: RouteConnector) -> BoxFuture<'static, ()>;
}

impl<H: ConnectionHandler> RouteHandler for H {
    fn run(self: Box<Self>, route: RouteConnector) -> BoxFuture<'static, ()> {
        let pool = route.broker.pool.clone();
        let stop = route.context.stop.clone();
        let status = route.context.metrics.status.connection();
        let mut connector = HandlerConnector {
            route,
            handler: *self,
        };
        Box::pin(async move { keep_connected(&mut connector, &pool, status, &stop).await })
    }
}

struct HandlerConnector<R> {
    route: RouteConnector,
    handler: R,
}

impl<R: ConnectionHandler> Connector for HandlerConnector<R> {
    type Connection = R::Connection;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<R::Connection, Disconnect> {
        tokio::select! {
            biased;
            connected = self.route.broker.connect(url, &self.route.context.metrics) => connected,
            never = self.handler.idle() => match never {},
        }
    }

    async fn serve(&mut self, connection: R::Connection, open: OpenConnection<'_>) -> Disconnect {
        let opened = Instant::now();
        self.route.context.is_only_server = !self.route.broker.pool.has_alternative(open.url);
        if let Some(start) = &self.route.sink_start {
            let stop = &self.route.context.stop;
            stop.run_until_cancelled(start.wait_for_sources()).await;
        }
        let disconnect = tokio::select! {
            biased;
            () = when_woken(open.status.reconnect_requested()) => Disconnect::REQUESTED,
            disconnect = self.handler.serve(connection, &self.route.context) => disconnect,
        };
        if disconnect.kind != DisconnectKind::Shutdown {
            // Report the new state before completing the messages in flight, so that the route does
            // not resend them yet.
            self.disconnected(open.url, &disconnect);
        }
        self.handler.disconnected(&disconnect);
        disconnect.with_progress(opened.elapsed() >= STABLE_AFTER)
    }

    fn disconnected(&mut self, _url: &BrokerUrl, disconnect: &Disconnect) {
        self.handler
            .set_state(disconnect.route_state(&self.route.target));
    }

    fn expected_server(&self, _: &BrokerUrl) -> Option<ExpectedServer> {
        Some(self.route.broker.expected_server())
    }

    fn version(&self, connection: &R::Connection) -> Option<String> {
        Some(connection.server_info().version.to_string())
    }

    async fn idle(&mut self) {
        match self.handler.idle().await {}
    }
}
