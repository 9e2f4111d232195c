//! Keeps one connection to the broker open, and shares it with the routes.
//!
//! ```text
//!  connect --> open (next generation) <--> blocked --> ended --> wait --> connect
//! ```
//!
//! Channels and delivery tags belong to one generation, so a route can never acknowledge an old
//! delivery on a new connection.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, error_span, info, warn};
use weida_engine::adapter::status::{BrokerState, ConnectionStatus};
use weida_engine::{ConnectionState, Reason, remedy};
use weida_net::{BrokerUrl, Disconnect, ExpectedServer, ServerPool, keep_connected};

use super::{Connection, ConnectionEvent, Pace, open};
use crate::amqp091::config::Broker;
use crate::broker::SILENT;
use crate::metrics::BrokerMetrics;

/// How long closing the connections may take.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

const BLOCKED: &str = "the broker has blocked publishing; check its memory and disk alarms";

/// The state of a connection, as the routes observe it.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionSnapshot {
    /// The number of connections opened so far.
    pub(crate) generation: u64,
    /// The generation of the last connection that the gateway closed itself.
    pub(crate) closed_generation: u64,
    /// The open connection.
    pub(crate) connection: Option<Arc<Connection>>,
    /// The state that routes report. An open connection is not `Connected` while the broker
    /// blocks publishing on it.
    pub(crate) state: ConnectionState,
}

impl ConnectionSnapshot {
    pub(crate) const INITIAL: Self = Self {
        generation: 0,
        closed_generation: 0,
        connection: None,
        state: ConnectionState::Reconnecting(Reason::new("the broker was not reached yet")),
    };

    /// Returns the connection if it is open and not blocked.
    pub(crate) fn usable(&self) -> Option<&Arc<Connection>> {
        if !matches!(self.state, ConnectionState::Connected) {
            return None;
        }
        self.connection.as_ref()
    }
}

/// A connection to one broker that reconnects when it is lost.
pub(crate) struct ManagedConnection {
    pub(crate) broker: Arc<Broker>,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) state: watch::Sender<ConnectionSnapshot>,
    /// A suffix for the connection name that the broker displays.
    pub(crate) purpose: &'static str,
    pub(crate) pace: Pace,
}

impl ManagedConnection {
    /// Returns another connection, which uses only the address `url` of the broker.
    pub(crate) fn at(&self, url: &BrokerUrl) -> Self {
        let mut broker = Broker::clone(&self.broker);
        broker.urls = vec![url.clone()];
        Self {
            broker: Arc::new(broker),
            metrics: Arc::clone(&self.metrics),
            state: watch::Sender::new(ConnectionSnapshot::INITIAL),
            purpose: self.purpose,
            pace: self.pace,
        }
    }

    /// Resets the connection state and returns a receiver for it. Call this before each run.
    pub(crate) fn subscribe(&self) -> watch::Receiver<ConnectionSnapshot> {
        self.state.send_replace(ConnectionSnapshot::INITIAL);
        self.state.subscribe()
    }

    /// Keeps the broker connected until `work` ends. Afterwards this connection no longer affects
    /// the broker's status.
    pub(crate) async fn run_during<T>(&self, work: impl Future<Output = T>) -> T {
        let stop = CancellationToken::new();
        let work = async {
            let _stop = stop.clone().drop_guard();
            work.await
        };
        let pool = self.broker.pool();
        let status = self.metrics.status.connection();
        tokio::join!(self.run(&pool, status, &stop), work).1
    }

    /// Keeps the broker connected until `stop`.
    pub(crate) async fn run(
        mut self: &Self,
        pool: &ServerPool,
        status: ConnectionStatus,
        stop: &CancellationToken,
    ) {
        let span = error_span!("broker", broker = %self.broker.name, purpose = self.purpose);
        keep_connected(&mut self, pool, status, stop)
            .instrument(span)
            .await;
        self.set_closed(ConnectionState::Reconnecting(
            Disconnect::SHUTDOWN.reason.into(),
        ));
    }

    fn set_blocked(&self, reason: Option<&str>) {
        self.metrics.set_blocked(reason.is_some(), Instant::now());
        let state = reason.map_or(ConnectionState::Connected, |reason| {
            let broker = &self.broker.name;
            let reason = format!("broker {broker:?} has blocked publishing: {reason}");
            ConnectionState::Reconnecting(Reason::from(reason).with_remedy(remedy::FREE_SPACE))
        });
        self.state.send_modify(|snapshot| snapshot.state = state);
    }

    fn set_closed(&self, state: ConnectionState) {
        self.state
            .send_modify(|snapshot| (snapshot.connection, snapshot.state) = (None, state));
    }
}

impl weida_net::Connector for &ManagedConnection {
    type Connection = Connection;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Connection, Disconnect> {
        open(&self.broker, url, self.purpose, self.pace).await
    }

    async fn serve(
        &mut self,
        connection: Connection,
        link: weida_net::OpenConnection<'_>,
    ) -> Disconnect {
        let connection = Arc::new(connection);
        let mut events = connection.events();
        self.state.send_modify(|state| {
            *state = ConnectionSnapshot {
                generation: state.generation + 1,
                closed_generation: state.closed_generation,
                connection: Some(Arc::clone(&connection)),
                state: ConnectionState::Connected,
            };
        });
        let disconnect = loop {
            let event = tokio::select! {
                biased;
                () = link.shutdown.cancelled() => break Disconnect::SHUTDOWN,
                () = link.status.reconnect_requested() => break Disconnect::REQUESTED,
                event = events.next() => event,
            };
            match event {
                ConnectionEvent::Blocked(reason) => {
                    warn!(%reason, "broker blocked publishing");
                    link.status.set(
                        BrokerState::Blocked,
                        Some(Reason::advised(BLOCKED, remedy::FREE_SPACE)),
                    );
                    self.set_blocked(Some(&reason));
                }
                ConnectionEvent::Unblocked => {
                    info!("broker unblocked publishing");
                    link.status.set(BrokerState::Running, None);
                    self.set_blocked(None);
                }
                ConnectionEvent::Closed(error) => {
                    self.metrics.set_blocked(false, Instant::now());
                    if connection.is_silent() {
                        return SILENT.with_progress(true);
                    }
                    return error.to_disconnect().with_progress(true);
                }
            }
        };
        self.metrics.set_blocked(false, Instant::now());
        self.state.send_modify(|snapshot| {
            snapshot.connection = None;
            snapshot.closed_generation = snapshot.generation;
            snapshot.state = disconnect.route_state(link.url);
        });
        // A broker that has blocked the connection does not read the close.
        if timeout(CLOSE_TIMEOUT, connection.close()).await.is_err() {
            connection.give_up();
        }
        disconnect
    }

    fn expected_server(&self, _: &BrokerUrl) -> Option<ExpectedServer> {
        self.broker.expected_server()
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        self.set_closed(disconnect.route_state(url));
    }
}
