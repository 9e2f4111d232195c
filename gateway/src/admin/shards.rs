//! Decides which gateway handles a request, in a cluster with several shards.

use std::sync::Arc;

use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use futures_util::future::join_all;
use serde::Deserialize;
use weida_bridge::BoxFuture;

use super::MAX_BODY;
use super::handlers::bans::Disconnected;
use super::paging::ApiQuery;
use super::problem::Problem;
use crate::monitor::GatewayState;

/// The connection of the admin API to the shards of other gateways.
pub(crate) trait ShardRelay: Send + Sync {
    /// Passes an authorized request to the owner of `shard`.
    fn pass<'a>(
        &'a self,
        state: &'a GatewayState,
        shard: usize,
        request: Request,
    ) -> BoxFuture<'a, Result<Response, Problem>>;
}

/// The state of [`select`]. Only a gateway in a cluster with several shards has a relay.
type Selector = (Arc<GatewayState>, Option<Arc<dyn ShardRelay>>);

/// The selection of a shard.
#[derive(Debug, Deserialize)]
pub(super) struct ShardQuery {
    pub(super) shard: Option<usize>,
}

/// The place where a request is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// In the selected shard, or else in shard 0.
    Shard,
    /// In the selected shard, or else in the gateway that receives it.
    ShardOrGateway,
    /// In shard 0, or while that has no owner in the gateway that receives it.
    Primary,
    /// In one shard of each gateway, because the shards of a gateway share their connections.
    AllGateways,
    /// In the gateway that receives it.
    Gateway,
}

impl Scope {
    /// Returns the scope of an endpoint.
    pub(super) fn of(path: &str) -> Self {
        let endpoint = path.strip_prefix("/api/v1/").unwrap_or_default();
        match endpoint.split(['/', ':']).next().unwrap_or_default() {
            _ if endpoint == "sessions:disconnect" => Self::AllGateways,
            "topology" | "history" | "listeners" | "brokers" | "peers" | "routes"
            | "deadletters" | "spools" | "queues" | "sessions" => Self::Shard,
            "status" | "events" | "refusals" => Self::ShardOrGateway,
            "bans" => Self::Primary,
            _ => Self::Gateway,
        }
    }
}

/// Handles an authorized request here, or passes it to a shard.
pub(super) async fn select(
    State((state, relay)): State<Selector>,
    ApiQuery(query): ApiQuery<ShardQuery>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let count = state.shard_count();
    if let Some(shard) = query.shard.filter(|shard| *shard >= count) {
        let detail = format!("there is no shard {shard}; the last one is {}", count - 1);
        return Err(Problem::malformed(detail));
    }
    let Some((relay, cluster)) = relay.zip(state.cluster()) else {
        return Ok(next.run(request).await);
    };
    let path = request.uri().path();
    let is_pause = path.ends_with(":pause") || path.ends_with(":resume");
    let shard = match Scope::of(path) {
        Scope::Shard if is_pause && query.shard.is_none() => {
            let mut responses = pass_to_all(&*relay, &state, (0..count).collect(), request).await?;
            // A route may run only on shard 0.
            let is_fine = |status| [StatusCode::OK, StatusCode::NOT_FOUND].contains(&status);
            let failed = (responses.iter()).position(|response| !is_fine(response.status()));
            return Ok(responses.swap_remove(failed.unwrap_or(0)));
        }
        Scope::AllGateways => {
            let gateways = cluster.gateways.iter();
            let shards = gateways.filter_map(|gateway| gateway.shards.first().copied());
            return add_up(pass_to_all(&*relay, &state, shards.collect(), request).await?).await;
        }
        Scope::Shard => query.shard.or(Some(0)),
        Scope::ShardOrGateway => query.shard,
        Scope::Primary => cluster.active.is_some().then_some(0),
        Scope::Gateway => None,
    };
    match shard {
        Some(shard) => relay.pass(&state, shard, request).await,
        None => Ok(next.run(request).await),
    }
}

/// Passes a request without a body to several shards at once.
async fn pass_to_all(
    relay: &dyn ShardRelay,
    state: &GatewayState,
    shards: Vec<usize>,
    request: Request,
) -> Result<Vec<Response>, Problem> {
    let (head, mut passes) = (request.into_parts().0, Vec::new());
    for shard in shards {
        passes.push(relay.pass(
            state,
            shard,
            Request::from_parts(head.clone(), Body::empty()),
        ));
    }
    // A shard that is unavailable must not cancel the requests to the others.
    join_all(passes).await.into_iter().collect()
}

/// Returns the total number of disconnected clients, or the first failure.
async fn add_up(responses: Vec<Response>) -> Result<Response, Problem> {
    let mut disconnected = 0;
    for response in responses {
        if !response.status().is_success() {
            return Ok(response);
        }
        let body = to_bytes(response.into_body(), MAX_BODY).await;
        let count = serde_json::from_slice::<Disconnected>(&body.unwrap_or_default());
        disconnected += count
            .map_err(|_| Problem::busy("a gateway did not respond; try again"))?
            .disconnected;
    }
    Ok(Json(Disconnected { disconnected }).into_response())
}
