//! Listeners: where they are, and who came.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use axum::Json;
use axum::extract::{Path, State as Shared};
use serde::Serialize;
use utoipa::ToSchema;
use weida_bridge::metrics::{self as names, Metric};

use crate::admin::paging::{Asked, Page, Paging};
use crate::admin::problem::Problem;
use crate::metrics::Page as Series;
use crate::state::{Bound, State, Value};

/// Bound address of a listener.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct BoundView {
    pub(crate) name: String,
    pub(crate) protocol: String,
    address: String,
}

impl BoundView {
    pub(crate) fn of(bound: &Bound) -> Self {
        Self {
            name: bound.name.to_string(),
            protocol: bound.protocol.to_owned(),
            address: bound.address.to_string(),
        }
    }
}

/// Status of a listener.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct ListenerView {
    name: String,
    protocol: String,
    address: String,
    /// Number of current sessions.
    sessions: u64,
    /// Connections accepted since startup.
    accepted: u64,
    /// Rejected operations, keyed by `op/cause`.
    refused: BTreeMap<String, u64>,
    /// Certificate expiry, in seconds since the Unix epoch.
    certificate_ends: Option<u64>,
}

fn all(state: &State) -> Vec<ListenerView> {
    let series = crate::metrics::page(state);
    let ends = state.certificates();
    let each = state.bound().into_iter().map(|bound| {
        let name = &*bound.name;
        let end = ends.iter().find(|(known, _)| **known == *name);
        let end = end.and_then(|(_, end)| end.duration_since(UNIX_EPOCH).ok());
        ListenerView {
            sessions: sum(&series, names::LISTENER_SESSIONS, name),
            accepted: sum(&series, names::LISTENER_ACCEPTED, name),
            refused: refused(&series, name),
            certificate_ends: end.map(|end| end.as_secs()),
            name: name.to_owned(),
            protocol: bound.protocol.to_owned(),
            address: bound.address.to_string(),
        }
    });
    each.collect()
}

/// All series of a name that are about the listener, added up.
fn sum(series: &Series, metric: Metric, listener: &str) -> u64 {
    let of = series.of(metric.name).iter();
    let mine = of.filter(|(labels, _)| has(labels, "listener", listener));
    mine.map(|(_, value)| whole(value)).sum()
}

fn refused(series: &Series, listener: &str) -> BTreeMap<String, u64> {
    let mut causes = BTreeMap::new();
    let of = series.of(names::LISTENER_REFUSED.name).iter();
    for (labels, value) in of.filter(|(labels, _)| has(labels, "listener", listener)) {
        let label = |key: &str| labels.iter().find(|(known, _)| known == key);
        let count = whole(value);
        if let (Some((_, op)), Some((_, cause)), 1..) = (label("op"), label("cause"), count) {
            *causes.entry(format!("{op}/{cause}")).or_default() += count;
        }
    }
    causes
}

fn has(labels: &[(String, String)], key: &str, value: &str) -> bool {
    labels.iter().any(|(k, v)| k == key && v == value)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "numbers of connections"
)]
fn whole(value: &Value) -> u64 {
    match value {
        Value::Counter(count) => *count,
        Value::Gauge(value) => *value as u64,
        Value::Histogram { .. } => 0,
    }
}

/// Lists the listeners.
#[utoipa::path(get, path = "/api/v1/listeners", tag = "listeners", params(Paging),
    responses((status = 200, body = Page<ListenerView>)))]
pub(in crate::admin) async fn list(
    Shared(state): Shared<Arc<State>>,
    Asked(paging): Asked<Paging>,
) -> Json<Page<ListenerView>> {
    Json(paging.page(all(&state), |it| it.name.clone()))
}

/// Returns the status of a listener.
#[utoipa::path(get, path = "/api/v1/listeners/{name}", tag = "listeners",
    params(("name" = String, Path, description = "listener name")),
    responses((status = 200, body = ListenerView), (status = 404, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn one(
    Shared(state): Shared<Arc<State>>,
    Path(name): Path<String>,
) -> Result<Json<ListenerView>, Problem> {
    let found = all(&state).into_iter().find(|it| it.name == name);
    found
        .map(Json)
        .ok_or_else(|| Problem::unknown("listener", &name))
}
