//! Makes typical mistakes in the twelve-line example bridge, and checks that following the help
//! text fixes them.

use toml::{Table, Value};
use weida_gateway::config::{Diagnostic, Severity};

use crate::common::config::{Loaded, assert_valid, diagnostics, load_with, repository_path};

/// Returns the first example of the quick start.
fn example_bridge() -> String {
    let page =
        std::fs::read_to_string(repository_path("docs/guides/quick-start.md")).expect("the page");
    let example = page
        .split("```toml\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next());
    example.expect("an example").to_owned()
}

fn check(text: &str) -> Loaded {
    load_with(text, &[("RABBIT_PASSWORD", "guest"), ("PASSWORD", "guest")])
}

/// Replaces `good` with `bad` in the bridge, and returns the text and its only error.
#[track_caller]
fn error_after_replacing(good: &str, bad: &str) -> (String, Diagnostic) {
    assert!(example_bridge().contains(good), "{good}");
    let text = example_bridge().replacen(good, bad, 1);
    let found = diagnostics(check(&text));
    assert_eq!(found.error_count(), 1, "{bad}\n{}", found.to_text(false));
    let error = found.iter().find(|entry| entry.severity == Severity::Error);
    (text, error.expect("one error").clone())
}

const MQTT_URL: &str = "url = \"mqtt://localhost\"";
const AMQP_URL: &str = "url = \"amqp://localhost\"";
const ROUTE: &str = "name = \"readings\"";

#[test]
fn twelve_lines_are_a_complete_bridge() {
    assert_eq!(
        example_bridge()
            .lines()
            .filter(|line| !line.is_empty())
            .count(),
        12
    );
    let config = assert_valid(check(&example_bridge()));
    assert_eq!(
        config.routes[0].route.delivery().to_string(),
        "at-least-once"
    );
}

#[test]
fn assignment_in_the_help_fixes_the_error() {
    for (line, wrong) in [
        (AMQP_URL, "protocol = \"amqp\""),
        (AMQP_URL, "protocol = \"AMQP 0-9-1\""),
        (MQTT_URL, "protocol = \"mqtt5\""),
        (MQTT_URL, "protocol = \"mqtts\""),
        (MQTT_URL, "connect_timeout = 30"),
        (MQTT_URL, "connect_timeout = \"5000\""),
        (MQTT_URL, "connect_timeout = \"2h\""),
        (MQTT_URL, "required = \"yes\""),
        (MQTT_URL, "mqtt.version = 5"),
        (MQTT_URL, "mqtt.client_id = 7"),
        (ROUTE, "max_message_bytes = 1048576"),
        (ROUTE, "max_message_bytes = \"8M\""),
        (ROUTE, "max_in_flight = 0"),
        (ROUTE, "max_in_flight = \"10\""),
        (ROUTE, "buffer = 1000"),
        (ROUTE, "rate_limit = 100"),
        (ROUTE, "where = \"temp > 30\""),
        (ROUTE, "enabled = 1"),
        (ROUTE, "report = true"),
        (ROUTE, "spool = true"),
    ] {
        let (text, error) = error_after_replacing(line, &format!("{line}\n{wrong}"));
        let advised = error.help.split('`').find(|part| part.contains(" = "));
        let advised = advised.unwrap_or_else(|| panic!("{wrong}: {}", error.help));
        let parent = wrong.split(' ').next().and_then(|key| key.rsplit_once('.'));
        let parent = parent
            .map(|(parent, _)| format!("{parent}."))
            .unwrap_or_default();
        let fixed = check(&text.replace(wrong, &format!("{parent}{advised}")));
        assert!(
            fixed.is_ok(),
            "{wrong}, {advised}: {}",
            diagnostics(fixed).to_text(false)
        );
    }
}

#[test]
fn help_names_the_intended_key_or_value() {
    let with = |line: &str, added: &str| error_after_replacing(line, &format!("{line}\n{added}")).1;
    for (error, expected) in [
        (
            with(AMQP_URL, "protocol = 'amqp'"),
            "\"amqp091\"` for AMQP 0-9-1, or `protocol = \"amqp10\"",
        ),
        (
            with(MQTT_URL, "client_id = 'a'"),
            "move it to `mqtt = { ... }` in the `[[broker]]`",
        ),
        (
            with(MQTT_URL, "mqtt.username = 'a'"),
            "move it to the `[[broker]]` table itself",
        ),
        (with(MQTT_URL, "port = 1883"), "part of `url`"),
        (with(AMQP_URL, "client_id = 'a'"), "applies only to mqtt"),
        (
            with(ROUTE, "data_dir = 'a'"),
            "move it to the table `[gateway]`",
        ),
        (with(ROUTE, "qos = 1"), "move it to `from = { ... }`"),
        (
            with(ROUTE, "delivery = 'at_least_once'"),
            "did you mean \"at-least-once\"?",
        ),
        (
            error_after_replacing(
                "\"readings\" }",
                "\"readings\", delivery = 'at-least-once' }",
            )
            .1,
            "the `[[route]]` table itself",
        ),
        (
            error_after_replacing("[[broker]]", "data_dir = 'a'\n[[broker]]").1,
            "move it to the table `[gateway]`",
        ),
        (
            error_after_replacing("[[route]]", "[route]").1,
            "`[[route]]`, with double brackets",
        ),
        (
            error_after_replacing("[[route]]", "[[routes]]").1,
            "did you mean `route`?",
        ),
        (
            error_after_replacing("url = \"mqtt", "ulr = \"mqtt").1,
            "did you mean `url`?",
        ),
        (
            error_after_replacing("mqtt://", "mqqt://").1,
            "did you mean `mqtt://`?",
        ),
        (error_after_replacing("mqtt://", "").1, "`mqtt://`"),
        (
            error_after_replacing("password_env", "password").1,
            "`password_env = \"PASSWORD\"`",
        ),
        (
            error_after_replacing("amqp://", "amqp://guest:guest@").1,
            "`username",
        ),
        (
            error_after_replacing(MQTT_URL, "host = 'plant'\nport = 1883").1,
            "`url = \"mqtt://plant:1883\"`",
        ),
        (with(MQTT_URL, "tls = true"), "the scheme of `url`"),
        (
            error_after_replacing("mqtt://localhost", "tcp://plant:1883").1,
            "`url = \"mqtt://plant:1883\"`",
        ),
        (
            with(MQTT_URL, "keepalive = '5s'"),
            "rename it to `mqtt.keep_alive`",
        ),
        (
            error_after_replacing("\"RABBIT_", "\"$RABBIT_").1,
            "only its name, without `$`",
        ),
    ] {
        assert!(error.help.contains(expected), "{expected}: {error:#?}");
    }
}

const TO: &str = "to = { broker = \"rabbit\", queue = \"readings\" }";

/// Cases of the form (line in the example, mistake, expected part of the help, corrected text). The
/// mistake and the corrected text replace the line, unless they start with `+`, which adds them
/// after it.
#[rustfmt::skip]
const CASES: &[(&str, &str, &str, &str)] = &[
    (TO, "to = { broker = 'nats', subject = 'a', stream = 'S' }",
        "`expect_stream`", "to = { broker = 'nats', subject = 'a', expect_stream = 'S' }"),
    (ROUTE, "+buffer = { type = 'disk' }", "`overflow = \"spill\"`", "+overflow = 'spill'"),
    (AMQP_URL, "+prefetch = 10", "if that uses amqp091; otherwise remove it", "+"),
    (MQTT_URL, "+prefetch = 10", "remove it; the keys here", "+"),
    (TO, "to = { broker = 'nats', subject = 'a/{topic}' }",
        "\"a.{topic}\"", "to = { broker = 'nats', subject = 'a.{topic}' }"),
    (TO, "to = { broker = 'nats', subject = 'a.{{topic}}' }",
        "\"a.{topic}\"", "to = { broker = 'nats', subject = 'a.{topic}' }"),
    (TO, "to = { broker = 'nats', subject = 'a/{{ topic }}' }",
        "\"a.{topic}\"", "to = { broker = 'nats', subject = 'a.{topic}' }"),
    (ROUTE, "+max_message_bytes = '10M'", "\"10MiB\"", "+max_message_bytes = '10MiB'"),
    (ROUTE, "+max_message_bytes = '1.5 mb'", "\"1536KiB\"", "+max_message_bytes = '1536KiB'"),
    (ROUTE, "+max_message_bytes = '10G'", "from \"1B\" to \"1GiB\"", "+max_message_bytes = '1MiB'"),
    (MQTT_URL, "+connect_timeout = '2 Min'", "\"2m\"", "+connect_timeout = '2m'"),
    (MQTT_URL, "+connect_timeout = '2M'", "\"2m\"", "+connect_timeout = '2m'"),
    (AMQP_URL, "url = 'amqp10://localhost:5672'",
        "`amqp://`, and add `protocol = \"amqp10\"`", "+protocol = 'amqp10'"),
    (TO, "to = { broker = 'rabbit', queue = 'q', declare = true }",
        "`declare = {}`", "to = { broker = 'rabbit', queue = 'q', declare = {} }"),
    (ROUTE, "+dead_letter = 'dlq'",
        "`dead_letter = { to = \"store\" }`", "+dead_letter = { to = 'store' }"),
    (ROUTE, "+retry = true", "`retry = {}`; the keys", "+retry = {}"),
    (ROUTE, "+rate_limit = '10/s'", "per_second = 10", "+rate_limit = { per_second = 10 }"),
    (ROUTE, "+ordering = true", "\"per-key\"", "+ordering = 'per-key'"),
    (TO, "to = { broker = 'web', subject = 'a' }", "`path`", "to = { broker = 'web', path = '/a' }"),
    (TO, "to = { broker = 'web', batch = { format = 'influx', time = 'now' } }", "{json.time}",
        "to = { broker = 'web', batch = { format = 'influx', time = '{json.time}' } }"),
    (ROUTE, "+window = '1m'", "remove it; `report.every`", "+"),
    (MQTT_URL, "url = 'tcp://plant:1884'", "for ZeroMQ, add `pattern`", "url = 'mqtt://plant:1884'"),
    (ROUTE, "+dedup = false", "remove it", "+"),
    (TO, "to = { broker = 'rabbit', exchange = 'e', subject = 'a' }",
        "`topic`", "to = { broker = 'rabbit', exchange = 'e', topic = 'a' }"),
    (MQTT_URL, "+cleansession = true", "`mqtt.clean_start`", "+mqtt.clean_start = true"),
    (MQTT_URL, "servers = ['mqtt://localhost']",
        "rename it to `url`", "url = ['mqtt://localhost']"),
    (TO, "to = { broker = 'rabbit', exchange = 'e', bind = 5 }",
        "`bind = { queue = ", "to = { broker = 'rabbit', exchange = 'e', bind = { queue = 'q' } }"),
    (TO, "to = { listener = 5 }", "replace it with `broker = \"nats\"`", "to = { broker = 'nats' }"),
    (TO, "to = { wieda = '/a' }", "did you mean `weida`?", "+"),
    (MQTT_URL, "protocol = 'zmq'", "`url = \"tcp://localhost:PORT\"`", "+"),
    (MQTT_URL, "+tls = true", "`mqtts://`", "url = 'mqtts://localhost'"),
    (TO, "to = 'amqp://localhost'", "broker = \"rabbit\"", "+"),
    (TO, "to = 'amqp://elsewhere'", "add a `[[broker]]`", "+"),
    (TO, "to = [{ broker = 'rabbit' }, { broker = 'nats' }]",
        "one `[[route]]` per destination", "+"),
];

#[test]
fn advice_fits_the_protocol_and_works() {
    let base = example_bridge() + "[[broker]]\nname = 'nats'\nurl = 'nats://localhost'\n";
    let base = "[[broker]]\nname = 'web'\nurl = 'http://localhost'\n".to_owned() + &base;
    for (line, wrong, expected, fixed) in CASES {
        let with =
            |text: &str| check(&base.replace(line, &text.replace('+', &format!("{line}\n"))));
        let found = diagnostics(with(wrong));
        let is_advised = found.iter().any(|entry| entry.help.contains(expected));
        assert!(is_advised, "{wrong}\n{}", found.to_text(false));
        let found = diagnostics(with(fixed));
        assert!(!found.has_errors(), "{fixed}\n{}", found.to_text(false));
    }
}

#[test]
fn single_brackets_on_two_brokers_are_explained() {
    let found = diagnostics(check(&example_bridge().replace("[[broker]]", "[broker]")));
    assert!(
        found.entries()[0].help.contains("`[[broker]]`"),
        "{}",
        found.to_text(false)
    );
}

#[test]
fn no_diagnostic_shows_a_password() {
    for (good, bad) in [
        ("amqp://", "amqp://me:hunter2@"),
        ("amqp://", "amqp://me:hunter2/x@"),
        ("amqp://", "me:hunter2@"),
        (
            "password_env = \"RABBIT_PASSWORD\"",
            "password = \"hunter2\"",
        ),
        (
            "password_env = \"RABBIT_PASSWORD\"",
            "pasword = \"hunter2\"",
        ),
        (
            "password_env = \"RABBIT_PASSWORD\"",
            "password = [\"hunter2\"]",
        ),
        ("password_env = \"RABBIT_PASSWORD\"", "password = hunter2"),
        ("password_env = \"RABBIT_PASSWORD\"", "pass = 'hunter2'"),
        ("password_env = \"RABBIT_PASSWORD\"", "password: hunter2"),
    ] {
        let found = check(&example_bridge().replace(good, bad)).expect_err(bad);
        let printed = found.to_text(false) + &found.to_json();
        assert!(!printed.contains("hunter2"), "{printed}");
    }
}

#[test]
fn advice_for_listeners_ends_the_problem() {
    let base = "[[acl]]\nprincipals = ['anonymous']\npublish = ['#']\n\
                [[listener]]\nname = 'l'\nprotocol = 'mqtt'\nbind = 'unix:/run/l.sock'\n";
    let anonymous = "auth = ['anonymous']\n";
    let unused_rule = format!("{anonymous}[[acl]]\nprincipals = ['user:a']\npublish = ['a']");
    let cycle = format!(
        "{anonymous}[[route]]\nname = 'r'\nfrom = {{ listener = 'l', topic = 'in' }}\n\
         to = {{ listener = 'l', topic = 'out' }}\ndead_letter.to = {{ listener = 'l' }}\n"
    );
    let allowed_cycle = format!("{cycle}allow_cycle = true");
    for (wrong, advice, fixed) in [
        (
            "auth = ['unix-peer', 'anonymous']",
            "remove \"anonymous\" or",
            anonymous,
        ),
        (&*unused_rule, "remove this `[[acl]]`", anonymous),
        (&*cycle, "`allow_cycle = true`", &*allowed_cycle),
    ] {
        let found = diagnostics(check(&format!("{base}{wrong}")));
        let is_advised = found.iter().any(|entry| entry.help.contains(advice));
        assert!(is_advised, "{wrong}\n{}", found.to_text(false));
        let found = diagnostics(check(&format!("{base}{fixed}")));
        assert!(!found.has_errors(), "{fixed}\n{}", found.to_text(false));
    }
}

/// Returns the table `depth` steps along a diagnostic's `path`.
fn table_at<'a>(root: &'a mut Value, path: &[&str], depth: usize) -> Option<&'a mut Table> {
    let step = |value: &'a mut Value, part: &&str| match value {
        Value::Array(items) => {
            let is_named = |item: &Value| item.get("name").and_then(Value::as_str) == Some(*part);
            let index = items.iter().rposition(is_named);
            items.get_mut(index.or_else(|| part.parse().ok())?)
        }
        value => value.get_mut(*part),
    };
    path[..depth].iter().try_fold(root, step)?.as_table_mut()
}

