//! Admin API handlers that list client sessions and disconnect clients.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;

use crate::admin::access::Caller;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::monitor::{GatewayState, SessionInfo, SessionOrder};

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
    /// Returns only sessions that have each word of this text, ignoring case, in their client ID,
    /// principal, site, listener, protocol, address or state (`connected` or `offline`).
    search: Option<String>,
    /// Returns only sessions whose client has been absent for at least this time, such as `30d`.
    absent: Option<String>,
    /// Returns first the sessions that have sent the most `messages` or `bytes`, or have the most
    /// `queued` or the longest `absence`, or sorts by `client` ID or `principal`. The order can change
    /// between two pages. By default, sessions are ordered by number.
    #[param(inline)]
    sort: Option<SessionOrder>,
}

impl SessionQuery {
    /// Returns a function that tells whether a session passes the filters.
    fn filter(&self) -> impl Fn(&SessionInfo) -> bool {
        let words = self.search.iter().flat_map(|text| text.split_whitespace());
        let words = Vec::from_iter(words.map(str::to_lowercase));
        let matches = |filter: &Option<String>, value: Option<&String>| {
            filter.is_none() || filter.as_ref() == value
        };
        move |session| {
            matches(&self.principal, Some(&session.principal))
                && matches(&self.unproved_id, Some(&session.unproved_id))
                && matches(&self.listener, session.listener.as_ref())
                && words.iter().all(|word| has_word(session, word))
        }
    }
}

/// Returns whether one of a session's texts contains `word`, which is in lower case.
fn has_word(session: &SessionInfo, word: &str) -> bool {
    let state = if session.connected {
        "connected"
    } else {
        "offline"
    };
    let always = [&session.unproved_id, &session.principal, &session.protocol];
    let optional = [&session.site, &session.listener, &session.address];
    let mut texts = always.into_iter().chain(optional.into_iter().flatten());
    state.contains(word) || texts.any(|text| text.to_lowercase().contains(word))
}

/// Lists client sessions, including those of disconnected clients. The pages after the first can be
/// up to five seconds old.
#[utoipa::path(get, path = "/api/v1/sessions", tag = "sessions", operation_id = "list_sessions",
    params(Paging, SessionQuery), responses((status = 200, body = Page<SessionInfo>), (status = 400)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
    ApiQuery(query): ApiQuery<SessionQuery>,
) -> Result<Json<Page<SessionInfo>>, Problem> {
    let absence = query.absent.as_deref().map(parse_absence).transpose()?;
    let cursor = paging.cursor();
    let list = || state.sessions();
    let snapshot = state
        .session_pages
        .snapshot(cursor.is_none(), Instant::now(), list);
    let is_wanted = query.filter();
    let sessions = snapshot.after(query.sort, cursor);
    let mut sessions = sessions.filter(|(_, session)| {
        is_wanted(session) && absence.is_none_or(|absence| session.is_absent_for(absence))
    });
    let page = Vec::from_iter(sessions.by_ref().take(paging.limit()));
    let cursor = match (page.last(), sessions.next()) {
        (Some((last, _)), Some(_)) => Some(last.to_string()),
        _ => None,
    };
    let items = page.iter().map(|(_, session)| (*session).clone()).collect();
    Ok(Json(Page { items, cursor }))
}

fn parse_absence(text: &str) -> Result<Duration, Problem> {
    let parsed = weida_engine::config::parse_duration(text);
    parsed.map_err(|error| Problem::malformed(format!("invalid `absent`: {error}")))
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

/// Lists the subscriptions of a session in alphabetical order: topic filters, topic prefixes or
/// source addresses, depending on the protocol.
#[utoipa::path(get, path = "/api/v1/sessions/{id}/subscriptions", tag = "sessions",
    operation_id = "list_subscriptions",
    params(("id" = u64, Path, description = "the session's `number`"), Paging),
    responses((status = 200, body = Page<Subscription>), (status = 404)))]
