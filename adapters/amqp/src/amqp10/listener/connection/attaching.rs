//! Responds to a client's `attach`.

use tracing::{debug, info};
use weida_engine::Rejection;
use weida_engine::metrics::RefusedOp;

use super::Driver;
use super::unrouted::UnroutedLink;
use crate::amqp10::codec::{Attach, Condition, ErrorBody, Role, Target, Value};
use crate::amqp10::listener::attach::{
    AttachRejection, AuthorizedLink, asks_for_topic, authorize_attach,
};
use crate::amqp10::listener::durable_link::RemoteUnsettled;
use crate::amqp10::listener::pending_attach::CompletedAttach;
use crate::amqp10::state::LinkId;

impl Driver {
    pub(super) fn on_attach(&mut self, link: LinkId, attach: Box<Attach>) {
        if self.is_stopping {
            let error = ErrorBody::new(Condition::DetachForced, "the gateway is shutting down");
            return self.connection.refuse(link, error);
        }
        if !self.admit_link() {
            let rejection = AttachRejection::over_limit("too many links for this user");
            return self.reject_attach(link, &attach, rejection);
        }
        let Some(identity) = &self.identity else {
            return;
        };
        match authorize_attach(&self.shared, identity, &attach) {
            Err(rejection) => self.reject_attach(link, &attach, rejection),
            Ok(authorized) => {
                let container_id = self.container_id.as_deref().unwrap_or_default();
                let completed = self.attaches.acquire(
                    (link, attach, authorized),
                    &self.shared,
                    (identity, container_id),
                    self.peer_addr,
                );
                if let Some(completed) = completed {
                    self.finish_attach(completed);
                }
            }
        }
    }

    /// Sends the response to an `attach` whose link has been acquired or rejected.
    pub(super) fn finish_attach(&mut self, completed: CompletedAttach) {
        let CompletedAttach {
            link,
            attach,
            authorized,
            acquired,
        } = completed;
        let acquired = match acquired {
            Ok(acquired) => acquired,
            Err(rejection) => return self.reject_attach(link, &attach, rejection),
        };
        let access = authorized.access();
        if let Some(address) = authorized.dynamic_address() {
            self.outgoing.create_temporary(link, address, &self.shared);
        }
        match authorized {
            AuthorizedLink::Incoming(address, params) => {
                if let Some(incoming) = &mut self.incoming {
                    incoming.attach(link, &address);
                }
                // The empty `unsettled` map makes the client resend its unsettled deliveries.
                // [AMQP10 2.6.13]
                let unsettled = attach.unsettled.map(|_| Value::Map(Vec::new()));
                self.connection
                    .accept_resumed(link, params, unsettled, false);
                self.connection.discard_oversized(link);
            }
            AuthorizedLink::IncomingReplies(address, params) => {
                self.unrouted.insert(link, UnroutedLink::Replies(address));
                self.connection.accept(link, params);
            }
            AuthorizedLink::Relay(params) => {
                self.unrouted.insert(link, UnroutedLink::Relay);
                self.connection.accept(link, params);
            }
            AuthorizedLink::OutgoingReplies(address, params) => {
                let is_topic = attach.source.as_ref().is_some_and(asks_for_topic);
                if let Err(rejection) = self.outgoing.attach_temporary(link, &address, is_topic) {
                    self.attaches.release(link, false);
                    return self.reject_attach(link, &attach, rejection);
                }
                self.connection.accept(link, params);
            }
            AuthorizedLink::Outgoing(spec, params) if spec.is_subscriber => {
                self.outgoing.subscribe(link, spec.outgoing);
                self.connection.accept(link, params);
            }
            AuthorizedLink::Outgoing(spec, params) => {
                let remote = RemoteUnsettled {
                    unsettled: attach.unsettled.as_ref(),
                    is_incomplete: attach.incomplete_unsettled,
                    frame_bytes: self.connection.peer_frame_bytes(),
                };
                let subscription = (spec.outgoing, spec.topics);
                let unsettled = self.outgoing.attach(link, subscription, acquired, remote);
                self.connection.accept_resumed(
                    link,
                    params,
                    unsettled.map,
                    unsettled.is_incomplete,
                );
            }
        }
        self.links.insert(link, access);
        // A reload may have happened while the link was being acquired.
        self.detach_if_denied(link);
    }

    /// Detaches the links that another connection is taking over.
    pub(super) fn detach_stolen_links(&mut self) {
        let requests = self.attaches.takeover_requests();
        // A client that reconnects takes its links over one by one, which is one conflict.
        if let Some((_, by)) = requests.first()
            && let Some(id) = &self.container_id
            && !std::mem::replace(&mut self.was_displaced, true)
        {
            self.shared.metrics.id_conflicts.record(id, || {
                let id = weida_engine::Untrusted(id);
                let own = self.peer_addr;
                format!("two clients keep attaching with the container ID {id:?}: {own} and {by}")
            });
        }
        for (link, by) in requests {
            // Log both addresses: this is either a reconnect or someone with the same credentials.
            info!(from = %self.peer_addr, %by, "link taken over by another connection");
            let description = "link was taken over by another connection";
            let error = ErrorBody::new(Condition::Stolen, description);
            self.connection.detach(link, Some(error));
        }
    }

    /// Refuses a link, and records that in the metrics and the admin API.
    fn reject_attach(&mut self, link: LinkId, attach: &Attach, rejection: AttachRejection) {
        debug!(condition = %rejection.error.condition, "link refused");
        let (op, address) = match attach.role {
            Role::Sender => (
                RefusedOp::Publish,
                attach.target.as_ref().and_then(Target::address),
            ),
            Role::Receiver => {
                let source = attach.source.as_ref();
                (
                    RefusedOp::Subscribe,
                    source.and_then(|source| source.address.as_deref()),
                )
            }
        };
        self.shared.metrics.count_rejection(op, rejection.cause);
        let identity = self.identity.as_ref();
        self.shared.cx.record_rejection(&Rejection {
            principal: identity.map(|identity| identity.principal().to_string()),
            client_id: self.container_id.as_deref().map(str::to_owned),
            address: Some(self.peer_addr.to_string()),
            name: address.map(str::to_owned),
            response: Some(rejection.error.condition.to_string()),
            ..Rejection::new(&self.shared.config.name, op, rejection.cause.as_str())
        });
        self.connection.refuse(link, rejection.error);
    }
}
