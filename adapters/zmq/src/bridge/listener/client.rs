//! Exposes a listener's connection to the admin API, which can list and disconnect it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use weida_engine::SessionRef;
use weida_engine::adapter::clients::{Activity, Client, ClientLoad, Sent, SentCounter};

use super::gate::PeerLogin;
use crate::bridge::framing::routing_id::RoutingId;
use crate::core::PeerKey;
use crate::engine::SharedSocket;

pub(crate) struct PeerClient {
    pub(crate) peer: Arc<PeerSession>,
    pub(crate) socket: Arc<SharedSocket>,
    pub(crate) key: PeerKey,
}

impl Client for PeerClient {
    fn session_ref(&self) -> &SessionRef {
        &self.peer.session
    }

    fn activity(&self) -> &Activity {
        &self.peer.activity
    }

    fn sent(&self) -> Sent {
        self.peer.sent.get()
    }

    fn load(&self) -> ClientLoad {
        let stats = self.socket.core.lock().queue_stats(self.key);
        let (filters, queued, queued_bytes) = stats.unwrap_or_default();
        // ZeroMQ has no acknowledgements, so no message is ever in flight.
        ClientLoad {
            filters,
            in_flight: 0,
            queued,
            queued_bytes,
        }
    }

    fn subscriptions(&self) -> Vec<String> {
        let prefixes = self.socket.core.lock().peer_prefixes(self.key);
        let to_text = |prefix: &[u8]| match std::str::from_utf8(prefix) {
            Ok(text) => text.to_owned(),
            Err(_) => prefix.escape_ascii().to_string(),
        };
        prefixes.iter().map(|prefix| to_text(prefix)).collect()
    }

    fn disconnect(&self) {
        let mut core = self.socket.core.lock();
        let _: Result<bool, _> =
            // fails if already closed
            core.refuse(self.key, "disconnected by an operator", Duration::ZERO);
    }
}

impl fmt::Debug for PeerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PeerClient").field(&self.key).finish()
    }
}

/// The session and permissions of one connection.
#[derive(Debug)]
pub(crate) struct PeerSession {
    /// The session as shown in logs and the admin API.
    pub(crate) session: Arc<SessionRef>,
    /// The routing ID that the peer announced.
    pub(crate) routing_id: Option<RoutingId>,
    /// Cancelled when the connection ends.
    pub(crate) disconnected: CancellationToken,
    pub(crate) activity: Activity,
    pub(crate) sent: SentCounter,
    pub(crate) login: Arc<PeerLogin>,
    /// Whether the ACL has denied one of its messages.
    pub(crate) was_denied: AtomicBool,
}
