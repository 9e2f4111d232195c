//! Both ends of the routes to one existing broker, as its connection sees them. [mqtt 13]

use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::time::Instant;
use weida_bridge::{Direction, Fabric, FabricError, FabricErrorKind, Reach, RouteId};

use super::asking::Exchanges;
use super::sink::{Delivered, NO_REQUESTS, Sink, Sinks};
use super::source::{Asking, Source, Sources};
use crate::client::{
    Broker, BrokerMetrics, BrokerSink, BrokerSource, Ends, QosCap, Standing, Subscriptions, Wanted,
};
use crate::codec::{Publish, QoS, TopicFilter};
use crate::state::Granted;

/// The routes on one connection.
pub(crate) struct BrokerEnds {
    fabric: Arc<dyn Fabric>,
    sources: Sources,
    sinks: Sinks,
    exchanges: Exchanges,
    lower_qos: bool,
    /// What the connection has: the highest QoS, and requests at all.
    max_qos: QoS,
    asks: bool,
}

/// A route that the fabric does not know as the configuration does.
#[derive(Debug)]
pub(crate) struct Unknown {
    pub(crate) route: RouteId,
    pub(crate) source: FabricError,
}

impl BrokerEnds {
    /// Takes the services and deliveries of the routes from `routes`, which may not be in force yet; gives the subscriptions that the
    /// sources need. A sink whose deliveries are taken goes on where it is.
    pub(crate) fn new(
        (fabric, routes): (&Arc<dyn Fabric>, &dyn Fabric),
        broker: &Arc<Broker>,
        metrics: &Arc<BrokerMetrics>,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
        (exchanges, before): (&Exchanges, &Subscriptions),
    ) -> Result<(Self, Arc<Subscriptions>), Unknown> {
        let wanted = sources.iter().map(|source| Wanted {
            filter: source.filter.clone(),
            qos: QoS::from_bits(source.qos).unwrap_or_default(),
        });
        let asks = sinks.iter().any(Sink::is_asking);
        let answers_at = TopicFilter::parse(&format!("{}+", exchanges.place)).ok();
        let answers_at = answers_at.filter(|_| asks).map(|filter| Wanted {
            filter,
            qos: QoS::AtLeastOnce,
        });
        let subscriptions = Arc::new(Subscriptions::after(before, wanted.chain(answers_at)));
        let count = sources.len();
        let mut doors = Vec::new();
        for (at, config) in sources.into_iter().enumerate() {
            let route = config.route.id.clone();
            let opened = routes
                .ingress(&route)
                .and_then(|service| Ok((service, routes.ledger(&route)?)));
            let (service, ledger) = opened.map_err(|source| Unknown { route, source })?;
            doors.push(Source::new(
                config,
                service,
                ledger,
                subscriptions.id_of(at),
            ));
        }
        let (mut outlets, mut stay) = (Vec::new(), Vec::new());
        for config in sinks {
            let route = config.route.id.clone();
            match routes.deliveries(&route) {
                Ok(deliveries) => outlets.push(Sink::new(config, deliveries, &exchanges.replies)),
                Err(taken) if taken.kind() == FabricErrorKind::Configuration => stay.push(route),
                Err(source) => return Err(Unknown { route, source }),
            }
        }
        let ends = Self {
            sources: Sources::new(
                doors,
                broker,
                metrics,
                Asking {
                    exchanges: exchanges.clone(),
                    subscription: subscriptions.id_of(count),
                },
            ),
            sinks: Sinks::new(outlets, stay),
            exchanges: exchanges.clone(),
            max_qos: QoS::AtMostOnce,
            asks: false,
            lower_qos: broker.qos_cap == QosCap::Lower,
            fabric: Arc::clone(fabric),
        };
        Ok((ends, subscriptions))
    }

    /// A route whose deliveries somebody else has.
    pub(crate) fn missing(&self) -> Option<&RouteId> {
        self.sinks.missing()
    }

    pub(crate) const fn exchanges(&self) -> &Exchanges {
        &self.exchanges
    }

    /// Tells the operator how the end of a sink is; one that only finishes what it has says nothing of its route any more.
    fn tell(fabric: &dyn Fabric, sink: &Sink, reach: Reach) {
        if !sink.is_retired() {
            fabric.reach(sink.route(), Direction::Egress, reach);
        }
    }
}

impl Ends for BrokerEnds {
    type Inbound = Sources;
    type Owed = Delivered;

    fn inbound(&mut self) -> &mut Sources {
        &mut self.sources
    }

    fn lose(&mut self, publish: &Publish, payload_bytes: usize) -> bool {
        self.sources.lose(publish, payload_bytes)
    }

    fn withdraw(&mut self, serials: &[u64]) {
        self.sources.withdraw(serials);
    }

    fn opened(&mut self, granted: &Granted) {
        self.max_qos = granted.max_qos;
        self.asks = granted.version.is_v5();
        for sink in self.sinks.iter_mut() {
            let reach = sink.opened(granted, self.lower_qos);
            Self::tell(&*self.fabric, sink, reach);
        }
    }

    fn closed(&mut self, reason: &'static str, broken: bool) {
        let reach = match broken {
            true => Reach::Broken(reason),
            false => Reach::Away(reason),
        };
        for route in self.sources.routes() {
            self.fabric.reach(route, Direction::Ingress, reach);
        }
        for sink in self.sinks.iter_mut() {
            sink.close();
            Self::tell(&*self.fabric, sink, reach);
        }
    }

    fn renew(&mut self, next: Self) {
        self.sources.renew(next.sources);
        self.sinks.renew(next.sinks);
        self.lower_qos = next.lower_qos;
    }

    fn subscribed(&mut self, source: usize, standing: Standing) {
        let asks = self.sources.asks(source);
        let reach = match standing {
            Standing::Granted if asks && !self.asks => Reach::Broken(NO_REQUESTS),
            Standing::Asked => {
                Reach::Away("waiting for the broker to acknowledge the subscription")
            }
            Standing::Granted => Reach::Here,
            Standing::Refused(why) => Reach::Broken(why),
        };
        match self.sources.routes().nth(source) {
            Some(route) => self.fabric.reach(route, Direction::Ingress, reach),
            // Where the answers to requests come: nobody could hear them.
            None if matches!(standing, Standing::Refused(_)) => {
                for sink in self.sinks.iter_mut().filter(|sink| sink.asks()) {
                    sink.close();
                    Self::tell(&*self.fabric, sink, reach);
                }
            }
            None => {}
        }
    }

    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        window: bool,
        now: Instant,
    ) -> Poll<(Publish, Delivered)> {
        if let Some(mut answer) = self.exchanges.answers.next(window) {
            answer.qos = answer.qos.min(self.max_qos);
            return Poll::Ready((answer, Delivered::answer()));
        }
        self.sinks.poll_next(cx, window, now)
    }

    fn stop(&mut self) {
        for sink in self.sinks.iter_mut() {
            sink.stop();
        }
    }
}
