//! The connections to peers, as the admin API shows them.

use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;

/// One connection to a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerConnection {
    /// The peer's key or local principal, or `None` if it is anonymous.
    pub peer: Option<String>,
    /// Whether this gateway opened the connection.
    pub is_outgoing: bool,
    /// The number of the peer's subscriptions.
    pub subscriptions: usize,
    /// The time since the connection opened.
    pub age: Duration,
    /// The bytes sent to the peer.
    pub bytes_sent: u64,
    /// The bytes received from the peer.
    pub bytes_received: u64,
    /// The packets to the peer that were lost.
    pub lost_packets: u64,
    /// The round-trip time, unless the transport is local.
    pub rtt: Option<Duration>,
}

type ListFn = Box<dyn Fn() -> Vec<PeerConnection> + Send>;

/// The list of connections to peers. A component gets this value from
/// [`Process::shared`](super::Process::shared), and installs its function with [`set`](Self::set).
#[derive(Default)]
pub struct Peers(Mutex<Option<ListFn>>);

impl Peers {
    /// Returns the open connections.
    #[must_use]
    pub fn connections(&self) -> Vec<PeerConnection> {
        let list = self.0.lock();
        list.as_ref().map_or_else(Vec::new, |list| list())
    }

    /// Replaces the function that lists the connections.
    pub fn set(&self, list: impl Fn() -> Vec<PeerConnection> + Send + 'static) {
        *self.0.lock() = Some(Box::new(list));
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").finish_non_exhaustive()
    }
}
