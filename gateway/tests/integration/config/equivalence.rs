//! A route that is split at a path gets the errors and the guarantee of the direct route.

use std::collections::BTreeSet;

use weida_engine::AckOn;
use weida_engine::engine::PlanKind;
use weida_gateway::config::{Severity, json_schema};
use weida_gateway::registry;

use crate::common::config::{diagnostics, load_with};

/// One end of a route: its name in this test, the tables that it needs, and its own table.
pub(super) type End = (&'static str, &'static str, &'static str);

const MQTT: &str = "[[broker]]\nname = 'in'\nurl = 'mqtt://in'";
const CLEAN_START: &str = "[[broker]]\nname = 'in'\nurl = 'mqtt://in'\nmqtt.clean_start = true";
const NATS: &str = "[[broker]]\nname = 'in'\nurl = 'nats://in'";
const RABBIT: &str = "[[broker]]\nname = 'in'\nurl = 'amqp://localhost'";
const AMQP10: &str = "[[broker]]\nname = 'in'\nprotocol = 'amqp10'\nurl = 'amqp://localhost'";
const KAFKA: &str = "[[broker]]\nname = 'in'\nurl = 'kafka://in'";
const PULL: &str =
    "[[broker]]\nname = 'in'\nprotocol = 'zmq'\nurl = 'tcp://localhost:1'\npattern = 'pull'";
const SUB: &str =
    "[[broker]]\nname = 'in'\nprotocol = 'zmq'\nurl = 'tcp://localhost:1'\npattern = 'sub'";
const CLIENTS: &str =
    "[[listener]]\nname = 'in'\nprotocol = 'mqtt'\nbind = '127.0.0.1:1'\nauth = ['anonymous']";
const LINKS: &str =
    "[[listener]]\nname = 'in'\nprotocol = 'amqp10'\nbind = '127.0.0.1:1'\nauth = ['anonymous']";
const WEB: &str =
    "[[listener]]\nname = 'in'\nprotocol = 'http'\nbind = '127.0.0.1:1'\nauth = ['anonymous']";
const PEERS: &str = "[[listener]]\nname = 'in'\nprotocol = 'weida'\nbind = '127.0.0.1:1'";
const TRUST: &str = "[identity]\ntrust = ['sha256:abababababababababababababababababababababababababababababababab']";

pub(super) const SOURCES: [End; 19] = [
    ("MQTT broker", MQTT, "broker = 'in', topic = '#'"),
    ("MQTT QoS 0", MQTT, "broker = 'in', topic = '#', qos = 0"),
    (
        "MQTT clean start",
        CLEAN_START,
        "broker = 'in', topic = '#'",
    ),
    ("MQTT listener", CLIENTS, "listener = 'in', topic = '#'"),
    ("RabbitMQ queue", RABBIT, "broker = 'in', queue = 'q'"),
    (
        "temporary queue",
        RABBIT,
        "broker = 'in', exchange = 'x', queue = 'q', declare.exclusive = true",
    ),
    ("AMQP 1.0 broker", AMQP10, "broker = 'in', queue = 'q'"),
    (
        "AMQP 1.0 listener",
        LINKS,
        "listener = 'in', address = '/in'",
    ),
    ("NATS stream", NATS, "broker = 'in', stream = 'S'"),
    ("NATS subject", NATS, "broker = 'in', subject = 'a.>'"),
    ("NATS bucket", NATS, "broker = 'in', bucket = 'b'"),
    ("Kafka", KAFKA, "broker = 'in', topic = 't'"),
    ("ZeroMQ PULL", PULL, "socket = 'in'"),
    ("ZeroMQ SUB", SUB, "socket = 'in'"),
    ("HTTP listener", WEB, "listener = 'in'"),
    ("weida push", PEERS, "weida = '/in', pattern = 'pull'"),
    (
        "weida publisher",
        TRUST,
        "weida = 'weida://hub:1/in', pattern = 'subscribe'",
    ),
    (
        "weida queue",
        TRUST,
        "weida = 'weida://hub:1/in', pattern = 'queue'",
    ),
    ("timer", "", "every = '1s'"),
];

/// Two destinations that confirm messages, of which MQTT has live data, and one that does not.
pub(super) const DESTINATIONS: [End; 3] = [
    (
        "MQTT broker",
        "[[broker]]\nname = 'out'\nurl = 'mqtt://out'",
        "broker = 'out'",
    ),
    (
        "HTTP server",
        "[[broker]]\nname = 'out'\nurl = 'http://out'",
        "broker = 'out'",
    ),
    (
        "NATS subject",
        "[[broker]]\nname = 'out'\nurl = 'nats://out'",
        "broker = 'out'",
    ),
];

/// The keys that decide on the guarantee. Each is tried with every destination.
pub(super) const GUARANTEE_KEYS: &[&str] = &[
    "",
    "delivery = 'at-least-once'",
    "delivery = 'at-most-once'",
    "overflow = 'block'",
    "overflow = 'reject'",
    "overflow = 'drop-oldest'",
    "overflow = 'spill'",
    "dead_letter.to = 'store'",
    "dead_letter.to = 'stop'",
    "dead_letter.to = 'discard'",
    "dead_letter = { to = 'broker', assume_dlx = true }",
    "on_unroutable = 'dead-letter'",
    "ack_on = 'sent'",
];

/// The keys that are tried with the first destination. Those of one entry do not affect each other.
const OTHER_KEYS: &[&str] = &[
    "dead_letter.to = { broker = 'out', topic = 'dead' }",
    "reply.to = { broker = 'out', topic = 'reply' }",
    "ack_on = 'stored'\noverflow = 'spill'",
    "topic_mapping = 'nats-server'",
    "ordering_key = '{user}'",
    "ordering_key = '{peer}'",
    "when = 'headers[\"x-api-key\"] == \"a\"'",
    "headers.compute.key = 'headers.authorization'",
    "split = 'json.items'\ntransform = 'lookup.units[json.unit]'\nlookup.units = { a = 1 }",
    "report = { on_change = 'payload', min_interval = '1s' }",
    "report.every = '1m'",
    "protobuf.descriptor_file = 'absent.pb'",
    "id = 'other'\nenabled = true\notherwise = true\nallow_cycle = true\nmax_hops = 2",
    "ordering = 'total'\ntimeout = '1m'\nattempt_timeout = '1s'\nretry.backoff_min = '1s'",
    "max_message_bytes = '2MiB'\nbuffer.messages = 9\nmax_in_flight = 9\nrate_limit.per_second = 9",
    "dedup.header = 'id'\nretain = 'strip'\nadd_client_headers = true",
    "idempotent = true\nreply_prefix = 'reply'",
];

/// A difference that `docs/reference/paths.md` lists.
struct Exception {
    /// The source that gets another guarantee, if the difference is not one of all sources.
    source: Option<&'static str>,
    /// Parts of the keys that may also get other errors.
    keys: &'static [&'static str],
    /// Whether `ack_on` is the only part of the guarantee that may differ.
    is_only_ack_on: bool,
    reason: &'static str,
}