/// Follows the start of a help text, if that only sets or removes a key near the diagnostic.
fn follow(mut root: Value, diagnostic: &Diagnostic) -> Option<Value> {
    let path = Vec::from_iter(diagnostic.path.split('.'));
    let key = *path.last()?;
    let help = &*diagnostic.help;
    let table = table_at(&mut root, &path, path.len() - 1)?;
    let mut parts = help.split('`');
    match (parts.next()?, parts.next()) {
        ("remove it", None) => drop(table.remove(key)?),
        ("remove ", Some(key)) => drop(table.remove(key)?),
        (words, None) if words.starts_with("remove it;") => drop(table.remove(key)?),
        ("write " | "use a value in that range, such as ", Some(assignment)) => {
            let placeholders = ["...", "HEX", "PORT", "NAME", "/events"];
            if placeholders.iter().any(|word| assignment.contains(word)) {
                return None;
            }
            let mut assignment = assignment.parse::<Table>().ok()?;
            *table.get_mut(key)? = assignment.remove(key)?;
        }
        _ => return None,
    }
    Some(root)
}

/// Advice may reveal a problem elsewhere, but must not leave an error at the same key.
#[test]
fn simple_advice_for_every_invalid_example_fixes_its_key() {
    let mut followed = 0;
    let mut failures = Vec::new();
    for file in std::fs::read_dir(repository_path("gateway/tests/check")).expect("the folder") {
        let path = file.expect("an entry").path();
        let text = std::fs::read_to_string(&path).expect("a text");
        let Ok(root) = text.parse::<Table>().map(Value::Table) else {
            continue;
        };
        let found = |root: &Value| diagnostics(check(&toml::to_string(root).expect("a table")));
        // Loading is slow, so skip the files without such advice.
        let expected = std::fs::read_to_string(path.with_extension("stderr")).expect("a text");
        let starts = ["help: remove ", "help: write `", "help: use a value"];
        if !starts.iter().any(|start| expected.contains(start)) {
            continue;
        }
        let before = found(&root);
        for diagnostic in before.iter() {
            let Some(fixed) = follow(root.clone(), diagnostic) else {
                continue;
            };
            followed += 1;
            let is_left = |entry: &&Diagnostic| {
                let is_same = |other: &Diagnostic| other.message == entry.message;
                let is_new = entry.severity == Severity::Error && !before.iter().any(is_same);
                // These ask for a variable, a password file or more open files next.
                entry.path == diagnostic.path
                    && !["E013", "E022", "E070"].contains(&entry.code)
                    && (is_new || is_same(diagnostic))
            };
            for entry in found(&fixed).iter().filter(is_left) {
                let file = path.display();
                let help = &diagnostic.help;
                failures.push(format!("{file}: {help}: {}", entry.message));
            }
        }
    }
    assert!(
        followed >= 60 && failures.is_empty(),
        "{followed}: {failures:#?}"
    );
}

