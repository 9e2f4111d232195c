//! The information in a server's `INFO`.

use async_nats::ServerInfo;

/// The server's `INFO`, for checks and logs. It is not authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServerDetails {
    pub(crate) version: Box<str>,
    pub(crate) max_payload: usize,
    /// The other servers of its cluster.
    pub(crate) cluster_urls: Vec<String>,
    /// Whether we may subscribe to our inbox.
    pub(crate) has_inbox: bool,
}

impl ServerDetails {
    pub(super) fn new(info: ServerInfo) -> Self {
        Self {
            version: info.version.into(),
            max_payload: info.max_payload,
            cluster_urls: info.connect_urls,
            has_inbox: true,
        }
    }

    /// Returns whether the server has at least this version.
    pub(crate) fn is_at_least(&self, major: u32, minor: u32) -> bool {
        let mut parts = self.version.split('.').map(|part| part.parse().ok());
        let mut next = || parts.next().flatten().unwrap_or(0);
        (next(), next()) >= (major, minor)
    }
}
