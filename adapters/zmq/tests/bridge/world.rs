//! One adapter, the fabric behind it, and what its foreign peers are made of.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::{
    AckOn, DeliveryClass, Envelope, MemoryFabric, Pattern, Route, Template, Topic, WEIDA,
};
use weida_zmq::bridge::config::{
    Auth, EgressRoute, IngressRoute, Side, SocketConfig, SocketPattern,
};
use weida_zmq::bridge::metrics::SocketMetrics;
use weida_zmq::bridge::{
    Config, Drained, FrameLayout, Grant, ReloadHandle, RunError, Who, ZEROMQ, ZmqAdapter,
};

pub(crate) const SOON: Duration = Duration::from_secs(10);

/// Panics when it takes too long.
pub(crate) async fn soon<T>(wait: impl Future<Output = T>) -> T {
    timeout(SOON, wait).await.expect("in time")
}

/// Waits until it holds.
pub(crate) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < SOON, "{what}");
        sleep(Duration::from_millis(2)).await;
    }
}

/// A running adapter; dropping it stops everything.
pub(crate) struct World {
    pub(crate) endpoint: String,
    pub(crate) metrics: Arc<SocketMetrics>,
    pub(crate) reload: Option<ReloadHandle>,
    stop: CancellationToken,
    tasks: JoinSet<Result<Drained, RunError>>,
}

impl World {
    pub(crate) async fn start(config: Config, fabric: &MemoryFabric) -> Self {
        let adapter = ZmqAdapter::new(config, Arc::new(fabric.clone())).unwrap();
        let reload = adapter.reload_handle("socket");
        let bound = adapter.bind().await.unwrap();
        let endpoint = bound.local_addrs().first();
        let endpoint = endpoint.map_or_else(String::new, |it| it.at.clone());
        let metrics = Arc::clone(&bound.metrics()[0].1);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(bound.run(stop.clone()));
        Self {
            endpoint,
            metrics,
            reload,
            stop,
            tasks,
        }
    }

    /// Tells it to stop, and says how that went.
    pub(crate) async fn stop(mut self) -> Drained {
        self.stop.cancel();
        soon(self.tasks.join_next())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    }
}

/// A listener called `socket` that everybody may do everything at.
pub(crate) fn listener(pattern: SocketPattern) -> Config {
    let mut socket = SocketConfig::new("socket", pattern, Side::Listener(Auth::Anonymous));
    socket.bind = vec!["tcp://127.0.0.1:*".to_owned()];
    Config {
        sockets: vec![socket],
        grants: vec![Grant {
            who: vec![Who::exactly("anonymous")],
            publish: prefixes(&[""]),
            subscribe: prefixes(&[""]),
            ..Grant::default()
        }],
        drain_timeout: Duration::from_secs(2),
        ..Config::default()
    }
}

/// A socket called `socket` that dials this endpoint.
pub(crate) fn broker(pattern: SocketPattern, endpoint: &str) -> Config {
    let mut socket = SocketConfig::new("socket", pattern, Side::Broker);
    socket.connect = vec![endpoint.to_owned()];
    Config {
        sockets: vec![socket],
        drain_timeout: Duration::from_secs(2),
        ..Config::default()
    }
}

pub(crate) fn prefixes(texts: &[&str]) -> Vec<Box<[u8]>> {
    texts.iter().map(|text| text.as_bytes().into()).collect()
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let mut route = Route::new(id.into(), Template::parse("{topic}", &ZEROMQ).unwrap());
    route.is_request = matches!(pattern, Pattern::Request | Pattern::Reply);
    route.delivery = DeliveryClass::AtMostOnce;
    route.ack_on = if route.is_request {
        AckOn::Reply
    } else {
        AckOn::Sent
    };
    route.timeout = Some(Duration::from_secs(5));
    route
}

pub(crate) fn ingress(id: &str, pattern: Pattern, frames: FrameLayout) -> IngressRoute {
    IngressRoute::new(route(id, pattern), "socket", frames)
}

pub(crate) fn egress(id: &str, pattern: Pattern, frames: FrameLayout) -> EgressRoute {
    EgressRoute::new(route(id, pattern), "socket", frames)
}

pub(crate) fn envelope(topic: &str, payload: &[u8]) -> Envelope {
    let payload = Bytes::copy_from_slice(payload);
    Envelope::new(Topic::new(&WEIDA, topic), payload, Instant::now())
}
