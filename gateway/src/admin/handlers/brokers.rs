//! Admin API handlers that list broker connections and force a reconnect.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use crate::admin::access::Caller;
use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::admin::problem::Problem;
use crate::monitor::{BrokerSnapshot, GatewayState, LastError, remedy_of};

/// Status of a broker connection.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub(crate) struct BrokerInfo {
    pub(crate) name: String,
    pub(crate) protocol: String,
    /// Protocol version of the current connection.
    pub(crate) version: Option<String>,
    /// Address of the current connection, or several separated by commas.
    pub(crate) address: Option<String>,
    /// While there is no connection, the configured URLs without secrets, separated by commas.
    pub(crate) url: Option<String>,
    /// `connecting`, `running`, `blocked` or `broken`.
    pub(crate) state: String,
    /// Why the broker is not connected.
    pub(crate) reason: Option<String>,
    /// What to do if that reason lasts, if that is known.
    pub(crate) remedy: Option<String>,
    /// Most recent connection error.
    pub(crate) last_error: Option<LastError>,
    /// Seconds since the last state change.
    pub(crate) for_seconds: u64,
    /// Number of connections established since startup.
    pub(crate) connects: u64,
    /// Messages sent to the broker and not yet acknowledged.
    pub(crate) in_flight: u64,
    pub(crate) rtt_seconds: Option<f64>,
}

impl BrokerInfo {
    fn new(state: &GatewayState, broker: &BrokerSnapshot, now: Instant) -> Self {
        Self {
            name: broker.name.to_string(),
            protocol: broker.protocol.to_owned(),
            version: broker.version.clone(),
            address: broker.address.clone(),
            url: configured_url(state, broker),
            state: broker.state.to_owned(),
            reason: broker
                .reason
                .as_deref()
                .map(|reason| crate::hints::explain(reason).into_owned()),
            remedy: broker
                .reason
                .as_ref()
                .and_then(|reason| remedy_of(reason, &broker.name)),
            for_seconds: now.saturating_duration_since(broker.since).as_secs(),
            connects: broker.connects,
            last_error: state.monitor().broker_error(&broker.name),
            in_flight: broker.in_flight,
            rtt_seconds: broker.rtt.map(|rtt| rtt.as_secs_f64()),
        }
    }
}

fn configured_url(state: &GatewayState, broker: &BrokerSnapshot) -> Option<String> {
    if broker.address.is_some() {
        return None;
    }
    let config = state.config()?;
    let instance = config.brokers().find(|table| table.name == broker.name)?;
    let url = &instance.section.to_written_json()["url"];
    let urls = url
        .as_array()
        .map_or_else(|| std::slice::from_ref(url), Vec::as_slice);
    let urls = Vec::from_iter(urls.iter().filter_map(|url| url.as_str()));
    Some(urls.join(", "))
}

pub(super) fn broker_infos(state: &GatewayState) -> Vec<BrokerInfo> {
    let now = Instant::now();
    state
        .brokers()
        .iter()
        .map(|broker| BrokerInfo::new(state, broker, now))
        .collect()
}

/// Lists the brokers.
#[utoipa::path(get, path = "/api/v1/brokers", tag = "brokers", operation_id = "list_brokers",
    params(Paging), responses((status = 200, body = Page<BrokerInfo>)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Json<Page<BrokerInfo>> {
    Json(paging.page(broker_infos(&state), |broker| broker.name.clone()))
}

/// Returns the status of a broker.
#[utoipa::path(get, path = "/api/v1/brokers/{name}", tag = "brokers", operation_id = "get_broker",
    params(("name" = String, Path, description = "broker name")),
    responses((status = 200, body = BrokerInfo), (status = 404)))]
pub(in crate::admin) async fn get(
    State(state): State<Arc<GatewayState>>,
    Path(name): Path<String>,
) -> Result<Json<BrokerInfo>, Problem> {
    let found = broker_infos(&state)
        .into_iter()
        .find(|broker| broker.name == name);
    found
        .map(Json)
        .ok_or_else(|| Problem::unknown("broker", &name))
}

/// Closes the broker connection and reconnects. Unacknowledged messages are resent.
#[utoipa::path(post, path = "/api/v1/brokers/{name}:reconnect", tag = "brokers",
    operation_id = "reconnect_broker", params(("name" = String, Path, description = "broker name")),
    responses((status = 200, body = BrokerInfo), (status = 404)))]
pub(in crate::admin) async fn reconnect(
    state: State<Arc<GatewayState>>,
    Extension(caller): Extension<Caller>,
    Path(segment): Path<String>,
) -> Result<Json<BrokerInfo>, Problem> {
    let Some(name) = segment.strip_suffix(":reconnect") else {
        return Err(Problem::malformed("missing action: append `:reconnect`"));
    };
    if !state.0.reconnect(name) {
        return Err(Problem::unknown("broker", name));
    }
    caller.audit(
        &state.0,
        "broker-reconnect",
        serde_json::json!({ "broker": name }),
    );
    get(state, Path(name.to_owned())).await
}
