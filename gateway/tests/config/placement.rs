//! Where components and routes run in a cluster with several shards.

use std::sync::Arc;

use weida_gateway::config::{Config, Placement};

use super::load_with;

const CLIENTS: &str = r##"{ listener = "mqtt", topic = "in/#" }"##;
const TO_CLIENTS: &str = r#"{ listener = "mqtt", topic = "out/{topic}" }"#;
const STREAM: &str = r#"{ broker = "nats", expect_stream = "S" }"#;
const CONSUMER: &str = r#"{ broker = "nats", stream = "S", consumer = "c" }"#;
const QUEUE: &str = r#"{ broker = "rabbit", queue = "q" }"#;
const SITE: &str = r#"{ broker = "site" }"#;
const UNORDERED: &str = r#"ordering = "none""#;

fn route(name: &str, from: &str, to: &str, keys: &str) -> String {
    format!("[[route]]\nname = {name:?}\nfrom = {from}\nto = {to}\n{keys}\n")
}

fn load(shards: usize, routes: &str) -> Arc<Config> {
    let text = format!(
        r##"
        gateway.data_dir = "data"
        cluster = {{ name = "c", broker = "nats", shards = {shards} }}
        tenant = [{{ name = "slow", messages_per_second = 10 }}]
        listener = [
            {{ name = "mqtt", protocol = "mqtt", bind = "127.0.0.1:1883", auth = ["anonymous"] }},
            {{ name = "amqp", protocol = "amqp10", bind = "127.0.0.1:5673", auth = ["anonymous"] }},
        ]
        broker = [
            {{ name = "nats", url = "nats://localhost", required = true }},
            {{ name = "site", url = "mqtt://localhost:1884", required = true }},
            {{ name = "rabbit", url = "amqp://localhost", protocol = "amqp091" }},
            {{ name = "kafka", url = "kafka://localhost" }},
            {{ name = "web", url = "http://localhost:8080" }},
        ]
        acl = [{{ principals = ["anonymous"], listener = "mqtt", publish = ["#"] }}]
        {routes}
        "##
    );
    let loaded = load_with(&text, &[]);
    Arc::new(
        loaded
            .unwrap_or_else(|errors| panic!("{text}{}", errors.to_text(false)))
            .0,
    )
}

#[test]
fn routes_run_on_every_shard_unless_something_needs_one_place() {
    let dead_letters = |to| format!("dead_letter.to = {to}");
    #[rustfmt::skip]
    let cases = [
        (CLIENTS, STREAM, "", None),
        (CLIENTS, QUEUE, "overflow = 'spill'", None),
        (CLIENTS, "{ broker = 'web' }", "", None),
        (CLIENTS, TO_CLIENTS, "", None),
        (CLIENTS, STREAM, &dead_letters(QUEUE), None),
        (CONSUMER, TO_CLIENTS, UNORDERED, None),
        (QUEUE, STREAM, UNORDERED, None),
        ("{ broker = 'kafka', topic = 't' }", STREAM, "", None),
        ("{ broker = 'kafka', topic = 't' }", STREAM, "overflow = 'spill'", Some("keeps the order")),
        ("{ broker = 'nats', subject = 'a', queue = 'g' }", TO_CLIENTS, "", None),
        (CLIENTS, SITE, "", Some("destination exists only once")),
        (CLIENTS, "{ broker = 'nats', bucket = 'b' }", "", Some("single writer")),
        (CLIENTS, "{ broker = 'rabbit', queue = 'q', reply_queue = 'r' }", "", Some("reply_queue")),
        (CLIENTS, STREAM, "ordering = 'per-key'", Some("`ordering`")),
        (CLIENTS, STREAM, "ordering_key = '{topic}'", Some("`ordering_key`")),
        (CLIENTS, STREAM, "dedup = {}", Some("`dedup`")),
        (CLIENTS, STREAM, "rate_limit.per_second = 5", Some("`rate_limit`")),
        (CLIENTS, STREAM, "tenant = 'slow'", Some("tenant")),
        (CLIENTS, STREAM, "dead_letter.to = 'stop'", Some("stops")),
        (CLIENTS, STREAM, &dead_letters(SITE), Some("dead letters")),
        (CONSUMER, TO_CLIENTS, "", Some("keeps the order")),
        (QUEUE, STREAM, "", Some("keeps the order")),
        ("{ broker = 'nats', stream = 'S' }", TO_CLIENTS, UNORDERED, Some("`consumer`")),
        ("{ broker = 'nats', subject = 'a' }", TO_CLIENTS, UNORDERED, Some("`queue`")),
        ("{ broker = 'nats', bucket = 'b' }", TO_CLIENTS, UNORDERED, Some("only once")),
        ("{ broker = 'site', topic = 'a' }", STREAM, UNORDERED, Some("only once")),
        ("{ broker = 'rabbit', queue = 'q', declare.exclusive = true }", STREAM, UNORDERED, Some("temporary")),
        ("{ broker = 'rabbit', queue = 'q', stream_offset = 'first' }", STREAM, UNORDERED, Some("stream queue")),
        ("{ broker = 'nats', subject = 'a', queue = 'g' }", "{ listener = 'mqtt', reply = 'response-topic' }", "", Some("replies")),
    ];
    for (from, to, keys, expected) in cases {
        let text = route("r", from, to, keys);
        let config = load(2, &text);
        for route in &config.routes {
            match (config.single_shard_reason(route), expected) {
                (Some(reason), Some(expected)) if reason.contains(expected) => {}
                (None, None) => {}
                (reason, _) => panic!("{}: {reason:?}\n{text}", route.route.id),
            }
        }
    }
}

#[test]
fn source_is_unordered_only_if_several_shards_read_it() {
    for (shards, from, keys, expected) in [
        (2, CONSUMER, UNORDERED, true),
        (1, CONSUMER, UNORDERED, false),
        (2, CONSUMER, "", false),
        (2, CLIENTS, UNORDERED, false),
    ] {
        let config = load(shards, &route("r", from, TO_CLIENTS, keys));
        let reason = config.routes[0].source.out_of_order_reason;
        assert_eq!(reason.is_some(), expected, "{shards} {from} {keys}");
    }
}

/// Lists each component with its routes.
fn components(config: &Config) -> Vec<String> {
    let components = config.components.iter().map(|spec| {
        let routes = spec.routes().into_iter().map(|id| format!(" {id}"));
        format!("{}:{}", spec.name(), String::from_iter(routes))
    });
    components.collect()
}

#[test]
fn other_shards_build_only_what_their_routes_use() {
    let routes = [
        route("everywhere", CLIENTS, STREAM, ""),
        route("up", CLIENTS, SITE, ""),
        route("down", QUEUE, TO_CLIENTS, ""),
    ];
    let config = load(3, &routes.concat());
    assert!(Arc::ptr_eq(&config.placed(Placement::Shard(0)), &config));

    let shard = config.placed(Placement::Shard(2));
    assert_eq!(
        components(&shard),
        ["mqtt: everywhere up", "nats: everywhere"]
    );
    let is_forwarded = shard.routes.iter().map(|route| route.is_forwarded);
    assert_eq!(Vec::from_iter(is_forwarded), [false, true, true]);
    assert!(shard.is_required("nats") && !shard.is_required("site"));

    let front = config.placed(Placement::Front);
    assert_eq!(components(&front), ["mqtt:"]);
    assert!(front.routes.is_empty() && front.required_brokers.is_empty());
    let front = load(1, &routes.concat()).placed(Placement::Front);
    assert!(front.components.is_empty());
}
