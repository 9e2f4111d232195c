//! The OpenAPI description, generated from the handlers.

use axum::Json;
use utoipa::OpenApi;
use utoipa::openapi::{Content, Ref, RefOr, Response};

use super::handlers::{
    bans, brokers, dead_letter, events, history, listeners, peers, probes, process, publish,
    queues, routes, sessions, spools, tap, topology,
};
use super::problem::Problem;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "weida-gateway",
        description = "Admin API for monitoring and controlling a gateway. Without a token, only \
            states and counters are shown. Roles: `view` can read; `operate` can also pause, test, tap, publish and disconnect; `admin` can also \
            reload, drain, retire and read the audit log."
    ),
    paths(
        probes::livez,
        probes::readyz,
        probes::availablez,
        probes::metrics,
        process::status,
        process::config,
        process::check,
        process::reload,
        process::drain,
        process::retire,
        process::retirement,
        process::log_level,
        process::identity,
        listeners::list,
        listeners::get,
        brokers::list,
        brokers::get,
        brokers::reconnect,
        routes::list,
        routes::get,
        routes::pause,
        routes::resume,
        routes::test,
        publish::publish,
        tap::tap,
        dead_letter::list,
        dead_letter::groups,
        dead_letter::get,
        dead_letter::discard,
        dead_letter::apply_action,
        dead_letter::replay_all,
        dead_letter::discard_all,
        spools::list,
        spools::export,
        spools::move_spool,
        spools::discard_spool,
        queues::list,
        queues::purge,
        queues::delete,
        peers::list,
        peers::sites,
        peers::unknown_keys,
        sessions::list,
        sessions::get,
        sessions::subscriptions,
        sessions::end,
        sessions::purge,
        bans::disconnect,
        bans::list,
        bans::add,
        bans::remove,
        topology::topology,
        history::history,
        events::refusals,
        events::events,
        events::audit,
    ),
    components(schemas(Problem))
)]
struct ApiDoc;

/// Error responses that every API endpoint can return.
const COMMON_ERRORS: [(&str, &str); 4] = [
    ("400", "invalid request"),
    ("401", "missing or invalid token"),
    ("403", "the caller's role does not allow this request"),
    ("429", "too many invalid tokens from this address"),
];

/// Describes a response for which its handler declares only the status. OpenAPI requires a text.
fn default_description(status: &str) -> &'static str {
    match status {
        "202" => "the request has been accepted, and continues in the background",
        "404" => "there is no such resource",
        "503" => "the gateway cannot carry out the request now",
        "507" => "the store is full, or cannot be written",
        _ if status.starts_with('2') => "the request has succeeded",
        _ => {
            let common = COMMON_ERRORS.iter().find(|(code, _)| *code == status);
            common.map_or("the request has failed", |(_, summary)| summary)
        }
    }
}

/// Returns the OpenAPI document.
#[must_use]
pub fn description() -> utoipa::openapi::OpenApi {
    let mut document = ApiDoc::openapi();
    let paths = document.paths.paths.iter_mut();
    for (_, item) in paths.filter(|(path, _)| path.starts_with("/api/")) {
        let methods = [
            &mut item.get,
            &mut item.post,
            &mut item.put,
            &mut item.delete,
        ];
        for operation in methods.into_iter().flatten() {
            let responses = &mut operation.responses.responses;
            for (status, summary) in COMMON_ERRORS {
                let entry = responses.entry(status.to_owned());
                entry.or_insert_with(|| Response::new(summary).into());
            }
            for (status, response) in responses {
                let RefOr::T(response) = response else {
                    continue;
                };
                if response.description.is_empty() {
                    default_description(status).clone_into(&mut response.description);
                }
                // Handlers declare only the status of their errors. The body is always a `Problem`.
                if status.starts_with(['4', '5']) {
                    let content = Content::new(Some(Ref::from_schema_name("Problem")));
                    response
                        .content
                        .insert("application/problem+json".to_owned(), content.into());
                }
            }
        }
    }
    document
}

pub(super) async fn openapi() -> Json<utoipa::openapi::OpenApi> {
    Json(description())
}
