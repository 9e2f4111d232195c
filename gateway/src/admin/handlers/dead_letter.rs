//! Lists, replays and discards dead letters.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::StoreError;

use super::routes::find;
use crate::admin::access::Caller;
use crate::admin::listener::ClientInfo;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::config::Role;
use crate::monitor::GatewayState;
use crate::route::tap::shown_header;
use crate::route::{NewerValues, RouteHandle};
use crate::storage::{DeadLetterQueue, StoredDeadLetter, Unindexed};

/// A dead letter.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct DeadLetterView {
    /// ID in the form `ROUTE.NUMBER`.
    pub(crate) id: String,
    /// Route name.
    route: String,
    /// Why the message was dead-lettered: the `cause` label of `route_dead_lettered_total`.
    pub(crate) cause: String,
    /// Error of the last delivery attempt.
    pub(crate) error: String,
    /// Number of delivery attempts.
    pub(crate) attempts: u32,
    /// When the message was dead-lettered, in milliseconds since the Unix epoch.
    pub(crate) dead_at_ms: u64,
    /// When the gateway received the message, in milliseconds since the Unix epoch.
    received_at_ms: u64,
    /// Topic, in weida syntax.
    pub(crate) topic: String,
    /// Content type.
    content_type: Option<String>,
    /// Headers, in their original order.
    meta: Vec<[String; 2]>,
    /// Payload size in bytes.
    pub(crate) payload_bytes: usize,
    /// The payload, if requested and valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<String>,
    /// The payload in hexadecimal, if requested and not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_hex: Option<String>,
}

/// Size limit of one page of results, in bytes. The dead letter that reaches the limit is still
/// included.
pub(super) const PAGE_BYTES: usize = 4 << 20;

impl DeadLetterView {
    /// Returns the approximate size in bytes.
    fn bytes(&self) -> usize {
        let headers = self.meta.iter().flatten().map(String::len).sum::<usize>();
        let payload = [&self.payload, &self.payload_hex].into_iter().flatten();
        let payload = payload.map(String::len).sum::<usize>();
        self.topic.len() + self.error.len() + headers + payload
    }

    fn new(route: &RouteHandle, dead_letter: StoredDeadLetter, with_payload: bool) -> Self {
        let route = route.name().as_str();

        let (text, hex) = match std::str::from_utf8(&dead_letter.payload) {
            _ if !with_payload => (None, None),
            Ok(text) => (Some(text.to_owned()), None),
            Err(_) => (None, Some(HEXLOWER.encode(&dead_letter.payload))),
        };
        Self {
            id: format!("{route}.{}", dead_letter.number),
            route: route.to_owned(),
            payload_hex: hex,
            payload: text,
            payload_bytes: dead_letter.payload.len(),
            cause: dead_letter.cause,
            error: dead_letter.error,
            attempts: dead_letter.attempts,
            dead_at_ms: dead_letter.dead_lettered_at,
            received_at_ms: dead_letter.received_at,
            topic: dead_letter.topic,
            content_type: dead_letter.content_type,
            meta: dead_letter
                .headers
                .into_iter()
                .map(|(name, value)| {
                    let value = shown_header(&name, &value).into_owned();
                    [name, value]
                })
                .collect(),
        }
    }
}

/// Dead letter query parameters.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct DeadLetterQuery {
    /// Restricts the request to this route.
    route: Option<String>,
    /// Set to `1` to include payloads. Requires the role `operate`.
    payload: Option<String>,
}

impl DeadLetterQuery {
    fn with_payload(&self, caller: &Caller) -> Result<bool, Problem> {
        let requested = self.payload.as_deref().is_some_and(|value| value != "0");
        if requested && caller.role == Role::View {
            let status = StatusCode::FORBIDDEN;
            let code = "forbidden";
            return Err(Problem::new(
                status,
                code,
                "reading payloads requires the role `operate`",
            ));
        }
        Ok(requested)
    }
}

/// Selects the dead letters for an action.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
// An ignored filter, such as a misspelled `group`, would select all dead letters of the route.
#[serde(deny_unknown_fields)]
pub(crate) struct Selection {
    /// Route name. Required.
    route: Option<String>,
    /// Restricts the action to the group with this ID.
    group: Option<String>,
    /// Restricts the action to the dead letter with this ID and older ones.
    up_to: Option<String>,
    /// Set to `true` to replay also the dead letters that overwrite a newer value of their key.
    #[serde(default)]
    force: bool,
}

