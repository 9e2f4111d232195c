//! Tests of file names and records.

use std::num::NonZeroU64;

use tokio::time::Instant;
use weida_engine::message::names::syntax::MQTT;
use weida_engine::{ColumnValue, Template, Topic};

use super::*;

/// Returns a message that arrived at 2027-01-09T09:05:00.250Z.
fn message(topic: &str, payload: &[u8]) -> Envelope {
    let payload = Bytes::copy_from_slice(payload);
    let mut envelope = Envelope::new(Topic::new(&MQTT, topic), payload, Instant::now());
    envelope.arrival = NonZeroU64::new(1_799_485_500_250_000_000);
    envelope
}

fn route(template: &str) -> Route {
    Route {
        source_syntax: &MQTT,
        filters: vec!["+/#".to_owned()],
        ..Route::new("r".into(), Template::parse(template, &PATHS).unwrap())
    }
}

fn line(envelope: &Envelope) -> String {
    let mut out = Vec::new();
    let written = Format::JsonLines.write(&route("a"), envelope, &mut out);
    written.unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn names_stay_in_the_folder() {
    for (template, topic, expected) in [
        ("{date}/{1}-{hour}.csv", "a/b", "2027-01-09/a-09.csv"),
        ("{topic}.jsonl", "a/b c/ü", "a/b c/ü.jsonl"),
        ("{topic}", "../../.x/./y", "%2E./%2E./%2Ex/%2E/y"),
        ("{topic}", "/etc//x/", "%%/etc/%%/x/%%"),
        ("{rest}.jsonl", "a", "%%.jsonl"),
        ("{1}", "{date}~2\n", "%7Bdate%7D%7E2%0A"),
        ("{meta.id}/x", "a", "%2E.%2F..%2Fy/x"),
    ] {
        let mut envelope = message(topic, b"");
        envelope.headers.push("id", "../../y").unwrap();
        assert_eq!(file_name(&route(template), &envelope).unwrap(), expected);
    }
}

#[test]
fn line_keeps_json_text_and_bytes() {
    let head = r#"{"time":"2027-01-09T09:05:00.250Z","topic":"a/b","headers":{},"#;
    for (payload, expected) in [
        (
            &b"{\r\n \"n\": 1.10,\n\"m\": 123456789012345678901e400}\n"[..],
            r#""payload":{ "n": 1.10,"m": 123456789012345678901e400}"#,
        ),
        (b"21.50\0", r#""payload":21.50"#),
        (b"1},{\"a\":\n", r#""payload":"1},{\"a\":\n""#),
        (b"007", r#""payload":"007""#),
        (b"", r#""payload":"""#),
        (b"\xff\x00", r#""payload_base64":"/wA=""#),
    ] {
        let expected = format!("{head}{expected}}}\n");
        assert_eq!(line(&message("a/b", payload)), expected);
    }
}

#[test]
fn line_has_repeated_headers_but_not_the_gateways_own() {
    let mut envelope = message("a", b"1");
    envelope.content_type = Some("text/plain".into());
    for (name, value) in [("x", "1"), ("gateway.query", "key=1"), ("x", "2")] {
        envelope.headers.push(name, value).unwrap();
    }
    let expected = r#""headers":{"content-type":"text/plain","x":["1","2"]},"#;
    assert!(line(&envelope).contains(expected), "{}", line(&envelope));
}

#[test]
fn row_keeps_text_and_numbers_but_has_no_formula() {
    let columns = ["missing", "value"].map(str::to_owned);
    let row = |value| {
        let mut out = Vec::new();
        csv_row::write(&columns, &[("value", value)], &mut out);
        String::from_utf8(out).unwrap()
    };
    for (json, expected) in [
        ("-12.5", "-12.5"),
        ("-1e-7", "-1e-7"),
        (r#""-3""#, "-3"),
        ("null", ""),
        (r#""a=b-c;-3""#, "a=b-c;-3"),
        (r#""3\" pipe,\nleft""#, "\"3\"\" pipe,\nleft\""),
        (r#"{"a":1}"#, r#""{""a"":1}""#),
        (r#""=1+2""#, "'=1+2"),
        (r#""-1+2""#, "'-1+2"),
        (r#""+4917""#, "'+4917"),
        (r#"" @SUM(A1)""#, "' @SUM(A1)"),
        (r#""a;=1+2""#, "a;'=1+2"),
        (r#""\t=1""#, "'\t'=1"),
    ] {
        let value = ColumnValue::Json(json.to_owned());
        assert_eq!(row(value), format!(",{expected}\r\n"));
    }
    assert_eq!(row(ColumnValue::Bytes(vec![0, 255])), ",00ff\r\n");
}
