//! Tests of `when`, `transform` and the other expressions of routes between real adapters.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::sync::Arc;

use tokio::time::Instant;
use weida_engine::access::auth::Identity;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::envelope::{Claims, SessionRef};
use weida_engine::message::form::attach_query;
use weida_engine::{DropCause, Envelope, GatewayId, Outcome, Reason, Topic};
use weida_gateway::config::RouteConfig;
use weida_gateway::route::rules::RouteRules;

use crate::common::config::{load_with, repository_path};

const BROKERS: &str = r#"
broker = [
    { name = "a", url = "mqtt://localhost:1", mqtt = { version = "5" } },
    { name = "b", url = "mqtt://localhost:2", mqtt = { version = "5" } },
    { name = "nats", url = "nats://localhost:3" },
    { name = "rabbit", url = "amqp://localhost:4" },
    { name = "bus", url = "amqp://localhost:5", protocol = "amqp10" },
    { name = "socket", url = "tcp://127.0.0.1:6", protocol = "zmq", pattern = "pub" },
]
[[route]]
name = "r"
from = { broker = "a", topic = "plant/#" }
"#;
const PEER: &str =
    "weida://sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd@hub:7443/in";

fn load(text: &str) -> Vec<RouteConfig> {
    let loaded = load_with(text, &[]);
    loaded
        .unwrap_or_else(|report| panic!("{}", report.to_text(false)))
        .0
        .routes
}

fn route(keys: &str) -> RouteConfig {
    load(&format!("{BROKERS}{keys}")).remove(0)
}

fn message(route: &RouteConfig, topic: &str, payload: &str) -> Envelope {
    let topic = Topic::new(route.route.source_syntax, topic);
    Envelope::new(topic, payload.to_owned().into(), Instant::now())
}

/// Applies the rules of `route`, and returns the destination name.
fn apply(
    route: &RouteConfig,
    all: &[RouteConfig],
    envelope: &mut Envelope,
) -> Result<String, (Outcome, Reason)> {
    RouteRules::new(route, all, GatewayId([1; 8]), Arc::default())
        .apply(envelope, Instant::now())?;
    Ok(route
        .route
        .destination_name(envelope, &route.sink.reserved)
        .unwrap())
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).unwrap().1.split_once(end).unwrap().0
}

#[test]
fn query_never_reaches_the_destination_and_is_stored_only_if_the_route_reads_it() {
    for (topic, is_stored) in [("{query.id}", true), ("{rest}", false)] {
        let route = route(&format!("to = {{ broker = 'b', topic = '{topic}' }}"));
        let mut envelope = message(&route, "plant/7", "body");
        attach_query(&mut envelope, "id=7&key=secret").unwrap();
        assert_eq!(apply(&route, &[], &mut envelope).unwrap(), "7");
        assert!(envelope.headers.is_empty() && envelope.payload == "body");
        assert_eq!(!envelope.into_original().headers.is_empty(), is_stored);
    }
}

