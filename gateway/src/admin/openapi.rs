//! The OpenAPI description, generated from the handlers.

use axum::Json;
use utoipa::OpenApi;
use utoipa::openapi::{Content, Ref, ResponseBuilder};

use super::handlers::{
    brokers, history, letters, listeners, peers, probes, process, routes, sessions, topology,
    watching,
};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "weida-gateway",
        description = "Admin API for monitoring and controlling a gateway. Roles: `view` can read; `operate` can also pause, test and disconnect; `admin` can also reload, drain and read the audit log."
    ),
    paths(
        probes::livez,
        probes::readyz,
        probes::metrics,
        process::status,
        process::config,
        process::check,
        process::reload,
        process::drain,
        process::log_level,
        process::identity,
        listeners::list,
        listeners::one,
        brokers::list,
        brokers::one,
        brokers::act,
        routes::list,
        routes::one,
        routes::pause,
        routes::resume,
        routes::test,
        letters::replay_route,
        letters::list,
        letters::one,
        letters::discard,
        letters::act,
        letters::replay_all,
        letters::discard_all,
        peers::list,
        sessions::list,
        sessions::one,
        sessions::end,
        topology::topology,
        history::history,
        watching::refusals,
        watching::events,
        watching::audit,
    )
)]
struct Description;

/// What each page of the API may answer, whatever it is about.
const ALWAYS: [(&str, &str); 4] = [
    ("400", "invalid request"),
    ("401", "missing or invalid token"),
    ("403", "the caller's role does not allow this request"),
    ("429", "too many invalid tokens from this address"),
];

/// The description as it is served.
#[must_use]
pub fn description() -> utoipa::openapi::OpenApi {
    let mut document = Description::openapi();
    let pages = document.paths.paths.iter_mut();
    for (_, page) in pages.filter(|(path, _)| path.starts_with("/api/")) {
        let methods = [
            &mut page.get,
            &mut page.post,
            &mut page.put,
            &mut page.delete,
        ];
        for operation in methods.into_iter().flatten() {
            for (status, what) in ALWAYS {
                let content = Content::new(Some(Ref::from_schema_name("Problem")));
                let response = ResponseBuilder::new()
                    .description(what)
                    .content("application/problem+json", content);
                let responses = &mut operation.responses.responses;
                let known = responses.entry(status.to_owned());
                known.or_insert_with(|| response.build().into());
            }
        }
    }
    document
}

pub(super) async fn openapi() -> Json<utoipa::openapi::OpenApi> {
    Json(description())
}
