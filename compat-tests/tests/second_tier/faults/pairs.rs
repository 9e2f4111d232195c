//! Runs the fault tests on one gateway with a route for every pair of source and destination. An
//! at-least-once pair has two routes: one with `overflow = "spill"`, and one with the default.
//! A route from MQTT spools by default, so its pair has a third with `overflow = "block"`.
//! Each source and each destination also has a flow through a weida path, whose name ends in `path`.
//! A flow whose name ends in `reply` calls a service and sends its answers on, and one from `timer`
//! polls a server. A debug build runs all of those, and a third of the plain routes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedMutRandom as _, IndexedRandom as _, SliceRandom as _};
use serde_json::json;
use weida_compat_tests::peers::java::{Artemis, BrokerJ};
use weida_compat_tests::peers::kafka::{Client, Kafka};
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_compat_tests::report;
use weida_testkit::{NatsServer, NatsVersion, free_address, is_long};

use crate::faults::branch::Branch;
use crate::faults::broker::Broker;
use crate::faults::consumer::{Consumer, jetstream};
use crate::faults::deployment::{Deployment, Link};
use crate::faults::driver;
use crate::faults::flow::{Guarantee, MessageSeries};
use crate::faults::producer::Producer;
use crate::faults::site::Site;

/// The name and `from` of each source. `NAME` stands for the route's name, and a route edit widens
/// a filter by replacing `LAST`.
const SOURCES: &[(&str, &str)] = &[
    ("listener", "listener = 'mqtt', topic = 'in/NAME/LAST'"),
    (
        "mosquitto",
        "broker = 'mosquitto-in', topic = 'in/NAME/LAST'",
    ),
    (
        "nats",
        "broker = 'nats', stream = 'in', consumer = 'NAME', subject = 'in.NAME.LAST', \
         provision = 'ensure'",
    ),
    ("rabbit", "broker = 'rabbit', queue = 'NAME'"),
    ("rabbit10", "broker = 'rabbit10', address = '/queues/NAME'"),
    ("weida", "weida = '/NAME', pattern = 'pull'"),
    (
        "feed",
        "weida = 'HUB/FEED', subscription = 'NAME', topic = 'NAME'",
    ),
    ("amqp10", "listener = 'amqp10', address = 'in-NAME'"),
    ("subject", "broker = 'subject', subject = 'core.in.NAME'"),
    ("zmq", "socket = 'NAME'"),
    ("post", "listener = 'post', topic = 'in/NAME/LAST'"),
    ("artemis", "broker = 'artemis', queue = 'NAME'"),
    ("qpid", "broker = 'qpid', queue = 'NAME'"),
    ("artemis5", "broker = 'artemis5', topic = 'in/NAME/LAST'"),
    ("rabbit5", "broker = 'rabbit5', topic = 'in/NAME/LAST'"),
    ("kafka", "broker = 'kafka', topic = 'NAME', group = 'NAME'"),
];

/// The name and `to` of each destination. Its link and its consumer have the same name.
const DESTINATIONS: &[(&str, &str)] = &[
    ("mosquitto", "broker = 'mosquitto', topic = 'out/NAME'"),
    (
        "nats",
        "broker = 'nats', subject = 'out.NAME', expect_stream = 'out'",
    ),
    ("rabbit", "broker = 'rabbit', exchange = '', topic = 'out'"),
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
    ("artemis", "broker = 'artemis', queue = 'results'"),
    ("qpid", "broker = 'qpid', queue = 'results'"),
    ("artemis5", "broker = 'artemis5', topic = 'out/NAME'"),
    ("rabbit5", "broker = 'rabbit5', topic = 'out/NAME'"),
    ("kafka", "broker = 'kafka', topic = 'results'"),
];

/// The `to` table of the service that answers each message with its payload.
const ECHO: &str = "broker = 'echo'";

/// Kafka, and further brokers for protocols that the others cover; those ending in 5 speak MQTT 5.
/// They have a test of their own, so that neither test overloads a small machine.
const FURTHER_BROKERS: &[&str] = &["artemis", "qpid", "artemis5", "rabbit5", "kafka"];