/// Replay query parameters.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReplayQuery {
    /// Set to `true` to replay the dead letter even if it overwrites a newer value of its key.
    #[serde(default)]
    force: bool,
}

/// Dead letter group query parameters.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct GroupQuery {
    /// Restricts the request to this route.
    route: Option<String>,
}

/// The dead letters of a route that have the same cause, and the same error apart from its numbers.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct DeadLetterGroupView {
    /// ID for the parameter `group`. It is valid until the gateway restarts.
    id: String,
    /// Number of dead letters.
    messages: usize,
    /// The newest of them.
    newest: DeadLetterView,
}

/// Result of a replay request.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct Replayed {
    /// Number of messages that are queued for replay.
    pub(crate) messages: usize,
    /// Number of dead letters that stay, because a newer message was delivered under their key: that
    /// of a table's row, of a bucket or of a retained message. `force` replays them.
    #[serde(default)]
    pub(crate) superseded: usize,
    /// Number of the queued messages that may overwrite a newer value, because their key is unknown.
    #[serde(default)]
    pub(crate) unchecked: usize,
}

/// Result of a discard request.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct Done {
    /// Number of messages affected.
    pub(crate) messages: usize,
}

pub(super) fn store_error(error: &StoreError) -> Problem {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let code = "store";
    Problem::new(status, code, "store unavailable").with_detail(error.to_string())
}

fn dead_letter_queue(route: &RouteHandle) -> Result<&Arc<DeadLetterQueue>, Problem> {
    let queue = route.dead_letters();
    queue.ok_or_else(|| Problem::unknown("route with a dead-letter queue", route.name().as_str()))
}

/// Returns the route with this name, or all routes.
fn selected_routes(
    state: &GatewayState,
    name: Option<&str>,
) -> Result<Vec<Arc<RouteHandle>>, Problem> {
    Ok(match name {
        Some(name) => vec![find(state, name)?],
        None => state.routes().to_vec(),
    })
}

/// Splits a dead letter ID into route name and number.
fn parse_id(id: &str) -> Result<(&str, u64), Problem> {
    let parts = id.rsplit_once('.');
    let parts = parts.and_then(|(route, number)| Some((route, number.parse().ok()?)));
    parts.ok_or_else(|| Problem::unknown("dead letter", id))
}

/// Lists dead letters by route, oldest first.
#[utoipa::path(get, path = "/api/v1/deadletters", tag = "deadletters",
    operation_id = "list_dead_letters", params(Paging, DeadLetterQuery),
    responses((status = 200, body = Page<DeadLetterView>), (status = 403), (status = 404),
        (status = 503)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ApiQuery(paging): ApiQuery<Paging>,
    ApiQuery(query): ApiQuery<DeadLetterQuery>,
) -> Result<Json<Page<DeadLetterView>>, Problem> {
    let with_payload = query.with_payload(&caller)?;
    let routes = selected_routes(&state, query.route.as_deref())?;
    let from = paging.cursor().map(parse_id).transpose()?;
    let start = from.and_then(|(name, _)| {
        routes
            .iter()
            .position(|route| route.name().as_str() == name)
    });
    let mut items = Vec::new();
    let limit = paging.limit();
    let mut has_more = false;
    let mut bytes = 0;
    'routes: for (index, route) in routes.iter().enumerate().skip(start.unwrap_or(0)) {
        let Some(queue) = route.dead_letters() else {
            continue;
        };
        let mut next = match from {
            Some((_, number)) if start == Some(index) => number.saturating_add(1),
            _ => 0,
        };
        loop {
            let page = queue.list(next, limit + 1 - items.len()).await;
            let page = page.map_err(|error| store_error(&error))?;
            if page.is_empty() {
                break;
            }
            for dead_letter in page {
                has_more = items.len() == limit || bytes >= PAGE_BYTES;
                if has_more {
                    break 'routes;
                }
                next = dead_letter.number + 1;
                let view = DeadLetterView::new(route, dead_letter, with_payload);
                bytes += view.bytes();
                items.push(view);
            }
        }
    }
    let cursor = match items.last() {
        Some(last) if has_more => Some(last.id.clone()),
        _ => None,
    };
    Ok(Json(Page { items, cursor }))
}

