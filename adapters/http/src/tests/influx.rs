use std::collections::HashSet;

use proptest::prelude::*;
use weida_engine::{Adapter as _, DropCause, Envelope, Route, Template};
use weida_testkit::eventually;

use super::server::{Webhook, message};
use super::{TIMEOUT, TOPICS, component, route_end, sink_caps};
use crate::adapter::HttpBroker;
use crate::codec::line_protocol;

const INFLUX: &str = "batch.format = 'influx'\n";
const TAGGED: &str = "batch.measurement = 'm'\nbatch.tags.device = '{1}'";

/// Returns a message of `plant/+` that has arrived 7 ns after the Unix epoch.
fn reading(device: &str, payload: &str) -> Envelope {
    let mut envelope = message(&format!("plant/{device}"), payload);
    envelope.arrival = 7.try_into().ok();
    envelope
}

/// Returns a function that gives the lines for a message, or the reason why there are none.
fn encoder(keys: &str) -> impl Fn(&Envelope) -> String + use<> {
    let spec = component::<HttpBroker>("url = 'http://h'");
    let (caps, out) = sink_caps(&spec, &format!("{INFLUX}{keys}"));
    assert!(out.entries().is_empty(), "{}", out.to_text(false));
    let route = Route {
        source_syntax: &TOPICS,
        filters: vec!["plant/+".to_owned()],
        ..Route::new("r".into(), Template::identity(&TOPICS))
    };
    let encoder = caps.payload_encoder.unwrap();
    move |envelope| match encoder.encode(&route, envelope) {
        Ok(lines) => String::from_utf8(lines.unwrap_or_default().to_vec()).unwrap(),
        Err(rejected) => rejected.reason,
    }
}

