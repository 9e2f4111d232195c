//! Admin API handlers that show, pause, resume and test routes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::metrics::{LATENCY_BUCKETS, LatencyCounts};

use super::dry_run::{TestMessage, TestResult};
use crate::admin::access::Caller;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::config::RouteConfig;
use crate::monitor::{GatewayState, LastError, Unmatched, advice, remedy_of};
use crate::route::RouteHandle;

/// Definition, status and counters of a route.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub(crate) struct RouteView {
    /// Route name.
    pub(crate) name: String,
    /// The ID to which the route's state belongs.
    pub(crate) id: String,
    /// The source in a few words, such as `plant sensors/#`.
    pub(crate) from: String,
    /// The destination in a few words, such as `central queue readings`.
    pub(crate) to: String,
    /// The route's table in the configuration: `from`, `to` and every other key that is set.
    pub(crate) definition: serde_json::Value,
    /// `ingress` (to weida), `egress` (from weida) or `across` (neither end is weida).
    pub(crate) direction: String,
    /// Messaging pattern of the route's weida source or destination.
    pub(crate) pattern: String,
    /// Delivery guarantee.
    pub(crate) delivery: String,
    /// How far a message must get before it is acknowledged to the source.
    pub(crate) ack_on: String,
    /// `flowing`, `idle`, `blocked`, `retrying`, `failing`, `paused`, `broken` or `disabled`.
    pub(crate) state: String,
    /// Why the route is not delivering.
    pub(crate) reason: Option<String>,
    /// What to do if that reason lasts, if that is known.
    pub(crate) remedy: Option<String>,
    /// How long the route has been waiting for that reason, if known.
    pub(crate) waiting_seconds: Option<f64>,
    /// The error that is delaying messages, or that caused a drop in the last minute.
    pub(crate) last_error: Option<LastError>,
    /// Set while a healthy route has matched no message, and a mistake is likely.
    pub(crate) unmatched: Option<Unmatched>,
    /// The kinds of message loss that the route's `loss` key permits.
    pub(crate) loss: Vec<String>,
    /// Messages received from the source.
    pub(crate) received: u64,
    /// Messages delivered to the destination.
    pub(crate) delivered: u64,
    /// Messages excluded by `when`, as an echo or duplicate, or for lack of a
    /// subscriber.
    pub(crate) filtered: u64,
    /// Messages that expired before delivery.
    pub(crate) expired: u64,
    /// Messages returned to a source that will redeliver them.
    pub(crate) requeued: u64,
    /// Messages dropped, by cause.
    pub(crate) dropped: BTreeMap<String, u64>,
    /// All messages that the route dropped, expired or evicted, by cause.
    pub(crate) lost: BTreeMap<String, u64>,
    /// Messages that expired or were dropped in the weida queues that the route fills, after they
    /// had counted as `delivered`. The routes that fill one queue each show all its losses.
    pub(crate) lost_in_queues: u64,
    /// Messages dead-lettered.
    pub(crate) dead_lettered: u64,
    /// Dead letters currently stored.
    pub(crate) dead_letters: usize,
    /// Replayed dead letters that have failed again.
    pub(crate) failed_replays: u64,
    /// Payload bytes held only in the spool on disk.
    pub(crate) spooled_bytes: u64,
    /// Messages sent to the destination and not yet acknowledged.
    pub(crate) in_flight: u64,
    /// Messages waiting to be sent.
    pub(crate) queued: u64,
    /// Records of a Kafka source that its whole consumer group has not committed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lag: Option<u64>,
    /// Received messages that no other counter accounts for. Normally 0.
    pub(crate) difference: i64,
    /// Deliveries with an unknown outcome.
    pub(crate) indeterminate: u64,
    /// Messages that may have been delivered twice.
    pub(crate) duplicates_possible: u64,
    /// Messages skipped because their ID was already seen.
    pub(crate) duplicates_suppressed: u64,
    /// Number of reconnects to the weida peer.
    pub(crate) redials: u64,
    /// Per-subscriber copies of published messages that were dropped, for the most affected topics.
    pub(crate) copies_dropped: Vec<TopicDrops>,
    /// Age of the oldest message in the route.
    pub(crate) oldest_age_seconds: f64,
    /// Messages received in the last second.
    pub(crate) received_per_second: f64,
    /// Messages delivered in the last second.
    pub(crate) delivered_per_second: f64,
    /// Median latency. Absent if there were no messages.
    pub(crate) latency_p50_seconds: Option<f64>,
    /// 99th percentile latency.
    pub(crate) latency_p99_seconds: Option<f64>,
}

