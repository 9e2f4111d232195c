//! Builds the subject and headers of a message.

use serde_json::Value;
use sha2::{Digest, Sha256};
use weida_engine::{DropCause, Envelope, Outcome, Refusal, ReservedNames, Route, Topic};

use super::SinkSettings;
use crate::client::{MirrorOrigin, stored_key_prefix};
use crate::codec::{HeaderList, Subject};
use crate::config::{NatsOptions, Target};
use crate::routes::headers::{
    Destination, EncodeHeaderError, HeaderEncoder, MSG_ID, SOURCE_SUBJECT, push,
};
use crate::routes::topic::reserved_subjects;

/// The outcome of a message that cannot be published, and the reason.
pub(super) type EncodeFailure = (Outcome, String);

/// Turns the messages of one route into subjects and headers.
pub(super) struct MessageEncoder {
    route: Route,
    target: Target,
    api_prefix: Box<str>,
    /// What precedes a key in the subject of a write to a bucket, or of a read.
    key_prefix: String,
    /// What precedes a key in the subjects that the bucket stores.
    stored_prefix: String,
    reserved: ReservedNames,
    /// The last topic and its subject, if the subject depends only on the topic.
    last: Option<(Topic, Subject)>,
    headers: HeaderEncoder,
}

impl MessageEncoder {
    pub(super) fn new(options: &NatsOptions, config: &SinkSettings) -> Self {
        let destination = match config.to {
            Target::Subject | Target::Request(_) => Destination::Subject,
            Target::Stream { .. } => Destination::Stream,
            Target::Put { .. } | Target::Get { .. } => Destination::Bucket,
        };
        let mut encoder = Self {
            api_prefix: options.api_prefix(),
            key_prefix: String::new(),
            stored_prefix: String::new(),
            route: config.route.clone(),
            target: config.to.clone(),
            reserved: reserved_subjects(&config.to, &options.inbox_prefix),
            last: None,
            headers: HeaderEncoder::new(destination, config.allow_headers.clone()),
        };
        encoder.set_bucket_config(&Value::Null);
        encoder
    }

    /// Takes the subjects of keys from the configuration of the bucket's stream.
    pub(super) fn set_bucket_config(&mut self, config: &Value) {
        let (Target::Put { bucket } | Target::Get { bucket }) = &self.target else {
            return;
        };
        self.last = None;
        self.stored_prefix = stored_key_prefix(bucket, config);
        if matches!(self.target, Target::Get { .. }) {
            return self.key_prefix.clone_from(&self.stored_prefix);
        }
        // A mirror accepts no writes in nats-server 2.9 to 2.15, so clients send them to its
        // origin.
        let origin = MirrorOrigin::of(config);
        let bucket = origin.as_ref().map_or(&**bucket, MirrorOrigin::bucket);
        let api = origin.and_then(|origin| origin.api_prefix);
        self.key_prefix = match api.unwrap_or(&self.api_prefix) {
            NatsOptions::LOCAL_API => format!("$KV.{bucket}."),
            api => format!("{api}.$KV.{bucket}."),
        };
    }

    pub(super) fn encode(
        &mut self,
        envelope: &Envelope,
    ) -> Result<(Subject, &HeaderList), EncodeFailure> {
        self.encode_copy(envelope, None)
    }

