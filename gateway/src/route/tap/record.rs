//! The description of one tapped message, as the admin API returns it.

use std::borrow::Cow;
use std::time::{SystemTime, UNIX_EPOCH};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::adapter::Preview;
use weida_engine::conceal;
use weida_engine::config::is_secret;
use weida_engine::message::reserved::QUERY_HEADER;
use weida_engine::{DropCause, Envelope, HeaderNames, Outcome};

use crate::route::destination::Destination;

/// The number of payload bytes in a sample.
pub(super) const MAX_PAYLOAD_BYTES: usize = 4096;
/// The number of headers in a sample.
const MAX_HEADERS: usize = 16;
/// The length of each topic, client ID, header name and header value in a sample.
const MAX_TEXT_BYTES: usize = 512;

/// One message and its way through a route.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct TapRecord {
    /// Position among the messages that the tap selected, from 1. Gaps are messages that were not
    /// sampled.
    pub(crate) number: u64,
    /// When the route received the message, in milliseconds since the Unix epoch.
    pub(crate) received_at_ms: u64,
    #[serde(skip, default = "Instant::now")]
    pub(super) received_at: Instant,
    /// Authenticated principal or weida peer that sent the message.
    pub(crate) principal: Option<String>,
    /// Client ID of the sender. Not authenticated.
    pub(crate) client_id: Option<String>,
    /// The broker from which the message was read.
    pub(crate) broker: Option<String>,
    /// In the tap of a path, the route that wrote the message there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) writer: Option<String>,
    /// The message as the source delivered it, or as it is at the tapped path.
    pub(crate) input: MessageSample,
    /// The message as the destination gets it. Absent at a path, or if the route's rules stopped it.
    pub(crate) output: Option<MessageSample>,
    /// The reply to a request.
    pub(crate) reply: Option<MessageSample>,
    pub(crate) outcome: TapOutcome,
    /// Why the message was not delivered.
    pub(crate) reason: Option<String>,
    /// The `cause` label under which a failed message is counted.
    pub(crate) cause: Option<String>,
    /// Acknowledgement level that a delivered message reached.
    pub(crate) level: Option<String>,
    /// Number of attempts that may have reached the destination.
    attempts: u32,
    /// Time from receiving the message to its outcome.
    pub(crate) seconds: Option<f64>,
}

/// The outcome of a tapped message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TapOutcome {
    /// The message has no outcome yet.
    Waiting,
    /// The destination accepted the message, or replied to it.
    Delivered,
    /// The message was written to the spool, from which the route delivers it.
    Spooled,
    /// A condition excluded the message, or it was an echo, a duplicate or had no subscriber.
    Filtered,
    /// The message was dead-lettered.
    DeadLettered,
    /// The route or the destination rejected the message, and it was not dead-lettered.
    Rejected,
    /// The gateway dropped the message.
    Dropped,
    /// The message expired.
    Expired,
    /// The route returned the message to its source.
    Returned,
    /// The connection ended with the message in flight.
    Unconfirmed,
    /// The route was full or paused until the source withdrew or dropped the message.
    NotAdmitted,
}

/// The start of a message: up to 16 headers and 4 KiB of payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct MessageSample {
    /// The broker or listener that gets an output, and the queue or other object there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) destination: Option<String>,
    /// The request that carries an output, with `***` for what may be a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request: Option<String>,
    /// Topic, subject or routing key. Absent for a reply, or if it cannot be built.
    pub(crate) topic: Option<String>,
    pub(crate) content_type: Option<String>,
    /// Headers in their original order. Values that look like credentials are hidden.
    pub(crate) headers: Vec<[String; 2]>,
    /// Size of the whole payload.
    pub(crate) payload_bytes: usize,
    /// The start of the payload, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload: Option<String>,
    /// The start of the payload in hexadecimal, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload_hex: Option<String>,
    /// Whether a part of the payload or some headers are left out.
    pub(crate) truncated: bool,
}

/// The fields of a [`TapRecord`] that are known when the message finishes.
#[derive(Debug)]
pub(super) struct Ending {
    pub(super) outcome: TapOutcome,
    pub(super) cause: Option<DropCause>,
    pub(super) level: Option<&'static str>,
    pub(super) reply: Option<MessageSample>,
    pub(super) attempts: u32,
    pub(super) at: Instant,
}

impl TapRecord {
    pub(super) fn new(number: u64, envelope: &Envelope) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let session = envelope.session.as_deref();
        let principal = session.and_then(|session| session.principal.as_ref());
        let principal = principal.map(ToString::to_string);
        // A broker's connection has no login, and the broker's name in place of a client ID.
        let is_broker = session.is_some_and(|session| {
            session.principal.is_none() && session.client_id == session.listener
        });
        let sender = session.map(|session| shorten(&session.client_id));
        let (broker, client_id) = if is_broker {
            (sender, None)
        } else {
            (None, sender)
        };
        Self {
            number,
            received_at_ms: u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(0),
            received_at: Instant::now(),
            principal: principal.or_else(|| envelope.peer_text().map(Into::into)),
            client_id,
            broker,
            writer: None,
            input: MessageSample::input(envelope),
            output: None,
            reply: None,
            outcome: TapOutcome::Waiting,
            reason: None,
            cause: None,
            level: None,
            attempts: 0,
            seconds: None,
        }
    }

    pub(super) fn finish(mut self, ending: Ending) -> Self {
        let took = ending.at.saturating_duration_since(self.received_at);
        // The failure of an earlier attempt does not describe a delivered message.
        if ending.level.is_some() {
            self.reason = None;
        }
        Self {
            outcome: ending.outcome,
            cause: ending.cause.map(|cause| cause.as_str().to_owned()),
            level: ending.level.map(str::to_owned),
            reply: ending.reply,
            attempts: ending.attempts,
            seconds: Some(took.as_secs_f64()),
            ..self
        }
    }
}

