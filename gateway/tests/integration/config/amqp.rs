//! Tests of the configuration of AMQP brokers and listeners, and of the routes that use them.

use std::time::Duration;

use weida_amqp::amqp10::Amqp10Broker;
use weida_amqp::amqp10::Amqp10Listener;
use weida_amqp::amqp091::{Amqp091Broker, QueueKind, QueueSource, Topology};
use weida_engine::adapter::{ComponentSpec, RouteEndSpec};
use weida_engine::{AckOn, Adapter, DeliveryClass};
use weida_gateway::config::Config;

use crate::common::config::{assert_valid, codes, diagnostics, load_with};

/// A configuration with every kind of AMQP source and destination.
const EXAMPLE: &str = r##"
[gateway]
data_dir = "data"
name = "gw-7"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"

[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:5672"
auth = ["anonymous"]
amqp = { anonymous_relay = true }

[[broker]]
name = "rabbit"
protocol = "amqp091"
url = ["amqp://localhost/%2f", "amqp://127.0.0.1:5673/orders"]
amqp = { heartbeat = "5s", set_user_id = true }

[[broker]]
name = "bus"
protocol = "amqp10"
url = "amqp://localhost:5673"
amqp = { idle_timeout = "1m" }

[[route]]
name = "bus-in"
from = { broker = "bus", address = "/queues/invoices", credit = 64 }
to = { weida = "weida://hub:7443/invoices", pattern = "push" }

[[route]]
name = "bus-out"
from = { weida = "/receipts", pattern = "pull" }
to = { broker = "bus", address = "/exchanges/receipts/{subject}", durable = true, settled = false, topic = "out.{topic}" }
ack_on = "accepted"

[[route]]
name = "bus-price"
from = { weida = "/bus-price", pattern = "reply" }
to = { broker = "bus", address = "price", reply = "dynamic" }
delivery = "at-most-once"

[[route]]
name = "orders-in"
from = { broker = "rabbit", queue = "orders", prefetch = 64 }
to = { weida = "weida://hub:7443/orders", pattern = "push" }

[[route]]
name = "own-queue"
from = { broker = "rabbit", queue = "eu", declare = { type = "quorum", dead_letter_exchange = "dlx", arguments = { x-max-length = 1000 } }, exchange = "events", topic = "eu.*.#" }
to = { weida = "/events", pattern = "publish" }
delivery = "at-most-once"

[[route]]
name = "shipments-out"
from = { weida = "/shipments", pattern = "pull" }
to = { broker = "rabbit", exchange = "shipments", topic = "out.{topic}", sink_durability = "stored" }
ack_on = "stored"

[[route]]
name = "price"
from = { weida = "/price", pattern = "reply" }
to = { broker = "rabbit", exchange = "", topic = "price", reply = "exclusive" }
delivery = "at-most-once"
timeout = "5s"

[[route]]
name = "amqp-in"
from = { listener = "amqp", address = "/uploads", credit = 10, body = "text" }
to = { weida = "weida://hub:7443/uploads", pattern = "push" }

[[route]]
name = "amqp-out"
from = { weida = "/downloads", pattern = "pull" }
to = { listener = "amqp", address = "/downloads" }
ack_on = "accepted"

[[route]]
name = "across"
from = { listener = "amqp", address = "archive" }
to = { broker = "rabbit", exchange = "", topic = "archive", topology = "declare" }
ack_on = "stored"

[[acl]]
principals = ["anonymous"]
listener = "amqp"
publish = ["/up*", "archive"]
subscribe = ["*"]

[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/shipments", "/price", "/downloads", "/receipts", "/bus-price"]
subscribe = ["*"]
"##;

fn component<A: Adapter>(config: &Config) -> &ComponentSpec<A> {
    let mut specs = config.components.iter();
    specs
        .find_map(|spec| spec.downcast())
        .expect("a component of this adapter")
}

fn end_of_route<'a, T>(ends: &'a [RouteEndSpec<T>], route: &str) -> &'a RouteEndSpec<T> {
    let found = ends.iter().find(|end| end.spec.route.id.as_str() == route);
    found.expect("a route of this name")
}

#[test]
fn heartbeat_ends_the_consumers_of_a_hung_gateway_within_its_lease() {
    let brokers = "gateway.data_dir = 'data'
        broker = [{ name = 'n', url = 'nats://localhost' }, { name = 'r', url = 'amqp://localhost' }]
        route = [{ name = 'a', from = { broker = 'r', queue = 'q' }, to.broker = 'n' }]\n";
    let cluster = "cluster = { name = 'c', broker = 'n' }";
    for (cluster, seconds) in [("", 10), (cluster, 5)] {
        let config = assert_valid(load_with(&[brokers, cluster].concat(), &[]));
        let options = &component::<Amqp091Broker>(&config).instance().options;
        assert_eq!(options.amqp.heartbeat.get(), Duration::from_secs(seconds));
    }
}

