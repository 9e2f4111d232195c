//! The picture: what is joined to what, and how much moves between them.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State as Shared;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use crate::config::valid::{End, ForeignEnd, WeidaEnd};
use crate::state::State;

/// A source or destination of routes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct Node {
    /// `listen:NAME`, `broker:NAME`, `weida:ADDRESS`.
    id: String,
    /// `listener`, `broker`, `weida`.
    kind: String,
    label: String,
    /// Protocol, for example `mqtt` or `zmq`.
    protocol: String,
    /// Connection state. Only for brokers.
    state: Option<String>,
}

/// A route between two nodes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct Edge {
    from: String,
    to: String,
    route: String,
    /// Messages delivered in the last second.
    rate: f64,
    /// Messages dropped in the last second.
    drop_rate: f64,
    /// Messages dropped in the last minute.
    lost_lately: u64,
    /// Tenant that owns the route.
    tenant: Option<String>,
    state: String,
}

/// The graph of sources, destinations and routes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct Topology {
    nodes: Vec<Node>,
    edges: Vec<Edge>,
}

/// Returns the graph of sources, destinations and routes.
#[utoipa::path(get, path = "/api/v1/topology", tag = "process", responses((status = 200, body = Topology)))]
pub(in crate::admin) async fn topology(Shared(state): Shared<Arc<State>>) -> Json<Topology> {
    let now = Instant::now();
    let mut nodes: BTreeMap<String, Node> = BTreeMap::new();
    let mut node = |kind: &str, label: &str, protocol: &str, is: Option<&str>| {
        let prefix = if kind == "listener" { "listen" } else { kind };
        let id = format!("{prefix}:{label}");
        nodes.entry(id.clone()).or_insert_with(|| Node {
            id: id.clone(),
            kind: kind.to_owned(),
            label: label.to_owned(),
            protocol: protocol.to_owned(),
            state: is.map(str::to_owned),
        });
        id
    };
    for bound in state.bound().iter().filter(|it| it.protocol != "weida") {
        node("listener", &bound.name, bound.protocol, None);
    }
    for broker in state.brokers() {
        node("broker", &broker.name, broker.protocol, Some(broker.state));
    }
    let mut edges = Vec::new();
    for route in state.routes().iter() {
        let config = route.config();
        let mut of = |end: &End| match end {
            End::Weida(WeidaEnd::Bind { path }) => node("weida", path.as_str(), "weida", None),
            End::Weida(WeidaEnd::Dial { address, .. }) => {
                node("weida", &address.to_string(), "weida", None)
            }
            End::Foreign(ForeignEnd::Mqtt(end)) => node("listener", &end.listen, "mqtt", None),
            End::Foreign(ForeignEnd::Broker(end)) => node("broker", &end.broker, "mqtt", None),
            End::Foreign(ForeignEnd::Nats(end)) => node("broker", &end.broker, "nats", None),
            End::Foreign(ForeignEnd::Letters(of)) => node("route", of, "weida", None),
            End::Foreign(ForeignEnd::Queue(end)) => node("broker", &end.broker, "amqp091", None),
            End::Foreign(ForeignEnd::Exchange(end)) => node("broker", &end.broker, "amqp091", None),
            End::Foreign(ForeignEnd::Node(end)) => node("broker", &end.broker, "amqp10", None),
            End::Foreign(ForeignEnd::Address(end)) => node("listener", &end.listen, "amqp10", None),
            End::Foreign(ForeignEnd::Zmq(end)) => {
                let listens = state.bound().iter().any(|it| it.name == end.socket);
                let kind = if listens { "listener" } else { "broker" };
                node(kind, &end.socket, "zmq", None)
            }
        };
        let (from, to) = (of(&config.from), of(&config.to));
        let rate = state.pulse().rate(route.id());
        edges.push(Edge {
            from,
            to,
            route: route.id().as_str().to_owned(),
            rate: rate.delivered,
            drop_rate: rate.dropped,
            lost_lately: state.pulse().lost_lately(route.id()),
            tenant: config.route.tenant.as_deref().map(str::to_owned),
            state: route.state(now).0.as_str().to_owned(),
        });
    }
    Json(Topology {
        nodes: nodes.into_values().collect(),
        edges,
    })
}
