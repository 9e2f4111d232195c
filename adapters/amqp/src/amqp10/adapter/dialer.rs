//! Keeps one route connected. Deliveries of a lost connection cannot be settled on the next one.

use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use weida_engine::ConnectionState;
use weida_net::{
    BrokerUrl, Disconnect, DisconnectKind, ExpectedServer, OpenConnection, Retry, ServerPool,
};

use crate::amqp10::client::connection::{BrokerConnection, ClientError, Product};
use crate::amqp10::config::broker::Broker;
use crate::amqp10::routes::client::{NodeReader, NodeWriter, ServeEnd};

/// The route source or sink that uses a connection.
pub(crate) enum RouteEndpoint {
    Source(Box<NodeReader>),
    Sink(Box<NodeWriter>),
    /// A broker without routes still gets a connection, so that its status is known.
    Unused,
}

impl RouteEndpoint {
    pub(crate) fn set_state(&self, state: ConnectionState) {
        match self {
            Self::Source(source) => source.set_state(state),
            Self::Sink(sink) => sink.set_state(state),
            Self::Unused => {}
        }
    }
}

/// The connection of one route, which reconnects when it is lost.
pub(crate) struct Dialer {
    pub(crate) broker: Broker,
    /// The pool of this route alone.
    pub(crate) pool: ServerPool,
    pub(crate) endpoint: RouteEndpoint,
    /// How long messages in flight may take to finish on shutdown.
    pub(crate) drain: Duration,
    /// The container ID at ActiveMQ Classic, which admits one connection for each.
    pub(crate) own_id: String,
    /// Whether the last connection was to ActiveMQ Classic.
    pub(crate) is_classic: bool,
}

impl Dialer {
    /// Opens a connection with the container ID that suits the broker. Only the broker's `open`
    /// tells which one that is, so the first connection may be replaced.
    ///
    /// Other brokers get the configured ID, because it names their durable subscriptions.
    async fn open(
        &mut self,
        url: &BrokerUrl,
        interrupted: &watch::Receiver<()>,
    ) -> Result<BrokerConnection, Disconnect> {
        let open = |as_classic| {
            let id = if as_classic {
                &self.own_id
            } else {
                self.broker.container_id()
            };
            BrokerConnection::open(&self.broker, id, url, interrupted.clone())
        };
        let mut as_classic = self.is_classic;
        let mut connection = open(as_classic).await?;
        // The `open` with which Classic refuses an ID that is in use names no product.
        let suits = |connection: &BrokerConnection, as_classic| {
            if connection.is_refused() {
                as_classic
            } else {
                as_classic == (connection.product() == Product::ActiveMq)
            }
        };
        // After a refusal, a broker that turns out not to be Classic gets its own ID again.
        for _ in 0..2 {
            if suits(&connection, as_classic) {
                break;
            }
            connection.end_sessions().await;
            connection.close().await;
            as_classic = !as_classic;
            connection = open(as_classic).await?;
        }
        if !suits(&connection, as_classic) && !connection.is_refused() {
            let reason = "the address leads to different kinds of brokers";
            return Err(Disconnect::new(DisconnectKind::Refused, reason));
        }
        self.is_classic = as_classic;
        Ok(connection)
    }
}

impl weida_net::Connector for Dialer {
    /// The connection, and a `watch` sender that makes it fail when an operator requests a
    /// reconnect. The route then cleans up as after any lost connection.
    type Connection = (BrokerConnection, watch::Sender<()>);

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Self::Connection, Disconnect> {
        let (interrupt, interrupted) = watch::channel(());
        Ok((self.open(url, &interrupted).await?, interrupt))
    }

    async fn serve(&mut self, opened: Self::Connection, link: OpenConnection<'_>) -> Disconnect {
        let (mut connection, interrupt) = opened;
        let stop = link.shutdown;
        let drain = self.drain;
        let serve = async {
            match &mut self.endpoint {
                RouteEndpoint::Source(source) => source.serve(&mut connection, stop, drain).await,
                RouteEndpoint::Sink(sink) => sink.serve(&mut connection, stop, drain).await,
                RouteEndpoint::Unused => loop {
                    let Some(event) = stop.run_until_cancelled(connection.next()).await else {
                        break Ok(ServeEnd::Stopped);
                    };
                    event?;
                },
            }
        };
        let request = async {
            link.status.reconnect_requested().await;
            interrupt.send_replace(());
            pending().await
        };
        let result = tokio::select! {
            biased;
            result = serve => result,
            never = request => never,
        };
        if matches!(result, Ok(ServeEnd::Stopped | ServeEnd::Halted)) {
            connection.end_sessions().await;
        } else if matches!(result, Err(ClientError::Silent | ClientError::Timeout)) {
            connection.progress().give_up();
        }
        connection.close().await;
        if result.as_ref().is_err_and(ClientError::lacks_replica) {
            self.pool.fail_over(link.url, Duration::ZERO);
        }
        match result {
            Ok(ServeEnd::Stopped) => Disconnect::SHUTDOWN,
            Ok(ServeEnd::Halted) => {
                let requested = stop
                    .run_until_cancelled(link.status.reconnect_requested())
                    .await;
                requested.map_or(Disconnect::SHUTDOWN, |()| Disconnect::REQUESTED)
            }
            Ok(ServeEnd::Interrupted) => {
                let reason = "the broker ended the link, possibly because of a message";
                Disconnect::new(DisconnectKind::Refused, reason)
                    .with_retry(Retry::Now)
                    .route_only()
            }
            Err(ClientError::Requested) => Disconnect::REQUESTED,
            // The broker is reachable, and the route has already reported the link error.
            Err(error @ (ClientError::Detached(_) | ClientError::Unsuitable(_))) => {
                error.to_disconnect().with_progress(true).route_only()
            }
            Err(error) => error.to_disconnect().with_progress(true),
        }
    }

    fn expected_server(&self, _: &BrokerUrl) -> Option<ExpectedServer> {
        self.broker.expected_server()
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        if !disconnect.is_route_only {
            self.endpoint.set_state(disconnect.route_state(url));
        }
    }
}
