//! Formats the message records of `tap`, `publish` and `routes test`. Clients control most of their
//! text, so everything that a terminal could interpret is escaped.

use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;
use weida_engine::message::untrusted::{escape, is_printable};

use super::admin_client::as_array;

/// Describes a record: its outcome on the first line, followed by the message.
pub(super) fn describe(record: &Value) -> String {
    let text = |key: &str| record[key].as_str().map(escape);
    let millis = record["received_at_ms"].as_u64().unwrap_or(0);
    // The formatter fails for years after 9999.
    let time = UNIX_EPOCH + Duration::from_millis(millis.min(1 << 47));
    let took = record["seconds"].as_f64();
    let parts = [
        Some(humantime::format_rfc3339_millis(time).to_string()),
        Some(format!(" #{} ", record["number"].as_u64().unwrap_or(0))),
        text("outcome"),
        (text("level").or_else(|| text("cause"))).map(|detail| format!(" ({detail})")),
        took.map(|seconds| format!(" in {:.1} ms", seconds * 1e3)),
        text("reason").map(|reason| format!(": {reason}")),
    ];
    let mut lines = vec![parts.into_iter().flatten().collect::<String>()];
    let client_id = text("client_id").map(|id| format!("client ID \"{id}\""));
    let writer = text("writer").map(|name| format!("route {name}"));
    let broker = text("broker").map(|name| format!("broker {name}"));
    let sender: Vec<_> = [writer, text("principal"), client_id, broker]
        .into_iter()
        .flatten()
        .collect();
    if !sender.is_empty() {
        lines.push(format!("  from   {}", sender.join(", ")));
    }
    lines.extend(sample_lines("in", &record["input"], &Value::Null));
    lines.extend(sample_lines("out", &record["output"], &record["input"]));
    lines.extend(sample_lines("reply", &record["reply"], &Value::Null));
    lines.join("\n")
}

/// Describes the result of a route test in the form of [`describe`], followed by each part and by
/// each reader of its path.
pub(super) fn describe_test(result: &Value) -> String {
    let text = |value: &Value| escape(value.as_str().unwrap_or_default());
    let parts = as_array(&result["parts"]);
    let mut outcome = match &*text(&result["result"]) {
        _ if !parts.is_empty() => "would be split".to_owned(),
        "sent" => "would be delivered".to_owned(),
        "no-match" => "would not match".to_owned(),
        other => format!("would be {other}"),
    };
    if parts.is_empty() && result["reason"].is_string() {
        outcome = format!("{outcome}: {}", text(&result["reason"]));
    }
    let mut lines = vec![outcome];
    lines.extend(sample_lines("in", &result["input"], &Value::Null));
    lines.extend(sample_lines("out", &result["output"], &Value::Null));
    lines.extend(labeled("key", result["ordering_key"].as_str().map(escape)));
    for (number, part) in (1..).zip(parts) {
        lines.push(format!("#{number} {}", describe_test(part)));
    }
    for reader in as_array(&result["readers"]) {
        let name = text(&reader["route"]);
        let nested = describe_test(reader).replace('\n', "\n  ");
        lines.push(format!("  reader {name}: {nested}"));
    }
    lines.join("\n")
}

/// Returns the lines of a message, without its content if `earlier` has the same.
fn sample_lines(label: &str, sample: &Value, earlier: &Value) -> Vec<String> {
    if sample.is_null() {
        return Vec::new();
    }
    let text = |key: &str| sample[key].as_str().map(escape);
    let mut lines = Vec::from_iter(text("request").or_else(|| text("topic")));
    lines.retain(|name| !name.is_empty());
    if earlier.is_null() || content(sample) != content(earlier) {
        lines.extend(content(sample));
    }
    [labeled("to", text("destination")), labeled(label, lines)].concat()
}

/// Indents `lines`, with `label` in front of the first.
fn labeled(mut label: &str, lines: impl IntoIterator<Item = String>) -> Vec<String> {
    let indent = |line| format!("  {:6} {line}", std::mem::take(&mut label));
    lines.into_iter().map(indent).collect()
}

/// Returns the lines for the content type, the headers and the payload of a message.
fn content(sample: &Value) -> Vec<String> {
    let text = |value: &Value| value.as_str().map(escape);
    let content_type = text(&sample["content_type"]).map(|name| format!("content type: {name}"));
    let headers = as_array(&sample["headers"]).iter();
    let headers = headers.filter_map(|pair| Some([text(&pair[0])?, text(&pair[1])?].join(": ")));
    let start = text(&sample["payload"]);
    let start = start.or_else(|| text(&sample["payload_hex"]).map(|hex| format!("hex {hex}")));
    let start = start.unwrap_or_default();
    let size = &sample["payload_bytes"];
    let payload = if size == 0 {
        "(empty payload)".to_owned()
    } else if sample["truncated"] == true {
        format!("{start} (truncated; the payload has {size} bytes)")
    } else {
        start
    };
    let lines = content_type.into_iter().chain(headers);
    lines.chain([payload]).collect()
}

/// Returns a record as one line of JSON. JSON itself allows some control characters unescaped.
pub(super) fn to_json(record: &Value) -> String {
    let mut json = String::new();
    for symbol in record.to_string().chars() {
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
    use serde_json::json;

    use super::*;

    #[test]
    fn unchanged_content_is_printed_once() {
        let sample = |topic| {
            json!({ "topic": topic, "headers": [["site", "7"]], "payload_hex": "ff00",
                "payload_bytes": 2 })
        };
        let record = json!({
            "number": 3, "received_at_ms": 1500, "outcome": "delivered", "level": "accepted",
            "seconds": 0.0012, "principal": "user:ann", "client_id": "s1",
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
        assert_eq!(describe(&record), expected.join("\n"));
    }

    #[test]
    fn no_field_can_control_the_terminal() {
        let evil = "\u{1b}[2J\u{9b}\u{7f}\r\n\u{202e}ä";
        let sample = json!({ "topic": evil, "content_type": evil, "headers": [[evil, evil]],
            "payload": evil, "payload_bytes": 9 });
        let record = json!({ "outcome": evil, "reason": evil, "principal": evil,
            "client_id": evil, "input": sample, "reply": sample });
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
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap(), record);
    }
}
