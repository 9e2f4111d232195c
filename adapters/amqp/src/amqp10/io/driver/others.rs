//! Links that bring more than messages for one route: answers, and messages that say themselves where they go. [amqp 4] [amqp 7]

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use weida_bridge::{DropCause, TurnedAway, metrics as general};

use super::Driver;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody, Message, Role};
use crate::amqp10::config::bare;
use crate::amqp10::metrics::{Refusal, RefusedOp};
use crate::amqp10::state::{Delivery, LinkId};

/// What such a link brings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Brings {
    /// Answers to requests.
    Answers,
    /// Messages for the address that each of them names.
    Anything,
}

impl<S: AsyncRead + AsyncWrite + Send + 'static> Driver<S> {
    /// A message came on a link that is none of a route's own.
    pub(super) fn sort(&mut self, link: LinkId, brings: Brings, delivery: Delivery) {
        let message = match delivery.format {
            0 => Message::decode(&delivery.message).ok(),
            _ => None,
        };
        let Some(message) = message else {
            let why = DropCause::BadPayload.as_str();
            let error = ErrorBody::new(Condition::DecodeError, why);
            let state = DeliveryState::Rejected(Some(error));
            return self.connection.settle(link, &delivery, state);
        };
        let to = message.properties.to.clone().unwrap_or_default();
        let questions = &self.host.questions;
        if brings == Brings::Answers || *to == *questions.address() {
            let is_orphan = !questions.answered(message);
            self.host.metrics.reply_orphan.inc_by(u64::from(is_orphan));
            let state = DeliveryState::Accepted;
            return self.connection.settle(link, &delivery, state);
        }
        let (host, caller) = (&self.host, self.caller.as_ref());
        let may = |to: &str| {
            host.config.options.amqp.anonymous_relay
                && caller.is_some_and(|it| host.grants.allow(it, to, Role::Sender))
        };
        let mut inlets = host.inlets.iter().enumerate();
        let found = inlets.find(|(_, it)| bare(&it.config.table.address) == bare(&to));
        match (found.filter(|_| may(&to)), &mut self.inlets) {
            (Some((number, inlet)), Some(inlets)) => {
                inlets.offer_to(link, (number, inlet), delivery, Instant::now());
            }
            _ => {
                let refused = host
                    .metrics
                    .refused(RefusedOp::Publish, Refusal::NotAuthorized);
                refused.inc();
                host.cx.turned_away(&TurnedAway {
                    principal: caller.map(|it| it.principal.to_string()),
                    address: Some(self.from.to_string()),
                    name: Some(to.into()),
                    answer: Some(Condition::NotFound.as_str().to_owned()),
                    ..TurnedAway::new(
                        &host.config.name,
                        general::RefusedOp::Publish,
                        Refusal::NotAuthorized.as_str(),
                    )
                });
                let error = ErrorBody::new(Condition::NotFound, "no such address");
                let state = DeliveryState::Rejected(Some(error));
                self.connection.settle(link, &delivery, state);
            }
        }
    }
}
