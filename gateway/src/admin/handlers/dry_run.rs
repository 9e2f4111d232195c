//! Shows how a route would handle a message, without sending it.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_bridge::adapter::SourceCaps;
use weida_bridge::{Envelope, GatewayId, Outcome, Principal, SessionRef, Topic};

use crate::admin::problem::Problem;
use crate::topology::route::RouteHandle;
use crate::topology::route::rules::RouteRules;

/// Maximum payload size of a test message.
const MAX_PAYLOAD: usize = 256 << 20;

/// A test message.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TestMessage {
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
pub(crate) struct TestResult {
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

impl TestResult {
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

/// Describes the topics that a source subscribes to.
fn subscriptions(source: &SourceCaps) -> String {
    if source.filters.is_empty() {
        return format!("messages that start with one of {:?}", source.prefixes);
    }
    let filters: Vec<_> = source
        .filters
        .iter()
        .map(|filter| format!("{filter:?}"))
        .collect();
    filters.join(", ")
}

impl TestMessage {
    pub(super) fn run(self, route: &RouteHandle) -> Result<TestResult, Problem> {
        if self.payload_bytes > MAX_PAYLOAD {
            return Err(Problem::malformed("`payload_bytes` exceeds 256 MiB"));
        }
        let config = route.config();
        let syntax = config.route.source_syntax;
        if !config.subscribes_to(&self.topic) {
            let reason = format!("the route reads {}", subscriptions(&config.source));
            return Ok(TestResult::not_sent("no-match", reason));
        }
        let now = Instant::now();
        // Zeroed pages that are never touched take no memory.
        let payload = Bytes::from(vec![0; self.payload_bytes]);
        let mut envelope = Envelope::new(Topic::new(syntax, self.topic), payload, now);
        envelope.content_type = self.content_type.map(Into::into);
        for (name, value) in &self.meta {
            let pushed = envelope.headers.push(name, value);
            pushed.map_err(|error| Problem::malformed(error.to_string()))?;
        }
        envelope.session = self.user.map(|user| {
            Arc::new(SessionRef {
                adapter: "admin",
                listener: "admin".into(),
                principal: Some(Principal::user(&user)),
                client_id: user.into(),
                address: None,
            })
        });
        // A test message has no loop-detection headers, so the list of other routes can be empty.
        let rules = RouteRules::new(config, &[], GatewayId([0; 8]), Arc::default());
        if let Err((outcome, reason)) = rules.apply(&mut envelope, now) {
            let (result, reason) = match outcome {
                Outcome::Filtered => ("filtered", &*reason),
                Outcome::Refused(refusal) => ("refused", refusal.cause().as_str()),
                Outcome::Dropped(cause) => ("dropped", cause.as_str()),
                _ => ("dropped", &*reason),
            };
            return Ok(TestResult::not_sent(result, reason.to_owned()));
        }
        Ok(
            match config
                .route
                .destination_name(&envelope, &config.sink.reserved)
            {
                Ok(name) => TestResult {
                    result: "sent".to_owned(),
                    reason: None,
                    name: Some(name),
                    content_type: envelope.content_type.as_ref().map(ToString::to_string),
                    meta: envelope
                        .headers
                        .iter()
                        .map(|(name, value)| (name.to_owned(), value.to_owned()))
                        .collect(),
                },
                Err(rejected) => TestResult::not_sent("refused", rejected.reason),
            },
        )
    }
}