/// The routes of the soak test: each source and destination of the main test, and Kafka.
const SOAK_ROUTES: &[&str] = &[
    "listener-kafka-spill",
    "kafka-session-default",
    "mosquitto-nats-spill",
    "mosquitto-rabbit-spare",
    "nats-rabbit-default",
    "rabbit-rabbit10-spill",
    "rabbit10-webhook-default",
    "post-hub-spill",
    "feed-mosquitto-default",
    "weida-receiver-spill",
    "amqp10-queue-default",
    "listener-peer-default",
    "subject-zmq-default",
    "zmq-subject-default",
    "rabbit-clean-default",
];

/// The pairs that a test runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    Main,
    FurtherBrokers,
    Soak,
    /// The routes of the soak test, with small messages.
    Limits,
    /// Routes from the sources without acknowledgements to the destinations with them. Only those to
    /// MQTT spill.
    Qos0,
}

impl Selection {
    /// Returns whether each source and destination has only one or two routes.
    const fn is_sample(self) -> bool {
        matches!(self, Self::Soak | Self::Limits)
    }
}

/// The sources and destinations that have no acknowledgements.
pub(crate) const AT_MOST_ONCE: &[&str] = &["subject", "zmq"];

/// The sources of [`Selection::Qos0`], whose MQTT clients publish at QoS 0.
const QOS_0_SOURCES: &[&str] = &["listener", "mosquitto", "subject", "zmq"];

/// Settings that a route edit adds.
const TUNINGS: &[&str] = &[
    "",
    "max_in_flight = 7",
    "buffer = { messages = 5 }",
    "rate_limit = { per_second = 200 }",
];

