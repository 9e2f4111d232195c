//! Lists the connected weida peers, grouped by identity.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use utoipa::ToSchema;
use weida_engine::adapter::{PeerConnection, SiteInfo, UnknownKey};

use crate::admin::paging::{ApiQuery, Page, Paging};
use crate::monitor::GatewayState;

/// A weida peer, summed over its connections.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub(crate) struct PeerInfo {
    /// Key fingerprint (`sha256:...`) or local principal. All unauthenticated peers share the entry
    /// `anonymous`.
    peer: String,
    /// Outgoing connections.
    dialed: u64,
    /// Incoming connections.
    accepted: u64,
    /// Number of the peer's subscriptions.
    subscriptions: u64,
    bytes_sent: u64,
    bytes_received: u64,
    /// Packets sent to the peer that were lost.
    lost_packets: u64,
    /// Lowest round-trip time among the peer's connections. Absent for local transports.
    rtt_seconds: Option<f64>,
    /// Age of the peer's oldest connection.
    for_seconds: u64,
}

impl PeerInfo {
    fn add(&mut self, connection: &PeerConnection) {
        if connection.is_outgoing {
            self.dialed += 1;
        } else {
            self.accepted += 1;
        }
        self.subscriptions += connection.subscriptions as u64;
        self.for_seconds = self.for_seconds.max(connection.age.as_secs());
        self.bytes_sent += connection.bytes_sent;
        self.bytes_received += connection.bytes_received;
        self.lost_packets += connection.lost_packets;
        if let Some(rtt) = connection.rtt.map(|rtt| rtt.as_secs_f64()) {
            self.rtt_seconds = Some(self.rtt_seconds.map_or(rtt, |least| least.min(rtt)));
        }
    }
}

/// Lists the connected weida peers.
#[utoipa::path(get, path = "/api/v1/peers", tag = "peers", operation_id = "list_peers",
    params(Paging), responses((status = 200, body = Page<PeerInfo>)))]
pub(in crate::admin) async fn list(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Json<Page<PeerInfo>> {
    let mut peers: BTreeMap<String, PeerInfo> = BTreeMap::new();
    for connection in state.peers().connections() {
        let name = connection.peer.as_deref().unwrap_or("anonymous").to_owned();
        let info = peers.entry(name.clone()).or_insert_with(|| PeerInfo {
            peer: name,
            ..PeerInfo::default()
        });
        info.add(&connection);
    }
    Json(paging.page(peers.into_values().collect(), |info| info.peer.clone()))
}

/// Lists the sites, online or not.
#[utoipa::path(get, path = "/api/v1/sites", tag = "peers", operation_id = "list_sites",
    params(Paging), responses((status = 200, body = Page<SiteInfo>)))]
pub(in crate::admin) async fn sites(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Json<Page<SiteInfo>> {
    Json(paging.page(state.peers().links().sites.clone(), |site| {
        site.name.clone()
    }))
}

/// Lists up to 256 gateways that have connected in the last day with an unknown key.
#[utoipa::path(get, path = "/api/v1/sites/unknown", tag = "peers",
    operation_id = "list_unknown_keys",
    params(Paging), responses((status = 200, body = Page<UnknownKey>)))]
pub(in crate::admin) async fn unknown_keys(
    State(state): State<Arc<GatewayState>>,
    ApiQuery(paging): ApiQuery<Paging>,
) -> Json<Page<UnknownKey>> {
    let keys = state.peers().links().unknown.clone();
    Json(paging.page(keys, |unknown| unknown.key.clone()))
}
