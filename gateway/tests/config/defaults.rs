//! Tests of the defaults of a route that has only `from` and `to`, and of the keys of older
//! versions.

use weida_bridge::adapter::{AnyAdapter, DeadLetterOverflow as OnFull};
use weida_bridge::engine::{Overflow, Unroutable};
use weida_bridge::{AckOn, DeliveryClass};
use weida_gateway::config::{DeadLetterTo, RouteConfig};

use super::pairs::ENDS;
use super::{codes, load_with};

const MQTT: &str = "broker = 'mosquitto', filter = 'a/#'";
const CLIENTS: &str = "listen = 'clients', filter = 'a/#'";
const QUEUE: &str = "broker = 'rabbit', queue = 'a'";
const STREAM: &str = "broker = 'nats', stream = 'A', consumer = 'c'";
const SUBJECT: &str = "broker = 'nats', subject = 'a.>'";
const LINK: &str = "listen = 'amqp', address = '/in'";
const PULL: &str = "weida = '/in', pattern = 'pull'";

const TO_CLIENTS: &str = "listen = 'clients', topic = 'b/{topic}'";
const TO_PEER: &str = "weida = 'weida://hub:7443/in', pattern = 'push'";
const TO_EXCHANGE: &str = "broker = 'rabbit', exchange = 'b'";

fn file(from: &str, to: &str, keys: &str) -> String {
    format!("{ENDS}from = {{ {from} }}\nto = {{ {to} }}\n{keys}\n")
}

fn route(from: &str, to: &str, keys: &str) -> RouteConfig {
    match load_with(&file(from, to, keys), &[]) {
        Ok((mut config, _)) => config.routes.remove(0),
        Err(report) => panic!("{}", report.to_text(false)),
    }
}

#[test]
fn ack_on_defaults_to_accepted_for_a_weida_peer_and_receipt_warns() {
    for from in [MQTT, QUEUE, SUBJECT, "socket = 'pull'"] {
        assert_eq!(route(from, TO_PEER, "").route.ack_on, AckOn::Accepted);
    }
    let warns = |keys| codes(load_with(&file(MQTT, TO_PEER, keys), &[])).contains(&"W021");
    assert!(warns("ack_on = 'receipt'"));
    assert!(!warns("") && !warns("ack_on = 'accepted'"));
}

#[test]
fn ordered_at_most_once_route_waits_for_the_weida_peer() {
    let ack_on = |keys| route("socket = 'pull'", TO_PEER, keys).route.ack_on;
    assert_eq!(ack_on("delivery = 'at-most-once'"), AckOn::Sent);
    let ordered = "delivery = 'at-most-once'\nordering = 'total'";
    assert_eq!(ack_on(ordered), AckOn::Accepted);
    assert_eq!(ack_on("ack_on = 'accepted'"), AckOn::Accepted);
}

#[test]
fn ack_on_stored_with_a_spool_keeps_the_default_level_at_the_destination() {
    let spooled = "overflow = 'spill'\nack_on = 'stored'";
    for (to, level) in [
        (TO_PEER, AckOn::Accepted),
        (TO_EXCHANGE, AckOn::Accepted),
        (TO_CLIENTS, AckOn::Receipt),
    ] {
        let route = route(MQTT, to, spooled);
        assert!(route.settings().store_first);
        assert_eq!(route.sink_route().ack_on, level, "{to}");
    }
}

#[test]
fn queue_is_not_drained_by_an_implicit_at_most_once_route() {
    let route = route(QUEUE, "broker = 'nats'", "");
    assert_eq!(route.route.delivery, DeliveryClass::AtMostOnce);
    assert_eq!(route.route.ack_on, AckOn::Receipt);
    assert_eq!(route.route.timeout, None);
    assert_eq!(route.overflow, Overflow::Block);
    assert_eq!(route.dead_letter_to, DeadLetterTo::Store);
}

#[test]
fn full_route_leaves_messages_in_their_queue_instead_of_rejecting_them() {
    let overflow = |from| {
        route(from, TO_PEER, "overflow = 'reject'")
            .settings()
            .overflow
    };
    assert_eq!([QUEUE, STREAM].map(overflow), [Overflow::Block; 2]);
    assert_eq!([CLIENTS, LINK].map(overflow), [Overflow::Reject; 2]);
}

#[test]
fn on_unroutable_default_depends_on_the_source_and_can_be_overridden() {
    let temporary =
        format!("{QUEUE}, declare = {{ exclusive = true }}, bind = {{ exchange = 'x' }}");
    for (from, to, default) in [
        (QUEUE, TO_CLIENTS, Unroutable::Retry),
        (STREAM, TO_CLIENTS, Unroutable::Retry),
        (LINK, TO_CLIENTS, Unroutable::Retry),
        (PULL, TO_CLIENTS, Unroutable::Retry),
        (
            QUEUE,
            "weida = '/out', pattern = 'publish'",
            Unroutable::Retry,
        ),
        (MQTT, TO_CLIENTS, Unroutable::Filter),
        (SUBJECT, TO_CLIENTS, Unroutable::Filter),
        (&temporary, TO_CLIENTS, Unroutable::Filter),
        (MQTT, TO_PEER, Unroutable::Retry),
        (MQTT, TO_EXCHANGE, Unroutable::DeadLetter),
    ] {
        assert_eq!(route(from, to, "").on_unroutable, default, "{from}; {to}");
        for (word, written) in [
            ("retry", Unroutable::Retry),
            ("hold", Unroutable::Retry),
            ("dead-letter", Unroutable::DeadLetter),
            ("dead", Unroutable::DeadLetter),
            ("drop", Unroutable::Drop),
        ] {
            let route = route(from, to, &format!("on_unroutable = '{word}'"));
            assert_eq!(route.settings().on_unroutable, written);
            if written == Unroutable::DeadLetter {
                assert_eq!(route.dead_letter_to, DeadLetterTo::Store);
            }
        }
    }
}

