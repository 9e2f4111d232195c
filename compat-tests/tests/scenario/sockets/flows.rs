//! Ten thousand messages through every pair of a ZeroMQ socket and a weida pattern, whoever connects, with and without CURVE.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use weida::{
    Binding, ClientTls, ClientTrust, Identity, Runtime, RuntimeConfig, ServerTls, TransferMeta,
    Trust,
};
use weida_testkit::free_port;

use super::{Keys, Socket, bound, folder, head};
use crate::world::{Gateway, PATIENCE};

const MESSAGES: u64 = 10_000;
/// Messages under way at once: a fan-out waits for nobody, so whoever sends waits for whoever counts.
const AT_ONCE: u64 = 500;

/// A weida peer in this process.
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
        // Who has a key is asked for it: some tests look who is there.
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

/// One way of joining the two sides: a gateway with one route, and the socket at its other end.
struct Joined {
    gateway: Gateway,
    socket: Socket,
}

/// Runs `flow` once for each way: the gateway's socket binds or connects, in clear text or with CURVE.
async fn each_way(pattern: &str, kind: &str, route: &str, mut flow: impl AsyncFnMut(&mut Joined)) {
    for binds in [true, false] {
        for curve in [false, true] {
            let mut joined = join(pattern, kind, route, binds, curve).await;
            flow(&mut joined).await;
            let delivered = r#"weida_gateway_route_delivered_total{route="flow"}"#;
            let all = f64::from(u32::try_from(MESSAGES).unwrap());
            joined.gateway.metric_reaches(delivered, all).await;
            joined.gateway.law_holds().await;
            let lost = joined.gateway.sum("zmq_lost_total").await;
            assert!(lost < 0.5, "binds {binds}, curve {curve}: {lost} lost");
        }
    }
}