#[test]
fn complete_example_is_valid() {
    let config = assert_valid(load_with(EXAMPLE, &[]));
    let rabbit = component::<Amqp091Broker>(&config);
    assert_eq!(
        rabbit.instance().options.amqp.connection_name.as_deref(),
        Some("gw-7")
    );
    let own_queue = end_of_route(&rabbit.sources, "own-queue");
    let source = QueueSource::from_config(own_queue.spec.source_route(), &own_queue.config);
    let Topology::Declare(declared) = source.topology else {
        panic!("{:?}", source.topology);
    };
    assert_eq!(declared.queues[0].kind, Some(QueueKind::Quorum));
    assert_eq!(declared.queues[0].arguments.len(), 1);
    assert_eq!(&*declared.bindings[0].routing_key, "eu.*.#");
    assert_eq!(own_queue.spec.route.filters, ["eu.*.#"]);
    assert_eq!(
        end_of_route(&rabbit.sinks, "shipments-out")
            .spec
            .route
            .topic
            .as_str(),
        "out.{topic}"
    );
    // The route declares this queue, so the queue is known to be durable.
    let across = &end_of_route(&rabbit.sinks, "across").spec;
    assert_eq!(across.route.ack_on, AckOn::Stored);
    assert_eq!(across.sink.attempt_timeout, Duration::from_secs(30));

    let listener = component::<Amqp10Listener>(&config).instance();
    assert_eq!(listener.options.amqp.container_id.as_deref(), Some("gw-7"));
    assert!(listener.options.amqp.anonymous_relay);
    assert!((16..=10_000).contains(&listener.common.max_sessions.unwrap().get()));
    let bus = component::<Amqp10Broker>(&config);
    assert_eq!(end_of_route(&bus.sources, "bus-in").config.credit.get(), 64);
}

#[test]
fn invalid_settings_have_the_expected_code() {
    for (original, replacement, code) in [
        ("prefetch = 64", "prefetch = 0", "E007"),
        // The queue may have no dead letter exchange.
        (
            "prefetch = 64 }",
            "prefetch = 64 }\ndead_letter = { to = \"broker\" }",
            "E057",
        ),
        // The gateway cannot see which queues are bound to the exchange.
        (", sink_durability = \"stored\"", "", "E037"),
        ("ack_on = \"accepted\"", "ack_on = \"stored\"", "E037"),
        ("queue = \"orders\", ", "", "E009"),
        ("queue = \"orders\"", "queue = \"orders\", qos = 1", "E003"),
        ("topic = \"out.{topic}\"", "queue = \"out\"", "E031"),
        ("address = \"/downloads\"", "address = \"/d*\"", "E035"),
        (
            "reply = \"exclusive\"",
            "reply = \"response-topic\"",
            "E008",
        ),
        ("type = \"quorum\"", "type = \"fanout\"", "E008"),
        ("topic = \"eu.*.#\"", "topic = 7", "E005"),
        ("x-max-length = 1000", "x-max-length = 0.5", "E005"),
        (
            "amqp = { heartbeat = \"5s\", set_user_id = true }",
            "amqp = { mechanism = \"EXTERNAL\" }",
            "E028",
        ),
        ("amqp://localhost/%2f", "amqp://rabbit.example", "E023"),
        ("amqp://localhost/%2f", "amqp://me:secret@localhost", "E044"),
        ("\"/up*\"", "\"/up*/x\"", "E051"),
        (
            "auth = [\"anonymous\"]\namqp",
            "auth = [\"scram\"]\namqp",
            "E008",
        ),
        (
            "anonymous_relay = true",
            "durable_terminus = \"store\"",
            "E055",
        ),
        ("address = \"archive\"", "address = \"uploads\"", "E034"),
        ("prefetch = 64", "start = \"oldest\"", "E008"),
        ("prefetch = 64", "topic = \"a.#\"", "E009"),
        (
            "delivery = \"at-most-once\"\ntimeout",
            "idempotent = true\ntimeout",
            "E038",
        ),
        // AMQP 1.0 brokers.
        ("idle_timeout = \"1m\"", "heartbeat = \"5s\"", "E003"),
        ("heartbeat = \"5s\"", "idle_timeout = \"5s\"", "E003"),
        ("idle_timeout = \"1m\"", "mechanism = \"AMQPLAIN\"", "E008"),
        ("idle_timeout = \"1m\"", "mechanism = \"PLAIN\"", "E009"),
        ("address = \"/queues/invoices\", ", "", "E009"),
        (
            "address = \"/queues/invoices\"",
            "address = \"/queues/invoices\", prefetch = 5",
            "E003",
        ),
        (
            "/exchanges/receipts/{subject}",
            "/exchanges/{topic}",
            "E036",
        ),
        ("/queues/invoices", "/queues/{subject}", "E036"),
        // A pre-settled transfer has no outcome.
        ("settled = false", "settled = true", "E037"),
        ("reply = \"dynamic\"", "reply = \"direct\"", "E008"),
        (
            "topology = \"declare\"",
            "topology = \"passive\", declare = { type = \"classic\" }",
            "E041",
        ),
    ] {
        assert!(EXAMPLE.contains(original), "{original}");
        let text = EXAMPLE.replacen(original, replacement, 1);
        let found = codes(load_with(&text, &[]));
        assert!(found.contains(&code), "{replacement}: {found:?}");
    }
}

