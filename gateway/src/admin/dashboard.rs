//! The dashboard's static files, which are built into the binary and load no external resources.
//!
//! The files contain no gateway data, so they are served without authentication. The dashboard
//! fetches its data from the admin API, with a token if one is required.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::routing::get;

/// Content security policy that allows only the dashboard's own files and the API: no other hosts,
/// inline code or framing.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Expands to the path, content type and contents of one file.
macro_rules! file {
    ($path:literal, $kind:expr, $name:literal) => {
        ($path, $kind, include_str!(concat!("dashboard/", $name)))
    };
}

const FILES: [(&str, &str, &str); 18] = [
    file!("/", "text/html; charset=utf-8", "index.html"),
    file!(
        "/dashboard/style.css",
        "text/css; charset=utf-8",
        "style.css"
    ),
    file!("/dashboard/icon.svg", "image/svg+xml", "icon.svg"),
    file!("/dashboard/app.js", SCRIPT, "app.js"),
    file!("/dashboard/api.js", SCRIPT, "api.js"),
    file!("/dashboard/store.js", SCRIPT, "store.js"),
    file!("/dashboard/dom.js", SCRIPT, "dom.js"),
    file!("/dashboard/chart.js", SCRIPT, "chart.js"),
    file!("/dashboard/widgets.js", SCRIPT, "widgets.js"),
    file!("/dashboard/flow.js", SCRIPT, "flow.js"),
    file!("/dashboard/problems.js", SCRIPT, "problems.js"),
    file!("/dashboard/history.js", SCRIPT, "history.js"),
    file!("/dashboard/routes.js", SCRIPT, "routes.js"),
    file!("/dashboard/tap.js", SCRIPT, "tap.js"),
    file!("/dashboard/overview.js", SCRIPT, "overview.js"),
    file!("/dashboard/views.js", SCRIPT, "views.js"),
    file!("/dashboard/sites.js", SCRIPT, "sites.js"),
    file!("/dashboard/lists.js", SCRIPT, "lists.js"),
];

/// Returns a router that serves the dashboard's files.
pub(super) fn files<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES
        .iter()
        .fold(Router::new(), |router, (path, kind, text)| {
            let headers = [
                (CONTENT_TYPE, *kind),
                (CONTENT_SECURITY_POLICY, CSP),
                (X_CONTENT_TYPE_OPTIONS, "nosniff"),
                (REFERRER_POLICY, "no-referrer"),
                // Another gateway version serves different files under the same names.
                (CACHE_CONTROL, "no-cache"),
            ];
            router.route(path, get(async move || (headers, *text)))
        })
}
