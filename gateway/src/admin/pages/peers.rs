//! Weida peers, by what they proved.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State as Shared;
use serde::Serialize;
use utoipa::ToSchema;
use weida::LiveConnection;

use crate::admin::paging::{Asked, Page, Paging};
use crate::state::State;

/// A weida peer, summed over its connections.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub(crate) struct PeerInfo {
    /// Key fingerprint (`sha256:...`) or local principal. All unauthenticated peers share the entry
    /// `anonymous`.
    peer: String,
    /// Outgoing connections.
    dialled: u64,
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
    fn add(&mut self, connection: &LiveConnection) {
        match connection.is_dialled {
            true => self.dialled += 1,
            false => self.accepted += 1,
        }
        self.subscriptions += connection.subscriptions as u64;
        self.for_seconds = self.for_seconds.max(connection.age.as_secs());
        if let Some(transport) = &connection.transport {
            self.bytes_sent += transport.tx.bytes;
            self.bytes_received += transport.rx.bytes;
            self.lost_packets += transport.path.lost_packets;
            let rtt = transport.path.rtt.as_secs_f64();
            self.rtt_seconds = Some(self.rtt_seconds.map_or(rtt, |least| least.min(rtt)));
        }
    }
}

/// Lists the connected weida peers.
#[utoipa::path(get, path = "/api/v1/peers", tag = "peers", params(Paging),
    responses((status = 200, body = Page<PeerInfo>)))]
pub(in crate::admin) async fn list(
    Shared(state): Shared<Arc<State>>,
    Asked(paging): Asked<Paging>,
) -> Json<Page<PeerInfo>> {
    let connections = state.runtime().map(weida::Runtime::connections);
    let mut peers: BTreeMap<String, PeerInfo> = BTreeMap::new();
    for connection in connections.unwrap_or_default() {
        let name = connection
            .peer
            .map_or_else(|| "anonymous".to_owned(), |it| it.to_string());
        let info = peers.entry(name.clone()).or_insert_with(|| PeerInfo {
            peer: name,
            ..PeerInfo::default()
        });
        info.add(&connection);
    }
    Json(paging.page(peers.into_values().collect(), |it| it.peer.clone()))
}
