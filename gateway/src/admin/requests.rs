//! Counts requests to the admin API by handler and status code.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;

use crate::monitor::GatewayState;

/// Counts one request with the status of its response.
pub(super) async fn count_request(
    State(state): State<Arc<GatewayState>>,
    request: Request,
    next: Next,
) -> Response {
    let uri = request.uri().clone();
    let response = next.run(request).await;
    state
        .requests()
        .count(handler(uri.path()), response.status().as_u16());
    response
}

/// Returns the path segment that names the handler.
fn handler(path: &str) -> &str {
    let endpoint = path.strip_prefix("/api/v1/").unwrap_or_else(|| match path {
        "/livez" | "/readyz" | "/availablez" | "/metrics" => &path[1..],
        "/" => "dashboard",
        _ if path.starts_with("/dashboard/") => "dashboard",
        _ => "",
    });
    endpoint.split(['/', ':']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_counted_by_its_first_path_segment() {
        for (path, expected) in [
            ("/livez", "livez"),
            ("/api/v1/status", "status"),
            ("/api/v1/sessions/x%2Fy", "sessions"),
            ("/api/v1/routes/in:pause", "routes"),
            ("/api/v1/config:check", "config"),
            ("/status", ""),
            ("/", "dashboard"),
            ("/dashboard/app.js", "dashboard"),
            ("/dashboards", ""),
        ] {
            assert_eq!(handler(path), expected, "{path}");
        }
    }
}
