//! Tests of the defaults of a route that has only `from` and `to`.

use weida_engine::adapter::DeadLetterOverflow as OnFull;
use weida_engine::engine::{DeadLetterTarget, Overflow, SpoolPlan, Spooling, Unroutable};
use weida_engine::{AckOn, DeliveryClass, DeliveryPlan, Keeps, MaxWait};
use weida_gateway::config::{RouteConfig, summary};

use crate::common::config::{codes, load_with};
use crate::common::tables::ENDS;

const MQTT: &str = "broker = 'mosquitto', topic = 'a/#'";
const CLIENTS: &str = "listener = 'clients', topic = 'a/#'";
const QUEUE: &str = "broker = 'rabbit', queue = 'a'";
const STREAM: &str = "broker = 'nats', stream = 'A', consumer = 'c'";
const SUBJECT: &str = "broker = 'nats', subject = 'a.>'";
const LINK: &str = "listener = 'amqp', address = '/in'";
const PULL: &str = "weida = '/in', pattern = 'pull'";

const TO_CLIENTS: &str = "listener = 'clients', topic = 'b/{topic}'";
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
        assert_eq!(route.settings.spool.when, Spooling::Always);
        assert_eq!(route.sink_route().ack_on, level, "{to}");
    }
}

#[test]
fn spill_adds_to_the_default_spool() {
    for from in [MQTT, CLIENTS] {
        let plan = route(from, TO_PEER, "overflow = 'spill'").settings.spool;
        assert_eq!(plan, SpoolPlan::SPILL, "{from}");
        assert!(plan.takes_late() && plan.while_stopped);
    }
    // A queue keeps its messages during a pause.
    let plan = route(QUEUE, TO_PEER, "overflow = 'spill'").settings.spool;
    assert!(plan.takes_late() && !plan.while_stopped);
}

#[test]
fn only_routes_whose_source_cannot_keep_a_backlog_spool_by_default() {
    let spools = |from, to, keys| route(from, to, keys).settings.spool == SpoolPlan::DEFAULT;
    for from in [MQTT, CLIENTS] {
        for to in [TO_PEER, TO_EXCHANGE, TO_CLIENTS, "broker = 'nats'"] {
            assert!(spools(from, to, ""), "{from} to {to}");
            assert!(!route(from, to, "").settings.plan.keeps_all());
        }
        for keys in [
            "overflow = 'block'",
            "delivery = 'at-most-once'",
            "ack_on = 'processed'",
            "[store]\nengine = 'memory'",
        ] {
            assert!(!spools(from, TO_PEER, keys), "{keys}");
        }
    }
    for from in [QUEUE, STREAM, LINK, "socket = 'pull'"] {
        assert!(!spools(from, TO_PEER, ""), "{from}");
    }
    assert!(spools(SUBJECT, TO_PEER, "") && !spools(SUBJECT, TO_CLIENTS, ""));
    assert!(spools(SUBJECT, TO_CLIENTS, "delivery = 'at-least-once'"));
}

#[test]
fn spooled_message_of_an_mqtt_client_evicts_like_one_of_a_broker() {
    let on_full = |from, keys| {
        route(from, TO_PEER, keys)
            .dead_letter_bounds
            .on_full_if_spooled
    };
    assert_eq!(on_full(CLIENTS, ""), Some(OnFull::EvictLargestTopic));
    assert_eq!(on_full(CLIENTS, "dead_letter.on_full = 'block'"), None);
    assert_eq!(on_full(LINK, "overflow = 'spill'"), None);
}

#[test]
fn queue_is_not_drained_by_an_implicit_at_most_once_route() {
    let route = route(QUEUE, "broker = 'nats'", "");
    assert_eq!(route.route.delivery(), DeliveryClass::AtMostOnce);
    assert_eq!(route.route.ack_on, AckOn::Receipt);
    assert_eq!(route.route.timeout, None);
    assert_eq!(route.settings.overflow, Overflow::Block);
    assert_eq!(route.settings.dead_letter, DeadLetterTarget::Store);
}

#[test]
fn full_route_leaves_messages_in_their_queue_instead_of_rejecting_them() {
    let overflow = |from| {
        route(from, TO_PEER, "overflow = 'reject'")
            .settings
            .overflow
    };
    assert_eq!([QUEUE, STREAM].map(overflow), [Overflow::Block; 2]);
    assert_eq!([CLIENTS, LINK].map(overflow), [Overflow::Reject; 2]);
}

