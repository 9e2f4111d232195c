//! Streams samples of the messages that pass through a route or a path.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{ConnectInfo, Path, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};
use utoipa::ToSchema;
use weida_engine::metrics::RouteState;

use super::routes::find;
use crate::admin::STREAM_LIFETIME;
use crate::admin::access::Caller;
use crate::admin::listener::ClientInfo;
use crate::admin::paging::ApiQuery;
use crate::admin::problem::Problem;
use crate::monitor::GatewayState;
use crate::route::RouteHandle;
use crate::route::tap::{Selector, Tap, TapOutcome, TapRecord};

/// Maximum number of open taps in the process.
const MAX_TAPS: usize = 8;
/// Default and maximum number of sampled messages per [`TICK`].
const DEFAULT_RATE: u32 = 10;
const MAX_RATE: u32 = 100;
const TICK: Duration = Duration::from_secs(1);
/// Time after which a message without an outcome is reported as waiting.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Maximum interval between two `status` lines, so that a client can detect a dead connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Limits the number of open taps.
#[derive(Clone, Debug)]
pub(in crate::admin) struct TapPermits(Arc<Semaphore>);

impl Default for TapPermits {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_TAPS)))
    }
}

/// Tap parameters.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct TapQuery {
    /// Samples only messages whose topic matches this filter, in the source's syntax, or in weida's at
    /// a path.
    topic: Option<String>,
    /// Maximum number of messages per second, from 1 to 100. Default: 10.
    rate: Option<u32>,
}

/// One line of a tap.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TapLine {
    /// A message. One that is `waiting` is sent again, with the same `number`, when it finishes.
    Message(Box<TapRecord>),
    /// The state of the route. Sent first, after a change, and at least every 10 seconds.
    Status {
        state: String,
        reason: Option<String>,
    },
    /// The last line. The client can open the tap again unless the gateway is shutting down.
    End {
        /// `reload`, `lifetime` or `shutdown`.
        reason: String,
    },
}

/// Streams samples of a route's messages with their outcomes, as one JSON object per line. The
/// stream ends after an hour, and at a reload, which may have changed or removed the route.
///
/// A name that starts with `/`, encoded as `%2F`, is a weida path. Its tap shows what all writers put
/// there.
#[utoipa::path(get, path = "/api/v1/routes/{name}/tap", tag = "routes",
    operation_id = "tap_route",
    params(("name" = String, Path, description = "route name or path"), TapQuery),
    responses((status = 200, body = TapLine, content_type = "application/x-ndjson"),
        (status = 404), (status = 503)))]
pub(in crate::admin) async fn tap(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Extension(permits): Extension<TapPermits>,
    ConnectInfo(client): ConnectInfo<ClientInfo>,
    Path(name): Path<String>,
    ApiQuery(query): ApiQuery<TapQuery>,
) -> Result<Response, Problem> {
    let generation = state.reloads().generation();
    let (routes, selector) = select(&state, &name, query.topic.clone())?;
    let rate = query.rate.unwrap_or(DEFAULT_RATE);
    if !(1..=MAX_RATE).contains(&rate) {
        let detail = format!("`rate` must be from 1 to {MAX_RATE}");
        return Err(Problem::malformed(detail));
    }
    let permit = permits.0.try_acquire_owned().map_err(|_full| {
        Problem::busy(format!("{MAX_TAPS} taps are open; close one and try again"))
    })?;
    let details = json!({ "route": name, "topic": query.topic, "rate": rate });
    caller.audit(&state, "route-tap", details);
    // Setting the lifetime extension fails only if an earlier stream on this connection set it.
    let _: Result<(), Duration> = client.extra_lifetime.set(STREAM_LIFETIME);
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let stream = TapStream {
        is_at_path: matches!(selector, Selector::AtPath(_)),
        tap: RouteHandle::tap_all(&routes, selector, rate),
        state,
        routes,
        rate,
        generation,
        ticks,
        opened_at: Instant::now(),
        last_status: None,
        _permit: permit,
    };
    let lines = unfold(Some(stream), async |stream| {
        let mut stream = stream?;
        let line = stream.next().await;
        let stream = (!matches!(line, TapLine::End { .. })).then_some(stream);
        Some((Ok::<_, Infallible>(format!("{}\n", json!(line))), stream))
    });
    let headers = [
        (CONTENT_TYPE, "application/x-ndjson"),
        (CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, Body::from_stream(lines)).into_response())
}

