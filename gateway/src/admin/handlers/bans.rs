//! Admin API handlers that ban and disconnect the clients of all listeners.

use std::sync::Arc;

use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::{Extension, Json};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::spawn_blocking;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::access::auth::ClientSelector;
use weida_engine::config::NamedPeer;

use crate::admin::access::Caller;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::monitor::{BanError, BanInfo, BanList, GatewayState};

/// The longest note on a ban, in bytes.
const MAX_REASON_BYTES: usize = 256;

/// A set of clients.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ClientQuery {
    /// A principal as in ACL rules, `peer:NAME`, `address:IP`, `address:IP/BITS` or `client-id:ID`.
    clients: String,
}

/// A ban to add.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewBan {
    /// A principal as in ACL rules, `peer:NAME`, `address:IP`, `address:IP/BITS` or `client-id:ID`.
    clients: String,
    /// How long the ban lasts, such as `1h`. Without it, the ban lasts until it is removed.
    duration: Option<String>,
    /// A note for other operators, of at most 256 bytes.
    reason: Option<String>,
}

/// The number of connections that were closed.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct Disconnected {
    pub(crate) disconnected: usize,
}

/// Lists the bans.
#[utoipa::path(get, path = "/api/v1/bans", tag = "sessions", operation_id = "list_bans",
    params(Paging), responses((status = 200, body = Page<BanInfo>), (status = 503)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Result<Json<Page<BanInfo>>, Problem> {
    let mut bans = loaded(&state)?.list();
    add_site_names(&state, &mut bans);
    Ok(Json(paging.page(bans, |ban| ban.clients.clone())))
}

/// Disconnects some clients, and rejects them at every listener. The ban survives a restart.
#[utoipa::path(post, path = "/api/v1/bans", tag = "sessions", operation_id = "add_ban",
    request_body = NewBan,
    responses((status = 200, body = BanInfo), (status = 400), (status = 503), (status = 507)))]
pub(in crate::admin) async fn add(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    body: Result<Json<NewBan>, JsonRejection>,
) -> Result<Json<BanInfo>, Problem> {
    let Json(ban) = body.map_err(|error| Problem::malformed(error.body_text()))?;
    let selectors = parse(&state, &ban.clients)?;
    let duration = ban
        .duration
        .as_deref()
        .map(weida_engine::config::parse_duration);
    let duration = (duration.transpose())
        .map_err(|error| Problem::malformed(format!("invalid duration: {error}")))?;
    if ban.reason.as_ref().map_or(0, String::len) > MAX_REASON_BYTES {
        let detail = format!("the reason has more than {MAX_REASON_BYTES} bytes");
        return Err(Problem::malformed(detail));
    }
    let details = json!({ "clients": ban.clients, "duration": ban.duration, "reason": ban.reason });
    let bans = loaded(&state)?;
    // This comes first, because the operator may disconnect while the ban is being saved.
    info!(code = "ADM006", clients = ?ban.clients, by = %caller, "operator added a ban");
    caller.audit(&state, "ban", details);
    // Each ban is active before it is saved, so a failing store leaves no key of a site unbanned.
    let adding = selectors
        .into_iter()
        .map(|clients| bans.add(clients, duration, ban.reason.clone()));
    let mut added = join_all(adding)
        .await
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    add_site_names(&state, &mut added);
    Ok(Json(added.swap_remove(0)))
}

/// Removes a ban.
#[utoipa::path(delete, path = "/api/v1/bans", tag = "sessions", operation_id = "remove_ban",
    params(ClientQuery),
    responses((status = 200, body = BanInfo), (status = 400), (status = 404), (status = 503), (status = 507)))]
pub(in crate::admin) async fn remove(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ApiQuery(ClientQuery { clients }): ApiQuery<ClientQuery>,
) -> Result<Json<BanInfo>, Problem> {
    let selectors = parse(&state, &clients)?;
    let bans = loaded(&state)?;
    let names = Vec::from_iter(selectors.iter().map(ToString::to_string));
    if bans.list().iter().any(|ban| names.contains(&ban.clients)) {
        info!(code = "ADM006", ?clients, by = %caller, "operator removed a ban");
        caller.audit(&state, "unban", json!({ "clients": clients }));
    }
    let mut removed = Vec::new();
    for selector in &selectors {
        removed.extend(bans.remove(selector).await?);
    }
    add_site_names(&state, &mut removed);
    let removed = removed.pop().map(Json);
    removed.ok_or_else(|| Problem::unknown("ban", &clients))
}

/// Closes all connections of some clients. They may connect again.
#[utoipa::path(post, path = "/api/v1/sessions:disconnect", tag = "sessions",
    operation_id = "disconnect_clients", params(ClientQuery),
    responses((status = 200, body = Disconnected), (status = 400), (status = 503)))]
pub(in crate::admin) async fn disconnect(
    State(state): State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    ApiQuery(ClientQuery { clients }): ApiQuery<ClientQuery>,
) -> Result<Json<Disconnected>, Problem> {
    let selectors = parse(&state, &clients)?;
    let work = spawn_blocking(move || {
        let disconnect = |selector| state.bans().security().disconnect(selector);
        let disconnected: usize = selectors.iter().map(disconnect).sum();
        let details = json!({ "clients": clients, "disconnected": disconnected });
        caller.audit(&state, "disconnect", details);
        disconnected
    });
    let disconnected = work.await.map_err(|error| Problem::internal(&error))?;
    Ok(Json(Disconnected { disconnected }))
}

/// Returns at least one selector. A site's name stands for its current keys, so that a ban outlasts
/// the entry, and does not apply to the hardware that replaces a stolen site.
fn parse(state: &GatewayState, clients: &str) -> Result<Vec<ClientSelector>, Problem> {
    let error = match clients.parse::<ClientSelector>() {
        Ok(selector) => return Ok(vec![selector]),
        Err(error) => error,
    };
    let name = match clients.split_once(':') {
        Some(("peer" | "site", name)) => name,
        Some(_) | None => clients,
    };
    let config = state.config();
    let peers = config.iter().flat_map(|config| &config.settings.peers);
    let keys = peers
        .filter(|peer| *peer.name == *name)
        .flat_map(NamedPeer::keys);
    let selectors = Vec::from_iter(keys.filter_map(|key| format!("peer:{key}").parse().ok()));
    if selectors.is_empty() {
        let detail = format!("invalid clients: {error}, or the name of a site");
        return Err(Problem::malformed(detail));
    }
    Ok(selectors)
}

fn add_site_names(state: &GatewayState, bans: &mut [BanInfo]) {
    let sites = state
        .config()
        .map(|config| config.peer_names())
        .unwrap_or_default();
    for ban in bans {
        ban.site = sites.get(&ban.clients).cloned();
    }
}

/// Returns the bans once they have been read from the store.
fn loaded(state: &GatewayState) -> Result<&BanList, Problem> {
    if state.is_started() {
        Ok(state.bans())
    } else {
        Err(Problem::busy("the gateway is starting, or is a standby"))
    }
}

impl From<BanError> for Problem {
    fn from(error: BanError) -> Self {
        Self::new(StatusCode::INSUFFICIENT_STORAGE, "not_saved", "not saved")
            .with_detail(error.to_string())
    }
}
