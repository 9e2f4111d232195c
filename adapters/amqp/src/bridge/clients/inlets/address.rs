//! An address that clients send to, and what a message becomes there.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weida_bridge::body::Streaming;
use weida_bridge::{
    Captures, DeliveryClass, DropCause, Envelope, Fabric, FabricError, Ledger, Principal,
    RouteService, SessionRef,
};
use weida_core::Topic;

use crate::amqp10::ListenerMetrics;
use crate::amqp10::codec::Message;
use crate::amqp10::config::IngressRoute;
use crate::bridge::message::Crossing;
use crate::bridge::names::AMQP;

/// One address that clients send to.
#[derive(Debug)]
pub(crate) struct Inlet {
    pub(crate) config: IngressRoute,
    pub(super) service: RouteService,
    pub(super) ledger: Arc<Ledger>,
    /// Large bodies need not be held whole.
    pub(crate) streaming: Option<Streaming>,
}

impl Inlet {
    /// Takes the route's service from the fabric.
    pub(crate) fn new(config: IngressRoute, fabric: &dyn Fabric) -> Result<Self, FabricError> {
        let id = &config.route.id;
        Ok(Self {
            service: fabric.ingress(id)?,
            ledger: fabric.ledger(id)?,
            streaming: fabric.streaming(id),
            config,
        })
    }

    /// Whether a message may be lost, so that its sender need not hear of it.
    pub(crate) fn lets_go(&self) -> bool {
        self.config.route.delivery == DeliveryClass::AtMostOnce
    }

    /// What goes through the route; an error is the cause that ends the message.
    pub(super) fn envelope(
        &self,
        message: &Message,
        terms: &Sender,
    ) -> Result<Envelope, DropCause> {
        let route = &self.config.route;
        let now = Instant::now();
        let mut envelope = Envelope::new(route.id.clone(), Topic::default(), Bytes::new(), now);
        let principal = terms.shown.principal.as_ref();
        let claims = [
            ("gateway.principal", principal.map_or("", Principal::as_str)),
            ("amqp.container-id", &*terms.shown.foreign),
        ];
        let crossing = Crossing {
            text_body: self.config.text_body,
            labels: if route.labels { &claims } else { &[] },
            drop_meta: &self.config.drop_meta,
        };
        let left_out = crossing.fill(message, &mut envelope)?;
        terms.metrics.reserved_meta_removed.add(left_out.reserved);
        terms.metrics.meta_left_out.add(left_out.others);
        if envelope.payload.len() > route.max_message_bytes {
            return Err(DropCause::TooLarge);
        }
        let subject = message.properties.subject.as_deref().unwrap_or_default();
        let user = principal.and_then(Principal::user_name);
        let captures = Captures::new(&AMQP, "#", subject)
            .meta(&envelope.meta)
            .user(user);
        let topic = route
            .topic
            .render(&captures)
            .map_err(|error| error.cause())?;
        envelope.topic = Topic::new(topic).map_err(|_too_long| DropCause::NameTooLong)?;
        envelope.attempt = message.header.delivery_count;
        envelope.at_most_once = self.lets_go();
        envelope.session = Some(Arc::clone(&terms.shown));
        Ok(envelope)
    }
}

/// Whose messages these are.
#[derive(Debug, Clone)]
pub(crate) struct Sender {
    pub(crate) shown: Arc<SessionRef>,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) max_hold: Duration,
}
