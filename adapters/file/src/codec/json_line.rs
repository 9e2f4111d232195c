//! A message as one line of JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;

use chrono::{DateTime, SecondsFormat, Utc};
use data_encoding::BASE64;
use serde::Serialize;
use serde::de::IgnoredAny;
use weida_engine::Envelope;
use weida_engine::message::identity::{Spelling, identity_headers};
use weida_engine::message::json;
use weida_engine::message::reserved::{HeaderDirection, is_reserved};

/// The start of every line.
pub(super) const START: &[u8] = br#"{"time":"#;

/// The values of the headers that have one name.
#[derive(Serialize)]
#[serde(untagged)]
enum Values<'a> {
    One(Cow<'a, str>),
    Several(Vec<Cow<'a, str>>),
}

pub(super) fn write(envelope: &Envelope, time: DateTime<Utc>, out: &mut Vec<u8>) {
    out.extend_from_slice(START);
    write_value(&time.to_rfc3339_opts(SecondsFormat::Millis, true), out);
    out.extend_from_slice(br#","topic":"#);
    write_value(envelope.topic.as_str(), out);
    out.extend_from_slice(br#","headers":"#);
    write_value(&headers(envelope), out);
    write_payload(&envelope.payload, out);
    out.extend_from_slice(b"}\n");
}

/// Returns whether `line` is a whole record. No shorter start of an object is valid JSON.
pub(super) fn is_whole(line: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(line).is_ok()
}

fn write_value(value: &(impl Serialize + ?Sized), out: &mut Vec<u8>) {
    serde_json::to_writer(out, value).expect("text and maps of text are valid JSON");
}

fn write_payload(payload: &[u8], out: &mut Vec<u8>) {
    let is_json = |text: &&str| serde_json::from_str::<IgnoredAny>(text).is_ok();
    if let Some(text) = json::text(payload).filter(is_json) {
        out.extend_from_slice(br#","payload":"#);
        // In valid JSON, a line break can only be white space between two tokens.
        for part in text.as_bytes().split(|byte| matches!(byte, b'\r' | b'\n')) {
            out.extend_from_slice(part);
        }
    } else if let Ok(text) = str::from_utf8(payload) {
        out.extend_from_slice(br#","payload":"#);
        write_value(text, out);
    } else {
        out.extend_from_slice(br#","payload_base64":"#);
        write_value(&BASE64.encode(payload), out);
    }
}

fn headers<'a>(envelope: &'a Envelope) -> BTreeMap<Cow<'a, str>, Values<'a>> {
    let mut headers = BTreeMap::new();
    let mut add = |name: Cow<'a, str>, value: Cow<'a, str>| {
        let values = match headers.remove(&name) {
            None => Values::One(value),
            Some(Values::One(first)) => Values::Several(vec![first, value]),
            Some(Values::Several(mut values)) => {
                values.push(value);
                Values::Several(values)
            }
        };
        headers.insert(name, values);
    };
    if let Some(content_type) = envelope.content_type.as_deref() {
        add("content-type".into(), content_type.into());
    }
    for header in envelope.headers.outgoing() {
        if !is_reserved(header.name, HeaderDirection::Weida) {
            add(header.name.into(), header.to_text(|_| true));
        }
    }
    for (name, value) in identity_headers(envelope, Spelling::Lower) {
        add(name.into(), value);
    }
    if let Some(dead_letter) = &envelope.dead_letter {
        for (name, value) in dead_letter.headers("weida-") {
            add(name.into(), value.into());
        }
    }
    headers
}
