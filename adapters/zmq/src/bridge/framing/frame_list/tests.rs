use tokio::time::Instant;
use weida_engine::Topic;

use super::*;

fn list(templates: &[&str]) -> FrameList {
    FrameList::parse(templates.iter().copied()).unwrap()
}

fn frames(parts: &[&'static [u8]]) -> Vec<Bytes> {
    parts.iter().copied().map(Bytes::from_static).collect()
}

fn write(list: &FrameList, message: ParsedMessage) -> Result<Vec<Bytes>, FrameError> {
    let mut envelope = Envelope::new(Topic::default(), message.payload, Instant::now());
    envelope.headers = message.headers;
    envelope.trace = message.trace;
    envelope.content_type = message.content_type;
    list.write(&envelope, &message.topic).map(Frames::into_vec)
}

/// Asserts that `templates` read `message` as a topic, a payload and a header `n`, and write it
/// back unchanged.
#[track_caller]
fn assert_round_trip(templates: &[&str], message: &[&'static [u8]], expected: [&str; 3]) {
    let list = list(templates);
    let message = frames(message);
    let read = list.read(&message).unwrap();
    let header = read.headers.get("n").unwrap_or_default().as_bytes();
    assert_eq!(
        [&read.topic[..], &read.payload[..], header],
        expected.map(str::as_bytes)
    );
    assert_eq!(write(&list, read).unwrap(), message);
}

#[test]
fn one_list_reads_and_writes_a_message() {
    let bitcoind = ["{topic}", "{payload:hex}", "{meta.n:u32le}"];
    assert_round_trip(
        &bitcoind,
        &[b"tx", b"\xab", b"\x01\x02\0\0"],
        ["tx", "ab", "513"],
    );
    assert_round_trip(
        &["{meta.n:u16be}", "{payload}"],
        &[b"\x01\x02", b"p"],
        ["", "p", "258"],
    );
    assert_round_trip(
        &["{topic}:{payload}"],
        &[b"a.b:{c:1}"],
        ["a.b", "{c:1}", ""],
    );
    assert_round_trip(&["<{topic}, {payload}>"], &[b"<t, a>b>"], ["t", "a>b", ""]);
    assert_round_trip(
        &["v1", "", "{meta.n}", "{payload}"],
        &[b"v1", b"", b"", b"p"],
        ["", "p", ""],
    );
    let traced = ["{meta.traceparent}", "{content_type}", "{payload}"];
    assert_round_trip(&traced, &[b"00-1-2-01", b"text/plain", b"p"], ["", "p", ""]);
}

#[test]
fn frames_are_picked_and_joined() {
    let message = frames(&[b"t", b"a", b"b", b"c"]);
    for (templates, payload, written) in [
        (&["{topic}", "{payload...}"][..], "abc", &["t", "abc"][..]),
        (
            &["{topic}", "{_}", "{payload}", "{_...}"],
            "b",
            &["t", "", "b"],
        ),
        (&["{topic}", "{_...}", "{payload}"], "c", &["t", "c"]),
        (
            &["{topic}", "{_}", "{_}", "{_}", "{payload...}"],
            "",
            &["t", "", "", "", ""],
        ),
    ] {
        let read = list(templates).read(&message).unwrap();
        assert_eq!(read.payload, payload);
        assert_eq!(write(&list(templates), read).unwrap(), written);
    }
}

#[test]
fn mismatch_names_its_cause() {
    let error = |templates: &[&str], message: &[&'static [u8]]| {
        list(templates).read(&frames(message)).unwrap_err()
    };
    let count = FrameError::Count {
        got: 1,
        expected: 3,
    };
    assert_eq!(error(&["{topic}", "{_...}", "{payload}"], &[b"t"]), count);
    let missing = |text: &str| FrameError::MissingText(text.into());
    assert_eq!(error(&["{topic}:{payload}"], &[b"t"]), missing(":"));
    assert_eq!(error(&["v1", "{payload}"], &[b"v12", b"p"]), missing("v1"));
    let not_text = FrameError::NotText("content_type".into());
    assert_eq!(
        error(&["{content_type}", "{payload}"], &[b"\xff", b"p"]),
        not_text
    );
    let format = || FrameError::Format("payload".into());
    assert_eq!(error(&["{payload:u32le}"], &[b"abc"]), format());
    for payload in ["256", "-1", "x"] {
        let message = ParsedMessage {
            payload: payload.into(),
            ..ParsedMessage::default()
        };
        assert_eq!(write(&list(&["{payload:u8}"]), message), Err(format()));
    }
}

#[test]
fn invalid_lists_are_rejected() {
    let error = |template: &str| FrameList::parse([template, "{payload...}"]).unwrap_err();
    for unknown in ["{payloads}", "{meta.}", "{", "}", "{{topic}}"] {
        assert_eq!(error(unknown), LayoutError::Unknown(unknown.into()));
    }
    for ambiguous in ["{topic}{_}", "a{topic:u8}", "{topic...} "] {
        assert_eq!(error(ambiguous), LayoutError::Ambiguous(ambiguous.into()));
    }
    assert_eq!(error("{topic:u32}"), LayoutError::Format("u32".into()));
    assert_eq!(error("{_...}"), LayoutError::Repeated);
    assert_eq!(error("{payload}"), LayoutError::Payload);
}

#[test]
fn sender_cannot_set_the_fields_of_the_gateway() {
    for name in ["peer", "meta.gateway.principal", "meta.mqtt.retain"] {
        let readable = list(&[&format!("{{{name}}}"), "{payload}"]).check_readable();
        assert_eq!(readable, Err(LayoutError::Reserved(name.into())));
    }
}
