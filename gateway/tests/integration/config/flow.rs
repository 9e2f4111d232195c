//! Tests of the configuration of ordering keys, topic mapping and memory limits.

use weida_engine::engine::Ordering;

use crate::common::config::{codes, load_with};

const BASE: &str = r##"
[gateway]
data_dir = "data"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listener]]
name = "a"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[listener]]
name = "b"
protocol = "mqtt"
bind = "127.0.0.1:1884"
mqtt.group = "office"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
"##;

fn config_with_push_route(rest: &str) -> String {
    format!(
        r##"{BASE}
[[route]]
name = "r"
from = {{ listener = "a", topic = "plant/+/#" }}
to = {{ weida = "weida://hub:7443/in", pattern = "push", topic = "plant.{{rest}}" }}
{rest}
"##
    )
}

#[test]
fn ordering_key_uses_the_source_topic() {
    let (config, _) = load_with(
        &config_with_push_route("ordering = \"per-key\"\nordering_key = \"{1}\""),
        &[],
    )
    .unwrap();
    let route = &config.routes[0];
    assert_eq!(route.settings.ordering, Ordering::PerKey);
    assert_eq!(route.route.topic.as_str(), "plant.{rest}");
    assert_eq!(route.route.filters, ["plant/+/#"]);
    for (rest, code) in [
        ("ordering = \"total\"\nordering_key = \"{1}\"", "E031"),
        ("ordering = \"per-key\"\nordering_key = \"{2}\"", "E036"),
        ("ordering = \"per-key\"\nordering_key = \"{user}\"", "E036"),
    ] {
        assert_eq!(
            codes(load_with(&config_with_push_route(rest), &[])),
            [code],
            "{rest}"
        );
    }
}

#[test]
fn topic_mapping_needs_exactly_one_mqtt_end() {
    let names = "topic_mapping = \"nats-server\"";
    assert_eq!(
        codes(load_with(&config_with_push_route(names), &[])),
        [""; 0]
    );
    let both = format!(
        "{BASE}[[route]]\nname = \"r\"\nfrom = {{ listener = \"a\", topic = \"x/#\" }}\n\
         to = {{ listener = \"b\" }}\n{names}\n"
    );
    assert_eq!(codes(load_with(&both, &[])), ["E031"]);
}

#[test]
fn memory_thresholds_are_ordered_sizes_or_percentages() {
    let with = |limits: &str| load_with(&format!("{BASE}[limits]\n{limits}\n"), &[]);
    let (config, _) = with("memory_high = \"100MiB\"\nmemory_max = \"1GiB\"").unwrap();
    let memory = config.memory.unwrap();
    assert_eq!((memory.high, memory.max), (100 << 20, 1 << 30));
    assert!(with("memory_high = \"50%\"").is_ok());
    for (limits, code) in [
        ("memory_high = \"2GiB\"\nmemory_max = \"1GiB\"", "E041"),
        ("memory_high = \"120%\"", "E007"),
        ("memory_max = \"much\"", "E007"),
    ] {
        assert_eq!(codes(with(limits)), [code], "{limits}");
    }
}

#[test]
fn memory_for_sessions_grows_with_the_memory_limit() {
    for (memory, expected) in [("1MiB", 8 << 20), ("96MiB", 96 << 20), ("4GiB", 4 << 30)] {
        let text = format!("{BASE}[limits]\nmemory_high = '{memory}'\nmemory_max = '64GiB'\n");
        let (config, _) = load_with(&text, &[]).unwrap();
        assert_eq!(config.settings.limits.session_memory, expected);
    }
}

#[test]
fn defaults_for_mqtt_clients_follow_the_memory_limit() {
    for (memory, keys, expected) in [
        ("960MiB", "", [320 << 20, 64 << 20, 100_000]),
        ("96MiB", "", [32 << 20, 12 << 20, 24_576]),
        ("24MiB", "", [24 << 20, 4 << 20, 8192]),
        (
            "96MiB",
            "max_held_bytes = '64MiB'\nmax_retained = 50000",
            [64 << 20, 12 << 20, 50_000],
        ),
    ] {
        let text =
            format!("{BASE}[limits]\nmemory_high = '{memory}'\nmemory_max = '1GiB'\n{keys}\n");
        let (config, _) = load_with(&text, &[]).unwrap();
        let limits = &config.settings.limits;
        let held = limits.max_held_bytes.as_u64();
        let retained_bytes = limits.max_retained_bytes.as_u64();
        let actual = [held, retained_bytes, limits.max_retained.as_u64()];
        assert_eq!(actual, expected, "{memory} {keys}");
    }
}
