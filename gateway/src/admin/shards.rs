//! Decides which gateway handles a request, in a cluster with several shards.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::future::join_all;
use serde::Deserialize;
use weida_bridge::BoxFuture;

use super::access::{AccessControl, Caller};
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

    /// Repeats a `disconnect` request at the other gateways, and returns the sum of their counts.
    fn disconnect<'a>(
        &'a self,
        state: &'a GatewayState,
        caller: Caller,
        uri: Uri,
    ) -> BoxFuture<'a, Result<usize, Problem>>;

    /// Handles the requests of other gateways. Never returns.
    fn serve(&self, state: Arc<GatewayState>, access: Arc<AccessControl>)
    -> BoxFuture<'static, ()>;
}

/// The state of [`select`]. Only a gateway in a cluster has a relay.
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
    /// In shard 0.
    Primary,
    /// In the gateway that receives it.
    Gateway,
}

impl Scope {
    /// Returns the scope of an endpoint.
    pub(super) fn of(path: &str) -> Self {
        let endpoint = path.strip_prefix("/api/v1/").unwrap_or_default();
        match endpoint.split(['/', ':']).next().unwrap_or_default() {
            // The handler calls the other gateways itself.
            _ if endpoint == "sessions:disconnect" => Self::Gateway,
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
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let count = state.shard_count();
    if let Some(shard) = query.shard.filter(|shard| *shard >= count) {
        let detail = format!("there is no shard {shard}; the last one is {}", count - 1);
        return Err(Problem::malformed(detail));
    }
    let shard = match Scope::of(request.uri().path()) {
        Scope::Shard => query.shard.or(Some(0)),
        Scope::ShardOrGateway => query.shard,
        Scope::Primary => Some(0),
        Scope::Gateway => None,
    };
    let path = request.uri().path();
    let is_for_all =
        query.shard.is_none() && (path.ends_with(":pause") || path.ends_with(":resume"));
    match (relay.filter(|_| count > 1), shard) {
        (Some(relay), Some(_)) if is_for_all => {
            let head = request.into_parts().0;
            let pass = |shard| {
                relay.pass(
                    &state,
                    shard,
                    Request::from_parts(head.clone(), Body::empty()),
                )
            };
            let responses = join_all((0..count).map(pass)).await.into_iter();
            let mut responses = responses.collect::<Result<Vec<_>, _>>()?;
            // A route may run only on shard 0.
            let is_fine = |status| [StatusCode::OK, StatusCode::NOT_FOUND].contains(&status);
            let failed = responses
                .iter()
                .position(|response| !is_fine(response.status()));
            return Ok(responses.swap_remove(failed.unwrap_or(0)));
        }
        (Some(relay), Some(shard)) => return relay.pass(&state, shard, request).await,
        (Some(relay), None) => drop(request.extensions_mut().insert(relay)),
        (None, _) => {}
    }
    Ok(next.run(request).await)
}
