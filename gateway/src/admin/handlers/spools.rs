//! Lists, exports, moves and discards the stored messages of routes that are not running.
//! Those of a paused route can be exported and discarded too.

use std::sync::Arc;

use axum::extract::{ConnectInfo, Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::HeaderNames;

use super::dead_letter::{Done, PAGE_BYTES, store_error};
use super::routes::find;
use crate::admin::access::Caller;
use crate::admin::listener::ClientInfo;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::monitor::GatewayState;
use crate::route::registry::RouteRegistry;
use crate::route::{Orphan, OrphanError, OwnedState, RouteHandle};
use crate::storage::{MessageRow, RouteStorage};

/// The selection of a list.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuery {
    /// Whether to include the running routes. Default: false.
    running: Option<bool>,
}

/// A spooled message or a dead letter.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ExportedMessage {
    /// `spool.NUMBER` or `dead.NUMBER`.
    id: String,
    /// Topic at the source.
    topic: String,
    /// When the gateway received the message, in milliseconds since the Unix epoch.
    received_at_ms: u64,
    /// When the message expires, in milliseconds since the Unix epoch.
    expires_at_ms: Option<u64>,
    /// Content type.
    content_type: Option<String>,
    /// Headers, in their original order.
    headers: Vec<[String; 2]>,
    /// The payload, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<String>,
    /// The payload in Base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    /// For a dead letter, the error of the last delivery attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl ExportedMessage {
    fn new(id: String, row: &MessageRow<'_>, storage: &RouteStorage) -> Self {
        let text = str::from_utf8(&row.payload).ok();
        let clock = storage.clock();
        // An export must be complete, so it masks no header that only looks like a credential.
        let headers = row.headers.iter().map(|(name, value)| {
            let is_name = |credential: &str| credential.eq_ignore_ascii_case(name);
            let is_masked = HeaderNames::HTTP_CREDENTIALS.into_iter().any(is_name);
            [name, if is_masked { "***" } else { value }].map(str::to_owned)
        });
        Self {
            id,
            topic: row.topic.to_string(),
            received_at_ms: clock.unix_millis(row.received_at),
            expires_at_ms: row.deadline().map(|at| clock.unix_millis(at)),
            content_type: row.content_type.as_deref().map(Into::into),
            headers: headers.collect(),
            payload: text.map(Into::into),
            payload_base64: text.is_none().then(|| BASE64.encode(&row.payload)),
            error: None,
        }
    }
}

/// The selection of stored messages.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct TopicQuery {
    /// A filter for the topics, in the syntax of the route's source. Default: all messages.
    topic: Option<String>,
}

impl TopicQuery {
    /// Rejects a filter that is not valid for the stored messages.
    async fn check(&self, orphan: &Orphan) -> Result<(), Problem> {
        let Some(filter) = &self.topic else {
            return Ok(());
        };
        // At a weida path the empty filter matches everything, and a script may pass it by mistake.
        if filter.is_empty() {
            return Err(Problem::malformed(
                "`topic` is empty: give a filter, or remove it to select all messages",
            ));
        }
        if let Some(syntax) = orphan.syntax().await
            && let Err(error) = syntax.filter_to(syntax, filter)
        {
            return Err(Problem::malformed(format!(
                "{filter:?} is not a filter in the syntax of the route's source: {error}"
            )));
        }
        Ok(())
    }

    fn matches(&self, row: &MessageRow<'_>) -> bool {
        self.topic.as_ref().is_none_or(|filter| row.matches(filter))
    }
}

/// The destination of a move.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct MoveQuery {
    /// Name of a running route, or path of a queue.
    to: Option<String>,
}

fn problem(name: &str, error: &OrphanError) -> Problem {
    let detail = format!("spool {name:?}: {error}");
    match error {
        OrphanError::NotFound => {
            Problem::new(StatusCode::NOT_FOUND, "not_found", "not found").with_detail(detail)
        }
        OrphanError::Busy => Problem::busy(detail),
    }
}

fn open(state: &GatewayState, name: &str) -> Result<Orphan, Problem> {
    let orphan = registry(state, name)?.orphan(name);
    orphan.map_err(|error| problem(name, &error))
}

