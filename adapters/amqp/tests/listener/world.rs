//! A listener called `amqp` over a fabric in memory.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida_amqp::AMQP;
use weida_amqp::amqp10::config::{
    AuthMethod, Config, EgressRoute, Grant, IngressRoute, ListenerConfig,
};
use weida_amqp::amqp10::{Drained, ListenerMetrics, Listeners};
use weida_bridge::{AckOn, DeliveryClass, Fabric, MemoryFabric, Pattern, Route, RouteId, Template};

/// Longest that a step may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) struct World {
    pub(crate) fabric: MemoryFabric,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) addr: SocketAddr,
    stop: CancellationToken,
    tasks: JoinSet<Drained>,
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let (delivery, ack_on) = match pattern {
        Pattern::Publish | Pattern::Subscribe => (DeliveryClass::AtMostOnce, AckOn::Sent),
        Pattern::Request | Pattern::Reply => (DeliveryClass::AtMostOnce, AckOn::Reply),
        _ => (DeliveryClass::AtLeastOnce, AckOn::Receipt),
    };
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        delivery,
        ack_on,
        ..Route::new(RouteId::new(id), Template::identity(&AMQP))
    }
}

/// One listener for anybody; the addresses of its routes are their names.
pub(crate) fn config(routes: &[(&str, Pattern)]) -> Config {
    let mut listener = ListenerConfig::new("amqp", "127.0.0.1:0".parse().unwrap());
    listener.auth = vec![AuthMethod::Anonymous];
    let grant = Grant {
        who: vec!["anonymous".into(), "user:*".into()],
        publish: vec!["*".into()],
        subscribe: vec!["*".into()],
        ..Grant::default()
    };
    let mut config = Config {
        listeners: vec![listener],
        grants: vec![grant],
        drain_timeout: Duration::from_secs(5),
        ..Config::default()
    };
    for (name, pattern) in routes {
        match pattern {
            Pattern::Publish | Pattern::Push | Pattern::Request => {
                let made = IngressRoute::new(route(name, *pattern), "amqp", name);
                config.ingress.push(made);
            }
            Pattern::Subscribe | Pattern::Pull | Pattern::Reply => {
                let made = EgressRoute::new(route(name, *pattern), "amqp", name);
                let fans_out = *pattern == Pattern::Subscribe;
                config.egress.push(EgressRoute { fans_out, ..made });
            }
        }
    }
    config
}

impl World {
    /// The routes have to be in the fabric already.
    pub(crate) async fn start(fabric: MemoryFabric, config: Config) -> Self {
        Self::start_on(fabric.clone(), Arc::new(fabric), config).await
    }

    /// Starts a listener for `routes`, which may be a later configuration of `fabric`.
    pub(crate) async fn start_on(
        fabric: MemoryFabric,
        routes: Arc<dyn Fabric>,
        config: Config,
    ) -> Self {
        let listeners = Listeners::new(config, routes).unwrap();
        let bound = listeners.bind().await.unwrap();
        let addr = bound.local_addrs()[0].at;
        let metrics = Arc::clone(&bound.metrics()[0].1);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let token = stop.clone();
        tasks.spawn(async move { bound.run(token).await.unwrap() });
        Self {
            fabric,
            metrics,
            addr,
            stop,
            tasks,
        }
    }

    pub(crate) fn begin_stop(&self) {
        self.stop.cancel();
    }

    /// Stops, and says how many connections had to be cut.
    pub(crate) async fn stop(mut self) -> usize {
        self.stop.cancel();
        let ended = timeout(PATIENCE, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap().cut_connections
    }
}