const EXCEPTIONS: [Exception; 5] = [
    Exception {
        source: None,
        keys: &["overflow = 'reject'"],
        is_only_ack_on: false,
        reason: "a reader cannot refuse a message that other readers may have taken",
    },
    Exception {
        source: None,
        keys: &["to = 'broker'"],
        is_only_ack_on: false,
        reason: "a reader cannot return such a message to the source's broker either",
    },
    Exception {
        source: None,
        keys: &["topic_mapping"],
        is_only_ack_on: false,
        reason: "topics at a path have weida's spelling, so each route maps its own leg",
    },
    Exception {
        source: Some("timer"),
        keys: &["'block'", "'drop-oldest'", "ack_on = 'sent'"],
        is_only_ack_on: false,
        reason: "a timer does not wait for its readers, so they are at-most-once",
    },
    Exception {
        source: Some("weida publisher"),
        keys: &[],
        is_only_ack_on: true,
        reason: "a reader waits for confirmations, which the messages of former writers need",
    },
];

/// Returns the codes of the errors, or else the `ack_on` of the route `r` and the rest of its
/// guarantee.
fn verdict(text: &str) -> Result<(AckOn, String), BTreeSet<&'static str>> {
    let (config, _) = load_with(text, &[]).map_err(|problems| {
        let errors = problems
            .iter()
            .filter(|problem| problem.severity == Severity::Error);
        BTreeSet::from_iter(errors.map(|error| error.code))
    })?;
    let route = &config.routes[0];
    let settings = &route.settings;
    let times = (settings.timeout, settings.tick_period);
    let order = (settings.ordering, route.source.origin.ordering_unit);
    let plan = (PlanKind::of(settings), settings.dead_letter);
    let rest = (plan, times, order, settings.acks_in_order);
    Ok((route.route.ack_on, format!("{rest:?}")))
}

