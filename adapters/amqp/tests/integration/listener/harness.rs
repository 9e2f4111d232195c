//! A listener named `amqp` on an in-memory route table.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida_amqp::AMQP;
use weida_amqp::amqp10::config::listener::{Config, EgressRoute, IngressRoute, ListenerSettings};
use weida_amqp::amqp10::{AccessHandle, ListenerMetrics, Server};
use weida_engine::access::acl::AclRule;
use weida_engine::access::auth::Security;
use weida_engine::access::auth::testing::Users;
use weida_engine::config::testing::section;
use weida_engine::config::{AuthMethod, Diagnostics, Time};
use weida_engine::{
    AckOn, ComponentContext, DeliveryClass, MemoryRouteTable, Pattern, Route, RouteId, Template,
};
pub(crate) use weida_testkit::TIMEOUT;

pub(crate) struct Harness {
    pub(crate) route_table: MemoryRouteTable,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) addr: SocketAddr,
    pub(crate) access: AccessHandle,
    /// At first only `ann`, with the password `pw`.
    pub(crate) users: Users,
    pub(crate) security: Arc<Security>,
    stop: CancellationToken,
    tasks: JoinSet<usize>,
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let (delivery, ack_on) = match pattern {
        Pattern::Publish | Pattern::Subscribe => (DeliveryClass::AtMostOnce, AckOn::Sent),
        Pattern::Request | Pattern::Reply => (DeliveryClass::AtMostOnce, AckOn::Reply),
        _ => (DeliveryClass::AtLeastOnce, AckOn::Receipt),
    };
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        ack_on,
        ..Route::new(RouteId::new(id), Template::identity(&AMQP))
    }
    .with_delivery(delivery)
}

/// Parses an ACL rule.
pub(crate) fn rule(toml: &str) -> AclRule {
    section(toml).parse(&mut Diagnostics::default()).unwrap()
}

pub(crate) fn time<const MIN: u64, const MAX: u64>(duration: Duration) -> Time<MIN, MAX> {
    Time::new(duration.as_millis().try_into().unwrap())
}

/// Returns the configuration of a listener that allows every client. Each route's address is its
/// name.
pub(crate) fn config(routes: &[(&str, Pattern)]) -> Config {
    let mut listener = ListenerSettings::new("amqp");
    listener.common.auth = vec![AuthMethod::Anonymous];
    // The clients send no heartbeats.
    listener.options.amqp.idle_timeout = time(Duration::from_secs(3600));
    let mut config = Config {
        listener,
        ingress: Vec::new(),
        egress: Vec::new(),
        acl: vec![rule(
            "principals = ['anonymous', 'user:*']\npublish = ['*']\nsubscribe = ['*']",
        )],
        drain_timeout: TIMEOUT / 2,
        termini: None,
    };
    for (name, pattern) in routes {
        match pattern {
            Pattern::Publish | Pattern::Push | Pattern::Request => {
                let end = IngressRoute::new(route(name, *pattern), name);
                config.ingress.push(end);
            }
            Pattern::Subscribe | Pattern::Pull | Pattern::Reply => {
                let end = EgressRoute::new(route(name, *pattern), name);
                let fans_out = *pattern == Pattern::Subscribe;
                config.egress.push(EgressRoute { fans_out, ..end });
            }
        }
    }
    config
}

impl Harness {
    /// Starts a listener. Its routes must already be in the route table.
    pub(crate) async fn start(route_table: MemoryRouteTable, config: Config) -> Self {
        let cx = route_table.context();
        Self::start_on(route_table, cx, config).await
    }

    /// Starts a listener with the given context, for example one from a simulated reload.
    pub(crate) async fn start_on(
        route_table: MemoryRouteTable,
        cx: ComponentContext,
        config: Config,
    ) -> Self {
        let users = Users::new(&[("ann", "pw")]);
        let security = Arc::clone(cx.security());
        security.set_authenticator(Arc::new(users.clone()));
        let server = Server::new(config, &cx).unwrap();
        let access = server.access();
        let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = socket.local_addr().unwrap();
        let socket = socket.into_std().unwrap();
        let metrics = Arc::clone(server.metrics());
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let token = stop.clone();
        tasks.spawn(async move { server.run(socket, token).await.unwrap() });
        Self {
            route_table,
            metrics,
            addr,
            access,
            users,
            security,
            stop,
            tasks,
        }
    }

    pub(crate) fn begin_stop(&self) {
        self.stop.cancel();
    }

    /// Stops the listener, and returns the number of aborted connections.
    pub(crate) async fn stop(mut self) -> usize {
        self.stop.cancel();
        let ended = timeout(TIMEOUT, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap()
    }
}
