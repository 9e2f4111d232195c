//! Runs the fault tests on one gateway with a route for every pair of source and destination. An
//! at-least-once pair has two routes: one with `overflow = "block"` and one with
//! `overflow = "spill"`.

use std::net::SocketAddr;
use std::sync::Arc;

use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedMutRandom as _, IndexedRandom as _, SliceRandom as _};
use serde_json::json;
use weida_testkit::{NatsServer, NatsVersion, free_address};

use crate::broker::Broker;
use crate::consumer::{Consumer, jetstream};
use crate::deployment::Deployment;
use crate::driver;
use crate::flow::{Guarantee, MessageSeries};
use crate::gateway::Gateway;
use crate::harness::{is_long, report};
use crate::producer::Producer;
use crate::rabbit::Rabbit;

/// The name and `from` of each source. `NAME` stands for the route's name, and a route edit widens
/// a filter by replacing `LAST`.
const SOURCES: &[(&str, &str)] = &[
    ("listener", "listener = 'mqtt', filter = 'in/NAME/LAST'"),
    (
        "mosquitto",
        "broker = 'mosquitto-in', filter = 'in/NAME/LAST'",
    ),
    (
        "nats",
        "broker = 'nats', stream = 'in', consumer = 'NAME', filter_subject = 'in.NAME.LAST', \
         provision = 'update'",
    ),
    ("rabbit", "broker = 'rabbit', queue = 'NAME'"),
    ("rabbit10", "broker = 'rabbit10', address = '/queues/NAME'"),
    ("weida", "weida = '/NAME', pattern = 'pull'"),
    (
        "feed",
        "weida = 'HUB/feed', subscription = 'NAME', topic = 'NAME'",
    ),
    ("amqp10", "listener = 'amqp10', address = 'in-NAME'"),
    ("subject", "broker = 'subject', subject = 'core.in.NAME'"),
    ("zmq", "socket = 'NAME'"),
    ("post", "listener = 'post', topic = 'in/NAME/LAST'"),
];

/// The name and `to` of each destination. Its link and its consumer have the same name.
const DESTINATIONS: &[(&str, &str)] = &[
    ("mosquitto", "broker = 'mosquitto', topic = 'out/NAME'"),
    (
        "nats",
        "broker = 'nats', subject = 'out.NAME', expect_stream = 'out'",
    ),
    (
        "rabbit",
        "broker = 'rabbit', exchange = '', routing_key = 'out'",
    ),
    ("rabbit10", "broker = 'rabbit10', address = '/queues/out10'"),
    ("hub", "weida = 'HUB/in', pattern = 'push'"),
    ("peer", "weida = 'PEER/in', pattern = 'push'"),
    ("queue", "weida = '/queue', pattern = 'queue'"),
    ("session", "listener = 'mqtt', topic = 'session/NAME'"),
    ("clean", "listener = 'mqtt', topic = 'clean/NAME'"),
    ("receiver", "listener = 'amqp10', address = 'out-NAME'"),
    ("subject", "broker = 'subject', subject = 'core.out.NAME'"),
    ("zmq", "socket = 'zmq'"),
    ("webhook", "broker = 'webhook', path = '/out/NAME'"),
];

/// The sources and destinations that have no acknowledgements.
const AT_MOST_ONCE: &[&str] = &["subject", "zmq"];

/// Settings that a route edit adds.
const TUNINGS: &[&str] = &[
    "",
    "in_flight = 7",
    "buffer = { messages = 5 }",
    "rate = { per_second = 200 }",
];

/// The editable configuration of the gateway under test.
pub(crate) struct EditableRoutes {
    /// Everything except the routes.
    base_config: String,
    routes: Vec<Route>,
}

#[derive(Clone)]
struct Route {
    name: String,
    source: &'static str,
    destination: &'static str,
    from: String,
    to: String,
    spills: bool,
    has_wide_filter: bool,
    tuning: &'static str,
    /// Whether edits remove the route and add it again.
    is_removable: bool,
    is_removed: bool,
}