/// Returns a configuration with one route between the brokers `m` (MQTT), `n` (NATS), `r` (RabbitMQ)
/// and `k` (Kafka).
fn route_between(from: &str, to: &str) -> String {
    format!(
        "broker = [{{ name = 'm', url = 'mqtt://localhost' }}, \
                   {{ name = 'n', url = 'nats://localhost' }}, \
                   {{ name = 'r', url = 'amqp://localhost' }}, \
                   {{ name = 'k', url = 'kafka://localhost' }}]\n\
         [[route]]\nname = 'x'\nfrom = {{ broker = {from} }}\nto = {{ broker = {to} }}\n"
    )
}

#[test]
fn wildcard_in_a_destination_is_replaced_by_a_placeholder() {
    let mqtt = "'m', topic";
    let nats = "'n', subject";
    for (from, filter, to, wrong, fixed) in [
        (mqtt, "a/#", mqtt, "b/#", "b/{rest}"),
        (mqtt, "a/+/+/#", mqtt, "b/+/x/+/#", "b/{1}/x/{2}/{rest}"),
        (mqtt, "a/+", mqtt, "b/#", "b/{1}"),
        (mqtt, "a", mqtt, "b/#", "b/{topic}"),
        (mqtt, "a/#", nats, ">", "{topic}"),
        (mqtt, "a/#", nats, "b.*", "b.{rest}"),
        (nats, "a.*.>", nats, "b.*.>", "b.{1}.{rest}"),
    ] {
        let from = format!("{from} = '{filter}'");
        let with = |text| diagnostics(check(&route_between(&from, &format!("{to} = '{text}'"))));
        let found = with(wrong);
        let advice = format!("write {fixed:?}");
        let is_advised = found.iter().any(|entry| entry.help.starts_with(&advice));
        assert!(is_advised, "{wrong}\n{}", found.to_text(false));
        assert!(with(fixed).is_empty(), "{}", with(fixed).to_text(false));
    }
}

