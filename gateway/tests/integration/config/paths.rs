//! The plans of routes that meet at a path.

use tokio::time::Instant;
use weida_engine::DeliveryClass::{AtLeastOnce, AtMostOnce};
use weida_engine::adapter::RETURN_SUFFIX;
use weida_engine::engine::{DeadLetterTarget, Ordering, Overflow, Unroutable};
use weida_engine::{
    AckOn, Envelope, Guarantee, RouteId, SourceKind, SourceMode, Topic, WriterKeys,
};
use weida_gateway::config::{Config, RouteConfig};

use crate::common::config::{assert_valid, codes, load_with, repository_path};

const BROKERS: &str = "
broker = [
    { name = 'a', url = 'mqtt://a' },
    { name = 'b', url = 'mqtt://b' },
    { name = 'nats', url = 'nats://nats' },
    { name = 'rabbit', url = 'amqps://rabbit' },
    { name = 'kafka', url = 'kafka://kafka' },
    { name = 'db', url = 'postgres://gateway@localhost/plant' },
]";
const A: &str = "broker = 'a', topic = 'plant/#'";
const B: &str = "broker = 'b', topic = 'plant/#'";
const TO_A: &str = "broker = 'a'";
const TO_B: &str = "broker = 'b'";
const SUBJECT: &str = "broker = 'nats', subject = 'plant.>'";
const QUEUE: &str = "broker = 'rabbit', queue = 'orders'";
const WRITE: &str = "weida = '/p'";
const READ: &str = "weida = '/p', pattern = 'subscribe'";
const WRITE_NEXT: &str = "weida = '/q'";
const READ_NEXT: &str = "weida = '/q', pattern = 'subscribe'";

