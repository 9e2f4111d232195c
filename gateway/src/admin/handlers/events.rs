//! Endpoints for rejected operations, the event stream and the audit log.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event as SseEvent, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::stream::{Stream, StreamExt as _, unfold};
use serde::Serialize;
use tokio::sync::watch;
use utoipa::ToSchema;

use crate::admin::STREAM_LIFETIME;
use crate::admin::access::Caller;
use crate::admin::listener::ClientInfo;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::monitor::{Event, GatewayState, RejectionEntry};

/// Number of events read from the ring buffer at once.
const BATCH: usize = 64;
/// Interval between keep-alive comments.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of concurrent event streams, which leaves connections for other requests.
const MAX_STREAMS: usize = 16;

/// Lists rejected client operations, newest first.
#[utoipa::path(get, path = "/api/v1/refusals", tag = "watching", operation_id = "list_rejections",
    params(Paging), responses((status = 200, body = Page<RejectionEntry>)))]
pub(in crate::admin) async fn refusals(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Json<Page<RejectionEntry>> {
    let before = paging.cursor().and_then(|id| id.parse().ok());
    let mut items = state
        .rejection_log()
        .before(before.unwrap_or(u64::MAX), paging.limit() + 1);
    let has_more = items.len() > paging.limit();
    items.truncate(paging.limit());
    let cursor = match items.last() {
        Some(last) if has_more => Some(last.id.to_string()),
        _ => None,
    };
    Json(Page { items, cursor })
}

/// Streams server-sent events: `state`, `rates` (once a second), `refusal`, `alarm` and `reload`.
/// Reconnect with `Last-Event-ID` to receive missed events; the last 4096 are kept. A caller without
/// a token gets only `rates`.
#[utoipa::path(get, path = "/api/v1/events", tag = "watching",
    params(
        ("Last-Event-ID" = Option<String>, Header, description = "ID of the last event received")),
    responses(
        (status = 200, description = "an event stream that stays open for up to an hour",
            body = String, content_type = "text/event-stream"), (status = 503)))]
pub(in crate::admin) async fn events(
    State(state): State<Arc<GatewayState>>,
    ConnectInfo(client): ConnectInfo<ClientInfo>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> Response {
    let newest_id = state.events().subscribe();
    if state.events().subscriber_count() > MAX_STREAMS {
        return Problem::busy("too many event streams are open").into_response();
    }
    // Setting the lifetime extension cannot fail, because no other handler sets it.
    let _: Result<(), Duration> = client.extra_lifetime.set(STREAM_LIFETIME);
    let last = headers
        .get("last-event-id")
        .and_then(|value| value.to_str().ok()?.parse().ok());
    // A higher ID is from before a restart, or from another gateway of a cluster.
    let last_id = last.unwrap_or(u64::MAX).min(state.events().newest());
    let is_visible =
        move |event: &Event| std::future::ready(event.kind == "rates" || !caller.is_anonymous());
    let events = stream(state, newest_id, last_id).filter(is_visible);
    Sse::new(events.map(|event| Ok::<_, Infallible>(to_sse(event))))
        .keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL))
        .into_response()
}

fn to_sse(event: Event) -> SseEvent {
    SseEvent::default()
        .id(event.id.to_string())
        .event(event.kind)
        .data(event.data)
}

fn stream(
    state: Arc<GatewayState>,
    newest_id: watch::Receiver<u64>,
    last_id: u64,
) -> impl Stream<Item = Event> {
    let initial = (state, newest_id, last_id, VecDeque::<Event>::new());
    unfold(
        initial,
        async |(state, mut newest_id, mut last_seen, mut ready)| {
            while ready.is_empty() {
                newest_id.borrow_and_update();
                ready = state.events().after(last_seen, BATCH).into();
                if ready.is_empty() && newest_id.changed().await.is_err() {
                    return None;
                }
            }
            let event = ready.pop_front()?;
            last_seen = event.id;
            Some((event, (state, newest_id, last_seen, ready)))
        },
    )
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
#[utoipa::path(get, path = "/api/v1/audit", tag = "watching", params(Paging),
    responses((status = 200, body = AuditTail), (status = 503)))]
pub(in crate::admin) async fn audit(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Result<Json<AuditTail>, Problem> {
    let read = tokio::task::spawn_blocking(move || state.audit().tail(paging.limit()));
    let read = read.await.map_err(std::io::Error::other).flatten();
    let (lines, unbroken) = read.map_err(|error| {
        let title = "failed to read the audit log";
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "unreadable", title)
            .with_detail(error.to_string())
    })?;
    Ok(Json(AuditTail { lines, unbroken }))
}
