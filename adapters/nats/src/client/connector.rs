//! The connector's public face: make, run.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, error_span};
use weida_bridge::{Fabric, RouteId, Scope};

use super::approach::Approach;
use super::config::{ConnectorConfig, ConsumerName, Origin, StreamOrigin, StreamTarget, Target};
use super::link::Link;
use super::role::{Role, Seat};
use crate::bridge::{self, Idle, Work};
use crate::error::{ConfigError, Refused, RunError};
use crate::metrics::BrokerMetrics;

/// The client of existing NATS servers, ready to dial.
///
/// ```no_run
/// use std::sync::Arc;
/// use tokio_util::sync::CancellationToken;
/// use weida_bridge::Fabric;
/// use weida_nats::client::{Broker, ConnectorConfig, NatsConnector};
///
/// # async fn demo(fabric: Arc<dyn Fabric>, stop: CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
/// let plant = Broker::new("plant", "nats://10.0.0.7".parse()?);
/// let config = ConnectorConfig { brokers: vec![plant], ..ConnectorConfig::default() };
/// NatsConnector::new(config, fabric)?.run(stop).await?;
/// # Ok(()) }
/// ```
pub struct NatsConnector {
    links: Vec<Task>,
    metrics: Vec<(Arc<str>, Arc<BrokerMetrics>)>,
    drain: Duration,
}

/// Starts a link.
type Start = Box<dyn FnOnce(&mut Scope, tracing::Span) + Send>;

/// A link that was made and not started.
struct Task {
    broker: Arc<str>,
    route: Option<RouteId>,
    run: Start,
}

impl NatsConnector {
    /// Checks everything and opens nothing.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason found.
    pub fn new(config: ConnectorConfig, fabric: Arc<dyn Fabric>) -> Result<Self, ConfigError> {
        config.check()?;
        let mut this = Self {
            links: Vec::new(),
            metrics: Vec::new(),
            drain: config.drain_timeout,
        };
        let mut refused = Vec::new();
        for broker in &config.brokers {
            let sources = config.sources.iter().filter(|it| it.broker == broker.name);
            let sinks = config.sinks.iter().filter(|it| it.broker == broker.name);
            let connections = (sources.clone().count() + sinks.clone().count()).max(1);
            let metrics = Arc::new(BrokerMetrics::new(connections, Instant::now()));
            let approach = Arc::new(Approach::new(broker.clone(), Arc::clone(&metrics)));
            this.metrics.push(((*broker.name).into(), metrics));
            let sources = sources.map(|source| {
                let work = bridge::source(&*fabric, broker, source);
                (&source.route.id, describe_origin(&source.from), work)
            });
            let sinks = sinks.map(|sink| {
                let work = bridge::sink(&*fabric, broker, sink);
                (&sink.route.id, describe_target(&sink.to), work)
            });
            let mut ends = sources.chain(sinks).enumerate().peekable();
            if ends.peek().is_none() {
                // A broker without routes shows how it is all the same.
                this.add(&approach, 0, None, "", Work::Nothing(Idle));
            }
            for (number, (route, object, work)) in ends {
                match work {
                    Ok(work) => this.add(&approach, number, Some(route.clone()), &object, work),
                    Err(source) => refused.push(Refused::Fabric {
                        route: route.as_str().into(),
                        source,
                    }),
                }
            }
        }
        match refused.is_empty() {
            true => Ok(this),
            false => Err(ConfigError { refused }),
        }
    }

    fn add(
        &mut self,
        approach: &Arc<Approach>,
        number: usize,
        route: Option<RouteId>,
        object: &str,
        work: Work,
    ) {
        let broker: Arc<str> = (*approach.broker.name).into();
        let object = format!("broker {broker:?}{object}");
        let seat = Seat {
            metrics: Arc::clone(&approach.metrics),
            stop: CancellationToken::new(),
            drain: self.drain,
            alone: true,
        };
        let approach = Arc::clone(approach);
        let run: Start = match work {
            Work::Nothing(role) => start(approach, number, object, seat, role),
            Work::Subscribe(role) => start(approach, number, object, seat, *role),
            Work::Consume(role) => start(approach, number, object, seat, *role),
            Work::Watch(role) => start(approach, number, object, seat, *role),
            Work::Publish(role) => start(approach, number, object, seat, *role),
            Work::Request(role) => start(approach, number, object, seat, *role),
        };
        self.links.push(Task { broker, route, run });
    }

    /// Counters and state of every broker, by name. They outlive the connector.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, Arc<BrokerMetrics>)> {
        self.metrics.clone()
    }

    /// Keeps every route connected until `stop`, then finishes what is on its way.
    ///
    /// # Errors
    ///
    /// [`RunError::Panicked`] when a task panicked; the others are drained first.
    ///
    /// # Cancel safety
    ///
    /// Dropped, every connection is cut and every task ends.
    pub async fn run(self, stop: CancellationToken) -> Result<(), RunError> {
        let Self { links, drain, .. } = self;
        // A little more than the links give themselves, so that they say goodbye.
        let mut scope = Scope::new(&stop, drain + Duration::from_secs(3));
        for link in links {
            let route = link.route.as_ref().map(tracing::field::display);
            let span = error_span!("broker", broker = %link.broker, route);
            (link.run)(&mut scope, span);
        }
        let mut panicked = false;
        while !stop.is_cancelled() && !panicked && scope.running() > 0 {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                Some(ended) = scope.join_next() => panicked |= ended.is_err(),
            }
        }
        panicked |= scope.finish().await.panicked > 0;
        match panicked {
            true => Err(RunError::Panicked),
            false => Ok(()),
        }
    }
}

fn describe_origin(origin: &Origin) -> String {
    match origin {
        Origin::Subject(from) => format!(", subject {:?}", from.subject.as_str()),
        Origin::Stream(StreamOrigin {
            stream, consumer, ..
        }) => match consumer {
            ConsumerName::Configured(name) => format!(", stream {stream:?}, consumer {name:?}"),
            ConsumerName::Default(_) => format!(", stream {stream:?}"),
        },
        Origin::Bucket { bucket, .. } => format!(", bucket {bucket:?}"),
    }
}

fn describe_target(target: &Target) -> String {
    match target {
        Target::Stream(StreamTarget {
            stream: Some(stream),
            ..
        }) => format!(", stream {stream:?}"),
        Target::Put { bucket } | Target::Get { bucket } => format!(", bucket {bucket:?}"),
        Target::Stream(_) | Target::Subject | Target::Ask(_) => String::new(),
    }
}

fn start<R: Role>(
    approach: Arc<Approach>,
    number: usize,
    object: String,
    seat: Seat,
    role: R,
) -> Start {
    let link = Link {
        approach,
        number,
        object,
        seat,
        role,
    };
    Box::new(move |scope: &mut Scope, span: tracing::Span| {
        let stop = scope.token().clone();
        scope.spawn(link.run(stop).instrument(span));
    })
}

impl std::fmt::Debug for NatsConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NatsConnector")
            .field("brokers", &self.metrics.len())
            .finish_non_exhaustive()
    }
}
