//! Every message field over every pair of protocols, through one gateway and through two.
//!
//! Each module names the places in which its protocol has the fields. The test writes each field
//! to its place at the source, and expects it in its place at the destination. The same names make
//! up the table in `docs/reference/message-fields.md`. `BLESS=1` rewrites it.

mod amqp091;
mod amqp10;
mod http;
mod kafka;
mod mqtt;
mod nats;
mod weida;
mod zmq;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use futures_util::future::{LocalBoxFuture, join_all};
use tokio::sync::Barrier;
use weida_compat_tests::peers::kafka::Kafka;
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::{Gateway, NatsServer, NatsVersion, eventually_some};

const FIELDS: [&str; 6] = [
    "Deletion",
    "Reply address",
    "Correlation",
    "Content type",
    "Expiry",
    "Time",
];

/// The places of [`FIELDS`] in one protocol.
type Places = [&'static str; 6];

// The places in a protocol that has only headers.
const DELETION: &str = "header `message-deleted`";
const REPLY_TO: &str = "header `reply-to`";
const CORRELATION: &str = "header `correlation-id`";
const EXPIRY: &str = "header `message-expiry`";
const TIME: &str = "header `message-time`";
/// Names a message's route. In MQTT, a name without `-` could be an attribute of a CloudEvent.
const ROUTE: &str = "header `route-name`";
/// A header of the application, whose bytes no text protocol can carry.
const DETAIL: &str = "header `detail`";

const PROTOCOLS: [(&str, &str, Places); 8] = [
    ("mqtt", "MQTT 5", mqtt::PLACES),
    ("amqp091", "AMQP 0-9-1", amqp091::PLACES),
    ("amqp10", "AMQP 1.0", amqp10::PLACES),
    ("nats", "NATS", nats::PLACES),
    ("kafka", "Kafka", kafka::PLACES),
    ("http", "HTTP", http::PLACES),
    ("zmq", "ZeroMQ", zmq::PLACES),
    ("weida", "weida", weida::PLACES),
];

/// Returns the prefix of a CloudEvent's attributes, if the protocol has a binding.
fn event_prefix(protocol: &str) -> Option<&'static str> {
    match protocol {
        "amqp091" | "amqp10" => Some("cloudEvents_"),
        "http" | "nats" => Some("ce-"),
        "kafka" => Some("ce_"),
        "mqtt" => Some(""),
        _ => None,
    }
}

/// The number of messages that each route carries.
const SAMPLES: usize = 3;
const LIFETIME_MILLIS: u64 = 3_600_000;
const TIMEOUT: Duration = Duration::from_secs(180);

/// A message as a peer sees it. Times are decimal milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default)]
struct Message {
    payload: Vec<u8>,
    values: BTreeMap<String, Vec<u8>>,
}

impl Message {
    fn new(payload: &[u8]) -> Self {
        Self {
            payload: payload.to_vec(),
            values: BTreeMap::new(),
        }
    }

    fn get(&self, place: &str) -> Option<&[u8]> {
        self.values.get(place).map(Vec::as_slice)
    }

    fn text(&self, place: &str) -> Option<String> {
        self.get(place).map(encode)
    }

    fn number(&self, place: &str) -> Option<u64> {
        Some(self.text(place)?.parse().unwrap())
    }

    /// Returns the milliseconds until the time at `place`.
    fn lifetime(&self, place: &str) -> Option<u64> {
        Some(self.number(place)? - now())
    }

    fn route(&self) -> String {
        self.text(ROUTE).unwrap()
    }

    fn headers(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.values.iter().filter_map(|(place, value)| {
            let name = place.strip_prefix("header `")?.strip_suffix('`')?;
            Some((name, value.as_slice()))
        })
    }

    fn set(&mut self, place: &str, value: Option<impl AsRef<[u8]>>) {
        if let Some(value) = value {
            self.values.insert(place.into(), value.as_ref().into());
        }
    }

    fn set_number(&mut self, place: &str, number: Option<u64>) {
        self.set(place, number.map(|number| number.to_string()));
    }

