//! AMQP brokers and listeners, and the routes that use them. `[amqp 12, 15, 18] [reconciled 6]`

use std::time::Duration;

use weida_amqp::amqp10::client::Mechanism as NodeMechanism;
use weida_amqp::amqp091::{Mechanism, QueueKind, ReplyVia, Topology};
use weida_bridge::{AckOn, DeliveryClass};
use weida_gateway::config::Config;
use weida_gateway::config::valid::{End, ForeignEnd, NodeReply};

use super::{codes, load_with};

/// The tables of the complete example that concern AMQP, without the files that they name.
const EXAMPLE: &str = r##"
[gateway]
data_dir = "data"
name = "gw-7"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"

[[listen]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:5672"
auth = ["anonymous"]
amqp = { strict_terminus = true, disclose = true }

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
from = { broker = "bus", address = "/queues/invoices", credit = 64, settle = "second" }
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
from = { broker = "rabbit", queue = "eu", declare = { type = "quorum", dead_letter_exchange = "dlx", arguments = { x-max-length = 1000 } }, bind = { exchange = "events", key = "eu.*.#" } }
to = { weida = "/events/{1}", pattern = "publish" }
delivery = "at-most-once"

[[route]]
name = "shipments-out"
from = { weida = "/shipments", pattern = "pull" }
to = { broker = "rabbit", exchange = "shipments", routing_key = "out.{topic}", sink_durability = "stored" }
ack_on = "stored"

[[route]]
name = "price"
from = { weida = "/price", pattern = "reply" }
to = { broker = "rabbit", exchange = "", routing_key = "price", reply = "exclusive" }
delivery = "at-most-once"
timeout = "5s"

[[route]]
name = "amqp-in"
from = { listen = "amqp", address = "/uploads", credit = 10, body = "text" }
to = { weida = "weida://hub:7443/uploads", pattern = "push" }

[[route]]
name = "amqp-out"
from = { weida = "/downloads", pattern = "pull" }
to = { listen = "amqp", address = "/downloads" }
ack_on = "accepted"

[[route]]
name = "across"
from = { listen = "amqp", address = "archive" }
to = { broker = "rabbit", exchange = "", routing_key = "archive", topology = "declare" }
ack_on = "stored"

[[grant]]
who = ["anonymous"]
listen = "amqp"
publish = ["/up*", "archive"]
subscribe = ["*"]

[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/shipments", "/price", "/downloads", "/receipts", "/bus-price"]
subscribe = ["*"]
"##;

fn end<'a>(config: &'a Config, name: &str) -> (&'a End, &'a End) {
    let mut routes = config.routes.iter();
    let route = routes.find(|it| it.route.id.as_str() == name);
    let route = route.expect("a route of this name");
    (&route.from, &route.to)
}

#[test]
fn amqp_18_the_complete_example_is_good() {
    // A path is never a template; everything else is as it should be.
    assert_eq!(codes(load_with(EXAMPLE, &[])), ["E036"]);
    let text = EXAMPLE.replace("/events/{1}", "/events");
    let (config, report) =
        load_with(&text, &[]).unwrap_or_else(|report| panic!("{}", report.to_text(false)));
    assert!(report.findings().is_empty(), "{}", report.to_text(false));

    let rabbit = config.brokers[0].amqp091().unwrap();
    assert_eq!(rabbit.client.addrs.len(), 2);
    assert_eq!(&*rabbit.client.addrs[1].vhost, "orders");
    assert_eq!(rabbit.client.mechanism, Mechanism::Plain);
    assert_eq!(&*rabbit.client.connection_name, "gw-7");
    assert!(rabbit.set_user_id && !rabbit.allow_cc);
    let (_, listen) = config.amqp_listeners().next().unwrap();
    assert_eq!(&*listen.container_id, "gw-7");
    assert!(listen.strict_terminus && !listen.require_filters);
    assert!((16..=1024).contains(&listen.max_sessions));

    let (End::Foreign(ForeignEnd::Queue(orders)), _) = end(&config, "orders-in") else {
        panic!("no queue");
    };
    assert_eq!((&*orders.queue, orders.prefetch), ("orders", 64));
    assert_eq!(*orders.topology, Topology::Passive);
    let (End::Foreign(ForeignEnd::Queue(own)), _) = end(&config, "own-queue") else {
        panic!("no queue");
    };
    let Topology::Declare(declared) = &*own.topology else {
        panic!("{:?}", own.topology);
    };
    assert_eq!(declared.queues[0].kind, QueueKind::Quorum);
    assert_eq!(declared.queues[0].arguments.len(), 1);
    assert_eq!(&*declared.bindings[0].routing_key, "eu.*.#");
    assert_eq!(own.filter.as_deref(), Some("eu.*.#"));

    let bus = config.brokers[1].amqp10().unwrap();
    assert_eq!(&*bus.container_id, "gw-7");
    assert_eq!(bus.mechanism, NodeMechanism::Anonymous);
    assert_eq!(bus.idle_timeout, Duration::from_secs(60));
    let (End::Foreign(ForeignEnd::Node(invoices)), _) = end(&config, "bus-in") else {
        panic!("no node");
    };
    assert_eq!(&*invoices.address, "/queues/invoices");
    assert!(invoices.settles_second && invoices.credit == 64);
    let (_, End::Foreign(ForeignEnd::Node(price))) = end(&config, "bus-price") else {
        panic!("no node");
    };
    assert_eq!(price.reply, NodeReply::Dynamic);

    let (_, End::Foreign(ForeignEnd::Exchange(out))) = end(&config, "shipments-out") else {
        panic!("no exchange");
    };
    assert!(out.stores && out.mandatory && out.persistent);
    let (_, End::Foreign(ForeignEnd::Exchange(price))) = end(&config, "price") else {
        panic!("no exchange");
    };
    assert_eq!(price.reply, ReplyVia::Exclusive);
    let (End::Foreign(ForeignEnd::Address(uploads)), _) = end(&config, "amqp-in") else {
        panic!("no address");
    };
    assert!(uploads.text_body && uploads.credit == 10);
    // The queue is one of ours, so that a confirmation of its broker is worth more.
    let across = config.routes.last().unwrap();
    assert_eq!(across.route.ack_on, AckOn::Stored);
    // Each try may take as long as a broker needs to sync its disk.
    assert_eq!(across.attempt_timeout, Duration::from_secs(30));
}

/// Each row of the table, with the code that refuses it. `[amqp 15]`
#[test]
fn amqp_15_what_cannot_be_kept_is_refused() {
    let good = EXAMPLE.replace("/events/{1}", "/events");
    for (written, instead, code) in [
        ("prefetch = 64", "prefetch = 0", "E007"),
        // The queue may have no dead letter exchange.
        (
            "prefetch = 64 }",
            "prefetch = 64 }\ndead_letter = { to = \"broker\" }",
            "E057",
        ),
        // Nobody sees what is behind the exchange.
        (", sink_durability = \"stored\"", "", "E037"),
        ("ack_on = \"accepted\"", "ack_on = \"stored\"", "E037"),
        ("queue = \"orders\", ", "", "E009"),
        ("queue = \"orders\"", "queue = \"orders\", qos = 1", "E031"),
        (
            "routing_key = \"out.{topic}\"",
            "topic = \"out.{topic}\"",
            "E031",
        ),
        ("address = \"/downloads\"", "address = \"/d*\"", "E035"),
        (
            "reply = \"exclusive\"",
            "reply = \"response-topic\"",
            "E031",
        ),
        ("type = \"quorum\"", "type = \"fanout\"", "E008"),
        ("key = \"eu.*.#\"", "key = 7", "E005"),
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
            "strict_terminus = true",
            "durable_terminus = \"store\"",
            "E055",
        ),
        // Toward a 1.0 broker.
        ("idle_timeout = \"1m\"", "heartbeat = \"5s\"", "E045"),
        ("heartbeat = \"5s\"", "idle_timeout = \"5s\"", "E045"),
        ("idle_timeout = \"1m\"", "mechanism = \"AMQPLAIN\"", "E008"),
        ("idle_timeout = \"1m\"", "mechanism = \"PLAIN\"", "E009"),
        ("address = \"/queues/invoices\", ", "", "E009"),
        (
            "address = \"/queues/invoices\"",
            "address = \"/queues/invoices\", prefetch = 5",
            "E031",
        ),
        (
            "/exchanges/receipts/{subject}",
            "/exchanges/{topic}",
            "E036",
        ),
        ("/queues/invoices", "/queues/{subject}", "E036"),
        // What is sent settled has no outcome.
        ("settled = false", "settled = true", "E037"),
        ("reply = \"dynamic\"", "reply = \"direct\"", "E031"),
        (
            "topology = \"declare\"",
            "topology = \"passive\", declare = { type = \"classic\" }",
            "E041",
        ),
    ] {
        assert!(good.contains(written), "{written}");
        let text = good.replacen(written, instead, 1);
        let found = codes(load_with(&text, &[]));
        assert!(found.contains(&code), "{instead}: {found:?}");
    }
}

