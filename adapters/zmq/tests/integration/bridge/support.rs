//! Test fixtures: a running adapter, and builders for its configuration.

use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::access::acl::AclRule;
use weida_engine::access::auth::testing::Users;
use weida_engine::access::auth::{PrincipalPattern, Security};
use weida_engine::adapter::ComponentError;
use weida_engine::config::{AuthMethod, Bind, Limits, Parsed};
use weida_engine::{
    AckOn, DeliveryClass, Envelope, MemoryRouteTable, Pattern, Route, Template, Topic, WEIDA,
};
use weida_zmq::SocketOptions;
use weida_zmq::bridge::config::OnError;
use weida_zmq::bridge::config::settings::{
    ListenerAuth, Side, SinkRoute, SocketRoutes, SocketSettings, SourceRoute,
};
use weida_zmq::bridge::metrics::SocketMetrics;
use weida_zmq::bridge::{
    FrameLayout, SocketPattern, TopicEncoding, TopicSeparator, ZEROMQ, ZmqSocket,
};

pub(crate) use crate::sockets::support::{TIMEOUT, with_timeout};

/// The settings and routes of a socket.
pub(crate) struct TestConfig {
    pub(crate) socket: SocketSettings,
    pub(crate) routes: SocketRoutes,
}

/// A running socket. Dropping it stops the socket's task.
pub(crate) struct TestAdapter {
    pub(crate) endpoint: String,
    pub(crate) metrics: Arc<SocketMetrics>,
    pub(crate) socket: ZmqSocket,
    pub(crate) status: weida_engine::adapter::status::BrokerStatus,
    pub(crate) clients: weida_engine::adapter::clients::ClientRegistry,
    pub(crate) security: Arc<Security>,
    stop: CancellationToken,
    tasks: JoinSet<Result<(), ComponentError>>,
}

impl TestAdapter {
    pub(crate) async fn start(config: TestConfig, route_table: &MemoryRouteTable) -> Self {
        let cx = route_table.context();
        let users = Users::new(&["ann", "bob", "eve"].map(|user| (user, "secret")));
        cx.security().set_authenticator(Arc::new(users));
        let (socket, task) = ZmqSocket::build(config.socket, &config.routes, &cx).unwrap();
        let address = socket.addresses().first();
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(task.open().await.unwrap().run(stop.clone()));
        Self {
            endpoint: address.map_or_else(String::new, |address| format!("tcp://{address}")),
            metrics: Arc::clone(socket.metrics()),
            socket,
            clients: cx.client_registry(),
            security: Arc::clone(cx.security()),
            status: cx.status,
            stop,
            tasks,
        }
    }

    /// Shuts the socket down, and waits for its task.
    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        let exit = with_timeout(self.tasks.join_next()).await;
        exit.unwrap().unwrap().unwrap();
    }
}

/// Returns a listener that allows anonymous peers to publish and subscribe.
pub(crate) fn listener(pattern: SocketPattern) -> TestConfig {
    let mut config = broker(pattern, "");
    let address = Bind::Ip(([127, 0, 0, 1], 0).into());
    config.socket = SocketSettings {
        side: Side::Listener(ListenerAuth::Anonymous),
        bind: vec![("tcp://127.0.0.1:0".to_owned(), address)],
        connect: Vec::new(),
        acl: vec![AclRule {
            principals: vec![principal("anonymous")],
            publish: prefixes(&[""]),
            subscribe: prefixes(&[""]),
            ..AclRule::default()
        }],
        ..config.socket
    };
    config
}

/// Returns a listener that is the source of the route `id`.
pub(crate) fn source_listener(
    pattern: SocketPattern,
    id: &str,
    route_pattern: Pattern,
    frames: FrameLayout,
) -> TestConfig {
    let mut config = listener(pattern);
    config.routes.sources = vec![source_route(id, route_pattern, frames)];
    config
}

/// Returns a listener that is the destination of the route `id`.
pub(crate) fn sink_listener(
    pattern: SocketPattern,
    id: &str,
    route_pattern: Pattern,
    frames: FrameLayout,
) -> TestConfig {
    let mut config = listener(pattern);
    config.routes.sinks = vec![sink_route(id, route_pattern, frames)];
    config
}

/// Returns a socket that connects to `endpoint`.
pub(crate) fn broker(pattern: SocketPattern, endpoint: &str) -> TestConfig {
    TestConfig {
        socket: SocketSettings {
            name: "socket".into(),
            pattern,
            side: Side::Broker,
            bind: Vec::new(),
            connect: vec![endpoint.to_owned()],
            options: SocketOptions::default(),
            max_message_bytes: 1024 * 1024,
            burst_bytes: 0,
            acl: Vec::new(),
            limits: Limits::default(),
            drain_timeout: TIMEOUT / 2,
        },
        routes: SocketRoutes::default(),
    }
}

pub(crate) fn plain() -> ListenerAuth {
    ListenerAuth::Plain(vec![AuthMethod::Password])
}

pub(crate) fn principal(pattern: &str) -> Parsed<PrincipalPattern> {
    Parsed(pattern.parse().unwrap())
}

pub(crate) fn prefixes(texts: &[&str]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let mut route = Route::new(id.into(), Template::parse("{topic}", &ZEROMQ).unwrap());
    route.is_request = matches!(pattern, Pattern::Request | Pattern::Reply);
    route = route.with_delivery(DeliveryClass::AtMostOnce);
    route.ack_on = if route.is_request {
        AckOn::Reply
    } else {
        AckOn::Sent
    };
    route.timeout = Some(TIMEOUT * 2);
    route
}

pub(crate) fn source_route(id: &str, pattern: Pattern, frames: FrameLayout) -> SourceRoute {
    SourceRoute {
        route: route(id, pattern),
        prefixes: vec![Vec::new()],
        on_demand: false,
        frames,
        topic_encoding: TopicEncoding::Refuse,
        topic_separator: TopicSeparator::Dot,
        keeps_frames: true,
        keeps_total_order: false,
        marks_feed: false,
        on_error: OnError::Silent,
        max_pending_per_peer: 256,
        max_pending: 4096,
    }
}

pub(crate) fn sink_route(id: &str, pattern: Pattern, frames: FrameLayout) -> SinkRoute {
    SinkRoute {
        route: route(id, pattern),
        frames,
        topic_encoding: TopicEncoding::Refuse,
        topic_separator: TopicSeparator::Dot,
        blocks_when_full: false,
        feeds_wait: false,
        max_pending: 4096,
    }
}

pub(crate) fn envelope(topic: &str, payload: &[u8]) -> Envelope {
    let payload = Bytes::copy_from_slice(payload);
    Envelope::new(Topic::new(&WEIDA, topic), payload, Instant::now())
}
