//! The configuration of weida queues and durable subscriptions.

use weida_engine::DeliveryClass;
use weida_engine::engine::DeadLetterTarget;

use crate::common::config::{BASE, assert_valid, codes, load_with, repository_path};

const HUB: &str = "weida://sha256:\
    9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd@hub.example/jobs";
const MQTT: &str = "listener = 'mqtt-tls', topic = 'a'";
const QUEUE: &str = "weida = '/jobs', pattern = 'queue'";
const RULE: &str =
    "\n[[acl]]\nprincipals = ['peer:*']\npublish = ['/jobs']\nsubscribe = ['/jobs']\n";

/// Returns a configuration with one more route for each `from` and `to`.
fn with_routes(routes: &[(&str, &str)]) -> String {
    let tables = routes.iter().enumerate().map(|(index, (from, to))| {
        format!("[[route]]\nname = 'r{index}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
    });
    BASE.to_owned() + RULE + &tables.collect::<String>().replace("HUB", HUB)
}

#[test]
fn examples_of_the_guide_are_valid() {
    let page = std::fs::read_to_string(repository_path("docs/guides/queues.md")).expect("the page");
    for block in page.split("```toml\n").skip(1) {
        let (text, _) = block.split_once("```").expect("the end of the block");
        assert_valid(load_with(text, &[]));
    }
}

#[test]
fn routes_through_a_queue_are_at_least_once_and_keep_dead_letters() {
    let routes = [
        (MQTT, QUEUE),
        ("weida = '/jobs'", QUEUE),
        ("weida = 'HUB', pattern = 'queue'", QUEUE),
        ("weida = 'HUB', subscription = 'a'", "weida = 'HUB'"),
    ];
    let config = assert_valid(load_with(&with_routes(&routes), &[]));
    for route in &config.routes[1..] {
        assert_eq!(route.route.delivery(), DeliveryClass::AtLeastOnce);
    }
    let config = assert_valid(load_with(&with_routes(&[("weida = 'HUB'", QUEUE)]), &[]));
    assert_eq!(
        config.routes[1].settings.dead_letter,
        DeadLetterTarget::Store
    );
}

#[test]
fn conflicting_or_unused_keys_are_rejected() {
    let remote = ("weida = 'HUB', pattern = 'queue'", MQTT);
    let subscriptions = "weida = '/jobs', pattern = 'subscriptions'";
    let expiring = format!("{QUEUE}, subscription_expiry = '1h'");
    let pulled = "weida = '/in', pattern = 'pull', subscription = 'a'";
    for (routes, code) in [
        (&[(MQTT, QUEUE), (MQTT, subscriptions)][..], "E034"),
        (&[(MQTT, QUEUE), (MQTT, "weida = '/jobs'")], "E034"),
        (&[(MQTT, QUEUE), ("weida = '/jobs'", MQTT)], "E034"),
        (&[("weida = '/jobs'", QUEUE); 2], "E034"),
        (&[remote; 2], "E034"),
        (&[(MQTT, "weida = 'HUB', pattern = 'queue'")], "E032"),
        (&[(MQTT, &expiring)], "E031"),
        (&[(MQTT, "weida = '/out', max_messages = 1")], "E031"),
        (&[(pulled, MQTT)], "E031"),
        (&[("weida = 'HUB', subscription = ''", MQTT)], "E011"),
        (
            &[(
                "weida = 'HUB', subscription = 'a', topic = ['a', 'b']",
                MQTT,
            )],
            "E035",
        ),
    ] {
        let found = codes(load_with(&with_routes(routes), &[]));
        assert!(found.contains(&code), "{routes:?}: {found:?}");
    }
}
