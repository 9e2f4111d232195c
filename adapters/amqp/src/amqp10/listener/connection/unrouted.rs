//! Incoming links that belong to no single route: those for replies, and the anonymous relay.

use tokio::time::Instant;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{DropCause, Rejection};

use super::Driver;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody, Message, Role};
use crate::amqp10::routes::listener::complete_request;
use crate::amqp10::routes::mapping::{rejected, sanitize_reply};
use crate::amqp10::state::{Delivery, LinkId};
use crate::metrics::add;

/// The kind of an incoming link without a route of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum UnroutedLink {
    /// A link that carries replies: to the requests of routes, or to a temporary queue.
    Replies(Box<str>),
    /// An anonymous relay link. Each message has its address in `to`.
    Relay,
}

impl Driver {
    /// Dispatches a delivery from a reply or relay link to its request or its route.
    pub(super) fn dispatch_unrouted(
        &mut self,
        link: LinkId,
        kind: &UnroutedLink,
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
        let to = match kind {
            UnroutedLink::Replies(address) => address.clone(),
            UnroutedLink::Relay => message.properties.to.clone().unwrap_or_default(),
        };
        let requests = &self.shared.requests;
        if *to == *requests.address() {
            let is_orphan = !complete_request(message, |id| requests.remove(id));
            add(&self.shared.metrics.reply_orphan, is_orphan);
            let state = DeliveryState::Accepted;
            return self.connection.settle(link, &delivery, state);
        }
        if let Some(queue) = self.shared.temporary.find(&to) {
            let reply = sanitize_reply(message);
            let state = match reply.map(|reply| queue.push(reply)) {
                Ok(true) => DeliveryState::Accepted,
                Ok(false) => rejected(DropCause::QueueFull),
                Err(cause) => rejected(cause),
            };
            return self.connection.settle(link, &delivery, state);
        }
        let shared = &self.shared;
        let identity = self.identity.as_ref();
        let is_allowed = |to: &str| {
            shared.config.options.amqp.anonymous_relay
                && identity.is_some_and(|identity| identity.permissions.allows(to, Role::Sender))
        };
        match (shared.find_incoming(&to), &mut self.incoming) {
            (Some((index, address)), Some(incoming)) if is_allowed(&to) => {
                incoming.offer_to(link, (index, address), delivery, Instant::now());
            }
            _ => {
                let op = RefusedOp::Publish;
                let cause = RefusedCause::NotAuthorized;
                shared.metrics.count_rejection(op, cause);
                shared.cx.record_rejection(&Rejection {
                    principal: identity.map(|identity| identity.principal().to_string()),
                    address: Some(self.peer_addr.to_string()),
                    name: Some(to.into()),
                    response: Some(Condition::NotFound.as_str().to_owned()),
                    ..Rejection::new(&shared.config.name, op, cause.as_str())
                });
                let error = ErrorBody::new(Condition::NotFound, "no such address");
                let state = DeliveryState::Rejected(Some(error));
                self.connection.settle(link, &delivery, state);
            }
        }
    }
}
