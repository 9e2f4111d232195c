//! Incoming links that belong to no single route: reply links and the anonymous relay.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use weida_bridge::{DropCause, Rejection, metrics as general};

use super::Driver;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody, Message, Role};
use crate::amqp10::config::strip_slash;
use crate::amqp10::metrics::{RejectedOp, RejectionCause};
use crate::amqp10::state::{Delivery, LinkId};

/// The kind of an incoming link without a route of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnroutedLink {
    /// A link that carries replies to requests.
    Replies,
    /// An anonymous relay link. Each message has its address in `to`.
    Relay,
}

impl<S: AsyncRead + AsyncWrite + Send + 'static> Driver<S> {
    /// Dispatches a delivery from such a link to its request or its route.
    pub(super) fn dispatch_unrouted(
        &mut self,
        link: LinkId,
        kind: UnroutedLink,
        delivery: Delivery,
    ) {
        let message = match delivery.format {
            0 => Message::decode(&delivery.message).ok(),
            _ => None,
        };
        let Some(message) = message else {
            let description = DropCause::BadPayload.as_str();
            let error = ErrorBody::new(Condition::DecodeError, description);
            let state = DeliveryState::Rejected(Some(error));
            return self.connection.settle(link, &delivery, state);
        };
        let to = message.properties.to.clone().unwrap_or_default();
        let requests = &self.shared.requests;
        if kind == UnroutedLink::Replies || *to == *requests.address() {
            let is_orphan = !requests.complete(message);
            self.shared
                .metrics
                .reply_orphan
                .inc_by(u64::from(is_orphan));
            let state = DeliveryState::Accepted;
            return self.connection.settle(link, &delivery, state);
        }
        let (shared, identity) = (&self.shared, self.identity.as_ref());
        let is_allowed = |to: &str| {
            shared.config.options.amqp.anonymous_relay
                && identity.is_some_and(|identity| shared.acl.allows(identity, to, Role::Sender))
        };
        let mut addresses = shared.incoming.iter().enumerate();
        let found = addresses
            .find(|(_, address)| strip_slash(&address.config.table.address) == strip_slash(&to));
        match (found.filter(|_| is_allowed(&to)), &mut self.incoming) {
            (Some((index, address)), Some(incoming)) => {
                incoming.offer_to(link, (index, address), delivery, Instant::now());
            }
            _ => {
                let counter = shared
                    .metrics
                    .refused(RejectedOp::Publish, RejectionCause::NotAuthorized);
                counter.inc();
                shared.cx.record_rejection(&Rejection {
                    principal: identity.map(|identity| identity.principal.to_string()),
                    address: Some(self.peer_addr.to_string()),
                    name: Some(to.into()),
                    response: Some(Condition::NotFound.as_str().to_owned()),
                    ..Rejection::new(
                        &shared.config.name,
                        general::RefusedOp::Publish,
                        RejectionCause::NotAuthorized.as_str(),
                    )
                });
                let error = ErrorBody::new(Condition::NotFound, "no such address");
                let state = DeliveryState::Rejected(Some(error));
                self.connection.settle(link, &delivery, state);
            }
        }
    }
}
