//! Converts hops to OTLP spans, following OpenTelemetry's semantic conventions for messaging.

use std::time::{SystemTime, UNIX_EPOCH};

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};
use tokio::time::Instant;
use weida_engine::{DropCause, Level, Outcome};

use super::{Hop, HopResult, SpanBatch};

const SERVICE: &str = "weida-gateway";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Builds the export request for a batch. `gateway` is the gateway's name.
pub(super) fn request(gateway: &str, batch: &SpanBatch) -> ExportTraceServiceRequest {
    let now = Instant::now();
    let wall = SystemTime::now();
    let wall = wall.duration_since(UNIX_EPOCH).unwrap_or_default();
    let clock = |at: Instant| {
        let since_epoch = wall.saturating_sub(now.saturating_duration_since(at));
        u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX)
    };
    let hops = batch.hops.iter();
    let scope = ScopeSpans {
        scope: Some(InstrumentationScope {
            name: SERVICE.to_owned(),
            version: VERSION.to_owned(),
            ..InstrumentationScope::default()
        }),
        spans: hops
            .flat_map(|(hop, result)| spans(hop, result, clock))
            .collect(),
        ..ScopeSpans::default()
    };
    let resource = Resource {
        attributes: vec![
            text("service.name", SERVICE),
            text("service.version", VERSION),
            text("service.instance.id", gateway),
        ],
        ..Resource::default()
    };
    ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans {
            resource: Some(resource),
            scope_spans: vec![scope],
            ..ResourceSpans::default()
        }],
    }
}

fn spans(hop: &Hop, result: &HopResult, clock: impl Fn(Instant) -> u64) -> Vec<Span> {
    let [from, to] = hop.systems;
    let steps = [
        (
            "receive",
            SpanKind::Client,
            from,
            Some(hop.received_at),
            hop.accepted_at,
        ),
        (
            "process",
            SpanKind::Consumer,
            from,
            Some(hop.accepted_at),
            result.at,
        ),
        ("send", SpanKind::Producer, to, result.sent_at, result.at),
    ];
    let mut parent_id = hop.parent_id;
    let mut spans = Vec::with_capacity(steps.len());
    for ((name, kind, system, start, end), id) in steps.into_iter().zip(hop.span_ids) {
        let Some(start) = start else { break };
        spans.push(Span {
            trace_id: hop.outgoing.trace_id.to_vec(),
            span_id: id.to_vec(),
            trace_state: hop.state.clone().unwrap_or_default(),
            parent_span_id: parent_id.replace(id).map(Vec::from).unwrap_or_default(),
            flags: hop.outgoing.flags.into(),
            name: name.to_owned(),
            kind: kind.into(),
            start_time_unix_nano: clock(start),
            end_time_unix_nano: clock(end),
            attributes: vec![
                text("messaging.system", system),
                text("messaging.operation.name", name),
                text("messaging.operation.type", name),
                text("messaging.destination.name", hop.topic.as_str()),
                number("messaging.message.body.size", hop.payload_bytes),
                text("weida.route", hop.route.as_str()),
            ],
            ..Span::default()
        });
    }
    // The receive span always succeeds.
    for span in spans.iter_mut().skip(1) {
        if result.attempts > 1 {
            span.attributes
                .push(number("weida.attempts", result.attempts));
        }
        span.attributes.push(match result.outcome {
            Ok(level) => text("weida.outcome", level),
            Err(cause) => text("error.type", cause),
        });
        span.status = result.outcome.err().map(|cause| Status {
            code: StatusCode::Error.into(),
            message: cause.to_owned(),
        });
    }
    spans
}

/// Returns the acknowledgement level that a message reached, or the cause of its failure.
pub(super) fn outcome(outcome: &Outcome) -> Result<&'static str, &'static str> {
    let cause = match outcome {
        Outcome::Filtered
        | Outcome::Published {
            copies: 0,
            dropped: 0,
        } => return Ok("filtered"),
        Outcome::Indeterminate => return Err("indeterminate"),
        Outcome::Unavailable => return Err("requeued"),
        Outcome::Expired => DropCause::Expired,
        Outcome::Refused(refusal) => refusal.cause(),
        Outcome::Dropped(cause) | Outcome::DeadLettered(cause) => *cause,
        Outcome::Published { copies: 0, .. } => DropCause::QueueFull,
        outcome => return Ok(outcome.reached().map_or("sent", Level::as_str)),
    };
    Err(cause.as_str())
}

fn text(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

fn number(key: &str, value: impl TryInto<i64>) -> KeyValue {
    attribute(key, Value::IntValue(value.try_into().unwrap_or(i64::MAX)))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}