/// Dropped copies for one topic.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct TopicDrops {
    topic: String,
    subscriber_budget: u64,
    subscriber_queue: u64,
    no_parked_connection: u64,
    declined: u64,
}

impl RouteView {
    /// Describes the running routes, followed by the disabled ones.
    pub(crate) fn all(state: &GatewayState, now: Instant) -> Vec<Self> {
        let running = state.routes();
        let config = state.config();
        let disabled = config.iter().flat_map(|config| &config.disabled_routes);
        let queue_losses = state.queue_losses();
        let describe = |route: &Arc<RouteHandle>| Self::describe(state, route, &queue_losses, now);
        let running = running.iter().map(describe);
        running
            .chain(disabled.map(|config| Self::disabled(state, config)))
            .collect()
    }

    /// Describes a disabled route. The `reason` field reports how many of its messages are still
    /// stored.
    fn disabled(state: &GatewayState, config: &RouteConfig) -> Self {
        let mut orphans = state.orphans().into_iter();
        let stored = orphans.find(|(id, _)| id == config.route.id.as_str());
        Self {
            reason: stored.map(|(_, text)| text),
            ..Self::from_config(config)
        }
    }

    /// Describes a route from its configuration alone.
    fn from_config(config: &RouteConfig) -> Self {
        let route = &config.route;
        Self {
            name: route.name.as_str().to_owned(),
            id: route.id.to_string(),
            from: config.source_summary(),
            to: config.destination_summary(),
            definition: config.definition(),
            direction: config.direction().to_owned(),
            pattern: config.pattern().to_string(),
            delivery: route.delivery().to_string(),
            ack_on: route.ack_on.to_string(),
            state: "disabled".to_owned(),
            loss: route.losses.iter().map(ToString::to_string).collect(),
            ..Self::default()
        }
    }

    fn new(state: &GatewayState, route: &RouteHandle, now: Instant) -> Self {
        Self::describe(state, route, &state.queue_losses(), now)
    }

    fn describe(
        state: &GatewayState,
        route: &RouteHandle,
        queue_losses: &HashMap<String, u64>,
        now: Instant,
    ) -> Self {
        let counters = route.engine().counters();
        let stats = route.stats();
        let status = route.status(now);
        let dropped = counters.dropped.iter().filter(|(_, count)| *count > 0);
        let lost = route.shared().losses().iter();
        let rate = state.monitor().rate(route.id());
        let dead_letters = route.dead_letters();
        let histogram = route.engine().latency();
        let latency = |fraction| quantile(&histogram, fraction);
        let delivery = if route.engine().is_source_volatile() {
            weida_engine::DeliveryClass::AtMostOnce
        } else {
            route.config().route.delivery()
        };
        let reason = status.reason.as_ref();
        let remedy = reason.and_then(|reason| remedy_of(reason, route.name().as_str()));
        let remedy = remedy.map(|remedy| advice::for_route(&remedy, route.config()));
        let remedy = remedy.filter(|remedy| !remedy.is_empty());
        Self {
            delivery: delivery.to_string(),
            state: status.state.as_str().to_owned(),
            last_error: state.monitor().route_error(route.id(), &status, now),
            reason: status
                .reason
                .map(|reason| crate::hints::explain(&reason).into_owned()),
            remedy,
            waiting_seconds: status
                .since
                .map(|since| now.saturating_duration_since(since).as_secs_f64()),
            unmatched: state.unmatched(route, now),
            received: counters.received,
            delivered: counters.delivered,
            filtered: counters.filtered,
            expired: counters.expired,
            requeued: counters.requeued,
            dropped: dropped
                .map(|(cause, count)| (cause.as_str().to_owned(), count))
                .collect(),
            lost: lost
                .map(|(cause, count)| (cause.as_str().to_owned(), count))
                .collect(),
            lost_in_queues: queue_losses
                .get(route.name().as_str())
                .map_or(0, |lost| *lost),
            dead_lettered: counters.dead_lettered.total(),
            dead_letters: dead_letters.map_or(0, |dead_letters| dead_letters.size().0),
            failed_replays: dead_letters.map_or(0, |queue| queue.failed_replays()),
            spooled_bytes: counters.spooled_bytes,
            in_flight: counters.in_flight,
            queued: counters.queued,
            lag: route.engine().source_lag(),
            difference: counters.difference(),
            indeterminate: counters.indeterminate,
            duplicates_possible: counters.duplicates_possible,
            duplicates_suppressed: counters.duplicates_suppressed,
            redials: stats.reconnects(),
            copies_dropped: copies_dropped(route),
            oldest_age_seconds: route.oldest_age(now).as_secs_f64(),
            received_per_second: rate.received,
            delivered_per_second: rate.delivered,
            latency_p50_seconds: latency(0.5),
            latency_p99_seconds: latency(0.99),
            ..Self::from_config(route.config())
        }
    }
}