/// The editable configuration of the gateway under test.
pub(crate) struct EditableRoutes {
    /// Everything except the routes.
    pub(crate) base_config: String,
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
    /// Whether no fault of the test can cost a message before it has arrived from its source.
    keeps_what_arrived: bool,
    /// Whether this stands for two routes, which meet at a path.
    has_path: bool,
    /// The `to` table of the server whose replies go to `to`, if there is one.
    calls: Option<&'static str>,
    has_wide_filter: bool,
    tuning: &'static str,
    /// How often the route has been renamed. Its ID, its flow and its ends keep `name`.
    renames: usize,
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
            } else if name.ends_with("-block") {
                "overflow = 'block'"
            } else {
                ""
            };
            let suffix = match route.renames {
                0 => String::new(),
                number => format!("_{number}"),
            };
            let table = |role: &str, from: &str, to: &str| {
                format!(
                    "[[route]]\nname = 'NAME{role}{suffix}'\nid = 'NAME{role}'\n\
                     from = {{ {from} }}\nto = {{ {to} }}\n{overflow}\n{tuning}\n"
                )
            };
            let tables = if let Some(server) = route.calls {
                table("", &from, server) + &format!("reply.to = {{ {to} }}\n")
            } else if route.has_path {
                table("", &from, "weida = '/via/NAME'")
                    + &table("_reader", "weida = '/via/NAME', pattern = 'subscribe'", to)
            } else {
                table("", &from, to)
            };
            config += &tables.replace("NAME", name);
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

    /// Renames about half of the routes, and returns their flows' names.
    pub(crate) fn rename(&mut self, rng: &mut StdRng) -> String {
        let mut renamed = Vec::new();
        for route in &mut self.routes {
            if !route.is_removed && rng.random_bool(0.5) {
                route.renames += 1;
                renamed.push(route.name.clone());
            }
        }
        renamed.join(" ")
    }

    pub(crate) fn renames(&self) -> usize {
        self.routes.iter().map(|route| route.renames).sum()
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

/// Returns the name of a route's flow, which a rename does not change.
pub(crate) fn flow_name(route: &str) -> &str {
    route.split_once(['_', '.']).map_or(route, |(flow, _)| flow)
}

impl Route {
    fn is_at_most_once(&self) -> bool {
        self.source == "timer"
            || AT_MOST_ONCE.contains(&self.source)
            || AT_MOST_ONCE.contains(&self.destination)
    }

    fn flow(&self) -> MessageSeries {
        let guarantee = match (self.source, self.destination) {
            // An answer is lost only with its connection, since the next call gets another one.
            ("timer", _) if !AT_MOST_ONCE.contains(&self.destination) => Guarantee::WhileSubscribed,
            _ if self.is_at_most_once() && !self.spills && !self.keeps_what_arrived => {
                Guarantee::AtMostOnce
            }
            // Without its route the gateway unsubscribes, so the broker keeps nothing for it.
            ("mosquitto", _) if self.is_removable => Guarantee::WhileSubscribed,
            ("listener" | "mosquitto" | "post" | "artemis5" | "rabbit5", "clean") => {
                Guarantee::WhileSubscribed
            }
            (_, "clean") if self.calls.is_some() => Guarantee::WhileSubscribed,
            _ => Guarantee::AtLeastOnce,
        };
        let mut flow = MessageSeries::new(&self.name, guarantee);
        // Each message has its own QUIC stream, and a plain puller does not restore their order.
        flow.ordered = self.destination != "peer";
        // Under load, Artemis reorders messages that one MQTT client has in flight together. Two
        // Paho clients show that too.
        flow.ordered &= self.source != "artemis5" && self.destination != "artemis5";
        let source = match self.source {
            "mosquitto" => "mosquitto-in",
            "zmq" => "zmq-in",
            // The hub's routes are named after their paths.
            "feed" => hub_feed(self.has_path),
            source => source,
        };
        flow.path = [&self.name, source, self.destination]
            .map(str::to_owned)
            .into();
        if self.source == "feed" {
            flow.path.insert(1, "hub".to_owned());
        }
        if self.calls == Some(ECHO) {
            flow.path.insert(1, "echo".to_owned());
        }
        flow
    }
}

/// Returns whether a pair belongs to the test of the further brokers, or else to the main test.
/// Unless `WEIDA_LONG` is set, a further broker is paired only with itself and the MQTT listener.
fn is_selected(source: &str, destination: &str, further: bool) -> bool {
    if !(FURTHER_BROKERS.contains(&source) || FURTHER_BROKERS.contains(&destination)) {
        // This pair has the route that edits remove.
        return !further || (source, destination) == ("mosquitto", "rabbit");
    }
    further
        && (is_long() || source == destination || source == "listener" || destination == "session")
}

/// Returns whether a pair belongs to [`Selection::Qos0`]. Unless `WEIDA_LONG` is set, Kafka is left
/// out, and the sources take turns at the destinations.
fn is_qos_0_pair(source: &str, destination: &str) -> bool {
    let index = DESTINATIONS
        .iter()
        .position(|(name, _)| *name == destination);
    let is_its_turn =
        index.is_some_and(|index| QOS_0_SOURCES[index % QOS_0_SOURCES.len()] == source);
    let keeps_messages = !AT_MOST_ONCE.contains(&destination) && destination != "clean";
    let has_broker = !FURTHER_BROKERS.contains(&destination) || destination == "kafka" && is_long();
    QOS_0_SOURCES.contains(&source) && keeps_messages && has_broker && (is_its_turn || is_long())
}

/// Returns whether a pair meets if the sources take turns at the destinations, from the source at the
/// index `first` on.
fn has_turn(source: &str, destination: &str, first: usize) -> bool {
    let is_main = |name: &&str| !FURTHER_BROKERS.contains(name);
    let sources = SOURCES.iter().map(|(name, _)| *name).filter(is_main);
    let destinations = DESTINATIONS.iter().map(|(name, _)| *name);
    let mut turns = sources.cycle().skip(first).zip(destinations);
    turns.any(|turn| turn == (source, destination))
}

/// Returns the name of the hub's path for a route from `feed`. A hub admits 32 routes of one site
/// at a path, and the long test has more.
const fn hub_feed(has_path: bool) -> &'static str {
    if has_path { "second-feed" } else { "feed" }
}