#[test]
fn route_back_to_its_own_broker_and_topic_is_a_warning() {
    for (from, to, is_reported) in [
        ("'m', topic = 'a/#'", "'m'", true),
        ("'m', topic = 'a/+/#'", "'m', topic = 'a/{1}/{rest}'", true),
        ("'m', topic = 'a'", "'m', topic = 'a'", true),
        ("'n', subject = 'a.>'", "'n'", true),
        ("'k', topic = 'a'", "'k', topic = 'a'", true),
        (
            "'r', exchange = 'a', topic = '#'",
            "'r', exchange = 'a'",
            true,
        ),
        (
            "'r', exchange = 'a', topic = '#'",
            "'r', exchange = 'b'",
            false,
        ),
        ("'m', topic = 'a/#'", "'m', topic = 'copy/{topic}'", false),
        ("'m', topic = 'a/#'", "'n'", false),
        ("'n', subject = 'a.>'", "'n', bucket = 'b'", false),
        ("'k', topic = 'a'", "'k', topic = 'b'", false),
        ("'r', queue = 'a'", "'r', exchange = 'b'", false),
    ] {
        let text = route_between(from, to);
        let expected = Vec::from_iter(is_reported.then_some("W024"));
        assert_eq!(
            crate::common::config::codes(check(&text)),
            expected,
            "{text}"
        );
        assert_valid(check(&format!("{text}allow_cycle = true")));
    }
}