/// Returns a direct route with `keys`, and the same route split at a path.
pub(super) fn direct_and_split(source: End, destination: End, keys: &str) -> [String; 2] {
    let (_, source_tables, from) = source;
    let (_, destination_tables, to) = destination;
    let start = format!(
        "{source_tables}\n{destination_tables}\n[[route]]\nname = 'r'\nto = {{ {to} }}\n{keys}"
    );
    let writer =
        format!("[[route]]\nname = 'writer'\nfrom = {{ {from} }}\nto = {{ weida = '/p' }}");
    [
        format!("{start}\nfrom = {{ {from} }}"),
        format!("{start}\nfrom = {{ weida = '/p' }}\n{writer}"),
    ]
}

#[test]
fn split_route_has_the_errors_and_the_guarantee_of_the_direct_one() {
    let mut cases = Vec::from_iter(OTHER_KEYS.iter().map(|keys| (DESTINATIONS[0], *keys)));
    for destination in DESTINATIONS {
        cases.extend(GUARANTEE_KEYS.iter().map(|keys| (destination, *keys)));
    }
    let mut unneeded = BTreeSet::from(EXCEPTIONS.map(|exception| exception.reason));
    let mut problems = Vec::new();
    for source in SOURCES {
        for (destination, keys) in &cases {
            let [direct, split] =
                direct_and_split(source, *destination, keys).map(|text| verdict(&text));
            let case = format!("{} to {} with {keys:?}", source.0, destination.0);
            if keys.is_empty() && direct.is_err() {
                problems.push(format!("{case} is invalid: {direct:?}"));
            }
            if direct == split {
                continue;
            }
            let applies = |exception: &&Exception| match exception.source {
                _ if exception.keys.iter().any(|key| keys.contains(key)) => {
                    exception.source.is_none_or(|name| name == source.0)
                }
                Some(name) if name == source.0 => match (&direct, &split) {
                    (Ok(direct), Ok(split)) => !exception.is_only_ack_on || direct.1 == split.1,
                    _ => false,
                },
                Some(_) | None => false,
            };
            match EXCEPTIONS.iter().find(applies) {
                Some(exception) => drop(unneeded.remove(exception.reason)),
                None => problems.push(format!("{case}\n  direct {direct:?}\n  split  {split:?}")),
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(unneeded.is_empty(), "{unneeded:?}");
}

#[test]
fn every_key_of_a_route_is_compared() {
    let schema = json_schema(&registry::adapters());
    let keys = schema["properties"]["route"]["items"]["properties"].as_object();
    let lines = GUARANTEE_KEYS
        .iter()
        .chain(OTHER_KEYS)
        .flat_map(|keys| keys.lines());
    let mut compared = BTreeSet::from_iter(lines.filter_map(|line| line.split([' ', '.']).next()));
    compared.extend(["name", "from", "to"]);
    let keys = keys.expect("the keys of a route").keys();
    assert_eq!(BTreeSet::from_iter(keys.map(String::as_str)), compared);
}

#[test]
fn error_from_only_some_writers_is_a_warning() {
    let web = ("", WEB, "listener = 'in'");
    let second = "[[broker]]\nname = 'nats'\nurl = 'nats://in'\n[[route]]\nname = 'second'
        from = { broker = 'nats', stream = 'S' }\nto = { weida = '/p' }";
    for keys in [
        "dead_letter.to = 'stop'",
        "when = '\"x-api-key\" in headers'",
    ] {
        let [_, split] = direct_and_split(web, DESTINATIONS[0], keys);
        assert!(verdict(&split).is_err(), "{keys}");
        let found = diagnostics(load_with(&format!("{split}\n{second}"), &[]));
        let warning = found.iter().find(|entry| entry.code == "W032");
        assert!(
            warning.is_some_and(|warning| warning.message.contains("`writer`")),
            "{found:?}"
        );
        assert!(!found.has_errors(), "{found:?}");
    }
}

#[test]
fn key_of_the_writer_solves_a_problem_of_the_reader() {
    for (reader, writer) in [
        ("dead_letter.to = 'stop'", "overflow = 'spill'"),
        (
            "when = '\"x-api-key\" in headers'",
            "headers.set.x-api-key = 'a'",
        ),
    ] {
        let [_, split] = direct_and_split(("", WEB, "listener = 'in'"), DESTINATIONS[0], reader);
        assert_eq!(
            verdict(&format!("{split}\n{writer}")).err(),
            None,
            "{reader}"
        );
    }
}
