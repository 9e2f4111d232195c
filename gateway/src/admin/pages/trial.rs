//! A message that is judged by a route and never sent.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_bridge::{
    Envelope, GatewayId, Outcome, Principal, ReservedNames, SessionRef, Space, Topic,
};

use crate::admin::problem::Problem;
use crate::config::valid::{End, ForeignEnd, NatsPlace};
use crate::route::RouteHandle;
use crate::route::rules::Rules;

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
        let space = config.route.source_syntax;
        let filter = match &config.from {
            End::Foreign(end) => end.filter(),
            End::Weida(_) => Some(config.route.filter.as_str()),
        };
        if let Some(reads) = unread(&config.from, space, filter, &self.topic) {
            let reason = format!("the route reads {reads}");
            return Ok(TrialResult::not_sent("no-match", reason));
        }
        let now = Instant::now();
        // Nobody reads them, and the system gives zeros that take no room.
        let payload = Bytes::from(vec![0; self.payload_bytes]);
        let mut envelope = Envelope::new(Topic::new(space, self.topic), payload, now);
        envelope.content_type = self.content_type.map(Into::into);
        for (name, value) in &self.meta {
            let pushed = envelope.meta.push(name, value);
            pushed.map_err(|error| Problem::malformed(error.to_string()))?;
        }
        envelope.session = self.user.map(|user| {
            Arc::new(SessionRef {
                adapter: "admin",
                listener: "admin".into(),
                principal: Some(Principal::user(&user)),
                foreign: user.into(),
                address: None,
            })
        });
        // A test message has no loop marks, so the other routes do not matter.
        let rules = Rules::new(config, &[], GatewayId([0; 8]), Arc::default());
        if let Err((outcome, reason)) = rules.apply(&mut envelope, now) {
            let (result, reason) = match outcome {
                Outcome::Filtered => ("filtered", &*reason),
                Outcome::Refused(refusal) => ("refused", refusal.cause().as_str()),
                Outcome::Dropped(cause) => ("dropped", cause.as_str()),
                _ => ("dropped", &*reason),
            };
            return Ok(TrialResult::not_sent(result, reason.to_owned()));
        }
        let reserved = reserved_names(&config.to);
        Ok(match config.route.destination_name(&envelope, &reserved) {
            Ok(name) => TrialResult {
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
            Err(rejected) => TrialResult::not_sent("refused", rejected.reason),
        })
    }
}