#[test]
fn amqp_listener_accepts_messages_up_to_a_gibibyte() {
    for (protocol, is_rejected) in [("amqp10", false), ("mqtt", true)] {
        let text = format!(
            "[[listener]]\nname = \"l\"\nprotocol = \"{protocol}\"\nbind = \"127.0.0.1:0\"\n\
             auth = [\"anonymous\"]\nmax_message_bytes = \"1GiB\"\n"
        );
        let found = codes(load_with(&text, &[]));
        assert_eq!(
            found.contains(&"E007"),
            is_rejected,
            "{protocol}: {found:?}"
        );
    }
}

/// Returns the codes for the example with one more route.
fn codes_with(route: &str) -> Vec<&'static str> {
    codes(load_with(
        &format!("{EXAMPLE}[[route]]\nname = 'more'\n{route}"),
        &[],
    ))
}

#[test]
fn queue_is_acknowledged_on_arrival_only_if_the_route_accepts_loss() {
    let nats = "[[broker]]\nname = 'nats'\nprotocol = 'nats'\nurl = 'nats://127.0.0.1'";
    let at_least_once = DeliveryClass::AtLeastOnce;
    let at_most_once = DeliveryClass::AtMostOnce;
    for (from, more, expected) in [
        ("broker = 'rabbit', queue = 'q'", "", at_least_once),
        ("broker = 'bus', address = 'q'", "", at_least_once),
        (
            "broker = 'rabbit', queue = 'q'",
            "delivery = 'at-most-once'",
            at_most_once,
        ),
        (
            "broker = 'rabbit', queue = 'q', start = 'first'",
            "",
            at_least_once,
        ),
    ] {
        let ends = format!("from = {{ {from} }}\nto = {{ broker = 'nats', subject = 'a' }}");
        let text = format!("{EXAMPLE}{nats}\n[[route]]\nname = 'more'\n{ends}\n{more}");
        let (config, _) = load_with(&text, &[]).unwrap();
        let route = if from.contains("rabbit") {
            &end_of_route(&component::<Amqp091Broker>(&config).sources, "more").spec
        } else {
            &end_of_route(&component::<Amqp10Broker>(&config).sources, "more").spec
        };
        assert_eq!(route.route.delivery(), DeliveryClass::AtMostOnce);
        assert_eq!(route.source_route().delivery(), expected, "{from} {more}");
    }
}

/// Only cycles that are visible in the configuration are errors. Loop detection stops the others at
/// run time.
#[test]
fn loops_through_a_broker_are_rejected() {
    let bound = "queue = 'q', exchange = 'x', topic = ['a.#', 'b']";
    for (broker, from, to, is_loop) in [
        ("rabbit", "queue = 'q'", "exchange = '', topic = 'q'", true),
        (
            "rabbit",
            "queue = 'q'",
            "exchange = '', topic = 'other'",
            false,
        ),
        ("rabbit", "queue = 'q'", "queue = 'q'", true),
        ("rabbit", "queue = 'q'", "exchange = 'x'", false),
        (
            "rabbit",
            "queue = 'q'",
            "exchange = 'x', bind = { queue = 'q' }",
            true,
        ),
        ("rabbit", bound, "exchange = 'x'", true),
        (
            "rabbit",
            bound,
            "exchange = 'x', topic = 'c.{topic}'",
            false,
        ),
        ("rabbit", bound, "exchange = 'y'", false),
        (
            "rabbit",
            "exchange = 'x', topic = '#'",
            "exchange = 'x', topic = 'c.{topic}'",
            false,
        ),
        ("bus", "address = 'q'", "address = 'q'", true),
        ("bus", "address = 'q'", "address = 'other'", false),
    ] {
        let route = format!(
            "from = {{ broker = '{broker}', {from} }}\nto = {{ broker = '{broker}', {to} }}\n"
        );
        assert_eq!(
            codes_with(&route),
            Vec::from_iter(is_loop.then_some("E039")),
            "{route}"
        );
        assert!(codes_with(&format!("{route}allow_cycle = true")).is_empty());
    }
    let two_way = "from = { broker = 'rabbit', queue = 'q' }
        to = { broker = 'bus', address = 'n' }
        [[route]]
        name = 'back'
        from = { broker = 'bus', address = 'n' }
        to = { broker = 'rabbit', exchange = '', topic = 'q' }";
    assert_eq!(codes_with(two_way), ["E039"]);
}