/// Groups dead letters by route and reason, largest group first.
#[utoipa::path(get, path = "/api/v1/deadletters:groups", tag = "deadletters",
    operation_id = "list_dead_letter_groups", params(Paging, GroupQuery),
    responses((status = 200, body = Page<DeadLetterGroupView>), (status = 404), (status = 503)))]
pub(in crate::admin) async fn groups(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
    ApiQuery(query): ApiQuery<GroupQuery>,
) -> Result<Json<Page<DeadLetterGroupView>>, Problem> {
    let routes = selected_routes(&state, query.route.as_deref())?;
    let mut all = Vec::new();
    for route in &routes {
        if let Some(queue) = route.dead_letters() {
            all.extend(
                queue
                    .groups()
                    .into_iter()
                    .map(|group| (route, queue, group)),
            );
        }
    }
    all.sort_by_key(|(_, _, group)| (Reverse(group.messages), group.id));
    let page = paging.page(all, |(_, _, group)| group.id);
    let mut items = Vec::new();
    for (route, queue, group) in page.items {
        let newest = queue.get(group.newest).await;
        let newest = newest.map_err(|error| store_error(&error))?;
        items.extend(newest.map(|newest| DeadLetterGroupView {
            id: group.id.to_string(),
            messages: group.messages,
            newest: DeadLetterView::new(route, newest, false),
        }));
    }
    let cursor = page.cursor;
    Ok(Json(Page { items, cursor }))
}

/// Returns a dead letter.
#[utoipa::path(get, path = "/api/v1/deadletters/{id}", tag = "deadletters",
    operation_id = "get_dead_letter",
    params(("id" = String, Path, description = "dead letter ID"), DeadLetterQuery),
    responses((status = 200, body = DeadLetterView), (status = 403), (status = 404),
        (status = 503)))]
pub(in crate::admin) async fn get(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    ApiQuery(query): ApiQuery<DeadLetterQuery>,
) -> Result<Json<DeadLetterView>, Problem> {
    let with_payload = query.with_payload(&caller)?;
    let (name, number) = parse_id(&id)?;
    let route = find(&state, name)?;
    let found = dead_letter_queue(&route)?.get(number).await;
    let dead_letter = found.map_err(|error| store_error(&error))?;
    let dead_letter = dead_letter.ok_or_else(|| Problem::unknown("dead letter", &id))?;
    Ok(Json(DeadLetterView::new(&route, dead_letter, with_payload)))
}

/// Permanently deletes a dead letter.
#[utoipa::path(delete, path = "/api/v1/deadletters/{id}", tag = "deadletters",
    operation_id = "discard_dead_letter",
    params(("id" = String, Path, description = "dead letter ID")),
    responses((status = 200, body = Done), (status = 404)))]
pub(in crate::admin) async fn discard(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<Done>, Problem> {
    discard_one(&state, &caller, &id).await.map(Json)
}

/// Resends a dead letter.
#[utoipa::path(post, path = "/api/v1/deadletters/{id}:replay", tag = "deadletters",
    operation_id = "replay_dead_letter",
    params(("id" = String, Path, description = "dead letter ID"), ReplayQuery),
    responses((status = 200, body = Replayed), (status = 404)))]
pub(in crate::admin) async fn apply_action(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(segment): Path<String>,
    ApiQuery(query): ApiQuery<ReplayQuery>,
) -> Result<Response, Problem> {
    match segment.rsplit_once(':') {
        Some((id, "replay")) => {
            let (name, number) = parse_id(id)?;
            let route = find(&state, name)?;
            let result = replay(&state, &caller, &route, vec![number], None, query.force).await;
            if result.messages + result.superseded == 0 {
                return Err(Problem::unknown("dead letter", id));
            }
            Ok(Json(result).into_response())
        }
        Some((id, "discard")) => Ok(Json(discard_one(&state, &caller, id).await?).into_response()),
        Some((_, other)) => Err(Problem::unknown("dead letter action", other)),
        None => Err(Problem::malformed(
            "missing action: append `:replay` or `:discard`",
        )),
    }
}