/// Like [`open`], but also opens a paused route.
fn open_or_paused(state: &GatewayState, name: &str) -> Result<Orphan, Problem> {
    let routes = state.routes();
    let mut routes = routes.iter();
    // An ID takes precedence over a name.
    let route = routes.clone().find(|route| route.id().as_str() == name);
    let route = match (route, open(state, name)) {
        (Some(route), _) => route,
        (None, Ok(orphan)) => return Ok(orphan),
        (None, Err(problem)) => {
            let route = routes.find(|route| route.name().as_str() == name);
            route.ok_or(problem)?
        }
    };
    route.open_paused().map_err(|error| problem(name, &error))
}

fn registry(state: &GatewayState, name: &str) -> Result<Arc<RouteRegistry>, Problem> {
    let registry = state.started_registry();
    registry.ok_or_else(|| problem(name, &OrphanError::NotFound))
}

/// Lists the state of the routes that are disabled or not configured.
#[utoipa::path(get, path = "/api/v1/spools", tag = "spools", operation_id = "list_spools",
    params(ListQuery, Paging), responses((status = 200, body = Page<OwnedState>)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
    ApiQuery(query): ApiQuery<ListQuery>,
) -> Json<Page<OwnedState>> {
    let owned = match state.started_registry() {
        Some(registry) => registry.owned_state(query.running == Some(true)),
        None => Vec::new(),
    };
    Json(paging.page(owned, |owned| owned.route.clone()))
}

/// Returns the spooled messages of such a route or a paused one, oldest first, and then its dead
/// letters. With `topic`, a page that has a cursor may be empty. Requires the role `operate`.
#[utoipa::path(get, path = "/api/v1/spools/{name}", tag = "spools", operation_id = "export_spool",
    params(("name" = String, Path, description = "route ID"), Paging, TopicQuery),
    responses((status = 200, body = Page<ExportedMessage>), (status = 404), (status = 503)))]
pub(in crate::admin) async fn export(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    ApiQuery(paging): ApiQuery<Paging>,
    ApiQuery(query): ApiQuery<TopicQuery>,
) -> Result<Json<Page<ExportedMessage>>, Problem> {
    let orphan = open_or_paused(&state, &name)?;
    query.check(&orphan).await?;
    let storage = orphan.storage();
    let invalid = || Problem::malformed("invalid `cursor`: use the one from the previous page");
    let parse = |number: &str| number.parse::<u64>().map_err(|_| invalid());
    let (spool_from, dead_from) = match paging.cursor().map(|id| id.split_once('.')) {
        None => {
            caller.audit(&state, "spool-export", json!({ "route": name }));
            (Some(0), 0)
        }
        Some(Some(("spool", number))) => (parse(number)?.checked_add(1), 0),
        Some(Some(("dead", number))) => (None, parse(number)?.saturating_add(1)),
        Some(_) => return Err(invalid()),
    };
    let mut items = Vec::new();
    let mut cursor = None;
    if let Some(from) = spool_from {
        let page = storage.read_spool_page(from, paging.limit(), PAGE_BYTES);
        for (number, row) in page.await.map_err(|error| store_error(&error))? {
            let id = cursor.insert(format!("spool.{number}"));
            if query.matches(&row) {
                items.push(ExportedMessage::new(id.clone(), &row, storage));
            }
        }
    }
    // Dead letters start on a page of their own.
    if cursor.is_none() {
        let page = storage
            .dead_letters()
            .page(dead_from..u64::MAX, paging.limit());
        for (number, row) in page.await.map_err(|error| store_error(&error))? {
            let id = cursor.insert(format!("dead.{number}"));
            if query.matches(&row.message) {
                items.push(ExportedMessage {
                    error: Some(row.error),
                    ..ExportedMessage::new(id.clone(), &row.message, storage)
                });
            }
        }
    }
    Ok(Json(Page { items, cursor }))
}

pub(in crate::admin) async fn apply_action(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ConnectInfo(client): ConnectInfo<ClientInfo>,
    Path(segment): Path<String>,
    ApiQuery(query): ApiQuery<MoveQuery>,
    ApiQuery(selection): ApiQuery<TopicQuery>,
) -> Result<Json<Done>, Problem> {
    let (name, action) = segment.rsplit_once(':').unwrap_or_default();
    let messages = match action {
        "move" if selection.topic.is_some() => {
            return Err(Problem::malformed(
                "a move takes all messages: remove `topic`",
            ));
        }
        "move" => move_spool(&state, name, &query).await?,
        "discard" => {
            client.wait_for_discard();
            discard_spool(&state, name, &selection).await?
        }
        _ => return Err(Problem::malformed("append `:move` or `:discard`")),
    };
    info!(
        code = "ADM005", route = name, action, messages, by = %caller,
        "operator moved or discarded stored messages"
    );
    let mut details = json!({ "route": name, "to": query.to, "messages": messages });
    if let Some(topic) = selection.topic {
        details["topic"] = topic.into();
    }
    caller.audit(&state, &format!("spool-{action}"), details);
    Ok(Json(Done { messages }))
}

