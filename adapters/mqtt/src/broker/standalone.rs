//! Replaces the items of `cluster` that a listener needs in a build without that feature.

use std::time::Duration;

use weida_bridge::ComponentContext;
use weida_bridge::access::auth::Admission;

use crate::config::Limits;

pub(crate) const fn is_shard(_: &ComponentContext) -> bool {
    false
}

pub(crate) const fn is_primary(_: &ComponentContext) -> bool {
    true
}

/// The role of a listener that has both the sockets and the sessions.
#[derive(Debug, Clone)]
pub(crate) struct ListenerRole;

impl ListenerRole {
    pub(crate) const fn new(_: &ComponentContext, _listener: &str) -> Self {
        Self
    }

    pub(crate) const fn has_socket(&self) -> bool {
        true
    }

    pub(crate) const fn owns(&self, _client_id: &str) -> bool {
        true
    }

    pub(crate) const fn drain_timeout(&self, configured: Duration) -> Duration {
        configured
    }

    pub(crate) fn max_handshakes(&self, limits: &Limits) -> usize {
        limits.max_handshakes.get()
    }

    pub(crate) fn set_limits(&self, admission: &Admission, limits: &Limits) {
        admission.set_limits(limits);
    }
}