async fn discard_one(state: &GatewayState, caller: &Caller, id: &str) -> Result<Done, Problem> {
    let (name, number) = parse_id(id)?;
    let route = find(state, name)?;
    let messages = dead_letter_queue(&route)?.discard_all(vec![number]).await;
    audit(state, caller, &route, "discard", messages);
    match messages {
        0 => Err(Problem::unknown("dead letter", id)),
        _ => Ok(Done { messages }),
    }
}

/// Resends all dead letters of a route, or one group. A route that stopped at an undeliverable
/// message also retries it.
#[utoipa::path(post, path = "/api/v1/deadletters:replay", tag = "deadletters",
    operation_id = "replay_dead_letters", params(Selection),
    responses((status = 200, body = Replayed), (status = 400), (status = 404)))]
pub(in crate::admin) async fn replay_all(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ConnectInfo(client): ConnectInfo<ClientInfo>,
    ApiQuery(query): ApiQuery<Selection>,
) -> Result<Json<Replayed>, Problem> {
    // Counting the superseded dead letters reads all of them, like a discard.
    client.wait_for_discard();
    let route = query.route(&state)?;
    let (numbers, rest) = query.dead_letters(&route)?;
    let result = replay(&state, &caller, &route, numbers, rest, query.force).await;
    Ok(Json(result))
}

/// Permanently deletes all dead letters of a route, or one group.
#[utoipa::path(post, path = "/api/v1/deadletters:discard", tag = "deadletters",
    operation_id = "discard_dead_letters", params(Selection),
    responses((status = 200, body = Done), (status = 400), (status = 404)))]
pub(in crate::admin) async fn discard_all(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ConnectInfo(client): ConnectInfo<ClientInfo>,
    ApiQuery(query): ApiQuery<Selection>,
) -> Result<Json<Done>, Problem> {
    client.wait_for_discard();
    let route = query.route(&state)?;
    let (numbers, rest) = query.dead_letters(&route)?;
    let queue = dead_letter_queue(&route)?;
    let messages = queue.discard_selected(numbers, rest).await;
    audit(&state, &caller, &route, "discard", messages);
    Ok(Json(Done { messages }))
}

impl Selection {
    fn route(&self, state: &GatewayState) -> Result<Arc<RouteHandle>, Problem> {
        match &self.route {
            Some(name) => find(state, name),
            None => Err(Problem::malformed("missing route: add `?route=NAME`")),
        }
    }

    /// Returns the numbers of the indexed dead letters, and a cursor for the rest.
    fn dead_letters(&self, route: &RouteHandle) -> Result<(Vec<u64>, Option<Unindexed>), Problem> {
        let (mut numbers, mut rest) = match (route.dead_letters(), &self.group) {
            (None, _) => (Vec::new(), None),
            (Some(queue), None) => queue.select(None),
            (Some(queue), Some(group)) => {
                let id = group
                    .parse()
                    .map_err(|_| Problem::unknown("dead letter group", group))?;
                queue.select(Some(id))
            }
        };
        if let Some(id) = &self.up_to {
            let (owner, newest) = parse_id(id)?;
            if self.route.as_deref() != Some(owner) {
                return Err(Problem::unknown("dead letter of this route", id));
            }
            numbers.retain(|number| *number <= newest);
            rest = rest.map(|rest| rest.up_to(newest));
        }
        Ok((numbers, rest))
    }
}

async fn replay(
    state: &GatewayState,
    caller: &Caller,
    route: &RouteHandle,
    numbers: Vec<u64>,
    rest: Option<Unindexed>,
    force: bool,
) -> Replayed {
    let resumed = usize::from(route.engine().is_halted());
    route.engine().resume();
    let newer_values = if force {
        NewerValues::Overwrite
    } else {
        NewerValues::Keep
    };
    let counts = route
        .replay(numbers, rest, newer_values, &state.routes())
        .await;
    let messages = resumed + counts.queued;
    audit(state, caller, route, "replay", messages);
    Replayed {
        messages,
        superseded: counts.superseded,
        unchecked: counts.unchecked,
    }
}

fn audit(
    state: &GatewayState,
    caller: &Caller,
    route: &RouteHandle,
    action: &str,
    messages: usize,
) {
    info!(
        code = "ADM005", route = %route.name(), action, messages, by = %caller,
        "operator replayed or discarded dead letters"
    );
    let event = format!("deadletter-{action}");
    let details = json!({ "route": route.name().as_str(), "messages": messages });
    caller.audit(state, &event, details);
}