/// Returns the upper bound of the bucket that contains a quantile.
#[expect(clippy::cast_precision_loss, reason = "quantiles are approximate")]
fn quantile(histogram: &LatencyCounts, fraction: f64) -> Option<f64> {
    let counts: Vec<u64> = histogram.counts().into_iter().collect();
    let total: u64 = counts.iter().sum();
    if total == 0 {
        return None;
    }
    let mut below = 0;
    let bounds = LATENCY_BUCKETS.into_iter().chain([f64::MAX]);
    let (bound, _) = bounds.zip(counts).find(|(_, count)| {
        below += count;
        below as f64 >= total as f64 * fraction
    })?;
    // Clamp the overflow bucket to the largest finite bound.
    Some(bound.min(LATENCY_BUCKETS[LATENCY_BUCKETS.len() - 1]))
}

/// Maximum number of topics in `copies_dropped`.
const MAX_TOPICS: usize = 100;

/// Returns the topics with the most dropped copies. Topics are unbounded, so they are not a metric.
fn copies_dropped(route: &RouteHandle) -> Vec<TopicDrops> {
    let mut topics = route.topic_drops();
    topics.sort_by_key(|drops| std::cmp::Reverse(drops.total()));
    topics.truncate(MAX_TOPICS);
    let views = topics.into_iter().map(|drops| TopicDrops {
        topic: drops.topic,
        subscriber_budget: drops.subscriber_budget,
        subscriber_queue: drops.subscriber_queue,
        no_parked_connection: drops.no_parked_connection,
        declined: drops.declined,
    });
    views.collect()
}

/// Lists the routes with their definitions and counters, including disabled routes.
#[utoipa::path(get, path = "/api/v1/routes", tag = "routes", operation_id = "list_routes",
    params(Paging), responses((status = 200, body = Page<RouteView>)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Json<Page<RouteView>> {
    let all = RouteView::all(&state, Instant::now());
    Json(paging.page(all, |route| route.name.clone()))
}

/// Returns the definition, status and counters of a route.
#[utoipa::path(get, path = "/api/v1/routes/{name}", tag = "routes", operation_id = "get_route",
    params(("name" = String, Path, description = "route name")),
    responses((status = 200, body = RouteView), (status = 404)))]
pub(in crate::admin) async fn get(
    State(state): State<Arc<GatewayState>>,
    Path(name): Path<String>,
) -> Result<Json<RouteView>, Problem> {
    if let Some(disabled) = find_disabled(&state, &name) {
        return Ok(Json(RouteView::disabled(&state, &disabled)));
    }
    let route = find(&state, &name)?;
    Ok(Json(RouteView::new(&state, &route, Instant::now())))
}

fn find_disabled(state: &GatewayState, name: &str) -> Option<RouteConfig> {
    let config = state.config()?;
    let mut routes = config.disabled_routes.iter();
    routes
        .find(|config| config.route.name.as_str() == name)
        .cloned()
}

