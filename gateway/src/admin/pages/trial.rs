//! A message that is judged by a route and never sent.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_bridge::{Captures, Envelope, Meta, Outcome, ReservedNames, Space, WEIDA};
use weida_core::Topic;

use crate::admin::problem::Problem;
use crate::config::valid::{End, ForeignEnd, NatsPlace};
use crate::route::RouteHandle;

/// Largest payload that is pretended.
const MAX_PAYLOAD: usize = 256 << 20;

/// A test message.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Trial {
    /// Topic, in the syntax of the source protocol.
    topic: String,
    /// Payload size in bytes.
    #[serde(default)]
    payload_bytes: usize,
    /// Content type.
    content_type: Option<String>,
    /// Headers.
    #[serde(default)]
    meta: Vec<(String, String)>,
    /// Name of the publishing user, for routes whose template uses it.
    user: Option<String>,
}

/// How the route would handle the test message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub(crate) struct TrialResult {
    /// `sent`, `no-match`, `filtered`, `refused`, `dropped`.
    result: String,
    /// Why the message would not be sent.
    reason: Option<String>,
    /// Topic at the destination.
    name: Option<String>,
    /// Content type at the destination.
    content_type: Option<String>,
    /// Headers at the destination.
    meta: Vec<(String, String)>,
}

impl TrialResult {
    fn not_sent(result: &str, reason: impl Into<Option<String>>) -> Self {
        Self {
            result: result.to_owned(),
            reason: reason.into(),
            name: None,
            content_type: None,
            meta: Vec::new(),
        }
    }
}

/// What the source reads instead, when it does not read this name.
fn unread(from: &End, space: &Space, filter: Option<&str>, name: &str) -> Option<String> {
    if let Some(filter) = filter {
        return (!space.matches(filter, name)).then(|| format!("{filter:?}"));
    }
    // A subscription of ZeroMQ is a beginning, and no filter.
    let End::Foreign(ForeignEnd::Zmq(end)) = from else {
        return None;
    };
    let begins = |prefix: &Vec<u8>| name.as_bytes().starts_with(prefix);
    if end.prefixes.is_empty() || end.prefixes.iter().any(begins) {
        return None;
    }
    let prefixes = end.prefixes.iter();
    let prefixes: Vec<_> = prefixes
        .map(|it| String::from_utf8_lossy(it).into_owned())
        .collect();
    Some(format!("messages that start with one of {prefixes:?}"))
}

/// Returns the names that the destination's adapter reserves. AMQP 1.0 reserves addresses, which
/// a dry run does not compute.
fn reserved_names(to: &End) -> ReservedNames {
    match to.foreign() {
        Some(ForeignEnd::Mqtt(_) | ForeignEnd::Broker(_)) => weida_mqtt::RESERVED_TOPICS,
        Some(ForeignEnd::Exchange(end)) => weida_amqp::reserved_routing_keys(&end.exchange),
        Some(ForeignEnd::Nats(end)) => match &end.place {
            NatsPlace::To(target) => weida_nats::reserved_subjects(target, &end.inbox_prefix),
            NatsPlace::From(_) => ReservedNames::NONE,
        },
        _ => ReservedNames::NONE,
    }
}

impl Trial {
    pub(super) fn run(self, route: &RouteHandle) -> Result<TrialResult, Problem> {
        if self.payload_bytes > MAX_PAYLOAD {
            return Err(Problem::malformed("`payload_bytes` exceeds 256 MiB"));
        }
        let config = route.config();
        let (space, filter) = match &config.from {
            End::Foreign(end) => (end.space(), end.filter().map(str::to_owned)),
            End::Weida(_) => (&WEIDA, Some(config.source_filter())),
        };
        if let Some(reads) = unread(&config.from, space, filter.as_deref(), &self.topic) {
            let reason = format!("the route reads {reads}");
            return Ok(TrialResult::not_sent("no-match", reason));
        }
        // Without a filter there is nothing but the rest, where a space has a word for it.
        let filter = filter.unwrap_or_else(|| space.wildcards()[1].unwrap_or_default().to_owned());
        let mut meta = Meta::default();
        for (name, value) in &self.meta {
            let pushed = meta.push(name.as_str(), value.as_str());
            pushed.map_err(|error| Problem::malformed(error.to_string()))?;
        }
        let captures = Captures::new(space, &filter, &self.topic)
            .meta(&meta)
            .user(self.user.as_deref());
        let name = match config.route.topic.render(&captures) {
            Ok(name) => name,
            Err(error) => return Ok(TrialResult::not_sent("refused", error.to_string())),
        };
        // The rules look at the name in weida's spelling.
        let topic = match &config.from {
            End::Foreign(_) => name.clone(),
            End::Weida(_) => self.topic,
        };
        let name = match &config.onward {
            None => name,
            Some(onward) => {
                let filter = config.source_filter();
                let captures = Captures::new(&WEIDA, &filter, &name)
                    .meta(&meta)
                    .user(self.user.as_deref());
                match onward.topic.render(&captures) {
                    Ok(name) => name,
                    Err(error) => return Ok(TrialResult::not_sent("refused", error.to_string())),
                }
            }
        };
        let checked = reserved_names(&config.to).check(&name, || {
            let filter = config.source_filter();
            let captures = Captures::new(&WEIDA, &filter, &topic);
            config.outward().topic.literal_prefix(&captures)
        });
        if let Err(error) = checked {
            return Ok(TrialResult::not_sent("refused", error.to_string()));
        }
        let topic = match Topic::new(topic) {
            Ok(topic) => topic,
            Err(error) => return Ok(TrialResult::not_sent("refused", error.to_string())),
        };
        let now = Instant::now();
        // Nobody reads them, and the system gives zeros that take no room.
        let payload = Bytes::from(vec![0; self.payload_bytes]);
        let mut envelope = Envelope::new(route.id().clone(), topic, payload, now);
        envelope.content_type = self.content_type.map(Into::into);
        envelope.meta = meta;
        Ok(match route.terms().rules.apply(&mut envelope, now) {
            Ok(()) => TrialResult {
                result: "sent".to_owned(),
                reason: None,
                name: Some(name),
                content_type: envelope.content_type.as_ref().map(ToString::to_string),
                meta: envelope
                    .meta
                    .iter()
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .collect(),
            },
            Err(Outcome::Filtered) => {
                let reason = "a `where` condition does not match".to_owned();
                TrialResult::not_sent("filtered", reason)
            }
            Err(Outcome::Refused(refusal)) => {
                TrialResult::not_sent("refused", refusal.cause().as_str().to_owned())
            }
            Err(Outcome::Dropped(cause)) => {
                TrialResult::not_sent("dropped", cause.as_str().to_owned())
            }
            Err(_expired) => TrialResult::not_sent("dropped", "expired".to_owned()),
        })
    }
}