    fn set_lifetime(&mut self, place: &str, millis: Option<u64>) {
        self.set_number(place, millis.map(|millis| now() + millis));
    }

    fn set_header(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.set(&format!("header `{name}`"), Some(value));
    }
}

/// Writes bytes as the book prescribes for a protocol whose values are text.
fn encode(bytes: &[u8]) -> String {
    if bytes.iter().all(u8::is_ascii_graphic) {
        return String::from_utf8(bytes.to_vec()).unwrap();
    }
    format!("base64url:{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

fn decode(text: &str) -> Vec<u8> {
    match text.strip_prefix("base64url:") {
        Some(digits) => BASE64_URL_SAFE_NO_PAD.decode(digits).unwrap(),
        None => text.into(),
    }
}

fn now() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    since_epoch.as_millis().try_into().unwrap()
}

/// What the peer of one protocol does.
struct Plan<'a> {
    /// The routes from this protocol.
    sources: Vec<String>,
    /// The routes to this protocol.
    destinations: Vec<String>,
    /// The name of an address at which all of those may end.
    inbox: String,
    outgoing: Vec<Message>,
    /// The peer waits here twice: when it can receive, and before it sends.
    barrier: &'a Barrier,
}

impl Plan<'_> {
    async fn wait_for_routes(&self) {
        self.barrier.wait().await;
        self.barrier.wait().await;
    }

    const fn expected(&self) -> usize {
        SAMPLES * self.destinations.len()
    }
}

/// The tables of a configuration for one side of a protocol, and the route end for each route.
struct Side {
    tables: String,
    ends: BTreeMap<String, String>,
}

impl Side {
    fn new(tables: String, routes: &[String], end: impl Fn(&str) -> String) -> Self {
        let ends = routes.iter().map(|route| (route.clone(), end(route)));
        Self {
            tables,
            ends: ends.collect(),
        }
    }
}

/// The peer of one protocol.
struct Peer<'a> {
    source: Side,
    destination: Side,
    /// Sends the plan's messages, and returns those that arrive.
    exchange: LocalBoxFuture<'a, Vec<Message>>,
}

fn broker(name: &str, url: &str) -> String {
    format!("[[broker]]\nname = '{name}'\nurl = '{url}'\n")
}

/// Returns an open listener. `permission` is that of its ACL rule.
fn listener(name: &str, keys: &str, permission: &str) -> String {
    format!(
        "[[listener]]\nname = '{name}'\nauth = ['anonymous']\n{keys}
         [[acl]]\nprincipals = ['anonymous']\nlistener = '{name}'\n{permission}\n"
    )
}