#[test]
fn second_route_that_carries_the_same_requests_is_a_warning() {
    let requests = route_between("'n', subject = 'orders.>'", "'m', reply = 'response-topic'");
    for (subject, to, keys, is_reported) in [
        ("orders.>", "'m'", "", true),
        ("orders.new", "'m', reply = 'response-topic'", "", true),
        ("events.>", "'m'", "", false),
        ("orders.>", "'m', topic = 'audit/{topic}'", "", false),
        ("orders.>", "'r', queue = 'audit'", "", false),
        ("orders.>", "'m'", "when = 'json.is_event'", false),
    ] {
        let text = format!(
            "{requests}[[route]]\nname = 'events'\nfrom = {{ broker = 'n', subject = '{subject}' }}\n\
             to = {{ broker = {to} }}\n{keys}"
        );
        let expected = Vec::from_iter(is_reported.then_some("W024"));
        let codes = crate::common::config::codes(check(&text));
        assert_eq!(codes, expected, "{text}");
    }
}

#[test]
fn addresses_joined_by_commas_become_a_list() {
    let with = |url: &str| {
        let broker = format!("[[broker]]\nname = 'more'\nurl = {url}\n");
        diagnostics(check(&(example_bridge() + &broker)))
    };
    for (wrong, fixed) in [
        (
            "'mqtt://a:1883,mqtt://b:1883'",
            ["mqtt://a:1883", "mqtt://b:1883"],
        ),
        ("'nats://a, b'", ["nats://a", "nats://b"]),
        ("'a:9092,b:9092'", ["kafka://a:9092", "kafka://b:9092"]),
        (
            "['amqps://a/v,amqps://b/v']",
            ["amqps://a/v", "amqps://b/v"],
        ),
        ("'amqps://a,b/v'", ["amqps://a/v", "amqps://b/v"]),
        ("'https://a/x,https://b/x'", ["https://a/x", "https://b/x"]),
    ] {
        let found = with(wrong);
        let fixed = format!("{fixed:?}");
        let help = Vec::from_iter(found.iter().map(|entry| entry.help.clone()));
        assert_eq!(help, [format!("write a list: `url = {fixed}`")]);
        assert!(!with(&fixed).has_errors(), "{fixed}");
    }
    for valid in ["'https://a/x,y'", "'https://a?to=x,https://b'"] {
        assert!(!with(valid).has_errors(), "{valid}");
    }
    let printed = with("'mqtt://a,mqtt://me:hunter2@b'").to_text(false);
    assert!(!printed.contains("hunter2"), "{printed}");
}

