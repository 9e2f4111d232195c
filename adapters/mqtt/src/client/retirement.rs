//! The progress of retiring a session, which outlives its connections.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_engine::adapter::{Retirement, RetirementProgress};

use crate::codec::ClientId;

pub(super) const DISCONNECTED: &str =
    "waiting for a connection, because the session may have messages";

/// The part that one session has in a retirement.
pub(in crate::client) struct SessionRetirement {
    pub(super) begun: CancellationToken,
    pub(super) progress: Arc<RetirementProgress>,
}

impl SessionRetirement {
    pub(in crate::client) fn new(
        retirement: &Retirement,
        broker: &str,
        client_id: &ClientId,
    ) -> Self {
        let subject = format!("broker {broker}, session {}", client_id.as_str());
        Self {
            begun: retirement.token(),
            progress: retirement.register(subject, DISCONNECTED),
        }
    }

    /// Records that the session's state is unknown until the next connection.
    pub(in crate::client) fn disconnected(&self) {
        self.progress.set_remaining(Some(DISCONNECTED));
    }

    /// Records that the session has no subscriptions and no messages.
    pub(in crate::client) fn drained(&self) {
        self.progress.set_remaining(None);
    }
}
