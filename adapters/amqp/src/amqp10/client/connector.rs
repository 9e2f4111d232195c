//! The connector's public face: make, run.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, error_span};
use weida_bridge::{Fabric, FabricError, Scope};

use super::check::{ConfigError, Refused};
use super::config::{Broker, ConnectorConfig};
use super::dialler::{Dialler, User};
use crate::amqp091::{BrokerMetrics, session};
use crate::bridge::{NodeReader, NodeWriter};
use crate::error::RunError;

/// The client of existing brokers over AMQP 1.0, ready to dial.
///
/// ```no_run
/// use std::sync::Arc;
/// use tokio_util::sync::CancellationToken;
/// use weida_amqp::amqp10::client::{Broker, Connector, ConnectorConfig};
/// use weida_bridge::Fabric;
///
/// # async fn demo(fabric: Arc<dyn Fabric>, stop: CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
/// let artemis = Broker::new("artemis", "amqp://127.0.0.1".parse()?);
/// let config = ConnectorConfig { brokers: vec![artemis], ..ConnectorConfig::default() };
/// Connector::new(config, fabric)?.run(stop).await?;
/// # Ok(()) }
/// ```
pub struct Connector {
    diallers: Vec<Dialler>,
    metrics: Vec<(Arc<str>, Arc<BrokerMetrics>)>,
    drain: Duration,
    anew: watch::Sender<()>,
}

impl Connector {
    /// Checks everything and opens nothing.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason found.
    pub fn new(config: ConnectorConfig, fabric: Arc<dyn Fabric>) -> Result<Self, ConfigError> {
        config.check()?;
        let mut made = Self {
            diallers: Vec::new(),
            metrics: Vec::new(),
            drain: config.drain_timeout,
            anew: watch::Sender::new(()),
        };
        let mut refused = Vec::new();
        for broker in &config.brokers {
            made.add(broker, &config, &fabric, &mut refused);
        }
        match refused.is_empty() {
            true => Ok(made),
            false => Err(ConfigError { refused }),
        }
    }

    fn add(
        &mut self,
        broker: &Broker,
        config: &ConnectorConfig,
        fabric: &Arc<dyn Fabric>,
        refused: &mut Vec<Refused>,
    ) {
        let sources = config.sources.iter().filter(|it| it.broker == broker.name);
        let sources: Vec<_> = sources.collect();
        let sinks = config.sinks.iter().filter(|it| it.broker == broker.name);
        let sinks: Vec<_> = sinks.collect();
        let metrics = BrokerMetrics::new(sources.len() + sinks.len(), Instant::now());
        let metrics = Arc::new(metrics);
        let shown = session(&broker.name, &broker.addrs);
        let mut users = Vec::new();
        let mut unknown = |route: &str, source: FabricError| {
            refused.push(Refused::Fabric {
                route: route.into(),
                source,
            });
        };
        let owner = &broker.container_id;
        for source in sources {
            match NodeReader::new(source.clone(), owner, &**fabric, &metrics, &shown) {
                Ok(reader) => users.push(User::Reader(Box::new(reader))),
                Err(error) => unknown(source.route.id.as_str(), error),
            }
        }
        for sink in sinks {
            match NodeWriter::new(sink.clone(), owner, &**fabric, &metrics) {
                Ok(writer) => users.push(User::Writer(Box::new(writer))),
                Err(error) => unknown(sink.route.id.as_str(), error),
            }
        }
        if users.is_empty() {
            // Without a route there is a connection all the same, so that the state of the broker is known.
            users.push(User::Nobody);
        }
        let shared = Arc::new(broker.clone());
        for (number, user) in users.into_iter().enumerate() {
            self.diallers.push(Dialler {
                broker: Arc::clone(&shared),
                metrics: Arc::clone(&metrics),
                number,
                user,
                anew: self.anew.clone(),
            });
        }
        self.metrics.push(((*broker.name).into(), metrics));
    }

    /// Counters and state of every broker, by name. They outlive the connector.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<BrokerMetrics>)> {
        self.metrics.clone()
    }

    /// What drops every connection and dials anew, also for a route that stopped because somebody took its link over.
    pub fn reconnect(&self) -> impl Fn() + Send + Sync + use<> {
        let anew = self.anew.clone();
        move || anew.send_replace(())
    }

    /// Keeps every route connected until `stop`, then settles what is on its way and says goodbye.
    ///
    /// # Errors
    ///
    /// [`RunError::Panicked`] when a task panicked; the others are drained first.
    ///
    /// # Cancel safety
    ///
    /// Dropped, every connection is cut and every task ends.
    pub async fn run(self, stop: CancellationToken) -> Result<(), RunError> {
        let Self {
            diallers, drain, ..
        } = self;
        // Last words included, which have two seconds.
        let mut routes = Scope::new(&stop, drain + Duration::from_secs(3));
        for dialler in diallers {
            let span =
                error_span!("broker", broker = %dialler.broker.name, number = dialler.number);
            let stop = routes.token().clone();
            routes.spawn(dialler.run(stop, drain).instrument(span));
        }
        let mut panicked = false;
        while !stop.is_cancelled() && !panicked {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                Some(ended) = routes.join_next(), if routes.running() > 0 => {
                    panicked |= ended.is_err();
                }
                else => stop.cancelled().await,
            }
        }
        panicked |= routes.finish().await.panicked > 0;
        match panicked {
            true => Err(RunError::Panicked),
            false => Ok(()),
        }
    }
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector")
            .field("brokers", &self.metrics.len())
            .finish_non_exhaustive()
    }
}