/// Returns a configuration without a listener, with one route for each `from` and `to`.
fn with_routes(routes: &[(&str, &str)]) -> String {
    let tables = routes.iter().enumerate().map(|(index, (from, to))| {
        format!("[[route]]\nname = 'r{index}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
    });
    format!("{BROKERS}\n{}", tables.collect::<String>())
}

/// Returns a message that an at-least-once writer has kept.
fn kept_message() -> Envelope {
    let mut message = Envelope::new(Topic::default(), "x".into(), Instant::now());
    message.source_mode = SourceMode::Redelivers;
    message.terms.guarantee = Guarantee::AtLeastOnce;
    message.terms.dead_letter = DeadLetterTarget::Store;
    message
}

#[test]
fn examples_of_the_guide_are_valid() {
    let page = std::fs::read_to_string(repository_path("docs/guides/paths.md")).expect("the page");
    let mut text = String::new();
    // Each example extends the ones before it.
    for block in page.split("```toml\n").skip(1) {
        text += block.split_once("```").expect("the end of the block").0;
        assert_valid(load_with(&text, &[]));
    }
}

#[test]
fn reader_has_the_plan_of_a_direct_route() {
    for source in [A, SUBJECT, QUEUE] {
        // The readers come first, and are two paths away from the source.
        let routes = [
            (READ_NEXT, TO_B),
            (READ, WRITE_NEXT),
            (source, WRITE),
            (source, TO_B),
        ];
        let config = assert_valid(load_with(&with_routes(&routes), &[]));
        let [reader, direct] = [0, 3].map(|index| &config.routes[index].settings);
        assert_eq!(reader.plan, direct.plan, "{source}");
        assert_eq!(reader.on_unroutable, direct.on_unroutable, "{source}");
        assert_eq!(reader.overflow, direct.overflow, "{source}");
        assert_eq!(reader.dead_letter, direct.dead_letter, "{source}");
        assert_eq!(reader.spool, direct.spool, "{source}");
        assert_eq!(reader.buffer_messages, direct.buffer_messages, "{source}");
    }
}

#[test]
fn reader_of_several_sources_has_the_strongest_guarantee() {
    let routes = [(SUBJECT, WRITE), (QUEUE, WRITE), (READ, TO_B)];
    let config = assert_valid(load_with(&with_routes(&routes), &[]));
    let classes = Vec::from_iter(config.routes.iter().map(|route| route.route.delivery()));
    assert_eq!(classes, [AtMostOnce, AtLeastOnce, AtLeastOnce]);
    assert_eq!(config.routes[2].settings.on_unroutable, Unroutable::Filter);
}

#[test]
fn reader_inherits_the_keys_on_which_its_writers_agree() {
    let overflow = |routes: &[(&str, &str)], own: &str| {
        let text = with_routes(routes).replace("'r0'", &format!("'r0'\n{own}"));
        let config = assert_valid(load_with(&(text + "overflow = 'spill'"), &[]));
        config.routes[0].settings.overflow
    };
    let one_writer = [(READ, TO_B), (A, WRITE)];
    assert_eq!(overflow(&one_writer, ""), Overflow::Spill);
    assert_eq!(overflow(&one_writer, "overflow = 'block'"), Overflow::Block);
    assert_eq!(
        overflow(&[(READ, TO_B), (QUEUE, WRITE), (A, WRITE)], ""),
        Overflow::Block
    );
}

#[test]
fn second_writer_weakens_no_key_of_the_first() {
    let keys = "on_unroutable = 'retry'\nordering = 'total'\ndead_letter.to = 'stop'";
    let text = with_routes(&[(READ, TO_B), (A, WRITE), (QUEUE, WRITE)]) + keys;
    let (config, _) = load_with(&text, &[]).expect("at most warnings");
    let reader = &config.routes[0].settings;
    assert_eq!(reader.on_unroutable, Unroutable::Retry);
    assert_eq!(reader.ordering, Ordering::Total);
    assert_eq!(reader.dead_letter, DeadLetterTarget::Stop);
}

#[test]
fn writers_cannot_lower_the_guarantee_of_a_stored_message() {
    let stored = kept_message();
    for (source, keys) in [
        ("every = '1s'", ""),
        (SUBJECT, "overflow = 'drop-oldest'"),
        (A, "delivery = 'at-most-once'"),
        (QUEUE, "on_unroutable = 'drop'\ndead_letter.to = 'discard'"),
    ] {
        let text = with_routes(&[(READ, TO_B), (source, WRITE)]) + keys;
        let (config, _) = load_with(&text, &[]).expect("at most warnings");
        let reader = &config.routes[0].settings;
        assert_eq!(
            reader.terms(&stored).guarantee,
            Guarantee::AtLeastOnce,
            "{source}"
        );
        assert_eq!(
            reader.terms(&stored).dead_letter,
            DeadLetterTarget::Store,
            "{source}"
        );
        assert_eq!(
            reader.terms(&stored).on_unroutable,
            Unroutable::Filter,
            "{source}"
        );
    }
    let text = with_routes(&[(A, WRITE), (READ, TO_B)]) + "delivery = 'at-most-once'";
    let reader = &assert_valid(load_with(&text, &[])).routes[1].settings;
    assert_eq!(
        reader.terms(&stored).guarantee,
        Guarantee::AtMostOnce,
        "its own key can"
    );
}

#[test]
fn stored_message_keeps_the_policy_of_its_writer_until_a_key_replaces_it() {
    let settings = |routes: &[(&str, &str)], keys: &str| {
        let (config, _) = load_with(&(with_routes(routes) + keys), &[]).expect("at most warnings");
        config.routes[1].settings.clone()
    };
    let reader = |writer_keys: &str| {
        let text = with_routes(&[(READ, TO_B), (A, WRITE)]) + writer_keys;
        assert_valid(load_with(&text, &[])).routes[0]
            .settings
            .clone()
    };
    for policy in [Unroutable::Retry, Unroutable::DeadLetter] {
        let mut stored = kept_message();
        stored.terms.from_writer = Some(WriterKeys {
            on_unroutable: Some(policy),
            ordering: Ordering::None,
        });
        for keys in ["", "on_unroutable = 'drop'", "delivery = 'at-most-once'"] {
            assert_eq!(reader(keys).terms(&stored).on_unroutable, policy, "{keys}");
        }
        let other = reader("on_unroutable = 'dead-letter'");
        assert_eq!(other.terms(&stored).on_unroutable, Unroutable::DeadLetter);
        let own = settings(&[(A, WRITE), (READ, TO_B)], "on_unroutable = 'drop'");
        assert_eq!(own.terms(&stored).on_unroutable, Unroutable::Drop);
    }
}

#[test]
fn backlog_gets_the_longest_timeout_if_all_writers_have_one_and_the_reader_none() {
    for (keys, expected) in [
        (["", "timeout = '10s'", "timeout = '1m'"], Some(60)),
        (["", "timeout = '10s'", ""], None),
        (
            ["timeout = '1h'", "timeout = '10s'", "timeout = '1m'"],
            None,
        ),
    ] {
        // The timeouts pass through a further path.
        let routes = [
            (READ_NEXT, TO_B),
            (A, WRITE),
            (QUEUE, WRITE),
            (READ, WRITE_NEXT),
        ];
        let mut text = with_routes(&routes);
        for (index, key) in keys.iter().enumerate() {
            text = text.replace(&format!("'r{index}'"), &format!("'r{index}'\n{key}"));
        }
        let (config, _) = load_with(&text, &[]).expect("at most warnings");
        let timeout = config.routes[0].settings.writers_timeout;
        assert_eq!(timeout.map(|time| time.as_secs()), expected, "{keys:?}");
    }
}

#[test]
fn only_its_own_key_lets_a_reader_release_unconfirmed_messages() {
    let trust = format!("\n[identity]\ntrust = ['sha256:{}']", "ab".repeat(32));
    let lossy = "delivery = 'at-most-once'";
    let publisher = "weida = 'weida://hub:1/in', pattern = 'subscribe'";
    let peer = "weida = 'weida://hub:1/out'";
    for (to, level) in [(TO_B, AckOn::Receipt), (peer, AckOn::Accepted)] {
        let ack_on = |routes: &[(&str, &str)], keys: &str| {
            let text = with_routes(routes) + keys + &trust;
            let (config, _) = load_with(&text, &[]).expect("at most warnings");
            let reader = config.routes.iter().find(|route| route.is_reader());
            reader.expect("a reader").sink_route().ack_on
        };
        assert_eq!(ack_on(&[(READ, to), (A, WRITE)], lossy), level);
        assert_eq!(ack_on(&[(READ, to), (publisher, WRITE)], ""), level);
        assert_eq!(ack_on(&[(A, WRITE), (READ, to)], lossy), AckOn::Sent);
    }
}

#[test]
fn dead_letters_and_size_limit_cover_both_routes() {
    let text = with_routes(&[(READ, TO_B), (QUEUE, WRITE)]);
    let text = text.replace("'r0'", "'r0'\nmax_message_bytes = '4MiB'");
    let text = format!("{text}dead_letter.to = {{ {TO_B} }}");
    let (config, _) = load_with(&text, &[]).expect("at most warnings");
    let carrier = Some(RouteId::new("r1.dead"));
    assert_eq!(config.routes[0].dead_letter_route, carrier);
    assert_eq!(config.routes[1].route.max_message_bytes, 4 << 20);
}

#[test]
fn message_that_no_reader_matches_waits_only_where_a_peer_may_subscribe() {
    let peers = "[[listener]]\nname = 'peers'\nprotocol = 'weida'\nbind = '127.0.0.1:7443'
        [[acl]]\nprincipals = ['peer:*']\nsubscribe = ['/p']";
    for (source, rest, kind, expected) in [
        (QUEUE, "", SourceKind::AsPlanned, Unroutable::DeadLetter),
        (QUEUE, "", SourceKind::Log, Unroutable::Drop),
        (
            A,
            "overflow = 'spill'",
            SourceKind::AsPlanned,
            Unroutable::Drop,
        ),
        (QUEUE, peers, SourceKind::Log, Unroutable::Retry),
        (
            QUEUE,
            "on_unroutable = 'retry'",
            SourceKind::Log,
            Unroutable::Retry,
        ),
    ] {
        let text = with_routes(&[(READ, TO_B), (source, WRITE)]) + rest;
        let (config, _) = load_with(&text, &[]).expect("at most warnings");
        let mut message = kept_message();
        message.source_kind = kind;
        assert_eq!(
            config.routes[1].settings.terms(&message).on_unroutable,
            expected,
            "{source} {rest}"
        );
    }
}

#[test]
fn reader_takes_the_largest_message_of_its_writers() {
    let text = with_routes(&[(READ, TO_B), (A, WRITE)]) + "max_message_bytes = '4MiB'";
    let config = assert_valid(load_with(&text, &[]));
    assert_eq!(config.routes[0].route.max_message_bytes, 4 << 20);
}

#[test]
fn bridge_through_two_paths_is_two_way() {
    let routes = [(A, WRITE), (READ, TO_B), (B, WRITE_NEXT), (READ_NEXT, TO_A)];
    for (count, is_two_way) in [(2, false), (4, true)] {
        let config = assert_valid(load_with(&with_routes(&routes[..count]), &[]));
        let mut plans = config.routes.iter();
        assert!(plans.all(|route| route.is_two_way == is_two_way), "{count}");
        let reversed = Vec::from_iter(is_two_way.then(|| RouteId::new("r3")));
        assert_eq!(config.routes[0].reverses, reversed);
    }
}

#[test]
fn mistakes_at_a_path_are_reported() {
    let queue = "weida = '/p', pattern = 'queue'";
    let next_queue = "weida = '/q', pattern = 'queue'";
    let slashes = format!("{READ}, topic = 'plant/7'");
    for (routes, expected) in [
        (&[(A, WRITE)][..], &["W031"][..]),
        (&[(READ, TO_B)], &["W031"]),
        (&[(WRITE, TO_B)], &["W031"]),
        (&[(A, queue)], &["W031"]),
        (&[(A, WRITE), (READ, TO_A)], &["W024"]),
        (&[(A, WRITE), (B, WRITE), (READ, TO_A)], &[]),
        (&[(A, WRITE), (&slashes, TO_B)], &["W022"]),
        (&[(A, WRITE), (WRITE, TO_B)], &[]),
        (
            &[(A, WRITE), ("weida = '/p', pattern = 'pull'", TO_B)],
            &["E034"],
        ),
        (&[(A, WRITE), (queue, TO_B)], &["E034"]),
        (&[(A, queue), (READ, TO_B)], &["E034"]),
        (
            &[(A, queue), ("weida = '/p', subscription = 's'", TO_B)],
            &["E034"],
        ),
        (&[(A, queue), (queue, TO_B), (queue, QUEUE)], &["E034"]),
        (&[(A, WRITE), (READ, WRITE)], &["E039"]),
        (
            &[(A, WRITE), (READ, WRITE_NEXT), (READ_NEXT, WRITE)],
            &["E039"],
        ),
        (
            &[(A, WRITE), (READ, next_queue), (next_queue, WRITE)],
            &["E039"],
        ),
    ] {
        let found = codes(load_with(&with_routes(routes), &[]));
        assert_eq!(found, expected, "{routes:?}");
    }
}

#[test]
fn disabled_route_is_no_reader() {
    let text = with_routes(&[(A, WRITE), (READ, TO_B)]) + "enabled = false";
    let (config, _) = load_with(&text, &[]).expect("only a warning");
    assert_eq!(config.routes[0].route.delivery(), AtMostOnce);
}

/// Returns a weida listener, and an ACL rule with these keys.
fn with_rule(keys: &str) -> String {
    format!(
        "\n[[listener]]\nname = 'peers'\nprotocol = 'weida'\nbind = '127.0.0.1:7443'
        [[peer]]\nname = 'p'\nkey = 'sha256:{}'
        [[acl]]\n{keys}",
        "ab".repeat(32)
    )
}

#[test]
fn only_a_rule_that_names_the_path_lets_peers_write() {
    let routes = with_routes(&[(A, WRITE), (READ, TO_B)]);
    for (principal, keys, may_write) in [
        ("peer:*", "publish = ['/p']", true),
        ("peer:*", "publish = ['/{peer}']", true),
        ("peer:*", "publish = ['*']", false),
        ("peer:*", "subscribe = ['/p']", false),
        ("peer:*", "publish = ['/p']\ndeny_publish = ['/p']", false),
        ("anonymous", "publish = ['/p']", false),
    ] {
        let rule = with_rule(&format!("principals = ['{principal}']\n{keys}"));
        let (config, _) = load_with(&(routes.clone() + &rule), &[]).expect("at most warnings");
        let added = config.routes.get(2).map(|route| route.route.name.as_str());
        assert_eq!(added, may_write.then_some("peers@p"), "{principal} {keys}");
    }
}

#[test]
fn disabled_route_into_durable_subscriptions_shuts_the_peers_out() {
    let durable = "weida = '/p', pattern = 'subscriptions'";
    let routes = with_routes(&[(A, durable), ("weida = '/p', pattern = 'pull'", durable)]);
    let config = with_peers_at("/p", &routes.replace("'r1'", "'r1'\nenabled = false"));
    let mut names = config.routes.iter().map(|route| route.route.name.as_str());
    assert!(names.all(|name| name != "peers@p"));
}

/// Loads `routes` with a rule that lets peers write to `path`, which may be the wildcard.
fn with_peers_at(path: &str, routes: &str) -> Config {
    let rule = with_rule(&format!("principals = ['peer:*']\npublish = ['{path}']"));
    let loaded = load_with(&format!("{routes}{rule}"), &[]);
    loaded.expect("at most warnings").0
}

#[test]
fn path_without_a_writing_route_keeps_its_readers_and_its_peers() {
    let filtered = "weida = '/p', topic = 'a.#'";
    let pull = "weida = '/p', pattern = 'pull'";
    for (sources, allowed, expected) in [
        (&[WRITE][..], "/p", &["pull"][..]),
        (&[WRITE, WRITE], "/p", &["subscribe", "subscribe", "pull"]),
        (&[filtered], "/p", &["subscribe", "pull"]),
        (&[READ], "/p", &["subscribe", "pull"]),
        (&[READ, WRITE], "/p", &["subscribe", "subscribe", "pull"]),
        (&[READ, pull], "/p", &["subscribe", "pull"]),
        (&[WRITE, filtered], "*", &["subscribe", "subscribe"]),
        (&[READ, WRITE], "*", &["subscribe", "pull"]),
    ] {
        let routes = Vec::from_iter(sources.iter().map(|source| (*source, TO_B)));
        let config = with_peers_at(allowed, &with_routes(&routes));
        let patterns = (config.routes.iter()).map(|route| route.pattern().to_string());
        assert_eq!(Vec::from_iter(patterns), expected, "{sources:?} {allowed}");
    }
    let disabled = with_routes(&[(WRITE, TO_B), (filtered, TO_B)]) + "enabled = false";
    assert!(!with_peers_at("/p", &disabled).routes[0].is_reader());
}

#[test]
fn peers_may_write_beside_the_opposite_direction_of_a_socket() {
    let socket = "{ name = 'dealer', protocol = 'zmq', url = 'tcp://z:1', pattern = 'dealer' },";
    let routes = with_routes(&[(WRITE, "socket = 'dealer'")]);
    let routes = routes.replace("broker = [", &format!("broker = [{socket}"));
    let config = with_peers_at(&format!("/p{RETURN_SUFFIX}"), &routes);
    assert!(config.routes.iter().any(|route| route.is_peer_writer()));
}

#[test]
fn reader_loses_nothing_because_peers_may_write() {
    let carrier = format!("dead_letter.to = {{ {TO_A} }}");
    let stream = "broker = 'nats', stream = 'PLANT'";
    let stamp = "transform = '{\"time\": received_at, \"value\": json.value}'";
    let table = "broker = 'db', table = 'readings'";
    for (source, keys, to) in [
        (A, "", TO_B),
        (A, "overflow = 'spill'", TO_B),
        (A, "delivery = 'at-most-once'", TO_B),
        (A, stamp, table),
        (SUBJECT, "", TO_B),
        (SUBJECT, "overflow = 'drop-oldest'", TO_B),
        (
            QUEUE,
            "on_unroutable = 'drop'\ndead_letter.to = 'discard'",
            TO_B,
        ),
        (QUEUE, "ordering = 'total'\ndead_letter.to = 'stop'", TO_B),
        (QUEUE, &carrier, TO_B),
        (stream, "", TO_B),
        ("broker = 'kafka', topic = 'plant'", "", TO_B),
        ("every = '1s'", "", TO_B),
    ] {
        for own_keys in ["", "timeout = '1h'"] {
            let routes = with_routes(&[(READ, to), (source, WRITE)]) + keys;
            let routes = routes.replace("'r0'", &format!("'r0'\n{own_keys}"));
            let [alone, shared] =
                ["*", "/p"].map(|path| with_peers_at(path, &routes).routes[0].clone());
            let case = format!("{source} {keys} {own_keys}");
            assert_eq!(shared.settings, alone.settings, "{case}");
            let rest = |reader: &RouteConfig| {
                let dead_letters = (reader.dead_letter_route.clone(), reader.dead_letter_bounds);
                let columns = reader.route.arrival_columns.clone();
                (reader.loss, reader.route.ack_on, dead_letters, columns)
            };
            assert_eq!(rest(&shared), rest(&alone), "{case}");
            assert_eq!(alone.route.arrival_columns.is_empty(), to != table);

            let pushed = shared.settings.terms(&kept_message());
            assert_eq!(pushed.guarantee, Guarantee::AtLeastOnce, "{case}");
            assert_ne!(pushed.dead_letter, DeadLetterTarget::Discard, "{case}");
        }
    }
}

#[test]
fn reader_of_a_later_path_keeps_its_dead_letter_limits_if_peers_may_write() {
    let routes = with_routes(&[(READ_NEXT, TO_B), (READ, WRITE_NEXT), (A, WRITE)]);
    let [alone, shared] =
        ["*", "/p"].map(|path| with_peers_at(path, &routes).routes[0].dead_letter_bounds);
    assert_eq!(shared, alone);
}

#[test]
fn path_that_the_acl_leaves_unused_is_reported_with_a_similar_one() {
    let writer = [(A, "weida = '/plnat'")];
    let queue = [(A, "weida = '/plnat', pattern = 'queue'")];
    let receiver = [("weida = '/plnat'", TO_B)];
    for (routes, keys, expected) in [
        (
            writer,
            "subscribe = ['/plant']",
            Some("did you mean `/plant`?"),
        ),
        (
            queue,
            "subscribe = ['/plant']",
            Some("did you mean `/plant`?"),
        ),
        (
            receiver,
            "publish = ['/plant']",
            Some("did you mean `/plant`?"),
        ),
        (writer, "publish = ['/plnat']", Some("nothing can read")),
        (
            writer,
            "subscribe = ['/down/{peer}']",
            Some("nothing can read"),
        ),
        (
            writer,
            "subscribe = ['*']\ndeny_subscribe = ['/plnat']",
            Some("nothing can read"),
        ),
        (receiver, "subscribe = ['*']", Some("lets a peer write")),
        (writer, "subscribe = ['*']", None),
        (queue, "subscribe = ['/plnat']", None),
        (receiver, "publish = ['*']", None),
    ] {
        let text = with_routes(&routes) + &with_rule(&format!("principals = ['peer:*']\n{keys}"));
        let (_, warnings) = load_with(&text, &[]).expect("at most warnings");
        let text = warnings.to_text(false);
        assert_eq!(
            warnings.iter().count(),
            expected.iter().count(),
            "{keys}: {text}"
        );
        assert!(text.contains(expected.unwrap_or_default()), "{text}");
    }
}
