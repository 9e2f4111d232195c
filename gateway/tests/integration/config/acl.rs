//! Tests of the patterns and rate limits of ACL rules.

use crate::common::config::{Loaded, codes, diagnostics, load_with};

const MQTT: &str = "protocol = 'mqtt'\nbind = '127.0.0.1:1883'\nauth = ['anonymous']";
const AMQP: &str = "protocol = 'amqp10'\nbind = '127.0.0.1:5672'\nauth = ['anonymous']";
const WEIDA: &str = "protocol = 'weida'\nbind = '127.0.0.1:7443'";
const ZMQ: &str =
    "protocol = 'zmq'\nbind = 'tcp://127.0.0.1:5501'\npattern = 'pull'\nauth = ['anonymous']";

/// Loads listeners named `l0`, `l1` and so on, and one rule with these keys.
fn load(listeners: &[&str], keys: &str) -> Loaded {
    let mut text = "[gateway]\ndata_dir = 'data'\n".to_owned();
    for (index, listener) in listeners.iter().enumerate() {
        text += &format!("[[listener]]\nname = 'l{index}'\n{listener}\n");
    }
    text += &format!("[[acl]]\nprincipals = ['anonymous']\n{keys}\n");
    load_with(&text, &[])
}

/// Returns the help of each error E051.
fn pattern_errors(listeners: &[&str], keys: &str) -> Vec<String> {
    let found = diagnostics(load(listeners, keys));
    let errors = found.iter().filter(|entry| entry.code == "E051");
    errors.map(|entry| entry.help.clone()).collect()
}

#[test]
fn listener_without_pattern_syntax_does_not_hide_an_invalid_filter() {
    for listeners in [&[MQTT, ZMQ][..], &[ZMQ, WEIDA, MQTT]] {
        for keys in ["publish = ['a/#/b']", "subscribe = ['']"] {
            let errors = pattern_errors(listeners, keys);
            assert_eq!(errors.len(), 1, "{keys}");
            assert!(errors[0].starts_with("add `listener = \"NAME\"`"));
        }
    }
}

#[test]
fn pattern_that_is_not_a_mistyped_filter_is_accepted() {
    for (listeners, keys) in [
        (&[MQTT, ZMQ][..], "publish = ['a/#']"),
        (&[MQTT, ZMQ], "listener = 'l1'\npublish = ['a/#/b']"),
        (&[MQTT, ZMQ], "publish = ['/a+b']"),
        (&[MQTT, ZMQ, AMQP], "publish = ['a+b']"),
        (&[WEIDA, ZMQ], "publish = ['', 'sensors']"),
        (&[AMQP, ZMQ], "publish = ['']"),
    ] {
        assert!(pattern_errors(listeners, keys).is_empty(), "{keys}");
    }
}

#[test]
fn retain_and_will_are_checked_only_against_listeners_that_enforce_them() {
    for key in ["retain", "will"] {
        let errors =
            |listeners, pattern| pattern_errors(listeners, &format!("{key} = ['{pattern}']"));
        assert_eq!(errors(&[MQTT, AMQP][..], "a/#/b").len(), 1, "{key}");
        assert!(errors(&[MQTT, AMQP], "a/#").is_empty(), "{key}");
        assert_eq!(errors(&[AMQP], "a*b"), [format!("remove `{key}`")]);
    }
}

#[test]
fn rate_without_a_limit_is_reported() {
    for (rate, warns) in [
        ("{}", true),
        ("{ on_exceed = 'disconnect' }", true),
        ("{ messages_per_second = 10 }", false),
        ("{ bytes_per_second = '1KiB' }", false),
        ("{ messages_per_second = 0 }", false),
    ] {
        let found = codes(load(&[MQTT], &format!("publish = ['#']\nrate = {rate}")));
        assert_eq!(found.contains(&"W015"), warns, "{rate}: {found:?}");
    }
}

#[test]
fn misspelled_variable_is_reported() {
    for (name, warns) in [("username", true), ("user", false), ("claim.site", false)] {
        let found = codes(load(&[MQTT], &format!("deny_publish = ['a/{{{name}}}']")));
        assert_eq!(found.contains(&"W015"), warns, "{name}: {found:?}");
    }
}

#[test]
fn reply_addresses_exclude_what_routes_write_at_the_same_broker() {
    let key = "ab".repeat(32);
    for (broker, from, to, refused, accepted) in [
        (
            "url = 'mqtt://b'",
            "topic = 'ask'",
            "topic = 'cmd/{topic}'",
            "cmd/7",
            "back/1",
        ),
        (
            "url = 'nats://b'",
            "subject = 'ask'",
            "subject = 'cmd'",
            "orders",
            "_INBOX.1",
        ),
        (
            "url = 'nats://b'",
            "subject = 'ask'",
            "subject = '_INBOX.a'",
            "_INBOX.a",
            "_INBOX.b",
        ),
        (
            "url = 'amqp://localhost'",
            "queue = 'ask'",
            "queue = 'cmd'",
            "cmd",
            "back",
        ),
        (
            "url = 'amqp://localhost'",
            "queue = 'ask'",
            "exchange = '', topic = '{topic}'",
            "cmd",
            "amq.gen-1",
        ),
        (
            "url = 'amqp://localhost'\nprotocol = 'amqp10'",
            "queue = 'ask'",
            "queue = 'cmd'",
            "cmd",
            "back",
        ),
    ] {
        let text = format!(
            "[gateway]\ndata_dir = 'data'\n[[listener]]\nname = 'w'\n{WEIDA}
            [[broker]]\nname = 'b'\n{broker}
            [[route]]\nname = 'ask'\nfrom = {{ broker = 'b', {from} }}
            to = {{ weida = 'weida://sha256:{key}@hub:7443/ask', pattern = 'request' }}
            [[route]]\nname = 'commands'\nfrom = {{ weida = '/commands', pattern = 'pull' }}
            to = {{ broker = 'b', {to} }}"
        );
        let (config, _) = load_with(&text, &[]).unwrap();
        let replies = &config.routes[0].route.replies;
        assert!(replies.check(refused, refused).is_err(), "{to}");
        assert!(replies.check(accepted, accepted).is_ok(), "{to}");
    }
}