/// Finds a running route.
pub(crate) fn find(state: &GatewayState, name: &str) -> Result<Arc<RouteHandle>, Problem> {
    let routes = state.routes();
    let found = routes.iter().find(|route| route.name().as_str() == name);
    found
        .cloned()
        .ok_or_else(|| match find_disabled(state, name) {
            None => Problem::unknown("route", name),
            Some(_) => Problem::new(StatusCode::NOT_FOUND, "disabled", "route is disabled")
                .with_detail(format!(
                    "remove `enabled = false` from the route {name:?}, and reload"
                )),
        })
}

/// Dispatches `POST /api/v1/routes/{name}:{action}`. Name and action share one path segment.
pub(in crate::admin) async fn apply_action(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(segment): Path<String>,
    body: Result<Json<TestMessage>, axum::extract::rejection::JsonRejection>,
) -> Response {
    let Some((name, action)) = segment.rsplit_once(':') else {
        return Problem::malformed("missing action: append `:pause`, `:resume` or `:test`")
            .into_response();
    };
    let route = match find(&state, name) {
        Ok(route) => route,
        Err(unknown) => return unknown.into_response(),
    };
    match action {
        "pause" => pause(&state, &caller, &route).await.into_response(),
        "resume" => resume(&state, &caller, &route).await.into_response(),
        "test" => match body {
            Ok(Json(message)) => test(&state, &route, message).into_response(),
            Err(error) => Problem::malformed(error.body_text()).into_response(),
        },
        other => Problem::unknown("route action", other).into_response(),
    }
}

/// Stops the route. New messages wait at their source or in the spool. Queued messages return to
/// their queue or stream, or else wait too. The pause survives reloads and restarts.
#[utoipa::path(post, path = "/api/v1/routes/{name}:pause", tag = "routes",
    operation_id = "pause_route", params(("name" = String, Path, description = "route name")),
    responses((status = 200, body = RouteView), (status = 404), (status = 507)))]
pub(in crate::admin) async fn pause(
    state: &GatewayState,
    caller: &Caller,
    route: &RouteHandle,
) -> Result<Json<RouteView>, Problem> {
    set_paused(state, caller, route, true).await
}

/// Resumes a paused route.
#[utoipa::path(post, path = "/api/v1/routes/{name}:resume", tag = "routes",
    operation_id = "resume_route", params(("name" = String, Path, description = "route name")),
    responses((status = 200, body = RouteView), (status = 404), (status = 507)))]
pub(in crate::admin) async fn resume(
    state: &GatewayState,
    caller: &Caller,
    route: &RouteHandle,
) -> Result<Json<RouteView>, Problem> {
    set_paused(state, caller, route, false).await
}

async fn set_paused(
    state: &GatewayState,
    caller: &Caller,
    route: &RouteHandle,
    paused: bool,
) -> Result<Json<RouteView>, Problem> {
    let registry = state.started_registry();
    let changed = match &registry {
        Some(registry) => registry.pauses().set(route.engine(), paused),
        None => route.engine().set_paused(paused),
    };
    let event = if paused {
        "route-pause"
    } else {
        "route-resume"
    };
    if changed {
        info!(
            code = "ADM003", route = %route.name(), paused, by = %caller,
            "operator paused or resumed a route"
        );
    }
    caller.audit(
        state,
        event,
        serde_json::json!({ "route": route.name().as_str(), "changed": changed }),
    );
    if let Some(registry) = registry
        && let Err(error) = registry.pauses().save().await
    {
        let detail = format!(
            "the change is active, but a restart undoes it until the store can write again: {error}"
        );
        let problem = Problem::new(StatusCode::INSUFFICIENT_STORAGE, "not_saved", "not saved");
        return Err(problem.with_detail(detail));
    }
    Ok(Json(RouteView::new(state, route, Instant::now())))
}

/// Shows how the route would handle a message, and then each reader of its path, without sending it.
#[utoipa::path(post, path = "/api/v1/routes/{name}:test", tag = "routes",
    operation_id = "test_route", request_body = TestMessage,
    params(("name" = String, Path, description = "route name")),
    responses((status = 200, body = TestResult), (status = 400), (status = 404)))]
pub(in crate::admin) fn test(
    state: &GatewayState,
    route: &RouteHandle,
    message: TestMessage,
) -> Result<Json<TestResult>, Problem> {
    let config = state.config();
    let all = config.as_ref().map(|config| config.routes.as_slice());
    message
        .run(route.config(), all.unwrap_or_default())
        .map(Json)
}