#[test]
fn full_dead_letter_store_pauses_only_a_source_that_keeps_its_messages() {
    for (from, default) in [
        (QUEUE, OnFull::Block),
        (STREAM, OnFull::Block),
        (CLIENTS, OnFull::Refuse),
        (LINK, OnFull::Refuse),
        (PULL, OnFull::Refuse),
        (MQTT, OnFull::EvictLargestTopic),
    ] {
        let to = if from == PULL { TO_CLIENTS } else { TO_PEER };
        let on_full = |keys| route(from, to, keys).dead_letter_bounds.on_full;
        assert_eq!(on_full(""), default, "{from}");
        assert_eq!(on_full("dead_letter.on_full = 'block'"), OnFull::Block);
    }
}

/// Each line of `keys-0.2.txt` sets one key to one value, as version 0.2.0 accepted it. A key of a
/// broker, a listener or a route's `from` or `to` table must load with at least one protocol.
#[test]
fn every_key_of_version_0_2_still_loads() {
    let adapters = weida_gateway::registry::adapters();
    let mut rejected = Vec::new();
    for line in include_str!("keys-0.2.txt").lines() {
        let loads = |adapter: &AnyAdapter| {
            let (table, protocol) = (adapter.role.as_str(), adapter.protocol);
            let owner = format!(
                "{table} = [{{ name = 'x', protocol = '{protocol}', {} }}]",
                if table == "broker" {
                    "url = 'x'"
                } else {
                    "bind = 'x'"
                },
            );
            let mut file: toml::Table = line.parse().unwrap();
            let (top, value) = file.iter_mut().next().unwrap();
            if let Some(keys) = value.get_mut(0).and_then(toml::Value::as_table_mut) {
                if matches!(top.as_str(), "broker" | "listen") {
                    keys.entry("protocol").or_insert(protocol.into());
                }
                for (_, end) in keys
                    .iter_mut()
                    .filter(|(key, _)| *key == "from" || *key == "to")
                {
                    let end = end.as_table_mut().unwrap();
                    if !["broker", "listen", "socket", "weida"]
                        .iter()
                        .any(|key| end.contains_key(*key))
                    {
                        end.insert(adapter.end_key.unwrap_or(table).to_owned(), "x".into());
                    }
                }
            }
            let is_end = line.starts_with("route = [{ from") || line.starts_with("route = [{ to =");
            let pattern = if protocol == "zmq" {
                "{ pattern = 'pull',"
            } else {
                "{"
            };
            let owner = if is_end {
                owner.replacen('{', pattern, 1)
            } else {
                String::new()
            };
            // A lone key is not a whole configuration, so other errors are expected.
            let found = super::diagnostics(load_with(&format!("{owner}\n{file}"), &[]));
            let is_rejection = |code| {
                matches!(
                    code,
                    "E002" | "E003" | "E004" | "E005" | "E006" | "E007" | "E008"
                )
            };
            // The placeholder "x" is not a valid item of every list.
            let has_placeholder = line.contains("[\"x\"]");
            let is_expected = |code| has_placeholder && matches!(code, "E006" | "E008");
            !found
                .iter()
                .any(|entry| is_rejection(entry.code) && !is_expected(entry.code))
        };
        let mut candidates: Vec<&AnyAdapter> = adapters.iter().collect();
        // Trying the likely protocol first saves time.
        candidates.sort_by_key(|adapter| {
            let role = &adapter.role.as_str()[..6];
            (
                !line.contains(&adapter.protocol[..3]),
                !line.starts_with(role),
            )
        });
        if !candidates.into_iter().any(loads) {
            rejected.push(line);
        }
    }
    assert!(rejected.is_empty(), "{rejected:#?}");
}

#[test]
fn circuit_breaker_with_only_an_obsolete_key_stays_on() {
    let text = file(QUEUE, TO_PEER, "circuit_breaker.probes = 2");
    let (config, _warnings) = load_with(&text, &[]).unwrap();
    assert!(config.routes[0].settings().breaker.is_some());
}

#[test]
fn obsolete_key_gets_one_warning() {
    let found = |from: &str, keys| {
        let found = codes(load_with(&file(from, TO_PEER, keys), &[]));
        // Not every route needs every ACL rule.
        let found = found.into_iter().filter(|code| *code != "W010");
        found.collect::<Vec<_>>()
    };
    assert_eq!(found(QUEUE, "retry.budget_ratio = 0.5"), ["W020"]);
    for from in [QUEUE, STREAM] {
        assert_eq!(found(&format!("{from}, max_hold = '1h'"), ""), ["W020"]);
    }
}