#[test]
fn suggested_address_keeps_tls() {
    for (keys, suggested) in [
        ("url = 'SASL_SSL://h:9092'", "kafkas://h:9092"),
        ("url = 'SASL_PLAINTEXT://h:9092'", "kafka://h:9092"),
        ("url = 'ssl://h:1883'", "mqtts://h:1883"),
        ("url = 'tls://h:8883'", "mqtts://h:8883"),
        ("url = 'tls://h:5671'", "amqps://h:5671"),
        ("url = 'AMQPS://h:5672'", "amqps://h:5672"),
        ("url = 'nats+tls://h:4222'", "tls://h:4222"),
        ("url = 'h:9092'\ntls = {}", "kafkas://h:9092"),
        ("url = 'h:9092'\nssl = false", "kafka://h:9092"),
        (
            "url = 'a:9092,b:9092'\nsecurity.protocol = 'SSL'",
            "kafkas://b:9092",
        ),
        ("host = 'h'\nport = 1883\ntls = true", "mqtts://h:1883"),
        ("url = 'NATS://h:4222'", "nats://h:4222"),
        ("url = 'natss://h'", "a scheme of this build"),
    ] {
        let found = diagnostics(check(&format!("[[broker]]\nname = 'b'\n{keys}")));
        let is_suggested = found.iter().any(|entry| entry.help.contains(suggested));
        assert!(is_suggested, "{}", found.to_text(false));
    }
}

