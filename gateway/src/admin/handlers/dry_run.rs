//! Shows how a route would handle a message, and then the readers of its path, without sending it.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::adapter::SourceCaps;
use weida_engine::conceal;
use weida_engine::engine::DeadLetterTarget;
use weida_engine::message::form::attach_query;
use weida_engine::{Envelope, GatewayId, Outcome, Principal, SessionRef, Topic, WEIDA};
use weida_expr::{Pipeline, Step};

use crate::admin::MAX_BODY;
use crate::admin::problem::Problem;
use crate::config::RouteConfig;
use crate::route::destination::{Destination, NoOutput};
use crate::route::rules::{Neighbors, RouteRules};
use crate::route::summary;
use crate::route::tap::MessageSample;

/// Maximum payload size of a test message.
const MAX_PAYLOAD: usize = 256 << 20;
/// The most readers in one result, and the most paths that a message passes in a row.
const MAX_READERS: usize = 10_000;
const MAX_PATHS: usize = 16;

/// A test message.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TestMessage {
    /// Topic, in the syntax of the source protocol.
    topic: String,
    /// Payload as text.
    payload: Option<String>,
    /// Payload in hexadecimal, instead of `payload`.
    payload_hex: Option<String>,
    /// Size of a payload of zero bytes, instead of `payload`.
    #[serde(default)]
    payload_bytes: usize,
    /// Content type.
    content_type: Option<String>,
    /// Headers.
    #[serde(default)]
    meta: Vec<(String, String)>,
    /// Name of the publishing user, for routes whose template uses it.
    user: Option<String>,
    /// Arrival time in UTC, such as `2026-01-01T00:00:00Z`. The default is now.
    received_at: Option<String>,
    /// Whether the name and the headers keep their hidden values, so that a test file can compare them.
    #[serde(skip)]
    pub(crate) is_exact: bool,
}

/// How the route would handle the test message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct TestResult {
    /// Name of the route. Only for a reader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) route: Option<String>,
    /// `sent`, `no-match`, `filtered`, `refused`, `dead-lettered`, `dropped`.
    pub(crate) result: String,
    /// Why the message would not be sent.
    pub(crate) reason: Option<String>,
    /// The route's expressions in the order of their evaluation, up to the first that stops the
    /// message.
    pub(crate) steps: Vec<TestStep>,
    /// Topic at the destination. For HTTP, the path, and the query if it has placeholders.
    pub(crate) name: Option<String>,
    /// Content type at the destination.
    pub(crate) content_type: Option<String>,
    /// Headers at the destination.
    pub(crate) meta: Vec<(String, String)>,
    /// Ordering key, if the route sets one.
    pub(crate) ordering_key: Option<String>,
    /// Payload at the destination, if the route transforms it and the result is UTF-8.
    pub(crate) payload: Option<String>,
    /// Payload at the destination in hexadecimal, if the route transforms it to other bytes.
    pub(crate) payload_hex: Option<String>,
    /// The test message, as a tap shows it. Absent for a part.
    pub(crate) input: Option<MessageSample>,
    /// What the destination would get, as a tap shows it.
    pub(crate) output: Option<MessageSample>,
    /// The result for each part, if the route splits the message. `result` is then that of the
    /// first part that is not sent, if any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(no_recursion)]
    pub(crate) parts: Vec<Self>,
    /// The result of each route that reads the path to which the message is sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(no_recursion)]
    pub(crate) readers: Vec<Self>,
}

/// One evaluated expression.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct TestStep {
    /// Route key that holds the expression, such as `when`.
    key: String,
    /// Text of the expression.
    expression: String,
    /// Value of the expression, as JSON text.
    value: Option<String>,
    /// Why the expression failed.
    error: Option<String>,
}

impl From<Step> for TestStep {
    fn from(step: Step) -> Self {
        Self {
            key: step.key,
            expression: step.expression,
            error: step.result.as_ref().err().map(ToString::to_string),
            value: step.result.ok(),
        }
    }
}