impl Ending {
    pub(super) fn plain(outcome: TapOutcome) -> Self {
        Self {
            outcome,
            cause: None,
            level: None,
            reply: None,
            attempts: 0,
            at: Instant::now(),
        }
    }

    pub(super) fn new(outcome: &Outcome, is_request: bool) -> Self {
        let failed = |outcome, cause| Self {
            cause: Some(cause),
            ..Self::plain(outcome)
        };
        let delivered = |reply| Self {
            level: outcome.reached().map(|level| level.as_str()),
            reply,
            ..Self::plain(TapOutcome::Delivered)
        };
        match outcome {
            Outcome::Receipt
            | Outcome::Accepted
            | Outcome::Stored
            | Outcome::Processed
            | Outcome::Published { copies: 1.., .. } => delivered(None),
            Outcome::Reply(reply) => delivered(Some(MessageSample::new(
                reply.content_type.as_deref(),
                reply.headers.iter(),
                &reply.payload,
            ))),
            Outcome::Published { dropped: 1.., .. } => {
                failed(TapOutcome::Dropped, DropCause::QueueFull)
            }
            Outcome::Published { .. } if is_request => {
                failed(TapOutcome::Rejected, DropCause::NoSubscriber)
            }
            Outcome::Published { .. } | Outcome::Filtered => Self::plain(TapOutcome::Filtered),
            Outcome::Refused(refusal) => failed(TapOutcome::Rejected, refusal.cause()),
            Outcome::Dropped(cause) => failed(TapOutcome::Dropped, *cause),
            Outcome::DeadLettered(cause) => failed(TapOutcome::DeadLettered, *cause),
            Outcome::Expired => Self::plain(TapOutcome::Expired),
            Outcome::Unavailable | Outcome::Uncertain => Self::plain(TapOutcome::Returned),
            Outcome::Indeterminate => Self::plain(TapOutcome::Unconfirmed),
        }
    }
}

impl MessageSample {
    /// Samples a message as its source delivered it.
    pub(crate) fn input(envelope: &Envelope) -> Self {
        Self {
            topic: Some(shorten(envelope.topic.as_str())),
            ..Self::unnamed(envelope)
        }
    }

    /// Samples what `destination` gets.
    pub(crate) fn output(destination: &Destination, preview: &Preview) -> Self {
        let headers = preview
            .headers
            .iter()
            .map(|(name, value)| (&**name, &**value));
        // Only `request` hides the secrets that a query's placeholders can hold.
        let topic = match (&preview.request, preview.name.split_once('?')) {
            (Some(_), Some((path, _))) => path,
            _ => &preview.name,
        };
        Self {
            destination: Some(destination.label.clone()),
            request: preview.request.as_deref().map(shorten),
            topic: Some(shorten(topic)),
            ..Self::new(preview.content_type.as_deref(), headers, &preview.payload)
        }
    }

    pub(super) fn unnamed(envelope: &Envelope) -> Self {
        let content_type = envelope.content_type.as_deref();
        Self::new(content_type, envelope.headers.iter(), &envelope.payload)
    }

    fn new<'a>(
        content_type: Option<&str>,
        mut headers: impl Iterator<Item = (&'a str, &'a str)>,
        payload: &[u8],
    ) -> Self {
        let start = &payload[..payload.len().min(MAX_PAYLOAD_BYTES)];
        let is_cut = start.len() < payload.len();
        let text = match std::str::from_utf8(start) {
            // The cut may split a character.
            Err(error) if is_cut && error.error_len().is_none() => {
                std::str::from_utf8(&start[..error.valid_up_to()]).ok()
            }
            result => result.ok(),
        };
        let header = |(name, value): (&str, &str)| {
            let name = shorten(name);
            let value = shorten(&shown_header(&name, value));
            [name, value]
        };
        Self {
            destination: None,
            request: None,
            topic: None,
            content_type: content_type.map(shorten),
            headers: headers.by_ref().take(MAX_HEADERS).map(header).collect(),
            payload_bytes: payload.len(),
            payload: text.map(str::to_owned),
            payload_hex: text.is_none().then(|| HEXLOWER.encode(start)),
            truncated: is_cut || headers.next().is_some(),
        }
    }
}

fn shorten(text: &str) -> String {
    let end = (0..=MAX_TEXT_BYTES).rfind(|end| text.is_char_boundary(*end));
    match end.filter(|end| *end < text.len()) {
        Some(end) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns the value of a header as operators see it, which hides a possible credential, and the
/// values of the configuration's variables.
pub(crate) fn shown_header<'a>(name: &str, value: &'a str) -> Cow<'a, str> {
    let is_credential = HeaderNames::is_credential(&name.to_ascii_lowercase());
    if is_credential || is_secret(name) || name == QUERY_HEADER {
        "***".into()
    } else {
        conceal::header_variables(name, value)
    }
}
