//! Formats the message records of `tap`, `publish` and `routes test`. Clients control most of their
//! text, so everything that a terminal could interpret is escaped.

use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use weida_engine::message::untrusted::{escape, is_printable};

use super::admin_client::{escape_optional, variant_name};
use crate::admin::TestResult;
use crate::route::tap::{MessageSample, TapRecord};

/// Describes a record: its outcome on the first line, followed by the message.
pub(super) fn describe(record: &TapRecord) -> String {
    // The formatter fails for years after 9999.
    let time = UNIX_EPOCH + Duration::from_millis(record.received_at_ms.min(1 << 47));
    let time = humantime::format_rfc3339_millis(time);
    let mut outcome = format!("{time} #{} {}", record.number, variant_name(record.outcome));
    if let Some(detail) = record.level.as_ref().or(record.cause.as_ref()) {
        outcome += &format!(" ({detail})");
    }
    if let Some(seconds) = record.seconds {
        outcome += &format!(" in {:.1} ms", seconds * 1e3);
    }
    if let Some(reason) = &record.reason {
        outcome.extend([": ", reason]);
    }
    let mut lines = vec![escape(&outcome)];
    let sender = [
        record.writer.as_ref().map(|name| format!("route {name}")),
        record.principal.clone(),
        (record.client_id.as_ref()).map(|id| format!("client ID \"{id}\"")),
        record.broker.as_ref().map(|name| format!("broker {name}")),
    ];
    let sender = Vec::from_iter(sender.into_iter().flatten());
    if !sender.is_empty() {
        lines.push(format!("  from   {}", escape(&sender.join(", "))));
    }
    let input = Some(&record.input);
    lines.extend(sample_lines("in", input, None));
    lines.extend(sample_lines("out", record.output.as_ref(), input));
    lines.extend(sample_lines("reply", record.reply.as_ref(), None));
    lines.join("\n")
}

/// Describes the result of a route test in the form of [`describe`], followed by each part and by
/// each reader of its path.
pub(super) fn describe_test(result: &TestResult) -> String {
    let mut outcome = match &*result.result {
        _ if !result.parts.is_empty() => "would be split".to_owned(),
        "sent" => "would be delivered".to_owned(),
        "no-match" => "would not match".to_owned(),
        other => format!("would be {other}"),
    };
    if let Some(reason) = &result.reason
        && result.parts.is_empty()
    {
        outcome.extend([": ", reason]);
    }
    let mut lines = vec![escape(&outcome)];
    lines.extend(sample_lines("in", result.input.as_ref(), None));
    lines.extend(sample_lines("out", result.output.as_ref(), None));
    lines.extend(labeled("key", result.ordering_key.as_deref().map(escape)));
    for (number, part) in (1..).zip(&result.parts) {
        lines.push(format!("#{number} {}", describe_test(part)));
    }
    for reader in &result.readers {
        let name = escape_optional(reader.route.as_ref());
        let nested = describe_test(reader).replace('\n', "\n  ");
        lines.push(format!("  reader {name}: {nested}"));
    }
    lines.join("\n")
}

/// Returns the lines of a message, without its content if `earlier` has the same.
fn sample_lines(
    label: &str,
    sample: Option<&MessageSample>,
    earlier: Option<&MessageSample>,
) -> Vec<String> {
    let Some(sample) = sample else {
        return Vec::new();
    };
    let name = sample.request.as_deref().or(sample.topic.as_deref());
    let mut lines = Vec::from_iter(name.filter(|name| !name.is_empty()).map(escape));
    if earlier.is_none_or(|earlier| content(sample) != content(earlier)) {
        lines.extend(content(sample));
    }
    let destination = sample.destination.as_deref().map(escape);
    [labeled("to", destination), labeled(label, lines)].concat()
}

/// Indents `lines`, with `label` in front of the first.
fn labeled(mut label: &str, lines: impl IntoIterator<Item = String>) -> Vec<String> {
    let indent = |line| format!("  {:6} {line}", std::mem::take(&mut label));
    lines.into_iter().map(indent).collect()
}

/// Returns the lines for the content type, the headers and the payload of a message.
fn content(sample: &MessageSample) -> Vec<String> {
    let content_type = sample.content_type.iter();
    let content_type = content_type.map(|name| format!("content type: {name}"));
    let headers = sample.headers.iter().map(|pair| pair.join(": "));
    let start = match (&sample.payload, &sample.payload_hex) {
        (Some(text), _) => text.clone(),
        (None, Some(hex)) => format!("hex {hex}"),
        (None, None) => String::new(),
    };
    let payload = match sample.payload_bytes {
        0 => "(empty payload)".to_owned(),
        size if sample.truncated => format!("{start} (truncated; the payload has {size} bytes)"),
        _ => start,
    };
    let lines = content_type.chain(headers).chain([payload]);
    lines.map(|line| escape(&line)).collect()
}

/// Returns a record as one line of JSON. JSON itself allows some control characters unescaped.
pub(super) fn to_json(record: &TapRecord) -> String {
    let mut json = String::new();
    for symbol in json!(record).to_string().chars() {
        if is_printable(symbol) {
            json.push(symbol);
        } else {
            // Writing to a string cannot fail.
            let _: std::fmt::Result = write!(json, "\\u{:04x}", u32::from(symbol));
        }
    }
    json
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn unchanged_content_is_printed_once() {
        let sample = |topic| {
            json!({ "topic": topic, "headers": [["site", "7"]], "payload_hex": "ff00",
                "payload_bytes": 2, "truncated": false })
        };
        let record = json!({
            "number": 3, "received_at_ms": 1500, "outcome": "delivered", "level": "accepted",
            "seconds": 0.0012, "principal": "user:ann", "client_id": "s1", "attempts": 1,
            "input": sample("plant/a"), "output": sample("plant.a"),
        });
        let expected = [
            "1970-01-01T00:00:01.500Z #3 delivered (accepted) in 1.2 ms",
            "  from   user:ann, client ID \"s1\"",
            "  in     plant/a",
            "         site: 7",
            "         hex ff00",
            "  out    plant.a",
        ];
        assert_eq!(describe(&from_value(record).unwrap()), expected.join("\n"));
    }

    #[test]
    fn no_field_can_control_the_terminal() {
        let evil = "\u{1b}[2J\u{9b}\u{7f}\r\n\u{202e}ä";
        let sample = json!({ "topic": evil, "content_type": evil, "headers": [[evil, evil]],
            "payload": evil, "payload_bytes": 9, "truncated": false });
        let record = json!({ "outcome": "dropped", "reason": evil, "principal": evil,
            "client_id": evil, "input": sample, "reply": sample, "number": 1, "attempts": 1,
            "received_at_ms": 0 });
        let record: TapRecord = from_value(record).unwrap();
        let text = describe(&record);
        assert!(
            text.contains(r"\u{1b}[2J\u{9b}\u{7f}\r\n\u{202e}ä"),
            "{text}"
        );
        assert_eq!(text.lines().count(), 10);
        let json = to_json(&record);
        for output in [&text, &json] {
            assert!(!output.contains(['\u{1b}', '\u{9b}', '\u{7f}', '\r', '\u{202e}']));
        }
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap(), json!(record));
    }
}