impl TestResult {
    fn not_sent(result: &str, reason: String) -> Self {
        Self {
            result: result.to_owned(),
            reason: Some(reason),
            ..Self::default()
        }
    }

    fn stopped(config: &RouteConfig, outcome: &Outcome, reason: &str) -> Self {
        let keeps_dead_letters =
            config.settings.dead_letter != DeadLetterTarget::Discard && !config.route.is_request;
        let (result, reason) = match outcome {
            Outcome::Filtered => ("filtered", reason),
            Outcome::Refused(refusal) => ("refused", refusal.cause().as_str()),
            Outcome::Dropped(_) if keeps_dead_letters => ("dead-lettered", reason),
            _ => ("dropped", reason),
        };
        Self::not_sent(result, reason.to_owned())
    }

    fn sent(
        config: &RouteConfig,
        destination: &Destination,
        envelope: &Envelope,
        is_exact: bool,
    ) -> Self {
        let preview = if is_exact {
            destination.exact_preview(envelope)
        } else {
            destination.preview(envelope)
        };
        let preview = match preview {
            Ok(preview) => preview,
            Err(NoOutput::Name(rejected)) => return Self::not_sent("refused", rejected.reason),
            Err(NoOutput::Rejected(rejected)) => {
                return Self::stopped(config, &Outcome::Dropped(rejected.cause), &rejected.reason);
            }
            Err(NoOutput::Empty) => {
                return Self::stopped(config, &Outcome::Filtered, "the message has no values");
            }
        };
        let headers = envelope.headers.iter().map(|(name, value)| {
            let shown = if is_exact {
                value.into()
            } else {
                conceal::header_variables(name, value)
            };
            (name.to_owned(), shown.into_owned())
        });
        let ordering_key = envelope
            .ordering_key
            .as_deref()
            .map(String::from_utf8_lossy);
        let is_new = config.transforms()
            || envelope.is_part
            || config.sink.payload_encoder.is_some()
            || config.summaries_of().is_some();
        let payload = is_new.then_some(&preview.payload);
        let text = payload.and_then(|payload| std::str::from_utf8(payload).ok());
        let payload_hex = match (payload, text) {
            (Some(binary), None) => Some(HEX.encode(binary)),
            _ => None,
        };
        Self {
            result: "sent".to_owned(),
            output: Some(MessageSample::output(destination, &preview)),
            name: Some(preview.name),
            content_type: envelope.content_type.as_deref().map(str::to_owned),
            meta: headers.collect(),
            ordering_key: ordering_key.map(Into::into),
            payload: text.map(str::to_owned),
            payload_hex,
            ..Self::default()
        }
    }
}

/// Describes the topics that a source subscribes to.
fn subscriptions(source: &SourceCaps) -> String {
    if source.topics.filters.is_empty() {
        return format!(
            "messages that start with one of {:?}",
            source.topics.prefixes
        );
    }
    let filters: Vec<_> = source
        .topics
        .filters
        .iter()
        .map(|filter| format!("{filter:?}"))
        .collect();
    filters.join(", ")
}

impl TestMessage {
    fn take_payload(&mut self, config: &RouteConfig) -> Result<Bytes, Problem> {
        let is_read = config
            .pipeline
            .as_deref()
            .is_some_and(Pipeline::needs_payload)
            || config.sink.payload_encoder.is_some()
            || config.summary.is_some();
        let limit = if is_read { MAX_BODY } else { MAX_PAYLOAD };
        match (self.payload.take(), &self.payload_hex, self.payload_bytes) {
            (Some(text), None, 0) => Ok(text.into()),
            (None, Some(hex), 0) => HEX
                .decode(hex.as_bytes())
                .map(Bytes::from)
                .map_err(|error| Problem::malformed(format!("invalid `payload_hex`: {error}"))),
            // Zeroed pages that are never touched take no memory.
            (None, None, size) if size <= limit => Ok(vec![0; size].into()),
            (None, None, _) => Err(Problem::malformed(format!(
                "`payload_bytes` exceeds {} MiB",
                limit >> 20
            ))),
            _ => Err(Problem::malformed(
                "set only one of `payload`, `payload_hex` and `payload_bytes`",
            )),
        }
    }

