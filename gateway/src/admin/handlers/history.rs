//! How much moved until now, for whoever begins to watch; from then on the events say it. [gateway 5]

use std::sync::Arc;

use axum::Json;
use axum::extract::State as Shared;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::admin::paging::Asked;
use crate::topology::state::{Past, State, Track};

/// Time range of the history.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Which {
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
    track: Track,
}

/// Returns the recent message rates and drops of each route.
#[utoipa::path(get, path = "/api/v1/history", tag = "watching", params(Which),
    responses((status = 200, body = History)))]
pub(in crate::admin) async fn history(
    Shared(state): Shared<Arc<State>>,
    Asked(which): Asked<Which>,
) -> Json<History> {
    let past = match which.past.as_deref() {
        Some("day") => Past::Day,
        _ => Past::Quarter,
    };
    let routes = state.routes();
    let each = routes.iter().map(|route| RouteHistory {
        route: route.id().as_str().to_owned(),
        track: state.pulse().track(route.id(), past),
    });
    Json(History {
        step_seconds: past.seconds(),
        routes: each.collect(),
    })
}
