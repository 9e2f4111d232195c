//! Ten thousand messages through every pairing of a ZeroMQ socket and a weida pattern, with bind
//! and connect, with and without CURVE.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use weida::{
    Binding, ClientTls, ClientTrust, Identity, Runtime, RuntimeConfig, ServerTls, TransferMeta,
    Trust,
};
use weida_testkit::{Gateway, TIMEOUT, free_port};

use super::{CurveKeys, LibzmqSocket, base_config, endpoint_of, folder};

const MESSAGES: u64 = 10_000;
/// The number of messages in flight. Pub/sub has no backpressure, so the sender waits for the
/// receiver after each batch.
const BATCH: u64 = 500;

/// An in-process weida peer.
pub(super) struct Peer {
    pub(super) runtime: Runtime,
    pub(super) tls: ClientTls,
    pub(super) listener: weida::Listener,
    key: String,
    binding: Binding,
}

impl Peer {
    pub(super) async fn new() -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let identity = Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap().to_string();
        let listener = runtime.listener();
        let any = ([127, 0, 0, 1], 0).into();
        // Request the client's key, because some tests check its identity.
        let tls = ServerTls::new(identity).require_client(ClientTrust::AnyKey);
        let binding = listener.bind_quic(any, tls).await.unwrap();
        Self {
            tls: ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap()),
            runtime,
            listener,
            key,
            binding,
        }
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("weida://{}@{}{path}", self.key, self.binding.local_addr())
    }
}

/// A gateway with one route, and the libzmq socket at its other end.
struct Setup {
    gateway: Gateway,
    socket: LibzmqSocket,
}

/// Runs `flow` for each combination of bind or connect, and plain text or CURVE.
async fn for_each_mode(
    pattern: &str,
    kind: &str,
    route: &str,
    mut flow: impl AsyncFnMut(&mut Setup),
) {
    for binds in [true, false] {
        for curve in [false, true] {
            let mut setup = set_up(pattern, kind, route, binds, curve).await;
            flow(&mut setup).await;
            let delivered = r#"weida_gateway_route_delivered_total{route="flow"}"#;
            let total = f64::from(u32::try_from(MESSAGES).unwrap());
            setup.gateway.wait_for_metric(delivered, total).await;
            setup.gateway.assert_counters_balance().await;
            let lost = setup.gateway.sum("zmq_lost_total").await;
            assert!(lost < 0.5, "binds {binds}, curve {curve}: {lost} lost");
        }
    }
}

async fn set_up(pattern: &str, kind: &str, route: &str, binds: bool, curve: bool) -> Setup {
    let folder = folder();
    let keys = CurveKeys::new();
    for secret in ["server_secret", "client_secret"] {
        keys.write(&folder, secret);
    }
    let prefix = if kind == "SUB" { "t." } else { "" };
    let mut description = json!({ "type": kind });
    if kind == "SUB" {
        description["subscribe"] = json!([prefix]);
    }
    let table = if binds {
        let (auth, principal) = if curve {
            (
                "curve = { secret_key_file = \"server_secret\" }",
                format!("curve-key:{}", keys.text("client")),
            )
        } else {
            ("auth = [\"anonymous\"]", "anonymous".to_owned())
        };
        format!(
            r#"
[[listener]]
name = "socket"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "{pattern}"
{auth}
[[acl]]
principals = ["{principal}"]
listener = "socket"
publish = [""]
subscribe = ["{prefix}"]
"#
        )
    } else {
        String::new()
    };
    if curve {
        description["keys"] = keys.json.clone();
        description["side"] = json!(if binds { "client" } else { "server" });
    }
    let base = base_config(free_port());
    if binds {
        let gateway = Gateway::run_in(folder, &format!("{base}{table}{route}")).await;
        description["connect"] = json!([endpoint_of(&gateway, "socket").await]);
        let socket = LibzmqSocket::open(&description).await;
        return Setup { gateway, socket };
    }
    description["bind"] = json!(["tcp://127.0.0.1:*"]);
    let socket = LibzmqSocket::open(&description).await;
    let security = if curve {
        format!(
            "curve = {{ secret_key_file = \"client_secret\", server_key = {:?} }}",
            keys.text("server")
        )
    } else {
        String::new()
    };
    let table = format!(
        "[[broker]]\nname = \"socket\"\nprotocol = \"zmq\"\nurl = \"{}\"\n\
         pattern = \"{pattern}\"\n{security}\n",
        socket.endpoint
    );
    let gateway = Gateway::run_in(folder, &format!("{base}{table}{route}")).await;
    Setup { gateway, socket }
}

