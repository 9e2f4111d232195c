//! The route benchmark cases in which a client publishes to an MQTT listener.

use std::net::SocketAddr;

use weida_compat_tests::bench_gateway;
use weida_testkit::load::RunLength;
use weida_testkit::{Gateway, NatsServer, NatsVersion, Process, free_address};

use super::load::{self, Flow, MAX_UNACKED, OUTPUT_TOPIC, Publisher, Sample};
use crate::harness::BenchResult;

const INPUT_TOPIC: &str = "in/busy/x";
/// The subject to which both the gateway and nats-server map [`INPUT_TOPIC`].
const SUBJECT: &str = "in.busy.x";
const WINDOW: u64 = 4000;

/// Starts a gateway with `routes` and a listener named `load`, and returns the listener's address.
async fn start(routes: &str) -> (Gateway, SocketAddr) {
    let address = free_address();
    let config = format!(
        r##"
[[listener]]
name = "load"
protocol = "mqtt"
bind = "{address}"
auth = ["anonymous"]

[listener.mqtt]
group = "load"
receive_maximum = {MAX_UNACKED}
max_inflight_out = {MAX_UNACKED}
queue_messages = 10000
write_buffer = "4MiB"

[[acl]]
principals = ["anonymous"]
listener = "load"
publish = ["#"]
subscribe = ["#"]
{routes}"##
    );
    (bench_gateway::start(&config).await, address)
}

/// Returns the TOML of a route from the topics below `in/NAME`. `to` holds the keys of its
/// destination.
fn route(name: &str, to: &str, qos: u8) -> String {
    let delivery = match qos {
        0 => r#"delivery = "at-most-once""#,
        _ => "",
    };
    format!(
        r#"
[[route]]
name = "{name}"
from = {{ listener = "load", topic = "in/{name}/#" }}
to = {{ {to} }}
max_in_flight = {MAX_UNACKED}
{delivery}
"#
    )
}

pub(crate) async fn through_route(
    qos: u8,
    idle_routes: usize,
    length: RunLength,
) -> BenchResult<Sample> {
    client_to_client(INPUT_TOPIC, qos, idle_routes, length).await
}

/// Runs the same gateway, but publishes to the subscriber's own topic.
pub(crate) async fn without_route(qos: u8, length: RunLength) -> BenchResult<Sample> {
    client_to_client(OUTPUT_TOPIC, qos, 0, length).await
}

async fn client_to_client(
    topic: &'static str,
    qos: u8,
    idle_routes: usize,
    length: RunLength,
) -> BenchResult<Sample> {
    let to = |topic: &str| format!(r#"listener = "load", topic = "{topic}", qos = {qos}"#);
    let mut routes: String = (0..idle_routes)
        .map(|number| route(&format!("r{number}"), &to(&format!("out/{number}")), qos))
        .collect();
    routes += &route("busy", &to(OUTPUT_TOPIC), qos);
    let (gateway, address) = start(&routes).await;
    let flow = Flow {
        subscriber: load::subscribe_mqtt(address).await,
        publisher: Publisher::mqtt(address, topic, qos).await,
        window: WINDOW,
    };
    flow.measure(&gateway.process, length).await
}

/// Measures a route from the gateway's listener to a NATS subject.
pub(crate) async fn to_subject(length: RunLength) -> BenchResult<Sample> {
    let server = NatsServer::start(NatsVersion::Current).await;
    let routes = format!(
        "[[broker]]\nname = \"nats\"\nprotocol = \"nats\"\nurl = \"{}\"\n{}",
        server.url(),
        route("busy", r#"broker = "nats", subject = "{topic}""#, 0)
    );
    let (gateway, address) = start(&routes).await;
    measure_to_subject(&gateway.process, address, &server, length).await
}

/// Measures nats-server with its own MQTT listener.
pub(crate) async fn nats_server_to_subject(length: RunLength) -> BenchResult<Sample> {
    let address = free_address();
    let config = format!("server_name: bench\nmqtt {{ listen: \"{address}\" }}");
    let server = NatsServer::start_with(NatsVersion::Current, &config).await;
    measure_to_subject(&server.process, address, &server, length).await
}

async fn measure_to_subject(
    process: &Process,
    listener: SocketAddr,
    server: &NatsServer,
    length: RunLength,
) -> BenchResult<Sample> {
    let flow = Flow {
        subscriber: load::subscribe_nats(server.port, SUBJECT).await,
        publisher: Publisher::mqtt(listener, INPUT_TOPIC, 0).await,
        window: WINDOW,
    };
    flow.measure(process, length).await
}