#[test]
fn tls_scheme_stays_valid_on_an_unusual_port() {
    for keys in [
        "url = 'tls://h:443'",
        "url = 'tls://h:8883'\nprotocol = 'nats'",
    ] {
        let found = diagnostics(check(&format!("[[broker]]\nname = 'b'\n{keys}"))).to_text(false);
        assert!(!found.contains("E044"), "{found}");
    }
}

#[test]
fn months_are_refused_with_the_unit_for_minutes() {
    let route = "[[broker]]\nname = 'b'\nurl = 'http://h'\n[[route]]\nname = 'r'\n\
                 from.every = '5M'\nto = { broker = 'b', path = '/' }";
    let found = diagnostics(check(route)).to_text(false);
    assert!(
        found.contains("months") && found.contains("\"5m\""),
        "{found}"
    );
}

#[test]
fn unsupported_scheme_is_called_that() {
    for keys in [
        "url = 'redis://h'",
        "url = 'ssl://h:8883'",
        "url = 'redis://h'\nprotocol = 'kafka'",
        "url = 'udp://h:1'\nprotocol = 'zmq'\npattern = 'sub'",
        "url = 'mqtt://h'\nproxy = 'socks5://h:1'",
        "url = 'mqtt://h'\n[telemetry]\notlp.endpoint = 'grpc://h:1'",
    ] {
        let found = diagnostics(check(&format!("[[broker]]\nname = 'b'\n{keys}"))).to_text(false);
        assert!(found.contains("unsupported URL scheme"), "{found}");
    }
}

#[test]
fn value_that_cannot_be_obeyed_is_an_error_and_a_redundant_one_is_not() {
    let mqtt = "url = 'mqtt://h'";
    let v311 = "url = 'mqtt://h', mqtt.version = '3.1.1'";
    let http = "url = 'http://h'";
    let with_route = |broker: &str, keys: &str| {
        format!(
            "broker = [{{ name = 'a', url = 'nats://h' }}, {{ name = 'b', {broker} }}]\n\
             [[route]]\nname = 'r'\nfrom = {{ broker = 'a', stream = 'S' }}\n\
             to.broker = 'b'\n{keys}"
        )
    };
    let with_key = |broker: &str, key: &str| with_route(&format!("{broker}, {key}"), "");
    for (text, impossible, valid) in [
        (with_key(v311, "mqtt.no_local = ?"), "true", "false"),
        (
            with_key(mqtt, "mqtt.session_expiry = '1h', mqtt.clean_start = ?"),
            "true",
            "false",
        ),
        (with_key(mqtt, "mqtt.keep_alive = '?'"), "500ms", "0s"),
        (with_key(http, "reconnect.max = '?'"), "100ms", "200ms"),
        (with_route(v311, "on_unroutable = '?'"), "retry", "drop"),
        (
            with_route(mqtt, "to.qos = 0\non_unroutable = '?'"),
            "dead-letter",
            "drop",
        ),
        (with_route(http, "to.path = '/?/a'"), "..", "..."),
        (
            with_route(http, "headers.set.? = 'a'"),
            "Authorization",
            "X-Site",
        ),
    ] {
        assert!(check(&text.replace('?', impossible)).is_err(), "{text}");
        assert!(check(&text.replace('?', valid)).is_ok(), "{text}");
    }
}

#[test]
fn header_that_the_destination_does_not_get_is_a_warning() {
    let http = "url = 'http://h'";
    for (broker, keys, is_unused) in [
        (http, "", false),
        (http, "to.batch = {}", true),
        (http, "to.batch = {}\nto.path = '/{meta.site}'", false),
        (http, "to.batch = {}\nto.id_header = 'site'", false),
        ("url = 'mqtt://h', mqtt.version = '3.1.1'", "", true),
    ] {
        let text = format!(
            "broker = [{{ name = 'a', url = 'nats://h' }}, {{ name = 'b', {broker} }}]\n\
             [[route]]\nname = 'r'\nfrom = {{ broker = 'a', stream = 'S' }}\n\
             headers.set.site = '7'\nto.broker = 'b'\n{keys}"
        );
        let (_, warnings) = check(&text).unwrap();
        let has_warning = warnings.iter().any(|warning| warning.code == "W015");
        assert_eq!(has_warning, is_unused, "{text}");
    }
}
