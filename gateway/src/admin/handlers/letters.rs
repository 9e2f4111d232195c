//! Dead letters: what nobody took, and what an operator does with it. [gateway 4]

use std::fmt::Write as _;
use std::sync::Arc;

use axum::extract::{Path, State as Shared};
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::info;
use utoipa::ToSchema;
use weida_bridge::StoreError;

use super::routes::find;
use crate::admin::access::Caller;
use crate::admin::paging::{Asked, Page, Paging};
use crate::admin::problem::Problem;
use crate::config::Role;
use crate::persistence::{Letter, Letters};
use crate::topology::route::RouteHandle;
use crate::topology::state::State;

/// A dead letter.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct DeadLetterView {
    /// ID in the form `ROUTE.NUMBER`.
    id: String,
    /// Route name.
    route: String,
    /// Why the message was dead-lettered: the `cause` label of `route_dead_lettered_total`.
    cause: String,
    /// Error of the last delivery attempt.
    error: String,
    /// Number of delivery attempts.
    attempts: u32,
    /// When the message was dead-lettered, in milliseconds since the Unix epoch.
    dead_at_ms: u64,
    /// When the gateway received the message, in milliseconds since the Unix epoch.
    received_at_ms: u64,
    /// Topic, in weida syntax.
    topic: String,
    /// Content type.
    content_type: Option<String>,
    /// Headers, in their original order.
    meta: Vec<[String; 2]>,
    /// Payload size in bytes.
    payload_bytes: usize,
    /// The payload, if requested and valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<String>,
    /// The payload in hexadecimal, if requested and not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_hex: Option<String>,
}

/// A page ends with the letter that fills it.
const PAGE_BYTES: usize = 4 << 20;

impl DeadLetterView {
    /// About what it holds.
    fn bytes(&self) -> usize {
        let meta = self.meta.iter().flatten().map(String::len).sum::<usize>();
        let payload = [&self.payload, &self.payload_hex].into_iter().flatten();
        let payload = payload.map(String::len).sum::<usize>();
        self.topic.len() + self.error.len() + meta + payload
    }

    fn new(route: &RouteHandle, letter: Letter, with_payload: bool) -> Self {
        let route = route.id().as_str();
        let hex = || {
            let mut hex = String::with_capacity(letter.payload.len() * 2);
            for byte in &letter.payload {
                // A string takes whatever is written.
                let _: std::fmt::Result = write!(hex, "{byte:02x}");
            }
            hex
        };
        let (text, hex) = match std::str::from_utf8(&letter.payload) {
            _ if !with_payload => (None, None),
            Ok(text) => (Some(text.to_owned()), None),
            Err(_) => (None, Some(hex())),
        };
        Self {
            id: format!("{route}.{}", letter.number),
            route: route.to_owned(),
            payload_hex: hex,
            payload: text,
            payload_bytes: letter.payload.len(),
            cause: letter.cause,
            error: letter.error,
            attempts: letter.attempts,
            dead_at_ms: letter.at,
            received_at_ms: letter.received_at,
            topic: letter.topic,
            content_type: letter.content_type,
            meta: letter.meta.into_iter().map(<[String; 2]>::from).collect(),
        }
    }
}

/// Dead letter query parameters.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Which {
    /// Restricts the request to this route.
    route: Option<String>,
    /// Set to `1` to include payloads. Requires the role `operate`.
    payload: Option<String>,
}

impl Which {
    fn with_payload(&self, caller: &Caller) -> Result<bool, Problem> {
        let wanted = self.payload.as_deref().is_some_and(|it| it != "0");
        if wanted && caller.role == Role::View {
            let (status, code) = (StatusCode::FORBIDDEN, "forbidden");
            return Err(Problem::new(
                status,
                code,
                "reading payloads requires the role `operate`",
            ));
        }
        Ok(wanted)
    }
}

/// Result of a replay or discard request.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Done {
    /// Number of messages affected.
    pub(super) messages: usize,
}

/// Time range of a replay.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Since {
    /// How far back to replay, for example `5m`.
    since: Option<String>,
}

