//! The state that all connections of a listener share.

use std::net::SocketAddr;
use std::sync::Arc;

use weida_bridge::{ComponentContext, Rejection, metrics as general};

use super::limiter::ConnectionLimiter;
use crate::amqp10::codec::Role;
use crate::amqp10::config::ListenerSettings;
use crate::amqp10::metrics::{ListenerMetrics, RejectedOp, RejectionCause};
use crate::amqp10::termini::{Attachments, TerminusRegistry};
use crate::amqp10::{Acl, ClientIdentity};
use crate::bridge::{IncomingAddress, OutgoingAddress, PendingRequests};

/// The principal of an unauthenticated client.
const ANONYMOUS: &str = "anonymous";

/// The state that all connections of a listener share.
#[derive(Debug)]
pub(crate) struct ListenerShared {
    pub(crate) config: ListenerSettings,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) cx: ComponentContext,
    pub(crate) acl: Acl,
    pub(crate) limiter: ConnectionLimiter,
    pub(crate) incoming: Vec<Arc<IncomingAddress>>,
    pub(crate) outgoing: Vec<Arc<OutgoingAddress>>,
    /// The requests that wait for a reply from a client.
    pub(crate) requests: Arc<PendingRequests>,
    /// The attached links of all connections.
    pub(crate) attachments: Arc<Attachments>,
    /// The durable links, if the listener supports them.
    pub(crate) termini: Option<Arc<TerminusRegistry>>,
}

impl ListenerShared {
    pub(super) fn reject_banned(&self, from: SocketAddr) {
        let (op, cause) = (general::RefusedOp::Connect, RejectionCause::Banned);
        self.metrics.refused(RejectedOp::Connect, cause).inc();
        self.cx.record_rejection(&Rejection {
            address: Some(from.to_string()),
            ..Rejection::new(&self.config.name, op, cause.as_str())
        });
    }

    /// Returns whether `principal` identifies a client well enough to own links across connections.
    pub(crate) fn can_own_links(&self, principal: &str) -> bool {
        principal != ANONYMOUS || self.config.options.anonymous_sessions
    }

    /// Returns whether a stored principal could still connect and receive from `address`.
    pub(crate) fn may_read(&self, principal: &str, address: &str) -> bool {
        let identity = match principal.strip_prefix("user:") {
            Some(user) => {
                if !self.cx.logins.contains(user) {
                    return false;
                }
                ClientIdentity::user(user)
            }
            None if principal == ANONYMOUS => ClientIdentity::anonymous(),
            // An ACL rule may match a certificate by its subject, which is not stored.
            None => return true,
        };
        self.acl.allows(&identity, address, Role::Receiver)
    }

    /// Returns whether `principal` may have durable links.
    pub(crate) fn allows_durable_links(&self, principal: &str) -> bool {
        self.termini.is_some() && self.can_own_links(principal)
    }
}