fn route(name: &str, from: &str, to: &str) -> String {
    format!("[[route]]\nname = '{name}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
}

async fn start_gateway(tables: &str) -> Gateway {
    let settings = "gateway = { data_dir = 'data', allow_inline_secrets = true }
                    store.min_free_disk = '0B'";
    let config = format!("{settings}\nadmin.bind = '127.0.0.1:0'\n{tables}");
    let builder = Gateway::builder().config(&config).grace(Duration::ZERO);
    builder.ready_within(TIMEOUT).start().await
}

/// Returns the routes of a gateway that are not healthy.
async fn troubled_routes(gateway: &Gateway) -> Vec<serde_json::Value> {
    let page = gateway.page("/api/v1/routes").await;
    let routes: serde_json::Value = serde_json::from_str(&page).unwrap();
    let mut routes = routes["items"].as_array().unwrap().clone();
    routes.retain(|route| !matches!(route["state"].as_str(), Some("idle" | "flowing")));
    routes
}

/// Returns a message with every field but the deletion, a deletion, and a CloudEvent, as the
/// protocol with this index has them.
fn samples(route: &str, protocol: usize, time: u64) -> [Message; SAMPLES] {
    let (protocol, _, places) = PROTOCOLS[protocol];
    let [
        deletion,
        reply_to,
        correlation,
        content_type,
        expiry,
        created,
    ] = places;
    let mut value = Message::new(b"21.5");
    value.set(ROUTE, Some(route));
    value.set(DETAIL, Some(b"\0\0\0\n"));
    value.set(reply_to, Some("answers"));
    value.set(correlation, Some(b"\xff\0id"));
    value.set(content_type, Some("text/plain"));
    value.set_number(expiry, Some(time + LIFETIME_MILLIS));
    value.set_number(created, Some(time));
    let mut deleted = Message::default();
    deleted.set(ROUTE, Some(route));
    deleted.set(deletion, Some("true"));
    let mut event = Message::new(b"event");
    event.set(ROUTE, Some(route));
    let mut ends = route.split('-').skip(1);
    if let Some(prefix) = event_prefix(protocol)
        && ends.all(|end| event_prefix(end).is_some())
    {
        for attribute in ["specversion", "id", "source", "type", "shard"] {
            event.set_header(&format!("{prefix}{attribute}"), attribute);
        }
    }
    [value, deleted, event]
}

/// Returns the differences between the messages of a route and its samples.
fn compare(route: &str, protocol: usize, time: u64, received: &[Message]) -> Vec<String> {
    let (.., [deletion, .., expiry, _]) = PROTOCOLS[protocol];
    let mut differences = Vec::new();
    for expected in samples(route, protocol, time) {
        let is_copy = |got: &&Message| got.route() == route && got.payload == expected.payload;
        let Some(got) = received.iter().find(is_copy) else {
            differences.push(format!("{route}: {expected:?} is missing"));
            continue;
        };
        for place in expected.values.keys().map(String::as_str).chain([deletion]) {
            let is_same = match got.text(place) {
                // Some protocols count it from the message's arrival.
                Some(_) if place == expiry => {
                    let end = got.number(place).unwrap();
                    end.abs_diff(time + LIFETIME_MILLIS) < LIFETIME_MILLIS / 4
                }
                text => text == expected.text(place),
            };
            if !is_same {
                differences.push(format!("{route}: {place} is {:?}", got.text(place)));
            }
        }
    }
    differences
}

struct Brokers {
    kafka: Kafka,
    rabbit: Rabbit,
    nats: NatsServer,
}

/// Returns the name, the source and the destination of each route.
fn pairs(layout: &str, is_linked: bool) -> Vec<(String, usize, usize)> {
    let mut pairs = Vec::new();
    for (from, (source, ..)) in PROTOCOLS.into_iter().enumerate() {
        for (to, (destination, ..)) in PROTOCOLS.into_iter().enumerate() {
            // No route leads from one weida end to another, and a link is such an end.
            let weida_ends = [source, destination].map(|name| name == "weida");
            if weida_ends == [true, true] || is_linked && weida_ends.contains(&true) {
                continue;
            }
            pairs.push((format!("{layout}-{source}-{destination}"), from, to));
        }
    }
    pairs
}

/// Starts one gateway with all routes, or a site with the sources and a hub with the destinations.
async fn start_gateways(
    peers: &[Peer<'_>],
    pairs: &[(String, usize, usize)],
    is_linked: bool,
) -> Vec<Gateway> {
    let mut sources = String::from_iter(peers.iter().map(|peer| &*peer.source.tables));
    let mut destinations = String::from_iter(peers.iter().map(|peer| &*peer.destination.tables));
    let ends = pairs.iter().map(|(name, from, to)| {
        let from = &peers[*from].source.ends[name];
        (name, from, &peers[*to].destination.ends[name])
    });
    if !is_linked {
        destinations.extend(ends.map(|(name, from, to)| route(name, from, to)));
        return vec![start_gateway(&(sources + &destinations)).await];
    }
    let paths = Vec::from_iter(pairs.iter().map(|(name, ..)| format!("/{name}")));
    destinations += &format!(
        "[[listener]]\nname = 'sites'\nprotocol = 'weida'\nbind = '127.0.0.1:0'
         [[acl]]\nprincipals = ['peer:*']\nlistener = 'sites'\npublish = {paths:?}\n"
    );
    for (name, _, to) in ends.clone() {
        destinations += &route(name, &format!("weida = '/{name}', pattern = 'pull'"), to);
    }
    let hub = start_gateway(&destinations).await;
    for (name, from, _) in ends {
        let to = format!("weida = '{}/{name}', pattern = 'push'", hub.weida);
        sources += &route(name, from, &to);
    }
    vec![start_gateway(&sources).await, hub]
}

async fn check_all_pairs(brokers: &Brokers, is_linked: bool) -> Vec<String> {
    let layout = if is_linked { "linked" } else { "direct" };
    let pairs = pairs(layout, is_linked);
    // AMQP 0-9-1 has whole seconds.
    let time = now() / 1000 * 1000 - 60_000;
    let barrier = Barrier::new(PROTOCOLS.len() + 1);
    let plan = |index: usize| {
        let sources = pairs.iter().filter(|(_, from, _)| *from == index);
        let sources = Vec::from_iter(sources.map(|(name, ..)| name.clone()));
        let destinations = pairs.iter().filter(|(.., to)| *to == index);
        let outgoing = sources.iter().flat_map(|name| samples(name, index, time));
        Plan {
            outgoing: outgoing.collect(),
            sources,
            destinations: destinations.map(|(name, ..)| name.clone()).collect(),
            inbox: format!("{layout}-inbox"),
            barrier: &barrier,
        }
    };
    let peers = [
        mqtt::peer(plan(0)),
        amqp091::peer(plan(1), &brokers.rabbit).await,
        amqp10::peer(plan(2)),
        nats::peer(plan(3), &brokers.nats),
        kafka::peer(plan(4), &brokers.kafka).await,
        http::peer(plan(5)).await,
        zmq::peer(plan(6)),
        weida::peer(plan(7)).await,
    ];
    let gateways = start_gateways(&peers, &pairs, is_linked).await;
    let troubled = || async {
        join_all(gateways.iter().map(troubled_routes))
            .await
            .concat()
    };
    let open_routes = async {
        barrier.wait().await;
        // Core NATS and ZeroMQ lose what is sent earlier.
        let are_healthy = || async { troubled().await.is_empty().then_some(()) };
        let healthy = eventually_some(are_healthy, TIMEOUT).await;
        assert!(healthy.is_some(), "{:#?}", troubled().await);
        barrier.wait().await;
    };
    let exchanges = join_all(peers.map(|peer| peer.exchange));
    let run = async { tokio::join!(exchanges, open_routes).0 };
    let Ok(received) = tokio::time::timeout(2 * TIMEOUT, Box::pin(run)).await else {
        panic!("messages are missing: {:#?}", troubled().await);
    };
    let differences = pairs
        .iter()
        .flat_map(|(name, _, to)| compare(name, *to, time, &received[*to]));
    differences.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_field_crosses_every_pair() {
    let (kafka, rabbit, nats) = tokio::join!(
        Box::pin(Kafka::start(1)),
        Box::pin(Rabbit::start()),
        Box::pin(NatsServer::start(NatsVersion::Current)),
    );
    let brokers = Brokers {
        kafka,
        rabbit,
        nats,
    };
    let mut differences = Box::pin(check_all_pairs(&brokers, false)).await;
    differences.extend(Box::pin(check_all_pairs(&brokers, true)).await);
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn book_has_the_table_of_places() {
    let mut table = format!("| Protocol | {} |\n", FIELDS.join(" | "));
    table += &format!("|{}\n", " --- |".repeat(FIELDS.len() + 1));
    for (_, title, places) in PROTOCOLS {
        table += &format!("| {title} | {} |\n", places.join(" | "));
    }
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/reference/message-fields.md"
    );
    let page = std::fs::read_to_string(path).unwrap();
    let (before, rest) = page.split_once("| Protocol |").unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    let expected = format!("{before}{table}\n{after}");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(path, &expected).unwrap();
    } else {
        assert_eq!(page, expected, "run with BLESS=1");
    }
}
