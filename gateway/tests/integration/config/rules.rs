//! Tests of loop detection, conditions and header changes on routes between real adapters.
//!
//! An echo is a message that a route wrote to a broker and that another route would carry back to
//! where it came from. `Via` holds the loop markers that routes add to a message.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;
use weida_engine::adapter::{LoopKind, RouteStats};
use weida_engine::{
    DropCause, Envelope, GatewayId, Outcome, Refusal, ReservedNames, Route, Topic, Via,
};
use weida_gateway::route::rules::RouteRules;

use crate::common::config::{BASE, codes, load_with};

/// Several brokers of most protocols.
const BROKERS: [(&str, &str); 10] = [
    ("a", "mqtt"),
    ("b", "mqtt"),
    ("c", "mqtt"),
    ("nats", "nats"),
    ("nats2", "nats"),
    ("rabbit", "amqp091"),
    ("rabbit2", "amqp091"),
    ("bus", "amqp10"),
    ("bus2", "amqp10"),
    ("kafka", "kafka"),
];

/// The rules of a gateway's routes, and the counters that they share.
struct RouteSet(Vec<(Route, RouteRules)>, Arc<RouteStats>);

impl RouteSet {
    /// Loads routes, each given as its name, `from`, `to` and further keys.
    fn new(routes: &[[&str; 4]]) -> Self {
        Self::with_id(1, routes)
    }

    fn with_id(id: u8, routes: &[[&str; 4]]) -> Self {
        let mut text = "[gateway]\ndata_dir = 'data'\n".to_owned();
        for (port, (name, protocol)) in (1000..).zip(BROKERS) {
            let scheme = protocol.trim_end_matches(char::is_numeric);
            let url = format!("{scheme}://localhost:{port}");
            writeln!(text, "[[broker]]\nname = '{name}'\nprotocol = '{protocol}'").unwrap();
            writeln!(text, "url = '{url}'").unwrap();
            if protocol == "mqtt" {
                text.push_str("mqtt = { version = '5' }\n");
            }
        }
        for [name, from, to, keys] in routes {
            writeln!(text, "[[route]]\nname = '{name}'\nallow_cycle = true").unwrap();
            writeln!(text, "from = {{ {from} }}\nto = {{ {to} }}\n{keys}").unwrap();
        }
        let loaded = load_with(&text, &[]);
        let (config, _) = loaded.unwrap_or_else(|report| panic!("{}", report.to_text(false)));
        let stats = Arc::<RouteStats>::default();
        let rules = |route| {
            RouteRules::new(
                route,
                &config.routes,
                GatewayId([id; 8]),
                Arc::clone(&stats),
            )
        };
        let routes = config.routes.iter();
        Self(
            routes
                .map(|config| (config.route.clone(), rules(config)))
                .collect(),
            stats,
        )
    }

    /// Returns the numbers of second passes and of echoes.
    fn filtered(&self) -> [u64; 2] {
        [LoopKind::Via, LoopKind::Echo].map(|kind| self.1.loops(kind))
    }

    /// Like [`pass`](Self::pass), with the headers that the route's source adds.
    fn pass_at(&self, route: &str, (_, topic, headers): ReadAt, via: &Via) -> Result<Via, Outcome> {
        let mut envelope = self.receive(route, topic, via);
        for (name, value) in headers {
            envelope.headers.push(name, value).unwrap();
        }
        self.apply(route, &mut envelope).map(|()| envelope.via)
    }

    fn route(&self, name: &str) -> &(Route, RouteRules) {
        self.0
            .iter()
            .find(|(route, _)| route.id.as_str() == name)
            .unwrap()
    }

    /// Returns a message as the source of `route` receives it.
    fn receive(&self, route: &str, topic: &str, via: &Via) -> Envelope {
        let topic = Topic::new(self.route(route).0.source_syntax, topic);
        let mut envelope = Envelope::new(topic, Bytes::from_static(b"21.5"), Instant::now());
        envelope.via = via.clone();
        envelope
    }

    fn apply(&self, route: &str, envelope: &mut Envelope) -> Result<(), Outcome> {
        let applied = self.route(route).1.apply(envelope, Instant::now());
        applied.map_err(|(outcome, _)| outcome)
    }

    /// Passes a message through a route and returns its loop markers.
    fn pass(&self, route: &str, topic: &str, via: &Via) -> Result<Via, Outcome> {
        let mut envelope = self.receive(route, topic, via);
        self.apply(route, &mut envelope).map(|()| envelope.via)
    }

    fn publish(&self, route: &str, topic: &str) -> Via {
        self.pass(route, topic, &Via::new()).unwrap()
    }

    fn publish_to_exchange(&self, route: &str, exchange: &str, key: &str) -> Via {
        let mut envelope = self.receive(route, key, &Via::new());
        envelope.headers.push("amqp.exchange", exchange).unwrap();
        self.apply(route, &mut envelope).unwrap();
        envelope.via
    }

