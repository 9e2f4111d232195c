//! Tests of the values that real devices send, and of the errors that lead to a fix.

use data_encoding::HEXLOWER;

use super::{compile, eval, message, transform_to};
use crate::{Expression, Expressions, Pipeline};

fn pipeline(transform: &str) -> Pipeline {
    let expressions = Expressions {
        transform: Some(compile(transform)),
        ..Expressions::default()
    };
    Pipeline::new(expressions, None, 1 << 20).unwrap()
}

#[test]
fn fields_of_a_time_are_in_utc_or_in_a_zone_with_current_rules() {
    let getters = "FullYear Month Date DayOfMonth DayOfWeek DayOfYear Hours Minutes Seconds \
                   Milliseconds";
    for (zone, expected) in [
        ("", "[2026,11,31,30,4,364,23,30,5,250]"),
        ("'+02:15'", "[2027,0,1,0,5,0,1,45,5,250]"),
        ("'America/Vancouver'", "[2026,11,31,30,4,364,16,30,5,250]"),
    ] {
        let calls = getters
            .split(' ')
            .map(|name| format!("timestamp(json).get{name}({zone})"));
        let text = format!("[{}]", Vec::from_iter(calls).join(", "));
        assert_eq!(eval(&text, r#""2027-01-01T01:30:05.25+0200""#), expected);
    }
    let text = "timestamp(json, 'America/Vancouver').formatTime('%R', 'America/Edmonton')";
    assert_eq!(eval(text, r#""2027-01-09T13:00:00""#), "14:00");
}

#[test]
fn repeated_hour_is_resolved_by_the_arrival_of_its_message() {
    let pipeline = pipeline("int(timestamp(json, 'Europe/Berlin'))");
    // A replay must get the same result, but the time remains the sender's own value.
    assert!(pipeline.reads("received_at"));
    let first: u64 = 1_792_888_200;
    for seconds in [first, first + 3600] {
        let mut envelope = message(r#""2026-10-25T02:30:00""#);
        envelope.arrival = ((seconds + 1) * 1_000_000_000).try_into().ok();
        let Ok(crate::Verdict::Forward(changes)) = pipeline.evaluate(&envelope, None) else {
            panic!("the message is not forwarded");
        };
        changes.apply(&mut envelope).unwrap();
        assert_eq!(envelope.payload, seconds.to_string());
    }
}

#[test]
fn duration_is_read_whole_or_not_at_all() {
    let minutes = |text: &str| eval("duration(json).getMinutes()", &format!("{text:?}"));
    for (text, expected) in [
        ("1h 30m", "90"),
        ("-1.5h", "-90"),
        (" 120000ms ", "2"),
        ("0", "0"),
    ] {
        assert_eq!(minutes(text), expected, "{text}");
    }
    for text in ["1h30", "5months", "1h, 30m", "1 5m", ""] {
        assert!(minutes(text).starts_with("`duration` failed"), "{text}");
    }
}

#[test]
fn value_without_fields_lacks_every_field() {
    for value in ["21.5", "null", "true", r#""on""#, "[1]"] {
        let nested = format!(r#"{{"a": {value}}}"#);
        for (text, payload) in [
            ("is_json && has(json.temp)", value),
            ("json.?temp.hasValue()", value),
            ("json[?'switch:0'].hasValue()", value),
            ("json[?1].hasValue()", value),
            ("[json].exists(v, has(v.temp))", value),
            ("has(json.a.temp)", &nested),
            ("json.?a.?temp.hasValue()", &nested),
            ("json.?a.b['c'].hasValue()", &nested),
        ] {
            assert_eq!(eval(text, payload), "false", "{text} of {payload}");
        }
    }
    assert_eq!(eval("json.?a[?0].b.value()", r#"{"a": [{"b": 7}]}"#), "7");
    assert!(eval("json.temp", "21.5").contains("does not apply to double"));
}

#[test]
fn white_space_around_a_number_is_ignored() {
    let text = "[double(json[0]), int(json[1]), uint(json[1]), double(' 6.3')]";
    assert_eq!(eval(text, r#"[" 6.3", "\t7 \r\n"]"#), "[6.3,7,7,6.3]");
    assert!(eval("int(json)", r#""1 000""#).starts_with("`int` failed"));
}

#[test]
fn whole_number_beyond_64_bits_keeps_its_digits() {
    let payload = r#"{"skipped": [1e30, "\"99999999999999999999", 77777777777777777777, nan],
        "max": 18446744073709551615, "double": 1e20, "low": -9223372036854775809,
        "a": 89441000301234567891, "b": 89441000301234567892}"#;
    for (text, expected) in [
        (
            "[json.a, json.b]",
            "[89441000301234567891,89441000301234567892]",
        ),
        (
            "[json.low, json.max, json.double]",
            "[-9223372036854775809,18446744073709551615,1e+20]",
        ),
        ("'sim.' + string(json.b)", "sim.89441000301234567892"),
        ("hash(json.a) == hash('89441000301234567891')", "true"),
        (
            "[json.a == json.b, json.a < json.b, 0 < json.a, json.low < 0]",
            "[false,true,true,true]",
        ),
        (
            "[int(json.a / 1e18), int(double(json.a) / 1e18)]",
            "[89,89]",
        ),
        (
            "json.a % 10",
            "`%` does not apply to an integer beyond 64 bits and int; it reads `json.a`",
        ),
    ] {
        assert_eq!(eval(text, payload), expected, "{text}");
    }
    let longer = format!(r#"{{"a": 1, "key": {}}}"#, "9".repeat(39));
    assert_eq!(eval("json.a", &longer), "1");
    assert!(eval("json", &longer).contains("more than 38 digits"));
}

#[test]
fn cbor_numbers_keep_their_digits() {
    for (hex, expected) in [
        ("fa41aa6666", "21.3"),
        ("fb40354cccc0000000", "21.299999237060547"),
        ("fa4ed2ab73", "1767225728.0"),
        ("c249010000000000000001", "18446744073709551617"),
        ("c24107", "7"),
    ] {
        let payload = HEXLOWER.decode(hex.as_bytes()).unwrap();
        assert_eq!(
            transform_to(None, "cbor", &payload).unwrap().payload,
            expected
        );
    }
}

#[test]
fn help_leads_to_the_fix() {
    for (text, expected) in [
        (
            "json.DS18B20-1.Temperature > 60",
            r#"write `json["DS18B20-1"]`"#,
        ),
        (
            "1 < json.params.switch:0.apower",
            r#"write `json.params["switch:0"]`"#,
        ),
        ("has(json.switch:0)", r#"`json[?"switch:0"].hasValue()`"#),
        ("has(json['a b'])", "hasValue()"),
        ("headers.x-site == 'ulm'", r#"write `headers["x-site"]`"#),
        ("json.1 > 0", r#"write `json["1"]`"#),
        ("json.température", r#"write `json["température"]`"#),
        ("json.a-1 > limit", "write `json.limit`"),
        ("json.id.toUpperCase()", "did you mean `_.upperAscii()`?"),
        ("round(json.temp)", "did you mean `math.round(_)`?"),
        (
            "json.id.starts_with('a')",
            "did you mean `_.startsWith(_)`?",
        ),
        ("json.id.replace('a')", "did you mean `_.replace(_, _)`?"),
        ("timestmap(json.time)", "did you mean `timestamp(_)`?"),
        (
            "json.harmonicMean()",
            "the page \"Filter and reshape messages\"",
        ),
    ] {
        let help = Expression::compile(text).unwrap_err().problem.help();
        assert!(help.contains(expected), "{text}: {help}");
    }
    let subtraction = pipeline("json.DS18B20-1");
    let error = subtraction
        .evaluate(&message(r#"{"DS18B20-1": 20}"#), None)
        .unwrap_err();
    assert!(error.to_string().ends_with(r#"`["DS18B20-1"]`"#), "{error}");
}
