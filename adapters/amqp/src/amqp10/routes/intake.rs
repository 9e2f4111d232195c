//! Converts AMQP 1.0 deliveries to envelopes and pushes them to their route.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::metrics::Counter;
use weida_engine::{
    AckTag, DropCause, Envelope, HeaderNames, Principal, Route, SessionRef, SourceHandle,
    SourceMode, Topic,
};

use super::mapping::{PropertyMapper, ReplyTo, remove_lifted_expiry};
use super::wildcard::Wildcard;
use crate::amqp10::codec::{Message, Value};
use crate::amqp10::state::Delivery;
use crate::metrics::add;
use crate::topic::AMQP;

/// The kind of peer that sends the messages.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    /// A client of a listener.
    Client,
    /// A broker that the operator configured.
    Broker {
        /// Returns the node that a reply address names, or `None` if no reply may go there.
        reply_node: fn(&str) -> Option<String>,
    },
}

/// The settings with which one link's messages enter their route.
pub(crate) struct Intake<'a> {
    pub(crate) route: &'a Route,
    pub(crate) address: &'a str,
    /// The topic of a message without one. It is empty unless the destination needs a topic.
    pub(crate) default_topic: &'a str,
    pub(crate) text_body: bool,
    pub(crate) removed_headers: &'a HeaderNames,
    pub(crate) session: &'a Arc<SessionRef>,
    pub(crate) origin: Origin,
    pub(crate) reserved_headers_removed: &'a Counter,
    pub(crate) headers_dropped: &'a Counter,
}

/// A decoded delivery, or the cause and a description of the failure.
pub(crate) type DecodedMessage = Result<Message, (DropCause, String)>;

/// An envelope, with the reply address of a request or the reason why it is incomplete.
pub(crate) type ConvertedMessage = (Envelope, Result<Option<ReplyTo>, (DropCause, String)>);