fn batches() -> impl Iterator<Item = (u64, u64)> {
    (0..MESSAGES / BATCH).map(|index| (index * BATCH, (index + 1) * BATCH))
}

/// Asserts that each number of the range occurs once, in any order.
fn assert_complete(mut numbers: Vec<u64>, (from, to): (u64, u64)) {
    numbers.sort_unstable();
    assert_eq!(numbers, (from..to).collect::<Vec<_>>());
}

fn numbers(done: &Value) -> Vec<u64> {
    let numbers = done.as_array().unwrap();
    numbers
        .iter()
        .map(|value| value.as_u64().unwrap())
        .collect()
}

fn number(payload: &[u8]) -> u64 {
    std::str::from_utf8(payload).unwrap().parse().unwrap()
}

/// The timeout for a message that is already in transit.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread")]
async fn pub_to_weida_subscribers() {
    let peer = Peer::new().await;
    let route = r#"
[[route]]
name = "flow"
from = { socket = "socket", topic = ["t."] }
to = { weida = "/feed", pattern = "publish" }
delivery = "at-most-once"
"#;
    for_each_mode("sub", "PUB", route, async |setup| {
        let subscriber = peer.runtime.subscriber(peer.tls.clone());
        subscriber.subscribe("#").await.unwrap();
        let url = format!("{}/feed", setup.gateway.weida);
        subscriber.connect(&url).await.unwrap();
        // A pub/sub route drops messages until the subscription is active, so probe first.
        let until = Instant::now() + TIMEOUT;
        let arrives = async || {
            tokio::time::timeout(SHORT_TIMEOUT, subscriber.recv())
                .await
                .is_ok()
        };
        while !arrives().await {
            assert!(
                Instant::now() < until,
                "timed out waiting for the subscription"
            );
            let first = json!({ "frames": [["t.warm", "0"]] });
            setup.socket.step(&first).await;
        }
        while arrives().await {}
        for chunk in batches() {
            setup
                .socket
                .start_step(&json!({ "send": [chunk.0, chunk.1] }));
            let mut seen = Vec::new();
            while (seen.len() as u64) < BATCH {
                let copy = tokio::time::timeout(TIMEOUT, subscriber.recv()).await;
                let copy = copy.expect("every copy arrives").unwrap();
                let topic = copy.meta().topic.clone().unwrap();
                let number = number(&copy.collect(64).await.unwrap());
                assert_eq!(topic, format!("t.{}", number % 7));
                seen.push(number);
            }
            assert_complete(seen, chunk);
            setup.socket.finish_step().await.unwrap();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn weida_publishers_to_sub() {
    let peer = Peer::new().await;
    let publisher = peer.listener.publisher("/quotes").unwrap();
    let route = format!(
        r#"
[[route]]
name = "flow"
from = {{ weida = "{}", pattern = "subscribe" }}
to = {{ socket = "socket" }}
delivery = "at-most-once"
"#,
        peer.url("/quotes")
    );
    for_each_mode("pub", "SUB", &route, async |setup| {
        setup.socket.step(&json!({ "timeout_ms": 200 })).await;
        let one = json!({ "receive": 1 });
        let until = Instant::now() + TIMEOUT;
        while setup.socket.try_step(&one).await.is_err() {
            assert!(
                Instant::now() < until,
                "timed out waiting for the subscription"
            );
            publisher.publish("t.0", "0").unwrap();
        }
        while setup.socket.try_step(&one).await.is_ok() {}
        setup.socket.step(&json!({ "timeout_ms": 30_000 })).await;
        for chunk in batches() {
            for number in chunk.0..chunk.1 {
                let copies = publisher.publish(&format!("t.{}", number % 7), number.to_string());
                // The gateway of the previous run may still count as a subscriber.
                assert!(copies.unwrap() >= 1);
            }
            let done = setup.socket.step(&json!({ "receive": BATCH })).await;
            assert_complete(numbers(&done), chunk);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn push_to_weida_pullers() {
    let peer = Peer::new().await;
    let puller = peer.listener.puller("/jobs").unwrap();
    let route = format!(
        r#"
[[route]]
name = "flow"
from = {{ socket = "socket" }}
to = {{ weida = "{}", pattern = "push" }}
delivery = "at-most-once"
"#,
        peer.url("/jobs")
    );
    for_each_mode("pull", "PUSH", &route, async |setup| {
        // Send all at once, and rely on backpressure.
        setup.socket.start_step(&json!({ "send": [0, MESSAGES] }));
        let mut seen = Vec::new();
        while (seen.len() as u64) < MESSAGES {
            let transfer = tokio::time::timeout(TIMEOUT, puller.recv()).await;
            let transfer = transfer.expect("every message arrives").unwrap();
            seen.push(number(&transfer.collect(64).await.unwrap()));
        }
        assert_complete(seen, (0, MESSAGES));
        setup.socket.finish_step().await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn weida_pushers_to_pull() {
    let peer = Peer::new().await;
    let route = r#"
[[route]]
name = "flow"
from = { weida = "/work", pattern = "pull" }
to = { socket = "socket" }
delivery = "at-most-once"
"#;
    for_each_mode("push", "PULL", route, async |setup| {
        let pusher = peer.runtime.pusher(peer.tls.clone());
        let url = format!("{}/work", setup.gateway.weida);
        pusher.connect(&url).await.unwrap();
        setup.socket.start_step(&json!({ "receive": MESSAGES }));
        for number in 0..MESSAGES {
            pusher.send(number.to_string().as_bytes()).await.unwrap();
        }
        assert_complete(
            numbers(&setup.socket.finish_step().await.unwrap()),
            (0, MESSAGES),
        );
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dealer_to_weida_repliers() {
    let peer = Peer::new().await;
    let replier = peer.listener.replier("/ask").unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut handlers = JoinSet::new();
        while let Ok(mut request) = replier.accept().await {
            while handlers.try_join_next().is_some() {}
            handlers.spawn(async move {
                let mut body = Vec::new();
                while let Some(chunk) = request.body().read_chunk(64).await.unwrap() {
                    body.extend_from_slice(&chunk);
                }
                let mut response = request.reply(TransferMeta::default()).await.unwrap();
                let text = [&b"re:"[..], &body].concat();
                response.write_chunk(text).await.unwrap();
                response.finish().unwrap();
            });
        }
    });
    let route = format!(
        r#"
[[route]]
name = "flow"
from = {{ socket = "socket" }}
to = {{ weida = "{}", pattern = "request" }}
delivery = "at-most-once"
"#,
        peer.url("/ask")
    );
    for_each_mode("router", "DEALER", &route, async |setup| {
        for (from, to) in batches() {
            setup.socket.step(&json!({ "ask": [from, to] })).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn weida_requesters_to_rep() {
    let peer = Peer::new().await;
    let route = r#"
[[route]]
name = "flow"
from = { weida = "/service", pattern = "reply" }
to = { socket = "socket" }
delivery = "at-most-once"
"#;
    for_each_mode("dealer", "REP", route, async |setup| {
        let requester = peer.runtime.requester(peer.tls.clone());
        let url = format!("{}/service", setup.gateway.weida);
        requester.connect(&url).await.unwrap();
        setup.socket.start_step(&json!({ "answer": MESSAGES }));
        for (from, to) in batches() {
            let requests = (from..to).map(|number| {
                let requester = &requester;
                async move {
                    let reply = requester
                        .request(number.to_string().as_bytes())
                        .await
                        .unwrap();
                    let response = reply.collect(64).await.unwrap();
                    assert_eq!(response, format!("re:{number}").as_bytes());
                }
            });
            futures_util::future::join_all(requests).await;
        }
        setup.socket.finish_step().await.unwrap();
    })
    .await;
}
