//! Converts AMQP 1.0 messages, replies and dispositions to those of a route, and back.
//!
//! | Module | Converts |
//! | --- | --- |
//! | `headers` | properties, annotations and footers |
//! | `body` | body sections |
//! | `expiry` | the expiry of a broker's dead letters |
//! | `value_text` | typed values |

mod body;
mod expiry;
mod headers;
mod value_text;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_engine::message::cloud_events::Binding;
use weida_engine::{
    Ack, AckAction, DropCause, Envelope, HeaderNames, Headers, HeadersError, Outcome, Refusal,
    Reply, RequestFailure, Route, Template, Topic,
};

pub(crate) use self::expiry::remove_lifted_expiry;
pub(crate) use self::headers::{PropertyMapper, from_envelope};
use self::headers::{from_headers, set_text};
pub(crate) use self::value_text::to_text;
use crate::amqp10::codec::{
    Condition, DeliveryState, ErrorBody, Message, MessageProperties, Value,
};
use crate::headers::add_gateway_headers;
use crate::topic::{ERROR, ERROR_PROPERTY, PEER, outcome_of_error};

/// The subject of a reply, which has no topic.
const SUBJECT: &str = "amqp.subject";
/// The annotation with the time at which Azure Service Bus delivers an unsettled message again.
pub(crate) const LOCKED_UNTIL: &str = "x-opt-locked-until";
/// The annotation with the kind of node that `reply-to` names, in the JMS mapping of AMQP.
pub(crate) const JMS_REPLY_TO: &str = "x-opt-jms-reply-to";

/// Converts a responder's reply to the outcome of the request.
pub(crate) fn to_outcome(message: Message, max_bytes: usize) -> Outcome {
    // Another gateway reports a failed request with this property.
    let property = |name| message.application_properties.get(name);
    let error = property(ERROR_PROPERTY).or_else(|| property(ERROR));
    let failure = error.and_then(Value::as_text).map(outcome_of_error);
    let has_payload = message.body_bytes() > 0;
    match (to_reply(message), failure) {
        (_, Some(failure)) if !has_payload => failure,
        (Ok(reply), _) if reply.payload.len() > max_bytes => Outcome::Refused(Refusal::TooLarge),
        (Ok(mut reply), failure) => {
            reply.failure = failure.as_ref().map(RequestFailure::of);
            Outcome::Reply(Box::new(reply))
        }
        (Err(_), _) => Outcome::Dropped(DropCause::HeadersTooLarge),
    }
}

fn to_reply(mut message: Message) -> Result<Reply, HeadersError> {
    // These refer to the gateway's request.
    message.properties.to = None;
    message.properties.correlation_id = Value::Null;
    let mapper = PropertyMapper {
        text_body: true,
        client_headers: &[],
        removed_headers: &HeaderNames::default(),
        is_from_broker: false,
        is_request: false,
    };
    let mut envelope = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
    mapper.fill(&message, &mut envelope)?;
    let mut headers = envelope.headers.clone();
    // A reply has its trace context among its headers.
    let mut pushed = Ok(());
    add_gateway_headers(&envelope, |name, value| {
        if pushed.is_ok() {
            pushed = headers.push(name, value);
        }
    });
    pushed?;
    if let Some(subject) = &message.properties.subject {
        headers.push(SUBJECT, subject)?;
    }
    headers.mark_cloud_event(Binding::Amqp);
    Ok(Reply {
        payload: envelope.payload,
        content_type: envelope.content_type,
        headers,
        ..Reply::default()
    })
}

/// Builds the AMQP message for a reply.
fn from_reply(reply: &Reply) -> Message {
    let reply = &*reply.to_binding(Binding::Amqp);
    let mut message = from_headers(
        &reply.headers,
        &reply.payload,
        reply.content_type.as_deref(),
    );
    message.properties.subject = reply.headers.get(SUBJECT).map(Into::into);
    if let Some(peer) = &reply.peer {
        set_text(&mut message, PEER, &peer.to_string());
    }
    message
}

/// Encodes a message that one client sends to another's temporary queue, without the headers that
/// no sender may set.
pub(crate) fn sanitize_reply(message: Message) -> Result<Bytes, DropCause> {
    let correlation = message.properties.correlation_id.clone();
    let reply = to_reply(message).map_err(|_too_large| DropCause::HeadersTooLarge)?;
    let mut message = from_reply(&reply);
    message.properties.correlation_id = correlation;
    Ok(encode_message(&message))
}