impl EditableRoutes {
    pub(crate) fn config(&self) -> String {
        let mut config = self.base_config.clone();
        for route in self.routes.iter().filter(|route| !route.is_removed) {
            let Route {
                name, to, tuning, ..
            } = route;
            let last = match (route.has_wide_filter, route.source) {
                (false, _) => "a",
                (true, "nats") => ">",
                (true, _) => "#",
            };
            let from = route.from.replace("LAST", last);
            let overflow = if route.spills {
                "overflow = 'spill'"
            } else {
                ""
            };
            let table = format!(
                "[[route]]\nname = 'NAME'\nfrom = {{ {from} }}\nto = {{ {to} }}\n\
                 {overflow}\n{tuning}\n"
            );
            config += &table.replace("NAME", name);
        }
        config
    }

    /// Reorders all routes, adds or removes one, and changes a few. Returns a description.
    pub(crate) fn edit(&mut self, rng: &mut StdRng) -> String {
        self.routes.shuffle(rng);
        let spare = self
            .routes
            .iter_mut()
            .find(|route| route.is_removable)
            .unwrap();
        spare.is_removed = !spare.is_removed;
        let verb = if spare.is_removed { "remove" } else { "add" };
        let mut edits = vec![format!("{verb} {}", spare.name)];
        for _ in 0..8 {
            let route = self.routes.choose_mut(rng).unwrap();
            let edit = match rng.random_range(0..3) {
                0 if route.from.contains("LAST") => {
                    route.has_wide_filter = true;
                    "widen"
                }
                1 if !route.is_at_most_once() => {
                    route.spills = !route.spills;
                    "toggle spill"
                }
                _ => {
                    route.tuning = TUNINGS.choose(rng).unwrap();
                    route.tuning
                }
            };
            edits.push(format!("{}: {edit}", route.name));
        }
        format!("({})", edits.join(", "))
    }

    pub(crate) fn is_removed(&self, name: &str) -> bool {
        let mut routes = self.routes.iter();
        routes.any(|route| route.is_removed && route.name == name)
    }

    pub(crate) fn restore_removed(&mut self) {
        for route in &mut self.routes {
            route.is_removed = false;
        }
    }
}

impl Route {
    fn is_at_most_once(&self) -> bool {
        AT_MOST_ONCE.contains(&self.source) || AT_MOST_ONCE.contains(&self.destination)
    }

    fn flow(&self) -> MessageSeries {
        let guarantee = match (self.source, self.destination) {
            _ if self.is_at_most_once() => Guarantee::AtMostOnce,
            // Without its route the gateway unsubscribes, so the broker keeps nothing for it.
            ("mosquitto", _) if self.is_removable => Guarantee::WhileSubscribed,
            ("listener" | "mosquitto" | "post", "clean") => Guarantee::WhileSubscribed,
            _ => Guarantee::AtLeastOnce,
        };
        let mut flow = MessageSeries::new(&self.name, guarantee);
        // Each message has its own QUIC stream, and a plain puller does not restore their order.
        flow.ordered = self.destination != "peer";
        let source = match self.source {
            "mosquitto" => "mosquitto-in",
            "zmq" => "zmq-in",
            source => source,
        };
        flow.path = [&self.name, source, self.destination]
            .map(str::to_owned)
            .into();
        if source == "feed" {
            flow.path.insert(1, "hub".to_owned());
        }
        flow
    }
}

fn all_routes(hub: &str, peer: &str) -> Vec<Route> {
    let mut routes = Vec::new();
    for (source, from) in SOURCES {
        for (destination, to) in DESTINATIONS {
            if *source == "weida" && to.ends_with("'push'") {
                continue;
            }
            let mut from = from.replace("HUB", hub);
            if *source == "nats" && !is_long() {
                // After a kill, the server redelivers only after this time. The default is 30 s.
                from += ", ack_wait = '5s'";
            }
            let route = |kind: &str| Route {
                name: format!("{source}-{destination}-{kind}"),
                source,
                destination,
                from: from.clone(),
                to: to.replace("HUB", hub).replace("PEER", peer),
                spills: kind == "spill",
                has_wide_filter: false,
                tuning: "",
                is_removable: kind == "spare",
                is_removed: false,
            };
            let first = route("block");
            if !first.is_at_most_once() {
                routes.push(route("spill"));
                if *destination == "rabbit" && from.starts_with("broker") {
                    routes.push(route("spare"));
                }
            }
            routes.push(first);
        }
    }
    routes
}

