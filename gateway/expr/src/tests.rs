//! Tests of expressions, through the public interface.

mod protobuf;
mod values;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tokio::time::Instant;
use weida_engine::access::auth::Identity;
use weida_engine::message::envelope::Claims;
use weida_engine::message::names::syntax::MQTT;
use weida_engine::{Envelope, SessionRef, Topic};

use crate::scope::Scope;
use crate::{
    ArrivalStamps, CompileProblem, EvalProblem, Expression, Expressions, Lookup, Pipeline, Types,
    Verdict, fuzzing, output,
};

fn message(payload: impl AsRef<[u8]>) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_ref());
    let mut envelope = Envelope::new(Topic::new(&MQTT, "plant/7/temp"), payload, Instant::now());
    envelope.headers.push("x-site", "ulm").unwrap();
    // 2026-01-01T00:00:00.123000456Z
    envelope.arrival = 1_767_225_600_123_000_456.try_into().ok();
    envelope
}

fn compile(text: &str) -> Expression {
    Expression::compile(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn sites() -> Lookup {
    static SITES: LazyLock<Lookup> = LazyLock::new(|| {
        let sites = (0..1000).map(|id| (id.to_string(), format!("site-{id}").into()));
        let sites: serde_json::Map<_, _> = sites.collect();
        Lookup::new(&serde_json::json!({ "sites": sites })).unwrap()
    });
    SITES.clone()
}

fn transform_to(
    content_type: Option<&str>,
    text: &str,
    payload: &[u8],
) -> Result<Envelope, EvalProblem> {
    let expressions = Expressions {
        transform: Some(compile(text)),
        lookup: Some(sites()),
        ..Expressions::default()
    };
    let pipeline = Pipeline::new(expressions, content_type, 1 << 20).unwrap();
    let mut envelope = message(payload);
    match pipeline
        .evaluate(&envelope, None)
        .map_err(|error| error.problem)?
    {
        Verdict::Forward(changes) => changes.apply(&mut envelope).unwrap(),
        verdict => panic!("{verdict:?}"),
    }
    Ok(envelope)
}

/// Returns the transformed payload, or the error message.
fn eval(text: &str, payload: &str) -> String {
    match transform_to(None, text, payload.as_bytes()) {
        Ok(envelope) => String::from_utf8(envelope.payload.to_vec()).unwrap(),
        Err(problem) => problem.to_string(),
    }
}

#[test]
fn fields_are_read_by_index_but_fail_as_written() {
    let indexed = format!("{:?}", compile("[json.a.b]").0.optimized);
    assert!(!indexed.contains("Select"), "{indexed}");
    let text = "[json.a.b, has(json.a.b), has(json.a.c), json.?x.y.orValue(2)]";
    assert_eq!(eval(text, r#"{"a": {"b": 1}}"#), "[1,true,false,2]");
    let error = eval("json.a.b", r#"{"a": 1}"#);
    assert!(
        error.contains("`json.a.b`") && !error.contains('['),
        "{error}"
    );
}

#[test]
fn filter_and_map_run_as_one_loop_with_the_results_and_errors_of_two() {
    let text = "json.filter(r, r.t > 1).map(r, r.n + '!')";
    let optimized = format!("{:?}", compile(text).0.optimized);
    assert_eq!(optimized.matches("Comprehension(").count(), 1);
    assert_eq!(optimized.matches("@charge").count(), 1, "only `r.n`");
    // The loops stay apart if their variables differ.
    let apart = "json.filter(r, r.t > 1).map(s, s.n + '!')";
    for payload in [
        r#"[{"t": 1}, {"t": 2, "n": "a"}, {"t": 2.5, "n": "b"}]"#,
        r#"[{"t": 2}, {"n": "a"}]"#,
        r#"[{"t": 2, "n": 1}, {"t": "x"}]"#,
        r#"[{"t": 2}, {"t": "x"}]"#,
        r#"[{"t": 2, "n": 1}]"#,
        r#"{"t": 2}"#,
        "[]",
        "7",
        "{",
    ] {
        assert_eq!(eval(text, payload), eval(apart, payload), "{payload}");
    }
    for (text, expected) in [
        ("json.map(v, v > 1, v * 2).map(v, v + 1)", "[5,7]"),
        ("json.filter(v, v > 1).map(v, v < 3, v + 1)", "[3]"),
        (
            "json.filter(v, v > 1).filter(v, v < 3).map(v, [v])",
            "[[2]]",
        ),
        ("json.filter(v, v > 1).exists_one(v, v == 2)", "true"),
        (
            "json.map(w, json.map(v, v > 2, w).map(v, v))",
            "[[1],[2],[3]]",
        ),
    ] {
        assert_eq!(eval(text, "[1, 2, 3]"), expected, "{text}");
    }
}

#[test]
fn only_elements_that_pass_a_filter_cost_the_steps_of_map() {
    let payload = format!("[{}1]", "0,".repeat(9_999));
    let text = |least| format!("size(json.filter(v, v >= {least}).map(v, {:?}))", [0; 300]);
    assert_eq!(eval(&text(1), &payload), "1");
    let result = transform_to(None, &text(0), payload.as_bytes());
    assert_eq!(result.err(), Some(EvalProblem::TooExpensive));
}

#[test]
fn is_json_tells_whether_json_can_be_read() {
    let too_deep = "[".repeat(100) + &"]".repeat(100);
    for payload in ["{}", "21.5", "\u{feff}[1]", r#"{"a": nan}"#, &too_deep] {
        assert_eq!(eval("is_json", payload), "true", "{payload}");
    }
    for payload in ["online", "", "{", "{} {}"] {
        assert_eq!(eval("is_json", payload), "false", "{payload}");
        assert_eq!(eval("is_json && has(json.a)", payload), "false");
    }
    assert_eq!(eval("is_json && has(json.a)", r#"{"a": 1}"#), "true");
}

#[test]
fn is_json_does_not_filter_a_deletion_that_the_destination_applies() {
    let expressions = Expressions {
        when: Some(compile("is_json && has(json.a)")),
        deletions: weida_engine::adapter::Deletions::ByOwnName,
        ..Expressions::default()
    };
    let pipeline = Pipeline::new(expressions, None, 1 << 20).unwrap();
    let mut deletion = message("");
    deletion.headers.push("nats.kv-op", "DEL").unwrap();
    let verdict = pipeline.evaluate(&deletion, None);
    assert!(matches!(verdict, Ok(Verdict::Forward(_))), "{verdict:?}");
}

#[test]
fn form_has_its_parameters_as_text() {
    let payload = "room=a+%C3%A4&temp=21.5&tag=x&tag=y\r\n";
    assert_eq!(
        eval(
            "[form.room, double(form.temp), form.tag, size(query)]",
            payload
        ),
        r#"["a ä",21.5,["x","y"],0]"#
    );
    assert!(eval("form.a", &"a&".repeat(10_001)).contains("more than 10000 parameters"));
}

#[test]
fn hash_is_the_first_63_bits_of_sha_256() {
    // The digest of "abc" starts with ba7816bf8f01cfea (FIPS 180-4).
    let abc = (0xba78_16bf_8f01_cfea_u64 >> 1).to_string();
    for text in ["hash('abc')", "hash(b'abc')", "hash(json.id)"] {
        assert_eq!(eval(text, r#"{"id": "abc"}"#), abc, "{text}");
    }
    assert_eq!(eval("hash('abc') % 1000", ""), "37");
    let same = r#"[hash(json.n) == hash('7'), hash(json) == hash('{"a":1,"n":7}')]"#;
    assert_eq!(eval(same, r#"{"n": 7.0, "a": 1}"#), "[true,false]");
    assert_eq!(eval(same, r#"{"n": 7, "a": 1}"#), "[true,true]");
}

#[test]
fn claims_keep_their_types_and_are_stored_only_if_the_route_reads_them() {
    let evaluate = |text: &str, claims: Option<Arc<Claims>>| {
        let expressions = Expressions {
            when: Some(compile(text)),
            ..Expressions::default()
        };
        let pipeline = Pipeline::new(expressions, None, 1 << 20).unwrap();
        let mut envelope = message("");
        envelope.session = Some(Arc::new(SessionRef {
            adapter: "mqtt",
            listener: "devices".into(),
            principal: None,
            claims,
            client_id: "7".into(),
            address: None,
        }));
        let verdict = pipeline.evaluate(&envelope, None).ok()?;
        Some(matches!(verdict, Verdict::Forward(_)))
    };
    let token = serde_json::json!({ "realm": { "roles": ["admin"] }, "level": 3, "mail": "a@b" });
    let identity = Identity::user("ann").with_json_claims(token.as_object().unwrap());
    let live = identity.shared_claims();
    let text = "'admin' in claims.realm.roles && claims.level > 2 && !has(claims.banned)";
    assert_eq!(evaluate(text, Some(Arc::clone(&live))), Some(true));
    let stored = Arc::new(Claims::from(live.to_row()));
    assert_eq!(evaluate(text, Some(Arc::clone(&stored))), Some(true));
    assert_eq!(evaluate("has(claims.mail)", Some(stored)), None);
    assert_eq!(evaluate("has(claims.mail)", None), Some(false));
}

#[test]
fn form_rejects_other_formats_without_quoting_them() {
    for payload in [
        r#"{"PASSKEY": "secret"}"#,
        "--x\r\nContent-Disposition: form-data; name=\"PASSKEY\"\r\n\r\nsecret\r\n--x--",
    ] {
        let error = eval(r#"form.without("PASSKEY")"#, payload);
        assert!(error.contains("not URL-encoded"), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
    assert_eq!(eval("[size(form)]", r#"a[0]={"b":1}"#), "[1]");
}

#[test]
fn integers_and_doubles_mix() {
    let payload = r#"{"n":21,"x":2.5,"neg":-3,"big":18446744073709551615,"l":[1,2.5]}"#;
    for (text, expected) in [
        ("json.n + 1", "22"),
        ("json.n * 1.5 + 32", "63.5"),
        ("json.x * 2", "5.0"),
        ("1 - json.x", "-1.5"),
        ("json.n / 2", "10.5"),
        ("json.n / 7", "3"),
        ("int(json.n) / 2", "10"),
        ("7 / 2", "3"),
        ("json.n % 2", "1"),
        ("-json.n + json.neg", "-24"),
        ("json.big - 1", "18446744073709551614"),
        (
            "json.big * json.big",
            "integer overflow; it reads `json.big`",
        ),
        ("json.n / 0", "division by zero; it reads `json.n`"),
        (
            "json.n > 20.5 && json.x < 3 && json.n == 21.0 && json.n in [21.0]",
            "true",
        ),
        ("json.l.map(v, math.round(v * 3))", "[3,8.0]"),
        ("math.greatest(json.n, json.x)", "21"),
    ] {
        assert_eq!(eval(text, payload), expected, "{text}");
    }
}

#[test]
fn expressions_read_the_message() {
    let payload = r#"{"id":"A-1","a":{"b":1,"c":[{"v":[1,2]},{"v":[]}]},"x-y":null}"#;
    for (text, expected) in [
        (
            "topic + ' ' + segments[1] + headers['x-site']",
            "plant/7/temp 7ulm",
        ),
        (
            "[has(json.a.b), has(json.a.z), has(json.z), 'id' in json]",
            "[true,false,false,true]",
        ),
        (
            "[json.?z.orValue(5), json.?a.?b.orValue(5), json['x-y']]",
            "[5,1,null]",
        ),
        (
            "{?'z': json.?z, 'b': json.a.b, 'a': size(json.a)}",
            r#"{"a":2,"b":1}"#,
        ),
        ("json.a.c.map(e, e.v.filter(v, v > json.a.b))", "[[2],[]]"),
        ("json.a.c.exists_one(e, size(e.v) == 2)", "true"),
        ("json.?a.optMap(a, a.b + 1).orValue(0)", "2"),
        (
            r"json.id.matches(r'^A-\d$') && !matches(topic, '^x')",
            "true",
        ),
        (
            "json.id.lowerAscii().replace('-', '_') + segments.join('.')",
            "a_1plant.7.temp",
        ),
        ("'%s=%.1f'.format([json.id, 1.5])", "A-1=1.5"),
        (
            "[type(json.id) == string, b'hi', principal, content_type]",
            r#"[true,"aGk=","",""]"#,
        ),
    ] {
        assert_eq!(eval(text, payload), expected, "{text}");
    }
}

#[test]
fn times_convert_and_compute() {
    let payload = r#"{"time":"2026-01-01T01:00:30+01:00","ms":1767225600123,"s":1767225600}"#;
    let milliseconds = "`timestamp` failed: the time is after the year 9999; a number counts \
                        seconds, so divide milliseconds by 1000.0; it reads `json.ms`";
    for (text, expected) in [
        ("int(timestamp(json.time))", "1767225630"),
        ("received_at.unixNanos()", "1767225600123000456"),
        ("received_at.unixMicros() / 1000", "1767225600123"),
        ("timestamp(json.ms / 1000).unixMillis()", "1767225600123"),
        ("string(timestamp(json.s))", "2026-01-01T00:00:00Z"),
        (
            "[received_at, timestamp(json.time) - timestamp(json.s)]",
            r#"["2026-01-01T00:00:00.123000456Z","30s"]"#,
        ),
        (
            "timestamp(json.time) - received_at < duration('1m')",
            "true",
        ),
        ("(received_at - duration('1h')).getFullYear()", "2025"),
        (
            "(duration('90m') + received_at).getHours('Asia/Tokyo')",
            "10",
        ),
        ("timestamp(json.ms)", milliseconds),
        ("timestamp(json.ms + 0.5)", milliseconds),
        (
            "timestamp(json.s * 10).unixNanos()",
            "`unixNanos` failed: timestamp out of range; it reads `json.s`",
        ),
    ] {
        assert_eq!(eval(text, payload), expected, "{text}");
    }
}

#[test]
fn binary_data_maps_and_lists_have_functions() {
    let payload = r#"{"hex":"FF38 ","data":"QapmZg==","a":{"x":1,"y":2},"l":[[3,1],[2]]}"#;
    for (text, expected) in [
        ("hex.decode(json.hex.trim()).readIntBE(0, 2)", "-200"),
        ("hex.decode(json.hex.trim()).readUIntLE(0, 2)", "14591"),
        (
            "hex.decode('00ffffffffffffffff').readUIntBE(1, 8)",
            "18446744073709551615",
        ),
        ("hex.decode('feffffffffffffff').readIntLE(0, 8)", "-2"),
        ("base64.decode(json.data).readFloatBE(0)", "21.3"),
        ("hex.decode('000000000000f83f').readDoubleLE(0)", "1.5"),
        (
            "hex.encode(payload.slice(0, 2)) + base64.encode(b'hi')",
            "7b22aGk=",
        ),
        ("payload.readUIntBE(0, 1)", "123"),
        ("payload.readIntBE(1000, 1)", "the index is out of bounds"),
        ("payload.slice(-1, 2)", "the index is out of bounds"),
        (
            "payload.readIntLE(0, size(topic))",
            "`readInt` failed: the size must be 1 to 8 bytes",
        ),
        ("json.a.merge({'y': 3, 'z': 4})", r#"{"x":1,"y":3,"z":4}"#),
        ("json.a.without('x')", r#"{"y":2}"#),
        (
            "json.without(['hex', 'data', 'l', 'none'])",
            r#"{"a":{"x":1,"y":2}}"#,
        ),
        ("json.l.flatten().sort().reverse().slice(0, 2)", "[3,2]"),
        ("json.l.sortBy(v, size(v))", "[[2],[3,1]]"),
    ] {
        assert_eq!(eval(text, payload), expected, "{text}");
    }
}

#[test]
fn local_times_are_read_and_written() {
    let berlin = "string(timestamp(json, 'Europe/Berlin'))";
    let german = "string(timestamp(json, '%d.%m.%Y %H:%M', '-02:00'))";
    for (text, time, expected) in [
        (berlin, "2026-01-01T10:00:00", "2026-01-01T09:00:00Z"),
        (berlin, "2026-07-01 10:00:00.5", "2026-07-01T08:00:00.5Z"),
        (berlin, "2026-07-01T10:00:00Z", "2026-07-01T10:00:00Z"),
        // The clocks show this time twice, and the next one never.
        (berlin, "2026-10-25T02:30:00", "2026-10-25T00:30:00Z"),
        (berlin, "2026-03-29T02:30:00", "2026-03-29T00:30:00Z"),
        (german, "31.12.2025 23:30", "2026-01-01T01:30:00Z"),
        (
            german,
            "2026-01-01",
            "`timestamp` failed: the text is not a time in this format; it reads `json`",
        ),
        ("received_at.formatTime('%F %T')", "", "2026-01-01 00:00:00"),
        (
            "received_at.formatTime('%d.%m. %H:%M %:z', 'America/New_York')",
            "",
            "31.12. 19:00 -05:00",
        ),
    ] {
        assert_eq!(eval(text, &format!("{time:?}")), expected, "{text}");
    }
}

#[test]
fn nan_costs_no_other_value() {
    let payload = r#"{"a":NaN,"b":20,"c":-inf,"s":"nan"}"#;
    for (text, expected) in [
        ("json", r#"{"a":null,"b":20,"c":null,"s":"nan"}"#),
        ("[json.a * 2, json.b * 2, json.b * 1e308]", "[null,40,null]"),
        ("[json.a, json.b].filter(v, v > 0 || v <= 0)", "[20]"),
        ("math.greatest([json.a, 1.5, json.b, json.a])", "20"),
        ("math.least(json.a, json.b, 1.5)", "1.5"),
        ("[math.least(json.a, 3), math.greatest(3, json.a)]", "[3,3]"),
        ("math.greatest(json.a, json.a)", "null"),
        (
            "[json.a, json.b, 1.5, json.a, 3].sort()",
            "[1.5,3,20,null,null]",
        ),
        ("['a', 'b', 'c'].sortBy(k, json[k])", r#"["b","a","c"]"#),
    ] {
        assert_eq!(eval(text, payload), expected, "{text}");
    }
}

#[test]
fn loops_visit_keys_in_order_and_pay_only_for_what_they_select() {
    let keys = Vec::from_iter((0..5000).map(|number| format!("k{number:04}")));
    let fields = keys
        .iter()
        .rev()
        .map(|key| format!(r#""{key}":{{"y":2,"x":1}}"#));
    let payload = format!("{{{}}}", Vec::from_iter(fields).join(","));
    assert_eq!(eval("json.map(k, k).join()", &payload), keys.concat());
    for text in [
        "json.all(k, json[k].map(j, json[k][j]) == [1, 2])",
        "json.all(k, k in json && json[?k].x.orValue(0) == 1)",
    ] {
        assert_eq!(eval(text, &payload), "true", "{text}");
    }
    let pairs = "json.filter(a, json.exists(b, a == 2 * b))";
    assert_eq!(eval(pairs, "[1,2,3,6]"), "[2,6]");
}

#[test]
fn lookup_in_a_loop_costs_only_what_it_finds() {
    assert_eq!(eval("lookup.sites[segments[1]]", ""), "site-7");
    assert_eq!(eval("lookup.sites[?topic].orValue('none')", ""), "none");
    let ids = format!("[{}\"x\"]", "\"7\",".repeat(10_000));
    let text = "size(json.filter(id, id in lookup.sites).map(id, lookup.sites[id]))";
    assert_eq!(eval(text, &ids), "10000");
    let copies = transform_to(None, "json.map(id, lookup.sites)", ids.as_bytes());
    assert_eq!(copies.err(), Some(EvalProblem::TooExpensive));
}

#[test]
fn failures_name_their_reason_but_no_value() {
    let deep = format!(r#"{{"a":1,"unused":{}{}}}"#, "[".repeat(64), "]".repeat(64));
    let many = format!("[{}0]", "0,".repeat(250_000));
    for (text, payload, expected) in [
        ("json.temp", "{}", "the message has no field \"temp\""),
        (
            "json.merge({'s': lookup.sites[segments[0]]})",
            "{}",
            "the table `lookup.sites` has no key \"plant\"; for a default, use `[?key].orValue(..)`",
        ),
        (
            "lookup.sites[json.id]",
            "{}",
            "the message has no field \"id\"",
        ),
        ("json.a", "", "cannot read the payload as JSON: it is empty"),
        (
            "json.a",
            r#"{"a":1} x"#,
            "cannot read the payload as JSON: trailing characters",
        ),
        (
            "json.a",
            &deep,
            "cannot read the payload as JSON: it nests more than 64 levels deep",
        ),
        (
            "json",
            &many,
            "cannot read the payload as JSON: it has more than 250000 values",
        ),
        (
            "cbor.a",
            "{}",
            "cannot read the payload as CBOR: it ends inside a value",
        ),
        (
            "json.a + 1",
            r#"{"a":"secret"}"#,
            "`+` does not apply to string and int",
        ),
        (
            "json.a > 1",
            r#"{"a":"secret"}"#,
            "`>` does not apply to string and int",
        ),
        (
            "{'ok': json.n, 'out': {'f': json.a * 1.8}}",
            r#"{"n":1,"a":"secret"}"#,
            "`*` does not apply to string and double; it reads `json.a`; it computes the field \"out.f\"",
        ),
        (
            "json.map(name, json[name] + 1)",
            r#"{"a":1,"b c":"secret"}"#,
            "`+` does not apply to string and int; it reads `json[\"b c\"]`",
        ),
        (
            "json.l.filter(r, r.v > json.min)",
            r#"{"min":0,"l":[{"v":1},{"v":"secret"}]}"#,
            "`>` does not apply to string and int; it reads `json.l[1].v` and `json.min`",
        ),
        (
            "json.map(id, lookup.sites[id])",
            r#"["7","x"]"#,
            "the table `lookup.sites` has no key \"x\"",
        ),
        (
            "timestamp(json.a)",
            r#"{"a":"2026-01-01T10:00:00"}"#,
            "`timestamp` failed: the time has no offset; add its zone",
        ),
    ] {
        let reason = eval(text, payload);
        assert!(
            reason.starts_with(expected) && !reason.contains("secret"),
            "{text}: {reason}"
        );
    }
}

#[test]
fn payload_is_decoded_only_if_an_expression_reaches_it() {
    assert_eq!(
        eval("topic == 'other' ? json.a : string(payload)", "not JSON"),
        "not JSON"
    );
}

#[test]
fn zero_bytes_and_line_breaks_after_json_or_a_number_are_ignored() {
    for end in ["\0", "\r\n", "\n\0\0\0"] {
        for (text, payload, expected) in [
            ("is_json ? json.a : -1", r#"{"a": 1}"#, "1"),
            ("is_json", r#"{"a": nan}"#, "true"),
            ("double(string(payload))", "21.5", "21.5"),
            ("string(payload).split(',').map(n, int(n))", "1,2", "[1,2]"),
        ] {
            assert_eq!(eval(text, &format!("{payload}{end}")), expected, "{text}");
        }
    }
    assert_eq!(eval("string(payload)", "1\0"), "1\0");
    assert_eq!(eval("is_json", "{}\0x"), "false");
}

#[test]
fn arrival_stamps_follow_a_message_through_later_routes() {
    let after = |received: &ArrivalStamps, transform: &str, columns: &[&str]| {
        let columns = columns.iter().map(|&text| (text.to_owned(), compile(text)));
        let expressions = Expressions {
            transform: Some(compile(transform)),
            columns: columns.collect(),
            ..Expressions::default()
        };
        let pipeline = Pipeline::new(expressions, None, 1 << 20).unwrap();
        pipeline.arrival_stamps(received)
    };
    let none = ArrivalStamps::default();
    let written = after(&none, "json.merge({'at': received_at})", &[]);
    for (transform, expected) in [
        ("json.merge({'n': 1})", &["at"][..]),
        ("{'time': json.at, 'n': json.n}", &["time"]),
        ("json.merge({'at': json.own_time})", &[]),
        ("json.inner", &[]),
    ] {
        assert_eq!(after(&written, transform, &[]).columns(), expected);
    }
    let columns = ["json.?at", "json.?n", "json['at']", "json"];
    let stamped = ["json.?at", "json['at']", "json"];
    assert_eq!(after(&written, "json", &columns).columns(), stamped);
    assert_eq!(written.shared_with(&none), none);
}

#[test]
fn result_type_selects_the_encoding() {
    let cbor = Some("application/senml+cbor");
    // {"a": 1(2), 3: h'ff'}
    let tagged = b"\xa2\x61a\xc1\x02\x03\x41\xff";
    for (configured, text, payload, content_type) in [
        (
            None,
            "{'a': cbor.a + 1}",
            &br#"{"a":3}"#[..],
            "application/json",
        ),
        (None, "'a'", b"a", "text/plain; charset=utf-8"),
        (None, "cbor[3]", b"\xff", "application/octet-stream"),
        (Some("text/csv"), "'a'", b"a", "text/csv"),
        (
            cbor,
            "{'b': cbor[3]}",
            b"\xa1\x61b\x41\xff",
            "application/senml+cbor",
        ),
    ] {
        let envelope = transform_to(configured, text, tagged).unwrap();
        assert_eq!(&envelope.payload[..], payload, "{text}");
        assert_eq!(envelope.content_type.as_deref(), Some(content_type));
    }
}

#[test]
fn compile_errors_point_at_their_cause() {
    for (text, at, expected) in [
        ("json.temp >> 30", ">", "unexpected '>'"),
        ("json.temp >", "", "unexpected end of the expression"),
        ("'é' + temp", "temp", "unknown variable `temp`"),
        (
            "json.a &&\n  json.id.upper()",
            "upper",
            "unknown function `upper`",
        ),
        ("lists.range(9)", "range", "unknown function `range`"),
        ("payload == 'ON'", "payload", "`payload` holds bytes"),
        (
            "topic.matches('(')",
            "'('",
            "invalid regular expression: unclosed group",
        ),
        ("json.l.all(topic, true)", "all", "the loop variable hides"),
        (
            "received_at.formatTime('%Q')",
            "'%Q'",
            "invalid time format",
        ),
        (
            "timestamp(topic, '%F %I:%M', 'UTC')",
            "'%F %I:%M'",
            "invalid time format: `%I`",
        ),
        ("topic.matches(topic)", "topic", "its cost is unbounded"),
        (
            "topic.replace('a', principal)",
            "principal",
            "its cost is unbounded",
        ),
    ] {
        let error = Expression::compile(text).unwrap_err();
        assert!(error.to_string().starts_with(expected), "{text}: {error}");
        assert_eq!(&text[error.span], at, "{text}");
    }
    let loops = "[0,1,2,3,4,5,6,7,8,9].all(x, ".repeat(7) + "true" + &")".repeat(7);
    assert_eq!(
        Expression::compile(&loops).unwrap_err().problem,
        CompileProblem::TooExpensive
    );
}

#[test]
fn expressions_that_can_never_work_are_rejected() {
    for (text, expected) in [
        ("payload.temp", "bytes have no fields"),
        ("payload.?temp", "bytes have no fields"),
        (
            "payload['temp']",
            "`[_]` does not apply to bytes and string",
        ),
        (
            "json + {}",
            "`+` does not apply to maps; write `a.merge(b)`",
        ),
        ("topic.level", "string has no fields"),
        ("payload.readIntBE(0, 9)", "`readInt` failed: the size"),
        (
            "received_at.getHours('Europe/Berln')",
            "`timezone` failed: unknown time zone",
        ),
        (
            "timestamp(json.time, 'Europe/Berln')",
            "`timezone` failed: unknown time zone",
        ),
        (
            "segments[1] > 3",
            "`>` does not apply to string and a number",
        ),
        ("headers['n'] == 3", "string never equals a number"),
        (
            "'t=' + size(payload)",
            "`+` does not apply to string and a number",
        ),
        (
            "json.time.getHours()",
            "`getHours` does not apply to a JSON value",
        ),
        (
            "received_at > json.time",
            "`>` does not apply to timestamp and a JSON value",
        ),
        ("json.?a > 1", "`>` does not apply to optional and a number"),
        ("'a' in topic", "`in` does not apply to string and string"),
        ("json.on && topic", "expected bool, found string"),
        ("topic.map(c, c)", "expected list or map, found string"),
        ("json.l.map(v, {'a': [topic - 1]})", "`-` does not apply"),
        (
            "duration('5d')",
            "`duration` failed: expected up to 10,000 years in the units h, m, s",
        ),
    ] {
        let error = Expression::compile(text).unwrap_err().to_string();
        let expected = format!("it can never work: {expected}");
        assert!(error.starts_with(&expected), "{text}: {error}");
    }
    for text in ["json.a + 1", "topic", "json.l.filter(v, v > 1)", "json.?a"] {
        assert!(compile(text).returning(Types::BOOL).is_err(), "{text}");
    }
    for text in [
        "json.a",
        "cbor.a.readIntBE(0, 1) == 1",
        "json.?a.orValue(0)",
        "json.?a.b.orValue(0) > 1",
        "json.?a.optMap(a, a).orValue('') == 1",
        "json.l.exists_one(v, v)",
        "json.l.map(v, v)[0]",
        "math.least(json.l) < 1",
        "type(json.a) == int || headers.a != null",
        "(json.a ? json : {'a': b''}).a == payload",
        "topic.substring(size(topic) / 2).split('/')[json.n] == '%d'.format([1])",
    ] {
        compile(text).returning(Types::BOOL).unwrap();
    }
}

#[test]
fn step_limit_stops_products_and_doubling() {
    let payload = format!(
        r#"{{"s":"{}","l":[{}0]}}"#,
        "x".repeat(100_000),
        "0,".repeat(9_999)
    );
    assert_eq!(eval("size(json.l.map(v, v + 1))", &payload), "10000");
    for text in [
        "json.l.map(v, json.s)".to_owned(),
        "json.l.exists(v, json.s > 1)".to_owned(),
        "[json.s].exists(s, json.l.exists(v, s > 1))".to_owned(),
        "json.l.exists(a, [json.s].exists(s, s > 1))".to_owned(),
        "json.l.exists(a, json.l.exists(b, b > 1))".to_owned(),
        "json.l.filter(v, true).map(v, json.s)".to_owned(),
        "json.l.exists(v, v in json.l && false)".to_owned(),
        "json.l.exists(a, json.l.exists(b, a != b))".to_owned(),
        "json.l.exists(a, json[?'s'].hasValue() && false)".to_owned(),
        "[json.s]".to_owned() + &".map(v, v + v)".repeat(20),
        "json.?s".to_owned() + &".optMap(v, v + v)".repeat(20),
        "json.s".to_owned() + &".replace('x', 'xxxxxxxxxxxxxxxx')".repeat(20),
    ] {
        let result = transform_to(None, &text, payload.as_bytes());
        assert_eq!(result.err(), Some(EvalProblem::TooExpensive), "{text}");
    }
}

#[test]
fn split_counts_toward_the_step_limit() {
    let split = |bytes| transform_to(None, "size(string(payload).split(','))", &vec![b','; bytes]);
    assert_eq!(split(1000).unwrap().payload, "1001");
    assert_eq!(split(2_100_000).err(), Some(EvalProblem::TooExpensive));
}

#[test]
fn deep_expression_is_reported_as_too_deep() {
    for text in [
        "(".repeat(100) + "1" + &")".repeat(100),
        "1+".repeat(100) + "1",
    ] {
        let error = Expression::compile(&text).unwrap_err();
        assert_eq!(error.problem, CompileProblem::TooDeep);
    }
}

#[test]
fn deep_input_fits_into_half_of_the_stack() {
    let run = || {
        let nest = |open: &str, close: &str, n| open.repeat(n) + "json" + &close.repeat(n);
        let shapes = [
            ("(", ")"),
            ("[", "]"),
            ("{1:", "}"),
            ("dyn(", ")"),
            ("true?1:", ""),
            ("", "+json"),
            ("", ".a"),
            ("", "[0]"),
            ("", ".?a"),
            ("", ".map(v,[[[[[[[[v]]]]]]]])"),
            ("", ".trim()"),
            ("json.map(v,", ")"),
            ("!-", ""),
        ];
        let payload = "[".repeat(64) + &"]".repeat(64);
        for (open, close) in shapes {
            let longest = 8000 / (open.len() + close.len());
            assert!(
                Expression::compile(&nest(open, close, longest)).is_err(),
                "{open}{close}"
            );
            for n in [12, 30, 50, 63] {
                match Expression::compile(&nest(open, close, n)) {
                    Ok(expression) => drop(eval(expression.as_str(), &payload)),
                    Err(error) => assert_ne!(error.problem, CompileProblem::ParserFailed),
                }
            }
        }
        for byte in [b'[', 0x81, 0x9f, 0xa1, 0xc1, 0x7f, 0xbb] {
            fuzzing::payload(&vec![byte; 100_000]);
        }
    };
    let thread = std::thread::Builder::new().stack_size(crate::THREAD_STACK_BYTES / 2);
    thread.spawn(run).unwrap().join().unwrap();
}

fn expression_text() -> impl Strategy<Value = String> {
    let leaf = prop::sample::select(vec![
        "json",
        "json.a",
        "json.b",
        "json.s",
        "json.l",
        "json.m",
        "json.?z",
        "cbor",
        "payload",
        "topic",
        "segments",
        "headers",
        "v",
        "0",
        "-1",
        "2",
        "64",
        "9223372036854775807",
        "-9223372036854775808",
        "18446744073709551615u",
        "1e308",
        "(0.0/1)",
        "''",
        "'é'",
        "'%s%.3e%x'",
        "b'\\xff'",
        "null",
        "true",
        "int",
        "received_at",
        "timestamp(-62135596800)",
        "duration('-315576000000s')",
    ]);
    let forms = prop::sample::select(vec![
        "(A + B)",
        "(A - B)",
        "(A * B)",
        "(A / B)",
        "(A % B)",
        "(A < B)",
        "(A == B)",
        "(A in B)",
        "(A || B)",
        "-(A)",
        "A[B]",
        "A[?B]",
        "[A, ?B]",
        "{A: B}",
        "(A ? B : A)",
        "has((A).a)",
        "size(A)",
        "int(A)",
        "uint(A)",
        "double(A)",
        "string(A)",
        "bytes(A)",
        "(A).map(v, B)",
        "(A).filter(v, v != 1).map(v, B)",
        "(A).a",
        "(A).?a.b",
        "(A).all(v, B)",
        "(A).optMap(v, B)",
        "(A).orValue(B)",
        "(A).substring(B)",
        "(A).substring(1, B)",
        "(A).charAt(B)",
        "(A).split('', B)",
        "(A).format([B])",
        "(A).lastIndexOf('é', B)",
        "(A).indexOf('', B)",
        "(A).replace('', 'x', B)",
        "timestamp(A)",
        "duration(A)",
        "(A).getDayOfYear('-23:59')",
        "(A).unixNanos()",
        "(A).slice(0, B)",
        "(A).readIntLE(B, B)",
        "(A).merge(B)",
        "(A).without(B)",
        "timestamp(A, '%s', '-23:59')",
        "(A).formatTime('%+ %c', 'Asia/Tokyo')",
        "[A, B, A].sort()",
        "hex.decode(A)",
        "math.abs(A)",
        "math.least(A, B)",
        "math.bitShiftLeft(A, B)",
        "math.bitShiftRight(A, B)",
    ]);
    leaf.prop_map(str::to_owned)
        .prop_recursive(3, 12, 2, move |inner| {
            (forms.clone(), inner.clone(), inner).prop_map(|(form, a, b)| {
                let parts = form.chars().map(|char| match char {
                    'A' => a.clone(),
                    'B' => b.clone(),
                    other => other.to_string(),
                });
                parts.collect()
            })
        })
}

/// Checks that an expression has the same result with and without optimization, if it compiles.
fn assert_optimized_like_written(text: &str) {
    let Ok(optimized) = Expression::compile(text) else {
        return;
    };
    let mut charged = Expression::compile_with(text, &crate::VARIABLES).unwrap();
    let compiled = Arc::get_mut(&mut charged.0).unwrap();
    compiled.optimized = compiled.charged.clone();
    let mut written = Expression::compile_with(text, &crate::VARIABLES).unwrap();
    let compiled = Arc::get_mut(&mut written.0).unwrap();
    compiled.optimized = compiled.tree.clone();
    let envelope = message(r#"{"a":1,"b":-2.5,"s":"x","l":[1,{"a":2},""],"m":{"a":{}}}"#);
    let [optimized, charged, written] = [optimized, charged, written].map(|expression| {
        let scope = Scope::new(&envelope, &expression.0.reads, &[], None, None);
        scope.evaluate(&expression, |value| Ok(output::display(value)))
    });
    assert_eq!(optimized, written, "{text}");
    assert_eq!(charged, written, "{text}");
}

#[test]
fn replaced_orderings_agree_with_the_operators() {
    assert!(format!("{:?}", compile("json.a < 2").0.optimized).contains("@<"));
    assert_eq!(eval("double('NaN') >= json", "1"), "false");
    let values = [
        "json.a",
        "json.b",
        "dyn(1u)",
        "dyn(double('NaN'))",
        "json.s",
        "json.l",
    ];
    for operator in ["<", "<=", ">", ">="] {
        for left in values {
            for right in values {
                assert_optimized_like_written(&format!("{left} {operator} {right}"));
            }
        }
    }
}

/// Overwrites some bytes of `seed`, and may cut it short.
fn mutations(seed: impl Strategy<Value = Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![
        any::<u8>(),
        prop::sample::select(&b"\\'\"`?.,:()[]{}0-eux"[..])
    ];
    let edits = prop::collection::vec((any::<prop::sample::Index>(), byte), 0..3);
    (seed, edits, 0..200usize).prop_map(|(mut bytes, edits, length)| {
        for (index, byte) in edits {
            *index.get_mut(&mut bytes) = byte;
        }
        bytes.truncate(length);
        bytes
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn generated_expressions_do_not_panic(text in expression_text()) {
        fuzzing::expression(text.as_bytes());
    }

    #[test]
    fn optimized_expressions_have_the_value_of_the_written_ones(text in expression_text()) {
        assert_optimized_like_written(&text);
    }

    #[test]
    fn damaged_expressions_do_not_panic(
        text in mutations(expression_text().prop_map(String::into_bytes))
    ) {
        fuzzing::expression(&text);
    }

    #[test]
    fn damaged_payloads_do_not_panic(payload in mutations(prop::sample::select(vec![
        br#"{"a":{"b":[1,{"c":"\u00e9"}],"z":0},"l":[1,2.5],"a":{"b":2}}"#.to_vec(),
        br#"{"a":-9223372036854775808,"b":-1,"l":[1,-1,0,1e300,18446744073709551615]}"#.to_vec(),
        b"\xa3\x61a\xc1\x02\x03\x5f\x41\xff\xff\x20\x9f\xc2\x41\x01\xf9\x7e\x00\xf6\xff".to_vec(),
    ]))) {
        fuzzing::payload(&payload);
    }
}
