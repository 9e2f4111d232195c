//! Lists and purges queues and durable subscriptions.

use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::json;
use tracing::info;
use weida_engine::adapter::{QueueInfo, QueueKind};

use super::dead_letter::Done;
use crate::admin::access::Caller;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::monitor::GatewayState;

/// Selects a queue or a subscription.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PathQuery {
    /// The `path` from the list of queues.
    path: String,
}

/// Selects the messages of a purge.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
// A misspelled `before` would select all messages.
#[serde(deny_unknown_fields)]
pub(crate) struct PurgeQuery {
    /// The `path` from the list of queues.
    path: String,
    /// The `next_sequence` from that list. Messages that have arrived since then stay.
    before: Option<u64>,
}

/// Lists the queues, and the durable subscriptions after the path that registers them.
#[utoipa::path(get, path = "/api/v1/queues", tag = "queues", operation_id = "list_queues",
    params(Paging), responses((status = 200, body = Page<QueueInfo>)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Json<Page<QueueInfo>> {
    let queues = state.queues().all();
    let mut items = Vec::from_iter(queues.iter().flat_map(|queue| queue.describe()));
    if caller.is_anonymous() {
        // The path of a subscription names its client.
        items.retain(|info| info.kind != QueueKind::Subscription);
    }
    Json(paging.page(items, |info| info.path.clone()))
}

/// Permanently deletes the messages that wait in a queue or subscription. Those that a consumer has
/// received and not acknowledged stay.
#[utoipa::path(post, path = "/api/v1/queues:purge", tag = "queues", operation_id = "purge_queue",
    params(PurgeQuery), responses((status = 200, body = Done), (status = 400), (status = 404)))]
pub(in crate::admin) async fn purge(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ApiQuery(PurgeQuery { path, before }): ApiQuery<PurgeQuery>,
) -> Result<Json<Done>, Problem> {
    let queues = state.queues().all();
    let before = before.unwrap_or(u64::MAX);
    let messages = queues.iter().find_map(|queue| queue.purge(&path, before));
    let messages = messages.ok_or_else(|| Problem::unknown("queue", &path))?;
    Ok(record(&state, &caller, "purge", &path, messages))
}

/// Deletes a durable subscription with its messages, and disconnects its consumer. A consumer that
/// registers the name again gets a new, empty subscription.
#[utoipa::path(post, path = "/api/v1/queues:delete", tag = "queues",
    operation_id = "delete_subscription",
    params(PathQuery), responses((status = 200, body = Done), (status = 404)))]
pub(in crate::admin) async fn delete(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ApiQuery(PathQuery { path }): ApiQuery<PathQuery>,
) -> Result<Json<Done>, Problem> {
    let queues = state.queues().all();
    let messages = queues.iter().find_map(|queue| queue.delete(&path));
    let messages = messages.ok_or_else(|| Problem::unknown("subscription", &path))?;
    Ok(record(&state, &caller, "delete", &path, messages))
}

fn record(
    state: &GatewayState,
    caller: &Caller,
    action: &str,
    path: &str,
    messages: usize,
) -> Json<Done> {
    info!(
        code = "QUE001", path, action, messages, by = %caller,
        "operator deleted queued messages"
    );
    let details = json!({ "path": path, "messages": messages });
    caller.audit(state, &format!("queue-{action}"), details);
    Json(Done { messages })
}