    /// Tests the route `config`. `all` has the routes that may read its path.
    pub(crate) fn run(
        mut self,
        config: &RouteConfig,
        all: &[RouteConfig],
    ) -> Result<TestResult, Problem> {
        let payload = self.take_payload(config)?;
        let syntax = config.route.source_syntax;
        let (topic, query) = config.split_query(&self.topic);
        let now = Instant::now();
        let mut envelope = Envelope::new(Topic::new(syntax, topic), payload, now);
        envelope.content_type = self.content_type.map(Into::into);
        if let Some(text) = &self.received_at {
            let time = humantime::parse_rfc3339(text);
            let time = time
                .map_err(|error| Problem::malformed(format!("invalid `received_at`: {error}")))?;
            let nanos = time
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_nanos();
            envelope.arrival = NonZeroU64::new(u64::try_from(nanos).unwrap_or(u64::MAX).max(1));
        }
        attach_query(&mut envelope, query)
            .map_err(|error| Problem::malformed(error.to_string()))?;
        for (name, value) in &self.meta {
            let pushed = envelope.headers.push(name, value);
            pushed.map_err(|error| Problem::malformed(error.to_string()))?;
        }
        envelope.session = self.user.map(|user| {
            Arc::new(SessionRef {
                adapter: "admin",
                listener: "admin".into(),
                principal: Some(Principal::user(&user)),
                claims: None,
                client_id: user.into(),
                address: None,
            })
        });
        // A test message has no loop-detection headers, so other routes matter only if they get it.
        let all = if config.sink.own_path.is_some() || config.summary.is_some() {
            all
        } else {
            &[]
        };
        let run = DryRun {
            all,
            neighbors: Neighbors::new(all, GatewayId([0; 8])),
            now,
            is_exact: self.is_exact,
            readers_left: Cell::new(MAX_READERS),
        };
        run.route(config, envelope, 0)
    }
}

/// The way of one test message through the routes.
struct DryRun<'a> {
    all: &'a [RouteConfig],
    neighbors: Neighbors<'a>,
    now: Instant,
    is_exact: bool,
    readers_left: Cell<usize>,
}

