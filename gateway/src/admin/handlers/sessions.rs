//! Admin API handlers that list client sessions and disconnect clients.

use std::sync::Arc;

use axum::extract::{Path, RawQuery, State};
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::info;
use utoipa::ToSchema;

use crate::admin::access::Caller;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::topology::state::{GatewayState, SessionInfo};

/// Session filters.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct SessionQuery {
    /// Returns only sessions of this principal.
    principal: Option<String>,
    /// Returns only sessions on this listener.
    listener: Option<String>,
    /// Returns only sessions with this client ID.
    unproved_id: Option<String>,
}

/// Lists client sessions, including those of disconnected clients.
#[utoipa::path(get, path = "/api/v1/sessions", tag = "sessions", operation_id = "list_sessions",
    params(Paging, SessionQuery), responses((status = 200, body = Page<SessionInfo>)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
    ApiQuery(query): ApiQuery<SessionQuery>,
) -> Json<Page<SessionInfo>> {
    let mut sessions = state.sessions();
    let matches = |filter: &Option<String>, value: Option<&String>| {
        filter.is_none() || filter.as_ref() == value
    };
    sessions.retain(|session| {
        matches(&query.principal, Some(&session.principal))
            && matches(&query.unproved_id, Some(&session.unproved_id))
            && matches(&query.listener, session.listener.as_ref())
    });
    Json(paging.page(sessions, |session| session.number))
}

/// Returns a session.
#[utoipa::path(get, path = "/api/v1/sessions/{id}", tag = "sessions", operation_id = "get_session",
    params(("id" = u64, Path, description = "the session's `number`")),
    responses((status = 200, body = SessionInfo), (status = 404)))]
pub(in crate::admin) async fn get(
    State(state): State<Arc<GatewayState>>,
    Path(id): Path<String>,
) -> Result<Json<SessionInfo>, Problem> {
    find(&state, &id).map(Json)
}

/// Finds a session by its number. Client IDs are not unique across principals.
fn find(state: &GatewayState, id: &str) -> Result<SessionInfo, Problem> {
    let number = id.parse().ok();
    let found = state
        .sessions()
        .into_iter()
        .find(|session| Some(session.number) == number);
    found.ok_or_else(|| Problem::unknown("session", id))
}

/// Number of sessions that were disconnected or purged.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct EndedSessions {
    ended: usize,
}

/// Disconnects a client. With `?purge`, also deletes its session and the messages queued for it.
/// Messages from a shared subscription or address go to the remaining clients.
#[utoipa::path(delete, path = "/api/v1/sessions/{id}", tag = "sessions",
    operation_id = "end_session",
    params(("id" = u64, Path, description = "the session's `number`"),
        ("purge" = Option<String>, Query, description = "also delete the session")),
    responses((status = 200, body = EndedSessions), (status = 404)))]
pub(in crate::admin) async fn end(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<EndedSessions>, Problem> {
    let purge = query.is_some_and(|query| query.split('&').any(|pair| pair == "purge"));
    let SessionInfo {
        number,
        unproved_id,
        principal,
        ..
    } = find(&state, &id)?;
    let ended = usize::from(state.end_session(number, purge));
    info!(
        code = "ADM002",
        session = number,
        claimed_id = ?unproved_id,
        purge,
        ended,
        by = %caller,
        "operator ended a session"
    );
    let details = json!({
        "session": number, "principal": principal, "unproved_id": unproved_id,
        "purge": purge, "ended": ended,
    });
    caller.audit(&state, "session-end", details);
    Ok(Json(EndedSessions { ended }))
}