/// Resends recently delivered messages that are still within `store.replay_window`.
#[utoipa::path(post, path = "/api/v1/routes/{name}:replay", tag = "routes",
    params(("name" = String, Path, description = "route name"), Since),
    responses((status = 200, body = Done),
        (status = 400, body = Problem, content_type = "application/problem+json"),
        (status = 404, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn replay_route(
    state: &State,
    caller: &Caller,
    route: &RouteHandle,
    since: &Since,
) -> Result<Json<Done>, Problem> {
    let time = since.since.as_deref().map(humantime::parse_duration);
    let Some(Ok(time)) = time else {
        return Err(Problem::malformed(
            "missing or invalid `since`: use a duration such as `?since=5m`",
        ));
    };
    let messages = route.replay_since(time).await;
    info!(code = "ADM005", route = %route.id(), action = "replay", messages, by = %caller, "operator replayed delivered messages");
    let more = json!({ "route": route.id().as_str(), "messages": messages });
    caller.note(state, "route-replay", more);
    Ok(Json(Done { messages }))
}

fn unreadable(error: &StoreError) -> Problem {
    let (status, code) = (StatusCode::SERVICE_UNAVAILABLE, "store");
    Problem::new(status, code, "store unavailable").with(error.to_string())
}

fn letters(route: &RouteHandle) -> Result<&Arc<Letters>, Problem> {
    let letters = route.letters();
    letters.ok_or_else(|| Problem::unknown("route with a dead-letter queue", route.id().as_str()))
}

/// The route and number of an id.
fn parse(id: &str) -> Result<(&str, u64), Problem> {
    let parts = id.rsplit_once('.');
    let parts = parts.and_then(|(route, number)| Some((route, number.parse().ok()?)));
    parts.ok_or_else(|| Problem::unknown("dead letter", id))
}

/// Lists dead letters by route, oldest first.
#[utoipa::path(get, path = "/api/v1/deadletters", tag = "deadletters", params(Paging, Which),
    responses((status = 200, body = Page<DeadLetterView>),
        (status = 403, body = Problem, content_type = "application/problem+json"),
        (status = 404, body = Problem, content_type = "application/problem+json"),
        (status = 503, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn list(
    Shared(state): Shared<Arc<State>>,
    Extension(caller): Extension<Caller>,
    Asked(paging): Asked<Paging>,
    Asked(which): Asked<Which>,
) -> Result<Json<Page<DeadLetterView>>, Problem> {
    let with_payload = which.with_payload(&caller)?;
    let routes = match &which.route {
        Some(name) => vec![find(&state, name)?],
        None => state.routes().to_vec(),
    };
    let from = paging.cursor().map(parse).transpose()?;
    let at = from.and_then(|(name, _)| routes.iter().position(|it| it.id().as_str() == name));
    let (mut items, limit) = (Vec::new(), paging.limit());
    let (mut more, mut bytes) = (false, 0);
    'routes: for (index, route) in routes.iter().enumerate().skip(at.unwrap_or(0)) {
        let Some(letters) = route.letters() else {
            continue;
        };
        let mut after = from.filter(|_| at == Some(index)).map(|(_, number)| number);
        // One by one: a payload may be as large as a message, and is not kept where it is not shown.
        while let Some(number) = letters.number_after(after) {
            more = items.len() == limit || bytes >= PAGE_BYTES;
            if more {
                break 'routes;
            }
            after = Some(number);
            let found = letters.get(number).await;
            // One that was removed meanwhile, or cannot be read, is none.
            if let Some(letter) = found.map_err(|error| unreadable(&error))? {
                let view = DeadLetterView::new(route, letter, with_payload);
                bytes += view.bytes();
                items.push(view);
            }
        }
    }
    let cursor = items.last().filter(|_| more).map(|it| it.id.clone());
    Ok(Json(Page { items, cursor }))
}

/// Returns a dead letter.
#[utoipa::path(get, path = "/api/v1/deadletters/{id}", tag = "deadletters",
    params(("id" = String, Path, description = "dead letter ID"), Which),
    responses((status = 200, body = DeadLetterView),
        (status = 403, body = Problem, content_type = "application/problem+json"),
        (status = 404, body = Problem, content_type = "application/problem+json"),
        (status = 503, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn one(
    Shared(state): Shared<Arc<State>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    Asked(which): Asked<Which>,
) -> Result<Json<DeadLetterView>, Problem> {
    let with_payload = which.with_payload(&caller)?;
    let (name, number) = parse(&id)?;
    let route = find(&state, name)?;
    let found = letters(&route)?.get(number).await;
    let letter = found.map_err(|error| unreadable(&error))?;
    let letter = letter.ok_or_else(|| Problem::unknown("dead letter", &id))?;
    Ok(Json(DeadLetterView::new(&route, letter, with_payload)))
}

/// Permanently deletes a dead letter.
#[utoipa::path(delete, path = "/api/v1/deadletters/{id}", tag = "deadletters",
    params(("id" = String, Path, description = "dead letter ID")),
    responses((status = 200, body = Done),
        (status = 404, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn discard(
    Shared(state): Shared<Arc<State>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<Done>, Problem> {
    act_on_one(&state, &caller, &id, "discard").await
}

/// Resends a dead letter.
#[utoipa::path(post, path = "/api/v1/deadletters/{id}:replay", tag = "deadletters",
    params(("id" = String, Path, description = "dead letter ID")),
    responses((status = 200, body = Done),
        (status = 404, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn act(
    Shared(state): Shared<Arc<State>>,
    Extension(caller): Extension<Caller>,
    Path(word): Path<String>,
) -> Result<Json<Done>, Problem> {
    let Some((id, action)) = word.rsplit_once(':') else {
        return Err(Problem::malformed(
            "missing action: append `:replay` or `:discard`",
        ));
    };
    act_on_one(&state, &caller, id, action).await
}

async fn act_on_one(
    state: &State,
    caller: &Caller,
    id: &str,
    action: &str,
) -> Result<Json<Done>, Problem> {
    let (name, number) = parse(id)?;
    let route = find(state, name)?;
    let done = act_on(state, caller, &route, action, vec![number]).await?;
    match done.messages {
        0 => Err(Problem::unknown("dead letter", id)),
        _ => Ok(Json(done)),
    }
}

/// Resends all dead letters of a route. A route that stopped at an undeliverable message also
/// retries it.
#[utoipa::path(post, path = "/api/v1/deadletters:replay", tag = "deadletters", params(Which),
    responses((status = 200, body = Done),
        (status = 400, body = Problem, content_type = "application/problem+json"),
        (status = 404, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn replay_all(
    Shared(state): Shared<Arc<State>>,
    Extension(caller): Extension<Caller>,
    Asked(which): Asked<Which>,
) -> Result<Json<Done>, Problem> {
    act_on_all(&state, &caller, &which, "replay").await
}

/// Permanently deletes all dead letters of a route.
#[utoipa::path(post, path = "/api/v1/deadletters:discard", tag = "deadletters", params(Which),
    responses((status = 200, body = Done),
        (status = 400, body = Problem, content_type = "application/problem+json"),
        (status = 404, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn discard_all(
    Shared(state): Shared<Arc<State>>,
    Extension(caller): Extension<Caller>,
    Asked(which): Asked<Which>,
) -> Result<Json<Done>, Problem> {
    act_on_all(&state, &caller, &which, "discard").await
}

async fn act_on_all(
    state: &State,
    caller: &Caller,
    which: &Which,
    action: &str,
) -> Result<Json<Done>, Problem> {
    let Some(name) = &which.route else {
        return Err(Problem::malformed("missing route: add `?route=NAME`"));
    };
    let route = find(state, name)?;
    let letters = route.letters();
    let numbers = letters.map_or_else(Vec::new, |it| it.numbers());
    act_on(state, caller, &route, action, numbers)
        .await
        .map(Json)
}

async fn act_on(
    state: &State,
    caller: &Caller,
    route: &RouteHandle,
    action: &str,
    numbers: Vec<u64>,
) -> Result<Done, Problem> {
    let messages = match action {
        "replay" => {
            let held = usize::from(route.engine().is_halted());
            route.engine().resume();
            held + route.replay(numbers, &state.routes()).await
        }
        "discard" => {
            let letters = letters(route)?;
            letters.discard_all(numbers).await
        }
        other => return Err(Problem::unknown("dead letter action", other)),
    };
    info!(code = "ADM005", route = %route.id(), action, messages, by = %caller, "operator replayed or discarded dead letters");
    let what = format!("deadletter-{action}");
    let more = json!({ "route": route.id().as_str(), "messages": messages });
    caller.note(state, &what, more);
    Ok(Done { messages })
}