impl DryRun<'_> {
    /// Gives a message that `writer` sends to each reader of its path.
    fn readers(
        &self,
        writer: &RouteConfig,
        envelope: &Envelope,
        paths: usize,
    ) -> Result<Vec<TestResult>, Problem> {
        let Ok(name) = writer
            .route
            .destination_name(envelope, &writer.sink.reserved)
        else {
            return Ok(Vec::new());
        };
        let topic = Topic::new(&WEIDA, name);
        let readers = self.all.iter();
        let readers = readers.filter(|reader| writer.sink.is_read_by(&reader.source));
        let test = |reader: &RouteConfig| {
            let left = self.readers_left.get();
            if left == 0 || paths == MAX_PATHS {
                return Err(Problem::malformed(
                    "the message reaches too many routes to list",
                ));
            }
            self.readers_left.set(left - 1);
            Ok(TestResult {
                route: Some(reader.route.name.to_string()),
                ..self.route(reader, at_reader(envelope, &topic), paths + 1)?
            })
        };
        readers.map(test).collect()
    }

    /// Returns what becomes of the summary of a period that has only this `reading`.
    fn summary(
        &self,
        config: &RouteConfig,
        reading: &Envelope,
        paths: usize,
    ) -> Result<TestResult, Problem> {
        let summary = match summary::of_one_reading(config, reading) {
            Ok(Some(summary)) => summary,
            Ok(None) => {
                let reason = "the message has no number to summarize";
                return Ok(TestResult::stopped(config, &Outcome::Filtered, reason));
            }
            Err((outcome, reason)) => return Ok(TestResult::stopped(config, &outcome, &reason)),
        };
        let mut routes = self.all.iter();
        match routes.find(|route| route.summaries_of() == Some(&config.route.id)) {
            Some(route) => Ok(TestResult {
                input: None,
                ..self.route(route, summary, paths)?
            }),
            None => Err(Problem::malformed(
                "the route of the summaries is not enabled",
            )),
        }
    }

    /// Tests a route with a message that has passed this many `paths`.
    fn route(
        &self,
        config: &RouteConfig,
        envelope: Envelope,
        paths: usize,
    ) -> Result<TestResult, Problem> {
        let input = Some(MessageSample::input(&envelope));
        if !config.subscribes_to(envelope.topic.as_str()) {
            let reason = format!("the route reads {}", subscriptions(&config.source));
            return Ok(TestResult {
                input,
                ..TestResult::not_sent("no-match", reason)
            });
        }
        let destination = Destination::new(config);
        let rules = RouteRules::among(config, &self.neighbors, Arc::default());
        let apply = |mut envelope: Envelope| -> Result<TestResult, Problem> {
            let mut steps = Vec::new();
            let mut result = match rules.apply_recorded(&mut envelope, self.now, Some(&mut steps)) {
                Ok(()) if config.summary.is_some() => self.summary(config, &envelope, paths)?,
                Ok(()) => TestResult::sent(config, &destination, &envelope, self.is_exact),
                Err((outcome, reason)) => TestResult::stopped(config, &outcome, &reason),
            };
            if result.output.is_some() && config.sink.own_path.is_some() {
                result.readers = self.readers(config, &envelope, paths)?;
            }
            let mut steps = Vec::from_iter(steps.into_iter().map(TestStep::from));
            for step in &mut steps {
                if step.key == "to" && step.value.is_some() && destination.hides(&step.expression) {
                    step.value = Some("\"***\"".to_owned());
                }
            }
            steps.append(&mut result.steps);
            Ok(TestResult { steps, ..result })
        };
        let mut steps = Vec::new();
        let Some(parts) = rules.split(&envelope, false, Some(&mut steps)) else {
            return Ok(TestResult {
                input,
                ..apply(envelope)?
            });
        };
        // Each part repeats the headers.
        if parts
            .len()
            .saturating_mul(envelope.headers.bytes() + envelope.topic.as_str().len())
            > MAX_BODY * 16
        {
            return Err(Problem::malformed(
                "the parts are too large to list; test fewer",
            ));
        }
        // The digits that make the times of parts distinct would differ from run to run.
        let arrival = envelope.arrival;
        let parts = parts.map(|part| {
            apply(Envelope {
                arrival: arrival.or(part.arrival),
                ..part
            })
        });
        let parts = parts.collect::<Result<Vec<_>, _>>()?;
        let failed = parts.iter().find(|part| part.result != "sent");
        Ok(TestResult {
            result: failed.map_or("sent", |part| &part.result).to_owned(),
            reason: failed.and_then(|part| part.reason.clone()),
            steps: steps.into_iter().map(Into::into).collect(),
            input,
            parts,
            ..TestResult::default()
        })
    }
}

/// Returns what a reader gets of a message with this `topic` at the path: its content, sender and
/// times, without the writer's own state.
fn at_reader(message: &Envelope, topic: &Topic) -> Envelope {
    let mut copy = Envelope::new(topic.clone(), message.payload.clone(), message.received_at);
    copy.content_type.clone_from(&message.content_type);
    copy.headers = message.headers.clone();
    copy.ordering_key.clone_from(&message.ordering_key);
    copy.session.clone_from(&message.session);
    copy.via = message.via.clone();
    copy.arrival = message.arrival;
    copy.expires_at = message.expires_at;
    if let Some(needs) = message.deletion_needs() {
        copy.set_deletion_needs(needs);
    }
    copy
}
