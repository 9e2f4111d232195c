//! The probes and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::admin::access::Caller;
use crate::admin::metrics_format::MetricsFormat;
use crate::monitor::GatewayState;

/// Liveness probe. Returns 200 while the main loop is responsive, regardless of brokers and peers.
#[utoipa::path(get, path = "/livez", tag = "probes",
    responses(
        (status = 200, description = "the main loop is responsive", body = String,
            content_type = "text/plain"),
        (status = 503, description = "the main loop has been unresponsive for 5 s", body = String,
            content_type = "text/plain")))]
pub(in crate::admin) async fn livez(State(state): State<Arc<GatewayState>>) -> Response {
    if state.is_alive() {
        (StatusCode::OK, "ok\n").into_response()
    } else {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "the main loop has been unresponsive for 5 s\n",
        )
            .into_response()
    }
}

/// Result of the readiness checks.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub(crate) struct Readiness {
    /// Whether the gateway is ready for traffic.
    ready: bool,
    /// Why the gateway is not ready.
    pub(crate) reasons: Vec<String>,
    /// Each check with `ok` or the reason it failed. Only with `?verbose`.
    #[serde(skip_serializing_if = "Option::is_none")]
    checks: Option<BTreeMap<String, String>>,
}

/// Readiness probe. Returns 200 if the gateway is ready for traffic, otherwise 503 with the
/// reasons. Requires no token, unless `admin.metrics_auth` is set.
#[utoipa::path(get, path = "/readyz", tag = "probes",
    params(("verbose" = Option<String>, Query, description = "include the result of every check")),
    responses((status = 200, description = "ready", body = Readiness),
        (status = 503, description = "not ready", body = Readiness)))]
pub(in crate::admin) async fn readyz(
    State(state): State<Arc<GatewayState>>,
    RawQuery(query): RawQuery,
) -> Response {
    let verbose = query.is_some_and(|query| {
        query
            .split('&')
            .any(|pair| pair == "verbose" || pair.starts_with("verbose="))
    });
    let checks = state.readiness_checks();
    let reasons: Vec<_> = checks
        .iter()
        .filter_map(|(_, problem)| problem.clone())
        .collect();
    let ready = reasons.is_empty();
    let code = if ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let results = checks.iter().map(|(name, problem)| {
        let status = problem.as_deref().unwrap_or("ok");
        ((*name).to_owned(), status.to_owned())
    });
    let body = Readiness {
        ready,
        reasons,
        checks: verbose.then(|| results.collect()),
    };
    (code, axum::Json(body)).into_response()
}

/// Probe for container engines. Returns 200 if the gateway is ready, or is a standby that has
/// caught up.
#[utoipa::path(get, path = "/availablez", tag = "probes",
    responses(
        (status = 200, description = "available", body = String, content_type = "text/plain"),
        (status = 503, description = "the reason why the gateway is unavailable", body = String,
            content_type = "text/plain")))]
pub(in crate::admin) async fn availablez(State(state): State<Arc<GatewayState>>) -> Response {
    match state.availability_problem() {
        None => (StatusCode::OK, "ok\n").into_response(),
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, problem + "\n").into_response(),
    }
}

/// Returns the metrics in Prometheus's text format, or as OpenMetrics if `Accept` prefers that.
/// Those that name sites, clients or files need the role `view`.
#[utoipa::path(get, path = "/metrics", tag = "probes",
    responses(
        (status = 200, description = "all metrics",
            content((String = "text/plain"), (String = "application/openmetrics-text")))))]
pub(in crate::admin) async fn metrics(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> Response {
    let rendered = if caller.is_anonymous() {
        state.render_public_metrics()
    } else {
        state.render_metrics()
    };
    let Ok(text) = rendered else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let format = MetricsFormat::preferred_by(&headers);
    let headers = [
        (header::CONTENT_TYPE, format.content_type()),
        (header::VARY, "accept"),
    ];
    (headers, format.convert(text)).into_response()
}