/// Returns the routes that a tap on `name` watches, of which there is at least one, and the messages
/// that it selects there.
fn select(
    state: &GatewayState,
    name: &str,
    topic: Option<String>,
) -> Result<(Vec<Arc<RouteHandle>>, Selector), Problem> {
    let at_source = topic.clone().map_or(Selector::All, Selector::Topic);
    if !name.starts_with('/') {
        return Ok((vec![find(state, name)?], at_source));
    }
    let routes = state.routes();
    let writers = routes
        .iter()
        .filter(|route| route.config().weida_address.as_deref() == Some(name));
    let writers = Vec::from_iter(writers.cloned());
    if !writers.is_empty() {
        let filter = topic.unwrap_or_else(|| "#".to_owned());
        return Ok((writers, Selector::AtPath(filter)));
    }
    // Only peers write there, and one route receives that.
    let receiver = routes.iter().find(|route| {
        let config = route.config();
        config.is_from_peer() && config.source.address.as_deref() == Some(name)
    });
    let receiver = receiver.ok_or_else(|| Problem::unknown("path", name))?;
    Ok((vec![Arc::clone(receiver)], at_source))
}

/// The body of a tap. A client that does not read stops the ticks, and with them the sampling.
struct TapStream {
    state: Arc<GatewayState>,
    routes: Vec<Arc<RouteHandle>>,
    /// Whether `routes` are the writers of a path.
    is_at_path: bool,
    tap: Tap,
    rate: u32,
    /// The configuration that was active when the tap was opened.
    generation: u64,
    ticks: Interval,
    opened_at: Instant,
    /// The last state and reason that were sent, and when.
    last_status: Option<((&'static str, Option<String>), Instant)>,
    _permit: OwnedSemaphorePermit,
}

impl TapStream {
    async fn next(&mut self) -> TapLine {
        loop {
            tokio::select! {
                biased;
                _ = self.ticks.tick() => {
                    if let Some(line) = self.tick(Instant::now()) {
                        return line;
                    }
                }
                mut record = self.tap.next(MAX_WAIT) => {
                    let is_writer = |route: &&Arc<RouteHandle>| {
                        record.writer.as_deref() == Some(route.name().as_str())
                    };
                    let route = self.routes.iter().find(is_writer);
                    explain_wait(&mut record, route.unwrap_or_else(|| &self.routes[0]));
                    return TapLine::Message(Box::new(record));
                }
            }
        }
    }

    fn tick(&mut self, now: Instant) -> Option<TapLine> {
        let ends = [
            (self.state.is_draining(), "shutdown"),
            (
                self.state.reloads().generation() != self.generation,
                "reload",
            ),
            (now - self.opened_at >= STREAM_LIFETIME, "lifetime"),
        ];
        if let Some((_, reason)) = ends.into_iter().find(|(applies, _)| *applies) {
            let reason = reason.to_owned();
            return Some(TapLine::End { reason });
        }
        self.tap.refill(self.rate);
        let (state, reason) = if self.is_at_path {
            state_of_path(&self.routes, now)
        } else {
            let (state, reason) = self.routes[0].state(now);
            (state, reason.map(String::from))
        };
        let status = (state.as_str(), reason);
        let is_known =
            |(last, at): &(_, Instant)| *last == status && now - *at < KEEP_ALIVE_INTERVAL;
        if self.last_status.as_ref().is_some_and(is_known) {
            return None;
        }
        self.last_status = Some((status.clone(), now));
        Some(TapLine::Status {
            state: status.0.to_owned(),
            reason: status.1,
        })
    }
}

/// Returns the state of the first of a path's `writers` that cannot pass on messages, if any.
fn state_of_path(writers: &[Arc<RouteHandle>], now: Instant) -> (RouteState, Option<String>) {
    let mut of_path = RouteState::Idle;
    for writer in writers {
        match writer.state(now) {
            // `Failing` describes the writer's last minute, and mostly messages that never got here.
            (RouteState::Idle | RouteState::Failing, _) => {}
            (RouteState::Flowing, _) => of_path = RouteState::Flowing,
            (state, reason) => {
                let cause = reason.map_or_else(String::new, |reason| format!(": {reason}"));
                return (
                    state,
                    Some(format!("the writer `{}`{cause}", writer.name())),
                );
            }
        }
    }
    (of_path, None)
}

/// Adds the route's reason for waiting to a message that has none of its own.
pub(super) fn explain_wait(record: &mut TapRecord, route: &RouteHandle) {
    let waits = matches!(
        record.outcome,
        TapOutcome::Waiting | TapOutcome::NotAdmitted | TapOutcome::Spooled
    );
    if waits && record.reason.is_none() {
        record.reason = if route.engine().is_paused() {
            Some("the route is paused".to_owned())
        } else {
            route.state(Instant::now()).1.map(Into::into)
        };
    }
}
