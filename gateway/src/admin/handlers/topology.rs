//! The graph of sources, destinations and routes, which the dashboard draws.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::ConnectionState;
use weida_engine::adapter::AnyEnd;
use weida_engine::engine::End;

use crate::admin::access::Caller;
use crate::monitor::GatewayState;

/// A source or destination of routes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct Node {
    /// `listen:NAME`, `broker:NAME`, `weida:ADDRESS`.
    id: String,
    /// `listener`, `broker`, `weida`, `timer`, `replies` for the replies that a route gets,
    /// `summaries` for those of its readings, or `route` for its dead letters.
    kind: String,
    label: String,
    /// Protocol of the node: the `id` of an entry in the topology's `protocols` list.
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
    /// Whether the route is connected to its source.
    from_connected: bool,
    /// Whether the route is connected to its destination.
    to_connected: bool,
    /// Messages delivered in the last second.
    rate: f64,
    /// Messages dropped in the last second.
    drop_rate: f64,
    /// Messages dropped in the last minute.
    lost_lately: u64,
    state: String,
}

/// A protocol that is compiled into this build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub(crate) struct Protocol {
    /// Value of the `protocol` key.
    id: String,
    /// Name for display.
    title: String,
}

/// The graph of sources, destinations and routes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct Topology {
    nodes: Vec<Node>,
    edges: Vec<Edge>,
    protocols: Vec<Protocol>,
}

/// Returns the graph of sources, destinations and routes.
#[utoipa::path(get, path = "/api/v1/topology", tag = "process",
    responses((status = 200, body = Topology)))]
pub(in crate::admin) async fn topology(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Topology> {
    let now = Instant::now();
    let mut nodes: BTreeMap<String, Node> = BTreeMap::new();
    let mut node = |kind: &str, label: &str, protocol: &str, state: Option<&str>| {
        let prefix = if kind == "listener" { "listen" } else { kind };
        let id = format!("{prefix}:{label}");
        nodes.entry(id.clone()).or_insert_with(|| Node {
            id: id.clone(),
            kind: kind.to_owned(),
            label: label.to_owned(),
            protocol: protocol.to_owned(),
            state: state.map(str::to_owned),
        });
        id
    };
    for bound in state
        .bound_addresses()
        .iter()
        .filter(|bound| bound.protocol != "weida")
    {
        node("listener", &bound.name, bound.protocol, None);
    }
    for broker in state.brokers() {
        node("broker", &broker.name, broker.protocol, Some(broker.state));
    }
    let mut edges = Vec::new();
    for route in state.routes().iter() {
        let config = route.config();
        let mut node_at = |end: &AnyEnd, address: Option<&str>| {
            let adapter = &end.adapter;
            let (kind, label) = match adapter.end_key {
                // An address is part of the route's definition.
                Some(key) if caller.is_anonymous() => (key, ""),
                Some(key) => (key, address.unwrap_or_default()),
                None => (adapter.role.as_str(), &*end.instance),
            };
            node(kind, label, adapter.protocol, None)
        };
        let from =
            (config.from.as_ref()).map(|from| node_at(from, config.source.address.as_deref()));
        let to = match config.summary {
            Some(_) => node("summaries", route.name().as_str(), "weida", None),
            None => node_at(&config.to, config.sink.address.as_deref()),
        };
        let from = if let Some(from) = from {
            from
        } else if let Some(origin) = config.dead_letter_origin() {
            node("route", origin, "weida", None)
        } else if let Some(origin) = config.reply_origin() {
            node("replies", origin, "weida", None)
        } else if let Some(origin) = config.summary_origin() {
            node("summaries", origin, "weida", None)
        } else {
            node("timer", route.name().as_str(), "weida", None)
        };
        let rate = state.monitor().rate(route.id());
        let is_connected = |end| route.ends().state(end) == ConnectionState::Connected;
        edges.push(Edge {
            from,
            to,
            route: route.name().as_str().to_owned(),
            from_connected: is_connected(End::Source),
            to_connected: is_connected(End::Sink),
            rate: rate.delivered,
            drop_rate: rate.dropped,
            lost_lately: state.monitor().dropped_last_minute(route.id()),
            state: route.state(now).0.as_str().to_owned(),
        });
    }
    let mut protocols = Vec::<Protocol>::new();
    for adapter in &state.reloads().loaded().input.adapters {
        if protocols.iter().all(|known| known.id != adapter.protocol) {
            protocols.push(Protocol {
                id: adapter.protocol.to_owned(),
                title: adapter.title.to_owned(),
            });
        }
    }
    Json(Topology {
        nodes: nodes.into_values().collect(),
        edges,
        protocols,
    })
}
