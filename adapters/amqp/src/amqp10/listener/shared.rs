//! The state that all connections of a listener share.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;
use weida_engine::access::account::Account;
use weida_engine::access::acl::AclRule;
use weida_engine::access::auth::{Admission, Identity, LimitReached, Security};
use weida_engine::config::AuthMethod;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{ComponentContext, Principal, Rejection};
use weida_net::ServerTls;
use weida_net::accept::{Entrance, SessionCounter, SessionPermit};

use crate::amqp10::Permissions;
use crate::amqp10::codec::Role;
use crate::amqp10::config::listener::{ListenerSettings, strip_slash};
use crate::amqp10::metrics::ListenerMetrics;
use crate::amqp10::routes::listener::{
    IncomingAddress, OutgoingAddress, PendingRequests, TemporaryQueues,
};
use crate::amqp10::termini::{Attachments, TerminusRegistry};

/// The principal of an unauthenticated client.
const ANONYMOUS: &str = "anonymous";

/// The state that all connections of a listener share.
#[derive(Debug)]
pub(crate) struct ListenerShared {
    pub(crate) config: ListenerSettings,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) cx: ComponentContext,
    pub(crate) acl: watch::Sender<Vec<AclRule>>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) tls: Option<ServerTls>,
    pub(crate) sessions: SessionCounter,
    pub(crate) incoming: Vec<Arc<IncomingAddress>>,
    pub(crate) outgoing: Vec<Arc<OutgoingAddress>>,
    /// The requests that wait for a reply from a client.
    pub(crate) requests: Arc<PendingRequests>,
    pub(crate) temporary: Arc<TemporaryQueues>,
    /// The attached links of all connections.
    pub(crate) attachments: Arc<Attachments>,
    /// The durable links, if the listener supports them.
    pub(crate) termini: Option<Arc<TerminusRegistry>>,
}

impl Entrance for ListenerShared {
    fn name(&self) -> &str {
        &self.config.name
    }

    fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    fn security(&self) -> &Security {
        self.cx.security()
    }

    fn record_refusal(&self, cause: RefusedCause, rejection: &Rejection) {
        self.metrics.count_rejection(RefusedOp::Connect, cause);
        self.cx.record_rejection(rejection);
    }

    fn is_proxy(&self, peer: IpAddr) -> bool {
        self.config.options.proxy_protocol.contains(peer)
    }

    fn tls(&self) -> Option<&ServerTls> {
        self.tls.as_ref()
    }

    /// At `max_sessions`, a connection waits among those that have not logged in.
    async fn wait_for_room(&self) {
        let total = self.config.max_sessions();
        if !self.sessions.has_room(total) {
            self.admission.record_refusal(LimitReached::Sessions);
            self.sessions.wait_for_room(total).await;
        }
    }
}

impl ListenerShared {
    /// Returns the account of a login.
    pub(crate) fn account(&self, login: &Principal) -> Arc<Account> {
        self.cx.security().accounts().get(login)
    }

    /// Counts a session, unless the listener or the principal is at its limit.
    pub(crate) fn open_session(&self, principal: &Principal) -> Option<SessionPermit> {
        let total = self.config.max_sessions();
        let methods = &self.config.common.auth;
        self.sessions.open(self, total, methods, principal)
    }

    /// Returns the incoming address with this name, and its index.
    pub(super) fn find_incoming(&self, name: &str) -> Option<(usize, &Arc<IncomingAddress>)> {
        let mut addresses = self.incoming.iter().enumerate();
        addresses
            .find(|(_, address)| strip_slash(&address.config.from.address) == strip_slash(name))
    }

    /// Returns whether `principal` identifies a client well enough to own links across connections.
    pub(crate) fn can_own_links(&self, principal: &str) -> bool {
        principal != ANONYMOUS || self.config.options.anonymous_sessions
    }

    /// Returns whether a stored principal could still connect and receive from `address`.
    pub(crate) fn may_read(&self, principal: &str, address: &str) -> bool {
        let identity = match principal.strip_prefix("user:") {
            Some(user) => {
                let common = &self.config.common;
                if !self.cx.security().may_exist(&common.auth, user) {
                    return false;
                }
                // An ACL rule may depend on claims, which are not stored.
                let has_claims = |method| matches!(method, &AuthMethod::Jwt | &AuthMethod::Http);
                if common.auth.iter().any(has_claims) {
                    return true;
                }
                Identity::user(user)
            }
            None if principal == ANONYMOUS => Identity::anonymous(),
            // An ACL rule may match a certificate by its subject, which is not stored.
            None => return true,
        };
        self.permissions(&identity)
            .allows_all(address, Role::Receiver)
    }

    /// Adds up the ACL rules that match a client.
    pub(crate) fn permissions(&self, identity: &Identity) -> Permissions {
        Permissions::resolve(&self.acl.borrow(), &self.config.name, identity)
    }

    /// Returns whether `principal` may have durable links.
    pub(crate) fn allows_durable_links(&self, principal: &str) -> bool {
        self.termini.is_some() && self.can_own_links(principal)
    }
}