#[test]
fn guide_example_filters_transforms_and_rejects() {
    let page = std::fs::read_to_string(repository_path("docs/guides/expressions.md")).unwrap();
    let route = load(between(&page, "```toml\n", "```")).remove(0);
    let run = |payload| {
        let mut envelope = message(&route, "sensors/7", payload);
        envelope
            .headers
            .push("content-encoding", "identity")
            .unwrap();
        (apply(&route, &[], &mut envelope), envelope)
    };
    let (name, hot) = run(r#"{"id": "press-7", "temp": 35}"#);
    assert_eq!(name.unwrap(), "alerts.press-7");
    assert_eq!(hot.payload, r#"{"device":"press-7","fahrenheit":95.0}"#);
    assert_eq!(hot.content_type.as_deref(), Some("application/json"));
    assert!(hot.headers.is_empty());
    assert_eq!(run(r#"{"temp": 29.5}"#).0.unwrap_err().0, Outcome::Filtered);
    let (error, unchanged) = run("{}");
    let (outcome, reason) = error.unwrap_err();
    assert_eq!(outcome, Outcome::Dropped(DropCause::BadPayload));
    assert_eq!(&*reason, between(&page, "```text\n", "\n```"));
    assert!(reason.remedy().is_some());
    assert_eq!(
        (&unchanged.payload[..], unchanged.headers.len()),
        (&b"{}"[..], 1)
    );
}

#[test]
fn cookbook_recipes_produce_what_they_state() {
    let page = std::fs::read_to_string(repository_path("docs/cookbook.md")).unwrap();
    let recipes = page
        .split("\n## ")
        .filter(|text| text.contains("weida-gateway routes test"));
    let recipes = recipes.map(|recipe| {
        let config = between(recipe, "```toml\n", "```").lines();
        let config =
            config.filter(|line| !line.starts_with("username") && !line.starts_with("password"));
        let route = load(&config.collect::<Vec<_>>().join("\n")).remove(0);
        let topic = between(recipe, "--topic ", " ");
        let payload = between(recipe, "--message '", "'");
        assert!(route.subscribes_to(topic));
        let mut envelope = message(&route, topic, payload);
        assert_eq!(
            apply(&route, &[], &mut envelope).unwrap(),
            between(recipe, "goes to `", "`")
        );
        assert_eq!(envelope.payload, between(recipe, "` as `", "`"));
    });
    assert_eq!(recipes.count(), 4);
}

#[test]
fn value_cannot_add_segments_or_wildcards_at_any_destination() {
    let peer = format!("weida = '{PEER}', topic = 'x.{{json.id}}'");
    for to in [
        "broker = 'b', topic = 'x/{json.id}'",
        "broker = 'nats', subject = 'x.{json.id}'",
        "broker = 'rabbit', exchange = 'e', topic = 'x.{json.id}'",
        "broker = 'bus', address = 'q', topic = 'x.{json.id}'",
        "broker = 'socket', topic = 'x.{json.id}'",
        &peer,
    ] {
        let route = route(&format!("to = {{ {to} }}\ntransform = '1'"));
        // A sink must not reuse the name of the previous message.
        assert!(!route.route.name_depends_only_on_topic());
        let syntax = route.sink.syntax;
        for id in ["7", "a.b/c", "#", "+", "*", ">", "a b", "%2E"] {
            let mut envelope = message(&route, "plant/1", &format!(r#"{{"id": "{id}"}}"#));
            let name = apply(&route, &[], &mut envelope).unwrap();
            let ["x", segment] = syntax.split(&name).collect::<Vec<_>>()[..] else {
                panic!("{to}: {name}");
            };
            assert!(!syntax.wildcards().contains(&Some(segment)), "{to}: {name}");
            let mut decoded = String::new();
            syntax.decode(segment, &mut decoded);
            let escaped: String = id.bytes().map(|byte| format!("%{byte:02X}")).collect();
            assert!(decoded == id || segment == escaped, "{to}: {name}");
        }
        let empty = message(&route, "plant/1", r#"{"id": ""}"#);
        let name = route.route.destination_name(&empty, &route.sink.reserved);
        assert_eq!(name.ok().as_deref(), to.contains("nats").then_some("x.%%"));
    }
}

#[test]
fn headers_and_ordering_key_are_computed_from_the_original_message() {
    let route = route(
        r#"to = { broker = "b" }
        transform = '"text"'
        ordering_key = "{json.id}"
        headers.remove = ["*"]
        headers.compute = { id = 'json.id', "was.site" = 'headers.site', unit = 'json.?unit' }"#,
    );
    let mut envelope = message(&route, "plant/1", r#"{"id": 7}"#);
    envelope.headers.push("site", "ulm").unwrap();
    apply(&route, &[], &mut envelope).unwrap();
    assert_eq!(
        envelope.headers.iter().collect::<Vec<_>>(),
        [("id", "7"), ("was.site", "ulm")]
    );
    assert_eq!(envelope.ordering_key.as_deref(), Some(&b"7"[..]));
}

#[test]
fn transform_keeps_every_digit_of_a_number() {
    let route = route("to.broker = 'b'\ntransform = 'json'");
    let numbers = "[94.52706955539223,23.308445025757262]";
    let mut envelope = message(&route, "plant/1", numbers);
    apply(&route, &[], &mut envelope).unwrap();
    assert_eq!(envelope.payload, numbers);
}

#[test]
fn deletion_skips_the_expressions_that_need_its_payload() {
    let keys =
        "when = 'json.on && segments[1] == \"1\"'\ntransform = '[1]'\nordering_key = '{json.id}'";
    for (name, topic, expected) in [
        ("{topic}", "plant/1", Ok("plant/1".to_owned())),
        ("{topic}", "plant/2", Err(Outcome::Filtered)),
        ("{json.id}", "plant/1", Err(Outcome::Filtered)),
    ] {
        let route = route(&format!(
            "to = {{ broker = 'b', topic = '{name}' }}\n{keys}"
        ));
        for (header, value) in [("mqtt.retain", "1"), ("kafka-tombstone", "true")] {
            let mut envelope = message(&route, topic, "");
            envelope.headers.push(header, value).unwrap();
            assert_eq!(
                apply(&route, &[], &mut envelope).map_err(|error| error.0),
                expected
            );
            assert!(envelope.payload.is_empty());
        }
    }
}

#[test]
#[cfg(all(feature = "http", feature = "kafka", feature = "postgres"))]
fn deletion_goes_only_where_it_means_something() {
    const BROKERS: &str = "broker = [
        { name = 'a', url = 'mqtt://localhost:1' },
        { name = 'b', url = 'mqtt://localhost:2' },
        { name = 'nats', url = 'nats://localhost:3' },
        { name = 'rabbit', url = 'amqp://localhost:4' },
        { name = 'kafka', url = 'kafka://localhost:5' },
        { name = 'hook', url = 'http://localhost:6' },
        { name = 'db', url = 'postgres://gateway@localhost:7/plant' },
    ]";
    // The payload toward a destination that deletes, and toward one that takes an empty message.
    let rules = [
        ("", Some(""), Some("")),
        ("when = 'json.on'", Some(""), None),
        ("when = 'double(string(payload)) > 30'", Some(""), None),
        ("when = 'size(payload) == 0'", Some(""), Some("")),
        ("when = 'size(payload) > 0'", None, None),
        ("transform = 'json.after'", Some(""), None),
        ("transform = '[string(payload)]'", Some(""), None),
        ("transform = 'topic'", Some(""), Some("plant/1")),
        ("split = 'json.items'", Some(""), None),
        ("ordering_key = '{json.id}'", Some(""), None),
    ];
    let peer = format!("weida = '{PEER}'");
    for (to, can_delete) in [
        ("broker = 'b'", Some(true)),
        ("broker = 'kafka', topic = 't'", Some(true)),
        ("broker = 'nats', bucket = 'b'", Some(true)),
        (&peer, Some(true)),
        ("broker = 'nats'", Some(false)),
        ("broker = 'rabbit', queue = 'q'", Some(false)),
        ("broker = 'hook'", Some(false)),
        ("broker = 'hook', batch = {}", None),
        ("broker = 'db', table = 't'", None),
    ] {
        for (keys, if_deleting, if_empty) in rules {
            let text = format!(
                "{BROKERS}\n[[route]]\nname = 'r'\nfrom = {{ broker = 'a', topic = '#' }}\n\
                 to = {{ {to} }}\n{keys}"
            );
            let route = load(&text).remove(0);
            let mut envelope = message(&route, "plant/1", "");
            envelope.mark_deletion().unwrap();
            let result = apply(&route, &[], &mut envelope).map_err(|error| error.0);
            let result = result.map(|_| str::from_utf8(&envelope.payload).unwrap());
            let expected = match can_delete {
                Some(true) => if_deleting,
                Some(false) => if_empty,
                None => None,
            };
            assert_eq!(result, expected.ok_or(Outcome::Filtered), "{to}; {keys}");
        }
    }
}

#[test]
#[cfg(feature = "http")]
fn deletion_skips_when_only_toward_its_own_name_also_across_a_path() {
    const BROKERS: &str = "broker = [
        { name = 'a', url = 'mqtt://localhost:1' },
        { name = 'b', url = 'mqtt://localhost:2' },
        { name = 'hook', url = 'http://localhost:3' },
    ]";
    let table = |name: &str, from: &str, to: &str, keys: &str| {
        format!("[[route]]\nname = '{name}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n{keys}\n")
    };
    for (to, keys, arrives) in [
        ("broker = 'b'", "when = 'json.on'", true),
        ("broker = 'b', topic = 'alerts'", "when = 'json.on'", false),
        (
            "broker = 'b', topic = 'alerts'",
            "transform = 'json.on'",
            true,
        ),
        ("broker = 'hook'", "when = 'json.on'", false),
        ("broker = 'hook'", "transform = 'json.on'", false),
        ("broker = 'hook'", "", true),
    ] {
        let source = "broker = 'a', topic = '#'";
        let direct = table("r", source, to, keys);
        let split = |write: &str, read: &str| {
            table(
                "w",
                source,
                &format!("weida = '/p', pattern = '{write}'"),
                keys,
            ) + &table("r", &format!("weida = '/p', pattern = '{read}'"), to, "")
        };
        for tables in [
            direct,
            split("publish", "subscribe"),
            split("queue", "queue"),
        ] {
            let all = load(&format!("{BROKERS}\n{tables}"));
            let mut envelope = message(&all[0], "plant/1", "");
            envelope.mark_deletion().unwrap();
            let passes = all
                .iter()
                .all(|route| apply(route, &all, &mut envelope).is_ok());
            assert_eq!(passes, arrives, "{tables}");
        }
    }
}

#[test]
fn writer_stores_the_claims_that_a_reader_of_its_path_needs() {
    let all = load(&format!(
        "{BROKERS}to = {{ weida = '/jobs', pattern = 'queue' }}
        [[route]]\nname = 'worker'\nfrom = {{ weida = '/jobs', pattern = 'queue' }}
        to.broker = 'b'\nwhen = 'claims.level > 2'"
    ));
    let token = serde_json::json!({ "level": 3, "mail": "a@b" });
    let identity = Identity::user("ann").with_json_claims(token.as_object().unwrap());
    let mut envelope = message(&all[0], "plant/1", "open");
    envelope.session = Some(Arc::new(SessionRef {
        adapter: "mqtt",
        listener: "devices".into(),
        principal: None,
        claims: Some(identity.shared_claims()),
        client_id: "7".into(),
        address: None,
    }));
    apply(&all[0], &all, &mut envelope).unwrap();
    let stored = Claims::from(identity.shared_claims().to_row());
    assert_eq!(Vec::from_iter(stored.json()), [("level", "3")]);
}

#[test]
fn attribute_of_a_cloud_event_obeys_the_header_rules_of_an_earlier_route() {
    let all = load(&format!(
        "{BROKERS}to.weida = '{PEER}'
        headers.set = {{ site = 'ulm', source = '/ulm', ce-tenant = 'shop' }}
        headers.compute.ce-user = 'null'
        headers.remove = ['ce-secret*']"
    ));
    let mut envelope = message(&all[0], "plant/1", "open");
    for name in "specversion id source type tenant user secrets site".split(' ') {
        envelope.headers.push(name, "sent").unwrap();
    }
    apply(&all[0], &all, &mut envelope).unwrap();
    assert_eq!(envelope.headers.get("id"), Some("sent"));
    let event = envelope.to_binding(Binding::Http);
    let mut headers = Vec::from_iter(event.headers.iter());
    headers.sort_unstable();
    let expected = [
        ("ce-id", "sent"),
        ("ce-source", "/ulm"),
        ("ce-specversion", "sent"),
        ("ce-tenant", "shop"),
        ("ce-type", "sent"),
        ("site", "ulm"),
    ];
    assert_eq!(headers, expected);
}

#[test]
fn echo_of_a_transformed_message_is_filtered_not_rejected() {
    let all = load(&format!(
        r#"{BROKERS}to = {{ broker = "b" }}
        transform = '{{"f": json.c}}'
        [[route]]
        name = "back"
        from = {{ broker = "b", topic = "plant/#" }}
        to = {{ broker = "a" }}
        when = 'json.c > 0'"#
    ));
    let mut envelope = message(&all[0], "plant/1", r#"{"c": 1}"#);
    apply(&all[0], &all, &mut envelope).unwrap();
    assert_eq!(
        apply(&all[1], &all, &mut envelope).unwrap_err().0,
        Outcome::Filtered
    );
}

#[test]
#[cfg(feature = "http")]
fn route_cannot_read_a_credential_that_its_listener_drops() {
    for keys in [
        r#"when = 'headers["x-token"] == "t"'"#,
        r#"when = '"x-token" in headers'"#,
        "to.topic = '{meta.x-token}'",
        r#"to.topic = '{headers["x-token"]}'"#,
    ] {
        let is_rejected = |kept| {
            let text = format!(
                "{BROKERS}to.broker = 'b'\n[[listener]]\nname = 'web'\nprotocol = 'http'\n\
                 bind = '127.0.0.1:8080'\nauth = ['anonymous']\n[[route]]\nname = 'hook'\n\
                 from = {{ listener = 'web', keep_headers = [{kept}] }}\nto.broker = 'b'\n{keys}"
            );
            load_with(&text, &[])
                .is_err_and(|report| report.iter().any(|error| error.code == "E058"))
        };
        assert_eq!(["", "'X-Token'"].map(is_rejected), [true, false], "{keys}");
    }
}

#[test]
fn credentials_of_http_are_kept_only_by_name_and_where_they_can_arrive() {
    for (auth, kept, read, url, expected) in [
        ("anonymous", "cookie", "cookie", "mqtt://localhost", &[][..]),
        (
            "anonymous",
            "Authorization",
            "authorization",
            "mqtt://localhost",
            &[],
        ),
        ("anonymous", "*", "cookie", "mqtt://localhost", &["E058"]),
        (
            "anonymous",
            "cookie",
            "cookie",
            "http://localhost",
            &["W015"],
        ),
        (
            "anonymous",
            "set-cookie",
            "set-cookie",
            "mqtt://localhost",
            &["E011"],
        ),
        (
            "password",
            "authorization",
            "authorization",
            "mqtt://localhost",
            &["E011"],
        ),
    ] {
        let text = format!(
            "[[broker]]\nname = 'b'\nurl = '{url}'
            [[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '127.0.0.1:8080'\nauth = ['{auth}']
            [[route]]\nname = 'hook'\nfrom = {{ listener = 'web', keep_headers = ['{kept}'] }}
            to.broker = 'b'\nwhen = '\"{read}\" in headers'"
        );
        let folder = tempfile::tempdir().unwrap();
        let report = crate::files::diagnostics_for(folder.path(), &text);
        let mut codes = Vec::from_iter(report.entries().iter().map(|entry| entry.code));
        codes.retain(|code| ["E011", "E058", "W015"].contains(code));
        assert_eq!(codes, expected, "{text}");
    }
}

/// Returns a configuration with one route from MQTT to the HTTP `path`, with further `keys`.
fn route_to_http(path: &str, keys: &str) -> String {
    format!(
        "[[broker]]
        name = 'in'
        url = 'mqtt://localhost'
        [[broker]]
        name = 'out'
        url = 'http://localhost'
        [[route]]
        name = 'r'
        from = {{ broker = 'in', topic = 'lamps/+' }}
        to = {{ broker = 'out', path = '{path}' }}
        {keys}"
    )
}

#[test]
fn interval_needs_an_ordering_key_if_an_http_query_may_have_readings() {
    for (value, key, is_valid) in [
        ("{json.on}", "", false),
        ("{json.on}", "ordering_key = '{topic}'", true),
        ("{topic}", "", true),
    ] {
        let keys = format!("report.min_interval = '1s'\n{key}");
        let text = route_to_http(&format!("/set?v={value}"), &keys);
        assert_eq!(load_with(&text, &[]).is_ok(), is_valid, "{text}");
    }
}

#[test]
fn report_is_rejected_if_a_name_could_hide_or_reorder_changes() {
    const INTERVAL: &str = "report.min_interval = '1s'";
    const KEY: &str = "ordering_key = '{json.id}'";
    for (name, on_change, keys, is_valid) in [
        ("{json.on}", "payload", ["", ""], false),
        ("{json.on}", "json", ["", ""], false),
        ("{json.on}", "[json.on, json.level]", ["", ""], false),
        ("{json.on}", "payload", [KEY, ""], true),
        ("{json.on}", "payload", [KEY, INTERVAL], false),
        ("{json.on}", "json.on", ["", ""], true),
        ("{json.on}", "json.on", ["", INTERVAL], false),
        ("{json.id}", "payload", [KEY, INTERVAL], true),
        ("{json.a.id}", "json.a.on", ["", INTERVAL], true),
        ("{topic}", "payload", ["", INTERVAL], true),
    ] {
        let keys = format!("report.on_change = '{on_change}'\n{}", keys.join("\n"));
        let text = route_to_http(&format!("/set/{name}"), &keys);
        assert_eq!(load_with(&text, &[]).is_ok(), is_valid, "{text}");
    }
}

#[test]
fn diagnostics_point_into_the_expression() {
    for (keys, marked) in [
        ("to.broker = 'b'\nwhen = 'json.a > tmep'", "tmep'"),
        ("to.broker = 'b'\ntransform = '''\n[1,\n  nope]'''", "nope]"),
        (
            "to.broker = 'b'\nheaders.compute.id = 'json.id.nope()'",
            "nope()",
        ),
        ("to = { broker = 'b', topic = 'x/{1 + json..id}' }", ".id}"),
        (
            "to.broker = 'b'\nsplit = 'json'\nreport = { min_interval = '1s' }",
            "report =",
        ),
        (
            "to = { broker = 'b', topic = '{meta.id}' }\nheaders.compute.id = 'json.id'",
            "'{meta.id}'",
        ),
        (
            "to = { broker = 'b', topic = '{meta.id}' }\nheaders.compute.Id = 'json.id'",
            "'{meta.id}'",
        ),
        (
            "to = { broker = 'b', topic = '{meta.id}' }\nheaders.set.Id = '1'",
            "'{meta.id}'",
        ),
        (
            "to = { broker = 'b', topic = '{meta.id}' }\nheaders.remove = ['I*']",
            "'{meta.id}'",
        ),
    ] {
        let text = format!("{BROKERS}{keys}");
        let report = load_with(&text, &[]).unwrap_err();
        let error = report.iter().find(|error| error.code == "E058");
        let error = error.unwrap_or_else(|| panic!("{}", report.to_text(false)));
        let line = text.lines().nth(error.line - 1).unwrap();
        assert!(
            line[error.col - 1..].starts_with(marked),
            "{}",
            report.to_text(false)
        );
    }
}

/// Returns the errors of a route with these keys.
fn errors(keys: &str) -> String {
    let loaded = load_with(&format!("{BROKERS}{keys}"), &[]);
    loaded.err().unwrap().to_text(false)
}

#[test]
fn lookup_table_gives_names_and_payloads() {
    let to = "to = { broker = 'b', topic = 'x/{lookup.lines[segments[1]].site}' }";
    let keys = "transform = 'json * lookup.lines[segments[1]].scale'";
    let table = "lookup.lines = { 7 = { site = 'ulm', scale = 0.5 } }";
    let route = route(&format!("{to}\n{keys}\n{table}"));
    let mut envelope = message(&route, "plant/7", "43");
    assert_eq!(apply(&route, &[], &mut envelope).unwrap(), "x/ulm");
    assert_eq!(envelope.payload, "21.5");
    let misspelled = errors(&format!("{to}\nlookup.line = {{}}"));
    assert!(misspelled.contains("no `lookup.lines`"), "{misspelled}");
}

#[test]
fn rate_may_be_below_one_a_second() {
    let rate = |text| {
        let route = route(&format!("to.broker = 'b'\nrate_limit.per_second = {text}"));
        route.settings.rate
    };
    assert_eq!(
        rate("0.5"),
        Some(weida_engine::engine::Rate::new(0.5, 1).unwrap())
    );
    assert_eq!(rate("0"), None);
    let errors = errors("to.broker = 'b'\nrate_limit.per_second = 1e-9");
    assert!(errors.contains("per_second = 0.00001"), "{errors}");
}

#[test]
fn result_of_the_wrong_type_is_a_configuration_error() {
    for keys in [
        "to.broker = 'b'\nwhen = 'json.temp + 1'",
        "to.broker = 'b'\nheaders.compute.raw = 'payload'",
        "to = { broker = 'b', topic = 'x/{segments}' }",
    ] {
        let errors = errors(keys);
        assert!(errors.contains("can never work: the result is"), "{errors}");
    }
}

#[test]
fn protobuf_types_come_from_a_descriptor_file() {
    // `package app; message Reading { int32 id = 1; }`
    let descriptors = b"\x0a\x27\x0a\x01a\x12\x03app\x22\x15\x0a\x07Reading\x12\x0a\x0a\x02id\x18\x01\x20\x01\x28\x05b\x06proto\x33";
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("app.desc");
    std::fs::write(&file, descriptors).unwrap();
    let keys = |types: &str| {
        format!(
            "to = {{ broker = 'b', topic = 'x/{{protobuf.id}}' }}\n\
             transform = '{{\"id\": protobuf.id + 1}}'\n\
             protobuf = {{ descriptor_file = {file:?}, {types} }}"
        )
    };
    let route = route(&keys("read = 'app.Reading', write = 'app.Reading'"));
    let mut envelope = message(&route, "plant/7", "\x08\x07");
    assert_eq!(apply(&route, &[], &mut envelope).unwrap(), "x/7");
    assert_eq!(envelope.payload, "\x08\x08");
    let misspelled = keys("read = 'app.Reading'").replace("protobuf.id +", "protobuf.nope +");
    assert!(errors(&misspelled).contains("has no field `nope`"));
    assert!(errors(&keys("read = 'Reading'")).contains("only `app.Reading`"));
    assert!(errors(&keys("write = 'app.Reading'")).contains("type of `protobuf` is unknown"));
}

#[test]
fn otherwise_takes_what_no_route_of_the_same_source_takes() {
    let routes = load(&format!(
        r#"{BROKERS}to.broker = "b"
        otherwise = true
        [[route]]
        name = "hot"
        from = {{ broker = "a", topic = "plant/+/temp", qos = 0 }}
        when = "json > 30"
        to.broker = "nats"
        [[route]]
        name = "logs"
        from = {{ broker = "a", topic = ["plant/log"] }}
        to.broker = "nats"
        [[route]]
        name = "elsewhere"
        from = {{ broker = "b", topic = "plant/#" }}
        to.broker = "nats"
        "#
    ));
    for (topic, payload, is_taken) in [
        ("plant/1/temp", "31", false),
        ("plant/log", "", false),
        ("plant/1/temp", "30", true),
        ("plant/1/temp", "not JSON", true),
        ("plant/1/rpm", "31", true),
    ] {
        let result = apply(&routes[0], &[], &mut message(&routes[0], topic, payload));
        let expected = if is_taken {
            Ok(topic.to_owned())
        } else {
            Err(Outcome::Filtered)
        };
        assert_eq!(
            result.map_err(|(outcome, _)| outcome),
            expected,
            "{topic} {payload}"
        );
    }
}

#[test]
fn otherwise_neither_joins_nor_shares_queues() {
    let routes = |queue: &str| {
        let route = |name, queue, key| {
            format!(
                "[[route]]\nname = '{name}'\nfrom = {{ broker = 'rabbit', queue = '{queue}' }}\n\
                 to = {{ broker = 'b', topic = 'x' }}\n{key}\n"
            )
        };
        let rest = route("rest", queue, "otherwise = true");
        format!(
            "to.broker = 'nats'\n{}{rest}",
            route("hot", "q", "when = 'json > 30'")
        )
    };
    assert!(errors(&routes("q")).contains("share one queue"));
    assert!(
        load(&format!("{BROKERS}{}", routes("other")))[2]
            .alternatives
            .is_empty()
    );
}

#[test]
fn template_examples_give_the_documented_names() {
    let page = std::fs::read_to_string(repository_path("docs/guides/templates.md")).unwrap();
    let rows = page.lines().filter(|line| line.starts_with("| `plant/"));
    let rows = rows.map(|row| {
        let cells = Vec::from_iter(row.split('|').map(|cell| cell.trim_matches([' ', '`'])));
        let ["", filter, topic, destination, template, name, ""] = cells[..] else {
            panic!("{row}");
        };
        let target = match destination {
            "MQTT" => "broker = 'b', topic",
            "RabbitMQ" => "broker = 'rabbit', exchange = 'e', topic",
            _ => "broker = 'nats', subject",
        };
        let source = BROKERS.replace("plant/#", filter);
        let route = load(&format!("{source}to = {{ {target} = '{template}' }}")).remove(0);
        let mut envelope = message(&route, topic, "");
        assert_eq!(apply(&route, &[], &mut envelope).unwrap(), name);
    });
    assert!(rows.count() >= 6);
}