/// A listener may take more than an MQTT packet holds, unless it is one for MQTT.
#[test]
fn amqp_10_a_listener_takes_up_to_a_gibibyte() {
    for (protocol, is_refused) in [("amqp10", false), ("mqtt", true)] {
        let text = format!(
            "[[listen]]\nname = \"l\"\nprotocol = \"{protocol}\"\nbind = \"127.0.0.1:0\"\nauth = [\"anonymous\"]\nmax_message_bytes = \"1GiB\"\n"
        );
        let found = codes(load_with(&text, &[]));
        assert_eq!(found.contains(&"E007"), is_refused, "{protocol}: {found:?}");
    }
}

/// The example with one more route, whose keys these are.
fn codes_with(route: &str) -> Vec<&'static str> {
    let good = EXAMPLE.replace("/events/{1}", "/events");
    codes(load_with(
        &format!("{good}[[route]]\nname = 'more'\n{route}"),
        &[],
    ))
}

#[test]
fn queue_is_acknowledged_on_arrival_only_if_the_route_accepts_loss() {
    let good = EXAMPLE.replace("/events/{1}", "/events");
    let nats = "[[broker]]\nname = 'nats'\nprotocol = 'nats'\nurl = 'nats://127.0.0.1'";
    let (keeps, forgets) = (DeliveryClass::AtLeastOnce, DeliveryClass::AtMostOnce);
    for (from, more, expected) in [
        ("broker = 'rabbit', queue = 'q'", "", keeps),
        ("broker = 'bus', address = 'q'", "", keeps),
        (
            "broker = 'rabbit', queue = 'q'",
            "delivery = 'at-most-once'",
            forgets,
        ),
        (
            "broker = 'rabbit', queue = 'q', stream_offset = 'first'",
            "",
            forgets,
        ),
    ] {
        let ends = format!("from = {{ {from} }}\nto = {{ broker = 'nats', subject = 'a' }}");
        let text = format!("{good}{nats}\n[[route]]\nname = 'more'\n{ends}\n{more}");
        let (config, _) = load_with(&text, &[]).unwrap();
        let mut routes = config.routes.iter();
        let route = routes
            .find(|route| route.route.id.as_str() == "more")
            .unwrap();
        assert_eq!(route.route.delivery, DeliveryClass::AtMostOnce);
        assert_eq!(route.source_route().delivery, expected, "{from} {more}");
        assert_eq!(weida_gateway::amqp::refused(&config), [""; 0]);
    }
}

