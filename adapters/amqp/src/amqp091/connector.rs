//! The connector's public face: make, run.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, error_span};
use weida_bridge::{Fabric, FabricError, Scope};

use super::check::{ConfigError, Refused};
use super::config::{Broker, ConnectorConfig, QueueSource};
use super::link::{Link, LinkState};
use super::metrics::BrokerMetrics;
use super::peer::session;
use crate::bridge::{SidePublisher, Sink, Source};
use crate::error::RunError;

/// The client of existing brokers over AMQP 0-9-1, ready to dial.
///
/// ```no_run
/// use std::sync::Arc;
/// use tokio_util::sync::CancellationToken;
/// use weida_amqp::amqp091::{Broker, Connector, ConnectorConfig};
/// use weida_bridge::Fabric;
///
/// # async fn demo(fabric: Arc<dyn Fabric>, stop: CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
/// let rabbit = Broker::new("rabbit", "amqp://127.0.0.1".parse()?);
/// let config = ConnectorConfig { brokers: vec![rabbit], ..ConnectorConfig::default() };
/// Connector::new(config, fabric)?.run(stop).await?;
/// # Ok(()) }
/// ```
pub struct Connector {
    links: Vec<Link>,
    sources: Vec<Source>,
    sinks: Vec<Sink>,
    metrics: Vec<(Arc<str>, Arc<BrokerMetrics>)>,
    drain: Duration,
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
            links: Vec::new(),
            sources: Vec::new(),
            sinks: Vec::new(),
            metrics: Vec::new(),
            drain: config.drain_timeout,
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
        let sources: Vec<&QueueSource> = sources.collect();
        let sinks = config.sinks.iter().filter(|it| it.broker == broker.name);
        let sinks: Vec<_> = sinks.collect();
        let writers = sinks.len() + sources.iter().filter(|it| it.route.is_request).count();
        let writes = writers > 0;
        // Without a route there is one connection all the same, so that the state of the broker is known.
        let reads = !sources.is_empty() || !writes;
        let metrics = BrokerMetrics::new(usize::from(reads) + usize::from(writes), Instant::now());
        let metrics = Arc::new(metrics);
        let shared = Arc::new(broker.clone());
        let mut link = |number, purpose| {
            let (state, seen) = watch::channel(LinkState::START);
            self.links.push(Link {
                broker: Arc::clone(&shared),
                metrics: Arc::clone(&metrics),
                state,
                number,
                purpose,
            });
            seen
        };
        let reading = reads.then(|| link(0, "reads"));
        let writing = writes.then(|| link(usize::from(reads), "writes"));
        // A route without a connection of its own kind has nothing to say there.
        let silent = || watch::channel(LinkState::START).1;
        let reading = reading.unwrap_or_else(silent);
        let writing = writing.unwrap_or_else(silent);
        let shown = session(&broker.name, &broker.addrs);
        let mut unknown = |route: &str, source: FabricError| {
            refused.push(Refused::Fabric {
                route: route.into(),
                source,
            });
        };
        for source in sources {
            let side = Arc::new(SidePublisher::new(writing.clone()));
            let (state, shown) = (reading.clone(), Arc::clone(&shown));
            match Source::new(source.clone(), &**fabric, &metrics, state, side, shown) {
                Ok(source) => self.sources.push(source),
                Err(error) => unknown(source.route.id.as_str(), error),
            }
        }
        for sink in sinks {
            let state = writing.clone();
            let own_link = (writers > 1).then(|| Link {
                broker: Arc::clone(&shared),
                metrics: Arc::clone(&metrics),
                state: watch::Sender::new(LinkState::START),
                number: metrics.add_link(Instant::now()),
                purpose: "writes for one route",
            });
            match Sink::new(
                sink.clone(),
                &**fabric,
                &metrics,
                state,
                own_link,
                &broker.user_name,
            ) {
                Ok(sink) => self.sinks.push(sink),
                Err(error) => unknown(sink.route.id.as_str(), error),
            }
        }
        self.metrics.push(((*broker.name).into(), metrics));
    }

    /// Counters and state of every broker, by name. They outlive the connector.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<BrokerMetrics>)> {
        self.metrics.clone()
    }

    /// Keeps every broker connected until `stop`, then settles what is on its way and says goodbye.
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
            links,
            sources,
            sinks,
            drain,
            ..
        } = self;
        // The connections outlive the routes: what those settle at the end has to be said to somebody.
        let goodbye = Duration::from_secs(2);
        let mut connections = Scope::new(&CancellationToken::new(), goodbye);
        for link in links {
            let span = error_span!("broker", broker = %link.broker.name, purpose = link.purpose);
            let stop = connections.token().clone();
            connections.spawn(async move { link.run(stop).await }.instrument(span));
        }
        let mut routes = Scope::new(&stop, drain + goodbye);
        for source in sources {
            routes.spawn(source.run(routes.token().clone(), drain));
        }
        for sink in sinks {
            routes.spawn(sink.run(routes.token().clone(), drain));
        }
        let mut panicked = false;
        while !stop.is_cancelled() && !panicked {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                Some(ended) = connections.join_next(), if connections.running() > 0 => {
                    panicked |= ended.is_err();
                }
                Some(ended) = routes.join_next(), if routes.running() > 0 => {
                    panicked |= ended.is_err();
                }
                else => stop.cancelled().await,
            }
        }
        panicked |= routes.finish().await.panicked > 0;
        panicked |= connections.finish().await.panicked > 0;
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