#[test]
fn errors_name_the_offending_key() {
    for (original, replacement, key) in [
        (
            "\"publish\" }\ndelivery = \"at-most-once\"",
            "\"publish\" }\ndelivery = \"at-least-once\"",
            "delivery",
        ),
        ("prefetch = 64", "no_ack = true", "no_ack"),
        ("prefetch = 64", "no_local = true", "no_local"),
        (
            "\"shipments\", ",
            "\"shipments\", confirm = false, ",
            "confirm",
        ),
        (
            "\"orders-in\"",
            "\"orders-in\"\ndead_letter.to = \"broker\"",
            "dead_letter.to",
        ),
        ("weida = \"/shipments\"", "weida = \"/{topic}\"", "weida"),
        (
            "/uploads\", credit",
            &*format!("/{}\", credit", "x".repeat(512)),
            "address",
        ),
        (
            "127.0.0.1:5672\"\nauth = [\"anonymous\"]",
            "0.0.0.0:5672\"\nauth = [\"password\"]",
            "allow_plaintext_password",
        ),
        (
            "amqp = { anonymous_relay = true }",
            "anonymous_sessions = true\namqp.durable_terminus = 'store'\n[store]\n\
             engine = 'memory'",
            "durable_terminus",
        ),
    ] {
        assert!(EXAMPLE.contains(original), "{original}");
        let Err(report) = load_with(&EXAMPLE.replacen(original, replacement, 1), &[]) else {
            panic!("not rejected: {replacement}");
        };
        let text = report.to_text(false);
        assert!(text.contains(key), "{text}");
    }
}

const BROKERS: &str = "
[[broker]]
name = 'plant'
url = 'mqtt://localhost'
[[broker]]
name = 'bus'
protocol = 'amqp10'
url = 'amqp://localhost'
[[broker]]
name = 'rabbit'
url = 'amqp://localhost'
";
const FROM_MQTT: &str = "broker = 'plant', topic = 'plant/#'";