fn all_routes(hub: &str, peer: &str, selection: Selection) -> Vec<Route> {
    let further = selection == Selection::FurtherBrokers;
    let mut routes = Vec::new();
    for (source, from) in SOURCES {
        for (destination, to) in DESTINATIONS {
            if *source == "weida" && to.ends_with("'push'") {
                continue;
            }
            let is_wanted = match selection {
                Selection::Main | Selection::FurtherBrokers => {
                    is_selected(source, destination, further)
                }
                Selection::Soak | Selection::Limits => true,
                Selection::Qos0 => is_qos_0_pair(source, destination),
            };
            if !is_wanted {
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
                from: from.replace("FEED", hub_feed(kind == "path")),
                to: to.replace("HUB", hub).replace("PEER", peer),
                spills: kind == "spill",
                keeps_what_arrived: false,
                has_path: kind == "path",
                calls: (kind == "reply").then_some(ECHO),
                has_wide_filter: false,
                tuning: "",
                renames: 0,
                is_removable: kind == "spare",
                is_removed: false,
            };
            if selection == Selection::Qos0 {
                let kind = match *destination {
                    "mosquitto" | "session" => "spill",
                    _ if routes.len() % 3 == 0 => "path",
                    _ => "default",
                };
                routes.push(Route {
                    keeps_what_arrived: true,
                    ..route(kind)
                });
                continue;
            }
            if selection == Selection::Main && (is_long() || has_turn(source, destination, 0)) {
                routes.push(route("path"));
            }
            if selection == Selection::Main && has_turn(source, destination, 1) {
                routes.push(route("reply"));
            }
            if selection == Selection::Main && *source == "listener" {
                routes.push(Route {
                    name: format!("timer-{destination}-reply"),
                    source: "timer",
                    from: "every = '1s'".to_owned(),
                    calls: Some("broker = 'NAME', method = 'GET'"),
                    ..route("reply")
                });
            }
            let first = route("default");
            if !first.is_at_most_once() {
                routes.push(route("spill"));
                if matches!(*source, "listener" | "mosquitto") && !further {
                    routes.push(route("block"));
                }
                if *destination == "rabbit"
                    && from.starts_with("broker")
                    && !FURTHER_BROKERS.contains(source)
                {
                    routes.push(route("spare"));
                }
            }
            routes.push(first);
        }
    }
    if selection.is_sample() {
        routes.retain(|route| SOAK_ROUTES.contains(&&*route.name));
        assert_eq!(routes.len(), SOAK_ROUTES.len());
    }
    if selection == Selection::Main && cfg!(debug_assertions) {
        // All of them saturate a debug gateway on two slow cores. The long tier has a release build.
        let mut turns = [true, false, false].into_iter().cycle();
        routes.retain(|route| {
            let is_plain = !route.has_path && route.calls.is_none() && !route.is_removable;
            !is_plain || turns.next() == Some(true)
        });
    }
    routes
}

