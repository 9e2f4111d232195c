//! Another configuration for brokers that are dialled already: a link takes it up between two connections, with everything that is
//! unfinished. [gateway 7.4]

use std::collections::{HashSet, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use weida_bridge::{DeliveryClass, Fabric, GatewayId, RouteId};

use super::config::{Broker, BrokerSink, BrokerSource, ConnectorConfig};
use super::link::Link;
use super::memory::Memory;
use super::metrics::BrokerMetrics;
use super::plan::Subscriptions;
use crate::bridge::{Assignment, BrokerEnds};
use crate::codec::ClientId;
use crate::config::{ConfigError, Refused};

/// What a link goes on with.
pub(super) struct Fresh {
    pub(super) broker: Arc<Broker>,
    pub(super) subscriptions: Arc<Subscriptions>,
    pub(super) ends: BrokerEnds,
    /// Whether a route needs a persistent session.
    pub(super) keeps: bool,
}

/// What a running link is told. Each is taken up, in its order: a later one counts on what the earlier one brought.
#[derive(Default)]
pub(super) struct Orders {
    line: Mutex<VecDeque<Fresh>>,
    told: Notify,
    /// Its routes go on elsewhere.
    left: AtomicBool,
}

impl Orders {
    pub(super) fn give(&self, fresh: Fresh) {
        self.line().push_back(fresh);
        self.told.notify_one();
    }

    pub(super) fn take(&self) -> Option<Fresh> {
        self.line().pop_front()
    }

    /// When there is something to take. Never missed, and at most once too often.
    pub(super) async fn told(&self) {
        self.told.notified().await;
    }

    /// Whether its routes go on elsewhere, with what they had sent here.
    pub(super) fn is_left(&self) -> bool {
        self.left.load(Ordering::Acquire)
    }

    fn line(&self) -> MutexGuard<'_, VecDeque<Fresh>> {
        self.line.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A link that runs, as others know it.
struct Open {
    broker: Box<str>,
    /// `None` if it is the default.
    client_id: Option<ClientId>,
    /// More than one share the routes by their number: which has which would change.
    is_alone: bool,
    /// Whether it has a persistent session or can start one.
    may_keep: bool,
    /// The routes of the latest configuration.
    routes: Mutex<HashSet<RouteId>>,
    metrics: Arc<BrokerMetrics>,
    orders: Arc<Orders>,
}

impl Open {
    fn routes(&self) -> MutexGuard<'_, HashSet<RouteId>> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives the brokers of a running connector another configuration.
#[derive(Clone)]
pub struct BrokerRenewer {
    links: Arc<[Open]>,
}

/// What is the same as before.
pub trait Unchanged {
    /// Everything that is said of the broker itself.
    fn broker(&self, name: &str) -> bool;
    /// The route, whose handles then remain valid.
    fn route(&self, id: &RouteId) -> bool;
}

/// A configuration that the brokers can go on with. Dropped, it changes nothing.
pub struct BrokerRenewal {
    links: Arc<[Open]>,
    fresh: Vec<(usize, Fresh, HashSet<RouteId>)>,
}

/// Whether a route needs more than QoS 0 at the broker.
pub(super) fn keeps(sources: &[BrokerSource], sinks: &[BrokerSink]) -> bool {
    sources
        .iter()
        .any(|source| source.route.delivery == DeliveryClass::AtLeastOnce)
        || sinks.iter().any(|sink| sink.qos > 0)
}

impl BrokerRenewer {
    pub(super) fn new<D>(config: &ConnectorConfig, links: &[Link<D>]) -> Self {
        let open = links.iter().map(|link| {
            let broker = &link.memory.broker;
            Open {
                broker: broker.name.clone(),
                client_id: explicit_client_id(broker).cloned(),
                is_alone: broker.connections == 1,
                may_keep: link.keeps || link.is_unused,
                routes: Mutex::new(routes(config, &broker.name)),
                metrics: Arc::clone(&link.memory.metrics),
                orders: Arc::clone(&link.orders),
            }
        });
        Self {
            links: open.collect(),
        }
    }

    /// The connector is about to be stopped, and the process goes on: what was under way is delivered elsewhere by its routes. It is not
    /// kept for the day on which the broker is configured again.
    pub fn leave(&self) {
        for link in self.links.iter() {
            link.orders.left.store(true, Ordering::Release);
        }
    }

    /// Checks a configuration, and takes the handles of the routes that have changed from `routes`.
    ///
    /// # Errors
    ///
    /// What is wrong with it, or changes only with a new connector; nothing has changed then.
    pub fn prepare(
        &self,
        config: &ConnectorConfig,
        routes: &dyn Fabric,
        unchanged: &dyn Unchanged,
    ) -> Result<BrokerRenewal, ConfigError> {
        config.check()?;
        let (mut refused, mut fresh) = (Vec::new(), Vec::new());
        for open in self.links.iter() {
            if config.broker(&open.broker).is_none() {
                refused.push(fixed(&open.broker, "removing the broker"));
            }
        }
        for broker in &config.brokers {
            let Some(at) = self.links.iter().position(|it| it.broker == broker.name) else {
                refused.push(fixed(&broker.name, "adding the broker"));
                continue;
            };
            let open = &self.links[at];
            let ids = self::routes(config, &broker.name);
            let same = unchanged.broker(&broker.name) && *open.routes() == ids;
            if same && ids.iter().all(|id| unchanged.route(id)) {
                continue;
            }
            let mine = |name: &str| *name == *broker.name;
            let sources = config.sources.iter().filter(|it| mine(&it.broker));
            let sinks = config.sinks.iter().filter(|it| mine(&it.broker));
            let (sources, sinks): (Vec<_>, Vec<_>) =
                (sources.cloned().collect(), sinks.cloned().collect());
            let keeps = keeps(&sources, &sinks);
            let key = if broker.connections != 1 || !open.is_alone {
                Some("changing a broker that has several `mqtt.connections`")
            } else if explicit_client_id(broker) != open.client_id.as_ref() {
                Some("`mqtt.client_id`")
            } else if keeps && !open.may_keep {
                Some("adding the first route that needs a persistent session")
            } else {
                None
            };
            if let Some(key) = key {
                refused.push(fixed(&broker.name, key));
                continue;
            }
            let broker = Arc::new(broker.clone());
            let before = open.routes();
            let unchanged = ids.intersection(&before).filter(|id| unchanged.route(id));
            let assignment = Assignment {
                sources,
                sinks,
                other_sources: Vec::new(),
                unchanged: unchanged.cloned().collect(),
            };
            let requests = (GatewayId(config.gateway_id), 0);
            let ends = BrokerEnds::new(routes, &broker, &open.metrics, requests, assignment);
            match ends {
                Ok((ends, subscriptions)) => {
                    let next = Fresh {
                        broker,
                        subscriptions: Arc::new(subscriptions),
                        ends,
                        keeps,
                    };
                    fresh.push((at, next, ids));
                }
                Err(why) => refused.push(why),
            }
        }
        match refused.is_empty() {
            true => Ok(BrokerRenewal {
                links: Arc::clone(&self.links),
                fresh,
            }),
            false => Err(ConfigError { refused }),
        }
    }
}

fn explicit_client_id(broker: &Broker) -> Option<&ClientId> {
    (!broker.client_id_is_default).then_some(&broker.client_id)
}

fn fixed(broker: &str, what: &'static str) -> Refused {
    Refused::FixedBroker {
        broker: broker.into(),
        what,
    }
}

/// The routes that end at a broker.
fn routes(config: &ConnectorConfig, broker: &str) -> HashSet<RouteId> {
    let sources = config.sources.iter().map(|it| (&it.broker, &it.route.id));
    let sinks = config.sinks.iter().map(|it| (&it.broker, &it.route.id));
    let mine = sources.chain(sinks).filter(|(name, _)| ***name == *broker);
    mine.map(|(_, id)| id.clone()).collect()
}

impl BrokerRenewal {
    /// Puts it into force: each broker that is concerned is dialled anew at once, and goes on where it was.
    pub fn commit(self) {
        for (at, fresh, ids) in self.fresh {
            let open = &self.links[at];
            *open.routes() = ids;
            open.orders.give(fresh);
        }
    }
}

impl fmt::Debug for BrokerRenewer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerRenewer")
            .field("links", &self.links.len())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for BrokerRenewal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerRenewal")
            .field("brokers", &self.fresh.len())
            .finish_non_exhaustive()
    }
}

impl Memory {
    /// Goes on with another configuration from the next connection on.
    pub(super) fn renew(&mut self, fresh: Fresh) {
        let Fresh {
            broker,
            subscriptions,
            ends,
            ..
        } = fresh;
        (self.broker, self.subscriptions) = (broker, subscriptions);
        self.ends.renew(ends);
    }
}
