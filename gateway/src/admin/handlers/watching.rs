//! What happened: refusals, events as they come, the audit log.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{ConnectInfo, State as Shared};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event as Sent, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{Stream, unfold};
use serde::Serialize;
use tokio::sync::watch;
use utoipa::ToSchema;

use crate::admin::door::Visitor;
use crate::admin::paging::{Asked, Page, Paging};
use crate::admin::problem::Problem;
use crate::topology::state::{Event, RefusalLine, State};

/// Events read from the ring at once.
const BATCH: usize = 64;
/// How long one stream of events lives; its reader resumes it.
const LIFE: Duration = Duration::from_hours(1);
/// Between two signs of life.
const ALIVE: Duration = Duration::from_secs(15);
/// Streams at once: others must find places.
const STREAMS: usize = 16;

/// Lists rejected client operations, newest first.
#[utoipa::path(get, path = "/api/v1/refusals", tag = "watching", params(Paging),
    responses((status = 200, body = Page<RefusalLine>)))]
pub(in crate::admin) async fn refusals(
    Shared(state): Shared<Arc<State>>,
    Asked(paging): Asked<Paging>,
) -> Json<Page<RefusalLine>> {
    let before = paging.cursor().and_then(|id| id.parse().ok());
    let mut items = state
        .refusal_log()
        .before(before.unwrap_or(u64::MAX), paging.limit() + 1);
    let more = items.len() > paging.limit();
    items.truncate(paging.limit());
    let last = items.last().map(|line| line.id.to_string());
    Json(Page {
        cursor: last.filter(|_| more),
        items,
    })
}

/// Streams server-sent events: `state`, `rates` (once a second), `refusal`, `alarm` and `reload`.
/// Reconnect with `Last-Event-ID` to receive missed events; the last 4096 are kept.
#[utoipa::path(get, path = "/api/v1/events", tag = "watching",
    params(("Last-Event-ID" = Option<String>, Header, description = "ID of the last event received")),
    responses((status = 200, description = "an event stream that stays open for up to an hour", body = String, content_type = "text/event-stream"),
        (status = 503, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn events(
    Shared(state): Shared<Arc<State>>,
    ConnectInfo(visitor): ConnectInfo<Visitor>,
    headers: HeaderMap,
) -> Response {
    let news = state.events().subscribe();
    if state.events().readers() > STREAMS {
        return Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "busy",
            "temporarily unavailable",
        )
        .with("too many event streams are open")
        .into_response();
    }
    // Set once, by this page.
    let _: Result<(), Duration> = visitor.stays.set(LIFE);
    let last = headers
        .get("last-event-id")
        .and_then(|it| it.to_str().ok()?.parse().ok());
    let from = last.unwrap_or_else(|| state.events().newest());
    Sse::new(stream(state, news, from))
        .keep_alive(KeepAlive::new().interval(ALIVE))
        .into_response()
}

fn stream(
    state: Arc<State>,
    news: watch::Receiver<u64>,
    from: u64,
) -> impl Stream<Item = Result<Sent, Infallible>> {
    let begin = (state, news, from, VecDeque::<Event>::new());
    unfold(begin, async |(state, mut news, mut seen, mut ready)| {
        while ready.is_empty() {
            news.borrow_and_update();
            ready = state.events().after(seen, BATCH).into();
            if ready.is_empty() && news.changed().await.is_err() {
                return None;
            }
        }
        let event = ready.pop_front()?;
        seen = event.id;
        let sent = Sent::default()
            .id(event.id.to_string())
            .event(event.kind)
            .data(event.data.to_string());
        Some((Ok(sent), (state, news, seen, ready)))
    })
}

/// The most recent audit log entries.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct AuditTail {
    /// Entries, oldest first.
    lines: Vec<serde_json::Value>,
    /// Whether the hash chain across these entries is intact.
    unbroken: bool,
}

/// Returns the most recent audit log entries.
#[utoipa::path(get, path = "/api/v1/audit", tag = "watching", params(Paging), responses(
    (status = 200, body = AuditTail), (status = 503, body = Problem, content_type = "application/problem+json")))]
pub(in crate::admin) async fn audit(
    Shared(state): Shared<Arc<State>>,
    Asked(paging): Asked<Paging>,
) -> Result<Json<AuditTail>, Problem> {
    let read = tokio::task::spawn_blocking(move || state.audit().tail(paging.limit()));
    let read = read.await.map_err(std::io::Error::other).flatten();
    let (lines, unbroken) = read.map_err(|error| {
        let title = "failed to read the audit log";
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "unreadable", title).with(error.to_string())
    })?;
    Ok(Json(AuditTail { lines, unbroken }))
}
