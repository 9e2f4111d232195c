//! Responds to a client's `attach`.

use tokio::io::{AsyncRead, AsyncWrite};
use tracing::{debug, info};
use weida_bridge::Rejection;
use weida_bridge::metrics as general;

use super::Driver;
use super::unrouted::UnroutedLink;
use crate::amqp10::codec::{Attach, Condition, ErrorBody, Role, Target, Value};
use crate::amqp10::io::attach::{AttachRejection, LinkGrant, authorize_attach};
use crate::amqp10::io::durable_link::RemoteUnsettled;
use crate::amqp10::io::pending_attach::CompletedAttach;
use crate::amqp10::metrics::RejectedOp;
use crate::amqp10::state::LinkId;

impl<S: AsyncRead + AsyncWrite + Send + 'static> Driver<S> {
    pub(super) fn on_attach(&mut self, link: LinkId, attach: Box<Attach>) {
        if self.is_stopping {
            let error = ErrorBody::new(Condition::DetachForced, "the gateway is shutting down");
            return self.connection.refuse(link, error);
        }
        let Some(identity) = &self.identity else {
            return;
        };
        match authorize_attach(&self.shared, identity, &attach) {
            Err(rejection) => self.deny(link, &attach, rejection),
            Ok(grant) => {
                let container_id = self.container_id.as_deref().unwrap_or_default();
                let completed = self.attaches.acquire(
                    (link, attach, grant),
                    &self.shared,
                    (&identity.principal, container_id),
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
            grant,
            acquired,
        } = completed;
        let acquired = match acquired {
            Ok(acquired) => acquired,
            Err(rejection) => return self.deny(link, &attach, rejection),
        };
        match grant {
            LinkGrant::Incoming(address, accepted) => {
                if let Some(incoming) = &mut self.incoming {
                    incoming.attach(link, &address);
                }
                // The empty `unsettled` map makes the client resend its unsettled deliveries.
                // [AMQP10 2.6.13]
                let unsettled = attach.unsettled.map(|_| Value::Map(Vec::new()));
                self.connection
                    .accept_resumed(link, accepted, unsettled, false);
                if let Some(streaming) = address.streaming() {
                    self.connection.stream_above(link, streaming.above_bytes());
                }
            }
            LinkGrant::IncomingReplies(accepted) => {
                self.unrouted.insert(link, UnroutedLink::Replies);
                self.connection.accept(link, accepted);
            }
            LinkGrant::Relay(accepted) => {
                self.unrouted.insert(link, UnroutedLink::Relay);
                self.connection.accept(link, accepted);
            }
            LinkGrant::OutgoingReplies(address, accepted) => {
                self.outgoing.attach_replies(link, address);
                self.connection.accept(link, accepted);
            }
            LinkGrant::Outgoing(spec, accepted) => {
                let remote = RemoteUnsettled {
                    unsettled: attach.unsettled.as_ref(),
                    is_incomplete: attach.incomplete_unsettled,
                    frame_bytes: self.connection.peer_frame_bytes(),
                };
                let subscription = (spec.outgoing, spec.topics);
                let unsettled =
                    self.outgoing
                        .attach(link, subscription, acquired, remote, &self.shared);
                self.connection.accept_resumed(
                    link,
                    accepted,
                    unsettled.map,
                    unsettled.is_incomplete,
                );
            }
        }
    }

    /// Detaches the links that another connection is taking over.
    pub(super) fn detach_stolen_links(&mut self) {
        for (link, by) in self.attaches.takeover_requests() {
            // Log both addresses: this is either a reconnect or someone with the same credentials.
            info!(peer_addr = %self.peer_addr, %by, "link taken over by another connection");
            let description = "link was taken over by another connection";
            let error = ErrorBody::new(Condition::Stolen, description);
            self.connection.detach(link, Some(error));
        }
    }

    fn deny(&mut self, link: LinkId, attach: &Attach, rejection: AttachRejection) {
        debug!(condition = %rejection.error.condition, "link refused");
        let address = match attach.role {
            Role::Sender => attach.target.as_ref().and_then(Target::address),
            Role::Receiver => {
                let source = attach.source.as_ref();
                source.and_then(|source| source.address.as_deref())
            }
        };
        self.record_link_rejection(&rejection, address);
        self.connection.refuse(link, rejection.error);
    }

    /// Records a rejected link in the metrics and the admin API.
    pub(super) fn record_link_rejection(&self, rejection: &AttachRejection, address: Option<&str>) {
        self.shared
            .metrics
            .refused(rejection.op, rejection.cause)
            .inc();
        let op = match rejection.op {
            RejectedOp::Connect => general::RefusedOp::Connect,
            RejectedOp::Publish => general::RefusedOp::Publish,
            RejectedOp::Subscribe => general::RefusedOp::Subscribe,
        };
        let identity = self.identity.as_ref();
        self.shared.cx.record_rejection(&Rejection {
            principal: identity.map(|identity| identity.principal.to_string()),
            client_id: self.container_id.as_deref().map(str::to_owned),
            address: Some(self.peer_addr.to_string()),
            name: address.map(str::to_owned),
            response: Some(rejection.error.condition.to_string()),
            ..Rejection::new(&self.shared.config.name, op, rejection.cause.as_str())
        });
    }
}