impl Intake<'_> {
    /// Converts a delivery. After an error the envelope holds as much as could be read.
    pub(crate) fn read(
        &self,
        (delivery, message): (&Delivery, DecodedMessage),
        now: Instant,
    ) -> ConvertedMessage {
        let mut envelope = Envelope::new(Topic::new(&AMQP, self.default_topic), Bytes::new(), now);
        let is_one_way = message
            .as_ref()
            .is_ok_and(|message| message.properties.reply_to.is_none());
        envelope.is_one_way = self.route.is_request && is_one_way;
        envelope.source_mode = if delivery.settled {
            SourceMode::Unacknowledged
        } else {
            SourceMode::redelivers_if(self.route.is_at_least_once(is_one_way))
        };
        envelope.session = Some(Arc::clone(self.session));

        let converted = match &message {
            Ok(message) => self.convert(message, &mut envelope),
            Err(error) => {
                envelope.payload = delivery.message.clone();
                Err(error.clone())
            }
        };
        (envelope, converted)
    }

    /// Pushes a message to the route. Returns the reply address if it is a request.
    pub(crate) fn push(
        &self,
        source: &mut SourceHandle,
        tag: AckTag,
        (mut envelope, converted): ConvertedMessage,
    ) -> Option<ReplyTo> {
        match converted {
            Ok(reply_to) => {
                source.push(Some(tag), envelope);
                reply_to
            }
            Err((cause, detail)) => {
                envelope.expires_at = None;
                let reason = format!("address {:?}: {detail}", self.address);
                source.reject(Some(tag), envelope, cause, reason);
                None
            }
        }
    }

    /// Fills `envelope`. After an error it holds as much of the message as could be read.
    fn convert(
        &self,
        message: &Message,
        envelope: &mut Envelope,
    ) -> Result<Option<ReplyTo>, (DropCause, String)> {
        let is_client = matches!(self.origin, Origin::Client);
        let subject = message.properties.subject.as_deref();
        let wildcard = Wildcard::of(self.address);
        let topic = if is_client {
            subject
        } else if let Some(wildcard) = wildcard {
            // The subject of a JMS message is its `JMSType`, and its topic is in `to`.
            let to = message.properties.to.as_deref();
            let mut names = [to, subject, routing_key(message)].into_iter().flatten();
            names.find_map(|name| wildcard.topic(name))
        } else {
            subject.or_else(|| routing_key(message))
        };
        // Only a fixed address can stand in for a topic.
        let lacks_topic = !is_client && wildcard.is_some() && topic.is_none();
        if let Some(topic) = topic {
            envelope.topic = Topic::new(&AMQP, topic);
        } else if lacks_topic {
            envelope.topic = Topic::new(&AMQP, "");
        }
        let group = message.properties.group_id.as_deref();
        if let Some(group) =
            group.filter(|group| !group.is_empty() && !self.route.expects_reply(envelope))
        {
            envelope.ordering_key = Some(Bytes::copy_from_slice(group.as_bytes()));
        }
        let client_headers = match (self.route.add_client_headers, is_client) {
            (false, _) => Vec::new(),
            (true, true) => {
                let principal = self.session.principal.as_ref();
                vec![
                    ("gateway.principal", principal.map_or("", Principal::as_str)),
                    ("amqp.container-id", &*self.session.client_id),
                ]
            }
            (true, false) => {
                let user = message.properties.user_id.as_deref();
                let user = user.and_then(|user| std::str::from_utf8(user).ok());
                Vec::from_iter(user.map(|user| (crate::headers::USER_ID, user)))
            }
        };
        let mapper = PropertyMapper {
            text_body: self.text_body,
            client_headers: &client_headers,
            removed_headers: self.removed_headers,
            is_from_broker: !is_client,
            is_request: self.route.is_request && !envelope.is_one_way,
        };
        let dropped = mapper
            .fill(message, envelope)
            .map_err(|error| (DropCause::HeadersTooLarge, error.to_string()))?;
        if !is_client {
            remove_lifted_expiry(message, self.address, envelope);
        }
        add(self.reserved_headers_removed, dropped.reserved);
        add(self.headers_dropped, dropped.others);
        let size = envelope.payload.len();
        let limit = self.route.max_message_bytes;
        if size > limit {
            let detail = format!("the payload has {size} bytes; max_message_bytes is {limit}");
            return Err((DropCause::TooLarge, detail));
        }
        if lacks_topic && !self.default_topic.is_empty() {
            let detail = "the destination needs a topic, but neither `to` nor the subject of the \
                          message matches the address; set one of them at the sender, or give the \
                          route a fixed destination";
            return Err((DropCause::BadName, detail.to_owned()));
        }
        let reply_to = self
            .route
            .is_request
            .then(|| ReplyTo::from_request(&message.properties))
            .flatten();
        // A listener sends replies only to its clients' temporary queues.
        if let (Origin::Broker { reply_node }, Some(reply_to)) = (self.origin, &reply_to) {
            let address = &reply_to.address;
            let Some(node) = reply_node(address) else {
                let detail =
                    format!("the reply address {address:?} is a management node or a list");
                return Err((DropCause::BadName, detail));
            };
            let checked = self.route.check_reply_address(address, &node);
            checked.map_err(|error| (DropCause::BadName, format!("{address:?}: {error}")))?;
        }
        Ok(reply_to)
    }
}

pub(crate) fn decode(delivery: &Delivery) -> DecodedMessage {
    if let Some(bytes) = delivery.discarded_bytes {
        let detail = format!("the message has {bytes} bytes, and its payload was not kept");
        return Err((DropCause::TooLarge, detail));
    }
    let decoded = match delivery.format {
        0 => Message::decode(&delivery.message).map_err(|error| error.to_string()),
        format => Err(format!("unsupported message format {format}")),
    };
    decoded.map_err(|error| {
        let detail = format!("cannot decode the message: {error}");
        (DropCause::BadPayload, detail)
    })
}

/// Returns the routing key of a message that RabbitMQ received from a 0-9-1 publisher.
fn routing_key(message: &Message) -> Option<&str> {
    let annotation = |name| {
        message
            .message_annotations
            .get(name)
            .and_then(Value::as_text)
    };
    // Behind the default exchange, the routing key is only the name of the queue.
    annotation("x-exchange").filter(|exchange| !exchange.is_empty())?;
    annotation("x-routing-key")
}