/// Starts Artemis and Broker-J with the queues of their routes.
async fn start_java_brokers() -> (Artemis, BrokerJ) {
    let queues = |broker: &str| {
        let routes = all_routes("", "", Selection::FurtherBrokers).into_iter();
        let names = routes
            .filter(|route| route.source == broker)
            .map(|route| route.name);
        Vec::from_iter(names.chain(["results".to_owned()]))
    };
    let address = |name| {
        format!("<address name='{name}'><anycast><queue name='{name}'/></anycast></address>")
    };
    let addresses: String = queues("artemis").into_iter().map(address).collect();
    // With two producers, a race in Artemis lets direct deliveries overtake a queued message.
    let additions = [
        ("addresses", &*addresses),
        ("acceptor", ";directDeliver=false"),
    ];
    let qpid_queues = queues("qpid")
        .into_iter()
        .map(|name| json!({ "name": name }));
    tokio::join!(
        Artemis::start_with(&additions),
        BrokerJ::start(qpid_queues.collect())
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn every_pair_keeps_its_guarantees_under_faults() {
    let summary = Box::pin(run_pairs(Selection::Main, 2)).await;
    report("faults over every pair of source and destination", &summary);
}

#[tokio::test(flavor = "multi_thread")]
async fn further_brokers_keep_the_guarantees_under_faults() {
    let summary = Box::pin(run_pairs(Selection::FurtherBrokers, 1)).await;
    report(
        "faults at Artemis, Broker-J, Kafka and RabbitMQ's MQTT plugin",
        &summary,
    );
}

/// Runs all faults `rounds` times over the selected pairs, and returns a summary.
async fn run_pairs(selection: Selection, rounds: usize) -> String {
    let pairs = Box::pin(deploy(selection)).await;
    let result = driver::run(pairs.deployment, Some(pairs.routes), driver::seed(), rounds).await;
    // They would print their logs if they were dropped by the panic.
    drop(pairs.slow_brokers);
    result.unwrap_or_else(|failure| panic!("{failure}"))
}

/// The running brokers and clients of some pairs, and their gateways, which have not started.
pub(crate) struct Pairs {
    pub(crate) deployment: Deployment,
    pub(crate) routes: EditableRoutes,
    /// The brokers that no fault restarts.
    pub(crate) slow_brokers: BTreeMap<String, Broker>,
    pub(crate) listeners: Listeners,
}

/// The listeners of the gateway under test.
pub(crate) struct Listeners {
    pub(crate) mqtt: SocketAddr,
    pub(crate) http: SocketAddr,
    pub(crate) amqp10: SocketAddr,
    /// An address that a route of the soak test reads.
    pub(crate) amqp10_address: String,
    /// A path that a route of the soak test reads.
    pub(crate) weida_url: String,
}

/// The lines between the gateway and its clients. Only [`Selection::Limits`] has links on them, one
/// for each source or destination.
struct ClientLines {
    has_links: bool,
    addresses: BTreeMap<&'static str, SocketAddr>,
}

impl ClientLines {
    fn new(selection: Selection) -> Self {
        Self {
            has_links: selection == Selection::Limits,
            addresses: BTreeMap::new(),
        }
    }

    /// Returns the address at which the end `name` reaches `upstream`.
    async fn tcp(
        &mut self,
        deployment: &mut Deployment,
        name: &'static str,
        upstream: SocketAddr,
    ) -> SocketAddr {
        if !self.has_links {
            return upstream;
        }
        if let Some(address) = self.addresses.get(name) {
            return *address;
        }
        let address = deployment.tcp_proxy(name, upstream).await;
        self.addresses.insert(name, address);
        address
    }

    /// Returns the URL at which the only route of the end `name` reaches `gateway`.
    async fn weida(
        &self,
        deployment: &mut Deployment,
        name: &str,
        gateway: &Site,
        upstream: SocketAddr,
    ) -> String {
        let key = &gateway.fingerprint;
        if self.has_links {
            deployment.weida_proxy(name, key, upstream).await
        } else {
            format!("weida://{key}@{upstream}")
        }
    }
}

pub(crate) async fn deploy(selection: Selection) -> Pairs {
    let further = selection == Selection::FurtherBrokers;
    let has_kafka = match selection {
        Selection::Main => false,
        Selection::Qos0 => is_long(),
        Selection::FurtherBrokers | Selection::Soak | Selection::Limits => true,
    };
    let mqtt_producer = if selection == Selection::Qos0 {
        Producer::MqttQos0
    } else {
        Producer::Mqtt
    };
    let rabbit5 = free_address();
    let mqtt_plugin = format!("mqtt.listeners.tcp.1 = {rabbit5}");
    let (nats_server, rabbit_server, java_brokers, kafka) = tokio::join!(
        NatsServer::start(NatsVersion::Current),
        Rabbit::start_version_4_with(if further { &mqtt_plugin } else { "" }),
        OptionFuture::from(further.then(start_java_brokers)),
        OptionFuture::from(has_kafka.then(|| Kafka::start(1))),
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
    (deployment.brokers).insert("nats".to_owned(), Broker::Nats(Box::new(nats_server)));
    let mut slow_brokers = BTreeMap::new();
    slow_brokers.insert("rabbit".to_owned(), Broker::Rabbit(Box::new(rabbit_server)));
    let mut further_addresses = BTreeMap::new();
    if let Some((artemis, qpid)) = java_brokers {
        let addresses = [artemis.amqp, qpid.address, artemis.mqtt, rabbit5];
        further_addresses.extend(FURTHER_BROKERS.iter().copied().zip(addresses));
        slow_brokers.insert("artemis".to_owned(), Broker::Artemis(Box::new(artemis)));
        slow_brokers.insert("qpid".to_owned(), Broker::Qpid(Box::new(qpid)));
    }
    let mut further_brokers = String::new();
    let mut kafka_client = None;
    if let Some(mut kafka) = kafka {
        let node = kafka.nodes.remove(0);
        let relay = kafka.relays.remove(0);
        further_brokers = format!("{{ name = 'kafka', url = 'kafka://{}' }},\n", relay.addr());
        slow_brokers.insert("kafka".to_owned(), Broker::Kafka(Box::new(node)));
        (deployment.links).insert("kafka".to_owned(), Link::Tcp(relay));
        kafka.client.create("results", 3).await;
        let reader = Consumer::Kafka(Client::new(&kafka.direct), "results");
        deployment.spawn_broker_consumer("kafka", reader);
        kafka_client = Some(kafka.client);
    }
    // They take too long to restart unless `WEIDA_LONG` is set.
    if is_long() && !selection.is_sample() {
        deployment.brokers.append(&mut slow_brokers);
    }
    let mosquitto_in = deployment.mosquitto("mosquitto-in").await;
    let mosquitto = deployment.mosquitto("mosquitto").await;
    // The main test restarts the remaining brokers.
    if further && !is_long() {
        slow_brokers.append(&mut deployment.brokers);
    }
    let [mqtt, amqp10, zmq, weida, hub_weida] = [(); 5].map(|()| free_address());
    let post = free_address();
    let webhook = free_address();
    let gateway = Site::new(deployment.dir.path(), "gateway");
    let hub = Site::new(deployment.dir.path(), "hub");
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
    for (name, address) in &further_addresses {
        let (protocol, scheme, consumer) = if name.ends_with('5') {
            ("mqtt", "mqtt", Consumer::MqttSession(*address, "out/#"))
        } else {
            ("amqp10", "amqp", Consumer::Link(*address, "results".into()))
        };
        let proxy = deployment.tcp_proxy(name, *address).await;
        further_brokers += &format!(
            "{{ name = '{name}', protocol = '{protocol}', url = '{scheme}://{proxy}' }},\n"
        );
        deployment.spawn_broker_consumer(name, consumer);
    }

    let mut branch = None;
    if selection == Selection::Soak {
        branch = Some(Branch::deploy(&mut deployment, &hub, hub_weida, mosquitto).await);
    }
    let branch_tables = branch.as_ref().map_or("", |branch| &branch.hub_tables);
    hub.configure(&format!(
        "listener = [{{ name = 'weida', protocol = 'weida', bind = '{hub_weida}' }}]
         acl = [{{ principals = ['peer:*'], listener = 'weida', publish = ['*'], \
                   subscribe = ['/feed', '/second-feed', '/down/branch'] }}]
         broker = [{{ name = 'mosquitto', protocol = 'mqtt', url = 'mqtt://{mosquitto}' }}]
         [gateway]
         data_dir = 'data'
         [[route]]
         name = 'hub'
         from = {{ weida = '/in', pattern = 'pull' }}
         to = {{ broker = 'mosquitto', topic = 'hub/{{topic}}' }}
         [[route]]
         name = 'feed'
         from = {{ weida = '/events/feed' }}
         to = {{ weida = '/feed', pattern = 'subscriptions' }}
         [[route]]
         name = 'second-feed'
         from = {{ weida = '/events/second-feed' }}
         to = {{ weida = '/second-feed', pattern = 'subscriptions' }}
         {branch_tables}"
    ));
    let routes = all_routes(&hub_url, &peer_url, selection);
    let mut own_brokers = String::new();
    if selection == Selection::Main {
        let address = free_address();
        let proxy = deployment.tcp_proxy("echo", address).await;
        own_brokers += &format!("{{ name = 'echo', url = 'http://{proxy}' }},\n");
        deployment.spawn_gateway_consumer("echo", Consumer::Echo(address));
    }
    let mut lines = ClientLines::new(selection);
    for route in &routes {
        let name = &route.name;
        let producer = match route.source {
            "listener" => {
                let address = lines.tcp(&mut deployment, "listener", mqtt).await;
                mqtt_producer(address, format!("in/{name}/a"))
            }
            "mosquitto" => mqtt_producer(mosquitto_in, format!("in/{name}/a")),
            "nats" => Producer::Stream(nats, format!("in.{name}.a")),
            "rabbit" | "rabbit10" => {
                rabbit_client.queue(name).await;
                Producer::Queue(rabbit, name.clone())
            }
            "weida" => {
                let url = lines.weida(&mut deployment, "weida", &gateway, weida).await;
                Producer::Push(format!("{url}/{name}"))
            }
            "feed" => {
                let url = format!("weida://{}@{hub_weida}", hub.fingerprint);
                Producer::Push(format!("{url}/events/{}", hub_feed(route.has_path)))
            }
            "amqp10" => {
                let address = lines.tcp(&mut deployment, "amqp10", amqp10).await;
                Producer::Link(address, format!("in-{name}"), false)
            }
            "subject" => Producer::Subject(nats, format!("core.in.{name}")),
            "post" => {
                let address = lines.tcp(&mut deployment, "post", post).await;
                Producer::Http(address, format!("/in/{name}/a"))
            }
            "artemis" | "qpid" => {
                Producer::Link(further_addresses[route.source], name.clone(), false)
            }
            "artemis5" | "rabbit5" => {
                Producer::Mqtt(further_addresses[route.source], format!("in/{name}/a"))
            }
            "kafka" => {
                let client = kafka_client.clone().unwrap();
                client.create(name, 1).await;
                Producer::Kafka(client, name.clone())
            }
            "zmq" => {
                let address = free_address();
                let line = lines.tcp(&mut deployment, "zmq-in", address).await;
                own_brokers += &format!(
                    "{{ name = '{name}', protocol = 'zmq', pattern = 'pull', \
                     url = 'tcp://{line}' }},\n"
                );
                Producer::ZmqPush(address)
            }
            "timer" => {
                let address = free_address();
                own_brokers += &format!("{{ name = '{name}', url = 'http://{address}' }},\n");
                Producer::Polled(address)
            }
            source => panic!("source {source} has no producer"),
        };
        let mut flow = route.flow();
        if selection == Selection::Soak {
            // A light load, which still fills several files of the store in an hour.
            flow.interval = Duration::from_millis(1500);
            flow.digits = 900;
        } else if selection == Selection::Limits {
            // The backlogs should have the lines to themselves.
            flow.interval *= 8;
        } else if selection == Selection::Main && cfg!(debug_assertions) {
            // At the full rate, so many flows saturate a debug gateway on two slow cores.
            flow.interval *= 5;
        } else if further && is_long() {
            // There are ten times as many flows, and Broker-J stops responding under their load.
            flow.interval *= 6;
        }
        deployment.spawn_producer(flow, producer);
        if route.destination == "receiver" {
            let address = lines.tcp(&mut deployment, "receiver", amqp10).await;
            let consumer = Consumer::Link(address, format!("out-{name}"));
            deployment.spawn_gateway_consumer("receiver", consumer);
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
    let queue = lines.weida(&mut deployment, "queue", &gateway, weida).await + "/queue";
    let session = lines.tcp(&mut deployment, "session", mqtt).await;
    let clean = lines.tcp(&mut deployment, "clean", mqtt).await;
    deployment.spawn_gateway_consumer("queue", Consumer::WeidaQueue(queue));
    deployment.spawn_gateway_consumer("session", Consumer::MqttSession(session, "session/#"));
    deployment.spawn_gateway_consumer("clean", Consumer::Mqtt(clean, "clean/#"));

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
           {further_brokers}
           {own_brokers}
         ]
         [gateway]
         data_dir = 'data'\n"
    );
    let routes = EditableRoutes {
        base_config,
        routes,
    };
    gateway.configure(&routes.config());
    let key = &gateway.fingerprint;
    let listeners = Listeners {
        mqtt,
        http: post,
        amqp10,
        amqp10_address: "in-amqp10-queue-default".to_owned(),
        weida_url: format!("weida://{key}@{weida}/weida-receiver-spill"),
    };
    deployment.gateways.push(gateway);
    (deployment.gateways).extend(branch.map(|branch| branch.gateway));
    deployment.gateways.push(hub);
    Pairs {
        deployment,
        routes,
        slow_brokers,
        listeners,
    }
}