    /// Like [`encode`](Self::encode). Each `salt` gives the message another `Nats-Msg-Id`.
    pub(super) fn encode_copy(
        &mut self,
        envelope: &Envelope,
        salt: Option<u64>,
    ) -> Result<(Subject, &HeaderList), EncodeFailure> {
        let size = envelope.payload.len();
        let limit = self.route.max_message_bytes;
        if size > limit {
            let reason = format!("the payload has {size} bytes; max_message_bytes is {limit}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason));
        }
        let subject = self.subject(envelope)?;
        let encoded = self.encode_headers(envelope, &subject, salt);
        encoded.map_err(|error| (Outcome::Dropped(DropCause::BadPayload), error.to_string()))?;
        Ok((subject, &self.headers.headers))
    }

    /// Returns the subject under which the route's bucket stores a message.
    pub(super) fn stored_subject(&mut self, envelope: &Envelope) -> Option<String> {
        let subject = self.subject(envelope).ok()?;
        let key = subject.as_str().strip_prefix(&self.key_prefix)?;
        Some(format!("{}{key}", self.stored_prefix))
    }

    pub(super) fn subject(&mut self, envelope: &Envelope) -> Result<Subject, EncodeFailure> {
        if let Some((topic, subject)) = &self.last
            && *topic == envelope.topic
        {
            return Ok(subject.clone());
        }
        if let Some(subject) = self.discovery_subject(envelope) {
            return Ok(subject);
        }
        let name = self.route.destination_name(envelope, &self.reserved);
        let name = name.map_err(|error| (Outcome::Dropped(error.cause), error.reason))?;
        let subject = match &self.target {
            Target::Put { .. } | Target::Get { .. } => key_subject(&self.key_prefix, &name)
                .ok_or_else(|| {
                    format!("{name:?} is not a valid key: use letters, digits and - / _ = . only")
                }),
            Target::Subject | Target::Request(_) | Target::Stream { .. } => {
                Subject::parse(&name).map_err(|error| format!("invalid subject {name:?}: {error}"))
            }
        };
        let subject = subject.map_err(|reason| (Outcome::Dropped(DropCause::BadName), reason))?;
        if self.route.name_depends_only_on_topic() {
            self.last = Some((envelope.topic.clone(), subject.clone()));
        }
        Ok(subject)
    }

    /// Returns the subject of a NATS client's request to `$SRV`, if the route keeps it. Behind
    /// another gateway, the route has no source filter that could name this reserved prefix.
    /// Services answer these requests, which change nothing.
    fn discovery_subject(&self, envelope: &Envelope) -> Option<Subject> {
        if !matches!(self.target, Target::Request(_)) {
            return None;
        }
        let original = envelope.headers.get(SOURCE_SUBJECT);
        let original = original.filter(|subject| {
            let verb = subject
                .strip_prefix("$SRV.")
                .and_then(|rest| rest.split('.').next());
            matches!(verb, Some("PING" | "INFO" | "STATS"))
        })?;
        let name = self.route.destination_name(envelope, &ReservedNames::NONE);
        Subject::parse(&name.ok().filter(|name| name == original)?).ok()
    }

    fn encode_headers(
        &mut self,
        envelope: &Envelope,
        subject: &Subject,
        salt: Option<u64>,
    ) -> Result<(), EncodeHeaderError> {
        self.headers.encode(envelope)?;
        let Target::Stream { dedup, .. } = &self.target else {
            return Ok(());
        };
        let headers = &mut self.headers.headers;
        if *dedup && headers.get(MSG_ID).is_none() {
            let id = message_id(&self.route, envelope, subject, salt);
            push(
                headers,
                MSG_ID,
                std::str::from_utf8(&id).unwrap_or_default(),
            )?;
        }
        Ok(())
    }
}

/// Returns the subject of a bucket's `key`, or `None` if the key is invalid.
fn key_subject(prefix: &str, key: &str) -> Option<Subject> {
    let is_valid = key
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-/_=.".contains(&byte))
        && !key.starts_with('.')
        && !key.ends_with('.');
    if !is_valid {
        return None;
    }
    Subject::parse(&format!("{prefix}{key}")).ok()
}

/// Returns the gateway's `Nats-Msg-Id` for a message, as hex digits.
///
/// The ID is the same for every attempt, including attempts from the spool or after a source stream
/// has redelivered the message. Hashing keeps an attacker from predicting the next ID and
/// publishing it first, which would make the stream discard the real message as a duplicate.
fn message_id(
    route: &Route,
    envelope: &Envelope,
    subject: &Subject,
    salt: Option<u64>,
) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in [route.id.as_str(), subject.as_str()] {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let (process, number) = envelope.id.into_parts();
    hash.update(process.to_be_bytes());
    hash.update(number.to_be_bytes());
    if let Some(salt) = salt {
        hash.update(salt.to_be_bytes());
    }
    let digest = hash.finalize();
    std::array::from_fn(|index| {
        let nibble = (digest[index / 2] >> (4 - index % 2 * 4)) & 15;
        b"0123456789abcdef"[usize::from(nibble)]
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use weida_engine::{HeaderNames, MessageId, Template};

    use super::*;
    use crate::NATS;
    use crate::config::ReplyPolicy;

    fn encode(to: Target, envelope: &Envelope) -> Result<(Subject, HeaderList), EncodeFailure> {
        let sink = SinkSettings {
            route: Route::new("jobs".into(), Template::identity(&NATS)),
            to,
            allow_headers: HeaderNames::default(),
            needs_subscriber: false,
            is_ordered: false,
            is_two_way: false,
            max_pending: 1,
            in_flight: weida_engine::metrics::Gauge::default(),
        };
        let mut encoder = MessageEncoder::new(&NatsOptions::default(), &sink);
        let (subject, headers) = encoder.encode(envelope)?;
        Ok((subject, headers.clone()))
    }

    fn envelope(topic: &str) -> Envelope {
        Envelope::new(Topic::new(&NATS, topic), "on".into(), Instant::now())
    }

    /// A spooled message must keep its ID across an upgrade of the gateway.
    #[test]
    fn stream_message_id_depends_on_the_gateways_id_and_not_the_senders() {
        let id = |number, sender_id| {
            let mut envelope = envelope("out.a");
            envelope.id = MessageId::from_parts(1, number);
            envelope.headers.push("message-id", sender_id).unwrap();
            let to = Target::Stream {
                stream: "S".to_owned(),
                dedup: true,
            };
            let (_, headers) = encode(to, &envelope).unwrap();
            assert_eq!(headers.get("message-id"), Some(sender_id));
            headers.get(MSG_ID).unwrap().to_owned()
        };
        assert_eq!(id(2, "17"), "382be16f7c2e244d2bf4a64844b941ab");
        assert_eq!(id(2, "17"), id(2, "18"));
        assert_ne!(id(2, "17"), id(3, "17"));
    }

    #[test]
    fn service_discovery_of_a_nats_client_is_the_only_unnamed_reserved_subject() {
        let request = || Target::Request(ReplyPolicy::First);
        for (to, topic, original, is_allowed) in [
            (request(), "$SRV.PING", Some("$SRV.PING"), true),
            (request(), "$SRV.PING", None, false),
            (request(), "$SRV.RESET", Some("$SRV.RESET"), false),
            (request(), "$JS.API.INFO", Some("$SRV.PING"), false),
            (request(), "$JS.API.INFO", Some("$JS.API.INFO"), false),
            (Target::Subject, "$SRV.PING", Some("$SRV.PING"), false),
        ] {
            let mut envelope = envelope(topic);
            if let Some(original) = original {
                envelope.headers.push(SOURCE_SUBJECT, original).unwrap();
            }
            assert_eq!(
                encode(to, &envelope).is_ok(),
                is_allowed,
                "{topic} {original:?}"
            );
        }
    }

    #[test]
    fn only_valid_keys_are_written() {
        assert_eq!(
            key_subject("$KV.cfg.", "a.b/c=1_-").unwrap().as_str(),
            "$KV.cfg.a.b/c=1_-"
        );
        for key in ["a%20b", ".a", "a.", "\u{e4}"] {
            assert!(key_subject("$KV.cfg.", key).is_none(), "{key}");
        }
    }

    #[test]
    fn revision_header_makes_a_put_conditional() {
        let mut envelope = envelope("a");
        envelope.headers.push("revision", "7").unwrap();
        let (subject, headers) = encode(
            Target::Put {
                bucket: "cfg".into(),
            },
            &envelope,
        )
        .unwrap();
        assert_eq!(subject.as_str(), "$KV.cfg.a");
        let headers: Vec<_> = headers.iter().collect();
        assert_eq!(headers, [("Nats-Expected-Last-Subject-Sequence", "7")]);
    }
}