    fn is_filtered(&self, route: &str, topic: &str, via: &Via) -> bool {
        match self.pass(route, topic, via) {
            Ok(_) => false,
            Err(Outcome::Filtered) => true,
            Err(other) => panic!("{other:?}"),
        }
    }
}

const A_TO_B: [&str; 4] = ["ab", "broker = 'a', topic = '#'", "broker = 'b'", ""];
const B_TO_A: [&str; 4] = ["ba", "broker = 'b', topic = '#'", "broker = 'a'", ""];
const B_TO_C: [&str; 4] = ["bc", "broker = 'b', topic = '#'", "broker = 'c'", ""];

const fn with_keys(mut route: [&'static str; 4], keys: &'static str) -> [&'static str; 4] {
    route[3] = keys;
    route
}

#[test]
fn two_routes_of_one_gateway_are_a_pipeline() {
    let gateway = RouteSet::new(&[A_TO_B, B_TO_C]);
    let via = gateway.publish("ab", "plant/7");
    // The last mark is not a hop, but names the topic that was written.
    assert_eq!(gateway.pass("bc", "plant/7", &via).unwrap().len(), 3);
}

#[test]
fn entering_a_route_twice_is_filtered_under_the_topic_that_was_written() {
    let gateway = RouteSet::new(&[A_TO_B]);
    let via = gateway.publish("ab", "plant/7");
    assert!(gateway.is_filtered("ab", "plant/7", &via));
    assert!(!gateway.is_filtered("ab", "copy/plant/7", &via));
    assert_eq!(gateway.filtered(), [1, 0]);
    assert!(!RouteSet::with_id(2, &[A_TO_B]).is_filtered("ab", "plant/7", &via));
}

const LOOP: Result<Via, Outcome> = Err(Outcome::Dropped(DropCause::Loop));

#[test]
fn message_that_is_moved_back_into_a_queue_or_stream_is_dead_lettered() {
    let queue = "broker = 'rabbit', queue = 'orders'";
    let central = "broker = 'rabbit2', queue = 'orders'";
    let returns = [
        "returns",
        "broker = 'rabbit2', queue = 'returns'",
        "broker = 'rabbit', queue = 'returns'",
        "",
    ];
    let stream = "broker = 'nats', stream = 'IN', consumer = 'gateway'";
    for (from, to) in [
        (queue, central),
        (stream, "broker = 'nats2'"),
        ("broker = 'bus', queue = 'orders'", central),
        (
            "broker = 'kafka', topic = 'orders'",
            "broker = 'kafka', topic = 'orders'",
        ),
    ] {
        let gateway = RouteSet::new(&[["out", from, to, ""], returns]);
        let read: ReadAt = (from, "orders", &[("kafka.topic", "orders")]);
        let via = gateway.pass_at("out", read, &Via::new()).unwrap();
        assert_eq!(gateway.pass_at("out", read, &via), LOOP, "{from}");
    }

    // The message has passed a further route, and its new attempt must pass that too.
    let gateway = RouteSet::new(&[
        ["out", queue, central, "dead_letter.to = { broker = 'c' }"],
        ["on", central, "broker = 'bus', queue = 'orders'", ""],
        returns,
    ]);
    let via = gateway.pass("on", "orders", &gateway.publish("out", "orders"));
    let mut envelope = gateway.receive("out", "orders", &via.unwrap());
    assert_eq!(gateway.apply("out", &mut envelope).err(), LOOP.err());
    gateway.apply("out.dead", &mut envelope).unwrap();
    let via = gateway.pass("out", "orders", &envelope.via).unwrap();
    assert!(gateway.pass("on", "orders", &via).is_ok());
}

#[test]
fn queues_filter_the_echo_of_a_bridge_and_their_own_dead_letters() {
    let near = "broker = 'rabbit', queue = 'q'";
    let far = "broker = 'rabbit2', queue = 'q'";
    let routes = [["out", near, far, ""], ["back", far, near, ""]];
    let one = RouteSet::new(&routes);
    let via = one.publish("out", "q");
    assert!(one.is_filtered("back", "q", &via));
    let via = RouteSet::with_id(2, &routes).pass("back", "q", &via);
    assert!(one.is_filtered("out", "q", &via.unwrap()));

    let keys = "dead_letter.to = { broker = 'nats', subject = 'in.dead', expect_stream = 'IN' }";
    let stream = "broker = 'nats', stream = 'IN', consumer = 'gateway', subject = 'in.>'";
    let gateway = RouteSet::new(&[["out", stream, "broker = 'b'", keys]]);
    let dead_letter = gateway.pass("out.dead", "in.x", &gateway.publish("out", "in.x"));
    assert!(gateway.is_filtered("out", "in.dead", &dead_letter.unwrap()));
}

#[test]
fn exceeding_the_hop_limit_is_rejected() {
    let gateway = RouteSet::new(&[A_TO_B]);
    let hops = |count| Via::from_received((0..count).map(|hop| GatewayId([hop; 8])));
    assert!(gateway.pass("ab", "x", &hops(8)).is_ok());
    let rejected = gateway.pass("ab", "x", &hops(9));
    assert_eq!(rejected, Err(Outcome::Dropped(DropCause::Loop)));
}

#[test]
fn two_way_bridge_filters_its_echo_but_not_a_reply_with_copied_headers() {
    let gateway = RouteSet::new(&[A_TO_B, B_TO_A]);
    let via = gateway.publish("ab", "jobs/1");
    assert!(gateway.is_filtered("ba", "jobs/1", &via));
    let reply = gateway.pass("ba", "results/1", &via).unwrap();
    assert!(gateway.is_filtered("ab", "results/1", &reply));
    assert_eq!(gateway.filtered(), [0, 2]);
}

#[test]
fn bridge_with_prefixes_filters_its_echo() {
    let local = "broker = 'a', topic = 'local/#'";
    let site = "broker = 'b', topic = 'site/#'";
    let gateway = RouteSet::new(&[
        ["out", local, "broker = 'b', topic = 'site/{rest}'", ""],
        ["in", site, "broker = 'a', topic = 'local/{rest}'", ""],
    ]);
    let via = gateway.publish("out", "local/v1.0/temp");
    assert!(gateway.is_filtered("in", "site/v1.0/temp", &via));
    assert!(!gateway.is_filtered("in", "site/answer", &via));
}

#[test]
fn bridge_that_adds_a_prefix_each_way_filters_its_echo() {
    let gateway = RouteSet::new(&[
        ["ab", A_TO_B[1], "broker = 'b', topic = 'a/{topic}'", ""],
        ["ba", B_TO_A[1], "broker = 'a', topic = 'b/{topic}'", ""],
    ]);
    assert!(gateway.is_filtered("ba", "a/x", &gateway.publish("ab", "x")));
    assert!(!gateway.is_filtered("ba", "results/1", &gateway.publish("ab", "x")));
}

#[test]
fn pipeline_may_return_to_its_broker_outside_the_first_filter() {
    let gateway = RouteSet::new(&[
        ["ab", "broker = 'a', topic = 'raw/#'", "broker = 'b'", ""],
        ["ba", B_TO_A[1], "broker = 'a', topic = 'done/{topic}'", ""],
    ]);
    assert!(!gateway.is_filtered("ba", "raw/1", &gateway.publish("ab", "raw/1")));
}

#[test]
fn echo_through_another_gateway_is_filtered() {
    let c_to_a = ["ca", "broker = 'c', topic = '#'", "broker = 'a'", ""];
    let site = RouteSet::new(&[A_TO_B, c_to_a]);
    let hub = RouteSet::with_id(2, &[B_TO_C]);
    let via = hub.pass("bc", "x", &site.publish("ab", "x")).unwrap();
    assert!(site.is_filtered("ca", "x", &via));
}

#[test]
fn mesh_of_bridges_delivers_one_copy_to_each_broker() {
    let nats = "broker = 'nats', subject = '>', allow_system = true";
    let to_nats = "broker = 'nats'";
    let mut routes = vec![
        A_TO_B,
        B_TO_A,
        ["bn", B_TO_A[1], to_nats, ""],
        ["nb", nats, "broker = 'b'", ""],
    ];
    let chain = RouteSet::new(&routes);
    assert!(!chain.is_filtered("bn", "v1.0/x", &chain.publish("ab", "v1.0/x")));

    routes.extend([
        ["an", A_TO_B[1], to_nats, ""],
        ["na", nats, "broker = 'a'", ""],
    ]);
    let mesh = RouteSet::new(&routes);
    let at_b = mesh.publish("ab", "v1.0/x");
    let at_nats = mesh.publish("an", "v1.0/x");
    assert!(mesh.is_filtered("bn", "v1.0/x", &at_b));
    assert!(mesh.is_filtered("nb", "v1%2E0.x", &at_nats));
    assert!(mesh.is_filtered("na", "v1%2E0.x", &at_nats));
    assert!(!mesh.is_filtered("bn", "answer", &at_b));
}

/// Core NATS messages are kept on their way to RabbitMQ, but not on their way to MQTT.
#[test]
fn mesh_of_bridges_delivers_one_copy_whatever_is_kept_on_the_way() {
    let nats = "broker = 'nats', subject = '>', allow_system = true";
    let exchange = "broker = 'rabbit', exchange = 'x'";
    let keys = "broker = 'rabbit', exchange = 'x', topic = '#'";
    let mesh = RouteSet::new(&[
        ["na", nats, "broker = 'a'", ""],
        ["nr", nats, exchange, ""],
        ["ra", keys, "broker = 'a'", ""],
        ["ar", A_TO_B[1], exchange, ""],
    ]);
    let read_at: ReadAt = (keys, "x", &[("amqp.exchange", "x")]);
    let outcome = mesh.pass_at("ra", read_at, &mesh.publish("nr", "x"));
    assert_eq!(outcome.unwrap_err(), Outcome::Filtered);
}

#[test]
fn mesh_of_bridges_delivers_one_copy_to_a_fixed_topic() {
    let to_fixed = "broker = 'c', topic = 'all'";
    let mesh = RouteSet::new(&[
        A_TO_B,
        ["ac", A_TO_B[1], to_fixed, ""],
        ["bc", B_TO_C[1], to_fixed, ""],
        ["cb", "broker = 'c', topic = '#'", "broker = 'b'", ""],
    ]);
    assert!(mesh.is_filtered("bc", "x", &mesh.publish("ab", "x")));
}

#[test]
fn mesh_of_bridges_ignores_the_order_of_filters() {
    let gateway = RouteSet::new(&[
        [
            "ab",
            "broker = 'a', topic = ['x/#', 'y/#']",
            "broker = 'b'",
            "",
        ],
        [
            "ac",
            "broker = 'a', topic = ['y/#', 'x/#']",
            "broker = 'c'",
            "",
        ],
        B_TO_C,
        ["cb", "broker = 'c', topic = '#'", "broker = 'b'", ""],
    ]);
    assert!(gateway.is_filtered("bc", "y/1", &gateway.publish("ab", "y/1")));
}

#[test]
fn reply_with_copied_headers_may_use_another_filter_of_the_bridge() {
    let gateway = RouteSet::new(&[
        [
            "ab",
            "broker = 'a', topic = ['jobs/#', 'results/#']",
            "broker = 'b'",
            "",
        ],
        B_TO_A,
    ]);
    assert!(!gateway.is_filtered("ba", "results/1", &gateway.publish("ab", "jobs/1")));
}

/// Returns the `from` and `to` tables of a route with random filters and a random template.
fn random_direction(from: &str, to: &str, random: &mut StdRng) -> [String; 2] {
    let table = |broker: &str, value: String| {
        if broker.starts_with("nats") {
            let value = value.replace('/', ".").replace('#', ">");
            format!("broker = '{broker}', subject = {value}")
        } else {
            format!("broker = '{broker}', topic = {value}")
        }
    };
    let mut filters = ["up/#", "down/#", "both/#", "site/up/#", "site/both/#"];
    filters.shuffle(random);
    let filters = &filters[..random.random_range(1..=4)];
    let templates = [
        "{topic}",
        "{topic}",
        "site/{topic}",
        "both/{rest}",
        "site/up/{rest}",
    ];
    let template = templates.choose(random).unwrap();
    [
        table(from, format!("{filters:?}")),
        table(to, format!("{template:?}")),
    ]
}

/// A route forwards every new message that it reads, and the opposite route never writes that
/// message to a topic that the first one reads.
#[test]
fn random_two_way_bridges_have_no_echo() {
    let mut echoes = 0;
    let seeds = std::env::var("WEIDA_SEEDS").map_or(40, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let random = &mut StdRng::seed_from_u64(seed);
        let pairs = [("a", "b", ""), ("nats", "nats2", ""), ("a", "nats", "")];
        let mapped = ("a", "nats", "topic_mapping = 'nats-server'");
        let (near, far, keys) = *[&pairs[..], &[mapped]].concat().choose(random).unwrap();
        let out = random_direction(near, far, random);
        let back = random_direction(far, near, random);
        let routes = [
            ["out", &out[0], &out[1], keys],
            ["back", &back[0], &back[1], keys],
        ];
        let gateway = RouteSet::new(&routes);
        let reads = |route: &str, topic: &str| {
            let route = &gateway.route(route).0;
            let mut filters = route.filters.iter();
            filters.any(|filter| route.source_syntax.matches(filter, topic))
        };
        let written = |route: &str, topic: &str| {
            let envelope = gateway.receive(route, topic, &Via::new());
            let route = gateway.route(route);
            route
                .0
                .destination_name(&envelope, &ReservedNames::NONE)
                .unwrap()
        };
        for (first, second) in [("out", "back"), ("back", "out")] {
            for filter in &gateway.route(first).0.filters {
                let topic = filter.replace(['#', '>'], "lamp");
                let via = gateway.publish(first, &topic);
                let copy = written(first, &topic);
                if reads(second, &copy) {
                    let is_echo = reads(first, &written(second, &copy));
                    if is_echo {
                        echoes += 1;
                    }
                    let is_filtered = gateway.is_filtered(second, &copy, &via);
                    assert_eq!(
                        is_filtered, is_echo,
                        "{topic} through {first} of {routes:?}"
                    );
                }
            }
        }
    }
    assert!(echoes > seeds / 3, "only {echoes} echoes were tested");
}

#[test]
fn queue_with_unknown_bindings_filters_only_the_same_exchange_and_key() {
    let near = "broker = 'rabbit', queue = 'q'";
    let far = "broker = 'rabbit2', queue = 'q'";
    let to_results = "broker = 'rabbit', exchange = '', topic = 'results'";
    let gateway = RouteSet::new(&[
        ["out", near, "broker = 'rabbit2', exchange = 'events'", ""],
        ["back", far, "broker = 'rabbit', exchange = 'events'", ""],
        [
            "archive",
            far,
            "broker = 'rabbit', exchange = 'archive'",
            "",
        ],
        ["results", far, to_results, ""],
    ]);
    let via = gateway.publish_to_exchange("out", "events", "job.1");
    let is_filtered = |route, key| {
        let mut envelope = gateway.receive(route, key, &via);
        envelope.headers.push("amqp.exchange", "events").unwrap();
        gateway.apply(route, &mut envelope) == Err(Outcome::Filtered)
    };
    assert!(is_filtered("back", "job.1"));
    assert!(!is_filtered("back", "result.1"));
    assert!(!is_filtered("archive", "job.1"));
    assert!(!is_filtered("results", "job.1"));
}

#[test]
fn amqp10_echo_needs_the_same_address() {
    let jobs = "broker = 'bus', address = '/jobs'";
    let far = "broker = 'bus2', address = '/far'";
    let gateway = RouteSet::new(&[
        ["out", jobs, far, ""],
        ["back", far, jobs, ""],
        ["results", far, "broker = 'bus', address = '/results'", ""],
    ]);
    let via = gateway.publish("out", "");
    assert!(gateway.is_filtered("back", "", &via));
    assert!(!gateway.is_filtered("results", "", &via));
}

#[test]
fn stream_echo_needs_the_same_stream_or_subject() {
    let stream = "broker = 'nats', stream = 'IN', consumer = 'gateway'";
    let far = "broker = 'nats2', subject = '>', allow_system = true";
    let gateway = RouteSet::new(&[
        ["out", stream, "broker = 'nats2'", ""],
        ["same", far, "broker = 'nats', expect_stream = 'IN'", ""],
        ["other", far, "broker = 'nats', expect_stream = 'OUT'", ""],
        ["subject", far, "broker = 'nats'", ""],
        [
            "renamed",
            far,
            "broker = 'nats', subject = 'done.{topic}'",
            "",
        ],
    ]);
    let via = gateway.publish("out", "orders.1");
    let routes = ["same", "other", "subject", "renamed"];
    let filtered = routes.map(|route| gateway.is_filtered(route, "orders.1", &via));
    assert_eq!(filtered, [true, false, true, false]);
}

/// Where a route reads a message: its `from`, the message's topic, and the headers of its source.
type ReadAt = (
    &'static str,
    &'static str,
    &'static [(&'static str, &'static str)],
);

/// For each protocol: the `to` for `plant/7/temp`, where that is read again, and another place.
const PLACES: [(&str, ReadAt, ReadAt); 5] = [
    (
        "broker = 'kafka', topic = 'plant.{1}'",
        (
            "broker = 'kafka', topic = 'plant.7', restore_topic = true",
            "plant.7.temp",
            &[("kafka.topic", "plant.7")],
        ),
        (
            "broker = 'kafka', topic = 'plant.8', restore_topic = true",
            "plant.7.temp",
            &[("kafka.topic", "plant.8")],
        ),
    ),
    (
        "broker = 'b'",
        ("broker = 'b', topic = '#'", "plant/7/temp", &[]),
        ("broker = 'b', topic = '#'", "plant/7/cool", &[]),
    ),
    (
        "broker = 'nats'",
        ("broker = 'nats', subject = 'plant.>'", "plant.7.temp", &[]),
        ("broker = 'nats', subject = 'plant.>'", "plant.7.cool", &[]),
    ),
    (
        "broker = 'rabbit', exchange = 'readings'",
        (
            "broker = 'rabbit', queue = 'q'",
            "plant.7.temp",
            &[("amqp.exchange", "readings")],
        ),
        (
            "broker = 'rabbit', queue = 'q'",
            "plant.7.temp",
            &[("amqp.exchange", "commands")],
        ),
    ),
    (
        "broker = 'bus', queue = 'readings'",
        ("broker = 'bus', queue = 'readings'", "plant.7.temp", &[]),
        ("broker = 'bus', queue = 'commands'", "plant.7.temp", &[]),
    ),
];

#[test]
fn message_with_copied_headers_is_an_echo_only_where_it_was_written() {
    let plant = "broker = 'a', topic = 'plant/+/#'";
    for (to, same, other) in PLACES {
        for ((from, topic, headers), is_echo) in [(same, true), (other, false)] {
            let gateway = RouteSet::new(&[
                ["up", plant, to, ""],
                [
                    "down",
                    from,
                    "broker = 'a', topic = 'plant/7/temp'",
                    "max_hops = 1",
                ],
            ]);
            let via = gateway.publish("up", "plant/7/temp");
            let mut envelope = gateway.receive("down", topic, &via);
            for (name, value) in headers {
                envelope.headers.push(name, value).unwrap();
            }
            let result = gateway.apply("down", &mut envelope);
            if is_echo {
                assert_eq!(result, Err(Outcome::Filtered), "{from}");
            } else {
                assert_eq!(result, Ok(()), "{from}");
            }
        }
    }
}

#[test]
fn derived_message_is_no_echo_at_another_gateway_and_its_hops_count() {
    let from_c = "broker = 'c', topic = '#'";
    let site = RouteSet::new(&[
        A_TO_B,
        ["ca", from_c, "broker = 'a', topic = 'x'", ""],
        ["short", from_c, "broker = 'a', topic = 'x'", "max_hops = 1"],
    ]);
    let hub = RouteSet::with_id(2, &[B_TO_C]);
    let via = hub.pass("bc", "derived", &site.publish("ab", "x")).unwrap();
    assert!(!site.is_filtered("ca", "derived", &via));
    let rejected = site.pass("short", "derived", &via);
    assert_eq!(rejected, Err(Outcome::Dropped(DropCause::Loop)));
}

/// For each protocol and form of address: a `to` for jobs, and where failed jobs are read.
const JOB_QUEUES: [(&str, ReadAt); 8] = [
    (
        "broker = 'a', topic = 'work'",
        ("broker = 'a', topic = 'errors'", "errors", &[]),
    ),
    (
        "broker = 'nats', subject = 'work'",
        ("broker = 'nats', subject = 'errors'", "errors", &[]),
    ),
    (
        "broker = 'kafka', topic = 'work'",
        (
            "broker = 'kafka', topic = 'errors'",
            "errors",
            &[("kafka.topic", "errors")],
        ),
    ),
    (
        "broker = 'rabbit', queue = 'work'",
        ("broker = 'rabbit', queue = 'errors'", "errors", &[]),
    ),
    (
        "broker = 'bus', queue = 'work'",
        ("broker = 'bus', queue = 'errors'", "job", &[]),
    ),
    (
        "broker = 'bus', address = 'work'",
        ("broker = 'bus', address = 'errors'", "job", &[]),
    ),
    (
        "broker = 'bus', address = '/amq/queue/work'",
        ("broker = 'bus', address = '/amq/queue/errors'", "job", &[]),
    ),
    (
        "broker = 'bus', address = 'queue://work'",
        ("broker = 'bus', address = 'queue://errors'", "job", &[]),
    ),
];

#[test]
fn job_that_keeps_failing_passes_its_route_until_the_hop_limit() {
    for (work, _) in JOB_QUEUES {
        for (_, errors) in JOB_QUEUES {
            let gateway = RouteSet::new(&[["retry", errors.0, work, "max_hops = 16"]]);
            let mut via = Via::new();
            for _ in 0..16 {
                let passed = gateway.pass_at("retry", errors, &via).expect(work);
                via = Via::parse(&passed.to_string()).unwrap();
            }
            let rejected = gateway.pass_at("retry", errors, &via);
            assert_eq!(rejected, Err(Outcome::Dropped(DropCause::Loop)), "{work}");
        }
    }
}

#[test]
fn message_that_is_published_again_passes_every_gateway_again() {
    let site = RouteSet::new(&[A_TO_B]);
    let hub = RouteSet::with_id(2, &[B_TO_C]);
    let first = hub.pass("bc", "work", &site.publish("ab", "work")).unwrap();
    let second = site.pass("ab", "retry", &first).unwrap();
    let second = hub.pass("bc", "retry", &second).unwrap();
    // The marks of the second pass still show a loop.
    assert!(site.is_filtered("ab", "retry", &second));
}

#[test]
fn place_is_the_same_under_another_broker_entry_or_amqp_version() {
    let over_amqp10: ReadAt = ("broker = 'bus2', queue = 'a b'", "job", &[]);
    let over_amqp091: ReadAt = ("broker = 'rabbit2', queue = 'a b'", "a b", &[]);
    for (to, read) in [
        ("broker = 'rabbit', queue = 'a b'", over_amqp10),
        ("broker = 'rabbit', exchange = 'events'", over_amqp10),
        ("broker = 'bus', address = '/exchanges/events'", over_amqp10),
        ("broker = 'bus', queue = 'a b'", over_amqp091),
        ("broker = 'b'", ("broker = 'c', topic = '#'", "job", &[])),
    ] {
        let one = RouteSet::new(&[["out", A_TO_B[1], to, ""]]);
        let other = RouteSet::with_id(2, &[["back", read.0, "broker = 'a', topic = 'job'", ""]]);
        let via = other.pass_at("back", read, &one.publish("out", "job"));
        assert!(one.is_filtered("out", "job", &via.unwrap()), "{to}");
    }
}

#[test]
fn return_through_a_mesh_of_gateways_counts_as_an_echo() {
    let one = RouteSet::new(&[A_TO_B, B_TO_A]);
    let other = RouteSet::with_id(2, &[A_TO_B, B_TO_A]);
    let via = other.pass("ba", "x", &one.publish("ab", "x")).unwrap();
    assert!(one.is_filtered("ab", "x", &via));
    assert_eq!(one.filtered(), [0, 1]);
}

#[test]
fn dead_letter_of_the_hop_limit_can_be_moved_back() {
    let keys = "max_hops = 1\ndead_letter = { to = { broker = 'c', topic = 'dead' } }";
    let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
    let via = gateway.pass("ab", "second", &gateway.publish("ab", "first"));
    let mut envelope = gateway.receive("ab", "third", &via.unwrap());
    assert!(gateway.apply("ab", &mut envelope).is_err());
    gateway.apply("ab.dead", &mut envelope).unwrap();
    assert!(gateway.pass("ab", "third", &envelope.via).is_ok());
}

#[test]
fn dead_letter_can_be_moved_back_to_an_earlier_route() {
    let keys = "dead_letter = { to = { broker = 'c', topic = 'dead' } }";
    let gateway = RouteSet::new(&[A_TO_B, with_keys(B_TO_C, keys)]);
    let via = gateway.pass("bc", "x", &gateway.publish("ab", "x"));
    let dead_letter = gateway.pass("bc.dead", "x", &via.unwrap());
    assert!(!gateway.is_filtered("ab", "x", &dead_letter.unwrap()));
}

#[test]
fn dead_letter_that_is_moved_back_is_a_new_attempt() {
    let keys = "dead_letter = { to = { broker = 'c', topic = 'dead/{topic}' } }";
    let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
    let dead_letter = gateway.pass("ab.dead", "x", &gateway.publish("ab", "x"));
    assert!(!gateway.is_filtered("ab", "x", &dead_letter.unwrap()));
}

#[test]
fn route_does_not_read_its_own_dead_letters() {
    let keys = "dead_letter = { to = { broker = 'a', topic = 'dead/{topic}' } }";
    let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
    for via in [gateway.publish("ab", "x"), Via::new()] {
        let dead_letter = gateway.pass("ab.dead", "x", &via).unwrap();
        assert!(gateway.is_filtered("ab", "dead/x", &dead_letter));
    }
}

#[test]
fn rejected_message_keeps_its_original() {
    let keys = "ordering_key = '{meta.id}'\nmax_message_bytes = '1B'
        headers = { content_type = 'new', remove = ['id'], set = { site = '7' } }";
    let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
    let mut envelope = gateway.receive("ab", "x", &Via::new());
    envelope.headers.push("id", "42").unwrap();
    assert!(gateway.apply("ab", &mut envelope).is_err());
    assert_eq!(envelope.content_type.as_deref(), Some("new"));
    assert_eq!(envelope.ordering_key.as_deref(), Some(&b"42"[..]));
    assert_eq!(envelope.headers.iter().collect::<Vec<_>>(), [("site", "7")]);
    let original = envelope.into_original();
    assert_eq!(original.headers.iter().collect::<Vec<_>>(), [("id", "42")]);
    assert_eq!(original.ordering_key, None);
}

#[test]
fn where_filters_before_the_size_limit_rejects() {
    let keys = "when = 'size(payload) <= 8'\nmax_message_bytes = '4B'";
    let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
    let outcomes = [4, 5, 9].map(|size| {
        let mut envelope = gateway.receive("ab", "x", &Via::new());
        envelope.payload = vec![0; size].into();
        gateway.apply("ab", &mut envelope)
    });
    let too_large = Outcome::Refused(Refusal::TooLarge);
    assert_eq!(outcomes, [Ok(()), Err(too_large), Err(Outcome::Filtered)]);
}

#[test]
fn expired_message_is_not_queued() {
    let gateway = RouteSet::new(&[A_TO_B]);
    let mut envelope = gateway.receive("ab", "x", &Via::new());
    envelope.expires_at = Some(envelope.received_at + Duration::from_secs(1));
    let later = envelope.received_at + Duration::from_secs(2);
    let rejected = gateway
        .route("ab")
        .1
        .apply(&mut envelope, later)
        .unwrap_err();
    assert_eq!(rejected.0, Outcome::Expired);
}

#[test]
fn ordering_key_is_read_from_the_source_topic() {
    let from = "broker = 'a', topic = 'plant/+/#'";
    let to = "broker = 'b', topic = 'all'";
    let gateway = RouteSet::new(&[["ab", from, to, "ordering_key = '{1}'"]]);
    let mut envelope = gateway.receive("ab", "plant/7/temp", &Via::new());
    gateway.apply("ab", &mut envelope).unwrap();
    assert_eq!(envelope.ordering_key.as_deref(), Some(&b"7"[..]));
}

#[test]
fn add_client_headers_needs_a_destination_with_headers() {
    let v311 = "url = 'mqtt://localhost'\nmqtt.version = '3.1.1'";
    let hook = "url = 'http://localhost'";
    for (broker, keys, is_refused) in [
        ("url = 'mqtt://localhost'", "", false),
        (v311, "", true),
        (v311, ", topic = '{meta.mqtt.client-id}'", false),
        (hook, "", false),
        (hook, ", batch = { format = 'lines' }", true),
    ] {
        let text = format!(
            "{BASE}[[broker]]\nname = 'b'\n{broker}\n[[route]]\nname = 'out'\n\
             from = {{ listener = 'mqtt-tls', topic = 'a' }}\nto = {{ broker = 'b'{keys} }}\n\
             add_client_headers = true"
        );
        let result = load_with(&text, &[]);
        assert_eq!(result.is_err(), is_refused, "{broker}{keys}");
        assert_eq!(codes(result).contains(&"E031"), is_refused);
    }
}

#[test]
fn sender_cannot_supply_a_verified_name_but_the_route_can() {
    let keys = "when = '!(\"JMSXUserID\" in headers)'\nheaders.set = { Remote-User = 'gateway' }";
    let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
    let mut envelope = gateway.receive("ab", "x", &Via::new());
    for name in ["JMSXUserID", "Nats-Request-Info", "remote_user"] {
        envelope.headers.push(name, "root").unwrap();
    }
    gateway.apply("ab", &mut envelope).unwrap();
    assert!(envelope.headers.iter().eq([("Remote-User", "gateway")]));
}

#[test]
fn expressions_and_templates_read_a_field_under_each_of_its_names() {
    for (stored, value, read, expected) in [
        ("reply-to", "a", "amqp.reply-to", "a"),
        ("reply-to", "a", "mqtt.response-topic", "a"),
        ("amqp.reply-to", "a", "reply-to", "a"),
        ("correlation-id", "abc", "amqp.correlation-id", "abc"),
        ("correlation-id", "abc", "mqtt.correlation", "YWJj"),
        ("message-deleted", "true", "kafka-tombstone", "true"),
        ("kafka-tombstone", "true", "message-deleted", "true"),
        ("amqp.type", "order", "amqp-type", "order"),
    ] {
        let keys = format!(
            "when = '{read:?} in headers && headers[{read:?}] == {expected:?}'\n\
             ordering_key = '{{meta.{read}}}'"
        );
        let gateway = RouteSet::new(&[["ab", A_TO_B[1], A_TO_B[2], &keys]]);
        let mut envelope = gateway.receive("ab", "x", &Via::new());
        envelope.headers.push(stored, value).unwrap();
        assert_eq!(gateway.apply("ab", &mut envelope), Ok(()), "{read}");
        assert_eq!(envelope.ordering_key.as_deref(), Some(expected.as_bytes()));
    }
}

#[test]
fn sender_cannot_forge_a_field_under_another_name() {
    for (keys, expected) in [
        ("when = 'headers[\"reply-to\"] == \"safe\"'", None),
        ("headers.set = { reply-to = 'own' }", Some(vec!["own"])),
        ("headers.compute = { reply-to = 'topic' }", Some(vec!["x"])),
        ("headers.remove = ['reply-to']", Some(vec![])),
    ] {
        let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
        let mut envelope = gateway.receive("ab", "x", &Via::new());
        envelope.headers.push("amqp.reply-to", "cmd").unwrap();
        envelope.headers.push("reply-to", "safe").unwrap();
        let is_forwarded = gateway.apply("ab", &mut envelope).is_ok();
        let values = Vec::from_iter(envelope.headers.iter().map(|(_, value)| value));
        assert_eq!(is_forwarded.then_some(values), expected, "{keys}");
    }
}

#[test]
fn route_removes_and_replaces_the_content_type_and_the_expiry() {
    const LONG_TYPE: &str = "mqtt.content-type";
    const TTL: &str = "amqp.expiration";
    const OLD: Option<&str> = Some("old");
    let replaced = "headers.content_type = 'new'";
    for (keys, content_type, expires, kept) in [
        ("headers.remove = ['Content-Type']", None, true, &[TTL][..]),
        (replaced, Some("new"), true, &[TTL]),
        (
            "headers.remove = ['message-expiry']",
            OLD,
            false,
            &[LONG_TYPE],
        ),
        (
            "headers.remove = ['amqp.expiration']",
            OLD,
            false,
            &[LONG_TYPE],
        ),
        ("headers.remove = ['*']", OLD, true, &[]),
    ] {
        let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
        let mut envelope = gateway.receive("ab", "x", &Via::new());
        envelope.content_type = OLD.map(Into::into);
        envelope.expires_at = Some(envelope.received_at + Duration::from_secs(3600));
        envelope.headers.push(LONG_TYPE, "long").unwrap();
        envelope.headers.push(TTL, "3600000").unwrap();
        gateway.apply("ab", &mut envelope).unwrap();
        assert_eq!(envelope.content_type.as_deref(), content_type, "{keys}");
        assert_eq!(envelope.expires_at.is_some(), expires, "{keys}");
        let names = Vec::from_iter(envelope.headers.iter().map(|(name, _)| name));
        assert_eq!(names, kept, "{keys}");
    }

    let keys = "headers.set = { message-expiry = '1700000000000' }";
    let gateway = RouteSet::new(&[with_keys(A_TO_B, keys)]);
    let mut envelope = gateway.receive("ab", "x", &Via::new());
    envelope.expires_at = Some(envelope.received_at + Duration::from_secs(3600));
    assert_eq!(gateway.apply("ab", &mut envelope), Err(Outcome::Expired));
}
