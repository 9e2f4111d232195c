//! A message of a route becomes one for the broker.

use tokio::time::Instant;
use weida_bridge::{Envelope, Outcome, Refusal};

use crate::bridge::headers::from_envelope;
use crate::bridge::names::LastSubject;
use crate::client::{BrokerSink, Outgoing};

/// The message as it is written, or what became of it at once.
pub(super) fn outgoing(
    config: &BrokerSink,
    last: &LastSubject,
    envelope: &Envelope,
    now: Instant,
) -> Result<Outgoing, Outcome> {
    let route = &config.route;
    if envelope.is_expired(now) {
        return Err(Outcome::Expired);
    }
    if envelope.payload.len() > route.max_message_bytes {
        return Err(Outcome::Refused(Refusal::TooLarge));
    }
    let subject = last.of(route, &config.filter, &envelope.topic, &envelope.meta);
    let headers = from_envelope(envelope, &config.allow_headers);
    Ok(Outgoing {
        subject: subject.map_err(Outcome::Dropped)?,
        headers: headers.map_err(Outcome::Dropped)?,
        payload: envelope.payload.clone(),
    })
}