fn route(name: &str, from: &str, to: &str) -> String {
    format!("[[route]]\nname = '{name}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
}

fn bridge(from: &str, to: &str) -> String {
    format!("{BROKERS}{}", route("readings", from, to))
}

#[test]
fn queue_alone_is_a_lossless_destination() {
    let config = assert_valid(load_with(
        &bridge(FROM_MQTT, "broker = 'rabbit', queue = 'q'"),
        &[],
    ));
    let route = &component::<Amqp091Broker>(&config).sinks[0].spec.route;
    assert_eq!(
        (route.delivery(), route.topic.as_str()),
        (DeliveryClass::AtLeastOnce, "q")
    );

    let config = assert_valid(load_with(
        &bridge(FROM_MQTT, "broker = 'bus', queue = 'a b'"),
        &[],
    ));
    let sink = &component::<Amqp10Broker>(&config).sinks[0].config;
    assert_eq!(sink.address.as_deref(), Some("/queues/a%20b"));
}

#[test]
fn subscription_to_an_exchange_gets_a_queue_named_after_the_route() {
    let from = "broker = 'rabbit', exchange = 'amq.topic', topic = ['a.#', 'b.*']";
    let config = assert_valid(load_with(&bridge(from, "broker = 'plant'"), &[]));
    let source = &component::<Amqp091Broker>(&config).sources[0];
    assert_eq!(
        source.config.queue.as_deref(),
        Some("weida-GATEWAY-readings")
    );
    assert_eq!(source.spec.route.filters, ["a.#", "b.*"]);

    let text = bridge(from, "broker = 'plant'").replace("[[route]]", "[[route]]\nid = 'first'");
    let config = assert_valid(load_with(&text, &[]));
    let source = &component::<Amqp091Broker>(&config).sources[0];
    assert_eq!(source.config.queue.as_deref(), Some("weida-GATEWAY-first"));
}

#[test]
fn destination_keys_that_contradict_each_other_are_errors() {
    for (to, code) in [
        ("broker = 'rabbit'", "E009"),
        ("broker = 'rabbit', queue = 'q', topic = 'a'", "E045"),
        ("broker = 'rabbit', queue = 'q.{topic}'", "E036"),
        (
            "broker = 'rabbit', queue = 'q', bind = { queue = 'r' }",
            "E031",
        ),
        (
            "broker = 'rabbit', queue = 'q', declare = { type = 'topic' }",
            "E008",
        ),
        (
            "broker = 'rabbit', exchange = '', topology = 'declare'",
            "E031",
        ),
        ("broker = 'bus', queue = 'q', address = 'q'", "E031"),
    ] {
        assert_eq!(
            codes(load_with(&bridge(FROM_MQTT, to), &[])),
            [code],
            "{to}"
        );
    }
}

#[test]
fn binding_key_with_another_protocols_wildcards_gets_a_warning() {
    let load = |key: &str| {
        let from = format!("broker = 'rabbit', exchange = 'amq.topic', topic = '{key}'");
        load_with(&bridge(&from, "broker = 'plant'"), &[])
    };
    for (key, corrected) in [
        ("plant/#", "plant.#"),
        ("plant.>", "plant.#"),
        ("a/+/b", "a.*.b"),
    ] {
        assert_eq!(codes(load(key)), ["W022"], "{key}");
        assert!(
            diagnostics(load(key))
                .to_text(false)
                .contains(&format!("write \"{corrected}\""))
        );
        assert_valid(load(corrected));
    }
    assert_valid(load("orders/new.c++"));
}

#[test]
fn non_mandatory_destination_reports_possible_loss_and_rejects_on_unroutable() {
    let text = bridge(
        FROM_MQTT,
        "broker = 'rabbit', exchange = 'x', mandatory = false",
    );
    let config = assert_valid(load_with(&text, &[]));
    assert_eq!(
        component::<Amqp091Broker>(&config).sinks[0]
            .spec
            .sink
            .texts
            .losses
            .len(),
        1
    );
    assert_eq!(
        codes(load_with(&format!("{text}on_unroutable = 'retry'"), &[])),
        ["E041"]
    );
}

#[test]
fn channel_max_below_the_number_of_routes_is_an_error() {
    let line = |n| {
        route(
            &format!("r{n}"),
            &format!("broker = 'plant', topic = '{n}'"),
            "broker = 'rabbit', queue = 'q'",
        )
    };
    let routes: String = (0..70).map(line).collect();
    assert_valid(load_with(&format!("{BROKERS}{routes}"), &[]));
    let text = format!("{BROKERS}amqp.channel_max = 64\n{routes}");
    assert_eq!(codes(load_with(&text, &[])), ["E007"]);
}

#[test]
fn invalid_declarations_and_likely_mistakes_are_reported() {
    for (from, code) in [
        ("queue = 'amq.topic'", "E035"),
        (
            "queue = 'q', declare = { type = 'quorum', exclusive = true }",
            "E056",
        ),
        (
            "queue = 'q', declare = { type = 'stream', durable = false }",
            "E056",
        ),
        ("exchange = 'amq.direct'", "W022"),
        ("exchange = 'x', topic = 'a.*, b.*'", "W022"),
    ] {
        let text = bridge(&format!("broker = 'rabbit', {from}"), "broker = 'plant'");
        assert_eq!(codes(load_with(&text, &[])), [code], "{from}");
    }
    for (to, code) in [
        ("exchange = 'x', bind = { queue = 'amq.q' }", "E035"),
        (
            "queue = 'q', declare = { type = 'quorum', durable = false }",
            "E056",
        ),
        ("exchange = 'x', declare = { type = 'quorum' }", "E008"),
        ("queue = 'q', mandatory = false", "W023"),
    ] {
        let text = bridge(FROM_MQTT, &format!("broker = 'rabbit', {to}"));
        assert_eq!(codes(load_with(&text, &[])), [code], "{to}");
    }
}

#[test]
fn exclusive_queue_reports_possible_loss() {
    let from = "broker = 'rabbit', queue = 'q', declare = { exclusive = true }";
    let config = assert_valid(load_with(&bridge(from, "broker = 'plant'"), &[]));
    let losses = &config.routes[0].route.losses;
    assert!(losses.iter().any(|loss| loss.name == "temporary-queue"));
}
