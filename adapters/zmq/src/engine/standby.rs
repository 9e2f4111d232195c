//! Holds the connection of a peer whose routing ID a newer connection has taken over.
//!
//! If the connection were closed, a live peer would reconnect and take the ID back, and the two
//! peers would evict each other forever. As in libzmq, the connection stays open and its messages
//! are dropped. It is closed once the ID is free, so that the peer reconnects and is served again.

use std::io;

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use super::write::Writer;
use super::{EndpointPhase, SharedSocket, linger_started};
use crate::message::PeerInfo;
use crate::zmtp::Command;

/// Waits until no peer has `routing_id`, or the socket closes.
pub(super) async fn routing_id_released(shared: &SharedSocket, routing_id: &[u8]) {
    loop {
        let changed = shared.writable.notified();
        if !shared.core.lock().is_routing_id_in_use(routing_id) {
            return;
        }
        changed.await;
    }
}

/// Holds a detached connection until the routing ID is free, the peer disconnects or the endpoint
/// closes. `reading` is the connection's read loop, which notifies `pinged` of each PING.
pub(super) async fn hold(
    shared: &SharedSocket,
    peer: &PeerInfo,
    writer: &mut Writer<'_>,
    reading: impl Future,
    pinged: &Notify,
    mut phase: watch::Receiver<EndpointPhase>,
) {
    if !shared.core.lock().refusals.enter_tarpit() {
        return;
    }
    tokio::select! {
        () = routing_id_released(shared, &peer.routing_id) => {}
        () = linger_started(&mut phase) => {}
        _ = reading => {}
        _ = answer_pings(writer, pinged), if peer.is_zmtp_3_1 => {}
    }
    shared.core.lock().refusals.leave_tarpit();
}

/// Keeps a peer with heartbeats from timing out.
async fn answer_pings(writer: &mut Writer<'_>, pinged: &Notify) -> io::Result<()> {
    // Usually the old connection is dead. TCP detects that only if there is data to deliver.
    let probe = Command::Ping {
        ttl_deciseconds: 0,
        context: Bytes::new(),
    };
    writer.write_command(&probe).await?;
    loop {
        pinged.notified().await;
        writer.write_command(&Command::Pong(Bytes::new())).await?;
    }
}
