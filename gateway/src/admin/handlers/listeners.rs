//! Admin API handlers that list the listeners and their counters.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weida_engine::metrics::{self, MetricsScope, label};

use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::monitor::{BoundAddress, GatewayState, RecentRefusals};

/// Bound address of a listener.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub(crate) struct BoundView {
    pub(crate) name: String,
    pub(crate) protocol: String,
    pub(crate) address: String,
    /// What it has refused in the last ten minutes, the commonest cause first.
    pub(crate) recent_refusals: Vec<RecentRefusals>,
}

impl BoundView {
    pub(crate) fn new(state: &GatewayState, bound: &BoundAddress) -> Self {
        Self {
            recent_refusals: state.recent_refusals(&bound.name),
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
    /// Connections that this gateway has accepted since startup.
    accepted: u64,
    /// Operations that this gateway has rejected, keyed by `op/cause`.
    refused: BTreeMap<String, u64>,
    /// Certificate expiry, in seconds since the Unix epoch.
    certificate_ends: Option<u64>,
}

fn listener_views(state: &GatewayState) -> Vec<ListenerView> {
    state.refresh_metrics();
    let view = |bound: BoundAddress| {
        let scope = state.metrics().with_label(label::LISTENER, &*bound.name);
        let total = |metric| scope.value(metric, &[]).map(to_u64);
        ListenerView {
            name: bound.name.to_string(),
            protocol: bound.protocol.to_owned(),
            address: bound.address.to_string(),
            sessions: total(&metrics::LISTENER_SESSIONS).unwrap_or(0),
            accepted: total(&metrics::LISTENER_ACCEPTED).unwrap_or(0),
            refused: rejections(&scope),
            certificate_ends: total(&metrics::TLS_CERTIFICATE_EXPIRY),
        }
    };
    state.bound_addresses().into_iter().map(view).collect()
}

fn rejections(listener: &MetricsScope) -> BTreeMap<String, u64> {
    let series = listener.values(&metrics::LISTENER_REFUSED).into_iter();
    let counted = series.filter_map(|(labels, count)| match &labels[..] {
        [.., (_, op), (_, cause)] if count > 0.0 => Some((format!("{op}/{cause}"), to_u64(count))),
        _ => None,
    });
    let mut totals = BTreeMap::new();
    for (key, count) in counted {
        *totals.entry(key).or_default() += count;
    }
    totals
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the values are counts and timestamps"
)]
const fn to_u64(value: f64) -> u64 {
    value as u64
}

/// Lists the listeners.
#[utoipa::path(get, path = "/api/v1/listeners", tag = "listeners", operation_id = "list_listeners",
    params(Paging), responses((status = 200, body = Page<ListenerView>)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Json<Page<ListenerView>> {
    Json(paging.page(listener_views(&state), |listener| listener.name.clone()))
}

/// Returns the status of a listener.
#[utoipa::path(get, path = "/api/v1/listeners/{name}", tag = "listeners",
    operation_id = "get_listener", params(("name" = String, Path, description = "listener name")),
    responses((status = 200, body = ListenerView), (status = 404)))]
pub(in crate::admin) async fn get(
    State(state): State<Arc<GatewayState>>,
    Path(name): Path<String>,
) -> Result<Json<ListenerView>, Problem> {
    let found = listener_views(&state)
        .into_iter()
        .find(|listener| listener.name == name);
    found
        .map(Json)
        .ok_or_else(|| Problem::unknown("listener", &name))
}