/// The address and correlation ID for the reply to a request.
#[derive(Debug)]
pub(crate) struct ReplyTo {
    pub(crate) address: Box<str>,
    correlation: Value,
}

impl ReplyTo {
    /// Returns `None` if the request has no reply address.
    pub(crate) fn from_request(request: &MessageProperties) -> Option<Self> {
        Some(Self {
            address: request.reply_to.clone()?,
            correlation: match &request.correlation_id {
                Value::Null => request.message_id.clone(),
                correlation => correlation.clone(),
            },
        })
    }

    /// Encodes the [`message`](Self::message).
    pub(crate) fn encode(&self, outcome: &Outcome) -> Bytes {
        encode_message(&self.message(outcome))
    }

    /// Returns the reply, or an empty message with the reason for the failure.
    pub(crate) fn message(&self, outcome: &Outcome) -> Message {
        let (mut message, failure) = match outcome {
            Outcome::Reply(reply) => (from_reply(reply), reply.failure),
            failed => (
                from_headers(&Headers::new(), &Bytes::new(), None),
                Some(RequestFailure::of(failed)),
            ),
        };
        if let Some(failure) = failure {
            set_text(&mut message, ERROR, failure.as_str());
        }
        message.properties.correlation_id = self.correlation.clone();
        message
    }
}

pub(crate) fn encode_message(message: &Message) -> Bytes {
    let mut encoded = BytesMut::with_capacity(message.body_bytes() + 256);
    message.encode(&mut encoded);
    encoded.freeze()
}

/// Lifts the limit of 255 bytes that routing keys have and subjects do not.
pub(crate) fn allow_long_subjects(route: &mut Route) {
    if let Ok(template) = Template::parse(route.topic.as_str(), &route.topic.syntax().unbounded()) {
        route.topic = template;
    }
}

/// Converts a route's acknowledgement into the disposition for the message's sender.
pub(crate) fn disposition(ack: &Ack) -> DeliveryState {
    match ack.action {
        AckAction::Acknowledge => DeliveryState::Accepted,
        AckAction::Requeue => DeliveryState::Released,
        AckAction::Reject => rejected(match &ack.outcome {
            Outcome::Refused(refusal) => refusal.cause(),
            Outcome::Dropped(cause) | Outcome::DeadLettered(cause) => *cause,
            Outcome::Expired => DropCause::Expired,
            outcome if outcome.had_no_subscribers() => DropCause::NoSubscriber,
            _ => DropCause::RefusedByDestination,
        }),
    }
}

/// Returns the `rejected` outcome with the error condition for `cause`.
pub(crate) fn rejected(cause: DropCause) -> DeliveryState {
    let condition = match cause {
        DropCause::Unroutable | DropCause::NoSubscriber => Condition::NotFound,
        DropCause::NotAuthorized => Condition::UnauthorizedAccess,
        // Not `resource-limit-exceeded`, which asks a sender to retry.
        DropCause::TooLarge | DropCause::HeadersTooLarge => Condition::MessageSizeExceeded,
        DropCause::StoreFull | DropCause::QueueFull | DropCause::RateLimited => {
            Condition::ResourceLimitExceeded
        }
        DropCause::BadName | DropCause::NameTooLong => Condition::InvalidField,
        DropCause::BadPayload => Condition::DecodeError,
        _ => Condition::PreconditionFailed,
    };
    DeliveryState::Rejected(Some(ErrorBody::new(condition, cause.as_str())))
}

/// Describes a peer's disposition of a message that it did not accept, including its error.
pub(crate) fn describe(state: Option<&DeliveryState>) -> String {
    match state {
        Some(DeliveryState::Rejected(Some(error))) => format!("rejected the message: {error}"),
        Some(DeliveryState::Rejected(None)) => "rejected the message without an error".to_owned(),
        Some(DeliveryState::Released) => "released the message".to_owned(),
        Some(DeliveryState::Modified {
            delivery_failed,
            undeliverable_here,
        }) => format!(
            "returned the message as modified (delivery-failed: {delivery_failed}, \
             undeliverable-here: {undeliverable_here})"
        ),
        _ => "settled the message without an outcome".to_owned(),
    }
}

#[cfg(test)]
mod tests;
