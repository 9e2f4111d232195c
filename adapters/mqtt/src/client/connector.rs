//! The connector's public face: make, run.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, error_span, warn};
use weida_bridge::{Fabric, GatewayId, Scope};

use super::config::{Broker, ConnectorConfig};
use super::dial::{Dial, Tcp};
use super::link::{Link, Place};
use super::memory::Memory;
use super::metrics::BrokerMetrics;
use super::renewal::{BrokerRenewer, keeps};
use crate::bridge::{Assignment, BrokerEnds};
use crate::codec::ClientId;
use crate::config::{ConfigError, Refused};
use crate::error::RunError;
use crate::store::{Bodies, StoredBrokers, Writer};

/// How long the last changes may take once every connection is over.
const LAST_WRITE: Duration = Duration::from_secs(2);

/// The client of existing brokers, ready to dial.
///
/// ```no_run
/// use std::sync::Arc;
/// use tokio_util::sync::CancellationToken;
/// use weida_bridge::Fabric;
/// use weida_mqtt::client::{Broker, ConnectorConfig, MqttConnector};
/// use weida_mqtt::codec::ClientId;
///
/// # async fn demo(fabric: Arc<dyn Fabric>, stop: CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
/// let plant = Broker::new("plant", "mqtt://10.0.0.7".parse()?, ClientId::parse("weida-plant")?);
/// let config = ConnectorConfig { brokers: vec![plant], ..ConnectorConfig::default() };
/// MqttConnector::new(config, fabric)?.run(stop).await?;
/// # Ok(()) }
/// ```
pub struct MqttConnector {
    links: Vec<Link<Tcp>>,
    keeping: Option<Arc<Writer>>,
    metrics: Vec<(Arc<str>, Arc<BrokerMetrics>)>,
    renewer: BrokerRenewer,
    drain: Duration,
}

impl MqttConnector {
    /// Checks everything and opens nothing.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason found.
    pub fn new(config: ConnectorConfig, fabric: Arc<dyn Fabric>) -> Result<Self, ConfigError> {
        Self::build(&config, &fabric, None)
    }

    /// As [`new`](Self::new), with exchanges that outlive the process: what its last run had not finished goes on.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn with_store(
        config: ConnectorConfig,
        fabric: Arc<dyn Fabric>,
        stored: StoredBrokers,
    ) -> Result<Self, ConfigError> {
        Self::build(&config, &fabric, Some(stored))
    }

    fn build(
        config: &ConnectorConfig,
        fabric: &Arc<dyn Fabric>,
        mut stored: Option<StoredBrokers>,
    ) -> Result<Self, ConfigError> {
        config.check()?;
        let drain = config.drain_timeout;
        let mut metrics = Vec::new();
        let mut links = Vec::new();
        let mut refused = Vec::new();
        for broker in &config.brokers {
            let counters = BrokerMetrics::new(broker.connections.into(), Instant::now());
            let counters = Arc::new(counters);
            metrics.push(((*broker.name).into(), Arc::clone(&counters)));
            for number in 0..usize::from(broker.connections) {
                let session = (number, stored.as_ref());
                match link(config, broker, session, &**fabric, &counters, Tcp) {
                    Ok(link) => links.push(link),
                    Err(why) => refused.push(why),
                }
            }
        }
        if !refused.is_empty() {
            return Err(ConfigError { refused });
        }
        if let Some(stored) = &mut stored {
            restore(&mut links, stored);
        }
        Ok(Self {
            renewer: BrokerRenewer::new(config, &links),
            links,
            keeping: stored.map(|stored| stored.writer),
            metrics,
            drain,
        })
    }

    /// Counters and state of every broker, by name. They outlive the connector.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<BrokerMetrics>)> {
        self.metrics.clone()
    }

    /// Gives the brokers another configuration while the connector runs.
    #[must_use]
    pub fn renewer(&self) -> BrokerRenewer {
        self.renewer.clone()
    }

    /// Keeps every broker connected until `stop`, then finishes what is on its way.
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
            keeping,
            drain,
            ..
        } = self;
        let written = CancellationToken::new();
        let mut writing = JoinSet::new();
        if let Some(writer) = keeping {
            let written = written.clone();
            writing.spawn(async move { writer.run(Bodies::default(), written).await });
        }
        // A little more than the links give themselves, so that they say goodbye.
        let mut scope = Scope::new(&stop, drain + Duration::from_secs(3));
        for link in links {
            let span =
                error_span!("broker", broker = %link.memory.broker.name, link = link.memory.link);
            let stop = scope.token().clone();
            scope.spawn(link.run(stop).instrument(span));
        }
        let (mut panicked, mut closed) = (false, None);
        while !stop.is_cancelled() && !panicked && scope.running() > 0 {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                Some(ended) = scope.join_next() => panicked |= ended.is_err(),
                // Nobody would hear that anything is kept.
                Some(ended) = writing.join_next(), if !writing.is_empty() => {
                    match ended {
                        Ok(Err(error)) => closed = Some(error),
                        Ok(Ok(())) | Err(_) => panicked = true,
                    }
                    break;
                }
            }
        }
        panicked |= scope.finish().await.panicked > 0;
        written.cancel();
        if timeout(LAST_WRITE, writing.join_next()).await.is_err() {
            warn!("timed out writing broker session state to the store at shutdown");
        }
        match (closed, panicked) {
            (Some(error), _) => Err(RunError::Store(error)),
            (None, true) => Err(RunError::Panicked),
            (None, false) => Ok(()),
        }
    }
}