#[tokio::test(flavor = "multi_thread")]
async fn every_pair_keeps_its_guarantees_under_faults() {
    let (nats_server, rabbit_server) = tokio::join!(
        NatsServer::start(NatsVersion::Current),
        Rabbit::start_version_4()
    );
    let nats = SocketAddr::from(([127, 0, 0, 1], nats_server.port));
    let rabbit = SocketAddr::from(([127, 0, 0, 1], rabbit_server.port));
    let nats_client = async_nats::connect(nats_server.url()).await.unwrap();
    for name in ["in", "out"] {
        let config = json!({ "name": name, "subjects": [format!("{name}.>")] });
        let api = format!("STREAM.CREATE.{name}");
        jetstream(&nats_client, &api, config).await.unwrap();
    }
    let rabbit_client = rabbit_server.client().await;
    rabbit_client.queue("out").await;
    rabbit_client.queue("out10").await;

    let mut deployment = Deployment::new();
    let brokers = &mut deployment.brokers;
    brokers.insert("nats".to_owned(), Broker::Nats(Box::new(nats_server)));
    let mut rabbit_server = Some(Broker::Rabbit(Box::new(rabbit_server)));
    // RabbitMQ takes too long to restart unless `WEIDA_LONG` is set.
    if is_long() {
        brokers.extend(
            rabbit_server
                .take()
                .map(|broker| ("rabbit".to_owned(), broker)),
        );
    }
    let mosquitto_in = deployment.mosquitto("mosquitto-in").await;
    let mosquitto = deployment.mosquitto("mosquitto").await;
    let [mqtt, amqp10, zmq, weida, hub_weida] = [(); 5].map(|()| free_address());
    let (post, webhook) = (free_address(), free_address());
    let gateway = Gateway::new(deployment.dir.path(), "gateway");
    let hub = Gateway::new(deployment.dir.path(), "hub");
    let hub_url = deployment
        .weida_proxy("hub", &hub.fingerprint, hub_weida)
        .await;
    let (peer_url, peer, peer_tls) = deployment.weida_peer("peer").await;
    let to_mosquitto_in = deployment.tcp_proxy("mosquitto-in", mosquitto_in).await;
    let to_mosquitto = deployment.tcp_proxy("mosquitto", mosquitto).await;
    let to_nats = deployment.tcp_proxy("nats", nats).await;
    let to_rabbit = deployment.tcp_proxy("rabbit", rabbit).await;
    let to_rabbit10 = deployment.tcp_proxy("rabbit10", rabbit).await;
    let to_zmq = deployment.tcp_proxy("zmq", zmq).await;
    let to_webhook = deployment.tcp_proxy("webhook", webhook).await;
    let to_subject = deployment.tcp_proxy("subject", nats).await;

    hub.configure(&format!(
        "listener = [{{ name = 'weida', protocol = 'weida', bind = '{hub_weida}' }}]
         acl = [{{ principals = ['peer:*'], listener = 'weida', publish = ['*'], \
                   subscribe = ['/feed'] }}]
         broker = [{{ name = 'mosquitto', protocol = 'mqtt', url = 'mqtt://{mosquitto}' }}]
         [gateway]
         data_dir = 'data'
         [[route]]
         name = 'hub'
         from = {{ weida = '/in', pattern = 'pull' }}
         to = {{ broker = 'mosquitto', topic = 'hub/{{topic}}' }}
         [[route]]
         name = 'feed'
         from = {{ weida = '/events' }}
         to = {{ weida = '/feed', pattern = 'subscriptions' }}"
    ));
    let routes = all_routes(&hub_url, &peer_url);
    let mut zmq_sources = String::new();
    for route in &routes {
        let name = &route.name;
        let producer = match route.source {
            "listener" => Producer::Mqtt(mqtt, format!("in/{name}/a")),
            "mosquitto" => Producer::Mqtt(mosquitto_in, format!("in/{name}/a")),
            "nats" => Producer::Stream(nats, format!("in.{name}.a")),
            "rabbit" | "rabbit10" => {
                rabbit_client.queue(name).await;
                Producer::Queue(rabbit, name.clone())
            }
            "weida" => Producer::Push(format!("weida://{}@{weida}/{name}", gateway.fingerprint)),
            "feed" => Producer::Push(format!("weida://{}@{hub_weida}/events", hub.fingerprint)),
            "amqp10" => Producer::Link(amqp10, format!("in-{name}"), false),
            "subject" => Producer::Subject(nats, format!("core.in.{name}")),
            "post" => Producer::Http(post, format!("/in/{name}/a")),
            "zmq" => {
                let address = free_address();
                zmq_sources += &format!(
                    "{{ name = '{name}', protocol = 'zmq', pattern = 'pull', \
                     url = 'tcp://{address}' }},\n"
                );
                Producer::ZmqPush(address)
            }
            source => panic!("source {source} has no producer"),
        };
        deployment.spawn_producer(route.flow(), producer);
        if route.destination == "receiver" {
            deployment
                .spawn_gateway_consumer("receiver", Consumer::Link(amqp10, format!("out-{name}")));
        }
    }
    deployment.spawn_broker_consumer("mosquitto", Consumer::MqttSession(mosquitto, "out/#"));
    deployment.spawn_broker_consumer("hub", Consumer::MqttSession(mosquitto, "hub/#"));
    deployment.spawn_broker_consumer("nats", Consumer::Stream(nats, "out", Arc::default()));
    deployment.spawn_broker_consumer("subject", Consumer::Subject(nats, "core.out.>"));
    deployment.spawn_broker_consumer("rabbit", Consumer::Queue(rabbit, "out"));
    deployment.spawn_broker_consumer("rabbit10", Consumer::Queue(rabbit, "out10"));
    deployment.spawn_broker_consumer("zmq", Consumer::ZmqPull(zmq));
    deployment.spawn_gateway_consumer("webhook", Consumer::Http(webhook));
    deployment.spawn_gateway_consumer("peer", Consumer::Pull(peer, peer_tls, "/in"));
    let queue = format!("weida://{}@{weida}/queue", gateway.fingerprint);
    deployment.spawn_gateway_consumer("queue", Consumer::WeidaQueue(queue));
    deployment.spawn_gateway_consumer("session", Consumer::MqttSession(mqtt, "session/#"));
    deployment.spawn_gateway_consumer("clean", Consumer::Mqtt(mqtt, "clean/#"));

    let base_config = format!(
        "listener = [
           {{ name = 'mqtt', protocol = 'mqtt', bind = '{mqtt}', auth = ['anonymous'], \
             anonymous_sessions = true }},
           {{ name = 'amqp10', protocol = 'amqp10', bind = '{amqp10}', auth = ['anonymous'] }},
           {{ name = 'weida', protocol = 'weida', bind = '{weida}' }},
           {{ name = 'post', protocol = 'http', bind = '{post}', auth = ['anonymous'] }},
         ]
         acl = [
           {{ principals = ['anonymous'], listener = 'mqtt', publish = ['#'], subscribe = ['#'] }},
           {{ principals = ['anonymous'], listener = 'amqp10', publish = ['*'], subscribe = ['*'] }},
           {{ principals = ['peer:*'], listener = 'weida', publish = ['*'], subscribe = ['*'] }},
           {{ principals = ['anonymous'], listener = 'post', publish = ['#'] }},
         ]
         broker = [
           {{ name = 'mosquitto-in', protocol = 'mqtt', url = 'mqtt://{to_mosquitto_in}' }},
           {{ name = 'mosquitto', protocol = 'mqtt', url = 'mqtt://{to_mosquitto}' }},
           {{ name = 'nats', protocol = 'nats', url = 'nats://{to_nats}' }},
           {{ name = 'subject', protocol = 'nats', url = 'nats://{to_subject}' }},
           {{ name = 'rabbit', protocol = 'amqp091', url = 'amqp://{to_rabbit}' }},
           {{ name = 'rabbit10', protocol = 'amqp10', url = 'amqp://{to_rabbit10}' }},
           {{ name = 'zmq', protocol = 'zmq', pattern = 'push', url = 'tcp://{to_zmq}' }},
           {{ name = 'webhook', url = 'http://{to_webhook}' }},
           {zmq_sources}
         ]
         [gateway]
         data_dir = 'data'\n"
    );
    let routes = EditableRoutes {
        base_config,
        routes,
    };
    gateway.configure(&routes.config());
    deployment.gateways = vec![gateway, hub];
    let result = driver::run(deployment, Some(routes), driver::seed(), 2).await;
    // RabbitMQ would print its log if it were dropped by the panic.
    drop(rabbit_server);
    let summary = result.unwrap_or_else(|failure| panic!("{failure}"));
    report("faults over every pair of source and destination", &summary);
}