/// Where the configuration itself says that the exchange feeds the queue; the mark of the gateway ends all other circles.
#[test]
fn amqp_15_loops_through_a_broker_are_refused() {
    let bound = "queue = 'q', bind = { exchange = 'x', key = ['a.#', 'b'] }";
    for (broker, from, to, is_loop) in [
        (
            "rabbit",
            "queue = 'q'",
            "exchange = '', routing_key = 'q'",
            true,
        ),
        (
            "rabbit",
            "queue = 'q'",
            "exchange = '', routing_key = 'other'",
            false,
        ),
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
            "exchange = 'x', routing_key = 'c.{topic}'",
            false,
        ),
        ("rabbit", bound, "exchange = 'y'", false),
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
    let there_and_back = "from = { broker = 'rabbit', queue = 'q' }
        to = { broker = 'bus', address = 'n' }
        [[route]]
        name = 'back'
        from = { broker = 'bus', address = 'n' }
        to = { broker = 'rabbit', exchange = '', routing_key = 'q' }";
    assert_eq!(codes_with(there_and_back), ["E039"]);
}

/// Each is refused, and the finding names the key. What has no key can't be asked for.
#[test]
fn amqp_15_keys_are_named_with_their_reasons() {
    let good = EXAMPLE.replace("/events/{1}", "/events");
    for (written, instead, key) in [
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
        ("credit = 10", "settle = \"second\"", "settle"),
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
            "amqp = { strict_terminus = true, disclose = true }",
            "anonymous_sessions = true\namqp.durable_terminus = 'store'\n[store]\nengine = 'memory'",
            "durable_terminus",
        ),
    ] {
        assert!(good.contains(written), "{written}");
        let Err(report) = load_with(&good.replacen(written, instead, 1), &[]) else {
            panic!("not refused: {instead}");
        };
        let said = report.to_text(false);
        assert!(said.contains(key), "{said}");
    }
}