impl std::fmt::Debug for MqttConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MqttConnector")
            .field("brokers", &self.metrics.len())
            .finish_non_exhaustive()
    }
}

/// Gives every link what its session had, and what is left of sessions under former ClientIDs to another one of the same
/// broker.
pub(super) fn restore<D: Dial>(links: &mut [Link<D>], stored: &mut StoredBrokers) {
    for link in links.iter_mut().filter(|link| link.keeps) {
        let (broker, client_id) = (&link.memory.broker.name, link.client_id.as_str());
        let (rows, left) = stored.session(broker, client_id);
        rows.lives(broker, client_id);
        link.memory.restore(rows, left);
    }
    for link in links
        .iter_mut()
        .filter(|link| link.is_unused && !link.keeps)
    {
        let (rows, _) = stored.session(&link.memory.broker.name, link.client_id.as_str());
        link.spare_rows = Some(rows);
    }
    for link in links.iter_mut().filter(|link| link.keeps) {
        while let Some(former) = stored.former(&link.memory.broker.name) {
            if !former.filters.is_empty() {
                let (broker, client_id) = (&*link.memory.broker.name, &*former.row.client_id);
                warn!(
                    broker,
                    client_id,
                    "client ID changed, messages queued for the old one stay at the broker"
                );
            }
            link.memory.adopt(former);
        }
    }
    if stored.homeless() > 0 {
        warn!(
            sessions = stored.homeless(),
            "the store contains sessions for brokers that are no longer configured"
        );
    }
}

/// Returns the client ID of one of the broker's connections.
fn client_id(broker: &Broker, number: usize, stored: Option<&StoredBrokers>) -> ClientId {
    let stored = stored.filter(|_| broker.client_id_is_default);
    let stored = stored.and_then(|stored| stored.client_ids(&broker.name).min());
    let first = stored.unwrap_or(broker.client_id.as_str());
    let id = match broker.connections {
        1 => first.to_owned(),
        _ => {
            let base = stored.and_then(|id| id.strip_suffix("-1")).unwrap_or(first);
            format!("{base}-{}", number + 1)
        }
    };
    ClientId::parse(&id).unwrap_or_else(|_| broker.client_id.clone())
}

/// Returns the routes of one of the broker's connections. A filter stays with the session that has
/// it, and with the backlog there. Other routes are distributed in turn.
fn assign(
    config: &ConnectorConfig,
    broker: &Broker,
    number: usize,
    stored: Option<&StoredBrokers>,
) -> Assignment {
    let connections = usize::from(broker.connections);
    let client_ids: Vec<_> = (0..connections)
        .map(|number| client_id(broker, number, stored))
        .collect();
    let mut assignment = Assignment::default();
    let sources = config.sources.iter();
    for (index, source) in sources
        .filter(|source| source.broker == broker.name)
        .enumerate()
    {
        let has_filter = |number: &usize| {
            let client_id = client_ids[*number].as_str();
            stored.is_some_and(|stored| stored.has_filter(&broker.name, client_id, &source.filter))
        };
        let in_turn = index % connections;
        let owner = (0..connections)
            .map(|offset| (in_turn + offset) % connections)
            .find(has_filter);
        match owner.unwrap_or(in_turn) == number {
            true => assignment.sources.push(source.clone()),
            false => assignment.other_sources.push(source.clone()),
        }
    }
    let sinks = config
        .sinks
        .iter()
        .filter(|sink| sink.broker == broker.name);
    assignment.sinks = sinks.skip(number).step_by(connections).cloned().collect();
    assignment
}

/// Creates one connection of a broker with its share of the routes.
pub(super) fn link<D: Dial>(
    config: &ConnectorConfig,
    broker: &Broker,
    (number, stored): (usize, Option<&StoredBrokers>),
    fabric: &dyn Fabric,
    metrics: &Arc<BrokerMetrics>,
    dial: D,
) -> Result<Link<D>, Refused> {
    let mut broker = broker.clone();
    if number > 0 {
        // One of them speaks for all, or each would take the other's word back.
        broker.availability = None;
    }
    let broker = Arc::new(broker);
    let client_id = client_id(&broker, number, stored);
    let routes = assign(config, &broker, number, stored);
    // A session that has lost its own routes may still hold a backlog, of a removed route or of
    // another connection's.
    let has_session = stored.is_some_and(|stored| {
        stored
            .client_ids(&broker.name)
            .any(|id| id == client_id.as_str())
    });
    let may_have_backlog = routes.sources.is_empty() || keeps(&routes.other_sources, &[]);
    let keeps = keeps(&routes.sources, &routes.sinks) || (has_session && may_have_backlog);
    let is_unused = routes.sources.is_empty() && routes.sinks.is_empty();
    let requests = (GatewayId(config.gateway_id), number);
    let (ends, subscriptions) = BrokerEnds::new(fabric, &broker, metrics, requests, routes)?;
    Ok(Link {
        dial,
        client_id,
        persistent: keeps && !broker.clean_start,
        keeps,
        is_unused,
        spare_rows: None,
        drain: config.drain_timeout,
        place: Place::default(),
        orders: Arc::default(),
        memory: Memory::new(
            number,
            broker,
            Arc::clone(metrics),
            Arc::new(subscriptions),
            ends,
        ),
    })
}
