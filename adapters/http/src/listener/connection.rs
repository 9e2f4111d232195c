//! The state of one client connection, and the time for which a slow client can hold it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use weida_engine::access::auth::Permit;
use weida_net::TlsClient;
use weida_net::accept::SocketWatch;

use super::server::ListenerState;
use super::session::Session;

/// How long a client that has logged in may take to read a response and send the next request
/// head. Load balancers close their idle connections earlier.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The state of one connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) listener: Arc<ListenerState>,
    pub(super) address: SocketAddr,
    pub(super) permit: Permit,
    pub(super) socket: SocketWatch,
    pub(super) tls: Option<TlsClient>,
    /// The login of the previous request.
    pub(super) session: Mutex<Option<Arc<Session>>>,
    /// When the connection is closed. `None` while a request with a valid login is handled.
    pub(super) deadline: Mutex<Option<Instant>>,
    /// Cancelled when the client's login is no longer valid. The connection then closes after the
    /// current response.
    pub(super) revoked: CancellationToken,
}

impl Connection {
    /// Completes when the connection must accept no further request.
    pub(super) async fn closing(&self, stop: &CancellationToken) {
        let certificate_rejected = async {
            match &self.tls {
                Some(client) => client.rejected().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.revoked.cancelled() => {}
            _ = certificate_rejected => self.revoked.cancel(),
        }
    }

    pub(super) async fn timed_out(&self) {
        loop {
            let now = Instant::now();
            let deadline = *self.deadline.lock();
            match deadline {
                Some(deadline) if deadline <= now => return,
                _ => sleep_until(deadline.unwrap_or(now + IDLE_TIMEOUT)).await,
            }
        }
    }
}