pub(in crate::admin) async fn subscriptions(
    State(state): State<Arc<GatewayState>>,
    Path(id): Path<String>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Result<Json<Page<Subscription>>, Problem> {
    let mut filters = state.subscriptions(find(&state, &id)?.number);
    filters.sort_unstable();
    let numbered = filters.into_iter().zip(1..);
    let all = numbered.map(|(filter, position)| Subscription { filter, position });
    Ok(Json(paging.page(all.collect(), |item| item.position)))
}

/// A subscription of a session.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Subscription {
    /// Topic filter, topic prefix or source address, as the client sent it.
    filter: String,
    /// The cursor. A filter can be too long for a URL, and need not be unique.
    #[serde(skip)]
    position: u64,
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
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct EndedSessions {
    pub(crate) ended: usize,
}

/// Options for ending a session.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(crate) struct EndOptions {
    /// Also delete the session: `true`, or no value. The default is `false`.
    purge: Option<String>,
    /// With `purge`, keep the session unless its client has been absent for at least this time, such
    /// as `0s`.
    absent: Option<String>,
}

/// Disconnects a client. With `?purge`, also deletes its session and the messages queued for it.
/// Messages from a shared subscription or address go to the remaining clients.
#[utoipa::path(delete, path = "/api/v1/sessions/{id}", tag = "sessions",
    operation_id = "end_session",
    params(("id" = u64, Path, description = "the session's `number`"), EndOptions),
    responses((status = 200, body = EndedSessions), (status = 400), (status = 404)))]
pub(in crate::admin) async fn end(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    ApiQuery(options): ApiQuery<EndOptions>,
) -> Result<Json<EndedSessions>, Problem> {
    let purge = match options.purge.as_deref() {
        None | Some("false") => false,
        Some("" | "true") => true,
        Some(_) => return Err(Problem::malformed("`purge` must be `true` or `false`")),
    };
    let absence = options.absent.as_deref().map(parse_absence).transpose()?;
    if absence.is_some() && !purge {
        return Err(Problem::malformed("`absent` requires `purge`"));
    }
    let SessionInfo {
        number,
        unproved_id,
        principal,
        ..
    } = find(&state, &id)?;
    let ended = if let Some(absence) = absence {
        state.delete_absent_sessions(&[number], absence)
    } else {
        state.bans().security().forget(&principal);
        usize::from(state.end_session(number, purge))
    };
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

/// The sessions to delete. At least one parameter is required.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(crate) struct PurgeQuery {
    /// Only those of this principal, exactly as the list of sessions shows it.
    principal: Option<String>,
    /// Only those whose client has been absent for at least this time, such as `30d`.
    absent: Option<String>,
}

/// Deletes the sessions of one login, or those of clients that have been absent for some time, with
/// their subscriptions and queued messages.
#[utoipa::path(post, path = "/api/v1/sessions:purge", tag = "sessions",
    operation_id = "purge_sessions", params(PurgeQuery),
    responses((status = 200, body = EndedSessions), (status = 400)))]
pub(in crate::admin) async fn purge(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ApiQuery(PurgeQuery { principal, absent }): ApiQuery<PurgeQuery>,
) -> Result<Json<EndedSessions>, Problem> {
    let absence = absent.as_deref().map(parse_absence).transpose()?;
    if principal.is_none() && absence.is_none() {
        return Err(Problem::malformed("set `principal`, `absent` or both"));
    }
    let work = tokio::task::spawn_blocking(move || {
        if let (Some(principal), None) = (&principal, absence) {
            state.bans().security().forget(principal);
        }
        let mut sessions = state.sessions();
        if let Some(principal) = &principal {
            sessions.retain(|session| session.principal == *principal);
        }
        let mut numbers = Vec::from_iter(sessions.iter().map(|session| session.number));
        let ended = if let Some(absence) = absence {
            state.delete_absent_sessions(&numbers, absence)
        } else {
            numbers.retain(|number| state.end_session(*number, true));
            numbers.len()
        };
        info!(
            code = "ADM002", principal = principal.as_deref(), absent = absent.as_deref(), ended,
            by = %caller, "operator purged sessions"
        );
        let details =
            json!({ "principal": principal, "absent": absent, "purge": true, "ended": ended });
        caller.audit(&state, "session-end", details);
        ended
    });
    let ended = work.await.map_err(|error| Problem::internal(&error))?;
    Ok(Json(EndedSessions { ended }))
}
