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
    /// An entry for each route, and a last one for all other parts. Each lost message is in one.
    routes: Vec<RouteHistory>,
}

/// Traffic history of one route.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct RouteHistory {
    /// `null` for the listeners, brokers and queues, which have only losses and a backlog.
    route: Option<String>,
    track: TrafficSeries,
}

/// Returns the recent message rates, backlogs and losses.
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
        route: Some(route.name().as_str().to_owned()),
        track: state.monitor().series(Some(route.id()), range),
    });
    let other_parts = RouteHistory {
        route: None,
        track: state.monitor().series(None, range),
    };
    Json(History {
        step_seconds: range.seconds(),
        routes: histories.chain([other_parts]).collect(),
    })
}
