//! Hops as OTLP writes them, with the names of OpenTelemetry's conventions for messaging.

use std::time::{SystemTime, UNIX_EPOCH};

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};
use tokio::time::Instant;
use weida_bridge::{DropCause, Level, Outcome};

use super::{Batch, Ending, Hop};

const SERVICE: &str = "weida-gateway";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// One request for all spans of a batch; `gateway` is the name of this process.
pub(super) fn request(gateway: &str, batch: &Batch) -> ExportTraceServiceRequest {
    let (now, today) = (Instant::now(), SystemTime::now());
    let today = today.duration_since(UNIX_EPOCH).unwrap_or_default();
    let clock = |at: Instant| {
        let then = today.saturating_sub(now.saturating_duration_since(at));
        u64::try_from(then.as_nanos()).unwrap_or(u64::MAX)
    };
    let hops = batch.hops.iter();
    let scope = ScopeSpans {
        scope: Some(InstrumentationScope {
            name: SERVICE.to_owned(),
            version: VERSION.to_owned(),
            ..InstrumentationScope::default()
        }),
        spans: hops
            .flat_map(|(hop, ending)| spans(hop, ending, clock))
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

fn spans(hop: &Hop, ending: &Ending, clock: impl Fn(Instant) -> u64) -> Vec<Span> {
    let [from, to] = hop.systems;
    let steps = [
        (
            "receive",
            SpanKind::Client,
            from,
            Some(hop.received_at),
            hop.taken_at,
        ),
        (
            "process",
            SpanKind::Consumer,
            from,
            Some(hop.taken_at),
            ending.at,
        ),
        ("send", SpanKind::Producer, to, ending.sent_at, ending.at),
    ];
    let mut parent_id = hop.parent_id;
    let mut spans = Vec::with_capacity(steps.len());
    for ((name, kind, system, start, end), id) in steps.into_iter().zip(hop.span_ids) {
        let Some(start) = start else { break };
        spans.push(Span {
            trace_id: hop.onward.trace_id.to_vec(),
            span_id: id.to_vec(),
            trace_state: hop.state.clone().unwrap_or_default(),
            parent_span_id: parent_id.replace(id).map(Vec::from).unwrap_or_default(),
            flags: hop.onward.flags.into(),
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
    // Receiving went well, or there would be no message.
    for span in spans.iter_mut().skip(1) {
        if ending.attempts > 1 {
            span.attributes
                .push(number("weida.attempts", ending.attempts));
        }
        span.attributes.push(match ending.outcome {
            Ok(level) => text("weida.outcome", level),
            Err(cause) => text("error.type", cause),
        });
        span.status = ending.outcome.err().map(|cause| Status {
            code: StatusCode::Error.into(),
            message: cause.to_owned(),
        });
    }
    spans
}

/// The level that a message reached, or the cause for which it reached none.
pub(super) fn outcome(outcome: &Outcome) -> Result<&'static str, &'static str> {
    let cause = match outcome {
        Outcome::Filtered
        | Outcome::Fanned {
            copies: 0,
            dropped: 0,
        } => return Ok("filtered"),
        Outcome::Indeterminate => return Err("indeterminate"),
        Outcome::Unavailable => return Err("requeued"),
        Outcome::Expired => DropCause::Expired,
        Outcome::Refused(refusal) => refusal.cause(),
        Outcome::Dropped(cause) | Outcome::DeadLettered(cause) => *cause,
        Outcome::Fanned { copies: 0, .. } => DropCause::QueueFull,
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
