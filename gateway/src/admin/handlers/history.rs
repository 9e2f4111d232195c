//! Recent traffic history, which a client fetches once before it follows the event stream.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::admin::paging::ApiQuery;
use crate::monitor::{GatewayState, HistoryRange, TrafficSeries};

/// Time range of the history.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct HistoryQuery {
    /// `day` for 24 hours at one point per minute. Default: 15 minutes at one point per second.
    past: Option<String>,
}

/// Traffic history of all routes.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct History {
    /// Seconds between two points.
    step_seconds: u64,
    routes: Vec<RouteHistory>,
}

/// Traffic history of one route.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct RouteHistory {
    route: String,
    track: TrafficSeries,
}

/// Returns the recent message rates and drops of each route.
#[utoipa::path(get, path = "/api/v1/history", tag = "watching", params(HistoryQuery),
    responses((status = 200, body = History)))]
pub(in crate::admin) async fn history(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(query): ApiQuery<HistoryQuery>,
) -> Json<History> {
    let range = match query.past.as_deref() {
        Some("day") => HistoryRange::Day,
        _ => HistoryRange::FifteenMinutes,
    };
    let routes = state.routes();
    let histories = routes.iter().map(|route| RouteHistory {
        route: route.name().as_str().to_owned(),
        track: state.monitor().series(route.id(), range),
    });
    Json(History {
        step_seconds: range.seconds(),
        routes: histories.collect(),
    })
}