async fn join(pattern: &str, kind: &str, route: &str, binds: bool, curve: bool) -> Joined {
    let (folder, keys) = (folder(), Keys::new());
    for secret in ["server_secret", "client_secret"] {
        keys.write(&folder, secret);
    }
    let prefix = if kind == "SUB" { "t." } else { "" };
    let mut description = json!({ "type": kind });
    if kind == "SUB" {
        description["subscribe"] = json!([prefix]);
    }
    let table = if binds {
        let (auth, who) = match curve {
            true => (
                "curve = { secret_key_file = \"server_secret\" }",
                format!("curve-key:{}", keys.text("client")),
            ),
            false => ("auth = [\"anonymous\"]", "anonymous".to_owned()),
        };
        format!(
            r#"
[[listen]]
name = "socket"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "{pattern}"
{auth}
[[grant]]
who = ["{who}"]
listen = "socket"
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
    let head = head(free_port());
    if binds {
        let gateway = Gateway::run_in(folder, &format!("{head}{table}{route}")).await;
        description["connect"] = json!([bound(&gateway, "socket").await]);
        let socket = Socket::open(&description).await;
        return Joined { gateway, socket };
    }
    description["bind"] = json!(["tcp://127.0.0.1:*"]);
    let socket = Socket::open(&description).await;
    let security = match curve {
        true => format!(
            "curve = {{ secret_key_file = \"client_secret\", server_key = {:?} }}",
            keys.text("server")
        ),
        false => String::new(),
    };
    let table = format!(
        "[[broker]]\nname = \"socket\"\nprotocol = \"zmq\"\nurl = \"{}\"\npattern = \"{pattern}\"\n{security}\n",
        socket.at
    );
    let gateway = Gateway::run_in(folder, &format!("{head}{table}{route}")).await;
    Joined { gateway, socket }
}

fn chunks() -> impl Iterator<Item = (u64, u64)> {
    (0..MESSAGES / AT_ONCE).map(|at| (at * AT_ONCE, (at + 1) * AT_ONCE))
}

/// Every number of a chunk once, in whatever order.
fn assert_whole(mut numbers: Vec<u64>, (from, to): (u64, u64)) {
    numbers.sort_unstable();
    assert_eq!(numbers, (from..to).collect::<Vec<_>>());
}

fn numbers(done: &Value) -> Vec<u64> {
    let numbers = done.as_array().unwrap();
    numbers.iter().map(|it| it.as_u64().unwrap()).collect()
}

fn number(payload: &[u8]) -> u64 {
    std::str::from_utf8(payload).unwrap().parse().unwrap()
}

/// Longest that something takes which is there.
const SOON: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b1_pub_to_weida_subscribers() {
    let peer = Peer::new().await;
    let route = r#"
[[route]]
name = "flow"
from = { socket = "socket", prefix = ["t."] }
to = { weida = "/feed", pattern = "publish" }
delivery = "at-most-once"
"#;
    each_way("sub", "PUB", route, async |joined| {
        let subscriber = peer.runtime.subscriber(peer.tls.clone());
        subscriber.subscribe("#").await.unwrap();
        let url = format!("{}/feed", joined.gateway.weida);
        subscriber.connect(&url).await.unwrap();
        // A fan-out has whoever is there: single messages until one arrives.
        let until = Instant::now() + PATIENCE;
        let arrives = async || tokio::time::timeout(SOON, subscriber.recv()).await.is_ok();
        while !arrives().await {
            assert!(
                Instant::now() < until,
                "timed out waiting for the subscription"
            );
            let first = json!({ "frames": [["t.warm", "0"]] });
            joined.socket.step(&first).await;
        }
        while arrives().await {}
        for chunk in chunks() {
            joined.socket.begin(&json!({ "send": [chunk.0, chunk.1] }));
            let mut seen = Vec::new();
            while (seen.len() as u64) < AT_ONCE {
                let copy = tokio::time::timeout(PATIENCE, subscriber.recv()).await;
                let copy = copy.expect("every copy arrives").unwrap();
                let topic = copy.meta().topic.clone().unwrap();
                let number = number(&copy.collect(64).await.unwrap());
                assert_eq!(topic, format!("t.{}", number % 7));
                seen.push(number);
            }
            assert_whole(seen, chunk);
            joined.socket.end().await.unwrap();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b2_weida_publishers_to_sub() {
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
    each_way("pub", "SUB", &route, async |joined| {
        joined.socket.step(&json!({ "patience": 200 })).await;
        let one = json!({ "receive": 1 });
        let until = Instant::now() + PATIENCE;
        while joined.socket.try_step(&one).await.is_err() {
            assert!(
                Instant::now() < until,
                "timed out waiting for the subscription"
            );
            publisher.publish("t.0", "0").unwrap();
        }
        while joined.socket.try_step(&one).await.is_ok() {}
        joined.socket.step(&json!({ "patience": 30_000 })).await;
        for chunk in chunks() {
            for number in chunk.0..chunk.1 {
                let copies = publisher.publish(&format!("t.{}", number % 7), number.to_string());
                // The gateway of the run before may be missed only later.
                assert!(copies.unwrap() >= 1);
            }
            let done = joined.socket.step(&json!({ "receive": AT_ONCE })).await;
            assert_whole(numbers(&done), chunk);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b3_push_to_weida_pullers() {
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
    each_way("pull", "PUSH", &route, async |joined| {
        // All at once: whoever is full makes the other side wait.
        joined.socket.begin(&json!({ "send": [0, MESSAGES] }));
        let mut seen = Vec::new();
        while (seen.len() as u64) < MESSAGES {
            let transfer = tokio::time::timeout(PATIENCE, puller.recv()).await;
            let transfer = transfer.expect("every message arrives").unwrap();
            seen.push(number(&transfer.collect(64).await.unwrap()));
        }
        assert_whole(seen, (0, MESSAGES));
        joined.socket.end().await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b4_weida_pushers_to_pull() {
    let peer = Peer::new().await;
    let route = r#"
[[route]]
name = "flow"
from = { weida = "/work", pattern = "pull" }
to = { socket = "socket" }
delivery = "at-most-once"
"#;
    each_way("push", "PULL", route, async |joined| {
        let pusher = peer.runtime.pusher(peer.tls.clone());
        let url = format!("{}/work", joined.gateway.weida);
        pusher.connect(&url).await.unwrap();
        joined.socket.begin(&json!({ "receive": MESSAGES }));
        for number in 0..MESSAGES {
            pusher.send(number.to_string().as_bytes()).await.unwrap();
        }
        assert_whole(numbers(&joined.socket.end().await.unwrap()), (0, MESSAGES));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b5_dealer_to_weida_repliers() {
    let peer = Peer::new().await;
    let replier = peer.listener.replier("/ask").unwrap();
    let mut answering = JoinSet::new();
    answering.spawn(async move {
        let mut answers = JoinSet::new();
        while let Ok(mut request) = replier.accept().await {
            while answers.try_join_next().is_some() {}
            answers.spawn(async move {
                let mut question = Vec::new();
                while let Some(piece) = request.body().read_chunk(64).await.unwrap() {
                    question.extend_from_slice(&piece);
                }
                let mut answer = request.reply(TransferMeta::default()).await.unwrap();
                let text = [&b"re:"[..], &question].concat();
                answer.write_chunk(text).await.unwrap();
                answer.finish().unwrap();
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
    each_way("router", "DEALER", &route, async |joined| {
        for (from, to) in chunks() {
            joined.socket.step(&json!({ "ask": [from, to] })).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zmq_17_6_b6_weida_requesters_to_rep() {
    let peer = Peer::new().await;
    let route = r#"
[[route]]
name = "flow"
from = { weida = "/service", pattern = "reply" }
to = { socket = "socket" }
delivery = "at-most-once"
"#;
    each_way("dealer", "REP", route, async |joined| {
        let requester = peer.runtime.requester(peer.tls.clone());
        let url = format!("{}/service", joined.gateway.weida);
        requester.connect(&url).await.unwrap();
        joined.socket.begin(&json!({ "answer": MESSAGES }));
        for (from, to) in chunks() {
            let asked = (from..to).map(|number| {
                let requester = &requester;
                async move {
                    let reply = requester
                        .request(number.to_string().as_bytes())
                        .await
                        .unwrap();
                    let answer = reply.collect(64).await.unwrap();
                    assert_eq!(answer, format!("re:{number}").as_bytes());
                }
            });
            futures_util::future::join_all(asked).await;
        }
        joined.socket.end().await.unwrap();
    })
    .await;
}