#[test]
fn on_unroutable_default_depends_on_the_source_and_can_be_overridden() {
    let temporary = format!("{QUEUE}, declare = {{ exclusive = true }}, exchange = 'x'");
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
        (SUBJECT, TO_EXCHANGE, Unroutable::Filter),
    ] {
        assert_eq!(
            route(from, to, "").settings.on_unroutable,
            default,
            "{from}; {to}"
        );
        for (word, written) in [
            ("retry", Unroutable::Retry),
            ("dead-letter", Unroutable::DeadLetter),
            ("drop", Unroutable::Drop),
        ] {
            let route = route(from, to, &format!("on_unroutable = '{word}'"));
            assert_eq!(route.settings.on_unroutable, written);
            if written == Unroutable::DeadLetter {
                assert_eq!(route.settings.dead_letter, DeadLetterTarget::Store);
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

#[test]
fn route_that_asks_to_keep_messages_is_at_least_once_without_acknowledgements() {
    for (keys, is_kept) in [
        ("", false),
        ("overflow = 'spill'", true),
        ("delivery = 'at-least-once'", true),
        ("dead_letter.to = 'store'", true),
        ("overflow = 'spill'\ndelivery = 'at-most-once'", false),
    ] {
        let settings = route(SUBJECT, TO_CLIENTS, keys).settings.clone();
        assert_eq!(settings.plan.keeps_all(), is_kept, "{keys}");
        assert_eq!(settings.plan.best().resends(), is_kept, "{keys}");
    }
}

#[test]
fn message_without_an_acknowledgement_is_kept_unless_it_is_live_data() {
    let confirming = [
        TO_PEER,
        TO_EXCHANGE,
        "broker = 'hook', path = '/in'",
        "broker = 'kafka', topic = 'b'",
        "broker = 'nats', subject = 'b.{topic}', expect_stream = 'B'",
        "listener = 'amqp', address = '/out'",
        "weida = '/out', pattern = 'queue'",
    ];
    let live = [
        TO_CLIENTS,
        "broker = 'mosquitto', topic = 'b/{topic}', retain = true",
        "broker = 'nats', subject = 'b.{topic}'",
        "socket = 'push'",
    ];
    for (from, max_wait) in [
        (SUBJECT, MaxWait::None),
        (MQTT, MaxWait::Brief),
        (CLIENTS, MaxWait::WhileMoving),
        ("socket = 'pull'", MaxWait::Unlimited),
    ] {
        for to in confirming {
            let settings = route(from, to, "").settings.clone();
            let plan = DeliveryPlan::AtLeastOnce(Keeps::WhileRoom(max_wait));
            assert_eq!(settings.plan, plan, "{from} to {to}");
            assert_eq!(settings.overflow, Overflow::Block);
            assert_eq!(settings.dead_letter, DeadLetterTarget::Store);
            assert!(!settings.spool.spills, "that would open a further session");
        }
        // A PULL socket needs a destination that pushes.
        let to_subscribers = "weida = '/out', pattern = 'publish'";
        let subscribers = (max_wait != MaxWait::Unlimited).then_some(to_subscribers);
        for to in live.into_iter().chain(subscribers) {
            let plan = route(from, to, "").settings.plan;
            assert!(!plan.keeps_unacknowledged(), "{from} to {to}");
        }
    }
    for (keys, keeps) in [
        (
            "dead_letter.to = 'store'",
            Some(Keeps::WhileRoom(MaxWait::Brief)),
        ),
        (
            "dead_letter = { to = 'store', on_full = 'block' }",
            Some(Keeps::All),
        ),
        ("overflow = 'spill'", Some(Keeps::All)),
        ("delivery = 'at-least-once'", Some(Keeps::All)),
        ("overflow = 'block'", Some(Keeps::Acknowledged)),
        ("[store]\nengine = 'memory'", Some(Keeps::Acknowledged)),
        ("delivery = 'at-most-once'", None),
    ] {
        assert_eq!(
            route(MQTT, TO_PEER, keys).settings.plan.keeps(),
            keeps,
            "{keys}"
        );
    }
}

#[test]
fn request_route_can_spill_its_one_way_messages() {
    let to = "weida = 'weida://hub:7443/in', pattern = 'request'";
    let config = route(SUBJECT, to, "overflow = 'spill'");
    assert_eq!(config.route.delivery(), DeliveryClass::AtMostOnce);
    assert!(config.settings.plan.keeps_all() && config.settings.spool.takes_late());
}

#[test]
fn buffer_and_window_follow_the_memory_limit() {
    for (memory, keys, mebibytes) in [
        ("1GiB", "", [16, 128, 128]),
        ("1GiB", "max_message_bytes = '1KiB'", [16, 128, 128]),
        ("1GiB", "max_message_bytes = '16MiB'", [16, 256, 128]),
        ("96MiB", "", [16, 16, 16]),
        ("96MiB", "overflow = 'spill'", [8, 8, 8]),
        ("48MiB", "max_message_bytes = '16MiB'", [4, 4, 16]),
        ("48MiB", "buffer.bytes = '32MiB'", [32, 4, 4]),
    ] {
        let keys = format!("{keys}\n[limits]\nmemory_high = '{memory}'\nmemory_max = '2GiB'");
        let settings = route(QUEUE, TO_CLIENTS, &keys).settings.clone();
        let bytes = [
            settings.buffer_bytes,
            settings.window_bytes,
            settings.max_read_bytes,
        ];
        assert_eq!(bytes, mebibytes.map(|size| size << 20), "{keys}");
    }
}

#[test]
fn largest_dead_letter_from_an_mqtt_broker_follows_the_memory_and_the_queue() {
    for (memory, keys, mebibytes) in [
        ("96MiB", "", 8),
        ("1GiB", "", 32),
        ("1GiB", "dead_letter.max_bytes = '1GiB'", 64),
    ] {
        let keys = format!("{keys}\n[limits]\nmemory_high = '{memory}'\nmemory_max = '2GiB'");
        let settings = route(MQTT, TO_CLIENTS, &keys).settings.clone();
        assert_eq!(settings.max_read_bytes, mebibytes << 20, "{keys}");
    }
}

#[test]
fn size_limit_of_a_route_from_mqtt_follows_the_memory() {
    for (from, memory, keys, limits, mebibytes) in [
        (MQTT, "1GiB", "", "", 16),
        (MQTT, "96MiB", "", "", 8),
        (MQTT, "1GiB", "max_message_bytes = '2MiB'", "", 2),
        (MQTT, "1GiB", "", "max_message_bytes = '1MiB'", 1),
        (QUEUE, "1GiB", "", "", 1),
    ] {
        let memory = format!("memory_high = '{memory}'\nmemory_max = '2GiB'");
        let keys = format!("{keys}\n[limits]\n{memory}\n{limits}");
        let route = route(from, TO_CLIENTS, &keys);
        assert_eq!(route.route.max_message_bytes, mebibytes << 20, "{keys}");
        assert!(route.settings.max_read_bytes >= mebibytes << 20, "{keys}");
    }
}

#[test]
fn size_of_the_store_follows_the_disk() {
    let folder = tempfile::tempdir().unwrap();
    let disk = rustix::fs::statvfs(folder.path()).unwrap();
    let quarter = disk.f_bavail * disk.f_frsize / 4;
    let max_bytes = |keys: &str| {
        let store = format!("[store]\npath = {:?}\n{keys}", folder.path());
        let Ok((config, _)) = load_with(&file(QUEUE, TO_CLIENTS, &store), &[]) else {
            panic!("{keys} is invalid");
        };
        config.store.max_bytes
    };
    // Other tests use the disk meanwhile.
    assert!(max_bytes("").abs_diff(quarter.min(1 << 40)) <= 2 << 30);
    assert_eq!(max_bytes("max_bytes = '3MiB'"), 3 << 20);
    assert_eq!(max_bytes("engine = 'memory'"), 2 << 30);
}

#[test]
fn handful_of_routes_read_messages_of_16_mib_unless_memory_is_short() {
    for (memory, routes, mebibytes) in [("512MiB", 5, 16), ("96MiB", 1, 16), ("96MiB", 15, 1)] {
        let mut text = format!(
            "[limits]\nmemory_high = '{memory}'\nmemory_max = '2GiB'\n[[broker]]\n\
             name = 'b'\nurl = 'amqp://127.0.0.1'\nprotocol = 'amqp10'\n"
        );
        text.extend((0..routes).map(|number| {
            format!(
                "[[route]]\nname = 'r{number}'\nfrom = {{ broker = 'b', queue = 'q{number}' }}\n\
                 to = {{ broker = 'b', queue = 'out' }}\n"
            )
        }));
        let config = match load_with(&text, &[]) {
            Ok((config, _)) => config,
            Err(report) => panic!("{}", report.to_text(false)),
        };
        let largest = config.routes[0].settings.max_read_bytes;
        assert_eq!(largest, mebibytes << 20, "{routes} routes");
    }
}

#[test]
fn memory_bound_names_what_a_broker_sizes() {
    let limits = "overflow = 'spill'\n[limits]\nmemory_high = '96MiB'\nmemory_max = '2GiB'";
    // The buffer and the spool's writes have 9 MiB each, and the window with one message 16 MiB.
    for (from, end) in [
        (QUEUE, " 34 MiB for route buffers"),
        (
            STREAM,
            " 34 MiB for route buffers, plus one NATS message per connection",
        ),
    ] {
        let Ok((config, _)) = load_with(&file(from, TO_CLIENTS, limits), &[]) else {
            panic!("{from} is invalid");
        };
        let summary = summary(&config);
        assert!(summary.ends_with(end), "{summary}");
    }
}

#[test]
fn adapters_see_a_change_of_each_key_that_they_use() {
    let spec = |keys| route(QUEUE, TO_PEER, keys).spec;
    assert_eq!(spec(""), spec("dead_letter.max_messages = 5"));
    for keys in [
        "max_in_flight = 256",
        "delivery = 'at-least-once'",
        "ordering_key = '{topic}'",
        "headers.remove = ['a']",
    ] {
        assert_ne!(spec(""), spec(keys), "{keys}");
    }
}

#[test]
fn route_to_a_zeromq_push_socket_can_spill() {
    let settings = route(SUBJECT, "socket = 'push'", "overflow = 'spill'")
        .settings
        .clone();
    assert_eq!(settings.overflow, Overflow::Spill);
    assert!(settings.plan == DeliveryPlan::UntilSent(Keeps::All));
}