/// Starts moving the messages to a running route. Spooled messages are sent before that route's
/// own, and dead letters join its dead letters.
#[utoipa::path(post, path = "/api/v1/spools/{name}:move", tag = "spools",
    params(("name" = String, Path, description = "route ID"), MoveQuery),
    responses((status = 200, body = Done), (status = 404), (status = 503)))]
pub(in crate::admin) async fn move_spool(
    state: &GatewayState,
    name: &str,
    query: &MoveQuery,
) -> Result<usize, Problem> {
    let Some(to) = &query.to else {
        return Err(Problem::malformed("missing route: add `?to=NAME`"));
    };
    let (target, queue) = find_target(state, name, to)?;
    let registry = registry(state, name)?;
    if registry.move_target(name).as_deref() == Some(target.id().as_str()) {
        let mut orphans = registry.owned_state(false).into_iter();
        let left = orphans
            .find(|owned| owned.route == name)
            .map_or(0, |owned| owned.messages);
        return Ok(usize::try_from(left).unwrap_or(usize::MAX));
    }
    let orphan = open(state, name)?;
    let started = orphan.start_move(&target, queue).await;
    let messages = started.map_err(|error| problem(name, &error))?;
    Ok(usize::try_from(messages).unwrap_or(usize::MAX))
}

/// Returns the route that takes the messages of `name`, and the path if they enter one unchanged.
fn find_target(
    state: &GatewayState,
    name: &str,
    to: &str,
) -> Result<(Arc<RouteHandle>, Option<String>), Problem> {
    let routes = state.routes();
    let mut writers = routes
        .iter()
        .filter(|route| route.config().sink.has_readers());
    let writer = writers.find(|route| {
        route.config().sink.address.as_deref() == Some(to) || route.name().as_str() == to
    });
    // Only the messages of a queue have passed a writer, and have their topics at a path.
    if let Some(writer) = writer
        && OwnedState::is_queue_id(name)
    {
        return Ok((Arc::clone(writer), writer.config().sink.address.clone()));
    }
    let queues = state.queues().all();
    let mut queues = queues
        .iter()
        .filter_map(|queue| queue.describe().into_iter().next());
    if to.starts_with('/') {
        let queue = queues.find(|queue| queue.path == to);
        let route = queue.and_then(|queue| queue.routes.into_iter().next());
        let route = route.ok_or_else(|| Problem::unknown("queue", to))?;
        return Ok((find(state, &route)?, Some(to.to_owned())));
    }
    let target = find(state, to)?;
    let queue = queues.find(|queue| queue.routes.iter().any(|route| route == to));
    match queue {
        Some(queue) if OwnedState::is_queue_id(name) => {
            // The messages no longer have the topic by which the route selects a peer.
            if target.config().weida_address.as_deref() != Some(&queue.path) {
                return Err(Problem::malformed(format!(
                    "the route {to:?} has a queue for each peer; name one, such as {:?}",
                    queue.path
                )));
            }
            Ok((target, Some(queue.path)))
        }
        Some(_) | None => Ok((target, None)),
    }
}

/// Permanently deletes the messages and positions. Objects at brokers stay, but are no longer listed.
/// For a paused route, or with `topic`, this deletes only spooled messages.
#[utoipa::path(post, path = "/api/v1/spools/{name}:discard", tag = "spools",
    params(("name" = String, Path, description = "route ID"), TopicQuery),
    responses((status = 200, body = Done), (status = 404), (status = 503)))]
pub(in crate::admin) async fn discard_spool(
    state: &GatewayState,
    name: &str,
    query: &TopicQuery,
) -> Result<usize, Problem> {
    if query.topic.is_none() && registry(state, name)?.forget_left_behind(name) {
        return Ok(0);
    }
    let orphan = open_or_paused(state, name)?;
    query.check(&orphan).await?;
    if query.topic.is_some() || orphan.is_running() {
        let discarded = orphan.discard_spooled(|row| query.matches(row)).await;
        return discarded.map_err(|error| problem(name, &error));
    }
    let messages = orphan.discard().await;
    let discarded = registry(state, name)?.discard_source_state(name).await;
    discarded.map_err(|error| store_error(&error))?;
    Ok(messages)
}