#[test]
fn json_and_bare_values_become_fields() {
    let encode = encoder(TAGGED);
    for (payload, fields) in [
        (
            r#"{"a":{"b":[21,21.5],"c":null},"on":true}"#,
            "a_b_0=21,a_b_1=21.5,on=true",
        ),
        (
            r#"{"device":"x","time":1,"":2}"#,
            r#"_=2,device_="x",time_=1"#,
        ),
        (r#"{"a":{"b":1},"a_b":2}"#, "a_b=1,a_b_=2"),
        (r#"{"a b,c=\"d\\":"\"x\\\n"}"#, r#"a\ b\,c\=\"d_="\"x\\\n""#),
        (r#"{"a":NaN,"b":"NaN","c":-inf,"d":1}"#, r#"b="NaN",d=1"#),
        ("21\n", "value=21"),
        ("21\r\n\0", "value=21"),
        ("{\"a\":1}\0\0", "a=1"),
        ("+.5", "value=0.5"),
        ("[1,null,3]", "value_0=1,value_2=3"),
        ("ON", r#"text="ON",text_bool=true"#),
        (r#"{"a":{"b":"off"}}"#, r#"a_b="off",a_b_bool=false"#),
        (
            r#"{"a":"ON","a_bool":2}"#,
            r#"a="ON",a_bool=2,a_bool_=true"#,
        ),
        ("\"21\"", r#"text="21""#),
        ("other v=1", r#"text="other v=1""#),
        ("false", "boolean=false"),
    ] {
        assert_eq!(
            encode(&reading("7", payload)),
            format!("m,device=7 {fields} 7")
        );
    }
    for payload in ["", "null", "nan", "{}", r#"{"a":[null]}"#] {
        assert_eq!(encode(&reading("7", payload)), "", "{payload}");
    }
    assert!(encode(&reading("7", r#"{"a":1"#)).contains("as JSON"));
    let repeated = format!(r#"{{"{}":{:?}}}"#, "k".repeat(1000), [0; 1000]);
    assert!(encode(&reading("7", &repeated)).contains("too long"));
}

#[test]
fn series_is_escaped_and_has_defaults() {
    for (keys, device, series) in [
        ("", "7", "r,topic=plant/7"),
        ("batch.tags = {}", "7", "r"),
        (TAGGED, "a b,c=d", r"m,device=a\ b\,c\=d"),
        (TAGGED, "a\\b\n\\", r"m,device=a\b__"),
        (TAGGED, "", "m"),
        (
            "batch.measurement = '{1}'\nbatch.tags = {}",
            "%23a b",
            r"_a\ b",
        ),
    ] {
        assert_eq!(
            encoder(keys)(&reading(device, "1")),
            format!("{series} value=1 7")
        );
    }
}

#[test]
fn line_protocol_is_validated_and_stamped() {
    let encode = encoder("");
    for (payload, expected) in [
        ("m v=1\n", "m v=1 7"),
        ("m v=1\0", "m v=1 7"),
        (
            r#"m,t=a\ b v="a \" 1",i=-1i"#,
            r#"m,t=a\ b v="a \" 1",i=-1i 7"#,
        ),
        ("# note\r\na v=t  -5\r\n\n b v=3u", "a v=t -5\nb v=3u 7"),
        ("a x=NaN,y=1\nb x=inf", "a y=1 7"),
        ("Online", r#"r,topic=plant/7 text="Online" 7"#),
    ] {
        assert_eq!(encode(&reading("7", payload)), expected);
    }
    for payload in [
        r#"m v="open"#,
        r#"m v="open\""#,
        "m v=\"a\nm v=1\"",
        r#"m v="a"b""#,
        "m v=",
        "m v=1\\",
        "m v=1,",
        "m v=1 now",
        "m,t v=1",
        "m,t=1",
        "temp=21.5 hum=40",
        "temp=21.5,hum=40 battery=3",
        r#"f k\\="a=""#,
        r#"m a\\=1,b="x""#,
        r"m\\ v=1",
        r"m,t\\=a v=1",
        r"m,t=a\\,u=b v=1",
    ] {
        let reason = encode(&reading("7", payload));
        assert!(
            reason.contains("line 1 is not line protocol"),
            "{payload}: {reason}"
        );
    }
}

#[test]
fn timestamp_has_the_precision_of_the_url() {
    let named = "batch.time = '{meta.time}'";
    for (precision, keys, time, expected) in [
        ("ns", "", "", " 1767225600123000456"),
        ("ms", "", "", " 1767225600123"),
        ("s", "", "", " 1767225600"),
        (
            "u",
            named,
            "2026-01-01T01:00:00.5000019+01:00",
            " 1767225600500001",
        ),
        ("s", named, "2026-01-01T01:00:00+0100", " 1767225600"),
        (
            "s",
            named,
            "2300-01-01T00:00:00Z",
            "line protocol can express",
        ),
        ("ms", named, "1767225601.25", " 1767225601250"),
        ("s", named, "1767225600123", "`timestamp()`"),
        ("s", named, "2026-01-01T01:00:00", "`timestamp()`"),
    ] {
        let mut envelope = reading("7", "1");
        envelope.arrival = 1_767_225_600_123_000_456.try_into().ok();
        envelope.headers.push("time", time).unwrap();
        let line = encoder(&format!("path = '/write?precision={precision}'\n{keys}"))(&envelope);
        assert!(line.ends_with(expected), "{precision}: {line}");
    }
}

#[test]
fn point_has_the_time_of_its_message() {
    let mut envelope = reading("7", "1");
    envelope.headers.push("message-time", "5000").unwrap();
    let line = encoder("path = '/write?precision=ms'")(&envelope);
    assert!(line.ends_with(" 5000"), "{line}");
}

#[test]
fn messages_of_one_millisecond_get_distinct_microseconds() {
    let encode = encoder("path = '/write?precision=u'");
    let lines = (0..1000).map(|number| {
        let mut envelope = reading("7", "1");
        envelope.arrival = (5_000_700 + number).try_into().ok();
        encode(&envelope)
    });
    assert_eq!(lines.collect::<HashSet<_>>().len(), 1000);
}

#[test]
fn check_suggests_the_format_and_rejects_its_mistakes() {
    let spec = component::<HttpBroker>("url = 'http://h'");
    for (keys, expected) in [
        ("path = '/write?db=a'\nbatch.format = 'lines'", "W025"),
        ("path = '/api/v2/write?bucket=a'", "W025"),
        (
            "path = '/write?precision=d'\nbatch.format = 'influx'",
            "E035",
        ),
        ("batch = { format = 'influx', tags.time = 'a' }", "E011"),
        ("batch = { format = 'influx', time = 'json.time' }", "E036"),
        (
            "batch = { format = 'lines', measurement = 'm' }",
            "batch.measurement",
        ),
        ("method = 'GET'\nbatch = {}", "no body"),
        ("batch.max_messages = 201", "at most 200"),
    ] {
        let report = sink_caps(&spec, keys).1.to_text(false);
        assert!(report.contains(expected), "{keys}: {report}");
    }
}

#[tokio::test]
async fn batch_has_the_valid_points_and_a_dead_letter_is_the_original() {
    let mut hook = Webhook::start(INFLUX).await;
    let payloads = ["a v=1\nb v=2", "c v=\"open", "null", "{\"v\":3}"];
    hook.send_all(payloads.map(|payload| reading("7", payload)))
        .await;
    let request = hook
        .expect("a v=1 7\nb v=2 7\nr,topic=plant/7 v=3 7\n")
        .await;
    assert_eq!(
        request.get("content-type"),
        Some("text/plain; charset=utf-8")
    );
    request.respond("204");
    let expected = [(payloads[1].to_owned(), DropCause::BadPayload)];
    assert_eq!(hook.dead_letters(1).await, expected);
}

#[tokio::test]
async fn thousands_of_points_share_a_request_and_keep_their_order() {
    let mut hook = Webhook::start(INFLUX).await;
    hook.send("t", &["m v=0 1"]).await;
    let slow = hook.expect("m v=0 1\n").await;
    let lines = Vec::from_iter((1..3000).map(|number| format!("m v={number} 1\n")));
    hook.send_all(lines.iter().map(|line| message("t", line)))
        .await;
    let route = hook.table.route("r");
    assert!(eventually(|| route.counters().in_flight == 3000, TIMEOUT).await);
    // The next request must not overtake this one.
    hook.assert_silent().await;
    slow.respond("204");
    let request = hook.expect(&lines.concat()).await;
    assert_eq!(request.get("weida-idempotency-keys"), None);
}

#[tokio::test]
async fn invalid_points_are_found_concurrently_and_the_rest_is_written_in_order() {
    let mut hook = Webhook::start(&format!(
        "{INFLUX}batch.max_delay = '1m'\nbatch.max_messages = 8"
    ))
    .await;
    let mut lines = Vec::from_iter((0..8).map(|number| format!("m v={number} 1\n")));
    lines[5] = "m v=true 1\n".to_owned();
    let topics = ["a", "b"].into_iter().cycle();
    hook.send_all(topics.zip(&lines).map(|(topic, line)| message(topic, line)))
        .await;
    // The whole batch, each topic, and each message of the second topic.
    for count in [1, 2, 4] {
        let mut requests = Vec::new();
        for _ in 0..count {
            requests.push(hook.next().await);
        }
        for request in requests {
            let is_invalid = request.body.contains("true");
            request.respond(if is_invalid { "400" } else { "204" });
        }
    }
    let invalid = lines.remove(5);
    hook.expect(&lines.concat()).await.respond("204");
    let letters = hook.dead_letters(1).await;
    assert_eq!(
        Vec::from_iter(letters.iter().map(|(text, _)| text)),
        [&invalid]
    );
    let route = hook.table.route("r");
    assert!(eventually(|| route.counters().delivered == 7, TIMEOUT).await);
}

#[tokio::test]
async fn outage_during_the_search_for_invalid_points_costs_no_message() {
    let mut hook = Webhook::start(&format!(
        "{INFLUX}batch.max_delay = '1m'\nbatch.max_messages = 2"
    ))
    .await;
    hook.send("t", &["m v=1 1", "m v=2 1"]).await;
    hook.next().await.respond("400");
    for request in [hook.next().await, hook.next().await] {
        let is_first = request.body == "m v=1 1\n";
        request.respond(if is_first { "503" } else { "204" });
    }
    let route = hook.table.route("r");
    route.flush();
    let mut written = String::new();
    while written != "m v=1 1\nm v=2 1\n" {
        let request = hook.next().await;
        written += &request.body;
        request.respond("204");
    }
    assert!(eventually(|| route.counters().delivered == 2, TIMEOUT).await);
}

#[tokio::test]
async fn lines_are_sent_unchanged_whatever_the_url() {
    let mut hook = Webhook::start("path = '/write?db=a'\nbatch.format = 'lines'").await;
    hook.send("t", &["m v=1"]).await;
    hook.expect("m v=1\n").await;
}

proptest! {
    #[test]
    fn any_text_gives_one_valid_line(texts in prop::array::uniform3(r#"[a ,="\\\n\tü]{0,6}"#)) {
        let [device, key, value] = texts;
        let payload = serde_json::json!({ key: value }).to_string();
        let encode = encoder("batch.measurement = 'm{1}'\nbatch.tags.t = '{1}'");
        let line = encode(&reading(&device, &payload));
        // Only the route's own measurement may contain `=`.
        let line = line.replacen('=', "_", device.matches('=').count());
        prop_assert_eq!(line_protocol::stamp(&line, 0), Ok(format!("{line}\n")));
        prop_assert!(line.ends_with("\" 7") && !line.contains('\n'), "{}", line);
    }
}

#[tokio::test]
async fn probe_sends_an_empty_write_only_where_that_changes_nothing() {
    let mut hook = Webhook::start("").await;
    let mut spec = component::<HttpBroker>(&format!("url = 'http://{}'", hook.address));
    for to in [
        format!("{INFLUX}path = '/write?db=plant&p=Pass1'"),
        format!("{INFLUX}path = '/write?db={{topic}}'"),
        format!("{INFLUX}path = '/hook'"),
        "path = '/write'".to_owned(),
    ] {
        let (caps, _) = sink_caps(&spec, &to);
        spec.sinks.push(route_end("r", &to, caps, false));
    }
    for (version, answer, expected) in [
        (
            "1.8",
            Some((204, "")),
            Ok("may write to /write?db=plant&***"),
        ),
        (
            "v2.0",
            Some((400, "writing requires points")),
            Ok("may write"),
        ),
        ("1.8", Some((401, "not Pass1")), Err("not ***")),
        ("1.8", Some((404, "no plant")), Err("no plant")),
        ("3.2", None, Ok("not tried")),
    ] {
        let respond = async {
            hook.next().await.respond("204");
            let ping = hook.next().await;
            assert_eq!(ping.line, "GET /ping HTTP/1.1");
            ping.respond(&format!("204\r\nx-influxdb-version: {version}"));
            if let Some((status, body)) = answer {
                let write = hook.expect("").await;
                assert_eq!(write.line, "POST /write?db=plant&p=Pass1 HTTP/1.1");
                write.respond_with(status, body);
            }
        };
        let (results, ()) = tokio::join!(HttpBroker::probe(&spec), respond);
        match (&results[1].result, expected) {
            (Ok(text), Ok(part)) if text.contains(part) => {}
            (Err(error), Err(part)) if error.message.contains(part) => {}
            other => panic!("{other:?}"),
        }
        for skipped in &results[2..5] {
            assert!(skipped.result.as_ref().unwrap().starts_with("not tried"));
        }
    }
}
